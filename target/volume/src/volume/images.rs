//! Opens the image of a LUN, and creates it first when it is missing and a size was given.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lunkeep_common::config::size;
use lunkeep_common::disk_format::Doubt;
use lunkeep_host::access::can_make_files_in;

use self::system_words::in_plain_words;
use super::formats;
use super::host::environment;
use super::rules::altered;
use super::rules::backing;
use super::rules::dependents::{self, Dependents};
use super::rules::renamed_snapshots;
use crate::backend::file::mount_options::{self, Hazard};
use crate::backend::file::new_file::{Existing, NewFile};
use crate::backend::file::{HostEnvironment, HostFile, HostFileError, ParentFolders, TrackedDisk};
use crate::image::padded_file;
use crate::image::{
    Access, Allocation, BlockFile, CreateError, CreateOptions, Disk, DiskFormat, FileKey, Format, Lineage,
    OpenError, QemuFormat, chain, qcow2, raw, vhd,
};
use crate::refusal::{Code, Explain, Refusal, Remedy};
use crate::settings::paths::folder_of;
use crate::settings::spec::LunSpec;
use crate::store::ServedImage;
use crate::store::snapshots::refuse_deleted;

mod cd;
mod mistakes;
mod qemu;
pub(super) mod system_words;

/// An open image. `F` is [`Format`] for one that a built-in driver reads.
#[derive(Debug)]
pub struct OpenImage<F = DiskFormat> {
    /// Its format.
    pub format: F,
    /// The disk.
    pub disk: Arc<dyn Disk>,
    /// Its file, which stays locked while this lives.
    pub file: Arc<HostFile>,
}

/// Why an image cannot be served. Each error names the file.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// There is no such file, and no size to create it with.
    #[error("{}", self.explain())]
    Missing { path: PathBuf },
    /// The format of a new image cannot be inferred from its extension.
    #[error("cannot create {}: cannot infer the format from the extension; specify format=vhdx, vhd or raw", path.display())]
    NoFormat { path: PathBuf },
    /// The directory for a new image does not exist.
    #[error("cannot create {}: there is no directory {}", path.display(), folder_of(path).display())]
    NoFolder { path: PathBuf },
    /// The image could not be created.
    #[error("cannot create {}: {source}", path.display())]
    Create { path: PathBuf, source: CreateError },
    /// The file could not be opened.
    #[error(transparent)]
    File(#[from] HostFileError),
    /// Its content cannot be served.
    #[error("{}: {source}", path.display())]
    Open { path: PathBuf, source: OpenError },
    /// A block size was given that an existing image does not have.
    #[error(
        "{} has blocks of {found} bytes, not {wanted}: the image records its block size, so omit the option",
        path.display()
    )]
    OtherBlockSize { path: PathBuf, found: u32, wanted: u32 },
}

impl Explain for ImageError {
    fn explain(&self) -> Refusal {
        let refusal = match self {
            Self::Missing { path } => {
                Refusal::new(Code::ImageMissing, format_args!("image {} does not exist", path.display()))
                    .or(Remedy::option("to create it, give its size", "size"))
            }
            Self::NoFolder { .. } => Refusal::new(Code::ImageMissing, self),
            Self::File(error) => error.explain(),
            Self::Open { path, source } => source.explain().about(path.display()),
            Self::Create { path, source: CreateError::Option { format, option: "size", value, rule } } => {
                let cause = format!("{format} cannot be created with size {}: {rule}", with_unit(value));
                Refusal::new(Code::InvalidImage, cause)
                    .about(format_args!("cannot create {}", path.display()))
            }
            Self::NoFormat { .. } | Self::Create { .. } | Self::OtherBlockSize { .. } => {
                Refusal::of(self, Code::InvalidImage)
            }
        };
        in_plain_words(refusal, self)
    }
}

/// A refused number of `bytes` as people write it. An odd one stays exact, since that may be why it was refused.
fn with_unit(bytes: &str) -> String {
    match bytes.parse::<u64>() {
        Ok(bytes) if bytes.is_multiple_of(1 << 20) => size::display(bytes),
        _ => bytes.to_owned(),
    }
}

/// Creates the image of `lun` if it is missing, and returns the new file's device and inode. `physical_block`
/// is stored only in a VHDX image.
///
/// # Errors
/// Fails if no size was given, the options are invalid, or the file cannot be written. No file is left
/// behind.
pub fn create(lun: &LunSpec, physical_block: Option<u32>) -> Result<Option<FileKey>, ImageError> {
    if exists(&lun.path)? {
        return Ok(None);
    }
    let (format, mut options) = how_to_create(lun)?;
    options.physical_sector = physical_block.filter(|_| format == Format::Vhdx);
    match create_image(&lun.path, format, &options) {
        // Another process created it first; treat it as an existing image.
        Err(ImageError::File(HostFileError::Io { source, .. }))
            if source.kind() == io::ErrorKind::AlreadyExists =>
        {
            Ok(None)
        }
        other => other.map(Some),
    }
}

/// Opens the existing image of `lun`. Read-only `access` leaves the file unchanged.
///
/// # Errors
/// Fails if the file cannot be opened and locked, and as [`open_file`].
pub fn open(lun: &LunSpec, access: Access, parents: &Arc<ParentFolders>) -> Result<OpenImage, ImageError> {
    let file = Arc::new(open_host_file(lun, access)?);
    open_file(&as_before(lun, None, &file)?, file, access, parents)
}

/// Checks that the locked `file` may be served as `lun`. Returns whether the LUN is writable although other
/// images depend on the file, which is an error unless `break_children` is set.
pub fn admit(
    lun: &LunSpec,
    file: &Arc<HostFile>,
    dependents: &mut Dependents,
    break_children: bool,
) -> Result<bool, ImageError> {
    refuse_deleted(&lun.path)
        .map_err(|reason| HostFileError::Io { path: lun.path.clone(), source: io::Error::other(reason) })?;
    let format = format_of(lun, file, access_of(lun))?;
    if lun.read_only {
        return Ok(false);
    }
    match mount_options::hazard(file) {
        Some(hazard @ Hazard::NoFlushes) => {
            return Err(HostFileError::Io { path: lun.path.clone(), source: io::Error::other(hazard) }.into());
        }
        // Only warn about a mount with host-local file locks, which is safe while only one host uses the
        // image.
        Some(hazard) => tracing::warn!(image = %lun.path.display(), "{hazard}"),
        None => {}
    }
    match dependents.protect(file, format.builtin()) {
        Err(error) if !break_children => Err(error.of_lun(&lun.path).into()),
        found => Ok(found.is_err()),
    }
}

/// The driver for `lun` with `access`. A format in `lun` is final, so it must have passed [`as_before`].
fn format_of(lun: &LunSpec, file: &Arc<HostFile>, access: Access) -> Result<DiskFormat, ImageError> {
    let format = lun.format.map_or_else(|| formats::detect(file, None)?.format(), Ok);
    let format = format.map_err(|source| ImageError::Open { path: lun.path.clone(), source })?;
    // The built-in qcow2 driver only reads, and only 512-byte blocks.
    let needs_qemu = access == Access::ReadWrite || lun.logical_block.is_some_and(|block| block != 512);
    Ok(if format == Format::Qcow2 && needs_qemu { DiskFormat::Qemu(QemuFormat::Qcow2) } else { format })
}

/// Locks the file of `lun` and then calls `check`, which may inspect it by its path. Before the lock, the
/// file can be replaced, and another server can add a fence.
pub fn lock<E: From<HostFileError>>(
    lun: &LunSpec,
    check: impl FnOnce(&HostFile) -> Result<(), E>,
) -> Result<Arc<HostFile>, E> {
    let file = open_host_file(lun, access_of(lun))?;
    check(&file)?;
    Ok(still_named(file)?)
}

/// Opens and locks the file or block device of `lun`.
pub(super) fn open_host_file(lun: &LunSpec, access: Access) -> Result<HostFile, HostFileError> {
    HostFile::open_sharing(&lun.path, access, lun.allow_in_use).map_err(|error| match error {
        HostFileError::Io { path, source } if source.kind() == io::ErrorKind::ResourceBusy => {
            let cause = "the device is in use: it is mounted, or held by LVM, multipath or another server";
            let reason = Refusal::new(Code::ImageInUse, cause)
                .advise("release it")
                .or(Remedy::option("serve it regardless", "allow_in_use"));
            HostFileError::Io { path, source: io::Error::new(source.kind(), reason) }
        }
        other => other,
    })
}

/// Fails if `file` has lost its path, so that a check of that path may have seen another file.
pub(super) fn still_named(file: HostFile) -> Result<Arc<HostFile>, HostFileError> {
    if !file.is_at(file.path()) {
        return Err(HostFileError::Replaced { path: file.path().into() });
    }
    Ok(Arc::new(file))
}

/// Opens the image in the locked `file`, which is not served yet, after checking it with [`admit`].
pub fn open_admitted(
    lun: &LunSpec,
    file: Arc<HostFile>,
    before: Option<&ServedImage>,
    parents: &Arc<ParentFolders>,
    dependents: &mut Dependents,
    break_children: bool,
) -> Result<OpenImage, ImageError> {
    let lun = as_before(lun, before, &file)?;
    if admit(&lun, &file, dependents, break_children)? {
        let failed = |source| ImageError::Open { path: lun.path.clone(), source };
        if let Some(format) = format_of(&lun, &file, Access::ReadWrite)?.builtin() {
            recover_unflushed(&file, format, Access::ReadWrite).map_err(failed)?;
            dependents::break_children(&file, format)
                .map_err(|source| HostFileError::Io { path: lun.path.clone(), source })?;
        }
        tracing::warn!(image = %lun.path.display(), "the images that were based on this one no longer open");
    }
    let image = open_file(&lun, file, access_of(&lun), parents)?;
    verify(&image, parents)?;
    dependents.forget_gone().inspect(|warning| tracing::warn!("{warning}"));
    Ok(image)
}

/// Checks that neither a newly opened image nor its backing files were altered, and records the checksums for
/// later checks. Every image that a LUN opens by name must pass this.
pub fn verify(
    OpenImage { format, disk, file }: &OpenImage,
    parents: &Arc<ParentFolders>,
) -> Result<(), ImageError> {
    backing::refuse_changed((file, *format, &**disk), parents)?;
    if disk.geometry().read_only {
        altered::refuse(file, *format)
            .map_err(|source| HostFileError::Io { path: file.path().into(), source })?;
    } else if *format == Format::Vhd {
        try_complete_fingerprint(file.path(), &**disk);
    }
    if let [_, parent] = &parents.files.chain(file, disk.chain_depth().min(2))[..] {
        renamed_snapshots::warn_if_renamed(file.path(), parent.path());
    }
    Ok(())
}

/// Records the checksum of a VHD's parent. The image works without it, and the next start tries again.
pub(super) fn try_complete_fingerprint(path: &Path, disk: &dyn Disk) {
    if let Err(error) = vhd::complete_fingerprint(disk) {
        tracing::warn!(image = %path.display(), %error, "cannot record the checksum of the parent");
    }
}

/// Checks the format that `lun` specifies, or else fills it in, given how the image was served `before`. It
/// stays open only if the signature is the sole evidence.
///
/// # Errors
/// [`ImageError::Open`] if the file cannot be examined or served, or the evidence is contradictory.
pub fn as_before(
    lun: &LunSpec,
    before: Option<&ServedImage>,
    file: &HostFile,
) -> Result<LunSpec, ImageError> {
    let failed = |source| ImageError::Open { path: lun.path.clone(), source };
    let detection = formats::examine(file, lun.format, before).map_err(failed)?;
    if matches!(detection.outcome, Err(Doubt::Unconfirmed(_))) {
        return Ok(lun.clone());
    }
    let found = detection.format().map_err(failed)?;
    Ok(LunSpec { format: lun.format.or(Some(found)), ..lun.clone() })
}

/// As [`open`], for a file that is already open and locked.
///
/// # Errors
/// Fails if the image or a parent is invalid, or the block size differs from the requested one.
pub fn open_file(
    lun: &LunSpec,
    file: Arc<HostFile>,
    access: Access,
    parents: &Arc<ParentFolders>,
) -> Result<OpenImage, ImageError> {
    let needs_qemu = || parents.lineage(&file).is_ok_and(|lineage| qcow2::needs_qemu(&*file, &lineage));
    let through_qemu = |format| qemu::open(lun, format, file.clone(), (access, access), parents);
    let image = match format_of(lun, &file, access)? {
        DiskFormat::Builtin(Format::Qcow2) if needs_qemu() => through_qemu(QemuFormat::Qcow2),
        DiskFormat::Builtin(format) => open_builtin(lun, format, file.clone(), access, parents),
        DiskFormat::Qemu(format) => through_qemu(format),
        DiskFormat::Nbd => Err(HostFileError::NotABlockFile { path: lun.path.clone() }.into()),
    }?;
    cd::check(lun, &file, &*image.disk)?;
    Ok(image)
}

fn open_builtin(
    lun: &LunSpec,
    format: Format,
    file: Arc<HostFile>,
    access: Access,
    parents: &Arc<ParentFolders>,
) -> Result<OpenImage, ImageError> {
    let failed = |source| ImageError::Open { path: lun.path.clone(), source };
    let host_failed = |source| HostFileError::Io { path: lun.path.clone(), source };
    let lineage = parents.lineage(&file).map_err(host_failed)?;
    if access == Access::ReadWrite {
        if format == Format::Raw && is_iso(&file) {
            tracing::warn!(
                image = %lun.path.display(),
                "this ISO image is served writable, so initiators can modify it; add the option ro (read_only = true) to protect it"
            );
        }
        find_sidecar(&file, format, access).map_err(failed)?;
        file.allow_sidecar(true);
        if let Some(offset) = format.header_offset(&*file).map_err(failed)? {
            file.guard_header(offset).map_err(host_failed)?;
        }
    }
    refuse_unrecovered_backing(&file, format, &lineage)?;
    let content: Arc<dyn BlockFile> = match lun.device_type.logical_block() {
        // The last block of a CD-ROM's image may be partial.
        Some(block) if format == Format::Raw => padded_file::pad_to(file.clone(), block.into()),
        _ => file.clone(),
    };
    // A raw image has no cached metadata, so it always reads as the file does.
    if access == Access::ReadOnly && format != Format::Raw {
        file.note_loaded().map_err(host_failed)?;
    }
    // Call `track_cache` first, because it checks whether a killed server's writes are recoverable. Opening
    // the disk runs crash recovery, which modifies the image and removes its sidecar file.
    let is_tracked = access == Access::ReadWrite;
    if is_tracked {
        file.track_cache(|| Some(format.is_recoverable(&content, &HostEnvironment)));
    }
    let disk = match (format, lun.logical_block) {
        (Format::Raw, Some(block)) => raw::open_with_blocks(content, access, block),
        (Format::Vhdx, _) if is_tracked => open_writable_vhdx(&file, &lineage),
        (Format::Vhd | Format::Vhdx, _) if !is_tracked => open_for_reading(&file, format, &lineage),
        _ => format.open_in(content, access, &environment(), &lineage),
    };
    let disk = disk.inspect_err(|_| file.revoke_cache_id()).map_err(failed)?;
    let disk = if is_tracked { Arc::new(TrackedDisk::new(disk, file.clone())) } else { disk };
    let found = disk.geometry().logical_block;
    if let Some(sector) = file.sector_size().filter(|sector| format == Format::Raw && *sector > found) {
        tracing::warn!(
            image = %lun.path.display(),
            "the device has sectors of {sector} bytes but is served with blocks of {found}, which makes small writes slow; block=4096 changes \
             that, and invalidates a partition table on the LUN"
        );
    }
    match lun.logical_block {
        Some(wanted) if wanted != found => {
            Err(ImageError::OtherBlockSize { path: lun.path.clone(), found, wanted })
        }
        _ => Ok(OpenImage { format: format.into(), disk, file }),
    }
}

/// Opens a VHDX, and adds the checksum of an unclosed parent to a child from another program or release.
fn open_writable_vhdx(file: &Arc<HostFile>, lineage: &Lineage) -> Result<Arc<dyn Disk>, OpenError> {
    let (format, content): (_, Arc<dyn BlockFile>) = (Format::Vhdx, file.clone());
    let open = || format.open_in(content.clone(), Access::ReadWrite, &environment(), lineage);
    let warn = |error: OpenError| {
        tracing::warn!(image = %file.path().display(), %error, "cannot record the checksum of the parent");
    };
    // Opening validates and recovers the file, which must precede any other change.
    let disk = open()?;
    let Ok(Some((id, checksum))) = lineage.missing_checksum(&content, &environment()).map_err(warn) else {
        return Ok(disk);
    };
    disk.close().map_err(|error| OpenError::io(format, "file", io::Error::other(error)))?;
    drop(disk);
    format.expect_parent(&content, id, checksum, &environment()).unwrap_or_else(warn);
    open()
}

/// Whether `file` is named `.iso` or has an ISO 9660 volume descriptor, which follows 32 KiB of system area.
fn is_iso(file: &HostFile) -> bool {
    let mut identifier = [0; 5];
    file.path().extension().is_some_and(|extension| extension.eq_ignore_ascii_case("iso"))
        || file.read_exact_at(&mut identifier, (32 << 10) + 1).is_ok() && identifier == *b"CD001"
}

/// Returns whether a killed `serve` process left unflushed changes for the image in `file`, and applies them
/// if `access` allows writing.
///
/// # Errors
/// As [`Format::recover_unflushed`].
pub fn recover_unflushed(file: &Arc<HostFile>, format: Format, access: Access) -> Result<bool, OpenError> {
    find_sidecar(file, format, access)?;
    if !file.has_sidecar() {
        return Ok(false);
    }
    let content: Arc<dyn BlockFile> = file.clone();
    file.allow_sidecar(true);
    let left = format.recover_unflushed(&content, access, &environment());
    file.allow_sidecar(false);
    left
}

/// Opens the image in `file` read-only, with all the acknowledged writes that the next `serve` would return.
///
/// # Errors
/// As [`Format::open_recovered`].
pub fn open_for_reading(
    file: &Arc<HostFile>,
    format: Format,
    lineage: &Lineage,
) -> Result<Arc<dyn Disk>, OpenError> {
    find_sidecar(file, format, Access::ReadOnly)?;
    if !file.has_sidecar() {
        warn_if_unclosed(file, format);
        return format.open_in(file.clone(), Access::ReadOnly, &environment(), lineage);
    }
    file.allow_sidecar(true);
    let disk = format.open_recovered(file.clone(), &environment(), lineage);
    file.allow_sidecar(false);
    disk
}

fn warn_if_unclosed(file: &HostFile, format: Format) {
    if !file.has_sidecar() && format.stamp(file).is_some() {
        let image = file.path().display();
        tracing::warn!(%image, "the image was not closed and has no sidecar, so it holds only flushed writes");
    }
}

/// Fails if a killed `serve` left acknowledged writes in the sidecar of `file`, because reads would miss
/// them.
fn refuse_unrecovered(file: &Arc<HostFile>, format: Format) -> Result<(), HostFileError> {
    // A sidecar that cannot be read may have writes too.
    if recover_unflushed(file, format, Access::ReadOnly).unwrap_or_else(|_| file.has_sidecar()) {
        return Err(unrecovered(file, "Apply them with `image check --repair`"));
    }
    warn_if_unclosed(file, format);
    Ok(())
}

/// Applies [`refuse_unrecovered`] to the backing image of a qcow2 overlay. Other formats need no check: a
/// parent is recovered before its child is created, and cannot change afterwards.
pub fn refuse_unrecovered_backing(
    file: &Arc<HostFile>,
    format: Format,
    lineage: &Lineage,
) -> Result<(), HostFileError> {
    if format != Format::Qcow2 {
        return Ok(());
    }
    let content: Arc<dyn BlockFile> = file.clone();
    // Ignore a broken chain here: opening the overlay reports it.
    let (ancestors, _) = chain::ancestors(format, &content, lineage);
    let Some(backing) = ancestors.iter().find(|member| member.info.format != Format::Qcow2) else {
        return Ok(());
    };
    refuse_unrecovered(
        &Arc::new(HostFile::open(Path::new(&backing.label), Access::ReadOnly)?),
        backing.info.format,
    )
}

/// The error for an image whose sidecar contains writes that have not been applied yet.
fn unrecovered(file: &HostFile, advice: &str) -> HostFileError {
    let sidecar = file.sidecar_path().unwrap_or_default();
    let source = io::Error::other(format!(
        "a killed `serve` has left unflushed writes in {}. {advice}, or delete that file to discard them",
        sidecar.display()
    ));
    HostFileError::Io { path: file.path().into(), source }
}

/// Fails if recovering the pending writes in the image's sidecar file would break images that depend on this
/// image.
pub fn check_recovery_is_safe(file: &Arc<HostFile>, format: Format) -> Result<(), HostFileError> {
    if !recover_unflushed(file, format, Access::ReadOnly).unwrap_or(false) {
        return Ok(());
    }
    Dependents::default().protect(file, Some(format)).map_err(|error| {
        unrecovered(
            file,
            &format!("They would change it, but {error}. Serve it with `break_children` to apply them"),
        )
    })
}

/// Finds the sidecar left by a killed server, even if the image's directory has since been moved or copied.
fn find_sidecar(file: &Arc<HostFile>, format: Format, access: Access) -> Result<(), OpenError> {
    if format.stamp(&**file).is_none() || file.is_device() {
        return Ok(());
    }
    if !file.has_sidecar() {
        let content: Arc<dyn BlockFile> = file.clone();
        file.allow_sidecar(true);
        let matches =
            || format.recover_unflushed(&content, Access::ReadOnly, &environment()).unwrap_or(false);
        if let Err(error) = file.adopt_sidecar(matches) {
            tracing::warn!(image = %file.path().display(), %error, "cannot look for the sidecar");
        }
        file.allow_sidecar(false);
    }
    if access == Access::ReadWrite {
        file.copy_adopted_sidecar()
            .map_err(|error| OpenError::io(format, "sidecar cannot be copied", error))?;
    }
    Ok(())
}

/// The access mode for a LUN's image.
#[must_use]
pub const fn access_of(lun: &LunSpec) -> Access {
    if lun.read_only { Access::ReadOnly } else { Access::ReadWrite }
}

/// Checks, without changing anything, that the image in the locked `file` can be opened.
pub(super) fn check_file(
    lun: &LunSpec,
    file: Arc<HostFile>,
    before: Option<&ServedImage>,
    parents: &Arc<ParentFolders>,
) -> Result<OpenImage, ImageError> {
    let lun = as_before(lun, before, &file)?;
    // Open the disk read-only, because opening it for writing would run crash recovery.
    match format_of(&lun, &file, access_of(&lun))? {
        DiskFormat::Qemu(format) => {
            qemu::open(&lun, format, file, (access_of(&lun), Access::ReadOnly), parents)
        }
        _ => open_file(&lun, file, Access::ReadOnly, parents),
    }
}

/// As [`validate_new`], and warns if creating an empty image looks like a mistake.
pub(super) fn how_to_create(lun: &LunSpec) -> Result<(Format, CreateOptions), ImageError> {
    validate_new(lun).inspect(|(_, options)| self::mistakes::warn(lun, options.size))
}

/// The format and validated options with which to create the missing image of `lun`.
pub(super) fn validate_new(lun: &LunSpec) -> Result<(Format, CreateOptions), ImageError> {
    self::mistakes::refuse(&lun.path)?;
    let create = lun.create.ok_or_else(|| ImageError::Missing { path: lun.path.clone() })?;
    let format = format_of_new(lun)?;
    if !folder_of(&lun.path).is_dir() {
        return Err(ImageError::NoFolder { path: lun.path.clone() });
    }
    let failed = |source| ImageError::Create { path: lun.path.clone(), source };
    can_make_files_in(folder_of(&lun.path)).map_err(|error| failed(error.into()))?;
    // A raw disk does not record its block size; it only has to be made of whole blocks.
    let (recorded, whole) =
        if format == Format::Raw { (None, lun.logical_block) } else { (lun.logical_block, None) };
    if whole.is_some_and(|block| !create.size.is_multiple_of(block.into())) {
        return Err(failed(CreateError::option(
            format,
            "size",
            create.size,
            "it has to be a multiple of the block size",
        )));
    }
    let options = CreateOptions {
        logical_sector: recorded,
        ..match create.allocation {
            Allocation::Fixed => CreateOptions::fixed(create.size),
            Allocation::Dynamic => CreateOptions::dynamic(create.size),
        }
    };
    format.measure(&options).map_err(failed)?;
    Ok((format, options))
}

fn exists(path: &Path) -> Result<bool, ImageError> {
    path.try_exists().map_err(|source| HostFileError::Io { path: path.into(), source }.into())
}

/// The requested format, else that of the extension, or VHDX for a name without one.
pub(crate) fn format_of_new(lun: &LunSpec) -> Result<Format, ImageError> {
    match (lun.format.or_else(|| DiskFormat::of_extension(&lun.path)), lun.path.extension()) {
        (Some(format), _) => format.known().filter(|it| *it != Format::Qcow2).ok_or_else(|| {
            let cause = format!("Lunkeep does not create {format} images");
            let mut reason = Refusal::new(Code::Unsupported, cause).advise("use a .vhdx name");
            if let Some(new) = &lun.create {
                let path = lun.path.to_string_lossy();
                let command = ["qemu-img", "create", "-f", format.name(), &path, &new.size.to_string()];
                reason = reason.or(Remedy::command("create the image first", &command));
            }
            HostFileError::Io { path: lun.path.clone(), source: io::Error::other(reason) }.into()
        }),
        (None, None) => Ok(Format::Vhdx),
        (None, Some(_)) => Err(ImageError::NoFormat { path: lun.path.clone() }),
    }
}

/// Creates the image under a temporary name and renames it once it is durable, so that a crash leaves no
/// partial image. Never overwrites.
fn create_image(path: &Path, format: Format, options: &CreateOptions) -> Result<FileKey, ImageError> {
    let new = NewFile::beside(path)?;
    let key = new.file().key().map_err(|source| HostFileError::Io { path: path.into(), source })?;
    let created = format.create(&*new.file(), options, &HostEnvironment);
    created.map_err(|source| ImageError::Create { path: path.into(), source })?;
    new.commit(Existing::Keep)?;
    Ok(key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::spec::CreateSpec;

    fn parents() -> Arc<ParentFolders> {
        ParentFolders::new(&[]).unwrap()
    }

    fn lun(path: &Path, size: Option<u64>) -> LunSpec {
        let create = size.map(|size| CreateSpec { size, allocation: Allocation::Dynamic });
        LunSpec {
            path: path.into(),
            format: None,
            create,
            logical_block: None,
            read_only: false,
            removable: false,
            serial: None,
            device_type: crate::device::DeviceType::Disk,
            allow_in_use: false,
        }
    }

    #[test]
    fn missing_image_is_created_once() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.raw");
        assert!(create(&lun(&path, Some(1 << 20)), None).unwrap().is_some());
        assert!(create(&lun(&path, Some(1 << 20)), None).unwrap().is_none());
        let image = open(&lun(&path, None), Access::ReadWrite, &parents()).unwrap();
        assert_eq!((image.format, image.disk.geometry().size), (Format::Raw.into(), 1 << 20));
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn failed_creation_leaves_no_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.raw");
        let error = create(&lun(&path, Some(1000)), None).unwrap_err();
        assert!(matches!(error, ImageError::Create { .. }), "{error}");
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
        let missing = folder.path().join("no-folder/a.raw");
        for result in [
            how_to_create(&lun(&missing, Some(512))).map(|_| ()),
            create(&lun(&missing, Some(512)), None).map(|_| ()),
        ] {
            assert!(matches!(result, Err(ImageError::NoFolder { .. })));
        }
    }

    #[test]
    fn file_extension_selects_format_of_new_image() {
        let format = |name: &str| format_of_new(&lun(Path::new(name), None));
        assert_eq!(format("a.vhd").unwrap(), Format::Vhd);
        assert_eq!(format("a.img").unwrap(), Format::Raw);
        assert_eq!(format("a").unwrap(), Format::Vhdx);
        assert!(matches!(format("a.qed"), Err(ImageError::NoFormat { .. })));
    }

    #[test]
    fn mismatched_block_size_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.vhdx");
        create(&lun(&path, Some(4 << 20)), None).unwrap();
        let with_blocks = |block| LunSpec { logical_block: Some(block), ..lun(&path, None) };
        assert!(matches!(
            open(&with_blocks(4096), Access::ReadOnly, &parents()),
            Err(ImageError::OtherBlockSize { .. })
        ));
        assert!(open(&with_blocks(512), Access::ReadOnly, &parents()).is_ok());
    }

    #[test]
    fn lock_fails_if_file_is_replaced_during_check() {
        let folder = tempfile::tempdir().unwrap();
        let [path, other] = ["a.raw", "b.raw"].map(|name| folder.path().join(name));
        for file in [&path, &other] {
            std::fs::write(file, [0; 512]).unwrap();
        }
        let locked = lock(&lun(&path, None), |_| {
            std::fs::rename(&other, &path).unwrap();
            Ok(())
        });
        assert!(matches!(locked, Err(HostFileError::Replaced { .. })));
    }

    #[test]
    fn raw_disk_uses_given_block_size() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.raw");
        let with_blocks = |block, size| LunSpec { logical_block: Some(block), ..lun(&path, size) };
        let uneven = create(&with_blocks(4096, Some(4096 + 512)), None).unwrap_err().to_string();
        assert!(uneven.contains("multiple of the block size"), "{uneven}");
        assert!(create(&with_blocks(4096, Some(1 << 20)), None).unwrap().is_some());
        for block in [4096, 512] {
            let image = open(&with_blocks(block, None), Access::ReadWrite, &parents()).unwrap();
            assert_eq!(image.disk.geometry().logical_block, block);
        }
        assert_eq!(
            open(&lun(&path, None), Access::ReadWrite, &parents()).unwrap().disk.geometry().logical_block,
            512
        );
    }
}
