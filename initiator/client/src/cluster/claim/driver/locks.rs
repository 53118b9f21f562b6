//! The blocks of a claimed LUN that hold its locks.

use bytes::Bytes;
use tokio::sync::watch;

use super::space::Space;
use crate::block::{BlockDevice, Cause, Io, IoError, Lun, Outcome};

/// A LUN's lock blocks, numbered from 0. Like all other I/O, requests for these blocks are sent only while
/// the claim is valid.
#[derive(Clone, Debug)]
pub struct LockArea {
    lun: Lun,
    space: watch::Receiver<Space>,
    blocks: u64,
    block_len: u32,
}

impl LockArea {
    pub(super) fn new(lun: Lun, space: watch::Receiver<Space>) -> Self {
        let blocks = space.borrow().location.locks().map_or(0, |layout| layout.locks().1);
        Self { block_len: lun.geometry().block_len, lun, space, blocks }
    }

    /// Number of lock blocks. Zero for a whole-disk claim on a target without a metadata area.
    #[must_use]
    pub const fn blocks(&self) -> u64 {
        self.blocks
    }

    /// Block size in bytes.
    #[must_use]
    pub const fn block_len(&self) -> u32 {
        self.block_len
    }

    /// Reads `count` blocks, starting at `block`.
    ///
    /// # Errors
    /// Fails if the range is outside the lock area, the claim is not held, or the read fails.
    pub async fn read(&self, block: u64, count: u64) -> Result<Bytes, IoError> {
        let offset = self.offset("read", block, count).await?;
        self.lun.submit(Io::Read { offset, len: count * u64::from(self.block_len) }).await
    }

    /// Atomically and durably writes `new` if the block holds `expected`.
    ///
    /// # Errors
    /// [`Cause::Miscompare`] if the block holds other data. [`Cause::InDoubt`] if the response was lost and
    /// the block has changed since; read it to find out its state. Otherwise as for [`LockArea::read`].
    pub async fn compare_and_write(&self, block: u64, expected: Bytes, new: Bytes) -> Result<(), IoError> {
        let offset = self.offset("compare and write", block, 1).await?;
        self.lun.submit(Io::CompareAndWrite { offset, expected, data: new }).await.map(drop)
    }

    async fn offset(&self, request: &'static str, block: u64, count: u64) -> Result<u64, IoError> {
        let space = Space::held(&self.lun, &self.space, request).await?;
        let (first, blocks) = space.location.locks().map_or((0, 0), |layout| layout.locks());
        if block.checked_add(count).is_none_or(|end| end > blocks) {
            let cause = Cause::Request(format!("{block}+{count} is beyond the {blocks} blocks for locks"));
            return Err(IoError { request, outcome: Outcome::NotDone, cause });
        }
        Ok((first + block) * u64::from(self.block_len))
    }
}
