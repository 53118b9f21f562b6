//! Per-process temporary directories. A killed process's directory is removed by the next process.
//!
//! Each running process holds a lock file in its directory. The file is renamed into place only after it is
//! locked, so a directory without a lock file is still being created.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::process::geteuid;
use tempfile::TempDir;

const PREFIX: &str = "lunkeep-nbd-";
const LOCK: &str = "lock";

/// A temporary directory owned by this user, removed on drop.
#[derive(Debug)]
pub(super) struct Folder {
    made: TempDir,
    _lock: File,
}

impl Folder {
    /// Creates a directory in `parent`, after removing the directories left there by dead processes.
    pub(super) fn make(parent: &Path) -> io::Result<Self> {
        remove_stale(parent);
        let made = tempfile::Builder::new().prefix(PREFIX).tempdir_in(parent)?;
        let unnamed = made.path().join("lock.new");
        let lock = File::create_new(&unnamed)?;
        lock.lock()?;
        fs::rename(unnamed, made.path().join(LOCK))?;
        Ok(Self { made, _lock: lock })
    }

    pub(super) fn path(&self) -> &Path {
        self.made.path()
    }
}

/// Removes the directories of dead processes. Errors are ignored, since leftovers are harmless.
fn remove_stale(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let ours = entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes())
            && entry.metadata().is_ok_and(|found| found.is_dir() && found.uid() == geteuid().as_raw());
        if ours && File::open(entry.path().join(LOCK)).is_ok_and(|lock| lock.try_lock().is_ok()) {
            drop(fs::remove_dir_all(entry.path()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_stale_directories_are_removed() {
        let parent = tempfile::tempdir().unwrap();
        let lives = Folder::make(parent.path()).unwrap();
        let Folder { made, _lock } = Folder::make(parent.path()).unwrap();
        // Simulate a killed process: the directory stays and the lock is released.
        let killed = made.keep();
        drop(_lock);
        let being_made = parent.path().join(format!("{PREFIX}new"));
        let of_others = parent.path().join("precious");
        [&being_made, &of_others].into_iter().for_each(|path| fs::create_dir(path).unwrap());
        File::create(of_others.join(LOCK)).unwrap();
        std::os::unix::fs::symlink(&of_others, parent.path().join(format!("{PREFIX}link"))).unwrap();

        let next = Folder::make(parent.path()).unwrap();
        assert!(!killed.exists());
        for path in [lives.path(), next.path(), &being_made, &of_others.join(LOCK)] {
            assert!(path.exists(), "{}", path.display());
        }
    }
}
