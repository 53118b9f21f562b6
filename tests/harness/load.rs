//! A self-verifying workload for a block device: writes, zeroing, unmaps and reads of many sizes from several
//! tasks. Each task has its own region and a model of its content.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use lunkeep_initiator::block::{BlockDevice, Cause, Event, Io, IoError};
use tokio::sync::broadcast;
use tokio::task::JoinHandle;

use super::random::Random;

/// Number of tasks.
const WORKERS: u64 = 4;

/// Requests in flight per task, each in its own part of the region.
const SLOTS: u64 = 8;

/// How long to wait for progress before failing the test.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A load that runs until [`Load::end`].
pub struct Load {
    workers: Vec<JoinHandle<Vec<u8>>>,
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
}

/// The state of one task.
struct Worker {
    device: Arc<dyn BlockDevice>,
    /// Offset and length of its region.
    start: u64,
    len: u64,
    random: Random,
    restarts: bool,
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
}

impl Load {
    /// Zeroes the first `size` bytes of a device and starts the workload on that range. Set `restarts` if the
    /// test restarts the target without losing its cache: `CacheLost` errors from flushes are then ignored.
    /// Must be called within a tokio runtime.
    ///
    /// # Panics
    /// In its tasks, and so at [`Load::end`], if a request fails or data does not verify.
    #[must_use]
    pub fn start(device: &Arc<dyn BlockDevice>, size: u64, seed: u64, restarts: bool) -> Self {
        let (stop, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let len = size / WORKERS;
        let workers = (0..WORKERS).map(|number| {
            let (device, stop, done) = (device.clone(), stop.clone(), done.clone());
            let random = Random::new(seed ^ number << 32);
            let worker = Worker { device, start: number * len, len, random, restarts, stop, done };
            tokio::spawn(worker.run())
        });
        Self { workers: workers.collect(), stop, done }
    }

    /// Waits until `more` further requests have completed.
    ///
    /// # Panics
    /// If they take more than two minutes.
    pub async fn progress(&self, more: u64) {
        let goal = self.done.load(Ordering::SeqCst) + more;
        let reached = async {
            while self.done.load(Ordering::SeqCst) < goal
                && self.workers.iter().all(|worker| !worker.is_finished())
            {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, reached).await.expect("the load goes on");
    }

    /// Waits for `time`, during which the load must keep making progress.
    ///
    /// # Panics
    /// As [`Load::progress`].
    pub async fn lasts(&self, time: Duration) {
        let end = tokio::time::Instant::now() + time;
        while tokio::time::Instant::now() < end && self.workers.iter().all(|worker| !worker.is_finished()) {
            self.progress(1).await;
        }
    }

    /// The number of completed requests.
    #[must_use]
    pub fn done(&self) -> u64 {
        self.done.load(Ordering::SeqCst)
    }

    /// Stops the load, and returns the content that the device must now have.
    ///
    /// # Panics
    /// If a request failed or data did not verify.
    pub async fn end(self) -> Vec<u8> {
        self.stop.store(true, Ordering::SeqCst);
        let mut all = Vec::new();
        for worker in self.workers {
            all.extend(
                tokio::time::timeout(TIMEOUT, worker).await.expect("worker hung").expect("worker failed"),
            );
        }
        all
    }
}

impl Worker {
    async fn run(mut self) -> Vec<u8> {
        let Self { start: offset, len, .. } = self;
        let mut model = vec![0; index(len)];
        let zeroes = Io::WriteZeroes { offset, len, may_unmap: false, force_unit_access: false };
        self.device.submit(zeroes).await.expect("the region becomes zero");
        while !self.stop.load(Ordering::SeqCst) {
            // Submit concurrent changes that do not overlap.
            let changes: Vec<_> = (0..SLOTS).map(|slot| self.change(slot, &mut model)).collect();
            for answer in changes {
                answer.await.expect("a change gets through");
                self.done.fetch_add(1, Ordering::SeqCst);
            }
            match self.device.submit(Io::Flush).await {
                Ok(_) => {}
                Err(IoError { cause: Cause::CacheLost, .. }) if self.restarts => {}
                Err(error) => panic!("{error}"),
            }
            let block_len = u64::from(self.device.geometry().block_len);
            let blocks = self.len / block_len;
            let from = self.random.below(blocks);
            let count = 1 + self.random.below((blocks - from).min(blocks / 4));
            let (from, len) = (from * block_len, count * block_len);
            let read = self.device.submit(Io::Read { offset: self.start + from, len }).await.expect("a read");
            let expected = &model[index(from)..index(from + len)];
            assert!(read[..] == *expected, "{len} bytes at {} are not as written", self.start + from);
            self.done.fetch_add(1, Ordering::SeqCst);
        }
        model
    }

    /// Submits a random write, zeroing or unmap in part `slot` of the region, and updates `model`. Most
    /// requests are short.
    fn change(&mut self, slot: u64, model: &mut [u8]) -> lunkeep_initiator::block::Answer {
        let geometry = self.device.geometry();
        let (block_len, part) = (u64::from(geometry.block_len), self.len / SLOTS);
        let blocks = part / block_len;
        let at = self.random.below(blocks);
        let most = if slot == 0 { blocks - at } else { (blocks - at).min(16) };
        let (at, len) = (slot * part + at * block_len, (1 + self.random.below(most)) * block_len);
        let place = &mut model[index(at)..index(at + len)];
        let (offset, force_unit_access) = (self.start + at, self.random.one_in(8));
        let io = match self.random.below(16) {
            0 => {
                place.fill(0);
                Io::WriteZeroes { offset, len, may_unmap: self.random.one_in(2), force_unit_access }
            }
            1 if geometry.unmap && geometry.unmapped_reads_zero => {
                place.fill(0);
                Io::Unmap { ranges: std::iter::once(offset..offset + len).collect() }
            }
            _ => {
                self.random.fill(place);
                Io::Write { offset, data: place.to_vec().into(), force_unit_access }
            }
        };
        self.device.submit(io)
    }
}

/// Waits for an event of a device.
///
/// # Panics
/// When it does not come within two minutes.
pub async fn event(events: &mut broadcast::Receiver<Event>, wanted: impl Fn(&Event) -> bool) -> Event {
    let found = async {
        loop {
            match events.recv().await {
                Ok(event) if wanted(&event) => return event,
                Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => {}
                Err(error) => panic!("{error}"),
            }
        }
    };
    tokio::time::timeout(TIMEOUT, found).await.expect("an event")
}

/// Checks that the device starts with `expected`.
///
/// # Panics
/// If the content differs.
pub async fn verify(device: &dyn BlockDevice, expected: &[u8]) {
    for (number, piece) in expected.chunks(1 << 20).enumerate() {
        let io = Io::Read { offset: (number as u64) << 20, len: piece.len() as u64 };
        let read = device.submit(io).await.expect("a read");
        assert!(read[..] == *piece, "MiB {number} differs from the written data");
    }
}

fn index(bytes: u64) -> usize {
    usize::try_from(bytes).expect("a small device")
}
