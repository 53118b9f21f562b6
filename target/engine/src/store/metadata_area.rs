//! The metadata area of a LUN as a [`Disk`] with atomic, durable writes. It is held in memory and written
//! through to a file.
//!
//! The file has two copies of the area, each after a header of 4096 bytes:
//!
//! | Bytes | Field, most significant byte first |
//! |---|---|
//! | 0 to 7 | `LKMETADT` |
//! | 8 to 11 | version, 1 |
//! | 12 to 19 | the LUN's NAA designator |
//! | 20 to 27 | sequence number |
//! | 28 to 31 | CRC-32C of the CRC-32Cs of the copy's 4096-byte pages |
//! | 32 to 35 | CRC-32C of bytes 0 to 31 |
//!
//! A write goes to the spare copy and is synced. It is then mirrored without a sync to the other copy, which
//! becomes the spare. So one copy is always durable and untouched, a write costs one sync and no new space,
//! and damage to one copy loses nothing. The valid copy with the higher sequence number is current.

mod file;
#[cfg(test)]
mod tests;

use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::PathBuf;

use crc32c::{crc32c, crc32c_append};
use lunkeep_common::claim_format::Layout;
use parking_lot::{Mutex, MutexGuard};

use self::file::{AreaFile, HostAreaFile};
use super::files::followed::FollowedFiles;
use super::identity::Naa;
use crate::image::{BlockStatus, Disk, DiskError, Geometry};

const MAGIC: [u8; 8] = *b"LKMETADT";
const VERSION: u32 = 1;
const PAGE: usize = 4096;
const LEN: usize = 1 << 20;
const COPY_LEN: usize = PAGE + LEN;
const _: () = assert!(LEN as u64 == Layout::RESERVED_LEN);

/// A LUN's metadata area. The default value is in memory only.
#[derive(Default)]
pub(super) struct MetadataArea(Mutex<State>);

#[derive(Default)]
struct State {
    /// The bytes of the metadata area; empty until the first write.
    content: Vec<u8>,
    stored: Option<Stored>,
}

struct Stored {
    file: Box<dyn AreaFile>,
    naa: Naa,
    status: Status,
    sequence: u64,
    /// Checksum of each page of the content.
    checksums: Vec<u32>,
    /// The copy that the next write goes to first.
    spare: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Status {
    NotLoaded,
    Missing,
    Mirrored,
    /// The spare copy is outdated or invalid.
    Degraded,
    /// The file may contain the data of a failed write. Undo that write before reading the area, or its data
    /// could appear after a restart.
    InDoubt,
}

impl std::fmt::Debug for MetadataArea {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MetadataArea").finish_non_exhaustive()
    }
}

impl MetadataArea {
    /// The area of LUN `naa` at `path`. The file is read on first use and created by the first write.
    pub(super) fn in_file(files: FollowedFiles, path: PathBuf, naa: Naa) -> Self {
        Self::on(Box::new(HostAreaFile { files, path }), naa)
    }

    fn on(file: Box<dyn AreaFile>, naa: Naa) -> Self {
        let stored =
            Stored { file, naa, status: Status::NotLoaded, sequence: 0, checksums: Vec::new(), spare: 0 };
        Self(Mutex::new(State { content: Vec::new(), stored: Some(stored) }))
    }

    /// Locks the state, after loading the file or undoing a failed write if necessary.
    fn settled(&self) -> Result<MutexGuard<'_, State>, DiskError> {
        let mut state = self.0.lock();
        let State { content, stored } = &mut *state;
        match stored {
            Some(stored) if stored.status == Status::NotLoaded => *content = stored.load()?,
            Some(stored) if stored.status == Status::InDoubt => stored.write(content, 0..LEN)?,
            _ => {}
        }
        Ok(state)
    }

    fn write(&self, data: &[u8], offset: u64) -> Result<(), DiskError> {
        let range = range(offset, data.len()).map_err(DiskError::Write)?;
        let State { content, stored } = &mut *self.settled()?;
        content.resize(LEN, 0);
        let old = content[range.clone()].to_vec();
        content[range.clone()].copy_from_slice(data);
        let written = stored.as_mut().map_or(Ok(()), |stored| stored.write(content, range.clone()));
        written.inspect_err(|_| content[range].copy_from_slice(&old))
    }
}

impl State {
    fn read(&self, buf: &mut [u8], offset: u64) -> Result<(), DiskError> {
        match self.content.get(range(offset, buf.len()).map_err(DiskError::Read)?) {
            Some(bytes) => buf.copy_from_slice(bytes),
            None => buf.fill(0),
        }
        Ok(())
    }
}

impl Stored {
    fn load(&mut self) -> Result<Vec<u8>, DiskError> {
        let Some(bytes) =
            self.file.load(2 * COPY_LEN).map_err(|error| DiskError::Read(self.named(&error)))?
        else {
            self.status = Status::Missing;
            return Ok(Vec::new());
        };
        let copies =
            [0, 1].map(|index| bytes.get(index * COPY_LEN..(index + 1) * COPY_LEN).unwrap_or_default());
        let path = self.file.path().display();
        let (index, sequence) = match copies.map(|copy| check(copy, self.naa)) {
            [Err(Invalid::Version(found)), _] | [_, Err(Invalid::Version(found))] => {
                let text = format!(
                    "{path} has format version {found}; this program knows version {VERSION}: use a newer lunkeep-target"
                );
                return Err(DiskError::Read(io::Error::other(text)));
            }
            [Ok(first), Ok(second)] if second > first => (1, second),
            [Ok(sequence), _] => (0, sequence),
            [_, Ok(sequence)] => (1, sequence),
            [Err(Invalid::Damaged(reason)), Err(_)] => {
                return Err(DiskError::Corrupt(format!(
                    "{path} is damaged: {reason}. Restore it from a backup, or stop all nodes and delete it; epochs may then start again"
                )));
            }
        };
        let content = copies[index][PAGE..].to_vec();
        self.status = if copies[0] == copies[1] { Status::Mirrored } else { Status::Degraded };
        (self.sequence, self.spare, self.checksums) = (sequence, 1 - index, checksums(&content));
        Ok(content)
    }

    /// Stores `content`, which differs from the previous content only in `changed`.
    fn write(&mut self, content: &[u8], changed: Range<usize>) -> Result<(), DiskError> {
        let pages = match self.status {
            Status::Mirrored => changed.start / PAGE..changed.end.div_ceil(PAGE),
            _ => 0..LEN / PAGE,
        };
        let data = &content[pages.start * PAGE..pages.end * PAGE];
        self.checksums.resize(LEN / PAGE, 0);
        self.checksums[pages.clone()].copy_from_slice(&checksums(data));
        self.sequence = self.sequence.saturating_add(1);
        let header = header(self.naa, self.sequence, &self.checksums);
        let parts =
            |copy| [(copy * COPY_LEN + PAGE + pages.start * PAGE, data), (copy * COPY_LEN, &header[..])];
        let result = match self.status {
            Status::Missing => Err(io::ErrorKind::NotFound.into()),
            _ => self.file.write(&parts(self.spare), true).map(|()| {
                self.spare = 1 - self.spare;
                self.file.write(&parts(self.spare), false).map_or(Status::Degraded, |()| Status::Mirrored)
            }),
        };
        let result = match result {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.file.create(&[&header, content].concat().repeat(2)).map(|()| Status::Mirrored)
            }
            result => result,
        };
        self.status = match &result {
            Ok(status) => *status,
            // If the file could not be created, there is no write to undo. Keep the status `Missing`, so that
            // the empty metadata area stays readable on a full file system.
            Err(_) if self.status == Status::Missing && self.file.is_missing() => Status::Missing,
            Err(_) => Status::InDoubt,
        };
        result.map(drop).map_err(|error| DiskError::of_write(self.named(&error)))
    }

    fn named(&self, error: &io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("{}: {error}", self.file.path().display()))
    }
}

fn range(offset: u64, len: usize) -> io::Result<Range<usize>> {
    let range = usize::try_from(offset).ok().and_then(|start| Some(start..start.checked_add(len)?));
    range.filter(|range| range.end <= LEN).ok_or_else(|| io::ErrorKind::InvalidInput.into())
}

fn checksums(pages: &[u8]) -> Vec<u32> {
    pages.chunks(PAGE).map(crc32c).collect()
}

fn header(naa: Naa, sequence: u64, checksums: &[u32]) -> Vec<u8> {
    let checksum = checksums.iter().fold(0, |sum, page| crc32c_append(sum, &page.to_be_bytes()));
    let mut header = [
        &MAGIC[..],
        &VERSION.to_be_bytes(),
        &naa.to_bytes(),
        &sequence.to_be_bytes(),
        &checksum.to_be_bytes(),
    ]
    .concat();
    header.extend(crc32c(&header).to_be_bytes());
    header.resize(PAGE, 0);
    header
}

enum Invalid {
    Version(u64),
    Damaged(String),
}

/// Validates one copy, and returns its sequence number.
fn check(copy: &[u8], naa: Naa) -> Result<u64, Invalid> {
    let damaged = |reason: &str| Err(Invalid::Damaged(reason.into()));
    let number = |range: Range<usize>| copy[range].iter().fold(0, |sum, &byte| sum << 8 | u64::from(byte));
    if copy.len() != COPY_LEN {
        return damaged("it is too short");
    }
    if !copy.starts_with(&MAGIC) || number(32..36) != u64::from(crc32c(&copy[..32])) {
        return damaged("its header is not valid");
    }
    if number(8..12) != u64::from(VERSION) {
        return Err(Invalid::Version(number(8..12)));
    }
    if copy[12..20] != naa.to_bytes() {
        return damaged(&format!("it belongs to LUN {:016x}, not to {naa}", number(12..20)));
    }
    let sequence = number(20..28);
    if copy[..PAGE] != header(naa, sequence, &checksums(&copy[PAGE..])) {
        return damaged("its checksum does not match its content");
    }
    Ok(sequence)
}

impl Disk for MetadataArea {
    fn geometry(&self) -> Geometry {
        let size = Layout::RESERVED_LEN;
        Geometry {
            size,
            logical_block: 512,
            physical_block: 512,
            allocation_unit: 512,
            thin: false,
            read_only: false,
        }
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<(), DiskError> {
        self.settled()?.read(buf, offset)
    }

    fn read_cached_at(&self, buf: &mut [u8], offset: u64) -> Result<bool, DiskError> {
        let needs_io = |stored: &Stored| matches!(stored.status, Status::NotLoaded | Status::InDoubt);
        match self.0.try_lock() {
            Some(state) if !state.stored.as_ref().is_some_and(needs_io) => {
                state.read(buf, offset).map(|()| true)
            }
            _ => Ok(false),
        }
    }

    fn write_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        self.write(&bufs.iter().map(|buf| &**buf).collect::<Vec<_>>().concat(), offset)
    }

    fn write_zeroes(&self, offset: u64, len: u64, _may_deallocate: bool) -> Result<(), DiskError> {
        let range = range(offset, usize::try_from(len).unwrap_or(usize::MAX)).map_err(DiskError::Write)?;
        self.write(&vec![0; range.len()], offset)
    }

    /// Every write is durable when it returns.
    fn flush(&self) -> Result<(), DiskError> {
        Ok(())
    }

    fn block_status(&self, _offset: u64, len: u64) -> Result<(BlockStatus, u64), DiskError> {
        Ok((BlockStatus::Mapped, len))
    }

    fn close(&self) -> Result<(), DiskError> {
        Ok(())
    }
}
