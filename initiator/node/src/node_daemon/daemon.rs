//! The node daemon: one task that receives all events, replans after each, and delegates the resulting
//! actions.
//!
//! ```text
//! membership ──views, reports──>┐                     ┌──> Storage (a task for each group): claims, sockets
//! control socket ──commands────>├ Daemon { Group... } ┼──> ResourceRunner: resources, through the group's
//! guard runners, storage ──events──────>┘                     └──> reports, status, event log
//! ```

mod orders;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::mpsc::{self, UnboundedReceiver};
use tokio::sync::{broadcast, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{MissedTickBehavior, interval, timeout};
use zeroize::Zeroizing;

use super::cleanup;
use super::control::{ControlServer, PendingCommand};
use super::desired_state::Keeper;
use super::guard::{Cgroups, Guards, Listener, Record};
use super::journal::Journal;
use super::metrics::Exporter;
use super::policy::Block;
use super::policy::group::Group;
use super::policy::{
    Absent, Action, Cleaned, DesiredState, EventKind, Moment, Place, Report, Situation, Standing,
};
use super::runner::{self, ResourceRunner};
use super::settings::{ClusterSettings, PathLost, secrets};
use super::sockets::{Sockets, SocketsError};
use super::status::Status;
use super::storage::{self, Storage, StorageContext};
use super::watchdog::Watchdog;
use super::{ocf, relay};
use crate::cluster::keys::{EvictionProof, Evidence, NodeId, Origin, Peers};
use crate::cluster::membership::driver::{
    CoordinatorUnit, Member, MemberConfig, Snapshot, StateFile, StateFileError, now,
};
use crate::cluster::membership::{Config, Event, Incarnation, PeerState, Secret, Timing, View};
use crate::iscsi::engine::Initiator;
use crate::iscsi::engine::state::{Slot as PathSlot, StateError, StateFolder};
use crate::limits::{FENCE_SLACK, LEAVE_WAIT, REPORT_WAIT, TICK};
use crate::nbd::{Socket, SocketError};
use crate::tasks;

/// Why a daemon failed.
#[derive(Debug, thiserror::Error)]
pub enum EndError {
    /// A local resource is unavailable; a later start may succeed.
    #[error("{0}")]
    Local(String),
    /// The configuration or the state directory is invalid, so the next start would fail too.
    #[error("{0}")]
    Wrong(String),
    /// Another machine is running as this node.
    #[error(
        "another machine is running as this node (incarnation {known}). To replace it, stop it and start this \
         one again. To add this machine as a new node, give it its own [[node]] and an empty state directory"
    )]
    Usurped {
        /// The incarnation number that the other nodes have recorded for this node.
        known: Incarnation,
    },
    /// A second signal arrived before all groups had stopped.
    #[error(
        "stopped by a second signal; groups were killed, and other nodes must take over their reserved LUNs"
    )]
    Hurried,
}

impl EndError {
    /// `lasts` means that the error is permanent, so the next start would fail in the same way.
    pub(super) fn of(error: &impl std::fmt::Display, lasts: bool) -> Self {
        if lasts { Self::Wrong(error.to_string()) } else { Self::Local(error.to_string()) }
    }
}

impl From<StateFileError> for EndError {
    fn from(error: StateFileError) -> Self {
        Self::of(&error, matches!(error, StateFileError::Corrupt { .. } | StateFileError::Renumbered { .. }))
    }
}

impl From<StateError> for EndError {
    fn from(error: StateError) -> Self {
        Self::of(&error, matches!(error, StateError::Corrupt { .. } | StateError::Name { .. }))
    }
}

impl From<SocketError> for EndError {
    fn from(error: SocketError) -> Self {
        Self::of(&error, matches!(error, SocketError::Long(_) | SocketError::NotASocket(_)))
    }
}

impl From<SocketsError> for EndError {
    fn from(error: SocketsError) -> Self {
        Self::of(&error, matches!(error, SocketsError::Foreign(_) | SocketsError::Name(_)))
    }
}

struct Slot {
    group: Group,
    runner: ResourceRunner,
    /// `None` if this node may not run the group.
    storage: Option<Storage>,
    /// The identity checksums of the group's disks, from [`storage::StorageEvent::Disk`].
    disks: BTreeSet<u32>,
}

struct Daemon {
    cluster: Arc<ClusterSettings>,
    me: NodeId,
    journal: Arc<Journal>,
    slots: Vec<Slot>,
    member: Member,
    snapshots: watch::Receiver<Snapshot>,
    view: Option<Arc<View>>,
    /// The last `PeerState` received from each node, and its decoded report if this version can parse it.
    reports: BTreeMap<NodeId, (PeerState, Option<Report>)>,
    /// The time since which each member's report has been missing.
    silent: BTreeMap<NodeId, Moment>,
    absent: Absent,
    standing: Standing,
    /// See [`Report::cgroups`].
    cgroups: bool,
    /// See [`Report::config`].
    checksum: u32,
    /// The report that was last published.
    report: Report,
    /// The fingerprint of this node's initiator ports; see [`DesiredState::origins`].
    origin: Origin,
    peers: Peers,
    wishes: DesiredState,
    keeper: Keeper,
    watchdog: Option<Watchdog>,
    status: watch::Sender<Status>,
}

/// Runs a node with the state directory `folder`. The first message on `ends` moves its groups away and
/// stops it; the second stops it at once.
pub async fn serve(
    mut cluster: ClusterSettings,
    node: NodeId,
    folder: PathBuf,
    mut ends: mpsc::Receiver<()>,
) -> Result<(), EndError> {
    let local = |error: &dyn std::fmt::Display| EndError::Local(error.to_string());
    let at =
        |path: &Path, error: &dyn std::fmt::Display| EndError::Local(format!("{}: {error}", path.display()));
    std::fs::create_dir_all(&folder).map_err(|error| at(&folder, &error))?;
    // Lock the membership state file first: another daemon of this node may be running even if its socket was
    // removed.
    let memory = StateFile::open(&membership_memory(&folder), node)?;
    let loading = spawn_blocking(move || {
        ocf::load_timeouts(&mut cluster, node);
        Arc::new(cluster)
    });
    let cluster = loading.await.map_err(|error| local(&error))?;
    let mut socket = Socket::bind(&control_socket(&folder))?;
    let listener = socket.take_listener().map_err(|error| local(&error))?;
    let (keeper, mut wishes) = Keeper::open(&folder)?;
    wishes.prune(&cluster);
    let state = StateFolder::open(&initiator_folder(&folder))?;
    let log = folder.join("events.jsonl");
    let journal = Arc::new(Journal::open(&log, &cluster.name_of(node)).map_err(|error| at(&log, &error))?);
    let sockets = Sockets::make(&folder, &std::env::temp_dir())?;

    let (crews_in, mut runners) = mpsc::unbounded_channel();
    let (storage_in, mut storage) = mpsc::unbounded_channel();
    let place = StorageContext {
        cluster: Arc::clone(&cluster),
        node,
        state,
        initiator: cluster.nodes.get(&node).and_then(|node| node.initiator.clone()),
        sockets: sockets.path().to_owned(),
        secret: secret(&cluster)?,
        peers: Peers::default(),
    };
    let luns = cluster.groups.iter().map(|group| group.luns.len()).sum::<usize>();
    let (_path_slots, coordinators) =
        coordinators(&place, u16::try_from(luns).unwrap_or(u16::MAX)).map_err(EndError::Local)?;
    let (member, mut events) =
        Member::start(member_config(&cluster, node, place.secret.clone(), memory, coordinators))
            .map_err(|error| local(&error))?;
    // Check first that no other daemon runs as this node. A duplicate would close the original's sessions
    // and, on the same host, kill the processes in the original's cgroups.
    member.check_unique().await.map_err(|known| EndError::Usurped { known })?;
    // `Cgroups::open` kills any processes left by an earlier daemon, so call it before starting resources.
    let cgroups = Cgroups::open(&folder);
    let kept = match &cgroups {
        Ok(_) => "a cgroup for each group".to_owned(),
        Err(reason) => format!("no cgroups ({reason})"),
    };
    let guards = Guards::new(cgroups.ok()).map_err(|error| local(&error))?;
    // Before starting any group, stop the leftover resources of groups that are no longer configured on this
    // node. A group that was only renamed still uses the same IP addresses and mounts.
    let may_run = |name: &str| cluster.group(name).is_some_and(|group| group.nodes.contains(&node));
    for (group, outcome) in
        cleanup::former_groups(&folder, may_run, &guards, |group| output(&journal, group)).await
    {
        log_cleanup(&journal, &group, &outcome);
    }
    let origin = place.state.origin(place.initiator.as_ref());
    wishes.set_origin(node, origin);
    let mut slots = Vec::new();
    let mut path_slot = 0;
    for (number, spec) in cluster.groups.iter().enumerate() {
        let group = Arc::new(spec.clone());
        let there = spec.nodes.contains(&node);
        let start = || Storage::spawn(place.clone(), number, spec, path_slot, storage_in.clone());
        slots.push(Slot {
            storage: there.then(start),
            group: Group::new(&cluster, Arc::clone(&group), node).with_boot(&Record::this_boot()),
            runner: ResourceRunner::for_group(
                number,
                group,
                Some(&folder),
                guards.clone(),
                output(&journal, &spec.name),
                crews_in.clone(),
            ),
            disks: BTreeSet::new(),
        });
        path_slot = path_slot.saturating_add(u16::try_from(spec.luns.len()).unwrap_or(u16::MAX));
    }
    let exporter = Exporter::bind(cluster.metrics(node)).await.map_err(EndError::Local)?;
    let _relay = listen(&place, &slots).await?;
    slots.iter_mut().filter(|slot| slot.storage.is_some()).for_each(|slot| slot.group.clean());
    // Open the watchdog last, so that a failed start does not leave it armed.
    let watchdog =
        cluster.watchdog.as_ref().map(|path| Watchdog::arm(path).map_err(|error| at(path, &error)));
    let watchdog = watchdog.transpose()?;
    let (orders_in, mut orders) = mpsc::channel(16);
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
        cgroups: guards.have_cgroups(),
        checksum: cluster.checksum(),
        report: Report::default(),
        origin,
        peers: place.peers.clone(),
        wishes,
        keeper,
        watchdog,
        status: watch::channel(Status::default()).0,
        cluster,
        journal,
    };
    daemon.decide();
    let control = ControlServer {
        status: daemon.status.subscribe(),
        journal: Arc::clone(&daemon.journal),
        commands: orders_in,
    };
    let _exporting = exporter.start(&control);
    let serving = tasks::spawn(control.serve(listener));
    daemon.journal.record(
        EventKind::NodeStarted,
        None,
        None,
        format!("{kept}, process {}", std::process::id()),
    );
    let result = daemon.event_loop(&mut ends, &mut events, &mut runners, &mut storage, &mut orders).await;
    // After a second shutdown signal, wait only briefly for the groups to stop. The guard processes finish
    // stopping the resources even if the daemon exits.
    let patience = if matches!(result, Err(EndError::Hurried)) { FENCE_SLACK } else { Duration::MAX };
    drop(timeout(patience, daemon.kill()).await);
    daemon.member.leave().await;
    drop(timeout(FENCE_SLACK, daemon.keeper.finish()).await);
    serving.abort();
    result
}

impl Daemon {
    /// Handles events until the daemon must exit. On return the guard processes are still running. After an
    /// error, their resources are still running too.
    async fn event_loop(
        &mut self,
        ends: &mut mpsc::Receiver<()>,
        events: &mut broadcast::Receiver<Event>,
        runners: &mut UnboundedReceiver<(usize, u32, runner::ResourceEvent)>,
        storage: &mut UnboundedReceiver<(usize, storage::StorageEvent)>,
        orders: &mut mpsc::Receiver<PendingCommand>,
    ) -> Result<(), EndError> {
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut idle_since = None;
        loop {
            tokio::select! {
                event = events.recv() => {
                    // Drain all pending membership events, so that `decide` runs only once for the batch.
                    let mut next = event.ok();
                    while let Some(event) = next {
                        match event {
                            Event::Usurped { known } => return Err(EndError::Usurped { known }),
                            Event::Suspected(node) => {
                                self.journal.record(EventKind::Silent, None, None, self.cluster.name_of(node));
                            }
                            _ => {}
                        }
                        next = events.try_recv().ok();
                    }
                }
                changed = self.snapshots.changed() => if changed.is_err() {
                    return Err(EndError::Local("the membership service has stopped".into()));
                },
                Some((group, life, news)) = runners.recv() => self.on_resource_event(group, life, news),
                Some((group, news)) = storage.recv() => self.on_storage_event(group, news),
                Some(asked) = orders.recv() => self.order(asked),
                Some(()) = ends.recv() => {
                    if self.standing == Standing::Leaving {
                        return Err(EndError::Hurried);
                    }
                    self.standing = Standing::Leaving;
                    self.journal.record(EventKind::NodeLeaves, None, None, "moving groups to other nodes first");
                }
                _ = tick.tick() => {}
            }
            self.decide();
            if self.standing == Standing::Leaving && self.slots.iter().all(|slot| slot.group.is_away()) {
                let waited = now().saturating_sub(*idle_since.get_or_insert_with(now));
                // Before exiting, wait until the other members know which groups have resources that failed
                // to stop here. The wait is limited, because nodes of earlier releases never acknowledge that
                // state.
                if (self.are_blocks_known() || waited >= REPORT_WAIT) && !self.may_miss_block(waited) {
                    return self.report_blocks_at_exit();
                }
            }
        }
    }

    /// Whether this node must delay its exit because another exiting node is still stopping a group. If that
    /// stop fails, this node needs to store the failure. Otherwise it would start the group after a cluster
    /// restart.
    fn may_miss_block(&self, waited: Moment) -> bool {
        let others = self.view.iter().flat_map(|view| view.members.keys()).filter(|node| **node != self.me);
        let mut reports = others.filter_map(|node| Some((*node, self.reports.get(node)?.1.as_ref()?)));
        reports.any(|(node, report)| {
            let mut held = report.groups.iter().filter(|(_, share)| share.phase.holds());
            // Wait briefly even if the other node does not report `Leaving`: both nodes may have begun to
            // shut down together, and the other node's updated report may still be in transit.
            let limit =
                if report.standing == Standing::Leaving { LEAVE_WAIT } else { 2 * self.cluster.heartbeat };
            waited < limit && held.any(|(group, _)| self.wishes.block(group, node) != Block::Active)
        })
    }

    /// Returns an error if this node is exiting without quorum after a resource failed to stop. A majority of
    /// the nodes may then be unaware that the group must not start elsewhere.
    fn report_blocks_at_exit(&self) -> Result<(), EndError> {
        let mut groups = self.cluster.groups.iter().map(|group| &group.name);
        match groups.find(|group| self.view.is_none() && self.wishes.block(group, self.me) == Block::Active) {
            None => Ok(()),
            Some(group) => Err(EndError::Local(format!(
                "a resource of group {group} could not be stopped, and the other nodes may not know that; \
                 end the resource, or start this node before them"
            ))),
        }
    }

    /// Whether all other members have received this node's latest `Block` entries, which record the groups
    /// that failed to stop here.
    fn are_blocks_known(&self) -> bool {
        let others = self.view.iter().flat_map(|view| view.members.keys()).filter(|node| **node != self.me);
        let mut reports = others.filter_map(|node| self.reports.get(node)?.1.as_ref());
        reports.all(|report| self.wishes.blocks_known_to(&report.wishes, self.me))
    }

    async fn kill(&mut self) {
        self.slots.iter().filter_map(|slot| slot.storage.as_ref()).for_each(Storage::begin_kill);
        // Kill the groups in parallel, so that an unkillable process in one group does not delay the others.
        let ends: Vec<_> = self.slots.iter_mut().map(|slot| tasks::spawn(slot.runner.end())).collect();
        for end in ends {
            drop(end.await);
        }
        self.collect_cleanups();
        if self.is_clean(now()) {
            self.watchdog.take().into_iter().for_each(Watchdog::disarm);
        }
    }

    fn collect_cleanups(&mut self) {
        for Slot { group, runner, .. } in &mut self.slots {
            while let Some(outcome) = runner.poll_cleaned() {
                log_cleanup(&self.journal, &group.spec().name, &outcome);
                group.cleaned(now(), &outcome);
            }
        }
    }

    /// Returns false if a resource could not be stopped and the node must be reset to stop it.
    fn is_clean(&self, now: Moment) -> bool {
        !self.slots.iter().any(|slot| slot.group.needs_reset(now))
    }

    /// Reads the current membership view and the nodes' reports. The view must be polled, because it can
    /// expire without a membership event.
    fn read_reports(&mut self) {
        let snapshot = self.snapshots.borrow_and_update().clone();
        let view = snapshot.view().cloned();
        if view != self.view {
            match &view {
                Some(view) => {
                    let names: Vec<_> = view.members.keys().map(|node| self.cluster.name_of(*node)).collect();
                    self.journal.record(
                        EventKind::View,
                        None,
                        None,
                        format!("{} ({})", view.epoch, names.join(", ")),
                    );
                }
                None => {
                    self.journal.record(EventKind::NoView, None, None, "too few nodes can reach each other")
                }
            }
            self.view = view;
        }
        for (node, state) in snapshot.states {
            let known = self.reports.get(&node);
            if known.is_some_and(|(known, _)| *known == state) {
                continue;
            }
            let mut report = Report::of(&state.payload);
            if let Some(report) = &mut report {
                // Drop entries for unconfigured groups and nodes before merging. Otherwise a node with a
                // different configuration would reintroduce them.
                report.wishes.prune(&self.cluster);
            }
            let name = self.cluster.name_of(node);
            let before = known.map(|(_, report)| report.as_ref().map(|report| report.config));
            let config = report.as_ref().map(|report| report.config);
            if config != Some(self.checksum) && before != Some(config) {
                let what = if config.is_some() {
                    "has a different configuration"
                } else {
                    "sends messages that this version cannot read"
                };
                self.journal.record(EventKind::Differs, None, None, format!("{name} {what}"));
            }
            if report.as_ref().is_some_and(|report| self.wishes.merge(&report.wishes)) {
                // Restore the entry for this node's initiator port. The merge may have overwritten it with an
                // entry from another machine that once had the same node number.
                self.wishes.set_origin(self.me, self.origin);
                self.keeper.keep(&self.wishes, None);
            }
            self.reports.insert(node, (state, report));
        }
        // Add every node with a valid report to `peers`, even if its initiator port is unknown. Older
        // releases do not publish their ports.
        let older =
            self.reports.iter().filter(|(_, (_, report))| report.is_some()).map(|(node, _)| (*node, None));
        let known = self.wishes.origins().map(|(node, origin)| (node, Some(origin)));
        self.peers.set_former(self.wishes.former_origins());
        self.peers.learn(older.chain(known).collect());
    }

    fn on_resource_event(&mut self, group: usize, life: u32, news: runner::ResourceEvent) {
        self.collect_cleanups();
        let Some(Slot { group, runner, .. }) = self.slots.get_mut(group) else { return };
        if life != runner.life() {
            return;
        }
        let now = now();
        match news {
            runner::ResourceEvent::Started(resource, Err(reason))
            | runner::ResourceEvent::Broke(resource, reason)
                if runner.has_failed_permanently(resource) =>
            {
                group.failed(now, resource, &reason, true);
            }
            runner::ResourceEvent::Started(resource, result) => group.started(now, resource, result),
            runner::ResourceEvent::Broke(resource, reason) => group.broke(now, resource, &reason),
            runner::ResourceEvent::Stopped(resource, result) => group.stopped(now, resource, result),
            runner::ResourceEvent::Killed if runner.has_records() => {
                group.abandoned(now, "its watchdog has exited")
            }
            runner::ResourceEvent::Killed => {
                runner.bereaved();
                group.killed(now);
            }
        }
    }

    fn on_storage_event(&mut self, group: usize, news: storage::StorageEvent) {
        let Some(Slot { group, runner, disks, .. }) = self.slots.get_mut(group) else { return };
        let now = now();
        match news {
            storage::StorageEvent::Path(path) => group.path(path),
            storage::StorageEvent::Disk(disk) => drop(disks.insert(disk)),
            storage::StorageEvent::Claimed { epoch, mut environment, took } => {
                self.journal.record(EventKind::ClaimTook, Some(&group.spec().name), None, took);
                environment.extend(names(&self.cluster, self.me, &group.spec().name));
                environment.push(("LUNKEEP_EPOCH".to_owned(), epoch.to_string()));
                runner.supply(environment);
                group.claimed(now, epoch, self.member.view().is_some());
            }
            storage::StorageEvent::Refused(refusal) => group.refused(now, &refusal),
            storage::StorageEvent::Suspended => group.suspended(),
            storage::StorageEvent::Confirmed => group.confirmed(now),
            storage::StorageEvent::Lost(reason) => group.lost(now, &reason),
            storage::StorageEvent::WritesLost(reason) => group.writes_lost(now, &reason),
            storage::StorageEvent::Released(detail) => group.released(now, &detail),
            storage::StorageEvent::Redirected { through, epoch } => group.redirected(through, epoch),
            storage::StorageEvent::NotRedirected(reason) => group.not_redirected(now, &reason),
            storage::StorageEvent::Lent(to) => group.lent(to),
            storage::StorageEvent::NotFenced(node) => group.not_fenced(node),
        }
    }

    /// Collects the cluster state on which placement decisions are based.
    fn situation(&mut self, now: Moment) -> Situation {
        let members = match &self.view {
            Some(view) => view.members.clone(),
            None => BTreeMap::new(),
        };
        let here = self.slots.iter().filter(|slot| !slot.group.is_away());
        let mut situation = Situation {
            in_use: here.flat_map(|slot| &slot.disks).copied().collect(),
            quorate: self.view.is_some(),
            complete: true,
            members: [(self.me, self.report(now))].into(),
            wishes: self.wishes.clone(),
        };
        self.silent.retain(|node, _| members.contains_key(node));
        for (node, life) in members.into_iter().filter(|(node, _)| *node != self.me) {
            match self.reports.get(&node).filter(|(state, _)| state.incarnation >= life) {
                Some((_, Some(report))) => {
                    self.silent.remove(&node);
                    situation.members.insert(node, report.clone());
                }
                _ => {
                    let since = *self.silent.entry(node).or_insert(now);
                    situation.complete &= now.saturating_sub(since) >= REPORT_WAIT;
                }
            }
        }
        situation
    }

    fn report(&self, now: Moment) -> Report {
        let shares = self.slots.iter().filter_map(|Slot { group, storage, .. }| {
            let share = group.share(now);
            let is_reported = storage.is_some() || share.disowns.is_some();
            is_reported.then(|| (group.spec().name.clone(), share))
        });
        Report {
            standing: self.standing,
            config: self.checksum,
            cgroups: self.cgroups,
            groups: shares.collect(),
            wishes: self.wishes.clone(),
        }
    }

    /// Replans every group, and starts the resulting actions.
    fn decide(&mut self) {
        self.read_reports();
        self.collect_cleanups();
        let now = now();
        let is_clean = self.is_clean(now);
        self.watchdog.iter_mut().for_each(|watchdog| watchdog.keep_alive(now, is_clean));
        // Allow heartbeats for only another `self_fence`. If this task hangs for that long, the guard
        // processes kill the groups, and heartbeats must stop too so that other nodes take over.
        self.member.vouch(now + self.cluster.self_fence);
        let mut situation = self.situation(now);
        let mut overtaken = Vec::new();
        for slot in &mut self.slots {
            let Slot { group, runner, storage, .. } = slot;
            let Some(storage) = storage else {
                group.answer(&situation);
                continue;
            };
            group.plan(now, &situation);
            if group.publish_block(&mut self.wishes) {
                self.keeper.keep(&self.wishes, None);
            }
            if let Some(request) = group.poll_cleanup() {
                runner.clean(&names(&self.cluster, self.me, &group.spec().name), request);
            }
            if runner.is_stuck(now) {
                group.unguarded(now);
            }
            let spec = Arc::clone(group.spec());
            if group.overtakes(self.wishes.place(&spec.name)) {
                overtaken.push(spec.name.clone());
            }
            // Renew the guard process's lease before executing any actions, because resources can start only
            // under a valid lease.
            if !group.is_away() {
                runner.lease(group.lease());
                runner.observe_claim(now, group.confirmed_at());
            }
            while let Some(notice) = group.poll_event() {
                let resource = notice.resource.and_then(|place| spec.resources.get(place));
                let resource = resource.map(|resource| resource.name.as_str());
                self.journal.record(notice.kind, Some(&spec.name), resource, notice.detail);
            }
            while let Some(action) = group.poll_action() {
                match action {
                    Action::Claim { over } => {
                        storage.claim(over.map(|key| {
                            let proof =
                                self.view.as_ref().and_then(|view| view.departure(self.cluster.tag, key));
                            let reason = "its node no longer uses it".to_owned();
                            proof.unwrap_or_else(|| EvictionProof::new(key, Evidence::Cluster { reason }))
                        }));
                        runner.prepare();
                    }
                    Action::Start { resource } => runner.start(resource),
                    Action::Stop { resource } => runner.stop(resource),
                    Action::Kill { again } => {
                        runner.kill();
                        if !again {
                            storage.begin_kill();
                        }
                    }
                    Action::Release => storage.release(runner.end()),
                    Action::Redirect { helper } => storage.redirect(helper),
                    Action::Recall => storage.recall(),
                    Action::Fence { node } => {
                        let epoch = self.view.as_ref().map_or(0, |view| view.epoch);
                        storage.fence(node, Evidence::View { epoch });
                    }
                }
            }
            if runner.is_stuck(now) {
                // Shut down an idle guard process that is hung. A hung guard with running resources was
                // already handled by `Group::unguarded` above.
                tasks::spawn(runner.end());
            }
        }
        let voice = self.voice();
        for group in &overtaken {
            self.wishes.set_place(group, Place::Anywhere, voice);
        }
        if !overtaken.is_empty() {
            self.keeper.keep(&self.wishes, None);
        }
        self.publish_report(now);
        situation.members.insert(self.me, self.report.clone());
        situation.wishes = self.wishes.clone();
        let last = |node: NodeId| self.reports.get(&node).and_then(|(_, report)| report.as_ref());
        self.absent.update(&self.cluster, &situation, last);
        let view = self.view.as_ref().map(|view| view.epoch);
        let status = Status::build(&self.cluster, self.me, view, &situation, &self.absent);
        self.status.send_if_modified(|shown| {
            let differs = *shown != status;
            *shown = status;
            differs
        });
        // Start guard processes in advance for the groups that are not running here. Do this last, so that it
        // delays nothing urgent.
        let away = self.slots.iter_mut().filter(|slot| slot.storage.is_some() && slot.group.is_away());
        away.filter(|_| self.standing == Standing::Ready).for_each(|slot| slot.runner.rest(now));
    }

    /// Publishes this node's report if it has changed.
    fn publish_report(&mut self, now: Moment) {
        let report = self.report(now);
        if report == self.report {
            return;
        }
        let published = self.member.set_state(report.bytes().into());
        // If the report is too long, retry with a short form that keeps the states but omits the error texts.
        let shortened = || {
            let mut short = report.in_short();
            short.wishes.drop_cleared_blocks(self.me);
            short.bytes()
        };
        if let Err(error) = published.or_else(|_| self.member.set_state(shortened().into())) {
            tracing::error!(%error, "cannot publish this node's state");
        }
        self.report = report;
    }
}

/// The environment variables that identify a resource's cluster, node and group.
fn names(cluster: &ClusterSettings, me: NodeId, group: &str) -> [(String, String); 5] {
    [
        ("LUNKEEP_CLUSTER", cluster.name.clone()),
        ("LUNKEEP_NODE", cluster.name_of(me)),
        ("LUNKEEP_GROUP", group.to_owned()),
        ("LUNKEEP_CLUSTER_TAG", format!("{:x}", cluster.tag)),
        ("LUNKEEP_NODE_ID", me.to_string()),
    ]
    .map(|(name, value)| (name.to_owned(), value))
}

/// Logs what the programs of a group write.
fn output(journal: &Arc<Journal>, group: &str) -> Listener {
    let (journal, group) = (Arc::clone(journal), group.to_owned());
    Arc::new(move |program, line| journal.output(&group, program, line))
}

fn log_cleanup(journal: &Journal, group: &str, outcome: &[Cleaned]) {
    for cleaned in outcome {
        let (kind, detail) = cleaned.event();
        journal.record(kind, Some(group), cleaned.resource.as_deref(), detail);
    }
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
    let networks = cluster.nodes.get(&node).map_or(0, |node| node.addresses.len());
    MemberConfig {
        config: Config {
            cluster: cluster.tag,
            node,
            nodes: cluster.nodes.iter().map(|(id, node)| (*id, node.votes)).collect(),
            networks: count(networks),
            coordinators: count(coordinators.len()),
            timing: Timing { interval: cluster.heartbeat, misses: cluster.misses },
        },
        secret,
        addresses: cluster.nodes.iter().map(|(id, node)| (*id, node.addresses.clone())).collect(),
        memory,
        coordinators,
    }
}

/// Reads the cluster secret.
fn secret(cluster: &ClusterSettings) -> Result<Secret, EndError> {
    let secret = match &cluster.secret_file {
        Some(file) => secrets::of_cluster(file).map_err(EndError::Local)?,
        None => Zeroizing::default(),
    };
    Ok(Secret::new(&cluster.name, &secret))
}

/// Listens for redirected I/O on the heartbeat addresses, if any group allows redirection.
async fn listen(place: &StorageContext, slots: &[Slot]) -> Result<JoinSet<()>, EndError> {
    let pleas = slots.iter().filter_map(|Slot { group, storage, .. }| {
        let spec = group.spec();
        let storage = storage.as_ref().filter(|_| spec.path_lost == PathLost::Redirect)?;
        Some((spec.name.clone(), storage.pleas()))
    });
    let (pleas, mut listening) = (Arc::new(pleas.collect::<HashMap<_, _>>()), JoinSet::new());
    let addresses = place.cluster.nodes.get(&place.node).map(|node| node.addresses.as_slice());
    for address in addresses.filter(|_| !pleas.is_empty()).unwrap_or_default() {
        let listener = TcpListener::bind(address).await.map_err(|error| {
            EndError::Local(format!(
                "cannot listen on TCP port {address} for redirected I/O (`path_lost`): {error}"
            ))
        })?;
        listening.spawn(tasks::boxed(relay::listen(listener, place.secret.clone(), Arc::clone(&pleas))));
    }
    Ok(listening)
}

/// Builds the login settings for the coordinator (tie-breaker) LUNs, and locks an initiator port for each
/// session. The ports have consecutive slot numbers, starting at `first`.
fn coordinators(place: &StorageContext, first: u16) -> Result<(Vec<PathSlot>, Vec<CoordinatorUnit>), String> {
    let units = (first..).zip(&place.cluster.coordinators).map(|(number, spec)| {
        let (slot, config) = storage::login_config(place, number, spec)?;
        let url = spec.url.clone();
        let initiator = Initiator::new(config);
        Ok((slot, CoordinatorUnit { initiator, portal: url.portal, target: url.target, lun: url.lun }))
    });
    units.collect::<Result<Vec<_>, String>>().map(|units| units.into_iter().unzip())
}

/// The membership state file in a node's state directory.
pub(super) fn membership_memory(folder: &Path) -> PathBuf {
    folder.join("membership.json")
}

/// The directory with the node's initiator name and ISIDs.
pub(super) fn initiator_folder(folder: &Path) -> PathBuf {
    folder.join("initiator")
}

/// The control socket in a node's state directory.
#[must_use]
pub fn control_socket(folder: &Path) -> PathBuf {
    folder.join("control.sock")
}

#[cfg(test)]
mod tests;
