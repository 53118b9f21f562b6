//! Names what must stay in place for unflushed writes to last: a mounted file system, a device or a process.
//!
//! The name is stored, and compared by the next process. It has the boot's ID and a list of proofs. Each proof is
//! something that the kernel never gives out twice in one boot, so one that is found again shows that the instance
//! has lasted. There are several, because a container hides some and renews others.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;

use rustix::fs::{AtFlags, StatxFlags, fstatfs, major, minor, statx};

use crate::answer::Answer;
use crate::file_system::{self, Kind};
use crate::peer::Process;
use crate::{boot, mounts};

/// `STATX_MNT_ID_UNIQUE` of statx(2), since Linux 6.8. Unlike the older mount ID, it is not reused.
const UNIQUE_MOUNT_ID: StatxFlags = StatxFlags::from_bits_retain(0x4000);

/// The proof for a file system that cannot be unmounted with a loss of writes and still have its files. Those in
/// memory lose the files too, and ZFS suspends a pool that it cannot write until the pool returns or the host reboots.
const LOSSLESS: &str = "lossless";

/// Begins a proof that lists file systems, of which an unknown one is meant.
const ONE_OF: &str = "one-of=";

/// The instance of the page cache in which writes to `file` wait. `None` if the boot cannot be identified.
#[must_use]
pub fn of_file(file: &File) -> Option<String> {
    let found = file.metadata().ok()?;
    let proofs =
        if found.is_file() { proofs_of_mount(file) } else { Vec::from_iter(proof_of_device(found.rdev())) };
    Some(format!("{}/{}", boot::current()?, proofs.join(" ")))
}

/// The instance of a process. `None` if the boot cannot be identified.
#[must_use]
pub fn of_process(process: &Process) -> Option<String> {
    Some(format!("{}/process={}.{}", boot::current()?, process.id, process.start_time))
}

/// Whether the instance `earlier` has ended, given the one that has its place `now`.
pub fn has_ended(earlier: &str, now: &str) -> Answer {
    let (Some((boot, earlier)), Some((_, now))) = (earlier.split_once('/'), now.split_once('/')) else {
        return Answer::Unknown;
    };
    let has_rebooted = boot::has_rebooted_since(boot);
    if has_rebooted != Answer::No {
        return has_rebooted;
    }
    for old in earlier.split_whitespace() {
        if now.split_whitespace().any(|new| is_confirmed(old, new)) {
            return Answer::No;
        }
    }
    // A proof may be missing only because this process runs in another container.
    Answer::Unknown
}

fn is_confirmed(old: &str, new: &str) -> bool {
    match (old.strip_prefix(ONE_OF), new.strip_prefix(ONE_OF)) {
        (Some(old), Some(new)) => {
            let mounted: BTreeSet<_> = new.split(',').collect();
            old.split(',').all(|superblock| mounted.contains(superblock))
        }
        _ => old == new,
    }
}

fn proofs_of_mount(file: &File) -> Vec<String> {
    let proof = match Kind::of(file) {
        Kind::Tmpfs | Kind::Ramfs | Kind::Zfs => Some(LOSSLESS.into()),
        Kind::Overlay => proof_of_overlay(file),
        _ => file_system::superblock(file)
            .map(|number| number.to_string())
            .or_else(|| proof_of_connection(file)),
    };
    proof.into_iter().chain(proof_of_mount_id(file)).collect()
}

/// An overlay has no cache of its own, and is mounted again each time that its container starts. What counts is
/// the file system of its upper directory.
fn proof_of_overlay(file: &File) -> Option<String> {
    if let Some(upper) = upper_directory(file) {
        return proofs_of_mount(&upper).into_iter().next();
    }
    // A container cannot reach that directory. But it has lasted if none of the host's file systems has gone.
    let superblocks = Vec::from_iter(file_system::all_superblocks().iter().map(u64::to_string));
    (!superblocks.is_empty()).then(|| format!("{ONE_OF}{}", superblocks.join(",")))
}

fn upper_directory(file: &File) -> Option<File> {
    let path = mounts::entry_of(file)?.super_options.remove("upperdir")??;
    let upper = File::open(path).ok()?;
    // In a container, the path may lead elsewhere. An overlay reports the size of its upper file system.
    let is_same_size = fstatfs(&upper).ok()?.f_blocks == fstatfs(file).ok()?.f_blocks;
    (is_same_size && Kind::of(&upper) != Kind::Overlay).then_some(upper)
}

/// NFS, SMB and FUSE register a backing device for each connection.
fn proof_of_connection(file: &File) -> Option<String> {
    let device = file.metadata().ok()?.dev();
    // A block device has such a directory too, but keeps it while its file system is remounted.
    if major(device) != 0 {
        return None;
    }
    let directory = fs::metadata(format!("/sys/class/bdi/0:{}", minor(device))).ok()?;
    Some(format!("{}.", directory.ino()))
}

/// This holds for any file system, but each container has mounts of its own.
fn proof_of_mount_id(file: &File) -> Option<String> {
    let found = statx(file, "", AtFlags::EMPTY_PATH, UNIQUE_MOUNT_ID).ok()?;
    (found.stx_mask & UNIQUE_MOUNT_ID.bits() != 0).then(|| format!("mount={}", found.stx_mnt_id))
}

fn proof_of_device(number: u64) -> Option<String> {
    let directory = file_system::device_directory(number)?;
    // A loop device keeps its directory, but counts the files that it was attached to.
    let sequence = fs::read_to_string(directory.join("diskseq")).unwrap_or_default();
    Some(format!("{}.{}", directory.metadata().ok()?.ino(), sequence.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_has_lasted_only_if_a_proof_is_found_again() {
        let boot = boot::current().unwrap();
        for (earlier, now, expected) in [
            ("7", "7 mount=1", Answer::No),
            ("7 mount=1", "7 mount=2", Answer::No),
            ("7 mount=1", "mount=1", Answer::No),
            ("7 mount=1", "8 mount=2", Answer::Unknown),
            ("", "", Answer::Unknown),
            ("one-of=7,8 mount=1", "one-of=7,8,9 mount=2", Answer::No),
            ("one-of=7,8 mount=1", "one-of=7,9 mount=2", Answer::Unknown),
        ] {
            let answer = has_ended(&format!("{boot}/{earlier}"), &format!("{boot}/{now}"));
            assert_eq!(answer, expected, "{earlier} | {now}");
        }
        let other_boot = uuid::Uuid::from_u128(boot.as_u128() ^ 1);
        assert_eq!(has_ended(&format!("{other_boot}/7"), &format!("{boot}/7")), Answer::Yes);
    }
}
