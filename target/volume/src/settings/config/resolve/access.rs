//! Validates access rules and CHAP credentials.

use std::collections::BTreeMap;

use lunkeep_common::name::IscsiName;

use super::Resolver;
use crate::settings::access::AccessRules;
use crate::settings::config::tables::{At, Chap, Initiator, Protection, Target};
use crate::settings::model::{LunSource, TargetSpec};
use crate::settings::secret;
use crate::settings::spec::UserSecrets;
use crate::settings::spec::{Authentication, Credential};
use crate::topology::access::Ties;
use crate::topology::access::{Entry, Grant, ReadOnly, Selector};

impl Resolver<'_> {
    pub(super) fn access(&mut self, table: &Target, luns: &BTreeMap<u16, LunSource>) -> AccessRules {
        let authentication = self.authentication(&table.chap, table.mutual_chap.as_ref());
        let mut rules = AccessRules { authentication, ..AccessRules::default() };
        let mut ties = Ties::default();
        for initiator in &table.initiator {
            let own = initiator.get_ref();
            let grant = self.grant(own, luns);
            let authentication = Some(self.authentication(&own.chap, own.mutual_chap.as_ref()));
            let authentication = authentication.filter(|own| *own != Authentication::None);
            let Some(selector) = self.selector(initiator) else { continue };
            if let Err(reason) = rules.insert(&mut ties, selector, Entry { grant, authentication }) {
                let at = own.name.as_ref().map_or(initiator.span(), At::span);
                self.problem(at, reason.to_string(), "put all its LUNs into one [[target.initiator]]");
            }
        }
        rules.sources = self.sources(table.allow_from.as_ref());
        rules.one_port_per_name = table.one_port_per_name;
        if let Some(numbers) = &table.read_only_luns {
            rules.read_only_luns = numbers.get_ref().iter().copied().collect();
            for number in rules.read_only_luns.iter().filter(|number| !luns.contains_key(number)) {
                self.problem(
                    numbers.span(),
                    format!("this target has no LUN {number}"),
                    "name LUNs of this target",
                );
            }
        }
        let others = table.others.as_ref().and_then(|text| self.parsed(text));
        AccessRules { others: others.unwrap_or(rules.others), ..rules }
    }

    fn selector(&mut self, table: &At<Initiator>) -> Option<Selector> {
        let Initiator { name, from, .. } = table.get_ref();
        if name.is_none() && from.is_none() {
            let help = "add `name`, `from` or both; `others` of the target applies to everyone else";
            return self.refuse(table.span(), "key `name` is missing in [target.initiator]", help);
        }
        let from = self.sources(from.as_ref()).0.into_iter().collect();
        let name = match name {
            Some(name) => Some(self.keep(name.span(), IscsiName::foreign(name.get_ref()))?),
            None => None,
        };
        Some(Selector { name, from })
    }

    fn grant(&mut self, table: &Initiator, luns: &BTreeMap<u16, LunSource>) -> Grant {
        let read_only = match table.read_only.as_ref().map(At::get_ref) {
            None | Some(Protection::All(false)) => ReadOnly::NONE,
            Some(Protection::All(true)) => ReadOnly::All,
            Some(Protection::Luns(numbers)) => ReadOnly::Luns(numbers.iter().copied().collect()),
        };
        let grant = Grant { luns: table.luns.as_ref().map(|map| map.get_ref().0.clone()), read_only };
        let exists = |number| luns.contains_key(&number);
        if let Some(map) = &table.luns {
            grant
                .map_problems(exists)
                .into_iter()
                .for_each(|(what, help)| self.problem(map.span(), what, help));
        }
        if let Some(value) = &table.read_only {
            self.keep(value.span(), grant.check_read_only(exists));
        }
        grant
    }

    /// Checks that no mutual CHAP secret equals a user's secret on any target.
    pub(super) fn own_secrets(&mut self, discovery: &Authentication, targets: &[TargetSpec]) {
        let all = targets.iter().flat_map(|target| target.access.authentications()).chain([discovery]);
        let users = UserSecrets::of(all);
        for (at, authentication) in std::mem::take(&mut self.mutual) {
            self.keep(at, users.check_mutual(&authentication));
        }
    }

    pub(super) fn authentication(&mut self, users: &[At<Chap>], mutual: Option<&At<Chap>>) -> Authentication {
        let before = self.problems.len();
        let credentials: Vec<_> = users.iter().filter_map(|user| self.credential(user)).collect();
        let own = mutual.and_then(|mutual| self.credential(mutual));
        let at = mutual.or(users.last()).map(|chap| chap.get_ref().user.span());
        match at {
            Some(at) if self.problems.len() == before => {
                let valid = self.keep(at.clone(), Authentication::chap(credentials, own));
                self.mutual.extend(valid.clone().filter(|_| mutual.is_some()).map(|own| (at, own)));
                valid.unwrap_or(Authentication::None)
            }
            // Either CHAP is not configured, or an error was recorded and the configuration will be rejected.
            _ => Authentication::None,
        }
    }

    fn credential(&mut self, table: &At<Chap>) -> Option<Credential> {
        let chap = table.get_ref();
        let secret = match (&chap.secret_file, &chap.secret_env) {
            (Some(file), None) => {
                let path = self.secret_path(file);
                self.keep(file.span(), secret::file(&path, self.allow_short))
            }
            (None, Some(name)) => {
                let value = self.variable(name)?;
                self.keep(name.span(), secret::environment(name.get_ref(), value, self.allow_short))
            }
            (None, None) => {
                self.refuse(chap.user.span(), "this user has no secret", "add `secret_file` or `secret_env`")
            }
            (Some(_), Some(name)) => self.refuse(
                name.span(),
                "`secret_file` and `secret_env` are both set",
                "remove one of the two",
            ),
        }?;
        self.keep(chap.user.span(), Credential::new(chap.user.get_ref(), secret))
    }
}
