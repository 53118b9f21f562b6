//! Fixed, dynamic and differencing VHDX images, for reading and writing (MS-VHDX 8.0).
//!
//! | Module | Purpose |
//! |---|---|
//! | `le`, `guid` | field accessors, known GUIDs |
//! | `header`, `region`, `metadata`, `parent_locator`, `bat`, `log_entry` | on-disk structures |
//! | `container` | reads and validates the top-level structures |
//! | `replay` | log replay, in place or in memory |
//! | `recover` | recovery after a crash or a process kill |
//! | `bat_pages`, `bat_scan`, `trim` | block allocation table (BAT): page cache, full scan, end of content |
//! | `bitmaps`, `inference` | sector bitmaps of differencing disks, and the bits that a kill leaves unrecorded |
//! | `space`, `mib_map`, `log_writer` | block allocation, appending to the log |
//! | `disk`, `transfer`, `unmap`, `flush` | the open disk |
//! | `create`, `inspect`, `check`, `edit`, `pack` | operations on closed files |
//!
//! A *slot* is the space that one payload block occupies in the file. A *session* lasts from the first change
//! until the file is closed.
//!
//! # Durability order
//!
//! 1. *Session start*: an empty log entry, then both headers with new GUIDs and the log's GUID, each synced.
//!    From here on, a crash requires a replay.
//! 2. *Write to an unallocated block*: the payload goes to a slot that reads as zero even after a crash; then
//!    the in-memory BAT is updated. There is no sync.
//! 3. *Flush*: one log entry with the changed BAT pages, and one sync. Payload and entry may reach the disk
//!    in any order: an entry without its payload only exposes zeros in a block that was never flushed.
//! 4. The pages are then written in place. The log's tail advances once a later sync has covered them.
//! 5. *Unmap*: the entry becomes "zero" in memory. The slot is reused only after a flush, a hole punch and
//!    another sync (see `space`).
//! 6. *Differencing*: a BAT entry or sector bit hides the parent's data, so the payload must be durable
//!    first. A flush copies the pages, syncs, logs them and syncs again. It omits the first sync if no payload
//!    was written since the last one began, so under load one sync serves the log of one flush and the
//!    payload of the next. It logs the bitmaps before the BAT, and the BAT from its end, because a chunk's
//!    bitmap entry follows the entries of its blocks.
//! 7. *Process kill*: the unflushed pages are recovered from the sidecar ([`super::sidecar`]) through the
//!    killed session's log, before anything else is done. The sidecar is kept until all of them are in place.
//! 8. *Close*: flush, write the pages in place, sync, and clear the log GUID in both headers.
//!
//! A failed metadata write or sync poisons the disk, which then serves only reads. A write that fails on a
//! full file system does not poison it. The log and each table page get their space before a change depends on
//! them, so flushing, closing and recovering need none. Where they do, as on a file system that copies on write,
//! the log stays in the file, and [`deferred`](super::disk::deferred) lets the disk open.

mod bat;
mod bat_pages;
mod bat_scan;
mod bitmaps;
mod check;
mod container;
mod create;
mod disk;
mod edit;
mod flush;
mod guid;
mod header;
mod inference;
mod inspect;
mod le;
mod log_entry;
mod log_writer;
mod metadata;
mod mib_map;
mod pack;
mod parent_locator;
mod recover;
mod region;
mod replay;
mod space;
mod transfer;
mod trim;
mod unmap;
mod writers;

#[cfg(test)]
mod tests;

pub use check::check;
pub use create::{create, create_child, create_child_of, measure};
pub use disk::open;
pub use edit::relink;
pub use edit::{DiskMetadata, disk_metadata, set_disk_metadata};
pub use edit::{expect_parent, resize, set_identity, set_parent};
pub(super) use header::HEADER_OFFSETS;
pub(super) use inspect::is_unclosed;
pub use inspect::{identity, inspect, link};
pub use pack::compact;
pub use recover::recover_unflushed;
pub(super) use recover::{is_recoverable, stamp};

/// The signature at the start of a VHDX file (MS-VHDX 2.2.1).
pub const SIGNATURE: &[u8; 8] = b"vhdxfile";

const MIB: u64 = 1 << 20;
