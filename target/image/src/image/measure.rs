//! Predicts the size of an image before it is created.

use super::copy::{CopyError, data_runs};
use super::tools::Progress;
use super::{BlockStatus, Disk};

/// Bytes read at a time.
const STEP: u64 = 1 << 20;

/// The length of an image file as a function of its number of allocated blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileSize {
    /// Block size in bytes; not zero.
    pub block_size: u64,
    /// File length with no blocks allocated. For a fixed image, this is the full length.
    pub empty: u64,
    /// File length with one block allocated.
    pub first: u64,
    /// Bytes by which the file grows for each block after the first.
    pub each: u64,
}

impl FileSize {
    /// A file whose length is always `len`. `block_size` is only the granularity for counting data.
    #[must_use]
    pub fn constant(block_size: u64, len: u64) -> Self {
        Self { block_size, empty: len, first: len, each: 0 }
    }

    /// File length with `blocks` blocks allocated.
    #[must_use]
    pub fn len(&self, blocks: u64) -> u64 {
        match blocks.checked_sub(1) {
            None => self.empty,
            Some(more) => self.first.saturating_add(self.each.saturating_mul(more)),
        }
    }
}

/// The amount of non-zero data in a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Content {
    /// Number of blocks that contain a non-zero byte.
    pub blocks: u64,
    /// Bytes of non-zero data, at a granularity of 4096.
    pub data: u64,
}

/// Counts the data that a copy of `disk` would write to an image with blocks of `block_size` bytes.
///
/// # Errors
/// [`CopyError::Read`] if a read fails, [`CopyError::Stopped`] if `progress` cancels.
pub fn content(disk: &dyn Disk, block_size: u64, progress: Progress<'_>) -> Result<Content, CopyError> {
    let size = disk.geometry().size;
    let mut buf = vec![0; usize::try_from(STEP).unwrap_or(0)];
    let mut content = Content::default();
    // The first block that was not counted yet.
    let mut next_block = 0;
    let mut at = 0;
    while at < size {
        let (status, mut len) = disk.block_status(at, size - at).map_err(CopyError::Read)?;
        if status == BlockStatus::Mapped {
            len = len.min(STEP - at % STEP);
            let part = buf.get_mut(..usize::try_from(len).unwrap_or(0)).unwrap_or_default();
            disk.read_at(part, at).map_err(CopyError::Read)?;
            for run in data_runs(part) {
                let (start, end) = (at + to_u64(run.start), at + to_u64(run.end));
                content.data += end - start;
                let (first, last) = ((start / block_size).max(next_block), (end - 1) / block_size);
                content.blocks += (last + 1).saturating_sub(first);
                next_block = next_block.max(last + 1);
            }
        }
        at += len;
        if progress(at).is_break() {
            return Err(CopyError::Stopped);
        }
    }
    Ok(content)
}

fn to_u64(n: usize) -> u64 {
    u64::try_from(n).unwrap_or(u64::MAX)
}
