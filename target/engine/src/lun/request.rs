//! The life of a request: admission, the backend, and the accounting of the result.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use super::error::RequestError;
use super::health::Io;
use super::observed::monitored;
use super::unit::Unit;
use super::{admission, attachments, claims, eject, operations};
use crate::budget::Account;
use crate::device::{MediaOp, MediaReply, TaskId};
use crate::tasks;
use crate::telemetry::counters::Operation;

/// Delay before a background flush of writes that a process kill would lose.
const BACKGROUND_FLUSH_DELAY: Duration = Duration::from_secs(1);

/// Runs one media operation of `task`. Latency is measured from `since`, and read buffers are charged to
/// `account`.
///
/// The caller must poll the future to completion, because it holds the range lock while the backend performs
/// the I/O.
pub(crate) async fn run(
    unit: &Arc<Unit>,
    task: Option<TaskId>,
    op: MediaOp,
    since: Instant,
    account: Option<&Arc<Account>>,
) -> Result<MediaReply, RequestError> {
    if let (MediaOp::Flush, Some(task)) = (&op, task)
        && let Some(work) = eject_or_load(unit, task, since)
    {
        return work.await.map(|()| MediaReply::Done);
    }
    let counted = Operation::of(&op);
    let area = claims::area_for(unit, &op);
    let io = match &op {
        // Do not count claim metadata I/O or parameter saves as image I/O, since they go to the state
        // directory.
        _ if area.is_some() => None,
        MediaOp::Save(_) => None,
        MediaOp::Flush => Some(Io::Flush),
        op if op.changes_medium() => Some(Io::Write),
        _ => Some(Io::Read),
    };
    let result = match (admission::admit(unit, task, &op, account).await, area) {
        (Ok(mut admitted), Some(area)) => {
            let memory = admitted.memory.take();
            let writes = matches!(op, MediaOp::CompareAndWrite { .. });
            let result =
                monitored(unit, io, || Box::pin(claims::perform(unit, area, op, memory)), |_| false).await;
            if writes && matches!(result, Ok(MediaReply::Done) | Err(RequestError::Metadata(_))) {
                unit.health.observe_state(Io::Claim, result.is_ok());
            }
            result
        }
        (Ok(admitted), None) => {
            // A COMPARE AND WRITE that miscompared wrote nothing, so it does not show that writes work.
            let proves_health = |reply: &MediaReply| !matches!(reply, MediaReply::Miscompare { .. });
            let is_cached_write = op.is_cached_write();
            let result =
                monitored(unit, io, || operations::perform(unit, task, op, admitted), proves_health).await;
            match result {
                Ok(MediaReply::Done)
                    if io == Some(Io::Write) && unit.lock().attachments().has_unrecorded_writer() =>
                {
                    Box::pin(attachments::record_writer(unit, is_cached_write)).await.and(result)
                }
                Err(RequestError::Disk(_)) if io != Some(Io::Read) => {
                    Box::pin(attachments::save_in_time(unit)).await;
                    result
                }
                result => result,
            }
        }
        (Err(error), _) => Err(error),
    };
    conclude(unit, io, counted, since.elapsed(), result)
}

/// Accounts for a request that has ended, and returns its result for the SCSI state machine.
pub(super) fn conclude(
    unit: &Arc<Unit>,
    io: Option<Io>,
    counted: (Operation, u64),
    took: Duration,
    result: Result<MediaReply, RequestError>,
) -> Result<MediaReply, RequestError> {
    if io == Some(Io::Write) {
        schedule_background_flush(unit);
    }
    if matches!(result, Err(RequestError::Cancelled)) {
        return Ok(MediaReply::GivenUp);
    }
    // Skip the I/O counters if this gateway no longer owns the LUN, because the initiator retries the request
    // on the new owner.
    if !matches!(result, Err(RequestError::NotServed(_))) {
        unit.counters.ended(counted, result.is_ok(), took);
    }
    result
}

/// The work that takes the place of the flush, if `task` ejects or loads the medium.
fn eject_or_load(
    unit: &Arc<Unit>,
    task: TaskId,
    since: Instant,
) -> Option<BoxFuture<'_, Result<(), RequestError>>> {
    let device = unit.lock();
    if device.is_eject(task) {
        let flush = run(unit, None, MediaOp::Flush, since, None).map(|flushed| flushed.map(drop));
        return Some(eject::run(unit, flush).boxed());
    }
    device.is_load(task).then(|| eject::prepare_load(unit).boxed())
}

/// Flushes without a command.
async fn flush_for_hosts(unit: &Arc<Unit>) -> Result<(), RequestError> {
    let number = unit.lock().begin_flush();
    if run(unit, None, MediaOp::Flush, Instant::now(), None).await? == MediaReply::Done {
        unit.lock().attachments_mut().end_flush(number);
    }
    Ok(())
}

/// Schedules a flush if the backend holds completed writes only in this process's memory. Killing the process
/// would lose those writes silently, since the initiator's flush after reconnecting would succeed.
fn schedule_background_flush(unit: &Arc<Unit>) {
    if unit.flush_scheduled.load(Ordering::Relaxed) || unit.flush_scheduled.swap(true, Ordering::AcqRel) {
        return;
    }
    // Use a weak reference, so that a LUN removed meanwhile releases its image at once.
    let unit = Arc::downgrade(unit);
    tasks::spawn(async move {
        tokio::time::sleep(BACKGROUND_FLUSH_DELAY).await;
        let Some(unit) = unit.upgrade() else { return };
        let is_volatile = || async { unit.backend.is_volatile().await.unwrap_or(false) };
        let flushed = if is_volatile().await { flush_for_hosts(&unit).await } else { Ok(()) };
        unit.flush_scheduled.store(false, Ordering::Release);
        match flushed {
            // Flush again, since more writes completed during this flush.
            Ok(()) if is_volatile().await => schedule_background_flush(&unit),
            Ok(()) => {}
            // Only log the error. The initiator sees the failure on its own next flush.
            Err(error) => {
                if let Some(left_out) = unit.failures.admit(Instant::now()) {
                    tracing::error!(%error, lun = %unit.health.label(), left_out, "background flush failed");
                }
            }
        }
    });
}
