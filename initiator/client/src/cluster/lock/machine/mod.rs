//! State machine for shared and exclusive named locks on a LUN. It does no I/O and reads no clock.
//!
//! ```text
//! users ──acquire, convert, release──> Machine ──Command──> a LUN with a shared claim (type 7)
//!       <──────────Event──────────────         <──Answer───
//! ```
//!
//! Locks are stored on the LUN, in the area that [`Layout::locks`](crate::cluster::claim::Layout::locks)
//! reserves. Each block is a [`Bucket`] of entries, and a name's checksum selects its block. COMPARE AND
//! WRITE updates a block atomically. Owners are identified by reservation key, which differs in each
//! incarnation of a node.
//!
//! Safety rests on these rules:
//! * Every write increments the block's version, so contents never repeat. A COMPARE AND WRITE with a lost
//!   response is resolved once the version differs from the one it expected: it can no longer succeed.
//! * Only registered nodes can write. An owner's locks are therefore freed only when its key is permanently
//!   gone, as shown by reading the registrations after the locks. If the key remains, the caller must evict
//!   the owner, and PREEMPT AND ABORT ends its outstanding commands.
//! * One node at a time recovers a dead owner's work, and never after the first of its locks has been freed
//!   ([`Command::Recover`]).
//! * Clocks are never compared between nodes. Time affects only polling and failure suspicion.
//!
//! Waiters are queued in the block in arrival order. A waiter probes the holder by setting a flag in the
//! holder's entry, and the holder proves that it is alive by clearing the flag and incrementing a counter.
//! The holder learns of probes from a doorbell block, so it polls one block for all its locks.
//!
//! The caller decides which nodes are dead ([`Machine::depart`]), avoids deadlock by taking locks in a fixed
//! order, and releases a lock only after all writes under it have completed.

mod area;
mod bucket;
mod bucket_state;
mod command;
mod editor;
mod lease;
mod listing;
mod recovery;
mod resource;
mod state;
#[cfg(test)]
mod tests;

pub use area::Area;
pub use bucket::{Bucket, BucketError, Entry, Standing};
pub use command::{Answer, Command, CommandId, Event, LockError, RequestId};
pub use listing::{Listed, list};
pub use resource::{Mode, NameError, Resource, Span};
pub use state::{Config, Machine, Pace};
