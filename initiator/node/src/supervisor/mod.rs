//! The process supervisor of `claim`, `lock`, `attach` and the node daemon.
//!
//! ```text
//! owner ──(socket: protocol)──> supervisor process ──> program ──> its descendants
//! ```
//!
//! Each program gets a supervisor process as its parent. The supervisor is a subreaper (PR_SET_CHILD_SUBREAPER),
//! so a descendant stays below it whatever happens to its parent, process group, session or cgroup. When the
//! supervisor has no children, nothing is left of the program.
//!
//! | Event | Action on the whole tree |
//! |---|---|
//! | The [`Lease`] is not renewed | SIGSTOP, and SIGCONT at a later renewal |
//! | The owner requests it, or hangs for too long | SIGTERM unless suspended, and SIGKILL after the grace time |
//! | The program exits and leaves descendants | The same, unless they are to be kept; the owner is told which |
//! | The owner dies | SIGKILL |
//! | The supervisor dies | SIGKILL from the owner, which is a subreaper too ([`children`]) |
//!
//! Processes that this user may not signal, and processes blocked in the kernel, can only be waited for.

pub(crate) mod cgroup;
pub mod children;
pub mod command;
mod process;
mod protocol;
mod signals;
mod suspension;
pub(crate) mod tree;

pub use process::own_program;
pub(crate) use process::serve;
pub use protocol::{Lease, Request, Status, send};
pub(crate) use protocol::{Reply, Start, forward, standard_input};
pub use signals::{ignore_signals, passed_on};

pub use crate::cluster::membership::driver::now;
