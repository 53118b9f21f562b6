//! The login phase for both sides: stages, negotiation and authentication (RFC 7143 §6, §9.2, §11.12,
//! §11.13).
//!
//! | Type | Contents |
//! |---|---|
//! | [`Offer`] | The parameters that one side offers and accepts |
//! | [`SessionParameters`], [`ConnectionParameters`] | The negotiated parameters |
//! | [`Rule`] | The result function of one key, as originator and as responder |
//! | [`Negotiation`] | The state of all keys in one login or text exchange |
//! | [`ChapInitiator`], [`ChapTarget`] | CHAP, one-way and mutual |
//! | [`TargetLogin`] | The target's state machine |
//! | [`InitiatorLogin`] | The initiator's state machine |
//! | [`ConnectionState`], [`SessionState`] | The connection and session states of RFC 7143 |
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

pub use chap::{
    ChapAlgorithm, ChapCredentials, ChapError, ChapIdentity, ChapInitiator, ChapPolicy, ChapRandom,
    ChapSecret, ChapTarget,
};
pub use initiator_side::{
    EstablishedLogin, InitiatorAuthentication, InitiatorConfigError, InitiatorLogin, InitiatorLoginConfig,
    InitiatorLoginError, InitiatorSession, InitiatorStep,
};
pub use negotiation::{Negotiation, NegotiationError, Received};
pub use offer::{DigestPolicy, Offer, OfferError, ValidOffer};
pub use parameters::{ConnectionParameters, SessionParameters, TaskReporting};
pub use rules::{Outcome, Reply, Rule};
pub use states::{ConnectionState, SessionState};
pub use target_side::{
    Admission, Authentication, CompletedLogin, FinalReply, LoginFailure, LoginIdentity, LoginOutcome,
    LoginRefusal, LoginSession, RequestedSession, SessionLogin, SessionNumbers, TargetLogin,
    TargetLoginError, TargetPolicy, TargetStep,
};
