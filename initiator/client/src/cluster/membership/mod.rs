//! Cluster membership and quorum.
//!
//! [`Machine`] is the state machine, which does no I/O. [`Member`] runs it over UDP.

#[doc(hidden)]
pub mod driver;
#[doc(hidden)]
pub mod machine;

#[doc(inline)]
pub use driver::{
    CoordinatorUnit, Member, MemberConfig, MemberError, Snapshot, StateFile, StateFileError, StateTooLong,
};
#[doc(inline)]
pub use machine::{
    Config, ConfigError, CoordinatorRequest, Durable, Event, ForeignBlock, Incarnation, Machine,
    NoViewReason, PeerState, PeerStatus, Proposal, QuorumBasis, Race, Record, Reply, SEAL_LEN, Secret,
    Timing, Transmit, Verdict, View, round,
};
