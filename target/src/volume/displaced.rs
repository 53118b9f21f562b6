//! Determines whether a missing image was deleted, or only moved or unmounted. Only a deleted image may be
//! recreated, because initiators would mistake the new disk for the old one.
//!
//! A served clone has a hard link to its [record](ChildRecord) in its state directory. The link count then shows
//! whether that directory still exists anywhere.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::dependents::record_file;
use crate::backend::file::host_children;
use crate::image::Format;
use crate::image::advice::shell;
use crate::settings::paths::real_name;
use crate::store::children::ChildRecord;
use crate::store::mounts::{self, Unmounted};
use crate::store::replace::{file_at, leads_to};
use crate::store::{StateLocation, stat};

/// Why a missing image is not created.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Displaced {
    #[error(
        "is missing, and the file system of {} is not mounted. Mount it. To create the disk without it, use \
         `lunkeep-target image create`; {} records that mount point",
        .0.point.display(), .0.source.display()
    )]
    Unmounted(Unmounted),
    #[error(
        "this clone exists already, on a file system that is not mounted at {} now. Mount that, or {}",
        mount.display(), afresh(parent)
    )]
    UnmountedClone { mount: PathBuf, parent: PathBuf },
    #[error(
        "this clone exists already and was moved; `find / -samefile {}` shows its state directory. Move it back, or {}",
        shell(&record.to_string_lossy()), afresh(parent)
    )]
    MovedClone { record: PathBuf, parent: PathBuf },
    #[error("is missing, and may still exist elsewhere: {0}")]
    Unknown(#[from] io::Error),
}

fn afresh(parent: &Path) -> String {
    format!("run `lunkeep-target image forget {}` to get a new clone", shell(&parent.to_string_lossy()))
}

/// Checks that the missing `image` is not below an unmounted mount point.
pub(super) fn refuse_unmounted(image: &Path) -> Result<(), Displaced> {
    mounts::unmounted(&real_name(image))?.map_or(Ok(()), |found| Err(Displaced::Unmounted(found)))
}

/// Fails if a clone of `parent` was created at the path `child` before, and has since been moved or
/// unmounted. A new clone would overwrite the record that the earlier clone depends on `parent`. `id` is the
/// UUID of `parent`.
pub(super) fn refuse_earlier_clone(parent: &Path, id: Uuid, child: &Path) -> Result<(), Displaced> {
    let (record, parent) = (record_file(parent, id, child), parent.to_owned());
    let mount = match ChildRecord::load(&record) {
        Ok(Some(ChildRecord { mount, .. })) => mount,
        Err(error) if error.failed_path().is_some() => return Err(io::Error::other(error).into()),
        _ => return Ok(()),
    };
    if let Some(mount) = mount
        && mounts::is_mounted(&mount)? != Some(true)
    {
        return Err(Displaced::UnmountedClone { mount, parent });
    }
    if stat::metadata(&record)?.is_some_and(|found| found.nlink() > 1) && !is_linked(&record, child) {
        return Err(Displaced::MovedClone { record, parent });
    }
    Ok(())
}

/// Hard-links the `ChildRecord` file of `clone` into the clone's `IMAGE.lunkeep`, so that the link count
/// shows whether that directory still exists. No link is made if the parent image `golden` is on another file
/// system.
pub(super) fn link_record(golden: &Path, format: Format, clone: &Path) {
    let Ok(id) = host_children::identity_at(golden, format) else { return };
    let record = record_file(golden, id, clone);
    if record.exists() && !is_linked(&record, clone) {
        let link = link_of(clone);
        drop(fs::remove_file(&link));
        if let Err(error) = fs::hard_link(&record, &link) {
            tracing::debug!(%error, "cannot create {}", link.display());
        }
    }
}

fn link_of(clone: &Path) -> PathBuf {
    StateLocation::BesideImage.folder_of(&real_name(clone)).join("child.json")
}

fn is_linked(record: &Path, clone: &Path) -> bool {
    file_at(record).is_ok_and(|record| leads_to(&link_of(clone), record))
}
