//! The types at the crate root, which open a URL as a disk, a claim or a standby.

mod background;
pub mod blocking;
mod claim;
mod disk;
mod disk_file;
mod error;
mod lifecycle;
#[doc(hidden)]
pub mod login;
mod monitor;
#[doc(hidden)]
pub mod open_set;
mod options;
mod owner;
mod partial_blocks;
#[doc(hidden)]
pub mod plain;
#[cfg(feature = "nbd")]
mod service;
mod standby;
mod status;
mod successor;
mod writers;

pub use claim::Claim;
pub use disk::Disk;
pub use disk_file::DiskFile;
pub use error::{Error, ErrorKind};
pub use options::{Mode, Options};
pub use owner::Owner;
#[cfg(feature = "nbd")]
pub use service::Service;
pub use standby::Standby;
pub use status::Status;
pub use successor::Successor;
