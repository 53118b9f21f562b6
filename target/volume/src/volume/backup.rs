//! Backups of a running server, as chains of VHDX files in one directory.
//!
//! The server captures its LUNs at one instant, and describes them ([`model`], [`config`], [`golden`]). The
//! `backup` command receives their data ([`reader`]) and stores it ([`create`]), so a backup directory that hangs
//! or fills up cannot stall the server. [`directory`] has the layout, and [`manifest`] the stored format.
//!
//! Invariants:
//! * A backup exists once its manifest has its final name, and its images are durable before that.
//! * The content of a backup never changes, also while [`prune`] merges its files with those of removed backups.
//! * Only files that a manifest or a marker lists are removed, and those that are still being written.
//! * An image omits a range of its parent only if their contents were compared, or the server has vouched for
//!   it: by tracking changes since that backup, or by the unchanged stamp of a golden image.

mod batches;
mod checksum;
pub mod config;
mod coordinator;
pub mod create;
pub mod directory;
pub mod error;
mod files;
pub mod golden;
mod image;
pub mod in_place;
pub mod known;
mod layers;
pub mod manifest;
pub mod model;
mod names;
pub mod prune;
pub mod reader;
pub mod rebuild;
pub mod restore;
pub mod retention;
mod sparse_file;
mod transfer;
pub mod verify;
pub mod wire;

use std::ops::ControlFlow;

/// A progress callback. It receives the step's name, the bytes done and the total bytes, and may cancel the
/// command.
pub type Observer<'a> = &'a (dyn Fn(&str, u64, u64) -> ControlFlow<()> + Sync);
