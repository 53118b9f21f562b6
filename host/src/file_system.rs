//! The kind of a file system, and the directories in which sysfs shows it and its device.

use std::fs::{self, File};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{StatFs, fstatfs, major, minor, statfs};

use crate::mounts;

/// The file systems that Lunkeep treats specially.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are the file systems' names")]
pub enum Kind {
    Btrfs,
    Ext4,
    F2fs,
    Nfs,
    Overlay,
    Proc,
    Ramfs,
    Smb,
    Tmpfs,
    Xfs,
    Zfs,
    /// Any other, or one that does not answer.
    Other,
}

impl Kind {
    /// The file system that holds an open file.
    pub fn of(file: impl AsFd) -> Self {
        fstatfs(file).map_or(Self::Other, Self::from_status)
    }

    /// The file system that holds `path`.
    #[must_use]
    pub fn at(path: &Path) -> Self {
        statfs(path).map_or(Self::Other, Self::from_status)
    }

    /// The magic numbers are those of statfs(2), and of `ZFS_SUPER_MAGIC` in OpenZFS.
    #[must_use]
    pub fn from_status(status: StatFs) -> Self {
        match i128::from(status.f_type) & 0xffff_ffff {
            0x9123_683e => Self::Btrfs,
            0xef53 => Self::Ext4,
            0xf2f5_2010 => Self::F2fs,
            0x6969 => Self::Nfs,
            0x794c_7630 => Self::Overlay,
            0x9fa0 => Self::Proc,
            0x8584_58f6 => Self::Ramfs,
            0xfe53_4d42 | 0xff53_4d42 => Self::Smb,
            0x0102_1994 => Self::Tmpfs,
            0x5846_5342 => Self::Xfs,
            0x2fc1_2fc1 => Self::Zfs,
            _ => Self::Other,
        }
    }

    /// Whether `SEEK_DATA` is known to find writes that are only in the page cache. The local file systems look
    /// there, and the clients of NFS and SMB write them back first. FUSE does neither (`fuse_lseek` in Linux).
    #[must_use]
    pub const fn reports_cached_writes(self) -> bool {
        !matches!(self, Self::Other)
    }
}

/// The drivers that have a directory in `/sys/fs` for each file system, from its first mount to its last unmount.
const DRIVERS: [&str; 4] = ["/sys/fs/ext4", "/sys/fs/xfs", "/sys/fs/f2fs", "/sys/fs/btrfs"];

/// A number for the local file system that holds `file`. It is the same in every container, and changes when the
/// file system is mounted again: it is the inode of a sysfs directory, and kernfs does not reuse those
/// (`__kernfs_new_node` in Linux).
#[must_use]
pub fn superblock(file: &File) -> Option<u64> {
    let [ext4, xfs, f2fs, btrfs] = DRIVERS.map(Path::new);
    let device = file.metadata().ok()?.dev();
    let directory = match Kind::of(file) {
        Kind::Ext4 => ext4.join(device_name(device)?),
        Kind::Xfs => xfs.join(device_name(device)?),
        Kind::F2fs => f2fs.join(device_name(device)?),
        Kind::Btrfs => btrfs_directory(btrfs, file)?,
        _ => return None,
    };
    Some(directory.metadata().ok()?.ino())
}

/// The [`superblock`] of every local file system of the host, also of those that a container cannot reach.
pub(crate) fn all_superblocks() -> Vec<u64> {
    let mut numbers = Vec::new();
    for driver in DRIVERS {
        for entry in fs::read_dir(driver).into_iter().flatten().flatten() {
            numbers.extend(entry.metadata().ok().map(|directory| directory.ino()));
        }
    }
    numbers.sort_unstable();
    numbers
}

/// The sysfs directory of the block device `number`.
pub(crate) fn device_directory(number: u64) -> Option<PathBuf> {
    Some(Path::new("/sys/class/block").join(device_name(number)?))
}

/// The name of the block device `number` in sysfs.
fn device_name(number: u64) -> Option<String> {
    if let Ok(link) = fs::read_link(format!("/sys/dev/block/{}:{}", major(number), minor(number))) {
        return Some(link.file_name()?.to_str()?.into());
    }
    // Podman masks that directory.
    let wanted = (major(number), minor(number));
    let devices = procfs::partitions().ok()?;
    let device = devices.into_iter().find(|device| (device.major.into(), device.minor.into()) == wanted)?;
    Some(device.name.replace('/', "!"))
}

/// Finds the sysfs directory through the mount's source device, because Btrfs names it by UUID and gives
/// files a virtual device number.
fn btrfs_directory(driver: &Path, file: &File) -> Option<PathBuf> {
    let source = PathBuf::from(mounts::entry_of(file)?.mount_source?);
    let source = source.canonicalize().unwrap_or(source);
    let name = source.file_name()?;
    let mut directories = fs::read_dir(driver).ok()?.flatten().map(|entry| entry.path());
    directories.find(|directory| directory.join("devices").join(name).exists())
}
