//! Re-exports that preserve the module paths of release 0.1.0. New code uses [`server`](crate::server) and
//! [`backend`](crate::backend).

pub use crate::backend::file::{
    HostEnvironment, HostFile, HostFileError, ParentFolders, environment, host_children, host_file,
    host_parents, new_file,
};
pub use medium::Medium;

pub use crate::server::{
    ChangeError, FaultError, LoggedOut, LunStatus, Remaining, RemovedLun, RemovedTarget, Server,
    ServerHandle, ServerTotals, SessionSelector, SessionStatus, ShutdownReport, StartError, TargetSettings,
    TargetStatus, config, counters, events, faults, shape_of, trace,
};

// Aliases for the names in earlier releases.
#[doc(hidden)]
pub use self::SessionSelector as Which;

/// Now in [`backend`](crate::backend).
pub mod medium {
    pub use crate::backend::{ExchangeError, Exchanged, SwappableDisk as Medium};
}
