//! Storage behind a logical unit: the asynchronous [`Backend`] interface and its implementations.
//!
//! * [`file`](mod@file) opens and locks files and block devices of the host.
//! * `disk` is the backend for every [`Disk`]: reads and writes of mapped ranges go to the LUN's io_uring
//!   (`ring`), everything else to its thread `pool`.
//! * [`into_disk`] lets a server use any other backend.
//!
//! Backends know nothing of SCSI or iSCSI.

pub(crate) mod batch;
mod blocking;
mod buffer;
mod disk;
pub mod file;
mod flush_queue;
mod interface;
mod merging;
pub(crate) mod pool;
mod request;
mod ring;
mod swappable;
#[cfg(test)]
mod tests;
mod threads;
mod uring;

use std::sync::Arc;

pub use blocking::into_disk;
pub use buffer::Buffer;
pub(crate) use buffer::allocated_len;
pub use disk::IoEngine;
pub use interface::Backend;
pub(crate) use merging::MergingDisk;
pub use request::{BackendError, Completer, Request};
pub use swappable::{ExchangeError, Exchanged, SwappableDisk};

use crate::image::Disk;

/// The backend of a LUN that is configured with `disk`.
pub(crate) fn open(disk: &Arc<dyn Disk>, engine: IoEngine) -> Arc<dyn Backend> {
    blocking::backend_of(&**disk).unwrap_or_else(|| Arc::new(disk::DiskBackend::new(disk.clone(), engine)))
}
