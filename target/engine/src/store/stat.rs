//! File lookups for the checks that protect a fence. Unlike [`Path::exists`], they do not mistake an I/O
//! error for a missing file.

use std::fs::{DirEntry, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::io::Errno;
use rustix::process::geteuid;

use lunkeep_common::text::shell;

use super::runtime::within;

/// Whether the storage or a resource limit caused `error`, rather than a path that leads to no file that this
/// user can read.
pub(crate) fn is_failure(error: &io::Error) -> bool {
    use Errno as E;
    let of_path = [E::NOENT, E::NOTDIR, E::ISDIR, E::ACCESS, E::PERM, E::NAMETOOLONG, E::LOOP];
    Errno::from_io_error(error).is_some_and(|errno| !of_path.contains(&errno))
}

/// Converts the `result` of a call on `path`. Returns `None` for an error that is not a [failure](is_failure).
pub fn optional<T>(path: &Path, result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if is_failure(&error) => Err(within(path, &error)),
        result => Ok(result.ok()),
    }
}

pub fn metadata(path: &Path) -> io::Result<Option<Metadata>> {
    optional(path, path.metadata())
}

pub(crate) fn is_dir(path: &Path) -> io::Result<bool> {
    Ok(metadata(path)?.is_some_and(|it| it.is_dir()))
}

pub fn is_symlink(path: &Path) -> io::Result<bool> {
    Ok(optional(path, path.symlink_metadata())?.is_some_and(|it| it.is_symlink()))
}

/// Lists `folder`. A missing or inaccessible directory is empty.
pub fn entries(folder: &Path) -> io::Result<Vec<DirEntry>> {
    Ok(optional(folder, folder.read_dir().and_then(Iterator::collect))?.unwrap_or_default())
}

/// Names the owner of `path`, or of the nearest directory above it, if `error` is a lack of permission.
pub(crate) fn owner_note(path: &Path, error: &io::Error) -> String {
    let is_denied = Errno::from_io_error(error) == Some(Errno::ACCESS);
    let path = std::path::absolute(path).ok().filter(|_| is_denied).unwrap_or_default();
    let Some((path, found)) = path.ancestors().find_map(|it| Some((it, it.metadata().ok()?))) else {
        return String::new();
    };
    let user = |id| if id == 0 { "root".into() } else { format!("user {id}") };
    let own = geteuid().as_raw();
    // Lunkeep's own files are of use only to the user who serves the image.
    let is_ours = |it: &&Path| it.file_name().is_some_and(|name| name.to_string_lossy().contains(".lunkeep"));
    let advice = path
        .ancestors()
        .find(is_ours)
        .filter(|_| found.uid() != own)
        .map(|ours| format!(". As root, run `chown -R {own} {}`", shell(&ours.to_string_lossy())));
    format!(
        "; {} belongs to {} with mode {:o}, and this process runs as {}{}",
        path.display(),
        user(found.uid()),
        found.mode() & 0o777,
        user(own),
        advice.unwrap_or_default()
    )
}
