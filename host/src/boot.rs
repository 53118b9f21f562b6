//! Identifies the running kernel, whose page cache and processes last until the host reboots.
//!
//! The usual boot ID is not enough, because LXC and systemd-nspawn mount a new one over it each time that a
//! container starts. But the kernel draws a random ID for every tmpfs (since Linux 5.13), and the one that holds
//! all memfds is mounted once, at boot. Every container sees the same one.

use std::fs::File;
use std::io::Read as _;
use std::sync::OnceLock;

use rustix::fs::{MemfdFlags, fstatvfs, memfd_create};
use uuid::{Builder, Uuid, Version};

use crate::answer::Answer;
use crate::file_system::Kind;

/// The ID to store for this boot. `None` if the host shows none.
#[must_use]
pub fn current() -> Option<Uuid> {
    memory_id().or_else(procfs_id)
}

/// Every ID that a process may have stored for this boot, starting with [`current`].
pub fn ids() -> impl Iterator<Item = Uuid> {
    memory_id().into_iter().chain(procfs_id())
}

/// Whether the host has rebooted since a process stored the ID `earlier`.
pub fn has_rebooted_since(earlier: &str) -> Answer {
    let Some(earlier) = Uuid::parse_str(earlier).ok().filter(|id| !id.is_nil()) else {
        return Answer::Unknown;
    };
    let now = if earlier.get_version() == Some(Version::Custom) { memory_id() } else { procfs_id() };
    now.map_or(Answer::Unknown, |now| Answer::from(now != earlier))
}

/// The kernel's `boot_id` (random(4)), unless a container has mounted another file over it.
#[must_use]
pub fn procfs_id() -> Option<Uuid> {
    static ID: OnceLock<Uuid> = OnceLock::new();
    remembered(&ID, || {
        let mut file = File::open("/proc/sys/kernel/random/boot_id").ok()?;
        if Kind::of(&file) != Kind::Proc {
            return None;
        }
        let mut text = String::new();
        file.read_to_string(&mut text).ok()?;
        Uuid::parse_str(text.trim()).ok()
    })
}

fn memory_id() -> Option<Uuid> {
    static ID: OnceLock<Uuid> = OnceLock::new();
    remembered(&ID, || {
        let file = memfd_create("lunkeep-boot", MemfdFlags::CLOEXEC).ok()?;
        let id = fstatvfs(&file).ok()?.f_fsid;
        if id == 0 || Kind::of(&file) != Kind::Tmpfs {
            return None;
        }
        // The UUID's version and variant replace some bits, but other ones in each of the two copies.
        let bytes = Uuid::from_u64_pair(id, id).into_bytes();
        Some(Builder::from_custom_bytes(bytes).into_uuid())
    })
}

/// Remembers only a success, because a process may be short of descriptors for a moment.
fn remembered(id: &OnceLock<Uuid>, read: impl FnOnce() -> Option<Uuid>) -> Option<Uuid> {
    if let Some(known) = id.get() {
        return Some(*known);
    }
    let found = read()?;
    Some(*id.get_or_init(|| found))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_id_of_a_kind_that_the_host_shows_proves_a_reboot() {
        assert_eq!(ids().next(), Some(current().unwrap()));
        for id in ids() {
            assert_eq!(has_rebooted_since(&id.to_string()), Answer::No);
            let other = Uuid::from_u128(id.as_u128() ^ 1);
            assert_eq!(has_rebooted_since(&other.to_string()), Answer::Yes);
        }
        for missing in ["", &Uuid::nil().to_string()] {
            assert_eq!(has_rebooted_since(missing), Answer::Unknown);
        }
    }
}
