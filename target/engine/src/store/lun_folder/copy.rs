//! Copies state from one directory to another.
//!
//! A directory has state only while it has an identity and no pointer. So the identity is removed first and
//! written last, and a power cut never leaves a partial copy in force.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;

use super::{ARRIVAL, BACKING, DEPARTURE, IDENTITY, LOCK, MOVED, READER, above};
use crate::store::error::StoreError;
use crate::store::files::Files;
use crate::store::files::RECORD_BACKUP;
use crate::store::identity::LunIdentity;
use crate::store::{changed_blocks, record, stat};

/// Maximum attempts to copy a state file that a running server keeps rewriting.
const COPIES_MAX: usize = 5;

/// Files that describe the image or the directory, not the LUN.
const STAYING: [&str; 5] = [ARRIVAL, BACKING, CHILD, LOCK, changed_blocks::NAME];
const CHILD: &str = "child.json";

/// The files in `folder` that belong to its LUN, apart from those in `except`.
pub(super) fn state_files(folder: &Path, except: &[&str]) -> Result<Vec<OsString>, StoreError> {
    let mut names = Vec::new();
    for entry in stat::entries(folder).map_err(StoreError::host("list", folder))? {
        let name = entry.file_name();
        let text = name.to_string_lossy();
        let record = text.trim_end_matches(RECORD_BACKUP.suffix);
        let is_left = STAYING.contains(&record) || except.contains(&record);
        if !is_left && entry.file_type().is_ok_and(|kind| kind.is_file()) {
            names.push(name);
        }
    }
    Ok(names)
}

/// Replaces the state in the locked directory `to` with that in `from`, apart from the files in `except`.
/// The copy gets `identity`. With `is_reader`, it is marked as a read-only LUN's.
pub(super) fn copy_state(
    files: &impl Files,
    [from, to]: [&Path; 2],
    identity: &LunIdentity,
    is_reader: bool,
    except: &[&str],
) -> Result<(), StoreError> {
    clear(files, to)?;
    for name in state_files(from, &[except, &[DEPARTURE, IDENTITY, MOVED, READER, "transferred"]].concat())? {
        let copy = to.join(&name);
        if copy_file(files, &from.join(&name), &copy)? {
            files.sync_file(&copy).map_err(StoreError::host("sync", &copy))?;
        }
    }
    set_reader(files, to, is_reader)?;
    write(files, to, identity)?;
    remove(files, &to.join(MOVED))?;
    sync(files, to)
}

/// Removes the state in the locked `folder`. A pointer stays.
pub(super) fn clear(files: &impl Files, folder: &Path) -> Result<(), StoreError> {
    remove(files, &folder.join(IDENTITY))?;
    sync(files, folder)?;
    state_files(folder, &[MOVED])?.iter().try_for_each(|name| remove(files, &folder.join(name)))
}

/// Removes the state in the locked `folder`, and the directory too, unless it has a departure or a running
/// server's control socket.
pub(super) fn discard(files: &impl Files, folder: &Path) -> Result<(), StoreError> {
    remove(files, &folder.join(IDENTITY))?;
    sync(files, folder)?;
    let staying = STAYING.into_iter().filter(|name| ![ARRIVAL, LOCK].contains(name));
    let names = state_files(folder, &[DEPARTURE])?.into_iter().chain(staying.map(Into::into));
    names.into_iter().try_for_each(|name| remove(files, &folder.join(name)))?;
    if folder.join(DEPARTURE).exists() {
        return sync(files, folder);
    }
    for entry in stat::entries(folder).map_err(StoreError::host("list", folder))? {
        let is_socket = entry.file_type().is_ok_and(|kind| kind.is_socket());
        if is_socket
            && UnixStream::connect(entry.path()).is_err_and(|it| it.kind() == ErrorKind::ConnectionRefused)
        {
            remove(files, &entry.path())?;
        }
    }
    remove(files, &folder.join(LOCK))?;
    sync(files, folder).map(|()| drop(std::fs::remove_dir(folder)))
}

/// Durably records whether the state in `folder` was created for a read-only LUN.
pub(super) fn set_reader(files: &impl Files, folder: &Path, is_reader: bool) -> Result<(), StoreError> {
    let path = folder.join(READER);
    let done = if is_reader { files.write(&path, b"") } else { files.remove(&path) };
    done.map_err(StoreError::host("write", &path))?;
    sync(files, folder)
}

/// Stores `identity`, and with the first one makes the name of `folder` durable. Returns whether it has changed.
pub(super) fn write(files: &impl Files, folder: &Path, identity: &LunIdentity) -> Result<bool, StoreError> {
    let path = folder.join(IDENTITY);
    match record::load::<LunIdentity>(files, &path)? {
        Some(stored) if stored == *identity => return Ok(false),
        Some(_) => {}
        None => match sync(files, above(folder)) {
            // An administrator may have made `folder` in a directory that this user cannot read.
            Err(StoreError::Host { source, .. }) if source.kind() == ErrorKind::PermissionDenied => {}
            synced => synced?,
        },
    }
    record::save(files, &path, identity).map(|()| true)
}

pub(super) fn sync(files: &impl Files, folder: &Path) -> Result<(), StoreError> {
    files.sync_folder(folder).map_err(StoreError::host("sync", folder))
}

pub(super) fn remove(files: &impl Files, path: &Path) -> Result<(), StoreError> {
    files.remove(path).map_err(StoreError::host("remove", path))
}

/// Copies a state file that a running server may be renaming or overwriting, and retries if the copy is torn.
/// Returns `Ok(false)` if the file no longer exists.
fn copy_file(files: &impl Files, from: &Path, to: &Path) -> Result<bool, StoreError> {
    let is_record = from.extension().is_some_and(|extension| extension == "json");
    for _ in 0..COPIES_MAX {
        match std::fs::copy(from, to) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                files.remove(to).map_err(StoreError::host("remove", to))?;
                return Ok(false);
            }
            copied => copied.map_err(StoreError::host("write", to))?,
        };
        if !is_record || record::is_whole(files, to)? {
            break;
        }
    }
    Ok(true)
}
