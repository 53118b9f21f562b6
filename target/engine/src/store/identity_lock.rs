//! Shows which identities the user's servers on this host are serving.
//!
//! Initiators mistake two disks with one identity for two paths to one disk. Each served LUN therefore locks
//! one byte of a file in the [runtime directory](runtime), at an offset derived from its NAA designator. A
//! restored LUN takes an exclusive lock. Other LUNs take a shared lock, because read-only LUNs of one image,
//! and copies of one disk, have the same identity. A second byte keeps a disk apart from its copies: the disk
//! locks it exclusively, and they share it. One descriptor serves the whole process.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use parking_lot::{Mutex, MutexGuard};
use twox_hash::XxHash64;

use super::identity::Naa;
use super::runtime;

const FILE: &str = "identities.lock";

struct Locks {
    file: Option<File>,
    /// For each locked byte offset, the number of `IdentityLock`s that this process holds on it.
    held: BTreeMap<i64, usize>,
}

static LOCKS: Mutex<Locks> = Mutex::new(Locks { file: None, held: BTreeMap::new() });

/// What a byte of the lock file stands for.
#[derive(Clone, Copy)]
pub enum Key<'a> {
    /// Any LUN with this identity.
    Lun(Naa),
    /// The copies of the disk that has this identity and path.
    Copies(Naa, &'a Path),
}

impl Key<'_> {
    fn offset(self) -> i64 {
        let bytes = match self {
            Self::Lun(naa) => naa.to_bytes(),
            Self::Copies(naa, path) => {
                let seed = u64::from_be_bytes(naa.to_bytes());
                XxHash64::oneshot(seed, path.as_os_str().as_encoded_bytes()).to_be_bytes()
            }
        };
        // The top four bits of a designator hold only the NAA type (SPC-4 §7.8.6.6).
        i64::from_be_bytes(bytes) & (i64::MAX >> 3)
    }

    /// The kind of lock that another process holds on this key.
    fn holder(self) -> Option<i32> {
        let byte =
            Locks::get().call(self.offset(), libc::F_WRLCK, |byte| FcntlArg::F_OFD_GETLK(byte)).ok()?;
        Some(byte.l_type.into()).filter(|kind| *kind != libc::F_UNLCK)
    }

    pub fn is_held_elsewhere(self) -> bool {
        self.holder().is_some()
    }

    pub fn is_shared_elsewhere(self) -> bool {
        self.holder() == Some(libc::F_RDLCK)
    }
}

/// The lock on one key, which lasts until it is dropped.
#[derive(Debug)]
pub struct IdentityLock(i64);

impl IdentityLock {
    /// Returns `None` if another process has a conflicting lock. Without a runtime directory there is no conflict.
    pub fn take(key: Key<'_>, is_exclusive: bool) -> Option<Self> {
        let at = key.offset();
        let mut locks = Locks::get();
        let kind = if is_exclusive { libc::F_WRLCK } else { libc::F_RDLCK };
        if !locks.held.contains_key(&at) && matches!(locks.set(at, kind), Err(Errno::EAGAIN | Errno::EACCES))
        {
            return None;
        }
        *locks.held.entry(at).or_default() += 1;
        Some(Self(at))
    }
}

impl Drop for IdentityLock {
    fn drop(&mut self) {
        let mut locks = Locks::get();
        match locks.held.remove(&self.0) {
            Some(holders @ 2..) => drop(locks.held.insert(self.0, holders - 1)),
            _ => drop(locks.set(self.0, libc::F_UNLCK)),
        }
    }
}

impl Locks {
    fn get() -> MutexGuard<'static, Self> {
        let mut locks = LOCKS.lock();
        if locks.file.is_none() {
            locks.file = open();
        }
        locks
    }

    fn set(&self, at: i64, kind: i32) -> nix::Result<()> {
        self.call(at, kind, |byte| FcntlArg::F_OFD_SETLK(byte)).map(drop)
    }

    fn call(
        &self,
        at: i64,
        kind: i32,
        command: impl FnOnce(&mut libc::flock) -> FcntlArg<'_>,
    ) -> nix::Result<libc::flock> {
        let file = self.file.as_ref().ok_or(Errno::EBADF)?;
        let l_type = i16::try_from(kind).map_err(|_| Errno::EINVAL)?;
        let mut byte = libc::flock { l_type, l_whence: 0, l_start: at, l_len: 1, l_pid: 0 };
        fcntl(file, command(&mut byte))?;
        Ok(byte)
    }
}

fn open() -> Option<File> {
    let path = runtime::create().ok()??.join(FILE);
    let file = File::options().read(true).write(true).create(true).truncate(false).open(path).ok()?;
    // Hold a shared `flock` on the file, so that systemd-tmpfiles does not age it out (tmpfiles.d(5)).
    drop(file.try_lock_shared());
    Some(file)
}
