//! Errors of opening and closing LUNs.

use std::path::PathBuf;

use lunkeep_common::name::{IscsiName, NameError};

use super::images::ImageError;
use crate::image::DiskError;
use crate::settings::address::ControlError;
use crate::settings::spec::LunAddress;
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
    #[error("it was replaced or removed while being served: the data that initiators wrote to it is lost")]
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
    ParentFolder(String),
    /// A LUN's persistent state cannot be read or written.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A previously served image is missing, and would be replaced by an empty one.
    #[error(
        "{} was served before and is missing now: is its file system mounted? If the image was moved, move {}.lunkeep \
         with it. To create an empty disk in its place, rename {}, which holds its identity and reservations, to {}, \
         where a moved image finds them, and delete {}.lunkeep if it still exists",
        image.display(), image.display(), folder.display(), aside.display(), image.display()
    )]
    Vanished {
        /// The image.
        image: PathBuf,
        /// Its state directory.
        folder: PathBuf,
        /// The name to give the state directory so that only a moved image finds it.
        aside: PathBuf,
    },
    /// The OS provided no random bytes for an identity.
    #[error("cannot get random bytes: {0}")]
    Random(getrandom::Error),
    /// Two LUNs have the same image.
    #[error(
        "{} is given twice, as {first} and as {second}; an image can back only one LUN. To export it through several \
         targets, give it once and write `same_as = \"TARGET/NUMBER\"` in the other targets",
        path.display()
    )]
    SameImage {
        /// The image.
        path: PathBuf,
        /// The first LUN.
        first: String,
        /// The second LUN.
        second: String,
    },
    /// Two LUNs have the same serial number or NAA designator.
    #[error(
        "{first} and {second} have the same {what}; give one of them a different serial number or its own identity"
    )]
    SameIdentity {
        /// The first LUN.
        first: String,
        /// The second LUN.
        second: String,
        /// The duplicate identifier, with its value.
        what: String,
    },
    /// A `same_as` names no image LUN of another target, or is repeated within a target.
    #[error(
        "{place} has `same_as` {named}, which is not an image-backed LUN of another target, or is exported here twice"
    )]
    SameAs {
        /// The LUN that has the `same_as`.
        place: String,
        /// The LUN that it names.
        named: LunAddress,
    },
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
    KeptName {
        /// The state directory.
        folder: PathBuf,
        /// The parse error.
        source: NameError,
    },
}
