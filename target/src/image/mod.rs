//! Disk image formats: their metadata and write ordering. This module knows nothing of SCSI and opens no
//! files.
//!
//! [`decide`] detects a file's format. [`Format`] opens, creates, describes and checks images, through a
//! table with one row of functions per format.

pub(crate) mod advice;
pub mod block_file;
pub mod chain;
pub mod copy;
pub mod create_options;
pub mod disk;
pub mod environment;
pub mod error;
mod extent;
pub mod flush_gate;
pub mod format;
pub mod health;
mod imago_disk;
mod imago_file;
pub mod io_slices;
pub mod loan;
pub mod measure;
pub mod memory_file;
pub mod merge;
pub mod pack;
pub(crate) mod padded_file;
pub mod qcow2;
pub mod raw;
pub mod rebase;
pub mod remnant;
pub mod report;
mod storage;
pub mod tools;
pub mod vhd;
pub mod vhdx;
pub(crate) mod vmdk;

pub use block_file::{BlockFile, Deallocation};
pub use chain::{FileKey, Lineage, Link, ParentFile, ParentFiles, ParentSource};
pub use create_options::{Allocation, ChildOptions, CreateOptions, ParentRecord};
pub use disk::{BlockStatus, Disk, DiskError, Geometry};
pub use environment::{Access, Environment};
pub use error::{CreateError, OpenError, OpenErrorKind};
pub use extent::Extent;
pub use flush_gate::FlushGate;
pub use format::{Format, decide};
pub use health::Health;
pub use loan::{Loan, Loans};
pub use measure::FileSize;
pub use memory_file::MemoryFile;
pub use remnant::Remnant;
pub use report::{CheckReport, Finding, ImageInfo, ParentInfo, Severity};
#[doc(hidden)]
pub use storage::Storage;
