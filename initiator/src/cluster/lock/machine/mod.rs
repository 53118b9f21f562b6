//! Locks on a LUN that several nodes use: names that are held by one node, or shared by several. A state machine without sockets and clock.
//!
//! ```text
//! users ──acquire, convert, release──> Machine ──Command──> a LUN that is claimed with others (type 7)
//!       <──────────Event──────────────         <──Answer───
//! ```
//!
//! The locks stand on the unit, in the area that [`Layout::locks`](crate::cluster::claim::Layout::locks) reserves: a [`Bucket`] of entries for each block,
//! and a name belongs to the block that its checksum says. COMPARE AND WRITE changes a block as one step. An owner is a reservation
//! key, and a node has another one in each of its lives.
//!
//! How it is safe:
//! * Each write of a block gives it the next version, so that no content comes again. A COMPARE AND WRITE whose answer is missing is settled when
//!   the block has another version than it expected: what it says then is true, and the command can do nothing any more.
//! * Who is registered may write; who is not may not. So the locks of an owner are freed only when its key is gone for good: its registrations are
//!   read after its locks were. Where it does not go by itself, somebody decides that it has departed, and PREEMPT AND ABORT ends what
//!   it had under way.
//! * What the dead left is put in order by one node at a time, and never after the first of their locks was freed ([`Command::Recover`]).
//! * No time is compared with that of another node. Time decides only how soon one looks again, and whom one suspects.
//!
//! Who waits stands in the block too, in the order of coming, and asks the owner there; the owner takes the question back, counts that, and so
//! shows that it lives. That there is a question it learns from a bell: one block to look at for all its locks.
//!
//! Deliberately not here: who counts as dead (the caller's [`Machine::depart`]), deadlocks between several locks of one user (take them in one
//! order), and what is written under a lock. A release comes after every write under it was answered.

mod area;
mod bucket;
mod command;
mod editor;
mod lane;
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
