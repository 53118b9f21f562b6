//! The cache identifier of an image ([`Disk::cache_id`](crate::image::Disk::cache_id)), and the record that
//! lets the next process keep it.
//!
//! The record is an extended attribute of the image and is never synced. The identifier is kept only if all
//! of these hold:
//!
//! | Check | Excludes |
//! |---|---|
//! | The record exists | a failed sync; an image that was dropped without a close |
//! | Same boot, mount, inode and birth time | a reboot; a remount; a replaced or copied image |
//! | Neither image nor sidecar changed after the record expired | a restore in place; another writer |
//! | The format can recover all it had in memory | a missing or rejected sidecar |
//! | The inode stayed in memory, and fsync and syncfs succeed | write-back errors that no process saw |
//!
//! The last two are skipped after a clean close. A writer renews the record before it changes the file, so a
//! late or failed renewal can only invalidate the identifier.
//!
//! An identifier that changes needlessly only makes a claim replay its writes. Other initiators would get errors,
//! so [`HostFile::write_cache`] reports a loss only on evidence: a withdrawn record, a write-back error, or
//! metadata that cannot be recovered.
//!
//! A change well after the expiry also shows that another process [changed](HostFile::was_changed_elsewhere)
//! the image. Until that is acknowledged the record is written as expired, so a failed start keeps the evidence.
//!
//! ```text
//! big-endian: 0 u8 version, 1 u8 closed cleanly, 2 identifier, 18 hash of the file's identity,
//!             34 u64 expiry in ms since 1970
//! ```

use std::fs::{File, Metadata};
use std::num::NonZeroU128;
use std::os::unix::fs::MetadataExt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use lunkeep_host::{boot, instance};
use parking_lot::Mutex;
use rustix::fs::{XattrFlags, fgetxattr, fremovexattr, fsetxattr};
use rustix::io::Errno;
use rustix::time::{ClockId, clock_gettime};
use sha2::{Digest, Sha256};

use super::HostFile;
use super::mount::{Doubt, Mount};
use crate::backend::file::HostEnvironment;
use crate::image::Environment;
use crate::store::write_cache::WriteCache;

const ATTRIBUTE: &str = "user.lunkeep.cache";
const VERSION: u8 = 1;
/// The record's length, which is small enough for ext4 to store the attribute inside the inode.
const RECORD_LEN: usize = 42;

/// Milliseconds between renewals while the image is written.
const RENEWAL_MS: u64 = 100;
/// How long a cache record stays valid, in ms. This exceeds [`RENEWAL_MS`] to allow for writes that are still
/// queued when the process is killed.
const VALIDITY_MS: u64 = 400;
/// Grace period after a cache record expires, in ms. A file change within it may be a delayed write of the
/// killed process to a slow disk.
const LATE_WRITE_MS: u64 = 1600;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Record {
    is_closed: bool,
    id: NonZeroU128,
    identity: [u8; 16],
    expiry: u64,
}

impl Record {
    fn read(file: &File) -> Option<Self> {
        let mut bytes = [0; RECORD_LEN];
        fgetxattr(file, ATTRIBUTE, &mut bytes[..]).ok().filter(|len| *len == RECORD_LEN)?;
        Self::decode(&bytes)
    }

    fn decode(bytes: &[u8; RECORD_LEN]) -> Option<Self> {
        let (closed, rest) = bytes.strip_prefix(&[VERSION])?.split_first()?;
        let (id, rest) = rest.split_first_chunk()?;
        let (identity, rest) = rest.split_first_chunk()?;
        let (id, expiry) =
            (NonZeroU128::new(u128::from_be_bytes(*id))?, u64::from_be_bytes(*rest.first_chunk()?));
        Some(Self { is_closed: *closed == 1, id, identity: *identity, expiry })
    }

    fn write(&self, file: &File) -> Result<(), Errno> {
        fsetxattr(file, ATTRIBUTE, &self.encode(), XattrFlags::empty())
    }

    fn encode(&self) -> Vec<u8> {
        let head = [VERSION, self.is_closed.into()];
        [&head[..], &self.id.get().to_be_bytes(), &self.identity, &self.expiry.to_be_bytes()].concat()
    }

    /// Whether the ctime of `file` is earlier than this record's expiry time.
    fn covers(&self, file: &Metadata) -> bool {
        change_time(file) < self.expiry
    }

    /// Whether the ctime of `file` is too recent to have been caused by the process that wrote this record.
    fn excludes(&self, file: &Metadata) -> bool {
        // A killed process's write may land shortly after the record expires. Allow for that only if mtime
        // equals ctime, as it does after a write. A restore with `cp -a` sets an old mtime, and so is still
        // detected.
        let may_be_late_write =
            !self.is_closed && (file.mtime(), file.mtime_nsec()) == (file.ctime(), file.ctime_nsec());
        change_time(file) >= self.expiry.saturating_add(if may_be_late_write { LATE_WRITE_MS } else { 0 })
    }
}

/// The change time, which programs cannot set, in ms since 1970.
fn change_time(file: &Metadata) -> u64 {
    let seconds = u64::try_from(file.ctime()).unwrap_or(u64::MAX);
    seconds.saturating_mul(1000).saturating_add(file.ctime_nsec().unsigned_abs() / 1_000_000)
}

/// The cache identifier state of an open file.
#[derive(Debug, Default)]
pub(super) struct CacheState {
    is_tracked: AtomicBool,
    /// See [`HostFile::was_changed_elsewhere`].
    changed_elsewhere: AtomicBool,
    /// See [`WriteCache::has_lost_writes`].
    has_lost_writes: AtomicBool,
    /// A hash of the boot, mount and inode. Unset if the file cannot have a cache record.
    identity: OnceLock<[u8; 16]>,
    /// The cache identifier. This mutex is never held during I/O.
    id: Mutex<Option<NonZeroU128>>,
    /// When the cache record was last renewed, in ms since 1970. Zero if it was never renewed, or is marked
    /// closed.
    renewed: AtomicU64,
    /// Held while the record is written or removed.
    writing: Mutex<()>,
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis().try_into().unwrap_or(0))
}

/// Waits until the kernel's clock for file timestamps reaches `time`, which is at most `ahead` ms from now.
/// That clock advances only every 1 to 10 ms (`current_time` in Linux).
fn wait_for_file_clock(time: u64, ahead: u64) {
    let file_clock = || Duration::try_from(clock_gettime(ClockId::RealtimeCoarse)).unwrap_or_default();
    for _ in (0..ahead + 20).take_while(|_| file_clock() < Duration::from_millis(time)) {
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn new_id() -> Option<NonZeroU128> {
    NonZeroU128::new(HostEnvironment.random_guid().ok()?.as_u128())
}

/// A hash of the boot, the mount and the inode, which is constant for the lifetime of the file's page cache.
fn identity(file: &Metadata, mount: Mount, boot: uuid::Uuid) -> Option<[u8; 16]> {
    let mount = match mount {
        Mount::Memory => 0,
        Mount::Disk(number) => number,
    };
    let born = file.created().ok()?.duration_since(UNIX_EPOCH).ok()?.as_nanos();
    let mut hash = Sha256::new().chain_update(boot).chain_update(born.to_be_bytes());
    [mount, file.dev(), file.ino()].into_iter().for_each(|number| hash.update(number.to_be_bytes()));
    hash.finalize().first_chunk().copied().filter(|_| !boot.is_nil())
}

impl HostFile {
    /// Assigns a cache identifier to an image that is about to be opened for writing; later calls do nothing.
    /// `is_recoverable` returns whether the image format can recover all unflushed state of a killed process, or
    /// `None` if the image does not show that.
    #[doc(hidden)]
    pub fn track_cache(&self, is_recoverable: impl FnOnce() -> Option<bool>) {
        if !self.cache.is_tracked.swap(true, Ordering::Relaxed) {
            *self.cache.id.lock() = new_id();
            let is_recoverable = is_recoverable();
            // Without a sidecar, writes that allocate were flushed before they were acknowledged.
            let has_lost_metadata = is_recoverable == Some(false) && self.may_have_had_sidecar();
            self.cache.has_lost_writes.store(has_lost_metadata, Ordering::Relaxed);
            self.continue_cache_record(is_recoverable == Some(true));
        }
    }

    /// The page cache that holds the file's unflushed writes. Blocks.
    pub(crate) fn write_cache(&self) -> Option<WriteCache> {
        Some(WriteCache {
            id: instance::of_file(&self.file)?,
            qemu: None,
            has_lost_writes: self.cache.has_lost_writes.load(Ordering::Relaxed),
        })
    }

    /// Checks `other`, a VMDK extent or backing file of this image, for changes by another process. Sets
    /// `was_changed_elsewhere` if its ctime is well past the expiry of the image's cache record. Call this
    /// before [`Self::track_cache`].
    pub(crate) fn compare_with_record(&self, other: &Self) {
        let found = Record::read(&self.file).zip(other.file.metadata().ok());
        if found.is_some_and(|(record, other)| record.excludes(&other)) {
            self.cache.changed_elsewhere.store(true, Ordering::Relaxed);
        }
    }

    /// Reuses the previous process's cache identifier if the file's cache record (an extended attribute) is
    /// still valid. Returns `None` if the file cannot have such a record, in which case the identifier lasts
    /// only as long as this process.
    fn continue_cache_record(&self, is_recoverable: bool) -> Option<()> {
        let mount = Mount::of(&self.file).filter(|_| self.device.is_none())?;
        let found = self.file.metadata().ok()?;
        let identities = Vec::from_iter(boot::ids().filter_map(|boot| identity(&found, mount, boot)));
        let identity = *identities.first()?;
        let record = Record::read(&self.file);
        let is_withdrawn = fgetxattr(&self.file, ATTRIBUTE, &mut [0_u8; 0][..]) == Err(Errno::NODATA);
        self.cache.has_lost_writes.fetch_or(is_withdrawn, Ordering::Relaxed);
        let is_untouched = |record: &Record| {
            identities.contains(&record.identity) && record.covers(&found) && !self.was_changed_elsewhere()
        };
        let closed = record.filter(|record| record.is_closed && is_untouched(record));
        if record.is_some_and(|record| record.excludes(&found) || self.was_changed_elsewhere()) {
            self.cache.changed_elsewhere.store(true, Ordering::Relaxed);
        } else if record != closed {
            // Remove the cache record before checking for write-back errors, which the kernel reports only
            // once. Otherwise, if this process consumed an error and was then killed, the next process would
            // find a valid record and no error.
            fremovexattr(&self.file, ATTRIBUTE).ok()?;
        }
        let stayed_in_memory = super::sys::mark_inode(&self.file);
        let unclosed = record.filter(|record| !record.is_closed && identities.contains(&record.identity));
        let written_back = unclosed.map(|record| {
            mount.check_write_back(
                &self.file,
                stayed_in_memory,
                UNIX_EPOCH + Duration::from_millis(record.expiry),
            )
        });
        self.cache.has_lost_writes.fetch_or(written_back == Some(Err(Doubt::Failed)), Ordering::Relaxed);
        let killed = unclosed.filter(|record| {
            let sidecar = self.sidecar_path().and_then(|path| path.metadata());
            is_untouched(record)
                && sidecar.ok().is_none_or(|sidecar| record.covers(&sidecar))
                && is_recoverable
                && written_back == Some(Ok(()))
        });
        if let Some(record) = closed.or(killed) {
            *self.cache.id.lock() = Some(record.id);
        }
        self.cache.identity.get_or_init(|| identity);
        if killed.is_some() {
            self.renew_cache_record();
        }
        Some(())
    }

    pub(crate) fn cache_id(&self) -> Option<NonZeroU128> {
        *self.cache.id.lock()
    }

    /// Whether another process has changed the file, or its attributes, since a target last served it. Always
    /// false if the file has no cache record, the extended attribute that is needed to detect this.
    #[doc(hidden)]
    pub fn was_changed_elsewhere(&self) -> bool {
        self.cache.changed_elsewhere.load(Ordering::Relaxed)
    }

    /// Clears the `was_changed_elsewhere` flag. The caller must first invalidate any initiator's claim on the
    /// LUN that predates the change.
    #[doc(hidden)]
    pub fn acknowledge_changes(&self) {
        let _writing = self.cache.writing.lock();
        self.cache.changed_elsewhere.store(false, Ordering::Relaxed);
        if self.cache.identity.get().is_some() && !self.is_record_closed() {
            self.write_cache_record(false, VALIDITY_MS);
        }
    }

    fn is_record_closed(&self) -> bool {
        let record = Record::read(&self.file).filter(|record| record.is_closed);
        record.is_some_and(|record| self.file.metadata().is_ok_and(|file| record.covers(&file)))
    }

    /// Whether the cache record must be renewed before the file is changed. Does not block.
    pub(crate) fn is_cache_record_due(&self) -> bool {
        self.cache.identity.get().is_some()
            && now().wrapping_sub(self.cache.renewed.load(Ordering::Acquire)) >= RENEWAL_MS
    }

    /// Renews the cache record if it is due. Call this before changing the file.
    pub(crate) fn renew_cache_record(&self) {
        if self.is_cache_record_due() {
            let _writing = self.cache.writing.lock();
            // Try twice: writing the record can block on the file system's journal until the next renewal is
            // already due.
            for _ in (0..2).take_while(|_| self.is_cache_record_due()) {
                self.write_cache_record(false, VALIDITY_MS);
            }
        }
    }

    /// Like `renew_cache_record`, but does nothing unless the file has been written. Renewal keeps this
    /// process's slow writes from being mistaken for changes by another process.
    pub(crate) fn extend_cache_record(&self) {
        if self.cache.renewed.load(Ordering::Acquire) != 0 {
            self.renew_cache_record();
        }
    }

    /// Records in the cache record that the image was closed cleanly, with all writes durable. Then waits for
    /// the record to expire, so that any later change of the file can be detected by comparing its ctime with
    /// the expiry time.
    pub(crate) fn close_cache_record(&self) {
        let _writing = self.cache.writing.lock();
        if self.cache.renewed.load(Ordering::Acquire) == 0 {
            return;
        }
        // Writing the record updates the file's ctime, possibly after a wait for the file system's journal.
        // Retry with longer validity periods until the record's expiry is later than that ctime.
        for validity in [1, 10, 100, VALIDITY_MS] {
            let expiry = self.write_cache_record(true, validity);
            if self.is_record_closed() {
                return wait_for_file_clock(expiry, validity);
            }
        }
    }

    /// Replaces the cache identifier, if the file has one. With `None`, the file has no identifier until it
    /// is reopened.
    fn replace_cache_id(&self, id: Option<NonZeroU128>) {
        let _writing = self.cache.writing.lock();
        let mut current = self.cache.id.lock();
        if current.is_some() {
            *current = id;
            drop(current);
            if self.cache.identity.get().is_some() {
                // Ignore errors: they mean that the file system has failed, which the next process to open
                // the image detects.
                let _ = fremovexattr(&self.file, ATTRIBUTE);
                self.write_cache_record(false, VALIDITY_MS);
            }
        }
    }

    /// Discards the file's cache identifier. Call this if acknowledged writes may have been lost.
    #[doc(hidden)]
    pub fn revoke_cache_id(&self) {
        self.replace_cache_id(None);
    }

    pub(crate) fn reset_cache_id(&self) {
        self.replace_cache_id(new_id());
    }

    /// Moves the cache identifier from `old` to this file, which replaces `old` and starts with its flushed
    /// content.
    #[doc(hidden)]
    pub fn inherit_cache_id(&self, old: &Self) {
        if let Some(id) = old.cache_id() {
            old.revoke_cache_id();
            self.replace_cache_id(Some(id));
        }
    }

    /// Writes the cache record, and returns its expiry time in ms since 1970.
    fn write_cache_record(&self, is_closed: bool, validity_ms: u64) -> u64 {
        let now = now();
        let expiry = if self.was_changed_elsewhere() { 0 } else { now + validity_ms };
        if let (Some(id), Some(&identity)) = (self.cache_id(), self.cache.identity.get())
            && let Err(error) = (Record { is_closed, id, identity, expiry }).write(&self.file)
        {
            tracing::debug!(image = %self.path.display(), %error, "cannot write the cache record");
            // The update failed, so remove the previous cache record, which could wrongly indicate a clean
            // close.
            let _ = fremovexattr(&self.file, ATTRIBUTE);
        }
        self.cache.renewed.store(if is_closed { 0 } else { now }, Ordering::Release);
        expiry
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_record_with_unknown_version_is_rejected() {
        let mut bytes = *b"\x01\x00\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x09iiiiiiiiiiiiiiii\0\0\0\0\0\0\x01\x02";
        let id = NonZeroU128::new(9).unwrap();
        let record = Record { is_closed: false, id, identity: [b'i'; 16], expiry: 258 };
        assert_eq!((Record::decode(&bytes), record.encode()), (Some(record), bytes.to_vec()));
        bytes[0] = 2;
        assert_eq!(Record::decode(&bytes), None);
    }

    #[test]
    fn identity_hash_changes_with_boot_mount_or_file() {
        let files = [(); 2].map(|()| tempfile::tempfile().unwrap());
        let [one, other] = files.each_ref().map(|file| file.metadata().unwrap());
        let boot = uuid::Uuid::from_u128;
        let first = identity(&one, Mount::Disk(7), boot(1));
        assert_eq!(first.is_some(), one.created().is_ok());
        assert_eq!(first, identity(&one, Mount::Disk(7), boot(1)));
        for (file, mount, number) in [(&one, 7, 2), (&one, 8, 1), (&other, 7, 1)] {
            assert!(first.is_none() || first != identity(file, Mount::Disk(mount), boot(number)));
        }
        assert_eq!(identity(&one, Mount::Disk(7), uuid::Uuid::nil()), None);
    }
}
