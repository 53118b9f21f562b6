//! The running servers of this user, so that `ctl` needs no flag when there is just one.
//!
//! Each server keeps a file with the path of its control socket in a private runtime directory, and holds a
//! lock on it. A file without a lock was left by a killed server. No socket is tried, so a server on a hung
//! file system does not block the lookup.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::process::geteuid;
use tempfile::{NamedTempFile, TempPath};

/// Overrides the directory; if it is empty, servers are neither listed nor looked for.
const VARIABLE: &str = "LUNKEEP_RUNTIME_DIR";

const EXTENSION: &str = "server";

/// The entry of a running server. Dropping it removes the entry.
#[derive(Debug)]
pub(crate) struct Entry {
    _file: NamedTempFile,
}

/// Lists this process with its control socket.
pub(crate) fn register(socket: &Path) -> io::Result<Option<Entry>> {
    let Some(directory) = checked_directory()? else { return Ok(None) };
    let mut file = tempfile::Builder::new().prefix("").tempfile_in(&directory)?;
    file.as_file().lock()?;
    file.write_all(socket.as_os_str().as_bytes())?;
    // Under its final name it is complete and locked.
    let path = file.path().with_extension(EXTENSION);
    let file = file.persist_noclobber(&path)?;
    Ok(Some(Entry { _file: NamedTempFile::from_parts(file, TempPath::try_from_path(path)?) }))
}

/// Creates the runtime directory, unless it is disabled.
pub(crate) fn checked_directory() -> io::Result<Option<PathBuf>> {
    let Some(directory) = directory() else { return Ok(None) };
    match DirBuilder::new().mode(0o700).create(&directory) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(within(&directory, &error)),
        _ => {}
    }
    // Removes stale entries, and checks the directory.
    sockets_in(&directory)?;
    Ok(Some(directory))
}

/// The control sockets of this user's running servers.
pub(crate) fn sockets() -> io::Result<Vec<PathBuf>> {
    directory()
        .filter(|directory| directory.exists())
        .map_or(Ok(Vec::new()), |directory| sockets_in(&directory))
}

fn directory() -> Option<PathBuf> {
    if let Some(directory) = std::env::var_os(VARIABLE) {
        return (!directory.is_empty()).then(|| directory.into());
    }
    // After `su` the variable may still name the directory of another user.
    let session = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
    let session = session.filter(|path| path.is_absolute() && path.metadata().is_ok_and(|own| is_own(&own)));
    Some(
        session.map_or_else(
            || format!("/tmp/lunkeep-{}", geteuid().as_raw()).into(),
            |path| path.join("lunkeep"),
        ),
    )
}

fn is_own(metadata: &fs::Metadata) -> bool {
    metadata.uid() == geteuid().as_raw()
}

fn within(directory: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", directory.display()))
}

fn sockets_in(directory: &Path) -> io::Result<Vec<PathBuf>> {
    // Another user with write access could redirect this user's commands.
    let found = directory.symlink_metadata().map_err(|error| within(directory, &error))?;
    if !found.is_dir() || !is_own(&found) || found.mode() & 0o022 != 0 {
        return Err(within(directory, &io::Error::other("not a directory that only this user can write")));
    }
    let mut sockets = Vec::new();
    let entries = fs::read_dir(directory)?.flatten().map(|entry| entry.path());
    for path in entries.filter(|path| path.extension().is_some_and(|extension| extension == EXTENSION)) {
        // It may have been removed just now.
        let (Ok(file), Ok(socket)) = (File::open(&path), fs::read(&path)) else { continue };
        match file.try_lock_shared() {
            Ok(()) => drop(fs::remove_file(&path)),
            Err(TryLockError::WouldBlock) => sockets.push(OsString::from_vec(socket).into()),
            Err(TryLockError::Error(error)) => return Err(within(directory, &error)),
        }
    }
    sockets.sort();
    Ok(sockets)
}
