//! A file that is copied to. Nothing in it changes before everything was checked.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::super::failure::Failure;
use super::super::file;
use super::identity;
use crate::block::{BlockDevice, FileDevice};

/// What becomes of what is in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Content {
    /// The copy replaces it.
    Goes,
    /// The copy goes over a part of it.
    Stays,
    /// It is that of the same copy, which was interrupted.
    Resumed,
}

#[derive(Debug)]
pub(super) struct DestinationFile {
    path: PathBuf,
    file: File,
    identity: String,
    content: Content,
    made: bool,
    /// Bytes that it has during the copy.
    len: u64,
}

impl DestinationFile {
    /// Opens the file; the copy ends at byte `end` of it.
    pub(super) fn open(path: &Path, end: u64, content: Content) -> Result<Self, Failure> {
        if path.exists() && !path.is_file() {
            return Err(Failure::local(format!("{}: not a regular file", path.display())));
        }
        file::refuse_image_name(path)?;
        // Only an exclusive create proves that the file is ours: `stat` may fail, or answer from a cache.
        let created = File::create_new(path).is_ok();
        let file = file::open(path)?;
        let (identity, metadata) = identity(path, &file)?;
        let made = created && metadata.len() == 0;
        let len = match content {
            Content::Goes => end,
            Content::Stays => metadata.len().max(end),
            Content::Resumed => metadata.len(),
        };
        Ok(Self { path: path.to_owned(), file, identity, content, made, len })
    }

    pub(super) fn device(&self) -> Result<Arc<dyn BlockDevice>, Failure> {
        let file = self.file.try_clone().map_err(|error| self.failed(&error))?;
        Ok(Arc::new(FileDevice::new(file, self.len, false, self.identity.clone())))
    }

    /// Whether all of it will be zeroes before the copy begins.
    pub(super) fn begins_empty(&self) -> bool {
        self.made || self.content == Content::Goes
    }

    /// The copy begins.
    pub(super) fn begin(&self) -> Result<(), Failure> {
        if self.content == Content::Goes {
            self.file.set_len(0).map_err(|error| self.failed(&error))?;
        }
        self.file.set_len(self.len).map_err(|error| self.failed(&error))
    }

    /// There will be no copy.
    pub(super) fn give_up(&self) {
        if self.made && self.path.metadata().is_ok_and(|found| found.len() == 0) {
            // It is empty, and no harm where it cannot be removed.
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
    fn giving_up_removes_only_a_new_file_that_is_still_empty() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.raw");
        let open = || DestinationFile::open(&path, 512, Content::Goes).unwrap();
        open().give_up();
        assert!(!path.exists());
        let destination = open();
        fs::write(&path, "another program's").unwrap();
        destination.give_up();
        drop(destination);
        open().give_up();
        assert_eq!(fs::read(&path).unwrap(), b"another program's");
    }
}
