//! The node daemon's module paths from earlier releases. Unchanged items are re-exported; the others are
//! frozen copies with conversions to the working types. Nothing outside `compat` uses this module.

pub mod config;
pub mod control;
pub mod policy;
mod report;
pub mod spec;
pub mod status;

use std::sync::Arc;

use self::spec::GroupSpec;
use crate::node_daemon::guard::{Guards, Listener};
use crate::node_daemon::runner::{EventSender, ResourceRunner};

/// The resources of a group.
pub mod crew {
    pub use crate::node_daemon::runner::{
        EventSender as Teller, ResourceEvent as News, ResourceRunner as Crew,
    };
}

/// The watchdog process of a resource group.
pub mod guard {
    pub use crate::node_daemon::guard::{
        Cgroups, Exit, Guard, Guards, Listener, Program, Run, main, run_subreaper as warden,
    };
}

/// The channel for redirected I/O.
pub mod relay {
    use std::net::SocketAddr;
    use std::sync::Arc;

    use serde::{Deserialize, Serialize};

    use crate::block::{BlockDevice, Geometry};
    use crate::cluster::membership::Secret;
    use crate::cluster::redirect::{Continued, Refusal};
    pub use crate::node_daemon::relay::{IncomingRequest as Asked, ProxyRequest as Plea, listen, say};

    /// The helper's response to a [`Plea`].
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    pub enum Reply {
        /// The helper has claimed the LUN, and the connection now switches to NBD.
        Granted {
            /// The key of the helper's claim.
            key: u64,
            /// [`Continued::quiet`] in milliseconds.
            quiet: u64,
        },
        /// [`Refusal::Taken`].
        Taken(String),
        /// [`Refusal::Unreachable`].
        Refused(String),
    }

    /// Asks a helper node to claim the LUN on this node's behalf. Returns the helper's claim, and a device
    /// that sends I/O through the helper.
    ///
    /// # Errors
    /// Fails if the helper is unreachable or refuses.
    pub async fn ask(
        addresses: &[SocketAddr],
        secret: &Secret,
        plea: &Plea,
        geometry: Geometry,
    ) -> Result<(Continued, Arc<dyn BlockDevice>), Refusal> {
        crate::node_daemon::relay::ask(addresses, secret, plea, geometry, None).await
    }
}

impl ResourceRunner {
    /// Creates a resource runner that keeps no on-disk records of how to stop its resources. Its events are
    /// tagged with `group`.
    #[must_use]
    pub fn new(
        group: usize,
        spec: Arc<GroupSpec>,
        guards: Guards,
        listener: Listener,
        events: EventSender,
    ) -> Self {
        Self::for_group(group, Arc::new(spec.settings()), None, guards, listener, events)
    }
}

/// Runs a node.
pub mod daemon {
    use std::path::PathBuf;
    use std::sync::Arc;

    use tokio::sync::mpsc;

    use super::spec::{ClusterSpec, Portals};
    use crate::cluster::keys::NodeId;
    use crate::node_daemon::daemon::serve;
    pub use crate::node_daemon::daemon::{EndError, control_socket};
    use crate::node_daemon::settings::ClusterSettings;

    /// The arguments of a daemon.
    #[derive(Clone, Debug)]
    pub struct Start {
        /// The cluster.
        pub cluster: Arc<ClusterSpec>,
        /// This node.
        pub node: NodeId,
        /// Its state directory.
        pub folder: PathBuf,
    }

    /// Runs a node. After the first message on `ends`, the node moves its resource groups to other nodes and
    /// stops. A second message stops the node at once.
    ///
    /// # Errors
    /// Fails if the node cannot start, or does not stop cleanly.
    pub async fn run(start: Start, ends: mpsc::Receiver<()>) -> Result<(), EndError> {
        run_with_portals(start, &Portals::new(), ends).await
    }

    /// As [`run`], with further portals to which the claims can fail over.
    ///
    /// # Errors
    /// As for [`run`].
    pub async fn run_with_portals(
        start: Start,
        portals: &Portals,
        ends: mpsc::Receiver<()>,
    ) -> Result<(), EndError> {
        let cluster = ClusterSettings { portals: portals.clone(), ..start.cluster.settings() };
        serve(cluster, start.node, start.folder, ends, mpsc::channel(1).1).await
    }
}

/// Preflight checks that run before a node starts.
pub mod needs {
    use std::net::SocketAddr;
    use std::path::Path;

    use super::spec::ClusterSpec;
    use crate::cluster::keys::NodeId;
    use crate::node_daemon::daemon::EndError;

    /// Checks the node's state directory and addresses, and returns the addresses whose port is in use. If
    /// `elsewhere` is set, the addresses need not exist on this machine.
    ///
    /// # Errors
    /// [`EndError::Local`] if a later start may succeed, and [`EndError::Wrong`] otherwise.
    pub fn look(
        cluster: &ClusterSpec,
        node: NodeId,
        folder: &Path,
        elsewhere: bool,
    ) -> Result<Vec<SocketAddr>, EndError> {
        crate::node_daemon::preflight::check(&cluster.settings(), node, folder, elsewhere)
    }
}

/// The event log.
pub mod journal {
    use serde::{Deserialize, Serialize};
    use tokio::sync::broadcast;

    use super::policy::Kind;
    use crate::node_daemon::journal::Entry;
    pub use crate::node_daemon::journal::Journal;

    /// An event.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    pub struct Record {
        /// Milliseconds since 1970, by the node's clock.
        pub time: u64,
        /// The node.
        pub node: String,
        /// Its kind.
        pub event: Kind,
        /// The group that it is about.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub group: Option<String>,
        /// The resource that it is about.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub resource: Option<String>,
        /// A human-readable description.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        pub detail: String,
    }

    impl From<Entry> for Record {
        fn from(Entry { time, node, event, group, resource, detail }: Entry) -> Self {
            Self { time, node, event: event.into(), group, resource, detail }
        }
    }

    impl Journal {
        /// Logs an event.
        pub fn tell(
            &self,
            event: Kind,
            group: Option<&str>,
            resource: Option<&str>,
            detail: impl Into<String>,
        ) {
            self.record(event.into(), group, resource, detail);
        }

        /// Returns the recent events, and a feed of those that follow.
        #[must_use]
        pub fn follow(&self) -> (Vec<Record>, broadcast::Receiver<Record>) {
            self.subscribe()
        }
    }
}

/// The LUNs of a group.
pub mod storage {
    use std::path::PathBuf;
    use std::sync::Arc;

    use lunkeep_common::name::IscsiName;
    use tokio::sync::mpsc::UnboundedSender;

    use super::spec::{ClusterSpec, GroupSpec, LunSpec};
    use crate::cluster::keys::{NodeId, Peers};
    use crate::cluster::membership::Secret;
    use crate::iscsi::engine::Config;
    use crate::iscsi::engine::state::{Slot, StateFolder};
    use crate::node_daemon::policy::Refusal;
    pub use crate::node_daemon::storage::Storage;
    use crate::node_daemon::storage::{StorageContext, StorageEvent, login_config};

    /// An event of a group's LUNs.
    #[derive(Clone, Debug, PartialEq, Eq)]
    #[allow(missing_docs, reason = "frozen copy of a released type")]
    pub enum News {
        Path(Result<(), String>),
        Disk(u32),
        Claimed { epoch: u32, environment: Vec<(String, String)>, took: String },
        Refused(Refusal),
        Suspended,
        Confirmed,
        Lost(String),
        Released(String),
        Redirected { through: Option<NodeId>, epoch: Option<u32> },
        NotRedirected(String),
        NotFenced(NodeId),
        Lent(Option<NodeId>),
    }

    impl News {
        fn of(event: StorageEvent) -> Option<Self> {
            Some(match event {
                StorageEvent::Obstacle(_) => return None,
                StorageEvent::Path(path) => Self::Path(path),
                StorageEvent::Disk(disk) => Self::Disk(disk),
                StorageEvent::Claimed { epoch, environment, took } => {
                    Self::Claimed { epoch, environment, took }
                }
                StorageEvent::Refused(refusal) => Self::Refused(refusal),
                StorageEvent::Suspended => Self::Suspended,
                StorageEvent::Confirmed => Self::Confirmed,
                StorageEvent::Lost(reason) | StorageEvent::WritesLost(reason) => Self::Lost(reason),
                StorageEvent::Released(detail) => Self::Released(detail),
                StorageEvent::Redirected { through, epoch } => Self::Redirected { through, epoch },
                StorageEvent::NotRedirected(reason) => Self::NotRedirected(reason),
                StorageEvent::NotFenced(node) => Self::NotFenced(node),
                StorageEvent::Lent(node) => Self::Lent(node),
            })
        }
    }

    /// The identity and the directories with which a node claims LUNs.
    #[derive(Clone, Debug)]
    pub struct StoragePlace {
        /// The cluster.
        pub cluster: Arc<ClusterSpec>,
        /// This node.
        pub node: NodeId,
        /// Holds this node's initiator name and ISIDs.
        pub state: StateFolder,
        /// Overrides the initiator name in `state`.
        pub initiator: Option<IscsiName>,
        /// The directory for sockets.
        pub sockets: PathBuf,
        /// The cluster secret.
        pub secret: Secret,
        /// The initiator ports of the nodes.
        pub peers: Peers,
    }

    impl StoragePlace {
        fn into_context(self) -> StorageContext {
            let Self { cluster, node, state, initiator, sockets, secret, peers } = self;
            StorageContext {
                cluster: Arc::new(cluster.settings()),
                node,
                state,
                initiator,
                sockets,
                secret,
                peers,
            }
        }
    }

    impl Storage {
        /// Starts logging in to the LUNs, using this node's ISIDs from index `slot` upwards. Events are
        /// tagged with `group`.
        #[must_use]
        pub fn start(
            place: StoragePlace,
            group: usize,
            spec: &GroupSpec,
            slot: u16,
            news: UnboundedSender<(usize, News)>,
        ) -> Self {
            let (sender, mut events) = tokio::sync::mpsc::unbounded_channel();
            crate::tasks::spawn(async move {
                while let Some((group, event)) = events.recv().await {
                    drop(News::of(event).map(|event| news.send((group, event))));
                }
            });
            Self::spawn(place.into_context(), group, &spec.settings(), slot, sender)
        }
    }

    /// Locks this node's ISID with index `slot`, and returns the lock and the login settings for a LUN.
    ///
    /// # Errors
    /// Fails if the slot is in use or the CHAP secret is unreadable.
    pub fn identify(place: &StoragePlace, slot: u16, spec: &LunSpec) -> Result<(Slot, Config), String> {
        login_config(&place.clone().into_context(), slot, &spec.settings())
    }
}
