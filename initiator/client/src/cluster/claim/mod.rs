//! Ownership of a LUN through persistent reservations.
//!
//! [`Machine`] is the state machine, which does no I/O. [`Claimed`] runs it on a LUN.

#[doc(hidden)]
pub mod driver;
#[doc(hidden)]
pub mod machine;

#[doc(inline)]
pub use driver::{
    ClaimError, ClaimOptions, Claimed, ClaimedConfig, Lease, LockArea, StandbyEvent, Status, Step,
};
#[doc(inline)]
pub use machine::{
    Answer, Basis, ClaimKey, ClaimRecord, Command, CommandId, Config, DiskLayout, Event, EvictionProof,
    Evidence, Failure, Holder, KeyFlags, KeyKind, LastMib, Layout, LayoutError, Loss, Machine, Membership,
    Mode, NodeId, Origin, Peers, Permit, PermitGate, Phase, RecordError, RecordSite, Registrations,
    TagCollision, Trigger, View, named, who,
};

pub(crate) use machine::DEFAULT_CLUSTER;
