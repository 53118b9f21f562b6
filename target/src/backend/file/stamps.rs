//! Detects writes by other processes to files that this process only reads. File locks do not stop a program
//! such as `cp`.

use std::borrow::Borrow;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Weak;
use std::time::SystemTime;

use rustix::fs::fstatfs;

use super::host_file::HostFile;
use crate::image::BlockFile as _;
use crate::store::replace::is_smb;

/// The recorded lengths and modification times of a set of files. Does not keep the files open.
#[derive(Debug)]
pub(crate) struct Stamps(Vec<Stamp>);

#[derive(Debug)]
struct Stamp {
    file: Weak<File>,
    path: PathBuf,
    len: u64,
    /// The modification time. `None` on SMB, where the server may update it long after a write.
    modified: Option<SystemTime>,
}

impl Stamp {
    fn of(file: &HostFile) -> Option<Self> {
        let open = file.descriptor().upgrade().filter(|_| !file.is_device())?;
        let metadata = open.metadata().ok()?;
        let modified = metadata.modified().ok().filter(|_| !is_smb(fstatfs(&*open)));
        Some(Self { file: file.descriptor(), path: file.path().into(), len: metadata.len(), modified })
    }

    fn has_changed(&self) -> bool {
        self.file.upgrade().and_then(|open| open.metadata().ok()).is_some_and(|now| {
            now.len() != self.len || self.modified.is_some() && self.modified != now.modified().ok()
        })
    }
}

impl Stamps {
    /// Records the current state of `files`, skipping block devices.
    pub(crate) fn of(files: impl IntoIterator<Item = impl Borrow<HostFile>>) -> Self {
        Self(files.into_iter().filter_map(|file| Stamp::of(file.borrow())).collect())
    }

    /// Fails if a file has changed.
    pub(crate) fn check(&self) -> io::Result<()> {
        match self.0.iter().find(|stamp| stamp.has_changed()) {
            Some(Stamp { path, .. }) => {
                Err(io::Error::other(format!("{} was modified by another process", path.display())))
            }
            None => Ok(()),
        }
    }
}
