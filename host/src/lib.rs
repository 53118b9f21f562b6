//! What Lunkeep's programs ask their host, and how they replace files on it.
//!
//! This crate is internal, and any release may change it.
//!
//! A container or an old kernel can hide the facts, so each question has an [`Answer`] that may be unknown. The
//! caller knows which side is safe, and takes it.
//!
//! | Question | Module |
//! |---|---|
//! | Has the host rebooted? | [`boot`] |
//! | Has this file system been remounted, or that server restarted? | [`instance`] |
//! | Is something mounted on this directory? | [`mounts`] |
//! | Can a directory be created here? | [`access`] |
//! | Which process is at the other end of this socket? | [`peer`] |
//!
//! [`replace`] is the one way to replace a file. [`stable_file`] uses it for a program's own state, and
//! [`output_file`] for a file that the user has named. [`replaced`] marks an image whose content was replaced.

#![forbid(unsafe_code)]

pub mod access;
mod answer;
pub mod boot;
pub mod descriptors;
pub mod file_system;
pub mod instance;
pub mod mounts;
pub mod output_file;
pub mod peer;
pub mod replace;
pub mod replaced;
pub mod stable_file;

pub use answer::Answer;
