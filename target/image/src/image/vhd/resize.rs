//! Resizes a closed VHD.
//!
//! The header's first sector and each footer are written atomically, as single sectors, after everything that
//! they refer to is durable. For a larger table, all [metadata](super::metadata) is rewritten.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::footer::{FOOTER_LEN, Footer, Kind};
use super::layout::{FoundFooter, Layout, Shape, UNALLOCATED, find_footer};
use super::metadata::Metadata;
use super::{conform, fixed, pack, repair_tail, write_footers};
use crate::image::pack::PackError;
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
    match found.footer.kind()? {
        Kind::Fixed => resize_fixed(file, &found, &found.footer.with_size(size)),
        Kind::Dynamic | Kind::Differencing => resize_dynamic(file, size),
    }?;
    conform(file)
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
    // A fixed disk has no footer copy, so a footer is written at the new end before the old one is removed. While
    // there are two, the last has the smaller size, so that the disk never contains the other.
    let store = |footer: &Footer, at| {
        file.write_all_at(footer.bytes(), at).and_then(|()| file.sync_data()).map_err(failed)
    };
    if size < old {
        store(footer, found.body_end())?;
    } else if size > old {
        store(&found.footer, size)?;
        file.zero_range(old..found.len.min(size)).map_err(failed)?;
        file.reserve(old..size).map_err(failed)?;
        file.sync_data().map_err(failed)?;
    }
    store(footer, size)?;
    file.set_len(size + FOOTER_LEN as u64).and_then(|()| file.sync_data()).map_err(failed)
}

/// Clears the footer that a release up to 0.1.3 left inside a fixed disk, if its shrink to `size` was
/// interrupted.
pub(super) fn undo_shrink(file: &Arc<dyn BlockFile>, size: u64) -> Result<(), OpenError> {
    let file = &**file;
    let found = find_footer(file)?;
    if found.footer.kind()? != Kind::Fixed || size.saturating_add(FOOTER_LEN as u64) > fixed::size(&found)? {
        return Ok(());
    }
    let mut there = [0; FOOTER_LEN];
    file.read_exact_at(&mut there, size).map_err(failed)?;
    // The footers of earlier releases differ in their write ID.
    if Footer::parse(there).map(|left| left.without_marks())
        != Ok(found.footer.with_size(size).without_marks())
    {
        return Ok(());
    }
    file.write_all_at(&[0; FOOTER_LEN], size).map_err(failed)
}

fn resize_dynamic(file: &dyn BlockFile, size: u64) -> Result<(), OpenError> {
    let found = find_footer(file)?;
    let layout = Layout::load(file, &found)?;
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
        let mut metadata = Metadata::read(file, &found.footer, &layout)?;
        metadata.entries = shape.blocks;
        metadata.write(file, &find_footer(file)?, &layout)?;
    } else if shape.blocks > layout.shape.blocks {
        // Mark the added blocks as unallocated, because table entries past the old end may contain garbage.
        let at = |blocks: u32| layout.shape.table_offset + u64::from(blocks) * 4;
        let fresh =
            vec![0xff; usize::try_from(u64::from(shape.blocks - layout.shape.blocks) * 4).unwrap_or(0)];
        file.write_all_at(&fresh, at(layout.shape.blocks)).map_err(failed)?;
    }
    file.sync_data().map_err(failed)?;
    let footer = find_footer(file)?.footer.with_size(size);
    write_footers(file, &footer).map_err(failed)?;
    if shape.blocks < layout.shape.blocks
        && layout.block_map.is_none()
        && let Err(error) = shorten_table(file)
    {
        tracing::warn!(%error, "cannot shorten the block table of a VHD");
    }
    Ok(())
}

/// Gives the table one entry per block, as the specification recommends.
fn shorten_table(file: &dyn BlockFile) -> Result<(), PackError> {
    let found = find_footer(file)?;
    let layout = Layout::load(file, &found)?;
    Metadata::read(file, &found.footer, &layout)?.write(file, &found, &layout)?;
    // Fill the space that the table has left. With other gaps, that could take long.
    if layout.scan.unused == 0 { pack::compact(file, &mut |_| ControlFlow::Continue(())) } else { Ok(()) }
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
