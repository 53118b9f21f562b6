//! How a [`Claimed`] treats requests around a handover, and whether its user has unflushed writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::Claimed;
use super::metadata::Metadata;
use crate::block::{Answer, BlockDevice as _, Cause, Io, IoError, Outcome, delivery};

/// The pause before a successor repeats a read. Reads fail until the owner has admitted it.
const READ_RETRY: Duration = Duration::from_millis(20);
/// The time allowed for such a read. A LUN reset can abort it without a response.
const READ_LIMIT: Duration = Duration::from_secs(10);

/// The part that a node plays in a handover.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Part {
    /// None: the claim's phase decides.
    #[default]
    None,
    /// A successor that has not written yet. It reads without a claim, and has nothing to flush.
    Following,
    /// A successor whose first write waits for the claim. So does every request after it.
    Asking,
    /// An owner that has handed the LUN over, or a successor that was passed over. It has nothing to flush, and
    /// other requests fail.
    Over,
}

/// Shared by all handles of a claim.
#[derive(Debug, Default)]
pub(super) struct Access {
    pub(super) part: watch::Sender<Part>,
    /// The number of requests so far that change data.
    writes: AtomicU64,
    /// How many of them were submitted before a flush that has succeeded.
    flushed: AtomicU64,
    /// How often the part has become [`Part::Over`]. A request that has waited must not outlive that, even if the
    /// node has claimed the LUN again since.
    ends: AtomicU64,
}

impl Access {
    pub(super) fn writes(&self) -> u64 {
        self.writes.load(Ordering::Relaxed)
    }

    pub(super) fn is_flushed(&self) -> bool {
        self.flushed.load(Ordering::Relaxed) == self.writes()
    }

    /// Changes the part to `to` if it is one of `from`.
    pub(super) fn change(&self, from: &[Part], to: Part) {
        self.part.send_if_modified(|part| from.contains(part) && std::mem::replace(part, to) != to);
    }

    pub(super) fn end(&self) {
        self.ends.fetch_add(1, Ordering::SeqCst);
        self.part.send_replace(Part::Over);
    }

    async fn until(&self, condition: impl Fn(Part) -> bool) {
        drop(self.part.subscribe().wait_for(|part| condition(*part)).await);
    }
}

impl Claimed {
    /// Routes a request by the node's [`Part`].
    pub(super) fn route(&self, io: Io) -> Answer {
        let ends = self.access.ends.load(Ordering::SeqCst);
        let part = *self.access.part.borrow();
        match (part, &io) {
            (Part::Following | Part::Over, Io::Flush) => Box::pin(std::future::ready(Ok(Bytes::new()))),
            (Part::None, _) => self.submit_counted(io),
            (Part::Over, _) => Box::pin(std::future::ready(Err(not_ours(&io)))),
            (Part::Following, &Io::Read { offset, len }) => {
                Box::pin(self.clone().read_early(offset, len, ends))
            }
            (Part::Following | Part::Asking, _) => {
                self.access.change(&[Part::Following], Part::Asking);
                Box::pin(self.clone().submit_after_handover(io, ends))
            }
        }
    }

    fn submit_counted(&self, io: Io) -> Answer {
        if io.changes_data() {
            self.access.writes.fetch_add(1, Ordering::Relaxed);
        }
        if io != Io::Flush {
            return self.submit_claimed(io);
        }
        let access = Arc::clone(&self.access);
        let writes = access.writes();
        let flush = self.submit_claimed(io);
        Box::pin(async move {
            let answer = flush.await?;
            access.flushed.fetch_max(writes, Ordering::Relaxed);
            Ok(answer)
        })
    }

    async fn submit_after_handover(self, io: Io, ends: u64) -> Result<Bytes, IoError> {
        self.access.until(|part| matches!(part, Part::None | Part::Over)).await;
        if self.access.ends.load(Ordering::SeqCst) != ends {
            return Err(not_ours(&io));
        }
        self.submit_counted(io).await
    }

    /// Reads without a claim, until that succeeds or the handover has ended.
    async fn read_early(self, offset: u64, len: u64, ends: u64) -> Result<Bytes, IoError> {
        let io = Io::Read { offset, len };
        let geometry = self.geometry();
        delivery::check(&io, &geometry).map_err(|cause| IoError {
            request: io.name(),
            outcome: Outcome::NotDone,
            cause,
        })?;
        let block_len = u64::from(geometry.block_len.max(1));
        let blocks = offset / block_len..(offset + len) / block_len;
        let reader = Metadata::new(self.lun.clone());
        let read = async {
            loop {
                match timeout(READ_LIMIT, reader.read(blocks.clone())).await {
                    Ok(Ok(data)) => return data,
                    _ => sleep(READ_RETRY).await,
                }
            }
        };
        tokio::select! {
            data = read => Ok(data),
            answer = self.clone().submit_after_handover(io, ends) => answer,
        }
    }
}

fn not_ours(io: &Io) -> IoError {
    let cause = Cause::ClaimLost("the LUN has gone to another node".into());
    IoError { request: io.name(), outcome: Outcome::NotDone, cause }
}
