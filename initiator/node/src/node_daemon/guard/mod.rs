//! The guard: a watchdog process that starts the resources of one group. When the daemon no longer renews its
//! lease, the supervisors suspend the resources, and later the guard kills and stops them.
//!
//! ```text
//! daemon ──Guard──(socket: protocol)──> guard process ──> a supervisor (warden) for each program ──> the program
//!            lease until T                 after T, or when the socket ends: SIGKILL to all, then `stop` (`cleanup`)
//! ```
//!
//! The guard is a subreaper, so it also inherits the daemons that `start` commands leave behind, and the tree of a
//! supervisor that is killed. Where possible it runs in a cgroup of its own.
//!
//! A lease is a deadline on a clock that keeps running while the machine is suspended. A stopped, dead or
//! hung daemon cannot renew the lease, and a daemon that has lost its claim must not renew it.
//!
//! The order of resources is decided in `policy`. Processes that this user may not signal cannot be killed.

mod cleanup;
mod farewell;
mod handle;
mod inside;
mod launch;
mod protocol;
mod record;
mod runs;
mod subreaper;

pub(crate) use farewell::Farewell;
pub(crate) use handle::{Guard, Guards, Listener, Run, Stops};
pub use inside::main;
pub(crate) use launch::Launch;
pub(crate) use record::{Record, Step};
pub use subreaper::main as run_subreaper;
