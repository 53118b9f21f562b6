//! Why an `image` command failed.

use std::fmt::Display;
use std::io;
use std::path::PathBuf;

use lunkeep_common::config::size;

use crate::backend::file::HostFileError;
use crate::backend::file::host_parents::ParentFolderError;
use crate::ceph::{CephError, ImageName};
use crate::image::{Format, OpenError};
use crate::store::StoreError;
use crate::store::snapshots::Unfinished;
use crate::volume::error::VolumeError;
use crate::volume::rules::dependents::DependentsError;
use lunkeep_common::text::shell;

pub(super) type Cause = Box<dyn std::error::Error + Send + Sync>;

pub(super) type Result<T = (), E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("{}: cannot infer the format from the extension; use --format vhd, vhdx or raw", .0.display())]
    UnknownExtension(PathBuf),
    #[error("specify the format of the new image with --format")]
    NoFormat,
    #[error("{}: {source}", path.display())]
    Detection { path: PathBuf, source: Box<OpenError> },
    #[error("{} exists already{advice}", path.display())]
    Exists { path: PathBuf, advice: &'static str },
    #[error("{} cannot be changed: {}", image.display(), source.explain(image, "--break-children"))]
    HasChildren { image: PathBuf, source: Box<DependentsError> },
    #[error("the content differs first at byte {0}")]
    Differs(u64),
    #[error("{} is less than the current size of {}; use --shrink to allow that", bytes(*new), bytes(*old))]
    Smaller { old: u64, new: u64 },
    #[error("a child must be at least as large as its parent, and {parent} has {}", bytes(*size))]
    SmallerThanParent { parent: String, size: u64 },
    #[error("shrinking would discard data at byte {0}; nothing was changed")]
    WouldDiscard(u64),
    #[error("it was resized, but {0}")]
    AfterResize(Cause),
    #[error("its storage supports neither hole punching nor discard, so no space can be reclaimed")]
    NoHoles,
    #[error("a fixed disk cannot be compacted; convert it to a dynamic one")]
    Fixed,
    #[error("{} cannot be its parent: the chain would contain a loop", .0.display())]
    Loop(PathBuf),
    #[error("a {parent} image cannot be the parent of a {child} image: the formats must match")]
    ParentFormat { parent: Format, child: Format },
    /// The size and the sector size of each.
    #[error("its {} bytes in sectors of {} do not match the disk's {} bytes in sectors of {}", parent.0, parent.1, child.0, child.1)]
    ParentGeometry { parent: (u64, u32), child: (u64, u32) },
    #[error(
        "its earlier writes are in {0}, the snapshot of a backup, and would be lost; rebase that file instead"
    )]
    BackupParent(String),
    #[error("{0}. Without the old parent only --unsafe is possible")]
    NoOldParent(Box<OpenError>),
    #[error(
        "{} is on another file system or mount and cannot be renamed over it; merge without --replace, or move the \
         files to one file system first",
        .0.display()
    )]
    OtherMount(PathBuf),
    #[error("{} cannot be converted onto itself; convert it to another name, then rename that", .0.display())]
    OntoItself(PathBuf),
    #[error(
        "{} has other persistent reservations than {}, which would replace them. To discard them, run \
         `lunkeep-target image state reset {}`",
        to.display(), from.display(), shell(&to.to_string_lossy())
    )]
    OtherReservations { from: PathBuf, to: PathBuf },
    #[error("{} has persistent reservations, which cannot be copied {direction} Ceph", path.display())]
    CephReservations { path: PathBuf, direction: &'static str },
    #[error("{0}. For a new disk, to which fenced nodes can write, add --new-disk")]
    Unfenced(Cause),
    #[error("{0}. To copy only its data, add --new-disk")]
    UnreadableState(Cause),
    #[error("{0}: only `image info` and `image convert` accept RBD images; use Ceph's `rbd` tool")]
    Rbd(ImageName),
    #[error("{}: create an RBD image with `rbd create`, or serve it with size=SIZE", .0.display())]
    CreateRbd(PathBuf),
    #[error("{0}: {1} does not apply to an RBD image")]
    RbdFlag(ImageName, &'static str),
    #[error("{0} bytes are not a whole number of sectors; round the size up with `rbd resize`")]
    PartialSector(u64),
    #[error("{name} is in use: {owner} holds its lock; stop that client, or convert a clone of a snapshot")]
    Locked { name: String, owner: String },
    #[error("the temporary name {0} is taken")]
    TemporaryName(String),
    /// Adds the image's name to an error whose message lacks it.
    #[error("{image}: {source}")]
    At { image: String, source: Cause },
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    File(#[from] HostFileError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Unfinished(#[from] Unfinished),
    #[error(transparent)]
    ParentFolder(#[from] ParentFolderError),
    #[error(transparent)]
    Ceph(#[from] CephError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// Another error of a lower layer.
    #[error(transparent)]
    Other(Cause),
}

/// Adds the name `image` to an error.
pub(super) fn at<E: Into<Cause>>(image: impl Display) -> impl Fn(E) -> Error {
    move |error| Error::At { image: image.to_string(), source: error.into() }
}

pub(super) fn other(error: impl Into<Cause>) -> Error {
    Error::Other(error.into())
}

/// `5 GiB (5368709120 bytes)`; only the bytes when they are fewer than 1024.
pub(super) fn bytes(count: u64) -> String {
    if count < 1024 { size::display(count) } else { format!("{} ({count} bytes)", size::display(count)) }
}
