//! A destination file. It is not modified until all checks have passed.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::super::failure::Failure;
use super::super::file;
use super::identity;
use crate::block::{BlockDevice, FileDevice};

/// What happens to the file's existing contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Content {
    /// The contents are discarded.
    Replace,
    /// Data outside the copied range is preserved.
    Keep,
    /// The contents are from an interrupted run of the same copy.
    Resumed,
}

#[derive(Debug)]
pub(super) struct DestinationFile {
    path: PathBuf,
    file: File,
    identity: String,
    content: Content,
    is_new: bool,
    /// The file's length during the copy.
    len: u64,
}

impl DestinationFile {
    /// Opens or creates the file. `end` is the offset at which the copy ends.
    pub(super) fn open(path: &Path, end: u64, content: Content) -> Result<Self, Failure> {
        if path.exists() && !path.is_file() {
            return Err(Failure::local(format!("{}: not a regular file", path.display())));
        }
        file::refuse_image_name(path)?;
        // Only an exclusive create proves that the file is new: `stat` may fail or return cached results.
        let created = File::create_new(path).is_ok();
        let file = file::open(path)?;
        let (identity, metadata) = identity(path, &file)?;
        let is_new = created && metadata.len() == 0;
        let len = match content {
            Content::Replace => end,
            Content::Keep => metadata.len().max(end),
            Content::Resumed => metadata.len(),
        };
        Ok(Self { path: path.to_owned(), file, identity, content, is_new, len })
    }

    pub(super) fn device(&self) -> Result<Arc<dyn BlockDevice>, Failure> {
        let file = self.file.try_clone().map_err(|error| self.failed(&error))?;
        Ok(Arc::new(FileDevice::new(file, self.len, false, self.identity.clone())))
    }

    /// Whether the file will be all zeroes when the copy starts.
    pub(super) fn begins_empty(&self) -> bool {
        self.is_new || self.content == Content::Replace
    }

    /// Truncates or extends the file for the copy.
    pub(super) fn begin(&self) -> Result<(), Failure> {
        if self.content == Content::Replace {
            self.file.set_len(0).map_err(|error| self.failed(&error))?;
        }
        self.file.set_len(self.len).map_err(|error| self.failed(&error))
    }

    /// Removes the file if it was created for this copy and is still empty.
    pub(super) fn abandon(&self) {
        if self.is_new && self.path.metadata().is_ok_and(|found| found.len() == 0) {
            // Ignore errors, because a leftover empty file is harmless.
            let _ = fs::remove_file(&self.path);
        }
    }

    fn failed(&self, error: &dyn std::fmt::Display) -> Failure {
        Failure::local(format!("{}: {error}", self.path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aborted_copy_removes_destination_file_only_if_new_and_empty() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.raw");
        let open = || DestinationFile::open(&path, 512, Content::Replace).unwrap();
        open().abandon();
        assert!(!path.exists());
        let destination = open();
        fs::write(&path, "another program's").unwrap();
        destination.abandon();
        drop(destination);
        open().abandon();
        assert_eq!(fs::read(&path).unwrap(), b"another program's");
    }
}
