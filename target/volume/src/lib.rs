//! From settings to open LUNs: images with their state, snapshots, backups, and Ceph gateways.
//!
//! This crate is internal to `lunkeep-target`, and any release may change it. Depend on that crate instead.

#![allow(missing_docs, reason = "the crate is internal")]
#![allow(rustdoc::private_intra_doc_links, reason = "most of the documentation is for maintainers")]
// Much of this crate serves only the program. The default build still runs these lints on all of it.
#![cfg_attr(not(feature = "cli"), allow(dead_code, unreachable_pub, unused_imports, unused_mut))]

#[cfg(feature = "cli")]
pub mod ceph;
/// Without `cli`, this module has only the plain data types that `settings` needs.
#[cfg(not(feature = "cli"))]
mod ceph {
    mod config;
    mod name;

    pub(crate) use config::ClientConfig;
    pub(crate) use name::ImageName;
}
#[cfg(feature = "cli")]
pub mod gateway;
pub mod limits;
pub mod settings;
pub mod volume;

use lunkeep_target_engine::{backend, iscsi, refusal, server, store, tasks, topology};
use lunkeep_target_image::image;
use lunkeep_target_protocol::device;
