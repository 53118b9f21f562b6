//! Keeps two programs from writing one image, and one from writing what another reads.
//!
//! * `flock` (exclusive to write, shared to read) between programs of ours.
//! * QEMU does not look at `flock`. It says what it does with a file by locking single bytes, one per permission: from 100 on those that it uses,
//!   from 200 on those that nobody else may have (`RAW_LOCK_PERM_BASE` and `RAW_LOCK_SHARED_BASE` in its `block/file-posix.c`). Then it looks for
//!   what others have locked. So do we: whoever comes second is refused, and readers get on with each other.
//!
//! Both kinds belong to the open file and not to the process (fcntl(2), "open file description locks"). So one process cannot open an image twice
//! either, and loses no lock when it closes another descriptor of the same file.
//!
//! On SMB both kinds are byte-range locks of the server and conflict with each other, even through one descriptor (flock(2), "CIFS details").
//! There the byte-range locks alone exclude everybody.

use std::fs::{File, OpenOptions};
use std::io;
use std::path::Path;

use libc::off_t;
use nix::fcntl::{FcntlArg, fcntl};
use rustix::fs::{FlockOperation, flock, fstatfs, statfs};
use rustix::io::Errno;
use rustix::process::{FlockOffsetType, FlockType};

use crate::image::Access;
use crate::store::replace::{is_smb, probe};

/// QEMU's first byte for what a process does.
const USED: off_t = 100;
/// QEMU's first byte for what nobody else may do.
const DENIED: off_t = 200;
/// `BLK_PERM_WRITE`, as the number of its bit.
const WRITE: off_t = 1;
/// `BLK_PERM_RESIZE`, as the number of its bit.
const RESIZE: off_t = 3;

/// Bytes of a file, from the first on so many, and how they are locked. 0: all that follow, also when the file grows.
type Bytes = (FlockType, off_t, off_t);

/// Leaves QEMU nothing that it could lock.
const WRITER: &[Bytes] = &[(FlockType::WriteLock, 0, 0)];

/// What a QEMU has locked that reads. A writer who becomes a reader gives up the rest only then.
const READER: &[Bytes] = &[
    (FlockType::ReadLock, DENIED + WRITE, 1),
    (FlockType::ReadLock, DENIED + RESIZE, 1),
    (FlockType::Unlocked, 0, DENIED + WRITE),
    (FlockType::Unlocked, DENIED + WRITE + 1, RESIZE - WRITE - 1),
    (FlockType::Unlocked, DENIED + RESIZE + 1, 0),
];

/// Opens a file that is to be locked.
///
/// The SMB client reuses the newest handle of a file for an open with the same flags (`cifs_open`), and closing either descriptor then removes the
/// locks that this process holds on the server through the other. So a handle with other flags is opened first.
pub(super) fn open(options: &OpenOptions, path: &Path) -> io::Result<File> {
    let _newest = is_smb(statfs(path)).then(|| probe(path));
    options.open(path)
}

/// Takes the locks for `access`. `Ok(false)`: another process has the file.
///
/// A file system without locks (some network and FUSE file systems) is taken as it is: there is nobody to ask.
pub(super) fn take(file: &File, access: Access) -> Result<bool, Errno> {
    let (operation, locks) = match access {
        Access::ReadOnly => (FlockOperation::NonBlockingLockShared, READER),
        Access::ReadWrite => (FlockOperation::NonBlockingLockExclusive, WRITER),
    };
    let smb = is_smb(fstatfs(file));
    if smb {
        // The server neither converts nor splits a lock. This gives up ours there, while the local kernel keeps it.
        let _ = flock(file, FlockOperation::Unlock);
    } else if !taken(flock(file, operation))? {
        return Ok(false);
    }
    for bytes in locks {
        if !taken(lock(file, *bytes))? {
            return Ok(false);
        }
    }
    // EACCES is the conflict with the ranges just locked. A mount with `nobrl` has local locks, which say EWOULDBLOCK and need both kinds.
    if smb
        && flock(file, FlockOperation::NonBlockingLockExclusive) != Err(Errno::ACCESS)
        && !taken(flock(file, operation))?
    {
        return Ok(false);
    }
    Ok(access == Access::ReadWrite || !qemu_changes(file))
}

/// Gives the locks back. Closing the file does that too, but not while a program that this process starts at the same
/// moment still holds a copy of the descriptor.
pub(super) fn release(file: &File) {
    // There is nobody to tell, and closing follows.
    // On SMB this would also remove the locks of other processes that share the handle; the `flock` removes only ours.
    if !is_smb(fstatfs(file)) {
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
    let set = fcntl(file, FcntlArg::F_OFD_SETLK(&described(bytes)));
    set.map(|_| ()).map_err(|error| Errno::from_raw_os_error(error as i32))
}

/// Whether a QEMU has the file that may write it or change its length.
fn qemu_changes(file: &File) -> bool {
    [WRITE, RESIZE].into_iter().any(|permission| {
        let mut found = described((FlockType::WriteLock, USED + permission, 1));
        let asked = fcntl(file, FcntlArg::F_OFD_GETLK(&mut found));
        // Over NFS the `flock` of another reader is a lock on all bytes (flock(2)).
        asked.is_ok() && found.l_type != FlockType::Unlocked as i16 && found.l_start >= USED
    })
}

fn described((kind, start, len): Bytes) -> libc::flock {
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
    fn only_who_says_so_in_qemus_way_is_taken_for_a_writer() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let other = file.reopen().unwrap();
        for (bytes, is_free) in [
            ((FlockType::ReadLock, 0, 0), true),
            ((FlockType::ReadLock, USED, 1), true),
            ((FlockType::ReadLock, USED + WRITE, 1), false),
            ((FlockType::ReadLock, USED + RESIZE, 1), false),
        ] {
            lock(&other, bytes).unwrap();
            assert_eq!(take(file.as_file(), Access::ReadOnly), Ok(is_free), "{bytes:?}");
            release(file.as_file());
            lock(&other, (FlockType::Unlocked, 0, 0)).unwrap();
        }
    }
}
