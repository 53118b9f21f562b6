//! The node daemon, and the supervisor of its resources and of commands.
//!
//! This crate is internal to `lunkeep-initiator`, and any release may change it. Depend on that crate instead.

#![allow(missing_docs, rustdoc::private_intra_doc_links, reason = "the documentation is for maintainers")]
#![forbid(unsafe_code)]

pub mod node_daemon;
pub mod supervisor;

use lunkeep_initiator_client::{block, cluster, iscsi, limits, nbd, tasks};
