//! The running servers of this user, so that `ctl` needs no flag when there is just one.
//!
//! Each server keeps a file with the path of its control socket in a private runtime directory, and holds a
//! lock on it. A file without a lock was left by a killed server. No socket is tried, so a server on a hung
//! file system does not block the lookup.

use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

use tempfile::{NamedTempFile, TempPath};

use crate::store::runtime::{self, within};

const EXTENSION: &str = "server";

/// The entry of a running server. Dropping it removes the entry.
#[derive(Debug)]
pub(crate) struct Entry {
    _file: NamedTempFile,
}

/// Lists this process with its control socket.
pub(crate) fn register(socket: &Path) -> io::Result<Option<Entry>> {
    let Some(directory) = runtime::create()? else { return Ok(None) };
    // Removes stale entries.
    sockets_in(&directory)?;
    let mut file = tempfile::Builder::new().prefix("").tempfile_in(&directory)?;
    file.as_file().lock()?;
    file.write_all(socket.as_os_str().as_bytes())?;
    // Rename last, so that readers see only entries that are complete and locked.
    let path = file.path().with_extension(EXTENSION);
    let file = file.persist_noclobber(&path)?;
    Ok(Some(Entry { _file: NamedTempFile::from_parts(file, TempPath::try_from_path(path)?) }))
}

/// The control sockets of this user's running servers.
pub(crate) fn sockets() -> io::Result<Vec<PathBuf>> {
    runtime::existing()?.map_or(Ok(Vec::new()), |directory| sockets_in(&directory))
}

fn sockets_in(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut sockets = Vec::new();
    let entries = fs::read_dir(directory)?.flatten().map(|entry| entry.path());
    for path in entries.filter(|path| path.extension().is_some_and(|extension| extension == EXTENSION)) {
        // The entry may have been removed since the directory was listed.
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
