//! This crate's limits, each with its reason.

/// Findings that one image check keeps and prints. Further ones are only counted, to keep the report
/// readable.
pub const MAX_CHECK_FINDINGS: usize = 1000;

/// Files in one chain of differencing disks. A read may traverse all of them; typical chains have a handful.
pub const MAX_CHAIN_DEPTH: usize = 64;

/// Blocks of one VHD disk: the format's maximum of 2040 GiB at 512 KiB, Hyper-V's smallest block size. A full
/// table takes 5 bytes of memory per block (20 MiB), plus 8 per allocated block while the image is being
/// opened.
pub const MAX_VHD_BLOCKS: u32 = 2040 * 2048;

/// Bytes moved between two syncs during compaction. Large enough to make the cost of the syncs negligible.
pub const PACK_BATCH_BYTES: u64 = 256 << 20;

/// Maximum number of blocks tracked while compacting a VHDX file. Each takes 24 bytes of memory, plus 12 for
/// tracking gaps. Enough for a 16 TiB file with 1 MiB blocks.
pub const MAX_VHDX_PACKED_BLOCKS: usize = 16 << 20;

/// Free block slots that one VHD disk tracks, at 16 bytes each. Further slots stay unused in the file.
pub const MAX_VHD_FREE_SLOTS: usize = 65_536;

/// Bytes of VHDX table pages and of VHD and VHDX sector bitmaps that all files of the process cache together.
/// That is the tables of 256 TiB in 32 MiB blocks, or the bitmaps of 250 GiB of partly written blocks.
pub const MAX_TABLE_MEMORY: usize = 64 << 20;

/// Bytes of changed table pages that a file may keep although [`MAX_TABLE_MEMORY`] is exceeded, so that it does
/// not flush for every write.
pub const MIN_UNFLUSHED_TABLE_MEMORY: usize = 128 << 10;

/// Dirty table entries after which a VHD disk flushes itself, to keep the dirty list small.
pub const MAX_VHD_UNFLUSHED: usize = 65_536;

/// Maximum length of a VHDX file in bytes. A log that requires a longer file is refused. A 64 TiB disk with
/// all its tables needs a little over half of this length.
pub const MAX_VHDX_FILE_LEN: u64 = 128 << 40;

/// Longest VHDX log that is replayed. Logs are normally 1 MiB, but the format allows 4 GiB, all of which
/// would have to be read.
pub const MAX_VHDX_LOG_LEN: u64 = 256 << 20;

/// Maximum number of 4 KiB pages (64 MiB) kept when an image is recovered in memory.
pub const MAX_VHDX_OVERLAY_PAGES: usize = 16 << 10;

/// When this many pages of a VHDX block allocation table are dirty, a write flushes the image first. The
/// pages take 4 MiB, and their log copies another 4 MiB.
pub const MAX_VHDX_DIRTY_PAGES: usize = 1 << 10;

/// When this many unmapped VHDX blocks are waiting to be freed, an unmap flushes the image first.
pub const MAX_VHDX_FREED: usize = 4 << 10;

/// Free block slots of a VHDX file that are tracked for reuse (8 MiB). Further slots are released to the
/// host, but not reused until the image is compacted.
pub const MAX_VHDX_FREE_PLACES: usize = 1 << 20;

/// Maximum size in bytes of a VHDX block allocation table that is scanned to find where the last block ends.
/// Enough for a 64 TiB disk with 32 MiB blocks. If the table is larger, allocation starts almost one block
/// past the end of the file, to avoid overlapping an existing block.
pub const MAX_VHDX_BAT_SCAN: u64 = 17 << 20;

/// Memory for a decompressor's window. `xz -9` needs 64 MiB, and `zstd --ultra -22` or `--long` 128 MiB.
#[cfg(feature = "decompress")]
pub(crate) const DECOMPRESSION_WINDOW_MAX: u32 = 512 << 20;

/// Bytes after the last member of a gzip or bzip2 file that are ignored, apart from zeros. Enough for
/// metadata and a signature; more may be the rest of the image, behind a damaged header.
#[cfg(feature = "decompress")]
pub(crate) const TRAILER_LEN_MAX: u64 = 64 << 10;
