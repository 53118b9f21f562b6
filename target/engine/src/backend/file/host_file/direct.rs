//! Direct I/O (`O_DIRECT`), which needs aligned memory, offsets and lengths.
//!
//! With `cache=none` all I/O of the file goes this way, metadata included: Linux can lose writes where cached and
//! direct ones meet in one page (open(2), "O_DIRECT"). Unaligned requests are bounced through an aligned buffer.
//! Otherwise only some reads do ([`redirect`]).

use std::fs::File;
use std::io::{self, IoSlice};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use lunkeep_host::descriptors;
use parking_lot::Mutex;
use rustix::fs::{
    Advice, AtFlags, Mode, OFlags, StatxFlags, fadvise, fcntl_getfl, fcntl_setfl, major, minor, open, statx,
};

use super::{disable_atime, sys};
use crate::backend::buffer::Buffer;
use crate::image::Extent;

/// Longest bounce buffer of a read.
const READ_CHUNK: usize = 1 << 20;

/// The direct I/O state of one open file.
#[derive(Debug, Default)]
pub(super) struct Direct {
    /// Zero while the file uses the page cache.
    alignment: AtomicUsize,
    /// Held by a write that has to read the rest of a sector first.
    partial_write: Mutex<()>,
}

impl Direct {
    pub(super) fn alignment(&self) -> Option<usize> {
        Some(self.alignment.load(Ordering::Relaxed)).filter(|alignment| *alignment > 0)
    }

    /// See [`BlockFile::set_direct_io`](crate::image::BlockFile::set_direct_io).
    pub(super) fn set(&self, file: &File, block: Option<u32>) -> io::Result<()> {
        let cached = fcntl_getfl(file)? - OFlags::DIRECT;
        let enabled = block.map(|block| enable(file, cached, block as usize)).transpose();
        let alignment = *enabled.as_ref().unwrap_or(&None);
        if alignment.is_none() {
            fcntl_setfl(file, cached)?;
        }
        self.alignment.store(alignment.unwrap_or(0), Ordering::Relaxed);
        enabled.map(drop)
    }

    pub(super) fn write(
        &self,
        file: &File,
        alignment: usize,
        bufs: &[IoSlice<'_>],
        offset: u64,
    ) -> io::Result<()> {
        let data = Buffer::gather(bufs, alignment);
        let head = within(offset, alignment);
        if data.is_empty() || head == 0 && data.len().is_multiple_of(alignment) {
            return file.write_all_at(&data, offset);
        }
        // Only metadata writes get here: payload is written in logical blocks, whose alignment `enable` has
        // checked.
        let _alone = self.partial_write.lock();
        let start = offset - head as u64;
        let mut whole = Buffer::aligned((head + data.len()).next_multiple_of(alignment), alignment);
        let stored = read_up_to(file, alignment, &mut whole, start)?;
        whole[stored..].fill(0);
        whole[head..head + data.len()].copy_from_slice(&data);
        file.write_all_at(&whole, start)?;
        if stored < whole.len() {
            // Truncate the alignment padding that was written past the end of the file.
            file.set_len(start + stored.max(head + data.len()) as u64)?;
        }
        Ok(())
    }
}

/// Makes a read of `extent` direct if none of its `len` bytes is cached, and if then `is_wanted`. May block.
///
/// A cached page can be newer than the disk for good, after a failed writeback. Linux writes back any dirty page
/// that this check misses before it reads (`kiocb_write_and_wait`). If that fails, the next sync still does too,
/// because each open file reports the error once (`file_check_and_advance_wb_err`).
pub(crate) fn redirect(extent: &mut Extent, len: u64, is_wanted: impl FnOnce() -> bool) -> bool {
    let Some(direct) = extent.direct.take() else { return false };
    let Some((file, alignment)) = direct.get_or_init(|| reopen(extent.file())) else { return false };
    let (offset, page) = (extent.offset(), sys::page_size());
    let count = usize::try_from((offset + len).div_ceil(page) - offset / page).unwrap_or(usize::MAX);
    let is_direct = within(offset | len, *alignment) == 0
        && sys::resident_pages(extent.file(), offset / page, count).is_ok_and(|pages| !pages.contains(&true))
        && is_wanted();
    if is_direct {
        extent.set_file(file.clone(), *alignment);
    }
    is_direct
}

/// Opens `file` again for direct reads, if its file system reports that it has them. The locks belong to the first
/// open file, and are not affected.
fn reopen(file: &File) -> Option<(Arc<File>, usize)> {
    let alignment = reported_alignment(file)?;
    let flags = OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC;
    let second = File::from(open(format!("/proc/self/fd/{}", file.as_raw_fd()), flags, Mode::empty()).ok()?);
    disable_atime(&second);
    (!descriptors::is_scarce(&second)).then(|| (Arc::new(second), alignment))
}

/// Sets `O_DIRECT`, and returns the alignment that it needs.
fn enable(file: &File, cached: OFlags, block: usize) -> io::Result<usize> {
    let unsupported = |reason: String| io::Error::new(io::ErrorKind::Unsupported, reason);
    let no_direct_io = || unsupported("its file system does not support direct I/O".into());
    fcntl_setfl(file, cached | OFlags::DIRECT).map_err(|_| no_direct_io())?;
    // From Linux 6.14, XFS reports its block size as the alignment of a file with shared blocks, but still
    // accepts sector-aligned I/O. So probe if the reported alignment is too large.
    let reported = reported_alignment(file);
    let usable = reported.filter(|alignment| *alignment <= block).or_else(|| probed_alignment(file));
    let alignment = usable.or(reported).ok_or_else(no_direct_io)?;
    if alignment > block {
        return Err(unsupported(format!(
            "direct I/O on its storage needs blocks of {alignment} bytes, and the LUN has blocks of {block}"
        )));
    }
    // Cached pages are of no use any more, and every direct write would have to invalidate them.
    let _ = fadvise(file, 0, None, Advice::DontNeed);
    Ok(alignment)
}

/// The alignment that `STATX_DIOALIGN` reports (statx(2)), from Linux 6.1 and on some file systems.
fn reported_alignment(file: &File) -> Option<usize> {
    let found = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN).ok()?;
    let is_reported = found.stx_mask & StatxFlags::DIOALIGN.bits() != 0 && found.stx_dio_offset_align > 0;
    is_reported.then_some(found.stx_dio_offset_align.max(found.stx_dio_mem_align) as usize)
}

/// Probes for the shortest read that the kernel accepts. The result is at least the device's sector size,
/// because a read of a hole is accepted at any length.
fn probed_alignment(file: &File) -> Option<usize> {
    let device = file.metadata().ok()?.dev();
    let disk = format!("/sys/dev/block/{}:{}", major(device), minor(device));
    // A partition has no `queue` directory in sysfs, so also try the parent disk.
    let sector = ["queue", "../queue"].into_iter().find_map(|queue| {
        std::fs::read_to_string(format!("{disk}/{queue}/logical_block_size")).ok()?.trim().parse().ok()
    });
    let is_accepted = |len| file.read_at(&mut Buffer::aligned(len, 4096), 0).is_ok();
    [512, 4096].into_iter().find(|&len| len >= sector.unwrap_or(0) && is_accepted(len))
}

pub(super) fn read(file: &File, alignment: usize, buf: &mut [u8], offset: u64) -> io::Result<()> {
    let mut at = offset;
    for part in buf.chunks_mut(READ_CHUNK) {
        let head = within(at, alignment);
        let mut whole = Buffer::aligned((head + part.len()).next_multiple_of(alignment), alignment);
        if read_up_to(file, alignment, &mut whole, at - head as u64)? < head + part.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        part.copy_from_slice(&whole[head..head + part.len()]);
        at += part.len() as u64;
    }
    Ok(())
}

/// Reads until `buf` is full or the file ends, and returns the count.
fn read_up_to(file: &File, alignment: usize, buf: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut count = 0;
    // An unaligned count means that the file ends there.
    while count < buf.len() && count.is_multiple_of(alignment) {
        match file.read_at(&mut buf[count..], offset + count as u64) {
            Ok(0) => break,
            Ok(read) => count += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(count)
}

fn within(offset: u64, alignment: usize) -> usize {
    usize::try_from(offset % alignment as u64).unwrap_or(0)
}
