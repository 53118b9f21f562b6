//! Refuses a qcow2 image whose backing file has changed since the image was written.
//!
//! The format records only the file's name. A newer download under that name would silently corrupt the disk.

use std::fs::Metadata;
use std::io;
use std::iter::repeat;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use crate::backend::file::{HostEnvironment, HostFile, HostFileError, ParentFolders};
use crate::image::advice::shell;
use crate::image::qemu::extent_names;
use crate::image::{Access, BlockFile, Disk, DiskFormat, Environment, Format, QemuFormat};
use crate::store::backing::{BackingFile, BackingFiles};
use crate::store::{LunFolder, StateLocation};

pub(super) fn parent_name(file: &HostFile) -> Option<Vec<u8>> {
    let name = |format| DiskFormat::Qemu(format).parent_name(file).ok().flatten();
    name(QemuFormat::Qcow2).or_else(|| name(QemuFormat::Vmdk))
}

fn describe_file(name: &str, metadata: &Metadata) -> BackingFile {
    BackingFile {
        name: name.rsplit('/').next().unwrap_or(name).into(),
        len: metadata.len(),
        modified: metadata.mtime().saturating_mul(1000).saturating_add(metadata.mtime_nsec() / 1_000_000),
    }
}

/// Describes `file`, the backing file of `child`, and its extents.
fn describe_layer(child: &HostFile, file: &HostFile) -> io::Result<Vec<BackingFile>> {
    // The times of a device node say nothing about its content.
    if file.is_device() {
        return Ok(Vec::new());
    }
    let metadata = file.descriptor().upgrade().ok_or(io::ErrorKind::NotFound)?.metadata()?;
    let name = String::from_utf8_lossy(&parent_name(child).unwrap_or_default()).into_owned();
    let mut files = vec![describe_file(&name, &metadata)];
    if QemuFormat::of_extension(name.as_ref()) == Some(QemuFormat::Vmdk) {
        for extent in extent_names(file)? {
            files.push(describe_file(&extent, &file.path().with_file_name(&extent).metadata()?));
        }
    }
    Ok(files)
}

/// Builds the `BackingFiles` record for `chain`, which is an image followed by its backing files.
pub(super) fn describe(chain: &[Arc<HostFile>]) -> io::Result<BackingFiles> {
    let mut files = Vec::new();
    for pair in chain.windows(2) {
        files.extend(describe_layer(&pair[0], &pair[1])?);
    }
    Ok(BackingFiles { files })
}

/// Loads the recorded lists of backing files for `file`, from its extended attribute and its state directory.
/// Each list comes with instructions for discarding it, for use in error messages.
fn records_of(
    file: &HostFile,
    name: &Path,
    state: &StateLocation,
) -> io::Result<Vec<(BackingFiles, String)>> {
    let forget =
        format!("run `lunkeep-target image forget --backing {}`", shell(&file.path().to_string_lossy()));
    let attached = file.descriptor().upgrade().and_then(|open| BackingFiles::attached_to(&open));
    let stored = LunFolder::peek_backing(state, name).map_err(io::Error::other)?;
    let stored = stored.map(|(files, record)| (files, format!("delete {}", record.display())));
    Ok(attached.map(|files| (files, forget)).into_iter().chain(stored).collect())
}

/// Discards the `BackingFiles` records of `image`. Fails if the image is open for writing.
#[cfg(feature = "cli")]
pub(crate) fn forget(image: &Path) -> io::Result<()> {
    let file = HostFile::open(image, Access::ReadOnly).map_err(io::Error::other)?;
    if !Format::Qcow2.may_be_in(&file)? {
        return Err(io::Error::other("it is not a qcow2 image"));
    }
    file.descriptor().upgrade().map_or(Ok(()), |open| BackingFiles::default().attach_to(&open))?;
    let stored = LunFolder::peek_backing(&StateLocation::BesideImage, image).map_err(io::Error::other)?;
    stored.map_or(Ok(()), |(_, record)| std::fs::remove_file(record))
}

/// Fails if a backing file of the open qcow2 image has changed. Also applies this check to each backing file
/// that has itself been a writable LUN.
pub(super) fn refuse_changed(
    (image, format, disk): (&Arc<HostFile>, DiskFormat, &dyn Disk),
    state: &StateLocation,
    parents: &ParentFolders,
) -> Result<(), HostFileError> {
    if format.known() != Some(Format::Qcow2) {
        return Ok(());
    }
    check_chain(&parents.files.chain(image, disk.chain_depth()), image.path(), state)
}

/// Checks that the backing files still match their records. `chain` is a qcow2 image followed by its backing
/// files, and `name` is the image path used to find the state directory.
pub(super) fn check_chain(
    chain: &[Arc<HostFile>],
    name: &Path,
    state: &StateLocation,
) -> Result<(), HostFileError> {
    for (at, file) in chain.iter().enumerate().take(chain.len().saturating_sub(1)) {
        let failed = |source| HostFileError::Io { path: file.path().into(), source };
        let records = records_of(file, if at == 0 { name } else { file.path() }, state).map_err(failed)?;
        for ((kept, remedy), below) in
            records.iter().flat_map(|record| repeat(record).zip(at + 1..chain.len()))
        {
            let layer = describe_layer(&chain[below - 1], &chain[below]).map_err(failed)?;
            if let Some(BackingFile { name, .. }) = layer.iter().find(|now| kept.has_changed(now))
                && !chain[at..below].iter().all(|above| is_empty(above.clone()))
            {
                return Err(failed(io::Error::other(format!(
                    "its backing file {name:?} has another size or modification time than when the image was \
                     written. Restore that file. If it holds the same disk, or you have rebased the image, {remedy}"
                ))));
            }
        }
    }
    Ok(())
}

/// Whether an overlay holds no data, as after its creation or a commit. It is then valid with any backing
/// file.
fn is_empty(file: Arc<dyn BlockFile>) -> bool {
    let environment: Arc<dyn Environment> = Arc::new(HostEnvironment);
    DiskFormat::from(Format::Qcow2)
        .inspect(&file, Access::ReadOnly, &environment)
        .is_ok_and(|layout| layout.is_empty)
}
