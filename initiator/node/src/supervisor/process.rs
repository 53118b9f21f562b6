//! The supervisor process.

use std::io;
use std::mem::take;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command};
use std::time::Duration;

use procfs::process::Process;
use rustix::process::{Pid, Signal, WaitStatus, kill_process, kill_process_group};
use rustix::thread::set_name;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, BufReader, Lines};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::protocol::{Lease, Reply, Request, Start, Status, send, standard_input};
use super::signals::ignore_signals;
use super::suspension::Suspension;
use super::tree;
use crate::cluster::membership::driver::now;

/// Maximum sleep between lease checks. Timers stop during a system suspend, but the lease clock keeps
/// running.
const SLEEP_MAX: Duration = Duration::from_millis(500);
/// How long leftover descendants may finish undisturbed, such as a compressor that reads the program's output.
const LINGER: Duration = Duration::from_secs(1);
/// Processes that outlive SIGKILL for this long are reported.
const STUCK: Duration = Duration::from_secs(5);

/// Runs this executable with a hidden subcommand, even if an upgrade has replaced the file.
pub fn own_program(subcommand: &str) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("lunkeep-initiator").arg(subcommand);
    command
}

/// Supervises one program on behalf of the parent process, which sends requests over the socket on standard
/// input. `spawn` starts the program, and may block.
pub(crate) fn serve<P: DeserializeOwned>(spawn: impl FnOnce(P) -> io::Result<Child>) -> io::Result<()> {
    set_name(c"lunkeep-warden")?;
    tree::become_subreaper()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(supervise(spawn))
}

async fn supervise<P: DeserializeOwned>(spawn: impl FnOnce(P) -> io::Result<Child>) -> io::Result<()> {
    let _handlers = ignore_signals()?;
    let mut exits = signal(SignalKind::child())?;
    let (reader, mut writer) = standard_input()?.into_split();
    let mut requests = BufReader::new(reader).lines();
    let Some(Start { program, leftovers, lease }) = receive(&mut requests).await else { return Ok(()) };
    if now() >= lease.suspend_at {
        return send(&mut writer, &Reply::Expired(lease)).await;
    }
    // A program in the foreground stays in this group.
    let shared_group = Process::myself().and_then(|own| own.stat()).map_err(io::Error::other)?.pgrp;
    let program = match spawn(program) {
        Ok(child) => Pid::from_child(&child),
        Err(error) => return send(&mut writer, &Reply::Failed(error.to_string())).await,
    };
    // Ignore a failed send: if the parent process has exited, the next read detects it.
    drop(send(&mut writer, &Reply::Started { pid: program.as_raw_nonzero().get() }).await);
    let mut schedule = Schedule::new(lease);
    let (mut status, mut has_owner, mut warned) = (None, true, false);
    let mut suspension: Option<Suspension> = None;
    let mut reported = false;
    let mut child_changed = false;
    loop {
        let has_children = tree::reap(|pid, how| {
            if pid == program && status.is_none() {
                status = Some(Status::of(how));
                leftovers.inspect(|grace| schedule.program_exited(now(), *grace));
            }
        });
        if let Some(status) = status.filter(|_| !reported && (!has_children || !schedule.is_stopping())) {
            reported = true;
            drop(send(&mut writer, &Reply::Ended(status)).await);
        }
        if reported && !has_children {
            return Ok(());
        }
        let expired = schedule.expire(now());
        let action = schedule.due(now());
        if matches!(action, None | Some(Action::Terminate)) {
            suspension.take().into_iter().for_each(Suspension::resume);
        }
        if matches!(action, Some(Action::Terminate | Action::Kill)) && take(&mut schedule.has_leftovers) {
            let names = tree::describe_descendants();
            if !names.is_empty() {
                drop(send(&mut writer, &Reply::LeftBehind(names)).await);
            }
        }
        match action {
            Some(Action::Suspend) => match &mut suspension {
                Some(suspension) => suspension.enforce(child_changed),
                None => suspension = Some(Suspension::begin(shared_group)),
            },
            Some(Action::Terminate) => tree::terminate(program),
            Some(Action::Kill) => {
                suspension.take().into_iter().for_each(Suspension::kill);
                // Signal the program directly, which is faster than a search of /proc. Its ID cannot be
                // reused before it is reaped.
                if status.is_none() {
                    let _ = kill_process_group(program, Signal::KILL);
                }
                let alive = tree::kill_once();
                if !alive.is_empty() && !warned && now() > schedule.kill_at.saturating_add(STUCK) {
                    warned = true;
                    tracing::warn!("waiting for processes that SIGKILL has not ended: {}", list(&alive));
                }
            }
            None => {}
        }
        if let Some(lease) = expired {
            drop(send(&mut writer, &Reply::Expired(lease)).await);
        }
        child_changed = false;
        tokio::select! {
            request = receive(&mut requests), if has_owner => {
                has_owner = request.is_some();
                // Once the program has been reaped, its ID may belong to another process.
                if let (Some(Request::Signal(number)), None) = (request, status) {
                    pass_on(program, number);
                }
                schedule.request(now(), request.unwrap_or(Request::Kill));
            }
            _ = exits.recv() => child_changed = true,
            () = sleep(schedule.pause(now(), suspension.is_some())) => {}
        }
    }
}

fn pass_on(program: Pid, number: i32) {
    let Some(signal) = Signal::from_named_raw(number) else { return };
    // This fails if the program has become another user.
    if let Err(error) = kill_process(program, signal) {
        tracing::warn!("cannot pass signal {number} on to the command: {error}");
    }
}

/// Reads the owner's next message. Returns `None` if the owner has disconnected or the message is invalid.
async fn receive<T: DeserializeOwned>(lines: &mut Lines<impl AsyncBufRead + Unpin>) -> Option<T> {
    serde_json::from_str(&lines.next_line().await.ok()??).ok()
}

fn list(pids: &[Pid]) -> String {
    pids.iter().take(16).map(|pid| pid.as_raw_nonzero().to_string()).collect::<Vec<_>>().join(", ")
}

impl Status {
    fn of(status: WaitStatus) -> Self {
        status.exit_status().map_or(Self::Signal(status.terminating_signal().unwrap_or(0)), Self::Code)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Suspend,
    Terminate,
    Kill,
}

/// Decides when the process tree is suspended, and when it gets SIGTERM and SIGKILL. Once termination has
/// begun, its deadlines can only move earlier.
#[derive(Debug)]
struct Schedule {
    lease: Lease,
    terminate_at: Duration,
    kill_at: Duration,
    /// SIGTERM has been sent; it is sent once.
    terminated: bool,
    /// The tree is being stopped only because the program has exited, and the owner has yet to be told.
    has_leftovers: bool,
}

impl Schedule {
    const fn new(lease: Lease) -> Self {
        Self {
            lease,
            terminate_at: Duration::MAX,
            kill_at: Duration::MAX,
            terminated: false,
            has_leftovers: false,
        }
    }

    fn is_stopping(&self) -> bool {
        self.terminate_at.min(self.kill_at) != Duration::MAX
    }

    fn stop(&mut self, terminate_at: Duration, kill_at: Duration) {
        self.terminate_at = self.terminate_at.min(terminate_at);
        self.kill_at = self.kill_at.min(kill_at);
    }

    fn request(&mut self, now: Duration, request: Request) {
        if matches!(request, Request::Terminate { .. } | Request::Kill) {
            // A service manager signals all processes at once, so the program may exit just before this request.
            self.has_leftovers = false;
        }
        match request {
            Request::Renew(lease) if now < self.lease_end() => self.lease = lease,
            Request::Renew(_) | Request::Signal(_) => {}
            Request::Terminate { grace } => self.stop(now, now.saturating_add(grace)),
            Request::Revoke => self.stop(Duration::MAX, self.lease.suspend_at.max(now)),
            Request::Kill => self.stop(Duration::MAX, now),
        }
    }

    /// Schedules the termination of the program's remaining descendants. If termination has already begun,
    /// its deadlines stay unchanged, because a wrapper script often exits while its child is still shutting
    /// down.
    fn program_exited(&mut self, now: Duration, grace: Duration) {
        if !self.is_stopping() {
            let terminate_at = now + LINGER.min(grace);
            self.stop(terminate_at, terminate_at.saturating_add(grace));
            self.has_leftovers = true;
        }
    }

    fn lease_end(&self) -> Duration {
        self.lease.terminate_at.min(self.lease.kill_at)
    }

    /// If the lease has expired, schedules SIGTERM and SIGKILL and returns the lease. Each expiry is returned
    /// only once.
    fn expire(&mut self, now: Duration) -> Option<Lease> {
        let lease =
            (now >= self.lease_end()).then(|| std::mem::replace(&mut self.lease, Lease::UNLIMITED))?;
        self.stop(lease.terminate_at, lease.kill_at.min(lease.suspend_at.max(now)));
        Some(lease)
    }

    fn due(&mut self, now: Duration) -> Option<Action> {
        if now >= self.kill_at {
            return Some(Action::Kill);
        }
        if now >= self.lease.suspend_at {
            return Some(Action::Suspend);
        }
        (now >= self.terminate_at && !std::mem::replace(&mut self.terminated, true))
            .then_some(Action::Terminate)
    }

    fn pause(&self, now: Duration, is_suspended: bool) -> Duration {
        if let Some(late) = now.checked_sub(self.kill_at) {
            // Repeat SIGKILL at increasing intervals, because a scan of /proc can miss a newly forked
            // process.
            return late.clamp(Duration::from_millis(1), SLEEP_MAX);
        }
        let next = match (is_suspended, self.terminated) {
            (true, _) => now + Suspension::RECHECK,
            (false, true) => self.lease.suspend_at,
            (false, false) => self.lease.suspend_at.min(self.terminate_at),
        };
        next.min(self.kill_at).min(self.lease_end()).saturating_sub(now).min(SLEEP_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::Action::{Kill, Suspend, Terminate};
    use super::*;

    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    const fn lease(terminate: u64, kill: u64) -> Lease {
        Lease { suspend_at: Duration::MAX, terminate_at: at(terminate), kill_at: at(kill) }
    }

    const fn until(suspend: u64) -> Lease {
        Lease { suspend_at: at(suspend), ..Lease::UNLIMITED }
    }

    /// Simulates up to 60 seconds, starting at time `from`, and returns the actions up to the first SIGKILL.
    fn actions(schedule: &mut Schedule, from: u64) -> Vec<(u64, Action)> {
        let mut actions = Vec::new();
        for second in from..from + 60 {
            schedule.expire(at(second));
            actions.extend(schedule.due(at(second)).map(|action| (second, action)));
            if actions.last().is_some_and(|(_, action)| *action == Kill) {
                break;
            }
        }
        actions
    }

    #[test]
    fn sigterm_waits_for_the_renewal_that_resumes_the_tree() {
        let mut schedule = Schedule::new(until(2));
        assert_eq!([1, 2].map(|now| schedule.due(at(now))), [None, Some(Suspend)]);
        schedule.request(at(3), Request::Terminate { grace: at(4) });
        assert_eq!(schedule.due(at(3)), Some(Suspend));
        schedule.request(at(4), Request::Renew(until(6)));
        assert_eq!(actions(&mut schedule, 4), [(4, Terminate), (6, Suspend), (7, Kill)]);
    }

    #[test]
    fn tree_that_cannot_be_resumed_is_killed_at_the_end_of_its_lease() {
        for (revoked_at, expected) in [(1, &[(1, Terminate), (3, Kill)][..]), (5, &[(5, Kill)])] {
            let mut schedule = Schedule::new(until(3));
            schedule.request(at(revoked_at), Request::Revoke);
            schedule.request(at(revoked_at), Request::Terminate { grace: at(30) });
            assert_eq!(actions(&mut schedule, revoked_at), expected);
        }
        let mut stalled = Schedule::new(Lease { suspend_at: at(3), ..lease(4, 30) });
        assert_eq!(actions(&mut stalled, 1), [(3, Suspend), (4, Kill)]);
    }

    #[test]
    fn expired_lease_cannot_be_renewed() {
        for (renewed_at, expected) in
            [(9, [(20, Terminate), (25, Kill)]), (10, [(10, Terminate), (15, Kill)])]
        {
            let mut schedule = Schedule::new(lease(10, 15));
            schedule.request(at(renewed_at), Request::Renew(lease(20, 25)));
            assert_eq!(actions(&mut schedule, renewed_at), expected);
        }
        let mut schedule = Schedule::new(lease(10, 15));
        assert_eq!(schedule.expire(at(10)), Some(lease(10, 15)));
        schedule.request(at(11), Request::Renew(lease(20, 25)));
        assert_eq!(actions(&mut schedule, 11), [(11, Terminate), (15, Kill)]);
    }

    #[test]
    fn lease_expiry_sends_sigkill_before_the_grace_period_ends() {
        let mut schedule = Schedule::new(lease(10, 2));
        schedule.request(at(1), Request::Terminate { grace: at(5) });
        assert_eq!(actions(&mut schedule, 1), [(1, Terminate), (2, Kill)]);
    }

    #[test]
    fn program_exit_does_not_shorten_grace_period_of_descendants() {
        let mut schedule = Schedule::new(Lease::UNLIMITED);
        schedule.request(at(1), Request::Terminate { grace: Duration::MAX });
        schedule.program_exited(at(1), Duration::ZERO);
        assert_eq!(actions(&mut schedule, 1), [(1, Terminate)]);
        schedule.request(at(70), Request::Kill);
        assert_eq!(actions(&mut schedule, 70), [(70, Kill)]);
    }

    #[test]
    fn descendants_are_not_leftovers_if_the_owner_stops_them() {
        let mut schedule = Schedule::new(Lease::UNLIMITED);
        schedule.program_exited(at(1), at(5));
        assert!(schedule.has_leftovers);
        schedule.request(at(1), Request::Terminate { grace: at(5) });
        assert!(!schedule.has_leftovers);
    }

    #[test]
    fn leftover_processes_get_the_grace_period() {
        for (grace, expected) in [(5, &[(2, Terminate), (7, Kill)][..]), (0, &[(1, Kill)])] {
            let mut schedule = Schedule::new(Lease::UNLIMITED);
            schedule.program_exited(at(1), at(grace));
            assert_eq!(actions(&mut schedule, 1), expected);
        }
    }
}
