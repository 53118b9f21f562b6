//! Errors of opening, changing and closing LUNs.

mod explain;

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lunkeep_common::config::size;
use lunkeep_common::name::{IscsiName, NameError};
use lunkeep_common::text::escape;

use super::images::ImageError;
use super::rules::dependents::DependentsError;
use super::rules::refusal::{Cause, Refusal};
use crate::backend::ExchangeError;
use crate::backend::file::HostFileError;
use crate::backend::file::host_parents::ParentFolderError;
use crate::image::{CopyError, DiskError, DiskFormat, Format, OpenError};
use crate::limits::MAX_CHAIN_DEPTH;
use crate::refusal::Explain as _;
use crate::settings::control_socket::ControlError;
use crate::settings::spec::LunAddress;
use crate::store::lun_state::LunStateError;
use crate::store::snapshots::Unfinished;
use crate::store::{StoreError, TooManyPorts};

/// Why data written to a LUN may be missing when its image is reopened.
#[derive(Debug, thiserror::Error)]
pub enum CloseError {
    /// The disk could not be closed.
    #[error("{0}; recent writes may be lost")]
    Disk(#[from] DiskError),
    /// The LUN was removed, but still has I/O in flight.
    #[error("I/O on it has not completed; recent writes may be lost")]
    Held,
    /// The image was replaced or deleted.
    #[error(
        "it was replaced or removed while being served: unless the file has another name, \
         the data that initiators wrote to it is lost"
    )]
    Gone,
}

/// Why the configuration cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    /// An image cannot be created or opened.
    #[error(transparent)]
    Image(#[from] ImageError),
    /// A directory for parents of differencing disks is invalid.
    #[error("invalid directory for parent images: {0}")]
    ParentFolder(ParentFolderError),
    /// A LUN's persistent state cannot be read or written.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The OS provided no random bytes for an identity.
    #[error("cannot get random bytes: {0}")]
    Random(getrandom::Error),
    /// Two LUNs have the same image.
    #[error("{}", self.explain())]
    SameImage { path: PathBuf, first: String, second: String },
    /// A new LUN has the image of a LUN that is open.
    #[error("{}", self.explain())]
    ServedImage { path: PathBuf, lun: String },
    /// Two LUNs have the same serial number or NAA designator.
    #[error(
        "{first} and {second} have the same {what}; give one of them a different value or its own identity"
    )]
    SameIdentity {
        first: String,
        second: String,
        /// The duplicate identifier, with its value.
        what: String,
    },
    /// A `same_as` names no image LUN.
    #[error("{place} has `same_as` {named}, which is not an image-backed LUN")]
    SameAs {
        /// The LUN that has the `same_as`.
        place: String,
        /// The LUN that `same_as` refers to.
        named: LunAddress,
    },
    /// The image has a name that Lunkeep uses itself.
    #[error(transparent)]
    Name(crate::refusal::Refusal),
    /// The control socket cannot be created.
    #[error(transparent)]
    Control(#[from] ControlError),
    /// There are more target ports than relative port identifiers.
    #[error(transparent)]
    Ports(#[from] TooManyPorts),
    /// Two targets with one name.
    #[error("two targets have the name {0}")]
    SameName(IscsiName),
    /// The target name in a state directory is invalid.
    #[error("invalid target name stored in {}: {source}", folder.display())]
    KeptName { folder: PathBuf, source: NameError },
}

/// Why a LUN was not opened.
#[derive(Debug, thiserror::Error)]
pub enum LunError {
    /// A rule forbids it.
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Failed(PrepareError),
}

impl LunError {
    /// The message for a terminal, with control characters escaped.
    pub fn lines(&self) -> String {
        match self {
            Self::Refused(refusal) => Vec::from_iter(refusal.sentences().iter().map(escape)).join("\n"),
            Self::Failed(error) => escape(error),
        }
    }
}

impl<E: Into<PrepareError>> From<E> for LunError {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

/// A file system that has too little space.
#[derive(Debug, thiserror::Error)]
#[error("needs {} in {}, where {} are free", size::display(*needed), folder.display(), size::display(*free))]
pub struct Shortage {
    pub(super) folder: PathBuf,
    pub(super) needed: u64,
    pub(super) free: u64,
}

/// Why a disk's files were not renamed, moved or deleted.
#[derive(Debug, thiserror::Error)]
pub enum MoveError {
    #[error("{} is not an image file", .0.display())]
    NotAFile(PathBuf),
    #[error("another medium is inserted; insert the LUN's own image first")]
    OtherMedium,
    #[error("another LUN or server has the state of {}, or it is not writable", .0.display())]
    OtherReader(PathBuf),
    #[error("{} exists already; choose another name", .0.display())]
    Exists(PathBuf),
    #[error("{}", self.explain())]
    OtherExtension { to: PathBuf, format: DiskFormat },
    #[error("{}", self.explain())]
    OtherFileSystem(PathBuf),
    #[error("{}", self.explain())]
    NamesFiles(PathBuf),
    #[error("{} contains a \\, which an image cannot record; choose another name", .0.display())]
    Backslash(PathBuf),
    #[error("{}", self.explain())]
    Merging(String),
    #[error("LUN {lun} reads {}; delete, remove or detach that LUN first", path.display())]
    Read { path: PathBuf, lun: String },
    #[error("{} is write-protected; change its permissions first", .0.display())]
    Protected(PathBuf),
    #[error("{}", self.explain())]
    ReadOnly(PathBuf),
    #[error("{}", self.explain())]
    StillSaved { cause: Box<VolumeError>, source: io::Error },
    #[error("the rename is not finished: {0}. Fix that, then remove the LUN and add its new file")]
    Unfinished(io::Error),
}

/// Why an image was not changed, or not completely.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error("{} is served read-only", .0.display())]
    ReadOnly(PathBuf),
    #[error("{}", self.explain())]
    Closed(PathBuf),
    #[error("{} already has {len} bytes; give at least that size, because a smaller one would truncate it", path.display())]
    WouldTruncate { path: PathBuf, len: u64 },
    #[error("{}", self.explain())]
    Truncated(PathBuf),
    #[error("{}", self.explain())]
    Replaced(PathBuf),
    #[error("{}", self.explain())]
    ReplacedWhileClosed(PathBuf),
    #[error("{}", self.explain())]
    MediumReplaced(PathBuf),
    #[error("{}", self.explain())]
    BackingReplaced(PathBuf),
    #[error("{} is a {found} image, not {wanted}", path.display())]
    OtherFormat { path: PathBuf, found: DiskFormat, wanted: DiskFormat },
    #[error("{} {}", path.display(), match format {
        DiskFormat::Nbd => "is an NBD export, which only its server can snapshot, resize or replace",
        _ => "is served through QEMU, so it cannot be snapshotted, reset, grown or detached",
    })]
    OtherDriver { path: PathBuf, format: DiskFormat },
    #[error("{} is a raw image, which cannot have a differencing disk; convert it to VHDX for snapshots", .0.display())]
    RawParent(PathBuf),
    #[error("{} has {MAX_CHAIN_DEPTH} files in its chain already; merge some of them first", .0.display())]
    ChainTooLong(PathBuf),
    #[error("{} is a {found} image and cannot be the parent of a {child} image: the formats must match", path.display())]
    ParentFormat { path: PathBuf, found: Format, child: Format },
    #[error("the size {size} does not match the parent's {parent} bytes: a {format} child {rule}")]
    ChildSize { size: u64, parent: u64, format: Format, rule: &'static str },
    #[error("{}: it has no parent", .0.display())]
    NoParent(PathBuf),
    #[error("{}", self.explain())]
    Reserved(PathBuf),
    #[error("{} cannot be written: it is the parent of {}, which is {lun}", path.display(), child.display())]
    ServedChild { path: PathBuf, child: PathBuf, lun: String },
    #[error("the parents of {} have changed; reopen the LUN", .0.display())]
    ParentsChanged(PathBuf),
    #[error("{}: cannot recover the unflushed writes of a killed `serve`: {source}", path.display())]
    Recovery { path: PathBuf, source: Box<OpenError> },
    #[error("{0:?} cannot be part of a file name")]
    SnapshotName(String),
    #[error(
        "the name of a snapshot cannot be only spaces, or empty; give another, or none for the next number"
    )]
    BlankSnapshotName,
    #[error("{}", self.explain())]
    SnapshotExists(PathBuf),
    #[error("it has the snapshot {0}; delete its snapshots first")]
    HasSnapshot(String),
    #[error(
        "{} are based on snapshot {name}. Delete later snapshots, or revert to one, until one branch is left",
        branches.join(" and ")
    )]
    Branches { name: String, branches: Vec<String> },
    #[error(
        "the LUN reads snapshot {name} through {}, which is not one of its snapshots and must not be removed. \
         If it was made while the image had another name, first delete that snapshot under that name",
        parent.display()
    )]
    UnlistedParent { name: String, parent: PathBuf },
    #[error("{}", self.explain())]
    Dependents { path: PathBuf, source: Box<DependentsError> },
    #[error("{}", self.explain())]
    NotRecordedSnapshot(PathBuf),
    #[error("{} is write-protected or has other hard links", .0.display())]
    Protected(PathBuf),
    #[error("{}", self.explain())]
    ServedClone { snapshot: PathBuf, clone: PathBuf, lun: String },
    #[error("{} is in use by another LUN or program, such as a clone", .0.display())]
    InUse(PathBuf),
    #[error("the merge {0}. Free some space, or revert to the snapshot first")]
    NoSpaceToMerge(Shortage),
    #[error("the copy {0}")]
    NoSpaceToCopy(Shortage),
    #[error("VHD has only 512-byte blocks, and the LUN has {0}; choose .vhdx, .qcow2 or .raw")]
    VhdBlockSize(u32),
    #[error("{}", self.explain())]
    NoFormat(PathBuf),
    #[error("{} cannot have the LUN's cache=none: {source}. Choose another format or directory, or remove that option", path.display())]
    NoDirectIo { path: PathBuf, source: io::Error },
    #[error("{}", self.explain())]
    SnapshotsStay(String),
    #[error("{}", self.explain())]
    InternalSnapshotsStay(u32),
    #[error(
        "{} has {} bytes beyond its last whole block, which only a raw file can keep. Convert it to a raw file, or \
         stop serving it and use `image convert`, which makes them part of the disk",
        .0.display(), .1
    )]
    Tail(PathBuf, usize),
    #[error("{}", self.explain())]
    StillServed { cause: Box<Self>, path: PathBuf },
    #[error("the copying was interrupted")]
    Interrupted,
    #[error("interrupted; {} was not created", .0.display())]
    Cancelled(PathBuf),
    #[error("another LUN failed or did not respond")]
    OtherLun,
    #[error("{} no longer leads to the file that the LUN reads", .0.display())]
    StaleName(PathBuf),
    #[error("{}", self.explain())]
    Modified(io::Error),
    #[error("the OVA's disk refers to a file outside it")]
    OutsideOva,
    #[error("a VMDK descriptor must be decompressed first, with {command}")]
    PackedDescriptor { command: String },
    #[error(transparent)]
    NotRecorded(Arc<StoreError>),
    #[error("{0}; a restart completes or undoes the operation on all LUNs")]
    InDoubt(Arc<StoreError>),
    #[error("{} {cause}", path.display())]
    StateUnknown { path: PathBuf, cause: Box<Cause> },
    #[cfg(feature = "cli")]
    #[error(transparent)]
    Rbd(#[from] crate::gateway::MaintenanceError),
    #[error(transparent)]
    Move(#[from] MoveError),
    #[error(transparent)]
    Unfinished(#[from] Unfinished),
    #[error(transparent)]
    Merge(#[from] Arc<CopyError>),
    /// The server could not end the claims on a LUN that was about to be reverted.
    #[error(transparent)]
    Claims(Box<dyn Error + Send + Sync>),
    #[error("{}", self.explain())]
    Unchanged(Box<Self>),
    #[error("{}", self.explain())]
    StillClone(Box<Self>),
    #[error("{}", self.explain())]
    StillFailed(Box<Self>),
    /// The disk could not be opened again after a failed change.
    #[error("{}", self.explain())]
    NotServed { cause: Box<Self>, reopening: Option<Box<Self>> },
    /// Adds the file's path to an error whose message lacks it.
    #[error("{}: {source}", path.display())]
    At { path: PathBuf, source: Box<dyn Error + Send + Sync> },
    /// I/O did not drain, or the disk is closed.
    #[error(transparent)]
    Exchange(ExchangeError<std::convert::Infallible>),
    #[error(transparent)]
    File(#[from] HostFileError),
    #[error(transparent)]
    Open(Box<OpenError>),
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(transparent)]
    Store(Box<StoreError>),
    #[error(transparent)]
    State(Box<LunStateError>),
    #[error(transparent)]
    Lun(Box<LunError>),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl VolumeError {
    pub(crate) fn not_served(self, reopening: Option<Self>) -> Self {
        let reopening = reopening.filter(|error| error.to_string() != self.to_string());
        Self::NotServed { cause: Box::new(self), reopening: reopening.map(Box::new) }
    }
}

/// Adds `path` to an error.
pub fn at<E: Into<Box<dyn Error + Send + Sync>>>(path: &Path) -> impl Fn(E) -> VolumeError {
    move |error| VolumeError::At { path: path.into(), source: error.into() }
}

/// Large errors are boxed, to keep results small.
macro_rules! boxed {
    ($($variant:ident: $error:ty),*) => {$(
        impl From<$error> for VolumeError {
            fn from(error: $error) -> Self {
                Self::$variant(Box::new(error))
            }
        }
    )*};
}

boxed!(Open: OpenError, Store: StoreError, State: LunStateError, Lun: LunError);

impl From<PrepareError> for VolumeError {
    fn from(error: PrepareError) -> Self {
        LunError::Failed(error).into()
    }
}

impl From<ImageError> for VolumeError {
    fn from(error: ImageError) -> Self {
        PrepareError::Image(error).into()
    }
}

impl From<ExchangeError<Self>> for VolumeError {
    fn from(error: ExchangeError<Self>) -> Self {
        match error {
            ExchangeError::Work(error) => error,
            ExchangeError::Busy(waited) => Self::Exchange(ExchangeError::Busy(waited)),
            ExchangeError::Closed => Self::Exchange(ExchangeError::Closed),
        }
    }
}

/// For commands that only print the error.
impl From<VolumeError> for String {
    fn from(error: VolumeError) -> Self {
        error.to_string()
    }
}
