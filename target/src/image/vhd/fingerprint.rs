//! Detects that another program has written to the parent of a differencing disk.
//!
//! Writes do not change a VHD's unique ID, and copying changes its modification time. So a child records
//! samples of its parent's content, and the length of its file, which grows with each new block. Hashing all
//! of the parent would make snapshots and clones slow.
//!
//! ```text
//! big-endian: 0 u32 CRC-32C of the parent's unique ID, 4 u32 CRC-32C of the samples, 8 u64 file length
//! ```

use std::sync::Arc;

use super::bytes::{be32, be64, field};
use super::header::Header;
use super::layout::{Layout, find_footer};
use crate::image::chain::Backing;
use crate::image::{BlockFile, Disk, Format, OpenError, OpenErrorKind};

/// Bytes sampled at the start of the disk: enough for the partition table and the superblock of a partition
/// at 1 MiB.
const HEAD: u64 = (1 << 20) + (128 << 10);
const SAMPLES: u64 = 64;
const SAMPLE_LEN: u64 = 4096;
/// Tolerated growth of the parent file in bytes, because restoring its footer may lengthen it slightly.
const SLACK: u64 = 64 << 10;

fn samples(disk: &dyn Disk) -> Result<u32, OpenError> {
    let size = disk.geometry().size;
    let spread = (1..SAMPLES).map(|n| (size / SAMPLES * n / SAMPLE_LEN * SAMPLE_LEN, SAMPLE_LEN));
    [(0, HEAD)].into_iter().chain(spread).try_fold(0, |sum, (offset, len)| {
        let mut bytes = vec![0; usize::try_from(len.min(size - offset)).unwrap_or(0)];
        let read = disk.read_at(&mut bytes, offset);
        read.map_err(|error| OpenError::io(Format::Vhd, "parent", std::io::Error::other(error)))?;
        Ok(crc32c::crc32c_append(sum, &bytes))
    })
}

/// The checksum of the parent ID in `header`. A fingerprint stores this checksum, so that it is ignored after
/// a merge gives the parent a new ID.
fn id_sum(header: &Header) -> u32 {
    crc32c::crc32c(&field::<16>(header.bytes(), 40))
}

/// Records the fingerprint of `parent`, which is in `parent_file`, in the child in `file`.
pub(crate) fn record_parent(
    file: &dyn BlockFile,
    parent_file: &Arc<dyn BlockFile>,
    parent: &dyn Disk,
) -> Result<(), OpenError> {
    let found = find_footer(file)?;
    let (header, at) = (Layout::load(file, &found)?.header, found.footer.data_offset());
    // Do not record the length of a parent that is itself a differencing disk, because a rebase or a merge
    // can grow its file without changing its content.
    let len = if parent.chain_depth() == 1 { parent_file.len() } else { Ok(u64::MAX) };
    let len = len.map_err(|error| OpenError::io(Format::Vhd, "parent", error))?;
    let sums = [id_sum(&header), samples(parent)?].map(u32::to_be_bytes).concat();
    let header = header.with_fingerprint(&[&sums[..], &len.to_be_bytes()].concat());
    header.filter(|_| at.is_multiple_of(512)).map_or(Ok(()), |header| header.replace(file, at))
}

/// Checks `parent` against the fingerprint in its child's `header`. Passes if there is no valid fingerprint.
pub(super) fn check(header: &Header, parent: &Backing) -> Result<(), OpenError> {
    let Some(bytes) = header.fingerprint().filter(|bytes| be32(bytes, 0) == id_sum(header)) else {
        return Ok(());
    };
    if parent.file_len <= be64(bytes, 8).saturating_add(SLACK) && be32(bytes, 4) == samples(&**parent.disk())?
    {
        return Ok(());
    }
    let detail = "it has been modified since this child was created";
    Err(OpenError::new(OpenErrorKind::ParentNeeded, Some(Format::Vhd), "parent", detail)
        .advise("restore it, or accept its new content with `image rebase --unsafe`"))
}
