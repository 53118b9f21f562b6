//! Keeps a user's lab and backups usable by that user when root adds files to them.

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt as _, fchown, lchown};
use std::path::{Path, PathBuf};

use rustix::process::geteuid;

use crate::store::stat;

/// The user and group to whom new files are given. There are none unless root acts in another user's files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Owner(Option<(u32, u32)>);

impl Owner {
    /// The owner of `path`.
    pub fn of(path: &Path) -> Self {
        let found = path.metadata().ok().filter(|found| geteuid().is_root() && found.uid() != 0);
        Self(found.map(|found| (found.uid(), found.gid())))
    }

    /// The owner of the first of `paths` that exists.
    pub fn of_first(paths: &[PathBuf]) -> Self {
        paths.iter().find(|path| path.exists()).map_or_else(Self::default, |path| Self::of(path))
    }

    /// The IDs of the user and the group.
    pub const fn ids(self) -> Option<(u32, u32)> {
        self.0
    }

    /// Gives away a file that this process has just created at `path`.
    pub fn give_file(self, file: &File, path: &Path) {
        let Some((user, group)) = self.0 else { return };
        warn_of(fchown(file, Some(user), Some(group)), path);
    }

    /// Gives `path` away if it is root's. A file with another name may be one that the user has linked there.
    pub fn give(self, path: &Path) {
        let Some((user, group)) = self.0 else { return };
        if path
            .symlink_metadata()
            .is_ok_and(|found| found.uid() == 0 && (found.is_dir() || found.nlink() == 1))
        {
            warn_of(lchown(path, Some(user), Some(group)), path);
        }
    }

    /// Gives away `folder` and its entries.
    pub fn give_folder(self, folder: &Path) {
        if self.0.is_none() || folder.is_symlink() {
            return;
        }
        for entry in stat::entries(folder).unwrap_or_default() {
            self.give(&entry.path());
        }
        self.give(folder);
    }
}

fn warn_of(result: io::Result<()>, path: &Path) {
    if let Err(error) = result {
        tracing::warn!(%error, "cannot give {} to the owner of its lab", path.display());
    }
}
