//! Moves blocks from the end of a file into earlier gaps, so that the file can be truncated.
//!
//! A block is copied and synced before its table entry is updated. Entries are written atomically, so after a
//! crash each points to one of two identical copies. Blocks are moved in batches. A batch takes two syncs,
//! and does not reuse the space that it vacates.

use std::collections::BTreeMap;
use std::io;
use std::ops::{ControlFlow, Range};

use super::BlockFile;
use super::copy::data_runs;
use super::error::OpenError;
use super::tools::Progress;
use crate::limits::PACK_BATCH_BYTES;

/// Bytes copied at a time.
const STEP: u64 = 1 << 20;

/// Why compaction did not complete. Blocks that were already moved stay in their new place.
#[derive(Debug, thiserror::Error)]
pub enum PackError {
    /// The image is damaged or cannot be modified.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// An I/O error occurred.
    #[error("moving blocks: {0}")]
    Host(#[from] io::Error),
    /// The progress callback cancelled the operation.
    #[error("stopped")]
    Stopped,
}

/// A block in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Item {
    /// File offset.
    pub(super) at: u64,
    /// Length in bytes.
    pub(super) len: u64,
    /// The format's identifier for the block.
    pub(super) id: u64,
}

/// The free ranges of a file.
#[derive(Debug, Default)]
pub(super) struct Gaps {
    /// Maps the start of each gap to its end.
    free: BTreeMap<u64, u64>,
    /// Maps an allocation length to the offset at which to resume searching. Earlier gaps are too small for
    /// that length, and gaps never grow.
    searched: BTreeMap<u64, u64>,
}

impl Gaps {
    /// The gaps between `start` and the end of the last range in `taken`.
    pub(super) fn between(start: u64, mut taken: Vec<Range<u64>>) -> Self {
        taken.sort_by_key(|range| range.start);
        let mut gaps = BTreeMap::new();
        let mut at = start;
        for range in taken {
            if at < range.start {
                gaps.insert(at, range.start);
            }
            at = at.max(range.end);
        }
        Self { free: gaps, searched: BTreeMap::new() }
    }

    /// Allocates `len` bytes from the first gap before `limit` that is large enough after alignment.
    fn take(&mut self, len: u64, limit: u64, align: impl Fn(u64) -> u64) -> Option<u64> {
        let from = self.searched.get(&len).copied().unwrap_or(0).min(limit);
        let (gap, place) = self.free.range(from..limit).find_map(|(start, end)| {
            let place = align(*start);
            (place.checked_add(len)? <= *end).then_some((*start..*end, place))
        })?;
        self.searched.insert(len, gap.start);
        self.free.remove(&gap.start);
        if gap.start < place {
            self.free.insert(gap.start, place);
        }
        if place + len < gap.end {
            self.free.insert(place + len, gap.end);
        }
        Some(place)
    }
}

/// Moves `items`, last first, into earlier `gaps` until one does not fit. Each batch is synced and then
/// passed to `publish`, which updates the table. `align` rounds an offset up to a valid block start.
///
/// # Errors
/// [`PackError::Host`] on an I/O error, [`PackError::Stopped`] if `progress` cancels.
pub(super) fn pack(
    file: &dyn BlockFile,
    mut items: Vec<Item>,
    mut gaps: Gaps,
    align: impl Fn(u64) -> u64,
    publish: impl Fn(&[Item]) -> io::Result<()>,
    progress: Progress<'_>,
) -> Result<(), PackError> {
    items.sort_by_key(|item| item.at);
    let mut buffer = vec![0; usize::try_from(STEP).unwrap_or(0)];
    let mut done = 0;
    loop {
        let (mut moved, mut bytes) = (Vec::new(), 0);
        while bytes < PACK_BATCH_BYTES
            && let Some(item) = items.last().copied()
            && let Some(to) = gaps.take(item.len, item.at, &align)
        {
            items.pop();
            copy(file, item.at..item.at + item.len, to, &mut buffer)?;
            moved.push(Item { at: to, ..item });
            bytes += item.len;
            done += item.len;
            // Stopping here is safe: the table does not refer to the copies yet.
            if let ControlFlow::Break(()) = progress(done) {
                return Err(PackError::Stopped);
            }
        }
        if moved.is_empty() {
            return Ok(());
        }
        file.sync_data()?;
        publish(&moved)?;
        file.sync_data()?;
    }
}

/// Copies the data in `range` to `to`. Holes, and any part past the end of the file, become zeros.
pub(super) fn copy(file: &dyn BlockFile, range: Range<u64>, to: u64, buffer: &mut [u8]) -> io::Result<()> {
    file.punch_hole(to..to + (range.end - range.start))?;
    let mut at = range.start;
    while at < range.end {
        let Some(data) = file.next_data(at)?.filter(|data| data.start < range.end) else { return Ok(()) };
        at = data.start.max(at);
        let end = data.end.min(range.end);
        while at < end {
            let len = usize::try_from(end - at).unwrap_or(usize::MAX).min(buffer.len());
            let part = buffer.get_mut(..len).unwrap_or_default();
            file.read_exact_at(part, at)?;
            // Storage that cannot report holes reports them as data, so skip zeros here too.
            for run in data_runs(part) {
                let offset = to + (at - range.start) + run.start as u64;
                file.write_all_at(part.get(run).unwrap_or_default(), offset)?;
            }
            at += u64::try_from(len).unwrap_or(u64::MAX / 2);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::MemoryFile;

    #[test]
    fn compaction_moves_last_blocks_into_earliest_gaps() {
        let file = MemoryFile::with_len(100);
        for (at, byte) in [(30, 1), (60, 2), (80, 3)] {
            file.write_all_at(&[byte; 10], at).unwrap();
        }
        file.write_all_at(&[9; 20], 10).unwrap();
        let items = [30, 60, 80].map(|at| Item { at, len: 10, id: at }).to_vec();
        let gaps = Gaps::between(8, items.iter().map(|i| i.at..i.at + i.len).collect());
        let published = parking_lot::Mutex::new(Vec::new());
        let publish = |moved: &[Item]| {
            published.lock().extend(moved.iter().map(|item| (item.id, item.at)));
            Ok(())
        };
        let align = |at: u64| at.next_multiple_of(10);
        pack(&file, items, gaps, align, publish, &mut |_| ControlFlow::Continue(())).unwrap();
        assert_eq!(*published.lock(), [(80, 10), (60, 20)]);
        let mut bytes = [0; 30];
        file.read_exact_at(&mut bytes, 10).unwrap();
        assert_eq!((bytes[0], bytes[9], bytes[10], bytes[20]), (3, 3, 2, 1));
    }

    #[test]
    fn compaction_moves_nothing_if_file_has_no_gaps() {
        let items = vec![Item { at: 0, len: 10, id: 0 }, Item { at: 10, len: 10, id: 1 }];
        let gaps = Gaps::between(0, vec![0..10, 10..20]);
        let file = MemoryFile::with_len(20);
        pack(&file, items, gaps, |at| at, |_| panic!("moved"), &mut |_| ControlFlow::Continue(())).unwrap();
    }
}
