//! Raw images: the file's bytes are the disk's bytes, and holes are deallocated blocks.
//!
//! A length that is not a multiple of the logical block size is rounded down, and the remainder is never
//! touched. This must not change, because initiators keep data at the end of a LUN. The image commands read
//! the remainder through `padded_file`.

use std::io::IoSlice;
use std::sync::Arc;

use super::Health;
use super::first_write::FirstWrite;
use super::{
    Access, Allocation, BlockFile, BlockStatus, CheckReport, CreateError, CreateOptions, Deallocation, Disk,
    DiskError, Environment, Extent, FileSize, FlushGate, Format, Geometry, ImageInfo, Lineage, OpenError,
    Severity, Storage, VhdLayer,
};

/// The smallest allocation unit of file systems and devices. Smaller ranges are zeroed, not freed.
const UNIT: u32 = 4096;

/// Default logical block size of a raw disk, in bytes.
pub const USUAL_BLOCK: u32 = 512;

/// Opens a raw disk with blocks of [`USUAL_BLOCK`] bytes.
///
/// # Errors
/// Fails if the file is smaller than one block, or on an I/O error.
pub fn open(
    file: Arc<dyn BlockFile>,
    access: Access,
    _env: &Arc<dyn Environment>,
    _lineage: &Lineage,
) -> Result<Arc<dyn Disk>, OpenError> {
    open_with_blocks(file, access, USUAL_BLOCK)
}

/// Opens a raw disk with logical blocks of `logical_block` bytes, which the file itself does not record.
///
/// # Errors
/// Fails if `logical_block` is not 512 or 4096, if the file is smaller than one block, or on an I/O error.
pub fn open_with_blocks(
    file: Arc<dyn BlockFile>,
    access: Access,
    logical_block: u32,
) -> Result<Arc<dyn Disk>, OpenError> {
    if logical_block != 512 && logical_block != 4096 {
        return Err(OpenError::unsupported(
            Format::Raw,
            "logical block size",
            format!("{logical_block} bytes; it must be 512 or 4096"),
        ));
    }
    let (size, _) = size_and_len(&*file, logical_block)?;
    // Probing for hole support changes a file's timestamps, which a read-only open must not do.
    let can_probe = access == Access::ReadWrite || file.is_device();
    let deallocation = if can_probe { file.deallocation() } else { Deallocation::Zeroing };
    let (allocation_unit, discard_zeroes) = match deallocation {
        Deallocation::Discarding { granularity } => (granularity, false),
        Deallocation::Zeroing | Deallocation::Unsupported => (UNIT, true),
    };
    let geometry = Geometry {
        size,
        logical_block,
        physical_block: UNIT,
        allocation_unit,
        thin: deallocation != Deallocation::Unsupported,
        read_only: access == Access::ReadOnly,
    };
    Ok(Arc::new(RawDisk { keeps_space: false, discard_zeroes, ..RawDisk::fixed(file, geometry, access) }))
}

/// Creates a raw disk in the empty `file`. A fixed one is preallocated.
///
/// # Errors
/// Fails if an option does not apply to raw disks, if the size is not a multiple of 512, or on an I/O error.
pub fn create(
    file: &dyn BlockFile,
    options: &CreateOptions,
    _env: &dyn Environment,
) -> Result<(), CreateError> {
    measure(options)?;
    file.set_len(options.size)?;
    if options.allocation == Allocation::Fixed {
        file.reserve(0..options.size)?;
    }
    file.sync_data()?;
    Ok(())
}

/// Predicts the file size of a new raw disk.
///
/// # Errors
/// Fails if an option's value is invalid for a raw disk.
pub fn measure(options: &CreateOptions) -> Result<FileSize, CreateError> {
    let refuse = |option, value: u64, rule| Err(CreateError::option(Format::Raw, option, value, rule));
    if options.size == 0 || !options.size.is_multiple_of(512) {
        return refuse(
            "size",
            options.size,
            "the size of a raw disk must be a positive multiple of 512 bytes",
        );
    }
    if options.size > i64::MAX.unsigned_abs() {
        return refuse("size", options.size, "a file cannot be larger than 9223372036854775807 bytes");
    }
    if let Some(size) = options.block_size {
        return refuse("block size", size, "a raw disk has no blocks");
    }
    if let Some(size) = options.logical_sector.filter(|s| *s != 512) {
        return refuse(
            "sector size",
            size.into(),
            "a raw disk cannot record it; give it when the disk is served",
        );
    }
    if let Some(size) = options.physical_sector.filter(|s| *s != UNIT) {
        return refuse("physical sector size", size.into(), "a raw disk cannot record it; it is always 4096");
    }
    Ok(FileSize::constant(u64::from(UNIT), options.size))
}

/// Resizes the disk to `size` bytes.
///
/// # Errors
/// Fails if `size` is not a positive multiple of 512 or does not match a block device, or on an I/O error.
pub fn resize(file: &Arc<dyn BlockFile>, size: u64, _env: &Arc<dyn Environment>) -> Result<(), OpenError> {
    if size == 0 || !size.is_multiple_of(512) {
        let detail = format!("{size} bytes; it must be a positive multiple of 512");
        return Err(OpenError::unsupported(Format::Raw, "size", detail));
    }
    let failed = |e| OpenError::io(Format::Raw, "file", e);
    file.set_usable_len(size).map_err(failed)?;
    file.sync_data().map_err(failed)
}

/// Describes a raw disk.
///
/// # Errors
/// Fails if the file is smaller than one block, or on an I/O error.
pub fn inspect(file: &Arc<dyn BlockFile>) -> Result<ImageInfo, OpenError> {
    let (size, len) = size_and_len(&**file, 512)?;
    let mut info = ImageInfo::new(Format::Raw, size, len);
    info.physical_sector = UNIT;
    info.warnings.extend(partial_sector_warning(len));
    Ok(info)
}

/// Checks a raw disk. The only possible finding is a partial last sector.
///
/// # Errors
/// Fails if the file is smaller than one block, or on an I/O error.
pub fn check(
    file: &Arc<dyn BlockFile>,
    _repair: bool,
    _env: &Arc<dyn Environment>,
) -> Result<CheckReport, OpenError> {
    let (_, len) = size_and_len(&**file, 512)?;
    let mut report = CheckReport::default();
    if let Some(warning) = partial_sector_warning(len) {
        report.found(Severity::Note, warning);
    }
    Ok(report)
}

fn partial_sector_warning(len: u64) -> Option<String> {
    let rest = len % 512;
    (rest != 0).then(|| {
        format!("the length of {len} bytes is not a multiple of 512; the last {rest} bytes are not served, but image commands keep them")
    })
}

/// The size of the disk and the length of its file.
fn size_and_len(file: &dyn BlockFile, block: u32) -> Result<(u64, u64), OpenError> {
    let len = file.len().map_err(|e| OpenError::io(Format::Raw, "file", e))?;
    let size = len - len % u64::from(block);
    if size == 0 {
        return Err(OpenError::damaged(
            Format::Raw,
            "file",
            format!("its {len} bytes are less than one block of {block}"),
        ));
    }
    if size < len {
        tracing::warn!(
            len,
            size,
            "a raw disk's length is not a multiple of its block size; the remainder is not served"
        );
    }
    Ok((size, len))
}

/// A disk that maps one-to-one onto its file. Fixed VHDs use it too.
#[derive(Debug)]
pub(super) struct RawDisk {
    file: Arc<dyn BlockFile>,
    geometry: Geometry,
    /// Whether it is a fixed disk, which never deallocates.
    keeps_space: bool,
    discard_zeroes: bool,
    health: Health,
    gate: FlushGate,
    pub(super) first_write: FirstWrite,
    /// Set for a fixed VHD.
    pub(super) layer: Option<Arc<VhdLayer>>,
}

impl RawDisk {
    /// A fixed disk in the first `geometry.size` bytes of `file`, which is at least that long.
    pub(super) fn fixed(file: Arc<dyn BlockFile>, geometry: Geometry, access: Access) -> Self {
        Self {
            file,
            geometry,
            keeps_space: true,
            discard_zeroes: true,
            health: Health::new(access),
            gate: FlushGate::default(),
            first_write: FirstWrite::default(),
            layer: None,
        }
    }
}

impl Disk for RawDisk {
    fn geometry(&self) -> Geometry {
        self.geometry
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<(), DiskError> {
        self.health.readable()?;
        self.file.read_exact_at(buf, offset).map_err(DiskError::Read)
    }

    fn read_cached_at(&self, buf: &mut [u8], offset: u64) -> Result<bool, DiskError> {
        self.health.readable()?;
        self.file.read_cached_at(buf, offset).map_err(DiskError::Read)
    }

    fn storage(&self) -> Storage {
        self.file.storage()
    }

    fn has_extents(&self) -> bool {
        self.file.has_extents()
    }

    fn set_direct_io(&self, direct: bool) -> std::io::Result<()> {
        self.file.set_direct_io(direct.then_some(self.geometry.logical_block))
    }

    fn map(&self, offset: u64, len: u64, access: Access) -> Option<Extent> {
        let is_ready = access == Access::ReadOnly || !self.first_write.is_pending();
        if is_ready && self.health.allows(access) { self.file.extent(offset, len) } else { None }
    }

    fn write_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        self.health.writable()?;
        self.first_write.apply(&*self.file)?;
        self.file.write_all_vectored_at(bufs, offset).map_err(DiskError::of_write)
    }

    fn write_zeroes(&self, offset: u64, len: u64, may_deallocate: bool) -> Result<(), DiskError> {
        self.health.writable()?;
        self.first_write.apply(&*self.file)?;
        let range = offset..offset.saturating_add(len);
        if may_deallocate && !self.keeps_space {
            self.file.punch_hole(range)
        } else {
            self.file.zero_range(range)
        }
        .map_err(DiskError::of_write)
    }

    fn discard(&self, offset: u64, len: u64) -> Result<(), DiskError> {
        if self.discard_zeroes {
            return self.write_zeroes(offset, len, true);
        }
        self.health.writable()?;
        self.file.discard(offset..offset.saturating_add(len)).map_err(DiskError::of_write)
    }

    fn discard_zeroes(&self) -> bool {
        self.discard_zeroes
    }

    fn flush(&self) -> Result<(), DiskError> {
        if self.health.access() == Access::ReadOnly {
            return self.health.readable();
        }
        self.health.writable()?;
        self.gate.flush(|| {
            self.health.writable()?;
            self.file.sync_data().map_err(|e| {
                // Poison the disk: the kernel may have dropped the pages that it could not write, so a second
                // sync would falsely succeed. Even ENOSPC is reported as a write error, because the data is
                // lost.
                self.health.poison();
                DiskError::Write(e)
            })
        })
    }

    fn block_status(&self, offset: u64, len: u64) -> Result<(BlockStatus, u64), DiskError> {
        self.health.readable()?;
        let block = u64::from(self.geometry.logical_block);
        let data = self.file.next_data(offset).map_err(DiskError::Read)?;
        let (status, until) = match data {
            None => (BlockStatus::Deallocated, u64::MAX),
            // A block that holds any data counts as fully mapped.
            Some(data) if data.start / block * block > offset => {
                (BlockStatus::Deallocated, data.start / block * block)
            }
            Some(data) => (BlockStatus::Mapped, data.end.div_ceil(block).saturating_mul(block)),
        };
        Ok((status, until.saturating_sub(offset).clamp(block.min(len), len)))
    }

    fn vhd_layer(&self) -> Option<Arc<VhdLayer>> {
        self.layer.clone()
    }

    fn close(&self) -> Result<(), DiskError> {
        let flushed = self.flush();
        self.health.close();
        flushed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::{MemoryFile, OpenErrorKind};

    fn disk(len: u64, block: u32) -> Arc<dyn Disk> {
        open_with_blocks(Arc::new(MemoryFile::with_len(len)), Access::ReadWrite, block).unwrap()
    }

    #[test]
    fn size_rounds_down_to_block() {
        assert_eq!(disk(5000, 512).geometry().size, 4608);
        assert_eq!(disk(5000, 4096).geometry().size, 4096);
        let file: Arc<dyn BlockFile> = Arc::new(MemoryFile::with_len(5000));
        assert!(inspect(&file).unwrap().warnings[0].contains("392 bytes"));
        let error = open_with_blocks(Arc::new(MemoryFile::with_len(511)), Access::ReadOnly, 512).unwrap_err();
        assert_eq!(error.kind(), OpenErrorKind::Damaged);
    }

    #[test]
    fn block_status_reports_file_holes_as_deallocated() {
        let disk = disk(1 << 20, 512);
        disk.write_at(&[IoSlice::new(&[1; 512])], 16384).unwrap();
        assert_eq!(disk.block_status(0, 1 << 20).unwrap(), (BlockStatus::Deallocated, 16384));
        assert_eq!(disk.block_status(16384, 1 << 20).unwrap(), (BlockStatus::Mapped, 4096));
        assert_eq!(disk.block_status(16384, 512).unwrap(), (BlockStatus::Mapped, 512));
        disk.write_zeroes(16384, 4096, true).unwrap();
        assert_eq!(disk.block_status(0, 1 << 20).unwrap(), (BlockStatus::Deallocated, 1 << 20));
    }

    #[test]
    fn closed_or_read_only_disk_rejects_writes() {
        let file = Arc::new(MemoryFile::with_len(4096));
        let read_only = open_with_blocks(Arc::clone(&file) as _, Access::ReadOnly, 512).unwrap();
        assert!(matches!(read_only.write_at(&[IoSlice::new(&[1; 512])], 0), Err(DiskError::ReadOnly)));
        assert!(matches!(read_only.write_zeroes(0, 512, true), Err(DiskError::ReadOnly)));
        read_only.flush().unwrap();
        let disk = open_with_blocks(file, Access::ReadWrite, 512).unwrap();
        disk.close().unwrap();
        assert!(disk.write_at(&[IoSlice::new(&[1; 512])], 0).is_err());
        assert!(disk.read_at(&mut [0; 512], 0).is_err());
    }
}
