//! Version 2 cgroups, which let the kernel kill a whole process tree at once, however fast it forks and
//! whichever users it runs as (Linux, Documentation/admin-guide/cgroup-v2.rst). The node daemon creates a
//! cgroup for each watchdog process.
//!
//! These cgroups are children of the daemon's cgroup, which must be writable: run as root, or with
//! `Delegate=yes`. All cgroups of one daemon instance share a name prefix, which the next instance uses to
//! kill them at startup.

use std::ffi::OsStr;
use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use procfs::process::{MountInfos, Process};
use procfs::{ProcError, ProcessCGroups};
use rustix::process::Pid;

use super::tree::reap;

/// The file in a node's state directory that holds the cgroup name prefix of the latest daemon instance.
const PREFIX_FILE: &str = "cgroups";

/// Why the daemon cannot use cgroups.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CgroupError {
    #[error(transparent)]
    Proc(#[from] ProcError),
    #[error("the cgroup of this process is not in a mounted cgroup2 file system")]
    NotMounted,
    #[error("cannot get random bytes: {0}")]
    Random(#[from] getrandom::Error),
    #[error("{}: {}", .0.display(), .1)]
    File(PathBuf, io::Error),
    #[error("the kernel has no `cgroup.kill` (Linux 5.14)")]
    NoKill,
    #[error("{} does not allow processes in child cgroups ({})", .0.display(), .1.trim_end())]
    Threaded(PathBuf, String),
}

/// Creates the cgroups of one daemon's watchdog processes.
#[derive(Clone, Debug)]
pub(crate) struct Cgroups {
    /// The path prefix that all of this daemon's cgroups share.
    prefix: String,
    next: Arc<AtomicU32>,
}

impl Cgroups {
    /// Kills the cgroups of the last daemon that used the state directory `folder`, and blocks until they are empty.
    pub(crate) fn open(folder: &Path) -> Result<Self, CgroupError> {
        let memo = folder.join(PREFIX_FILE);
        if let Ok(prefix) = fs::read_to_string(&memo)
            && is_prefix(&prefix)
        {
            let left = of(&prefix);
            // Kill all cgroups before waiting for any.
            left.iter().for_each(Cgroup::kill);
            left.iter().for_each(Cgroup::end);
        }
        let process = Process::myself()?;
        let own = own(&process.cgroups()?, &process.mountinfo()?).ok_or(CgroupError::NotMounted)?;
        let prefix = own.join(format!("lunkeep-{:08x}-", getrandom::u32()?)).display().to_string();
        // Store the name prefix before creating any cgroup, so that the next daemon can find them all after a
        // crash.
        fs::write(&memo, &prefix).map_err(|error| CgroupError::File(memo, error))?;
        let cgroups = Self { prefix, next: Arc::default() };
        let first = cgroups.create("trial").map_err(|error| CgroupError::File(own.clone(), error))?;
        let fit = first.is_fit(&own);
        first.end();
        fit.map(|()| cgroups)
    }

    /// Creates an empty cgroup.
    pub(crate) fn create(&self, name: &str) -> io::Result<Cgroup> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let path = PathBuf::from(format!("{}{name}-{number}", self.prefix));
        fs::create_dir(&path)?;
        Ok(Cgroup { path })
    }

    /// Whether a process is in one of these cgroups.
    pub(crate) fn have(&self, process: Pid) -> bool {
        let cgroups = Process::new(process.as_raw_nonzero().get()).and_then(|process| process.cgroups());
        let own = cgroups.as_ref().ok().and_then(unified).unwrap_or_default();
        // /proc gives paths relative to the root of the version 2 hierarchy, which need not be the mounted
        // root, so compare only the name.
        let name = Path::new(&self.prefix).file_name().and_then(OsStr::to_str);
        name.is_some_and(|name| own.split('/').any(|part| part.starts_with(name)))
    }
}

/// Whether `prefix` is a complete cgroup name prefix. A truncated prefix could match the cgroups of other
/// daemons.
fn is_prefix(prefix: &str) -> bool {
    let name =
        Path::new(prefix).file_name().and_then(OsStr::to_str).and_then(|name| name.strip_prefix("lunkeep-"));
    name.and_then(|name| name.strip_suffix('-')).is_some_and(|run| run.len() == 8)
}

/// The cgroups whose paths begin with `prefix`.
fn of(prefix: &str) -> Vec<Cgroup> {
    let folder = Path::new(prefix).parent().map(fs::read_dir);
    let entries = folder.into_iter().flatten().flatten().flatten().map(|entry| entry.path());
    entries
        .filter(|path| path.to_str().is_some_and(|path| path.starts_with(prefix)))
        .map(|path| Cgroup { path })
        .collect()
}

/// The cgroup of a watchdog process.
#[derive(Debug)]
pub(crate) struct Cgroup {
    path: PathBuf,
}

impl Cgroup {
    /// Refers to an existing cgroup.
    pub(crate) const fn at(path: PathBuf) -> Self {
        Self { path }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Moves this process, and so its future children, into the cgroup. Takes several milliseconds.
    pub(crate) fn enter(&self) -> io::Result<()> {
        fs::write(self.path.join("cgroup.procs"), "0")
    }

    /// Moves this process to the parent cgroup.
    pub(crate) fn leave(&self) -> io::Result<()> {
        let above = self.path.parent().ok_or(io::ErrorKind::NotFound)?;
        fs::write(above.join("cgroup.procs"), "0")
    }

    /// Kills all processes in the cgroup and below it, without waiting for them.
    pub(crate) fn kill(&self) {
        // Fails only if the cgroup is gone.
        let _ = fs::write(self.path.join("cgroup.kill"), "1");
    }

    /// Kills all processes, blocks until they are dead, and removes the cgroup.
    pub(crate) fn end(&self) {
        let mut pause = Duration::from_millis(1);
        self.kill();
        while self.is_populated() {
            reap(|_, _| {});
            thread::sleep(pause);
            pause = (pause * 2).min(Duration::from_millis(50));
            // Kill again, in case processes have been moved into the cgroup meanwhile.
            self.kill();
        }
        remove(&self.path);
    }

    fn is_populated(&self) -> bool {
        let events = fs::read_to_string(self.path.join("cgroup.events"));
        events.is_ok_and(|events| events.lines().any(|line| line == "populated 1"))
    }

    /// Checks that processes can be moved into the cgroup and killed there.
    fn is_fit(&self, above: &Path) -> Result<(), CgroupError> {
        if !self.path.join("cgroup.kill").exists() {
            return Err(CgroupError::NoKill);
        }
        let kind = fs::read_to_string(self.path.join("cgroup.type")).unwrap_or_default();
        if kind.trim_end() != "domain" {
            return Err(CgroupError::Threaded(above.to_owned(), kind));
        }
        // Moving a process requires write access to `cgroup.procs` of the common ancestor (cgroup-v2.rst,
        // "Delegation Containment").
        let procs = above.join("cgroup.procs");
        let opened = OpenOptions::new().write(true).open(&procs);
        opened.map(drop).map_err(|error| CgroupError::File(procs, error))
    }
}

/// Removes an empty cgroup, and any that resources have created in it.
fn remove(path: &Path) {
    for entry in fs::read_dir(path).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove(&entry.path());
        }
    }
    if let Err(error) = fs::remove_dir(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, "cannot remove the empty cgroup {}", path.display());
    }
}

/// The directory of this process's cgroup, from `/proc/self/cgroup` (cgroups(7)) and `/proc/self/mountinfo`
/// (proc_pid_mountinfo(5)).
fn own(cgroups: &ProcessCGroups, mounts: &MountInfos) -> Option<PathBuf> {
    let own = Path::new(unified(cgroups)?);
    // Skip mount points that contain octal escapes, which the `procfs` crate does not decode.
    let mut usual = mounts
        .iter()
        .filter(|mount| mount.fs_type == "cgroup2" && !mount.mount_point.to_string_lossy().contains('\\'));
    usual.find_map(|mount| Some(mount.mount_point.join(own.strip_prefix(&mount.root).ok()?)))
}

/// The path in the version 2 hierarchy.
fn unified(cgroups: &ProcessCGroups) -> Option<&str> {
    cgroups.0.iter().find(|cgroup| cgroup.hierarchy == 0).map(|cgroup| cgroup.pathname.as_str())
}

#[cfg(test)]
mod tests {
    use procfs::FromRead;

    use super::*;

    #[test]
    fn incomplete_cgroup_name_prefix_is_rejected() {
        let prefix = "/sys/fs/cgroup/system.slice/lunkeep-node.service/lunkeep-0123abcd-";
        assert!(is_prefix(prefix));
        for len in 0..prefix.len() {
            assert!(!is_prefix(&prefix[..len]), "{}", &prefix[..len]);
        }
    }

    #[test]
    fn finds_own_cgroup_in_each_mount_layout() {
        let unified = "31 23 0:26 / /sys/fs/cgroup rw,nosuid shared:9 - cgroup2 cgroup2 rw,nsdelegate";
        let hybrid = "33 32 0:30 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n\
                      42 32 0:39 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw";
        let part = "31 23 0:26 /pod /sys/fs/cgroup ro - cgroup2 cgroup rw";
        let service = "1:cpu:/elsewhere\n0::/system.slice/lunkeep-node.service\n";
        for (cgroup, mounts, expected) in [
            (service, unified, Some("/sys/fs/cgroup/system.slice/lunkeep-node.service")),
            (service, hybrid, Some("/sys/fs/cgroup/unified/system.slice/lunkeep-node.service")),
            ("0::/pod/a\n", part, Some("/sys/fs/cgroup/a")),
            ("0::/\n", unified, Some("/sys/fs/cgroup")),
            (service, part, None),
            ("1:cpu:/elsewhere\n", hybrid, None),
            (service, "33 32 0:30 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu", None),
        ] {
            let (cgroups, table) =
                (FromRead::from_read(cgroup.as_bytes()), FromRead::from_read(mounts.as_bytes()));
            assert_eq!(
                own(&cgroups.unwrap(), &table.unwrap()).as_deref(),
                expected.map(Path::new),
                "{cgroup} {mounts}"
            );
        }
    }
}
