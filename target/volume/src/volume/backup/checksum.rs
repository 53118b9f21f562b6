//! The checksum of a backup's file, which is computed while the file is written, and that of a disk's content.
//!
//! It is the SHA-256 of the index and CRC-32C of each chunk that is not all zero, both little-endian. The last
//! chunk is padded with zeros. Holes therefore cost nothing, and hashing keeps up with the storage.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::UNIX_EPOCH;

use crc32c::{crc32c, crc32c_append};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

use super::Observer;
use super::error::{BackupError, at, named};
use super::manifest::{Algorithm, Checksum};
use super::sparse_file::SparseFile;
use crate::backend::file::HostFile;
use crate::image::copy::{Before, Copier, Sink};
use crate::image::{Access, BlockFile, CopyError, Disk, DiskError, raw, tools};
use crate::store::record::hex;

const CHUNK: usize = 1 << 20;
static ZEROS: LazyLock<Vec<u8>> = LazyLock::new(|| vec![0; CHUNK]);

/// Reads the file at `path`, and computes its checksum.
pub(super) fn of(path: &Path, algorithm: Algorithm, observer: Observer<'_>) -> Result<Checksum, BackupError> {
    let file = Arc::new(HostFile::open(path, Access::ReadOnly).map_err(|error| match path.is_file() {
        true => BackupError::Unchecked(named(error).into()),
        false => named(error),
    })?);
    let length = file.len().map_err(at(path))?;
    let step = format!("Checking {}", path.file_name().unwrap_or_default().display());
    let digest = if algorithm == Algorithm::Sha256 {
        let bytes = raw::open_with_blocks(file, Access::ReadOnly, raw::USUAL_BLOCK).map_err(at(path))?;
        match tools::digest(&*bytes, &mut |done| observer(&step, done, length)) {
            Err(CopyError::Stopped) => return Err(BackupError::Interrupted),
            digest => hex(&digest.map_err(at(path))?),
        }
    } else {
        let mut digest = Digest::new();
        let mut done = 0;
        while let Some(data) = file.next_data(done).map_err(at(path))?.filter(|data| !data.is_empty()) {
            for index in chunks(data) {
                digest.read(&file, length, index).map_err(at(path))?;
                done = (index + 1) * CHUNK as u64;
                if observer(&step, done, length).is_break() {
                    return Err(BackupError::Interrupted);
                }
            }
        }
        digest.finish()
    };
    Ok(Checksum { length, algorithm, digest, modified: modified(path) })
}

/// Reads `disk`, the image at `path`, and computes the same digest over its content.
pub(super) fn of_content(
    disk: &dyn Disk,
    path: &Path,
    observer: Observer<'_>,
) -> Result<String, BackupError> {
    let step = format!("Checking {}", path.file_name().unwrap_or_default().display());
    let size = disk.geometry().size;
    let mut progress = |done| observer(&step, done, size);
    let mut sum = ContentSum { digest: Digest::new(), index: 0, prefix: Prefix::default() };
    match Copier::new(&mut sum, Before::Zeros, &mut progress).copy(disk, 0..size) {
        Err(CopyError::Stopped) => return Err(BackupError::Interrupted),
        read => read.map_err(at(path))?,
    }
    sum.digest.add(sum.index, sum.prefix.of_chunk());
    Ok(sum.digest.finish())
}

/// Sums data that arrives in ascending order.
struct ContentSum {
    digest: Digest,
    /// The chunk that is arriving.
    index: u64,
    prefix: Prefix,
}

impl Sink for ContentSum {
    fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        for_each_chunk(data, offset, |index, within, bytes| {
            if index != self.index {
                self.digest.add(self.index, std::mem::take(&mut self.prefix).of_chunk());
                self.index = index;
            }
            self.prefix = self.prefix.with(within, bytes);
        });
        Ok(())
    }
}

/// Splits `bytes`, which are at `offset`, and calls `see` with each chunk's index, the offset in it and its part.
fn for_each_chunk(mut bytes: &[u8], mut offset: u64, mut see: impl FnMut(u64, usize, &[u8])) {
    while !bytes.is_empty() {
        let within = usize::try_from(offset % CHUNK as u64).unwrap_or_default();
        let (now, later) = bytes.split_at(bytes.len().min(CHUNK - within));
        see(offset / CHUNK as u64, within, now);
        offset += now.len() as u64;
        bytes = later;
    }
}

/// The modification time of a file in nanoseconds since 1970, or zero.
pub(super) fn modified(path: &Path) -> u64 {
    let time = path.metadata().and_then(|found| found.modified()).ok();
    time.and_then(|time| time.duration_since(UNIX_EPOCH).ok()?.as_nanos().try_into().ok()).unwrap_or(0)
}

/// The indices of the chunks that `range` touches.
const fn chunks(range: Range<u64>) -> Range<u64> {
    range.start / CHUNK as u64..range.end.div_ceil(CHUNK as u64)
}

struct Digest {
    hash: Sha256,
    of_zeros: u32,
    buffer: Vec<u8>,
}

impl Digest {
    fn new() -> Self {
        Self { hash: Sha256::new(), of_zeros: crc32c(&ZEROS), buffer: vec![0; CHUNK] }
    }

    fn add(&mut self, index: u64, crc: u32) {
        if crc != self.of_zeros {
            self.hash.update(index.to_le_bytes());
            self.hash.update(crc.to_le_bytes());
        }
    }

    fn read(&mut self, file: &HostFile, length: u64, index: u64) -> io::Result<()> {
        let offset = index * CHUNK as u64;
        let len = usize::try_from(length.saturating_sub(offset)).unwrap_or(CHUNK).min(CHUNK);
        file.read_exact_at(&mut self.buffer[..len], offset)?;
        self.buffer[len..].fill(0);
        self.add(index, crc32c(&self.buffer));
        Ok(())
    }

    fn finish(self) -> String {
        hex(&self.hash.finalize())
    }
}

/// The CRC of the start of a chunk whose remainder has never been written.
#[derive(Clone, Copy, Debug, Default)]
struct Prefix {
    len: usize,
    crc: u32,
}

impl Prefix {
    /// Adds `bytes` at `within`, which is not before the end of this prefix.
    fn with(self, within: usize, bytes: &[u8]) -> Self {
        let crc = crc32c_append(self.crc, &ZEROS[self.len..within]);
        Self { len: within + bytes.len(), crc: crc32c_append(crc, bytes) }
    }

    fn of_chunk(self) -> u32 {
        self.with(CHUNK, &[]).crc
    }
}

/// A new file that sums what is written to it. It is synced only at the end, as it has no use before that.
#[derive(Debug)]
pub(super) struct SummedFile {
    file: Arc<HostFile>,
    /// The chunks that have been written. `None` if not in ascending order, so that it must be read back.
    chunks: Mutex<BTreeMap<u64, Option<Prefix>>>,
}

impl SummedFile {
    /// `file` must be empty.
    pub(super) fn new(file: Arc<HostFile>) -> Self {
        Self { file, chunks: Mutex::default() }
    }

    fn sum(&self, bytes: &[u8], offset: u64) {
        let mut chunks = self.chunks.lock();
        for_each_chunk(bytes, offset, |index, within, bytes| {
            let chunk = chunks.entry(index).or_insert(Some(Prefix::default()));
            *chunk = chunk.filter(|prefix| prefix.len <= within).map(|prefix| prefix.with(within, bytes));
        });
    }

    /// Notes that `range` is about to be zeroed.
    fn forget(&self, range: Range<u64>) {
        let start = range.start;
        for (index, chunk) in self.chunks.lock().range_mut(chunks(range)) {
            *chunk = chunk.filter(|prefix| index * CHUNK as u64 + prefix.len as u64 <= start);
        }
    }

    /// Syncs the file, and returns its checksum.
    pub(super) fn finish(&self) -> io::Result<Checksum> {
        let length = self.file.len()?;
        SparseFile(self.file.clone()).trim()?;
        let mut digest = Digest::new();
        for (index, chunk) in self.chunks.lock().iter() {
            match chunk {
                Some(prefix) => digest.add(*index, prefix.of_chunk()),
                None => digest.read(&self.file, length, *index)?,
            }
        }
        self.file.sync_data()?;
        let modified = modified(self.file.path());
        Ok(Checksum { length, algorithm: Algorithm::Chunks, digest: digest.finish(), modified })
    }
}

impl BlockFile for SummedFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buf, offset)
    }

    fn write_all_vectored_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        let mut end = offset;
        for bytes in bufs {
            self.sum(bytes, end);
            end += bytes.len() as u64;
        }
        self.file.write_all_vectored_at(bufs, offset).inspect_err(|_| self.forget(offset..end))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.forget(len..u64::MAX);
        self.file.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn zero_range(&self, range: Range<u64>) -> io::Result<()> {
        self.forget(range.clone());
        self.file.zero_range(range)
    }

    fn punch_hole(&self, range: Range<u64>) -> io::Result<()> {
        self.forget(range.clone());
        self.file.punch_hole(range)
    }

    fn reserve(&self, range: Range<u64>) -> io::Result<()> {
        self.file.reserve(range)
    }

    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        self.file.next_data(offset)
    }
}
