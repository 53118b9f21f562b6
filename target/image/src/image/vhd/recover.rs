//! Replays the [`journal`] that a killed process left beside a dynamic disk.
//!
//! The replay writes in the order of a flush and removes the journal last, so it can be interrupted and
//! repeated.
//!
//! Recovery must not undo what another program has written since. When Lunkeep opens the image for writing,
//! it removes the journal's tag, which invalidates the journal. A program that keeps the tag, such as QEMU,
//! either changes a block's table entry or sets bits in its bitmap, and recovery skips that block.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::bitmap;
use super::footer::Kind;
use super::journal::{self, Change, Owner, Records};
use super::layout::{FoundFooter, Layout, Shape, UNALLOCATED, find_footer};
use super::write_id;
use crate::image::{Access, BlockFile, Environment, Format, OpenError};

/// The combined changes of one block.
#[derive(Debug, Default)]
struct Block {
    /// The successive values of the block's table entry, oldest first. An interrupted flush may have written
    /// any of them.
    entries: Vec<u32>,
    /// The sectors to mark present in the bitmap at the block's newest location.
    sectors: Vec<Range<u64>>,
}

type Blocks = BTreeMap<u32, Block>;

fn failed(error: io::Error) -> OpenError {
    OpenError::io(Format::Vhd, "sidecar journal", error)
}

/// Returns whether a killed process left unflushed changes in the sidecar journal. With
/// [`Access::ReadWrite`], also applies them to `file`.
pub(super) fn recover_unflushed(
    file: &Arc<dyn BlockFile>,
    access: Access,
    env: &Arc<dyn Environment>,
) -> Result<bool, OpenError> {
    let Some(sidecar) = file.companion(false).map_err(failed)? else { return Ok(false) };
    let (file, found) = (&**file, find_footer(&**file)?);
    let pending = pending(file, &found, &*sidecar, &**env)?;
    if access == Access::ReadWrite {
        if let Some((shape, blocks)) = &pending {
            tracing::info!(blocks = blocks.len(), "recovering unflushed writes of a VHD that was not closed");
            apply(file, shape, blocks).map_err(failed)?;
            let id = env.content_guid().map_err(failed)?;
            write_id::renew(file, write_id::new(id, env.unix_time()))?;
        }
        journal::remove(file, &*sidecar).map_err(failed)?;
    }
    Ok(pending.is_some())
}

/// Whether the image needs no journal replay, or its journal exists and can be replayed in full.
pub(in crate::image) fn is_recoverable(
    file: &Arc<dyn BlockFile>,
    env: &dyn Environment,
) -> Result<bool, OpenError> {
    let found = find_footer(&**file)?;
    if found.footer.kind()? == Kind::Fixed {
        return Ok(true);
    }
    let Ok(copy) = &found.copy else { return Ok(false) };
    if copy.tag().is_none() {
        return Ok(true);
    }
    let Some(sidecar) = file.companion(false).map_err(failed)? else { return Ok(false) };
    let read = Owner::new(&found.footer, env).read(&*sidecar, env).map_err(failed)?;
    let Some(Records { changes, .. }) = read.filter(|records| records.belong_to(copy)) else {
        return Ok(false);
    };
    let blocks = pending(&**file, &found, &*sidecar, env)?.map(|(_, blocks)| blocks).unwrap_or_default();
    Ok(changes.iter().all(|change| blocks.contains_key(&change.block)))
}

/// The journal tag left in the footer copy by a process that did not close the file.
pub(in crate::image) fn stamp(file: &dyn BlockFile) -> Option<uuid::Uuid> {
    let copy = find_footer(file).ok()?.copy.ok()?;
    copy.stamp().and(copy.tag())
}

/// The changes in `sidecar`, if there are any and they match the current state of `file`.
fn pending(
    file: &dyn BlockFile,
    found: &FoundFooter,
    sidecar: &dyn BlockFile,
    env: &dyn Environment,
) -> Result<Option<(Shape, Blocks)>, OpenError> {
    let read = Owner::new(&found.footer, env).read(sidecar, env).map_err(failed)?;
    let Some(records) = read.filter(|records| !records.changes.is_empty()) else { return Ok(None) };
    if found.footer.kind()? == Kind::Fixed {
        return Ok(None);
    }
    let layout = Layout::load(file, found)?;
    layout.require_sound()?;
    // Ignore the journal if its tag appears in both footers. Lunkeep tags only the copy at offset 0, so a tag
    // in the trailing footer means that QEMU has modified the image and copied that footer to the end.
    let is_tagged =
        found.copy.as_ref().is_ok_and(|copy| records.belong_to(copy) && found.footer.tag() != copy.tag());
    let blocks = match combine(records.changes, &layout.shape).filter(|_| is_tagged) {
        Some(blocks) => applicable(file, blocks, &layout, found).map_err(failed)?,
        None => None,
    };
    if blocks.is_none() {
        tracing::warn!("ignoring the sidecar of a VHD: the image was changed after it was written");
    }
    Ok(blocks.map(|blocks| (layout.shape, blocks)))
}

/// Combines the changes per block. Returns `None` if they are inconsistent or out of range.
fn combine(changes: Vec<Change>, shape: &Shape) -> Option<Blocks> {
    let mut blocks = Blocks::new();
    for Change { block, old, new, sectors } in changes {
        let combined =
            blocks.entry(block).or_insert_with(|| Block { entries: vec![old], ..Block::default() });
        if combined.entries.last() != Some(&old) || sectors.end > shape.sectors_in(block) {
            return None;
        }
        if new != old {
            combined.entries.push(new);
            combined.sectors.clear();
        }
        combined.sectors.extend(Some(sectors).filter(|sectors| !sectors.is_empty()));
    }
    Some(blocks)
}

/// Returns the journalled changes for the blocks that no other program has modified. Returns `None` if
/// applying them would make the block table invalid.
fn applicable(
    file: &dyn BlockFile,
    blocks: Blocks,
    layout: &Layout,
    found: &FoundFooter,
) -> io::Result<Option<Blocks>> {
    let (mut table, mut kept) = (layout.table.clone(), Blocks::new());
    let mut bits = vec![0; usize::try_from(layout.shape.bitmap_len).unwrap_or(0)];
    for (index, block) in blocks {
        let entry = table.get_mut(usize::try_from(index).unwrap_or(usize::MAX));
        let (Some(entry), Some(&last)) = (entry, block.entries.last()) else { return Ok(None) };
        let mut unchanged = block.entries.contains(entry);
        if unchanged && *entry != last && *entry != UNALLOCATED {
            file.read_exact_at(&mut bits, u64::from(*entry) * 512)?;
            unchanged = bits.iter().all(|byte| *byte == 0);
        }
        if unchanged {
            *entry = last;
            kept.insert(index, block);
        }
    }
    Ok(layout.is_sound_with(&table, found).then_some(kept))
}

fn apply(file: &dyn BlockFile, shape: &Shape, blocks: &Blocks) -> io::Result<()> {
    // Sync first, so that the payload is durable before the bitmaps and table entries that refer to it.
    file.sync_data()?;
    let mut bits = vec![0; usize::try_from(shape.bitmap_len).unwrap_or(0)];
    let mut placed = Vec::new();
    for (block, Block { entries, sectors }) in blocks {
        let entry = entries.last().copied().unwrap_or(UNALLOCATED);
        if entry != UNALLOCATED && !sectors.is_empty() {
            let at = u64::from(entry) * 512;
            file.read_exact_at(&mut bits, at)?;
            sectors.iter().for_each(|sectors| bitmap::set(&mut bits, sectors.clone()));
            file.write_all_at(&bits, at)?;
        }
        if entries.len() > 1 {
            placed.push((shape.table_offset + u64::from(*block) * 4, entry));
        }
    }
    for (at, entry) in placed {
        file.write_all_at(&entry.to_be_bytes(), at)?;
    }
    file.sync_data()
}

#[cfg(test)]
#[path = "kill_tests.rs"]
mod tests;
