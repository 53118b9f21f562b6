//! The SCSI device server and the iSCSI session, as state machines without I/O.
//!
//! This crate is internal to `lunkeep-target`, and any release may change it. Depend on that crate instead.

#![allow(rustdoc::private_intra_doc_links, reason = "most of the documentation is for maintainers")]

#[doc(hidden)]
pub mod budget;
#[doc(hidden)]
pub mod device;
#[doc(hidden)]
pub mod limits;
#[doc(hidden)]
pub mod session;
