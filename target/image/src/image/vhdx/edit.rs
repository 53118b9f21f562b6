//! Changes the size, the parent or the metadata of a closed image.
//!
//! A parent change is committed by one atomic write within a sector of the metadata region, after everything
//! that it refers to is durable. This bypasses the log, so a log left by a crash is replayed first. A resize
//! goes through the log, because it also changes the data write GUID and may move the BAT, whose location is
//! stored twice.

use std::io;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use uuid::Uuid;

use super::bat::PAGE_LEN;
use super::bat_scan::scan;
use super::container::Container;
use super::log_entry::PageImage;
use super::log_writer::LogWriter;
use super::metadata::{Metadata, OptionalItem, Place, SIZE_MAX, Scope, TABLE_LEN};
use super::parent_locator::ParentLocator;
use super::recover::recover;
use super::region::{RegionTable, TABLE_OFFSETS};
use super::trim::ContentLayout;
use super::{MIB, bat, guid, le};
use crate::image::{BlockFile, Environment, Format, OpenError, OpenErrorKind, ParentRecord};

const SECTOR: u64 = 512;

pub(super) fn failed(field: &'static str) -> impl Fn(std::io::Error) -> OpenError {
    move |e| OpenError::io(Format::Vhdx, field, e)
}

/// Prepares the file for editing: replays its log and renews its file write GUID. `content`, if given,
/// becomes the data write GUID.
pub(super) fn begin(
    file: &Arc<dyn BlockFile>,
    env: &Arc<dyn Environment>,
    content: Option<Uuid>,
) -> Result<Container, OpenError> {
    let mut container = Container::read(file)?;
    recover(file, &mut container, env)?;
    let mut container = Container::read(file)?;
    let file_write = env.random_guid().map_err(failed("headers"))?;
    container
        .headers
        .update(&**file, |header| {
            header.file_write = file_write;
            header.data_write = content.unwrap_or(header.data_write);
        })
        .map_err(failed("headers"))?;
    Ok(container)
}

fn place(container: &Container, file: &dyn BlockFile, id: Uuid) -> Result<Place, OpenError> {
    Metadata::place(file, &container.regions.metadata, id)?
        .ok_or_else(|| OpenError::damaged(Format::Vhdx, "metadata table", "an item is missing"))
}

/// Writes and syncs `bytes` atomically. Fails if they cross a sector boundary.
fn write_atomic(file: &dyn BlockFile, bytes: &[u8], at: u64) -> Result<(), OpenError> {
    let end = at + u64::try_from(bytes.len()).unwrap_or(u64::MAX / 2);
    if at / SECTOR != (end - 1) / SECTOR {
        return Err(OpenError::unsupported(
            Format::Vhdx,
            "metadata",
            format!("an item at {at} crosses a sector, so that it cannot be changed safely"),
        )
        .advise("convert the image"));
    }
    file.sync_data().map_err(failed("metadata"))?;
    file.write_all_at(bytes, at).map_err(failed("metadata"))?;
    file.sync_data().map_err(failed("metadata"))
}

/// Resizes the disk to `size` bytes. A removed range must already be zero; an added range reads as zero.
///
/// The new BAT entries, and a fixed disk's new blocks, are prepared first, and are ignored until the size
/// changes. If the BAT has no room, a larger one is written at the end of the file.
///
/// # Errors
/// Fails if the image cannot have that size, or on an I/O error.
pub fn resize(file: &Arc<dyn BlockFile>, size: u64, env: &Arc<dyn Environment>) -> Result<(), OpenError> {
    let found = Container::read(file)?;
    let (old, sector) = (found.metadata.size, u64::from(found.metadata.logical_sector));
    let refuse = |detail: String| Err(OpenError::unsupported(Format::Vhdx, "size", detail));
    if size == 0 || size > SIZE_MAX || !size.is_multiple_of(sector) {
        return refuse(format!("{size} bytes; it must be a positive multiple of {sector} up to 64 TiB"));
    }
    if size == old {
        // The size is unchanged, so only truncate the file, in case an earlier shrink was interrupted. Keep
        // the data write GUID, because child images refer to it.
        begin(file, env, None)?;
        return cut(file);
    }
    let shape = bat::Shape::new(found.metadata.block_size, size, found.metadata.logical_sector);
    let shape = if found.shape.is_differencing() { shape.with_bitmaps() } else { shape };
    let container = begin(file, env, None)?;
    let mut table = container.regions.bat.clone();
    if size > old {
        // The file may omit the part of the last block that lay past the old end of the disk. Extend the file
        // to cover the whole block.
        let (end, len) = (end_of_content(&container, &**file)?, file.len().map_err(failed("length"))?);
        if end > len {
            file.set_len(end).map_err(failed("length"))?;
        }
        clear_tail(&container, &**file, old)?;
        if shape.entries() > (table.end - table.start) / 8 {
            table = relocate_bat(&container, &**file, shape)?;
        }
        zero(&**file, table.start + container.shape.entries() * 8..table.start + shape.entries() * 8)?;
        if container.metadata.fixed {
            new_blocks(&container, &**file, shape, &table)?;
        }
    }
    let place = place(&container, &**file, guid::VIRTUAL_DISK_SIZE)?;
    let regions = RegionTable { bat: table, ..container.regions.clone() };
    commit(container, file, env, &regions, Some((place.item.start, size)))?;
    if size < old { cut(file) } else { Ok(()) }
}

/// The metadata that describes the virtual disk, and not its file (MS-VHDX 2.6.1.2).
#[derive(Debug)]
#[doc(hidden)]
pub struct DiskMetadata {
    required: Metadata,
    optional: Vec<OptionalItem>,
}

/// Reads the virtual disk metadata of `file`.
#[doc(hidden)]
pub fn disk_metadata(file: &Arc<dyn BlockFile>) -> Result<DiskMetadata, OpenError> {
    let container = Container::read(file)?;
    let optional = OptionalItem::read_all(&*container.view, &container.regions.metadata, Scope::VirtualDisk)?;
    Ok(DiskMetadata { required: container.metadata, optional })
}

/// Replaces the virtual disk metadata of the closed `file`. If that changes anything, a new metadata region is
/// written at the end of the file.
#[doc(hidden)]
pub fn set_disk_metadata(
    file: &Arc<dyn BlockFile>,
    DiskMetadata { required, mut optional }: DiskMetadata,
    env: &Arc<dyn Environment>,
) -> Result<(), OpenError> {
    let items = |of: &Container, scope| OptionalItem::read_all(&*of.view, &of.regions.metadata, scope);
    let old = Container::read(file)?;
    let Metadata { disk_id, physical_sector, .. } = required;
    let metadata = Metadata { disk_id, physical_sector, ..old.metadata.clone() };
    if metadata == old.metadata && optional == items(&old, Scope::VirtualDisk)? {
        return Ok(());
    }
    optional.extend(items(&old, Scope::File)?);
    let too_large =
        || OpenError::unsupported(Format::Vhdx, "metadata", "the merged items do not fit into a table");
    let bytes = metadata.encode(&optional).ok_or_else(too_large)?;
    let container = begin(file, env, None)?;
    let at = end_of_content(&container, &**file)?;
    let region = at..at + (bytes.len() as u64).next_multiple_of(MIB);
    file.set_len(region.end).and_then(|()| file.write_all_at(&bytes, at)).map_err(failed("metadata"))?;
    let regions = RegionTable { metadata: region, ..container.regions.clone() };
    commit(container, file, env, &regions, None)
}

/// The first MiB-aligned offset past both the end of the file and everything that it references.
fn end_of_content(container: &Container, file: &dyn BlockFile) -> Result<u64, OpenError> {
    let len = file.len().map_err(failed("length"))?;
    let end =
        ContentLayout::of(container, len).end_of_content(file).map_err(failed("block allocation table"))?;
    Ok(end.max(len).next_multiple_of(MIB))
}

/// Copies the BAT to the end of the file, with room for `shape`, and syncs it.
fn relocate_bat(
    container: &Container,
    file: &dyn BlockFile,
    shape: bat::Shape,
) -> Result<Range<u64>, OpenError> {
    let at = end_of_content(container, file)?;
    let len = (shape.entries_with_bitmaps().max(shape.entries()) * 8).next_multiple_of(MIB);
    if u32::try_from(len).is_err() {
        return Err(OpenError::unsupported(
            Format::Vhdx,
            "size",
            "the table would be too long for its region",
        ));
    }
    let new = at..at + len;
    let no_table = failed("block allocation table");
    file.set_len(new.end).map_err(&no_table)?;
    scan(file, container.bat(), |index, entry| {
        match file.write_all_at(&entry.0.to_le_bytes(), at + index * 8) {
            Ok(()) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        }
    })
    .map_err(&no_table)?;
    // The scan above does not report write errors, so verify the copy.
    let mut same = true;
    scan(file, container.bat(), |index, entry| {
        let mut copy = [0; 8];
        same = file.read_exact_at(&mut copy, at + index * 8).is_ok() && copy == entry.0.to_le_bytes();
        if same { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })
    .map_err(&no_table)?;
    if !same {
        return Err(OpenError::new(
            OpenErrorKind::Io,
            Some(Format::Vhdx),
            "block allocation table",
            "the enlarged table could not be written",
        ));
    }
    file.sync_data().map_err(no_table)?;
    Ok(new)
}

/// Allocates the added blocks of a fixed disk at the end of the file.
fn new_blocks(
    container: &Container,
    file: &dyn BlockFile,
    shape: bat::Shape,
    table: &Range<u64>,
) -> Result<(), OpenError> {
    let old = container.shape.blocks();
    if shape.blocks() == old {
        return Ok(());
    }
    let first = end_of_content(container, file)?;
    let end = first + (shape.blocks() - old) * shape.block_size();
    if let Err(error) = file.set_len(end).and_then(|()| file.reserve(first..end)) {
        // Free any space that was preallocated, so that the file system is not left full.
        let _ = file.set_len(first);
        return Err(failed("length")(error));
    }
    for block in old..shape.blocks() {
        let entry = bat::Entry::present(first + (block - old) * shape.block_size());
        file.write_all_at(&entry.0.to_le_bytes(), table.start + shape.index(block) * 8)
            .map_err(failed("block allocation table"))?;
    }
    Ok(())
}

/// Atomically stores `regions` and a `size` at its offset, and renews the data write GUID. The region tables and
/// the metadata change through the log (MS-VHDX 2.2.3); the header update that activates the log commits them.
fn commit(
    mut container: Container,
    file: &Arc<dyn BlockFile>,
    env: &Arc<dyn Environment>,
    regions: &RegionTable,
    size: Option<(u64, u64)>,
) -> Result<(), OpenError> {
    let no_log = failed("log");
    let regions = regions.encode();
    let mut pages = Vec::new();
    let mut change = |at: u64, bytes: &[u8]| {
        for (at, bytes) in (at..).step_by(PAGE_LEN).zip(bytes.as_chunks::<PAGE_LEN>().0) {
            let mut page = Box::new([0; PAGE_LEN]);
            file.read_exact_at(&mut page[..], at)?;
            if page[..] != *bytes {
                page.copy_from_slice(bytes);
                pages.push(PageImage { offset: at, bytes: page });
            }
        }
        Ok(())
    };
    for at in TABLE_OFFSETS {
        change(at, &regions).map_err(&no_log)?;
    }
    if let Some((size_at, size)) = size {
        // Read up to two pages, because the size field may cross a page boundary.
        let first = size_at / PAGE_LEN as u64 * PAGE_LEN as u64;
        let mut metadata = vec![0; 2 * PAGE_LEN];
        let there = (container.regions.metadata.end - first).min(2 * PAGE_LEN as u64);
        metadata.truncate(usize::try_from(there).unwrap_or(PAGE_LEN));
        file.read_exact_at(&mut metadata, first).map_err(&no_log)?;
        le::put(&mut metadata, usize::try_from(size_at - first).unwrap_or(0), &size.to_le_bytes());
        change(first, &metadata).map_err(&no_log)?;
    }

    let Some(ring) = container.ring else {
        return Err(OpenError::unsupported(Format::Vhdx, "log", "the file has none"));
    };
    let name = env.random_guid().map_err(&no_log)?;
    let mut log = LogWriter::new(ring, name, 1);
    if pages.len() > log.pages_max() {
        return Err(OpenError::unsupported(Format::Vhdx, "log", "it is too short for this change"));
    }
    let len = file.len().map_err(&no_log)?;
    file.sync_data().map_err(&no_log)?;
    log.append(&**file, pages.iter(), len, len.next_multiple_of(MIB)).map_err(&no_log)?;
    file.sync_data().map_err(&no_log)?;
    let headers = failed("headers");
    let content = env.content_guid().map_err(&headers)?;
    container
        .headers
        .update(&**file, |header| {
            header.log = name;
            header.data_write = content;
        })
        .map_err(&headers)?;
    for page in &pages {
        file.write_all_at(&page.bytes[..], page.offset).map_err(&no_log)?;
    }
    file.sync_data().map_err(&no_log)?;
    container.headers.update(&**file, |header| header.log = Uuid::nil()).map_err(headers)
}

/// Truncates unreferenced space at the end of the file.
pub(super) fn cut(file: &Arc<dyn BlockFile>) -> Result<(), OpenError> {
    let container = Container::read(file)?;
    let end =
        ContentLayout::of(&container, container.len).end_of_content(&**file).map_err(failed("length"))?;
    if end >= container.len {
        return Ok(());
    }
    match file.set_len(end) {
        // Keep the tail on a block device, which cannot be truncated.
        Err(error) if error.kind() == io::ErrorKind::Unsupported => Ok(()),
        cut => cut.and_then(|()| file.sync_data()).map_err(failed("length")),
    }
}

fn zero(file: &dyn BlockFile, range: Range<u64>) -> Result<(), OpenError> {
    if range.is_empty() { Ok(()) } else { file.zero_range(range).map_err(failed("block allocation table")) }
}

/// Zeroes the part of the last block that lies past the end of the disk.
fn clear_tail(container: &Container, file: &dyn BlockFile, old: u64) -> Result<(), OpenError> {
    let shape = container.shape;
    let block = shape.blocks() - 1;
    let used = old - block * shape.block_size();
    let at = container.regions.bat.start + shape.index(block) * 8;
    let mut entry = [0; 8];
    file.read_exact_at(&mut entry, at).map_err(failed("block allocation table"))?;
    let entry = bat::Entry(u64::from_le_bytes(entry));
    if !matches!(entry.state(), bat::State::FullyPresent | bat::State::PartiallyPresent) {
        return Ok(());
    }
    let range = entry.offset().saturating_add(used)..entry.offset().saturating_add(shape.block_size());
    let range = range.start..range.end.min(container.len);
    if container.reserved.hit(&range).is_some() {
        return Err(OpenError::damaged(
            Format::Vhdx,
            "block allocation table",
            "the last block overlaps another region",
        ));
    }
    zero(file, range)
}

/// Sets the data write GUID.
///
/// # Errors
/// Fails if the file is damaged, or on an I/O error.
pub fn set_identity(
    file: &Arc<dyn BlockFile>,
    id: Uuid,
    env: &Arc<dyn Environment>,
) -> Result<(), OpenError> {
    begin(file, env, Some(id)).map(|_| ())
}

/// Makes the child in `file` accept both its parent's current identity, `now`, and its future one, `next`
/// (MS-VHDX 2.6.2.6.3).
///
/// # Errors
/// Fails if the file is not a differencing disk or its metadata region is full, or on an I/O error.
pub fn expect_parent(
    file: &Arc<dyn BlockFile>,
    now: Uuid,
    next: Uuid,
    env: &Arc<dyn Environment>,
) -> Result<(), OpenError> {
    replace_locator(file, env, |locator| locator.with_linkages(now, next))
}

/// Points the child in `file` at `parent`.
///
/// # Errors
/// As [`expect_parent`].
pub fn set_parent(
    file: &Arc<dyn BlockFile>,
    parent: &ParentRecord,
    env: &Arc<dyn Environment>,
) -> Result<(), OpenError> {
    relink(file, parent, None, env)
}

/// Points the child in `file` at `parent`, with the linkage that holds the parent's `checksum`, if any.
pub fn relink(
    file: &Arc<dyn BlockFile>,
    parent: &ParentRecord,
    checksum: Option<Uuid>,
    env: &Arc<dyn Environment>,
) -> Result<(), OpenError> {
    super::writers::expire(parent.id);
    let locator = ParentLocator::new(parent);
    replace_locator(file, env, |_| {
        checksum.map(|sum| locator.with_linkages(parent.id, sum)).unwrap_or(locator)
    })
}

fn replace_locator(
    file: &Arc<dyn BlockFile>,
    env: &Arc<dyn Environment>,
    change: impl FnOnce(&ParentLocator) -> ParentLocator,
) -> Result<(), OpenError> {
    let container = begin(file, env, None)?;
    let no_room =
        || OpenError::unsupported(Format::Vhdx, "parent locator", "the metadata region has no room for it");
    let Some(locator) = &container.metadata.parent else {
        return Err(OpenError::unsupported(Format::Vhdx, "parent locator", "the disk has no parent"));
    };
    let bytes = change(locator).encode().ok_or_else(no_room)?;
    let place = place(&container, &**file, guid::PARENT_LOCATOR)?;
    let region = &container.regions.metadata;
    let len = u64::try_from(bytes.len()).unwrap_or(u64::MAX / 2);
    let at = free_place(place.taken, len, region.end - region.start).ok_or_else(no_room)?;
    file.write_all_at(&bytes, region.start + at).map_err(failed("parent locator"))?;
    let mut entry = [0; 8];
    let (at, len) = (u32::try_from(at), u32::try_from(len));
    let (Ok(at), Ok(len)) = (at, len) else { return Err(no_room()) };
    entry[..4].copy_from_slice(&at.to_le_bytes());
    entry[4..].copy_from_slice(&len.to_le_bytes());
    write_atomic(&**file, &entry, place.entry + 16)
}

/// The first offset with `len` free bytes in a metadata region of `region_len` bytes.
fn free_place(mut taken: Vec<Range<u64>>, len: u64, region_len: u64) -> Option<u64> {
    taken.sort_by_key(|range| range.start);
    let mut at = TABLE_LEN as u64;
    for range in taken.iter().filter(|range| !range.is_empty()) {
        if at + len <= range.start {
            break;
        }
        at = at.max(range.end.next_multiple_of(8));
    }
    (at + len <= region_len).then_some(at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_item_is_placed_in_first_large_enough_gap() {
        const START: u64 = 65_536;
        let taken = vec![START..START + 8, START + 100..START + 200];
        assert_eq!(free_place(taken.clone(), 92, 1 << 20), Some(START + 8));
        assert_eq!(free_place(taken.clone(), 93, 1 << 20), Some(START + 200));
        assert_eq!(free_place(taken, 93, START + 292), None);
        assert_eq!(free_place(Vec::new(), 8, START + 8), Some(START));
    }
}
