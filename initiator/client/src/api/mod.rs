//! The types at the crate root, which open a URL as a disk, a claim or a standby.

mod claim;
mod disk;
mod error;
#[doc(hidden)]
pub mod login;
#[doc(hidden)]
pub mod open_set;
mod options;
mod owner;
#[doc(hidden)]
pub mod plain;
mod standby;
mod status;
mod successor;
mod writers;

pub use claim::Claim;
pub use disk::Disk;
pub use error::{Error, ErrorKind};
pub use options::{Mode, Options};
pub use owner::Owner;
pub use standby::Standby;
pub use status::Status;
pub use successor::Successor;
