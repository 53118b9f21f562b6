//! Copy-before-write for one LUN.
//!
//! These reads take no range lock, because the write that needs them holds it. Instead, every write waits for the
//! reads of its blocks here, even after the capture has failed. No write of those blocks can be in flight when a
//! read begins: it would have preserved them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use lunkeep_common::compare::is_zero;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

use super::failure::{CaptureError, Failure};
use super::scratch::Scratch;
use crate::backend::block_set::BlockSet;
use crate::backend::{Backend, Buffer, Request};
use crate::image::BlockStatus;
use crate::lun::health::{Health, Io};
use crate::tasks;

/// Writes are rounded outwards to this many bytes, so that their neighbours need no copy.
const CLUSTER: u64 = 16 << 10;
/// No read crosses a multiple of this many bytes.
const CHUNK: u64 = 1 << 20;
/// A range of up to this many bytes is read without asking whether it is a hole.
pub(super) const SHORT: u64 = 64 << 10;
/// The most preserved ranges of one backup, at about 70 bytes of memory each.
const PARTS_MAX: usize = 1 << 21;
/// A write that has waited this long ends the backup. Initiators time out after 30 seconds.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The captures of one LUN.
#[derive(Debug, Default)]
pub(crate) struct Captures {
    all: Mutex<Vec<Weak<Medium>>>,
    /// Whether `all` has an entry. It is set while writes are held, so the range lock publishes it.
    any: AtomicBool,
}

impl Captures {
    pub(super) fn add(&self, medium: &Arc<Medium>) {
        let mut all = self.all.lock();
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(medium));
        self.any.store(true, Ordering::Relaxed);
    }

    fn live(&self) -> SmallVec<Arc<Medium>, 2> {
        let all = self.all.lock();
        let live: SmallVec<_, _> = all.iter().filter_map(Weak::upgrade).collect();
        self.any.store(!live.is_empty(), Ordering::Relaxed);
        live
    }

    /// Whether a write of `range` must call [`Self::preserve`].
    #[inline]
    pub(crate) fn delays(&self, range: &Range<u64>) -> bool {
        self.any.load(Ordering::Relaxed) && self.live().iter().any(|it| it.delays(range))
    }

    /// Waits until `ranges` may be changed. Cancel safe.
    pub(crate) async fn preserve(&self, ranges: &[Range<u64>]) {
        let deadline = tokio::time::Instant::now() + WAIT_MAX;
        for medium in self.live() {
            if tokio::time::timeout_at(deadline, medium.preserve(ranges)).await.is_err() {
                medium.scratch.failure.set(CaptureError::Slow(medium.name.clone(), WAIT_MAX));
                medium.preserve(ranges).await;
            }
        }
    }

    /// Takes the LUN out of the backups that have not yet read all of it. `what` says what has happened to it.
    pub(crate) fn end(&self, what: &'static str) {
        for medium in self.live() {
            medium.failure.set(CaptureError::Changed { lun: medium.name.clone(), what });
        }
    }
}

/// One capture of one disk.
#[derive(Debug)]
pub(super) struct Medium {
    pub(super) name: String,
    pub(super) size: u64,
    backend: Weak<dyn Backend>,
    health: Arc<Health>,
    pub(super) scratch: Arc<Scratch>,
    pub(super) failure: Failure,
    pub(super) state: Mutex<State>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// The backup has what it needs below this offset, or is reading it.
    pub(super) cursor: u64,
    /// `None` for the whole disk.
    pub(super) wanted: Option<BlockSet>,
    /// Disjoint ranges, by their start.
    pub(super) parts: BTreeMap<u64, Part>,
}

#[derive(Debug)]
pub(super) struct Part {
    pub(super) end: u64,
    pub(super) content: Content,
}

#[derive(Debug)]
pub(super) enum Content {
    /// The token is cancelled when the read has ended.
    Reading(CancellationToken),
    Zeros,
    /// At this offset in the scratch file.
    Scratch(u64),
}

/// The first thing that keeps a range from being written.
enum Obstacle {
    Needed(Range<u64>),
    Reading(u64, CancellationToken),
}

impl State {
    /// The first bytes that the backup needs of a range without parts.
    pub(super) fn needed(&self, gap: Range<u64>) -> Option<Range<u64>> {
        let gap = Some(gap.start.max(self.cursor)..gap.end).filter(|gap| !gap.is_empty())?;
        self.wanted.as_ref().map_or(Some(gap.clone()), |wanted| wanted.first_run(gap))
    }

    /// Keeps writes from `range` until the returned token is cancelled.
    pub(super) fn begin_read(&mut self, range: &Range<u64>) -> CancellationToken {
        let done = CancellationToken::new();
        self.parts.insert(range.start, Part { end: range.end, content: Content::Reading(done.clone()) });
        done
    }
}

/// The beginning of `range` that one read takes.
pub(super) fn chunk(range: Range<u64>) -> Range<u64> {
    range.start..range.end.min((range.start / CHUNK + 1) * CHUNK)
}

impl Medium {
    pub(super) fn new(
        name: String,
        backend: &Arc<dyn Backend>,
        health: Arc<Health>,
        scratch: Arc<Scratch>,
    ) -> Arc<Self> {
        let (size, backend) = (backend.geometry().size, Arc::downgrade(backend));
        let failure = scratch.failure.of_part();
        Arc::new(Self { name, size, backend, health, scratch, failure, state: Mutex::default() })
    }

    /// The clusters of `range` that existed at the instant.
    fn clusters(&self, range: &Range<u64>) -> Range<u64> {
        range.start / CLUSTER * CLUSTER..range.end.min(self.size).next_multiple_of(CLUSTER).min(self.size)
    }

    fn delays(&self, range: &Range<u64>) -> bool {
        self.obstacle(&self.state.lock(), self.clusters(range)).is_some()
    }

    fn obstacle(&self, state: &State, Range { start: mut at, end }: Range<u64>) -> Option<Obstacle> {
        let is_live = self.failure.check().is_ok();
        let needed = |gap| state.needed(gap).filter(|_| is_live).map(Obstacle::Needed);
        let before = state.parts.range(..at).next_back().filter(|(_, part)| part.end > at && at < end);
        for (&start, part) in before.into_iter().chain(state.parts.range(at..end.max(at))) {
            if let Some(needed) = needed(at..start) {
                return Some(needed);
            }
            if let Content::Reading(done) = &part.content {
                return Some(Obstacle::Reading(start.max(at), done.clone()));
            }
            at = part.end;
        }
        needed(at..end)
    }

    async fn preserve(self: &Arc<Self>, ranges: &[Range<u64>]) {
        for mut rest in ranges.iter().map(|range| self.clusters(range)) {
            loop {
                let obstacle = self.obstacle(&self.state.lock(), rest.clone());
                match obstacle {
                    None => break,
                    Some(Obstacle::Reading(start, done)) => {
                        rest.start = start;
                        done.cancelled().await;
                    }
                    Some(Obstacle::Needed(run)) => {
                        rest.start = run.start;
                        self.start_copy(run).await;
                    }
                }
            }
        }
    }

    /// Reserves memory first, so that a write that waits for this read does not wait for the scratch file.
    async fn start_copy(self: &Arc<Self>, run: Range<u64>) {
        let len = u32::try_from((run.end - run.start).min(CHUNK)).unwrap_or(u32::MAX);
        let memory = self.scratch.memory.clone().acquire_many_owned(len);
        let Some(Ok(memory)) = self.failure.is_set.run_until_cancelled(memory).await else { return };
        let mut state = self.state.lock();
        let Some(Obstacle::Needed(run)) = self.obstacle(&state, run) else { return };
        let (done, medium) = (state.begin_read(&run), self.clone());
        drop(state);
        // A task of its own, because the write can be cancelled.
        tasks::spawn(async move {
            let copied = medium.copy(run.clone(), memory).await;
            let mut state = medium.state.lock();
            match copied {
                Ok(part) => drop(state.parts.insert(run.start, part)),
                Err(error) => {
                    let is_own = matches!(error, CaptureError::Read { .. });
                    if is_own { &medium.failure } else { &medium.scratch.failure }.set(error);
                    state.parts.remove(&run.start);
                }
            }
            drop(state);
            done.cancel();
        });
    }

    /// Preserves the beginning of `run`.
    async fn copy(&self, mut run: Range<u64>, memory: OwnedSemaphorePermit) -> Result<Part, CaptureError> {
        if self.scratch.parts.fetch_add(1, Ordering::Relaxed) >= PARTS_MAX {
            return Err(CaptureError::Scratch(format!("they are more than {PARTS_MAX} ranges")));
        }
        if run.end - run.start > SHORT {
            let (status, end) = self.status(run.clone()).await?;
            if status == BlockStatus::Deallocated {
                return Ok(Part { end, content: Content::Zeros });
            }
            run.end = end;
        }
        let run = chunk(run);
        let data = self.read(run.clone()).await?;
        let content = data.map_or(Content::Zeros, |data| Content::Scratch(self.scratch.append(data, memory)));
        Ok(Part { end: run.end, content })
    }

    /// The status at the start of `range`, and where it ends.
    pub(super) async fn status(&self, range: Range<u64>) -> Result<(BlockStatus, u64), CaptureError> {
        let len = range.end - range.start;
        let (status, found) = self.submit(|backend| backend.block_status(range.start, len)).await?;
        Ok((status, range.start + found.min(len)))
    }

    /// Reads at most a [`chunk`]. `None` if it holds only zeros.
    pub(super) async fn read(&self, range: Range<u64>) -> Result<Option<Buffer>, CaptureError> {
        let len = usize::try_from(range.end - range.start).unwrap_or(0);
        let data = self.submit(|backend| backend.read(range.start, len)).await?;
        if data.len() != len {
            return Err(self.unreadable("the backend returned too few bytes"));
        }
        Ok(Some(data).filter(|data| !is_zero(data)))
    }

    async fn submit<T: Unpin>(
        &self,
        request: impl FnOnce(&dyn Backend) -> Request<T>,
    ) -> Result<T, CaptureError> {
        let _in_flight = self.health.admit(Io::Read).map_err(|error| self.unreadable(error))?;
        let request = request(&*self.backend.upgrade().ok_or_else(|| self.unreadable("it was removed"))?);
        request.await.map_err(|error| self.unreadable(error))
    }

    pub(super) fn unreadable(&self, reason: impl ToString) -> CaptureError {
        CaptureError::Read { disk: self.name.clone(), reason: reason.to_string() }
    }
}
