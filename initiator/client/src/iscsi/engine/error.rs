//! Errors of connections, logins and commands.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::login::initiator_side::{InitiatorConfigError, InitiatorLoginError};
use lunkeep_common::name::IscsiName;
use lunkeep_common::pdu::EncodeError;
use lunkeep_common::pdu::login::LoginStatus;
use lunkeep_common::text::TargetAddress;
use lunkeep_common::text::address::ListingError;

use super::stall::Stall;
use crate::iscsi::commands::CommandError;
use crate::iscsi::session::{SessionError, SubmitError, TaskFailure, TextFailure};

/// Why an operation of the library failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The portal's host name could not be resolved.
    #[error("cannot resolve {portal}: {source}")]
    Resolve {
        /// The portal.
        portal: TargetAddress,
        /// The resolver's error.
        source: Arc<io::Error>,
    },
    /// The connection was refused or got no answer, or the host is unreachable.
    #[error("cannot connect to {portal}: {source}{}", connect_advice(portal, source))]
    Connect {
        /// The portal.
        portal: TargetAddress,
        /// The socket error.
        source: Arc<io::Error>,
    },
    /// Logging in or identifying a LUN timed out.
    #[error("{portal} did not {what} within {:.1} s", limit.as_secs_f64())]
    Slow {
        /// The portal.
        portal: TargetAddress,
        /// The step that timed out.
        what: &'static str,
        /// The timeout.
        limit: Duration,
    },
    /// The initiator's configuration is invalid for a login.
    #[error("cannot log in with this configuration: {0}")]
    LoginConfig(#[from] InitiatorConfigError),
    /// The operating system could not provide random bytes.
    #[error("cannot get random bytes: {0}")]
    Random(#[from] getrandom::Error),
    /// The login failed.
    #[error("login at {portal}: {error}{}", login_advice(initiator, error))]
    Login {
        /// The portal.
        portal: TargetAddress,
        /// The name under which this node tried to log in.
        initiator: IscsiName,
        /// Why it failed.
        error: InitiatorLoginError,
    },
    /// The target redirected too often.
    #[error("login at {portal}: redirected more than {limit} times; check the targets for a redirect loop")]
    Redirects {
        /// The last portal.
        portal: TargetAddress,
        /// The limit.
        limit: u32,
    },
    /// The connection was lost during or after the login. Outstanding commands may or may not have executed.
    #[error("{portal}: {cause}")]
    Lost {
        /// The portal.
        portal: TargetAddress,
        /// How it was lost.
        cause: LostCause,
    },
    /// The response to SendTargets is malformed.
    #[error("malformed SendTargets response from {portal}: {error}")]
    Listing {
        /// The portal.
        portal: TargetAddress,
        /// What is wrong.
        error: ListingError,
    },
    /// A text request failed.
    #[error("{portal}: {error}")]
    Text {
        /// The portal.
        portal: TargetAddress,
        /// Why it failed.
        error: TextFailure,
    },
    /// A command ended without a SCSI status.
    #[error("{portal}: {operation}: {failure}")]
    Task {
        /// The portal.
        portal: TargetAddress,
        /// The command.
        operation: &'static str,
        /// Why there is no status.
        failure: TaskFailure,
    },
    /// The device failed a command, or returned malformed data.
    #[error("LUN {lun} at {portal}: {error}")]
    Command {
        /// The portal.
        portal: TargetAddress,
        /// The logical unit.
        lun: lunkeep_common::scsi::Lun,
        /// The command's error.
        error: CommandError,
    },
    /// The session rejected the request.
    #[error(transparent)]
    Submit(#[from] SubmitError),
    /// The call was made outside a tokio runtime.
    #[error("this call needs a tokio runtime; run it on one, or use `lunkeep_initiator::blocking`")]
    NoRuntime,
}

pub(crate) fn require_runtime() -> Result<(), Error> {
    tokio::runtime::Handle::try_current().map(drop).map_err(|_| Error::NoRuntime)
}

impl Error {
    /// Why the command failed, if the device refused it or returned malformed data.
    #[must_use]
    pub const fn command(&self) -> Option<&CommandError> {
        match self {
            Self::Command { error, .. } => Some(error),
            _ => None,
        }
    }

    /// Whether the target is unavailable for now, so that the same login may succeed later.
    #[doc(hidden)]
    pub const fn is_transient(&self) -> bool {
        match self {
            Self::Resolve { .. } | Self::Connect { .. } | Self::Slow { .. } | Self::Lost { .. } => true,
            Self::Login { error, .. } => is_target_error(error),
            _ => false,
        }
    }
}

/// Status class 3: the initiator is not at fault, and may repeat its request (RFC 7143 §11.13.5).
const fn is_target_error(error: &InitiatorLoginError) -> bool {
    error.is_temporary() || matches!(error, InitiatorLoginError::Refused { status: LoginStatus::TargetError })
}

/// How a connection broke.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LostCause {
    /// The session ended at the iSCSI level.
    #[error(transparent)]
    Session(#[from] SessionError),
    /// The socket failed.
    #[error("the connection failed: {0}")]
    Io(Arc<io::Error>),
    /// The connection timed out during its first large transfer, which is how a wrong MTU shows.
    #[error("{timeout}; {stall}")]
    Stalled {
        /// What timed out.
        timeout: Arc<Self>,
        /// The transfer, and how to check the network.
        stall: Arc<Stall>,
    },
    /// An outgoing PDU could not be encoded, which is a bug in this library.
    #[error("cannot encode a PDU: {0}")]
    Encode(#[from] EncodeError),
    /// The session's last connection was lost, and could not be replaced.
    #[error("a connection was lost and could not be replaced: {0}")]
    Rejoin(Arc<Error>),
    /// The initiator dropped the session, so that a new login terminates its outstanding commands.
    #[error("the session was dropped to terminate its outstanding commands")]
    Renewed,
    /// The session's task has exited, because its runtime shut down.
    #[error("the session's task has exited")]
    Gone,
}

impl LostCause {
    /// Whether the target fell silent, as opposed to ending the connection or sending something wrong.
    pub(super) fn is_timeout(&self) -> bool {
        match self {
            Self::Session(error) => matches!(error, SessionError::Unanswered { .. }),
            Self::Io(error) => error.kind() == io::ErrorKind::TimedOut,
            _ => false,
        }
    }

    /// Whether the error affects only one connection, which a session may survive.
    pub(super) const fn affects_one_connection(&self) -> bool {
        matches!(self, Self::Io(_) | Self::Session(SessionError::Closed | SessionError::Frame(_)))
    }
}

impl From<io::Error> for LostCause {
    fn from(error: io::Error) -> Self {
        Self::Io(Arc::new(error))
    }
}

/// The likely cause of a failure to connect and the next step, to append to its message.
fn connect_advice(portal: &TargetAddress, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => {
            "; nothing listens there, or a firewall rejects the port. Start the target, or see with `ss -ltn` on \
             its host which address it listens on"
                .into()
        }
        io::ErrorKind::TimedOut | io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable => format!(
            "; the host is down, or a firewall or a missing route blocks TCP port {}. If `ping {}` gets answers, \
             open that port in the firewall",
            portal.port, portal.host
        ),
        _ => String::new(),
    }
}

/// The next step after a common login failure, to append to its message.
fn login_advice(initiator: &IscsiName, error: &InitiatorLoginError) -> String {
    // A target reveals little to a stranger, so only its operator can see the exact reason.
    const REASON: &str = "On a Lunkeep target, `lunkeep-target ctl status` shows the reason";
    match error {
        InitiatorLoginError::Refused { status: LoginStatus::AuthenticationFailure } => {
            format!("; give the CHAP user and the secret that the target has for {initiator}. {REASON}")
        }
        InitiatorLoginError::Refused { status: LoginStatus::AuthorizationFailure } => format!(
            "; its rules do not admit {initiator} from this address. Correct the initiator name, or allow it on \
             the target. {REASON}"
        ),
        InitiatorLoginError::Refused { status: LoginStatus::NotFound } => {
            "; a discovery at this portal lists the target names".into()
        }
        InitiatorLoginError::TargetNotProved => {
            "; check the target's CHAP user and secret; if they are correct, the target may be an impostor"
                .into()
        }
        error if is_target_error(error) => "; try again later".into(),
        _ => String::new(),
    }
}
