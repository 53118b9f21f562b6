//! Chooses the long reads that bypass the page cache of an image that otherwise uses it.
//!
//! Filling the cache costs more than the read itself. So the first read of a range is direct, and a second one
//! caches it.

use std::sync::LazyLock;

use parking_lot::Mutex;

use super::backoff::Skips;
use super::block_set::BlockSet;
use super::file::host_file::direct;
use crate::image::Extent;

/// The shortest direct read, and the granule in which reads are remembered.
const LEN_MIN: usize = 128 << 10;

/// With fewer requests in the backend, the device would idle without the kernel's read-ahead.
const DEPTH_MIN: usize = 4;

/// After a direct read at that depth, this many long reads may be direct at any depth. They also do not try the
/// cache first, which would start read-ahead.
const STREAK: u32 = 64;

static HOST_MEMORY: LazyLock<u64> = LazyLock::new(|| {
    let host = rustix::system::sysinfo();
    u64::from(host.mem_unit).saturating_mul(host.totalram as _)
});

/// The state of one LUN.
#[derive(Debug)]
pub(super) struct DirectReads {
    streak: Skips,
    /// The ranges that have missed the cache, and the sum of their lengths.
    missed: Mutex<(BlockSet, u64)>,
}

fn no_misses() -> (BlockSet, u64) {
    (BlockSet::with_shift(LEN_MIN.ilog2()), 0)
}

impl DirectReads {
    pub(super) fn new() -> Self {
        Self { streak: Skips::default(), missed: Mutex::new(no_misses()) }
    }

    /// Whether a read of `len` bytes is likely to be direct. Call it once for each read.
    pub(super) fn expects(&self, len: usize) -> bool {
        len >= LEN_MIN && self.streak.take()
    }

    /// Returns whether `extent`, which holds `len` bytes at the LUN's `offset`, is now to be read directly. May
    /// block.
    pub(super) fn redirect(&self, extent: &mut Extent, offset: u64, len: usize, depth: usize) -> bool {
        let is_direct = len >= LEN_MIN
            && (depth >= DEPTH_MIN || self.streak.any())
            && direct::redirect(extent, len as u64, || self.is_first_miss(offset, len as u64));
        if is_direct && depth >= DEPTH_MIN {
            self.streak.set(STREAK);
        }
        is_direct
    }

    fn is_first_miss(&self, offset: u64, len: u64) -> bool {
        let mut missed = self.missed.lock();
        // The cache could not have kept data that was read so long ago.
        if missed.1 > *HOST_MEMORY {
            *missed = no_misses();
        }
        // A granule belongs to the read that has its first byte, so that adjacent reads share none.
        let range = offset.next_multiple_of(LEN_MIN as u64)..offset + len;
        let is_first = missed.0.first_run(range.clone()).is_none();
        missed.0.insert(&range);
        missed.1 += len;
        is_first
    }
}
