//! Detects that the parent of a differencing disk has been written.
//!
//! Writes do not change a VHD's unique ID, and copying changes its modification time. So a child records its
//! parent's write ID, which Lunkeep renews before it writes. To notice other programs, the child also records
//! samples of the parent's content, and the length of its file, which grows with each new block. Hashing all
//! of the parent would make snapshots and clones slow. A child without a fingerprint is checked against the
//! time in the write ID instead.
//!
//! ```text
//! big-endian: 0 u32 CRC-32C of the parent's unique ID,
//!             4 u32 CRC-32C of its write ID (unless nil) and the samples, 8 u64 file length
//! ```

use std::sync::Arc;

use uuid::Uuid;

use super::bytes::{be32, be64, field};
use super::footer::{Footer, seconds_since_2000};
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

pub(in crate::image) fn write_id(file: &dyn BlockFile) -> Result<Uuid, OpenError> {
    Ok(find_footer(file)?.footer.write_id())
}

fn content_sum(disk: &dyn Disk, write_id: Uuid) -> Result<u32, OpenError> {
    let start = if write_id.is_nil() { 0 } else { crc32c::crc32c(write_id.as_bytes()) };
    let size = disk.geometry().size;
    let spread = (1..SAMPLES).map(|n| (size / SAMPLES * n / SAMPLE_LEN * SAMPLE_LEN, SAMPLE_LEN));
    [(0, HEAD)].into_iter().chain(spread).try_fold(start, |sum, (offset, len)| {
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
    let len = parent_file.len().map_err(|error| OpenError::io(Format::Vhd, "parent", error))?;
    let header = with_fingerprint(&header, parent, len, write_id(&**parent_file)?)?;
    header.filter(|_| at.is_multiple_of(512)).map_or(Ok(()), |header| header.replace(file, at))
}

/// Returns the offset and content of the sector that adds a fingerprint to `header`, which is at `at`.
/// Children from other programs and earlier releases have none.
pub(super) fn add_missing(
    header: &Header,
    at: u64,
    parent: &Backing,
) -> Result<Option<(u64, Vec<u8>)>, OpenError> {
    // A second parent ID means that a merge may still be changing the parent.
    if recorded(header).is_some() || header.parent_ids().len() > 1 || !at.is_multiple_of(512) {
        return Ok(None);
    }
    let header = with_fingerprint(header, &**parent.disk(), parent.file_len, parent.write_id)?;
    Ok(header.map(|header| (at, field::<512>(header.bytes(), 0).to_vec())))
}

fn with_fingerprint(
    header: &Header,
    parent: &dyn Disk,
    file_len: u64,
    write_id: Uuid,
) -> Result<Option<Header>, OpenError> {
    // Do not record the length of a parent that is itself a differencing disk, because a rebase or a merge
    // can grow its file without changing its content.
    let len = if parent.chain_depth() == 1 { file_len } else { u64::MAX };
    let sums = [id_sum(header), content_sum(parent, write_id)?].map(u32::to_be_bytes).concat();
    Ok(header.with_fingerprint(&[&sums[..], &len.to_be_bytes()].concat()))
}

fn recorded(header: &Header) -> Option<&[u8]> {
    header.fingerprint().filter(|bytes| be32(bytes, 0) == id_sum(header))
}

/// Whether Lunkeep renewed the parent's `write_id` after the child was created or last rebased.
fn is_written_since_link(child: &Footer, header: &Header, write_id: Uuid) -> bool {
    // Zero means that the creator recorded no time.
    let linked = child.created().max(header.parent_modified());
    // A parent that is about to replace the child inherits its unique ID and write ID.
    let is_heir = header.parent_ids().contains(&child.unique_id());
    let written = write_id.get_timestamp().map(|time| seconds_since_2000(time.to_unix().0));
    linked != 0 && !is_heir && written.is_some_and(|written| written > linked)
}

fn matches(
    child: &Footer,
    header: &Header,
    parent: &dyn Disk,
    file_len: u64,
    write_id: Uuid,
) -> Result<bool, OpenError> {
    let Some(bytes) = recorded(header) else { return Ok(!is_written_since_link(child, header, write_id)) };
    Ok(file_len <= be64(bytes, 8).saturating_add(SLACK) && be32(bytes, 4) == content_sum(parent, write_id)?)
}

/// Whether `parent`, which is in `parent_file`, would pass [`check`] for the child in `file`.
pub(crate) fn accepts_parent(
    file: &dyn BlockFile,
    parent_file: &dyn BlockFile,
    parent: &dyn Disk,
) -> Result<bool, OpenError> {
    let child = find_footer(file)?;
    let header = Layout::load(file, &child)?.header;
    let found = find_footer(parent_file)?;
    matches(&child.footer, &header, parent, found.len, found.footer.write_id())
}

/// Fails if `parent` has changed since the child with this footer and header was linked to it.
pub(super) fn check(child: &Footer, header: &Header, parent: &Backing) -> Result<(), OpenError> {
    if matches(child, header, &**parent.disk(), parent.file_len, parent.write_id)? {
        return Ok(());
    }
    let detail = format!("{} has been modified since this child was created", parent.label);
    Err(OpenError::new(OpenErrorKind::ParentNeeded, Some(Format::Vhd), "parent", detail)
        .advise("restore it, or accept its new content with `image rebase --unsafe`"))
}
