//! Opens an image of any readable format, as the source of a copy or for inspection.
//!
//! Containers are unpacked first, each into a sparse file without a name. The image inside is then treated like
//! any other: its name and content must agree unless the format is given, and it is refused if it is shorter than
//! its metadata says. QEMU reads what our own drivers and imago do not.

#[cfg(feature = "cli")]
mod ova;
#[cfg(feature = "cli")]
mod unnamed;
#[cfg(feature = "cli")]
mod unpack;

use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lunkeep_common::disk_format::Kind;

use super::error::{VolumeError, at};
use super::rules::backing::check_chain;
use super::{formats, images};
use crate::backend::file::stamps::Stamps;
use crate::backend::file::{HostFile, ParentFolders};
use crate::backend::nbd;
use crate::backend::qemu::Chain;
use crate::image::content::{self, Container, Detection};
use crate::image::{
    Access, BlockFile, Disk, DiskFormat, Format, Geometry, Lineage, OpenError, OpenErrorKind, QemuFormat,
    advice, padded_file, qcow2, raw, vmdk,
};
use crate::limits::CONTAINERS_MAX;

/// The progress, in bytes, of one step of opening or copying an image.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    /// The name of the step, such as "decompressing".
    pub activity: &'static str,
    pub done: u64,
    pub total: u64,
}

/// Receives progress, and may cancel the work.
pub type Report<'a> = &'a mut dyn FnMut(Progress) -> ControlFlow<()>;

/// A read-only disk, whose files are locked against writers.
pub struct Source {
    pub disk: Arc<dyn Disk>,
    pub format: DiskFormat,
    /// The image file. For an unpacked image, this is an anonymous temporary file that reports the path of
    /// the outermost container.
    pub file: Arc<HostFile>,
    pub lineage: Lineage,
    /// The containers that were unpacked, outermost first.
    pub containers: Vec<Container>,
    /// The files' lengths and modification times, to detect that the source changed during a copy.
    pub stamps: Stamps,
    /// See [`Named::copy`].
    #[cfg_attr(not(feature = "cli"), expect(dead_code, reason = "only the program unpacks"))]
    copy: Option<Format>,
}

impl Source {
    /// The disk's geometry, with logical blocks of `block` bytes if its format does not record their size.
    pub fn geometry(&self, block: Option<u32>) -> Geometry {
        let geometry = self.disk.geometry();
        let is_recorded = self.format == Format::Vhd || self.format == Format::Vhdx;
        match block.filter(|block| !is_recorded && geometry.size.is_multiple_of((*block).into())) {
            Some(block) => Geometry {
                logical_block: block,
                physical_block: geometry.physical_block.max(block),
                ..geometry
            },
            None => geometry,
        }
    }

    #[cfg(not(feature = "cli"))]
    pub(crate) fn as_copy(
        &self,
        _: Format,
        _: &crate::image::CreateOptions,
        _: &Path,
    ) -> Option<crate::backend::file::new_file::NewFile> {
        None
    }
}

/// What to open, and how.
pub struct Request<'a> {
    pub path: &'a Path,
    /// The format of the image, inside any containers. `None`: detected from name and content.
    pub format: Option<DiskFormat>,
    /// The option that sets the format, as error messages print it before the format's name.
    pub format_option: &'static str,
    /// The logical block size of a raw image.
    pub raw_block: u32,
    pub parents: &'a Arc<ParentFolders>,
    /// The directory for unpacked files.
    pub scratch: &'a Path,
    /// The greatest length of an unpacked file.
    pub unpacked_max: u64,
    /// The option that raises `unpacked_max`, for error messages.
    pub size_option: &'static str,
}

/// A file, and the name from which its format is detected.
struct Named {
    file: Arc<HostFile>,
    /// What detection reads: `file`, or the first and last bytes of the raw disk in it.
    content: Arc<dyn BlockFile>,
    name: PathBuf,
    /// The format in which `file` stores a raw disk that was unpacked for a copy.
    copy: Option<Format>,
}

/// Why a container was not unpacked.
#[derive(Debug, thiserror::Error)]
#[cfg_attr(not(feature = "cli"), expect(dead_code, reason = "only the program unpacks"))]
enum UnpackError {
    #[error("cannot read its {} data, which may be truncated or damaged: {source}", container.name())]
    Read { container: Container, source: io::Error },
    /// The container may be intact, and its own program can unpack it.
    #[error("{reason}; unpack it with {command}")]
    Unsupported { reason: String, command: String },
    #[error("cannot unpack it in {}: {source}", folder.display())]
    Write { folder: PathBuf, source: io::Error },
    #[error("it unpacks to more than {limit}; if that is expected, give a larger size with {option}")]
    TooLarge { limit: String, option: &'static str },
    #[error("it has more than {CONTAINERS_MAX} containers inside each other")]
    TooDeep,
    #[error("{0}")]
    Ova(String),
    #[error(transparent)]
    Content(Box<OpenError>),
    #[error("interrupted")]
    Interrupted,
}

/// Whether the file at `path` is a container (a compressed file or an OVA), or an image that needs QEMU
/// because it has no built-in [`Format`].
#[cfg(feature = "cli")]
pub fn is_foreign(path: &Path, format: Option<DiskFormat>) -> Result<bool, VolumeError> {
    let found =
        formats::detect(&Arc::new(HostFile::open(path, Access::ReadOnly)?), format).map_err(at(path))?;
    Ok(found.container().is_some() || matches!(found.format(), Ok(DiskFormat::Qemu(_))))
}

impl Request<'_> {
    /// Whether the file is a container. Fails if its first bytes already show that it cannot be opened.
    pub(crate) fn is_packed(&self) -> Result<bool, VolumeError> {
        let (outer, found) = self.outermost()?;
        let Some(container) = found.container() else { return Ok(false) };
        self.preview(container, &outer).map(|_| true).map_err(at(self.path))
    }

    fn outermost(&self) -> Result<(Named, Detection), VolumeError> {
        let file = Arc::new(HostFile::open(self.path, Access::ReadOnly)?);
        let found = formats::detect(&file, self.format).map_err(at(self.path))?;
        Ok((Named { content: file.clone(), file, name: found.path.clone(), copy: None }, found))
    }

    /// Unpacks and opens the image. The error names the file.
    pub fn open(&self, report: Report<'_>) -> Result<Source, VolumeError> {
        self.open_for(None, report)
    }

    /// Like [`Self::open`], for a copy in `scratch` with the default options of the format `copy`. If possible,
    /// a raw disk is unpacked in that format, for `Source::as_copy`.
    pub fn open_for(&self, copy: Option<Format>, report: Report<'_>) -> Result<Source, VolumeError> {
        let path = self.path;
        let (mut current, mut found) = self.outermost()?;
        // Look up the parents of a compressed image as if it had been decompressed in place.
        let mut lineage = self.parents.lineage(&current.file).map_err(at(path))?;
        let (outermost, mut containers) = (current.file.key().map_err(at(path))?, Vec::new());
        while let Some(container) = found.container() {
            if containers.len() == CONTAINERS_MAX {
                return Err(at(path)(UnpackError::TooDeep));
            }
            if container == Container::Ova {
                // The disk in an OVA must not refer to files outside the archive.
                lineage = Lineage::none();
            }
            let stamps = Stamps::of([&*current.file]);
            let inner = self.unpack(container, &current, copy, report);
            stamps.check().map_err(at(path))?;
            current = inner.map_err(at(path))?;
            containers.push(container);
            let inner =
                Detection::of(&*current.content, &current.name, self.format, None).map_err(at(path))?;
            found = formats::accept_standalone(inner, current.content.clone());
        }
        let format = self.identify(&found, !containers.is_empty()).map_err(at(path))?;
        let Named { file, copy, .. } = current;
        let stored = copy.filter(|_| format == Format::Raw).map_or(format, DiskFormat::Builtin);
        let disk = self.disk((&file, stored), &lineage, &containers).map_err(at(path))?;
        if format == Format::Qcow2 {
            qcow2::check_complete(&*file, &lineage).map_err(at(path))?;
        }
        if format.known() == Some(Format::Qcow2) {
            check_chain(&self.parents.files.chain(&file, disk.chain_depth()))?;
        }
        // A block device may be copied while it is mounted, and no other process has an unpacked file.
        let own = Some(file.clone()).filter(|file| !file.is_device() && containers.is_empty());
        let stamps = Stamps::of(self.parents.files.dependencies(outermost).into_iter().chain(own));
        Ok(Source { disk, format, file, lineage, containers, stamps, copy })
    }

    /// The format that was `found`, or an error with advice for the source of a copy.
    fn identify(&self, found: &Detection, is_unpacked: bool) -> Result<DiskFormat, OpenError> {
        let error = match found.format() {
            Ok(format) => return Ok(format),
            Err(error) => error,
        };
        let option = self.format_option;
        let kind = found.apparent();
        let is_cloud = kind == Some(Kind::Qcow2) && Kind::named(&found.path) == Some(Kind::Raw);
        let unpack = format!("unpack it first, with {}", content::unpack_command(self.path));
        let specify = format!("specify its format with {option}FORMAT");
        // Replace the error's advice for an unpacked image, because the default advice would name a file that
        // does not exist.
        Err(match (error.kind(), is_unpacked) {
            (OpenErrorKind::NotRecognised, false) if !is_cloud && self.format.is_none() => {
                error.advise_also(&format!("to copy it, {specify}"))
            }
            (OpenErrorKind::NotRecognised, true) if is_cloud => error.advise(format!(
                "if it is a cloud image, specify {option}qcow2; if it is a raw disk, specify {option}raw"
            )),
            (OpenErrorKind::NotRecognised, true) => error.advise(specify),
            (OpenErrorKind::Unsupported, true) if kind == Some(Kind::Tar) => {
                error.advise(format!("extract the image first, with {}", advice::extract(self.path, &[])))
            }
            (OpenErrorKind::Unsupported, true)
                if kind.is_some_and(Kind::is_packed) || found.outcome.is_ok() =>
            {
                error.advise(unpack)
            }
            (OpenErrorKind::Unsupported, true) => {
                error.advise(format!("{unpack}; if it is a raw disk, specify {option}raw"))
            }
            _ => error,
        })
    }

    fn disk(
        &self,
        (file, format): (&Arc<HostFile>, DiskFormat),
        lineage: &Lineage,
        containers: &[Container],
    ) -> Result<Arc<dyn Disk>, VolumeError> {
        let through_qemu = |format| self.through_qemu(file, format, containers);
        match format {
            DiskFormat::Builtin(Format::Raw) => {
                Ok(raw::open_with_blocks(padded_file::pad(file.clone()), Access::ReadOnly, self.raw_block)?)
            }
            DiskFormat::Builtin(Format::Qcow2) if qcow2::needs_qemu(&**file, lineage) => {
                images::refuse_unrecovered_backing(file, Format::Qcow2, lineage)?;
                through_qemu(QemuFormat::Qcow2)
            }
            DiskFormat::Builtin(format) => {
                images::refuse_unrecovered_backing(file, format, lineage)?;
                Ok(images::open_for_reading(file, format, lineage)?)
            }
            DiskFormat::Qemu(QemuFormat::Vmdk) => {
                #[cfg(feature = "cli")]
                if let Some(disk) = crate::image::qemu::stream_vmdk::open(file.clone())? {
                    return Ok(disk);
                }
                vmdk::open(&**file, lineage)?.map_or_else(|| through_qemu(QemuFormat::Vmdk), Ok)
            }
            DiskFormat::Qemu(format) => through_qemu(format),
            DiskFormat::Nbd => Err(io::Error::from(io::ErrorKind::Unsupported).into()),
        }
    }

    fn through_qemu(
        &self,
        file: &Arc<HostFile>,
        format: QemuFormat,
        containers: &[Container],
    ) -> Result<Arc<dyn Disk>, VolumeError> {
        let chain = Chain::open(file.clone(), format, Access::ReadOnly, self.parents)?;
        let has_extents = chain.own_files().count() > 1;
        if containers.contains(&Container::Ova) && (has_extents || chain.members.len() > 1) {
            return Err(VolumeError::OutsideOva);
        }
        // Refuse a compressed descriptor: QEMU looks for extents next to the descriptor's path, and an
        // unpacked file has no path.
        if has_extents && !containers.is_empty() {
            return Err(VolumeError::PackedDescriptor { command: content::unpack_command(self.path) });
        }
        Ok(chain.serve(nbd::Options { access: Access::ReadOnly, logical_block: None })?)
    }

    #[cfg(not(feature = "cli"))]
    fn preview(&self, container: Container, _: &Named) -> Result<bool, UnpackError> {
        Err(UnpackError::Read { container, source: io::ErrorKind::Unsupported.into() })
    }

    #[cfg(not(feature = "cli"))]
    fn unpack(
        &self,
        container: Container,
        _: &Named,
        _: Option<Format>,
        _: Report<'_>,
    ) -> Result<Named, UnpackError> {
        Err(UnpackError::Read { container, source: io::ErrorKind::Unsupported.into() })
    }
}
