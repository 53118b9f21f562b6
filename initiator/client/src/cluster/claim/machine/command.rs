//! The commands that the machine issues, and their results.

use lunkeep_common::scsi::Asc;
use lunkeep_common::scsi::persistent::{Capabilities, Key, ReservationType};

use super::view::Registrations;
use crate::cluster::keys::{ClaimKey, KeyKind};

/// A command's sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CommandId(pub u64);

/// A command to send. No command uses immediate delivery, so the target orders each after all earlier
/// commands of the session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// TEST UNIT READY.
    TestUnitReady,
    /// PERSISTENT RESERVE IN, REPORT CAPABILITIES.
    ReportCapabilities,
    /// PERSISTENT RESERVE IN, READ FULL STATUS.
    ReadFullStatus,
    /// REGISTER AND IGNORE EXISTING KEY, with APTPL.
    RegisterAndIgnore {
        /// The new key.
        key: Key,
    },
    /// REGISTER, with APTPL, to replace the key `own`.
    ChangeKey {
        /// The current key.
        own: Key,
        /// The new key; zero unregisters.
        new: Key,
    },
    /// RESERVE.
    Reserve {
        /// The current key.
        own: Key,
        /// The reservation type.
        kind: ReservationType,
    },
    /// PREEMPT AND ABORT.
    PreemptAndAbort {
        /// The current key.
        own: Key,
        /// The key whose registrations are removed.
        victim: Key,
        /// The reservation type.
        kind: ReservationType,
    },
    /// PREEMPT, for a registration that has no I/O in flight.
    Preempt {
        /// The current key.
        own: Key,
        /// The key whose registrations are removed.
        victim: Key,
        /// The reservation type.
        kind: ReservationType,
    },
    /// REPLACE LOST RESERVATION, with APTPL. Discards the target's lost state, and reserves the LUN for this
    /// nexus.
    ReplaceLost {
        /// The new key.
        key: Key,
        /// The reservation type.
        kind: ReservationType,
    },
    /// LOGICAL UNIT RESET.
    LogicalUnitReset,
    /// Reads the claim record at [`Machine::record_site`](super::Machine::record_site). Yields
    /// [`Answer::Occupied`] if the last MiB holds other data.
    ReadRecord,
    /// A durable COMPARE AND WRITE of the claim record's block.
    WriteRecord {
        /// The block's current content.
        expected: Vec<u8>,
        /// Its new content.
        new: Vec<u8>,
    },
    /// SYNCHRONIZE CACHE of the whole unit.
    Flush,
}

impl Command {
    /// Whether success increments PRGENERATION (SPC-4 §6.15.2).
    pub(crate) const fn changes_generation(&self) -> bool {
        matches!(
            self,
            Self::RegisterAndIgnore { .. }
                | Self::ChangeKey { .. }
                | Self::PreemptAndAbort { .. }
                | Self::Preempt { .. }
        )
    }

    /// Whether the command leaves a key that the next owner takes without waiting.
    pub(crate) fn parks(&self) -> bool {
        let Self::ChangeKey { new, .. } = self else { return false };
        ClaimKey::of(*new).is_some_and(|key| matches!(key.kind, KeyKind::Parked | KeyKind::Handed))
    }

    /// A one-word label for the step of a claim that the command belongs to.
    #[must_use]
    pub const fn purpose(&self) -> &'static str {
        match self {
            Self::TestUnitReady | Self::ReportCapabilities | Self::ReadFullStatus => "look",
            Self::RegisterAndIgnore { .. } | Self::ChangeKey { .. } => "register",
            Self::Reserve { .. }
            | Self::PreemptAndAbort { .. }
            | Self::Preempt { .. }
            | Self::ReplaceLost { .. }
            | Self::LogicalUnitReset => "fence",
            Self::ReadRecord | Self::WriteRecord { .. } => "record",
            Self::Flush => "leave",
        }
    }
}

/// How a command ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// GOOD status for a command without data.
    Good,
    /// REPORT CAPABILITIES.
    Capabilities(Capabilities),
    /// The result of READ FULL STATUS or its fallback.
    Status(Registrations),
    /// The block that was read.
    Block(Vec<u8>),
    /// The LUN's last MiB, where the claim record belongs, is or may be used for other data.
    Occupied {
        /// What occupies the space, phrased for an error message.
        by: String,
    },
    /// RESERVATION CONFLICT.
    Conflict,
    /// UNIT ATTENTION: the command was not processed.
    Attention(Asc),
    /// COMPARE AND WRITE found different data.
    Miscompare,
    /// The device does not support the command.
    NotSupported,
    /// DATA PROTECT, PERSISTENT RESERVATION INFORMATION LOST.
    InformationLost,
    /// Any other failure. The command had no effect.
    Failed(String),
    /// The session ended before the response. The outcome is unknown, but the command is no longer running
    /// once [`super::Machine::connected`] is called.
    Unknown,
}

/// Completes "the command ended with".
impl std::fmt::Display for Answer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Good => f.write_str("GOOD"),
            Self::Capabilities(_) => f.write_str("a list of capabilities"),
            Self::Status(_) => f.write_str("a list of registrations"),
            Self::Block(_) => f.write_str("a block of data"),
            Self::Occupied { by } => write!(f, "a last MiB that is occupied: {by}"),
            Self::Conflict => f.write_str("RESERVATION CONFLICT"),
            Self::Attention(asc) => write!(f, "the unit attention {asc:?}"),
            Self::Miscompare => f.write_str("MISCOMPARE"),
            Self::NotSupported => f.write_str("a refusal as unsupported"),
            Self::InformationLost => f.write_str("PERSISTENT RESERVATION INFORMATION LOST"),
            Self::Failed(reason) => write!(f, "a failure: {reason}"),
            Self::Unknown => f.write_str("an unknown outcome"),
        }
    }
}
