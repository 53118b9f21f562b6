//! Redirected I/O: an owner that loses its path to a LUN continues through another node, the helper, and
//! switches back when the path returns.
//!
//! ```text
//!          Direct ──path lost──> Asking ──helper has claimed──> Through ──path is back──> Draining
//!            ^                     │                              │ helper lost              │ drained
//!            │                     └──refused──> None <───────────┘                          v
//!            └──────────────────────claimed──────  └──path is back, or another helper──> Returning
//! ```
//!
//! The target would reject the helper's writes under the owner's claim, so the helper claims the LUN itself,
//! on the owner's behalf. As a result:
//!
//! * As in any takeover, PREEMPT AND ABORT ends the owner's outstanding commands before the helper accepts
//!   its first request.
//! * A node that takes the LUN from a dead owner also fences the helper, without having to know about it.
//!
//! The owner's unfinished requests are retried under each new claim. That is safe only if no other node held
//! the LUN in between, so the new epoch must be exactly one higher. Otherwise the owner has lost the LUN, and
//! its requests fail.
//!
//! A helper's response can be lost after it has claimed the LUN. Before the owner concludes that another node
//! has taken the LUN, it therefore repeats its request to the helpers that never responded; the request is
//! idempotent. If such a helper stays unreachable, the owner loses the LUN, because the reservation shows who
//! holds it but not on whose behalf.
//!
//! [`Owner`] has no clock, session or socket. `tests/suites/nodes/claims/redirect.rs` runs it with `claim` against
//! the target's device server.
//!
//! The choice of a helper (the node daemon's policy) and the transport between nodes are handled elsewhere.

mod owner;
mod queue;
#[cfg(test)]
mod tests;

pub use owner::{Action, Continued, Owner, Refusal, Route};
pub use queue::{Dispatch, Moment, RequestId, RouteId};
