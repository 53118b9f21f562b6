//! Ownership of a LUN: acquire, defend, take over, hand over. A state machine without sockets, clock or
//! randomness.
//!
//! ```text
//! Idle ──acquire, take_over──> Claiming ──> Owned <──> Verifying ──> Lost
//!   ^                             └──> Idle   └──park──> Draining ──> Idle
//! ```
//!
//! [`Machine`] emits one [`Command`] at a time, takes its [`Answer`], and produces [`Event`]s. The driver
//! (the engine or a simulation) executes the commands on the claim's session. It also reports unit attentions
//! and conflicts on other commands, disconnects and reconnects.
//!
//! Safety rests on these rules:
//!
//! * Each claim has an epoch, which is part of its reservation key ([`ClaimKey`]). PREEMPT AND ABORT of the
//!   observed owner's key is therefore a compare-and-swap, and only one challenger wins.
//! * After the win no older write can reach the medium. The preempted owner's commands were aborted, and
//!   LOGICAL UNIT RESET ends those that began while the LUN was unreserved.
//! * The epoch is written to the [`ClaimRecord`] before the claim is granted, so it is never reused, even
//!   after the LUN was unreserved. [`RecordSite`] gives the record's location.
//! * A write needs a live [`Permit`]. Any event that may have ended the claim revokes all permits first; see
//!   [`Trigger`].
//! * The machine never registers again automatically: only [`Machine::acquire`] and [`Machine::take_over`]
//!   register. A path failover adds a registration, and keeps it only if the previous one still exists
//!   ([`Machine::set_target_port`]).
//! * The LUN is never left unreserved, and a registration that may hold the reservation is never removed. A
//!   departing node parks instead: its key shows that it has drained and flushed, and the next owner preempts
//!   that key. Sharers park too, because nodes that leave concurrently cannot know which is the last, whose
//!   unregistering would end the reservation.
//! * After a lost response the reservation is read. If it is ours, the claim continues from there.
//!
//! The suite `claim_model` checks the protocol, and the suite `claims` runs this code against the
//! device server.
//!
//! Failure detection (which produces an [`EvictionProof`]), timers and concurrent sessions are outside this
//! module.

mod claiming;
mod command;
mod event;
mod failover;
mod handover;
mod layout;
mod leaving;
mod permit;
mod predecessor;
mod state;
#[cfg(test)]
mod tests;
mod trigger;
mod view;

pub use crate::cluster::keys::{
    ClaimKey, EvictionProof, Evidence, KeyFlags, KeyKind, Membership, NodeId, Origin, Peers, named, who,
};
pub use command::{Answer, Command, CommandId};
pub use event::{Event, Failure, Loss};
pub(crate) use handover::{Admission, Expectation, Standing};
pub use layout::{Basis, DiskLayout, LastMib, RecordSite};
pub use lunkeep_common::claim_format::{ClaimRecord, Layout, LayoutError, RecordError};
pub use permit::{Permit, PermitGate};
pub(crate) use predecessor::Predecessor;
pub use state::{Config, Machine, Mode, Phase};
pub use trigger::Trigger;
pub(crate) use view::DEFAULT_CLUSTER;
pub use view::{Holder, Registrations, TagCollision, View};
