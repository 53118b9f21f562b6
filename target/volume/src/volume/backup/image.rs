//! Reads and writes the images of backups.

use std::cell::Cell;
use std::io::IoSlice;
use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use rustix::fs::statvfs;

use super::Observer;
use super::directory::{create_private, partial};
use super::error::{BackupError, at, named};
use super::manifest::Checksum;
use super::model::SavedDisk;
use crate::backend::file::{HostEnvironment, HostFile, ParentFolders, host_parents};
use crate::image::tools::{self, Part, Progress};
use crate::image::{
    Access, BlockFile, BlockStatus, ChildOptions, CopyError, CreateOptions, Disk, DiskError, DiskFormat,
    Format, raw, vhdx,
};
use crate::settings::lun::LunSettings;
use crate::settings::paths::folder_of;
use crate::store::claims::ImageId;
use crate::store::record::hex;
use crate::volume::host::environment;
use crate::volume::images::{self, ImageError};

/// An open image that uses a built-in format driver.
pub(super) type OpenImage = images::OpenImage<Format>;

/// Bytes read at a time.
const STEP: usize = 1 << 20;
/// The unit of comparison: a multiple of every sector size.
const PIECE: usize = 4096;
/// A backup leaves 5% of its file system free, clamped to this range of bytes, since served images may be on
/// the same file system.
const MARGIN: (u64, u64) = (8 << 20, 1 << 30);

/// Opens an image read-only, with its parents.
pub(super) fn open(
    path: &Path,
    format: Format,
    block_size: Option<u32>,
    parents: &Arc<ParentFolders>,
) -> Result<OpenImage, ImageError> {
    let spec = LunSettings { format: Some(DiskFormat::Builtin(format)), block_size, ..LunSettings::of(path) }
        .image();
    let images::OpenImage { disk, file, .. } = images::open(&spec, Access::ReadOnly, parents)?;
    Ok(OpenImage { format, disk, file })
}

/// Opens an image of a backup, whose parents must be in its directory.
pub(super) fn open_saved(path: &Path) -> Result<OpenImage, BackupError> {
    open(path, Format::Vhdx, None, &Arc::default()).map_err(named)
}

/// The modification time of a file in nanoseconds since 1970, or zero.
pub(super) fn modified(path: &Path) -> u64 {
    let time = path.metadata().and_then(|found| found.modified()).ok();
    time.and_then(|time| time.duration_since(UNIX_EPOCH).ok()?.as_nanos().try_into().ok()).unwrap_or(0)
}

/// Opens `file` as a raw disk, regardless of its image format.
fn bytes_of(file: Arc<HostFile>, access: Access) -> Result<Arc<dyn Disk>, BackupError> {
    raw::open_with_blocks(file.clone(), access, raw::USUAL_BLOCK).map_err(at(file.path()))
}

pub(super) fn checksum(path: &Path, observer: Observer<'_>) -> Result<Checksum, BackupError> {
    let file = Arc::new(HostFile::open(path, Access::ReadOnly).map_err(|error| match path.is_file() {
        true => BackupError::Unchecked(named(error).into()),
        false => named(error),
    })?);
    let length = file.len().map_err(at(path))?;
    let step = format!("Checking {}", path.file_name().unwrap_or_default().display());
    match tools::digest(&*bytes_of(file, Access::ReadOnly)?, &mut |done| observer(&step, done, length)) {
        Ok(digest) => Ok(Checksum { length, digest: hex(&digest), modified: modified(path) }),
        Err(CopyError::Stopped) => Err(BackupError::Interrupted),
        Err(error) => Err(at(path)(error)),
    }
}

/// What to copy into a new image.
#[derive(Clone, Copy)]
pub(super) enum Scope<'a> {
    /// Every range in which the source differs from the new image's current content.
    Differences,
    /// Every range that is stored in at least one of these layers of the source's chain.
    HeldBy(&'a [Arc<dyn Disk>]),
}

/// A VHDX file that is still being written, under a name ending in `.partial`.
pub(super) struct NewImage {
    pub(super) path: PathBuf,
    pub(super) file: Arc<HostFile>,
    /// Whether copying fails once the file system is almost full (see `MARGIN`).
    pub(super) leaves_margin: bool,
}

impl NewImage {
    /// Creates an empty file.
    pub(super) fn begin(path: &Path) -> Result<Self, BackupError> {
        let path = partial(path);
        let file = HostFile::locked(create_private(&path)?, &path, Access::ReadWrite).map_err(named)?;
        Ok(Self { path, file: Arc::new(file), leaves_margin: true })
    }

    pub(super) fn id(&self) -> ImageId {
        self.file.id().unwrap_or_default()
    }

    /// Formats the file as an empty VHDX with the geometry of `disk`. If `parent` is given, the file becomes
    /// a differencing disk based on it.
    pub(super) fn format(&self, disk: &SavedDisk, parent: Option<&OpenImage>) -> Result<(), BackupError> {
        let (logical_sector, physical_sector) = (disk.logical_block, disk.physical_block);
        let Some(parent) = parent else {
            let (logical_sector, physical_sector) = (Some(logical_sector), Some(physical_sector));
            let options =
                CreateOptions { logical_sector, physical_sector, ..CreateOptions::dynamic(disk.size) };
            return Format::Vhdx.create(&*self.file, &options, &HostEnvironment).map_err(at(&self.path));
        };
        let (path, content): (_, Arc<dyn BlockFile>) = (parent.file.path(), parent.file.clone());
        let id = Format::Vhdx.identity(&content).map_err(at(path))?;
        let parent = host_parents::record(path, folder_of(&self.path), id).map_err(at(path))?;
        let options =
            ChildOptions { parent, size: disk.size, block_size: None, logical_sector, physical_sector };
        vhdx::create_child_of(&*self.file, &options, &content, &HostEnvironment).map_err(at(&self.path))
    }

    /// Makes the file a sparse copy of the file `source`.
    pub(super) fn duplicate(&self, source: &Path, observer: Observer<'_>) -> Result<(), BackupError> {
        let file = Arc::new(HostFile::open(source, Access::ReadOnly).map_err(named)?);
        file.len().and_then(|length| self.file.set_len(length)).map_err(at(&self.path))?;
        let (from, to) = (bytes_of(file, Access::ReadOnly)?, bytes_of(self.file.clone(), Access::ReadWrite)?);
        self.transfer((source, &*from), &*to, Scope::Differences, observer).map(drop)
    }

    /// Opens the disk for writing.
    pub(super) fn open(&self) -> Result<Arc<dyn Disk>, BackupError> {
        let lineage = Arc::<ParentFolders>::default().lineage(&self.file).map_err(at(&self.path))?;
        Format::Vhdx.open_for_upkeep(self.file.clone(), &environment(), &lineage).map_err(at(&self.path))
    }

    /// Copies the ranges in `scope` from `source` to the new image, and syncs it. Returns the number of bytes
    /// read from `source`.
    pub(super) fn fill(
        &self,
        source: &OpenImage,
        scope: Scope<'_>,
        observer: Observer<'_>,
    ) -> Result<u64, BackupError> {
        let disk = self.open()?;
        let read = self.transfer((source.file.path(), &*source.disk), &*disk, scope, observer)?;
        disk.close().map_err(at(&self.path))?;
        self.file.sync_data().map_err(at(&self.path)).map(|()| read)
    }

    /// Syncs and closes the file, then reads it back to compute its checksum.
    pub(super) fn finish(self, observer: Observer<'_>) -> Result<Checksum, BackupError> {
        self.file.sync_data().map_err(at(&self.path))?;
        drop(self.file);
        checksum(&self.path, observer)
    }

    fn transfer(
        &self,
        (source, from): (&Path, &dyn Disk),
        to: &dyn Disk,
        scope: Scope<'_>,
        observer: Observer<'_>,
    ) -> Result<u64, BackupError> {
        let size = from.geometry().size;
        let step = format!("Writing {}", self.path.file_stem().unwrap_or_default().display());
        let is_full = Cell::new(false);
        let mut progress = |done| {
            is_full.set(self.leaves_margin && is_almost_full(&self.path));
            if is_full.get() { ControlFlow::Break(()) } else { observer(&step, done, size) }
        };
        let copied = match scope {
            Scope::Differences => copy_differences(from, to, &mut progress),
            Scope::HeldBy(layers) => copy_held(from, layers, to, &mut progress),
        };
        copied.map_err(|error| match error {
            CopyError::Stopped if !is_full.get() => BackupError::Interrupted,
            CopyError::Stopped | CopyError::Write(DiskError::NoSpace) if self.leaves_margin => {
                BackupError::NoSpace(folder_of(&self.path).into())
            }
            error => BackupError::Copy { from: source.into(), to: self.path.clone(), source: error },
        })
    }
}

fn is_almost_full(path: &Path) -> bool {
    statvfs(path).is_ok_and(|found| {
        let margin = (found.f_blocks.saturating_mul(found.f_frsize) / 20).clamp(MARGIN.0, MARGIN.1);
        found.f_blocks > 0 && found.f_bavail.saturating_mul(found.f_frsize) < margin
    })
}

fn copy_held(
    from: &dyn Disk,
    layers: &[Arc<dyn Disk>],
    to: &dyn Disk,
    progress: Progress<'_>,
) -> Result<u64, CopyError> {
    let (size, mut at, mut read) = (from.geometry().size, 0, 0);
    while at < size {
        let (mut held, mut unchanged) = (0, size - at);
        // Skip layers that end before this offset. A layer created before a `lun grow` is shorter than the
        // disk.
        for layer in layers.iter().filter(|layer| at < layer.geometry().size) {
            match layer.holds(at, layer.geometry().size.min(size) - at).map_err(CopyError::Read)? {
                (true, len) => held = held.max(len),
                (false, len) => unchanged = unchanged.min(len),
            }
        }
        tools::merge_range(from, to, Part::All, at..at + held, progress)?;
        (at, read) = (at + if held > 0 { held } else { unchanged }, read + held);
    }
    Ok(read)
}

fn copy_differences(from: &dyn Disk, to: &dyn Disk, progress: Progress<'_>) -> Result<u64, CopyError> {
    let (size, mut at, mut read) = (from.geometry().size, 0, 0);
    let (mut new, mut old, zeros) = (vec![0; STEP], vec![0; STEP], vec![0; STEP]);
    while at < size {
        let (status, len) = from.block_status(at, size - at).map_err(CopyError::Read)?;
        let (old_status, mut len) = to.block_status(at, len).map_err(CopyError::Write)?;
        match (status, old_status) {
            (BlockStatus::Deallocated, BlockStatus::Deallocated) => {}
            (BlockStatus::Deallocated, _) => to.write_zeroes(at, len, true).map_err(CopyError::Write)?,
            (BlockStatus::Mapped, _) => {
                let step = usize::try_from(len).unwrap_or(STEP).min(STEP);
                from.read_at(&mut new[..step], at).map_err(CopyError::Read)?;
                let before = match old_status {
                    BlockStatus::Deallocated => &zeros,
                    BlockStatus::Mapped => {
                        to.read_at(&mut old[..step], at).map_err(CopyError::Write)?;
                        &old
                    }
                };
                for run in differing(&new[..step], &before[..step]) {
                    let offset = at + run.start as u64;
                    to.write_at(&[IoSlice::new(&new[run])], offset).map_err(CopyError::Write)?;
                }
                len = step as u64;
                read += len;
            }
        }
        at += len;
        if progress(at).is_break() {
            return Err(CopyError::Stopped);
        }
    }
    Ok(read)
}

/// The ranges in which two equally long buffers differ, compared in units of `PIECE` bytes.
fn differing(new: &[u8], old: &[u8]) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    let pieces = (0..).step_by(PIECE).zip(new.chunks(PIECE).zip(old.chunks(PIECE)));
    for (at, (piece, _)) in pieces.filter(|(_, (new, old))| new != old) {
        match runs.last_mut() {
            Some(last) if last.end == at => last.end += piece.len(),
            _ => runs.push(at..at + piece.len()),
        }
    }
    runs
}
