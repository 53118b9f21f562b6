//! Errors of the control API.

use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use tokio::task::JoinError;

use crate::server::ChangeError;
use crate::store::{StoreError, TooManyPorts};
use crate::volume::error::{LunError, PrepareError, VolumeError};

/// An error with its HTTP status.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct ApiError {
    /// The HTTP status.
    pub status: StatusCode,
    /// The error message.
    pub reason: String,
}

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Error"))]
pub(crate) struct Body {
    /// Error message.
    pub error: String,
    /// The message without its advice for the command line; absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The field of the request that would override the refusal: `force`, `partial` or `leave_snapshots`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overridden_by: Option<String>,
}

/// How advice for the command line begins: an option, or a command.
const ADVICE: [&str; 13] = [
    " --disk",
    " --force",
    " --partial",
    " --leave-snapshots",
    " --format",
    " --target",
    " --temporary",
    "`ctl ",
    "`lunkeep-",
    "`lun ",
    "`snapshot ",
    "`image ",
    "`rbd ",
];
/// The options that override a refusal, with their fields in a request.
const OVERRIDES: [(&str, &str); 3] =
    [(" --force", "force"), (" --partial", "partial"), (" --leave-snapshots", "leave_snapshots")];

/// `message` up to the clause that first names an option or a command. Messages give their cause first.
pub(super) fn without_advice(message: &str) -> &str {
    let message = message.split_once(" (format=").map_or(message, |(cause, _)| cause);
    let Some(advice) = ADVICE.iter().filter_map(|start| message.find(start)).min() else { return message };
    let before = &message[..=advice];
    let clause = ["; ", ". ", ": ", ", or ", ", so "].iter().filter_map(|start| before.rfind(start)).max();
    clause.map_or(message, |end| &message[..end])
}

impl ApiError {
    pub(crate) fn body(&self) -> Body {
        let error = self.reason.clone();
        let cause = Some(without_advice(&error)).filter(|cause| *cause != error).map(Into::into);
        let option = OVERRIDES.iter().find(|(option, _)| error.contains(option));
        Body { error, cause, overridden_by: option.map(|(_, field)| (*field).into()) }
    }

    /// 400: the request is invalid.
    pub(crate) fn malformed(reason: impl ToString) -> Self {
        Self { status: StatusCode::BAD_REQUEST, reason: reason.to_string() }
    }

    /// 404: the object does not exist.
    pub(crate) fn absent(reason: impl ToString) -> Self {
        Self { status: StatusCode::NOT_FOUND, reason: reason.to_string() }
    }

    /// 409: the request conflicts with the current state.
    pub(crate) fn conflict(reason: impl ToString) -> Self {
        Self { status: StatusCode::CONFLICT, reason: reason.to_string() }
    }

    /// 500: the operation failed after it started.
    pub(crate) fn failed(reason: impl ToString) -> Self {
        Self { status: StatusCode::INTERNAL_SERVER_ERROR, reason: reason.to_string() }
    }
}

impl From<VolumeError> for ApiError {
    fn from(error: VolumeError) -> Self {
        Self::conflict(error)
    }
}

impl From<ChangeError> for ApiError {
    fn from(error: ChangeError) -> Self {
        let reason = error.to_string();
        match error {
            ChangeError::NoTarget(_) | ChangeError::NoLun(..) => Self::absent(reason),
            ChangeError::Refused(_)
            | ChangeError::Unit { .. }
            | ChangeError::InUse { .. }
            | ChangeError::Busy { .. } => Self::conflict(reason),
            ChangeError::StillBusy { .. }
            | ChangeError::SessionsRemain { .. }
            | ChangeError::Shape { .. }
            | ChangeError::Work { .. } => Self::failed(reason),
        }
    }
}

/// A task has panicked, or the runtime is stopping.
impl From<JoinError> for ApiError {
    fn from(error: JoinError) -> Self {
        Self::failed(error)
    }
}

impl From<PrepareError> for ApiError {
    fn from(error: PrepareError) -> Self {
        Self::conflict(error)
    }
}

impl From<LunError> for ApiError {
    fn from(error: LunError) -> Self {
        Self::conflict(error)
    }
}

impl From<StoreError> for ApiError {
    fn from(error: StoreError) -> Self {
        Self::failed(error)
    }
}

impl From<TooManyPorts> for ApiError {
    fn from(error: TooManyPorts) -> Self {
        Self::conflict(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::ChangeRefusal;
    use crate::volume::error::MoveError;

    #[test]
    fn cause_has_no_advice_for_the_command_line() {
        for (error, cause, field) in [
            (ChangeRefusal::Reserved.to_string(), Some("an initiator has it reserved"), Some("force")),
            (
                VolumeError::SnapshotsStay("a".into()).to_string(),
                Some("it has the snapshot a, and the new file would have none. Delete its snapshots"),
                Some("leave_snapshots"),
            ),
            (MoveError::OtherFileSystem("/é".into()).to_string(), Some("/é is on another file system"), None),
            (MoveError::Exists("/a `b` --c".into()).to_string(), None, None),
        ] {
            let body = ApiError::conflict(&error).body();
            assert_eq!((body.cause.as_deref(), body.overridden_by.as_deref()), (cause, field), "{error}");
        }
    }
}
