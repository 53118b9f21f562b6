//! Which images can be the medium of a CD-ROM drive.

use std::io;

use crate::backend::file::{HostFile, HostFileError};
use crate::image::Disk;
use crate::settings::spec::LunSpec;

/// The sector of the first volume descriptor (ECMA-119 §6.2.1).
const FIRST_DESCRIPTOR: usize = 16;
/// What follows its first byte in ISO 9660, and in UDF.
const IDENTIFIERS: [&[u8]; 2] = [b"CD001", b"BEA01"];
/// The length of a sector with its header and error codes, or of one with audio.
const RAW_SECTOR: usize = 2352;
/// The 150 sectors before block 0, with which some Nero images start.
const PREGAP: usize = 150 * 2048;
/// The other layouts of disc images: the length of a sector, and the offset of the user data of block 0.
const LAYOUTS: [(usize, usize); 6] =
    [(RAW_SECTOR, 16), (RAW_SECTOR, 24), (2448, 16), (2448, 24), (2336, 8), (2048, PREGAP)];
/// The start of a raw data sector (ECMA-130 §14.1).
const SYNC: &[u8] = b"\0\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\0";
/// Covers the first descriptor in every layout.
const EXAMINED_LEN: usize = PREGAP + (FIRST_DESCRIPTOR + 2) * 2048;

/// Refuses an image whose bytes are not the blocks of a CD-ROM, if it is to be the medium of one.
pub(super) fn check(lun: &LunSpec, file: &HostFile, disk: &dyn Disk) -> Result<(), HostFileError> {
    let Some(block) = lun.device_type.logical_block() else { return Ok(()) };
    let failed = |source| HostFileError::Io { path: lun.path.clone(), source };
    let image = disk.geometry();
    let file_len = file.current_len().map_err(failed)?;
    // A raw disk includes its padding.
    let len = if file_len.next_multiple_of(block.into()) == image.size { file_len } else { image.size };
    let mut start = vec![0; usize::try_from(image.size).unwrap_or(usize::MAX).min(EXAMINED_LEN)];
    disk.read_at(&mut start, 0).map_err(|error| failed(io::Error::other(error)))?;
    let reason = if image.logical_block > block {
        format!(
            "its blocks of {} bytes are larger than those of a CD-ROM; use a raw image with 512-byte blocks",
            image.logical_block
        )
    } else if len < block.into() {
        format!("it is smaller than one CD-ROM block of {block} bytes; use an ISO image")
    } else if let Some(layout) = other_layout(&start, len) {
        format!(
            "it is not an ISO image of {block}-byte sectors: {layout}. Convert it, for example with `iat`"
        )
    } else if !image.size.is_multiple_of(block.into()) {
        format!("its disk ends within a CD-ROM block of {block} bytes; convert it to a raw image")
    } else {
        return Ok(());
    };
    Err(failed(io::Error::other(reason)))
}

/// Describes the layout of an image of `len` bytes with this `start`, unless it holds only user data.
fn other_layout(start: &[u8], len: u64) -> Option<String> {
    let has_descriptor = |&(sector, offset): &(usize, usize)| {
        let found = start.get(offset + FIRST_DESCRIPTOR * sector + 1..).unwrap_or_default();
        IDENTIFIERS.iter().any(|identifier| found.starts_with(identifier))
    };
    let has_raw_length = len.is_multiple_of(RAW_SECTOR as u64) && !len.is_multiple_of(512);
    match LAYOUTS.into_iter().find(has_descriptor) {
        _ if has_descriptor(&(2048, 0)) => None,
        Some((_, PREGAP)) => Some("it starts with a pregap".into()),
        Some((sector, _)) => Some(format!("it has raw sectors of {sector} bytes")),
        None => (start.starts_with(SYNC) || has_raw_length)
            .then(|| format!("it has raw sectors of {RAW_SECTOR} bytes")),
    }
}
