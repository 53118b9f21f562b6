//! Disk image formats: their metadata and write ordering. This module knows nothing of SCSI and opens no
//! files.
//!
//! [`decide`] detects a file's format. [`Format`] opens, creates, describes and checks images, through a
//! table with one row of functions per format.

#[doc(hidden)]
pub mod advice;
#[doc(hidden)]
pub mod block_file;
#[doc(hidden)]
pub mod chain;
mod checksum;
#[doc(hidden)]
pub mod content;
#[doc(hidden)]
pub mod copy;
#[doc(hidden)]
pub mod create_options;
#[cfg(feature = "decompress")]
#[doc(hidden)]
pub mod decompress;
#[doc(hidden)]
pub mod disk;
#[doc(hidden)]
pub mod environment;
#[doc(hidden)]
pub mod error;
mod extent;
mod first_write;
#[doc(hidden)]
pub mod flush_gate;
#[doc(hidden)]
pub mod format;
#[doc(hidden)]
pub mod health;
mod imago_disk;
mod imago_file;
#[doc(hidden)]
pub mod io_slices;
#[doc(hidden)]
pub mod measure;
#[doc(hidden)]
pub mod memory_file;
#[doc(hidden)]
pub mod merge;
#[doc(hidden)]
pub mod pack;
#[doc(hidden)]
pub mod padded_file;
mod pins;
mod provisional;
#[doc(hidden)]
pub mod qcow2;
#[doc(hidden)]
pub mod qemu;
pub mod raw;
#[doc(hidden)]
pub mod rebase;
#[doc(hidden)]
pub mod report;
#[doc(hidden)]
pub mod sidecar;
mod storage;
mod table_cache;
pub mod tools;
#[doc(hidden)]
pub mod unclosed_parent;
#[doc(hidden)]
pub mod vhd;
#[doc(hidden)]
pub mod vhdx;
#[doc(hidden)]
pub mod vmdk;

#[doc(hidden)]
pub use block_file::FileVersion;
pub use block_file::{BlockFile, Deallocation};
pub use chain::{FileKey, Lineage, Link, ParentFile, ParentFiles, ParentSource};
pub use content::decide;
pub use copy::{CopyError, copy};
pub use create_options::{Allocation, ChildOptions, CreateOptions, ParentRecord};
pub use disk::{BlockStatus, Disk, DiskError, Geometry};
pub use environment::{Access, Environment};
pub use error::{CreateError, OpenError, OpenErrorKind};
pub use extent::Extent;
#[doc(hidden)]
pub use flush_gate::FlushGate;
pub use format::{Format, UnknownFormat};
#[doc(hidden)]
pub use health::Health;
pub use measure::FileSize;
pub use memory_file::MemoryFile;
pub use pack::PackError;
#[doc(hidden)]
pub use pins::PinCounts;
pub(crate) use provisional::is_provisional;
#[doc(hidden)]
pub use qemu::{DiskFormat, QemuFormat};
pub use report::{CheckReport, Finding, ImageInfo, ParentInfo, Severity};
#[doc(hidden)]
pub use sidecar::MetadataSidecar;
#[doc(hidden)]
pub use storage::Storage;
#[doc(no_inline)]
pub use uuid::Uuid;
#[doc(hidden)]
pub use vhd::Layer as VhdLayer;
