//! A simulated volatile write cache, whose content an injected power cut loses.
//!
//! Writes still go straight to the disk. The cache keeps what each unflushed block held before, and a power
//! cut writes that back. So reads, snapshots and shutdown need not know of the cache, and to drop an entry is
//! always safe: its write becomes durable.

use std::collections::BTreeMap;
use std::io::IoSlice;
use std::ops::Range;

use parking_lot::Mutex;

use crate::image::{BlockStatus, Disk, DiskError};

/// The longest read or write of old content, in bytes.
const CHUNK: usize = 256 << 10;

pub(super) struct VolatileCache {
    /// The most bytes of unflushed blocks. Beyond that, the oldest become durable.
    capacity: u64,
    unflushed: Mutex<Unflushed>,
}

#[derive(Default)]
struct Unflushed {
    /// The sequence number and durable content of each block, by byte offset.
    blocks: BTreeMap<u64, (u64, Box<[u8]>)>,
    /// The byte offset of each block, by sequence number.
    order: BTreeMap<u64, u64>,
    last: u64,
}

impl std::fmt::Debug for VolatileCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("VolatileCache").field("capacity", &self.capacity).finish_non_exhaustive()
    }
}

impl VolatileCache {
    pub(super) fn new(capacity: u64) -> Self {
        Self { capacity, unflushed: Mutex::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unflushed.lock().blocks.is_empty()
    }

    /// Call before `range` of `disk` is changed. Of a range that exceeds the capacity, only the end is cached.
    pub(super) fn record(&self, disk: &dyn Disk, range: Range<u64>) {
        let block = disk.geometry().logical_block;
        let most = self.capacity / u64::from(block);
        let start = range.start.max(range.end.saturating_sub(most * u64::from(block)));
        for at in (start..range.end).step_by(CHUNK) {
            let mut old = vec![0; usize::try_from(range.end - at).map_or(CHUNK, |left| left.min(CHUNK))];
            // An unreadable block can still be overwritten, and then has no older content to return to.
            if disk.read_at(&mut old, at).is_err() {
                continue;
            }
            let Unflushed { blocks, order, last } = &mut *self.unflushed.lock();
            for (offset, content) in (at..).step_by(block as usize).zip(old.chunks(block as usize)) {
                blocks.entry(offset).or_insert_with(|| {
                    *last += 1;
                    order.insert(*last, offset);
                    (*last, content.into())
                });
            }
            while blocks.len() as u64 > most
                && let Some((_, oldest)) = order.pop_first()
            {
                blocks.remove(&oldest);
            }
        }
    }

    /// Call before `range` of `disk` is zeroed or discarded. Its holes do not change, so they are left out:
    /// otherwise formatting a thin disk would fill the cache with zeros, and make earlier writes durable.
    pub(super) fn record_mapped(&self, disk: &dyn Disk, range: Range<u64>) {
        let mut at = range.start;
        while at < range.end {
            let left = range.end - at;
            let (status, len) = disk.block_status(at, left).unwrap_or((BlockStatus::Mapped, left));
            if status == BlockStatus::Mapped {
                self.record(disk, at..at + len);
            }
            at += len;
        }
    }

    /// Makes the blocks in `range` survive a power cut.
    pub(super) fn flush(&self, range: Range<u64>) {
        let Unflushed { blocks, order, .. } = &mut *self.unflushed.lock();
        while let Some((&offset, &(number, _))) = blocks.range(range.clone()).next() {
            blocks.remove(&offset);
            order.remove(&number);
        }
    }

    /// Empties the cache, and undoes the writes to the logical blocks that `is_lost` selects. Returns the
    /// number of blocks whose content changed. `disk` must be idle.
    pub(super) fn lose(&self, disk: &dyn Disk, is_lost: &dyn Fn(u64) -> bool) -> Result<u64, DiskError> {
        let block = u64::from(disk.geometry().logical_block);
        let blocks = std::mem::take(&mut *self.unflushed.lock()).blocks;
        let mut lost = blocks.into_iter().filter(|(offset, _)| is_lost(offset / block)).peekable();
        let mut changed = 0;
        while let Some((start, (_, first))) = lost.next() {
            let (len, mut old) = (first.len(), first.into_vec());
            while let Some((_, (_, next))) =
                lost.next_if(|(offset, _)| old.len() < CHUNK && *offset == start + old.len() as u64)
            {
                old.extend_from_slice(&next);
            }
            // Compare first, so that undoing the UNMAP of a hole allocates nothing.
            let mut new = vec![0; old.len()];
            disk.read_at(&mut new, start)?;
            let differing = old.chunks(len).zip(new.chunks(len)).filter(|(old, new)| old != new).count();
            if differing > 0 {
                disk.write_at(&[IoSlice::new(&old)], start)?;
                changed += differing as u64;
            }
        }
        disk.flush().map(|()| changed)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::backend::file::HostEnvironment;
    use crate::image::{Access, Environment, Format, MemoryFile};

    #[test]
    fn memory_is_bounded_by_the_capacity() {
        let env: Arc<dyn Environment> = Arc::new(HostEnvironment);
        let disk =
            Format::Raw.open(Arc::new(MemoryFile::with_len(4 << 20)), Access::ReadWrite, &env).unwrap();
        let cache = VolatileCache::new(8 * 512 + 100);
        let cached = || {
            let unflushed = cache.unflushed.lock();
            assert_eq!(unflushed.order.len(), unflushed.blocks.len());
            unflushed.blocks.keys().map(|offset| offset / 512).collect::<Vec<_>>()
        };
        cache.record(&*disk, 0..4 << 20);
        assert_eq!(cached(), Vec::from_iter(8184..8192));
        for block in (0..100).rev() {
            cache.record(&*disk, block * 512..(block + 2) * 512);
        }
        assert_eq!(cached(), Vec::from_iter(0..8));
        cache.flush(512..7 * 512);
        assert_eq!(cached(), [0, 7]);
    }
}
