//! Login errors on the target's side, and their status codes.

use super::policy::LoginRefusal;
use super::reply::Header;
use crate::deviation::Note;
use crate::limits::LOGIN_EXCHANGES_MAX;
use crate::login::chap::ChapError;
use crate::login::negotiation::NegotiationError;
use crate::name::{IscsiName, NameError};
use crate::pdu::login::{LoginRequest, LoginResponse, LoginStatus, Stage};
use crate::pdu::{Pdu, PduError};
use crate::serial::StatSn;
use crate::text::keys::Key;
use crate::text::pairs::{Pairs, TextError};

/// Why a login failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TargetLoginError {
    /// The request's header is malformed.
    #[error("login request: {0}")]
    Pdu(#[from] PduError),
    /// The request's text is malformed.
    #[error("login text: {0}")]
    Text(#[from] TextError),
    /// Key negotiation failed.
    #[error("login negotiation: {0}")]
    Negotiation(#[from] NegotiationError),
    /// CHAP failed.
    #[error("authentication: {0}")]
    Chap(#[from] ChapError),
    /// The request has a deviation, and the target is strict.
    #[error("strict=true refuses {0}")]
    Strict(Note),
    /// The policy refused the login.
    #[error("login to {} refused: {refusal}", target.as_ref().map_or("a discovery session", IscsiName::as_str))]
    Refused {
        /// The reason.
        refusal: LoginRefusal,
        /// The requested target, or `None` in a discovery session.
        target: Option<IscsiName>,
    },
    /// The initiator does not support protocol version 0.
    #[error("the initiator supports protocol versions {min} to {max}; this target supports version 0")]
    Version {
        /// Version-min.
        min: u8,
        /// Version-max.
        max: u8,
    },
    /// The first request lacks a required key.
    #[error("the first login request has no {key} (RFC 7143 6.3)")]
    Missing {
        /// The key.
        key: Key,
    },
    /// InitiatorName is invalid.
    #[error("InitiatorName: {0}")]
    InitiatorName(NameError),
    /// TargetName is invalid, so there is no such target.
    #[error("TargetName: {0}")]
    TargetName(NameError),
    /// SessionType is neither Normal nor Discovery.
    #[error("SessionType={value:?} is neither Normal nor Discovery")]
    SessionType {
        /// The value.
        value: String,
    },
    /// An identity key changed after the first request.
    #[error("{key} changed after the first login request")]
    LateIdentity {
        /// The key.
        key: Key,
    },
    /// A header field changed during the login.
    #[error("{field} changed during the login (RFC 7143 6.3)")]
    Changed {
        /// The field.
        field: &'static str,
    },
    /// CSG is not the stage of the connection.
    #[error("a login request is in the {current}, which is not the stage of the connection")]
    WrongStage {
        /// CSG.
        current: Stage,
    },
    /// NSG is not after CSG.
    #[error("a login request asks to go from {current} to {next} (RFC 7143 11.12.3)")]
    BadTransit {
        /// CSG.
        current: Stage,
        /// NSG.
        next: Stage,
    },
    /// Both the T and C bits are set.
    #[error("a login request has both T and C (RFC 7143 11.12.2)")]
    TransitWithContinue,
    /// The initiator sent keys while we were still sending a response that spans several PDUs (C bit).
    #[error("a login request carries text before our text is complete (RFC 7143 6.2)")]
    TextInsteadOfContinuation,
    /// The initiator does not offer the required authentication method.
    #[error("AuthMethod={offered} lacks {needed}, which this target requires")]
    NoCommonMethod {
        /// The initiator's list.
        offered: String,
        /// The required method.
        needed: &'static str,
    },
    /// The initiator tried to skip a required authentication.
    #[error("the initiator skipped the authentication that this target requires")]
    AuthenticationSkipped,
    /// The login exceeded its limit of exchanges.
    #[error("the login did not complete after {LOGIN_EXCHANGES_MAX} requests")]
    TooManyRequests,
    /// A PDU other than a Login Request arrived.
    #[error("expected a login request, received another PDU (RFC 7143 6.3)")]
    NotALoginRequest,
    /// A request arrived after the login ended.
    #[error("unexpected login request after the end of the login")]
    AfterTheEnd,
}

impl TargetLoginError {
    /// The status on the wire (RFC 7143 §11.13.5).
    #[must_use]
    pub const fn status(&self) -> LoginStatus {
        match self {
            Self::Chap(error) => error.status(),
            Self::Refused { refusal, .. } => refusal.status(),
            Self::Version { .. } => LoginStatus::UnsupportedVersion,
            Self::Missing { .. } => LoginStatus::MissingParameter,
            Self::TargetName(_) => LoginStatus::NotFound,
            Self::SessionType { .. } => LoginStatus::SessionTypeNotSupported,
            Self::NoCommonMethod { .. } | Self::AuthenticationSkipped => LoginStatus::AuthenticationFailure,
            Self::NotALoginRequest | Self::AfterTheEnd => LoginStatus::InvalidDuringLogin,
            _ => LoginStatus::InitiatorError,
        }
    }
}

/// A failed login.
#[derive(Clone, Debug)]
pub struct LoginFailure {
    /// The cause, for the log.
    pub error: TargetLoginError,
    /// The response to send before closing. `None` if the connection is to be closed silently (RFC 7143
    /// §6.3).
    pub response: Option<Pdu<LoginResponse>>,
}

impl LoginFailure {
    pub(super) fn new(error: TargetLoginError, request: &LoginRequest) -> Self {
        let address = match &error {
            TargetLoginError::Refused { refusal, .. } => refusal.address().cloned(),
            _ => None,
        };
        let mut text = Pairs::new();
        if let Some(address) = address {
            text.push(Key::TargetAddress, address.to_string());
        }
        // StatSN is valid with status class 0 only (RFC 7143 §11.13.4).
        let header = Header { request: request.clone(), stat_sn: StatSn(0) }.response(error.status());
        Self { error, response: Some(Pdu::with_data(header, text.encode())) }
    }

    pub(super) const fn silent(error: TargetLoginError) -> Self {
        Self { error, response: None }
    }
}
