//! Detects writes by other processes to files that this process only reads. File locks do not stop a program
//! such as `cp`.

use std::borrow::Borrow;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Weak;

use super::host_file::HostFile;
use super::host_file::read_guard::{ReadGuard, modified};
use crate::image::ChangeCheck;

/// The recorded state of a set of files. Does not keep the files open.
#[derive(Debug)]
pub(crate) struct Stamps(Vec<Stamp>);

#[derive(Debug)]
struct Stamp {
    file: Weak<File>,
    path: PathBuf,
    guard: ReadGuard,
}

impl Stamp {
    fn of(file: &HostFile) -> Option<Self> {
        let guard = ReadGuard::new(&*file.descriptor().upgrade()?, ChangeCheck::Time).ok()?;
        Some(Self { file: file.descriptor(), path: file.path().into(), guard })
    }

    fn has_changed(&self) -> bool {
        self.file.upgrade().is_some_and(|open| matches!(self.guard.is_unchanged(&open), Ok(false)))
    }
}

impl Stamps {
    /// Records the current state of `files`.
    pub(crate) fn of(files: impl IntoIterator<Item = impl Borrow<HostFile>>) -> Self {
        Self(files.into_iter().filter_map(|file| Stamp::of(file.borrow())).collect())
    }

    /// Fails if a file has changed.
    pub(crate) fn check(&self) -> io::Result<()> {
        self.0.iter().find(|stamp| stamp.has_changed()).map_or(Ok(()), |stamp| Err(modified(&stamp.path)))
    }
}
