//! Storage behind a logical unit: the asynchronous [`Backend`] interface and its implementations.
//!
//! * [`file`](mod@file) opens and locks files and block devices of the host.
//! * `disk` is the backend for every [`Disk`]: a `job` runs on its connection's event loop, in the
//!   io_uring of its file system (`ring`), or on the thread `pool`.
//! * `nbd` is the backend for an NBD export, and `qemu` starts a server for qcow2, VMDK and VDI images.
//! * [`into_disk`] lets a server use any other backend.
//!
//! Backends know nothing of SCSI or iSCSI.

mod backoff;
pub(crate) mod batch;
#[doc(hidden)]
pub mod block_set;
mod blocking;
mod buffer;
#[doc(hidden)]
pub mod changed_blocks;
mod direct_reads;
mod disk;
#[doc(hidden)]
pub mod ejected;
pub mod file;
mod flush_queue;
mod interface;
mod job;
mod merging;
mod mirrored;
#[doc(hidden)]
pub mod nbd;
#[doc(hidden)]
pub mod pool;
#[doc(hidden)]
pub mod qemu;
mod request;
mod ring;
mod scheduler;
mod swappable;
#[cfg(test)]
mod tests;
mod uring;
mod volatile_cache;

use std::sync::Arc;

pub use blocking::into_disk;
pub use buffer::Buffer;
pub(crate) use buffer::allocated_len;
#[doc(no_inline)]
pub use bytes::Bytes;
pub use disk::IoEngine;
pub use interface::Backend;
pub(crate) use job::cached;
#[doc(hidden)]
pub use merging::MergingDisk;
#[doc(hidden)]
pub use mirrored::MirroredDisk;
pub use request::{BackendError, Completer, Request};
#[doc(hidden)]
pub use swappable::write_cache_of;
pub use swappable::{ExchangeError, Exchanged, SwappableDisk};

use crate::image::Disk;

/// Returns the backend that serves `disk`. Blocking disk calls run on `pool`.
pub(crate) fn open(disk: &Arc<dyn Disk>, engine: IoEngine, pool: pool::Pool) -> Arc<dyn Backend> {
    blocking::backend_of(&**disk)
        .unwrap_or_else(|| Arc::new(disk::DiskBackend::new(disk.clone(), engine, pool)))
}
