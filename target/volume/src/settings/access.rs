//! The access rules of a target as they are configured.

use lunkeep_common::name::IscsiName;

use super::spec::{Authentication, Credential};
use crate::topology::access::{Authenticates, Others, Rules};
use crate::topology::sources::{Network, Sources};

pub type AccessRules = Rules<Authentication>;

/// The rules of a target that flags or a request describe. Listing `initiators` denies all others by default.
pub fn rules(
    authentication: Authentication,
    initiators: Vec<IscsiName>,
    networks: Vec<Network>,
    others: Option<Others>,
) -> AccessRules {
    let default = if initiators.is_empty() { Others::Unset } else { Others::Deny };
    let listed = AccessRules::only(authentication, initiators.into_iter().map(|name| (name, None)));
    AccessRules { sources: Sources(networks), others: others.unwrap_or(default), ..listed }
}

impl Authenticates for Authentication {
    fn is_required(&self) -> bool {
        *self != Self::None
    }
}

/// The users and mutual credentials of the target and of each entry.
pub fn credentials(rules: &AccessRules) -> impl Iterator<Item = &Credential> {
    rules.authentications().flat_map(Authentication::credentials)
}

/// Whether two lists have the same credentials, from the same files and variables.
pub fn are_identical<'a>(
    one: impl IntoIterator<Item = &'a Credential>,
    other: impl IntoIterator<Item = &'a Credential>,
) -> bool {
    let mut other = other.into_iter();
    one.into_iter().all(|own| other.next().is_some_and(|other| own.is_identical(other)))
        && other.next().is_none()
}

pub trait AccessLists {
    fn credentials(&self) -> impl Iterator<Item = &Credential>;
}

impl AccessLists for AccessRules {
    fn credentials(&self) -> impl Iterator<Item = &Credential> {
        credentials(self)
    }
}
