//! Rewrites the metadata of a closed dynamic disk, for a larger table, another parent or a repair.
//!
//! The result has the header, table, block map and locators in this order before the first block, as `vhd-util`
//! requires. The blocks in the way and a temporary copy of the metadata are first written after the last block,
//! and the footers, one sector each, are pointed at that copy. The metadata is then written at the start, and the
//! footers are pointed back. After an interruption, each footer refers to a complete set, old or new.

use super::block_map::{self, Content};
use super::bytes::put;
use super::fingerprint::{FINGERPRINT_LEN, Fingerprint};
use super::footer::Footer;
use super::header::{HEADER_LEN, Header, Text, encode_locators};
use super::layout::{FoundFooter, Layout, Shape, UNALLOCATED, find_footer};
use super::{move_footer, repair_tail, write_footers};
use crate::image::pack::copy;
use crate::image::{BlockFile, Format, OpenError};
use crate::limits::MAX_VHD_BLOCKS;

const HEADER_AT: u64 = 512;
/// Bytes of a block that are copied at a time.
const STEP: usize = 1 << 20;

fn failed(error: std::io::Error) -> OpenError {
    OpenError::io(Format::Vhd, "file", error)
}

/// What [`Metadata::write`] stores.
#[derive(Debug)]
pub(super) struct Metadata {
    pub(super) header: Header,
    /// The number of table entries.
    pub(super) entries: u32,
    pub(super) texts: Vec<Text>,
    pub(super) fingerprint: Option<Fingerprint>,
    block_map: Option<Content>,
}

impl Metadata {
    /// The present metadata of `file`, with an empty block map if that is missing.
    pub(super) fn read(file: &dyn BlockFile, footer: &Footer, layout: &Layout) -> Result<Self, OpenError> {
        let header = layout.header.clone();
        let block_map = match &layout.block_map {
            Some(map) => Some(map.read(file, |block| layout.block_at(block).is_some()).map_err(failed)?.0),
            None => block_map::is_required(footer, &header).then(Content::empty),
        };
        // The specification has one entry per block, but blktap needs its spare ones to grow the disk.
        let entries = if block_map.is_some() {
            header.table_entries().min(MAX_VHD_BLOCKS)
        } else {
            layout.shape.blocks
        };
        let texts = header.locators().map(|locator| locator.text(file)).collect::<Option<_>>();
        let texts = texts.ok_or_else(|| {
            OpenError::damaged(Format::Vhd, "parent locator", "it is too long or unreadable")
        })?;
        Ok(Self { header, entries, texts, fingerprint: layout.fingerprint, block_map })
    }

    /// The bytes to write at `at`.
    fn encode(&self, table: &[u32], at: u64) -> Vec<u8> {
        let mut bytes = vec![0; HEADER_LEN];
        bytes.extend(table.iter().flat_map(|place| place.to_be_bytes()));
        bytes.resize(HEADER_LEN + (self.entries as usize * 4).next_multiple_of(512), 0xff);
        if let Some(map) = &self.block_map {
            bytes.extend(map.encode(at + bytes.len() as u64, self.entries));
        }
        let (locators, names) = encode_locators(&self.texts, at + bytes.len() as u64);
        bytes.extend(names);
        let mut header =
            self.header.with_table(at + HEADER_LEN as u64, self.entries).with_locators(&locators);
        if let Some((locator, fingerprint)) = locators.first().zip(self.fingerprint) {
            let within = usize::try_from(locator.fingerprint_at() - at).unwrap_or(usize::MAX);
            put(&mut bytes, within, &fingerprint.encode());
            header = header.without_fingerprint();
        }
        put(&mut bytes, 0, header.bytes());
        bytes
    }

    /// Replaces the metadata of `file`, which `found` and `layout` describe.
    pub(super) fn write(
        &self,
        file: &dyn BlockFile,
        found: &FoundFooter,
        layout: &Layout,
    ) -> Result<(), OpenError> {
        layout.require_sound()?;
        repair_tail(file, found, layout)?;
        let shape = layout.shape;
        let mut table = layout.table.clone();
        let len = self.encode(&table, HEADER_AT).len() as u64;
        let mut end = layout.scan.end.max(HEADER_AT + len);
        let mut moves = Vec::new();
        for place in table.iter_mut().filter(|place| u64::from(**place) * 512 < HEADER_AT + len) {
            let to = shape.slot_after(end);
            moves.push((u64::from(*place) * 512, to));
            let sector = u32::try_from(to / 512).ok().filter(|sector| *sector != UNALLOCATED);
            *place = sector.ok_or_else(|| failed(std::io::ErrorKind::FileTooLarge.into()))?;
            end = to + shape.slot_len();
        }
        let temporary = end.next_multiple_of(512);
        move_footer(file, &found.footer, Shape::file_len(temporary + len)).map_err(failed)?;
        let mut buffer = vec![0; STEP];
        for (from, to) in moves {
            copy(file, from..from + shape.slot_len(), to, &mut buffer).map_err(failed)?;
        }
        for at in [temporary, HEADER_AT] {
            file.write_all_at(&self.encode(&table, at), at).map_err(failed)?;
            file.sync_data().map_err(failed)?;
            write_footers(file, &found.footer.with_data_offset(at)).map_err(failed)?;
        }
        let found = find_footer(file)?;
        repair_tail(file, &found, &Layout::load(file, &found)?).map(drop)
    }
}

/// Whether a block precedes metadata. The layout that a program other than blktap has chosen is left alone.
pub(super) fn is_misplaced(footer: &Footer, layout: &Layout) -> bool {
    let end = layout.metadata_end();
    (footer.is_ours() || layout.block_map.is_some())
        && layout.table.iter().any(|place| u64::from(*place) * 512 < end)
}

/// Repairs what other programs would reject in the metadata, as releases up to 0.1.3 or a crash have left it, and
/// makes room for a fingerprint. Returns whether `found` and `layout` are outdated.
pub(super) fn repair(file: &dyn BlockFile, found: &FoundFooter, layout: &Layout) -> Result<bool, OpenError> {
    let (footer, header) = (&found.footer, &layout.header);
    let lacks_map = layout.block_map.is_none() && block_map::is_required(footer, header);
    let lacks_room = layout.fingerprint_at.is_none() && header.locators().next().is_some();
    if lacks_map || lacks_room || is_misplaced(footer, layout) {
        Metadata::read(file, footer, layout)?.write(file, found, layout)?;
        return repair_header(file).map(|()| true);
    }
    if let Some(map) = &layout.block_map
        && map.retain(file, |block| layout.block_at(block).is_some()).map_err(failed)?
    {
        file.sync_data().map_err(failed)?;
    }
    if header.has_obsolete_marks() {
        repair_header(file)?;
    }
    Ok(header.has_obsolete_marks())
}

/// Removes what releases up to 0.1.3 left after the parent's name.
fn repair_header(file: &dyn BlockFile) -> Result<(), OpenError> {
    let found = find_footer(file)?;
    let layout = Layout::load(file, &found)?;
    let id = layout.header.parent_id();
    if layout.header.parent_ids() == [id, id] {
        layout.header.with_parent_ids(id, id).replace(file, found.footer.data_offset())?;
    }
    if layout.header.fingerprint().is_some() {
        set_fingerprint(file, layout.fingerprint)?;
    }
    Ok(())
}

/// Replaces or removes the fingerprint in a closed child. One without a locator cannot get a fingerprint.
pub(in crate::image) fn set_fingerprint(
    file: &dyn BlockFile,
    fingerprint: Option<Fingerprint>,
) -> Result<(), OpenError> {
    let found = find_footer(file)?;
    let layout = Layout::load(file, &found)?;
    if let Some(at) = layout.fingerprint_at {
        let bytes = fingerprint.map_or([0; FINGERPRINT_LEN], |fingerprint| fingerprint.encode());
        file.write_all_at(&bytes, at).and_then(|()| file.sync_data()).map_err(failed)?;
    }
    let is_needed = layout.fingerprint_at.is_none() && layout.fingerprint == fingerprint;
    if layout.header.fingerprint().is_some() && !is_needed {
        layout.header.without_fingerprint().replace(file, found.footer.data_offset())?;
    }
    Ok(())
}
