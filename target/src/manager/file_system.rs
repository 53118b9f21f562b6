//! What a file system tells about changes to its files.

use std::fs::File;
use std::io;

use lunkeep_host::file_system::Kind;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FileSystem {
    Local,
    Smb,
    /// NFS, FUSE, and whatever is not known to be local.
    Remote,
}

impl FileSystem {
    pub(super) fn of(file: &File) -> io::Result<Self> {
        Ok(match Kind::from_status(rustix::fs::fstatfs(file)?) {
            Kind::Ext4 | Kind::Xfs | Kind::Btrfs | Kind::Tmpfs | Kind::F2fs | Kind::Overlay | Kind::Zfs => {
                Self::Local
            }
            Kind::Smb => Self::Smb,
            _ => Self::Remote,
        })
    }
}

/// Whether `file` is a regular file whose length and time are exact.
pub(super) fn is_local(file: &File) -> bool {
    FileSystem::of(file).is_ok_and(|it| it == FileSystem::Local)
        && file.metadata().is_ok_and(|it| it.is_file())
}
