//! Redirected I/O: a node that does not reach a unit that it owns goes on through another node that does, and returns when the path is back.
//!
//! ```text
//!          Direct ──path lost──> Asking ──helper has claimed──> Through ──path is back──> Draining
//!            ^                     │                              │ helper lost              │ nothing under way
//!            │                     └──refused──> None <───────────┘                          v
//!            └──────────────────────claimed──────  └──path is back, or another helper──> Returning
//! ```
//!
//! The helper does not write under the owner's claim, which the target would not let it: it claims the unit itself, in the owner's stead. So
//!
//! * what the owner had under way can change nothing any more before the helper takes its first request: PREEMPT AND ABORT has ended it, as at
//!   any takeover;
//! * who takes the unit from a dead owner shuts its helper out at the target, and need not know that there was one.
//!
//! The owner's requests are sent again under each next claim. That is right only if nobody else had the unit in between, which epochs show: the next
//! claim's is the next number. Otherwise the owner has lost the unit, and its requests fail.
//!
//! A helper's answer can be lost when it has the unit already. So before an owner believes that another node has taken the unit, it asks those again
//! from which it has heard nothing, and a helper gives the same answer to the same question. One that cannot be asked any more keeps the unit from its
//! owner: the reservation says who holds it, and not for whom.
//!
//! [`Owner`] has no clock, no session and no socket. `tests/suites/claims/redirect.rs` runs it with `claim` against the device server of the target.
//!
//! Deliberately not here: when to ask whom (the node daemon's policy), and how requests travel between nodes.

mod owner;
mod queue;
#[cfg(test)]
mod tests;

pub use owner::{Action, Continued, Owner, Refusal, Way};
pub use queue::{Dispatch, Moment, RequestId, WayId};
