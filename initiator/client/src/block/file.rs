//! A file as a block device, with a block size of one byte.
//!
//! Holes are found with `SEEK_HOLE` and punched with `FALLOC_FL_PUNCH_HOLE`. On a file system without them,
//! the whole file counts as data and zeroes are written out.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Bytes, BytesMut};
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;
use tokio::sync::broadcast;

use super::{
    Answer, BlockDevice, Cause, Event, Extent, ExtentKind, ExtentsAnswer, Geometry, Io, IoError, Outcome,
};
use crate::limits::CHUNK_LEN;

/// A block device backed by a file.
#[derive(Debug)]
pub struct FileDevice {
    file: Arc<File>,
    /// A sync has failed. Later ones would succeed without the data, so they fail too.
    sync_failed: Arc<AtomicBool>,
    geometry: Geometry,
    events: broadcast::Sender<Event>,
}

impl FileDevice {
    /// Exposes the first `size` bytes of `file`. `identity` distinguishes it from other files.
    #[must_use]
    pub fn new(file: File, size: u64, read_only: bool, identity: String) -> Self {
        let geometry = Geometry {
            size,
            block_len: 1,
            physical_block_len: 4096,
            transfer_len_max: CHUNK_LEN.into(),
            read_only,
            unmap: true,
            unmapped_reads_zero: true,
            compare_and_write_len_max: 0,
            volatile_cache: true,
            identity,
        };
        Self { file: Arc::new(file), sync_failed: Arc::default(), geometry, events: broadcast::channel(1).0 }
    }

    fn check(&self, io: &Io) -> Result<(), Cause> {
        let fits =
            |offset: u64, len: u64| offset.checked_add(len).is_some_and(|end| end <= self.geometry.size);
        let within = match io {
            Io::Read { offset, len } | Io::WriteZeroes { offset, len, .. } => fits(*offset, *len),
            Io::Write { offset, data, .. } => fits(*offset, data.len() as u64),
            Io::Unmap { ranges } => {
                ranges.iter().all(|range| fits(range.start, range.end.saturating_sub(range.start)))
            }
            Io::Flush => true,
            Io::CompareAndWrite { .. } => return Err(Cause::NotSupported),
        };
        if self.geometry.read_only && io.changes_data() {
            return Err(Cause::ReadOnly);
        }
        if within { Ok(()) } else { Err(Cause::Request(format!("the file ends at {}", self.geometry.size))) }
    }
}

impl BlockDevice for FileDevice {
    fn geometry(&self) -> Geometry {
        self.geometry.clone()
    }

    fn submit(&self, io: Io) -> Answer {
        let request = io.name();
        if let Err(cause) = self.check(&io) {
            return Box::pin(async move { Err(IoError { request, outcome: Outcome::NotDone, cause }) });
        }
        let file = self.file.clone();
        let sync_failed = self.sync_failed.clone();
        let done = tokio::task::spawn_blocking(move || carry_out(&file, io, &sync_failed));
        Box::pin(async move {
            let result = done.await.unwrap_or_else(|error| Err(io::Error::other(error)));
            result.map_err(|error| failed(request, error))
        })
    }

    fn extents(&self, range: Range<u64>) -> Option<ExtentsAnswer> {
        let file = self.file.clone();
        let found = tokio::task::spawn_blocking(move || extents(&file, range));
        Some(Box::pin(async move {
            let result = found.await.unwrap_or_else(|error| Err(io::Error::other(error)));
            result.map_err(|error| failed("extents", error))
        }))
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        self.events.subscribe()
    }
}

fn failed(request: &'static str, error: io::Error) -> IoError {
    IoError { request, outcome: Outcome::Unknown, cause: Cause::Host(Arc::new(error)) }
}

fn carry_out(file: &File, io: Io, sync_failed: &AtomicBool) -> io::Result<Bytes> {
    let sync = match io {
        Io::Read { offset, len } => {
            let len = usize::try_from(len).map_err(|_| io::Error::from(ErrorKind::OutOfMemory))?;
            let mut data = BytesMut::zeroed(len);
            file.read_exact_at(&mut data, offset)?;
            return Ok(data.freeze());
        }
        Io::Write { offset, data, force_unit_access } => {
            file.write_all_at(&data, offset)?;
            force_unit_access
        }
        Io::Flush => true,
        Io::Unmap { ranges } => {
            for range in ranges {
                zero(file, range.start, range.end.saturating_sub(range.start), true)?;
            }
            false
        }
        Io::WriteZeroes { offset, len, may_unmap, force_unit_access } => {
            zero(file, offset, len, may_unmap)?;
            force_unit_access
        }
        Io::CompareAndWrite { .. } => return Err(ErrorKind::Unsupported.into()),
    };
    if sync {
        file.sync_all().inspect_err(|_| sync_failed.store(true, Ordering::SeqCst))?;
        if sync_failed.load(Ordering::SeqCst) {
            return Err(io::Error::other("an earlier sync failed, so writes may be lost"));
        }
    }
    Ok(Bytes::new())
}

fn zero(file: &File, offset: u64, len: u64, may_unmap: bool) -> io::Result<()> {
    if may_unmap && len > 0 {
        match fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, len) {
            Ok(()) => return Ok(()),
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let zeroes = vec![0; CHUNK_LEN as usize];
    let mut at = 0;
    while at < len {
        let part = usize::try_from(len - at).unwrap_or(usize::MAX).min(zeroes.len());
        file.write_all_at(zeroes.get(..part).unwrap_or_default(), offset + at)?;
        at += part as u64;
    }
    Ok(())
}

/// The file's data and holes within `range`.
fn extents(file: &File, range: Range<u64>) -> io::Result<Vec<Extent>> {
    // The missing tail of a truncated file must not be reported as a hole.
    if file.metadata()?.len() < range.end {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    let mut found = Vec::new();
    let mut at = range.start;
    while at < range.end {
        // ENXIO: no data from here to the end.
        let data = match seek(file, SeekFrom::Data(at)) {
            Ok(data) => data.clamp(at, range.end),
            Err(Errno::NXIO) => range.end,
            Err(Errno::INVAL | Errno::OPNOTSUPP) => at,
            Err(error) => return Err(error.into()),
        };
        if data > at {
            found.push(Extent { len: data - at, kind: ExtentKind::Hole });
        }
        if data == range.end {
            break;
        }
        let hole = match seek(file, SeekFrom::Hole(data)) {
            Ok(hole) if hole > data => hole.min(range.end),
            Ok(_) | Err(Errno::INVAL | Errno::OPNOTSUPP) => range.end,
            Err(error) => return Err(error.into()),
        };
        found.push(Extent { len: hole - data, kind: ExtentKind::Data });
        at = hole;
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn device(content: &[u8]) -> FileDevice {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(content, 0).unwrap();
        FileDevice::new(file, content.len() as u64, false, "file".into())
    }

    #[tokio::test]
    async fn write_stores_data_and_write_zeroes_punches_a_hole() {
        let device = device(&[7; 3 << 20]);
        let data = Bytes::from_static(b"data");
        device.submit(Io::Write { offset: 5, data, force_unit_access: true }).await.unwrap();
        let zeroes =
            Io::WriteZeroes { offset: 1 << 20, len: 1 << 20, may_unmap: true, force_unit_access: false };
        device.submit(zeroes).await.unwrap();
        device.submit(Io::Flush).await.unwrap();
        let all = device.submit(Io::Read { offset: 0, len: 3 << 20 }).await.unwrap();
        assert_eq!(all[..10], *b"\x07\x07\x07\x07\x07data\x07");
        assert!(all[1 << 20..2 << 20].iter().all(|byte| *byte == 0) && all[2 << 20] == 7);
        let extents = device.extents(0..3 << 20).unwrap().await.unwrap();
        assert_eq!(extents.iter().map(|extent| extent.len).sum::<u64>(), 3 << 20);
        let holes: u64 = extents.iter().filter(|e| e.kind == ExtentKind::Hole).map(|e| e.len).sum();
        assert!(holes == 0 || holes == 1 << 20, "expected no holes or 1 MiB of holes: {extents:?}");
    }

    #[tokio::test]
    async fn extents_beyond_end_of_truncated_file_are_an_error() {
        let device = device(&[7; 1 << 20]);
        device.file.set_len(1 << 19).unwrap();
        assert_eq!(device.extents(0..1 << 19).unwrap().await.unwrap().len(), 1);
        for range in [0..1 << 20, 1 << 19..1 << 20, (1 << 20) - 1..1 << 20] {
            let error = device.extents(range.clone()).unwrap().await.unwrap_err();
            assert!(matches!(error.cause, Cause::Host(_)), "{range:?}: {error}");
        }
    }

    #[tokio::test]
    async fn out_of_range_requests_fail() {
        let device = device(&[7; 1000]);
        for io in [
            Io::Read { offset: 999, len: 2 },
            Io::Read { offset: u64::MAX, len: 1 },
            Io::Write { offset: 1000, data: Bytes::from_static(b"x"), force_unit_access: false },
            Io::WriteZeroes { offset: 0, len: 1001, may_unmap: true, force_unit_access: false },
        ] {
            let error = device.submit(io.clone()).await.unwrap_err();
            assert!(matches!(error.cause, Cause::Request(_)), "{io:?}: {error}");
        }
        assert_eq!(device.submit(Io::Read { offset: 0, len: 1000 }).await.unwrap(), vec![7; 1000]);
    }
}
