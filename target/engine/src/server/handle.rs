//! Inspects and reconfigures a running server.
//!
//! Each change takes effect atomically under the topology lock, so a login sees the state either before or
//! after it. Changes are serialized. Waiting for I/O or for sessions to end happens after the lock is
//! released, so that hung storage does not block other changes.
//!
//! The caller opens and closes the images.

mod capture;
mod claims;
mod clearing;
mod connections;
mod explain;
mod faults;
mod health;
mod io;
mod sessions;
mod settings;
mod status;
mod writers;

use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::name::{IscsiName, TargetPort};
use tokio::sync::{MutexGuard, watch};

use crate::device::{
    AbortedTask, ChangeRefusal, Completion, InvalidShape, LogicalUnit, MediumChange, MediumShape, NexusId,
    Properties, Resumed,
};
use crate::image::{Disk, DiskError, Geometry};
use crate::iscsi::session::SessionHandle;
use crate::iscsi::shared::Shared;
use crate::lun::claims::renew_content;
use crate::lun::config::UnitConfig;

use crate::lun::unit::{InterruptedCommands, Transport as _, Unit, Waits};
use crate::lun::{attachments, eject, gateway, reservations};
use crate::refusal::Explain as _;
use crate::store::{PortNumbers, TooManyPorts};
use crate::tasks;
use crate::telemetry::events::EventKind;
use crate::topology::Topology;
use crate::topology::config::{PortalGroups, Redirect};
use crate::topology::error::StartError;
use crate::topology::stored::{LoadPlan, Stored};
use crate::topology::target::{LunConfig, Target, TargetConfig};

pub use capture::{HoldError, LunToCapture};
pub use faults::{FaultError, PowerCut};
pub use io::{IoStatus, MemoryStatus};
pub use sessions::{LoggedOut, RemovedTarget, SessionSelector};
pub use settings::TargetSettings;
pub use settings::{AccessForecast, Excluded, SessionPolicy};
pub use status::{LunStatus, ServerTotals, SessionStatus, TargetStatus};

/// Inspects and reconfigures a running server. Cheap to clone. It keeps the server's state alive, but not its
/// sockets.
#[derive(Clone, Debug)]
pub struct ServerHandle {
    pub(crate) shared: Arc<Shared>,
}

/// Why a change failed.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    /// There is no such target.
    #[error("there is no target {0}")]
    NoTarget(IscsiName),
    /// There is no such LUN.
    #[error("target {0} has no LUN {1}")]
    NoLun(IscsiName, u16),
    /// The new configuration is invalid, conflicts with the current one, or its state cannot be loaded.
    #[error(transparent)]
    Refused(#[from] StartError),
    /// The logical unit's current state does not allow the change.
    #[error("{}", self.explain())]
    Unit {
        /// The target.
        target: IscsiName,
        /// The LUN.
        number: u16,
        /// The cause.
        refusal: ChangeRefusal,
    },
    /// Initiators that are logged in have written to the content that would be replaced.
    #[error("{}", self.explain())]
    InUse {
        /// The target.
        target: IscsiName,
        /// The LUN.
        number: u16,
        /// The initiators.
        initiators: Vec<IscsiName>,
        /// The same initiators, by the node name in their InitiatorAlias, or else by their iSCSI names.
        nodes: Vec<String>,
    },
    /// Draining timed out. The LUN is already hidden from all sessions, but its image is still in use.
    #[error(
        "target {target}, LUN {number}: it is no longer visible to initiators, but its I/O has not completed within \
         {waited:?}; its image stays open until it does"
    )]
    StillBusy {
        /// The target.
        target: IscsiName,
        /// The LUN.
        number: u16,
        /// The time waited.
        waited: Duration,
        /// Whether no other target exports the logical unit, as in [`RemovedLun`].
        last: bool,
        /// The I/O that is still running.
        remaining: Remaining,
    },
    /// Draining timed out. Nothing was changed.
    #[error(
        "target {target}, LUN {number}: its I/O has not completed within {waited:?}; nothing was changed"
    )]
    Busy {
        /// The target.
        target: IscsiName,
        /// The LUN.
        number: u16,
        /// The time waited.
        waited: Duration,
    },
    /// The target was removed, but some of its sessions are still open or a medium change is still running.
    #[error("target {target}: logins are refused, but {}; its images stay open until then", rest(*sessions))]
    SessionsRemain {
        /// The target.
        target: IscsiName,
        /// Number of remaining sessions.
        sessions: usize,
        /// The LUNs that only the removed target exported, as in [`RemovedTarget`].
        last: Vec<u16>,
        /// The operations that are still running.
        remaining: Remaining,
    },
    /// The new medium's size or block sizes are invalid.
    #[error("target {target}, LUN {number}: {source}")]
    Shape {
        /// The target.
        target: IscsiName,
        /// The LUN.
        number: u16,
        /// The cause.
        source: InvalidShape,
    },
    /// The operation on the image failed. The LUN is unchanged, unless the message says otherwise.
    #[error("target {target}, LUN {number}: {reason}")]
    Work {
        /// The target.
        target: IscsiName,
        /// The LUN.
        number: u16,
        /// The error message.
        reason: String,
    },
}

/// Describes what a removed target is still waiting for.
fn rest(sessions: usize) -> String {
    match sessions {
        0 => "a medium change has not completed".into(),
        _ => format!("{sessions} sessions have not ended: they are waiting for I/O"),
    }
}

/// The result of removing a LUN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemovedLun {
    /// No other target exports the unit, so its medium is no longer in use.
    pub last: bool,
}

/// I/O, medium changes or reservation changes that outlasted a removal's timeout. The image and its state
/// must not be reused until they have ended.
#[derive(Clone, Debug, Default)]
pub struct Remaining(Vec<watch::Receiver<bool>>);

impl Remaining {
    /// Waits for the operations to end, without a timeout.
    pub async fn ended(mut self) {
        for ended in &mut self.0 {
            // Ignore the error: a dropped sender also means that the operations have ended.
            let _ = ended.wait_for(|&ended| ended).await;
        }
    }
}

/// Converts a disk's geometry to that of a logical unit.
#[must_use]
pub fn shape_of(geometry: Geometry) -> MediumShape {
    MediumShape {
        size: geometry.size,
        logical_block: geometry.logical_block,
        physical_block: geometry.physical_block,
        allocation_unit: geometry.allocation_unit,
        thin: geometry.thin,
        read_only: geometry.read_only,
    }
}

impl ServerHandle {
    pub(crate) const fn new(shared: Arc<Shared>) -> Self {
        Self { shared }
    }

    /// Assigns relative target port identifiers to `ports`, preferring those in `known` if they are free, and
    /// returns all assignments. Call it and store the result before adding a unit that was served earlier.
    ///
    /// # Errors
    /// Fails if there are more ports than identifiers.
    pub fn number_ports(
        &self,
        ports: Vec<TargetPort>,
        known: &PortNumbers,
    ) -> Result<PortNumbers, TooManyPorts> {
        self.shared.topology_mut().number(ports, known).cloned()
    }

    /// The ports that `target` has in these portal groups. The target need not be served yet.
    #[must_use]
    pub fn ports_in(&self, target: &IscsiName, groups: &PortalGroups) -> Vec<TargetPort> {
        self.shared.topology().ports_in(target, groups)
    }

    /// Sets the address to which a target redirects new logins; `None` stops redirecting. Existing sessions
    /// continue; [`ServerHandle::request_logout`] ends them.
    ///
    /// # Errors
    /// Fails if the target does not exist.
    pub async fn redirect(&self, name: &IscsiName, redirect: Option<Redirect>) -> Result<(), ChangeError> {
        let _change_lock = self.shared.changes.lock().await;
        let mut topology = self.shared.topology_mut();
        let target = topology.targets.get_mut(name).ok_or_else(|| ChangeError::NoTarget(name.clone()))?;
        *target = Arc::new(Target { redirect, ..Target::clone(target) });
        Ok(())
    }

    /// Loads the stored state of new logical units, then takes the lock that serializes configuration
    /// changes. Retries if a concurrent removal has made the loaded state stale.
    async fn load(
        &self,
        plan: impl Fn(&Topology) -> Result<LoadPlan, ChangeError>,
    ) -> Result<(MutexGuard<'_, ()>, Stored), ChangeError> {
        loop {
            let plan = plan(&self.shared.topology())?;
            let stored = plan.load().await?;
            let turn = self.shared.changes.lock().await;
            if self.shared.topology().is_current(&stored) {
                return Ok((turn, stored));
            }
        }
    }

    /// Adds a target.
    ///
    /// # Errors
    /// Returns [`ChangeError::Refused`] if the name is taken, the configuration is invalid, or a LUN's state
    /// cannot be loaded.
    pub async fn add_target(&self, config: TargetConfig) -> Result<(), ChangeError> {
        let name = config.name.clone();
        let configs = vec![config];
        let (_change_lock, stored) = self.load(|topology| Ok(topology.plan_targets(&configs)?)).await?;
        let mut topology = self.shared.topology_mut();
        topology.add_targets(configs, &self.shared.settings, stored)?;
        topology.units().for_each(gateway::join);
        drop(topology);
        tracing::info!(target = %name, "target added");
        self.shared.events.record(EventKind::Configuration, &name, "", "target added");
        Ok(())
    }

    /// Adds a LUN to a target. Its sessions see it at once and get a unit attention.
    ///
    /// # Errors
    /// Fails if the target does not exist, already has this number, or the LUN's geometry or stored
    /// state is invalid.
    pub async fn add_lun(&self, target: &IscsiName, lun: LunConfig) -> Result<(), ChangeError> {
        let served = |topology: &Topology| {
            topology.targets.get(target).cloned().ok_or_else(|| ChangeError::NoTarget(target.clone()))
        };
        let (_change_lock, stored) =
            self.load(|topology| Ok(topology.plan_lun(&*served(topology)?, &lun)?)).await?;
        let mut topology = self.shared.topology_mut();
        let served = served(&topology)?;
        topology.add_lun(&served, &lun, &self.shared.settings, stored)?;
        let added = topology.targets.get(target).and_then(|target| target.units.get(&lun.number));
        added.into_iter().for_each(gateway::join);
        for session in self.sessions_of(target) {
            if let Ok(target) = topology.target(target) {
                settings::update_view(&topology, &session, target);
            }
        }
        tracing::info!(%target, lun = lun.number, "LUN added");
        let lun = format!("{target}/{}", lun.number);
        self.shared.events.record(EventKind::Configuration, lun, "", "LUN added");
        Ok(())
    }

    /// Removes a LUN from a target. New commands immediately fail as for an unused LUN, and writes in flight
    /// complete normally. On success, none of the target's commands accesses the medium any more.
    ///
    /// # Errors
    /// Fails without a change if the LUN does not exist or is being erased. Returns
    /// [`ChangeError::StillBusy`] if the LUN was removed but its I/O did not drain in time.
    pub async fn remove_lun(&self, target: &IscsiName, number: u16) -> Result<RemovedLun, ChangeError> {
        let change_lock = self.shared.changes.lock().await;
        let (unit, last, sessions, finishing) = {
            let mut topology = self.shared.topology_mut();
            let served =
                topology.targets.get(target).cloned().ok_or_else(|| ChangeError::NoTarget(target.clone()))?;
            let unit = served
                .units
                .get(&number)
                .cloned()
                .ok_or_else(|| ChangeError::NoLun(target.clone(), number))?;
            let sessions: Vec<_> =
                self.sessions_of(target).into_iter().filter(|session| session.view.has(&unit)).collect();
            let mut others = served.units.clone();
            others.remove(&number);
            // A session keeps a unit that it also sees under another number.
            let loses = |session: &Arc<SessionHandle>| {
                !session.grant().view(&others).values().any(|other| Arc::ptr_eq(other, &unit))
            };
            let losing = Vec::from_iter(sessions.iter().filter(|session| loses(session)).cloned());
            let ids: Vec<NexusId> = losing.iter().map(|session| session.nexus).collect();
            let finishing = unit
                .interrupt(|unit| unit.begin_withdrawal(&ids))
                .map_err(|refusal| ChangeError::Unit { target: target.clone(), number, refusal })?;
            let last = !topology.remove_lun(&served, number);
            if last {
                unit.captures.end("was removed");
            }
            for session in &sessions {
                if let Ok(target) = topology.target(target) {
                    // Re-evaluate the session's access, so that a session whose access was revoked does not
                    // see the next LUN added under this number.
                    settings::readmit(session, target);
                    settings::update_view(&topology, session, target);
                }
            }
            // If this was the unit's last export, check the sessions of all targets. A target that removed
            // the unit earlier may still have I/O in flight on it.
            let mut leaving = if last { self.shared.sessions.all() } else { losing };
            leaving.retain(|session| session.view.has(&unit));
            (unit, last, leaving, finishing)
        };
        drop(change_lock);
        tracing::info!(%target, lun = number, "LUN removed");
        let lun = format!("{target}/{number}");
        self.shared.events.record(EventKind::Configuration, lun, "", "LUN removed");
        let remaining = Remaining(vec![self.leaving(unit, sessions, finishing)]);
        let waited = self.shared.settings.drain_timeout;
        match tokio::time::timeout(waited, remaining.clone().ended()).await {
            Ok(()) => Ok(RemovedLun { last }),
            Err(_) => Err(ChangeError::StillBusy { target: target.clone(), number, waited, last, remaining }),
        }
    }

    /// Starts draining a removed logical unit. The returned flag becomes true once `sessions` have no tasks
    /// left on the unit, and no medium change or reservation update is running.
    fn leaving(
        &self,
        unit: Arc<Unit>,
        sessions: Vec<Arc<SessionHandle>>,
        finishing: InterruptedCommands,
    ) -> watch::Receiver<bool> {
        let (ended, remaining) = watch::channel(false);
        let left = leave(self.shared.clone(), unit.clone(), sessions, finishing);
        tasks::spawn(async move {
            left.await;
            unit.changed().await;
            unit.keeper.idle().await;
            ended.send_replace(true);
        });
        remaining
    }

    /// Changes a LUN's medium. Quiesces the LUN as `change` requires, runs `work` on a blocking thread to
    /// swap or modify the disk in place, and raises the resulting unit attentions.
    ///
    /// # Errors
    /// Fails if the LUN does not exist, its state does not allow the change, its I/O does not drain in time,
    /// `work` fails, or the new geometry is invalid. A replacement that is not forced also fails with
    /// [`ChangeError::InUse`].
    pub async fn change_medium<T: Send + 'static>(
        &self,
        target: &IscsiName,
        number: u16,
        change: MediumChange,
        work: impl FnOnce(&dyn Disk) -> Result<T, String> + Send + 'static,
    ) -> Result<T, ChangeError> {
        self.change_medium_as(target, number, change, change != MediumChange::Same, "medium changed", work)
            .await
    }

    /// As [`Self::change_medium`]. If `replaces_content` is set, first gives the LUN a new content
    /// identifier, which invalidates cluster nodes' claims on the LUN.
    #[doc(hidden)]
    pub async fn change_medium_as<T: Send + 'static>(
        &self,
        target: &IscsiName,
        number: u16,
        change: MediumChange,
        replaces_content: bool,
        event: &str,
        work: impl FnOnce(&dyn Disk) -> Result<T, String> + Send + 'static,
    ) -> Result<T, ChangeError> {
        let change_lock = self.shared.changes.lock().await;
        let unit = self.unit(target, number)?;
        let is_checked = change == MediumChange::Replaced { force: false };
        if is_checked {
            self.refuse_writers_of(target, number, &unit)?;
        }
        let InterruptedCommands { refused, finishing, resumed, answer } = unit
            .interrupt(|unit| unit.begin_change(change))
            .map_err(|refusal| ChangeError::Unit { target: target.clone(), number, refusal })?;
        // The guard ends the medium change even on an early return, or if this future is dropped.
        let mut guard = ChangeGuard { unit: unit.clone(), change, over: false };
        unit.changing.send_replace(true);
        drop(change_lock);
        answer_all(&self.shared, &refused, &answer);
        resume_all(resumed);
        // Check again, now that no further write is admitted.
        if is_checked {
            self.refuse_writers_of(target, number, &unit)?;
        }
        let waited = self.shared.settings.drain_timeout;
        let finished = async {
            for left in finishing {
                // Ignore the error, which means that the logical unit was dropped along with the task.
                let _ = left.await;
            }
        };
        if tokio::time::timeout(waited, finished).await.is_err() {
            return Err(ChangeError::Busy { target: target.clone(), number, waited });
        }
        // Nothing in the record may refer to files that `work` replaces. If the flush hangs, `work` reports that.
        drop(tokio::time::timeout(waited, attachments::flush_and_settle(&unit)).await);
        let failed = |reason: String| ChangeError::Work { target: target.clone(), number, reason };
        // The blocking task owns the guard, so the change stays active until `work` finishes, even if this
        // future is dropped.
        let tracked = self.shared.tasks.token();
        let worked = tasks::spawn_transient(move || {
            let _tracked = tracked;
            let _maintenance = unit.health.maintenance();
            if change != MediumChange::Same {
                unit.forget_content("got other content");
            }
            let renewed = if replaces_content { renew_content(&unit) } else { Ok(()) };
            let result = renewed.map_err(|error| error.to_string()).and_then(|()| work(&*unit.config.disk));

            let shape = result.is_ok().then(|| shape_of(unit.backend.geometry()));
            let ended = guard.end(shape);
            (result, ended)
        });
        let (result, ended) = worked.await.map_err(|_| failed("the change has panicked".into()))?;
        let result = result.map_err(failed)?;
        let lun = format!("{target}/{number}");
        if !event.is_empty() {
            self.shared.events.record(EventKind::Configuration, lun, "", event);
        }
        ended.map_err(|source| ChangeError::Shape { target: target.clone(), number, source })?;
        Ok(result)
    }

    /// Checks that a LUN's state allows [`MediumChange::Loaded`].
    ///
    /// # Errors
    /// Fails if the LUN does not exist, is not removable, or already has a medium.
    pub fn may_load(&self, target: &IscsiName, number: u16) -> Result<(), ChangeError> {
        let unit = self.unit(target, number)?;
        let refused = |refusal| ChangeError::Unit { target: target.clone(), number, refusal };
        unit.lock().may_load().map_err(refused)
    }

    /// Ejects the medium of a removable LUN, and flushes it. Only `lunkeep-target serve` first waits for the
    /// writes in flight; in an embedded server, use [`Self::change_medium`] to modify the disk safely.
    ///
    /// # Errors
    /// Fails if the LUN does not exist, is not removable, or is being erased or changed, or if an initiator
    /// prevents removal, or is logged in and has written to it, and `force` is not set. If the flush fails,
    /// the medium stays ejected.
    pub async fn eject(&self, target: &IscsiName, number: u16, force: bool) -> Result<(), ChangeError> {
        let change_lock = self.shared.changes.lock().await;
        let unit = self.unit(target, number)?;
        let refused = |refusal| ChangeError::Unit { target: target.clone(), number, refusal };
        let failed = |reason: String| ChangeError::Work { target: target.clone(), number, reason };
        let writers = self.writer_check(target, number, &unit);
        {
            let mut device = unit.lock();
            writers::may_eject(&unit, &device, &writers, force)?;
            device.take_offline(force).map_err(refused)?;
        }
        if force {
            // The operator has accepted that these hosts go on with the next medium.
            unit.change_attachments(|attachments| {
                for name in attachments.present_writers() {
                    attachments.detach(&name);
                }
            });
        }
        drop(change_lock);
        let disk = unit.config.disk.clone();
        let _maintenance = (!disk.geometry().read_only).then(|| unit.health.maintenance());
        let flush = async {
            let flushed = self.shared.tasks.spawn_blocking(move || disk.flush()).await;
            flushed.map_err(|error| DiskError::Write(error.into()))?
        };
        eject::run(&unit, flush)
            .await
            .map_err(|error| failed(format!("it is ejected, but flushing it failed: {error}")))
    }

    /// The configuration under which `disk` is served, if it is.
    #[doc(hidden)]
    pub fn config_of(&self, disk: &Arc<dyn Disk>) -> Option<Arc<UnitConfig>> {
        let topology = self.shared.topology();
        let mut configs =
            topology.targets.values().flat_map(|target| target.units.values()).map(|it| &it.config);
        configs.find(|config| Arc::ptr_eq(&config.disk, disk)).cloned()
    }

    /// Gives a LUN the `new` properties, without interrupting its commands.
    #[doc(hidden)]
    pub fn set_properties(
        &self,
        target: &IscsiName,
        number: u16,
        new: &Properties,
    ) -> Result<(), ChangeError> {
        let unit = self.unit(target, number)?;
        unit.lock().set_properties(&unit.config.device.identity, new);
        Ok(())
    }

    /// Makes a LUN read-only or writable to match its reopened disk. Call it before the medium change ends.
    #[doc(hidden)]
    pub fn follow_access(&self, target: &IscsiName, number: u16) {
        if let Ok(unit) = self.unit(target, number) {
            let read_only = unit.backend.geometry().read_only;
            unit.lock().set_read_only(read_only);
        }
    }

    /// Makes a LUN report its disk's physical block size and provisioning. Call it during a medium change.
    #[doc(hidden)]
    pub fn follow_geometry(&self, target: &IscsiName, number: u16) {
        if let Ok(unit) = self.unit(target, number) {
            let Geometry { physical_block, thin, .. } = unit.backend.geometry();
            unit.lock().set_geometry(physical_block, thin);
        }
    }

    /// How long an administrative operation waits for I/O to drain.
    #[must_use]
    pub fn drain_timeout(&self) -> Duration {
        self.shared.settings.drain_timeout
    }

    /// The disk that a LUN is served from.
    ///
    /// # Errors
    /// Fails if the target or the LUN does not exist.
    pub fn disk(&self, target: &IscsiName, number: u16) -> Result<Arc<dyn Disk>, ChangeError> {
        let unit = self.unit(target, number)?;
        Ok(unit.config.disk.clone())
    }

    /// Whether the LUN with this NAA designator has registrations, or had them when it was removed.
    #[must_use]
    pub fn has_registrations(&self, naa: &[u8]) -> bool {
        self.shared.topology().has_registrations(naa)
    }

    fn unit(&self, target: &IscsiName, number: u16) -> Result<Arc<Unit>, ChangeError> {
        let topology = self.shared.topology();
        let served = topology.targets.get(target).ok_or_else(|| ChangeError::NoTarget(target.clone()))?;
        served.units.get(&number).cloned().ok_or_else(|| ChangeError::NoLun(target.clone(), number))
    }

    pub(crate) fn sessions_of(&self, target: &IscsiName) -> Vec<Arc<SessionHandle>> {
        let own =
            |session: &Arc<SessionHandle>| session.target.as_ref().is_some_and(|port| port.name == *target);
        self.shared.sessions.all().into_iter().filter(own).collect()
    }
}

/// Waits until `sessions` have no tasks left on `unit`, which has already been hidden from them.
async fn leave(
    shared: Arc<Shared>,
    unit: Arc<Unit>,
    sessions: Vec<Arc<SessionHandle>>,
    mut interrupted: InterruptedCommands,
) {
    let ids: Vec<NexusId> = sessions.iter().map(|session| session.nexus).collect();
    let mut is_over = false;
    loop {
        answer_all(&shared, &interrupted.refused, &LogicalUnit::not_here());
        resume_all(interrupted.resumed);
        if is_over {
            break;
        }
        for left in interrupted.finishing {
            // Ignore the error, which means that the logical unit was dropped along with the task.
            let _ = left.await;
        }
        match unit.interrupt(|unit| Ok(unit.continue_withdrawal(&ids))) {
            Ok(next) => interrupted = next,
            Err(_) => break,
        }
        is_over = interrupted.finishing.is_empty();
    }
    sessions.iter().for_each(|session| session.view.forget(&unit));
}

fn answer_all(shared: &Shared, tasks: &[AbortedTask], answer: &Completion) {
    for task in tasks {
        match shared.sessions.of_nexus(task.nexus) {
            Some(session) => session.complete(task.task, answer.clone()),
            None => shared.sessions.drop_task(task),
        }
    }
}

fn resume_all(resumed: Vec<(Arc<Unit>, Resumed, Waits)>) {
    for (unit, resumed, waits) in resumed {
        reservations::resume(&unit, resumed, waits);
    }
}

/// Ends a change of a medium when it is dropped.
struct ChangeGuard {
    unit: Arc<Unit>,
    change: MediumChange,
    over: bool,
}

impl ChangeGuard {
    fn end(&mut self, shape: Option<MediumShape>) -> Result<(), InvalidShape> {
        self.over = true;
        let reads_zero = self.unit.backend.unmap_zeroes();
        let mut unit = self.unit.lock();
        unit.set_unmapped_reads_zero(reads_zero);
        unit.end_change(self.change, shape)
    }
}

impl Drop for ChangeGuard {
    fn drop(&mut self) {
        if !self.over {
            // Ignore the result: `end` can fail only when it is given a new geometry.
            let _ = self.end(None);
        }
        self.unit.changing.send_replace(false);
    }
}
