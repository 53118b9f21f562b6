//! Disk image formats: VHDX, VHD, raw, and readers of qcow2 and VMDK. Files are arguments, so it does no I/O
//! of its own.
//!
//! This crate is internal to `lunkeep-target`, and any release may change it. Depend on that crate instead.

#![allow(rustdoc::private_intra_doc_links, reason = "most of the documentation is for maintainers")]

pub mod image;
#[doc(hidden)]
pub mod limits;
