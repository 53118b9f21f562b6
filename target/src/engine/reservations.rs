//! Carries out changes of reservations: waits for the medium, makes the record durable, writes the audit trail, lets the commands that
//! waited go on.
//!
//! Nothing here goes through the pool of threads that serves the data: that may be full of operations on a medium that has
//! stalled, and it is then that a cluster wants its disk. Each record is written by a thread of its own; a logical unit writes one at a
//! time.
//!
//! A write that outlasts `drain_timeout` fails its command. It is then dropped before it replaces the record, or undone if it is past that
//! point, and no other write begins until then.

mod audit;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant, SystemTime};

use lunkeep_common::scsi::Status;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio_util::task::task_tracker::TaskTrackerToken;

use self::audit::Audit;
use super::config::ReservationConfig;
use super::events::{Event, EventKind, Events};
use super::server::Shared;
use super::task_management::{drop_later, drop_task};
use super::unit::{FenceWaits, Unit, Waits};
use crate::device::reservation::{Holder, Record};
use crate::device::{
    AccessState, Fence, FenceFailure, Followed, LogicalUnit, NexusId, Recorded, ReservationEvent, Resumed,
    Step, TaskId,
};
use crate::store::{Confirm, Follower, LunStateError, Notice, SwapTicket};

/// Time that the write of a record gets even if the drain has used up `drain_timeout`.
const RECORD_TIME_MIN: Duration = Duration::from_secs(1);

/// Keeps the record of one logical unit.
#[derive(Debug)]
pub(super) struct RecordKeeper {
    config: ReservationConfig,
    /// The logical unit, for people.
    place: String,
    events: Arc<Events>,
    audit: Option<Audit>,
    /// What the store holds. Never locked during I/O.
    stored: Mutex<(SwapTicket, Record)>,
    /// The fence that waited last, and its deadline.
    fence: Mutex<Option<(TaskId, Instant)>>,
    /// Has a receiver for each write in progress.
    writes: watch::Sender<()>,
    /// Another keeps the record.
    retired: AtomicBool,
}

impl RecordKeeper {
    pub(super) fn new(config: ReservationConfig, place: String, events: Arc<Events>) -> Self {
        let audit = config.audit.clone().map(|trail| Audit::new(trail, place.clone()));
        let (stored, fence, writes) = Default::default();
        Self { config, place, events, audit, stored, fence, writes, retired: AtomicBool::new(false) }
    }

    /// What was kept. A record that is damaged is one that is lost: the unit goes on without its medium until an initiator
    /// replaces it (SPC-5 §5.14.5.4).
    pub(super) fn load(&self) -> Result<Record, LunStateError> {
        if self.access() == AccessState::Unavailable {
            return Err(LunStateError::NotOwner("it has not joined, or was fenced".into()));
        }
        match self.config.store.load() {
            Ok((record, ticket)) => {
                *self.stored() = (ticket, record.clone());
                Ok(record)
            }
            Err(LunStateError::Damaged { error, ticket }) => {
                tracing::error!(lun = %self.place, %error, "the reservations of a LUN are lost: it refuses access to its medium until REPLACE LOST RESERVATION");
                *self.stored() = (ticket, Record::lost());
                Ok(Record::lost())
            }
            Err(error) => Err(error),
        }
    }

    fn stored(&self) -> MutexGuard<'_, (SwapTicket, Record)> {
        self.stored.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn ticket(&self) -> SwapTicket {
        self.stored().0
    }

    /// Returns when no write is in progress, not even one whose command has failed.
    pub(super) async fn idle(&self) {
        self.writes.closed().await;
    }

    /// When the record of `task` must be durable. The time that it spent as a fence counts.
    fn record_deadline(&self, task: TaskId, limit: Duration) -> Instant {
        let fence = *self.fence.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let deadline = fence.filter(|(of, _)| *of == task).map_or(now + limit, |(_, deadline)| deadline);
        deadline.max(now + RECORD_TIME_MIN)
    }

    /// Whether nobody has replaced the record since that keeper did, or loaded it.
    pub(super) fn follows(&self, earlier: &Self) -> bool {
        self.ticket() == earlier.ticket()
    }

    /// Another takes over: every change that begins later fails.
    pub(super) fn retire(&self) {
        self.retired.store(true, Ordering::SeqCst);
    }

    fn may_change(&self) -> Result<(), FenceFailure> {
        if self.retired.load(Ordering::SeqCst) { Err(FenceFailure::NotMember) } else { Ok(()) }
    }

    /// Whether this process may serve the unit now.
    pub(super) fn access(&self) -> AccessState {
        self.config.ownership.access()
    }

    /// From now on others' changes come to `follower`.
    pub(super) fn join(&self, follower: Arc<dyn Follower>) {
        self.config.store.join(follower);
    }

    /// Writes a record that no command asked for: that of a simulated loss of power. Other gateways are not told; a lab has one. Blocks.
    pub(super) fn replace(&self, record: &Record) -> Result<(), LunStateError> {
        let ticket = self.config.store.compare_and_swap(self.ticket(), record)?;
        *self.stored() = (ticket, record.clone());
        Ok(())
    }

    /// A record of another gateway is in force.
    fn followed(&self, ticket: SwapTicket, record: Record) {
        *self.stored() = (ticket, record);
    }

    /// Blocks until the record is durable, and in force at every gateway that can still reach the medium.
    fn persist(&self, record: &Record, change: Followed, timing: &Timing) -> Result<(), FenceFailure> {
        let failed = |error: LunStateError| {
            tracing::error!(lun = %self.place, %error, "a change of reservations was refused: its record could not be kept");
            match error {
                LunStateError::Replaced { .. } => FenceFailure::Replaced,
                LunStateError::NotOwner(_) => FenceFailure::NotMember,
                _ => FenceFailure::Persist,
            }
        };
        let store = &self.config.store;
        let (ticket, previous) = self.stored().clone();
        let wanted = || timing.get() != Some(&Arrival::Overdue);
        let ticket = store.compare_and_swap_if(ticket, record, &wanted).map_err(failed)?;
        let ticket = ticket.ok_or(FenceFailure::Persist)?;
        *self.stored() = (ticket, record.clone());
        if *timing.get_or_init(|| Arrival::InTime) == Arrival::Overdue {
            self.undo(previous, change.event);
            return Err(FenceFailure::Persist);
        }
        // From here on the record is written: whatever fails now, it is not known to be as it was.
        let unknown = |error: LunStateError| {
            tracing::error!(lun = %self.place, %error, "a change of reservations is written, but not known to be in force everywhere");
            FenceFailure::Persist
        };
        for member in store.publish(&Notice { ticket, change }).map_err(unknown)? {
            tracing::warn!(lun = %self.place, ?member, "a gateway did not answer and is fenced");
            store.fence(member).map_err(unknown)?;
        }
        Ok(())
    }

    /// Restores `previous` after a write that ended too late. Blocks.
    fn undo(&self, previous: Record, event: ReservationEvent) {
        // A lost record would be stored as an empty one and let everybody in. Its replacement admits only the sender.
        if previous.lost {
            return;
        }
        let event =
            ReservationEvent { record: Arc::new(previous.clone()), removed: Vec::new(), aborted: 0, ..event };
        let change = Followed { event, attentions: Vec::new(), abort: Vec::new() };
        if self.persist(&previous, change, &Timing::new()).is_err() {
            tracing::error!(lun = %self.place, "cannot undo a late write of the reservation record: until the next change, a restart may apply the failed command");
        }
    }

    /// Writes the record, if it is to be. Blocks.
    fn keep(&self, persist: Option<Record>, change: Followed, timing: &Timing) -> Result<(), FenceFailure> {
        self.may_change()?;
        persist.map_or(Ok(()), |record| self.persist(&record, change, timing))
    }

    /// Reports a change in the log, the events and the audit trail. Blocks briefly for the last.
    fn write_down(&self, event: &ReservationEvent, outcome: Result<(), FenceFailure>) {
        tell(&self.place, event, outcome);
        self.events.add(event_of(&self.place, event, outcome));
        if let Some(audit) = &self.audit {
            audit.append(event, outcome);
        }
    }
}

/// Set once, by the writer or by its timer. Whichever is first answers the command.
type Timing = OnceLock<Arrival>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Arrival {
    InTime,
    Overdue,
}

/// Begins to wait for those whom a command shuts out. What had to be noted when it was decided is in `waits`.
pub(super) fn start_fence(shared: &Arc<Shared>, unit: &Arc<Unit>, task: TaskId, fence: Fence, waits: Waits) {
    let Fence { aborted, event, .. } = fence;
    aborted.gone.iter().chain(&aborted.reading).for_each(|task| drop_task(shared, task));
    let deadline = unit.fence_deadline(task, shared.settings.drain_timeout);
    *unit.keeper.fence.lock().unwrap_or_else(PoisonError::into_inner) = Some((task, deadline));
    let (shared, unit) = (shared.clone(), unit.clone());
    shared.clone().tasks.spawn(async move {
        let outcome = drain(&shared, *waits.unwrap_or_default(), deadline).await;
        if let Err(failure) = outcome {
            write_failure(&unit, event.clone(), failure).await;
        }
        // The medium may have become quiet in the moment in which the command was aborted.
        let mut over = false;
        let drained = |unit: &mut LogicalUnit| {
            over = !unit.waits_with(task);
            unit.fence_drained(task, outcome)
        };
        let go_on = |(resumed, waits)| resume(&shared, &unit, resumed, waits);
        unit.steps(&Arc::downgrade(&shared), drained, go_on);
        if over && outcome.is_ok() {
            write_failure(&unit, event, FenceFailure::GivenUp).await;
        }
    });
}

async fn write_failure(unit: &Arc<Unit>, event: ReservationEvent, failure: FenceFailure) {
    let unit = unit.clone();
    // What goes wrong with the trail does not change the outcome.
    let _ = on_own_thread(move || unit.keeper.write_down(&event, Err(failure))).await;
}

/// A change that is being made durable.
#[derive(Clone)]
struct Recording {
    shared: Arc<Shared>,
    unit: Arc<Unit>,
    task: TaskId,
    /// Dropped last: when the server has ended, nothing of it is in use any more.
    _running: TaskTrackerToken,
}

impl Recording {
    /// The change is in force, or is not to be.
    fn end(self, outcome: Result<(), FenceFailure>) {
        let Self { shared, unit, task, .. } = &self;
        unit.steps(
            &Arc::downgrade(shared),
            |unit| unit.recorded(*task, outcome),
            |(resumed, waits)| resume(shared, unit, resumed, waits),
        );
    }

    /// Fails the command while its write is still in progress, and admits further changes when that has ended.
    async fn overdue(self, event: ReservationEvent) {
        let Self { shared, unit, task, .. } = &self;
        let lun = &unit.keeper.place;
        tracing::error!(%lun, "the state directory does not respond: reservation changes fail until it does");
        write_failure(unit, event, FenceFailure::Persist).await;
        unit.steps(
            &Arc::downgrade(shared),
            |unit| unit.record_overdue(*task),
            |(resumed, waits)| resume(shared, unit, resumed, waits),
        );
        unit.keeper.idle().await;
        unit.lock().overdue_record_ended();
        tracing::warn!(%lun, "the state directory responds again");
    }
}

/// Makes a change durable and puts it in force. One thread does all of it: under load each hand-over to another waits for a processor.
pub(super) fn record(shared: &Arc<Shared>, unit: &Arc<Unit>, task: TaskId, change: Recorded) {
    let Recorded { persist, aborted, event, attentions, abort } = change;
    aborted.all().for_each(|task| drop_task(shared, task));
    let change = Followed { event, attentions, abort };
    let recording =
        Recording { shared: shared.clone(), unit: unit.clone(), task, _running: shared.tasks.token() };
    if persist.is_none() && unit.keeper.config.audit.is_none() {
        let outcome = unit.keeper.may_change();
        tell(&unit.keeper.place, &change.event, outcome);
        // Not within the caller, who may be the end of another change.
        tokio::spawn(async move { recording.end(outcome) });
        return;
    }
    let deadline = unit.keeper.record_deadline(task, shared.settings.drain_timeout);
    let (runtime, timing, event) = (Handle::current(), Arc::new(Timing::new()), change.event.clone());
    let (writing, written) = oneshot::channel::<()>();
    let work = {
        let (recording, timing, event) = (recording.clone(), timing.clone(), event.clone());
        let in_progress = unit.keeper.writes.subscribe();
        move || {
            // What goes on with the change may begin tasks.
            let _context = runtime.enter();
            let _held = (writing, in_progress);
            let keeper = &recording.unit.keeper;
            let kept = catch_unwind(AssertUnwindSafe(|| keeper.keep(persist, change, &timing)));
            if *timing.get_or_init(|| Arrival::InTime) == Arrival::InTime {
                // After a panic nothing is known of the record.
                let outcome = kept.unwrap_or(Err(FenceFailure::Persist));
                keeper.write_down(&event, outcome);
                recording.end(outcome);
            }
        }
    };
    if !start_thread(work) {
        tokio::spawn(async move { recording.end(Err(FenceFailure::Persist)) });
        return;
    }
    tokio::spawn(async move {
        let late = tokio::time::timeout_at(deadline.into(), written).await.is_err();
        if late && timing.set(Arrival::Overdue).is_ok() {
            recording.overdue(event).await;
        }
    });
}

/// The pool of threads may be full of operations on a medium that has stalled. `None` when the work was not done.
pub(super) async fn on_own_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (sender, done) = oneshot::channel();
    // Nobody waits any more when the server was dropped.
    start_thread(move || drop(sender.send(work())));
    done.await.ok()
}

/// Whether there was a thread for it.
fn start_thread(work: impl FnOnce() + Send + 'static) -> bool {
    let started = std::thread::Builder::new().name("reservations".into()).spawn(work);
    if let Err(error) = &started {
        tracing::error!(%error, "no thread for a change of reservations");
    }
    started.is_ok()
}

/// Waits until nothing that is shut out can touch the medium any more.
async fn drain(shared: &Arc<Shared>, waits: FenceWaits, deadline: Instant) -> Result<(), FenceFailure> {
    let (limit, over) = (tokio::time::sleep_until(deadline.into()), waits.over);
    let over = async move {
        match over {
            Some(over) => drop(over.await),
            None => std::future::pending().await,
        }
    };
    tokio::pin!(limit, over);
    let mut failure = None;
    for left in waits.shut_out {
        if failure.is_none() {
            failure = tokio::select! {
                biased;
                _ = left => None,
                () = &mut over => Some(FenceFailure::GivenUp),
                () = &mut limit => Some(FenceFailure::DrainTimeout),
            };
        }
    }
    for (task, mut left) in waits.aborted {
        if failure.is_none() {
            failure = tokio::select! {
                biased;
                _ = &mut left => None,
                () = &mut over => Some(FenceFailure::GivenUp),
                () = &mut limit => Some(FenceFailure::DrainTimeout),
            };
            if failure.is_none() {
                drop_task(shared, &task);
                continue;
            }
        }
        // It is over when it has left the medium, whatever became of the fence.
        drop_later(shared, task, left);
    }
    if failure == Some(FenceFailure::DrainTimeout) {
        tracing::error!(
            limit = ?shared.settings.drain_timeout,
            "operations on the medium of nexuses that were to be shut out took too long"
        );
    }
    failure.map_or(Ok(()), Err)
}

/// A unit as the other gateways see it.
#[derive(Debug)]
pub(super) struct UnitFollower {
    pub(super) shared: Weak<Shared>,
    pub(super) unit: Weak<Unit>,
    pub(super) runtime: tokio::runtime::Handle,
}

impl Follower for UnitFollower {
    fn follow(&self, Notice { ticket, change }: Notice, confirm: Confirm) {
        let (Some(shared), Some(unit)) = (self.shared.upgrade(), self.unit.upgrade()) else { return };
        let _context = self.runtime.enter();
        let task = TaskId(shared.numbers.next().0);
        let confirm = {
            let (unit, record) = (unit.clone(), Record::clone(&change.event.record));
            Box::new(move || {
                unit.keeper.followed(ticket, record);
                confirm();
            })
        };
        unit.followed.lock().unwrap_or_else(PoisonError::into_inner).insert(task, confirm);
        unit.step(
            &self.shared,
            task,
            |unit| unit.follow(task, change),
            |step, waits| resume(&shared, &unit, Resumed { nexus: NexusId(0), task, step }, waits),
        );
    }
}

/// What comes out of a change for a task, whose session may be another than the one that the change was for.
pub(super) fn resume(
    shared: &Arc<Shared>,
    unit: &Arc<Unit>,
    Resumed { nexus, task, step }: Resumed,
    waits: Waits,
) {
    match step {
        Step::Fence(fence) => return start_fence(shared, unit, task, *fence, waits),
        Step::Record(change) => return record(shared, unit, task, *change),
        Step::Waiting => return,
        Step::Done(completion) => {
            let followed = unit.followed.lock().unwrap_or_else(PoisonError::into_inner).remove(&task);
            if let Some(confirm) = followed.filter(|_| completion.status == Status::Good) {
                confirm();
            } else if let Some(session) = shared.sessions.of_nexus(nexus) {
                session.complete(task, completion);
            }
        }
        // A change is not followed by these.
        Step::Aborted | Step::DataOut(_) | Step::Media(_) | Step::Erase(_) | Step::Copy(_) => {}
    }
    // Whoever aborted it waits for it as for an operation on the medium.
    unit.left_medium(task);
}

/// One event for each change, for people and for programs.
fn event_of(lun: &str, event: &ReservationEvent, outcome: Result<(), FenceFailure>) -> Event {
    let removed = event.removed.iter().map(|(nexus, _)| nexus.initiator.to_string()).collect::<Vec<_>>();
    let mut text = event.action.to_owned();
    if !removed.is_empty() {
        text.push_str(&format!(", out are {}", removed.join(" ")));
    }
    if event.aborted > 0 {
        text.push_str(&format!(", aborted commands {}", event.aborted));
    }
    if outcome.is_err() {
        text.push_str(", which failed: nothing was changed");
    }
    let holder = event.record.reservation.as_ref().map(|reservation| match &reservation.holder {
        Holder::AllRegistrants => "all registrants".into(),
        Holder::One(nexus) => nexus.initiator.to_string(),
    });
    Event {
        number: 0,
        time: SystemTime::now(),
        kind: EventKind::Reservation,
        initiator: event.nexus.initiator.to_string(),
        subject: lun.to_owned(),
        text,
        holder: outcome.is_ok().then_some(holder),
    }
}

fn tell(lun: &str, event: &ReservationEvent, outcome: Result<(), FenceFailure>) {
    let removed: Vec<String> =
        event.removed.iter().map(|(nexus, key)| format!("{} {key}", nexus.initiator)).collect();
    tracing::info!(
        target: "lunkeep::reservations",
        lun,
        action = event.action,
        initiator = %event.nexus.initiator,
        port = %event.nexus.target,
        key = %event.key,
        service_action_key = %event.service_action_key,
        ?removed,
        aborted = event.aborted,
        generation = event.record.generation,
        reservation = ?event.record.reservation.as_ref().map(|reservation| reservation.kind),
        failure = ?outcome.err(),
        "reservations"
    );
}

#[cfg(test)]
mod tests {
    use lunkeep_common::name::{InitiatorPort, Isid, PortalGroupTag, TargetPort};
    use lunkeep_common::scsi::persistent::Key;

    use super::*;
    use crate::device::Nexus;

    #[test]
    fn a_keeper_whose_record_another_keeps_changes_nothing_any_more() {
        let config = ReservationConfig::in_memory();
        let keeper = RecordKeeper::new(config.clone(), "LUN 0".into(), Arc::default());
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
        let change = Followed { event, attentions: Vec::new(), abort: Vec::new() };
        assert_eq!(keeper.keep(Some(record.clone()), change.clone(), &Timing::new()), Ok(()));
        keeper.retire();
        let later = Record { generation: 2, ..record.clone() };
        for persist in [Some(later), None] {
            assert_eq!(keeper.keep(persist, change.clone(), &Timing::new()), Err(FenceFailure::NotMember));
        }
        assert_eq!(config.store.load().unwrap().0, record);
    }
}
