//! The node daemon: one task that receives all events, replans after each, and delegates the resulting
//! actions.
//!
//! ```text
//! membership ──views, reports──>┐                     ┌──> Storage (a task for each group): claims, sockets
//! control socket ──commands────>├ Daemon { Group... } ┼──> ResourceRunner: resources, through the group's
//! guard runners, storage ──events──────>┘                     └──> reports, status, event log
//! ```

mod farewell;
mod helper;
mod migration;
mod orders;
mod reload;
mod reports;
mod slot;
mod start;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::mpsc::{self, UnboundedReceiver};
use tokio::sync::{broadcast, watch};
use tokio::time::{MissedTickBehavior, interval, sleep};

use self::helper::Helper;
use self::slot::{Slot, SlotFactory, names};
pub use self::start::serve;
use super::checks::Checks;
use super::control::PendingCommand;
use super::desired_state::Keeper;
pub use super::error::EndError;
use super::journal::Journal;
use super::policy::{
    Absent, Action, Block, DesiredState, EventKind, Moment, Place, Report, Standing, note_configurations,
};
use super::readiness::Announcer;
use super::runner::ResourceEvent;
use super::settings::ClusterSettings;
use super::status::Status;
use super::storage::{Command, StorageEvent};
use super::watchdog::Watchdog;
use crate::cluster::keys::{Evidence, NodeId, Origin};
use crate::cluster::membership::driver::{Member, Snapshot, now};
use crate::cluster::membership::{Event, PeerState, View};
use crate::limits::{LEAVE_WAIT, REPORT_WAIT, TICK};
use crate::tasks;

struct Daemon {
    /// The settings in force. During a reload, they have the old form of the groups that are still changing.
    cluster: Arc<ClusterSettings>,
    /// The settings that were last read from the file.
    loaded: Arc<ClusterSettings>,
    me: NodeId,
    journal: Arc<Journal>,
    slots: Vec<Slot>,
    factory: SlotFactory,
    helper: Helper,
    checks: Checks,
    announcer: Announcer,
    member: Member,
    snapshots: watch::Receiver<Snapshot>,
    view: Option<Arc<View>>,
    /// The last `PeerState` received from each node, and its decoded report if this version can parse it.
    reports: BTreeMap<NodeId, (PeerState, Option<Report>)>,
    /// The time since which each member's report has been missing.
    silent: BTreeMap<NodeId, Moment>,
    absent: Absent,
    standing: Standing,
    /// See [`Report::config`].
    checksum: u32,
    /// See [`ClusterSettings::quorum_checksum`]. No reload changes it.
    quorum_checksum: u32,
    /// The report that was last published.
    report: Report,
    /// The fingerprint of this node's initiator ports; see [`DesiredState::origins`].
    origin: Origin,
    wishes: DesiredState,
    keeper: Keeper,
    watchdog: Option<Watchdog>,
    status: watch::Sender<Status>,
}

/// The channels on which the daemon waits.
struct Inbox {
    ends: mpsc::Receiver<()>,
    events: broadcast::Receiver<Event>,
    runners: UnboundedReceiver<(usize, u32, ResourceEvent)>,
    storage: UnboundedReceiver<(usize, StorageEvent)>,
    orders: mpsc::Receiver<PendingCommand>,
    loaded: mpsc::Receiver<reload::Loaded>,
}

impl Daemon {
    /// Handles events until the daemon must exit. On return the guard processes are still running. After an
    /// error, their resources are still running too.
    async fn event_loop(&mut self, inbox: &mut Inbox) -> Result<(), EndError> {
        let Inbox { ends, events, runners, storage, orders, loaded } = inbox;
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut idle_since = None;
        loop {
            let next_start = self.slots.iter().filter_map(|slot| slot.group.next_start()).min();
            tokio::select! {
                event = events.recv() => {
                    // Drain all pending membership events, so that `decide` runs only once for the batch.
                    let mut next = event.ok();
                    while let Some(event) = next {
                        match event {
                            Event::Usurped { known } => return Err(EndError::Usurped { known }),
                            Event::Suspected(node) => {
                                self.journal.record_node(EventKind::Silent, self.cluster.name_of(node));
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
                Some((group, news)) = storage.recv() => {
                    // Every LUN is confirmed several times a second, so leave those to the next tick.
                    let is_routine = matches!(news, StorageEvent::Confirmed(_));
                    self.on_storage_event(group, news);
                    if is_routine {
                        continue;
                    }
                }
                Some(asked) = orders.recv() => self.order(asked),
                Some(loaded) = loaded.recv() => self.reload(loaded),
                Some(()) = ends.recv() => {
                    if self.standing == Standing::Leaving {
                        return Err(EndError::Hurried);
                    }
                    self.standing = Standing::Leaving;
                    self.journal.record_node(EventKind::NodeLeaves, "moving groups to other nodes first");
                }
                _ = tick.tick() => {}
                () = sleep(next_start.unwrap_or_default().saturating_sub(now())), if next_start.is_some() => {}
            }
            self.decide();
            if self.standing == Standing::Leaving && self.slots.iter().all(|slot| slot.group.is_away()) {
                let waited = now().saturating_sub(*idle_since.get_or_insert_with(now));
                // Before exiting, wait until the other members know which groups have resources that failed
                // to stop here. The wait is limited, because a member may hang.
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
        self.other_reports().any(|(node, report)| {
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
        self.other_reports().all(|(_, report)| self.wishes.blocks_known_to(&report.wishes, self.me))
    }

    /// The last reports of the other members.
    fn other_reports(&self) -> impl Iterator<Item = (NodeId, &Report)> {
        let others = self.view.iter().flat_map(|view| view.members.keys()).filter(|node| **node != self.me);
        others.filter_map(|node| Some((*node, self.reports.get(node)?.1.as_ref()?)))
    }

    async fn kill(&mut self) {
        self.slots
            .iter()
            .filter_map(|slot| slot.storage.as_ref())
            .for_each(|storage| storage.send(Command::Killing));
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

    /// Returns false if a resource could not be stopped and the node must be reset to stop it.
    fn is_clean(&self, now: Moment) -> bool {
        !self.slots.iter().any(|slot| slot.group.needs_reset(now))
    }

    /// Replans every group, and starts the resulting actions.
    fn decide(&mut self) {
        self.collect_cleanups();
        self.follow_reload();
        // Read the clock first: a view that was valid before a stall must not renew a lease after it.
        let now = now();
        self.read_reports();
        let is_clean = self.is_clean(now);
        self.watchdog.iter_mut().for_each(|watchdog| watchdog.keep_alive(now, is_clean));
        // Allow heartbeats for only another `self_fence`. If this task hangs for that long, the guard
        // processes kill the groups, and heartbeats must stop too so that other nodes take over.
        self.member.vouch(now + self.cluster.self_fence);
        let situation = self.situation(now);
        let mut must_store = note_configurations(&mut self.wishes, &situation, self.me, self.quorum_checksum);
        let mut amendments = Vec::new();
        for slot in &mut self.slots {
            let Slot { id, group, runner, storage, .. } = slot;
            let Some(storage) = storage else {
                group.answer(&situation);
                must_store |= group.publish_claim(&mut self.wishes);
                continue;
            };
            group.migration_progress(runner.progress());
            group.plan(now, &situation);
            runner.follow(group.spec());
            must_store |= group.publish_block(&mut self.wishes);
            must_store |= group.publish_claim(&mut self.wishes);
            if let Some(request) = group.poll_cleanup() {
                runner.clean(&names(&self.cluster, self.me, &group.spec().name), request);
            }
            if runner.is_stuck(now) {
                group.abandoned(now, "its watchdog's lease expired");
            }
            let spec = Arc::clone(group.spec());
            if group.take_power_off() {
                amendments.push((spec.name.clone(), Place::Nowhere));
            } else if group.overtakes(self.wishes.place(&spec.name)) {
                amendments.push((spec.name.clone(), Place::Anywhere));
            }
            // Renew the guard process's lease before executing any actions, because resources can start only
            // under a valid lease.
            if !group.is_away() {
                runner.lease(now, group.lease());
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
                        storage.send(Command::Claim(group.claim_request(over, &situation)));
                        runner.prepare();
                    }
                    Action::Start { resource } => runner.start(resource, None),
                    Action::Stop { resource } => runner.stop(resource),
                    Action::Kill { again } => {
                        runner.kill();
                        if !again {
                            storage.send(Command::Killing);
                        }
                    }
                    Action::Release => storage.send(Command::Release(Box::pin(runner.end()))),
                    Action::Redirect { helper } => storage.send(Command::Redirect(helper)),
                    Action::Migrate(step) => {
                        migration::execute(step, &self.factory.context, *id, runner, storage)
                    }
                    Action::Recall => storage.send(Command::Recall),
                    Action::Fence { node } => {
                        let epoch = self.view.as_ref().map_or(0, |view| view.epoch);
                        storage.send(Command::Fence(node, Evidence::View { epoch }));
                    }
                }
            }
            if runner.is_stuck(now) {
                // Shut down an idle guard process that is hung. A hung guard with running resources was
                // already handled by `Group::abandoned` above.
                tasks::spawn(runner.end());
            }
        }
        for (group, place) in &amendments {
            self.wishes.amend_place(group, *place, false);
        }
        if must_store || !amendments.is_empty() {
            self.keeper.keep(&self.wishes, None);
        }
        self.leave_farewells(now);
        self.publish_report(now);
        self.publish_status(now, situation);
        self.helper.serve(&self.slots);
        // Start guard processes in advance for the groups that are not running here. Do this last, so that it
        // delays nothing urgent.
        let away = self.slots.iter_mut().filter(|slot| slot.storage.is_some() && slot.group.is_away());
        away.filter(|_| self.standing == Standing::Ready).for_each(|slot| slot.runner.rest(now));
    }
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
pub fn control_socket(folder: &Path) -> PathBuf {
    folder.join("control.sock")
}

#[cfg(test)]
mod tests;
