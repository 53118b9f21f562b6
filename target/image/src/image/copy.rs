//! Copies one disk to another, skipping zeros. Threads read ahead, which spreads the decoding of a compressed
//! image over the processors. The caller's thread writes, in ascending order.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::ops::{ControlFlow, Range};
use std::sync::mpsc;
use std::thread::{self, Scope};

use super::{BlockStatus, Disk, DiskError};

/// Bytes read at a time.
const STEP: u64 = 1 << 20;
/// Granularity of zero detection: the usual file system block size.
const PIECE: usize = 4096;
/// Threads that read or decode. More would only wait for the one that writes.
const THREADS_MAX: u8 = 8;
/// Steps that each thread reads ahead.
const AHEAD: usize = 2;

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

/// Copies all of `from` to `to`, which must be at least as large and all zeros. After each step, `progress`
/// receives the offset reached and may cancel the copy. Does not flush.
///
/// # Errors
/// Fails if a read or write fails or the copy is cancelled, leaving a partial copy in `to`.
pub fn copy(
    from: &dyn Disk,
    to: &dyn Disk,
    progress: &mut dyn FnMut(u64) -> ControlFlow<()>,
) -> Result<(), CopyError> {
    copy_with(from, &mut |offset, bytes| to.write_at(&[IoSlice::new(bytes)], offset), progress)
}

/// Receives each run of data, with its offset.
pub type Sink<'a> = dyn FnMut(u64, &[u8]) -> Result<(), DiskError> + 'a;

/// Like [`copy`], for a destination that is not a [`Disk`].
pub fn copy_with(
    from: &dyn Disk,
    write: &mut Sink<'_>,
    progress: &mut dyn FnMut(u64) -> ControlFlow<()>,
) -> Result<(), CopyError> {
    thread::scope(|scope| {
        let readers: Vec<_> = (0..threads()).map(|_| Reader::start(scope, from)).collect::<Result<_, _>>()?;
        let mut turns = readers.iter().cycle();
        let (mut pending, mut spare) = (VecDeque::new(), Vec::new());
        let size = from.geometry().size;
        // The rest of the current run of data, which no reader has been asked for yet.
        let mut run = 0..0;
        loop {
            if progress(pending.front().map_or(run.start, |(at, _)| *at)).is_break() {
                return Err(CopyError::Stopped);
            }
            if run.is_empty() && run.end < size {
                let (status, len) = from.block_status(run.end, size - run.end).map_err(CopyError::Read)?;
                let end = run.end + len;
                run = if status == BlockStatus::Deallocated { end..end } else { run.end..end };
            } else if !run.is_empty()
                && pending.len() < readers.len() * AHEAD
                && let Some(reader) = turns.next()
            {
                let step = STEP.min(run.end - run.start);
                let mut buf: Vec<u8> = spare.pop().unwrap_or_default();
                buf.resize(usize::try_from(step).unwrap_or(0), 0);
                // A reader ends early only by a panic, which the scope passes on.
                drop(reader.requests.send((run.start, buf)));
                pending.push_back((run.start, reader));
                run.start += step;
            } else if let Some((at, reader)) = pending.pop_front() {
                let buf = reader.replies.recv().map_err(|_| CopyError::Stopped)?.map_err(CopyError::Read)?;
                for data in data_runs(&buf) {
                    write(at + data.start as u64, &buf[data]).map_err(CopyError::Write)?;
                }
                spare.push(buf);
            } else {
                return Ok(());
            }
        }
    })
}

/// The number of threads that read or decode a source.
pub(super) fn threads() -> u8 {
    let processors = thread::available_parallelism().map_or(1, usize::from);
    u8::try_from(processors).unwrap_or(u8::MAX).min(THREADS_MAX)
}

/// A thread that fills buffers from the given offsets, in order. It ends when this is dropped.
struct Reader {
    requests: mpsc::Sender<(u64, Vec<u8>)>,
    replies: mpsc::Receiver<Result<Vec<u8>, DiskError>>,
}

impl Reader {
    fn start<'a>(scope: &'a Scope<'a, '_>, from: &'a dyn Disk) -> Result<Self, CopyError> {
        let (requests, requested) = mpsc::channel();
        let (reply, replies) = mpsc::channel();
        let read = |(at, mut buf): (u64, Vec<u8>)| from.read_at(&mut buf, at).map(|()| buf);
        let work = move || drop(requested.into_iter().map(read).try_for_each(|read| reply.send(read)));
        let started = thread::Builder::new().name("read-ahead".into()).spawn_scoped(scope, work);
        started.map(|_| Self { requests, replies }).map_err(|error| CopyError::Read(DiskError::Read(error)))
    }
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
    use std::sync::Arc;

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

    #[test]
    fn steps_are_written_in_order_until_one_cannot_be_read() {
        let (file, from) = raw(40 * STEP);
        for step in 0..40 {
            from.write_at(&[IoSlice::new(&vec![step; 1 << 20])], u64::from(step) * STEP).unwrap();
        }
        let mut written = Vec::new();
        let mut write = |at, bytes: &[u8]| {
            written.push((at / STEP, u64::from(bytes[0])));
            // No reader is this far ahead yet.
            file.set_len(30 * STEP).map_err(DiskError::Write)
        };
        let result = copy_with(&*from, &mut write, &mut |_| ControlFlow::Continue(()));
        assert!(matches!(result, Err(CopyError::Read(_))), "{result:?}");
        assert!(written.iter().copied().eq((1..30).map(|step| (step, step))), "{written:?}");
    }

    #[test]
    fn cancelled_copy_returns_stopped_error() {
        let ((_, from), (_, to)) = (raw(1 << 20), raw(1 << 20));
        assert!(matches!(copy(&*from, &*to, &mut |_| ControlFlow::Break(())), Err(CopyError::Stopped)));
    }
}
