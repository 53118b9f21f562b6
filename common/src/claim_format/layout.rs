//! The on-disk location of the claim record and the cluster locks.
//!
//! The claim record and the locks take [`Layout::RESERVED_LEN`] bytes: the record has the first block and the
//! locks have the rest. The area is either the last MiB of the LUN ([`Layout::new`]) or the metadata area of
//! a Lunkeep target ([`Layout::metadata`]).

/// The block ranges of a LUN's user data, claim record and lock area.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    data_blocks: u64,
    reserved_blocks: u64,
    block_len: u32,
}

/// Why a LUN cannot hold the claim area.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LayoutError {
    /// The LUN is too small.
    #[error(
        "a unit of {blocks} blocks of {block_len} bytes has no room for data beside the {} bytes that claims need",
        Layout::RESERVED_LEN
    )]
    TooSmall {
        /// The LUN's size in blocks.
        blocks: u64,
        /// Block size in bytes.
        block_len: u32,
    },
    /// The block size is unsupported.
    #[error("blocks of {block_len} bytes: claims need a power of two from 512 to 65536")]
    BlockLen {
        /// Block size in bytes.
        block_len: u32,
    },
}

impl Layout {
    /// Bytes reserved at the end of the LUN.
    pub const RESERVED_LEN: u64 = 1 << 20;

    /// The layout of a LUN of `blocks` blocks, with the claim area in its last MiB.
    ///
    /// # Errors
    /// Fails if the block size is not a power of two from 512 to 65536, or if no space is left for data.
    pub fn new(blocks: u64, block_len: u32) -> Result<Self, LayoutError> {
        if !block_len.is_power_of_two() || !(512..=65536).contains(&block_len) {
            return Err(LayoutError::BlockLen { block_len });
        }
        let reserved_blocks = Self::RESERVED_LEN / u64::from(block_len);
        match blocks.checked_sub(reserved_blocks) {
            Some(data_blocks) if data_blocks > 0 => Ok(Self { data_blocks, reserved_blocks, block_len }),
            _ => Err(LayoutError::TooSmall { blocks, block_len }),
        }
    }

    /// The byte address of a Lunkeep target's metadata area, far beyond the end of any LUN.
    pub const METADATA_OFFSET: u64 = 0x4c4b << 48;

    /// The layout of the metadata area that a Lunkeep target stores outside the LUN's data. The area is
    /// accessed with READ(16) and COMPARE AND WRITE, subject to the LUN's reservation.
    ///
    /// # Errors
    /// Fails if the block size is not a power of two from 512 to 65536.
    pub fn metadata(block_len: u32) -> Result<Self, LayoutError> {
        Self::new((Self::METADATA_OFFSET + Self::RESERVED_LEN) / u64::from(block_len.max(1)), block_len)
    }

    /// The number of data blocks, which start at block 0.
    #[must_use]
    pub const fn data_blocks(&self) -> u64 {
        self.data_blocks
    }

    /// The LBA of the `ClaimRecord`.
    #[must_use]
    pub const fn record(&self) -> u64 {
        self.data_blocks
    }

    /// The first LBA and the block count of the area that stores the cluster locks.
    #[must_use]
    pub const fn locks(&self) -> (u64, u64) {
        (self.data_blocks + 1, self.reserved_blocks - 1)
    }

    /// Block size in bytes.
    #[must_use]
    pub const fn block_len(&self) -> u32 {
        self.block_len
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layout_areas_cover_the_lun_without_overlap() {
        for (blocks, block_len) in [(2049, 512), (4096, 512), (257, 4096), (1 << 40, 65536)] {
            let layout = Layout::new(blocks, block_len).unwrap();
            let (first, count) = layout.locks();
            assert_eq!(layout.record(), layout.data_blocks());
            assert_eq!((first, first + count), (layout.record() + 1, blocks));
        }
    }

    #[test]
    fn invalid_geometry_is_rejected() {
        assert_eq!(Layout::new(2048, 512), Err(LayoutError::TooSmall { blocks: 2048, block_len: 512 }));
        assert_eq!(Layout::new(0, 512), Err(LayoutError::TooSmall { blocks: 0, block_len: 512 }));
        for block_len in [0, 256, 520, 1 << 17] {
            assert_eq!(Layout::new(1 << 30, block_len), Err(LayoutError::BlockLen { block_len }));
        }
    }
}
