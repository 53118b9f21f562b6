//! Detects that another process has written files which this one only reads. Locks do not stop `cp`.

use std::io;
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use rustix::fs::fstatfs;

use super::host_file::HostFile;
use crate::image::BlockFile as _;
use crate::store::replace::is_smb;

/// The length and modification time of some files. It keeps none of them open.
#[derive(Debug)]
pub(crate) struct Stamps(Vec<(Weak<HostFile>, (u64, SystemTime))>);

fn stamp(file: &HostFile) -> Option<(u64, SystemTime)> {
    let metadata = file.descriptor().upgrade()?.metadata().ok()?;
    Some((metadata.len(), metadata.modified().ok()?))
}

impl Stamps {
    /// Leaves out devices, and files on SMB, whose server may update the time long after a write.
    pub(crate) fn of(files: impl IntoIterator<Item = Arc<HostFile>>) -> Self {
        let is_reliable = |file: &Arc<HostFile>| {
            !file.is_device() && file.descriptor().upgrade().is_some_and(|open| !is_smb(fstatfs(&*open)))
        };
        Self(
            files
                .into_iter()
                .filter(is_reliable)
                .filter_map(|file| Some((Arc::downgrade(&file), stamp(&file)?)))
                .collect(),
        )
    }

    /// Fails if a file has changed.
    pub(crate) fn check(&self) -> io::Result<()> {
        for (file, before) in &self.0 {
            if let Some(file) = file.upgrade().filter(|file| stamp(file).is_some_and(|now| now != *before)) {
                return Err(io::Error::other(format!(
                    "{} was modified by another process",
                    file.path().display()
                )));
            }
        }
        Ok(())
    }
}
