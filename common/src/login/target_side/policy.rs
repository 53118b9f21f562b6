//! The interface through which the login state machine asks the server whether to admit a login.

use crate::login::chap::{ChapCredentials, ChapPolicy};
use crate::login::offer::ValidOffer;
use crate::name::{Cid, IscsiName, Isid, PortalGroupTag, Tsih};
use crate::pdu::login::LoginStatus;
use crate::serial::CmdSn;
use crate::text::address::TargetAddress;

/// The identity of an initiator that is logging in, and the session that it requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoginIdentity<'a> {
    /// The initiator's name, not yet authenticated.
    pub initiator: &'a IscsiName,
    /// The initiator port's ISID.
    pub isid: Isid,
    /// The requested session.
    pub session: RequestedSession<'a>,
    /// 0 for a new session; otherwise the session to join, which the policy must check.
    pub tsih: Tsih,
    /// The connection's ID.
    pub cid: Cid,
}

/// The type of session that an initiator requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestedSession<'a> {
    /// A normal session.
    Normal {
        /// TargetName. It is well-formed, but the target may not exist.
        target: &'a IscsiName,
    },
    /// A discovery session, for SendTargets only.
    Discovery,
}

/// Decides who may log in.
pub trait TargetPolicy {
    /// Decides whether a login may proceed. Called once per login, before authentication, as soon as the
    /// initiator and target names are known.
    ///
    /// A non-zero TSIH must name a session of this initiator port and target that can take another
    /// connection. Otherwise return [`LoginRefusal::SessionDoesNotExist`] or
    /// [`LoginRefusal::TooManyConnections`].
    ///
    /// # Errors
    /// Returns the reason for refusing the login, which determines its status code.
    fn admit(&self, identity: &LoginIdentity<'_>) -> Result<Admission, LoginRefusal>;

    /// Returns the operational parameters to offer to an initiator that `admit` accepted, or `None` to use
    /// the parameters that were passed to `TargetLogin::new`.
    fn offer(&self, _identity: &LoginIdentity<'_>) -> Option<ValidOffer> {
        None
    }
}

/// The settings for a login that the policy has admitted.
#[derive(Clone, Debug)]
pub struct Admission {
    /// The required authentication.
    pub authentication: Authentication,
    /// The portal group of the receiving portal. Required for normal sessions (RFC 7143 §13.9).
    pub portal_group: Option<PortalGroupTag>,
    /// TargetAlias.
    pub target_alias: Option<String>,
    /// ExpCmdSN and MaxCmdSN of the session that the connection joins. `None` for a new session.
    pub numbers: Option<SessionNumbers>,
}

impl Admission {
    /// Admits a new session without authentication.
    #[must_use]
    pub const fn open(portal_group: PortalGroupTag) -> Self {
        Self {
            authentication: Authentication::NotRequired,
            portal_group: Some(portal_group),
            target_alias: None,
            numbers: None,
        }
    }

    /// Admits a new session, provided that the initiator passes CHAP authentication.
    #[must_use]
    pub fn chap(portal_group: PortalGroupTag, chap: ChapPolicy) -> Self {
        Self { authentication: Authentication::Chap(chap), ..Self::open(portal_group) }
    }
}

/// The authentication that a target requires.
#[derive(Clone, Debug)]
pub enum Authentication {
    /// No authentication (AuthMethod=None).
    NotRequired,
    /// CHAP, with one of these accounts.
    Chap(ChapPolicy),
}

impl Authentication {
    /// Whether a session satisfies this authentication requirement. `proved` is the CHAP account that the
    /// session logged in with, or `None` if it did not authenticate.
    #[must_use]
    pub fn accepts(&self, proved: Option<&ChapCredentials>) -> bool {
        match self {
            Self::NotRequired => true,
            Self::Chap(policy) => proved.is_some_and(|account| policy.accounts.contains(account)),
        }
    }
}

/// ExpCmdSN and MaxCmdSN of an existing session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionNumbers {
    /// ExpCmdSN.
    pub exp_cmd_sn: CmdSn,
    /// MaxCmdSN.
    pub max_cmd_sn: CmdSn,
}

/// Why a valid login is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoginRefusal {
    /// 0101: temporary redirection to this address.
    #[error("the target moved temporarily to {0}")]
    MovedTemporarily(TargetAddress),
    /// 0102: permanent redirection to this address.
    #[error("the target moved permanently to {0}")]
    MovedPermanently(TargetAddress),
    /// 0202: this initiator may not use this target.
    #[error("the initiator is not authorized for this target")]
    AuthorizationFailure,
    /// 0203: there is no such target.
    #[error("there is no such target")]
    NotFound,
    /// 0204: the target was permanently removed.
    #[error("the target was removed")]
    TargetRemoved,
    /// 0206: no more connections in this session.
    #[error("the session has reached its connection limit")]
    TooManyConnections,
    /// 0208: a connection through this portal cannot join the requested session.
    #[error("the connection cannot be included in the session")]
    CantIncludeInSession,
    /// 0209: the session type is not supported.
    #[error("unsupported session type")]
    SessionTypeNotSupported,
    /// 020a: the TSIH names no session of this initiator port.
    #[error("there is no such session")]
    SessionDoesNotExist,
    /// 0300: an error on our side.
    #[error("internal target error")]
    TargetError,
    /// 0301: temporarily unavailable; the initiator may retry.
    #[error("the service is unavailable")]
    ServiceUnavailable,
    /// 0302: out of memory, sessions or other resources; the initiator may retry.
    #[error("the target is out of resources")]
    OutOfResources,
    /// 0302: this initiator already uses half or more of the session limit, and the remaining sessions are
    /// reserved for other initiators.
    #[error(
        "the initiator already uses half or more of the session limit; the remaining sessions are reserved for other initiators"
    )]
    TooManySessions,
}

impl LoginRefusal {
    /// The status on the wire.
    #[must_use]
    pub const fn status(&self) -> LoginStatus {
        match self {
            Self::MovedTemporarily(_) => LoginStatus::TargetMovedTemporarily,
            Self::MovedPermanently(_) => LoginStatus::TargetMovedPermanently,
            Self::AuthorizationFailure => LoginStatus::AuthorizationFailure,
            Self::NotFound => LoginStatus::NotFound,
            Self::TargetRemoved => LoginStatus::TargetRemoved,
            Self::TooManyConnections => LoginStatus::TooManyConnections,
            Self::CantIncludeInSession => LoginStatus::CantIncludeInSession,
            Self::SessionTypeNotSupported => LoginStatus::SessionTypeNotSupported,
            Self::SessionDoesNotExist => LoginStatus::SessionDoesNotExist,
            Self::TargetError => LoginStatus::TargetError,
            Self::ServiceUnavailable => LoginStatus::ServiceUnavailable,
            Self::OutOfResources | Self::TooManySessions => LoginStatus::OutOfResources,
        }
    }

    /// The address of a redirection.
    #[must_use]
    pub const fn address(&self) -> Option<&TargetAddress> {
        match self {
            Self::MovedTemporarily(address) | Self::MovedPermanently(address) => Some(address),
            _ => None,
        }
    }
}
