//! Access to the file that stores a metadata area. Tests substitute a file that simulates power cuts.

use std::fs::OpenOptions;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use lunkeep_host::descriptors::with_file;

use crate::store::files::Files as _;
use crate::store::files::RECORD_BACKUP;
use crate::store::files::followed::FollowedFiles;

pub(super) trait AreaFile: Send {
    fn path(&self) -> &Path;

    /// Makes the file durable and reads up to `len` bytes; `None` if there is no file.
    fn load(&mut self, len: usize) -> io::Result<Option<Vec<u8>>>;

    /// Creates the file atomically and durably.
    fn create(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Overwrites parts of the existing file, each at its offset.
    fn write(&mut self, parts: &[(usize, &[u8])], sync: bool) -> io::Result<()>;

    /// Whether the file is known not to exist.
    fn is_missing(&self) -> bool;
}

/// A metadata area's file on the host. It is reopened for each operation, to avoid holding a file descriptor.
pub(super) struct HostAreaFile {
    pub(super) files: FollowedFiles,
    pub(super) path: PathBuf,
}

impl HostAreaFile {
    fn sync_folder(&self) -> io::Result<()> {
        self.files.sync_folder(self.path.parent().unwrap_or(Path::new(".")))
    }
}

impl AreaFile for HostAreaFile {
    fn path(&self) -> &Path {
        &self.path
    }

    fn load(&mut self, len: usize) -> io::Result<Option<Vec<u8>>> {
        let mut bytes = Vec::new();
        // A killed process may have left its last write in the page cache only.
        let read = |file: std::fs::File| {
            file.sync_data().and_then(|()| file.take(len as u64).read_to_end(&mut bytes))
        };
        match with_file(|| RECORD_BACKUP.open(&self.files.locate(&self.path)), read) {
            Ok(_) => self.sync_folder().map(|()| Some(bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn create(&mut self, bytes: &[u8]) -> io::Result<()> {
        let new = self.path.with_extension("bin.new");
        let created = self
            .files
            .write_reusable(&new, bytes)
            .and_then(|()| self.files.sync_file(&new))
            .and_then(|()| self.files.rename(&new, &self.path));
        // Remove the partial file, which may have taken the last free space.
        created.inspect_err(|_| drop(self.files.remove(&new)))?;
        self.sync_folder()
    }

    fn write(&mut self, parts: &[(usize, &[u8])], sync: bool) -> io::Result<()> {
        let path = self.files.locate(&self.path);
        with_file(
            || OpenOptions::new().write(true).open(&*path),
            |file| {
                parts.iter().try_for_each(|(offset, bytes)| file.write_all_at(bytes, *offset as u64))?;
                if sync { file.sync_data() } else { Ok(()) }
            },
        )
    }

    fn is_missing(&self) -> bool {
        matches!(self.files.locate(&self.path).try_exists(), Ok(false))
    }
}
