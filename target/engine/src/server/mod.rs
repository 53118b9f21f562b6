//! The server: start it with [`Server::start`], inspect and change it through its [`ServerHandle`].

pub mod config;
mod handle;
mod listener;
mod run;

pub use handle::{
    ChangeError, FaultError, IoStatus, LoggedOut, LunStatus, MemoryStatus, Remaining, RemovedLun,
    RemovedTarget, ServerHandle, ServerTotals, SessionSelector, SessionStatus, TargetSettings, TargetStatus,
    shape_of,
};
#[doc(hidden)]
pub use handle::{Excluded, PowerCut, SessionPolicy};
pub use run::{Server, ShutdownReport};

pub use crate::iscsi::error::StartError;
pub use crate::iscsi::{faults, trace};
pub use crate::telemetry::{counters, events};

// Aliases for the names in earlier releases.
#[doc(hidden)]
pub use self::SessionSelector as Which;
