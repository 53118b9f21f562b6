//! A source file. It must not change during the copy, or the result would mix old and new data.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::super::failure::Failure;
use super::super::file;
use super::identity;
use crate::block::{BlockDevice, FileDevice};

#[derive(Debug)]
pub(super) struct SourceFile {
    path: PathBuf,
    file: File,
    fingerprint: Fingerprint,
}

/// Detects changes to the source file. `identity` combines its device, inode and modification time.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Fingerprint {
    identity: String,
    len: u64,
}

impl Fingerprint {
    fn of(path: &Path, file: &File) -> Result<Self, Failure> {
        let (identity, metadata) = identity(path, file)?;
        let identity = format!("{identity}@{}.{}", metadata.mtime(), metadata.mtime_nsec());
        Ok(Self { identity, len: metadata.len() })
    }
}

impl SourceFile {
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        let file = File::open(path).map_err(|error| Failure::at(path, error))?;
        file::refuse_image(path, &file)?;
        let fingerprint = Fingerprint::of(path, &file)?;
        Ok(Self { path: path.to_owned(), file, fingerprint })
    }

    pub(super) fn device(&self) -> Result<Arc<dyn BlockDevice>, Failure> {
        let file = self.file.try_clone().map_err(|error| Failure::at(&self.path, error))?;
        let Fingerprint { identity, len } = self.fingerprint.clone();
        Ok(Arc::new(FileDevice::new(file, len, true, identity)))
    }

    /// Fails if the file has changed since it was opened.
    pub(super) fn check(&self) -> Result<(), Failure> {
        if Fingerprint::of(&self.path, &self.file)? == self.fingerprint {
            return Ok(());
        }
        Err(Failure::at(&self.path, "it was modified during the copy, so the copy may be inconsistent"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modified_source_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, [7; 100]).unwrap();
        let file = File::options().write(true).open(&path).unwrap();
        let shorten = || file.set_len(50).unwrap();
        let touch = || file.set_modified(std::time::UNIX_EPOCH).unwrap();
        for change in [&shorten as &dyn Fn(), &touch] {
            let source = SourceFile::open(&path).unwrap();
            source.check().unwrap();
            change();
            assert!(source.check().unwrap_err().message.contains("modified during the copy"));
        }
        // Unlinking or replacing the path does not affect the open file.
        let source = SourceFile::open(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        source.check().unwrap();
    }
}
