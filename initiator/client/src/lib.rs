//! The initiator library: sessions, block devices, claims, locks, membership and NBD.
//!
//! This crate is internal to `lunkeep-initiator`, and any release may change it. Depend on that crate instead.

#![allow(rustdoc::private_intra_doc_links, reason = "most of the documentation is for maintainers")]
#![forbid(unsafe_code)]

pub mod api;
pub mod block;
pub mod cluster;
pub mod iscsi;
#[doc(hidden)]
pub mod limits;
#[cfg(feature = "nbd")]
pub mod nbd;
#[doc(hidden)]
pub mod random;
#[doc(hidden)]
pub mod tasks;
