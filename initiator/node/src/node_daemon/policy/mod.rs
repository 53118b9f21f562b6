//! Decides which node runs each group, and this node's next actions. It does no I/O and reads no clock.
//!
//! ```text
//! reports of the members, wishes of operators ──> place ──> Group ──> Action: claim, start, stop, kill, release
//!                                                            ^ results, failures, the claim's events
//! ```
//!
//! There is no leader. All nodes compute the same owner from the same reports. If they briefly disagree, the
//! target grants the LUN to only one of them, so no error in this module lets two nodes write.
//!
//! * [`Report`] is the state that a node publishes.
//! * [`DesiredState`] holds operators' commands and blocks, and spreads with the reports.
//! * [`Absent`] tracks nodes whose reports are missing or outdated.
//! * `choose` is the placement rule.
//! * [`Group`] is the state machine of one group on one node.
//! * `Failures` limits restarts and moves.

mod absent;
mod action;
mod claim_request;
mod configurations;
mod coordinators;
mod desired_state;
mod detour;
mod failures;
mod group;
mod migration;
mod names;
mod notice;
mod place;
mod report;
mod resources;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub(super) use absent::Absent;
pub use action::Action;
pub use claim_request::{ClaimRequest, Refusal};
pub use configurations::note_configurations;
pub(super) use coordinators::{marks, unshared};
pub use desired_state::{Block, DesiredState, Place, UpdateOrigin};
use failures::Verdict;
pub(super) use group::can_block;
pub use group::{Cleaned, CleanupRequest, Consequence, Group, Lease};
pub use migration::{Attempt, Migration, MigrationAction, MigrationFailure, MigrationStep};
pub use notice::{EventKind, GroupEvent};
pub use place::Situation;
use place::{Placement, choose};
pub use report::{Eligibility, Held, Phase, Report, Share, Standing};
pub use resources::ResourceState;

/// A time on a monotonic clock.
pub type Moment = Duration;
