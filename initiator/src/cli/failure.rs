//! Exit codes, and the errors that lead to them.

use std::fmt;
use std::path::Path;
use std::process::ExitCode;

use lunkeep_common::scsi::Sense;
use lunkeep_common::scsi::asc::Asc;

use crate::block::{Cause, IoError};
use crate::iscsi::commands::CommandError;
use crate::iscsi::engine::Error;
use crate::iscsi::engine::state::StateError;
use crate::iscsi::session::SubmitError;
use crate::nbd::ExportError;
use crate::node_daemon::daemon::EndError;
use crate::node_daemon::settings::LoadError;

/// The exit code of a command. `--help` lists the same codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// The command succeeded.
    Success = 0,
    /// A local failure, or a cluster command that did not take effect.
    Failure = 1,
    /// Invalid arguments or configuration, or a state directory that a node cannot use. A restart will not
    /// help.
    Usage = 2,
    /// The portal or the node daemon is unreachable, timed out or is temporarily unavailable.
    Unreachable = 3,
    /// The target refused the login.
    Refused = 4,
    /// The device refused a command.
    Device = 5,
    /// The session broke, or the cluster could not confirm a command.
    Lost = 6,
    /// Another node's reservation conflicts with the command.
    Conflict = 7,
    /// The target failed a case of a conformance suite.
    Nonconforming = 8,
    /// A copy differs from its source.
    Differs = 9,
    /// A claim was lost.
    ClaimLost = 10,
    /// Another node holds the lock.
    Locked = 11,
}

impl Exit {
    /// All codes.
    pub const ALL: [Self; 12] = [
        Self::Success,
        Self::Failure,
        Self::Usage,
        Self::Unreachable,
        Self::Refused,
        Self::Device,
        Self::Lost,
        Self::Conflict,
        Self::Nonconforming,
        Self::Differs,
        Self::ClaimLost,
        Self::Locked,
    ];
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

/// Why a command failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The exit code.
    pub exit: Exit,
    /// What failed and what to do about it.
    pub message: String,
}

impl Failure {
    pub(super) fn local(message: impl Into<String>) -> Self {
        Self { exit: Exit::Failure, message: message.into() }
    }

    /// A local failure that concerns the file at `path`.
    pub(super) fn at(path: &Path, error: impl fmt::Display) -> Self {
        Self::local(format!("{}: {error}", path.display()))
    }

    pub(super) fn usage(message: impl Into<String>) -> Self {
        Self { exit: Exit::Usage, message: message.into() }
    }

    /// Builds the error for a RESERVATION CONFLICT, with a hint for the usual cause: a LUN stays reserved
    /// after its last claim has ended.
    pub(super) fn conflict(error: impl fmt::Display) -> Self {
        let hint = "`claim URL --status` shows who reserved the LUN; if it is parked, `claim URL --release` frees it";
        Self { exit: Exit::Conflict, message: format!("{error}. {hint}") }
    }

    /// Builds the error for a CHECK CONDITION.
    fn device(error: impl fmt::Display, sense: &Sense) -> Self {
        let hint = if sense.asc == Asc::PERSISTENT_RESERVATION_INFORMATION_LOST {
            ". Once no fenced node is running, `claim URL --release --force` opens the LUN to all"
        } else {
            ""
        };
        Self { exit: Exit::Device, message: format!("{error}{hint}") }
    }

    /// Adds the next step if a transfer has lost a device or its cache.
    pub(super) fn or_repeat(self) -> Self {
        let next =
            if self.exit == Exit::Lost { ". The transfer is incomplete; run the command again" } else { "" };
        Self { message: self.message + next, ..self }
    }

    /// Prefixes the message with the operation that failed.
    pub(super) fn while_doing(self, what: impl fmt::Display) -> Self {
        Self { message: format!("{what}: {}", self.message), ..self }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let exit = match &error {
            Error::Command { error: refusal, .. } if refusal.is_conflict() => return Self::conflict(&error),
            Error::Command { error: CommandError::Status { sense: Some(sense), .. }, .. } => {
                return Self::device(&error, sense);
            }
            Error::Resolve { .. } | Error::Connect { .. } | Error::Slow { .. } => Exit::Unreachable,
            Error::Login { .. } if error.is_transient() => Exit::Unreachable,
            Error::Login { .. } | Error::Redirects { .. } => Exit::Refused,
            Error::Command { .. } | Error::Task { .. } | Error::Text { .. } => Exit::Device,
            // `SubmitError::Ending` counts as a lost session: the target has requested a logout.
            Error::Lost { .. } | Error::Listing { .. } | Error::Submit(SubmitError::Ending) => Exit::Lost,
            Error::LoginConfig(_) => Exit::Usage,
            Error::Random(_) | Error::Submit(_) | Error::NoRuntime => Exit::Failure,
        };
        Self { exit, message: error.to_string() }
    }
}

impl From<IoError> for Failure {
    fn from(error: IoError) -> Self {
        let exit = match &error.cause {
            Cause::Request(_) => Exit::Usage,
            Cause::Host(_) => Exit::Failure,
            Cause::ReservationConflict => return Self::conflict(&error),
            Cause::Device { sense: Some(sense), .. } => return Self::device(&error, sense),
            Cause::ClaimLost(_) => Exit::Conflict,
            Cause::Lost(_) | Cause::Deadline | Cause::Closed | Cause::CacheLost | Cause::InDoubt => {
                Exit::Lost
            }
            Cause::ReadOnly | Cause::NotSupported | Cause::Miscompare { .. } | Cause::Device { .. } => {
                Exit::Device
            }
        };
        Self { exit, message: error.to_string() }
    }
}

impl From<LoadError> for Failure {
    fn from(error: LoadError) -> Self {
        let exit = if matches!(error, LoadError::Wrong(_)) { Exit::Usage } else { Exit::Failure };
        Self { exit, message: error.to_string() }
    }
}

impl From<EndError> for Failure {
    fn from(error: EndError) -> Self {
        let exit = match error {
            EndError::Wrong(_) | EndError::Usurped { .. } => Exit::Usage,
            EndError::Hurried => Exit::Lost,
            EndError::Local(_) => Exit::Failure,
        };
        Self { exit, message: error.to_string() }
    }
}

impl From<ExportError> for Failure {
    fn from(error: ExportError) -> Self {
        Self::local(error.to_string())
    }
}

impl From<getrandom::Error> for Failure {
    fn from(error: getrandom::Error) -> Self {
        Self::local(format!("cannot get random bytes: {error}"))
    }
}

impl From<StateError> for Failure {
    fn from(error: StateError) -> Self {
        let exit = if matches!(error, StateError::BadSlot { .. }) { Exit::Usage } else { Exit::Failure };
        Self { exit, message: error.to_string() }
    }
}
