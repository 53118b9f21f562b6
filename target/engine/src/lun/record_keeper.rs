//! Persists the reservation record of a logical unit.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::config::ReservationConfig;
use super::notices::Notices;
use super::reports::Reports;
use crate::device::reservation::Record;
use crate::device::{AccessState, FenceFailure, RemoteChange, ReservationEvent, TaskId};
use crate::image::Storage;
use crate::store::{LunStateError, Notice, Version};
use crate::telemetry::events::Events;

/// Minimum time allowed for writing the reservation record, even if draining I/O has used up `drain_timeout`.
const RECORD_TIME_MIN: Duration = Duration::from_secs(1);

/// Persists the reservation record of one logical unit.
#[derive(Debug)]
pub(crate) struct RecordKeeper {
    pub(super) config: ReservationConfig,
    /// The logical unit's name in messages.
    pub(super) place: String,
    pub(crate) reports: Arc<Reports>,
    /// A cached copy of the stored reservation record, with its version. This lock is never held during I/O.
    stored: Mutex<(Version, Record)>,
    pub(super) notices: Notices,
    /// The task ID and deadline of the most recent fencing command, such as PREEMPT.
    pub(super) fence: Mutex<Option<(TaskId, Instant)>>,
    /// Tracks writes of the reservation record. Each write in progress holds a receiver of this channel.
    pub(super) writes: watch::Sender<()>,
    /// Set once another `RecordKeeper` has taken over the reservation record.
    retired: AtomicBool,
}

impl RecordKeeper {
    pub(crate) fn new(
        config: ReservationConfig,
        place: String,
        events: Arc<Events>,
        storage: Storage,
    ) -> Self {
        let reports = Reports::new(&config, place.clone(), events, storage);
        let (stored, notices, fence, writes) = Default::default();
        Self { config, place, reports, stored, notices, fence, writes, retired: AtomicBool::new(false) }
    }

    /// Loads the reservation record. If it is damaged, the reservations count as lost, and the unit refuses
    /// medium access until REPLACE LOST RESERVATION (SPC-5 §5.14.5.4).
    pub(crate) fn load(&self) -> Result<Record, LunStateError> {
        const LOST: &str =
            "the reservations of a LUN are lost: medium access is refused until REPLACE LOST RESERVATION";
        if self.access() == AccessState::Unavailable {
            return Err(LunStateError::NotOwner("it has not joined, or was fenced".into()));
        }
        match self.config.store.load() {
            Ok((record, ticket)) => {
                if record.lost {
                    tracing::warn!(lun = %self.place, "{LOST}");
                }
                *self.stored.lock() = (ticket, record.clone());
                // Mark the loaded version as pending, since other gateways might not enforce it yet. While a
                // version is pending, status queries normally show the previous record. No previous record is
                // known here, so show the loaded record.
                self.reports.show_until(ticket, Arc::new(record.clone()));
                self.reports.loaded(&record);
                Ok(record)
            }
            Err(LunStateError::Damaged { error, ticket }) => {
                tracing::error!(lun = %self.place, %error, "{LOST}");
                *self.stored.lock() = (ticket, Record::lost());
                Ok(Record::lost())
            }
            Err(error) => Err(error),
        }
    }

    pub(super) fn ticket(&self) -> Version {
        self.stored.lock().0
    }

    /// Whether a change may have been reported that the unit has yet to apply.
    pub(crate) fn is_writing(&self) -> bool {
        self.writes.receiver_count() > 0
    }

    /// Waits until no write is in progress, including one whose command has already failed.
    pub(crate) async fn idle(&self) {
        self.writes.closed().await;
    }

    /// The deadline for persisting the reservation change of `task`. If the task first had to drain I/O for a
    /// fence, that time counts towards `limit`.
    pub(super) fn record_deadline(&self, task: TaskId, limit: Duration) -> Instant {
        let fence = *self.fence.lock();
        let now = Instant::now();
        let deadline = fence.filter(|(of, _)| *of == task).map_or(now + limit, |(_, deadline)| deadline);
        deadline.max(now + RECORD_TIME_MIN)
    }

    /// Whether `self` has loaded the reservation record that `earlier` last loaded or wrote.
    pub(crate) fn follows(&self, earlier: &Self) -> bool {
        let (version, record) = earlier.stored.lock().clone();
        let (own_version, own) = &*self.stored.lock();
        // A copy of the state can reach the same version through other changes.
        *own_version == version && (*own == record || !own.may_have_registrations())
    }

    /// Makes later changes through this `RecordKeeper` fail, so that its replacement can take over the
    /// reservation record.
    pub(crate) fn retire(&self) {
        self.retired.store(true, Ordering::SeqCst);
    }

    pub(super) fn may_change(&self) -> Result<(), FenceFailure> {
        if self.retired.load(Ordering::SeqCst) { Err(FenceFailure::NotMember) } else { Ok(()) }
    }

    /// Whether this process may serve the unit now.
    pub(crate) fn access(&self) -> AccessState {
        self.config.ownership.access()
    }

    /// Replaces the stored reservations without a SCSI command, for a simulated power loss. Other gateways
    /// are not notified, since fault injection assumes a single gateway. Blocks.
    pub(crate) fn replace(&self, record: &Record) -> Result<(), LunStateError> {
        let ticket = self.config.store.compare_and_swap(self.ticket(), record)?;
        *self.stored.lock() = (ticket, record.clone());
        Ok(())
    }

    /// Updates the cached reservation record after a change from another gateway has been applied.
    pub(super) fn followed(&self, ticket: Version, record: Record) {
        *self.stored.lock() = (ticket, record);
    }

    /// Stores the reservation record. Blocks until it is durable and enforced by every gateway that can still
    /// reach the medium.
    fn persist(
        &self,
        (expected, previous): (Version, Record),
        record: &Record,
        change: RemoteChange,
        timing: &Timing,
        written: &dyn Fn(),
    ) -> Result<(), FenceFailure> {
        let failed = |error: LunStateError| {
            if let LunStateError::Replaced { .. } = error
                && self.config.store.is_shared()
            {
                self.notices.await_newer(expected);
                return FenceFailure::Replaced;
            }
            tracing::error!(lun = %self.place, %error, "reservation change refused: cannot write its record");
            match error {
                LunStateError::Replaced { .. } => FenceFailure::Replaced,
                LunStateError::NotOwner(_) => FenceFailure::NotMember,
                _ => FenceFailure::Persist,
            }
        };
        let store = &self.config.store;
        let wanted = || timing.get() != Some(&Arrival::Overdue);
        let ticket = store.commit(expected, record, &change, &wanted).map_err(failed)?;
        let ticket = ticket.ok_or(FenceFailure::Persist)?;
        // Update the cached record only if its version is unchanged: after a timeout, a newer record from
        // another gateway may already have been applied.
        if let Some(mut stored) = Some(self.stored.lock()).filter(|stored| stored.0 == expected) {
            *stored = (ticket, record.clone());
        }
        if *timing.get_or_init(|| Arrival::InTime) == Arrival::Overdue {
            self.undo((ticket, record.clone()), previous, change.event);
            return Err(FenceFailure::Persist);
        }
        written();
        // The record is already stored, so after an error below the change may or may not be in force on the
        // other gateways.
        let unknown = |error: LunStateError| {
            tracing::error!(lun = %self.place, %error, "a reservation change is written, but not confirmed by all gateways");
            FenceFailure::Persist
        };
        for member in store.publish(&Notice { ticket, change }).map_err(unknown)? {
            tracing::warn!(lun = %self.place, member = member.0, "a gateway did not answer and is fenced");
            store.fence(member).map_err(unknown)?;
        }
        Ok(())
    }

    /// Rolls the stored reservation record back to `previous`, after a write finished too late and its
    /// command had already failed. Blocks.
    fn undo(&self, late: (Version, Record), previous: Record, event: ReservationEvent) {
        // Skip the rollback if the previous reservations were lost. They would be stored as an empty record,
        // which gives all initiators access. The late REPLACE LOST RESERVATION gives only its sender access,
        // so keep its result.
        if previous.lost {
            return;
        }
        let event =
            ReservationEvent { record: Arc::new(previous.clone()), removed: Vec::new(), aborted: 0, ..event };
        let change = RemoteChange { event, attentions: Vec::new(), abort: Vec::new() };
        if self.persist(late, &previous, change, &Timing::new(), &|| ()).is_err() {
            tracing::error!(lun = %self.place, "cannot undo a late write of the reservation record: until the next change, a restart may apply the failed command");
        }
    }

    /// Stores the reservation record given in `persist`, if any. Calls `written` after the write, before
    /// notifying other gateways. Blocks.
    pub(super) fn keep(
        &self,
        persist: Option<Record>,
        change: RemoteChange,
        timing: &Timing,
        written: &dyn Fn(),
    ) -> Result<(), FenceFailure> {
        self.may_change()?;
        let Some(record) = persist else { return Ok(()) };
        let stored = self.stored.lock().clone();
        self.persist(stored, &record, change, timing, written)
    }
}

/// Whether a write of the reservation record met its deadline. The writer and the timer race to set this, and
/// the winner completes the command.
pub(super) type Timing = OnceLock<Arrival>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    InTime,
    Overdue,
}

#[cfg(test)]
mod tests {
    use lunkeep_common::name::{InitiatorPort, Isid, PortalGroupTag, TargetPort};
    use lunkeep_common::scsi::persistent::Key;

    use super::*;
    use crate::device::Nexus;

    #[test]
    fn retired_record_keeper_rejects_reservation_changes() {
        let config = ReservationConfig::in_memory();
        let keeper = RecordKeeper::new(config.clone(), "LUN 0".into(), Arc::default(), Storage::default());
        let name = |text: &str| format!("iqn.2026-11.org.example:{text}").parse().unwrap();
        let record = Record { generation: 1, ..Record::default() };
        let event = ReservationEvent {
            action: "REGISTER",
            nexus: Nexus {
                initiator: InitiatorPort { name: name("node"), isid: Isid([0x80, 0, 0, 0, 0, 1]) },
                target: TargetPort { name: name("disks"), portal_group: PortalGroupTag(1) },
                relative_target_port: 1,
            },
            key: Key(0),
            service_action_key: Key(1),
            removed: Vec::new(),
            aborted: 0,
            record: Arc::new(record.clone()),
        };
        let change = RemoteChange { event, attentions: Vec::new(), abort: Vec::new() };
        assert_eq!(keeper.keep(Some(record.clone()), change.clone(), &Timing::new(), &|| ()), Ok(()));
        keeper.retire();
        let later = Record { generation: 2, ..record.clone() };
        for persist in [Some(later), None] {
            assert_eq!(
                keeper.keep(persist, change.clone(), &Timing::new(), &|| ()),
                Err(FenceFailure::NotMember)
            );
        }
        assert_eq!(config.store.load().unwrap().0, record);
    }
}
