//! Passes a session's SCSI commands to their logical units, and executes the steps that the units return.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use lunkeep_common::claim_format::ClaimSupport;
use lunkeep_common::scsi::{Lun, Status};

use super::advice;
use super::session::SessionHandle;
use super::sessions::Sessions;
use crate::device::attachment::Admission;
use crate::device::{
    self, AbortedTask, Command, Completion, CopyTotals, LogicalUnit, MediaFailure, MediaOp, MediaReply,
    NexusId, Resumed, Step, TaskId, absent,
};
use crate::faults::{IncomingCommand, Injected};
use crate::lun::context::now_ms;
use crate::lun::error::RequestError;
use crate::lun::unit::{Transport, Unit, Waits};
use crate::lun::{copy, erase, request, reservations};
use crate::session::{ScsiRequest, TaskHandle};
use crate::topology::view::ViewState;

const INQUIRY: u8 = 0x12;
const PERSISTENT_RESERVE_IN: u8 = 0x5e;
const PERSISTENT_RESERVE_OUT: u8 = 0x5f;

pub(super) fn begin(session: &Arc<SessionHandle>, mut request: ScsiRequest) {
    let task = TaskId(request.task.0);
    let operation = request.cdb.first();
    let _span = tracing::trace_span!("command", task = task.0, lun = %request.lun, ?operation).entered();
    let seen = session.view.now();
    if session.faults.are_armed() && inject_fault(session, &request, &seen) {
        return;
    }
    if device::reports_luns(&request.cdb) {
        return begin_report_luns(session, &request, task);
    }
    let Some(unit) = seen.resolve(request.lun) else {
        return session.complete(task, absent::answer(request.lun, &request.cdb, &seen.inventory));
    };
    if seen.is_swapped(request.lun, unit) && !admit_to_swapped(session, unit, &request) {
        return session.complete(task, absent::answer(request.lun, &request.cdb, &seen.inventory));
    }
    let reads_record = matches!(operation, Some(&(PERSISTENT_RESERVE_IN | PERSISTENT_RESERVE_OUT)));
    if operation == Some(&INQUIRY) {
        // Refresh the write cache ID that INQUIRY reports. It can change at run time, for example after a
        // failed sync.
        let cache_id = unit.config.disk.cache_id();
        unit.lock().set_cache_id(cache_id);
    }
    let (lent, took) = (Cell::new(request.data.take()), Cell::new(None));
    let begin = |device: &mut LogicalUnit| {
        let mut data = lent.take();
        let (step, wanted) = first_step(device, command(session, &request, &seen.inventory), &mut data);

        lent.set(data);
        took.set(wanted);
        step
    };
    unit.step(task, begin, |step, waits| {
        settle_data(session, &request, took.get(), lent.take());
        match step {
            Step::Done(answer) if reads_record => unit.complete_confirmed(session.nexus, task, answer),
            step => take_step(session, unit, task, step, waits),
        }
    });
}

/// Starts a command in the device, and passes it the immediate `data` if it needs all of it. In that case,
/// also returns the length that it asked for.
pub(super) fn first_step(
    device: &mut LogicalUnit,
    command: Command<'_>,
    data: &mut Option<Vec<Bytes>>,
) -> (Step, Option<u64>) {
    let (task, cdb, expected) = (command.task, command.cdb, u64::from(command.expected_out));
    let step = device.begin(command);
    // Hold back the data of a reservation command: another task could complete that command before the
    // session has recorded the transfer length, and the response would have a wrong residual count.
    if let Step::DataOut(wanted) = step
        && let Some(all) = data.take_if(|_| wanted >= expected && !device::decides_access(cdb))
    {
        return (device.data_out(task, all), Some(wanted));
    }
    (step, None)
}

/// Marks the immediate data as consumed by [`first_step`], or returns it to the session.
pub(super) fn settle_data(
    session: &SessionHandle,
    request: &ScsiRequest,
    took: Option<u64>,
    left: Option<Vec<Bytes>>,
) {
    if let Some(wanted) = took {
        session.counters.received(request.expected_out as usize);
        session.lock().took_data(request.task, wanted);
    } else if let Some(data) = left {
        session.lock().keep_data(request.task, data);
    }
}

/// Handles a command to a LUN whose disk was replaced since the initiator last used it. Tracks the
/// initiator's rescan of the LUN, and returns whether the command may run.
fn admit_to_swapped(session: &SessionHandle, unit: &Unit, request: &ScsiRequest) -> bool {
    let needs_login = match session.view.admit(request.lun, unit, session.login.isid, &request.cdb) {
        Admission::Refused { needs_login } => needs_login,
        admitted => {
            if admitted == Admission::NewMedium {
                unit.lock().report_other_medium(session.nexus);
            }
            if admitted == Admission::Attached {
                session.scans.add();
            }
            return true;
        }
    };
    if let Some(left_out) = unit.failures.admit(Instant::now()) {
        let step = if needs_login {
            "log it out and in again"
        } else {
            "restart it, or make it send INQUIRY or READ CAPACITY first"
        };
        tracing::warn!(
            lun = %unit.health.label(), initiator = %session.initiator, left_out,
            "refusing I/O: the initiator knows another disk under this number; {step}"
        );
    }
    false
}

/// Applies the fault injection rules. Returns true if a rule answered or dropped the command.
fn inject_fault(session: &Arc<SessionHandle>, request: &ScsiRequest, seen: &ViewState) -> bool {
    let Some(unit) = seen.resolve(request.lun) else { return false };
    let task = TaskId(request.task.0);
    let target = session.target.as_ref().map(|port| &port.name);
    let incoming = IncomingCommand {
        task,
        initiator: &session.initiator.name,
        session: session.tsih,
        portal: session.link(request.cid).map(|link| link.peer.portal),
        target,
        unit,
        cdb: &request.cdb,
    };
    match session.faults.apply_rules(&incoming) {
        None => return false,
        Some(Injected::Answered(completion)) => {
            let sense = completion.sense.clone();
            let answer = sense.map(|sense| unit.lock().check_condition(sense));
            session.complete(task, answer.unwrap_or(completion));
        }
        Some(Injected::Dropped) => unit.lock().lose(session.nexus, task),
    }
    true
}

/// Runs REPORT LUNS, which clears REPORTED LUNS DATA HAS CHANGED on every LUN. The session's LUN view stays
/// locked, so a concurrent LUN change waits and then raises the unit attention again.
fn begin_report_luns(session: &Arc<SessionHandle>, request: &ScsiRequest, task: TaskId) {
    let seen = session.view.hold();
    seen.units.values().for_each(|unit| unit.lock().clear_inventory_change(session.nexus));
    let Some(unit) = seen.resolve(request.lun) else {
        let answer = absent::answer(request.lun, &request.cdb, &seen.inventory);
        drop(seen);
        return session.complete(task, answer);
    };
    let unit = unit.clone();
    let mut taken = None;
    let begin = |unit: &mut LogicalUnit| unit.begin(command(session, request, &seen.inventory));
    unit.step(task, begin, |step, waits| taken = Some((step, waits)));
    drop(seen);
    if let Some((step, waits)) = taken {
        take_step(session, &unit, task, step, waits);
    }
}

pub(super) fn command<'a>(session: &SessionHandle, request: &'a ScsiRequest, luns: &'a [Lun]) -> Command<'a> {
    if let [INQUIRY, 1, ClaimSupport::PAGE, ..] = request.cdb[..] {
        session.answers_pings.store(true, Ordering::Relaxed);
    }
    Command {
        nexus: session.nexus,
        task: TaskId(request.task.0),
        cdb: &request.cdb,
        attribute: request.attribute,
        expected_in: request.expected_in,
        expected_out: request.expected_out,
        knows_unit: request.knows_unit,
        now_ms: if device::needs_clock(&request.cdb) { now_ms() } else { 0 },
        luns,
    }
}

pub(super) fn data_out(session: &Arc<SessionHandle>, handle: TaskHandle, lun: Lun, data: Vec<Bytes>) {
    session.counters.received(data.iter().map(Bytes::len).sum());
    // If the LUN is gone, its removal has already completed the task.
    let seen = session.view.now();
    let task = TaskId(handle.0);
    let Some(unit) = seen.resolve_data(lun, task) else { return };
    unit.step(
        task,
        |unit| unit.data_out(task, data),
        |step, waits| match step {
            // Confirm that the reservation record is current before responding, because the result may depend
            // on it. An example is a PERSISTENT RESERVE OUT that changes nothing.
            Step::Done(answer) => unit.complete_confirmed(session.nexus, task, answer),
            step => take_step(session, unit, task, step, waits),
        },
    );
}

/// Performs the next action that the SCSI state machine requested for `task`.
pub(super) fn take_step(
    session: &Arc<SessionHandle>,
    unit: &Arc<Unit>,
    task: TaskId,
    step: Step,
    waits: Waits,
) {
    match step {
        Step::DataOut(wanted) => {
            let mut machine = session.lock();
            machine.set_owner(TaskHandle(task.0), unit.owner());
            machine.solicit(TaskHandle(task.0), wanted);
        }
        Step::Media(op) => start_request(session, unit, task, op),
        Step::Fence(fence) => reservations::start_fence(unit, task, *fence, waits),
        Step::Record(change) => reservations::record(unit, session.nexus, task, *change),
        Step::Erase(erase) => erase::start(session.nexus, unit, *erase, waits),
        Step::Copy(copy) => {
            let origin = copy::Origin {
                nexus: session.nexus,
                initiator: session.initiator.clone(),
                units: session.view.now().units.values().cloned().collect(),
                copies: session.copies.clone(),
            };
            copy::start(origin, unit, task, *copy);
        }
        Step::Waiting => {}
        Step::Done(completion) if completion.status == Status::ReservationConflict => {
            advice::report_conflict(session, unit);
            unit.complete_confirmed(session.nexus, task, completion);
        }
        Step::Done(completion) => session.complete(task, completion),
        Step::Aborted => unit.notify_io_ended(task),
    }
}

fn start_request(session: &Arc<SessionHandle>, unit: &Arc<Unit>, task: TaskId, mut op: MediaOp) {
    let since = Instant::now();
    let (hold, corrupt) =
        if session.faults.are_armed() { session.faults.before_io(task, &mut op) } else { (None, None) };
    let (own, unit) = (session.clone(), unit.clone());
    session.executor.start(async move {
        let session = own;
        if let Some(hold) = hold {
            // An injected delay counts as I/O in flight, so a fence waits for it.
            Box::pin(hold.over()).await;
        }
        if session.scans.are_unsaved() {
            Box::pin(session.scans.save()).await;
        }
        let result = request::run(&unit, Some(task), op, since, Some(&session.account)).await;
        let mut result = result.map_err(|error| report_failure(&session, &unit, &error));
        if let (Some(corrupt), Ok(reply)) = (corrupt, &mut result) {
            corrupt.apply(reply);
        }
        unit.step(
            task,
            |device| device.media_done(task, result),
            |step, waits| {
                unit.notify_io_ended(task);
                take_step(&session, &unit, task, step, waits);
            },
        );
    });
}

/// Logs a failed request, and returns the failure for the device.
#[cold]
pub(super) fn report_failure(session: &SessionHandle, unit: &Unit, error: &RequestError) -> MediaFailure {
    if !matches!(error.failure(), MediaFailure::NotServed(_))
        && let Some(left_out) = unit.failures.admit(Instant::now())
    {
        let (lun, initiator) = (unit.health.label(), &session.initiator);
        tracing::error!(%error, %lun, %initiator, left_out, "an operation on the medium failed");
    }
    error.failure()
}

impl Transport for Sessions {
    fn complete(&self, nexus: NexusId, task: TaskId, completion: Completion) {
        if let Some(session) = self.of_nexus(nexus) {
            session.complete(task, completion);
        }
    }

    fn drop_task(&self, task: &AbortedTask) {
        if let Some(session) = self.of_nexus(task.nexus) {
            session.drop_task(task);
        }
    }

    fn aborted_by(&self, nexus: NexusId, task: TaskId) {
        if let Some(session) = self.of_nexus(nexus) {
            session.lock().aborted_by(TaskHandle(task.0));
        }
    }

    fn resume(&self, unit: &Arc<Unit>, Resumed { nexus, task, step }: Resumed, waits: Waits) {
        match (self.of_nexus(nexus), step) {
            (Some(session), step) => {
                take_step(&session, unit, task, step, waits);
                // A write may have queued an R2T, so wake its connection.
                session.wake();
            }
            (None, Step::Erase(erase)) => erase::start(nexus, unit, *erase, waits),
            (None, step @ (Step::Fence(_) | Step::Record(_))) => {
                reservations::resume(unit, Resumed { nexus, task, step }, waits);
            }
            // The task was aborted when its session ended, so report its I/O or copy as finished without
            // running it.
            (None, Step::Media(_)) => {
                let end = |device: &mut LogicalUnit| device.media_done(task, Ok(MediaReply::GivenUp));
                unit.step(task, end, |_, _| unit.notify_io_ended(task));
            }
            (None, Step::Copy(_)) => {
                let end = |device: &mut LogicalUnit| {
                    device.copy_done(task, CopyTotals::default(), Err(Completion::good()))
                };
                unit.step(task, end, |_, _| unit.notify_io_ended(task));
            }
            (None, _) => unit.notify_io_ended(task),
        }
    }
}
