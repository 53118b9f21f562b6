//! Compares a file with an earlier state, to notice another process's writes. File locks do not stop a program
//! such as `cp`.

use std::borrow::Borrow;
use std::fs::File;
use std::hash::{DefaultHasher, Hasher as _};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Weak;
use std::time::{Duration, SystemTime};

use lunkeep_host::file_system::Kind;

use super::host_file::HostFile;
use super::host_file::device::WriteCounter;
use crate::backend::buffer::Buffer;

/// An SMB server may set the time of earlier writes when their handle is closed, which the client defers.
const SMB_TIME_DELAY: Duration = Duration::from_secs(30);

/// Where the header blocks are: a VHD header or a partition table, and the two VHDX headers, which every
/// writer updates.
const HEADERS: [u64; 3] = [0, 64 << 10, 128 << 10];

/// A hash of the header blocks within the first `len` bytes.
pub fn hash_headers(file: &File, len: u64) -> io::Result<u64> {
    // With `cache=none` the descriptor has O_DIRECT, which needs aligned memory and whole blocks.
    let (mut hasher, mut block) = (DefaultHasher::new(), Buffer::aligned(4096, 4096));
    for offset in HEADERS.into_iter().filter(|offset| *offset < len) {
        let wanted = usize::try_from(len - offset).unwrap_or(usize::MAX);
        let read = file.read_at(&mut block, offset)?;
        hasher.write(&block[..read.min(wanted)]);
    }
    Ok(hasher.finish())
}

/// The error for a file that differs from its stamp.
pub(super) fn modified(path: &Path) -> io::Error {
    io::Error::other(format!("{} was modified by another process", path.display()))
}

/// The state of one file.
#[derive(Debug)]
pub(super) struct Stamp {
    pub(super) len: u64,
    pub(super) modified: SystemTime,
    taken: SystemTime,
    headers: u64,
    /// Replaces the time for a block device, because udev touches its node at each event.
    counter: Option<WriteCounter>,
}

impl Stamp {
    pub(super) fn of(file: &File) -> io::Result<Self> {
        let found = file.metadata()?;
        Ok(Self {
            len: found.len(),
            modified: found.modified()?,
            taken: SystemTime::now(),
            counter: if found.is_file() { None } else { WriteCounter::open(file)? },
            headers: hash_headers(file, u64::MAX)?,
        })
    }

    /// Whether the length and the headers are the same.
    pub(super) fn has_same_headers(&self, file: &File) -> io::Result<bool> {
        Ok(file.metadata()?.len() == self.len && hash_headers(file, u64::MAX)? == self.headers)
    }

    /// Whether nothing suggests a write, not even the modification time.
    pub(super) fn is_untouched(&self, file: &File) -> io::Result<bool> {
        let now = file.metadata()?.modified()?;
        let is_close =
            |time| now.duration_since(time).unwrap_or_else(|later| later.duration()) <= SMB_TIME_DELAY;
        let is_unwritten = match &self.counter {
            Some(counter) => {
                if now != self.modified {
                    WriteCounter::count_buffered(file);
                }
                counter.is_unchanged()?
            }
            None if now == self.modified => true,
            None => Kind::of(file) == Kind::Smb && (is_close(self.modified) || is_close(self.taken)),
        };
        Ok(is_unwritten && self.has_same_headers(file)?)
    }
}

/// The stamps of the files that are being copied. Does not keep the files open.
#[derive(Debug)]
pub struct Stamps(Vec<StampedFile>);

#[derive(Debug)]
struct StampedFile {
    file: Weak<File>,
    path: PathBuf,
    stamp: Stamp,
}

impl Stamps {
    pub fn of(files: impl IntoIterator<Item = impl Borrow<HostFile>>) -> Self {
        let stamped = |file: &HostFile| {
            let stamp = Stamp::of(&*file.descriptor().upgrade()?).ok()?;
            Some(StampedFile { file: file.descriptor(), path: file.path().into(), stamp })
        };
        Self(files.into_iter().filter_map(|file| stamped(file.borrow())).collect())
    }

    /// Fails if a file may have been written.
    pub fn check(&self) -> io::Result<()> {
        let has_changed = |it: &&StampedFile| {
            it.file.upgrade().is_some_and(|open| matches!(it.stamp.is_untouched(&open), Ok(false)))
        };
        self.0.iter().find(has_changed).map_or(Ok(()), |it| Err(modified(&it.path)))
    }
}
