//! Reads the top-level structures of a VHDX file, each validated before the next relies on it: identifier,
//! headers, log, region table, metadata.
//!
//! Nothing is written. Sizes from the file are checked against its length before they are used to allocate
//! memory.

use std::ops::Range;
use std::sync::Arc;

use super::bat::{Entry, Shape, State};
use super::header::Headers;
use super::log_entry::Ring;
use super::metadata::Metadata;
use super::region::{self, RegionTable, TableError};
use super::replay::Replay;
use super::{MIB, SIGNATURE, le};
use crate::image::{BlockFile, Format, OpenError, Severity};

/// Length in bytes of the creator field in the file identifier.
const CREATOR_LEN: usize = 512;

/// The validated top-level structures of a file.
#[derive(Debug)]
pub(super) struct Container {
    /// The file, with any pending log replay applied in memory.
    pub(super) view: Arc<dyn BlockFile>,
    /// Length of `view` in bytes.
    pub(super) len: u64,
    /// The program that made the file.
    pub(super) creator: String,
    /// The file's two headers.
    pub(super) headers: Headers,
    /// Location of the log. A file that needs no replay is allowed to have no log.
    pub(super) ring: Option<Ring>,
    /// The log entries that must be replayed.
    pub(super) replay: Option<Replay>,
    /// Locations of the BAT and the metadata.
    pub(super) regions: RegionTable,
    /// The virtual disk's parameters.
    pub(super) metadata: Metadata,
    /// Layout of the BAT.
    pub(super) shape: Shape,
    /// Ranges that no block may overlap.
    pub(super) reserved: Reserved,
    /// Findings that do not prevent the file from being used.
    pub(super) anomalies: Vec<(Severity, String)>,
}

/// The named ranges of the file that hold structures other than blocks, sorted and disjoint.
#[derive(Clone, Debug, Default)]
pub(super) struct Reserved(Vec<(Range<u64>, &'static str)>);

/// An entry of the block allocation table that cannot be followed.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidEntry {
    #[error("the bitmap at entry {index} has the invalid offset {offset}")]
    BitmapOffset { index: u64, offset: u64 },
    #[error("the bitmap at entry {index} has the state {state:?}")]
    BitmapState { index: u64, state: State },
    #[error("block {0} is marked partially present, but the disk has no parent")]
    NoParent(u64),
    #[error("block {block} has the unknown state {state}")]
    BlockState { block: u64, state: u8 },
    #[error("block {block} is at {offset}, outside the file")]
    Outside { block: u64, offset: u64 },
    #[error("block {block} is at {offset}, overlapping the {part}")]
    Overlap { block: u64, offset: u64, part: &'static str },
    #[error("entry {index} of its table is at {offset}, overlapping another block")]
    Shared { index: u64, offset: u64 },
}

impl From<InvalidEntry> for crate::image::DiskError {
    fn from(entry: InvalidEntry) -> Self {
        Self::Corrupt(entry.to_string())
    }
}

impl Reserved {
    /// The name of the structure that `range` overlaps, if any.
    pub(super) fn hit(&self, range: &Range<u64>) -> Option<&'static str> {
        let after = self.0.partition_point(|(there, _)| there.end <= range.start);
        self.0.get(after).filter(|(there, _)| there.start < range.end).map(|(_, name)| *name)
    }

    /// The offset of the sector bitmap that `entry`, at `index`, points to. It must lie in the first `limit`
    /// bytes of the file.
    ///
    /// # Errors
    /// Returns a message if the entry's state or offset is invalid.
    pub(super) fn bitmap_at(
        &self,
        index: u64,
        entry: Entry,
        limit: u64,
    ) -> Result<Option<u64>, InvalidEntry> {
        match entry.state() {
            State::FullyPresent => {
                let offset = entry.offset();
                let fits = offset >= MIB && offset.checked_add(MIB).is_some_and(|end| end <= limit);
                if !fits || self.hit(&(offset..offset.saturating_add(MIB))).is_some() {
                    return Err(InvalidEntry::BitmapOffset { index, offset });
                }
                Ok(Some(offset))
            }
            State::NotPresent => Ok(None),
            state => Err(InvalidEntry::BitmapState { index, state }),
        }
    }

    /// End offset of the last range.
    pub(super) fn end(&self) -> u64 {
        self.0.last().map_or(MIB, |(range, _)| range.end)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Range<u64>> {
        self.0.iter().map(|(range, _)| range)
    }
}

impl Container {
    /// Reads and validates the structures of `file`.
    ///
    /// # Errors
    /// Fails if a structure is unreadable, invalid or unsupported. The error names it.
    pub(super) fn read(file: &Arc<dyn BlockFile>) -> Result<Self, OpenError> {
        let len = file.len().map_err(|e| OpenError::io(Format::Vhdx, "length", e))?;
        let creator = identifier(file.as_ref(), len)?;
        let headers = Headers::read(file.as_ref())
            .map_err(|e| OpenError::io(Format::Vhdx, "headers", e))?
            .map_err(|detail| damaged("headers", detail.to_string()))?;
        let mut anomalies = Vec::new();
        if let Some((number, reason)) = headers.invalid() {
            // One invalid header is normal after a crash during a header write. The next write session
            // rewrites both headers.
            anomalies.push((
                Severity::Note,
                format!("header {number} is not valid ({reason}); the other one is used"),
            ));
        }
        let ring = ring(&headers, len)?;
        let dirty = !headers.current().log.is_nil();
        let replay = match ring {
            Some(ring) if dirty => Some(Replay::find(file.as_ref(), ring, headers.current().log)?),
            None if dirty => {
                return Err(damaged("log", "it has to be replayed, but has no length".to_owned()));
            }
            _ => None,
        };
        let view: Arc<dyn BlockFile> = match &replay {
            None => Arc::clone(file),
            Some(replay) => replay.overlay(file).map_err(|e| OpenError::io(Format::Vhdx, "log", e))?,
        };
        let len = view.len().map_err(|e| OpenError::io(Format::Vhdx, "length", e))?;
        let regions = region_table(view.as_ref(), &mut anomalies)?;
        let reserved = reserve(&regions, ring, len)?;
        let metadata = Metadata::read(view.as_ref(), regions.metadata.clone())?;
        let shape = Shape::new(metadata.block_size, metadata.size, metadata.logical_sector);
        let shape = if metadata.parent.is_some() { shape.with_bitmaps() } else { shape };
        let entries = shape.entries();
        let fit = (regions.bat.end - regions.bat.start) / 8;
        if entries > fit {
            return Err(damaged(
                "block allocation table",
                format!("the disk needs {entries} entries, but the region holds {fit}"),
            ));
        }
        Ok(Self { view, len, creator, headers, ring, replay, regions, metadata, shape, reserved, anomalies })
    }

    /// The file range of the BAT entries that are in use.
    pub(super) fn bat(&self) -> Range<u64> {
        self.regions.bat.start..self.regions.bat.start + self.shape.entries() * 8
    }
}

fn damaged(field: &'static str, detail: String) -> OpenError {
    OpenError::damaged(Format::Vhdx, field, detail)
}

fn identifier(file: &dyn BlockFile, len: u64) -> Result<String, OpenError> {
    if len < MIB {
        return Err(damaged("file", format!("it is {len} bytes long; the headers alone take 1 MiB")));
    }
    let mut buf = [0; 8 + CREATOR_LEN];
    file.read_exact_at(&mut buf, 0).map_err(|e| OpenError::io(Format::Vhdx, "identifier", e))?;
    if !buf.starts_with(SIGNATURE) {
        return Err(damaged("identifier", "the file does not start with \"vhdxfile\"".to_owned()));
    }
    Ok(le::utf16(&buf[8..]))
}

fn ring(headers: &Headers, len: u64) -> Result<Option<Ring>, OpenError> {
    let header = headers.current();
    if !header.log.is_nil() && header.log_version != 0 {
        return Err(OpenError::unsupported(
            Format::Vhdx,
            "log version",
            format!("it is {}, only 0 is supported", header.log_version),
        ));
    }
    let (offset, length) = (header.log_offset, u64::from(header.log_length));
    if length == 0 {
        return Ok(None);
    }
    let fits = offset >= MIB
        && offset.is_multiple_of(MIB)
        && length.is_multiple_of(MIB)
        && offset.checked_add(length).is_some_and(|end| end <= len);
    if !fits {
        return Err(damaged(
            "log",
            format!(
                "offset {offset} and length {length} must be whole MiBs past the first, within the {len} bytes of the file"
            ),
        ));
    }
    Ok(Some(Ring { offset, len: header.log_length }))
}

fn region_table(
    file: &dyn BlockFile,
    anomalies: &mut Vec<(Severity, String)>,
) -> Result<RegionTable, OpenError> {
    let mut copies = Vec::with_capacity(2);
    for offset in region::TABLE_OFFSETS {
        let mut buf = vec![0; region::TABLE_LEN];
        file.read_exact_at(&mut buf, offset).map_err(|e| OpenError::io(Format::Vhdx, "region table", e))?;
        copies.push(RegionTable::decode(&buf));
    }
    let unusable = |n: usize, reason: &str| {
        (Severity::Error, format!("region table {n} is not valid ({reason}); the other copy is used"))
    };
    let (second, first) = (copies.pop(), copies.pop());
    match (first, second) {
        (Some(Err(TableError::Unknown(id))), _)
        | (Some(Err(TableError::Damaged(_))), Some(Err(TableError::Unknown(id)))) => {
            Err(OpenError::unsupported(
                Format::Vhdx,
                "region table",
                format!("the file requires the unknown region {id}"),
            ))
        }
        (Some(Ok(first)), Some(second)) => {
            match second {
                Ok(second) if second == first => {}
                Ok(_) => anomalies
                    .push((Severity::Error, "the two region tables differ; the first is used".to_owned())),
                Err(TableError::Damaged(reason)) => anomalies.push(unusable(2, &reason)),
                Err(TableError::Unknown(id)) => {
                    anomalies.push(unusable(2, &format!("it requires the region {id}")))
                }
            }
            Ok(first)
        }
        (Some(Err(TableError::Damaged(reason))), Some(Ok(second))) => {
            anomalies.push(unusable(1, &reason));
            Ok(second)
        }
        (Some(Err(TableError::Damaged(a))), Some(Err(TableError::Damaged(b)))) => {
            Err(damaged("region table", format!("neither copy is valid: first: {a}; second: {b}")))
        }
        _ => Err(damaged("region table", "it was not read".to_owned())),
    }
}

/// Sorts the file's structures, and checks that they lie within the file and do not overlap.
fn reserve(regions: &RegionTable, ring: Option<Ring>, len: u64) -> Result<Reserved, OpenError> {
    let mut parts = vec![
        (0..MIB, "header section"),
        (regions.bat.clone(), "block allocation table"),
        (regions.metadata.clone(), "metadata region"),
    ];
    parts.extend(ring.map(|ring| (ring.range(), "log")));
    parts.extend(regions.optional.iter().map(|region| (region.range.clone(), "optional region")));
    parts.sort_by_key(|(range, _)| range.start);
    for [(a, name), (b, other)] in parts.array_windows() {
        if a.end > b.start {
            return Err(damaged(
                "region table",
                format!("the {name} and the {other} overlap at {}", b.start),
            ));
        }
    }
    if let Some((range, name)) = parts.iter().find(|(range, _)| range.end > len) {
        return Err(damaged(
            "region table",
            format!("the {name} ends at {}, but the file has only {len} bytes", range.end),
        )
        .advise("the file is truncated; restore it from a backup"));
    }
    Ok(Reserved(parts))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlap_with_reserved_file_range_is_detected() {
        let reserved = Reserved(vec![(0..10, "a"), (10..20, "b"), (30..40, "c")]);
        for (range, expected) in [
            (0..1, Some("a")),
            (9..10, Some("a")),
            (19..21, Some("b")),
            (20..30, None),
            (20..31, Some("c")),
            (25..50, Some("c")),
            (40..50, None),
        ] {
            assert_eq!(reserved.hit(&range), expected, "{range:?}");
        }
        assert_eq!(reserved.end(), 40);
    }
}
