//! Access rules: which initiators may log in to a target, how they authenticate, and which LUNs they may use.
//!
//! A login must come from one of the target's allowed networks. The most specific entry that matches the
//! initiator's name and address then applies. If no entry matches, `others` applies. The order of the entries
//! has no meaning. A target without any rule admits only the server's own user and root, on this host.

mod edit;

pub use edit::{InvalidEntry, Ties};

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use lunkeep_common::login::target_side::Authentication;
use lunkeep_common::name::{InitiatorPort, IscsiName, Isid};

use super::config::LunMap;
use super::sources::{Network, Sources};

/// The access rules of a target. Generic over `A`, because the configuration and the login code use different
/// types for authentication settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rules<A> {
    pub sources: Sources,
    pub authentication: A,
    pub entries: BTreeMap<Selector, Entry<A>>,
    pub others: Others,
    /// Whether all logins of an initiator name are one port, whatever their ISIDs.
    pub one_port_per_name: bool,
    /// The LUNs that nobody may write through this target, although another may export the same disk writable.
    pub read_only_luns: BTreeSet<u16>,
    /// The LUNs that appear to have no medium in this target. Only `tgtd` has any.
    pub offline_luns: BTreeSet<u16>,
}

/// Where a login comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caller {
    pub address: IpAddr,
    /// Whether the connection is known to belong to the server's user or to root, over loopback.
    pub is_own_user: bool,
}

/// Selects the logins that an access list entry applies to. Both the name and the address must match.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Selector {
    /// `None`: any name.
    pub name: Option<IscsiName>,
    /// Empty: any address.
    pub from: BTreeSet<Network>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<A> {
    pub grant: Grant,
    /// If set, overrides the target's authentication.
    pub authentication: Option<A>,
}

/// The LUNs that a session sees and may write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The LUN map. `None` grants all LUNs under their own numbers.
    pub luns: Option<LunMap>,
    pub read_only: ReadOnly,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadOnly {
    All,
    /// Only these LUNs, by the numbers that the initiator sees.
    Luns(BTreeSet<u16>),
}

/// The access that a login gets if it matches no entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Others {
    Allow,
    ReadOnly,
    #[default]
    Deny,
    /// Not configured. The allowed networks and CHAP then decide; with neither, only the server's user may. The
    /// first entry turns this into `Deny`.
    Unset,
}

/// The authentication settings of [`Rules`].
pub trait Authenticates {
    /// Whether a login must prove that it knows a secret.
    fn is_required(&self) -> bool;
}

impl Authenticates for Authentication {
    fn is_required(&self) -> bool {
        !matches!(self, Self::NotRequired)
    }
}

static FULL: Grant = Grant::FULL;
static READING: Grant = Grant { luns: None, read_only: ReadOnly::All };

impl Grant {
    pub(crate) const FULL: Self = Self { luns: None, read_only: ReadOnly::NONE };

    pub fn protects(&self, seen: u16) -> bool {
        match &self.read_only {
            ReadOnly::All => true,
            ReadOnly::Luns(numbers) => numbers.contains(&seen),
        }
    }

    /// The subset of a target's `luns` that this grant allows, keyed by the LUN numbers that the initiator
    /// sees.
    pub fn view<T: Clone>(&self, luns: &BTreeMap<u16, T>) -> BTreeMap<u16, T> {
        let Some(map) = &self.luns else { return luns.clone() };
        map.iter().filter_map(|(seen, own)| Some((*seen, luns.get(own)?.clone()))).collect()
    }

    /// Returns a copy that grants access only to LUNs now in `luns`, and not to LUNs added later.
    pub(crate) fn limited_to<T>(&self, luns: &BTreeMap<u16, T>) -> Self {
        let present = luns.keys().map(|own| (*own, *own)).collect();
        Self { luns: Some(self.view(&present)), read_only: self.read_only.clone() }
    }
}

impl ReadOnly {
    pub const NONE: Self = Self::Luns(BTreeSet::new());
}

impl Selector {
    /// How a selector without an initiator name is displayed.
    pub const ANY_NAME: &str = "any initiator";

    pub(crate) const fn named(name: IscsiName) -> Self {
        Self { name: Some(name), from: BTreeSet::new() }
    }

    /// How specifically this selector matches a login, or `None` if it does not. A name match outranks any
    /// address match.
    fn rank(&self, initiator: &IscsiName, peer: IpAddr) -> Option<(bool, Option<u8>)> {
        let prefix = self.from.iter().filter_map(|network| network.prefix_matching(peer)).max();
        let has_name = self.name.as_ref().is_none_or(|name| name == initiator);
        (has_name && (prefix.is_some() || self.from.is_empty())).then_some((self.name.is_some(), prefix))
    }

    /// Whether this selector applies to a login, unless a more specific one does.
    pub fn matches(&self, initiator: &IscsiName, peer: IpAddr) -> bool {
        self.rank(initiator, peer).is_some()
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) if name.is_standard() => write!(f, "{name}")?,
            // Quote a non-standard name, since it may contain any separator.
            Some(name) => write!(f, "{name:?}")?,
            None => f.write_str(Self::ANY_NAME)?,
        }
        f.write_str(if self.from.is_empty() { "" } else { " from" })?;
        self.from.iter().try_for_each(|network| write!(f, " {network}"))
    }
}

impl Others {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Allow => "allow",
            Self::ReadOnly => "read-only",
            Self::Deny => "deny",
            Self::Unset => "this-host",
        }
    }
}

/// Text that is no value of [`Others`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`others` is \"allow\", \"read-only\" or \"deny\", not {0:?}")]
pub struct InvalidOthers(String);

impl FromStr for Others {
    type Err = InvalidOthers;

    fn from_str(text: &str) -> Result<Self, InvalidOthers> {
        let known = [Self::Allow, Self::ReadOnly, Self::Deny].into_iter().find(|own| own.name() == text);
        known.ok_or_else(|| InvalidOthers(text.into()))
    }
}

impl<A> Rules<A> {
    /// Admits everyone who passes `authentication`.
    pub fn open(authentication: A) -> Self {
        Self {
            sources: Sources::default(),
            authentication,
            entries: BTreeMap::new(),
            others: Others::Allow,
            one_port_per_name: false,
            read_only_luns: BTreeSet::new(),
            offline_luns: BTreeSet::new(),
        }
    }

    /// Builds rules that admit only the initiators in `list`. Each sees the LUNs in its map, or all LUNs if
    /// it has no map.
    pub fn only(authentication: A, list: impl IntoIterator<Item = (IscsiName, Option<LunMap>)>) -> Self {
        let entry = |(name, luns)| {
            let grant = Grant { luns, read_only: ReadOnly::NONE };
            (Selector::named(name), Entry { grant, authentication: None })
        };
        Self {
            entries: list.into_iter().map(entry).collect(),
            others: Others::Deny,
            ..Self::open(authentication)
        }
    }

    /// The authentication settings of the target itself and of each entry.
    pub fn authentications(&self) -> impl Iterator<Item = &A> {
        let of_entries = self.entries.values().filter_map(|entry| entry.authentication.as_ref());
        [&self.authentication].into_iter().chain(of_entries)
    }

    pub fn map<B>(&self, convert: impl Fn(&A) -> B) -> Rules<B> {
        let entries = self.entries.iter().map(|(selector, Entry { grant, authentication })| {
            (
                selector.clone(),
                Entry { grant: grant.clone(), authentication: authentication.as_ref().map(&convert) },
            )
        });
        Rules {
            sources: self.sources.clone(),
            authentication: convert(&self.authentication),
            entries: entries.collect(),
            others: self.others,
            one_port_per_name: self.one_port_per_name,
            read_only_luns: self.read_only_luns.clone(),
            offline_luns: self.offline_luns.clone(),
        }
    }

    /// The entries whose selector has this `name`.
    fn entries_named(&self, name: Option<&IscsiName>) -> impl Iterator<Item = (&Selector, &Entry<A>)> {
        let first = Selector { name: name.cloned(), from: BTreeSet::new() };
        self.entries.range(first..).take_while(move |(selector, _)| selector.name.as_ref() == name)
    }

    /// The initiator port of a login.
    pub(crate) fn port_of(&self, login: &InitiatorPort) -> InitiatorPort {
        let isid = if self.one_port_per_name { Isid::SHARED } else { login.isid };
        InitiatorPort { name: login.name.clone(), isid }
    }
}

impl<A: Authenticates> Rules<A> {
    /// Whether `others`, an entry, an allowed network or CHAP is configured.
    pub fn has_rule(&self) -> bool {
        self.others_in_force() != Others::Unset
    }

    /// What a login gets that matches no entry. It is `Unset` only for a target without a rule.
    pub fn others_in_force(&self) -> Others {
        match self.others {
            Others::Unset if !self.entries.is_empty() => Others::Deny,
            Others::Unset if !self.sources.is_any() || self.authentication.is_required() => Others::Allow,
            others => others,
        }
    }

    /// Returns a login's LUN permissions and required authentication, or `None` if the login is refused.
    pub fn admit(&self, initiator: &IscsiName, caller: Caller) -> Option<(&Grant, &A)> {
        if !self.sources.admits(caller.address) {
            return None;
        }
        let candidates = self.entries_named(None).chain(self.entries_named(Some(initiator)));
        let matches =
            candidates.filter_map(|(own, entry)| Some((own.rank(initiator, caller.address)?, entry)));
        match (matches.max_by_key(|(rank, _)| *rank), self.others_in_force()) {
            (Some((_, entry)), _) => {
                Some((&entry.grant, entry.authentication.as_ref().unwrap_or(&self.authentication)))
            }
            (None, Others::Allow) => Some((&FULL, &self.authentication)),
            (None, Others::Unset) if caller.is_own_user => Some((&FULL, &self.authentication)),
            (None, Others::ReadOnly) => Some((&READING, &self.authentication)),
            (None, Others::Deny | Others::Unset) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caller(address: &str) -> Caller {
        let address: IpAddr = address.parse().unwrap();
        Caller { address, is_own_user: address.to_canonical().is_loopback() }
    }

    #[test]
    fn target_without_a_rule_refuses_other_local_users() {
        let name = IscsiName::foreign("a").unwrap();
        let own = caller("127.0.0.1");
        let other = Caller { is_own_user: false, ..own };
        let mut rules = Rules::<&str>::default();
        assert!(rules.admit(&name, own).is_some() && rules.admit(&name, other).is_none());
        rules.sources = Sources(vec!["127.0.0.1".parse().unwrap()]);
        assert!(rules.admit(&name, other).is_some());
    }

    impl Authenticates for &str {
        fn is_required(&self) -> bool {
            !self.is_empty()
        }
    }

    #[test]
    fn target_without_a_rule_admits_only_this_host() {
        let name = IscsiName::foreign("a").unwrap();
        let admitted = |rules: &Rules<&str>| {
            ["127.0.0.2", "::1", "::ffff:127.0.0.1", "192.0.2.1", "fe80::1"]
                .map(|peer| rules.admit(&name, caller(peer)).is_some())
        };
        let mut rules = Rules::default();
        assert_eq!(admitted(&rules), [true, true, true, false, false]);
        assert_eq!(admitted(&Rules::open("")), [true; 5]);
        assert_eq!(admitted(&Rules { authentication: "chap", ..Rules::default() }), [true; 5]);
        let sources = Sources(vec!["192.0.2.0/24".parse().unwrap()]);
        assert_eq!(admitted(&Rules { sources, ..Rules::default() }), [false, false, false, true, false]);
        let other = Selector::named(IscsiName::foreign("b").unwrap());
        let mut ties = Ties::of(&rules);
        rules.insert(&mut ties, other, Entry { grant: Grant::FULL, authentication: None }).unwrap();
        rules.entries.clear();
        assert_eq!(admitted(&rules), [false; 5]);
    }

    #[test]
    fn login_uses_the_most_specific_access_rule() {
        let name = |text: &str| IscsiName::foreign(text).unwrap();
        let mut rules = Rules::only("target", []);
        for (own, from, label) in [
            (None, "10.0.0.0/8", "wide"),
            (None, "10.1.0.0/16 ::1", "narrow"),
            (Some("a"), "", "name"),
            (Some("a"), "10.0.0.0/7", "both"),
            (Some("b"), "192.0.2.1", "b"),
        ] {
            let from = from.split_whitespace().map(|text| text.parse().unwrap()).collect();
            let entry = Entry { grant: Grant::FULL, authentication: Some(label) };
            rules.entries.insert(Selector { name: own.map(name), from }, entry);
        }
        let admit = |rules: &Rules<&'static str>, own, peer: &str| {
            rules.admit(&name(own), caller(peer)).map(|(grant, label)| (*label, grant.protects(0)))
        };
        for (own, peer, label) in [
            ("x", "10.2.0.1", Some("wide")),
            ("x", "::ffff:10.1.0.1", Some("narrow")),
            ("A", "192.0.2.9", Some("name")),
            ("a", "10.1.0.1", Some("both")),
            ("b", "192.0.2.1", Some("b")),
            ("b", "192.0.2.2", None),
        ] {
            assert_eq!(admit(&rules, own, peer), label.map(|label| (label, false)), "{own} {peer}");
        }
        rules.others = Others::ReadOnly;
        assert_eq!(admit(&rules, "b", "192.0.2.2"), Some(("target", true)));
        rules.sources = Sources(vec!["10.0.0.0/8".parse().unwrap()]);
        assert_eq!(admit(&rules, "a", "192.0.2.9"), None);
    }
}
