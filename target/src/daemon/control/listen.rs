//! The control socket: HTTP/1.1, accessible only to the user who runs `serve`.

use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::os::unix::net::UnixStream as BlockingStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::Mode;
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::UnixListener;
use tokio_util::sync::CancellationToken;

use super::Manager;
use super::accept::accept;
use super::address::Reachable;
use super::http::Gate;
use crate::daemon::images::folder_of;

/// Connections that the kernel holds between two accepts.
const BACKLOG: i32 = 16;

/// A bound control socket. Dropping it unlinks the path.
#[derive(Debug)]
pub struct ControlSocket {
    listener: UnixListener,
    path: PathBuf,
    /// Device and inode of the socket file.
    id: (u64, u64),
}

/// Why the control socket cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// Another server is listening on it.
    #[error("another server is using the control socket {}; choose another path with --control PATH", .0.display())]
    InUse(PathBuf),
    /// The path exists and is not a socket.
    #[error("cannot create the control socket {}: the file exists and is not a socket; choose another path with --control PATH", .0.display())]
    NotASocket(PathBuf),
    /// The directory does not exist.
    #[error("cannot create the control socket {}: there is no directory {}", .0.display(), folder_of(.0).display())]
    NoFolder(PathBuf),
    /// A system call failed.
    #[error("cannot create the control socket {}: {source}; choose another path with --control PATH, or disable it with --no-control", path.display())]
    Host {
        /// The socket's path.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
}

impl ControlSocket {
    /// Creates the socket `path` with mode 0600, replacing a stale socket of a killed server.
    ///
    /// # Errors
    /// Fails if another server listens there, [`Self::check`] fails, or the socket cannot be bound.
    pub fn bind(path: &Path) -> Result<Self, ControlError> {
        let failed = |source| ControlError::Host { path: path.to_owned(), source };
        let way = Self::check(path)?;
        match BlockingStream::connect(way.path()) {
            Ok(_) => return Err(ControlError::InUse(path.to_owned())),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                std::fs::remove_file(path).map_err(failed)?;
            }
            Err(_) => {}
        }
        let listener = listen(&way).map_err(failed)?;
        Ok(Self { listener, path: path.to_owned(), id: id(path).map_err(failed)? })
    }

    /// Checks, without side effects, that `path` is usable for a socket, and returns the address to bind.
    /// Does not check for another listener.
    ///
    /// # Errors
    /// Fails if the path is another kind of file, has no directory, or is not a valid socket address.
    pub fn check(path: &Path) -> Result<Reachable, ControlError> {
        let failed = |source| ControlError::Host { path: path.to_owned(), source };
        match path.symlink_metadata() {
            Ok(found) if !found.file_type().is_socket() => {
                return Err(ControlError::NotASocket(path.to_owned()));
            }
            Err(_) if !folder_of(path).is_dir() => return Err(ControlError::NoFolder(path.to_owned())),
            _ => {}
        }
        let way = Reachable::to(path).map_err(failed)?;
        SockAddr::unix(way.path()).map_err(failed)?;
        Ok(way)
    }

    /// The socket's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Accepts connections until `stop`; those already accepted keep running.
    pub async fn serve(self, manager: Arc<Manager>, stop: CancellationToken) {
        accept(&self.listener, Gate::Open, manager, stop).await;
    }
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        // Another file may have replaced the socket.
        if id(&self.path).is_ok_and(|found| found == self.id) {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

fn id(path: &Path) -> io::Result<(u64, u64)> {
    path.symlink_metadata().map(|found| (found.dev(), found.ino()))
}

fn listen(way: &Reachable) -> io::Result<UnixListener> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // The file inherits the mode that the socket has before `bind`, so other users never have access.
    rustix::fs::fchmod(&socket, Mode::RUSR | Mode::WUSR)?;
    socket.bind(&SockAddr::unix(way.path())?)?;
    rustix::fs::chmod(way.path(), Mode::RUSR | Mode::WUSR)?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    UnixListener::from_std(socket.into())
}
