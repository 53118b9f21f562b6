//! Locates the sidecar of an image: `.lunkeep-open-INODE` in the image's current directory.
//!
//! The name survives a rename of the image. A move to another file system changes the inode, and the sidecar
//! is then found by its content.

use std::collections::HashSet;
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirEntryExt;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, PoisonError};
use std::{fs, io};

use super::HostFile;

const PREFIX: &str = ".lunkeep-open-";

impl HostFile {
    /// Sets whether the format may keep a sidecar, which protects its unflushed metadata against a process
    /// kill.
    pub fn allow_companion(&self, allowed: bool) {
        self.has_companion.store(allowed && self.device.is_none(), Ordering::Relaxed);
    }

    /// Whether a sidecar exists, which means that a writer has not closed the image.
    #[must_use]
    pub fn was_left(&self) -> bool {
        self.companion_path().is_ok_and(|path| path.exists())
    }

    pub(super) fn adopted(&self) -> MutexGuard<'_, Option<PathBuf>> {
        self.adopted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn companion_path(&self) -> io::Result<PathBuf> {
        if let Some(path) = &*self.adopted() {
            return Ok(path.clone());
        }
        let now = fs::read_link(format!("/proc/self/fd/{}", self.file.as_raw_fd()))?;
        Ok(now.with_file_name(format!("{PREFIX}{}", self.key()?.inode)))
    }

    /// Tries the sidecars that belong to no file in the directory, and keeps the first that `matches`.
    pub(crate) fn adopt_sidecar(&self, matches: impl Fn() -> bool) -> io::Result<()> {
        let entries =
            fs::read_dir(self.companion_path()?.with_file_name(""))?.collect::<io::Result<Vec<_>>>()?;
        let inode_of = |entry: &fs::DirEntry| entry.file_name().to_str()?.strip_prefix(PREFIX)?.parse().ok();
        let files = entries.iter().filter(|entry| inode_of(entry).is_none());
        let owners: HashSet<u64> = files.map(DirEntryExt::ino).collect();
        for orphan in entries.iter().filter(|entry| inode_of(entry).is_some_and(|ino| !owners.contains(&ino)))
        {
            *self.adopted() = Some(orphan.path());
            if matches() {
                return Ok(());
            }
        }
        *self.adopted() = None;
        Ok(())
    }
}
