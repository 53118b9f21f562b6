//! Ownership of a LUN: acquire, defend, take over, hand over. A state machine without sockets, clock or randomness.
//!
//! ```text
//! Idle ──acquire, take_over──> Claiming ──> Owned <──> Verifying ──> Lost
//!   ^                             └──> Idle   └──park──> Draining ──> Idle
//! ```
//!
//! [`Machine`] emits [`Command`]s one at a time and takes [`Answer`]s; whoever runs it (the engine, a simulation) executes them over the one
//! session of the claim, and tells what else the session learns: unit attentions and conflicts on other commands, its end, its return.
//! [`Event`]s come out.
//!
//! How it is safe:
//! * A claim is an epoch. It is in the reservation key ([`ClaimKey`]), so PREEMPT AND ABORT with the key of the owner that was seen is a compare
//!   and swap: of several who challenge one owner, one wins.
//! * After the win nothing older can reach the medium: the preempted owner's commands were aborted, and LOGICAL UNIT RESET ends those that
//!   were begun while nobody held the unit.
//! * The epoch is then written to the [`ClaimRecord`] before the claim is returned, so that it is never reused, even after the LUN was
//!   unreserved. [`RecordSite`] says where.
//! * A write needs a live [`Permit`]. Whatever puts the claim in doubt revokes the permits first ([`Trigger`] is the table).
//! * Nothing registers again by itself: only [`Machine::acquire`] and [`Machine::take_over`] register. A path failover adds a
//!   registration, and keeps it only if the previous one is still there ([`Machine::set_target_port`]).
//! * The unit is never left unreserved, and a registration that may hold the reservation is never taken back. Who leaves parks: its key says
//!   that it has drained and flushed, and whoever comes next preempts that. So it is where many share the unit: of several who leave at a time
//!   none knows whether it is the last one, with whom the reservation would end.
//! * When an answer is lost, the reservation is read. If it is ours, the claim goes on from there.
//!
//! `tests/suites/claim_model.rs` checks the protocol, and `tests/suites/claims.rs` runs this code against the device server.
//!
//! Deliberately not here: when a node counts as dead ([`Departure`] is the proof, made elsewhere), timers, several sessions at a time.

mod claiming;
mod command;
mod event;
mod failover;
mod layout;
mod leaving;
mod permit;
mod state;
#[cfg(test)]
mod tests;
mod trigger;
mod view;

pub use crate::cluster::keys::{
    ClaimKey, Departure, Evidence, KeyFlags, KeyKind, Membership, NodeId, Origin, Peers, named, who,
};
pub use command::{Answer, Command, CommandId};
pub use event::{Event, Failure, Loss};
pub use layout::{Basis, DiskLayout, LastMib, RecordSite};
pub use lunkeep_common::claim_format::{ClaimRecord, Layout, LayoutError, RecordError};
pub use permit::{Permit, PermitGate};
pub use state::{Config, Machine, Mode, Phase, Successor};
pub use trigger::Trigger;
pub(crate) use view::DEFAULT_CLUSTER;
pub use view::{Holder, Namesake, Registrations, View};
