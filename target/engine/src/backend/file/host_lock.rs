//! Image locking: one writer, or any number of readers.
//!
//! * Lunkeep processes use `flock`: exclusive to write, shared to read.
//! * QEMU ignores `flock`. It locks one byte per permission: from offset 100 those that it uses, and from 200
//!   those that it denies to others (`RAW_LOCK_PERM_BASE` and `RAW_LOCK_SHARED_BASE` in its
//!   `block/file-posix.c`). Then it checks for conflicting locks. We do the same, so the second of two
//!   conflicting opens is refused, while readers coexist.
//!
//! Both kinds of lock belong to the open file, not the process (fcntl(2), "open file description locks"). So
//! one process cannot open an image twice either, and loses no lock when it closes another descriptor of the
//! same file.
//!
//! On SMB both kinds are byte-range locks on the server and conflict with each other, even through one
//! descriptor (flock(2), "CIFS details"). There the byte-range locks alone provide the exclusion.

use std::fs::{File, OpenOptions};
use std::io;
use std::path::Path;

use libc::off_t;
use lunkeep_host::file_system::Kind;
use lunkeep_host::replace::probe;
use nix::fcntl::{FcntlArg, fcntl};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use rustix::process::{FlockOffsetType, FlockType};

use super::extent::{self, Extent};
use crate::image::Access;

/// Offset of QEMU's lock bytes for the permissions in use.
const USED: off_t = 100;
/// Offset of QEMU's lock bytes for the permissions denied to others.
const DENIED: off_t = 200;
/// `BLK_PERM_WRITE`, as the number of its bit.
const WRITE: off_t = 1;
/// `BLK_PERM_RESIZE`, as the number of its bit.
const RESIZE: off_t = 3;

/// A byte-range lock as (type, start, length). Length 0 extends to the end of the file, however it grows.
type Bytes = (FlockType, off_t, off_t);

/// A writer locks all bytes, so that every lock that QEMU tries fails.
const WRITER: &[Bytes] = &[(FlockType::WriteLock, 0, 0)];

/// The byte-range lock operations for a reader, which match those of a read-only QEMU. The lock entries
/// precede the unlock entries, so that downgrading a write lock never leaves the file unlocked.
const READER: &[Bytes] = &[
    (FlockType::ReadLock, DENIED + WRITE, 1),
    (FlockType::ReadLock, DENIED + RESIZE, 1),
    (FlockType::Unlocked, 0, DENIED + WRITE),
    (FlockType::Unlocked, DENIED + WRITE + 1, RESIZE - WRITE - 1),
    (FlockType::Unlocked, DENIED + RESIZE + 1, 0),
];

/// A read lock from byte 512 onwards. It conflicts with the [`BackingLock`] of a process that writes to the
/// file through a loop device. [`READER`] covers loop devices that map only the first 512 bytes.
const READER_DATA: Bytes = (FlockType::ReadLock, 512, 0);

/// Opens a file that is to be locked.
///
/// The Linux SMB client reuses a file's newest server handle if the open flags match (`cifs_open`). Two
/// descriptors then share one handle, and closing either drops this process's locks for both. To prevent
/// that, the file is first opened with different flags.
pub(super) fn open(options: &OpenOptions, path: &Path) -> io::Result<File> {
    let _newest = (Kind::at(path) == Kind::Smb).then(|| probe(path));
    options.open(path)
}

/// Takes the locks for `access`. Returns `Ok(false)` on a conflict.
///
/// On a file system without locks, such as some network and FUSE file systems, this succeeds.
pub(super) fn take(file: &File, access: Access) -> Result<bool, Errno> {
    let (operation, locks) = match access {
        Access::ReadOnly => (FlockOperation::NonBlockingLockShared, READER),
        Access::ReadWrite => (FlockOperation::NonBlockingLockExclusive, WRITER),
    };
    let smb = Kind::of(file) == Kind::Smb;
    if smb {
        // Release any previous lock first, because an SMB server can neither convert nor split a lock. This
        // call releases the lock only on the server; the local kernel keeps it.
        let _ = flock(file, FlockOperation::Unlock);
    } else if !taken(flock(file, operation))? {
        return Ok(false);
    }
    let data = (access == Access::ReadOnly && !smb).then_some(&READER_DATA);
    for bytes in locks.iter().chain(data) {
        if !taken(lock(file, *bytes))? {
            return Ok(false);
        }
    }
    // An SMB mount with `nobrl` keeps its locks locally, and needs the `flock` too. Detect that case with a
    // trial `flock`: on a normal SMB mount it conflicts with the ranges just locked and fails with EACCES,
    // whereas local conflicts give EWOULDBLOCK.
    if smb
        && flock(file, FlockOperation::NonBlockingLockExclusive) != Err(Errno::ACCESS)
        && !taken(flock(file, operation))?
    {
        return Ok(false);
    }
    Ok(access == Access::ReadWrite || !qemu_may_write(file))
}

/// A lock on the part of a file that a loop device exposes.
#[derive(Debug)]
pub(super) struct BackingLock(File);

impl BackingLock {
    /// Locks the file behind a loop device. Returns `None` for other devices, and if the file cannot be
    /// opened. Fails on a conflict.
    pub(super) fn take(device: &Path, access: Access) -> io::Result<Option<Self>> {
        let Some(Extent { file: Some(path), bytes, .. }) = extent::identify(device)? else { return Ok(None) };
        // Do not lock on SMB, whose mandatory locks would make the loop device's own I/O fail.
        if Kind::at(&path) == Kind::Smb {
            return Ok(None);
        }
        let writes = access == Access::ReadWrite;
        let Ok(file) = File::options().read(true).write(writes).open(&path) else { return Ok(None) };
        let kind = if writes { FlockType::WriteLock } else { FlockType::ReadLock };
        let [start, len] =
            [bytes.start, bytes.end.saturating_sub(bytes.start)].map(|it| it.try_into().unwrap_or(0));
        if taken(lock(&file, (kind, start, len)))? {
            return Ok(Some(Self(file)));
        }
        let reason = format!("it shares blocks with {}, which is in use", path.display());
        Err(io::Error::new(io::ErrorKind::ResourceBusy, reason))
    }
}

impl Drop for BackingLock {
    fn drop(&mut self) {
        release(&self.0);
    }
}

/// Releases the locks. Closing the file is not enough while a child process that is being spawned still holds
/// a copy of the descriptor.
pub(super) fn release(file: &File) {
    // Errors are ignored, since the file is about to be closed. On SMB, unlock only with `flock`, which
    // removes just this process's locks. A byte-range unlock would also remove the locks of other processes
    // that share the SMB handle.
    if Kind::of(file) != Kind::Smb {
        let _ = lock(file, (FlockType::Unlocked, 0, 0));
    }
    let _ = flock(file, FlockOperation::Unlock);
}

fn taken(result: Result<(), Errno>) -> Result<bool, Errno> {
    match result {
        Ok(()) | Err(Errno::NOSYS | Errno::OPNOTSUPP | Errno::NOLCK | Errno::INVAL) => Ok(true),
        Err(Errno::WOULDBLOCK | Errno::ACCESS) => Ok(false),
        Err(e) => Err(e),
    }
}

fn lock(file: &File, bytes: Bytes) -> Result<(), Errno> {
    let set = fcntl(file, FcntlArg::F_OFD_SETLK(&to_flock(bytes)));
    set.map(|_| ()).map_err(|error| Errno::from_raw_os_error(error as i32))
}

/// Whether QEMU holds the write or resize permission on the file.
fn qemu_may_write(file: &File) -> bool {
    [WRITE, RESIZE].into_iter().any(|permission| {
        let mut found = to_flock((FlockType::WriteLock, USED + permission, 1));
        let asked = fcntl(file, FcntlArg::F_OFD_GETLK(&mut found));
        // Ignore locks that start before QEMU's lock bytes: over NFS, another reader's `flock` appears as a
        // lock on the whole file (flock(2)).
        asked.is_ok() && found.l_type != FlockType::Unlocked as i16 && found.l_start >= USED
    })
}

fn to_flock((kind, start, len): Bytes) -> libc::flock {
    libc::flock {
        l_type: kind as i16,
        l_whence: FlockOffsetType::Set as i16,
        l_start: start,
        l_len: len,
        // Must be 0 for these locks.
        l_pid: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_lock_conflicts_with_writers_but_not_with_readers() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let other = file.reopen().unwrap();
        for (bytes, is_free) in [
            ((FlockType::ReadLock, 0, 0), true),
            ((FlockType::ReadLock, USED, 1), true),
            ((FlockType::ReadLock, USED + WRITE, 1), false),
            ((FlockType::ReadLock, USED + RESIZE, 1), false),
            // Locks held for a loop device that starts at a non-zero offset in the file.
            ((FlockType::ReadLock, 1 << 20, 512), true),
            ((FlockType::WriteLock, 1 << 20, 512), false),
        ] {
            lock(&other, bytes).unwrap();
            assert_eq!(take(file.as_file(), Access::ReadOnly), Ok(is_free), "{bytes:?}");
            release(file.as_file());
            lock(&other, (FlockType::Unlocked, 0, 0)).unwrap();
        }
    }
}
