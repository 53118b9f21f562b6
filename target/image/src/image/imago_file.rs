//! Presents a read-only [`BlockFile`] to imago, so that the library opens no file by itself.

#![expect(unsafe_code, reason = "imago declares these trait methods unsafe; their bodies are safe")]

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use imago::Storage;
use imago::io_buffers::{IoVector, IoVectorMut};
use imago::storage::drivers::CommonStorageHelper;

use super::BlockFile;

/// A file that imago reads. The file stays open and locked while the library holds this value.
#[derive(Debug)]
pub(super) struct ImagoFile {
    pub(super) file: Arc<dyn BlockFile>,
    /// The length when it was opened.
    pub(super) len: u64,
    /// The file's name in error messages.
    label: String,
    /// The offset of a byte, and the bits in it that read as zero.
    hidden: Option<(u64, u8)>,
    helper: CommonStorageHelper,
}

impl ImagoFile {
    pub(super) fn new(file: Arc<dyn BlockFile>, label: impl Into<String>) -> io::Result<Self> {
        let helper = CommonStorageHelper::default();
        Ok(Self { len: file.len()?, file, label: label.into(), hidden: None, helper })
    }

    /// Makes `bits` of the byte at `offset` read as zero.
    pub(super) fn hide(&mut self, offset: u64, bits: u8) {
        self.hidden = Some((offset, bits));
    }
}

impl fmt::Display for ImagoFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.label)
    }
}

impl Storage for ImagoFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.len)
    }

    /// Leaves the name unchanged: [`super::Lineage`] resolves it.
    fn resolve_relative_path<P: AsRef<Path>>(&self, relative: P) -> io::Result<PathBuf> {
        Ok(relative.as_ref().to_owned())
    }

    /// Reads zeros past the end, as imago requires: the last cluster of a qcow2 file may be incomplete.
    unsafe fn pure_readv(&self, bufv: IoVectorMut<'_>, mut offset: u64) -> io::Result<()> {
        for mut buf in bufv.into_inner() {
            let len = buf.len();
            let stored = usize::try_from(self.len.saturating_sub(offset)).unwrap_or(len).min(len);
            let (stored, past) = buf.split_at_mut(stored);
            past.fill(0);
            if !stored.is_empty() {
                self.file.read_exact_at(stored, offset)?;
            }
            if let Some((at, bits)) = self.hidden
                && let Some(byte) =
                    at.checked_sub(offset).and_then(|at| stored.get_mut(usize::try_from(at).ok()?))
            {
                *byte &= !bits;
            }
            offset = offset.saturating_add(len as u64);
        }
        Ok(())
    }

    unsafe fn pure_writev(&self, _bufv: IoVector<'_>, _offset: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn flush(&self) -> io::Result<()> {
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    unsafe fn invalidate_cache(&self) -> io::Result<()> {
        Ok(())
    }

    fn get_storage_helper(&self) -> &CommonStorageHelper {
        &self.helper
    }
}
