//! One small record per file: a header line with a checksum, then JSON.
//!
//! ```text
//! {"kind":"lun identity","version":1,"sha256":"<of all bytes after this line>"}
//! { ...the record... }
//! ```
//!
//! A record is replaced by writing `NAME.new`, syncing it, renaming it over `NAME` and syncing the directory,
//! so a power cut leaves either the old record or the new one. Both syncs wait for the file system's journal.
//! For records that a command waits for, [`Replacer`] avoids the first journal commit: it swaps the two
//! names, and writes the next record over the older file. That also needs no free space.

use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::error::StoreError;
use super::files::Files;

/// A type that is stored in a record file.
pub trait Record: Serialize + DeserializeOwned {
    /// The record's kind, stored in the header line. A file of another kind is refused.
    const KIND: &'static str;
    /// The version of its JSON.
    const VERSION: u32;
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Header {
    kind: String,
    version: u32,
    sha256: String,
}

/// Atomically and durably replaces the content of `path` with `record`.
///
/// # Errors
/// [`StoreError::Host`] on an I/O error. The file then holds the old record or the new one.
pub fn save<R: Record>(files: &impl Files, path: &Path, record: &R) -> Result<(), StoreError> {
    let (new, bytes) = (staging_path(path), encoded(path, record, 0)?);
    files.write(&new, &bytes).map_err(StoreError::host("write", &new))?;
    files.sync_file(&new).map_err(StoreError::host("sync", &new))?;
    files.rename(&new, path).map_err(StoreError::host("replace", path))?;
    sync_folder_of(files, path)
}

fn encoded<R: Record>(path: &Path, record: &R, min_len: usize) -> Result<Vec<u8>, StoreError> {
    encode(record, min_len).map_err(|source| StoreError::Host { action: "encode", path: path.into(), source })
}

/// The staging path `NAME.new` for `NAME`.
fn staging_path(path: &Path) -> PathBuf {
    let mut new = path.as_os_str().to_owned();
    new.push(".new");
    new.into()
}

pub(super) fn sync_folder_of(files: &impl Files, path: &Path) -> Result<(), StoreError> {
    let folder = path.parent().unwrap_or(Path::new("."));
    files.sync_folder(folder).map_err(StoreError::host("sync", folder))
}

/// Files that [`Replacer`] writes are padded to a multiple of this many bytes: room for about 30
/// registrations.
const ALLOCATION: usize = 8192;

/// Spare bytes that let a record grow in place, as it does when a reservation is taken.
const SLACK: usize = 256;

/// Replaces one record repeatedly, keeping `NAME.new` as preallocated space for the next version.
#[derive(Debug, Default)]
pub struct Replacer {
    spare: Spare,
}

/// Whether the staging file `NAME.new` may be overwritten. Until the last rename is durable, a power cut
/// could make that file the current record (`NAME`) again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Spare {
    /// The directory must be synced first, because an earlier process may have died before syncing it.
    #[default]
    Unsynced,
    Safe,
    /// A rename or a directory sync failed. A later successful sync does not prove that the rename is
    /// durable.
    Unsafe,
}

impl Replacer {
    /// Like [`save`], but faster. Needs no free disk space unless the record outgrows its preallocated files.
    ///
    /// # Errors
    /// As [`save`].
    pub fn save<R: Record>(&mut self, files: &impl Files, path: &Path, record: &R) -> Result<(), StoreError> {
        self.stage(files, path, record)?;
        self.commit(files, path, record)
    }

    /// Whether the record file `path` and its `.new` staging file both exist and are large enough for
    /// `record`.
    pub(super) fn has_room<R: Record>(files: &impl Files, path: &Path, record: &R) -> bool {
        let fits = |path: &Path| {
            len_of(files, path).zip(allocation(path, record).ok()).is_some_and(|(len, needed)| len >= needed)
        };
        fits(path) && fits(&staging_path(path))
    }

    /// Writes `record` to `NAME.new` and syncs it. Readers do not see it yet.
    pub(super) fn stage<R: Record>(
        &mut self,
        files: &impl Files,
        path: &Path,
        record: &R,
    ) -> Result<(), StoreError> {
        let new = staging_path(path);
        if self.spare == Spare::Unsynced && len_of(files, &new).is_some() {
            self.spare = Spare::Unsafe;
            sync_folder_of(files, path)?;
            self.spare = Spare::Safe;
        }
        let len = if self.spare == Spare::Safe { len_of(files, &new) } else { None };
        let mut bytes = encoded(path, record, len.unwrap_or(0))?;
        if Some(bytes.len()) != len {
            bytes = encoded(path, record, allocation(path, record)?)?;
        }
        if len.is_some() {
            files.overwrite(&new, &bytes).map_err(StoreError::host("write", &new))?;
        } else {
            files.remove(&new).map_err(StoreError::host("remove", &new))?;
            self.spare = Spare::Safe;
            files.write_reusable(&new, &bytes).map_err(StoreError::host("write", &new))?;
        }
        files.sync_file(&new).map_err(StoreError::host("sync", &new))
    }

    /// Moves the staged `record` from `NAME.new` to `NAME`, and preallocates `NAME.new` for the next save.
    pub(super) fn commit<R: Record>(
        &mut self,
        files: &impl Files,
        path: &Path,
        record: &R,
    ) -> Result<(), StoreError> {
        let (new, needed) = (staging_path(path), allocation(path, record)?);
        self.spare = Spare::Unsafe;
        if files.exchange(&new, path).is_err() {
            // `NAME` does not exist yet, or the file system cannot swap names.
            files.rename(&new, path).map_err(StoreError::host("replace", path))?;
        }
        sync_folder_of(files, path)?;
        self.spare = Spare::Safe;
        let allocated = match len_of(files, &new) {
            Some(len) if len >= needed => Ok(()),
            Some(_) => files.overwrite(&new, &vec![b' '; needed]),
            None => files.write_reusable(&new, &vec![b' '; needed]),
        };
        if let Err(error) = allocated {
            tracing::warn!(%error, "cannot reserve space in {}", new.display());
        }
        Ok(())
    }
}

/// The file length that leaves `record` room to grow.
fn allocation<R: Record>(path: &Path, record: &R) -> Result<usize, StoreError> {
    Ok((encoded(path, record, 0)?.len() + SLACK).next_multiple_of(ALLOCATION))
}

/// The file's length, or `None` if it is missing or unreadable.
fn len_of(files: &impl Files, path: &Path) -> Option<usize> {
    files.read(path).ok().flatten().map(|bytes| bytes.len())
}

/// Loads the record at `path`, or returns `None` if the file does not exist.
///
/// # Errors
/// [`StoreError::Damaged`] if the file is corrupt, [`StoreError::NewerVersion`] if its version is unknown, or
/// [`StoreError::Host`] on an I/O error.
pub fn load<R: Record>(files: &impl Files, path: &Path) -> Result<Option<R>, StoreError> {
    let bytes = files.read(path).map_err(StoreError::host("read", path))?;
    bytes.map(|bytes| decode_file(path, &bytes)).transpose()
}

/// As [`decode`], with an error that names the file.
pub(super) fn decode_file<R: Record>(path: &Path, bytes: &[u8]) -> Result<R, StoreError> {
    decode(bytes).map_err(|fault| match fault {
        Fault::Version(found) => StoreError::NewerVersion { path: path.into(), found, known: R::VERSION },
        Fault::Damaged(reason) => StoreError::Damaged { path: path.into(), reason },
    })
}

/// Whether `path` holds a complete record of any kind, with a valid checksum.
///
/// # Errors
/// [`StoreError::Host`] if the file cannot be read.
pub fn is_whole(files: &impl Files, path: &Path) -> Result<bool, StoreError> {
    let bytes = files.read(path).map_err(StoreError::host("read", path))?;
    Ok(bytes.is_some_and(|bytes| split_and_verify(&bytes).is_ok()))
}

pub enum Fault {
    Version(u32),
    Damaged(String),
}

/// Encodes a record, padded with trailing spaces to `min_len` bytes.
pub fn encode<R: Record>(record: &R, min_len: usize) -> std::io::Result<Vec<u8>> {
    let mut body = serde_json::to_vec_pretty(record)?;
    let header = |body: &[u8]| {
        let sha256 = hex(&Sha256::digest(body));
        serde_json::to_vec(&Header { kind: R::KIND.into(), version: R::VERSION, sha256 })
    };
    // Add 2 for the newlines after the header and the body.
    let len = header(&body)?.len() + body.len() + 2;
    body.resize(body.len() + min_len.saturating_sub(len), b' ');
    body.push(b'\n');
    let mut bytes = header(&body)?;
    bytes.push(b'\n');
    bytes.extend_from_slice(&body);
    Ok(bytes)
}

/// Splits a file into header and body, and verifies the checksum.
fn split_and_verify(bytes: &[u8]) -> Result<(Header, &[u8]), String> {
    let end = bytes.iter().position(|&b| b == b'\n').ok_or("it has no header line")?;
    let (first, rest) = bytes.split_at(end);
    let body = rest.get(1..).unwrap_or_default();
    let header: Header =
        serde_json::from_slice(first).map_err(|e| format!("its header line is not valid: {e}"))?;
    if header.sha256 != hex(&Sha256::digest(body)) {
        return Err("its checksum does not match its content".into());
    }
    Ok((header, body))
}

pub fn decode<R: Record>(bytes: &[u8]) -> Result<R, Fault> {
    let damaged = |reason: String| Fault::Damaged(reason);
    let (header, body) = split_and_verify(bytes).map_err(damaged)?;
    if header.kind != R::KIND {
        return Err(damaged(format!("it is a {:?}, not a {:?}", header.kind, R::KIND)));
    }
    if header.version > R::VERSION {
        return Err(Fault::Version(header.version));
    }
    serde_json::from_slice(body).map_err(|e| damaged(format!("its content is not valid: {e}")))
}

/// Lower-case hexadecimal digits of `bytes`.
pub fn hex(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(bytes)
}

#[cfg(test)]
pub(super) mod tests;
