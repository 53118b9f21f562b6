//! The node daemon, and the supervisor of its resources and of commands.
//!
//! This crate is internal to `lunkeep-initiator`, and any release may change it. Depend on that crate instead.

#![allow(rustdoc::private_intra_doc_links, reason = "most of the documentation is for maintainers")]
#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod compat;
#[doc(hidden)]
pub mod node_daemon;
#[doc(hidden)]
pub mod supervisor;

use lunkeep_initiator_client::{block, cluster, iscsi, limits, nbd, tasks};
