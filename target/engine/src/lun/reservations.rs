//! Executes reservation changes: drains requests in flight, persists the record, and resumes the waiting
//! commands.
//!
//! Records are written from a queue of their own, because the LUN's I/O threads may all be stuck on a hung
//! image, which is exactly when a cluster needs to fence.
//!
//! A write that outlasts `drain_timeout` fails its command. The write is then abandoned before it replaces
//! the record, or undone afterwards, and no other write begins until that is finished.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Instant;

use lunkeep_common::name::InitiatorPort;
use lunkeep_common::scsi::Status;
use lunkeep_common::scsi::persistent::OutAction;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::health::Io;
use super::record_keeper::{Arrival, Timing};
use super::reports::log_change;
use super::unit::{FenceWaits, Unit, Waits};
use crate::device::reservation::Record;
use crate::device::{
    Fence, FenceFailure, LogicalUnit, NexusId, Recorded, RemoteChange, ReservationEvent, Resumed, Step,
    TaskId,
};
use crate::tasks;
use crate::telemetry::holders::Holding;

/// A nexus ID that no session has, for actions on behalf of another gateway or of the operator.
pub(super) const NO_SESSION: NexusId = NexusId(0);

/// Clears the unit's reservations for an operator; see [`LogicalUnit::clear_reservations`]. The receiver gets the
/// status that a CLEAR command would.
pub(crate) fn clear(
    unit: &Arc<Unit>,
    operator: InitiatorPort,
    generation: Option<u32>,
) -> oneshot::Receiver<Status> {
    let task = unit.context.internal_task();
    let answered = unit.operator_requests.add(task);
    unit.step(
        task,
        |device| device.clear_reservations(task, operator, generation),
        |step, waits| resume(unit, Resumed { nexus: NO_SESSION, task, step }, waits),
    );
    answered
}

/// Starts draining the I/O of the nexuses that a command such as PREEMPT fences. `waits` lists that I/O, and
/// was collected under the same state machine lock in which the command started the fence.
pub(crate) fn start_fence(unit: &Arc<Unit>, task: TaskId, fence: Fence, waits: Waits) {
    let Fence { aborted, event, .. } = fence;
    aborted.gone.iter().chain(&aborted.reading).for_each(|task| unit.drop_task(task));
    let deadline = unit.fence_deadline(task, unit.context.drain_timeout);
    *unit.keeper.fence.lock() = Some((task, deadline));
    // Drain without a deadline when applying another gateway's reservation change, which cannot be refused.
    let deadline = unit.keeper.notices.of(task).is_none().then_some(deadline);
    let unit = unit.clone();
    unit.context.tasks.clone().spawn(tasks::boxed(async move {
        let outcome = drain(&unit, *waits.unwrap_or_default(), deadline).await;
        if let Err(failure) = outcome {
            unit.keeper.reports.failed(event.clone(), failure).await;
        }
        // The command may have been aborted just as the drain finished. If so, report the fence as failed.
        let mut over = false;
        let drained = |unit: &mut LogicalUnit| {
            over = !unit.waits_with(task);
            unit.fence_drained(task, outcome)
        };
        let go_on = |(resumed, waits)| resume(&unit, resumed, waits);
        unit.steps(drained, go_on);
        if over && outcome.is_ok() {
            unit.keeper.reports.failed(event, FenceFailure::GivenUp).await;
        }
    }));
}

/// A reservation change that is being written to stable storage.
#[derive(Clone)]
struct Recording {
    unit: Arc<Unit>,
    task: TaskId,
    /// Makes shutdown wait for this change. Declared last, so that it is dropped after `unit`.
    _running: TaskTrackerToken,
}

impl Recording {
    /// Applies or abandons the reservation change, according to `outcome`.
    fn end(self, outcome: Result<(), FenceFailure>) {
        let Self { unit, task, .. } = &self;
        // If the change came from another gateway, update the cached record version before resuming other
        // tasks, because the next change needs that version.
        if let Some((ticket, record)) = unit.keeper.notices.of(*task).filter(|_| outcome.is_ok()) {
            unit.keeper.followed(ticket, Record::clone(&record));
        }
        unit.steps(|unit| unit.recorded(*task, outcome), |(resumed, waits)| resume(unit, resumed, waits));
    }

    /// Notifies the SCSI state machine that the reservation record is stored and visible to other gateways.
    fn commit(&self) {
        let Self { unit, task, .. } = self;
        unit.steps(|unit| unit.committed(*task), |(resumed, waits)| resume(unit, resumed, waits));
    }

    /// Fails a command whose write of the reservation record has timed out. Then waits for the write to end,
    /// and allows reservation changes again.
    async fn overdue(self, event: ReservationEvent) {
        let Self { unit, task, .. } = &self;
        let lun = &unit.keeper.place;
        tracing::error!(%lun, "the state directory does not respond: reservation changes fail until it does");
        unit.keeper.reports.failed(event, FenceFailure::Persist).await;
        unit.steps(|unit| unit.record_overdue(*task), |(resumed, waits)| resume(unit, resumed, waits));
        unit.keeper.idle().await;
        unit.lock().overdue_record_ended();
        tracing::warn!(%lun, "the state directory responds again");
    }
}

/// Persists, reports and applies a reservation change.
pub(crate) fn record(unit: &Arc<Unit>, nexus: NexusId, task: TaskId, change: Recorded) {
    let Recorded { persist, aborted, event, attentions, abort } = change;
    aborted.all().for_each(|task| unit.drop_task(task));
    if abort.contains(&event.nexus)
        && let Some(transport) = unit.transport.upgrade()
    {
        transport.aborted_by(nexus, task);
    }
    let change = RemoteChange { event, attentions, abort };
    let recording = Recording { unit: unit.clone(), task, _running: unit.context.tasks.token() };
    let is_shared = unit.keeper.config.store.is_shared();
    let is_heartbeat = is_shared && is_heartbeat(&change.event, unit.lock().reservation_record());
    let is_reported = move |outcome: Result<(), FenceFailure>| match outcome {
        Ok(()) => !is_heartbeat,
        // Do not report a failure caused by another gateway's concurrent change: the command is then
        // re-evaluated, or retried by its initiator.
        Err(failure) => failure != FenceFailure::Replaced || !is_shared,
    };
    let is_tracked = unit.keeper.config.store.enforced().is_some();
    let before = (is_tracked && !is_heartbeat).then(|| Arc::new(unit.lock().reservation_record().clone()));
    let followed = unit.keeper.notices.of(task).map(|(version, _)| version);
    if let Some((version, before)) = followed.zip(before.clone()) {
        unit.keeper.reports.show_until(version, before);
    }
    if persist.is_none() && unit.keeper.config.audit.is_none() && !is_tracked {
        let outcome = unit.keeper.may_change();
        if is_reported(outcome) {
            log_change(&unit.keeper.place, &change.event, outcome);
        }
        // Finish in a new tokio task to avoid recursion: the caller may be completing another reservation
        // change.
        tasks::spawn(async move { recording.end(outcome) });
        return;
    }
    let holding = Holding::of(unit.lock().reservation_record());
    let deadline = unit.keeper.record_deadline(task, unit.context.drain_timeout);
    let (runtime, timing, event) = (Handle::current(), Arc::new(Timing::new()), change.event.clone());
    let (writing, written) = oneshot::channel::<()>();
    let work = {
        let (recording, timing, event) = (recording.clone(), timing.clone(), event.clone());
        let in_progress = unit.keeper.writes.subscribe();
        move || {
            // Enter the runtime, because completing the change may spawn tasks.
            let _context = runtime.enter();
            let held = (writing, in_progress);
            let keeper = &recording.unit.keeper;
            let is_stored = Cell::new(false);
            let written = || {
                if let Some(before) = &before {
                    keeper.reports.show_until(keeper.ticket(), before.clone());
                    is_stored.set(true);
                }
                if is_shared {
                    recording.commit();
                }
            };
            let is_local = persist.is_some() && !is_shared;
            let kept = catch_unwind(AssertUnwindSafe(|| keeper.keep(persist, change, &timing, &written)));
            if is_local && matches!(kept, Ok(Ok(()) | Err(FenceFailure::Persist))) {
                recording.unit.health.observe_state(Io::Record, matches!(kept, Ok(Ok(()))));
            }
            if *timing.get_or_init(|| Arrival::InTime) == Arrival::InTime {
                // Treat a panic as a failed write, because it is unknown whether the reservation record was
                // stored.
                let outcome = kept.unwrap_or(Err(FenceFailure::Persist));
                if !is_reported(outcome) {
                    return recording.end(outcome);
                }
                let (version, is_stored) = (followed.unwrap_or_else(|| keeper.ticket()), is_stored.get());
                tasks::spawn(async move {
                    let reports = &recording.unit.keeper.reports;
                    if let Err(failure) = outcome {
                        reports.failed(event.clone(), failure).await;
                    }
                    // Once a change is stored where other gateways can read it, it takes effect even if its
                    // command fails, so report it as applied.
                    if outcome.is_ok() || is_stored {
                        reports.succeeded(version, event, holding).await;
                    }
                    recording.end(outcome);
                    drop(held);
                });
            }
        }
    };
    unit.state_threads.spawn(work);
    tasks::spawn(async move {
        let late = tokio::time::timeout_at(deadline.into(), written).await.is_err();
        if late && timing.set(Arrival::Overdue).is_ok() {
            recording.overdue(event).await;
        }
    });
}

/// Whether `event` is a REGISTER that changes only PRGENERATION. Cluster nodes that have claimed the LUN send
/// several per second as heartbeats.
fn is_heartbeat(event: &ReservationEvent, old: &Record) -> bool {
    event.action == OutAction::Register.name()
        && Record { generation: old.generation, ..Record::clone(&event.record) } == *old
}

/// Waits until no fenced or aborted I/O can reach the medium.
async fn drain(unit: &Unit, waits: FenceWaits, deadline: Option<Instant>) -> Result<(), FenceFailure> {
    let limit = async move {
        match deadline {
            Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
            None => std::future::pending().await,
        }
    };
    let over = waits.over;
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
                unit.drop_task(&task);
                continue;
            }
        }
        // The fence has failed, but the aborted task must still be removed from its session once its I/O
        // ends.
        unit.drop_later(task, left);
    }
    if failure == Some(FenceFailure::DrainTimeout) {
        tracing::error!(
            limit = ?unit.context.drain_timeout,
            "timed out waiting for the I/O of the nexuses being fenced"
        );
    }
    failure.map_or(Ok(()), Err)
}

/// Continues a task after a reservation change. The task need not belong to the session that made the change.
pub(crate) fn resume(unit: &Arc<Unit>, Resumed { nexus, task, step }: Resumed, waits: Waits) {
    match step {
        Step::Fence(fence) => return start_fence(unit, task, *fence, waits),
        Step::Record(change) => return record(unit, nexus, task, *change),
        Step::Waiting => return,
        Step::Done(completion) => match unit.keeper.notices.take(task) {
            None if nexus == NO_SESSION => unit.operator_requests.answer(task, completion.status),
            None => unit.complete_confirmed(nexus, task, completion),
            Some(notice) if completion.status == Status::Good => {
                notice.confirms.into_iter().for_each(|confirm| confirm());
            }
            Some(_) => {}
        },
        // The state machine never returns these steps after a reservation change.
        Step::Aborted | Step::DataOut(_) | Step::Media(_) | Step::Erase(_) | Step::Copy(_) => {}
    }
    // Wake any abort that is waiting for this task. Aborts wait for reservation changes as they do for I/O.
    unit.notify_io_ended(task);
}
