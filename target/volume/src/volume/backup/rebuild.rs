//! The new file that takes the place of an image in a restore.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lunkeep_host::replace::probe;
use serde::{Deserialize, Serialize};

use super::error::{BackupError, at, named};
use super::manifest::Shape;
use super::{Observer, golden, image};
use crate::backend::file::new_file::Existing;
use crate::backend::file::stamps::Stamps;
use crate::backend::file::{HostFile, ParentFolders};
use crate::image::copy::Before;
use crate::image::{BlockFile as _, Disk, Format, Geometry, qcow2, vhd};
use crate::volume::create::child;
use crate::volume::create::new_image::{Blocks, Blueprint, NewImage};
use crate::volume::error::VolumeError;
use crate::volume::lun::PreparedLun;

/// Longer than a tick of the clock from which Linux takes the times of files.
const CLOCK_TICK: Duration = Duration::from_millis(20);

/// What a restored image must have in common with the image that it replaces.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schemas", derive(schemars::JsonSchema))]
pub struct Layout {
    /// `vhdx`, `vhd`, `raw` or `qcow2`.
    #[cfg_attr(feature = "schemas", schemars(with = "String", extend("enum" = ["vhdx", "vhd", "raw", "qcow2"])))]
    pub format: Format,
    /// The disk's size in bytes.
    pub size: u64,
    /// The logical block size in bytes.
    pub logical_block: u32,
    /// Whether the file has all its space allocated.
    pub fixed: bool,
    /// The size in bytes of the blocks in which a VHD or VHDX grows; null for the default.
    #[serde(default)]
    pub block_size: Option<u64>,
    /// The image's parents, the nearest first.
    pub parents: Vec<PathBuf>,
}

impl Layout {
    /// Does not block.
    pub fn of_lun(lun: &PreparedLun, parents: &ParentFolders) -> Option<Self> {
        let image = lun.image().clone();
        image.file.filter(|file| !file.is_device() && image.spec.path == *lun.path)?;
        Some(Self::of(lun.disk.image_geometry(), image.format.known()?, &golden::files_of(lun, parents)))
    }

    pub(super) fn of(geometry: Geometry, format: Format, chain: &[Arc<HostFile>]) -> Self {
        let blocks = Blocks::of(format, geometry);
        Self {
            format,
            size: geometry.size,
            logical_block: geometry.logical_block,
            fixed: blocks.is_fixed,
            block_size: blocks.size,
            parents: chain.iter().skip(1).map(|file| file.path().into()).collect(),
        }
    }
}

pub(super) struct Rebuilt {
    pub(super) image: NewImage,
    logical_block: u32,
    parents: Arc<ParentFolders>,
    /// Whether the new image reads as zeros until it is filled.
    is_blank: bool,
}

impl Rebuilt {
    /// Creates an image with `layout`, under a temporary name beside `path`. With `is_present`, it takes what
    /// `layout` does not say from the image that is there now.
    pub(super) fn create(
        path: &Path,
        shape: Shape,
        layout: &Layout,
        is_present: bool,
        observer: Observer<'_>,
    ) -> Result<Self, BackupError> {
        let parents = Arc::<ParentFolders>::default();
        layout.parents.iter().for_each(|parent| parents.allow_golden(parent));
        let mut is_blank = layout.parents.is_empty();
        let image = match (layout.format, layout.parents.first()) {
            (Format::Vhd | Format::Vhdx, Some(parent)) => {
                let like = (Some(shape.size), layout.block_size);
                let checksum = (vhd::Checksum::Now, &(|| false) as _);
                let built =
                    child::build(path, layout.format, parent, like, &parents, Existing::Replace, checksum);
                NewImage::of(built.map_err(named)?.1, layout.format)
            }
            (Format::Qcow2, _) if is_present => {
                let original = Arc::new(HostFile::unlocked(probe(path).map_err(at(path))?, path));
                if qcow2::snapshots(&*original).map_err(at(path))? > 0 {
                    is_blank = false;
                    duplicate(&original, shape, layout, observer)?
                } else {
                    let image = empty(path, shape, layout, true)?;
                    qcow2::copy_backing(&*original, &*image.file()).map_err(at(path))?;
                    image
                }
            }
            _ => empty(path, shape, layout, is_present)?,
        };
        Ok(Self { image, logical_block: shape.logical_block, parents, is_blank })
    }

    /// Opens it for writing.
    pub(super) fn open(&self) -> Result<Arc<dyn Disk>, BackupError> {
        self.image.open(self.logical_block, &self.parents).map_err(named)
    }

    /// Gives it the content of `saved`, and zeros beyond that.
    pub(super) fn fill(&self, saved: &dyn Disk, observer: Observer<'_>) -> Result<(), BackupError> {
        let disk = self.open()?;
        let before = if self.is_blank { Before::Zeros } else { Before::Disk(&*disk) };
        let size = disk.geometry().size;
        image::write(&self.image, &disk, before, observer, &mut |copier| Ok(copier.copy(saved, 0..size)?))
    }
}

fn empty(path: &Path, shape: Shape, layout: &Layout, is_present: bool) -> Result<NewImage, BackupError> {
    let mut blueprint =
        Blueprint::sparse(layout.format, shape.size, shape.logical_block, shape.physical_block);
    if is_present {
        let blocks = Blocks { is_fixed: layout.fixed, size: layout.block_size };
        blueprint = blueprint.like(path, blocks).map_err(at(path))?;
    }
    NewImage::create(path, &blueprint).map_err(named)
}

/// Copies a qcow2 file with its internal snapshots, which no backup holds. A server may have it open: QEMU keeps
/// the file consistent at every instant, so the copy is too unless it has overlapped with a write.
fn duplicate(
    original: &Arc<HostFile>,
    shape: Shape,
    layout: &Layout,
    observer: Observer<'_>,
) -> Result<NewImage, BackupError> {
    let path = original.path();
    if shape.size > layout.size {
        return Err(BackupError::Shrunk { path: path.into(), size: shape.size });
    }
    let stamps = Stamps::of([&**original]);
    // The sync makes holes reliable. The pause lets the clock tick, so that any later write changes the stamp.
    original.sync_data().map_err(at(path))?;
    std::thread::sleep(CLOCK_TICK);
    let len = original.len().map_err(at(path))?;
    let mut progress = |done| observer("Copying the internal snapshots", done, len);
    let copy =
        NewImage::duplicate(original, path, Format::Qcow2, &mut progress).map_err(|error| match error {
            VolumeError::Cancelled(_) => BackupError::Interrupted,
            error => named(error),
        })?;
    stamps.check().map_err(|_| BackupError::Written(path.into()))?;
    Ok(copy)
}
