//! Starts the parts of a daemon in a safe order, and shuts them down.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

use super::helper::Helper;
use super::reload;
use super::slot::{SlotFactory, log_cleanup, output};
use super::{Daemon, EndError, Inbox, control_socket, initiator_folder, membership_memory};
use crate::cluster::keys::{NodeId, Peers};
use crate::cluster::membership::driver::addresses::listen_tcp;
use crate::cluster::membership::driver::{CoordinatorUnit, Member, MemberConfig, StateFile};
use crate::cluster::membership::{Config, Secret, Timing};
use crate::iscsi::engine::Initiator;
use crate::iscsi::engine::state::{Slot as PathSlot, StateFolder};
use crate::limits::FENCE_SLACK;
use crate::nbd::Socket;
use crate::node_daemon::checks::Checks;
use crate::node_daemon::control::ControlServer;
use crate::node_daemon::desired_state::Keeper;
use crate::node_daemon::error::{FileError, ListenError};
use crate::node_daemon::guard::Guards;
use crate::node_daemon::journal::Journal;
use crate::node_daemon::metrics::Metrics;
use crate::node_daemon::policy::{Absent, EventKind, Report, Standing, marks};
use crate::node_daemon::readiness::Announcer;
use crate::node_daemon::settings::{ClusterSettings, secrets};
use crate::node_daemon::sockets::Sockets;
use crate::node_daemon::status::Status;
use crate::node_daemon::storage::{self, LoginError, StorageContext};
use crate::node_daemon::watchdog::Watchdog;
use crate::node_daemon::{cleanup, ocf};
use crate::supervisor::cgroup::Cgroups;
use crate::tasks;

/// Runs a node with the state directory `folder`. The first message on `ends` moves its groups away and
/// stops it; the second stops it at once. Each message on `hangups` reloads the configuration.
pub async fn serve(
    mut cluster: ClusterSettings,
    node: NodeId,
    folder: PathBuf,
    ends: mpsc::Receiver<()>,
    hangups: mpsc::Receiver<()>,
) -> Result<(), EndError> {
    std::fs::create_dir_all(&folder).map_err(FileError::at(&folder)).map_err(EndError::local)?;
    // Lock the membership state file first: another daemon of this node may be running even if its socket was
    // removed.
    let memory = StateFile::open(&membership_memory(&folder), node)?;
    let loading = spawn_blocking(move || {
        ocf::load_timeouts(&mut cluster, node);
        Arc::new(cluster)
    });
    let cluster = loading.await.map_err(EndError::local)?;
    let mut socket = Socket::bind(&control_socket(&folder))?;
    let listener = socket.take_listener().map_err(EndError::local)?;
    let (keeper, mut wishes) = Keeper::open(&folder)?;
    wishes.prune(&cluster);
    let state = StateFolder::open(&initiator_folder(&folder))?;
    let log = folder.join("events.jsonl");
    let journal = Arc::new(
        Journal::open(&log, &cluster.name_of(node)).map_err(FileError::at(&log)).map_err(EndError::local)?,
    );
    let sockets = Sockets::make(&folder, &std::env::temp_dir())?;

    let (resource_events, runners) = mpsc::unbounded_channel();
    let (storage_events, storage) = mpsc::unbounded_channel();
    let secret = secrets::of_cluster(&cluster).map_err(EndError::local)?;
    let context = StorageContext {
        cluster: Arc::clone(&cluster),
        node,
        state,
        sockets: sockets.path().to_owned(),
        secret: Secret::new(&cluster.name, &secret),
        peers: Peers::default(),
    };
    let luns = cluster.groups.iter().map(|group| group.luns.len()).sum::<usize>();
    let first = u16::try_from(luns).unwrap_or(u16::MAX);
    let coordinators = Coordinators::new(&context, first).map_err(EndError::local)?;
    let (member, events) =
        Member::start(member_config(&cluster, node, context.secret.clone(), memory, coordinators.voting))
            .map_err(EndError::local)?;
    let origin = context.state.origin(context.initiator());
    wishes.set_origin(node, origin);
    // A tie-break can begin before the daemon's first decision.
    let identities = member.identities().clone();
    identities.set_marks(marks(&cluster, &wishes));
    // Check first that no other daemon runs as this node. A duplicate would close the original's sessions
    // and, on the same host, kill the processes in the original's cgroups.
    member.check_unique().await.map_err(|known| EndError::Usurped { known })?;
    // `Cgroups::open` kills any processes left by an earlier daemon, so call it before starting resources.
    let cgroups = Cgroups::open(&folder);
    let kept = match &cgroups {
        Ok(_) => "a cgroup for each group".to_owned(),
        Err(reason) => format!("no cgroups ({reason})"),
    };
    let guards = Guards::new(cgroups.ok()).map_err(EndError::local)?;
    // Before starting any group, stop the leftover resources of groups that are no longer configured on this
    // node. A group that was only renamed still uses the same IP addresses and mounts.
    let may_run = |name: &str| cluster.group(name).is_some_and(|group| group.nodes.contains(&node));
    for (group, outcome) in
        cleanup::former_groups(&folder, may_run, &guards, |group| output(&journal, group)).await
    {
        log_cleanup(&journal, &group, &outcome);
    }
    let mut factory = SlotFactory {
        context,
        folder,
        guards,
        journal: Arc::clone(&journal),
        resource_events,
        storage_events,
        coordinator_ports: first
            ..first.saturating_add(u16::try_from(cluster.coordinators.len()).unwrap_or(u16::MAX)),
        next_id: 0,
    };
    let mut slots = Vec::new();
    let mut port = 0;
    for spec in &cluster.groups {
        let slot = factory.open(spec, port);
        port = slot.ports.end;
        slots.push(slot);
    }
    let mut exporter = None;
    if let Some(address) = cluster.metrics(node) {
        let listener = listen_tcp(address).and_then(TcpListener::from_std);
        exporter = Some(listener.map_err(|error| EndError::local(ListenError::Metrics(address, error)))?);
    }
    let mut helper = Helper::new(factory.context.secret.clone());
    helper.bind(&cluster, node).map_err(EndError::local)?;
    // Open the watchdog last, so that a failed start does not leave it armed.
    let watchdog = cluster.watchdog.as_ref().map(|path| Watchdog::arm(path).map_err(FileError::at(path)));
    let watchdog = watchdog.transpose().map_err(EndError::local)?;
    let (orders_in, orders) = mpsc::channel(16);
    let mut daemon = Daemon {
        me: node,
        slots,
        snapshots: member.snapshots(),
        member,
        view: None,
        reports: BTreeMap::new(),
        silent: BTreeMap::new(),
        absent: Absent::default(),
        standing: Standing::Ready,
        checks: Checks::start(&cluster, node, coordinators.checking, &identities),
        announcer: Announcer::default(),
        helper,
        checksum: cluster.checksum(),
        quorum_checksum: cluster.quorum_checksum(),
        report: Report::default(),
        origin,
        factory,
        wishes,
        keeper,
        watchdog,
        status: watch::channel(Status::default()).0,
        loaded: Arc::clone(&cluster),
        cluster,
        journal,
    };
    daemon.decide();
    let (reloads, requests) = mpsc::channel(1);
    let (loaded_in, loaded) = mpsc::channel(1);
    let loading =
        tasks::spawn(reload::load(Arc::clone(&daemon.cluster), node, secret, hangups, requests, loaded_in));
    let control = ControlServer {
        status: daemon.status.subscribe(),
        journal: Arc::clone(&daemon.journal),
        commands: orders_in,
        reloads,
    };
    let metrics = Metrics { status: control.status.clone(), journal: Arc::clone(&control.journal) };
    let _exporting: JoinSet<()> = exporter.map(|listener| metrics.serve(listener)).into_iter().collect();
    let serving = tasks::spawn(control.serve(listener));
    daemon.journal.record_node(EventKind::NodeStarted, format!("{kept}, process {}", std::process::id()));
    let mut inbox = Inbox { ends, events, runners, storage, orders, loaded };
    let result = daemon.event_loop(&mut inbox).await;
    loading.abort();
    // After a second shutdown signal, wait only briefly for the groups to stop. The guard processes finish
    // stopping the resources even if the daemon exits.
    let patience = if matches!(result, Err(EndError::Hurried)) { FENCE_SLACK } else { Duration::MAX };
    drop(timeout(patience, daemon.kill()).await);
    daemon.member.leave().await;
    drop(timeout(FENCE_SLACK, daemon.keeper.finish()).await);
    serving.abort();
    result
}

/// The node's membership configuration.
fn member_config(
    cluster: &ClusterSettings,
    node: NodeId,
    secret: Secret,
    memory: StateFile,
    coordinators: Vec<CoordinatorUnit>,
) -> MemberConfig {
    let count = |count: usize| u8::try_from(count).unwrap_or(u8::MAX);
    MemberConfig {
        config: Config {
            cluster: cluster.tag,
            node,
            nodes: cluster.nodes.iter().map(|(id, node)| (*id, node.votes)).collect(),
            networks: count(cluster.addresses(node).len()),
            coordinators: count(coordinators.len()),
            timing: Timing { interval: cluster.heartbeat, misses: cluster.misses },
        },
        secret,
        addresses: cluster.nodes.iter().map(|(id, node)| (*id, node.addresses.clone())).collect(),
        memory,
        coordinators,
    }
}

/// The login settings for the coordinator (tie-breaker) LUNs.
#[derive(Default)]
struct Coordinators {
    _ports: Vec<PathSlot>,
    /// For membership.
    voting: Vec<CoordinatorUnit>,
    /// For [`Checks`].
    checking: Vec<CoordinatorUnit>,
}

impl Coordinators {
    /// Locks an initiator port for each coordinator. They have consecutive slot numbers, starting at `first`.
    fn new(context: &StorageContext, first: u16) -> Result<Self, LoginError> {
        let mut all = Self::default();
        for (number, spec) in (first..).zip(&context.cluster.coordinators) {
            let (port, mut config) = storage::login_config(context, number, spec)?;
            config.set_alias(&context.cluster.name_of(context.node));
            let unit = |config| CoordinatorUnit {
                initiator: Initiator::new(config),
                portal: spec.url.portal.clone(),
                target: spec.url.target.clone(),
                lun: spec.url.lun,
            };
            all._ports.push(port);
            all.voting.push(unit(config.clone()));
            // The ISID ends with the slot number, which never has this bit. So checks use up no slots.
            config.identity.isid.0[4] |= 0x80;
            all.checking.push(unit(config));
        }
        Ok(all)
    }
}
