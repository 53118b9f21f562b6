//! The structure of the configuration file. Every table rejects unknown keys.
//!
//! The comments of the structs and their fields are the text of docs/reference/configuration.md, so their
//! links start there. CONTRIBUTING.md says how to regenerate it.

use std::collections::BTreeMap;
use std::fmt;

use lunkeep_common::config::Hints;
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

/// What error messages say about the tables, and about common mistakes.
pub const HINTS: Hints = Hints {
    arrays: &["portal", "target", "lun", "initiator", "chap"],
    tables: &["web", "discovery", "limits", "reservations", "mutual_chap", "redirect", "login"],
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
};

/// Configuration file
///
/// The file is UTF-8, or UTF-16 with a byte order mark. Unknown keys are errors, and relative paths start at
/// the file's directory. In sizes, `K` to `P` are powers of 1024, also in `10GB`. A server without targets
/// needs `state` or `control`.
///
/// [Flags](lunkeep-target.md#serve) override the server's keys, and `--parent-dir` adds to them. Flags that
/// describe a target cannot be combined with a file.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct File {
    /// Directory for the server's own files, and for [state](../concepts/state.md) that cannot be beside its disk.
    pub state: Option<At<String>>,
    /// [Control socket](../programming/api.md); `""` disables it.
    /// Default: `control.sock` in the state directory, or with the first image.
    pub control: Option<At<String>>,
    /// Further directories allowed for parents.
    #[serde(default)]
    pub parent_dirs: Vec<At<String>>,
    /// Allow [fault injection](../operating/faults.md).
    #[serde(default)]
    pub faults: bool,
    /// Of `md5`, `sha1`, `sha256` and `sha3-256`. Windows, iPXE and libiscsi need `md5`. Default: all.
    pub chap_algorithms: Option<List>,
    /// Accept CHAP secrets under 12 bytes, which can be guessed from a captured login.
    #[serde(default)]
    pub allow_short_secrets: bool,
    /// `auto`, `io_uring` or `threads`. Default: `"auto"`.
    pub io_engine: Option<At<String>>,
    /// This [gateway's](../operating/ceph.md) name.
    pub gateway: Option<At<String>>,
    /// `rbd:POOL/NAME` of the configuration that gateways share.
    pub group: Option<At<String>>,
    /// Initiators without multipath; a name may end in `*`.
    #[serde(default)]
    pub single_path: Vec<At<String>>,
    /// Ceph's configuration file. Default: `$CEPH_CONF` or `/etc/ceph/ceph.conf`.
    pub ceph_conf: Option<At<String>>,
    /// Ceph user. Default: from `$CEPH_ARGS`, or `admin`.
    pub ceph_id: Option<At<String>>,
    /// Its keyring. Default: from Ceph's configuration.
    pub ceph_keyring: Option<At<String>>,
    /// The API over TCP.
    pub web: Option<Web>,
    /// Where to listen for initiators.
    #[serde(default)]
    pub portal: Vec<Portal>,
    /// Who may discover targets.
    pub discovery: Option<Discovery>,
    /// Bounds and timeouts.
    pub limits: Option<Limits>,
    /// Persistent reservations.
    pub reservations: Option<Reservations>,
    /// The targets.
    #[serde(default)]
    pub target: Vec<Target>,
}

/// `[web]`
///
/// Serves the API, status page and metrics over TCP. Give one source for the token.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Web {
    /// `ADDR[:PORT]`; the default port is 9260.
    pub listen: At<String>,
    /// File with the token: at least 16 printable ASCII characters. One trailing newline is ignored.
    pub token_file: Option<At<String>>,
    /// Environment variable with the token.
    pub token_env: Option<At<String>>,
    /// File with a second token, which allows no changes.
    pub read_token_file: Option<At<String>>,
}

/// `[[portal]]`
///
/// Without one, the server listens on port 3260 of all addresses, or only of loopback while no target has an
/// [access rule](../operating/access.md). With one on a network address, every target needs a rule.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Portal {
    /// `ADDR[:PORT]`; the default port is 3260.
    pub listen: At<String>,
    /// `HOST[:PORT]` to advertise instead.
    pub announce: Option<At<String>>,
    /// Portal group tag. A target has one port per portal group. Values: 1 to 65535. Default: 1.
    pub group: Option<At<u16>>,
}

/// `[discovery]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Discovery {
    /// As `[[target.chap]]`.
    #[serde(default)]
    pub chap: Vec<At<Chap>>,
    /// As `[target.mutual_chap]`.
    pub mutual_chap: Option<At<Chap>>,
    /// As in `[[target]]`. Default: any.
    pub allow_from: Option<List>,
}

/// `[limits]`
///
/// Times are 1 to 3600 seconds. A gateway uses 2 seconds for both ping times if they are 30 and 15, even in
/// the file.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Limits {
    /// Sessions across all targets, excluding discovery. An initiator that holds half of them gets none of
    /// the last quarter.
    /// Values: 1 to 65535. Default: 1024.
    pub sessions: Option<At<u32>>,
    /// Outstanding commands per session. Values: 1 to 4096. Default: 128.
    pub queue_depth: Option<At<u32>>,
    /// Read buffers per session. Writes have a separate 32 MiB.
    /// Values: `"16M"` to `"4095M"`. Default: `"64M"`.
    pub session_memory: Option<At<String>>,
    /// Memory for all data in flight. Values: `"256M"` or more. Default: `"1G"`.
    pub memory_budget: Option<At<String>>,
    /// Connections per session (MaxConnections). Values: 1 to 64. Default: 1.
    pub max_connections: Option<At<u32>>,
    /// Highest [ErrorRecoveryLevel](iscsi.md) offered. Values: 0 to 2. Default: 0.
    pub error_recovery_level: Option<At<u32>>,
    /// Time to complete a login. Values: seconds. Default: 15.
    pub login_timeout: Option<At<u32>>,
    /// Silence before the target probes an initiator: with a ping if it waits for an answer or the initiator is
    /// Lunkeep's, and otherwise with TCP keepalives, which an idle program need not answer.
    /// Values: seconds. Default: 30; gateways 2.
    pub ping_interval: Option<At<u32>>,
    /// Time to answer the probe before the connection is closed. Above error recovery level 0, a ping is tried
    /// three times.
    /// Values: seconds. Default: 15; gateways 2.
    pub ping_timeout: Option<At<u32>>,
    /// How long an abort, reset or [reservation change](reservations.md) waits for storage before it fails.
    /// Values: seconds. Default: 10.
    pub drain_timeout: Option<At<u32>>,
}

/// `[reservations]`
///
/// The defaults [deviate](reservations.md#deviations) from the standard.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Reservations {
    /// Keep reservations across restarts regardless of APTPL. Default: `true`.
    pub force_aptpl: Option<bool>,
    /// Which initiators may send TARGET COLD RESET: `"everyone"`, `"nobody"`, or `"harmless"` (refused if it
    /// would end a reservation that the sender does not hold).
    /// Default: `"harmless"`.
    pub cold_reset: Option<At<String>>,
}

/// `[[target]]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Target {
    /// Any printable text up to 223 bytes, compared without regard to case. One that is not an `iqn.`, `eui.`
    /// or `naa.` name gets a warning.
    pub name: At<String>,
    /// Description.
    pub alias: Option<At<String>>,
    /// Its LUNs. Initiators can log in to a target that has none, and find later ones by a rescan.
    #[serde(default)]
    pub lun: Vec<At<Lun>>,
    /// If present, CHAP is required.
    #[serde(default)]
    pub chap: Vec<At<Chap>>,
    /// The target's own credentials.
    pub mutual_chap: Option<At<Chap>>,
    /// The entries of the [access list](../operating/access.md#which-rule-applies).
    #[serde(default)]
    pub initiator: Vec<At<Initiator>>,
    /// What a login gets that matches no entry: `"allow"`, `"read-only"` or `"deny"`.
    /// Default: `"deny"` with an entry, else `"allow"` with `chap` or `allow_from`, else only the server's user and root.
    pub others: Option<At<String>>,
    /// Make all logins of an initiator name one port, so that a [QEMU guest](../operating/qemu.md#keep-a-reservation)
    /// keeps its registration. Default: `false`.
    #[serde(default)]
    pub one_port_per_name: bool,
    /// The LUNs that nobody may write through this target, although another target
    /// [exports the same disk](../operating/luns.md#share-a-disk) writable: `[1, 2]`.
    pub read_only_luns: Option<At<Vec<u16>>>,
    /// The keys that it offers at login.
    pub login: Option<At<LoginKeys>>,
    /// If present, only these addresses may log in or discover the target: `["192.0.2.0/24", "2001:db8::7"]`.
    /// Each gateway has its own list, unless they have a `group`.
    /// Default: any.
    pub allow_from: Option<List>,
    /// Portal groups that expose the target, such as `[1]`. Other portals are not advertised and answer
    /// logins with "not found".
    /// Default: all.
    pub portal_groups: Option<At<Vec<At<u16>>>>,
    /// Where its logins are redirected.
    pub redirect: Option<Redirect>,
}

/// `[target.redirect]`
///
/// Redirects logins before authentication. Discovery still lists the local portals.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Redirect {
    /// `HOST[:PORT]`, with an IPv6 address in brackets.
    pub to: At<String>,
    /// Report "moved permanently" (0102h) instead of "moved temporarily" (0101h).
    pub permanent: Option<bool>,
}

/// `[[target.lun]]`
///
/// The same options follow the path in `--disk` and `ctl lun add`, where `block_size` is `block` and
/// `read_only` is `ro`. Double a comma in such a path.
///
/// The keys from `serial` to `revision` replace the generated identifiers, so that hosts recognise a disk
/// that another target served before. They belong to the configuration: a clone does not inherit them, and
/// reservations stay when they change. A server refuses two LUNs with one designator, or with one serial
/// number unless both `naa` and `t10_id` are set.
#[derive(Debug, Default)]
pub struct Lun {
    /// LUN number. Values: 0 to 16383. Default: its position in the list.
    pub number: Option<At<u16>>,
    /// An image, device, `rbd:POOL/IMAGE` or NBD URL. A LUN needs `path` or `same_as`.
    pub path: Option<At<String>>,
    /// In place of `path`: `TARGET/NUMBER` of another LUN. Initiators see one disk with several
    /// paths; access rules stay separate.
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

fn as_text<T: ToString>(value: &At<T>) -> At<String> {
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
    /// The initiator: any printable name up to 223 bytes. Default: any.
    pub name: Option<At<String>>,
    /// Its addresses or networks. An entry needs `name` or `from`. Default: any.
    pub from: Option<List>,
    /// Visible LUNs. `[0, 2]` keeps their numbers; `{ 0 = 2, 1 = 5 }` shows LUN 2 as 0 and LUN 5 as 1.
    /// Values: numbers or table. Default: all.
    pub luns: Option<At<LunMap>>,
    /// Write-protect all LUNs for it, or those that it sees under these numbers.
    /// Values: boolean or numbers. Default: `false`.
    pub read_only: Option<At<Protection>>,
    /// Its own CHAP users. They replace the target's `chap` and `mutual_chap`.
    #[serde(default)]
    pub chap: Vec<At<Chap>>,
    /// The target's credentials towards these users.
    pub mutual_chap: Option<At<Chap>>,
}

/// `read_only` of an initiator.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "expected true, false or LUN numbers such as [0, 2]")]
pub enum Protection {
    All(bool),
    Luns(Vec<u16>),
}

/// CHAP credentials
///
/// `[[target.chap]]`, `[target.mutual_chap]` and the same tables of an initiator and of `[discovery]` have
/// these keys.
///
/// Give exactly one source for the secret, and save a file as plain UTF-8. A target's own secret must differ
/// from every user's, including those of other targets and discovery, to prevent reflection attacks (RFC 7143
/// §9.2.1).
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Chap {
    /// CHAP name.
    pub user: At<String>,
    /// 12 to 255 bytes, or fewer with `allow_short_secrets` (Windows accepts 12 to 16). Text is UTF-8, or
    /// UTF-16 with a byte order mark; trailing blank lines are ignored.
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
