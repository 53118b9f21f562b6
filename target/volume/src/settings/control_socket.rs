//! The address of the control socket.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use socket2::SockAddr;

use super::paths::folder_of;

/// Name of the socket in a state directory.
pub const NAME: &str = "control.sock";

/// Size of `sun_path` on Linux, including the terminating NUL.
const ADDRESS_LEN: usize = 108;

/// A socket path that fits into `sun_path`. A path that is too long is shortened by opening its directory and
/// referring to the directory through `/proc/self/fd`.
#[derive(Debug)]
pub struct Reachable {
    path: PathBuf,
    /// Keeps the descriptor in `path` open.
    _folder: Option<File>,
}

impl Reachable {
    /// Returns a short enough path to the socket `path`.
    ///
    /// # Errors
    /// Fails if a long path has no file name or its directory cannot be opened.
    pub fn to(path: &Path) -> io::Result<Self> {
        if path.as_os_str().len() < ADDRESS_LEN {
            return Ok(Self { path: path.to_owned(), _folder: None });
        }
        let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
        let folder = File::open(path.parent().unwrap_or(Path::new("/")))?;
        let through = Path::new("/proc/self/fd").join(folder.as_raw_fd().to_string()).join(name);
        Ok(Self { path: through, _folder: Some(folder) })
    }

    /// The path to use.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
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

/// Checks that `path` is usable for a socket, and returns the address to bind.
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

#[cfg(test)]
mod tests {
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    #[test]
    fn long_socket_path_is_reachable() {
        let folder = tempfile::tempdir().unwrap();
        for name in ["short".to_owned(), "long".repeat(60)] {
            let path = folder.path().join(name).join(NAME);
            std::fs::create_dir(path.parent().unwrap()).unwrap();
            let listener = UnixListener::bind(Reachable::to(&path).unwrap().path()).unwrap();
            assert!(path.exists());
            UnixStream::connect(Reachable::to(&path).unwrap().path()).unwrap();
            drop(listener);
        }
    }
}
