//! How an operation of a session gets to the medium: in place, with the short writes of the logical unit, or on a thread of its own.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::OwnedSemaphorePermit;

use super::buffers;
use super::counters::Operation;
use super::health::Io;
use super::in_place;
use super::lending::{LENT_MIN, Reading};
use super::media::{self, MediaError};
use super::read_room::Space;
use super::session_task::SessionHandle;
use super::short_writes::{self, Job};
use super::threads::Thread;
use super::unit::Unit;
use crate::device::{LogicalUnit, MediaOp, MediaReply, Step, TaskId};
use crate::session::TaskResult;

/// Reads up to this length are tried in place before a thread is asked: a page-cache hit costs less than the switch.
const INLINE_READ_MAX: u32 = 256 << 10;

impl SessionHandle {
    /// Runs an operation: in place when the page cache has the answer, otherwise on a thread that may block, as soon as the
    /// session has buffer space for it.
    pub(super) fn start_media(self: &Arc<Self>, unit: &Arc<Unit>, task: TaskId, op: MediaOp) {
        let since = Instant::now();
        if self.faults.are_armed()
            && let Some(hold) = self.faults.hold(task)
        {
            // For the device it is on the medium: whoever must wait for it does.
            let (session, unit) = (self.clone(), unit.clone());
            in_place::woke();
            tokio::spawn(async move {
                hold.over().await;
                session.begin_media(&unit, task, op, since);
            });
            return;
        }
        self.begin_media(unit, task, op, since);
    }

    fn begin_media(self: &Arc<Self>, unit: &Arc<Unit>, task: TaskId, op: MediaOp, since: Instant) {
        let op = match Job::new(self, task, op, since) {
            Ok(job) => return short_writes::queue(unit, job),
            Err(op) => op,
        };
        let what = Operation::of(&op);
        let bytes = taken(&op);
        let mut permit = self.room.try_take(bytes);
        if let (Some(_), &MediaOp::Read { offset, len }) = (&permit, &op)
            && (LENT_MIN..).contains(&len)
            && self.lending.lends()
            && unit.health.allows(Io::Read)
            && let Some(loan) = unit.disk.lend(offset, len as usize)
        {
            // Nothing was waited for.
            unit.counters.ended(what, true, Duration::ZERO);
            let reading = Reading::new(loan, unit.clone(), task, self.lending.clone(), permit);
            self.answer(task, TaskResult::lent(Arc::new(reading), len));
            // The connection may have ended meanwhile.
            return self.end_readings();
        }
        if let (Some(_), &MediaOp::Read { offset, len }) = (&permit, &op)
            && len <= INLINE_READ_MAX
            && let Some(data) = media::read_cached(unit, offset, len, &mut permit)
        {
            unit.counters.ended(what, true, since.elapsed());
            return self.finish_media(unit, task, Ok(MediaReply::Data(data)));
        }
        let (session, unit) = (self.clone(), unit.clone());
        match (permit, unit.threads.try_take_for(&op)) {
            (Some(memory), Some(thread)) => {
                session.run_media(unit, task, (op, since), Space { memory, turn: None }, thread)
            }
            (memory, _) => {
                in_place::woke();
                tokio::spawn(async move {
                    let space = match memory {
                        Some(memory) => Some(Space { memory, turn: None }),
                        None => session.await_space(&unit, task, bytes).await,
                    };
                    let thread = unit.threads.take_for(&op).await;
                    if let Some(space) = space {
                        session.run_media(unit, task, (op, since), space, thread);
                    }
                });
            }
        }
    }

    /// Buffer space, as soon as the initiator has taken enough of what was read before.
    async fn await_space(&self, unit: &Arc<Unit>, task: TaskId, bytes: u32) -> Option<Space> {
        unit.with(&self.shared, |unit| unit.awaits_initiator(task, true), |()| ());
        let space = self.room.take(unit, bytes).await;
        unit.lock().awaits_initiator(task, false);
        space
    }

    fn run_media(
        self: Arc<Self>,
        unit: Arc<Unit>,
        task: TaskId,
        (op, since): (MediaOp, Instant),
        Space { memory, turn }: Space,
        thread: Thread,
    ) {
        tokio::task::spawn_blocking(move || {
            let (result, _) = carry_out(&unit, task, op, since, Some(memory));
            drop((thread, turn));
            self.finish_media(&unit, task, result);
        });
    }

    fn finish_media(
        self: &Arc<Self>,
        unit: &Arc<Unit>,
        task: TaskId,
        result: Result<MediaReply, MediaError>,
    ) {
        self.end_media(unit, task, result);
        self.wake();
    }

    /// Tells the device which reads are over whose data was sent from where it lies.
    pub(super) fn end_readings(self: &Arc<Self>) {
        if !self.lending.is_active() {
            return;
        }
        // Those that left together mostly are of one unit.
        for reads in self.lending.take_over().chunk_by(|(one, _), (other, _)| Arc::ptr_eq(one, other)) {
            let (unit, tasks) = (&reads[0].0, reads.iter().map(|(_, task)| *task));
            let sent = |device: &mut LogicalUnit| {
                // The answer has left with the data.
                tasks.clone().for_each(|task| drop(device.media_done(task, Ok(MediaReply::Sent))));
            };
            unit.with(&self.shared, sent, |()| tasks.clone().for_each(|task| unit.left_medium(task)));
        }
    }

    /// As [`Self::finish_media`], but the session's connections are not woken if the command has its answer: the caller must do so.
    pub(super) fn end_media(
        self: &Arc<Self>,
        unit: &Arc<Unit>,
        task: TaskId,
        result: Result<MediaReply, MediaError>,
    ) {
        let result = result.map_err(|error| {
            if let Some(left_out) = unit.failures.admit(Instant::now()) {
                let lun = unit.health.label();
                tracing::error!(%error, %lun, initiator = %self.initiator, left_out, "an operation on the medium failed");
            }
            error.failure()
        });
        unit.step(
            &self.shared,
            task,
            |unit| unit.media_done(task, result),
            |step, waits| {
                unit.left_medium(task);
                match step {
                    Step::Done(completion) => self.note_completion(task, completion),
                    step => self.take_step(unit, task, step, waits),
                }
            },
        );
    }
}

/// Bytes of the session's memory that an operation needs to run.
fn taken(op: &MediaOp) -> u32 {
    match op {
        MediaOp::Read { len, .. } => buffers::taken(*len),
        // What changes the medium waits for no space: its data is counted by the session, and a fence waits for it, which an
        // initiator that takes none of its reads must not hold up.
        _ => 0,
    }
}

/// Runs an operation of a command, with the command's span around what it logs. Says also when it ended.
pub(super) fn carry_out(
    unit: &Arc<Unit>,
    task: TaskId,
    op: MediaOp,
    since: Instant,
    space: Option<OwnedSemaphorePermit>,
) -> (Result<MediaReply, MediaError>, Instant) {
    let _span = tracing::trace_span!("command", task = task.0).entered();
    let changes = op.changes_medium();
    let ended = media::run(unit, Some(task), op, since, space);
    if changes {
        unit.settle();
    }
    ended
}
