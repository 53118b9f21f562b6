//! Opens and creates the VHDX files of backups and of restored labs.

use std::path::Path;
use std::sync::Arc;

use super::Observer;
use super::checksum::SummedFile;
use super::directory::Link;
use super::error::{BackupError, at, named};
use super::files::{create_private, partial};
use super::manifest::Shape;
use super::sparse_file::SparseFile;
use crate::backend::file::new_file::{Existing, NewFile};
use crate::backend::file::{HostEnvironment, ParentFolders, host_parents};
use crate::image::copy::{Before, Copier};
use crate::image::{Access, BlockFile, ChildOptions, CopyError, Disk, Format, vhdx};
use crate::settings::lun::LunSettings;
use crate::settings::paths::folder_of;
use crate::volume::create::new_image::{Blueprint, NewImage};
use crate::volume::images::{self, OpenImage};

fn open_with(path: &Path, parents: &Arc<ParentFolders>) -> Result<OpenImage, BackupError> {
    let spec = LunSettings { format: Some(Format::Vhdx.into()), ..LunSettings::of(path) }.image();
    images::open(&spec, Access::ReadOnly, parents).map_err(named)
}

/// Opens a VHDX read-only. Its parents must be in its directory.
pub(super) fn open(path: &Path) -> Result<OpenImage, BackupError> {
    open_with(path, &Arc::default())
}

/// Opens the images of `chain` that come before `root`.
pub(super) fn layers_above(chain: &[Link<'_>], root: &Path) -> Result<Vec<Arc<dyn Disk>>, BackupError> {
    let parents = Arc::default();
    let above = chain.iter().take_while(|link| link.path != root);
    let present = above.filter(|link| !link.is_being_merged || link.path.exists());
    present.map(|link| open_with(&link.path, &parents).map(|image| image.disk)).collect()
}

/// The steps that fill a disk.
pub(super) type Fill<'a> = &'a mut dyn FnMut(&mut Copier<'_>) -> Result<(), BackupError>;

/// Has `fill` write to `disk`, which is `image` and reads as `before`, and closes it.
pub(super) fn write(
    image: &NewImage,
    disk: &Arc<dyn Disk>,
    before: Before<'_>,
    observer: Observer<'_>,
    fill: Fill<'_>,
) -> Result<(), BackupError> {
    let file = image.file();
    let path = file.path();
    let size = disk.geometry().size;
    let step = format!("Writing {}", path.file_stem().unwrap_or_default().display());
    let mut progress = |done| observer(&step, done, size);
    let mut sink = image.sink(disk.clone());
    let filled = fill(&mut Copier::new(&mut sink, before, &mut progress));
    filled.and_then(|()| Ok(disk.close().map_err(CopyError::Write)?)).map_err(|error| match error {
        BackupError::Copy(error) => at(path)(error),
        error => error,
    })
}

/// A VHDX file that is being written, under a name that ends in `.partial`.
pub(super) struct PartialImage {
    pub(super) image: NewImage,
    shape: Shape,
}

impl PartialImage {
    /// Creates an empty image of a backup for `path`. It is a differencing disk if `parent` is given.
    pub(super) fn saved(
        path: &Path,
        shape: Shape,
        parent: Option<&OpenImage>,
    ) -> Result<(Self, Arc<SummedFile>), BackupError> {
        let new = create_partial(path)?;
        let sum = Arc::new(SummedFile::new(new.file()));
        Ok((Self::create(new, Arc::new(SparseFile(sum.clone())), shape, parent)?, sum))
    }

    /// The same for a disk that will be served.
    pub(super) fn restored(
        path: &Path,
        shape: Shape,
        parent: Option<&OpenImage>,
    ) -> Result<Self, BackupError> {
        let new = create_partial(path)?;
        let content = new.file();
        Self::create(new, content, shape, parent)
    }

    fn create(
        new: NewFile,
        content: Arc<dyn BlockFile>,
        shape: Shape,
        parent: Option<&OpenImage>,
    ) -> Result<Self, BackupError> {
        let mut image = NewImage::of(new, Format::Vhdx).through(content.clone());
        let Shape { size, logical_block, physical_block } = shape;
        if let Some(parent) = parent {
            format_child(&*content, image.file().path(), shape, parent)?;
        } else {
            image
                .format(&Blueprint::sparse(Format::Vhdx, size, logical_block, physical_block))
                .map_err(named)?;
        }
        Ok(Self { image, shape })
    }

    /// Has `fill` write to the disk, which reads as `parent` so far.
    pub(super) fn fill(
        &self,
        parent: Option<&OpenImage>,
        observer: Observer<'_>,
        fill: Fill<'_>,
    ) -> Result<(), BackupError> {
        let before = parent.map_or(Before::Zeros, |parent| Before::Disk(&*parent.disk));
        write(&self.image, &self.open()?, before, observer, fill)
    }

    /// Opens the disk for writing.
    pub(super) fn open(&self) -> Result<Arc<dyn Disk>, BackupError> {
        self.image.open(self.shape.logical_block, &Arc::default()).map_err(named)
    }

    /// Closes the file, which keeps its name and must have been synced.
    pub(super) fn keep(self) {
        self.image.into_file().keep();
    }

    /// Syncs the file, and gives it its final name.
    pub(super) fn commit(self) -> Result<(), BackupError> {
        self.image.into_file().commit(Existing::Keep).map_err(named)
    }
}

fn create_partial(path: &Path) -> Result<NewFile, BackupError> {
    let temporary = partial(path);
    NewFile::named(create_private(&temporary)?, &temporary, path).map_err(named)
}

fn format_child(
    file: &dyn BlockFile,
    path: &Path,
    shape: Shape,
    parent: &OpenImage,
) -> Result<(), BackupError> {
    let parent_path = parent.file.path();
    let parent_file: Arc<dyn BlockFile> = parent.file.clone();
    let id = Format::Vhdx.identity(&parent_file).map_err(at(parent_path))?;
    let options = ChildOptions {
        parent: host_parents::record(parent_path, folder_of(path), id).map_err(at(parent_path))?,
        size: shape.size,
        block_size: None,
        logical_sector: shape.logical_block,
        physical_sector: shape.physical_block,
    };
    vhdx::create_child_of(file, &options, &parent_file, &HostEnvironment).map_err(at(path))
}
