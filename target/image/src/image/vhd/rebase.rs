//! Changes a differencing disk's parent, or a disk's identity.
//!
//! The parent fields span two sectors under one checksum, so the header cannot be updated atomically. A new
//! header and the new names are first written after the last block, and the footers, one sector each, are
//! pointed at it. The header is then rewritten at its original offset, and the footers are pointed back.
//! After an interruption, each footer refers to a complete header, for either the old or the new parent.

use std::ops::Range;

use uuid::Uuid;

use super::fingerprint::Fingerprint;
use super::footer::{FOOTER_LEN, Footer, Kind};
use super::header::{HEADER_LEN, Header, Locator, MAX_LOCATOR_TEXT, locator_texts};
use super::layout::{FoundFooter, Layout, Shape, UNALLOCATED, find_footer};
use super::{move_footer, repair_tail};
use crate::image::{BlockFile, Format, OpenError, ParentRecord};

type Text = ([u8; 4], Vec<u8>);

fn failed(e: std::io::Error) -> OpenError {
    OpenError::io(Format::Vhd, "file", e)
}

fn to_u64(len: usize) -> u64 {
    u64::try_from(len).unwrap_or(u64::MAX / 2)
}

/// Points the disk at `parent`. The `fingerprint` is replaced in the same step.
pub fn relink(
    file: &dyn BlockFile,
    parent: &ParentRecord,
    fingerprint: Option<Fingerprint>,
) -> Result<(), OpenError> {
    let found = find_footer(file)?;
    let refuse = |field, detail: String| Err(OpenError::unsupported(Format::Vhd, field, detail));
    if found.footer.has_saved_state() {
        return refuse(
            "footer saved state",
            "the disk belongs to a virtual machine whose state is saved".to_owned(),
        );
    }
    if found.footer.kind()? != Kind::Differencing {
        return refuse("parent", "the disk has no parent".to_owned());
    }
    let texts = locator_texts(parent);
    if texts.iter().any(|(_, text)| to_u64(text.len()) > u64::from(MAX_LOCATOR_TEXT)) {
        return refuse("parent", format!("the path {} is too long", parent.absolute));
    }
    let layout = Layout::load(file, &found)?;
    layout.require_sound()?;
    repair_tail(file, &found, &layout)?;
    let found = find_footer(file)?;

    let header =
        |locators: &[Locator]| layout.header.with_parent(parent, locators).with_fingerprint(fingerprint);
    let header_at = write_temporary_header(file, &found, &layout, header, &texts)?;
    write_footers(file, &found.footer.with_data_offset(header_at))?;
    write_final_header(file, &found, &layout, header, &texts)?;
    write_footers(file, &found.footer)?;

    let found = find_footer(file)?;
    let layout = Layout::load(file, &found)?;
    repair_tail(file, &found, &layout).map(|_| ())
}

/// Changes the paths of the disk's parent, and keeps its fingerprint.
pub fn set_parent_path(file: &dyn BlockFile, parent: &ParentRecord) -> Result<(), OpenError> {
    relink(file, parent, Layout::load(file, &find_footer(file)?)?.header.fingerprint())
}

/// Makes the disk accept both its parent's current identity, `now`, and its future one, `next`.
pub(super) fn expect_parent(file: &dyn BlockFile, now: Uuid, next: Uuid) -> Result<(), OpenError> {
    let found = find_footer(file)?;
    let layout = Layout::load(file, &found)?;
    layout.header.with_parent_ids(now, next).replace(file, found.footer.data_offset())
}

/// Sets the disk's unique ID, and clears the write ID that belonged to the old one.
pub(super) fn set_identity(file: &dyn BlockFile, id: Uuid) -> Result<(), OpenError> {
    set_ids(file, (id, Uuid::nil()))
}

/// Sets the disk's unique ID and its write ID.
pub(in crate::image) fn set_ids(file: &dyn BlockFile, (id, write_id): (Uuid, Uuid)) -> Result<(), OpenError> {
    update_footer(file, |footer| footer.with_unique_id(id).with_write_id(write_id))
}

pub(super) fn update_footer(
    file: &dyn BlockFile,
    update: impl FnOnce(&Footer) -> Footer,
) -> Result<(), OpenError> {
    let found = find_footer(file)?;
    let footer = update(&found.footer);
    if found.footer.kind()? == Kind::Fixed {
        file.write_all_at(footer.bytes(), found.body_end()).map_err(failed)?;
        return file.sync_data().map_err(failed);
    }
    let layout = Layout::load(file, &found)?;
    layout.require_sound()?;
    repair_tail(file, &found, &layout)?;
    write_footers(file, &footer)
}

fn end_of(layout: &Layout) -> u64 {
    layout.scan.end.max(layout.metadata_end).next_multiple_of(512)
}

/// Lays out the parent's path names consecutively from offset `at`. Returns their locators and the end
/// offset.
fn consecutive_locators(texts: &[Text], mut at: u64) -> (Vec<Locator>, u64) {
    let mut locators = Vec::new();
    for (platform, text) in texts {
        locators.push(locator(platform, text, at));
        at += to_u64(text.len()).next_multiple_of(512);
    }
    (locators, at)
}

/// Writes the parent's path names and a temporary header after the last block. Returns the header's offset.
fn write_temporary_header(
    file: &dyn BlockFile,
    found: &FoundFooter,
    layout: &Layout,
    header: impl Fn(&[Locator]) -> Header,
    texts: &[Text],
) -> Result<u64, OpenError> {
    let (locators, at) = consecutive_locators(texts, end_of(layout));
    let len = Shape::file_len(at + HEADER_LEN as u64);
    move_footer(file, &found.footer, len).map_err(failed)?;
    write(file, &header(&locators), at, &locators, texts)?;
    Ok(at)
}

/// Writes the header at its original offset, and the parent's names in the first free space, which is usually
/// where the old names were.
fn write_final_header(
    file: &dyn BlockFile,
    found: &FoundFooter,
    layout: &Layout,
    header: impl Fn(&[Locator]) -> Header,
    texts: &[Text],
) -> Result<(), OpenError> {
    let home = found.footer.data_offset();
    let (shape, slot) = (&layout.shape, layout.shape.slot_len());
    let table = shape.table_offset..shape.table_offset + u64::from(layout.header.table_entries()) * 4;
    let mut taken: Vec<Range<u64>> = vec![0..512, home..home + HEADER_LEN as u64, table];
    let places = layout.table.iter().filter(|place| **place != UNALLOCATED);
    taken.extend(places.map(|place| u64::from(*place) * 512..u64::from(*place) * 512 + slot));
    taken.sort_by_key(|range| range.start);
    let end = end_of(layout);
    let mut fit = |(platform, text): &Text| {
        let len = to_u64(text.len()).next_multiple_of(512);
        let at = gap(&taken, len, end)?;
        taken.insert(taken.partition_point(|range| range.start < at), at..at + len);
        Some(locator(platform, text, at))
    };
    let locators: Option<Vec<Locator>> = texts.iter().map(&mut fit).collect();
    // If the parent's path names do not fit in earlier gaps, leave them after the last block.
    let locators = locators.unwrap_or_else(|| consecutive_locators(texts, end).0);
    write(file, &header(&locators), home, &locators, texts)
}

/// The first multiple of 512 with `len` free bytes before `end`.
fn gap(taken: &[Range<u64>], len: u64, end: u64) -> Option<u64> {
    let mut at = 512;
    for range in taken {
        if at + len <= range.start {
            break;
        }
        at = at.max(range.end.next_multiple_of(512));
    }
    (at + len <= end).then_some(at)
}

fn locator(platform: &[u8; 4], text: &[u8], offset: u64) -> Locator {
    Locator::new(*platform, u32::try_from(text.len()).unwrap_or(u32::MAX), offset)
}

fn write(
    file: &dyn BlockFile,
    header: &Header,
    header_at: u64,
    locators: &[Locator],
    texts: &[Text],
) -> Result<(), OpenError> {
    for (locator, (_, text)) in locators.iter().zip(texts) {
        file.write_all_at(text, locator.offset).map_err(failed)?;
    }
    file.write_all_at(header.bytes(), header_at).map_err(failed)?;
    file.sync_data().map_err(failed)
}

/// Writes both footers, starting with the authoritative one at the end.
fn write_footers(file: &dyn BlockFile, footer: &Footer) -> Result<(), OpenError> {
    let end = file.len().map_err(failed)? - FOOTER_LEN as u64;
    for at in [end, 0] {
        file.write_all_at(footer.bytes(), at).map_err(failed)?;
        file.sync_data().map_err(failed)?;
    }
    Ok(())
}
