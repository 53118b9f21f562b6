//! The control socket: HTTP/1.1, accessible only to the user who runs `serve`.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream as BlockingStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::Mode;
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::UnixListener;
use tokio_util::sync::CancellationToken;

use super::accept::accept;
use super::connection::Gate;
use crate::manager::state::Manager;
use crate::settings::control_socket::{self, ControlError, Reachable};

/// Maximum number of connections that the kernel queues for `accept`.
const BACKLOG: i32 = 16;

/// A bound control socket. Dropping it unlinks the path.
#[derive(Debug)]
pub(crate) struct ControlSocket {
    listener: UnixListener,
    path: PathBuf,
    /// Device and inode of the socket file.
    id: (u64, u64),
}

impl ControlSocket {
    /// Creates the socket `path` with mode 0600, replacing a stale socket of a killed server.
    ///
    /// # Errors
    /// Fails if another server listens there, [`Self::check`] fails, or the socket cannot be bound.
    pub(crate) fn bind(path: &Path) -> Result<Self, ControlError> {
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
    pub(crate) fn check(path: &Path) -> Result<Reachable, ControlError> {
        control_socket::check(path)
    }

    /// The socket's path.
    #[must_use]
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Accepts connections until `stop` is cancelled; open connections keep running.
    pub(crate) async fn serve(self, manager: Arc<Manager>, stop: CancellationToken) {
        accept(&self.listener, Gate::Open, manager, stop).await;
    }
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        // Unlink the path only if it is still our socket, because another file may have replaced it.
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
    // Set the mode before `bind`: the socket file inherits it, so other users never have access.
    rustix::fs::fchmod(&socket, Mode::RUSR | Mode::WUSR)?;
    socket.bind(&SockAddr::unix(way.path())?)?;
    rustix::fs::chmod(way.path(), Mode::RUSR | Mode::WUSR)?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    UnixListener::from_std(socket.into())
}
