//! Free space for changes to images: what a merge needs, and reserves for a full file system.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate, statvfs};

use super::error::Shortage;
use crate::image::{Disk, DiskError, tools};
use crate::settings::paths::folder_of;
use crate::store::lun_folder;
use crate::store::snapshots::Catalog;

/// The size of a reserve file: 4 MiB for an empty VHDX child, and room for the LUN's catalog and state.
const RESERVE: u64 = 5 << 20;

/// The size of the reserve in a state directory: room for the records that move its disk to another file system.
const STATE_RESERVE: u64 = 32 << 10;

/// Space that a merge leaves for its metadata and for other writers.
const MARGIN: u64 = 8 << 20;

pub(crate) fn reserve_of(image: &Path) -> PathBuf {
    let mut name = image.as_os_str().to_owned();
    name.push(".lunkeep-reserve");
    name.into()
}

/// The free bytes in the directory of `file`; `None` if its file system does not report them.
fn available(file: &Path) -> Option<u64> {
    let found = statvfs(folder_of(file)).ok().filter(|found| found.f_blocks > 0)?;
    Some(found.f_bavail.saturating_mul(found.f_frsize))
}

/// The path of the reserve file that is shared by all clones in the directory of `image`.
fn shared_reserve_of(image: &Path) -> PathBuf {
    image.with_file_name(".lunkeep-reserve")
}

/// Preallocates a reserve file, which can be deleted to make room when the file system is full. Does so only
/// if `image` has snapshots or is a differencing disk, and enough space is free.
pub fn keep_reserve(image: &Path, is_child: bool) {
    let mut path = reserve_of(image);
    if Catalog::load(image).ok().flatten().is_none_or(|catalog| catalog.snapshots.is_empty()) {
        drop(fs::remove_file(path));
        if !is_child {
            return;
        }
        path = shared_reserve_of(image);
    }
    allocate(&path, RESERVE);
}

/// Preallocates the reserve in the state directory `folder`.
pub(crate) fn keep_state_reserve(folder: &Path) {
    allocate(&folder.join(lun_folder::RESERVE), STATE_RESERVE);
}

/// Preallocates a reserve of `len` bytes at `path`, unless it exists or space is short.
fn allocate(path: &Path, len: u64) {
    if available(path).is_some_and(|free| free >= 2 * len) {
        create_reserve(path, len);
    }
}

/// Like [`allocate`], but takes most of what is free if that is less. It is for a reserve that was just used.
#[cfg(feature = "cli")]
pub(crate) fn allocate_up_to(path: &Path, len: u64) {
    if path.symlink_metadata().is_ok_and(|found| found.len() < len) {
        drop(release(path));
    }
    create_reserve(path, len.min(available(path).unwrap_or(0) / 8 * 7));
}

fn create_reserve(path: &Path, len: u64) {
    // A copy of a reserve has lost its space.
    if path.symlink_metadata().is_ok_and(|found| found.len() > 0 && found.blocks() == 0) {
        drop(fs::remove_file(path));
    }
    if let Ok(file) = File::options().write(true).create_new(true).mode(0o600).open(path)
        && fallocate(&file, FallocateFlags::empty(), 0, len).is_err()
    {
        drop(fs::remove_file(path));
    }
}

/// Deletes the reserve in the state directory `folder`, if its file system is almost full.
pub(crate) fn use_state_reserve(folder: &Path) {
    use_if_short(&folder.join(lun_folder::RESERVE));
}

/// Deletes the reserve at `path`, if its file system is almost full.
pub(crate) fn use_if_short(path: &Path) {
    if available(path).is_some_and(|free| free < RESERVE) {
        drop(release(path));
    }
}

/// Syncs too, because some file systems reuse blocks only once their release is durable.
fn release(reserve: &Path) -> io::Result<()> {
    fs::remove_file(reserve)?;
    File::open(folder_of(reserve))?.sync_all()
}

/// Frees space by deleting the reserve file of each image whose file system is almost full.
pub fn use_reserves(images: &[&Path]) {
    let needed = RESERVE.saturating_mul(images.len() as u64);
    let short: Vec<_> =
        images.iter().filter(|image| available(image).is_some_and(|free| free < needed)).collect();
    for image in short {
        drop(release(&reserve_of(image)).or_else(|_| release(&shared_reserve_of(image))));
    }
}

/// The space that merging a child image will allocate in the parent's file.
pub(crate) struct Need {
    pub(crate) parent: PathBuf,
    pub(crate) bytes: u64,
}

/// Checks that all merges fit at the same time.
pub(crate) fn check(needs: &[Need]) -> Result<(), Shortage> {
    let mut devices: BTreeMap<u64, (&Path, u64)> = BTreeMap::new();
    for Need { parent, bytes } in needs.iter().filter(|need| need.bytes > 0) {
        // Ignore errors here: opening the file reports them.
        let device = parent.metadata().map_or(0, |found| found.dev());
        devices.entry(device).or_insert((parent, MARGIN)).1 += bytes;
    }
    for (parent, needed) in devices.into_values() {
        if let Some(free) = available(parent).filter(|free| *free < needed) {
            return Err(Shortage { folder: folder_of(parent).into(), needed, free });
        }
    }
    Ok(())
}

/// The bytes that `child` stores and `parent` does not.
pub(crate) fn growth(child: &dyn Disk, parent: &dyn Disk) -> Result<u64, DiskError> {
    let stored = |disk: &dyn Disk| {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        tools::map(disk, |run| {
            ranges.extend((run.own && run.mapped).then(|| run.offset..run.offset + run.length))
        })
        .map(|()| ranges)
    };
    let old = stored(parent)?;
    let new_bytes = |range: Range<u64>| {
        let first = old.partition_point(|old| old.end <= range.start);
        let overlaps = old.iter().skip(first).take_while(|old| old.start < range.end);
        let shared: u64 = overlaps.map(|old| old.end.min(range.end) - old.start.max(range.start)).sum();
        range.end - range.start - shared
    };
    Ok(stored(child)?.into_iter().map(new_bytes).sum())
}
