//! Merges a child into its parent.
//!
//! The child reads through the same open parent that is being written, and only sectors that the child holds
//! are copied. The child's content therefore never changes, even after a crash. The parent first gets a new
//! identity, which invalidates its other children. The merged child records that identity beforehand, so it
//! stays linked throughout.

use std::fmt;
use std::io;
use std::sync::Arc;

use uuid::Uuid;

use super::chain::Backing;
use super::copy::CopyError;
use super::environment::with_content_guid;
use super::provisional::{MERGING, is_merging, provisional};
use super::tools::{self, Progress};
use super::{
    Access, BlockFile, Disk, DiskError, Environment, FileKey, Format, Lineage, OpenError, ParentFile,
    ParentFiles, ParentSource, vhd, vhdx,
};

/// Why a merge did not complete. It can be retried.
#[derive(Debug, thiserror::Error)]
pub enum MergeError {
    /// An image cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The system's random source is unavailable.
    #[error("cannot generate a random identity: {0}")]
    Random(io::Error),
    /// The parent is smaller than the child and cannot be enlarged.
    #[error("it is larger than its parent, which cannot grow: {0}")]
    Grow(OpenError),
    /// A read or write failed, or the merge was cancelled.
    #[error(transparent)]
    Copy(#[from] CopyError),
    /// The parent could not be flushed and closed.
    #[error("closing the parent: {0}")]
    Close(DiskError),
}

/// A parent source that returns one already open parent.
struct OpenParent {
    parent: ParentFile,
    disk: Arc<dyn Disk>,
}

impl fmt::Debug for OpenParent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Single").field("parent", &self.parent.label).finish_non_exhaustive()
    }
}

impl ParentSource for OpenParent {
    fn child(&self) -> Option<FileKey> {
        None
    }

    fn find<'a>(&'a self, _name: &str, _below: &'a [FileKey]) -> ParentFiles<'a> {
        Box::new(std::iter::once(Ok(self.parent.clone())))
    }

    fn shared(&self, key: FileKey) -> Option<Arc<dyn Disk>> {
        (key == self.parent.key).then(|| Arc::clone(&self.disk))
    }
}

/// Merges the child in `file` into `parent`. Both files must be writable.
///
/// Afterwards the parent is closed and has the child's size and content. The child is redundant, but still
/// linked to it. With `heir`, the parent takes the child's identity, so that it can replace the child without
/// invalidating the child's own children.
///
/// # Errors
/// Fails if an image cannot be opened, grown, read or written, or if `progress` cancels. The child then still
/// opens and has the same content.
pub fn merge(
    format: Format,
    (file, _): (&Arc<dyn BlockFile>, FileKey),
    parent: ParentFile,
    heir: bool,
    env: &Arc<dyn Environment>,
    progress: Progress<'_>,
) -> Result<(), MergeError> {
    let lineage = Lineage::new(Arc::clone(&parent.parents));
    let read_parent = || format.open_in(Arc::clone(&parent.file), Access::ReadOnly, env, &lineage);
    let read_child =
        |disk| format.open_in(Arc::clone(file), Access::ReadOnly, env, &through(parent.clone(), disk));
    // This will be the parent's checksum, and takes less reading now.
    let checksum = || vhd::checksum(&*read_child(read_parent()?)?, &|| false);
    let checksum = (format == Format::Vhd).then(checksum).transpose()?;
    let disk = prepare(format, file, &parent, heir, env)?;
    tools::merge(&*read_child(Arc::clone(&disk))?, &*disk, progress)?;
    disk.close().map_err(MergeError::Close)?;
    let Some(checksum) = checksum else {
        finish(format, file, &parent.file, heir, env)?;
        // DiscUtils reads only the first parent linkage.
        let id = format.identity(&parent.file)?;
        return Ok(format.expect_parent(file, id, id, env)?);
    };
    // The child gets the checksum before other programs can open the parent again.
    let merged = Backing::new(format, &*parent.file, &parent.label, read_parent()?)?;
    vhd::keep_checksum(&**merged.disk(), checksum);
    vhd::record_parent(&**file, vhd::fingerprint(&merged, vhd::Checksum::Now, &|| false)?)?;
    finish(format, file, &parent.file, heir, env)?;
    vhd::keep_checksum(&*read_parent()?, checksum);
    Ok(())
}

/// Returns a `Lineage` that supplies the already open `disk` as the child's parent.
pub fn through(parent: ParentFile, disk: Arc<dyn Disk>) -> Lineage {
    Lineage::new(Arc::new(OpenParent { parent, disk }))
}

/// The first part of [`merge`]: gives `parent` its new size and identity, and opens it for writing. The child
/// must not be open.
pub fn prepare(
    format: Format,
    file: &Arc<dyn BlockFile>,
    parent: &ParentFile,
    heir: bool,
    env: &Arc<dyn Environment>,
) -> Result<Arc<dyn Disk>, MergeError> {
    let lineage = Lineage::new(Arc::clone(&parent.parents));
    // The children of a VHD detect a partly merged copy by its checksum.
    let next = match format {
        Format::Vhdx => provisional(env.random_guid().map_err(MergeError::Random)?, MERGING),
        _ => final_identity(format, file, heir, &**env)?,
    };
    let now = format.identity(&parent.file)?;
    let next_env = with_content_guid(env, next);
    let open_parent = || format.open_for_upkeep(Arc::clone(&parent.file), env, &lineage);
    let through = |disk: &Arc<dyn Disk>| through(parent.clone(), Arc::clone(disk));
    let disk = open_parent()?;
    // Open the child before modifying the parent, so that an unrelated parent is refused first.
    let size = format.open_in(Arc::clone(file), Access::ReadOnly, env, &through(&disk))?.geometry().size;
    let old_size = disk.geometry().size;
    let grows = old_size < size;
    disk.close().map_err(MergeError::Close)?;
    format.expect_parent(file, now, next, env)?;
    let grow = || {
        if grows { format.resize(&parent.file, size, &next_env).map_err(MergeError::Grow) } else { Ok(()) }
    };
    let is_vhd = format == Format::Vhd;
    let write_id = is_vhd.then(|| vhd::ids(&*parent.file)).transpose()?.unwrap_or_default().1;
    let set_ids = |id, write_id| match format {
        Format::Vhd => vhd::set_ids(&*parent.file, (id, write_id)),
        _ => format.set_identity(&parent.file, id, env),
    };
    set_ids(next, vhd::MERGING)?;
    grow().inspect_err(|_| {
        if format.inspect(&parent.file).is_ok_and(|info| info.virtual_size == old_size) {
            let is_restored = set_ids(now, write_id).is_ok();
            if is_restored && is_vhd {
                drop(format.expect_parent(file, now, now, env));
            }
        }
    })?;
    if is_vhd {
        // Copies from before earlier writes have the old ID too.
        format.expect_parent(file, next, next, env)?;
        vhd::set_fingerprint(&**file, None)?;
    }
    Ok(open_parent()?)
}

/// The last part of [`merge`]: marks the closed `parent` as complete.
pub fn finish(
    format: Format,
    file: &Arc<dyn BlockFile>,
    parent: &Arc<dyn BlockFile>,
    heir: bool,
    env: &Arc<dyn Environment>,
) -> Result<(), MergeError> {
    let now = format.identity(parent)?;
    if format == Format::Vhd {
        vhd::conform(&**parent)?;
        // An heir must match the fingerprints in the children of `file`.
        vhd::set_ids(&**parent, if heir { vhd::ids(&**file)? } else { (now, Uuid::nil()) })?;
    } else {
        vhdx::set_disk_metadata(parent, vhdx::disk_metadata(file)?, &with_content_guid(env, now))?;
        let next = final_identity(format, file, heir, &**env)?;
        format.expect_parent(file, now, next, env)?;
        format.set_identity(parent, next, env)?;
    }
    Ok(())
}

/// Whether a merge into `file` has not finished, so that it is valid only under its child.
pub fn is_unfinished(format: Format, file: &Arc<dyn BlockFile>) -> bool {
    match format {
        Format::Vhd => vhd::ids(&**file).is_ok_and(|(_, write_id)| write_id == vhd::MERGING),
        _ => format.identity(file).is_ok_and(is_merging),
    }
}

fn final_identity(
    format: Format,
    file: &Arc<dyn BlockFile>,
    heir: bool,
    env: &dyn Environment,
) -> Result<Uuid, MergeError> {
    if heir { Ok(format.identity(file)?) } else { env.random_guid().map_err(MergeError::Random) }
}
