//! Passes consecutive short reads and writes of one LUN to their logical unit together.
//!
//! Each command takes the same steps in the device as in `commands`, but all of them share each lock and one
//! task of the executor.

use std::sync::Arc;
use std::time::Instant;

use lunkeep_common::scsi::Status;
use lunkeep_common::scsi::opcode_table::{OpcodeSet, Operation};

use super::commands::{self, command, first_step, report_failure, settle_data, take_step};
use super::session::SessionHandle;
use crate::backend::cached::BATCHED_LEN_MAX;
use crate::device::{LogicalUnit, MediaOp, MediaReply, Step, TaskId};
use crate::limits::BATCH_COMMANDS_MAX;
use crate::lun::batch;
use crate::lun::error::RequestError;
use crate::lun::unit::Unit;
use crate::session::{ScsiRequest, Session};

/// Commands whose steps never come with `Waits`.
const READS_AND_WRITES: OpcodeSet = OpcodeSet::of(&[
    Operation::Read6,
    Operation::Read10,
    Operation::Read12,
    Operation::Read16,
    Operation::Write6,
    Operation::Write10,
    Operation::Write12,
    Operation::Write16,
]);

/// Whether this is a short READ, or a short WRITE that has all its data.
fn is_short(request: &ScsiRequest) -> bool {
    request.cdb.first().is_some_and(|opcode| READS_AND_WRITES.contains(*opcode))
        && request.expected_in.max(request.expected_out) as usize <= BATCHED_LEN_MAX
        && (request.expected_out == 0 || request.data.is_some())
}

/// Takes the next commands from the session, as far as they can be in a batch with `first`.
pub(super) fn followers(machine: &mut Session, first: &ScsiRequest) -> Vec<ScsiRequest> {
    if !machine.has_events() || !is_short(first) {
        return Vec::new();
    }
    let next = || machine.poll_command(|next| next.lun == first.lun && is_short(next));
    let mut followers = Vec::with_capacity(BATCH_COMMANDS_MAX - 1);
    followers.extend(std::iter::from_fn(next).take(BATCH_COMMANDS_MAX - 1));
    followers
}

/// Begins the commands as a batch, up to the first that does not go straight to the medium. The others begin
/// one by one.
pub(super) fn begin(session: &Arc<SessionHandle>, first: ScsiRequest, followers: Vec<ScsiRequest>) {
    let (seen, lun, count) = (session.view.now(), first.lun, followers.len() + 1);
    let mut requests = std::iter::once(first).chain(followers);
    let unit = seen.resolve(lun).filter(|unit| !session.faults.are_armed() && !seen.is_swapped(lun, unit));
    if let Some(unit) = unit {
        let begin = |device: &mut LogicalUnit| {
            let (mut ops, mut written) = (Vec::with_capacity(count), Vec::new());

            for mut request in requests.by_ref() {
                let (task, operation) = (TaskId(request.task.0), request.cdb.first());
                let _span = tracing::trace_span!("command", task = task.0, %lun, ?operation).entered();
                let mut data = request.data.take();
                match first_step(device, command(session, &request, &seen.inventory), &mut data) {
                    (Step::Media(op), took) if data.is_none() => {
                        ops.push((task, op));
                        written.extend(took.map(|wanted| (request.task, wanted, request.expected_out)));
                    }
                    (step, took) => return (ops, written, Some((request, step, took, data))),
                }
            }
            (ops, written, None)
        };
        unit.with(begin, |(ops, written, last)| {
            if !written.is_empty() {
                session.counters.received(written.iter().map(|&(.., len)| len as usize).sum());
                let mut machine = session.lock();
                written.into_iter().for_each(|(task, wanted, _)| machine.took_data(task, wanted));
            }
            if !ops.is_empty() {
                start(session.clone(), unit.clone(), ops);
            }
            if let Some((request, step, took, data)) = last {
                settle_data(session, &request, took, data);
                take_step(session, unit, TaskId(request.task.0), step, None);
            }
        });
    }
    for mut request in requests {
        session.lock().recheck(&mut request);
        commands::begin(session, request);
    }
}

fn start(session: Arc<SessionHandle>, unit: Arc<Unit>, ops: Vec<(TaskId, MediaOp)>) {
    let since = Instant::now();
    session.clone().executor.start(async move {
        if session.scans.are_unsaved() {
            Box::pin(session.scans.save()).await;
        }
        batch::run(&unit, ops, since, &session.account, &|results| end(&session, &unit, results)).await;
    });
}

/// Passes the results of requests to the device, and takes the next step of their tasks.
fn end(
    session: &Arc<SessionHandle>,
    unit: &Arc<Unit>,
    results: Vec<(TaskId, Result<MediaReply, RequestError>)>,
) {
    let reported = |(task, result): (TaskId, Result<_, _>)| {
        (task, result.map_err(|error| report_failure(session, unit, &error)))
    };
    let results: Vec<_> = results.into_iter().map(reported).collect();
    let media_done = |device: &mut LogicalUnit| {
        let (mut good, mut others) = (Vec::with_capacity(results.len()), Vec::new());
        for (task, result) in results {
            match device.media_done(task, result) {
                Step::Done(completion) if completion.status == Status::Good => good.push((task, completion)),
                step => others.push((task, step)),
            }
        }
        (good, others)
    };
    unit.with(media_done, |(good, others)| {
        good.iter().for_each(|(task, _)| unit.notify_io_ended(*task));
        session.complete_all(good);
        for (task, step) in others {
            unit.notify_io_ended(task);
            take_step(session, unit, task, step, None);
        }
    });
}
