//! The access rules of a target as they are configured.

use lunkeep_common::name::IscsiName;

use super::spec::{Access, Authentication, Credential, LunView};
use crate::topology::access::{Authenticates, Entry, Others, Rules};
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

/// Conversions between [`AccessRules`] and the plain lists of the settings.
pub trait AccessLists {
    /// Builds the rules from a plain list of initiators.
    fn of_list(authentication: Authentication, list: Access) -> Self;

    /// Builds rules that admit only the initiators in `names`, or that leave `others` unset if there are none.
    fn of_names(authentication: Authentication, names: Vec<IscsiName>) -> Self;

    /// The initiator names that may log in, and their LUNs. This summary omits addresses, write protection
    /// and per-initiator CHAP users, so it must not be used to enforce the rules.
    fn list(&self) -> Access;

    /// The authentication that applies to the first initiator in [`Self::list`], or else the target's
    /// default.
    fn listed_authentication(&self) -> &Authentication;

    fn credentials(&self) -> impl Iterator<Item = &Credential>;
}

impl AccessLists for AccessRules {
    fn of_list(authentication: Authentication, list: Access) -> Self {
        let Access::Only(list) = list else { return Self::open(authentication) };
        let map = |view| match view {
            LunView::All => None,
            LunView::Map(map) => Some(map),
        };
        Self::only(authentication, list.into_iter().map(|(name, view)| (name, map(view))))
    }

    fn of_names(authentication: Authentication, names: Vec<IscsiName>) -> Self {
        let others = if names.is_empty() { Others::Unset } else { Others::Deny };
        Self { others, ..Self::only(authentication, names.into_iter().map(|name| (name, None))) }
    }

    fn list(&self) -> Access {
        let view = |entry: &Entry<_>| entry.grant.luns.clone().map_or(LunView::All, LunView::Map);
        let named = self.entries.iter().map(|(selector, entry)| Some((selector.name.clone()?, view(entry))));
        named
            .collect::<Option<_>>()
            .filter(|_| self.others == Others::Deny)
            .map_or(Access::Everyone, Access::Only)
    }

    fn listed_authentication(&self) -> &Authentication {
        let first = self.entries.values().next().filter(|_| self.list() != Access::Everyone);
        first.and_then(|entry| entry.authentication.as_ref()).unwrap_or(&self.authentication)
    }

    fn credentials(&self) -> impl Iterator<Item = &Credential> {
        self.authentications().flat_map(Authentication::credentials)
    }
}
