//! Reads a captured disk once, in ascending order, with several reads in flight.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, ready};
use tokio_util::sync::CancellationToken;

use super::failure::CaptureError;
use super::medium::{Content, Medium, Part, SHORT, State, chunk};
use crate::backend::{Backend, Buffer};
use crate::image::BlockStatus;
use crate::tasks;

/// The most pieces and bytes that are read ahead. Hosts share the LUN's threads with these reads.
const AHEAD_MAX: usize = 16;
const AHEAD_LEN_MAX: u64 = 4 << 20;
/// How long the storage or the scratch file may take for one piece.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A range as it was at the instant.
#[derive(Debug)]
pub struct Piece {
    pub range: Range<u64>,
    /// `None` for zeros. Data does not cross a multiple of 1 MiB.
    pub data: Option<Buffer>,
}

struct Pending {
    range: Range<u64>,
    data: BoxFuture<'static, Result<Option<Buffer>, CaptureError>>,
}

impl Pending {
    fn zeros(range: Range<u64>) -> Self {
        Self { range, data: ready(Ok(None)).boxed() }
    }
}

enum Step {
    Started(Pending),
    /// A write is preserving the next range.
    Wait(CancellationToken),
    AskStatus(u64),
    End,
}

pub struct CaptureReader {
    medium: Arc<Medium>,
    _backend: Option<Arc<dyn Backend>>,
    /// The last status and its end. It stays true for the blocks that no write has preserved since.
    status: (BlockStatus, u64),
    ahead: VecDeque<Pending>,
}

impl CaptureReader {
    pub(super) const fn new(medium: Arc<Medium>, backend: Option<Arc<dyn Backend>>) -> Self {
        Self { medium, _backend: backend, status: (BlockStatus::Mapped, 0), ahead: VecDeque::new() }
    }

    /// The next piece, or `None` after the last. Not cancel safe.
    pub async fn next(&mut self) -> Result<Option<Piece>, CaptureError> {
        let piece = tokio::time::timeout(TIMEOUT, self.next_piece()).await;
        // After a failure, writes no longer wait for their blocks to be preserved.
        self.medium.failure.check()?;
        piece.map_err(|_| self.medium.unreadable(format_args!("no data has arrived for {TIMEOUT:?}")))?
    }

    async fn next_piece(&mut self) -> Result<Option<Piece>, CaptureError> {
        let len = |it: &Pending| it.range.end - it.range.start;
        while self.ahead.len() < AHEAD_MAX && self.ahead.iter().map(len).sum::<u64>() < AHEAD_LEN_MAX {
            let step = self.step(&mut self.medium.state.lock())?;
            match step {
                Step::Started(pending) => self.ahead.push_back(pending),
                Step::Wait(done) => done.cancelled().await,
                Step::AskStatus(at) => self.status = self.medium.status(at..self.medium.size).await?,
                Step::End => break,
            }
        }
        let Some(Pending { range, data }) = self.ahead.pop_front() else { return Ok(None) };
        Ok(Some(Piece { range, data: data.await? }))
    }

    fn step(&self, state: &mut State) -> Result<Step, CaptureError> {
        // Checked under the lock, because a write that has seen the failure may already be in flight.
        self.medium.failure.check()?;
        let part = state.parts.range(state.cursor..).next();
        if let Some(run) = state.needed(state.cursor..part.map_or(self.medium.size, |(start, _)| *start)) {
            return Ok(self.read_medium(state, run));
        }
        let Some((&start, &Part { end, ref content })) = part else { return Ok(Step::End) };
        let (range, scratch) = (start..end, self.medium.scratch.clone());
        let pending = match content {
            Content::Reading(done) => return Ok(Step::Wait(done.clone())),
            Content::Zeros => Pending::zeros(range),
            Content::Scratch(offset) => {
                let read = scratch.read(*offset, usize::try_from(end - start).unwrap_or(0));
                let data = async move {
                    match read.await {
                        Ok(data) => Ok(Some(data)),
                        Err(_) => Err(scratch.failure.wait().await),
                    }
                };
                Pending { range, data: data.boxed() }
            }
        };
        state.parts.remove(&start);
        state.cursor = end;
        self.medium.scratch.parts.fetch_sub(1, Ordering::Relaxed);
        Ok(Step::Started(pending))
    }

    /// Starts on the beginning of a run that has not been written since the instant.
    fn read_medium(&self, state: &mut State, run: Range<u64>) -> Step {
        let range = match self.status {
            (BlockStatus::Deallocated, end) if run.start < end => {
                state.cursor = run.end.min(end);
                return Step::Started(Pending::zeros(run.start..state.cursor));
            }
            (_, end) if run.start < end => chunk(run.start..run.end.min(end)),
            _ if run.end - run.start <= SHORT => chunk(run),
            _ => return Step::AskStatus(run.start),
        };
        state.cursor = range.end;
        let (done, medium, own) = (state.begin_read(&range), self.medium.clone(), range.clone());
        // A task of its own, so that writes do not wait for a client that has stopped reading.
        let read = tasks::spawn(async move {
            let data = medium.read(own.clone()).await;
            medium.state.lock().parts.remove(&own.start);
            done.cancel();
            data
        });
        Step::Started(Pending {
            range,
            data: read.map(|it| it.unwrap_or(Err(CaptureError::Stopped))).boxed(),
        })
    }
}
