//! The validated configuration of a cluster, with defaults filled in and paths resolved.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::time::Duration;

use lunkeep_common::name::IscsiName;
use lunkeep_common::text::url::{self, Url};
use lunkeep_common::text::{TargetAddress, shell};

use crate::cluster::keys::NodeId;
use crate::limits::{AGENT_TIMEOUT_MIN, GROUP_LEASE_MIN};
use crate::node_daemon::agent::{Agent, Operation, Timeouts};
use crate::node_daemon::guard::Launch;

/// The name prefix of device resources. Configured names cannot contain a colon, so they never collide.
pub(super) const DEVICE_PREFIX: &str = "device:";
/// The OCF agents that only give access to storage, which the target fences.
const STORAGE_AGENTS: [&str; 3] = ["/Filesystem", "/LVM", "/LVM-activate"];

const START_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
const MIGRATE_TIMEOUT: Duration = Duration::from_mins(10);
/// How long a guest may take to power off, unless `stop_timeout` is set.
pub(super) const GUEST_STOP_TIMEOUT: Duration = Duration::from_mins(2);

/// Further portals of each target, besides those in the URLs of its LUNs.
pub type Portals = HashMap<IscsiName, Vec<TargetAddress>>;

#[derive(Clone, Debug)]
pub struct ClusterSettings {
    /// The file from which a reload reads the settings again.
    pub(crate) file: PathBuf,
    pub name: String,
    /// Prefix of the cluster's reservation keys.
    pub tag: NonZeroU16,
    /// Parent of the nodes' state directories; `None` selects the user's default.
    pub state: Option<PathBuf>,
    pub heartbeat: Duration,
    /// The number of missed heartbeats after which a node is considered failed.
    pub misses: u32,
    /// How long a group's resources may run without a lease renewal before they are killed.
    pub self_fence: Duration,
    /// How long a newly started node waits for preferred nodes.
    pub join_wait: Duration,
    pub secret_file: Option<PathBuf>,
    pub portals: Portals,
    pub watchdog: Option<PathBuf>,
    /// Maximum bytes of unflushed writes that each exclusive claim buffers for replay after a target crash.
    pub(crate) replay_buffer: u64,
    pub nodes: BTreeMap<NodeId, NodeSettings>,
    /// LUNs that act as quorum tie-breakers.
    pub coordinators: Vec<LunSettings>,
    /// The groups, in the order of the configuration file.
    pub groups: Vec<GroupSettings>,
}

impl ClusterSettings {
    pub fn node(&self, name: &str) -> Option<NodeId> {
        self.nodes.iter().find(|(_, node)| node.name == name).map(|(id, _)| *id)
    }

    /// The node's name, or `node N` if it is not configured.
    pub fn name_of(&self, node: NodeId) -> String {
        self.nodes.get(&node).map_or_else(|| format!("node {node}"), |node| node.name.clone())
    }

    /// How long a group's processes run after the last renewal of its lease. It follows from the timers on
    /// which all members agree, so a successor knows how long to wait.
    pub fn lease(&self) -> Duration {
        (self.heartbeat * self.misses / 2).max(GROUP_LEASE_MIN)
    }

    /// A checksum of the settings that decide who has quorum, and for how long. The nodes store it, so the text
    /// must not change.
    pub fn quorum_checksum(&self) -> u32 {
        let mut text = format!("{} {}", self.heartbeat.as_micros(), self.misses);
        for (id, node) in &self.nodes {
            text += &format!(" {id}={}", node.votes);
        }
        for coordinator in &self.coordinators {
            text += &format!(" {}", coordinator.checksum());
        }
        crc32c::crc32c(text.as_bytes())
    }

    pub(crate) fn group(&self, name: &str) -> Option<&GroupSettings> {
        self.groups.iter().find(|group| group.name == name)
    }

    /// The groups that `node` may run.
    pub(crate) fn groups_of(&self, node: NodeId) -> impl Iterator<Item = &GroupSettings> {
        self.groups.iter().filter(move |group| group.nodes.contains(&node))
    }

    /// Whether `node` listens for redirected I/O or migrating guests.
    pub(crate) fn relays(&self, node: NodeId) -> bool {
        self.groups_of(node).any(GroupSettings::uses_relay)
    }

    pub(crate) fn addresses(&self, node: NodeId) -> &[SocketAddr] {
        self.nodes.get(&node).map_or(&[], |node| &node.addresses)
    }

    /// The listen address of the node's metrics.
    pub(crate) fn metrics(&self, node: NodeId) -> Option<SocketAddr> {
        self.nodes.get(&node)?.metrics
    }
}

#[derive(Clone, Debug)]
pub struct NodeSettings {
    pub name: String,
    /// The node's heartbeat addresses, one for each network.
    pub addresses: Vec<SocketAddr>,
    pub votes: u16,
    /// The initiator name. `None` selects the generated name that is stored in the state directory.
    pub initiator: Option<IscsiName>,
    pub(crate) metrics: Option<SocketAddr>,
}

/// LUNs and resources that move together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupSettings {
    pub name: String,
    /// The allowed nodes, in order of preference.
    pub nodes: Vec<NodeId>,
    /// The number of nodes that run the group at the same time. If it exceeds one, they share the LUNs.
    pub nodes_at_once: u32,
    pub failback: Failback,
    pub isolated: Isolated,
    /// Maximum number of restarts on the same node within `restart_window`.
    pub restarts: u32,
    pub restart_window: Duration,
    /// Initial delay before the group is retried on a node where it has failed.
    pub retry_after: Duration,
    /// How long the owner may lack a path to a LUN while another node has one.
    pub path_wait: Duration,
    pub path_lost: PathLost,
    /// The LUNs, in the order in which they are claimed.
    pub luns: Vec<LunSettings>,
    /// The resources, sorted so that each comes after its dependencies.
    pub resources: Vec<ResourceSettings>,
}

impl GroupSettings {
    pub const fn is_shared(&self) -> bool {
        self.nodes_at_once > 1
    }

    /// Whether other nodes connect to this one for the group.
    pub(crate) fn uses_relay(&self) -> bool {
        self.path_lost == PathLost::Redirect || self.needs_tunnel()
    }
}

/// When a group returns to a preferred node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failback {
    /// The group stays on its current node.
    Never,
    /// The group returns once the preferred node has been eligible for this long.
    After(Duration),
}

/// What a node without quorum does with a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolated {
    /// The node keeps running the group for as long as the target confirms that the node still holds the
    /// LUNs.
    Run,
    /// The node stops the group. Other nodes allow time for that stop before they take over.
    Stop,
}

/// What happens to a group whose owner has lost its path to a LUN while another node has one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathLost {
    /// The group moves to a node that has a path.
    Move,
    /// I/O is redirected through a node that has a path. The group moves only if redirection fails.
    Redirect,
}

/// A LUN of a group, or a coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LunSettings {
    pub name: String,
    pub url: Url,
    /// Holds the CHAP secret of the URL's user.
    pub secret_file: Option<PathBuf>,
}

impl LunSettings {
    /// Identifies the LUN in reports. It omits the portal, which may differ between nodes.
    pub(crate) fn checksum(&self) -> u32 {
        crc32c::crc32c(format!("{}/{}", self.url.target.as_str(), self.url.lun.0).as_bytes())
    }

    /// The URL, without credentials.
    pub(crate) fn address(&self) -> String {
        url::format(&self.url.portal, self.url.target.as_given(), self.url.lun)
    }

    /// The LUN's arguments for a suggested `lunkeep-initiator` command, quoted for a shell.
    pub(crate) fn arguments(&self) -> String {
        let chap = self.url.user.as_ref().zip(self.secret_file.as_ref()).map(|(user, file)| {
            format!(" --chap-user {} --chap-secret-file {}", shell(user), shell(&file.to_string_lossy()))
        });
        shell(&self.address()) + &chap.unwrap_or_default()
    }

    /// The suffix of the LUN's environment variables.
    pub(crate) fn variable(&self) -> String {
        let plain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
        self.name.chars().map(plain).collect()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourceSettings {
    pub name: String,
    pub(crate) agent: Agent,
    pub start: Start,
    /// The stop command. If there is none, a `run` process is stopped with SIGTERM.
    pub stop: Option<Vec<String>>,
    pub monitor: Option<Vec<String>>,
    /// Indices of its dependencies in [`GroupSettings::resources`], all lower than its own.
    pub after: Vec<usize>,
    pub(crate) needs_quorum: bool,
    pub(crate) allow_overlap: bool,
    pub(crate) user: Option<String>,
    pub(crate) directory: Option<PathBuf>,
    /// The environment variables from the `env` key, plus the variables that an OCF agent expects.
    pub environment: Vec<(String, String)>,
    /// The configured timeout, if any. [`ResourceSettings::timeout`] applies the defaults.
    pub start_timeout: Option<Duration>,
    pub stop_timeout: Option<Duration>,
    pub(crate) migrate_timeout: Option<Duration>,
    /// Whether planned moves migrate the resource, if it can migrate.
    pub(crate) migrate: bool,
    /// The timeouts from the OCF agent's metadata, which the daemon loads at startup.
    pub(crate) advertised: Timeouts,
    /// Time between two calls of `monitor`.
    pub interval: Duration,
    pub(crate) on_stop_failure: StopFailure,
}

/// What happens to the group when a resource cannot be stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopFailure {
    /// No other node starts the group.
    Block,
    /// Another node starts the group, although the resource may still be active.
    Move,
}

/// What happens to a resource when its group's lease expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnExpiry {
    /// Nothing: it only uses the LUNs, which the target fences.
    Continue,
    /// Its processes are suspended until the lease is renewed.
    Suspend,
    /// It is stopped, because it may act without a process, as an address does.
    Stop,
}

impl ResourceSettings {
    pub fn on_expiry(&self) -> OnExpiry {
        let is_storage = self.is_device()
            || (self.agent == Agent::Ocf
                && STORAGE_AGENTS.iter().any(|agent| self.program().ends_with(agent)));
        if (self.allow_overlap || is_storage) && !self.needs_quorum {
            OnExpiry::Continue
        } else if self.needs_quorum || (self.stop.is_some() && self.agent != Agent::Qemu) {
            // A resource with a `stop` may be more than its processes, such as a container or an address.
            OnExpiry::Stop
        } else {
            OnExpiry::Suspend
        }
    }

    /// Whether the resource provides the block device of a LUN.
    pub(crate) fn is_device(&self) -> bool {
        self.name.starts_with(DEVICE_PREFIX)
    }

    /// A resource with plain commands and default settings.
    pub(crate) const fn new(name: String, start: Start) -> Self {
        Self {
            name,
            agent: Agent::Commands,
            start,
            stop: None,
            monitor: None,
            after: Vec::new(),
            needs_quorum: false,
            allow_overlap: false,
            user: None,
            directory: None,
            environment: Vec::new(),
            start_timeout: None,
            stop_timeout: None,
            migrate_timeout: None,
            migrate: true,
            advertised: Timeouts::NONE,
            interval: Duration::from_secs(10),
            on_stop_failure: StopFailure::Block,
        }
    }

    /// The program that starts it.
    pub(crate) fn program(&self) -> &str {
        let (Start::Command(words) | Start::Process(words)) = &self.start;
        words.first().map_or("", String::as_str)
    }

    /// The timeout of `operation`. An OCF agent advertises minimum timeouts, so they can only raise the
    /// defaults.
    pub(crate) fn timeout(&self, operation: Operation) -> Duration {
        match operation {
            Operation::Run | Operation::Start => {
                self.start_timeout.unwrap_or(START_TIMEOUT.max(self.advertised.start))
            }
            Operation::MigrateTo => self
                .migrate_timeout
                .unwrap_or(MIGRATE_TIMEOUT.max(self.advertised.migrate_to.unwrap_or_default())),
            Operation::MigrateFrom => {
                self.timeout(Operation::Start).max(self.advertised.migrate_from.unwrap_or_default())
            }
            // The guest's time comes first, and QEMU then needs some to quit.
            Operation::Stop if self.agent == Agent::Qemu => {
                self.stop_timeout.unwrap_or(GUEST_STOP_TIMEOUT) + STOP_TIMEOUT
            }
            Operation::Stop => self.stop_timeout.unwrap_or(STOP_TIMEOUT.max(self.advertised.stop)),
            _ if self.agent == Agent::Commands => self.interval,
            // Apply a minimum timeout, because agents are slow shell scripts that may outlast a short
            // `interval`.
            _ => self.interval.max(AGENT_TIMEOUT_MIN).max(self.advertised.monitor),
        }
    }

    /// Prepares `command` as an operation of the resource. `group` is the environment of the whole group.
    pub(crate) fn launch(
        &self,
        operation: Operation,
        command: &[String],
        group: &[(String, String)],
    ) -> Launch {
        let interval = if operation == Operation::Monitor { self.interval } else { Duration::ZERO };
        let mut environment = group.to_vec();
        environment.push(("LUNKEEP_RESOURCE".into(), self.name.clone()));
        environment.extend(self.agent.variables(self.timeout(operation), interval));
        environment.extend(self.environment.iter().cloned());
        Launch {
            words: command.to_vec(),
            environment,
            user: self.user.clone(),
            directory: self.directory.clone(),
        }
    }
}

/// How a resource is started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// A long-running process, whose exit is a failure.
    Process(Vec<String>),
    /// A command that exits with 0 once the resource is up.
    Command(Vec<String>),
}
