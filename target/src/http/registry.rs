//! A registry of this user's running servers. If only one is running, `ctl` finds it without a flag.
//!
//! Each server keeps a locked file in a private runtime directory, containing the path of its control socket.
//! An unlocked file was left by a killed server. A lookup never connects to the sockets, so a server on a
//! hung file system cannot block it.

use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io::{self, Write as _};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

use tempfile::{NamedTempFile, TempPath};

use crate::settings::paths::{folder_of, real_name};
use crate::store::runtime::{self, within};

const EXTENSION: &str = "server";

/// A running server's file in the registry. The file is removed on drop.
#[derive(Debug)]
pub(crate) struct Entry {
    _file: NamedTempFile,
}

/// Adds this process and the path of its control socket to the registry.
pub(crate) fn register(socket: &Path) -> io::Result<Option<Entry>> {
    let Some(directory) = runtime::create()? else { return Ok(None) };
    // List the directory only for the side effect of removing stale entries.
    sockets_in(&directory)?;
    let mut file = tempfile::Builder::new().prefix("").tempfile_in(&directory)?;
    file.as_file().lock()?;
    file.write_all(socket.as_os_str().as_bytes())?;
    // Rename last, so that readers see only entries that are complete and locked.
    let path = file.path().with_extension(EXTENSION);
    let file = file.persist_noclobber(&path)?;
    Ok(Some(Entry { _file: NamedTempFile::from_parts(file, TempPath::try_from_path(path)?) }))
}

/// The paths that stand in for the control socket `socket` if its file system is full.
pub(crate) fn substitutes(socket: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(real_name(socket));
    let name = format!("{hash:016x}.sock");
    runtime::socket_directories().map(move |directory| directory.join(&name))
}

/// `socket`, or its substitute if only that exists.
pub(crate) fn locate(socket: PathBuf) -> PathBuf {
    let is_there = |other: &PathBuf| other.exists() && runtime::checked(folder_of(other).into()).is_ok();
    if socket.exists() { socket } else { substitutes(&socket).find(is_there).unwrap_or(socket) }
}

/// The control sockets of this user's running servers.
pub(crate) fn sockets() -> io::Result<Vec<PathBuf>> {
    let mut sockets = Vec::new();
    for directory in runtime::existing()? {
        sockets.extend(sockets_in(&directory)?);
    }
    Ok(sockets)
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
