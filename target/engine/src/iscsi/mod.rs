//! The iSCSI transport: sockets, logins and sessions. It drives the protocol state machine (`session`) and
//! passes SCSI commands to `lun`.
//!
//! One task serves each `connection` and feeds PDUs to its `session`. `dispatch` routes the resulting events
//! to `commands`, `task_management` and `lifecycle` (logout and connection loss). `topology` holds the
//! targets and LUNs, and `shared` the state common to all connections.

pub mod access;
mod advice;
mod batch;
mod busy_poll;
mod commands;
pub mod config;
pub(crate) mod connection;
mod directory;
mod dispatch;
mod duplicates;
pub(crate) mod error;
pub mod faults;
pub mod known_disks;
mod lifecycle;
mod login;
pub mod logins;
mod moves;
pub(crate) mod session;
pub(crate) mod sessions;
pub(crate) mod shared;
pub mod single_path;
pub mod sources;
pub(crate) mod stored;
pub mod target;
mod task_management;
pub(crate) mod topology;
pub mod trace;
mod transmit;
mod view;
mod wire;
