//! Resizes a closed VHD.
//!
//! The header's first sector and each footer are written atomically, as single sectors, after everything that
//! they refer to is durable. A larger table is placed after the last block, and the header is pointed at it.

use std::ops::Range;
use std::sync::Arc;

use super::footer::{FOOTER_LEN, Footer, Kind};
use super::layout::{FoundFooter, Layout, Shape, UNALLOCATED, find_footer};
use super::{fixed, move_footer, repair_tail};
use crate::image::{BlockFile, Format, OpenError};
use crate::limits::MAX_VHD_BLOCKS;

/// 2040 GiB.
const MAX_SIZE: u64 = 2040 << 30;

fn failed(e: std::io::Error) -> OpenError {
    OpenError::io(Format::Vhd, "file", e)
}

/// Resizes the disk to `size` bytes. A removed range must already be zero; an added range reads as zero.
pub(super) fn resize(file: &Arc<dyn BlockFile>, size: u64) -> Result<(), OpenError> {
    let refuse = |detail: String| Err(OpenError::unsupported(Format::Vhd, "size", detail));
    if size == 0 || !size.is_multiple_of(512) || size > MAX_SIZE {
        return refuse(format!("{size} bytes; it must be a multiple of 512, from 512 bytes to 2040 GiB"));
    }
    let file = &**file;
    if file.is_device() {
        return refuse(
            "a VHD on a block device cannot be resized: its footer must end the device".to_owned(),
        );
    }
    let found = find_footer(file)?;
    if found.footer.has_saved_state() {
        return refuse("the disk belongs to a virtual machine whose state is saved".to_owned());
    }
    let footer = found.footer.with_size(size);
    match found.footer.kind()? {
        Kind::Fixed => resize_fixed(file, &found, &footer),
        Kind::Dynamic | Kind::Differencing => resize_dynamic(file, &footer),
    }
}

fn resize_fixed(file: &dyn BlockFile, found: &FoundFooter, footer: &Footer) -> Result<(), OpenError> {
    let (old, size) = (fixed::size(found)?, footer.disk_size());
    // Preallocate the added space, to detect a full file system before changing anything. On failure, free
    // any space that was allocated.
    if size > old
        && let Err(error) = file.reserve(found.len..size + FOOTER_LEN as u64)
    {
        let _ = file.set_len(found.len);
        return Err(failed(error));
    }
    // A fixed disk has no footer copy, so write the new footer before removing the old one.
    file.write_all_at(footer.bytes(), size).map_err(failed)?;
    file.sync_data().map_err(failed)?;
    if size < old {
        file.set_len(size + FOOTER_LEN as u64).map_err(failed)?;
    } else {
        let footer_was = found.body_end();
        let range: Range<u64> = old.min(footer_was)..found.len.min(size);
        if !range.is_empty() {
            file.zero_range(range).map_err(failed)?;
        }
        file.reserve(old..size).map_err(failed)?;
    }
    file.sync_data().map_err(failed)
}

/// Clears the footer that an interrupted shrink to `size` left inside a fixed disk. A shrink writes the new
/// footer before it truncates the file.
pub(super) fn undo_shrink(file: &Arc<dyn BlockFile>, size: u64) -> Result<(), OpenError> {
    let file = &**file;
    let found = find_footer(file)?;
    if found.footer.kind()? != Kind::Fixed || size.saturating_add(FOOTER_LEN as u64) > fixed::size(&found)? {
        return Ok(());
    }
    let mut there = [0; FOOTER_LEN];
    file.read_exact_at(&mut there, size).map_err(failed)?;
    // The disk may have been written since, which renews its write ID.
    let left = Footer::parse(there).map(|left| left.with_write_id(found.footer.write_id()));
    if left != Ok(found.footer.with_size(size)) {
        return Ok(());
    }
    file.write_all_at(&[0; FOOTER_LEN], size).map_err(failed)
}

fn resize_dynamic(file: &dyn BlockFile, footer: &Footer) -> Result<(), OpenError> {
    let size = footer.disk_size();
    let found = find_footer(file)?;
    let mut layout = Layout::load(file, &found)?;
    layout.require_sound()?;
    repair_tail(file, &found, &layout)?;
    let block_size = layout.header.block_size();
    let shape =
        Shape::new(size, block_size, layout.shape.table_offset).filter(|s| s.blocks <= MAX_VHD_BLOCKS);
    let Some(shape) = shape else {
        return Err(OpenError::unsupported(Format::Vhd, "size", format!("{size} bytes need larger blocks"))
            .advise("convert the image"));
    };
    if size > layout.shape.size {
        clear_tail(file, &layout)?;
    }
    if shape.blocks > layout.header.table_entries() {
        move_table(file, &found, &layout, shape.blocks)?;
        layout = Layout::load(file, &find_footer(file)?)?;
    } else if shape.blocks > layout.shape.blocks {
        // Mark the added blocks as unallocated, because table entries past the old end may contain garbage.
        let at = |blocks: u32| layout.shape.table_offset + u64::from(blocks) * 4;
        let fresh =
            vec![0xff; usize::try_from(u64::from(shape.blocks - layout.shape.blocks) * 4).unwrap_or(0)];
        file.write_all_at(&fresh, at(layout.shape.blocks)).map_err(failed)?;
    }
    file.sync_data().map_err(failed)?;
    let len = file.len().map_err(failed)?;
    debug_assert!(layout.scan.end <= len);
    file.write_all_at(footer.bytes(), len - FOOTER_LEN as u64).map_err(failed)?;
    file.sync_data().map_err(failed)?;
    file.write_all_at(footer.bytes(), 0).map_err(failed)?;
    file.sync_data().map_err(failed)
}

/// Zeroes the part of the last block that lies past the end of the disk.
fn clear_tail(file: &dyn BlockFile, layout: &Layout) -> Result<(), OpenError> {
    let shape = &layout.shape;
    let Some(place) = layout.table.last().filter(|place| **place != UNALLOCATED) else { return Ok(()) };
    let payload = u64::from(*place) * 512 + shape.bitmap_len;
    let used = shape.sectors_in(shape.blocks - 1) * 512;
    let range = payload + used..payload + shape.block_size;
    if range.is_empty() { Ok(()) } else { file.zero_range(range).map_err(failed) }
}

/// Writes a table for `blocks` blocks, plus spare entries, after the last block, and points the header at it.
fn move_table(
    file: &dyn BlockFile,
    found: &FoundFooter,
    layout: &Layout,
    blocks: u32,
) -> Result<(), OpenError> {
    let entries = blocks.saturating_add(blocks / 4).min(MAX_VHD_BLOCKS).max(blocks).next_multiple_of(128);
    let at = layout.scan.end.max(layout.metadata_end).next_multiple_of(512);
    let end = at + u64::from(entries) * 4;
    let len = Shape::file_len(end);
    move_footer(file, &found.footer, len).map_err(failed)?;
    let mut table: Vec<u8> = layout.table.iter().flat_map(|place| place.to_be_bytes()).collect();
    table.resize(usize::try_from(u64::from(entries) * 4).unwrap_or(0), 0xff);
    file.write_all_at(&table, at).map_err(failed)?;
    file.sync_data().map_err(failed)?;
    layout.header.with_table(at, entries).replace(file, found.footer.data_offset())
}
