//! The checksum of a backup's file, which is computed while the file is written.
//!
//! It is the SHA-256 of the index and CRC-32C of each chunk that is not all zero, both little-endian. The last
//! chunk is padded with zeros. Holes therefore cost nothing, and hashing keeps up with the storage.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use crc32c::{crc32c, crc32c_append};
use lunkeep_common::compare::is_zero;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

use super::Observer;
use super::error::{BackupError, at, named};
use super::manifest::{Algorithm, Checksum};
use crate::backend::file::HostFile;
use crate::image::{Access, BlockFile, CopyError, raw, tools};
use crate::store::record::hex;

const CHUNK: usize = 1 << 20;
const PAGE: usize = 4096;
/// A VHDX file begins with this many bytes of metadata, which are mostly zeros.
const METADATA_LEN: u64 = 4 << 20;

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
        let mut digest = Digest::new(&file, length);
        let mut done = 0;
        while let Some(data) = file.next_data(done).map_err(at(path))?.filter(|data| !data.is_empty()) {
            for index in chunks(data) {
                digest.read(index).map_err(at(path))?;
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

/// The modification time of a file in nanoseconds since 1970, or zero.
pub(super) fn modified(path: &Path) -> u64 {
    let time = path.metadata().and_then(|found| found.modified()).ok();
    time.and_then(|time| time.duration_since(UNIX_EPOCH).ok()?.as_nanos().try_into().ok()).unwrap_or(0)
}

/// The indices of the chunks that `range` touches.
const fn chunks(range: Range<u64>) -> Range<u64> {
    range.start / CHUNK as u64..range.end.div_ceil(CHUNK as u64)
}

struct Digest<'a> {
    file: &'a HostFile,
    length: u64,
    hash: Sha256,
    of_zeros: u32,
    buffer: Vec<u8>,
}

impl<'a> Digest<'a> {
    fn new(file: &'a HostFile, length: u64) -> Self {
        let buffer = vec![0; CHUNK];
        Self { file, length, hash: Sha256::new(), of_zeros: crc32c(&buffer), buffer }
    }

    fn add(&mut self, index: u64, crc: u32) {
        if crc != self.of_zeros {
            self.hash.update(index.to_le_bytes());
            self.hash.update(crc.to_le_bytes());
        }
    }

    fn read(&mut self, index: u64) -> io::Result<()> {
        let offset = index * CHUNK as u64;
        let len = usize::try_from(self.length.saturating_sub(offset)).unwrap_or(CHUNK).min(CHUNK);
        self.file.read_exact_at(&mut self.buffer[..len], offset)?;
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

/// A new file that sums what is written to it. It is synced only at the end, as it has no use before that.
#[derive(Debug)]
pub(super) struct SummedFile {
    file: Arc<HostFile>,
    /// The chunks that have been written. `None` if not in ascending order, so that it must be read back.
    chunks: Mutex<BTreeMap<u64, Option<Prefix>>>,
    zeros: Vec<u8>,
}

impl SummedFile {
    /// `file` must be empty.
    pub(super) fn new(file: Arc<HostFile>) -> Self {
        Self { file, chunks: Mutex::default(), zeros: vec![0; CHUNK] }
    }

    fn sum(&self, mut bytes: &[u8], mut offset: u64) {
        let mut chunks = self.chunks.lock();
        while !bytes.is_empty() {
            let within = usize::try_from(offset % CHUNK as u64).unwrap_or_default();
            let (now, later) = bytes.split_at(bytes.len().min(CHUNK - within));
            let chunk = chunks.entry(offset / CHUNK as u64).or_insert(Some(Prefix::default()));
            *chunk = chunk.filter(|prefix| prefix.len <= within).map(|Prefix { len, crc }| Prefix {
                len: within + now.len(),
                crc: crc32c_append(crc32c_append(crc, &self.zeros[len..within]), now),
            });
            offset += now.len() as u64;
            bytes = later;
        }
    }

    /// Notes that `range` is about to be zeroed.
    fn forget(&self, range: Range<u64>) {
        let start = range.start;
        for (index, chunk) in self.chunks.lock().range_mut(chunks(range)) {
            *chunk = chunk.filter(|prefix| index * CHUNK as u64 + prefix.len as u64 <= start);
        }
    }

    /// Frees the zeros among the metadata, which are most of an unchanged clone's file.
    fn trim(&self, length: u64) -> io::Result<()> {
        let mut start = vec![0; usize::try_from(length.min(METADATA_LEN)).unwrap_or_default()];
        self.file.read_exact_at(&mut start, 0)?;
        let pages: Vec<_> =
            (0..).step_by(PAGE).zip(start.as_chunks::<PAGE>().0.iter().map(|page| is_zero(page))).collect();
        for run in pages.chunk_by(|one, next| one.1 == next.1) {
            if let [(offset, true), ..] = *run {
                self.file.punch_hole(offset..offset + (run.len() * PAGE) as u64)?;
            }
        }
        Ok(())
    }

    /// Syncs the file, and returns its checksum.
    pub(super) fn finish(&self) -> io::Result<Checksum> {
        let length = self.file.len()?;
        self.trim(length)?;
        let mut digest = Digest::new(&self.file, length);
        for (index, chunk) in self.chunks.lock().iter() {
            match chunk {
                Some(Prefix { len, crc }) => digest.add(*index, crc32c_append(*crc, &self.zeros[*len..])),
                None => digest.read(*index)?,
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
        self.punch_hole(range)
    }

    fn punch_hole(&self, range: Range<u64>) -> io::Result<()> {
        self.forget(range.clone());
        self.file.punch_hole(range)
    }

    /// The file is never written again, so it needs no room for that.
    fn reserve(&self, _: Range<u64>) -> io::Result<()> {
        Ok(())
    }

    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        self.file.next_data(offset)
    }
}
