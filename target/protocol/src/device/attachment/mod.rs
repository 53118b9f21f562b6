//! Decides whether a host's view of a disk is still true.
//!
//! A host *attaches* a disk when it scans the LUN, and from then on caches what it reads and writes. Linux,
//! Windows and QEMU keep that view through reconnections and unit attentions, and neither resend their writes
//! nor compare the disk's identity. If the view becomes false, the only safe answer is to refuse the host's I/O
//! until it has attached the disk again.
//!
//! ```text
//!            FUA write               write
//!   Clean ------------> Written -------------> Unflushed
//!     ^ ^                | |  ^                  |  |
//!     | +----------------+ |  +------------------+  |
//!     |   logout, eject,   |          flush         | the cache is lost,
//!     |   end of a claim   | content is replaced    | or content is replaced
//!     |                    v                        |
//!     +----------------- Stale <--------------------+
//!       attaches again
//! ```
//!
//! The facts have two owners, because they have different lifetimes:
//!
//! * What hosts have written belongs to the disk, and moves with it: [`Attachments`].
//! * Which disk a host knows under a LUN number must outlive that disk: [`Numbers`].
//!
//! A [`DiskId`] identifies a disk, and one state machine, `Scan`, recognizes that a host attaches it. Nothing here
//! does I/O or reads a clock, so that a model can check it.

mod disk_id;
mod hosts;
mod numbers;
mod scan;

pub use disk_id::DiskId;
pub use hosts::{Attachment, AttachmentRecord, Attachments, FlushNumber, TICK};
pub use numbers::{Admission, Disks, Numbers, Presence};
pub use scan::is_linux;
pub(super) use scan::is_random;

#[cfg(test)]
mod model;
