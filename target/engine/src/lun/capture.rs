//! Keeps the content that LUNs had at one instant readable for a backup, while hosts go on writing.
//!
//! Before a write, the blocks that the backup still needs are read (`medium`) and queued for a `scratch` file.
//! The write waits for that read, and for the file only if the queue is full. The `reader` takes each block from
//! the file if it is there, and otherwise from the LUN.
//!
//! Whatever goes wrong ends the backup of the LUN, or of all (`failure`), and lets the writes go on.
//! A capture holds its LUNs weakly,
//! so it keeps no image or state open.

mod failure;
mod medium;
mod reader;
mod scratch;

use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

pub use self::failure::CaptureError;
use self::failure::Failure;
pub(crate) use self::medium::Captures;
use self::medium::Medium;
pub use self::reader::{CaptureReader, Piece};
use self::scratch::Scratch;
pub use self::scratch::ScratchOptions;
use super::health::Health;
use crate::backend::block_set::BlockSet;
use crate::backend::changed_blocks::ChangedBlocks;
use crate::backend::pool::Pool;
use crate::backend::{self, Backend, IoEngine};
use crate::image::Disk;

/// One backup's view of its LUNs. Dropping it ends the capture.
#[derive(Debug)]
pub struct Capture {
    scratch: Arc<Scratch>,
    _permit: OwnedSemaphorePermit,
}

impl Capture {
    /// It fails when `stop` is cancelled.
    pub(crate) fn new(
        scratch: ScratchOptions,
        stop: &CancellationToken,
        permit: OwnedSemaphorePermit,
    ) -> Result<Self, CaptureError> {
        Ok(Self { scratch: Scratch::start(scratch, Failure::new(stop))?, _permit: permit })
    }

    /// Starts to preserve a LUN's content. No write may be in flight.
    pub(super) fn add(
        &self,
        name: String,
        backend: &Arc<dyn Backend>,
        health: &Arc<Health>,
        captures: &Captures,
    ) -> FrozenDisk {
        let medium = Medium::new(name, backend, health.clone(), self.scratch.clone());
        captures.add(&medium);
        FrozenDisk { medium, _backend: None, changed: None, since: Vec::new() }
    }

    /// Wraps a disk that has no writer, and so needs no capture.
    pub fn unchanging(&self, name: String, disk: &Arc<dyn Disk>) -> FrozenDisk {
        let backend = backend::open(disk, IoEngine::Threads, Pool::new());
        let medium = Medium::new(name, &backend, Arc::default(), self.scratch.clone());
        FrozenDisk { medium, _backend: Some(backend), changed: None, since: Vec::new() }
    }

    /// Fails if the whole capture has.
    pub fn check(&self) -> Result<(), CaptureError> {
        self.scratch.failure.check()
    }

    /// Waits until the capture has failed.
    pub fn failed(&self) -> impl Future<Output = CaptureError> + use<> {
        let failure = self.scratch.failure.clone();
        async move { failure.wait().await }
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        self.scratch.failure.set(CaptureError::Stopped);
    }
}

/// A disk as it was at the instant. Its content is preserved until this is dropped.
#[derive(Debug)]
pub struct FrozenDisk {
    medium: Arc<Medium>,
    /// Set if no LUN owns the backend.
    _backend: Option<Arc<dyn Backend>>,
    pub(super) changed: Option<Arc<ChangedBlocks>>,
    /// The tokens since which its changes are known.
    pub since: Vec<String>,
}

impl FrozenDisk {
    pub fn size(&self) -> u64 {
        self.medium.size
    }

    /// A superset of the changes since the backup with this token.
    pub fn changes(&self, token: &str) -> Option<BlockSet> {
        self.changed.as_ref()?.since(token)
    }

    /// Limits what is preserved and read to `wanted`, and what has been preserved so far. Only the first call
    /// has an effect.
    pub fn narrow(&self, wanted: BlockSet) {
        self.medium.state.lock().wanted.get_or_insert(wanted);
    }

    pub fn into_reader(self) -> CaptureReader {
        CaptureReader::new(self.medium, self._backend)
    }
}
