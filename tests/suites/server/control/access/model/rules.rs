//! Access rules as the manual describes them. Shares no code with the server.

use std::collections::{BTreeMap, BTreeSet};

use lunkeep_tests::random::Random;
use serde_json::Value;

pub(super) const NAMES: [&str; 3] =
    ["iqn.2026-11.org.example:a", "iqn.2026-11.org.example:b", "iqn.2026-11.org.example:c"];
/// The last bytes of the initiators' addresses.
pub(super) const HOSTS: [u8; 3] = [2, 3, 9];
/// Networks with the hosts in them, from the most specific to the least.
const NETWORKS: [(&str, &[u8]); 4] =
    [("127.0.0.2/32", &[2]), ("127.0.0.9/32", &[9]), ("127.0.0.2/31", &[2, 3]), ("127.0.0.0/28", &[2, 3, 9])];
pub(super) const ACCOUNTS: [Account; 3] =
    [Account { user: "u", file: "u1" }, Account { user: "u", file: "u2" }, Account { user: "v", file: "v1" }];
pub(super) const DISKS: u8 = 5;
pub(super) const NUMBERS: u8 = 4;

/// The disk behind each LUN number.
pub(super) type Luns = BTreeMap<u8, u8>;
/// The disk behind each LUN number that an initiator sees, and whether it may write to it.
pub(super) type View = BTreeMap<u8, (u8, bool)>;
pub(super) type Rights = BTreeSet<Right>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Account {
    pub user: &'static str,
    pub file: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Host {
    pub name: &'static str,
    pub address: u8,
}

/// A host that knows `account` can read a disk, or write to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Right {
    pub host: Host,
    pub account: Option<Account>,
    pub disk: u8,
    pub writes: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Selector {
    pub name: Option<&'static str>,
    pub from: Option<&'static str>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Entry {
    pub luns: Option<BTreeMap<u8, u8>>,
    pub read_only: bool,
    pub read_only_luns: BTreeSet<u8>,
    /// `access show` omits the secret, so in its rules this is any account of the user.
    pub chap: Vec<Account>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Rules {
    pub from: Option<&'static str>,
    pub chap: Vec<Account>,
    pub entries: BTreeMap<Selector, Entry>,
    /// `None` in a file without that key.
    pub others: Option<String>,
}

pub(super) fn pick<T: Clone>(random: &mut Random, all: impl IntoIterator<Item = T>) -> Option<T> {
    let all: Vec<T> = all.into_iter().collect();
    (!all.is_empty()).then(|| all[random.index(all.len())].clone())
}

pub(super) fn network(random: &mut Random) -> &'static str {
    NETWORKS[random.index(NETWORKS.len())].0
}

pub(super) fn is_in(network: Option<&str>, host: Host) -> bool {
    network
        .is_none_or(|own| NETWORKS.iter().any(|(text, hosts)| *text == own && hosts.contains(&host.address)))
}

pub(super) fn hosts() -> impl Iterator<Item = Host> {
    NAMES.into_iter().flat_map(|name| HOSTS.map(|address| Host { name, address }))
}

pub(super) fn accounts() -> impl Iterator<Item = Option<Account>> {
    [None].into_iter().chain(ACCOUNTS.map(Some))
}

pub(super) fn rights(which: impl Fn(&Right) -> bool) -> Rights {
    let logins = hosts().flat_map(|host| accounts().map(move |account| (host, account)));
    let of_login = |(host, account)| {
        (0..DISKS).flat_map(move |disk| [false, true].map(|writes| Right { host, account, disk, writes }))
    };
    logins.flat_map(of_login).filter(which).collect()
}

pub(super) fn permits(view: &View, right: &Right) -> bool {
    view.values().any(|&(disk, writes)| disk == right.disk && (writes || !right.writes))
}

impl Account {
    pub(super) fn secret(self) -> String {
        format!("the secret in {}", self.file)
    }
}

impl Selector {
    pub(super) fn random(random: &mut Random) -> Self {
        let name = pick(random, NAMES).filter(|_| !random.one_in(4));
        Self { name, from: (name.is_none() || random.one_in(4)).then(|| network(random)) }
    }

    pub(super) fn matches(self, host: Host) -> bool {
        self.name.is_none_or(|name| name == host.name) && is_in(self.from, host)
    }

    pub(super) fn flags(self) -> String {
        let from = self.from.map(|network| format!("--from {network}"));
        format!("{} {}", self.name.unwrap_or_default(), from.unwrap_or_default())
    }
}

impl Entry {
    pub(super) fn random(random: &mut Random, luns: &Luns) -> Self {
        let mut entry = Self { read_only: random.one_in(5), ..Self::default() };
        if !random.one_in(3) {
            let shift = u8::from(random.one_in(6));
            let first = pick(random, luns.keys());
            let chosen = luns.keys().filter(|own| Some(*own) == first || random.one_in(2));
            entry.luns = Some(chosen.map(|own| ((own + shift) % NUMBERS, *own)).collect());
        }
        if !entry.read_only && random.one_in(3) {
            let seen = pick(random, entry.view(luns).into_keys());
            entry.read_only_luns.extend(seen);
        }
        entry.chap.extend(pick(random, ACCOUNTS).filter(|_| random.one_in(4)));
        entry
    }

    pub(super) fn view(&self, luns: &Luns) -> View {
        let map = self.luns.clone().unwrap_or_else(|| luns.keys().map(|own| (*own, *own)).collect());
        let writes = |seen| !self.read_only && !self.read_only_luns.contains(&seen);
        map.into_iter().filter_map(|(seen, own)| Some((seen, (*luns.get(&own)?, writes(seen))))).collect()
    }

    pub(super) fn flags(&self) -> String {
        let luns = self.luns.iter().flatten().map(|(seen, own)| format!("--lun {seen}={own}"));
        let protected = self.read_only_luns.iter().map(|seen| format!("--read-only-lun {seen}"));
        let chap =
            self.chap.iter().map(|own| format!("--chap-user {} --chap-secret-file {}", own.user, own.file));
        let all = luns.chain(protected).chain(chap).chain(self.read_only.then(|| "--read-only".into()));
        all.collect::<Vec<_>>().join(" ")
    }
}

impl Rules {
    pub(super) fn random(random: &mut Random, luns: &Luns) -> Self {
        let count = random.below(4);
        Self {
            entries: (0..count).map(|_| (Selector::random(random), Entry::random(random, luns))).collect(),
            from: random.one_in(5).then(|| network(random)),
            chap: pick(random, ACCOUNTS).filter(|_| random.one_in(4)).into_iter().collect(),
            others: pick(random, ["allow", "read-only", "deny"]).filter(|_| random.one_in(2)).map(Into::into),
        }
    }

    /// Parses the output of `ctl --json access show`.
    pub(super) fn shown(shown: &Value) -> Self {
        let list = |value: &Value| value.as_array().unwrap().clone();
        let number = |value: &Value| u8::try_from(value.as_u64().unwrap()).unwrap();
        let from = |value: &Value| NETWORKS.iter().map(|(text, _)| *text).find(|text| value[0] == *text);
        let account = |value: &Value| ACCOUNTS.into_iter().find(|own| value["user"] == own.user).unwrap();
        let chap = |value: &Value| list(&value["chap"]).iter().map(account).collect();
        let entry = |value: &Value| {
            let name = NAMES.into_iter().find(|name| value["name"] == *name);
            let mapped = |lun: &Value| (number(&lun["number"]), number(&lun["lun"]));
            let entry = Entry {
                luns: value["luns"].as_array().map(|luns| luns.iter().map(mapped).collect()),
                read_only: value["read_only"] == true,
                read_only_luns: list(&value["read_only_luns"]).iter().map(number).collect(),
                chap: chap(value),
            };
            (Selector { name, from: from(&value["from"]) }, entry)
        };
        Self {
            from: from(&shown["allow_from"]),
            chap: chap(shown),
            entries: list(&shown["initiators"]).iter().map(entry).collect(),
            others: shown["others"].as_str().map(Into::into),
        }
    }

    pub(super) fn toml(&self) -> String {
        let chap = |all: &[Account]| {
            all.first()
                .map(|own| format!("chap = [{{ user = '{}', secret_file = '{}' }}]", own.user, own.file))
        };
        let mut lines = vec![
            self.from.map(|network| format!("allow_from = ['{network}']")),
            self.others.as_ref().map(|others| format!("others = '{others}'")),
            chap(&self.chap),
        ];
        for (selector, entry) in &self.entries {
            let pairs = entry.luns.iter().flatten().map(|(seen, own)| format!("{seen} = {own}"));
            let pairs = pairs.collect::<Vec<_>>().join(", ");
            lines.extend([
                Some("[[target.initiator]]".into()),
                selector.name.map(|name| format!("name = '{name}'")),
                selector.from.map(|network| format!("from = ['{network}']")),
                entry.luns.as_ref().map(|_| format!("luns = {{ {pairs} }}")),
                entry.read_only.then(|| "read_only = true".into()),
                entry.read_only_luns.first().map(|seen| format!("read_only = [{seen}]")),
                chap(&entry.chap),
            ]);
        }
        lines.into_iter().flatten().map(|line| line + "\n").collect()
    }

    /// The most specific entry that matches.
    pub(super) fn entry_of(&self, host: Host) -> Option<(Selector, &Entry)> {
        let rank = |selector: &Selector| {
            (
                selector.name.is_some(),
                NETWORKS.iter().rev().position(|(text, _)| Some(*text) == selector.from),
            )
        };
        let matching = self.entries.iter().filter(|(selector, _)| selector.matches(host));
        matching.max_by_key(|(selector, _)| rank(selector)).map(|(selector, entry)| (*selector, entry))
    }

    /// What a host sees, and the accounts of which it needs one. Every host is the server's own.
    pub(super) fn admit(&self, host: Host, luns: &Luns) -> Option<(View, &[Account])> {
        let implied = if self.entries.is_empty() { "allow" } else { "deny" };
        let entry = match (self.entry_of(host), self.others.as_deref().unwrap_or(implied)) {
            _ if !is_in(self.from, host) => return None,
            (Some((_, entry)), _) if !entry.chap.is_empty() => return Some((entry.view(luns), &entry.chap)),
            (Some((_, entry)), _) => entry.clone(),
            (None, "deny") => return None,
            (None, others) => Entry { read_only: others == "read-only", ..Entry::default() },
        };
        Some((entry.view(luns), &self.chap))
    }

    pub(super) fn rights(&self, luns: &Luns) -> Rights {
        rights(|right| {
            self.admit(right.host, luns).is_some_and(|(view, chap)| {
                permits(&view, right)
                    && (chap.is_empty() || chap.iter().any(|own| Some(*own) == right.account))
            })
        })
    }
}
