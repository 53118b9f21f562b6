//! Decisions without sockets, processes and clock: who runs which group, and what this node does next for it.
//!
//! ```text
//! reports of the members, wishes of operators ──> place ──> Group ──> Action: claim, start, stop, kill, release
//!                                                            ^ what came of it, failures, the claim's events
//! ```
//!
//! Nobody leads. All nodes compute the same owner from the same reports; when they differ for a moment, two try to claim the LUN, and the target
//! gives it to one. So what is here is about availability: no mistake of it lets two nodes write.
//!
//! * [`Report`] is what a node says of itself to all others, with each heartbeat.
//! * [`Wishes`] are what operators want, spread with the reports: any node of the majority can be told.
//! * [`Absent`] is what is known of nodes that are not heard.
//! * `choose` is the table of who gets a group.
//! * `group::Group` is one group on one node: resources after those that they need, down in reverse, restarts, back-off.
//! * [`Failures`] keeps groups from going round in circles.

mod absent;
mod detour;
mod failures;
pub(crate) mod group;
mod names;
mod notice;
mod place;
mod report;
mod resources;
#[cfg(test)]
mod tests;
mod wishes;

use std::time::Duration;

pub use absent::Absent;
pub use failures::{Failures, Verdict};
pub use group::{Action, Refusal};
pub(crate) use group::{Cleaned, Consequence};
pub(crate) use notice::{EventKind, GroupEvent};
pub(crate) use place::choose;
pub use place::{Placement, Situation};
pub use report::{Fitness, Held, Phase, Report, Share, Standing};
pub use resources::ResourceState;
pub(crate) use wishes::Block;
pub use wishes::{Place, Voice, Wishes};

/// A time, counted from any moment in the past that stays the same.
pub type Moment = Duration;
