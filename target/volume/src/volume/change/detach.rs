//! Makes a served clone independent of its parents.
//!
//! The disk is copied to a new file while I/O continues, and that file then replaces the image. Until then the
//! image is complete, so a failure or a crash loses only the copy.

use std::sync::Arc;

use super::online;
use super::snapshots::{Progress, Volume};
use crate::backend::MergingDisk;
use crate::backend::file::new_file::{self, NewFile};
use crate::backend::file::{ParentFolders, host_children};
use crate::image::tools::{self, Part};
use crate::image::{Access, CreateOptions, Disk, Format};
use crate::volume::error::{VolumeError, at};
use crate::volume::host::{disk_usage, environment};
use crate::volume::lun::PreparedLun;
use crate::volume::rules::dependents;
use crate::volume::space::{self, Need};

/// Checks that `lun` can be detached from its parents, assuming that the snapshots taken for backups are
/// deleted first. `volume` describes the LUN's files.
pub fn check(lun: &PreparedLun, volume: &Volume) -> Result<(), VolumeError> {
    if !online::is_child(lun) || volume.chosen_parent().is_none() {
        return Err(VolumeError::NoParent(volume.image.clone()));
    }
    if let Some(name) = volume.chosen() {
        return Err(VolumeError::HasSnapshot(name));
    }
    new_file::remove_abandoned(new_file::folder_of(&volume.image));
    let mut mapped = 0;
    tools::map(&*lun.disk, |run| mapped += if run.mapped { run.length } else { 0 })?;
    // Cap the estimate at the chain's disk usage, because mapped blocks may be holes in the image files.
    let files = volume.chain.iter().chain([&volume.image]);
    let bytes = files.map(|file| disk_usage(file).unwrap_or(mapped)).sum::<u64>().min(mapped);
    space::check(&[Need { parent: volume.image.clone(), bytes }]).map_err(VolumeError::NoSpaceToCopy)
}

pub fn run(lun: &PreparedLun, parents: &Arc<ParentFolders>, progress: &Progress) -> Result<(), VolumeError> {
    let (image, file) = online::writable(lun)?;
    online::named(&image, &file)?;
    let (path, format, geometry) = (&image.spec.path, image.format, lun.disk.geometry());

    let parent = lun.files(parents).get(1).map(|parent| parent.path().to_owned());
    let new = NewFile::beside(path)?;
    let options = CreateOptions {
        logical_sector: Some(geometry.logical_block),
        physical_sector: (format == Format::Vhdx).then_some(geometry.physical_block),
        ..CreateOptions::dynamic(geometry.size)
    };
    format.create(&*new.file(), &options, &*environment()).map_err(at(path))?;
    let copy = format.open(new.file(), Access::ReadWrite, &environment()).map_err(at(path))?;
    let (clone, merging) = online::exchange(lun, |clone| {
        let merging = Arc::new(MergingDisk::new(clone.clone(), copy, Part::All));
        (Some(merging.clone() as Arc<dyn Disk>), Ok((clone, merging)))
    })?;
    let replaced = progress.copy(&merging).and_then(|()| {
        online::replace(lun, parents, |current, open| {
            // Run one more merge step, in case a write since the last step failed to reach the copy.
            merging.step().map_err(VolumeError::from)?;
            let new = current.substitute(new, open)?;
            new.file.inherit_cache_id(current.file);
            Ok(new)
        })
    });
    if let Err(error) = replaced {
        let is_merging = |disk: &Arc<dyn Disk>| std::ptr::addr_eq(Arc::as_ptr(disk), Arc::as_ptr(&merging));
        // Switch the LUN back from the `merging` wrapper to the original clone. Ignore a failure, because the
        // wrapper keeps forwarding I/O to the clone, which still has all the data.
        drop(online::exchange(lun, |disk| (Some(if is_merging(&disk) { clone } else { disk }), Ok(()))));
        return Err(VolumeError::StillClone(Box::new(error)));
    }
    if let Some(parent) = parent
        && let Ok(id) = host_children::identity_at(&parent, format)
    {
        dependents::unrecord(&parent, id, path);
    }
    Ok(())
}
