//! The files of an open state directory, which stay reachable when a directory above it is renamed.
//!
//! The kernel knows the current path of the open lock file, so following it needs no further descriptor.

use std::borrow::Cow;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use super::{Files, HostFiles};

/// The current path of the open `file`. If the file was deleted, the path is missing or names another file.
pub fn current_path(file: &File) -> Option<PathBuf> {
    fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).ok()
}

/// [`HostFiles`] for paths in one state directory.
#[derive(Clone, Debug)]
pub(in crate::store) struct FollowedFiles(Option<Arc<Anchor>>);

#[derive(Debug)]
struct Anchor {
    /// The directory's lock file. The reference is weak, so that it never keeps the directory locked.
    lock: Weak<File>,
    /// The lock file's path when it was opened.
    opened: PathBuf,
}

impl FollowedFiles {
    /// An instance that uses paths unchanged and does not follow renames.
    pub(in crate::store) const FIXED: Self = Self(None);

    /// Creates an instance that tracks the current path of the directory containing the open file `lock`.
    pub(in crate::store) fn beside(lock: &Arc<File>) -> Self {
        Self(current_path(lock).map(|opened| Arc::new(Anchor { lock: Arc::downgrade(lock), opened })))
    }

    /// Where the file that was at `path` is now.
    pub(in crate::store) fn locate<'a>(&self, path: &'a Path) -> Cow<'a, Path> {
        let moved = self.moved_to().zip(path.file_name());
        moved.map_or(Cow::Borrowed(path), |(folder, name)| Cow::Owned(folder.join(name)))
    }

    /// The directory's new path, if it has one.
    pub(in crate::store) fn moved_to(&self) -> Option<PathBuf> {
        let Anchor { lock, opened } = &**self.0.as_ref()?;
        let lock = lock.upgrade()?;
        let now = current_path(&lock).filter(|now| now != opened)?;
        let (folder, key) = (now.parent()?, |found: Metadata| (found.dev(), found.ino()));
        // Follow only renames of ancestor directories. If the state directory itself was renamed, a restarted
        // server would not load records from it.
        let is_same = folder.file_name() == opened.parent()?.file_name()
            && key(now.metadata().ok()?) == key(lock.metadata().ok()?);
        is_same.then(|| folder.into())
    }
}

impl Files for FollowedFiles {
    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        HostFiles.read(&self.locate(path))
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        HostFiles.write(&self.locate(path), bytes)
    }

    fn write_reusable(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        HostFiles.write_reusable(&self.locate(path), bytes)
    }

    fn overwrite(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        HostFiles.overwrite(&self.locate(path), bytes)
    }

    fn sync_file(&self, path: &Path) -> io::Result<()> {
        HostFiles.sync_file(&self.locate(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        HostFiles.rename(&self.locate(from), &self.locate(to))
    }

    fn exchange(&self, one: &Path, other: &Path) -> io::Result<()> {
        HostFiles.exchange(&self.locate(one), &self.locate(other))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        HostFiles.remove(&self.locate(path))
    }

    fn sync_folder(&self, path: &Path) -> io::Result<()> {
        HostFiles.sync_folder(self.moved_to().as_deref().unwrap_or(path))
    }
}
