//! What the machine asks of its session, and what it is told.

use lunkeep_common::scsi::Asc;
use lunkeep_common::scsi::persistent::{Capabilities, Key, ReservationType, TransportId};

use super::view::Registrations;

/// Number of a command, in the order of their sending.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CommandId(pub u64);

/// A command. None is sent as immediate: the target takes them in order with everything that was sent before on the session.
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
    /// REGISTER, with APTPL: another key in the place of `own`.
    ChangeKey {
        /// The present key.
        own: Key,
        /// The new key; zero unregisters.
        new: Key,
    },
    /// RESERVE.
    Reserve {
        /// The present key.
        own: Key,
        /// Type.
        kind: ReservationType,
    },
    /// PREEMPT AND ABORT.
    PreemptAndAbort {
        /// The present key.
        own: Key,
        /// Whose registrations end.
        victim: Key,
        /// Type.
        kind: ReservationType,
    },
    /// PREEMPT: for a registration under which nothing is under way.
    Preempt {
        /// The present key.
        own: Key,
        /// Whose registrations end.
        victim: Key,
        /// Type.
        kind: ReservationType,
    },
    /// REPLACE LOST RESERVATION, with APTPL: what the target has lost is over, and the unit is reserved by this nexus alone.
    ReplaceLost {
        /// The new key.
        key: Key,
        /// Type.
        kind: ReservationType,
    },
    /// REGISTER AND MOVE, with APTPL and UNREG.
    RegisterAndMove {
        /// The present key.
        own: Key,
        /// The key at the other port.
        new: Key,
        /// The other initiator port.
        to: TransportId,
        /// Relative identifier of its target port.
        relative_target_port: u16,
    },
    /// LOGICAL UNIT RESET.
    LogicalUnitReset,
    /// Reads the claim record at [`Machine::record_site`](super::Machine::record_site). The last MiB may be in other use: [`Answer::Occupied`].
    ReadRecord,
    /// COMPARE AND WRITE of the block of the claim record, on stable storage when it is answered.
    WriteRecord {
        /// What is there.
        expected: Vec<u8>,
        /// What is to be there.
        new: Vec<u8>,
    },
    /// SYNCHRONIZE CACHE of the whole unit.
    Flush,
}

impl Command {
    /// What it is for, in one word: the steps of a claim.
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
            Self::RegisterAndMove { .. } | Self::Flush => "leave",
        }
    }
}

/// How a command ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// GOOD, of a command without data.
    Good,
    /// REPORT CAPABILITIES.
    Capabilities(Capabilities),
    /// READ FULL STATUS, or what stands in for it.
    Status(Registrations),
    /// The block that was read.
    Block(Vec<u8>),
    /// The block that was read is no claim record, and others use the place that claims need.
    Occupied {
        /// What does, as a part of a sentence.
        by: String,
    },
    /// RESERVATION CONFLICT.
    Conflict,
    /// UNIT ATTENTION: the command was not processed.
    Attention(Asc),
    /// COMPARE AND WRITE found something else.
    Miscompare,
    /// The device has no such command.
    NotSupported,
    /// DATA PROTECT, PERSISTENT RESERVATION INFORMATION LOST.
    InformationLost,
    /// It ended otherwise, and changed nothing.
    Failed(String),
    /// No answer: the session ended first. What the command did is not known, and it does nothing any more once
    /// [`super::Machine::connected`] is called.
    Unknown,
}
