//! Runs the short reads and writes that arrived together with one admission and one call of the backend.
//!
//! Nothing in a batch waits. The first request that would wait in admission, and all after it, run as
//! ordinary requests, which keeps overlapping ones in order. So does a request that the backend skips.

use std::cell::LazyCell;
use std::sync::Arc;
use std::time::Instant;

use futures_util::StreamExt as _;
use futures_util::future::join;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Mutex;

use super::admission::{self, AdmittedBatch, BatchSlot};
use super::error::RequestError;
use super::health::{InFlight, Io};
use super::range_lock::RangeGuard;
use super::unit::Unit;
use super::{claims, observed, operations, request};
use crate::backend::BackendError;
use crate::backend::cached::{CachedIo, Outcome, Outcomes, Transfer};
use crate::budget::{Account, Lease};
use crate::device::{MediaOp, MediaReply, TaskId};
use crate::telemetry::counters::Operation;

type Reply = Result<MediaReply, RequestError>;

/// Takes the results of requests that have ended.
pub(crate) type Ended<'a> = &'a (dyn Fn(Vec<(TaskId, Reply)>) + Sync);

/// Like [`request::run`], for the requests of several tasks in order of arrival.
pub(crate) async fn run(
    unit: &Arc<Unit>,
    mut requests: Vec<(TaskId, MediaOp)>,
    since: Instant,
    account: &Arc<Account>,
    ended: Ended<'_>,
) {
    let batch = Batch::admit(unit, &requests, account);
    let others = requests.split_off(batch.as_ref().map_or(0, |batch| batch.admitted.ranges.len()));
    let together = async {
        if let Some(batch) = batch {
            batch.run(requests, since, ended).await;
        }
    };
    let alone = |(task, op)| async move {
        ended(vec![(task, request::run(unit, Some(task), op, since, Some(account)).await)]);
    };
    join(together, all(others, alone)).await;
}

/// Starts `run` for each item in order, and waits for all of them.
async fn all<T, F: Future<Output = ()>>(items: Vec<T>, run: impl FnMut(T) -> F) {
    if !items.is_empty() {
        let mut running: FuturesUnordered<F> = items.into_iter().map(run).collect();
        while running.next().await.is_some() {}
    }
}

/// Requests that may be submitted.
struct Batch<'a> {
    unit: &'a Arc<Unit>,
    backend: CachedIo,
    admitted: AdmittedBatch<'a>,
    reading: Option<InFlight>,
    writing: Option<InFlight>,
}

/// A request that was admitted with a batch, and has not ended with it.
struct Unfinished<'a> {
    task: TaskId,
    counted: (Operation, u64),
    outcome: Outcome,
    memory: Option<Lease>,
    range: RangeGuard<'a>,
    /// Set while the batch's call is still transferring its data.
    in_flight: Option<InFlight>,
}

const fn io_of((operation, _): (Operation, u64)) -> Option<Io> {
    Some(if matches!(operation, Operation::Read) { Io::Read } else { Io::Write })
}

impl<'a> Batch<'a> {
    /// Admits as many of the first requests as possible.
    fn admit(unit: &'a Arc<Unit>, requests: &[(TaskId, MediaOp)], account: &Arc<Account>) -> Option<Self> {
        let backend = unit.backend.cached_io()?;
        // A write that must wait for the record of its initiator runs alone.
        let is_recorded = LazyCell::new(|| !unit.lock().attachments().has_unrecorded_writer());
        let is_short = |op: &MediaOp| match op {
            MediaOp::Read { len, .. } => {
                backend.takes_read(*len as usize) && claims::area_for(unit, op).is_none()
            }
            MediaOp::Write { data, force_unit_access: false, .. } => {
                backend.takes_write(data.iter().map(|part| part.len()).sum()) && *is_recorded
            }
            _ => false,
        };
        let short = &requests[..requests.iter().take_while(|(_, op)| is_short(op)).count()];
        short.first()?;
        let admitted = admission::try_admit_batch(unit, short, account)?;
        let enter = |io| {
            let mut taken = short.iter().take(admitted.ranges.len());
            let is_used = taken.any(|(_, op)| op.changes_medium() == (io == Io::Write));
            if is_used { observed::enter(unit, Some(io)).ok() } else { Some(None) }
        };
        let (reading, writing) = (enter(Io::Read)?, enter(Io::Write)?);
        Some(Self { unit, backend, admitted, reading, writing })
    }

    async fn run(self, requests: Vec<(TaskId, MediaOp)>, since: Instant, ended: Ended<'_>) {
        let Self { unit, backend, admitted, mut reading, mut writing } = self;
        let AdmittedBatch { mut memory, slot, ranges } = admitted;
        let tasks: Vec<_> = requests.iter().map(|(task, op)| (*task, Operation::of(op))).collect();
        let transfers = requests.into_iter().filter_map(|(_, op)| match op {
            MediaOp::Read { offset, len } => Some(Transfer::Read { offset, len }),
            MediaOp::Write { offset, data, .. } => Some(Transfer::Write { offset, data }),
            _ => None,
        });
        let Outcomes { each, data } = backend.submit(transfers).await;

        let took = since.elapsed();
        let (mut finished, mut unfinished) = (Vec::with_capacity(tasks.len()), Vec::new());
        let mut released = Vec::with_capacity(tasks.len());
        for (((task, counted), outcome), range) in tasks.into_iter().zip(each).zip(ranges) {
            let is_read = io_of(counted) == Some(Io::Read);
            let in_flight = match outcome {
                Outcome::Read { .. } | Outcome::Written(_) => {
                    finished.push((task, counted, outcome));
                    released.push(range);
                    continue;
                }
                Outcome::Skipped(_) => None,
                Outcome::Running(_) if is_read => reading.take(),
                Outcome::Running(_) => writing.take(),
            };
            let memory = memory.as_mut().filter(|_| is_read).map(|memory| memory.split_off(counted.1));
            unfinished.push(Unfinished { task, counted, outcome, memory, range, in_flight });
        }
        let mut data = data.freeze(memory);
        let results = finished.into_iter().map(|(task, counted, outcome)| {
            let result = match outcome {
                Outcome::Read { len, .. } => Ok(MediaReply::Data(data.split_to(len as usize))),
                Outcome::Written(result) => result.map(|()| MediaReply::Done).map_err(BackendError::from),
                Outcome::Skipped(_) | Outcome::Running(_) => Err(BackendError::Abandoned),
            };
            (task, request::conclude(unit, io_of(counted), counted, took, observe(unit, counted, result)))
        });
        let results = results.collect();
        unit.ranges.release(released);
        drop((data, reading, writing));
        if unfinished.is_empty() {
            drop(slot);
            return ended(results);
        }
        ended(results);

        // A transfer that is still running is using the slot, so it must get it first.
        unfinished.sort_by_key(|request| request.in_flight.is_none());
        let slots = std::iter::repeat_n(Arc::new(Mutex::new(slot)), unfinished.len());
        let finish = |(request, slot): (Unfinished<'a>, BatchSlot<'a>)| async move {
            let (task, counted) = (request.task, request.counted);
            let result = request.finish(unit, slot).await;
            ended(vec![(task, request::conclude(unit, io_of(counted), counted, since.elapsed(), result))]);
        };
        all(unfinished.into_iter().zip(slots).collect(), finish).await;
    }
}

fn observe(unit: &Unit, counted: (Operation, u64), result: Result<MediaReply, BackendError>) -> Reply {
    let result = result.map_err(|error| admission::map_ownership_loss(unit, error.into()));
    observed::observe(unit, io_of(counted), result, |_| true)
}

impl<'a> Unfinished<'a> {
    async fn finish(self, unit: &'a Unit, slot: BatchSlot<'a>) -> Reply {
        let Self { task, counted, mut outcome, memory, range, in_flight } = self;
        if let Outcome::Running(running) = outcome {
            let _held = (slot.lock().await, in_flight);
            outcome = match running.await {
                Ok(outcome) => outcome,
                Err(error) => return observe(unit, counted, Err(error)),
            };
        }
        let op = match outcome {
            Outcome::Skipped(Transfer::Read { offset, len }) => MediaOp::Read { offset, len },
            Outcome::Skipped(Transfer::Write { offset, data }) => {
                MediaOp::Write { offset, data, force_unit_access: false }
            }
            Outcome::Written(result) => {
                return observe(unit, counted, result.map(|()| MediaReply::Done).map_err(BackendError::from));
            }
            Outcome::Read { .. } | Outcome::Running(_) => {
                return observe(unit, counted, Err(BackendError::Abandoned));
            }
        };
        let admitted = admission::readmit(unit, task, memory, range, slot).await?;
        let perform = || operations::perform(unit, Some(task), op, admitted);
        observed::monitored(unit, io_of(counted), perform, |_| true).await
    }
}
