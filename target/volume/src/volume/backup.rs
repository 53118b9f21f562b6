//! Backups of a running server, as chains of VHDX files in one directory.
//!
//! The server only freezes its LUNs at one instant ([`freeze`]) and describes them ([`model`], [`config`]).
//! The `backup` command reads the frozen files itself ([`create`]), so a backup directory that hangs or fills
//! up cannot stall the server. [`directory`] has the layout, and [`manifest`] the stored format.
//!
//! Invariants:
//! * A backup exists once its manifest has its final name, and its images are durable before that.
//! * No image of a backup is ever written again. [`prune`] replaces one only by a file with the same content.
//! * An image is the child of an earlier one only if the source's chain still has the very snapshot that the
//!   earlier one was read from, or if their contents were compared.

pub mod config;
mod coordinator;
pub mod create;
pub mod directory;
pub mod error;
pub mod freeze;
mod image;
pub mod manifest;
pub mod model;
pub mod prune;
pub mod restore;
pub mod verify;

use std::ops::ControlFlow;

/// A progress callback. It receives the step's name, the bytes done and the total bytes, and may cancel the
/// command.
pub type Observer<'a> = &'a dyn Fn(&str, u64, u64) -> ControlFlow<()>;
