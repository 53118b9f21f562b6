//! Compares a file with an earlier state, for a period in which this process does not write it.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::fs::{Advice, AtFlags, StatxFlags, fadvise, statx};

use super::HostFile;
use super::device::WriteCounter;
use crate::backend::file::stamps::Stamp;

/// If the file could not be read, it never matches.
#[derive(Debug, Default)]
pub(crate) struct Baseline(Option<Stamp>);

impl Baseline {
    /// Blocks.
    pub(crate) fn of(file: &HostFile) -> Self {
        Self(inspect(file, Stamp::of).ok().inspect(|stamp| await_next_tick(stamp.modified)))
    }

    /// Blocks.
    pub(crate) fn matches(&self, file: &HostFile) -> io::Result<bool> {
        let Some(stamp) = &self.0 else { return Ok(false) };
        Ok(inspect(file, |file| stamp.is_untouched(file))? && file.try_check_header().is_ok())
    }
}

/// Waits until a write would give the file another modification time. Linux takes it from a clock that ticks
/// at least every 10 ms, and some file systems store whole seconds, or even ones (FAT).
fn await_next_tick(modified: SystemTime) {
    let is_coarse = modified.duration_since(UNIX_EPOCH).is_ok_and(|time| time.subsec_nanos() == 0);
    let tick = Duration::from_millis(if is_coarse { 2020 } else { 20 });
    let age = modified.elapsed().unwrap_or_default();
    std::thread::sleep(tick.saturating_sub(age));
}

/// Calls `work` once the file's times or write statistics are current.
fn inspect<T>(file: &HostFile, work: impl FnOnce(&File) -> io::Result<T>) -> io::Result<T> {
    if file.device.is_some() {
        // A sync through the image's descriptor would consume a writeback error that its next flush must report.
        let device = File::open(format!("/proc/self/fd/{}", file.file.as_raw_fd()))?;
        WriteCounter::count_buffered(&device);
        // The cached pages would hide a write to an underlying file or device.
        fadvise(&device, 0, None, Advice::DontNeed)?;
        return work(&device);
    }
    // This refreshes the attribute cache of a network file system; see statx(2).
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
    let _ = statx(&file.file, "", flags, StatxFlags::SIZE | StatxFlags::MTIME);
    work(&file.file)
}
