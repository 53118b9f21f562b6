//! File lookups for the checks that protect a fence. Unlike [`Path::exists`], they do not mistake an I/O
//! error for a missing file.

use std::fs::{DirEntry, Metadata};
use std::io;
use std::path::Path;

use rustix::io::Errno;

use super::runtime::within;

/// Whether the storage or a resource limit caused `error`, rather than a path that leads to no file that this
/// user can read.
pub(crate) fn is_failure(error: &io::Error) -> bool {
    use Errno as E;
    let of_path = [E::NOENT, E::NOTDIR, E::ISDIR, E::ACCESS, E::PERM, E::NAMETOOLONG, E::LOOP];
    Errno::from_io_error(error).is_some_and(|errno| !of_path.contains(&errno))
}

/// Converts the `result` of a call on `path`. Returns `None` for an error that is not a [failure](is_failure).
pub(crate) fn optional<T>(path: &Path, result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if is_failure(&error) => Err(within(path, &error)),
        result => Ok(result.ok()),
    }
}

pub(crate) fn metadata(path: &Path) -> io::Result<Option<Metadata>> {
    optional(path, path.metadata())
}

pub(crate) fn exists(path: &Path) -> io::Result<bool> {
    Ok(metadata(path)?.is_some())
}

pub(crate) fn is_dir(path: &Path) -> io::Result<bool> {
    Ok(metadata(path)?.is_some_and(|it| it.is_dir()))
}

pub(crate) fn is_symlink(path: &Path) -> io::Result<bool> {
    Ok(optional(path, path.symlink_metadata())?.is_some_and(|it| it.is_symlink()))
}

/// Lists `folder`. A missing or inaccessible directory is empty.
pub(crate) fn entries(folder: &Path) -> io::Result<Vec<DirEntry>> {
    Ok(optional(folder, folder.read_dir().and_then(Iterator::collect))?.unwrap_or_default())
}
