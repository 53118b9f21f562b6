//! The server's Unix socket. Only its owner can connect, and a live server's socket is never replaced.

use std::fs;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

/// Maximum length of a socket path, excluding the NUL (`sun_path`, unix(7)).
const SOCKET_PATH_LEN_MAX: usize = 107;

/// Why a socket could not be bound.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    /// Another server is listening at the path.
    #[error("{}: a server is using this socket; stop it or choose another path", .0.display())]
    InUse(PathBuf),
    /// The path exists and is not a socket.
    #[error("{}: the file exists and is not a socket; choose another path", .0.display())]
    NotASocket(PathBuf),
    /// The path is too long for a client to connect to.
    #[error("{}: the path of a socket has at most {SOCKET_PATH_LEN_MAX} bytes; choose a shorter one", .0.display())]
    Long(PathBuf),
    /// A system call failed.
    #[error("{}: {source}", path.display())]
    Io {
        /// The socket's path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

/// A bound socket. Dropping it removes its file.
#[derive(Debug)]
pub struct Socket {
    path: PathBuf,
    /// Device and inode of its file.
    id: (u64, u64),
    listener: Option<UnixListener>,
}

impl Socket {
    /// Binds `path` with mode 0600, replacing a stale socket.
    ///
    /// # Errors
    /// Fails if the path is too long, is not a socket, belongs to a live server, or cannot be created.
    pub fn bind(path: &Path) -> Result<Self, SocketError> {
        let failed = |source| SocketError::Io { path: path.to_owned(), source };
        Self::fits(path)?;
        match fs::symlink_metadata(path) {
            Ok(metadata) if !metadata.file_type().is_socket() => {
                return Err(SocketError::NotASocket(path.to_owned()));
            }
            Ok(_) => match UnixStream::connect(path) {
                Ok(_) => return Err(SocketError::InUse(path.to_owned())),
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                    fs::remove_file(path).map_err(failed)?;
                }
                // Keep the socket after any other error: it may belong to a live server, for example with a
                // full backlog.
                Err(source) => return Err(failed(source)),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(source) => return Err(failed(source)),
        }
        // Bind in a private directory, so that no client can connect before the mode is set. Then publish it
        // with a hard link, which fails if another process has taken the name in the meantime.
        let folder = match path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        let hidden = tempfile::Builder::new().prefix(".nbd-").tempdir_in(folder).map_err(failed)?;
        let name = hidden.path().join("s");
        let listener = if name.as_os_str().len() > SOCKET_PATH_LEN_MAX {
            // The temporary path is too long for a socket address, so bind through a shorter path in /proc.
            let open = fs::File::open(hidden.path()).map_err(failed)?;
            UnixListener::bind(format!("/proc/self/fd/{}/s", open.as_raw_fd()))
        } else {
            UnixListener::bind(&name)
        };
        let listener = listener.map_err(failed)?;
        fs::set_permissions(&name, fs::Permissions::from_mode(0o600)).map_err(failed)?;
        match fs::hard_link(&name, path) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                return Err(SocketError::InUse(path.to_owned()));
            }
            Err(source) => return Err(failed(source)),
        }
        let id = id(path).map_err(failed)?;
        drop(fs::remove_file(&name));
        listener.set_nonblocking(true).map_err(failed)?;
        Ok(Self { path: path.to_owned(), id, listener: Some(listener) })
    }

    /// Checks that `path` is short enough for a Unix socket.
    ///
    /// # Errors
    /// [`SocketError::Long`] if it exceeds 107 bytes.
    pub fn fits(path: &Path) -> Result<(), SocketError> {
        let long = path.as_os_str().len() > SOCKET_PATH_LEN_MAX;
        if long { Err(SocketError::Long(path.to_owned())) } else { Ok(()) }
    }

    /// The socket's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Takes the listener. The file stays until `self` is dropped. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// Fails if the listener was already taken, or cannot be registered with the runtime.
    pub fn take_listener(&mut self) -> io::Result<tokio::net::UnixListener> {
        let listener = self.listener.take().ok_or(io::ErrorKind::NotConnected)?;
        tokio::net::UnixListener::from_std(listener)
    }
}

fn id(path: &Path) -> io::Result<(u64, u64)> {
    fs::symlink_metadata(path).map(|found| (found.dev(), found.ino()))
}

impl Drop for Socket {
    fn drop(&mut self) {
        // Remove the file only if it is still this socket, since another server may have replaced it.
        if id(&self.path).is_ok_and(|found| found == self.id) {
            drop(fs::remove_file(&self.path));
        }
    }
}
