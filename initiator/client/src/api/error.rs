//! The error type of the high-level API at the crate root.

use std::sync::Arc;
use std::{fmt, io};

use lunkeep_common::scsi::Asc;

use super::Owner;
use super::login::{LoginError, STATE_VARIABLE};
use super::open_set::SetError;
use super::plain::PlainError;
use crate::block::multipath::MultipathError;
use crate::block::{Cause, IoError, OpenError, Outcome};
use crate::cluster::claim::Failure;
use crate::cluster::claim::driver::ClaimError;
use crate::iscsi::commands::CommandError;
use crate::iscsi::engine::Error as SessionError;
use crate::iscsi::engine::state::StateError;

type Inner = dyn std::error::Error + Send + Sync;

/// Why an operation on a [`Disk`](super::Disk) or a [`Claim`](super::Claim) failed.
#[derive(Clone)]
pub struct Error {
    kind: ErrorKind,
    inner: Arc<Inner>,
}

/// The category of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The URL or an option is invalid, or a request is out of range.
    InvalidInput,
    /// The state directory or another local resource cannot be used, or there is no tokio runtime.
    Local,
    /// The target cannot be reached, or temporarily refuses logins. A request that was already sent may still
    /// be executing.
    Unreachable,
    /// The target refused the login, or failed mutual CHAP. Trying again will not help.
    LoginRefused,
    /// Another node has reserved the LUN. See [`Error::owner`].
    Busy,
    /// This node has lost its claim on the LUN. Stop the service that uses the LUN.
    ClaimLost,
    /// The target may have lost unflushed writes. Repeat every write since the last successful flush, then
    /// flush.
    WritesLost,
    /// A compare-and-write found other data than expected.
    Miscompare,
    /// The request timed out and was aborted.
    TimedOut,
    /// The LUN is read-only or lacks a required feature.
    Unsupported,
    /// The disk was closed, or the claim was given up with `Claim::park` or `Claim::release`.
    Closed,
    /// Any other failure of the target or the LUN.
    Device,
    /// The storage behind a thin LUN is full. The request can be repeated once there is space.
    NoSpace,
    /// The target has no LUN with this number, or no longer has it.
    NotFound,
}

impl Error {
    pub(super) fn new(kind: ErrorKind, inner: impl Into<Box<Inner>>) -> Self {
        Self { kind, inner: inner.into().into() }
    }

    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::InvalidInput, message.into())
    }

    /// The category of the error.
    #[must_use]
    pub const fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// The LUN's owner, if a claim failed because the LUN is already reserved. It can be passed to
    /// [`Options::take_over`](super::Options::take_over).
    ///
    /// `None` for other errors, and if the LUN changed owner during the attempt and the new owner is unknown.
    #[must_use]
    pub fn owner(&self) -> Option<Owner> {
        match self.inner.downcast_ref()? {
            ClaimError::Failed(Failure::Busy { holder }) => Some(holder.map_or(Owner::ALL, Owner)),
            ClaimError::Failed(Failure::LostRace { now } | Failure::PassedOver { now }) => now.map(Owner),
            _ => None,
        }
    }

    /// Whether a failed request may have been executed, wholly or in part. Otherwise it changed nothing and
    /// never will.
    #[must_use]
    pub fn is_outcome_unknown(&self) -> bool {
        self.inner.downcast_ref::<IoError>().is_some_and(|error| error.outcome == Outcome::Unknown)
    }

    /// The underlying error, for downcasting. For a request it is an [`IoError`], which has the sense data.
    #[must_use]
    pub fn get_ref(&self) -> &(dyn std::error::Error + Send + Sync + 'static) {
        &*self.inner
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if matches!(self.inner.downcast_ref(), Some(ClaimError::Failed(_))) {
            f.write_str("cannot claim the LUN: ")?;
        }
        fmt::Display::fmt(&self.inner, f)?;
        if matches!(self.inner.downcast_ref(), Some(LoginError::State(StateError::Io { .. }))) {
            write!(f, "; choose a writable directory with `Options::state_dir` or {STATE_VARIABLE}")?;
        }
        Ok(())
    }
}

/// Formats the error for users, because `main` prints a returned error with `Debug`.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {self}", self.kind)
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.inner.source()
    }
}

/// `io::Error::downcast` returns the original error.
impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        let cause = error.inner.downcast_ref::<IoError>().map(|error| &error.cause);
        let kind = match error.kind {
            ErrorKind::InvalidInput => io::ErrorKind::InvalidInput,
            ErrorKind::Unreachable | ErrorKind::Closed => io::ErrorKind::NotConnected,
            ErrorKind::LoginRefused => io::ErrorKind::PermissionDenied,
            ErrorKind::Busy => io::ErrorKind::ResourceBusy,
            ErrorKind::ClaimLost => io::ErrorKind::StaleNetworkFileHandle,
            ErrorKind::Miscompare => io::ErrorKind::InvalidData,
            ErrorKind::TimedOut => io::ErrorKind::TimedOut,
            ErrorKind::Unsupported if matches!(cause, Some(Cause::ReadOnly)) => {
                io::ErrorKind::ReadOnlyFilesystem
            }
            ErrorKind::Unsupported => io::ErrorKind::Unsupported,
            ErrorKind::NoSpace => io::ErrorKind::StorageFull,
            ErrorKind::NotFound => io::ErrorKind::NotFound,
            ErrorKind::Local => match error.inner.downcast_ref() {
                Some(LoginError::State(StateError::Io { source, .. })) => source.kind(),
                _ => io::ErrorKind::Other,
            },
            // Files report these as EIO, for which there is no kind.
            ErrorKind::WritesLost | ErrorKind::Device => io::ErrorKind::Other,
        };
        Self::new(kind, error)
    }
}

impl From<SessionError> for Error {
    fn from(error: SessionError) -> Self {
        Self::new(session_kind(&error), error)
    }
}

impl From<SessionError> for io::Error {
    fn from(error: SessionError) -> Self {
        Error::from(error).into()
    }
}

/// Fails where tokio would panic at the first socket, timer or task.
pub(super) fn require_runtime() -> Result<(), Error> {
    Ok(crate::iscsi::engine::require_runtime()?)
}

impl From<IoError> for Error {
    fn from(error: IoError) -> Self {
        let kind = match &error.cause {
            Cause::Request(_) => ErrorKind::InvalidInput,
            Cause::ReadOnly | Cause::NotSupported => ErrorKind::Unsupported,
            Cause::Miscompare { .. } => ErrorKind::Miscompare,
            Cause::ReservationConflict => ErrorKind::Busy,
            Cause::CacheLost => ErrorKind::WritesLost,
            Cause::ClaimLost(_) => ErrorKind::ClaimLost,
            cause @ Cause::Device { .. } => device_kind(cause.asc()),
            Cause::Deadline => ErrorKind::TimedOut,
            // The target is reachable again, but no longer has the LUN.
            Cause::Lost(reason) if reason.downcast_ref().map(open_kind) == Some(ErrorKind::NotFound) => {
                ErrorKind::NotFound
            }
            Cause::Lost(_) | Cause::InDoubt => ErrorKind::Unreachable,
            Cause::Host(_) => ErrorKind::Local,
            Cause::Closed => ErrorKind::Closed,
        };
        Self::new(kind, error)
    }
}

impl From<OpenError> for Error {
    fn from(error: OpenError) -> Self {
        Self::new(open_kind(&error), error)
    }
}

impl From<MultipathError> for Error {
    fn from(error: MultipathError) -> Self {
        let kind = match &error {
            MultipathError::NoneOpen(last) => open_kind(last),
            MultipathError::Unnamed => ErrorKind::Unsupported,
            MultipathError::NoPath | MultipathError::SamePort { .. } | MultipathError::Identity(_) => {
                ErrorKind::InvalidInput
            }
        };
        Self::new(kind, error)
    }
}

impl From<ClaimError> for Error {
    fn from(error: ClaimError) -> Self {
        let kind = match &error {
            ClaimError::Open(error) => open_kind(error),
            ClaimError::Command(error) => session_kind(error),
            ClaimError::Failed(
                Failure::Busy { .. }
                | Failure::Namesake(_)
                | Failure::LostRace { .. }
                | Failure::NoOwner
                | Failure::PassedOver { .. }
                | Failure::OwnerSilent
                | Failure::ContentReplaced,
            ) => ErrorKind::Busy,
            ClaimError::Failed(Failure::Sessions { .. }) => ErrorKind::Unreachable,
            ClaimError::Failed(Failure::Unfit { .. }) | ClaimError::Layout(_) => ErrorKind::Unsupported,
            ClaimError::Failed(_) | ClaimError::NotParked(_) => ErrorKind::Device,
            ClaimError::Lost(_) => ErrorKind::ClaimLost,
            ClaimError::Phase(_) => ErrorKind::InvalidInput,
            ClaimError::Gone => ErrorKind::Closed,
        };
        Self::new(kind, error)
    }
}

impl From<SetError> for Error {
    fn from(error: SetError) -> Self {
        match error {
            SetError::Claim(error) => error.into(),
            SetError::SameDisk(_) => Self::new(ErrorKind::InvalidInput, error),
            SetError::Thread(_) => Self::new(ErrorKind::Local, error),
        }
    }
}

impl From<LoginError> for Error {
    fn from(error: LoginError) -> Self {
        let kind = match error {
            LoginError::State(StateError::BadSlot { .. }) => ErrorKind::InvalidInput,
            LoginError::State(_) | LoginError::NoStateDir => ErrorKind::Local,
            _ => ErrorKind::InvalidInput,
        };
        Self::new(kind, error)
    }
}

impl From<PlainError> for Error {
    fn from(error: PlainError) -> Self {
        match error {
            PlainError::Login(error) => error.into(),
            PlainError::Open(error) => error.into(),
            PlainError::Multipath(error) => error.into(),
        }
    }
}

fn device_kind(asc: Option<Asc>) -> ErrorKind {
    match asc {
        Some(Asc::SPACE_ALLOCATION_FAILED) => ErrorKind::NoSpace,
        Some(Asc::LOGICAL_UNIT_NOT_SUPPORTED) => ErrorKind::NotFound,
        _ => ErrorKind::Device,
    }
}

fn open_kind(error: &OpenError) -> ErrorKind {
    match error {
        OpenError::Engine(error) => session_kind(error),
        OpenError::Probe { error, .. } if error.is_absence() => ErrorKind::NotFound,
        OpenError::Probe { .. } | OpenError::Identity { .. } => ErrorKind::Device,
        OpenError::ThrownOut { .. } | OpenError::Short(_) => ErrorKind::Unreachable,
        OpenError::NoPortal(_)
        | OpenError::PortalGroup { .. }
        | OpenError::PortInUse { .. }
        | OpenError::LunInUse { .. }
        | OpenError::Alone { .. } => ErrorKind::InvalidInput,
    }
}

fn session_kind(error: &SessionError) -> ErrorKind {
    use SessionError as E;
    match error {
        E::Resolve { .. } | E::Connect { .. } | E::Slow { .. } | E::Lost { .. } | E::Listing { .. } => {
            ErrorKind::Unreachable
        }
        E::Login { .. } if error.is_transient() => ErrorKind::Unreachable,
        E::Login { .. } | E::Redirects { .. } => ErrorKind::LoginRefused,
        E::Command { error, .. } if error.is_conflict() => ErrorKind::Busy,
        E::Command { error, .. } if error.is_absence() => ErrorKind::NotFound,
        E::Command { error: CommandError::CdbLen { .. }, .. } => ErrorKind::InvalidInput,
        E::Command { error, .. } if error.is_not_supported() => ErrorKind::Unsupported,
        E::Command { .. } | E::Task { .. } | E::Text { .. } | E::Submit(_) => ErrorKind::Device,
        E::LoginConfig(_) => ErrorKind::InvalidInput,
        E::Random(_) | E::NoRuntime => ErrorKind::Local,
    }
}
