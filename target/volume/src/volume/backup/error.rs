//! Why a backup command failed.

use std::error::Error;
use std::path::{Path, PathBuf};

use crate::image::CopyError;
use crate::store::StoreError;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("{}: {source}", path.display())]
    At { path: PathBuf, source: Box<dyn Error + Send + Sync> },
    #[error("cannot copy {} to {}: {source}", from.display(), to.display())]
    Copy { from: PathBuf, to: PathBuf, source: CopyError },
    /// An error whose message already includes the file's path.
    #[error(transparent)]
    Named(Box<dyn Error + Send + Sync>),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("{} is damaged: {reason}", path.display())]
    Damaged { path: PathBuf, reason: String },
    /// A file could not be opened for verification, so it is unknown whether the file is damaged.
    #[error("the check could not be made: {0}")]
    Unchecked(Box<Self>),
    #[error("{} is not a backup directory", .0.display())]
    NoDirectory(PathBuf),
    #[error("{} is not empty; name a new or empty directory", .0.display())]
    NotEmpty(PathBuf),
    #[error("another backup command is using {}; retry when it has ended", .0.display())]
    Busy(PathBuf),
    #[error("{} has no backup{}", path.display(), number.map(|number| format!(" {number}")).unwrap_or_default())]
    Absent { path: PathBuf, number: Option<u64> },
    #[error(
        "the file system of {} is almost full. Free some space. `backup prune` needs none to remove the newest \
         backup, but needs room for a full copy to remove one that a later backup is based on",
        .0.display()
    )]
    NoSpace(PathBuf),
    #[error("{} changed before it could be read; retry", .0.display())]
    SourceChanged(PathBuf),
    #[error(
        "backup {number} cannot be restored: {source}. `backup verify` shows which backups are intact; select one with --backup"
    )]
    Unusable { number: u64, source: Box<Self> },
    #[error(
        "backup {number} would stay but is not intact, so nothing was removed: {source}. Unless you can repair that, \
         make a new backup, and then remove this one with `backup prune --remove {number}`"
    )]
    KeptIsDamaged { number: u64, source: Box<Self> },
    #[error(
        "LUN {0} is still being served, and initiators would take the restored disk for another path to it. Stop its server, or \
         restore a copy with --new-identities. --force restores it anyway, for use once that server no longer serves it"
    )]
    StillServed(String),
    #[error("{0}; raise the limit of open files (LimitNOFILE, --ulimit nofile, ulimit -n)")]
    OpenFiles(Box<Self>),
    #[error("interrupted")]
    Interrupted,
}

pub(super) fn at<E: Into<Box<dyn Error + Send + Sync>>>(path: &Path) -> impl FnOnce(E) -> BackupError {
    move |source| BackupError::At { path: path.into(), source: source.into() }
}

pub(super) fn named(error: impl Error + Send + Sync + 'static) -> BackupError {
    BackupError::Named(Box::new(error))
}

pub(super) fn damaged(path: &Path, reason: impl ToString) -> BackupError {
    BackupError::Damaged { path: path.into(), reason: reason.to_string() }
}
