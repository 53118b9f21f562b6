//! Why a backup command failed.

use std::error::Error;
use std::path::{Path, PathBuf};

use lunkeep_common::text::shell;

use super::reader::ReadError;
use crate::image::disk::is_out_of_space;
use crate::image::{CopyError, DiskError};
use crate::store::StoreError;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("{}: {source}", path.display())]
    At { path: PathBuf, source: Box<dyn Error + Send + Sync> },
    #[error(transparent)]
    Copy(CopyError),
    #[error(transparent)]
    Read(#[from] ReadError),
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
    #[error(
        "{} held backups of these disks, but is missing or empty now. Mount its file system, or begin again with --init",
        .0.display()
    )]
    Missing(PathBuf),
    #[error("{} is on {}, which is not mounted. Mount it, or begin again with --init", path.display(), point.display())]
    Unmounted { path: PathBuf, point: PathBuf },
    #[error("{}", .0.join("; "))]
    NothingSaved(Vec<String>),
    #[error(
        "{} was written while its internal snapshots were copied, and keeps its content. Stop the hosts that use it, \
         and retry",
        .0.display()
    )]
    Written(PathBuf),
    #[error(
        "{} is smaller than in the backup, and has internal snapshots; first run `qemu-img resize {} {size}`",
        path.display(), shell(&path.to_string_lossy())
    )]
    Shrunk { path: PathBuf, size: u64 },
    #[error("another backup command is using {}; retry when it has ended", .0.display())]
    Busy(PathBuf),
    #[error("{} has no backup{}", path.display(), number.map(|number| format!(" {number}")).unwrap_or_default())]
    Absent { path: PathBuf, number: Option<u64> },
    #[error("the file system of {} is almost full; free some space, for example with `backup prune`", .0.display())]
    NoSpace(PathBuf),
    #[error("{place} has no LUN {name}; `backup list` shows its LUNs")]
    NoLun { place: String, name: String },
    #[error("{name} can be any of {}; give its target and number, or the path of its image", luns.join(", "))]
    Ambiguous { name: String, luns: Vec<String> },
    #[error(
        "backup {number} cannot be restored: {source}. `backup verify` shows which backups are intact; select one with --backup"
    )]
    Unusable { number: u64, source: Box<Self> },
    #[error(
        "a backup that would stay is not intact, so nothing was removed: {source}. Unless you can repair that, make \
         sure that a newer backup is intact, and run `backup prune --remove {}`",
        Vec::from_iter(numbers.iter().map(u64::to_string)).join(" ")
    )]
    KeptIsDamaged { numbers: Vec<u64>, source: Box<Self> },
    #[error("the file system of {} is full; free 1 MiB, or remove the newest backup with --remove", .0.display())]
    NoSpaceToPrune(PathBuf),
    #[error("{} does not exist; mount its file system, or name another backup directory", .0.display())]
    NotFound(PathBuf),
    #[error(
        "LUN {0} is still being served, and initiators would take the restored disk for another path to it. Stop its server, or \
         restore a copy with --new-identities, or put the disk back with --in-place. --force restores it anyway"
    )]
    StillServed(String),
    #[error(
        "LUN {lun} is not a VHDX, VHD, raw or qcow2 file, which could be replaced in one step. Stop serving it, and \
         convert {} with `image convert`. For a device or an NBD export, convert it to a raw file, and write that \
         with `qemu-img convert -n -f raw -O raw`",
        saved.display()
    )]
    NotAFile { lun: String, saved: PathBuf },
    #[error("{} no longer has blocks of {saved} bytes, as in the backup; restore it with --to and --only", path.display())]
    BlockSize { path: PathBuf, saved: u32 },
    #[error("LUN {lun} is not served; name the path of its image, as in `--in-place DIRECTORY/{file}`")]
    Unplaced { lun: String, file: String },
    #[error("the backup's LUN {lun} is now {}; name that to replace its content", now.display())]
    Moved { lun: String, now: PathBuf },
    #[error(
        "the backup's LUN {lun} still exists as {}; name that path to replace its content. To restore it in a copy of \
         the lab, first run `cp -aT {} {}`",
        original.display(), shell(&state[0].to_string_lossy()), shell(&state[1].to_string_lossy())
    )]
    OriginalExists {
        lun: String,
        original: PathBuf,
        /// The original's state directory, and the place for its copy.
        state: [PathBuf; 2],
    },
    #[error(
        "{name} is a disk that has no backup here. To get the backup's disk back, name the path of its image, as in \
         `--in-place DIRECTORY/{earlier}`"
    )]
    OtherDisk { name: String, earlier: String },
    #[error(
        "{} was removed while it is served. Rescue its data with `ctl lun convert`, or run `ctl lun remove \
         {lun} --force`, restore it, and add it again",
        path.display()
    )]
    Unlinked { lun: String, path: PathBuf },
    #[error("{} now belongs to another disk; rename that, or restore with --to and --only", .0.display())]
    Taken(PathBuf),
    #[error("{0}; raise the limit of open files (LimitNOFILE, --ulimit nofile, ulimit -n)")]
    OpenFiles(Box<Self>),
    #[error("interrupted")]
    Interrupted,
}

impl BackupError {
    /// Whether the cause is a full file system.
    pub(super) fn is_out_of_space(&self) -> bool {
        let mut cause: Option<&(dyn Error + 'static)> = Some(self);
        while let Some(error) = cause {
            if is_out_of_space(error) || matches!(error.downcast_ref(), Some(DiskError::NoSpace)) {
                return true;
            }
            cause = error.source();
        }
        false
    }
}

impl From<CopyError> for BackupError {
    fn from(error: CopyError) -> Self {
        if matches!(error, CopyError::Stopped) { Self::Interrupted } else { Self::Copy(error) }
    }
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
