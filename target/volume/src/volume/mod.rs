//! Images and their state. Every change to an image goes through here, whether it is served or not.
//!
//! ```text
//!             create             open               change
//!  (missing) ────────▶ stopped ───────▶ served ◀──────────▶ served, with another image
//!                       ▲   │             │
//!                       │   └─ change     │ close
//!                       └─────────────────┘
//! ```
//!
//! | Module | Job | Error |
//! |---|---|---|
//! | [`rules`] | Decides whether a disk may be served or changed | `Refusal`, `DependentsError` |
//! | [`formats`] | Decides which format a file has | `OpenError` |
//! | [`images`] | Opens one image file in its format | `ImageError` |
//! | [`create`] | Makes new images, children and clones | `VolumeError` |
//! | [`open`] | Turns settings into a [`lun`] with its state | `LunError` |
//! | [`change`] | Grows, snapshots and exchanges images; moves and resets state | `VolumeError` |
//!
//! Each imports only from those above it in the table.

#[cfg(feature = "cli")]
pub mod backup;
pub mod change;
pub mod changed_blocks;
pub mod create;
pub mod error;
pub mod formats;
pub mod host;
pub mod images;
pub mod lun;
mod margin;
pub mod open;
pub mod owner;
pub mod parallel;
pub mod rules;
pub mod source;
pub mod space;
mod writeback;
