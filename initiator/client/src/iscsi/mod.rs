//! The iSCSI protocol: discovery, sessions and SCSI commands, for tools that test or inspect a target.
//!
//! `Options::discover` and `Options::session` are the short way in. They return a list of [`DiscoveredTarget`]s,
//! and a [`LunHandle`](engine::LunHandle) that sends the [`commands`] or any CDB. To choose the ISID as well, give
//! a [`Config`](engine::Config) to an [`Initiator`](engine::Initiator).

pub mod commands;
pub mod engine;
#[doc(hidden)]
pub mod session;

#[doc(inline)]
pub use engine::state::{Slot, StateError, StateFolder};
#[doc(inline)]
pub use lunkeep_common::{
    login::{
        ChapAlgorithm, ChapCredentials, ChapSecret, ConnectionParameters, DigestPolicy,
        InitiatorAuthentication, InitiatorLoginError, Offer, OfferError, SessionParameters, TaskReporting,
        ValidOffer,
    },
    name::{InitiatorPort, IscsiName, Isid, PortalGroupTag, Tsih},
    pdu::LoginStatus,
    scsi::Lun,
    text::{DiscoveredTarget, Key as TextKey, Pairs, TargetAddress},
};
#[doc(inline)]
pub use session::{SessionError, SubmitError, TaskFailure, TextFailure, Timing};
