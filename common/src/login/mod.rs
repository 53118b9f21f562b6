//! The login phase for both sides: stages, negotiation and authentication (RFC 7143 §6, §9.2, §11.12,
//! §11.13).
//!
//! | Module | Contents |
//! |---|---|
//! | [`offer`] | The parameters that one side offers and accepts |
//! | [`parameters`] | The negotiated parameters |
//! | [`rules`] | The result function of one key, as originator and as responder |
//! | [`negotiation`] | The state of all keys in one login or text exchange |
//! | [`chap`] | CHAP, one-way and mutual |
//! | [`target_side`] | The target's state machine |
//! | [`initiator_side`] | The initiator's state machine |
//! | [`states`] | The connection and session states of RFC 7143 |
//!
//! The state machines do no I/O, and take random bytes as arguments. They have no timers: the caller closes
//! the connection if a login takes too long.

pub mod chap;
pub mod initiator_side;
pub mod negotiation;
pub mod offer;
pub mod parameters;
pub mod rules;
pub mod states;
pub mod target_side;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

pub use chap::{ChapAlgorithm, ChapCredentials, ChapRandom, ChapSecret};
pub use initiator_side::{InitiatorLogin, InitiatorLoginConfig, InitiatorStep};
pub use negotiation::Negotiation;
pub use offer::{DigestPolicy, Offer, OfferError, ValidOffer};
pub use parameters::{ConnectionParameters, SessionParameters, TaskReporting};
pub use states::{ConnectionState, SessionState};
pub use target_side::{
    Admission, CompletedLogin, LoginIdentity, LoginRefusal, RequestedSession, TargetLogin, TargetPolicy,
    TargetStep,
};

/// The category of a login failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Fault {
    /// The peer sent malformed data.
    PeerNonsense,
    /// The peer sent well-formed data that violates the protocol.
    PeerBrokeRules,
    /// The two sides have no option in common.
    NoCommonOption,
    /// The peer failed authentication or is not authorized.
    NotAllowed,
    /// The cause is on this side.
    Local,
}
