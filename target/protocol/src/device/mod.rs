//! A SCSI logical unit as a state machine: commands in, steps out. No I/O, no clock, no iSCSI.
//!
//! ```text
//! begin ──> Step::DataOut(n) ──data_out──> Step::Media(op) ──media_done──> Step::Done
//!       └─> Step::Media(op) ──media_done──> Step::Media(op) ...       └──> Step::Aborted
//!       └─> Step::Done
//! ```
//!
//! Administrative changes to a running LUN (visibility, ports, medium) are in `online`.
//!
//! A command that changes reservations yields [`Step::Record`], preceded by [`Step::Fence`] if it revokes
//! access. [`fence`] defines the sequence and [`reservation`] the semantics.
//!
//! [`LogicalUnit`] holds the task set ([`task_set`]) and the unit attentions. `commands` has one file per
//! command family, with functions from a parsed CDB to the next step. [`absent`] handles unused LUNs.
//!
//! Invariants:
//! * A task always either has one step for the caller to act on or has ended. It is forgotten after `Done` or
//!   `Aborted`.
//! * An aborted task starts no I/O, and I/O in flight is drained before the task is reported as ended.
//! * Every offset and length in a [`MediaOp`] lies within the medium or the metadata area (`claims`), and is
//!   a multiple of the logical block size.
//!
//! After every call, the caller must call [`LogicalUnit::resume`] to get the tasks that became runnable
//! (`task_order`).
//!
//! Overlapped commands and residuals are handled by the transport.

pub mod absent;
mod access_state;
#[doc(hidden)]
pub mod attachment;
mod attention;
mod changes;
mod claims;
mod commands;
pub mod config;
pub mod copy;
mod erase;
pub mod fence;
mod gateway;
pub mod identity;
pub mod media;
pub mod nexus;
mod online;
mod parameters;
mod properties;
mod protection;
pub mod reservation;

mod state;
pub mod step;
mod task_order;
pub mod task_set;
mod unit;

use lunkeep_common::scsi::Cdb;
use lunkeep_common::scsi::report_luns::SelectReport;

pub use access_state::AccessState;
#[doc(hidden)]
pub use access_state::PortGroup;
pub use config::{CommandLimits, Identity, InvalidShape, LogicalUnitConfig, MediumShape, TaskLimits};
#[doc(hidden)]
pub use config::{DeviceType, UnknownDeviceType};
pub use copy::{Copy, CopyIo, CopyPass, CopyTotals};
pub use erase::ERASURE;
pub use erase::{Erase, OverwritePattern, Progress};
pub use fence::{Fence, FenceFailure, Recorded, RemoteChange, ReservationEvent, ReservationSetup, Resumed};
pub use identity::ChosenIdentity;
pub use media::{MediaFailure, MediaOp, MediaReply};
pub use nexus::{ExportPort, Nexus};
pub use online::{ChangeRefusal, Interrupted, MediumChange};
pub use parameters::{EraseKind, ModeParameters, SavedParameters};
pub use properties::Properties;
#[doc(hidden)]
pub use protection::Protection;
pub use step::{Command, Completion, NexusId, Step, TaskId};
pub use task_set::{Aborted, AbortedTask};

pub use unit::{LogicalUnit, Reset};

/// Whether a CDB may read or set the timestamp: MAINTENANCE IN and MAINTENANCE OUT (SPC-4 §6.38, §6.46).
#[must_use]
pub fn needs_clock(cdb: &[u8]) -> bool {
    matches!(cdb.first(), Some(0xa3 | 0xa4))
}

/// Whether a CDB is a reservation command. Such a command may be queued behind other reservation commands
/// after its data has arrived, and completes when they do.
#[must_use]
pub fn decides_access(cdb: &[u8]) -> bool {
    cdb.first().is_some_and(|&opcode| task_order::RESERVATION_COMMANDS.contains(opcode))
}

/// Whether a CDB is a valid REPORT LUNS (SPC-4 §6.33).
#[must_use]
pub fn reports_luns(cdb: &[u8]) -> bool {
    let select = match cdb.first() {
        Some(0xa0) => Cdb::parse(cdb),
        _ => return false,
    };
    matches!(select, Ok((_, Cdb::ReportLuns { select_report, .. })) if SelectReport::from_byte(select_report).is_some())
}

#[cfg(test)]
mod tests;
