//! The running target: connections, logical units, storage I/O and durable state.
//!
//! This crate is internal to `lunkeep-target`, and any release may change it. Depend on that crate instead.

#![allow(rustdoc::private_intra_doc_links, reason = "most of the documentation is for maintainers")]

pub mod backend;
pub mod faults;
#[doc(hidden)]
pub mod iscsi;
#[doc(hidden)]
pub mod limits;
#[doc(hidden)]
pub mod lun;
mod reactor;
#[doc(hidden)]
pub mod refusal;
pub mod server;
pub mod store;
#[doc(hidden)]
pub mod tasks;
#[doc(hidden)]
pub mod telemetry;
#[doc(hidden)]
pub mod topology;

use lunkeep_target_image::image;
use lunkeep_target_protocol::{budget, device, session};
