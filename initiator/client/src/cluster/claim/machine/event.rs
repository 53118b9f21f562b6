//! Events and errors of a claim.

use lunkeep_common::claim_format::RecordError;
use lunkeep_common::scsi::persistent::Key;

use super::view::TagCollision;
use crate::cluster::keys::{ClaimKey, KeyKind, who};

/// A change in the state of a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// This node owns the LUN and may write to it: write permits are available.
    Owned {
        /// The epoch of an exclusive claim, or the node's incarnation for a shared claim.
        epoch: u32,
    },
    /// The attempt failed, and left this node without a claim.
    Failed(Failure),
    /// The claim may have been lost, so all write permits have been revoked. New writes wait. Writes in
    /// flight have an unknown outcome unless they complete.
    Suspended,
    /// The claim stayed valid while it was suspended, and write permits are available again. Writes with an
    /// unknown outcome must be retried before newer writes.
    Resumed,
    /// A periodic check found the claim unchanged.
    StillOurs,
    /// The claim is lost. All write permits have already been revoked.
    Lost(Loss),
    /// The claim is being given up (parked), so write permits are revoked. Call [`super::Machine::drained`]
    /// once no write is in flight.
    Drain,
    /// The claim was parked. The LUN stays reserved for the next owner.
    Parked {
        /// The reservation key left on the LUN, which marks it as free for the next owner.
        key: Key,
    },
    /// The claim could not be given up (parked), and remains in place.
    NotParked {
        /// Why it failed.
        reason: String,
    },
    /// Another node that shared the LUN was fenced.
    Fenced {
        /// The fenced key.
        victim: Key,
    },
}

/// Describes the LUN's current holder.
fn held(key: Key) -> String {
    let left = ClaimKey::of(key).is_some_and(|known| known.kind == KeyKind::Parked);
    format!("it {} {}", if left { "was" } else { "is used by" }, who(key))
}

/// Why a claim attempt failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The LUN is in use.
    #[error("{}", holder.map_or_else(|| "it is held by all registrants".to_owned(), held))]
    Busy {
        /// The key of the reservation holder or of a foreign registrant. `None` if all registrants hold the
        /// reservation.
        holder: Option<Key>,
    },
    /// Another cluster with the same tag holds the LUN.
    #[error("another cluster with the same tag uses it: {}, from {}", who(.0.key), .0.port)]
    Namesake(TagCollision),
    /// Another node claimed the LUN first.
    #[error("another node claimed it first{}", now.map_or_else(String::new, |key| format!(": {}", held(key))))]
    LostRace {
        /// The current holder's key, if known.
        now: Option<Key>,
    },
    /// A successor found no owner to succeed.
    #[error("no node of this cluster has it exclusively, so there is none to hand it over")]
    NoOwner,
    /// A successor cannot get the LUN as its owner had it.
    #[error(
        "it was not handed over, because {}",
        now.map_or_else(|| "its owner has called the handover off".to_owned(), held)
    )]
    PassedOver {
        /// The key that holds the LUN now, unless it is still the owner's.
        now: Option<Key>,
    },
    /// A successor has waited too long for a sign of life from the owner.
    #[error("it was not handed over, because its owner or the target has stopped responding")]
    OwnerSilent,
    /// The LUN was reverted or replaced while a successor waited for it.
    #[error("it was not handed over, because its content was replaced")]
    ContentReplaced,
    /// The claim record cannot be used.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The LUN's last MiB cannot hold the claim record, because it contains other data or may belong to an
    /// on-disk format such as a file system.
    #[error(
        "the LUN's last MiB cannot hold the claim's metadata: {by}. `lunkeep-initiator claim URL --migrate` switches to a whole-disk claim"
    )]
    Occupied {
        /// What occupies the space, phrased for an error message.
        by: String,
    },
    /// The target lacks a feature that claims need.
    #[error("this target does not support claims: {reason}")]
    Unfit {
        /// The missing feature.
        reason: String,
    },
    /// The target reports PERSISTENT RESERVATION INFORMATION LOST.
    #[error(
        "the target has lost its persistent reservations (PERSISTENT RESERVATION INFORMATION LOST). When no node uses the LUN any more, `lunkeep-initiator claim --force` \
         takes it"
    )]
    InformationLost,
    /// All 2^32 epochs are used up.
    #[error("the LUN's epochs are exhausted: its claim record must be rewritten")]
    NoEpochLeft,
    /// A command failed.
    #[error("{reason}")]
    Command {
        /// The error message.
        reason: String,
    },
    /// The session was lost too often.
    #[error("the session was lost {times} times during the attempt")]
    Sessions {
        /// Number of lost sessions.
        times: u32,
    },
}

/// Why a claim ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Loss {
    /// Another node took the LUN.
    #[error("another node has taken it{}", by.map_or_else(String::new, |by| format!(": {}", who(by))))]
    Preempted {
        /// The key of the node that took the LUN, if known.
        by: Option<Key>,
    },
    /// The reservation was lost, cleared or changed in type, or the LUN's content was replaced.
    #[error("its reservation is gone: it was cleared or lost, or the LUN's content was replaced")]
    ReservationGone,
}
