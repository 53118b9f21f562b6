//! Serves an RBD image from one or several gateways, with one of them active.
//!
//! The gateways of a LUN share one RADOS object ([`state`]), which they replace by compare-and-swap. Each
//! writes a heartbeat into an attribute of that object. Safety rests on four rules, and on no timing:
//!
//! 1. A member that leaves the state without draining is listed for blocklisting in the same update.
//! 2. An owner opens the image only after that list was blocklisted and it has the latest OSD map.
//! 3. A reservation change completes only after every member in the state has acknowledged it and that list
//!    was blocklisted.
//! 4. A result that librbd may have produced without an OSD is delivered only after a
//!    [`Probe`](crate::ceph::Probe) has passed, and an answer from the local reservation record only after
//!    the membership is confirmed.
//!
//! [`protocol`] makes the decisions, and [`driver`] connects it to Ceph and the logical unit.
//!
//! Each LUN has its own RADOS client, so a fence affects only that LUN. A blocklisted gateway rejoins with a
//! new client.

mod config;
mod driver;
mod error;
mod gate;
pub mod group;
pub mod history;
mod image;
mod join;
pub mod known;
mod link;
mod lun;
mod maintenance;
mod metadata;
mod numbers;
pub mod offline;
mod origin;
mod process;
mod protocol;
mod recovery;
mod reservations;
mod resets;
mod search;
mod shared;
mod state;
mod sync;
mod watchdog;

pub(crate) use config::{LunConfig, check_name, portal_group};
pub use error::{GatewayError, MaintenanceError};
pub use lun::{GatewayLun, LunStatus};
pub use maintenance::Placement;
pub use sync::bounded;
