//! Suspends and resumes the descendants of this process with SIGSTOP and SIGCONT.
//!
//! Nothing here waits for a process. One that is blocked in the kernel has SIGSTOP pending, and stops before
//! it runs another instruction of its own. Processes that this user may not signal keep running.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use procfs::process::Process;
use rustix::process::{Pid, Signal, getpid, kill_process, kill_process_group};

use super::tree::{self, Found};

/// The most scans of /proc in one call, so that a tree that keeps forking cannot occupy the caller.
const SCANS_MAX: usize = 16;

/// The state of a suspended tree. Dropping it leaves the processes stopped.
#[derive(Debug)]
pub(super) struct Suspension {
    /// The process group that the tree may share with other processes.
    shared_group: i32,
    checked: Instant,
    /// The processes that somebody else had stopped, for example with Ctrl-Z. `None` before the first scan.
    stopped_before: Option<Vec<Pid>>,
}

impl Suspension {
    /// The pause between two checks that the processes are still stopped.
    pub(super) const RECHECK: Duration = Duration::from_millis(100);

    /// Stops all descendants of this process.
    pub(super) fn begin(shared_group: i32) -> Self {
        let mut this = Self { shared_group, checked: Instant::now(), stopped_before: None };
        this.stop_all();
        this
    }

    /// Stops every process that runs, because it was forked during a scan or somebody has continued it.
    /// Unless a child has changed its state, it leaves a pause, in which the caller can catch up on renewals.
    pub(super) fn enforce(&mut self, child_changed: bool) {
        if child_changed || self.checked.elapsed() >= Self::RECHECK {
            self.stop_all();
            self.checked = Instant::now();
        }
    }

    fn stop_all(&mut self) {
        let mut signalled = Vec::new();
        for _ in 0..SCANS_MAX {
            let Ok(found) = tree::descendants() else { return };
            let (stopped, running): (Vec<_>, Vec<_>) = found.iter().partition(|process| process.is_stopped);
            let stopped: Vec<Pid> = stopped.iter().map(|process| process.pid).collect();
            self.stopped_before.get_or_insert_with(|| stopped.clone()).retain(|pid| stopped.contains(pid));
            let new: Vec<_> = running.into_iter().filter(|one| !signalled.contains(&one.pid)).collect();
            if new.is_empty() {
                return;
            }
            // Parents first, so that a shell does not see its job stop.
            new.iter().for_each(|process| stop(process));
            // A signal to a group also reaches members that fork and exit faster than /proc can be read.
            // Group 1 would address every process (kill(2)).
            let groups: BTreeSet<_> = new.iter().map(|process| process.group).collect();
            let groups = groups.into_iter().filter(|group| *group > 1 && *group != self.shared_group);
            for group in groups.filter_map(Pid::from_raw) {
                let _ = kill_process_group(group, Signal::STOP);
            }
            signalled.extend(new.iter().map(|process| process.pid));
        }
    }

    /// Continues the processes, except those that were stopped already when the suspension began.
    pub(super) fn resume(self) {
        let stopped_before = self.stopped_before.as_deref().unwrap_or_default();
        signal_children_first(Signal::CONT, stopped_before);
    }

    /// Kills the processes. When a parent dies first, the kernel continues the process groups that it leaves
    /// orphaned (POSIX, `_exit`).
    pub(super) fn kill(self) {
        signal_children_first(Signal::KILL, &[]);
    }
}

fn signal_children_first(signal: Signal, except: &[Pid]) {
    // Retry, because a process that is missed here would stay stopped.
    let found = (0..SCANS_MAX).find_map(|_| tree::below(getpid(), &[]).ok());
    for pid in found.unwrap_or_default().into_iter().rev().filter(|pid| !except.contains(pid)) {
        let _ = kill_process(pid, signal);
    }
}

/// Linux hands a signal to one thread, and stops the others only when that thread has taken it. If it waits
/// for a disk, they keep running, so address another one by its thread ID.
fn stop(process: &Found) {
    let threads = if process.has_threads { threads(process.pid) } else { Vec::new() };
    let any = |state| threads.iter().any(|thread| thread.1 == state);
    let awake = threads.iter().find(|thread| matches!(thread.1, 'R' | 'S'));
    let mut receiver = process.pid;
    if let Some((thread, _)) = awake.filter(|_| any('D') && !any('T')) {
        // A second SIGSTOP is dropped while the first is pending. SIGCONT discards the first.
        let _ = kill_process(process.pid, Signal::CONT);
        receiver = *thread;
    }
    let _ = kill_process(receiver, Signal::STOP);
}

/// The ID and the state of each thread.
fn threads(process: Pid) -> Vec<(Pid, char)> {
    let tasks = Process::new(process.as_raw_nonzero().get()).and_then(|process| process.tasks());
    let stats = tasks.into_iter().flatten().flatten().filter_map(|task| task.stat().ok());
    stats.filter_map(|stat| Some((Pid::from_raw(stat.pid)?, stat.state))).collect()
}
