//! The directory for the NBD sockets of a node's LUNs. Its path is stable, so the node's next daemon can
//! remove what a killed daemon has left.
//!
//! The directory is `nbd` in the state directory. If that path is too long for a Unix socket, or has
//! characters that a URI would have to escape, a directory in the temporary directory is used instead. Its
//! name is derived from the state directory's path.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::process::geteuid;
use sha2::{Digest as _, Sha256};

use super::error::{EndError, FileError};
use crate::limits::SOCKETS_PATH_MAX;

/// Error in preparing the directory for LUN sockets.
#[derive(Debug, thiserror::Error)]
pub(super) enum SocketsError {
    #[error(transparent)]
    File(#[from] FileError),
    /// The path exists but is not a directory of this user.
    #[error("{}: the directory for LUN sockets belongs to another user; remove it, or set TMPDIR", .0.display())]
    Foreign(PathBuf),
    /// No candidate path is usable for a Unix socket.
    #[error("{}: the path of the socket directory is too long or has special characters; set TMPDIR", .0.display())]
    Name(PathBuf),
}

impl From<SocketsError> for EndError {
    fn from(error: SocketsError) -> Self {
        Self::of(&error, !matches!(error, SocketsError::File(_)))
    }
}

/// The directory for the node's NBD sockets. It is private to this user, and is removed on drop.
#[derive(Debug)]
pub(super) struct Sockets {
    path: PathBuf,
}

impl Sockets {
    /// Creates an empty socket directory for the node whose state directory is `state`. No other daemon of
    /// that node may be running.
    pub(super) fn make(state: &Path, temporary: &Path) -> Result<Self, SocketsError> {
        // Use absolute paths, because resources may run in a different working directory.
        let state = std::path::absolute(state).map_err(FileError::at(state))?;
        let temporary = std::path::absolute(temporary).map_err(FileError::at(temporary))?;
        let name = Sha256::digest(state.as_os_str().as_bytes());
        let name = data_encoding::HEXLOWER.encode(&name[..8]);
        let path = [state.join("nbd"), temporary.join(format!("lunkeep-node-{name}"))];
        let path = path.into_iter().find(|path| is_usable(path)).ok_or(SocketsError::Name(temporary))?;
        match fs::symlink_metadata(&path) {
            Ok(there) if there.is_dir() && there.uid() == geteuid().as_raw() => {
                fs::remove_dir_all(&path).map_err(FileError::at(&path))?;
            }
            Ok(_) => return Err(SocketsError::Foreign(path)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(FileError::at(&path)(error).into()),
        }
        // Fails if another process has created the directory first.
        DirBuilder::new().mode(0o700).create(&path).map_err(FileError::at(&path))?;
        Ok(Self { path })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Sockets {
    fn drop(&mut self) {
        // Ignore errors: the next daemon removes anything that is left.
        drop(fs::remove_dir_all(&self.path));
    }
}

/// Whether sockets in this directory can be bound, and named in a URI without escaping.
fn is_usable(path: &Path) -> bool {
    let plain = |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || "/-_.".contains(c));
    path.as_os_str().len() <= SOCKETS_PATH_MAX && path.to_str().is_some_and(plain)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nbd::Socket;

    #[test]
    fn restart_clears_stale_sockets() {
        let (state, temporary) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let long = state.path().join("x".repeat(SOCKETS_PATH_MAX));
        let strange = state.path().join("a b");
        for (state, near) in [(state.path(), true), (&long, false), (&strange, false)] {
            fs::create_dir_all(state).unwrap();
            let killed = Sockets::make(state, temporary.path()).unwrap();
            assert_eq!(killed.path().starts_with(state), near, "{killed:?}");
            let socket = killed.path().join("0-0.sock");
            std::mem::forget((Socket::bind(&socket).unwrap(), killed));
            let next = Sockets::make(state, temporary.path()).unwrap();
            assert!(socket.starts_with(next.path()) && !socket.exists());
            drop(next);
            assert!(!socket.parent().unwrap().exists());
        }
    }

    #[test]
    fn socket_binds_in_directory_of_maximum_path_length() {
        let folder = tempfile::tempdir().unwrap();
        let len = SOCKETS_PATH_MAX - folder.path().as_os_str().len() - "//nbd".len();
        let state = folder.path().join("x".repeat(len));
        fs::create_dir(&state).unwrap();
        let sockets = Sockets::make(&state, folder.path()).unwrap();
        assert_eq!(
            (sockets.path().as_os_str().len(), sockets.path().parent()),
            (SOCKETS_PATH_MAX, Some(&*state))
        );
        Socket::bind(&sockets.path().join("63-15.sock")).unwrap();
    }

    #[test]
    fn symlink_as_socket_directory_is_rejected_and_not_emptied() {
        let folder = tempfile::tempdir().unwrap();
        let (state, elsewhere) = (folder.path().join("state"), folder.path().join("elsewhere"));
        [&state, &elsewhere].into_iter().for_each(|path| fs::create_dir(path).unwrap());
        fs::write(elsewhere.join("precious"), "").unwrap();
        std::os::unix::fs::symlink(&elsewhere, state.join("nbd")).unwrap();
        let error = Sockets::make(&state, folder.path()).unwrap_err();
        assert!(matches!(error, SocketsError::Foreign(_)), "{error}");
        assert!(elsewhere.join("precious").exists());
    }
}
