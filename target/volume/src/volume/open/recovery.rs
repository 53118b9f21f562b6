//! Resolves an image's pending transaction: completes it if it was committed, and otherwise undoes it.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use lunkeep_common::claim_format::Layout;
use lunkeep_host::replace::{file_at, rename_new};

use crate::backend::file::{HostFile, ParentFolders, host_children, new_file};
use crate::image::{Access, BlockFile, Disk, DiskError, FileKey, Format, Geometry, tools};
use crate::settings::paths::{folder_of, real_name};
use crate::store::StoreError;
use crate::store::snapshots::{Action, Catalog, Entry, Pending, file_of};
use crate::volume::error::PrepareError;
use crate::volume::host::environment;
use crate::volume::images::ImageError;
use crate::volume::space;

/// The locked file of an image that is not being served, and the directories to search for its parents.
type Idle<'a> = (&'a Arc<HostFile>, &'a Arc<ParentFolders>);

/// Removes the temporary files and resolves the transaction that a crash has left, before the image at `path` is
/// opened. Returns whether there was a transaction.
pub(crate) fn recover(path: &Path, parents: &Arc<ParentFolders>) -> Result<bool, PrepareError> {
    let image = real_name(path);
    new_file::remove_abandoned_beside(&image);
    let Some(pending) = Catalog::load(&image)?.and_then(|catalog| catalog.pending) else { return Ok(false) };
    // Lock the image first, because another server may be in the middle of the transaction. Fall back to the
    // image's backup path: on a file system without hard links, the file briefly exists only there.
    let locked = [image.clone(), pending.backup(&image)].into_iter().find(|path| path.exists());
    let Some(locked) = locked else { return Ok(false) };
    let file = Arc::new(HostFile::open(&locked, Access::ReadWrite).map_err(ImageError::from)?);
    tracing::warn!(image = %image.display(), "recovering from an interrupted snapshot operation");
    space::use_reserves(&[&image]);
    resolve(&image, Some((&file, parents)))?;
    Ok(true)
}

/// Like [`recover`], for an image that this process serves. Fails if recovery would have to replace the
/// image's file.
pub fn settle(image: &Path) -> Result<(), StoreError> {
    resolve(image, None)
}

fn resolve(image: &Path, idle: Option<Idle<'_>>) -> Result<(), StoreError> {
    let mut catalog = Catalog::load(image)?.unwrap_or_default();
    let Some(pending) = catalog.pending.take() else { return Ok(()) };
    let ended = match is_committed(image, &pending) {
        Ok(true) => complete(image, &pending, &mut catalog),
        Ok(false) => undo(image, &pending, idle),
        Err(error) => Err(error),
    };
    ended.and_then(|()| HostFile::sync_folder_of(image)).map_err(|source| StoreError::Host {
        action: "end the snapshot operation on",
        path: image.into(),
        source,
    })?;
    catalog.save(image)
}

fn is_committed(image: &Path, pending: &Pending) -> io::Result<bool> {
    let coordinator = folder_of(image).join(&pending.coordinator);
    let outcome = match &pending.action {
        Action::Remove { name, .. } => found(&file_of(image, name))?.is_none(),
        _ => match Catalog::load(&coordinator).map_err(io::Error::other)? {
            Some(catalog) => catalog.committed.contains(&pending.id),
            None => {
                let path = Catalog::path(&coordinator);
                return Err(io::Error::other(format!(
                    "its outcome is in {}, which is missing; is that file system mounted?",
                    path.display()
                )));
            }
        },
    };
    // Sync the directory of the image whose catalog holds the commit decision, so that a power cut cannot
    // change the decision after recovery has acted on it.
    HostFile::sync_folder_of(&coordinator).map(|()| outcome)
}

fn complete(image: &Path, pending: &Pending, catalog: &mut Catalog) -> io::Result<()> {
    let backup = pending.backup(image);
    match pending.action.clone() {
        Action::Create { name, luns, created } if found(&backup)?.is_some() => {
            let identity = host_children::identity_at(&backup, pending.format)?.to_string();
            catalog.snapshots.push(Entry { name, set: pending.id, luns, created, identity, deleting: false });
            return Ok(());
        }
        Action::Create { .. } | Action::Revert => {}
        Action::Delete { name } => {
            catalog
                .snapshots
                .iter_mut()
                .filter(|entry| entry.name == name)
                .for_each(|entry| entry.deleting = true);
        }
        Action::Remove { name, .. } => catalog.snapshots.retain(|entry| entry.name != name),
    }
    found(&backup)?.map_or(Ok(()), |_| fs::remove_file(&backup))
}

/// Renames the backup of the replaced file back into place.
fn undo(image: &Path, pending: &Pending, idle: Option<Idle<'_>>) -> io::Result<()> {
    let backup = pending.backup(image);
    let path = match &pending.action {
        Action::Remove { child: Some(child), .. } => image.with_file_name(child),
        _ => image.to_owned(),
    };
    let Some(old) = found(&backup)? else { return Ok(()) };
    let new = found(&path)?;
    if new == Some(old) {
        return fs::remove_file(&backup);
    }
    let is_create = matches!(pending.action, Action::Create { .. });
    if is_create && new.is_some() && !host_children::is_child(&path, &backup, pending.format)? {
        // There is nothing to undo: another program created the file at the snapshot's path.
        return Ok(());
    }
    let Some((file, parents)) = idle else {
        return Err(io::Error::other(
            "it must be undone; restart the server, or remove the LUN and add it again",
        ));
    };
    if let Some(new) = new {
        let is_disposable = match &pending.action {
            Action::Remove { name, .. } => found(&file_of(image, name))? == Some(new),
            _ => is_unwritten(file, pending.format, parents)?,
        };
        if !is_disposable {
            let (path, backup) = (path.display(), backup.display());
            tracing::warn!(
                "{path} was written after the interruption and is kept; its earlier state is in {backup}"
            );
            return Ok(());
        }
        file.allow_sidecar(path == image);
        file.drop_companion();
        // Remove the file first, because renaming over it can destroy both files on SMB.
        fs::remove_file(&path)?;
    }
    rename_new(&backup, &path)
}

/// Whether a new differencing disk contains no data other than a claim record. A program that ignores the
/// snapshot catalog may have written to the disk.
fn is_unwritten(file: &Arc<HostFile>, format: Format, parents: &Arc<ParentFolders>) -> io::Result<bool> {
    let content: Arc<dyn BlockFile> = file.clone();
    let disk = format.open_in(content, Access::ReadOnly, &environment(), &parents.lineage(file)?);
    let disk = disk.map_err(io::Error::other)?;
    let (geometry, mut is_written) = (disk.geometry(), false);
    let record = (claim_record_at(geometry), u64::from(geometry.logical_block));
    tools::map(&*disk, |run| is_written |= run.own && (Some(run.offset), run.length) != record)
        .map_err(io::Error::other)?;
    Ok(!is_written)
}

/// The byte offset of the claim record, for a disk that stores this record in its last MiB.
fn claim_record_at(geometry: Geometry) -> Option<u64> {
    let block = u64::from(geometry.logical_block);
    Some(Layout::new(geometry.size / block, geometry.logical_block).ok()?.record() * block)
}

/// Reads the block in the disk's last MiB that may hold a claim record. Returns its offset and content.
pub fn claim_block(disk: &dyn Disk) -> Result<Option<(u64, Vec<u8>)>, DiskError> {
    let Some(at) = claim_record_at(disk.geometry()) else { return Ok(None) };
    let mut block = vec![0; disk.geometry().logical_block as usize];
    disk.read_at(&mut block, at).map(|()| Some((at, block)))
}

fn found(path: &Path) -> io::Result<Option<FileKey>> {
    match file_at(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}
