//! Remembers where a lab's backups are, so that a directory that has gone missing is not silently begun again.
//!
//! The record is a file `backups/HASH` in the user's index, with the designators of the disks that were last saved
//! to the directory. Another lab may therefore reuse the path.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use lunkeep_host::stable_file;

use super::directory::Directory;
use super::error::BackupError;
use super::names::as_path;
use crate::store::StateLocation;
use crate::volume::rules::{index, mount_points};

fn record_of(directory: &Path) -> Option<PathBuf> {
    let name = index::hash(directory.as_os_str().as_encoded_bytes());
    Some(index::root()?.join(index::SERVE).join("backups").join(name))
}

/// Fails if `named` has no backups, but should: one of `disks` was saved there, or its file system is not mounted.
pub fn refuse_missing(named: &Path, disks: &BTreeSet<String>) -> Result<(), BackupError> {
    if !Directory::is_absent(named) {
        return Ok(());
    }
    let path = as_path(named);
    let inside = path.join("backup");
    if let Some(point) = mount_points::unmounted(&inside, &StateLocation::BesideImage) {
        return Err(BackupError::Unmounted { path: named.into(), point });
    }
    let saved = record_of(&path).and_then(|record| stable_file::read(&record).ok()).unwrap_or_default();
    if saved.lines().any(|disk| disks.contains(disk)) {
        return Err(BackupError::Missing(named.into()));
    }
    Ok(())
}

/// Records that `disks` are saved to `directory`. A backup must work without a home directory, so this may fail.
pub fn remember(directory: &Directory, disks: &BTreeSet<String>) {
    mount_points::record(&directory.path.join("backup"), &StateLocation::BesideImage);
    let Some(record) = record_of(&directory.path) else { return };
    let text = Vec::from_iter(disks.iter().map(String::as_str)).join("\n");
    if stable_file::read(&record).is_ok_and(|saved| saved == text) {
        return;
    }
    if std::fs::create_dir_all(record.with_file_name("")).is_ok() {
        drop(stable_file::replace(&record, &text.into_bytes()));
    }
}
