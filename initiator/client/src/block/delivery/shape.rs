//! Device capabilities, and the splitting of requests into commands that fit them.

use std::ops::Range;

use bytes::Bytes;
use lunkeep_common::claim_format::Layout;
use lunkeep_common::scsi::Cdb;
use lunkeep_common::scsi::cdb::{self, CompareAndWrite, Form, WriteSame};
use lunkeep_common::scsi::unmap::{self, UnmapDescriptor};

use crate::block::io::{Cause, Geometry, Io};
use crate::iscsi::commands::{CommandError, Operation, Read, Request, SynchronizeCache, Transfer, Write};
use crate::limits::{CHUNK_LEN, REQUEST_LEN_MAX, UNMAP_DESCRIPTORS_MAX};

/// A device's capabilities, as found by a [`Probe`](super::Probe).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shape {
    /// The properties visible to users of the device.
    pub geometry: Geometry,
    /// Maximum blocks per READ or WRITE.
    pub blocks_max: u32,
    /// Maximum blocks per UNMAP.
    pub unmap_blocks_max: u32,
    /// Maximum descriptors per UNMAP.
    pub unmap_descriptors_max: u32,
    /// Try WRITE SAME(16) for zeroing. Cleared if the device rejects it.
    pub write_same: bool,
    /// WRITE SAME(16) with UNMAP deallocates blocks, and they then read as zero.
    pub write_same_unmap: bool,
    /// Maximum blocks per WRITE SAME.
    pub write_same_blocks_max: u32,
    /// The device supports FUA (DPOFUA). Otherwise durable writes are followed by SYNCHRONIZE CACHE.
    pub force_unit_access: bool,
    /// The device is a CD-ROM drive, which has no READ(16).
    pub is_cd: bool,
}

/// One SCSI command of a block request. A large request is split into several pieces.
#[derive(Clone, Debug)]
pub(super) enum Piece {
    Read { lba: u64, blocks: u32 },
    Write { lba: u64, data: Bytes, force_unit_access: bool },
    Zero { lba: u64, blocks: u32, unmap: bool },
    Unmap { descriptors: Vec<UnmapDescriptor> },
    Flush,
    CompareAndWrite { lba: u64, expected: Bytes, data: Bytes, force_unit_access: bool },
}

static ZEROES: [u8; CHUNK_LEN as usize] = [0; CHUNK_LEN as usize];

impl Piece {
    /// Builds the SCSI command.
    ///
    /// # Errors
    /// Fails if a value does not fit its CDB field.
    pub(super) fn request(&self, shape: &Shape) -> Result<Request, CommandError> {
        let block_len = shape.geometry.block_len;
        match self {
            &Self::Read { lba, blocks } if shape.is_cd => {
                let form = Form::Ten;
                let fields =
                    cdb::Transfer { form, lba, blocks, disable_page_out: false, force_unit_access: false };
                Ok(Request::new(Cdb::Read(fields).encode()?, Transfer::In(blocks.saturating_mul(block_len))))
            }
            Self::Read { lba, blocks } => {
                Read { lba: *lba, blocks: *blocks, block_len, force_unit_access: false }.request()
            }
            Self::Write { lba, data, force_unit_access } => {
                let (data, force_unit_access) = (data.clone(), *force_unit_access);
                Write { lba: *lba, data, block_len, force_unit_access }.request()
            }
            Self::Zero { lba, blocks, unmap } => {
                let fields = WriteSame {
                    form: Form::Sixteen,
                    lba: *lba,
                    blocks: *blocks,
                    unmap: *unmap,
                    no_data_out: false,
                };
                let block = ZEROES.get(..block_len as usize).map(Bytes::from_static).unwrap_or_default();
                Ok(Request::new(Cdb::WriteSame(fields).encode()?, Transfer::Out(block)))
            }
            Self::Unmap { descriptors } => {
                let list = unmap::encode(descriptors).unwrap_or_default();
                let parameter_list_length = u16::try_from(list.len()).unwrap_or(u16::MAX);
                let cdb = Cdb::Unmap { parameter_list_length }.encode()?;
                Ok(Request::new(cdb, Transfer::Out(list.into())))
            }
            Self::Flush => SynchronizeCache.request(),
            Self::CompareAndWrite { lba, expected, data, force_unit_access } => {
                let blocks = u8::try_from(expected.len() / (block_len.max(1) as usize)).unwrap_or(u8::MAX);
                let (lba, force_unit_access) = (*lba, *force_unit_access);
                let fields = CompareAndWrite { lba, blocks, disable_page_out: false, force_unit_access };
                let both = Bytes::from([expected.as_ref(), data.as_ref()].concat());
                Ok(Request::new(Cdb::CompareAndWrite(fields).encode()?, Transfer::Out(both)))
            }
        }
    }

    /// Whether the command has FUA set. WRITE SAME has no such bit (SBC-3 §5.43).
    pub(super) const fn has_force_unit_access(&self) -> bool {
        matches!(
            self,
            Self::Write { force_unit_access: true, .. }
                | Self::CompareAndWrite { force_unit_access: true, .. }
        )
    }

    /// The number of bytes expected from this READ, or from reading back the blocks of this COMPARE AND
    /// WRITE. Zero for other commands.
    pub(super) fn read_len(&self, block_len: u32) -> usize {
        match self {
            Self::Read { blocks, .. } => *blocks as usize * block_len as usize,
            Self::CompareAndWrite { expected, .. } => expected.len(),
            _ => 0,
        }
    }
}

/// Progress in splitting a block request into SCSI commands.
#[derive(Clone, Debug, Default)]
pub(super) struct Splitter {
    /// The byte offset within the request at which the next command starts. For `Io::Unmap`, this is the
    /// offset within `ranges[self.range]`.
    at: u64,
    range: usize,
    all: bool,
    /// The device rejected WRITE SAME, so zeroes are written as ordinary data.
    pub(super) plain_zeroes: bool,
}

impl Splitter {
    /// Restarts from the beginning of the request.
    pub(super) fn rewind(&mut self) {
        (self.at, self.range, self.all) = (0, 0, false);
    }

    pub(super) const fn is_over(&self) -> bool {
        self.all
    }

    /// Returns the next piece and its byte offset within the request.
    pub(super) fn next(&mut self, io: &Io, shape: &Shape) -> Option<(u64, Piece)> {
        if self.all {
            return None;
        }
        let block = u64::from(shape.geometry.block_len.max(1));
        let from = self.at;
        let mut take = |offset: u64, len: u64, blocks_max: u32| {
            let left = (len - self.at) / block;
            let blocks = u32::try_from(left).unwrap_or(u32::MAX).min(blocks_max.max(1));
            let lba = (offset + self.at) / block;
            self.at += u64::from(blocks) * block;
            self.all = self.at >= len;
            (lba, blocks)
        };
        let piece = match io {
            Io::Read { offset, len } => {
                let (lba, blocks) = take(*offset, *len, shape.blocks_max);
                Piece::Read { lba, blocks }
            }
            Io::Write { offset, data, force_unit_access } => {
                let (lba, blocks) = take(*offset, data.len() as u64, shape.blocks_max);
                let start = usize::try_from(from).unwrap_or(usize::MAX);
                let len = usize::try_from(u64::from(blocks) * block).unwrap_or(usize::MAX);
                let data = data.slice(start..start + len);
                Piece::Write { lba, data, force_unit_access: *force_unit_access && shape.force_unit_access }
            }
            Io::WriteZeroes { offset, len, may_unmap, .. } if shape.write_same && !self.plain_zeroes => {
                let unmap = *may_unmap && shape.write_same_unmap;
                let (lba, blocks) = take(*offset, *len, shape.write_same_blocks_max);
                Piece::Zero { lba, blocks, unmap }
            }
            Io::WriteZeroes { offset, len, force_unit_access, .. } => {
                let max =
                    u32::try_from(ZEROES.len() as u64 / block).unwrap_or(u32::MAX).min(shape.blocks_max);
                let (lba, blocks) = take(*offset, *len, max);
                let len = usize::try_from(u64::from(blocks) * block).unwrap_or(usize::MAX);
                let data = ZEROES.get(..len).map(Bytes::from_static).unwrap_or_default();
                Piece::Write { lba, data, force_unit_access: *force_unit_access && shape.force_unit_access }
            }
            Io::Unmap { ranges } => self.unmap(ranges, shape, block),
            Io::Flush => {
                self.all = true;
                Piece::Flush
            }
            Io::CompareAndWrite { offset, expected, data } => {
                self.all = true;
                let (expected, data) = (expected.clone(), data.clone());
                let force_unit_access = shape.force_unit_access;
                Piece::CompareAndWrite { lba: *offset / block, expected, data, force_unit_access }
            }
        };
        Some((from, piece))
    }

    fn unmap(&mut self, ranges: &[Range<u64>], shape: &Shape, block: u64) -> Piece {
        let mut descriptors = Vec::new();
        let mut room = shape.unmap_blocks_max.max(1);
        let count = shape.unmap_descriptors_max.clamp(1, UNMAP_DESCRIPTORS_MAX) as usize;
        while let Some(range) = ranges.get(self.range)
            && descriptors.len() < count
            && room > 0
        {
            let left = (range.end - range.start - self.at) / block;
            let blocks = u32::try_from(left).unwrap_or(u32::MAX).min(room);
            if blocks > 0 {
                descriptors.push(UnmapDescriptor { lba: (range.start + self.at) / block, blocks });
            }
            room -= blocks;
            self.at += u64::from(blocks) * block;
            if self.at >= range.end - range.start {
                (self.at, self.range) = (0, self.range + 1);
            }
        }
        self.all = self.range >= ranges.len();
        Piece::Unmap { descriptors }
    }
}

/// Like [`check`], but also allows reads and COMPARE AND WRITE in the claim metadata area, which a Lunkeep
/// target provides beyond the end of the LUN.
pub(super) fn check_with_metadata(io: &Io, geometry: &Geometry) -> Result<(), Cause> {
    match io {
        Io::Read { offset, .. } | Io::CompareAndWrite { offset, .. }
            if *offset >= Layout::METADATA_OFFSET =>
        {
            let size = geometry.size.max(Layout::METADATA_OFFSET + Layout::RESERVED_LEN);
            check(io, &Geometry { size, ..geometry.clone() })
        }
        _ => check(io, geometry),
    }
}

/// Validates a request against a device's geometry.
///
/// # Errors
/// [`Cause::Request`] for an invalid range or length, [`Cause::ReadOnly`] for a write to a read-only device,
/// and [`Cause::NotSupported`] if the device lacks the command.
pub fn check(io: &Io, geometry: &Geometry) -> Result<(), Cause> {
    let range = |offset: u64, len: u64| {
        let block = u64::from(geometry.block_len.max(1));
        if !offset.is_multiple_of(block) || !len.is_multiple_of(block) {
            return Err(Cause::Request(format!("{offset}+{len} is not aligned to blocks of {block} bytes")));
        }
        match offset.checked_add(len) {
            Some(end) if end <= geometry.size => Ok(()),
            _ => Err(Cause::Request(format!(
                "{offset}+{len} ends beyond the {} bytes of the device",
                geometry.size
            ))),
        }
    };
    let short = |len: u64| {
        if len > REQUEST_LEN_MAX {
            return Err(Cause::Request(format!("{len} bytes exceed the request limit of {REQUEST_LEN_MAX}")));
        }
        Ok(())
    };
    if geometry.read_only && io.changes_data() {
        return Err(Cause::ReadOnly);
    }
    match io {
        Io::Flush => Ok(()),
        Io::Read { offset, len } => range(*offset, *len).and_then(|()| short(*len)),
        Io::Write { offset, data, .. } => {
            range(*offset, data.len() as u64).and_then(|()| short(data.len() as u64))
        }
        Io::WriteZeroes { offset, len, .. } => range(*offset, *len),
        Io::Unmap { .. } if !geometry.unmap => Err(Cause::NotSupported),
        Io::Unmap { ranges } => ranges.iter().try_for_each(|r| {
            let len = r
                .end
                .checked_sub(r.start)
                .ok_or_else(|| Cause::Request(format!("invalid range from {} to {}", r.start, r.end)))?;
            range(r.start, len)
        }),
        Io::CompareAndWrite { .. } if geometry.compare_and_write_len_max == 0 => Err(Cause::NotSupported),
        Io::CompareAndWrite { offset, expected, data } => {
            if expected.len() != data.len() {
                return Err(Cause::Request("the compare and write buffers differ in length".into()));
            }
            if data.is_empty() {
                return Err(Cause::Request("there is nothing to compare".into()));
            }
            if data.len() as u64 > u64::from(geometry.compare_and_write_len_max) {
                return Err(Cause::Request(format!(
                    "{} bytes exceed the COMPARE AND WRITE limit of {}",
                    data.len(),
                    geometry.compare_and_write_len_max
                )));
            }
            range(*offset, data.len() as u64)
        }
    }
}
