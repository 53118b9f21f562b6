//! The interface between image formats and host files. The server implements it for real files and devices;
//! tests implement it in memory, where unsynced writes can be dropped.

pub(super) mod overlay;

use std::fmt;
use std::fs::File;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::Extent;
pub use super::extent::DirectFile;

/// How the storage frees space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Deallocation {
    /// Punches holes, which read as zero.
    Zeroing,
    /// Discards aligned units, whose content is undefined afterwards.
    Discarding {
        /// Size of a discard unit in bytes, a multiple of 4096.
        granularity: u32,
    },
    /// Cannot free space.
    Unsupported,
}

/// The host's metadata that changes when a file is written or replaced.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileVersion {
    /// Creation time since the Unix epoch, if the file system keeps one.
    pub created: Option<Duration>,
    /// Modification time since the Unix epoch.
    pub modified: Duration,
    pub inode: u64,
}

/// A host file or device with positioned I/O. All methods take `&self` and may run concurrently.
///
/// Holes and bytes that were never written read as zero. Nothing is durable until [`BlockFile::sync_data`]
/// returns: after a power cut, each write since the last sync may be complete, missing or torn at sector
/// boundaries, in any order.
pub trait BlockFile: Send + Sync + fmt::Debug {
    /// Length in bytes.
    ///
    /// # Errors
    /// Fails if the length cannot be queried.
    fn len(&self) -> io::Result<u64>;

    /// Whether the length is zero.
    ///
    /// # Errors
    /// As [`BlockFile::len`].
    fn is_empty(&self) -> io::Result<bool> {
        self.len().map(|len| len == 0)
    }

    /// Fills `buf` from `offset`.
    ///
    /// # Errors
    /// `UnexpectedEof` if the range ends past the end of the file, or the I/O error of the read.
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()>;

    /// Like [`BlockFile::read_exact_at`], but reads only from the page cache. Returns `Ok(false)`, leaving
    /// `buf` unspecified, if the read would block.
    ///
    /// # Errors
    /// As [`BlockFile::read_exact_at`].
    fn read_cached_at(&self, _buf: &mut [u8], _offset: u64) -> io::Result<bool> {
        Ok(false)
    }

    /// Identifies the host storage that holds this file. Must not block.
    #[doc(hidden)]
    fn storage(&self) -> super::Storage {
        super::Storage::default()
    }

    /// Returns `None` if the storage keeps no modification time.
    #[doc(hidden)]
    fn version(&self) -> io::Result<Option<FileVersion>> {
        Ok(None)
    }

    /// Notes that an image's metadata is about to be loaded, so that a later overwrite can be recognized.
    #[doc(hidden)]
    fn note_loaded(&self) -> io::Result<()> {
        Ok(())
    }

    /// The ID that [`BlockFile::set_write_id`] has stored.
    #[doc(hidden)]
    fn write_id(&self) -> Option<uuid::Uuid> {
        None
    }

    /// Stores the write ID of a VHD outside the file's content, or removes it if `id` is nil. Returns whether
    /// the storage can keep one. Also makes the modification time durable.
    #[doc(hidden)]
    fn set_write_id(&self, _id: uuid::Uuid) -> io::Result<bool> {
        Ok(false)
    }

    /// The checksum that was last cached for this file under `key`.
    #[doc(hidden)]
    fn cached_checksum(&self, _key: u64) -> Option<u64> {
        None
    }

    /// Caches a checksum outside the file's content, if possible.
    #[doc(hidden)]
    fn cache_checksum(&self, _key: u64, _sum: u64) {}

    /// Whether [`BlockFile::extent`] can succeed at all. Must not block.
    fn has_extents(&self) -> bool {
        false
    }

    /// Returns a range of the file for asynchronous I/O, if supported. Must not block.
    fn extent(&self, _offset: u64, _len: u64) -> Option<Extent> {
        None
    }

    /// Switches to direct I/O for a disk with logical blocks of `block` bytes, or with `None` back to the
    /// page cache. No I/O may be in progress.
    ///
    /// # Errors
    /// `Unsupported` with the reason, or the I/O error from changing the mode.
    fn set_direct_io(&self, block: Option<u32>) -> io::Result<()> {
        block.map_or(Ok(()), |_| {
            Err(io::Error::new(io::ErrorKind::Unsupported, "this file does not support direct I/O"))
        })
    }

    /// Writes all of `bufs` consecutively at `offset`, extending the file if necessary.
    ///
    /// # Errors
    /// Fails on an I/O error, after which any part of the data may have been written.
    fn write_all_vectored_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> io::Result<()>;

    /// Writes all of `buf` at `offset`.
    ///
    /// # Errors
    /// As [`BlockFile::write_all_vectored_at`].
    fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_vectored_at(&[IoSlice::new(buf)], offset)
    }

    /// Returns a handle to the underlying host file, for a library that does its own I/O, or `None` if there
    /// is no such file.
    ///
    /// # Errors
    /// Fails if the handle cannot be created.
    fn host_file(&self) -> io::Result<Option<File>> {
        Ok(None)
    }

    /// Opens this file's sidecar, which holds state that must survive a process crash but not a reboot. With
    /// `create`, a missing sidecar is created. Returns `None` if there is no sidecar or sidecars are not
    /// supported.
    ///
    /// # Errors
    /// Fails if the sidecar cannot be opened or created.
    fn companion(&self, _create: bool) -> io::Result<Option<Arc<dyn BlockFile>>> {
        Ok(None)
    }

    /// Removes the sidecar file.
    fn drop_companion(&self) {}

    /// Truncates or extends the file to `len` bytes. New bytes read as zero.
    ///
    /// # Errors
    /// Fails if the length cannot be changed.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Whether this is a block device, whose length [`BlockFile::set_len`] cannot change.
    fn is_device(&self) -> bool {
        false
    }

    /// Like [`BlockFile::set_len`], but also adopts the new size of an enlarged block device, which must
    /// equal `len`. Only for formats that keep no metadata at the end of the file.
    ///
    /// # Errors
    /// `Unsupported` if `len` does not match the device, otherwise as [`BlockFile::set_len`].
    fn set_usable_len(&self, len: u64) -> io::Result<()> {
        self.set_len(len)
    }

    /// Waits until all earlier writes, and the file's length, are on stable storage.
    ///
    /// # Errors
    /// Fails on an I/O error, after which any write since the last successful sync may be lost.
    fn sync_data(&self) -> io::Result<()>;

    /// Zeroes a range within the file, keeping its space allocated where possible.
    ///
    /// # Errors
    /// Fails on an I/O error or a full file system.
    fn zero_range(&self, range: Range<u64>) -> io::Result<()>;

    /// Zeroes a range within the file, freeing its space where possible.
    ///
    /// This consumes space only on [`Deallocation::Discarding`] storage, where the zeros must be written.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn punch_hole(&self, range: Range<u64>) -> io::Result<()>;

    /// How the storage frees space.
    fn deallocation(&self) -> Deallocation {
        Deallocation::Zeroing
    }

    /// Like [`BlockFile::punch_hole`], but on [`Deallocation::Discarding`] storage the range's content is
    /// undefined afterwards.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn discard(&self, range: Range<u64>) -> io::Result<()> {
        self.punch_hole(range)
    }

    /// Preallocates space for a range where possible, without changing its content.
    ///
    /// # Errors
    /// Fails on an I/O error or a full file system.
    fn reserve(&self, range: Range<u64>) -> io::Result<()>;

    /// Returns the next range at or after `offset` that may hold data, or `None` if only holes follow.
    /// Storage that cannot report holes returns the rest of the file.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>>;
}

/// Allocates the space of `range`, which nobody is changing, so that overwriting it works on a full file system.
pub(super) fn allocate(file: &dyn BlockFile, range: Range<u64>) -> io::Result<()> {
    const CHUNK: usize = 64 << 10;
    if file.reserve(range.clone()).is_ok() {
        return Ok(());
    }
    // A full XFS fails `fallocate` even for a range that has its space.
    let mut chunk = vec![0; CHUNK];
    range.clone().step_by(CHUNK).try_for_each(|at| {
        chunk.truncate(usize::try_from(range.end - at).unwrap_or(CHUNK));
        file.read_exact_at(&mut chunk, at).and_then(|()| file.write_all_at(&chunk, at))
    })
}

/// Whether `file` is on [`Deallocation::Discarding`] storage. Only devices are checked, because probing a
/// file system costs a system call.
pub fn only_discards(file: &dyn BlockFile) -> bool {
    file.is_device() && matches!(file.deallocation(), Deallocation::Discarding { .. })
}
