//! The inputs and outputs of the logical unit state machine.

use bytes::Bytes;
use lunkeep_common::pdu::scsi_command::TaskAttribute;
use lunkeep_common::scsi::{Lun, Sense, SenseFormat, Status};

use super::copy::Copy;
use super::erase::Erase;
use super::fence::{Fence, Recorded};
use super::media::MediaOp;

/// Identifies a logged-in I_T nexus. The caller assigns a new number to each session of the process.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct NexusId(pub u64);

/// A task, unique over all sessions during the life of the process.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct TaskId(pub u64);

/// A SCSI command as it reaches the logical unit.
#[derive(Clone, Debug)]
pub struct Command<'a> {
    /// The sending nexus.
    pub nexus: NexusId,
    /// The ID of the new task.
    pub task: TaskId,
    /// The CDB, 16 bytes or longer.
    pub cdb: &'a [u8],
    /// Task attribute.
    pub attribute: TaskAttribute,
    /// Bytes that the initiator is ready to receive.
    pub expected_in: u32,
    /// Bytes that the initiator is ready to send.
    pub expected_out: u32,
    /// Whether the initiator could have seen the last reported unit attention when it sent this command. If
    /// not, the command may be meant for a disk that has since been replaced under this LUN number.
    pub knows_unit: bool,
    /// The host's clock in milliseconds since the Unix epoch. Used only if
    /// [`needs_clock`](super::needs_clock) is true.
    pub now_ms: u64,
    /// Every logical unit that this nexus may see, for REPORT LUNS.
    pub luns: &'a [Lun],
}

/// What must happen next for a task.
#[derive(Debug)]
pub enum Step {
    /// The command needs this many bytes from the initiator. The transport transfers the smaller of this and
    /// `expected_out`, then calls `LogicalUnit::data_out`. The difference is the residual.
    DataOut(u64),
    /// Run this on the medium, then call `LogicalUnit::media_done`.
    Media(MediaOp),
    /// Drain the listed tasks, then call `LogicalUnit::fence_drained`.
    Fence(Box<Fence>),
    /// Persist a reservation change, then call `LogicalUnit::recorded`.
    Record(Box<Recorded>),
    /// Run this erasure in the background, calling `LogicalUnit::erase_begun` and `LogicalUnit::erase_done`.
    /// The erasure may outlive its task.
    Erase(Box<Erase>),
    /// Run this copy, one read or write at a time, then call `LogicalUnit::copy_done`.
    Copy(Box<Copy>),
    /// The task is queued. Its next step is returned by `resume`, `fence_drained`, `recorded` or
    /// `after_abort`.
    Waiting,
    /// The task is complete.
    Done(Completion),
    /// The task was aborted during its I/O. It has now ended, with no status to send.
    Aborted,
}

/// How a task ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completion {
    /// SCSI status.
    pub status: Status,
    /// Sense data, with CHECK CONDITION.
    pub sense: Option<Sense>,
    /// The sense data format: D_SENSE of the control mode page (SPC-4 §7.5.8).
    pub sense_format: SenseFormat,
    /// The data for the initiator, before truncation to its expected length. The difference is the residual.
    pub data_in: Bytes,
}

impl Completion {
    /// GOOD without data.
    #[must_use]
    pub const fn good() -> Self {
        Self::without_data(Status::Good)
    }

    /// GOOD with data for the initiator.
    #[must_use]
    pub fn data(data: impl Into<Bytes>) -> Self {
        Self { data_in: data.into(), ..Self::without_data(Status::Good) }
    }

    /// RESERVATION CONFLICT.
    #[must_use]
    pub const fn conflict() -> Self {
        Self::without_data(Status::ReservationConflict)
    }

    /// CHECK CONDITION.
    #[must_use]
    pub const fn check_condition(sense: Sense) -> Self {
        Self {
            status: Status::CheckCondition,
            sense: Some(sense),
            sense_format: SenseFormat::Fixed,
            data_in: Bytes::new(),
        }
    }

    /// A status without data or sense data.
    #[must_use]
    pub const fn without_data(status: Status) -> Self {
        Self { status, sense: None, sense_format: SenseFormat::Fixed, data_in: Bytes::new() }
    }
}
