//! The one copier, for conversions, clones, backups and restores. It writes only what differs from the
//! destination's earlier content, so zeros take no space in a new image.

mod read_ahead;

use std::io::IoSlice;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::thread;

use lunkeep_common::compare::is_zero;

use self::read_ahead::{ReadAhead, Step};
use super::{BlockStatus, Disk, DiskError};

/// Bytes read at a time.
const STEP: u64 = 1 << 20;
/// The unit of comparison: the usual block size of file systems, and a multiple of every sector size.
const PIECE: usize = 4096;
/// Threads that read or decode. More would only wait for the one that writes.
const THREADS_MAX: u8 = 8;

/// Why a copy did not complete.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The source could not be read.
    #[error("reading: {0}")]
    Read(#[source] DiskError),
    /// The destination could not be written.
    #[error("writing: {0}")]
    Write(#[source] DiskError),
    /// The progress callback cancelled the copy.
    #[error("stopped")]
    Stopped,
}

/// The destination of a copy.
pub trait Sink {
    /// Stores `data` at `offset`.
    ///
    /// # Errors
    /// Any error ends the copy.
    fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), DiskError>;

    /// Makes `range` read as zeros.
    ///
    /// # Errors
    /// Any error ends the copy.
    fn zero(&mut self, range: Range<u64>) -> Result<(), DiskError> {
        let zeros = vec![0; step_len(0..STEP)];
        let mut offset = range.start;
        while offset < range.end {
            let len = step_len(offset..range.end);
            self.write(offset, &zeros[..len])?;
            offset += len as u64;
        }
        Ok(())
    }
}

impl Sink for &dyn Disk {
    fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        self.write_at(&[IoSlice::new(data)], offset)
    }

    fn zero(&mut self, range: Range<u64>) -> Result<(), DiskError> {
        self.write_zeroes(range.start, range.end - range.start, true)
    }
}

/// What the destination holds before the copy.
#[derive(Clone, Copy, Debug)]
pub enum Before<'a> {
    /// Nothing, as in a new image.
    Zeros,
    /// The content of this disk, and zeros beyond its end.
    Disk(&'a dyn Disk),
    /// Anything, so that zeros must be written too.
    Unknown,
}

/// What a piece of the destination needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    None,
    Zeros,
    Data,
}

/// Makes ranges of a destination equal to those of a source. It does not flush.
pub struct Copier<'a> {
    sink: &'a mut dyn Sink,
    before: Before<'a>,
    /// Receives the offset that has been reached, and may cancel the copy.
    progress: &'a mut dyn FnMut(u64) -> ControlFlow<()>,
    /// The earlier content of the current step.
    old: Vec<u8>,
    changed: u64,
}

impl<'a> Copier<'a> {
    /// A copier that writes to `sink`.
    pub fn new(
        sink: &'a mut dyn Sink,
        before: Before<'a>,
        progress: &'a mut dyn FnMut(u64) -> ControlFlow<()>,
    ) -> Self {
        Self { sink, before, progress, old: Vec::new(), changed: 0 }
    }

    /// The bytes that have been written or zeroed.
    #[must_use]
    pub const fn changed(&self) -> u64 {
        self.changed
    }

    /// Copies `range` of `from`, which is zero beyond its end. Threads read ahead, which spreads the decoding of
    /// a compressed image over the processors. The caller's thread writes, in ascending order.
    ///
    /// # Errors
    /// Fails if a read or write fails or the copy is cancelled, leaving a partial copy.
    pub fn copy(&mut self, from: &dyn Disk, range: Range<u64>) -> Result<(), CopyError> {
        thread::scope(|scope| {
            let mut steps = ReadAhead::new(scope, from, range);
            while let Some(step) = steps.next().map_err(CopyError::Read)? {
                match step {
                    Step::Zeros(range) => self.put_zeros(range)?,
                    Step::Data(offset, data) => self.put_data(offset, data)?,
                }
            }
            Ok(())
        })
    }

    /// Like [`Self::copy`], for the parts of `range` that one of `layers` does not inherit from its parent.
    ///
    /// # Errors
    /// As [`Self::copy`].
    pub fn copy_held(
        &mut self,
        from: &dyn Disk,
        layers: &[Arc<dyn Disk>],
        range: Range<u64>,
    ) -> Result<(), CopyError> {
        let mut start = range.start;
        let mut offset = range.start;
        while offset < range.end {
            let (is_held, len) = held_by_any(layers, offset..range.end).map_err(CopyError::Read)?;
            if !is_held {
                self.copy(from, start..offset)?;
                start = offset + len;
            }
            offset += len;
        }
        self.copy(from, start..offset)
    }

    /// Copies `data`, which the caller has read at `offset` of the source.
    ///
    /// # Errors
    /// As [`Self::copy`].
    pub fn put_data(&mut self, offset: u64, data: &[u8]) -> Result<(), CopyError> {
        let has_old = self.read_old(offset, data.len())?;
        let mut runs: Vec<(Change, Range<usize>)> = Vec::new();
        for (index, piece) in data.chunks(PIECE).enumerate() {
            let range = index * PIECE..index * PIECE + piece.len();
            let change = if has_old && self.old[range.clone()] == *piece {
                Change::None
            } else if !is_zero(piece) {
                Change::Data
            } else if has_old || matches!(self.before, Before::Unknown) {
                Change::Zeros
            } else {
                Change::None
            };
            match runs.last_mut() {
                Some((last, run)) if *last == change => run.end = range.end,
                _ => runs.push((change, range)),
            }
        }
        for (change, run) in runs {
            let start = offset + run.start as u64;
            match change {
                Change::None => {}
                Change::Zeros => self.zero(start..offset + run.end as u64)?,
                Change::Data => {
                    self.changed += run.len() as u64;
                    self.sink.write(start, &data[run]).map_err(CopyError::Write)?;
                }
            }
        }
        self.reached(offset + data.len() as u64)
    }

    /// Copies a range in which the source has only zeros.
    ///
    /// # Errors
    /// As [`Self::copy`].
    pub fn put_zeros(&mut self, range: Range<u64>) -> Result<(), CopyError> {
        match self.before {
            Before::Zeros => {}
            Before::Unknown => self.zero(range.clone())?,
            Before::Disk(old) => self.zero_data_of(old, range.clone())?,
        }
        self.reached(range.end)
    }

    fn zero_data_of(&mut self, old: &dyn Disk, range: Range<u64>) -> Result<(), CopyError> {
        let mut offset = range.start;
        while offset < range.end {
            let (status, mut len) = status(old, offset..range.end).map_err(CopyError::Read)?;
            if status == BlockStatus::Mapped {
                let step = step_len(offset..offset + len);
                if self.read_old(offset, step)? && !is_zero(&self.old) {
                    // The rest of the run is zeroed unread, which frees whole blocks.
                    self.zero(offset..offset + len)?;
                } else {
                    len = step as u64;
                }
            }
            offset += len;
            self.reached(offset)?;
        }
        Ok(())
    }

    /// Reads the earlier content, unless it is unknown or unallocated. Returns whether it has.
    fn read_old(&mut self, offset: u64, len: usize) -> Result<bool, CopyError> {
        let Before::Disk(old) = self.before else { return Ok(false) };
        let found = status(old, offset..offset + len as u64).map_err(CopyError::Read)?;
        if found == (BlockStatus::Deallocated, len as u64) {
            return Ok(false);
        }
        let within = usize::try_from(old.geometry().size - offset).unwrap_or(len).min(len);
        self.old.resize(len, 0);
        self.old[within..].fill(0);
        old.read_at(&mut self.old[..within], offset).map_err(CopyError::Read)?;
        Ok(true)
    }

    fn zero(&mut self, range: Range<u64>) -> Result<(), CopyError> {
        self.changed += range.end - range.start;
        self.sink.zero(range).map_err(CopyError::Write)
    }

    fn reached(&mut self, offset: u64) -> Result<(), CopyError> {
        if (self.progress)(offset).is_break() { Err(CopyError::Stopped) } else { Ok(()) }
    }
}

/// Copies all of `from` to `to`, which must be at least as large and all zeros. After each step, `progress`
/// receives the offset reached and may cancel the copy. Does not flush.
///
/// # Errors
/// Fails if a read or write fails or the copy is cancelled, leaving a partial copy in `to`.
pub fn copy(
    from: &dyn Disk,
    mut to: &dyn Disk,
    progress: &mut dyn FnMut(u64) -> ControlFlow<()>,
) -> Result<(), CopyError> {
    Copier::new(&mut to, Before::Zeros, progress).copy(from, 0..from.geometry().size)
}

/// The bytes at the start of `range` that one read takes.
fn step_len(range: Range<u64>) -> usize {
    let len = (range.end - range.start).min(STEP - range.start % STEP);
    usize::try_from(len).unwrap_or_default()
}

/// The status at the start of `range`, and the length of that run. A disk is deallocated beyond its end.
fn status(disk: &dyn Disk, range: Range<u64>) -> Result<(BlockStatus, u64), DiskError> {
    let size = disk.geometry().size;
    if range.start >= size {
        return Ok((BlockStatus::Deallocated, range.end - range.start));
    }
    disk.block_status(range.start, size.min(range.end) - range.start)
}

/// Whether one of `layers` holds the start of `range`, and the length of that run.
fn held_by_any(layers: &[Arc<dyn Disk>], range: Range<u64>) -> Result<(bool, u64), DiskError> {
    let mut held = 0;
    let mut inherited = range.end - range.start;
    for layer in layers {
        // A layer from before the disk has grown is shorter than the disk.
        let end = layer.geometry().size.min(range.end);
        if range.start >= end {
            continue;
        }
        match layer.holds(range.start, end - range.start)? {
            (true, len) => held = held.max(len),
            (false, len) => inherited = inherited.min(len),
        }
    }
    Ok(if held > 0 { (true, held) } else { (false, inherited) })
}

/// The number of threads that read or decode a source.
pub(super) fn threads() -> u8 {
    let processors = thread::available_parallelism().map_or(1, usize::from);
    u8::try_from(processors).unwrap_or(u8::MAX).min(THREADS_MAX)
}

/// Returns the non-zero ranges of `bytes`, at a granularity of 4096 bytes.
pub fn data_runs(bytes: &[u8]) -> impl Iterator<Item = Range<usize>> + '_ {
    static ZEROS: [u8; PIECE] = [0; PIECE];
    let zero = |at: usize| bytes.get(at..bytes.len().min(at + PIECE)).is_none_or(|p| ZEROS.starts_with(p));
    let mut at = 0;
    std::iter::from_fn(move || {
        while at < bytes.len() && zero(at) {
            at += PIECE;
        }
        let start = at;
        while at < bytes.len() && !zero(at) {
            at += PIECE;
        }
        (start < bytes.len()).then(|| start..at.min(bytes.len()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::raw::open_with_blocks;
    use crate::image::{Access, BlockFile as _, MemoryFile};

    fn raw(len: u64) -> (Arc<MemoryFile>, Arc<dyn Disk>) {
        let file = Arc::new(MemoryFile::with_len(len));
        let disk = open_with_blocks(Arc::clone(&file) as _, Access::ReadWrite, 512).unwrap();
        (file, disk)
    }

    #[test]
    fn copy_skips_zeros() {
        let size = (3 << 20) + 512;
        let ((_, from), (to_file, to)) = (raw(size), raw(size));
        for (at, byte) in [(0, 1), (8192 + 512, 2), ((1 << 20) - 512, 3), (1 << 20, 0), (size - 512, 4)] {
            from.write_at(&[IoSlice::new(&[byte; 512])], at).unwrap();
        }
        let mut last = 0;
        copy(&*from, &*to, &mut |at| {
            assert!(at >= last);
            last = at;
            ControlFlow::Continue(())
        })
        .unwrap();
        assert_eq!(last, size);
        let read = |disk: &dyn Disk| {
            let mut bytes = vec![1; usize::try_from(size).unwrap()];
            disk.read_at(&mut bytes, 0).unwrap();
            bytes
        };
        assert!(read(&*from) == read(&*to));
        assert_eq!(to_file.allocated(), 4 * 4096);
    }

    /// Records the step and the first byte of each write, and then truncates the source.
    struct Truncating {
        source: Arc<MemoryFile>,
        written: Vec<(u64, u64)>,
    }

    impl Sink for Truncating {
        fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
            self.written.push((offset / STEP, u64::from(data[0])));
            // No reader is this far ahead yet.
            self.source.set_len(30 * STEP).map_err(DiskError::Write)
        }
    }

    #[test]
    fn steps_are_written_in_order_until_one_cannot_be_read() {
        let (source, from) = raw(40 * STEP);
        for step in 0..40 {
            from.write_at(&[IoSlice::new(&vec![step; 1 << 20])], u64::from(step) * STEP).unwrap();
        }
        let mut sink = Truncating { source, written: Vec::new() };
        let mut proceed = |_| ControlFlow::Continue(());
        let result = Copier::new(&mut sink, Before::Zeros, &mut proceed).copy(&*from, 0..40 * STEP);
        assert!(matches!(result, Err(CopyError::Read(_))), "{result:?}");
        assert!(sink.written.iter().copied().eq((1..30).map(|step| (step, step))), "{:?}", sink.written);
    }

    #[test]
    fn destination_with_data_becomes_equal_and_only_known_differences_count() {
        let size = 3 * STEP;
        let (_, from) = raw(size);
        from.write_at(&[IoSlice::new(&[[1; PIECE], [0; PIECE], [2; PIECE]].concat())], 0).unwrap();
        for is_known in [true, false] {
            let (_, to) = raw(size);
            to.write_at(&[IoSlice::new(&[1; 3 * PIECE])], 0).unwrap();
            to.write_at(&[IoSlice::new(&[3; PIECE])], 2 * STEP).unwrap();
            let before = if is_known { Before::Disk(&*to) } else { Before::Unknown };
            let mut sink = &*to;
            let mut proceed = |_| ControlFlow::Continue(());
            let mut copier = Copier::new(&mut sink, before, &mut proceed);
            copier.copy(&*from, 0..size).unwrap();
            assert_eq!(copier.changed(), if is_known { 3 * PIECE as u64 } else { size });
            assert_eq!(crate::image::tools::compare(&*from, &*to, &mut proceed).unwrap(), None);
        }
    }

    #[test]
    fn cancelled_copy_returns_stopped_error() {
        let ((_, from), (_, to)) = (raw(1 << 20), raw(1 << 20));
        assert!(matches!(copy(&*from, &*to, &mut |_| ControlFlow::Break(())), Err(CopyError::Stopped)));
    }
}
