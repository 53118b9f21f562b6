//! READ CD: the fields of mode 1 sectors (ECMA-130 §14). An image has only their user data, so the rest is computed.

use std::ops::Range;

use lunkeep_common::scsi::{Asc, Sense};

use super::super::super::config::{CD_BLOCK, LogicalUnitConfig};
use super::super::super::media::MediaOp;
use super::super::super::task_set::Continuation;
use super::super::{Next, Outcome, extent};
use super::{MmcCdb, good, msf};

const SYNC: Range<usize> = 0..12;
const HEADER: Range<usize> = 12..16;
pub(super) const USER_DATA: Range<usize> = 16..2064;
/// The error detection code, eight zeros, and the P and Q parity.
const CODES: Range<usize> = 2064..2352;
const P_PARITY: usize = 2076;
const Q_PARITY: usize = 2248;

/// The most sectors whose other fields one command can read. They are computed while the logical unit is locked.
const RAW_SECTORS_MAX: u32 = 512;

/// The bytes of each sector that a READ CD or READ CD MSF selects.
pub(super) fn selected(cdb: MmcCdb) -> Result<Range<usize>, Sense> {
    // The expected sector type must be any, or mode 1.
    if !matches!(cdb[1] >> 2 & 0x07, 0 | 2) {
        return Err(Sense::illegal_request(Asc::ILLEGAL_MODE_FOR_TRACK));
    }
    if cdb[10] & 0x07 != 0 {
        return Err(Sense::invalid_field_in_cdb(10, Some(2)));
    }
    // Mode 1 has no sub-header, so its bit selects nothing.
    let all = [(0x80, SYNC), (0x20, HEADER), (0x10, USER_DATA), (0x08, CODES)];
    let fields = Vec::from_iter(all.into_iter().filter(|(bit, _)| cdb[9] & bit != 0).map(|(_, field)| field));
    let has_c2_errors = cdb[9] & 0x06 != 0;
    if has_c2_errors || fields.array_windows().any(|[one, next]| one.end != next.start) {
        return Err(Sense::invalid_field_in_cdb(9, None));
    }
    Ok(fields.first().zip(fields.last()).map_or(0..0, |(first, last)| first.start..last.end))
}

pub(super) fn read(config: &LogicalUnitConfig, lba: u32, count: u32, part: Range<usize>) -> Outcome {
    let offset = extent(&config.medium, lba.into(), count)?.offset;
    if count == 0 || part.is_empty() {
        return Ok(good());
    }
    if count > config.commands.transfer / CD_BLOCK || part != USER_DATA && count > RAW_SECTORS_MAX {
        return Err(Sense::invalid_field_in_cdb(6, None));
    }
    let then =
        if part == USER_DATA { Continuation::ReturnData } else { Continuation::ReturnSectors { lba, part } };
    Ok(Next::Media { op: MediaOp::Read { offset, len: count * CD_BLOCK }, then })
}

/// The `part` of each sector whose user data is in `blocks`, from `lba` on.
pub(in super::super::super) fn encode(lba: u32, blocks: &[u8], part: &Range<usize>) -> Vec<u8> {
    let mut encoded = Vec::new();
    for (block, lba) in blocks.chunks_exact(USER_DATA.len()).zip(lba..=u32::MAX) {
        let mut sector = [0; CODES.end];
        sector[SYNC.start + 1..SYNC.end - 1].fill(0xff);
        let [_, minutes, seconds, frames] = msf(lba).map(|part| (part % 160 / 10) << 4 | (part % 10));
        sector[HEADER].copy_from_slice(&[minutes, seconds, frames, 1]);
        sector[USER_DATA].copy_from_slice(block);
        let edc = sector[..CODES.start].iter().fold(0, crc).to_le_bytes();
        sector[CODES.start..][..4].copy_from_slice(&edc);
        // Annex A: the 16-bit words from the header on form 43 columns. P protects each column, and Q each diagonal.
        add_parity(&mut sector[HEADER.start..Q_PARITY], P_PARITY, |column, row| 43 * row + column);
        add_parity(&mut sector[HEADER.start..], Q_PARITY, |diagonal, column| 43 * diagonal + 44 * column);
        encoded.extend(&sector[part.clone()]);
    }
    encoded
}

fn crc(sum: u32, byte: &u8) -> u32 {
    const POLYNOMIAL: u32 = 0xd801_8001;
    (0..8).fold(sum ^ u32::from(*byte), |sum, _| sum >> 1 ^ ((sum & 1) * POLYNOMIAL))
}

/// Multiplies by α in GF(2⁸).
const fn double(value: u8) -> u8 {
    value << 1 ^ ((value >> 7) * 0x1d)
}

/// Fills `covered`, which starts at the header, from the sector's byte `start` on. Each vector gets two Reed-Solomon
/// symbols. `word` locates an element of a vector, and the high and low bytes of the words have separate vectors.
fn add_parity(covered: &mut [u8], start: usize, word: impl Fn(usize, usize) -> usize) {
    /// The bits of 1 / (α + 1).
    const INVERSE: u8 = 0xf4;
    let (data, parity) = covered.split_at_mut(start - HEADER.start);
    let vectors = parity.len() / 2;
    for vector in 0..vectors {
        let elements =
            (0..data.len() / vectors).map(|at| data[(2 * word(vector / 2, at) + vector % 2) % data.len()]);
        // With the two symbols, both the plain and the weighted sum must be zero.
        let (sum, weighted) =
            elements.fold((0, 0), |(sum, weighted), byte| (sum ^ byte, double(weighted ^ byte)));
        let rest = double(weighted) ^ sum;
        let first = (0..8).rev().fold(0, |product, bit| double(product) ^ ((INVERSE >> bit & 1) * rest));
        parity[vector] = first;
        parity[vectors + vector] = first ^ sum;
    }
}
