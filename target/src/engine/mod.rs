//! The tokio adapter: listener, connections, media operations, files, timers.
//!
//! One task at a time serves each connection ([`Server`]); media operations run in place as long as they do not
//! stall (`in_place`), and otherwise on tokio's blocking pool. The state machines of
//! `session` and `device` are behind locks that are held for one step and never across an await or an operation on a medium.
//! Order of locks: a session's and a unit's lock are never held together.

mod buffers;
pub mod config;
mod connection;
mod copy;
pub mod counters;
mod directory;
pub mod environment;
mod erase;
pub mod events;
pub mod faults;
mod handle;
#[path = "handle/health.rs"]
#[allow(dead_code, reason = "the monitor that uses it follows")]
mod handle_health;
#[allow(dead_code, reason = "the monitor that uses it follows")]
pub(crate) mod health;
pub mod host_children;
pub mod host_file;
mod host_lock;
pub mod host_parents;
mod in_place;
mod lane;
mod latch;
mod lending;
mod listener;
mod lock_holder;
pub(crate) mod log_limit;
mod login;
pub(crate) mod logins;
mod lookout;
mod media;
pub mod medium;
pub mod new_file;
#[allow(dead_code, reason = "the monitor that uses it follows")]
mod open_parents;
mod operation;
mod page_map;
mod range_lock;
mod read_room;
mod reservations;
pub use handle::{
    ChangeError, FaultError, LoggedOut, LunStatus, Remaining, RemovedLun, RemovedTarget, ServerHandle,
    ServerTotals, SessionStatus, TargetSettings, TargetStatus, Which, shape_of,
};
mod server;
mod session_task;
mod sessions;
mod settle;
mod short_writes;
mod task_management;
mod threads;
mod topology;
pub mod trace;
mod transmit;
mod unit;
mod view;

pub use environment::HostEnvironment;
pub use host_file::{HostFile, HostFileError};
pub use host_parents::ParentFolders;
pub use medium::Medium;
pub use server::{Server, ShutdownReport, StartError};
