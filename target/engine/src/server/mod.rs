//! The server: start it with [`Server::start`], inspect and change it through its [`ServerHandle`].

pub mod config;
mod handle;
mod listener;
pub mod names;
mod run;

#[doc(hidden)]
pub use handle::{AccessForecast, Excluded, HoldError, LunToCapture, SessionPolicy};
pub use handle::{
    ChangeError, FaultError, IoStatus, LoggedOut, LunStatus, MemoryStatus, PowerCut, Remaining, RemovedLun,
    RemovedTarget, ServerHandle, ServerTotals, SessionSelector, SessionStatus, TargetSettings, TargetStatus,
    shape_of,
};
#[doc(hidden)]
pub use listener::{check_address, is_address_missing};
pub use run::{Server, ShutdownReport};

#[doc(inline)]
pub use crate::device::{ChangeRefusal, InvalidShape, MediumChange};
#[doc(inline)]
pub use crate::faults;
pub use crate::iscsi::trace;
pub use crate::telemetry::{counters, events};
pub use crate::topology::error::StartError;
