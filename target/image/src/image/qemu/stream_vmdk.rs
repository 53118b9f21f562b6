//! Reads a stream-optimized VMDK as the source of a copy, from any number of threads. QEMU would inflate one
//! grain at a time.
//!
//! Only the usual kind is read here: one file without a parent, whose grains have markers. QEMU reads or
//! refuses the others.

use std::io::IoSlice;
use std::sync::Arc;

use flate2::{Decompress, FlushDecompress, Status};

use super::vmdk::{DIRECTORY_AT_END, SECTOR, layout, sparse_header};
use super::{QemuFormat, entries, le32, le64, read};
use crate::image::{Access, BlockFile, BlockStatus, Disk, DiskError, Geometry, OpenError};

/// Bits of the header's flags: a table entry of 1 is a grain of zeros; grains begin with markers.
const HAS_ZERO_GRAINS: u32 = 1 << 2;
const HAS_MARKERS: u32 = 1 << 17;
/// A grain's marker has its first sector (8 bytes) and the length of its zlib data (4 bytes).
const MARKER_LEN: usize = 12;
/// Bounds the memory for a grain. VMware, VirtualBox and QEMU write grains of 128 sectors.
const GRAIN_SECTORS_MAX: u64 = 2048;

#[derive(Debug)]
struct StreamVmdk {
    file: Arc<dyn BlockFile>,
    size: u64,
    grain_len: u64,
    grains_per_table: u64,
    /// The sector of each grain table, or 0.
    directory: Vec<u32>,
    /// Table entries up to this one stand for zeros.
    last_zero_entry: u32,
}

/// Opens `file`, or returns `None` if it is left to QEMU.
pub fn open(file: Arc<dyn BlockFile>) -> Result<Option<Arc<dyn Disk>>, OpenError> {
    let read = |offset, len| read(QemuFormat::Vmdk, &*file, offset, len);
    let (Ok(header), Ok(len)) = (sparse_header(&*file), file.len()) else { return Ok(None) };
    let (version, flags, grain) = (le32(&header, 4), le32(&header, 8), le64(&header, 20));
    let is_usual = version <= 3
        && flags & HAS_MARKERS != 0
        && header[77..79] == [1, 0]
        && grain <= GRAIN_SECTORS_MAX
        && le64(&header, 64) <= len.div_ceil(SECTOR);
    if !is_usual {
        return Ok(None);
    }
    let layout = layout(&*file, Access::ReadOnly)?;
    let (Some(size), None) = (layout.size, layout.parent) else { return Ok(None) };
    if le64(&read(0, SECTOR)?, 56) == DIRECTORY_AT_END {
        // The footer lies between its marker, of type 3, and the end-of-stream marker.
        let end = read(len.saturating_sub(3 * SECTOR), 3 * SECTOR)?;
        if le64(&end, 8) != 3 << 32 || end[1024..1040] != [0; 16] {
            return Ok(None);
        }
    }
    let (grain_len, grains_per_table) = (grain * SECTOR, u64::from(le32(&header, 44)));
    let tables = size.div_ceil(grain_len * grains_per_table);
    let directory = entries(&read(le64(&header, 56).saturating_mul(SECTOR), tables * 4)?).collect();
    let last_zero_entry = u32::from(flags & HAS_ZERO_GRAINS != 0);
    Ok(Some(Arc::new(StreamVmdk { file, size, grain_len, grains_per_table, directory, last_zero_entry })))
}

/// Converts a length or an index that the limits on grains and tables have bounded.
fn small(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

impl StreamVmdk {
    /// The file offsets of the grains that hold `len` bytes from `offset`, as far as one table reaches.
    fn grains(&self, offset: u64, len: u64) -> Result<Vec<Option<u64>>, DiskError> {
        let first = offset / self.grain_len;
        let index = first % self.grains_per_table;
        let count = ((offset + len).div_ceil(self.grain_len) - first).min(self.grains_per_table - index);
        let mut table = vec![0; small(count * 4)];
        if let Some(&sector @ 1..) = self.directory.get(small(first / self.grains_per_table)) {
            let at = u64::from(sector) * SECTOR + index * 4;
            self.file.read_exact_at(&mut table, at).map_err(DiskError::Read)?;
        }
        let place = |entry| (entry > self.last_zero_entry).then(|| u64::from(entry) * SECTOR);
        Ok(entries(&table).map(place).collect())
    }

    /// Inflates the grain at the file offset `at` into `grain`, and verifies its checksum. It must yield
    /// `needed` bytes: the last grain of a disk may be short.
    fn inflate(&self, at: u64, grain: &mut [u8], needed: usize) -> Result<(), DiskError> {
        let damaged = || DiskError::Corrupt(format!("the grain at byte {at} cannot be decompressed"));
        let mut marker = [0; MARKER_LEN];
        self.file.read_exact_at(&mut marker, at).map_err(DiskError::Read)?;
        let len =
            Some(le32(&marker, 8) as usize).filter(|len| *len <= 2 * grain.len()).ok_or_else(damaged)?;
        let mut data = vec![0; len];
        self.file.read_exact_at(&mut data, at + MARKER_LEN as u64).map_err(DiskError::Read)?;
        let mut decoder = Decompress::new(true);
        match decoder.decompress(&data, grain, FlushDecompress::Finish) {
            Ok(Status::StreamEnd) if decoder.total_out() >= needed as u64 => Ok(()),
            _ => Err(damaged()),
        }
    }
}

impl Disk for StreamVmdk {
    fn geometry(&self) -> Geometry {
        Geometry {
            size: self.size,
            logical_block: 512,
            physical_block: 4096,
            allocation_unit: 4096,
            thin: true,
            read_only: true,
        }
    }

    fn read_at(&self, mut buf: &mut [u8], mut offset: u64) -> Result<(), DiskError> {
        let grain_len = small(self.grain_len);
        while !buf.is_empty() {
            for place in self.grains(offset, buf.len() as u64)? {
                let start = small(offset % self.grain_len);
                let part = buf.split_off_mut(..buf.len().min(grain_len - start)).unwrap_or_default();
                match place {
                    None => part.fill(0),
                    Some(at) if part.len() == grain_len => self.inflate(at, part, grain_len)?,
                    Some(at) => {
                        let (mut grain, end) = (vec![0; grain_len], start + part.len());
                        self.inflate(at, &mut grain, end)?;
                        part.copy_from_slice(&grain[start..end]);
                    }
                }
                offset += part.len() as u64;
            }
        }
        Ok(())
    }

    fn block_status(&self, offset: u64, len: u64) -> Result<(BlockStatus, u64), DiskError> {
        let grains = self.grains(offset, len)?;
        let is_mapped = grains.first().is_some_and(Option::is_some);
        let alike = grains.iter().take_while(|place| place.is_some() == is_mapped).count();
        let run = (alike as u64 * self.grain_len).saturating_sub(offset % self.grain_len);
        Ok((if is_mapped { BlockStatus::Mapped } else { BlockStatus::Deallocated }, run.min(len)))
    }

    fn write_at(&self, _bufs: &[IoSlice<'_>], _offset: u64) -> Result<(), DiskError> {
        Err(DiskError::ReadOnly)
    }

    fn write_zeroes(&self, _offset: u64, _len: u64, _may_deallocate: bool) -> Result<(), DiskError> {
        Err(DiskError::ReadOnly)
    }

    fn flush(&self) -> Result<(), DiskError> {
        Ok(())
    }

    fn close(&self) -> Result<(), DiskError> {
        Ok(())
    }
}
