//! The syntax of the configuration file. Every table rejects unknown keys. docs/reference/cluster-configuration.md describes them.

use std::collections::BTreeMap;

use lunkeep_common::config::Dictionary;
use serde::Deserialize;
use toml::Spanned;

/// A value and its position in the file.
pub type At<T> = Spanned<T>;

/// Every table with its keys, in the order of the documentation.
pub const KEYS: [(&str, &[&str]); 6] = [
    (
        "",
        &[
            "cluster",
            "tag",
            "state",
            "heartbeat",
            "misses",
            "self_fence",
            "join_wait",
            "secret_file",
            "portals",
            "watchdog",
            "replay_buffer",
            "node",
            "coordinator",
            "group",
        ],
    ),
    ("node", &["name", "id", "addresses", "votes", "initiator", "metrics"]),
    ("coordinator", &["name", "url", "user", "secret_file"]),
    (
        "group",
        &[
            "name",
            "nodes",
            "nodes_at_once",
            "failback",
            "isolated",
            "restarts",
            "restart_window",
            "retry_after",
            "path_wait",
            "path_lost",
            "lun",
            "resource",
        ],
    ),
    ("group.lun", &["name", "url", "user", "secret_file", "device"]),
    (
        "group.resource",
        &[
            "name",
            "ocf",
            "params",
            "systemd",
            "run",
            "start",
            "stop",
            "monitor",
            "user",
            "env",
            "directory",
            "after",
            "needs_quorum",
            "start_timeout",
            "stop_timeout",
            "interval",
            "on_stop_failure",
        ],
    ),
];

/// Hints for error messages about unknown keys.
pub const DICTIONARY: Dictionary = Dictionary {
    keys: &KEYS,
    elsewhere: &[
        ("nodes", "write one [[node]] for each node"),
        ("groups", "write one [[group]] for each group"),
        ("luns", "write one [[group.lun]] for each LUN"),
        ("resources", "write one [[group.resource]] for each resource"),
        ("address", "the key is `addresses`, with one address for each network"),
        ("command", "the key is `run` for a long-running process, and `start` for a command that exits"),
        ("exec", "the key is `run` for a long-running process, and `start` for a command that exits"),
        ("on_fail", "the key is `on_stop_failure`"),
        ("depends", "the key is `after`"),
        ("requires", "the key is `after`"),
        ("preferred", "`nodes` is in the order of preference"),
        ("target", "the target is a part of `url`, such as iscsi://10.0.0.1/iqn.2026-11.org.example:disk/0"),
    ],
    same_as: &[],
};

/// The whole file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct File {
    pub(crate) cluster: At<String>,
    pub(crate) tag: Option<At<u16>>,
    pub(crate) state: Option<At<String>>,
    pub(crate) heartbeat: Option<At<String>>,
    pub(crate) misses: Option<At<u32>>,
    pub(crate) self_fence: Option<At<String>>,
    pub(crate) join_wait: Option<At<String>>,
    pub(crate) secret_file: Option<At<String>>,
    #[serde(default)]
    pub(crate) portals: BTreeMap<At<String>, Vec<At<String>>>,
    pub(crate) watchdog: Option<At<String>>,
    pub(crate) replay_buffer: Option<At<Size>>,
    #[serde(default)]
    pub(crate) node: Vec<Node>,
    #[serde(default)]
    pub(crate) coordinator: Vec<Coordinator>,
    #[serde(default)]
    pub(crate) group: Vec<Group>,
}

/// `[[node]]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Node {
    pub(crate) name: At<String>,
    pub(crate) id: Option<At<u16>>,
    pub(crate) addresses: At<Vec<At<String>>>,
    pub(crate) votes: Option<At<u16>>,
    pub(crate) initiator: Option<At<String>>,
    pub(crate) metrics: Option<At<String>>,
}

/// `[[coordinator]]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Coordinator {
    pub(crate) name: Option<At<String>>,
    pub(crate) url: At<String>,
    pub(crate) user: Option<At<String>>,
    pub(crate) secret_file: Option<At<String>>,
}

impl Coordinator {
    pub fn to_lun(&self) -> Lun {
        let (name, user, secret_file) = (self.name.clone(), self.user.clone(), self.secret_file.clone());
        Lun { name, url: self.url.clone(), user, secret_file, device: None }
    }
}

/// `[[group]]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Group {
    pub(crate) name: At<String>,
    pub(crate) nodes: Option<At<Vec<At<String>>>>,
    pub(crate) nodes_at_once: Option<At<u32>>,
    pub(crate) failback: Option<At<String>>,
    pub(crate) isolated: Option<At<String>>,
    pub(crate) restarts: Option<At<u32>>,
    pub(crate) restart_window: Option<At<String>>,
    pub(crate) retry_after: Option<At<String>>,
    pub(crate) path_wait: Option<At<String>>,
    pub(crate) path_lost: Option<At<String>>,
    #[serde(default)]
    pub(crate) lun: Vec<Lun>,
    #[serde(default)]
    pub(crate) resource: Vec<Resource>,
}

/// `[[group.lun]]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Lun {
    pub(crate) name: Option<At<String>>,
    pub(crate) url: At<String>,
    pub(crate) user: Option<At<String>>,
    pub(crate) secret_file: Option<At<String>>,
    pub(crate) device: Option<At<Device>>,
}

#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "a size such as \"64M\", or a number of bytes")]
pub(crate) enum Size {
    Bytes(u64),
    Text(String),
}

#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "true, false, or the path of a link to the device")]
pub(crate) enum Device {
    Wanted(bool),
    Link(String),
}

/// `[[group.resource]]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Resource {
    pub(crate) name: At<String>,
    pub(crate) ocf: Option<At<String>>,
    pub(crate) params: Option<At<Variables>>,
    pub(crate) systemd: Option<At<String>>,
    pub(crate) run: Option<At<CommandLine>>,
    pub(crate) start: Option<At<CommandLine>>,
    pub(crate) stop: Option<At<CommandLine>>,
    pub(crate) monitor: Option<At<CommandLine>>,
    pub(crate) user: Option<At<String>>,
    pub(crate) env: Option<At<Variables>>,
    pub(crate) directory: Option<At<String>>,
    #[serde(default)]
    pub(crate) after: Vec<At<String>>,
    pub(crate) needs_quorum: Option<At<bool>>,
    pub(crate) start_timeout: Option<At<String>>,
    pub(crate) stop_timeout: Option<At<String>>,
    pub(crate) interval: Option<At<String>>,
    pub(crate) on_stop_failure: Option<At<String>>,
}

pub(crate) type Variables = BTreeMap<At<String>, Value>;

#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "a string, an integer or a boolean")]
pub(crate) enum Value {
    Text(String),
    Integer(i64),
    Boolean(bool),
}

/// A command: a line for the shell, or a program and its arguments.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(untagged, expecting = "a shell command line, or a list of a program and its arguments")]
pub enum CommandLine {
    /// For `/bin/sh -c`.
    Line(String),
    /// A program and its arguments.
    List(Vec<String>),
}
