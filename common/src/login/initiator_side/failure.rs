//! Login errors on the initiator's side. After any of them, the initiator closes the connection.

use crate::limits::{KEY_VALUE_LEN_MAX, LOGIN_EXCHANGES_MAX};
use crate::login::chap::ChapError;
use crate::login::negotiation::NegotiationError;
use crate::name::Tsih;
use crate::pdu::login::{LoginStatus, Stage};
use crate::serial::StatSn;
use crate::text::address::AddressError;
use crate::text::pairs::TextError;

/// An invalid login configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InitiatorConfigError {
    /// Both CHAP directions use the same secret.
    #[error(transparent)]
    Chap(#[from] ChapError),
    /// No CHAP algorithm to offer.
    #[error("no CHAP algorithm is configured")]
    NoAlgorithm,
    /// A value contains a NUL or is too long.
    #[error("the {what} contains a NUL or is longer than {KEY_VALUE_LEN_MAX} bytes")]
    Text {
        /// The name of the setting.
        what: &'static str,
    },
}

/// Why a login failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InitiatorLoginError {
    /// The target refused the login.
    #[error("the target refused the login: {} ({:04x}h)", status_text(*status), *status as u16)]
    Refused {
        /// The status in the Login Response.
        status: LoginStatus,
    },
    /// The response's text is malformed.
    #[error("invalid login text from the target: {0}")]
    Text(#[from] TextError),
    /// Key negotiation failed.
    #[error("login negotiation: {0}")]
    Negotiation(#[from] NegotiationError),
    /// CHAP failed.
    #[error("authentication: {0}")]
    Chap(#[from] ChapError),
    /// The target chose an authentication method that we did not offer.
    #[error("the target answered AuthMethod={answered} to our AuthMethod={offered}")]
    Method {
        /// Our offer.
        offered: String,
        /// The method that the target chose.
        answered: String,
    },
    /// In mutual CHAP, the target gave the wrong name or response, or ended the stage without authenticating.
    #[error("the target failed mutual authentication")]
    TargetNotProved,
    /// The target chose a protocol version other than 0.
    #[error("the target chose version {active} of the protocol; only version 0 is offered")]
    Version {
        /// Version-active.
        active: u8,
    },
    /// A field differs from the request.
    #[error("the target's login response does not match the request's {field}")]
    Changed {
        /// The field.
        field: &'static str,
    },
    /// StatSN is not one more than in the previous response.
    #[error("the target's login response has {found}, expected {expected} (RFC 7143 11.13.4)")]
    StatSn {
        /// The expected StatSN.
        expected: StatSn,
        /// The received StatSN.
        found: StatSn,
    },
    /// CSG is not the stage of the request.
    #[error("the target's login response is in the {current}, which is not the stage of the request")]
    WrongStage {
        /// CSG.
        current: Stage,
    },
    /// The target made a stage transition that was not requested.
    #[error("the target made an unrequested transition from {current} to {next}")]
    BadTransit {
        /// CSG.
        current: Stage,
        /// NSG.
        next: Stage,
    },
    /// Both the T and C bits are set.
    #[error("the target's login response has both T and C (RFC 7143 11.13.2)")]
    TransitWithContinue,
    /// The target ended the login stage in a response that also offered keys, so we cannot reply to them.
    #[error("the target ended the login stage while key {key} still needed an answer")]
    KeysWithTransit {
        /// The key's name.
        key: String,
    },
    /// The target sent keys while we were still sending a request that spans several PDUs (C bit).
    #[error("the target answers before our text is complete (RFC 7143 6.2)")]
    TextInsteadOfContinuation,
    /// The final TSIH is zero, or differs from that of the session to join.
    #[error("the target's last login response has TSIH {}", tsih.0)]
    Tsih {
        /// The received TSIH.
        tsih: Tsih,
    },
    /// A redirection has no TargetAddress.
    #[error("the target redirected the login without a TargetAddress")]
    RedirectWithoutAddress,
    /// A redirection has a malformed TargetAddress.
    #[error("redirection: {0}")]
    RedirectAddress(AddressError),
    /// The login exceeded its limit of exchanges.
    #[error("the login did not complete after {LOGIN_EXCHANGES_MAX} responses")]
    TooManyResponses,
    /// A response arrived after the login ended.
    #[error("unexpected login response after the end of the login")]
    AfterTheEnd,
}

impl InitiatorLoginError {
    /// Whether the same login may succeed later without any change on our side (RFC 7143 §11.13.5, class 3).
    #[must_use]
    pub const fn is_temporary(&self) -> bool {
        matches!(
            self,
            Self::Refused { status: LoginStatus::ServiceUnavailable | LoginStatus::OutOfResources }
        )
    }
}

/// A human-readable description of a status.
#[must_use]
const fn status_text(status: LoginStatus) -> &'static str {
    match status {
        LoginStatus::Success => "success",
        LoginStatus::TargetMovedTemporarily => "the target moved temporarily",
        LoginStatus::TargetMovedPermanently => "the target moved permanently",
        LoginStatus::InitiatorError => "initiator error",
        LoginStatus::AuthenticationFailure => "wrong CHAP name or secret, or authentication is needed",
        LoginStatus::AuthorizationFailure => "this initiator is not authorized for the target",
        LoginStatus::NotFound => "there is no such target",
        LoginStatus::TargetRemoved => "the target was removed",
        LoginStatus::UnsupportedVersion => "unsupported protocol version",
        LoginStatus::TooManyConnections => "the session has too many connections",
        LoginStatus::MissingParameter => "a key is missing",
        LoginStatus::CantIncludeInSession => "the connection cannot be included in the session",
        LoginStatus::SessionTypeNotSupported => "unsupported session type",
        LoginStatus::SessionDoesNotExist => "there is no such session",
        LoginStatus::InvalidDuringLogin => "invalid request during login",
        LoginStatus::TargetError => "target error",
        LoginStatus::ServiceUnavailable => "the service is unavailable",
        LoginStatus::OutOfResources => "the target is out of resources",
    }
}
