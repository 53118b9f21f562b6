//! A LUN as a blocking file.

use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;

use super::start_background;
use crate::api::background::Background;
use crate::api::{self, Error, Options, disk_file};

/// A LUN as a file of fixed size, with [`Read`], [`Write`], [`Seek`] and the positional calls of [`FileExt`].
///
/// A write returns once the target has the data. [`sync_all`](Self::sync_all) makes it durable, and so does
/// [`Write::flush`]. Reads stop at the end of the disk, and a write there fails with
/// [`StorageFull`](io::ErrorKind::StorageFull). Each call is a request to the target, so wrap the disk in a
/// `BufReader` or `BufWriter` to transfer a few bytes at a time.
///
/// Clones share the session, but each has its own position. The [asynchronous `Disk`](api::Disk) describes
/// reconnection, and writes of part of a block.
#[derive(Clone, Debug)]
pub struct Disk {
    disk: api::Disk,
    position: u64,
    background: Arc<Background>,
}

impl Disk {
    /// Opens a LUN without claiming it.
    pub fn open(options: impl Into<Options>) -> Result<Self, Error> {
        let background = start_background()?;
        let disk = background.block_on(options.into().open())?;
        Ok(Self { disk, position: 0, background })
    }

    pub(super) fn wrap_all(disks: &[api::Disk], background: &Arc<Background>) -> Vec<Self> {
        let mut wrapped = Vec::new();
        for disk in disks {
            wrapped.push(Self { disk: disk.clone(), position: 0, background: background.clone() });
        }
        wrapped
    }

    /// The size in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.disk.size()
    }

    /// The logical block size in bytes. Writes of whole blocks are the fastest.
    #[must_use]
    pub fn block_size(&self) -> u32 {
        self.disk.block_size()
    }

    /// Makes all completed writes durable; see [`flush`](api::Disk::flush).
    pub fn sync_all(&self) -> io::Result<()> {
        Ok(self.sync()?)
    }

    pub(super) fn sync(&self) -> Result<(), Error> {
        self.background.block_on(self.disk.flush())
    }

    /// Writes all of `data` at `offset`, and waits until it is on stable storage (FUA).
    pub fn write_durable_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        Ok(self.background.block_on(self.disk.write_durable(offset, Bytes::copy_from_slice(data)))?)
    }

    /// Zeroes `len` bytes, deallocating them where possible.
    pub fn write_zeroes(&self, offset: u64, len: u64) -> io::Result<()> {
        Ok(self.background.block_on(self.disk.write_zeroes(offset, len))?)
    }

    /// See [`compare_and_write`](api::Disk::compare_and_write).
    pub fn compare_and_write(&self, offset: u64, expected: &[u8], data: &[u8]) -> Result<(), Error> {
        let expected = Bytes::copy_from_slice(expected);
        self.background.block_on(self.disk.compare_and_write(offset, expected, Bytes::copy_from_slice(data)))
    }

    /// See [`close`](api::Disk::close).
    pub fn close(&self) {
        self.background.block_on(self.disk.close());
    }
}

impl FileExt for Disk {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let len = disk_file::readable_len(&self.disk, offset, buffer.len());
        if len > 0 {
            let data = self.background.block_on(self.disk.read(offset, len as u64))?;
            buffer[..len].copy_from_slice(&data);
        }
        Ok(len)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<usize> {
        let len = disk_file::writable_len(&self.disk, offset, data.len())?;
        if len > 0 {
            self.background.block_on(self.disk.write(offset, Bytes::copy_from_slice(&data[..len])))?;
        }
        Ok(len)
    }
}

impl Read for Disk {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.read_at(buffer, self.position)?;
        self.position += len as u64;
        Ok(len)
    }
}

impl Write for Disk {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let len = self.write_at(data, self.position)?;
        self.position += len as u64;
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.sync_all()
    }
}

impl Seek for Disk {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.position = disk_file::seek(&self.disk, self.position, to)?;
        Ok(self.position)
    }
}
