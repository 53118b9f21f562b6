//! What comes of it.

use lunkeep_common::claim_format::RecordError;
use lunkeep_common::scsi::persistent::Key;

use super::view::Namesake;
use crate::cluster::keys::{ClaimKey, KeyKind, who};

/// What happened to the claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The unit is ours; permits are given.
    Owned {
        /// Epoch, or for a shared claim the incarnation.
        epoch: u32,
    },
    /// There is no claim, and nothing of the attempt gives the node access.
    Failed(Failure),
    /// The claim is in doubt: permits were revoked before this was said. Writes wait; those under way have an unknown outcome unless they
    /// are answered.
    Suspended,
    /// The claim has held all the time; permits are given again. Writes whose outcome is unknown must be sent again before newer ones.
    Resumed,
    /// A look found the claim unchanged.
    StillOurs,
    /// The claim is gone: permits were revoked before this was said.
    Lost(Loss),
    /// Permits were revoked because the claim is being left. To be answered with [`super::Machine::drained`] when no write is under way.
    Drain,
    /// The claim was left in order. The unit stays reserved with this key, for whoever comes next.
    Parked {
        /// The key.
        key: Key,
    },
    /// The claim could not be left in order; it goes on.
    NotParked {
        /// Why.
        reason: String,
    },
    /// A node that shared the claim is shut out.
    Fenced {
        /// Its key.
        victim: Key,
    },
}

/// Whose a unit is that another node wants.
fn held(key: Key) -> String {
    let parked = ClaimKey::of(key).is_some_and(|known| known.kind == KeyKind::Parked);
    format!("it {} {}", if parked { "was" } else { "is used by" }, who(key))
}

/// Why there is no claim.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// Others use the unit.
    #[error("{}", holder.map_or_else(|| "it is held by all registrants".to_owned(), held))]
    Busy {
        /// The key of its holder, or of a stranger who is registered; none when all registrants hold it.
        holder: Option<Key>,
    },
    /// Another cluster has the tag of this one, and the unit.
    #[error("another cluster with the same tag uses it: {}, from {}", who(.0.key), .0.port)]
    Namesake(Namesake),
    /// Another was faster.
    #[error("another node claimed it first{}", now.map_or_else(String::new, |key| format!(": {}", held(key))))]
    LostRace {
        /// Who holds the unit now.
        now: Option<Key>,
    },
    /// The claim record cannot be used.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The place of the claim record has data of others, or will have.
    #[error(
        "the LUN's last MiB cannot hold the claim's metadata: {by}. `claim URL --migrate` switches to a whole-disk claim"
    )]
    Occupied {
        /// What is there: a part of a sentence.
        by: String,
    },
    /// The target lacks what a claim rests on.
    #[error("this target does not support claims: {reason}")]
    Unfit {
        /// What.
        reason: String,
    },
    /// The target says that what it knew of reservations is lost (44/01).
    #[error(
        "the target has lost its persistent reservations (PERSISTENT RESERVATION INFORMATION LOST). When no node uses the LUN any more, `claim --force` \
         takes it"
    )]
    InformationLost,
    /// All 2^32 epochs are used up.
    #[error("the LUN's epochs are exhausted: its claim record must be rewritten")]
    NoEpochLeft,
    /// A command failed.
    #[error("{reason}")]
    Command {
        /// How.
        reason: String,
    },
    /// The session was lost too often.
    #[error("the session was lost {times} times during the attempt")]
    Sessions {
        /// How often.
        times: u32,
    },
}

/// Why a claim ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Loss {
    /// Another node took it.
    #[error("another node has taken it{}", by.map_or_else(String::new, |by| format!(": {}", who(by))))]
    Preempted {
        /// Its key, if it is known.
        by: Option<Key>,
    },
    /// The reservation was lost, cleared or changed in type, or the LUN's content was replaced.
    #[error("its reservation is gone: it was cleared or lost, or the LUN's content was replaced")]
    ReservationGone,
}
