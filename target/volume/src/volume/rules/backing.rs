//! Refuses a qcow2 image whose backing file has changed since the image was written.
//!
//! The format records only the file's name. A newer download under that name would silently corrupt the disk.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use lunkeep_common::text::shell;

use crate::backend::file::{HostFile, HostFileError, ParentFolders};
use crate::image::qemu::extent_names;
use crate::image::{Access, BlockFile, Disk, DiskFormat, Format, QemuFormat};
use crate::store::backing::{BackingFile, BackingFiles};
use crate::volume::host::environment;

pub(crate) fn parent_name(file: &HostFile) -> Option<Vec<u8>> {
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
fn describe(chain: &[Arc<HostFile>]) -> io::Result<BackingFiles> {
    let mut files = Vec::new();
    for [child, parent] in chain.array_windows() {
        files.extend(describe_layer(child, parent)?);
    }
    Ok(BackingFiles { files })
}

/// Records the backing files of the first file in `chain`, which is about to be written.
pub fn record(chain: &[Arc<HostFile>]) -> io::Result<()> {
    let Some(image) = chain.first() else { return Ok(()) };
    attach(image, &describe(chain)?)
}

fn attach(image: &HostFile, files: &BackingFiles) -> io::Result<()> {
    image.descriptor().upgrade().map_or(Ok(()), |open| files.attach_to(&open))
}

/// Discards the record of `image`. Fails if the image is open for writing.
#[cfg(feature = "cli")]
pub fn forget(image: &Path) -> io::Result<()> {
    let file = HostFile::open(image, Access::ReadOnly).map_err(io::Error::other)?;
    if !Format::Qcow2.may_be_in(&file)? {
        return Err(io::Error::other("it is not a qcow2 image"));
    }
    attach(&file, &BackingFiles::default())
}

/// Applies [`check_chain`] to an open image, if it is a qcow2 image.
pub(crate) fn refuse_changed(
    (image, format, disk): (&Arc<HostFile>, DiskFormat, &dyn Disk),
    parents: &ParentFolders,
) -> Result<(), HostFileError> {
    if format.known() != Some(Format::Qcow2) {
        return Ok(());
    }
    check_chain(&parents.files.chain(image, disk.chain_depth()))
}

/// Fails if a file in `chain`, which is a qcow2 image followed by its backing files, holds data and has recorded
/// another state of a file below it.
pub(crate) fn check_chain(chain: &[Arc<HostFile>]) -> Result<(), HostFileError> {
    for (at, file) in chain.iter().enumerate() {
        let failed = |source| HostFileError::Io { path: file.path().into(), source };
        let Some(kept) = file.descriptor().upgrade().and_then(|open| BackingFiles::attached_to(&open)) else {
            continue;
        };
        for below in at + 1..chain.len() {
            let layer = describe_layer(&chain[below - 1], &chain[below]).map_err(failed)?;
            if let Some(BackingFile { name, .. }) = layer.iter().find(|now| kept.has_changed(now))
                && !chain[at..below].iter().all(|above| is_empty(above.clone()))
            {
                return Err(failed(io::Error::other(format!(
                    "its backing file {name:?} has another size or modification time than when the image was \
                     written. Restore that file. If it holds the same disk, or you have rebased the image, run \
                     `lunkeep-target image forget --backing {}`",
                    shell(&file.path().to_string_lossy())
                ))));
            }
        }
    }
    Ok(())
}

/// Whether an overlay holds no data, as after its creation or a commit. It is then valid with any backing
/// file.
fn is_empty(file: Arc<dyn BlockFile>) -> bool {
    DiskFormat::from(Format::Qcow2)
        .inspect(&file, Access::ReadOnly, &environment())
        .is_ok_and(|layout| layout.is_empty)
}
