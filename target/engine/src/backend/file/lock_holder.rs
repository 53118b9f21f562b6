//! Identifies the process that holds a file's lock, for error messages.
//!
//! `/proc/locks` names the process, except for open file description locks such as QEMU's, which show -1.
//! Then all processes that have the file open are named. Only root can see other users' descriptors, so the
//! result never decides who gets a file.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use procfs::process::{Process, Stat, all_processes};

use crate::limits::LOCK_HOLDERS_NAMED_MAX;

/// The `argv[0]` of the QEMU processes that a target starts.
pub(crate) const QEMU_NAME: &str = "lunkeep-qemu-nbd";

/// Describes the holders, as in `qemu-system-x86 (process 1234)`, joined by "and". Returns `None` if none is
/// found.
pub(super) fn name(file: &File) -> Option<String> {
    let me = std::process::id();
    let names: Vec<String> =
        holders(file).into_iter().take(LOCK_HOLDERS_NAMED_MAX).map(|process| describe(process, me)).collect();
    (!names.is_empty()).then(|| names.join(" and "))
}

/// Whether the lock is held only by QEMU processes that a dead target left behind, which are about to exit.
pub(super) fn is_orphaned_qemu(file: &File) -> bool {
    // Accept an empty command line too, which is what /proc shows for an exiting process.
    let is_qemu = |process: &u32| {
        let line = fs::read(format!("/proc/{process}/cmdline")).unwrap_or_default();
        line.is_empty() || line.starts_with(QEMU_NAME.as_bytes())
    };
    let holders = holders(file);
    !holders.is_empty() && holders.iter().all(is_qemu)
}

fn holders(file: &File) -> Vec<u32> {
    let Ok(metadata) = file.metadata() else { return Vec::new() };
    let me = std::process::id();
    let mut holders = listed_holders(metadata.ino());
    // Keep only processes that have this file open, since a file on another file system may have the same
    // inode number.
    holders.retain(|process| has_open(*process, &metadata));
    if holders.is_empty() {
        holders = processes().filter(|process| *process != me && has_open(*process, &metadata)).collect();
    }
    holders.sort_unstable();
    holders.dedup();
    holders
}

/// Whether this descriptor holds a lock (proc_pid_fdinfo(5)). Always false on a file system without locks.
pub(super) fn is_locked(file: &File) -> bool {
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd()));
    info.is_ok_and(|info| info.lines().any(|line| line.starts_with("lock:")))
}

/// Whether the file's inode number is locked by a running process whose descriptors this user cannot list.
/// [`name`] does not find those processes.
pub(super) fn has_hidden_holder(file: &File) -> bool {
    let is_hidden = |process: &u32| {
        fs::read_dir(format!("/proc/{process}/fd")).is_err()
            && stat(*process).is_some_and(|stat| stat.state != 'Z')
    };
    file.metadata().is_ok_and(|metadata| listed_holders(metadata.ino()).iter().any(is_hidden))
}

/// The PIDs that `/proc/locks` lists for `inode`. The result may be incomplete: the kernel omits other hosts
/// and PID namespaces, and skips an entry if an earlier one is removed between two reads.
fn listed_holders(inode: u64) -> Vec<u32> {
    let read = |_| parse_lock_holders(&fs::read_to_string("/proc/locks").unwrap_or_default(), inode);
    (0..3).map(read).find(|holders| !holders.is_empty()).unwrap_or_default()
}

/// The processes with a lock on inode `inode`, from the text of `/proc/locks` (proc_locks(5)).
/// `procfs::locks` cannot distinguish waiters from holders.
fn parse_lock_holders(text: &str, inode: u64) -> Vec<u32> {
    let holder = |line: &str| {
        let mut fields = line.split_whitespace().skip(1);
        // A waiter's line has an arrow before the lock type.
        let kind = fields.next().filter(|kind| *kind != "->")?;
        let process = fields.nth(2)?.parse().ok()?;
        let place = fields.next()?;
        let same = place.rsplit(':').next()?.parse() == Ok(inode);
        (same && kind != "LEASE").then_some(process)
    };
    text.lines().filter_map(holder).collect()
}

fn processes() -> impl Iterator<Item = u32> {
    all_processes().into_iter().flatten().flatten().map(|process| process.pid.cast_unsigned())
}

fn stat(process: u32) -> Option<Stat> {
    Process::new(process.cast_signed()).and_then(|process| process.stat()).ok()
}

/// Whether `process` has the file open, as far as this process is allowed to see.
fn has_open(process: u32, file: &fs::Metadata) -> bool {
    let same = |path: &Path| {
        fs::metadata(path).is_ok_and(|found| (found.dev(), found.ino()) == (file.dev(), file.ino()))
    };
    let Ok(entries) = fs::read_dir(format!("/proc/{process}/fd")) else { return false };
    if process != std::process::id() {
        return entries.filter_map(Result::ok).any(|entry| same(&entry.path()));
    }
    // This process always has the descriptor that it is trying to lock, so look for a second one.
    entries.filter_map(Result::ok).filter(|entry| same(&entry.path())).count() > 1
}

/// How [`name`] describes this process.
pub(super) fn this_process() -> String {
    format!("this process ({}) itself", std::process::id())
}

fn describe(process: u32, me: u32) -> String {
    if process == me {
        return this_process();
    }
    match stat(process).map(|stat| stat.comm).unwrap_or_default().trim_end() {
        "" => format!("process {process}"),
        name => format!("{} (process {process})", name.escape_debug()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_locks_is_parsed() {
        let text = "\
1: FLOCK  ADVISORY  WRITE 4711 fe:00:1234 0 EOF
2: POSIX  ADVISORY  READ  4712 fe:00:1234 100 100
2: -> POSIX  ADVISORY  WRITE  9999 fe:00:1234 100 100
3: OFDLCK ADVISORY  WRITE -1 fe:00:1234 100 100
4: FLOCK  ADVISORY  WRITE 4713 fe:00:12345 0 EOF
5: LEASE  ACTIVE    READ  4714 fe:00:1234 0 EOF
a line that is something else";
        assert_eq!(parse_lock_holders(text, 1234), [4711, 4712]);
    }
}
