//! The syntax of the configuration file. Every table rejects unknown keys.
//!
//! The comments of the structs and their fields are the text of docs/reference/cluster-configuration.md, so
//! their links start there. CONTRIBUTING.md says how to regenerate it.

use std::collections::BTreeMap;

use lunkeep_common::config::Hints;
use serde::Deserialize;
use toml::Spanned;

/// A value and its position in the file.
pub(crate) type At<T> = Spanned<T>;

/// Hints for error messages about unknown keys.
pub(crate) const HINTS: Hints = Hints {
    arrays: &["node", "coordinator", "group", "lun", "resource"],
    tables: &[],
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
};

/// Configuration
///
/// Durations are written as `200ms`, `5s`, `10m` or `2h`. `lunkeep-initiator node FILE --check [--name NODE]`
/// reports everything that would prevent a start.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct File {
    /// Cluster name.
    pub(crate) cluster: At<String>,
    /// Reservation key prefix, 1 to 65535. Default: derived from the name.
    pub(crate) tag: Option<At<u16>>,
    /// State directory; each node uses `CLUSTER/NODE` below it. Default: `$XDG_STATE_HOME/lunkeep/node`.
    pub(crate) state: Option<At<String>>,
    /// Heartbeat interval. Default: `200ms`.
    pub(crate) heartbeat: Option<At<String>>,
    /// Missed heartbeats before a node is considered failed. Default: 5.
    pub(crate) misses: Option<At<u32>>,
    /// Time without a [lease](../concepts/clusters.md#the-lease) renewal after which suspended resources are
    /// killed. Default: `3s`.
    pub(crate) self_fence: Option<At<String>>,
    /// How long a newly started node waits for preferred nodes to become eligible. Default: `5s`.
    pub(crate) join_wait: Option<At<String>>,
    /// Shared secret of at least 16 bytes; one trailing newline is ignored. Default: required, except
    /// [during an upgrade](../operating/cluster-maintenance.md#add-a-secret).
    pub(crate) secret_file: Option<At<String>>,
    /// Further portals of each target; for example `{ "iqn...:lab" = ["10.0.1.9"] }`. Coordinators use only
    /// their URL.
    #[serde(default)]
    pub(crate) portals: BTreeMap<At<String>, Vec<At<String>>>,
    /// Device, such as `/dev/watchdog`, that resets the node after a [failed
    /// stop](../operating/cluster-maintenance.md#failed-stops).
    pub(crate) watchdog: Option<At<String>>,
    /// Memory per LUN for unflushed writes, which make a [target crash](../concepts/claims.md#target-crashes)
    /// a pause. With 0 it restarts the group.
    /// Default: `"64M"`.
    pub(crate) replay_buffer: Option<At<Size>>,
    /// The [nodes](#node).
    #[serde(default)]
    pub(crate) node: Vec<Node>,
    /// [LUNs](#coordinator) that break a tie between two halves of the cluster.
    #[serde(default)]
    pub(crate) coordinator: Vec<Coordinator>,
    /// The [resource groups](#group).
    #[serde(default)]
    pub(crate) group: Vec<Group>,
}

/// `[[node]]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Node {
    /// Matched against the host name or `--name`.
    pub(crate) name: At<String>,
    /// Node number, up to 4095. Default: position in the list.
    pub(crate) id: Option<At<u16>>,
    /// The node's own IP address (not `0.0.0.0`) and a fixed port on each network. Heartbeats use UDP,
    /// redirection TCP.
    pub(crate) addresses: At<Vec<At<String>>>,
    /// Quorum votes; may be 0. Default: 1.
    pub(crate) votes: Option<At<u16>>,
    /// iSCSI initiator name. Default: generated.
    pub(crate) initiator: Option<At<String>>,
    /// Address and port for [metrics](metrics.md#cluster-nodes), which are served without authentication.
    pub(crate) metrics: Option<At<String>>,
}

/// `[[coordinator]]`
///
/// One, three or five dedicated LUNs of a few MiB, preferably on different targets.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Coordinator {
    /// Name in messages. Default: position in the list.
    pub(crate) name: Option<At<String>>,
    /// `iscsi://host[:port]/target/lun`.
    pub(crate) url: At<String>,
    /// CHAP user.
    pub(crate) user: Option<At<String>>,
    /// File whose first line is the CHAP secret.
    pub(crate) secret_file: Option<At<String>>,
}

impl Coordinator {
    pub(crate) fn to_lun(&self) -> Lun {
        let (name, user, secret_file) = (self.name.clone(), self.user.clone(), self.secret_file.clone());
        Lun { name, url: self.url.clone(), user, secret_file, device: None }
    }
}

/// `[[group]]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Group {
    /// Group name.
    pub(crate) name: At<String>,
    /// Allowed nodes, in order of preference. Default: all, ordered differently per group.
    pub(crate) nodes: Option<At<Vec<At<String>>>>,
    /// Number of nodes that run the group; see [shared groups](../concepts/clusters.md#shared-groups).
    /// Default: 1.
    pub(crate) nodes_at_once: Option<At<u32>>,
    /// When to return to a preferred node: `"immediate"`, or after it has been eligible for a duration.
    /// Default: `"never"`.
    pub(crate) failback: Option<At<String>>,
    /// Default of [the resources' key](#groupresource).
    pub(crate) allow_overlap: Option<bool>,
    /// Action without quorum. `"run"` continues while the target confirms the claim. `"stop"` kills the group
    /// after `self_fence`, and the successor waits until that is certain.
    /// Default: `"run"`.
    pub(crate) isolated: Option<At<String>>,
    /// Resource or claim failures retried locally within `restart_window`; the next moves the group.
    /// Default: 3.
    pub(crate) restarts: Option<At<u32>>,
    /// Period for counting failures. Default: `10m`.
    pub(crate) restart_window: Option<At<String>>,
    /// Delay before retrying on a node where the group failed; doubles each time, up to an hour.
    /// Default: `1m`.
    pub(crate) retry_after: Option<At<String>>,
    /// How long the owner may lack a path while another node has one. Default: `10s`.
    pub(crate) path_wait: Option<At<String>>,
    /// Action after `path_wait`; see [path failure](../concepts/clusters.md#path-failure). Not allowed with
    /// `nodes_at_once`.
    /// Default: `"redirect"` with `secret_file`, otherwise `"move"`.
    pub(crate) path_lost: Option<At<String>>,
    /// Its [LUNs](#grouplun).
    #[serde(default)]
    pub(crate) lun: Vec<Lun>,
    /// Its [resources](#groupresource).
    #[serde(default)]
    pub(crate) resource: Vec<Resource>,
}

/// `[[group.lun]]`
///
/// A group needs at least one LUN. A node claims all of them or none, in the order in which they are listed.
/// Resources reach LUNs only through `device` or NBD.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Lun {
    /// Suffix of the LUN's environment variables, which must be unique in the group.
    /// Default: position, from 0.
    pub(crate) name: Option<At<String>>,
    /// `iscsi://host[:port]/target/lun`.
    pub(crate) url: At<String>,
    /// CHAP user.
    pub(crate) user: Option<At<String>>,
    /// File whose first line is the CHAP secret.
    pub(crate) secret_file: Option<At<String>>,
    /// `true` provides the [block device](../operating/failover.md#use-a-file-system)
    /// `/dev/lunkeep/GROUP/NAME`; a path chooses another link. It is the resource `device:NAME`, which starts
    /// first and stops last.
    /// Default: `false`.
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
///
/// A resource has one of `ocf`, `systemd`, `qemu`, `run` and `start`. A command is a shell string, or an array of
/// program and arguments. [Environment variables](../operating/clusters.md#environment-variables) name the
/// group's LUNs.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Resource {
    /// Resource name.
    pub(crate) name: At<String>,
    /// [OCF agent](../operating/clusters.md#ocf-agents), such as `"heartbeat:IPaddr2"`.
    pub(crate) ocf: Option<At<String>>,
    /// Table of its parameters.
    pub(crate) params: Option<At<Variables>>,
    /// Unit to start, monitor and stop with `systemctl`; do not enable it.
    pub(crate) systemd: Option<At<String>>,
    /// Command line of a [virtual machine](../operating/virtual-machines.md), without its disks. Line breaks count as
    /// spaces.
    pub(crate) qemu: Option<At<CommandLine>>,
    /// Long-running process; its exit is a failure.
    pub(crate) run: Option<At<CommandLine>>,
    /// Command that exits with 0 once the resource is up.
    pub(crate) start: Option<At<CommandLine>>,
    /// Stop command. It should also succeed if the resource is down.
    /// Default: for `run`, SIGTERM to it and its descendants, SIGKILL after `stop_timeout`.
    pub(crate) stop: Option<At<CommandLine>>,
    /// Command that fails when the resource is down on this node.
    pub(crate) monitor: Option<At<CommandLine>>,
    /// Account for its commands; other accounts cannot open the NBD sockets. Default: the daemon's.
    pub(crate) user: Option<At<String>>,
    /// Table of further environment variables.
    pub(crate) env: Option<At<Variables>>,
    /// Working directory. Default: the daemon's.
    pub(crate) directory: Option<At<String>>,
    /// Resources that start before this one and stop after it.
    #[serde(default)]
    pub(crate) after: Vec<At<String>>,
    /// Exempts a resource that only uses the LUNs from the [lease](../concepts/clusters.md#the-lease), so that it
    /// fails over sooner. Default: the group's.
    pub(crate) allow_overlap: Option<bool>,
    /// Stops the resource without quorum, and when the lease expires.
    pub(crate) needs_quorum: Option<At<bool>>,
    /// Limit for `start`, or for the first successful `monitor` of a `run` process.
    /// Default: `1m`, or [the agent's](../operating/clusters.md#ocf-agents).
    pub(crate) start_timeout: Option<At<String>>,
    /// Limit for stopping; the process is then killed. Default: `20s`, the agent's, or `2m` for `qemu`.
    pub(crate) stop_timeout: Option<At<String>>,
    /// `false` makes planned moves stop and start a resource that could
    /// [migrate](../operating/virtual-machines.md#move-the-guest). Default: `true`.
    pub(crate) migrate: Option<bool>,
    /// Limit for sending the resource to another node; it then stays. Default: `10m`, or the agent's.
    pub(crate) migrate_timeout: Option<At<String>>,
    /// Interval and timeout of `monitor`; agents and units get at least 20 seconds. Default: `10s`.
    pub(crate) interval: Option<At<String>>,
    /// `"move"` lets another node start the group although this resource [could not be
    /// stopped](../operating/cluster-maintenance.md#failed-stops).
    /// Default: `"block"`.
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
pub(crate) enum CommandLine {
    /// For `/bin/sh -c`.
    Line(String),
    /// A program and its arguments.
    List(Vec<String>),
}
