//! Zeroes ranges, deallocates ranges and finds holes, with fallbacks for storage that lacks these operations.
//!
//! A deallocation request never allocates space. If the storage cannot punch a hole, the range is read and
//! only its non-zero parts are overwritten with zeros.

use std::fs::OpenOptions;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::sync::atomic::{AtomicBool, Ordering};

use lunkeep_host::file_system::Kind;
use rustix::fs::{FallocateFlags, OFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;

use super::{HostFile, sys};
use crate::image::copy::data_runs;
use crate::image::{BlockFile, Deallocation};

const PUNCH: FallocateFlags = FallocateFlags::PUNCH_HOLE.union(FallocateFlags::KEEP_SIZE);
const ZERO: FallocateFlags = FallocateFlags::ZERO_RANGE.union(FallocateFlags::KEEP_SIZE);

/// Zeros are written in pieces of this size.
static ZEROS: [u8; 64 * 1024] = [0; 64 * 1024];

/// Bytes read at a time when looking for data to overwrite.
const SCAN: u64 = 1 << 20;

/// The usual file system block size; also the buffer alignment for direct I/O.
const PAGE: usize = 4096;

/// Pages per `mincore` call.
const RESIDENCY_PAGES: u64 = 4096;

fn length(range: &Range<u64>) -> usize {
    usize::try_from(range.end - range.start).unwrap_or(usize::MAX)
}

impl HostFile {
    /// Calls `fallocate` with `flags`. If they are unsupported, returns `Ok(false)` and sets `unable`, so
    /// that later calls skip the attempt.
    pub(super) fn allocate(
        &self,
        unable: &AtomicBool,
        flags: FallocateFlags,
        range: &Range<u64>,
    ) -> io::Result<bool> {
        if unable.load(Ordering::Relaxed) {
            return Ok(false);
        }
        loop {
            match fallocate(&self.file, flags, range.start, range.end.saturating_sub(range.start)) {
                Ok(()) => return Ok(true),
                Err(Errno::INTR) => {}
                Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::NODEV) => {
                    unable.store(true, Ordering::Relaxed);
                    return Ok(false);
                }
                // The range is not aligned to the device's sectors. Other ranges may still work.
                Err(Errno::INVAL) => return Ok(false),
                Err(e) => return Err(e.into()),
            }
        }
    }

    /// Probes a file system by punching a hole past the end of the file. A read-only file cannot be probed,
    /// but is never punched.
    pub(super) fn probe_deallocation(&self) -> Deallocation {
        if let Some(device) = &self.device {
            return device.deallocation;
        }
        if let Ok(len) = self.len() {
            // Renew the cache record first, because the probe updates the file's timestamps.
            self.renew_cache_record();
            let start = len.next_multiple_of(PAGE as u64);
            // `allocate` sets `cannot_punch` if hole punching is unsupported. Ignore other errors, which are
            // inconclusive.
            drop(self.allocate(&self.cannot_punch, PUNCH, &(start..start + PAGE as u64)));
        }
        if self.cannot_punch.load(Ordering::Relaxed) {
            Deallocation::Unsupported
        } else {
            Deallocation::Zeroing
        }
    }

    /// See [`BlockFile::zero_range`].
    pub(super) fn zero(&self, range: Range<u64>) -> io::Result<()> {
        if range.is_empty()
            || self.allocate(&self.cannot_zero, ZERO, &range)?
            || self.allocate(&self.cannot_punch, PUNCH, &range)?
        {
            return Ok(());
        }
        self.write_zeros(range)
    }

    /// See [`BlockFile::punch_hole`]. Do not call this for a device that can deallocate only by discard.
    pub(super) fn punch(&self, range: Range<u64>) -> io::Result<()> {
        if range.is_empty() {
            return Ok(());
        }
        let Some(device) = &self.device else {
            if self.allocate(&self.cannot_punch, PUNCH, &range)? {
                return Ok(());
            }
            return self.overwrite_data(|buf, at| BlockFile::read_exact_at(self, buf, at), 1, range);
        };
        let sector = u64::from(device.sector);
        let mut rest = [range.clone(), 0..0];
        // Punch only if the device's write-zeroes is known to deallocate. On other thin devices it could
        // allocate space.
        if device.deallocation == Deallocation::Zeroing {
            let whole = whole_units(&range, sector);
            if !whole.is_empty() && self.allocate(&self.cannot_punch, PUNCH, &whole)? {
                rest = [range.start..whole.start, whole.end..range.end];
            }
        }
        for range in rest.into_iter().filter(|range| !range.is_empty()) {
            // Bypass the page cache: a discard or a failed punch zeroes parts of cached pages without
            // dirtying them, so they may differ from the device.
            let direct = OpenOptions::new()
                .read(true)
                .custom_flags(OFlags::DIRECT.bits().cast_signed())
                .open(format!("/proc/self/fd/{}", self.file.as_raw_fd()))?;
            self.overwrite_data(|buf, at| direct.read_exact_at(buf, at), sector, range)?;
        }
        Ok(())
    }

    /// Discards the whole units of a block device that lie within `range`.
    pub(super) fn discard_units(&self, range: &Range<u64>, granularity: u32) -> io::Result<()> {
        let whole = whole_units(range, granularity.into());
        if whole.is_empty() {
            return Ok(());
        }
        match sys::discard(&self.file, &whole) {
            // Ignore EOPNOTSUPP: a discard is only a hint, and a stacked device can lose discard support
            // while it is open.
            Ok(()) | Err(Errno::OPNOTSUPP) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Overwrites the non-zero pages of `range`, which are already allocated, with zeros. Reads `source` in
    /// multiples of `sector`.
    fn overwrite_data(
        &self,
        source: impl Fn(&mut [u8], u64) -> io::Result<()>,
        sector: u64,
        range: Range<u64>,
    ) -> io::Result<()> {
        let end = range.end.min(self.len()?);
        let mut memory = vec![0; length(&(0..SCAN.min(range.end - range.start) + 2 * sector)) + PAGE];
        let misaligned = memory.as_ptr().align_offset(PAGE).min(PAGE);
        let buffer = &mut memory[misaligned..];
        let mut at = range.start;
        while let Some(data) = self.data_in(at..end)? {
            // After an unaligned start, read only to the next page boundary. A chunk that straddles two file
            // pages could be written partly into a hole.
            let step = if data.start.is_multiple_of(PAGE as u64) { SCAN } else { PAGE as u64 };
            let part = data.start..data.end.min((data.start / step + 1) * step);
            let read = part.start / sector * sector..part.end.next_multiple_of(sector);
            source(&mut buffer[..length(&read)], read.start)?;
            let bytes = &buffer[length(&(read.start..part.start))..][..length(&part)];
            for run in data_runs(bytes) {
                self.write_zeros(part.start + run.start as u64..part.start + run.end as u64)?;
            }
            at = part.end;
        }
        Ok(())
    }

    fn write_zeros(&self, range: Range<u64>) -> io::Result<()> {
        for at in range.clone().step_by(ZEROS.len()) {
            BlockFile::write_all_at(self, &ZEROS[..length(&(at..range.end)).min(ZEROS.len())], at)?;
        }
        Ok(())
    }

    /// Returns the first subrange of `range` that may hold data. `range` must lie within the file.
    pub(super) fn data_in(&self, range: Range<u64>) -> io::Result<Option<Range<u64>>> {
        if range.is_empty() || self.device.is_some() {
            return Ok(Some(range).filter(|range| !range.is_empty()));
        }
        if self.is_on_ramfs() {
            return self.resident_in(&range);
        }
        if !self.knows_holes() {
            return Ok(Some(range));
        }
        let start = match seek(&self.file, SeekFrom::Data(range.start)) {
            Ok(start) => start,
            Err(Errno::NXIO) => return Ok(None),
            // On other errors, report the whole range as data, which is always safe. On SMB, `SEEK_DATA`
            // fails with EIO if several extents follow the offset.
            Err(_) => return Ok(Some(range)),
        };
        let end = seek(&self.file, SeekFrom::Hole(start)).unwrap_or(range.end);
        // Another thread may punch a hole between the two seeks, so keep the range non-empty.
        Ok(Some(start..end.max(start.saturating_add(1)).min(range.end)).filter(|r| !r.is_empty()))
    }

    /// Whether a range that the file system reports as a hole has no writes in the page cache.
    fn knows_holes(&self) -> bool {
        // Writes to an extent bypass this object.
        let sees_all_writes = !self.has_extents || !self.is_owned.load(Ordering::Relaxed);
        self.file_system().reports_cached_writes() || sees_all_writes && self.unsynced.is_empty()
    }

    fn file_system(&self) -> Kind {
        *self.file_system.get_or_init(|| Kind::of(&self.file))
    }

    pub(super) fn is_on_ramfs(&self) -> bool {
        self.device.is_none() && self.file_system() == Kind::Ramfs
    }

    /// Reads without touching holes, which on ramfs would allocate them.
    pub(super) fn read_around_holes(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let (mut at, end) = (offset, offset.saturating_add(buf.len() as u64));
        if end > self.len()? && !buf.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        buf.fill(0);
        while let Some(data) = self.data_in(at..end)? {
            self.file
                .read_exact_at(&mut buf[length(&(offset..data.start))..][..length(&data)], data.start)?;
            at = data.end;
        }
        Ok(())
    }

    /// Finds data on ramfs, which reports no holes and allocates a hole when it is read. Its pages are never
    /// evicted, so the holes are the pages that are not resident.
    fn resident_in(&self, range: &Range<u64>) -> io::Result<Option<Range<u64>>> {
        let page = sys::page_size();
        let (mut first, end) = (range.start / page, range.end.div_ceil(page));
        while first < end {
            let window = first..end.min(first + RESIDENCY_PAGES);
            let pages = sys::resident_pages(&self.file, first, length(&window))?;
            let mut resident = window.clone().zip(pages).skip_while(|(_, resident)| !resident);
            if let Some((start, _)) = resident.next() {
                let stop = resident.find(|(_, resident)| !resident).map_or(window.end, |(stop, _)| stop);
                return Ok(Some((start * page).max(range.start)..(stop * page).min(range.end)));
            }
            first = window.end;
        }
        Ok(None)
    }
}

/// `range` shrunk to multiples of `unit`; may be empty.
fn whole_units(range: &Range<u64>, unit: u64) -> Range<u64> {
    range.start.next_multiple_of(unit)..range.end / unit * unit
}
