//! Errors of the control API: a [`Refusal`] with an HTTP status.

use std::fmt::{self, Display};

use hyper::StatusCode;
use lunkeep_common::text::{escape, escape_lines};
use serde::{Deserialize, Serialize};
use tokio::task::JoinError;

use crate::refusal::{CTL, Code, Explain, Refusal, Remedy};
use crate::server::ChangeError;
use crate::store::{StoreError, TooManyPorts};
use crate::volume::error::{LunError, PrepareError, VolumeError};

/// The fields of a request that override a refusal.
const OVERRIDES: [&str; 3] = ["force", "partial", "leave_snapshots"];

/// An error with its HTTP status. `Display` words it for a terminal.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) struct ApiError {
    pub(crate) status: StatusCode,
    pub(crate) refusal: Refusal,
    /// Further refusals of the same request.
    pub(crate) others: Vec<Refusal>,
    /// What has become of a request that has several parts.
    pub(crate) outcome: Option<Box<str>>,
}

/// One reason for an error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Reason {
    /// The stable code; see docs/reference/refusals.md.
    #[cfg_attr(test, schemars(with = "String"))]
    pub(crate) code: Code,
    /// The cause in words, without advice for the command line. Its wording may change.
    pub(crate) cause: String,
    /// The ways to go on, the safest first.
    pub(crate) remedies: Vec<Remedy>,
}

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Error"))]
pub(crate) struct Body {
    /// The whole message, as a terminal shows it.
    pub(crate) error: String,
    /// `None` from a server of an earlier release, which may still be running after an upgrade.
    #[serde(flatten)]
    #[cfg_attr(test, schemars(with = "Reason"))]
    pub(crate) reason: Option<Reason>,
    /// The field of the request that would override the refusal: `force`, `partial` or `leave_snapshots`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) overridden_by: Option<String>,
    /// Further reasons, if there are several.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) others: Vec<Reason>,
    /// What has become of a reload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) outcome: Option<String>,
}

impl From<Refusal> for Reason {
    fn from(Refusal { code, cause, remedies }: Refusal) -> Self {
        Self { code, cause, remedies }
    }
}

impl From<Reason> for Refusal {
    fn from(Reason { code, cause, remedies }: Reason) -> Self {
        Self { code, cause, remedies }
    }
}

impl ApiError {
    pub(crate) const fn new(status: StatusCode, refusal: Refusal) -> Self {
        Self { status, refusal, others: Vec::new(), outcome: None }
    }

    /// 400: the request is invalid.
    pub(crate) fn malformed(cause: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, Refusal::new(Code::InvalidRequest, cause))
    }

    /// 403: this client may not make the request.
    pub(crate) fn forbidden(cause: impl ToString) -> Self {
        Self::new(StatusCode::FORBIDDEN, Refusal::new(Code::Forbidden, cause))
    }

    /// 404: the object does not exist.
    pub(crate) fn absent(cause: impl ToString) -> Self {
        Self::new(StatusCode::NOT_FOUND, Refusal::new(Code::NotFound, cause))
    }

    /// 409: the request conflicts with the current state.
    pub(crate) fn conflict(code: Code, cause: impl ToString) -> Self {
        Self::refused(Refusal::new(code, cause))
    }

    /// 409, for an error that has its own code.
    pub(crate) fn refused(error: impl Explain) -> Self {
        Self::new(StatusCode::CONFLICT, error.explain())
    }

    /// 409, for settings that cannot be used.
    pub(crate) fn invalid(cause: impl ToString) -> Self {
        Self::conflict(Code::InvalidConfiguration, cause)
    }

    /// 409, for an error of a file system or of Ceph.
    pub(crate) fn storage(cause: impl ToString) -> Self {
        Self::conflict(Code::Storage, cause)
    }

    /// 500: the operation failed after it started.
    pub(crate) fn failed(cause: impl ToString) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, Refusal::new(Code::Failed, cause))
    }

    /// Fails with all of `errors`, if there are any.
    pub(crate) fn refuse_all(errors: Vec<Self>) -> Result<(), Self> {
        let mut errors = errors.into_iter();
        let Some(mut first) = errors.next() else { return Ok(()) };
        for error in errors {
            first.others.push(error.refusal);
            first.others.extend(error.others);
        }
        Err(first)
    }

    /// The same error, for an operation that has changed something.
    pub(crate) fn after_start(self) -> Self {
        Self { status: StatusCode::INTERNAL_SERVER_ERROR, ..self }
    }

    /// See [`Refusal::or`].
    pub(crate) fn or(self, remedy: Remedy) -> Self {
        Self { refusal: self.refusal.or(remedy), ..self }
    }

    /// See [`Refusal::advise`].
    pub(crate) fn advise(self, text: impl Into<String>) -> Self {
        self.or(Remedy::advice(text))
    }

    /// See [`Refusal::about`].
    pub(crate) fn about(self, subject: impl Display) -> Self {
        Self { refusal: self.refusal.about(subject), ..self }
    }

    /// See [`Refusal::and`].
    pub(crate) fn and(self, outcome: impl Display) -> Self {
        Self { refusal: self.refusal.and(outcome), ..self }
    }

    /// See [`Refusal::for_lun`].
    pub(crate) fn for_lun(self, lun: &str) -> Self {
        Self { refusal: self.refusal.for_lun(lun), ..self }
    }

    pub(crate) fn body(&self) -> Body {
        let mut fields = self.refusal.remedies.iter().filter_map(|remedy| remedy.field.clone());
        Body {
            error: self.to_string(),
            reason: Some(self.refusal.clone().into()),
            overridden_by: fields.find(|field| OVERRIDES.contains(&field.as_str())),
            others: self.others.iter().cloned().map(Reason::from).collect(),
            outcome: self.outcome.as_deref().map(String::from),
        }
    }

    /// The error that a server has sent.
    pub(crate) fn of_response(status: StatusCode, body: Body) -> Self {
        Self {
            status,
            refusal: body.reason.map_or_else(|| Refusal::new(Code::Other, body.error), Refusal::from),
            others: body.others.into_iter().map(Refusal::from).collect(),
            outcome: body.outcome.map(String::into_boxed_str),
        }
    }

    /// One line for each refusal, without control characters. `ctl` begins the `ctl` commands.
    pub(crate) fn for_terminal(&self, ctl: &[&str]) -> String {
        let mut lines = Vec::new();
        for refusal in [&self.refusal].into_iter().chain(&self.others) {
            let text = refusal.for_terminal(ctl);
            // The error of a configuration file quotes it, in lines whose untrusted parts are escaped already.
            lines.push(if refusal.code == Code::InvalidFile { escape_lines(text) } else { escape(text) });
        }
        lines.extend(self.outcome.as_deref().map(escape));
        lines.join("\n")
    }
}

impl Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.others.is_empty() && self.outcome.is_none() {
            return self.refusal.fmt(f);
        }
        f.write_str(&self.for_terminal(&CTL))
    }
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        Self::new(StatusCode::CONFLICT, refusal)
    }
}

impl From<VolumeError> for ApiError {
    fn from(error: VolumeError) -> Self {
        Self::refused(error)
    }
}

impl From<ChangeError> for ApiError {
    fn from(error: ChangeError) -> Self {
        let refusal = error.explain();
        let status = match refusal.code {
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::Failed => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::CONFLICT,
        };
        Self::new(status, refusal)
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
        Self::refused(error)
    }
}

impl From<LunError> for ApiError {
    fn from(error: LunError) -> Self {
        Self::refused(error)
    }
}

impl From<StoreError> for ApiError {
    fn from(error: StoreError) -> Self {
        Self::from(Refusal::of(&error, Code::Storage)).after_start()
    }
}

impl From<TooManyPorts> for ApiError {
    fn from(error: TooManyPorts) -> Self {
        Self::conflict(Code::LimitReached, error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_reaches_the_client_as_data() {
        let first = ApiError::conflict(Code::OnlyCopy, "a --force\n").or(Remedy::force("go on"));
        let error = ApiError::refuse_all(vec![first, ApiError::absent("b --partial")]).unwrap_err();
        let body: Body = serde_json::from_value(serde_json::to_value(error.body()).unwrap()).unwrap();
        assert_eq!(body.overridden_by.as_deref(), Some("force"));
        let received = ApiError::of_response(error.status, body);
        assert_eq!((&received.refusal, &received.others), (&error.refusal, &error.others));
        assert_eq!(received.to_string(), "a --force\\n; go on with --force\nb --partial");
        assert_eq!(ApiError::absent("b --partial").body().overridden_by, None);
    }
}
