//! CHAP errors.

use super::ChapAlgorithm;
use crate::pdu::login::LoginStatus;
use crate::text::grammar::ValueError;
use crate::text::keys::Key;

/// A CHAP error. Every variant ends the login.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChapError {
    /// A required key is missing.
    #[error("{key} is missing")]
    Missing {
        /// The key.
        key: Key,
    },
    /// A key does not belong in this step.
    #[error("{key} is not expected in this step of the authentication")]
    Unexpected {
        /// The key.
        key: Key,
    },
    /// A value is malformed.
    #[error("invalid {key}: {error}")]
    Value {
        /// The key.
        key: Key,
        /// The cause.
        error: ValueError,
    },
    /// The two sides have no algorithm in common.
    #[error("no common CHAP algorithm: CHAP_A={offered} is offered, {allowed} is allowed here")]
    NoAlgorithm {
        /// The algorithms that the peer sent in CHAP_A.
        offered: String,
        /// The algorithms that this side allows.
        allowed: String,
    },
    /// The response's length does not match the algorithm.
    #[error("CHAP_R is {len} bytes long, {algorithm} requires {expected}")]
    ResponseLength {
        /// The received length.
        len: usize,
        /// The negotiated algorithm.
        algorithm: ChapAlgorithm,
        /// The algorithm's response length.
        expected: usize,
    },
    /// The name is unknown or the secret is wrong. Both cases look the same to the peer.
    #[error("{}", denial(name.as_deref()))]
    Denied {
        /// The name that was given, if it is a known one. Another may be a secret in the wrong field.
        name: Option<String>,
    },
    /// The peer sent our own challenge back.
    #[error("the peer reflected our CHAP challenge (RFC 7143 9.2.1)")]
    Reflected,
    /// Both directions use the same secret.
    #[error("the same CHAP secret is used in both directions (RFC 7143 9.2.1)")]
    SameSecret,
    /// The initiator requested mutual CHAP, but the target has no credentials for it.
    #[error("the initiator requests mutual CHAP, but this target has no mutual secret")]
    NoMutual,
}

impl ChapError {
    /// The status with which a target ends the login.
    #[must_use]
    pub const fn status(&self) -> LoginStatus {
        match self {
            Self::Missing { .. } => LoginStatus::MissingParameter,
            Self::Unexpected { .. } => LoginStatus::InitiatorError,
            _ => LoginStatus::AuthenticationFailure,
        }
    }
}

fn denial(name: Option<&str>) -> String {
    match name {
        Some(name) => format!("wrong CHAP secret for user {name:?}"),
        None => "unknown CHAP user".into(),
    }
}
