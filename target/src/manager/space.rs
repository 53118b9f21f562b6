//! How much room thin disks have left to grow.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use lunkeep_common::config::size;
use rustix::fs::{AtFlags, FileType, StatxFlags};

use super::inventory::Named;
use super::model::FileSystemSpace;
use super::state::Manager;
use crate::image::Disk as _;

/// The size and the free bytes of the file system that holds `file`. Nothing is counted as growing yet. Blocks.
pub(super) fn of_file_system(file: &File) -> io::Result<FileSystemSpace> {
    let found = rustix::fs::fstatvfs(file)?;
    let size = found.f_blocks.saturating_mul(found.f_frsize);
    let free = found.f_bavail.saturating_mul(found.f_frsize);
    Ok(FileSystemSpace { path: PathBuf::new(), size, free, may_grow: 0 })
}

/// By how many bytes writes can still make the image of a disk of `size` bytes grow. `None` for a device. Blocks.
pub(super) fn unallocated(file: &File, size: u64) -> Option<u64> {
    // Asking for the times too would make NFS write back all dirty pages.
    let found =
        rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::TYPE | StatxFlags::BLOCKS).ok()?;
    let is_regular = FileType::from_raw_mode(found.stx_mode.into()).is_file();
    is_regular.then(|| size.saturating_sub(found.stx_blocks.saturating_mul(512)))
}

/// The space as it was before some disks were added.
pub(super) struct SpaceBefore(BTreeMap<u64, FileSystemSpace>);

impl Manager {
    pub(super) fn space_before(&self) -> SpaceBefore {
        SpaceBefore(self.monitor.file_systems.lock().clone())
    }
}

impl SpaceBefore {
    /// Says so if hosts cannot fill the `added` disks, which are in one directory, beside the others there. Blocks.
    pub(super) fn warning(&self, added: &[Named]) -> Option<String> {
        let mut wanted: u64 = 0;
        let mut last_file = None;
        for named in added {
            let geometry = named.lun.disk.geometry();
            let file = named.lun.image().file.as_ref()?.descriptor().upgrade()?;
            if !geometry.read_only {
                wanted = wanted.saturating_add(unallocated(&file, geometry.size)?);
            }
            last_file = Some(file);
        }
        let file = last_file?;
        let free = of_file_system(&file).ok()?.free;
        let others = self.0.get(&file.metadata().ok()?.dev()).map_or(0, |space| space.may_grow);
        if wanted == 0 || wanted.saturating_add(others) <= free {
            return None;
        }
        let disks = if added.len() == 1 { "the new disk" } else { "the new disks" };
        let mut warning = format!("{disks} may grow by {}", size::display(wanted));
        if others > 0 {
            warning += &format!(" and the others there by {}", size::display(others));
        }
        let free = size::display(free);
        Some(format!("{warning}, but the file system has only {free} free; writes will fail once it is full"))
    }
}
