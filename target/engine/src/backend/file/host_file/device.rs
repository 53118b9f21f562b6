//! The size, capabilities and write statistics of a block device.
//!
//! On a block device `fallocate(PUNCH_HOLE)` is a write-zeroes request that may deallocate and `ZERO_RANGE`
//! is one that must not; neither is a discard (`blkdev_fallocate` in Linux). dm-thin has no write-zeroes and
//! frees space only by `BLKDISCARD`, which ignores partial chunks and promises nothing about later reads. The
//! loop driver turns both discard and write-zeroes into a hole in its backing file.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::{SeekFrom, ioctl_blksszget, major, minor, seek};

use crate::backend::file::host_lock::BackingLock;
use crate::image::{Access, Deallocation};

/// An open block device.
#[derive(Debug)]
pub(super) struct Device {
    /// The usable length: the device's size when it was opened or last grown.
    len: AtomicU64,
    /// Logical sector size in bytes.
    pub(super) sector: u32,
    pub(super) deallocation: Deallocation,
    _backing: Option<BackingLock>,
}

impl Device {
    pub(super) fn of(file: &File, path: &Path, access: Access) -> io::Result<Self> {
        Ok(Self {
            len: AtomicU64::new(seek(file, SeekFrom::End(0))?),
            sector: ioctl_blksszget(file)?,
            deallocation: deallocation(&sysfs_of(file)?),
            _backing: BackingLock::take(path, access)?,
        })
    }

    pub(super) fn len(&self) -> u64 {
        self.len.load(Ordering::Acquire)
    }

    /// Updates the usable length after the block device has been enlarged. `len` must be the device's size,
    /// optionally rounded down to a multiple of 4096. A smaller size is rejected, because the target would
    /// use the whole device after a restart anyway.
    pub(super) fn grow(&self, file: &File, len: u64) -> io::Result<()> {
        let size = seek(file, SeekFrom::End(0))?;
        let refusal = if len > size {
            format!("the block device has {size} bytes; enlarge it to {len} bytes first")
        } else if len < self.len() {
            format!("the block device has {size} bytes and is used whole; shrink it with its own tools")
        } else if len != size && len != size - size % 4096 {
            format!("the block device has {size} bytes and is used whole; give that size")
        } else {
            self.len.store(size, Ordering::Release);
            return Ok(());
        };
        Err(io::Error::new(io::ErrorKind::Unsupported, refusal))
    }
}

fn sysfs_of(device: &File) -> io::Result<PathBuf> {
    let number = device.metadata()?.rdev();
    Ok(format!("/sys/dev/block/{}:{}", major(number), minor(number)).into())
}

/// The sysfs directory of the whole disk.
fn disk_of(sysfs: &Path) -> PathBuf {
    if sysfs.join("partition").exists() { sysfs.join("..") } else { sysfs.to_owned() }
}

fn has_statistics(sysfs: &Path) -> bool {
    let is_off = fs::read(disk_of(sysfs).join("queue/iostats")).is_ok_and(|flag| flag.starts_with(b"0"));
    // Device mapper may keep statistics although this flag is 0.
    !is_off || sysfs.join("dm").exists()
}

/// Detects writes and discards that reach a device from this host, by its I/O statistics.
#[derive(Debug)]
pub(crate) struct WriteCounter {
    stat: File,
    initial: [u64; 2],
}

impl WriteCounter {
    /// Returns `None` if the statistics are turned off, or sysfs is not available.
    pub(crate) fn open(device: &File) -> io::Result<Option<Self>> {
        let sysfs = sysfs_of(device)?;
        if !has_statistics(&sysfs) {
            return Ok(None);
        }
        let stat = match File::open(sysfs.join("stat")) {
            Err(error)
                if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) =>
            {
                return Ok(None);
            }
            stat => stat?,
        };
        Self::count_buffered(device);
        Ok(Some(Self { initial: Self::read(&stat)?, stat }))
    }

    /// Sends buffered writes to the device, so that they are counted.
    pub(crate) fn count_buffered(device: &File) {
        // A read-only device may reject the flush.
        drop(device.sync_data());
    }

    pub(crate) fn is_unchanged(&self) -> io::Result<bool> {
        Ok(Self::read(&self.stat)? == self.initial)
    }

    /// The sectors written and discarded (`Documentation/block/stat.rst` in Linux).
    fn read(stat: &File) -> io::Result<[u64; 2]> {
        let mut bytes = [0; 512];
        let len = stat.read_at(&mut bytes, 0)?;
        let text = String::from_utf8_lossy(&bytes[..len]);
        Ok([6, 13]
            .map(|index| text.split_whitespace().nth(index).and_then(|it| it.parse().ok()).unwrap_or(0)))
    }
}

/// Reads the queue limits in a device's sysfs directory. Without sysfs, deallocation counts as unsupported.
fn deallocation(sysfs: &Path) -> Deallocation {
    let disk = disk_of(sysfs);
    let limit = |name: &str| {
        let text = fs::read_to_string(disk.join("queue").join(name)).unwrap_or_default();
        text.trim().parse::<u64>().unwrap_or(0)
    };
    // Write-zeroes support is not enough, because a thin SCSI disk may allocate space for the zeros. Newer
    // kernels report whether write-zeroes deallocates.
    let zeroes_deallocate = limit("write_zeroes_unmap_max_bytes") > 0 || disk.join("loop").exists();
    if limit("discard_max_bytes") == 0 {
        Deallocation::Unsupported
    } else if zeroes_deallocate && limit("write_zeroes_max_bytes") > 0 {
        Deallocation::Zeroing
    } else {
        let granularity = limit("discard_granularity").max(1).next_multiple_of(4096);
        Deallocation::Discarding { granularity: u32::try_from(granularity).unwrap_or(1 << 31) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deallocation_method_is_chosen_from_sysfs_queue_limits() {
        let discarding = |granularity| Deallocation::Discarding { granularity };
        for (name, limits, expected) in [
            ("hard disk", [0, 0, 1 << 25, 0], Deallocation::Unsupported),
            ("dm-thin", [1 << 26, 1 << 16, 0, 0], discarding(1 << 16)),
            ("thin SCSI disk", [1 << 30, 512, 1 << 25, 0], discarding(4096)),
            ("NVMe with DEAC", [1 << 30, 512, 1 << 25, 1 << 25], Deallocation::Zeroing),
            ("loop", [1 << 30, 4096, 1 << 30, 0], Deallocation::Zeroing),
        ] {
            let disk = tempfile::tempdir().unwrap();
            for directory in ["queue", "p1/partition", name] {
                fs::create_dir_all(disk.path().join(directory)).unwrap();
            }
            let files = [
                "discard_max_bytes",
                "discard_granularity",
                "write_zeroes_max_bytes",
                "write_zeroes_unmap_max_bytes",
            ];
            for (file, limit) in files.iter().zip(limits) {
                fs::write(disk.path().join("queue").join(file), format!("{limit}\n")).unwrap();
            }
            assert_eq!(deallocation(disk.path()), expected, "{name}");
            assert_eq!(deallocation(&disk.path().join("p1")), expected, "partition of {name}");
        }
    }
}
