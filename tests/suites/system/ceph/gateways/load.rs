//! Writers that stamp blocks with increasing numbers, and remember what was acknowledged.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use lunkeep_initiator::{Claim, Error};
use tokio::task::JoinHandle;

use super::group::{Group, IMAGE, wait_for};

const WRITERS: usize = 8;
/// Each writer uses its blocks in turn, so a stale write is not overwritten at once.
const BLOCKS_EACH: usize = 16;
const BLOCKS: usize = WRITERS * BLOCKS_EACH;
const BLOCK_LEN: usize = 4096;

/// The number to store in the next write, unique within a test.
static STAMP: AtomicU64 = AtomicU64::new(1);

struct Progress {
    stop: AtomicBool,
    writes: AtomicU64,
    longest_micros: AtomicU64,
    acknowledged: [AtomicU64; BLOCKS],
}

pub(super) struct Load {
    progress: Arc<Progress>,
    writers: Vec<JoinHandle<Result<(), Error>>>,
}

impl Load {
    pub(super) fn start(group: &Group, claim: &Arc<Claim>) -> Self {
        let (stop, writes, longest_micros) = Default::default();
        let progress = Arc::new(Progress {
            stop,
            writes,
            longest_micros,
            acknowledged: [0; BLOCKS].map(AtomicU64::new),
        });
        let writer = |writer: usize| {
            let (claim, progress) = (claim.clone(), progress.clone());
            group.runtime.spawn(async move {
                let blocks = (writer * BLOCKS_EACH..).take(BLOCKS_EACH).cycle();
                for block in blocks.take_while(|_| !progress.stop.load(SeqCst)) {
                    let (stamp, began) = (STAMP.fetch_add(1, SeqCst), Instant::now());
                    claim
                        .write((block * BLOCK_LEN) as u64, stamp.to_be_bytes().repeat(BLOCK_LEN / 8))
                        .await?;
                    progress
                        .longest_micros
                        .fetch_max(began.elapsed().as_micros().try_into().unwrap(), SeqCst);
                    progress.acknowledged[block].store(stamp, SeqCst);
                    progress.writes.fetch_add(1, SeqCst);
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
                claim.flush().await
            })
        };
        Self { writers: (0..WRITERS).map(writer).collect(), progress }
    }

    /// Waits until each block has been written about twice more. Returns the highest write latency since the
    /// last call.
    #[track_caller]
    pub(super) fn wait_for_progress(&self) -> Duration {
        let goal = self.progress.writes.load(SeqCst) + 2 * BLOCKS as u64;
        let ended = || self.writers.iter().any(JoinHandle::is_finished);
        wait_for("writes make progress", || {
            (self.progress.writes.load(SeqCst) >= goal || ended()).then_some(())
        });
        Duration::from_micros(self.progress.longest_micros.swap(0, SeqCst))
    }

    /// Stops the writers. Returns the last acknowledged stamp of each block, and the first error.
    pub(super) fn stop(self, group: &Group) -> (Vec<u64>, Option<Error>) {
        self.progress.stop.store(true, SeqCst);
        let errors: Vec<_> = self
            .writers
            .into_iter()
            .filter_map(|writer| group.runtime.block_on(writer).unwrap().err())
            .collect();
        (
            self.progress.acknowledged.iter().map(|stamp| stamp.load(SeqCst)).collect(),
            errors.into_iter().next(),
        )
    }
}

/// The stamp in each block, as `rbd export` reads it.
pub(super) fn stamps(group: &Group) -> Vec<u64> {
    let image = group.pool.export(IMAGE);
    image
        .chunks(BLOCK_LEN)
        .take(BLOCKS)
        .map(|block| u64::from_be_bytes(*block.first_chunk().unwrap()))
        .collect()
}
