//! Creates and fills an image, for a conversion, a clone, a backup or a restore.
//!
//! The image has a temporary name until its [`NewFile`] is committed. Filling it leaves a margin of free space,
//! and does not push the hosts' data out of the page cache.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use crate::backend::file::new_file::{NewFile, folder_of};
use crate::backend::file::{HostFile, ParentFolders, host_children};
use crate::backend::qemu::{Qcow2Options, create_qcow2};
use crate::image::copy::{Before, Copier, Sink};
use crate::image::tools::Progress;
use crate::image::{
    Access, Allocation, BlockFile, CopyError, CreateOptions, Disk, DiskError, Format, Geometry, padded_file,
    raw, vhdx,
};
use crate::settings::lun::LunSettings;
use crate::volume::error::{VolumeError, at};
use crate::volume::host::{disk_usage, environment};
use crate::volume::images;
use crate::volume::margin::Space;
use crate::volume::source::Source;

/// The format and options of a new image without a parent.
#[derive(Clone, Copy, Debug)]
pub struct Blueprint {
    pub format: Format,
    pub options: CreateOptions,
    qcow2: Qcow2Options,
}

impl Blueprint {
    pub fn new(format: Format, options: CreateOptions) -> Self {
        Self { format, options, qcow2: Qcow2Options::default() }
    }

    /// A sparse image that records these block sizes as far as `format` can.
    pub fn sparse(format: Format, size: u64, logical_block: u32, physical_block: u32) -> Self {
        let mut options = CreateOptions::dynamic(size);
        if format == Format::Vhdx {
            options.logical_sector = Some(logical_block);
            options.physical_sector = Some(physical_block);
        }
        Self::new(format, options)
    }

    /// Takes the options of `original`, a file of the same format. `blocks` describes it if it is a VHD or VHDX,
    /// because on SMB only the process that serves those can read them.
    pub fn like(mut self, original: &Path, blocks: Blocks) -> io::Result<Self> {
        let is_fixed = match self.format {
            Format::Vhd | Format::Vhdx => {
                self.options.block_size = blocks.size;
                blocks.is_fixed
            }
            Format::Raw => disk_usage(original)? >= original.metadata()?.len(),
            Format::Qcow2 => {
                self.qcow2 = Qcow2Options::of(&*host_children::unlocked(original)?)?;
                disk_usage(original)? >= self.options.size
            }
        };
        if is_fixed {
            self.options.allocation = Allocation::Fixed;
        }
        Ok(self)
    }

    /// Whether a copy of `source` has the same bytes as its file.
    fn can_share_blocks_of(&self, source: &Source) -> bool {
        // An unpacked disk may be stored in another format.
        let is_plain = source.format == Format::Raw && source.containers.is_empty();
        let is_sparse = self.format == Format::Raw && self.options.allocation == Allocation::Dynamic;
        is_plain && is_sparse && self.format.measure(&self.options).is_ok()
    }
}

/// How a VHD or VHDX allocates its space.
#[derive(Clone, Copy, Debug, Default)]
pub struct Blocks {
    pub is_fixed: bool,
    /// `None` for the format's default.
    pub size: Option<u64>,
}

impl Blocks {
    /// `geometry` must be that of the image, not that of its LUN.
    pub fn of(format: Format, geometry: Geometry) -> Self {
        let is_fixed = !geometry.thin && matches!(format, Format::Vhd | Format::Vhdx);
        let has_blocks = format == Format::Vhdx || format == Format::Vhd && !is_fixed;
        Self { is_fixed, size: has_blocks.then_some(geometry.allocation_unit.into()) }
    }
}

/// What an image holds besides the blocks that hosts can read.
#[derive(Debug)]
pub enum Extras {
    None,
    /// The virtual disk's identifier, and the items that other programs have added.
    Vhdx(vhdx::DiskMetadata),
    /// The bytes beyond the last whole block of a raw image, with their offset.
    Tail(u64, Vec<u8>),
}

impl Extras {
    /// Reads them from `file`, which holds a disk of `size` bytes and is not being written. A damaged file is a
    /// reason to rebuild an image, and has none.
    pub fn of(file: &Arc<HostFile>, format: Format, size: u64) -> Self {
        let found = match format {
            Format::Vhdx => vhdx::disk_metadata(&(file.clone() as _)).ok().map(Self::Vhdx),
            Format::Raw if !file.is_device() => Self::tail(file, size),
            _ => None,
        };
        found.unwrap_or(Self::None)
    }

    fn tail(file: &HostFile, size: u64) -> Option<Self> {
        /// The largest logical block.
        const BLOCK_MAX: u64 = 4096;
        let len = file.len().ok()?.checked_sub(size).filter(|len| (1..BLOCK_MAX).contains(len))?;
        let mut bytes = vec![0; usize::try_from(len).ok()?];
        file.read_exact_at(&mut bytes, size).ok()?;
        Some(Self::Tail(size, bytes))
    }

    /// Stores them in the closed image in `file`, which has the format of the original.
    pub fn store(self, file: &Arc<HostFile>) -> Result<(), VolumeError> {
        let path = file.path();
        match self {
            Self::Vhdx(metadata) => {
                vhdx::set_disk_metadata(&(file.clone() as _), metadata, &environment()).map_err(at(path))
            }
            // A larger disk has blocks of its own there.
            Self::Tail(offset, bytes) if file.len().map_err(at(path))? == offset => {
                file.write_all_at(&bytes, offset).map_err(at(path))
            }
            Self::Tail(..) | Self::None => Ok(()),
        }
    }
}

/// An image under a temporary name. Dropping it removes the file.
#[derive(Debug)]
pub struct NewImage {
    new: NewFile,
    /// The file, or a wrapper through which it is written.
    content: Arc<dyn BlockFile>,
    format: Format,
    allocation: Allocation,
}

impl NewImage {
    /// Creates an empty image beside `path`.
    pub fn create(path: &Path, blueprint: &Blueprint) -> Result<Self, VolumeError> {
        let mut image = Self::of(NewFile::beside(path)?, blueprint.format);
        image.format(blueprint)?;
        Ok(image)
    }

    /// Wraps a file that holds an image of `format`, or is about to.
    pub fn of(new: NewFile, format: Format) -> Self {
        Self { content: new.file(), new, format, allocation: Allocation::Dynamic }
    }

    /// Does all I/O through `content`, which wraps the file.
    #[must_use]
    pub fn through(self, content: Arc<dyn BlockFile>) -> Self {
        Self { content, ..self }
    }

    /// Writes an empty image to the empty file.
    pub fn format(&mut self, blueprint: &Blueprint) -> Result<(), VolumeError> {
        let Blueprint { format, options, qcow2 } = blueprint;
        let file = self.file();
        let path = file.path();
        let is_fixed = options.allocation == Allocation::Fixed;
        self.allocation = options.allocation;
        if is_fixed {
            Space::of(folder_of(path)).allow(options.size).map_err(at(path))?;
        }
        if *format != Format::Qcow2 {
            return format.create(&*self.content, options, &*environment()).map_err(at(path));
        }
        create_qcow2(&*self.content, options.size, qcow2).map_err(at(path))?;
        if is_fixed {
            self.content.reserve(0..options.size).map_err(at(path))?;
        }
        Ok(())
    }

    /// Creates a copy of `source` beside `path`. It may be larger than the source.
    pub fn copy_of(
        source: &Source,
        path: &Path,
        blueprint: &Blueprint,
        progress: Progress<'_>,
    ) -> Result<Self, VolumeError> {
        let Blueprint { format, options, .. } = *blueprint;
        let size = source.disk.geometry().size;
        let unpacked = source.as_copy(format, &CreateOptions { size, ..options }, path);
        let is_filled = unpacked.is_some();
        let new = unpacked.map_or_else(|| NewFile::beside(path), Ok)?;
        new.restrict_to(source.file.path()).map_err(at(path))?;
        let mut image = Self::of(new, format);
        if is_filled {
            if options.size != size {
                format.resize(&image.content, options.size, &environment()).map_err(at(path))?;
            }
        } else if blueprint.can_share_blocks_of(source) && reflink(&source.file, &image.file()) {
            image.content.set_len(options.size).map_err(at(path))?;
        } else {
            image.format(blueprint)?;
            image.fill_from(&*source.disk, source.file.path(), progress)?;
        }
        source.stamps.check()?;
        Ok(image)
    }

    /// Creates a file beside `path` with all the bytes of `original`, an image of `format`.
    pub fn duplicate(
        original: &Arc<HostFile>,
        path: &Path,
        format: Format,
        progress: Progress<'_>,
    ) -> Result<Self, VolumeError> {
        let bytes = Self::of(NewFile::beside(path)?, Format::Raw);
        if !reflink(original, &bytes.file()) {
            let padded = padded_file::pad(original.clone());
            let from = raw::open_with_blocks(padded, Access::ReadOnly, raw::USUAL_BLOCK)?;
            bytes.content.set_len(from.geometry().size).map_err(at(path))?;
            bytes.fill_from(&*from, original.path(), progress)?;
        }
        Ok(Self { format, ..bytes })
    }

    /// Copies all of `from`, which errors call `name`, to the empty image, and closes that.
    pub fn fill_from(&self, from: &dyn Disk, name: &Path, progress: Progress<'_>) -> Result<(), VolumeError> {
        let file = self.file();
        let disk = self.open(raw::USUAL_BLOCK, &Arc::default())?;
        let mut sink = self.sink(disk.clone());
        let copied = Copier::new(&mut sink, Before::Zeros, progress).copy(from, 0..from.geometry().size);
        copied.map_err(|error| match error {
            CopyError::Read(error) => at(name)(error),
            CopyError::Write(error) => at(file.path())(error),
            CopyError::Stopped => VolumeError::Cancelled(file.path().into()),
        })?;
        disk.close().map_err(at(file.path()))
    }

    /// Opens the image for writing. It gets no sidecar, which a kill would leave behind. `logical_block` applies
    /// if the format does not record it.
    pub fn open(
        &self,
        logical_block: u32,
        parents: &Arc<ParentFolders>,
    ) -> Result<Arc<dyn Disk>, VolumeError> {
        let file = self.file();
        let path = file.path();
        let content = self.content.clone();
        match self.format {
            Format::Raw => raw::open_with_blocks(content, Access::ReadWrite, logical_block).map_err(at(path)),
            Format::Vhd | Format::Vhdx => {
                let lineage = parents.lineage(&file).map_err(at(path))?;
                self.format.open_in(content, Access::ReadWrite, &environment(), &lineage).map_err(at(path))
            }
            Format::Qcow2 => {
                let spec = settings(path, self.format, logical_block).image();
                Ok(images::open_file(&spec, file.clone(), Access::ReadWrite, parents)?.disk)
            }
        }
    }

    /// The destination for a [`Copier`]. `disk` is the open image.
    pub fn sink(&self, disk: Arc<dyn Disk>) -> ImageSink {
        let file = self.file();
        let space = Space::of(folder_of(file.path())).writing_back(&file);
        ImageSink { disk, space, allocation: self.allocation }
    }

    pub fn file(&self) -> Arc<HostFile> {
        self.new.file()
    }

    pub fn into_file(self) -> NewFile {
        self.new
    }
}

/// Writes to a [`NewImage`].
pub struct ImageSink {
    disk: Arc<dyn Disk>,
    space: Space,
    allocation: Allocation,
}

impl ImageSink {
    /// Goes on with `disk`, which is the same image after it has been reopened for hosts. Its pages stay cached.
    pub(crate) fn reopened(&mut self, disk: Arc<dyn Disk>, path: &Path) {
        self.disk = disk;
        self.space = Space::of(folder_of(path));
    }
}

impl Sink for ImageSink {
    fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        self.space.allow(data.len() as u64).map_err(DiskError::Write)?;
        self.disk.write_at(&[IoSlice::new(data)], offset)
    }

    fn zero(&mut self, range: Range<u64>) -> Result<(), DiskError> {
        self.disk.write_zeroes(range.start, range.end - range.start, self.allocation == Allocation::Dynamic)
    }
}

/// The settings that open `path` with this format and block size.
pub(crate) fn settings(path: &Path, format: Format, logical_block: u32) -> LunSettings {
    LunSettings { format: Some(format.into()), block_size: Some(logical_block), ..LunSettings::of(path) }
}

/// Makes the empty file `to` share the blocks of `from` (ioctl_ficlone(2)). Otherwise leaves it empty.
fn reflink(from: &HostFile, to: &HostFile) -> bool {
    let (Some(source), Some(destination)) = (from.descriptor().upgrade(), to.descriptor().upgrade()) else {
        return false;
    };
    // File systems refuse reflinks with many different codes, and the copy that follows reports a real failure.
    let is_shared = rustix::fs::ioctl_ficlone(&destination, &source).is_ok();
    if !is_shared {
        // A part may have been cloned.
        drop(to.set_len(0));
    }
    is_shared
}
