//! The symbolic link to a device, and the hidden files beside it.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use sha2::{Digest as _, Sha256};

use crate::nbd::{Socket, SocketError};

pub(super) struct Link {
    path: PathBuf,
    folder: File,
    id: String,
}

/// Checks that this process can provide a device at `path`, and changes nothing.
pub fn check(path: &Path) -> io::Result<()> {
    split(path)?;
    if fs::symlink_metadata(path).is_ok() && !is_device_link(path) {
        return Err(io::Error::other("the file exists and is not a link to an NBD or loop device"));
    }
    if !rustix::process::geteuid().is_root() {
        return Err(io::Error::other("only root can create a block device"));
    }
    Ok(())
}

fn is_device_link(path: &Path) -> bool {
    let target = fs::read_link(path).unwrap_or_default();
    let target = target.to_string_lossy();
    let index = target.strip_prefix("/dev/nbd").or_else(|| target.strip_prefix("/dev/loop"));
    index.is_some_and(|index| index.parse::<u32>().is_ok())
}

fn split(path: &Path) -> io::Result<(PathBuf, OsString)> {
    let path = std::path::absolute(path)?;
    let parts = path.parent().zip(path.file_name()).filter(|_| !path.as_os_str().as_bytes().ends_with(b"/"));
    let (folder, name) = parts.ok_or_else(|| io::Error::other("the path does not end with a file name"))?;
    Ok((folder.to_owned(), name.to_owned()))
}

impl Link {
    /// Creates the link's directory if necessary.
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        fs::create_dir_all(split(path)?.0)?;
        Self::open(path)?.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Opens the link's directory. Returns `None` if the directory does not exist.
    pub(super) fn open(path: &Path) -> io::Result<Option<Self>> {
        let (parent, name) = split(path)?;
        let folder = match File::open(&parent) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            folder => folder?,
        };
        // Derive the ID from the directory's inode instead of its path, because the same path can refer to
        // different symbolic links in different mount namespaces.
        let metadata = folder.metadata()?;
        let place = [&metadata.dev().to_le_bytes(), &metadata.ino().to_le_bytes(), name.as_bytes()].concat();
        let id = format!("lunkeep-{}", HEXLOWER.encode(&Sha256::digest(place)[..8]));
        Ok(Some(Self { path: parent.join(name), folder, id }))
    }

    /// The ID with which this link's NBD or loop device is tagged, so that the device can be found in sysfs.
    pub(super) fn id(&self) -> &str {
        &self.id
    }

    /// The control socket's path. It goes through `/proc/self/fd`, so that it fits in a socket address
    /// however long the directory's path is.
    pub(super) fn control(&self) -> PathBuf {
        format!("/proc/self/fd/{}/.{}", self.folder.as_raw_fd(), self.hashed_file_name("sock")).into()
    }

    /// Where nbdfuse is mounted while a loop device is being set up.
    pub(super) fn mount_point(&self) -> PathBuf {
        self.path.with_file_name(format!(".{}", self.hashed_file_name("fuse")))
    }

    /// Builds a file name from `suffix` and a hash of the symbolic link's name. Unlike `id`, the result is
    /// stable across reboots, so files left by an earlier boot can be found.
    fn hashed_file_name(&self, suffix: &str) -> String {
        let sum = Sha256::digest(self.path.file_name().unwrap_or_default().as_bytes());
        format!("lunkeep-{}.{suffix}", HEXLOWER.encode(&sum[..8]))
    }

    /// Binds the control socket, which also acts as a lock that keeps other processes from using the link.
    pub(super) fn lock(&self) -> io::Result<Socket> {
        Socket::bind(&self.control()).map_err(|error| match error {
            SocketError::InUse(_) => io::Error::other("another process provides this device"),
            SocketError::Io { source, .. } => {
                io::Error::other(format!("cannot create the control socket: {source}"))
            }
            error => io::Error::other(error),
        })
    }

    pub(super) fn publish(&self, device: &Path) -> io::Result<()> {
        symlink(device, &self.path)
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        if is_device_link(&self.path) { fs::remove_file(&self.path) } else { Ok(()) }
    }
}
