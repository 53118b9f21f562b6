//! Finds, signals and reaps the descendants of a process.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use procfs::ProcError;
use procfs::process::{Process, Stat, all_processes};
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, WaitStatus, getpid, kill_process, kill_process_group, set_child_subreaper, wait,
};

/// Makes this process the parent of every orphaned descendant.
pub(crate) fn become_subreaper() -> io::Result<()> {
    Ok(set_child_subreaper(Some(getpid()))?)
}

/// Sends SIGTERM once to every descendant of this process, and SIGCONT so that a stopped one can handle it.
pub(super) fn terminate(program: Pid) {
    // List the processes before signalling, so that a cleanup command started by a signal handler is not
    // terminated.
    let found = search(getpid(), &[]);
    let in_group = |process: &Found| process.group == program.as_raw_nonzero().get();
    let has_group = found.as_ref().map_or(true, |found| found.iter().any(in_group));
    for signal in [Signal::TERM, Signal::CONT] {
        // Signal the whole process group, so that processes forked during the /proc scan get the signal too.
        if has_group {
            let _ = kill_process_group(program, signal);
        }
        for process in found.iter().flatten().filter(|process| !in_group(process)) {
            let _ = kill_process(process.pid, signal);
        }
    }
}

/// The name and ID of each live descendant of this process, for a message.
pub(super) fn describe_descendants() -> Vec<String> {
    let found = search(getpid(), &[]).unwrap_or_default();
    found.iter().map(|process| format!("{} (PID {})", process.name, process.pid.as_raw_nonzero())).collect()
}

/// Scans /proc once for descendants of this process, sends them SIGKILL, and returns their PIDs.
pub(super) fn kill_once() -> Vec<Pid> {
    let alive = below(getpid(), &[]).unwrap_or_default();
    kill_each(&alive);
    alive
}

fn kill_each(pids: &[Pid]) {
    for pid in pids {
        // Fails if the process is gone, or belongs to another user.
        let _ = kill_process(*pid, Signal::KILL);
    }
}

/// Kills the descendants of `root`. Blocks as [`kill_all`] does.
pub(crate) fn kill_below(root: Pid) {
    kill_all(|| below(root, &[]));
}

/// Kills the descendants of this process, a subreaper, until it has no children. Blocks as [`kill_all`] does.
pub(crate) fn kill_children() {
    while has_children() {
        kill_below(getpid());
        // Wait for any remaining children. Processes hidden from this user (`hidepid`, proc(5)) cannot be
        // found and killed.
        if has_children() {
            thread::sleep(Duration::from_millis(50));
        }
    }
}

/// As [`kill_children`], but gives up after `limit`. Returns whether all are dead.
pub(crate) fn kill_children_within(limit: Duration) -> bool {
    let (deadline, mut pause) = (Instant::now() + limit, Duration::from_millis(1));
    while has_children() {
        kill_once();
        if Instant::now() >= deadline {
            return !has_children();
        }
        thread::sleep(pause);
        pause = (pause * 2).min(Duration::from_millis(20));
    }
    true
}

/// Kills the processes that `find` returns until there are none. This can block for a long time, because a
/// process that waits for storage dies only when its I/O completes.
pub(crate) fn kill_all(find: impl Fn() -> io::Result<Vec<Pid>>) {
    let (mut pause, mut has_warned) = (Duration::from_millis(1), false);
    loop {
        let alive = find();
        reap(|_, _| {});
        match alive {
            Ok(alive) if alive.is_empty() => return,
            Ok(alive) => kill_each(&alive),
            Err(_) if std::mem::replace(&mut has_warned, true) => {}
            Err(error) => tracing::warn!(%error, "cannot list the remaining processes; retrying"),
        }
        thread::sleep(pause);
        pause = (pause * 2).min(Duration::from_millis(50));
    }
}

fn has_children() -> bool {
    reap(|_, _| {})
}

/// Reaps every child that has exited and passes it to `exited`. Returns whether other children remain.
pub(crate) fn reap(mut exited: impl FnMut(Pid, WaitStatus)) -> bool {
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some((pid, status))) => exited(pid, status),
            Ok(None) => return true,
            Err(error) => return error != Errno::CHILD,
        }
    }
}

/// Whether all threads of a process have exited. A process also shows as a zombie when only its main thread
/// has exited.
const fn has_ended(state: char, threads: i64) -> bool {
    matches!(state, 'Z' | 'X') && threads <= 1
}

/// The live descendants of `root`, without the subtrees of `spared`. Fails if /proc cannot be read, for example
/// for lack of file descriptors.
pub(super) fn below(root: Pid, spared: &[Pid]) -> io::Result<Vec<Pid>> {
    Ok(search(root, spared)?.into_iter().map(|process| process.pid).collect())
}

pub(super) struct Found {
    pub(super) pid: Pid,
    name: String,
    pub(super) group: i32,
    pub(super) is_stopped: bool,
    pub(super) has_threads: bool,
}

/// The live descendants of this process, parents first. Unlike [`below`], this does not take longer on a host
/// with many processes, but it can miss a process whose parent or sibling is just exiting.
pub(super) fn descendants() -> io::Result<Vec<Found>> {
    // The lists of children are optional (proc_tid_children(5)).
    if !Path::new("/proc/thread-self/children").exists() {
        return search(getpid(), &[]);
    }
    Ok(walk(getpid(), &[], |parent| {
        let tasks = Process::new(parent).and_then(|parent| parent.tasks()).into_iter().flatten().flatten();
        let children = tasks.filter_map(|task| task.children().ok()).flatten();
        children.filter_map(|child| Process::new(child.cast_signed()).ok()?.stat().ok()).collect()
    }))
}

fn search(root: Pid, spared: &[Pid]) -> io::Result<Vec<Found>> {
    let mut children: HashMap<i32, Vec<Stat>> = HashMap::new();
    for process in all_processes().map_err(io::Error::other)? {
        let stat = match process.and_then(|process| process.stat()) {
            // Gone, or hidden from this user (`hidepid`, proc(5)).
            Err(ProcError::NotFound(_) | ProcError::PermissionDenied(_)) => continue,
            stat => stat.map_err(io::Error::other)?,
        };
        children.entry(stat.ppid).or_default().push(stat);
    }
    Ok(walk(root, spared, |parent| children.remove(&parent).unwrap_or_default()))
}

fn walk(root: Pid, spared: &[Pid], mut children: impl FnMut(i32) -> Vec<Stat>) -> Vec<Found> {
    let mut found = Vec::new();
    let mut parents = vec![root.as_raw_nonzero().get()];
    while let Some(parent) = parents.pop() {
        for stat in children(parent) {
            let Some(pid) = Pid::from_raw(stat.pid).filter(|pid| !spared.contains(pid)) else { continue };
            parents.push(stat.pid);
            if !has_ended(stat.state, stat.num_threads) {
                found.push(Found {
                    pid,
                    name: stat.comm,
                    group: stat.pgrp,
                    is_stopped: stat.state == 'T',
                    has_threads: stat.num_threads > 1,
                });
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn finds_process_with_invalid_utf8_name() {
        // Simulate a process name that the 15-byte limit has cut in the middle of a character
        // (proc_pid_comm(5)).
        let name = "printf '\\303' >/proc/$$/comm; echo; read end";
        let mut child = Command::new("sh")
            .args(["-c", name])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let found = below(getpid(), &[]).unwrap();
        child.kill().unwrap();
        drop(child.wait());
        assert!(found.contains(&Pid::from_child(&child)));
    }

    #[test]
    fn zombie_with_threads_is_alive() {
        assert!(has_ended('Z', 1) && has_ended('X', 0));
        assert!(!has_ended('Z', 2), "a zombie with a live thread counts as exited");
        assert!(!has_ended('S', 1) && !has_ended('D', 1));
    }
}
