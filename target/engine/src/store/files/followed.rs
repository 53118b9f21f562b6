//! The files of an open state directory, which stay reachable when a directory above it is renamed, and
//! when the state is moved.
//!
//! The kernel knows the current path of the open lock file, so following it needs no further descriptor.

use std::borrow::Cow;
use std::fs::{self, File, Metadata};
use std::io;
use std::ops::Deref;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{RecursiveRwLock, RecursiveRwLockReadGuard, RecursiveRwLockWriteGuard};

use super::{Files, HostFiles};
use crate::store::folder_lock::FolderLock;

/// How long a move waits for a file operation, whose storage may hang.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);

/// The current path of the open `file`. If the file was deleted, the path is missing or names another file.
pub fn current_path(file: &File) -> Option<PathBuf> {
    fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).ok()
}

/// [`HostFiles`] for paths in one state directory.
#[derive(Clone, Debug)]
pub(in crate::store) struct FollowedFiles(Option<Arc<RecursiveRwLock<Anchor>>>);

#[derive(Debug)]
struct Anchor {
    /// The directory's lock file. The reference is weak, so that it never keeps the directory locked.
    lock: Weak<FolderLock>,
    /// The lock file's path when it was opened.
    opened: Option<PathBuf>,
    /// The directory to which the state was moved while it was open.
    successor: Option<PathBuf>,
}

impl Anchor {
    fn new(lock: &Arc<FolderLock>, successor: Option<PathBuf>) -> Self {
        Self { lock: Arc::downgrade(lock), opened: current_path(lock), successor }
    }

    fn moved_to(&self) -> Option<PathBuf> {
        self.renamed().or_else(|| self.successor.clone())
    }

    fn renamed(&self) -> Option<PathBuf> {
        let (lock, opened) = (self.lock.upgrade()?, self.opened.as_ref()?);
        let now = current_path(&lock).filter(|now| now != opened)?;
        let (folder, key) = (now.parent()?, |found: Metadata| (found.dev(), found.ino()));
        // Follow only renames of ancestor directories. If the state directory itself was renamed, a restarted
        // server would not load records from it.
        let is_same = folder.file_name() == opened.parent()?.file_name()
            && key(now.metadata().ok()?) == key(lock.metadata().ok()?);
        is_same.then(|| folder.into())
    }
}

/// The path of a state file. The state is not moved while this exists.
pub(in crate::store) struct Located<'a> {
    path: Cow<'a, Path>,
    _anchor: Option<RecursiveRwLockReadGuard<'a, Anchor>>,
}

impl Deref for Located<'_> {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.path
    }
}

/// Keeps every other thread from the state's files.
pub(in crate::store) struct Frozen<'a>(RecursiveRwLockWriteGuard<'a, Anchor>);

impl Frozen<'_> {
    /// Continues in `folder`, which has a durable copy of all files and the lock file `lock`.
    pub(in crate::store) fn switch(&mut self, folder: &Path, lock: &Arc<FolderLock>) {
        *self.0 = Anchor::new(lock, Some(folder.into()));
    }

    /// Makes every later change fail, by continuing in what is no directory.
    pub(in crate::store) fn close(&mut self) {
        *self.0 = Anchor { lock: Weak::new(), opened: None, successor: Some("/dev/null".into()) };
    }
}

impl FollowedFiles {
    /// An instance that uses paths unchanged and does not follow renames.
    pub(in crate::store) const FIXED: Self = Self(None);

    /// Creates an instance that tracks the current path of the directory containing the open file `lock`.
    pub(in crate::store) fn beside(lock: &Arc<FolderLock>) -> Self {
        Self(Some(Arc::new(RecursiveRwLock::new(Anchor::new(lock, None)))))
    }

    /// A thread may hold several of these.
    fn anchor(&self) -> Option<RecursiveRwLockReadGuard<'_, Anchor>> {
        self.0.as_ref().map(|anchor| anchor.read())
    }

    /// Where the file that was at `path` is now.
    pub(in crate::store) fn locate<'a>(&'a self, path: &'a Path) -> Located<'a> {
        let anchor = self.anchor();
        let moved = anchor.as_ref().and_then(|it| it.moved_to()).zip(path.file_name());
        let path = moved.map_or(Cow::Borrowed(path), |(folder, name)| Cow::Owned(folder.join(name)));
        Located { path, _anchor: anchor }
    }

    /// The directory's new path, if it has one.
    pub(in crate::store) fn moved_to(&self) -> Option<PathBuf> {
        self.anchor()?.moved_to()
    }

    /// Waits for the running file operations. A sequence of them may be half done, and continues afterwards.
    pub(in crate::store) fn freeze(&self) -> io::Result<Frozen<'_>> {
        let anchor = self.0.as_ref().and_then(|anchor| anchor.try_write_for(FREEZE_TIMEOUT));
        anchor.map(Frozen).ok_or_else(|| io::ErrorKind::TimedOut.into())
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
        let _anchor = self.anchor();
        HostFiles.sync_folder(self.moved_to().as_deref().unwrap_or(path))
    }
}
