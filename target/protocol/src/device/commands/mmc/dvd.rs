//! READ DVD STRUCTURE, for a DVD-ROM with one layer and no copy protection.

use lunkeep_common::scsi::{Asc, Sense};

use super::{CD_BLOCKS_MAX, MmcCdb, with_length};

const PHYSICAL_FORMAT: u8 = 0x00;
const COPYRIGHT: u8 = 0x01;
const MANUFACTURING: u8 = 0x04;
const LIST: u8 = 0xff;
/// The structures and their lengths.
const STRUCTURES: [(u8, u16); 3] = [(PHYSICAL_FORMAT, 2048), (COPYRIGHT, 4), (MANUFACTURING, 2048)];
/// The physical sector number of LBA 0, and the highest one.
const FIRST_SECTOR: u32 = 0x03_0000;
const SECTOR_MAX: u32 = 0xff_ffff;
/// RDS: the structure can be read.
const READABLE: u8 = 0x40;

pub(super) fn structure(cdb: MmcCdb, blocks: u32) -> Result<Vec<u8>, Sense> {
    let (media_type, layer, format) = (cdb[1] & 0x0f, cdb[6], cdb[7]);
    let mut body = vec![0; 2];
    match STRUCTURES.iter().find(|(own, _)| *own == format) {
        _ if media_type != 0 => return Err(Sense::invalid_field_in_cdb(1, Some(3))),
        _ if format == LIST => {
            for (format, len) in STRUCTURES {
                body.extend([[format, READABLE], (len + 4).to_be_bytes()].as_flattened());
            }
        }
        _ if blocks <= CD_BLOCKS_MAX => return Err(Sense::illegal_request(Asc::INCOMPATIBLE_MEDIUM_FORMAT)),
        _ if layer != 0 => return Err(Sense::invalid_field_in_cdb(6, None)),
        Some((_, len)) => body.resize(2 + usize::from(*len), 0),
        None => return Err(Sense::invalid_field_in_cdb(7, None)),
    }
    if format == PHYSICAL_FORMAT {
        let last = FIRST_SECTOR.saturating_add(blocks - 1).min(SECTOR_MAX);
        // Version 1 of the DVD-ROM book, 120 mm, no maximum rate, and one embossed layer.
        let fields = [[0x01, 0x0f, 0x01, 0], FIRST_SECTOR.to_be_bytes(), last.to_be_bytes()];
        body[2..14].copy_from_slice(fields.as_flattened());
    }
    Ok(with_length(&body))
}
