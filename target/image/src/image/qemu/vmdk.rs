//! Inspects a VMDK image: a descriptor with extent files, or one sparse file with an embedded descriptor.
//!
//! Descriptors with unrecognised lines are refused, so that QEMU cannot find an extent that this module
//! missed. The header of a sparse file is little-endian, with positions and lengths in sectors:
//!
//! ```text
//! 0 "KDMV"   4 version   8 flags   12 capacity   20 grain size   28 descriptor offset   36 descriptor length
//! 44 entries per grain table   56 grain directory offset   64 first grain's offset   77 compression
//! ```

use std::io;

use super::{Layout, Parent, QemuFormat, check_length, entries, head, le32, le64, read};
use crate::image::vmdk::SIGNATURE as DESCRIPTOR_SIGNATURE;
use crate::image::{Access, BlockFile, OpenError, OpenErrorKind};

const VMDK: QemuFormat = QemuFormat::Vmdk;
const SPARSE_SIGNATURE: &[u8] = b"KDMV";
const ESXI_SIGNATURE: &[u8] = b"COWD";
pub(super) const SECTOR: u64 = 512;
/// This grain directory offset marks a stream-optimized image whose real header is in the second-to-last
/// sector.
pub(super) const DIRECTORY_AT_END: u64 = u64::MAX;
const NO_PARENT: u32 = u32::MAX;

/// Maximum descriptor length in bytes. QEMU reads no more than this.
const DESCRIPTOR_LEN_MAX: u64 = (1 << 20) - 1;
/// Maximum number of extents. Each needs an open file here and in QEMU, and an option on QEMU's command line.
const EXTENTS_MAX: usize = 2048;
/// Maximum number of grain tables: enough for 32 TiB at the usual grain and table sizes.
const TABLES_MAX: u64 = 1 << 20;

fn damaged(detail: impl std::fmt::Display) -> OpenError {
    VMDK.error(OpenErrorKind::Damaged, detail)
}

fn unsupported(detail: impl std::fmt::Display) -> OpenError {
    VMDK.error(OpenErrorKind::Unsupported, detail)
}

/// A file that a descriptor names.
#[derive(Debug)]
pub struct Extent {
    pub name: String,
    sectors: u64,
    /// Where the data of a flat extent begins. `None` for a sparse one.
    flat_start: Option<u64>,
}

impl Extent {
    /// Checks that `file` holds all of this extent.
    pub fn check(&self, file: &dyn BlockFile, access: Access) -> Result<(), OpenError> {
        if let Some(start) = self.flat_start {
            return check_length(VMDK, file, start.saturating_add(self.sectors).saturating_mul(SECTOR));
        }
        match check_sparse(file, access)? {
            sectors if sectors == self.sectors => Ok(()),
            sectors => Err(damaged(format_args!(
                "it has {sectors} sectors, and the descriptor says {}",
                self.sectors
            ))),
        }
    }

    /// Parses `ACCESS SECTORS TYPE "NAME" [START]`.
    fn parse(line: &str) -> Result<Self, OpenError> {
        let mut parts = line.split('"');
        let (before, name, after) = (parts.next().unwrap_or_default(), parts.next(), parts.next());
        let words: Vec<_> = before.split_ascii_whitespace().collect();
        let invalid = || damaged(format_args!("invalid line {line:?} in the descriptor"));
        let number =
            |text: &str| text.parse::<u64>().ok().filter(|number| *number < 1 << 48).ok_or_else(invalid);
        let (sectors, kind) = match words[..] {
            ["RW", sectors, kind @ ("FLAT" | "VMFS" | "SPARSE")] => (number(sectors)?, kind),
            // Refuse other extent types and access modes: QEMU would skip the line, which shifts the later
            // extents to wrong offsets.
            [access @ ("RW" | "RDONLY" | "NOACCESS"), _, kind] => {
                return Err(unsupported(format_args!("extents of type {access} {kind:?} are not supported")));
            }
            _ => return Err(invalid()),
        };
        let flat_start = match (kind, after.map(str::trim_ascii), parts.next()) {
            ("FLAT", Some(start), None) => Some(number(start)?),
            ("VMFS", Some(""), None) => Some(0),
            ("SPARSE", Some(""), None) => None,
            _ => return Err(invalid()),
        };
        let name = name.filter(|name| sectors > 0 && (1..512).contains(&name.len()) && !name.contains('\r'));
        Ok(Self { name: name.ok_or_else(invalid)?.into(), sectors, flat_start })
    }
}

/// The text of the descriptor, and whether it is embedded in a sparse file.
fn descriptor(file: &dyn BlockFile) -> Result<(String, bool), OpenError> {
    let failed = |error| VMDK.error(OpenErrorKind::Io, error);
    let head = head(file).map_err(failed)?;
    let is_embedded = head.starts_with(SPARSE_SIGNATURE);
    let (offset, len) = if is_embedded {
        (
            le64(&head, 28).saturating_mul(SECTOR),
            le64(&head, 36).saturating_mul(SECTOR).min(DESCRIPTOR_LEN_MAX),
        )
    } else if head.starts_with(DESCRIPTOR_SIGNATURE) {
        (0, file.len().map_err(failed)?)
    } else if head.starts_with(ESXI_SIGNATURE) {
        return Err(unsupported("the file is part of an ESXi snapshot, which is not supported"));
    } else {
        return Err(damaged("the file has no VMDK signature"));
    };
    if len > DESCRIPTOR_LEN_MAX {
        return Err(damaged(format_args!("the descriptor is {len} bytes long")));
    }
    let bytes = read(VMDK, file, offset, len)?;
    // Descriptors are padded with zeros.
    let text = bytes.split(|byte| *byte == 0).next().unwrap_or_default();
    Ok((String::from_utf8_lossy(text).into(), is_embedded))
}

/// The key and the unquoted value of a line `KEY = VALUE`.
fn setting(line: &str) -> Option<(&str, &str)> {
    let (key, value) = line.split_once('=').map(|(key, value)| (key.trim_ascii(), value.trim_ascii()))?;
    let is_key = !key.is_empty() && key.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b));
    is_key.then(|| (key, value.trim_matches('"')))
}

fn value<'a>(descriptor: &'a str, wanted: &str) -> Option<&'a str> {
    descriptor.lines().filter_map(setting).find(|(key, _)| *key == wanted).map(|(_, value)| value)
}

pub(super) fn parent_name(file: &dyn BlockFile) -> io::Result<Option<Vec<u8>>> {
    match descriptor(file) {
        Ok((text, _)) => Ok(value(&text, "parentFileNameHint").map(Into::into)),
        Err(error) if error.kind() == OpenErrorKind::Io => Err(io::Error::other(error)),
        Err(_) => Ok(None),
    }
}

/// The files that a descriptor names as its extents. Empty for any other file.
pub fn extent_names(file: &dyn BlockFile) -> io::Result<Vec<String>> {
    match descriptor(file) {
        Ok((text, false)) => {
            Ok(text.lines().filter_map(|line| Some(Extent::parse(line).ok()?.name)).collect())
        }
        Err(error) if error.kind() == OpenErrorKind::Io => Err(io::Error::other(error)),
        _ => Ok(Vec::new()),
    }
}

pub(super) fn layout(file: &dyn BlockFile, access: Access) -> Result<Layout, OpenError> {
    let (text, is_embedded) = descriptor(file)?;
    let lines = text.lines().map(str::trim_ascii).filter(|line| !line.is_empty() && !line.starts_with('#'));
    if lines.clone().filter_map(setting).any(|(key, _)| key.starts_with("encryption.")) {
        return Err(unsupported("the image is encrypted"));
    }
    let id = |key| value(&text, key).and_then(|id| u32::from_str_radix(id, 16).ok());
    if id("CID").is_none() {
        return Err(unsupported(
            "it has no descriptor; if it is one extent of an image, name the descriptor",
        ));
    }
    let parent = match (value(&text, "parentFileNameHint"), id("parentCID").filter(|id| *id != NO_PARENT)) {
        (Some(name), id) => Some(Parent { name: name.into(), format: Some(VMDK.name().into()), id }),
        (None, Some(_)) => return Err(damaged("it is a snapshot, but does not name its parent")),
        (None, None) => None,
    };
    // Writing to a child is not crash-safe: QEMU does not sync between copying the rest of a grain from the
    // parent and updating the grain table.
    if parent.is_some() && access == Access::ReadWrite {
        let detail = "it is a snapshot, in which a power failure during a write could hide the parent's data";
        return Err(VMDK.error(OpenErrorKind::NotWritable, detail));
    }
    let extent_lines = lines.filter(|line| setting(line).is_none());
    let (sectors, extents) = if is_embedded {
        // Refuse multiple extents, because QEMU ignores the extent lines of an embedded descriptor.
        if extent_lines.count() > 1 {
            return Err(unsupported("its embedded descriptor has several extents"));
        }
        (check_sparse(file, access)?, Vec::new())
    } else {
        let extents = extent_lines.take(EXTENTS_MAX + 1).map(Extent::parse).collect::<Result<Vec<_>, _>>()?;
        if !(1..=EXTENTS_MAX).contains(&extents.len()) {
            return Err(unsupported(format_args!("it must have 1 to {EXTENTS_MAX} extents")));
        }
        (extents.iter().map(|extent| extent.sectors).sum(), extents)
    };
    Ok(Layout {
        size: Some(sectors.saturating_mul(SECTOR)),
        extents,
        parent,
        id: id("CID"),
        ..Layout::default()
    })
}

/// The header of a sparse file, or the footer that replaces it.
pub(super) fn sparse_header(file: &dyn BlockFile) -> Result<Vec<u8>, OpenError> {
    let mut header = read(VMDK, file, 0, SECTOR)?;
    // Refuse a capacity of zero, which would make QEMU open the extents named in the embedded descriptor.
    if !header.starts_with(SPARSE_SIGNATURE) || le64(&header, 12) == 0 {
        return Err(unsupported("the file is not a sparse extent of the hosted kind"));
    }
    if le64(&header, 56) == DIRECTORY_AT_END {
        let len = file.len().map_err(|error| VMDK.error(OpenErrorKind::Io, error))?;
        header = read(VMDK, file, len.saturating_sub(2 * SECTOR), SECTOR)?;
        if !header.starts_with(SPARSE_SIGNATURE) || le64(&header, 56) == DIRECTORY_AT_END {
            return Err(damaged("the stream has no footer: it was truncated, or not copied completely"));
        }
    }
    Ok(header)
}

/// Checks that a sparse file has all its grains, and returns its capacity in sectors.
fn check_sparse(file: &dyn BlockFile, access: Access) -> Result<u64, OpenError> {
    let header = sparse_header(file)?;
    let (capacity, grain, per_table) = (le64(&header, 12), le64(&header, 20), u64::from(le32(&header, 44)));
    let is_compressed = header[77] != 0;
    if !(1..=1 << 21).contains(&grain) || !(1..=512).contains(&per_table) {
        return Err(damaged(format_args!("grains of {grain} sectors, in tables of {per_table}")));
    }
    let tables = capacity.div_ceil(grain * per_table);
    if tables > TABLES_MAX {
        return Err(unsupported(format_args!("it has {tables} grain tables")));
    }
    if is_compressed && access == Access::ReadWrite {
        return Err(VMDK.error(OpenErrorKind::NotWritable, "a stream-optimized image cannot be changed"));
    }
    // The position and the length of the grain that is last in the file.
    let mut last = None;
    let directory = read(VMDK, file, le64(&header, 56).saturating_mul(SECTOR), tables * 4)?;
    if access == Access::ReadWrite && entries(&directory).any(|table| table == 0) {
        return Err(VMDK.error(OpenErrorKind::NotWritable, "it lacks grain tables, which QEMU cannot add"));
    }
    for (table, index) in entries(&directory).zip(0_u64..).filter(|(table, _)| *table != 0) {
        let table = read(VMDK, file, u64::from(table) * SECTOR, per_table * 4)?;
        // Skip entries 0 (unallocated) and 1 (a grain of zeros), which have no data in the file.
        let grains = entries(&table).zip(index * per_table..).filter(|(at, _)| *at > 1);
        let sizes =
            grains.map(|(at, index)| (u64::from(at), capacity.saturating_sub(index * grain).min(grain)));
        last = last.max(sizes.max());
    }
    if let Some((at, sectors)) = last {
        // A compressed grain starts with its sector number and its length in bytes.
        let len = match is_compressed {
            true => 12 + u64::from(le32(&read(VMDK, file, at * SECTOR, 12)?, 8)),
            false => sectors * SECTOR,
        };
        check_length(VMDK, file, at * SECTOR + len)?;
    }
    Ok(capacity)
}
