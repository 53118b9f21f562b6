//! The actions that a session requests from its caller.

use bytes::Bytes;
use lunkeep_common::name::Cid;
use lunkeep_common::pdu::InitiatorTaskTag;
use lunkeep_common::pdu::logout::LogoutReason;
use lunkeep_common::pdu::scsi_command::TaskAttribute;
use lunkeep_common::pdu::task_management::TaskManagementFunction;
use lunkeep_common::scsi::{Lun, Sense};
use lunkeep_common::serial::{CmdSn, StatSn};
use smallvec::SmallVec;

use super::TaskHandle;

/// A SCSI command, delivered in CmdSN order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScsiRequest {
    /// The new task.
    pub task: TaskHandle,
    /// Logical unit.
    pub lun: Lun,
    /// The whole CDB, 16 bytes or longer.
    pub cdb: SmallVec<u8, 16>,
    /// Task attribute.
    pub attribute: TaskAttribute,
    /// Bytes that the initiator is ready to receive.
    pub expected_in: u32,
    /// Bytes that the initiator is ready to send.
    pub expected_out: u32,
    /// The command's data, if all of it came as immediate data. Call [`Session::took_data`] if the device
    /// consumes it at once, and otherwise return it with [`Session::keep_data`].
    ///
    /// [`Session::took_data`]: super::Session::took_data
    /// [`Session::keep_data`]: super::Session::keep_data
    pub data: Option<Vec<Bytes>>,
    /// The connection that it came on.
    pub cid: Cid,
    /// CmdSN.
    pub cmd_sn: CmdSn,
    /// ExpStatSN: the initiator had received all earlier statuses on this connection.
    pub exp_stat_sn: StatSn,
    /// Whether the initiator had seen the LUN's last reported unit attention when it sent the command. Filled
    /// in by [`Session::poll_event`].
    ///
    /// [`Session::poll_event`]: super::Session::poll_event
    pub knows_unit: bool,
}

/// The scope of a task management function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ManagementScope {
    /// One task of this session.
    Task {
        /// The task.
        task: TaskHandle,
        /// Its logical unit.
        lun: Lun,
    },
    /// A logical unit.
    LogicalUnit(Lun),
    /// The whole target.
    Target,
}

/// An action for the session's caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Pass a command to the device; then call `solicit` or `complete`, or wait for its I/O.
    Command(ScsiRequest),
    /// The solicited data of a task has arrived.
    DataOut {
        /// The task.
        task: TaskHandle,
        /// Its logical unit.
        lun: Lun,
        /// Its data in order.
        data: Vec<Bytes>,
    },
    /// The task received invalid data. Abort it in the device, then `complete` it with CHECK CONDITION.
    Abandon {
        /// The task.
        task: TaskHandle,
        /// Its logical unit.
        lun: Lun,
        /// The sense data to report.
        sense: Sense,
    },
    /// Run a task management function and call `task_management_done`.
    TaskManagement {
        /// The connection for the response.
        cid: Cid,
        /// Tag of the request.
        itt: InitiatorTaskTag,
        /// The function.
        function: TaskManagementFunction,
        /// Its scope.
        scope: ManagementScope,
    },
    /// The initiator is logging out. End the tasks of the session or connection (for `RemoveForRecovery`,
    /// only close the connection), then call `logout_done`.
    Logout {
        /// The connection that sent the request.
        cid: Cid,
        /// Tag of the request.
        itt: InitiatorTaskTag,
        /// Session or connection.
        reason: LogoutReason,
        /// The connection to close. For `CloseSession`, this equals `cid`.
        subject: Cid,
    },
}

impl Event {
    /// The task that the event refers to, if any.
    pub(super) const fn task(&self) -> Option<TaskHandle> {
        match self {
            Self::Command(request) => Some(request.task),
            Self::DataOut { task, .. } | Self::Abandon { task, .. } => Some(*task),
            Self::TaskManagement { .. } | Self::Logout { .. } => None,
        }
    }
}
