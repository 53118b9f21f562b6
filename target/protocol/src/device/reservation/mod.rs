//! Persistent reservation semantics as pure functions.
//!
//! `apply` takes a [`Record`], a sender and a command, and returns the next record with its side effects
//! ([`Change`]), or an error. [`passes`] is the conflict matrix. The owner of the record, either the logical
//! unit or a gateway group, activates a change after the excluded commands have drained and the record is
//! durable.
//!
//! Invariants:
//! * Registrations are keyed by I_T nexus identity, so they survive a new login and no other nexus inherits
//!   them.
//! * With an all-registrants type, every registrant is an equal holder ([`Holder`]).
//! * The holder of a reservation is always registered, and no registration has key zero.
//! * A rejected command changes nothing, even if only the last of several TransportIDs was invalid.
//!
//! Draining and sequencing are in `device::fence`, and persistence is in `store`.

mod access;
mod apply;
mod preempt;
mod read;
mod record;
mod request;
#[cfg(test)]
pub(super) mod tests;

pub use access::{Relation, passes, passes_reserved};
pub use apply::{Change, PrContext, Refusal, apply};
pub use read::{Reported, read};
pub use record::{Holder, Record, Registration, Reservation};
pub use request::{Parameters, PrOut};
