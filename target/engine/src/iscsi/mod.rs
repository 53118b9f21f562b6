//! The iSCSI transport: sockets, logins and sessions. It drives the protocol state machine (`session`) and
//! passes SCSI commands to `lun`.
//!
//! One task serves each `connection` and feeds PDUs to its `session`. `dispatch` routes the resulting events
//! to `commands`, `task_management` and `lifecycle` (logout and connection loss). `shared` holds the
//! state common to all connections.

mod advice;
mod batch;
mod busy_poll;
mod commands;
pub(crate) mod connection;
mod directory;
mod dispatch;
mod duplicates;
mod lifecycle;
mod local_user;
mod login;
pub mod logins;
mod moves;
mod refused_logins;
pub(crate) mod session;
pub(crate) mod sessions;
pub(crate) mod shared;
pub mod single_path;
mod task_management;
pub mod trace;
mod transmit;
mod wire;
