//! The structure of the configuration file. Every table rejects unknown keys.

use std::collections::BTreeMap;
use std::fmt;

use lunkeep_common::config::Dictionary;
use serde::Deserialize;
use serde::de::{Deserializer, Error, MapAccess, SeqAccess, Visitor};
use toml::Spanned;

use crate::settings::login::LoginKeys;
use crate::settings::lun::{Kind, LunOption, OPTIONS};

/// A value with its position in the file.
pub type At<T> = Spanned<T>;

pub(crate) type List = At<Vec<At<String>>>;

const LUN_KEYS: [&str; 3 + OPTIONS.len()] = {
    let mut keys = ["number"; 3 + OPTIONS.len()];
    (keys[1], keys[2]) = ("path", "same_as");
    let mut at = 0;
    while at < OPTIONS.len() {
        keys[3 + at] = OPTIONS[at].key;
        at += 1;
    }
    keys
};

/// Every table with its keys, in the order of the documentation.
pub const KEYS: [(&str, &[&str]); 15] = [
    (
        "",
        &[
            "state",
            "control",
            "parent_dirs",
            "faults",
            "chap_algorithms",
            "allow_short_secrets",
            "io_engine",
            "gateway",
            "group",
            "single_path",
            "ceph_conf",
            "ceph_id",
            "ceph_keyring",
            "web",
            "portal",
            "discovery",
            "limits",
            "reservations",
            "target",
        ],
    ),
    ("web", &["listen", "token_file", "token_env", "read_token_file"]),
    ("portal", &["listen", "announce", "group"]),
    ("discovery", &["chap", "mutual_chap", "allow_from"]),
    (
        "limits",
        &[
            "sessions",
            "queue_depth",
            "session_memory",
            "memory_budget",
            "max_connections",
            "error_recovery_level",
            "login_timeout",
            "ping_interval",
            "ping_timeout",
            "drain_timeout",
        ],
    ),
    ("reservations", &["force_aptpl", "cold_reset"]),
    (
        "target",
        &[
            "name",
            "alias",
            "lun",
            "chap",
            "mutual_chap",
            "initiator",
            "others",
            "login",
            "allow_from",
            "portal_groups",
            "redirect",
        ],
    ),
    ("target.lun", &LUN_KEYS),
    ("target.initiator", &["name", "from", "luns", "read_only", "chap", "mutual_chap"]),
    ("target.initiator.chap", &["user", "secret_file", "secret_env"]),
    ("target.initiator.mutual_chap", &["user", "secret_file", "secret_env"]),
    ("target.chap", &["user", "secret_file", "secret_env"]),
    ("target.mutual_chap", &["user", "secret_file", "secret_env"]),
    ("target.redirect", &["to", "permanent"]),
    (
        "target.login",
        &[
            "preset",
            "header_digest",
            "data_digest",
            "initial_r2t",
            "immediate_data",
            "max_recv_data_segment_length",
            "max_burst_length",
            "first_burst_length",
            "max_outstanding_r2t",
            "max_connections",
            "error_recovery_level",
            "default_time2wait",
            "default_time2retain",
        ],
    ),
];

/// The valid keys, and hints for common mistakes, for error messages.
pub const WORDS: Dictionary = Dictionary {
    keys: &KEYS,
    elsewhere: &[
        ("iqn", "the key is `name`"),
        ("file", "the key is `path`"),
        ("image", "the key is `path`"),
        ("ro", "the key is `read_only`"),
        ("block", "the key is `block_size`"),
        ("port", "the port is a part of `listen`, such as listen = \"0.0.0.0:3260\""),
        ("allow", "write one [[target.initiator]] with its `name` for each allowed initiator"),
        ("initiator_address", "the key is `allow_from`"),
        ("initiators", "write one [[target.initiator]] with its `name` for each allowed initiator"),
        ("luns", "write one [[target.lun]] for each LUN"),
        ("disk", "write one [[target.lun]] for each disk"),
    ],
    same_as: &[("discovery.", "target.")],
};

/// The whole file.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct File {
    /// State directory.
    pub state: Option<At<String>>,
    /// The control socket; empty: none.
    pub control: Option<At<String>>,
    /// Directories that may contain parents of differencing disks.
    #[serde(default)]
    pub parent_dirs: Vec<At<String>>,
    /// Whether fault injection is allowed.
    #[serde(default)]
    pub faults: bool,
    pub chap_algorithms: Option<List>,
    #[serde(default)]
    pub allow_short_secrets: bool,
    pub io_engine: Option<At<String>>,
    pub gateway: Option<At<String>>,
    pub group: Option<At<String>>,
    #[serde(default)]
    pub single_path: Vec<At<String>>,
    pub ceph_conf: Option<At<String>>,
    pub ceph_id: Option<At<String>>,
    pub ceph_keyring: Option<At<String>>,
    /// The control interface over TCP.
    pub web: Option<Web>,
    /// Where to listen.
    #[serde(default)]
    pub portal: Vec<Portal>,
    /// Authentication for discovery sessions.
    pub discovery: Option<Discovery>,
    /// Bounds and timeouts.
    pub limits: Option<Limits>,
    /// Persistent reservations.
    pub reservations: Option<Reservations>,
    /// The targets to serve.
    #[serde(default)]
    pub target: Vec<Target>,
}

/// `[web]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Web {
    /// Address and port.
    pub listen: At<String>,
    /// File with the token.
    pub token_file: Option<At<String>>,
    /// Environment variable with the token.
    pub token_env: Option<At<String>>,
    /// File with the token for read-only access.
    pub read_token_file: Option<At<String>>,
}

/// `[[portal]]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Portal {
    /// Address and port.
    pub listen: At<String>,
    /// Address to announce to initiators instead of `listen`.
    pub announce: Option<At<String>>,
    /// Portal group tag.
    pub group: Option<At<u16>>,
}

/// `[discovery]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Discovery {
    /// Users for discovery sessions.
    #[serde(default)]
    pub chap: Vec<At<Chap>>,
    /// The target's mutual CHAP credential for discovery sessions.
    pub mutual_chap: Option<At<Chap>>,
    pub allow_from: Option<List>,
}

/// `[limits]`; times are in seconds.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Limits {
    /// Sessions at one time.
    pub sessions: Option<At<u32>>,
    /// Commands outstanding in one session.
    pub queue_depth: Option<At<u32>>,
    /// Bytes of data held for one session.
    pub session_memory: Option<At<String>>,
    /// Bytes of data in flight across all sessions.
    pub memory_budget: Option<At<String>>,
    /// MaxConnections that is offered.
    pub max_connections: Option<At<u32>>,
    /// ErrorRecoveryLevel that is offered.
    pub error_recovery_level: Option<At<u32>>,
    /// Time allowed for a login.
    pub login_timeout: Option<At<u32>>,
    /// Quiet time before a NOP-In.
    pub ping_interval: Option<At<u32>>,
    /// Time allowed for the reply to a NOP-In.
    pub ping_timeout: Option<At<u32>>,
    /// Time that an abort waits for I/O in flight before it fails.
    pub drain_timeout: Option<At<u32>>,
}

/// `[reservations]`
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Reservations {
    /// Persist reservations across restarts regardless of APTPL.
    pub force_aptpl: Option<bool>,
    /// Who may send TARGET COLD RESET: `everyone`, `harmless` or `nobody`.
    pub cold_reset: Option<At<String>>,
}

/// `[[target]]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Target {
    /// iSCSI name.
    pub name: At<String>,
    /// Human-readable alias.
    pub alias: Option<At<String>>,
    /// Logical units.
    #[serde(default)]
    pub lun: Vec<At<Lun>>,
    /// Users.
    #[serde(default)]
    pub chap: Vec<At<Chap>>,
    /// The target's mutual CHAP credential.
    pub mutual_chap: Option<At<Chap>>,
    /// The access list. If it is empty, all initiators are allowed by default.
    #[serde(default)]
    pub initiator: Vec<At<Initiator>>,
    pub others: Option<At<String>>,
    pub login: Option<At<LoginKeys>>,
    pub allow_from: Option<List>,
    /// Portal groups that expose the target; by default all.
    pub portal_groups: Option<At<Vec<At<u16>>>>,
    /// Where logins are redirected.
    pub redirect: Option<Redirect>,
}

/// `[target.redirect]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Redirect {
    /// `HOST:PORT`.
    pub to: At<String>,
    /// Permanent instead of temporary redirection.
    pub permanent: Option<bool>,
}

/// `[[target.lun]]`
#[derive(Debug, Default)]
pub struct Lun {
    /// LUN number; by default its position among the target's LUNs.
    pub number: Option<At<u16>>,
    /// The image.
    pub path: Option<At<String>>,
    /// `TARGET/NUMBER` of another target's LUN to export, instead of an image.
    pub same_as: Option<At<String>>,
    /// The options, with their values as text.
    pub options: Vec<(&'static LunOption, At<String>)>,
}

impl<'de> Deserialize<'de> for Lun {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(LunVisitor)
    }
}

/// A key of `[[target.lun]]`. It is validated during deserialization, so that an error carries the key's
/// position in the file.
struct LunKey(&'static str);

impl<'de> Deserialize<'de> for LunKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let key = String::deserialize(deserializer)?;
        let known = LUN_KEYS.into_iter().find(|known| *known == key);
        known.map(Self).ok_or_else(|| D::Error::unknown_field(&key, &LUN_KEYS))
    }
}

pub fn as_text<T: ToString>(value: &At<T>) -> At<String> {
    At::new(value.span(), value.get_ref().to_string())
}

struct LunVisitor;

impl<'de> Visitor<'de> for LunVisitor {
    type Value = Lun;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("struct Lun")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut pairs: A) -> Result<Lun, A::Error> {
        let mut lun = Lun::default();
        while let Some(LunKey(key)) = pairs.next_key()? {
            match (key, LunOption::with_key(key)) {
                (_, Some(option)) => {
                    let value = match option.kind {
                        Kind::Flag => as_text::<bool>(&pairs.next_value()?),
                        Kind::Number | Kind::Limit => as_text::<u32>(&pairs.next_value()?),
                        Kind::Text | Kind::Path | Kind::Size | Kind::SizeLimit => pairs.next_value()?,
                    };
                    lun.options.push((option, value));
                }
                ("number", _) => lun.number = Some(pairs.next_value()?),
                ("path", _) => lun.path = Some(pairs.next_value()?),
                _ => lun.same_as = Some(pairs.next_value()?),
            }
        }
        Ok(lun)
    }
}

/// `[[target.initiator]]`
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Initiator {
    pub name: Option<At<String>>,
    pub from: Option<List>,
    /// The LUNs visible to it; by default all.
    pub luns: Option<At<LunMap>>,
    pub read_only: Option<At<Protection>>,
    #[serde(default)]
    pub chap: Vec<At<Chap>>,
    pub mutual_chap: Option<At<Chap>>,
}

/// `read_only` of an initiator.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "expected true, false or LUN numbers such as [0, 2]")]
pub enum Protection {
    All(bool),
    Luns(Vec<u16>),
}

/// `[[target.chap]]`, `[target.mutual_chap]`, `[[discovery.chap]]`, `[discovery.mutual_chap]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Chap {
    /// CHAP name.
    pub user: At<String>,
    /// File with the secret.
    pub secret_file: Option<At<String>>,
    /// Environment variable with the secret.
    pub secret_env: Option<At<String>>,
}

/// An initiator's LUN mask. `[0, 2]` exposes LUNs 0 and 2 under their own numbers, and `{ 0 = 2 }` exposes
/// LUN 2 as number 0.
#[derive(Debug, PartialEq, Eq)]
pub struct LunMap(pub BTreeMap<u16, u16>);

impl<'de> Deserialize<'de> for LunMap {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(LunMapVisitor)
    }
}

struct LunMapVisitor;

impl<'de> Visitor<'de> for LunMapVisitor {
    type Value = LunMap;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LUN numbers such as [0, 2], or a table such as { 0 = 2 } (number seen = LUN)")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut numbers: A) -> Result<LunMap, A::Error> {
        let mut map = BTreeMap::new();
        while let Some(number) = numbers.next_element::<u16>()? {
            if map.insert(number, number).is_some() {
                return Err(A::Error::custom(format!("LUN {number} appears twice")));
            }
        }
        Ok(LunMap(map))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut pairs: A) -> Result<LunMap, A::Error> {
        let mut map = BTreeMap::new();
        while let Some((seen, lun)) = pairs.next_entry::<String, u16>()? {
            let number =
                seen.parse().map_err(|_| A::Error::custom(format!("{seen:?} is not a LUN number")))?;
            if map.insert(number, lun).is_some() {
                return Err(A::Error::custom(format!("number {number} appears twice")));
            }
        }
        Ok(LunMap(map))
    }
}
