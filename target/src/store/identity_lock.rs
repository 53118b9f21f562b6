//! Keeps a restored LUN from being served at the same time as another LUN with the same identity.
//!
//! Initiators mistake two disks with one identity for two paths to one disk. Each served LUN therefore locks
//! one byte of a file in the [runtime directory](runtime), at an offset derived from its NAA designator. A
//! restored LUN takes an exclusive lock. Other LUNs take a shared lock, because read-only LUNs of one image
//! have the same identity. One descriptor serves the whole process.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::{Mutex, PoisonError};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};

use super::identity::Naa;
use super::runtime;

const FILE: &str = "identities.lock";

struct Locks {
    file: Option<File>,
    /// For each locked byte offset, the number of `IdentityLock`s that this process holds on it.
    held: BTreeMap<i64, usize>,
}

static LOCKS: Mutex<Locks> = Mutex::new(Locks { file: None, held: BTreeMap::new() });

/// The lock on one identity, which lasts until it is dropped.
#[derive(Debug)]
pub(crate) struct IdentityLock(i64);

impl IdentityLock {
    /// Returns `None` if another process has a conflicting lock. Without a runtime directory there is no conflict.
    pub(crate) fn take(naa: Naa, is_exclusive: bool) -> Option<Self> {
        // Derive the offset by masking off the top four bits, which hold only the NAA type (SPC-4 §7.8.6.6).
        let at = i64::from_be_bytes(naa.to_bytes()) & (i64::MAX >> 3);
        let mut locks = LOCKS.lock().unwrap_or_else(PoisonError::into_inner);
        if locks.file.is_none() {
            locks.file = open();
        }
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
        let mut locks = LOCKS.lock().unwrap_or_else(PoisonError::into_inner);
        match locks.held.remove(&self.0) {
            Some(holders @ 2..) => drop(locks.held.insert(self.0, holders - 1)),
            _ => drop(locks.set(self.0, libc::F_UNLCK)),
        }
    }
}

impl Locks {
    fn set(&self, at: i64, kind: i32) -> nix::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let l_type = i16::try_from(kind).map_err(|_| Errno::EINVAL)?;
        let byte = libc::flock { l_type, l_whence: 0, l_start: at, l_len: 1, l_pid: 0 };
        fcntl(file, FcntlArg::F_OFD_SETLK(&byte)).map(drop)
    }
}

fn open() -> Option<File> {
    let path = runtime::create().ok()??.join(FILE);
    let file = File::options().read(true).write(true).create(true).truncate(false).open(path).ok()?;
    // Hold a shared `flock` on the file, so that systemd-tmpfiles does not age it out (tmpfiles.d(5)).
    drop(file.try_lock_shared());
    Some(file)
}
