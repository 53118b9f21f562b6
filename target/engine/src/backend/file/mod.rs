//! Files and block devices of the host: opening, locking, creating, and finding the parents of an image.

#[doc(hidden)]
pub mod bounded;
#[doc(hidden)]
pub mod environment;
#[doc(hidden)]
pub mod extent;
#[doc(hidden)]
pub mod host_children;
#[doc(hidden)]
pub mod host_file;
mod host_lock;
#[doc(hidden)]
pub mod host_parents;
pub(super) mod lock_holder;
#[doc(hidden)]
pub mod mount_options;
#[doc(hidden)]
pub mod new_file;
mod open_parents;
#[doc(hidden)]
pub mod stamps;
mod tracked_disk;

pub use environment::HostEnvironment;
pub use host_file::{HostFile, HostFileError};
pub use host_parents::ParentFolders;
#[doc(hidden)]
pub use tracked_disk::TrackedDisk;
