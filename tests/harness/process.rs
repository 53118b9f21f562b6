//! Child processes of tests: short ones with a hard time limit, and daemons that never outlive the test.

use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::sync::{Arc, Condvar, Mutex, Once};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::report;

/// Timeout for expected output. It is long, because only a failing test waits for all of it.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Polls a condition that has no event to wait for.
///
/// # Panics
/// If it does not hold within [`TIMEOUT`].
#[track_caller]
pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let end = Instant::now() + TIMEOUT;
    loop {
        thread::sleep(Duration::from_millis(10));
        if holds() {
            return;
        }
        assert!(Instant::now() < end, "timed out waiting until {what}");
    }
}

/// Sends a signal. After SIGSTOP, waits until the process has stopped: the kernel delivers the signal to one
/// thread, and the others keep running until that thread is scheduled.
///
/// # Errors
/// Fails if kill(2) fails.
pub fn send_signal(pid: u32, signal: Signal) -> rustix::io::Result<()> {
    kill_process(i32::try_from(pid).ok().and_then(Pid::from_raw).expect("process id"), signal)?;
    let deadline = Instant::now() + TIMEOUT;
    while signal == Signal::STOP && has_running_thread(pid) {
        assert!(Instant::now() < deadline, "process {pid} did not stop");
        thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Whether a thread is runnable or in interruptible sleep. A thread that waits for a hung disk does not
/// count, because it stops only when that wait ends.
fn has_running_thread(pid: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads
        .filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok())
        .any(|status| status.contains("State:\tR") || status.contains("State:\tS"))
}

/// The result of a short-lived process.
#[derive(Debug)]
pub struct Outcome {
    /// The command line, for messages.
    pub command: String,
    /// `None` when the process was killed at its time limit.
    pub status: Option<ExitStatus>,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl Outcome {
    /// Whether it ended in time with exit code 0.
    pub fn success(&self) -> bool {
        self.status.is_some_and(|status| status.success())
    }

    /// The exit code; `None` after a signal or the time limit.
    pub fn code(&self) -> Option<i32> {
        self.status.and_then(|status| status.code())
    }

    /// Standard output of a process that must succeed.
    ///
    /// # Panics
    /// When it did not.
    #[track_caller]
    pub fn expect_success(self) -> String {
        assert!(self.success(), "{self}");
        self.stdout
    }

    /// Asserts that the process exited with an error, and returns its stdout and stderr.
    ///
    /// # Panics
    /// When it succeeded, hung, or died of a signal.
    #[track_caller]
    pub fn expect_failure(self) -> String {
        assert!(self.code().is_some_and(|code| code != 0), "should have failed: {self}");
        format!("{}{}", self.stdout, self.stderr)
    }
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { command, status, stdout, stderr } = self;
        match status {
            Some(status) => write!(f, "{command}: {status}\n{stdout}\n{stderr}"),
            None => write!(f, "{command}: hung and was killed\n{stdout}\n{stderr}"),
        }
    }
}

/// Disables the user's runtime directory and index of disks, unless the test has set their variables. Test
/// servers then leave nothing there, and `ctl` does not find the user's servers.
fn isolated(command: &mut Command) -> &mut Command {
    static SIGNALS: Once = Once::new();
    SIGNALS.call_once(catch_ignored_signals);
    for (variable, value) in [("LUNKEEP_RUNTIME_DIR", ""), ("LUNKEEP_TGTD_STATE", "/dev/null")] {
        if command.get_envs().all(|(name, _)| name != variable) {
            command.env(variable, value);
        }
    }
    command
}

/// `nohup cargo test`, or `cargo test &` in a script, ignores signals that tests send to their children. A child
/// inherits an ignored signal, but gets the default action for a caught one (execve(2)).
fn catch_ignored_signals() {
    let status = std::fs::read_to_string("/proc/self/status").expect("the status of this process");
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).expect("a line SigIgn");
    let ignored = u64::from_str_radix(mask.trim(), 16).expect("a hexadecimal mask");
    for signal in [Signal::HUP, Signal::INT, Signal::QUIT].map(Signal::as_raw) {
        if ignored & (1 << (signal - 1)) != 0 {
            signal_hook::flag::register(signal, Arc::default()).expect("a signal that can be caught");
        }
    }
}

/// Runs `command` without input, for at most `limit`; then it is killed.
pub fn run(command: &mut Command, limit: Duration) -> Outcome {
    let line = display(command);
    let mut child = isolated(command)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|error| panic!("{line}: {error}"));
    let stdout = drain(child.stdout.take().expect("piped"));
    let stderr = drain(child.stderr.take().expect("piped"));
    let status = wait(&mut child, limit);
    if status.is_none() {
        drop(child.kill());
        drop(child.wait());
    }
    let text = |reader: thread::JoinHandle<Vec<u8>>| {
        String::from_utf8_lossy(&reader.join().expect("reader thread")).into_owned()
    };
    Outcome { command: line, status, stdout: text(stdout), stderr: text(stderr) }
}

/// Runs `test`, the body of the running test, in a process of its own. `cargo test` runs many tests in one
/// process, which a test must not measure or restrict as a whole.
///
/// # Panics
/// If `test` does.
pub fn in_own_process(test: impl FnOnce()) {
    const IS_ALONE: &str = "LUNKEEP_OWN_PROCESS";
    if std::env::var_os(IS_ALONE).is_some() {
        return test();
    }
    let mut command = Command::new(std::env::current_exe().expect("the path of this program"));
    command.args(["--exact", &report::test_name(), "--include-ignored", "--nocapture"]).env(IS_ALONE, "1");
    let output = run(&mut command, TIMEOUT * 60).expect_success();
    assert!(output.contains("1 passed"), "the test did not run: {output}");
    print!("{output}");
}

/// The exit status, or `None` after `limit`.
fn wait(child: &mut Child, limit: Duration) -> Option<ExitStatus> {
    let end = Instant::now() + limit;
    let mut pause = Duration::from_millis(1);
    loop {
        if let Some(status) = child.try_wait().expect("wait for a child") {
            return Some(status);
        }
        if Instant::now() >= end {
            return None;
        }
        thread::sleep(pause);
        pause = (pause * 2).min(Duration::from_millis(20));
    }
}

fn drain(mut from: impl Read + Send + 'static) -> thread::JoinHandle<Vec<u8>> {
    thread::spawn(move || {
        let mut bytes = Vec::new();
        drop(from.read_to_end(&mut bytes));
        bytes
    })
}

fn display(command: &Command) -> String {
    let mut line = command.get_program().to_string_lossy().into_owned();
    for argument in command.get_args() {
        line.push(' ');
        line.push_str(&argument.to_string_lossy());
    }
    line
}

/// Lines that a process has written so far, with a way to wait for one.
#[derive(Default)]
struct Log {
    lines: Mutex<(Vec<String>, bool)>,
    changed: Condvar,
}

impl Log {
    fn follow(from: impl Read + Send + 'static) -> Arc<Self> {
        let log = Arc::new(Self::default());
        let writer = Arc::clone(&log);
        thread::spawn(move || {
            let mut reader = BufReader::new(from);
            let mut line = Vec::new();
            while reader.read_until(b'\n', &mut line).is_ok_and(|count| count > 0) {
                let text = String::from_utf8_lossy(&line).trim_end().to_owned();
                writer.lines.lock().expect("log").0.push(text);
                writer.changed.notify_all();
                line.clear();
            }
            writer.lines.lock().expect("log").1 = true;
            writer.changed.notify_all();
        });
        log
    }

    fn text(&self) -> String {
        self.lines.lock().expect("log").0.join("\n")
    }

    /// Waits until `find` returns a value for the lines so far. `None` if the process closes its output or
    /// `limit` passes first.
    fn wait<T>(&self, limit: Duration, mut find: impl FnMut(&[String]) -> Option<T>) -> Option<T> {
        let end = Instant::now() + limit;
        let mut lines = self.lines.lock().expect("log");
        loop {
            if let Some(found) = find(&lines.0) {
                return Some(found);
            }
            let left = end.checked_duration_since(Instant::now())?;
            if lines.1 {
                return None;
            }
            lines = self.changed.wait_timeout(lines, left).expect("log").0;
        }
    }
}

impl Log {
    /// Waits until the process has closed its output, for at most `limit`.
    fn wait_for_end(&self, limit: Duration) {
        let lines = self.lines.lock().expect("log");
        drop(self.changed.wait_timeout_while(lines, limit, |(_, ended)| !*ended).expect("log"));
    }
}

/// Waits for the exit of a process that is not a child of this one.
///
/// # Panics
/// If it still exists after [`TIMEOUT`].
#[track_caller]
pub fn wait_for_end_of(process: i32) {
    let end = Instant::now() + TIMEOUT;
    while Path::new(&format!("/proc/{process}")).exists() {
        assert!(Instant::now() < end, "process {process} goes on");
        thread::sleep(Duration::from_millis(5));
    }
}

/// A long-running child process, which is killed on drop.
pub struct Daemon {
    line: String,
    child: Child,
    stdout: Arc<Log>,
    stderr: Arc<Log>,
}

impl Daemon {
    /// Starts `command` without input, and collects its output.
    pub fn start(command: &mut Command) -> Self {
        Self::spawn(command.stdin(Stdio::null()))
    }

    /// Starts `command` with piped stdin. Dropping the returned handle closes the pipe.
    pub fn with_input(command: &mut Command) -> (Self, ChildStdin) {
        let mut daemon = Self::spawn(command.stdin(Stdio::piped()));
        let input = daemon.child.stdin.take().expect("piped");
        (daemon, input)
    }

    fn spawn(command: &mut Command) -> Self {
        let line = display(command);
        let mut child = isolated(command)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("{line}: {error}"));
        let stdout = Log::follow(child.stdout.take().expect("piped"));
        let stderr = Log::follow(child.stderr.take().expect("piped"));
        Self { line, child, stdout, stderr }
    }

    /// The process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Its standard error so far.
    pub fn log(&self) -> String {
        self.stderr.text()
    }

    /// Its standard output so far.
    pub fn output(&self) -> String {
        self.stdout.text()
    }

    /// Waits until `find` returns a value for the lines of standard output.
    ///
    /// # Panics
    /// If the process ends or [`TIMEOUT`] passes first.
    #[track_caller]
    pub fn wait_for_output<T>(&self, find: impl FnMut(&[String]) -> Option<T>) -> T {
        self.stdout.wait(TIMEOUT, find).unwrap_or_else(|| panic!("did not become ready: {self}"))
    }

    /// As [`Daemon::wait_for_output`], but returns `None` if the process ends or `limit` passes first.
    pub fn find_output<T>(&self, limit: Duration, find: impl FnMut(&[String]) -> Option<T>) -> Option<T> {
        self.stdout.wait(limit, find)
    }

    /// Waits until a line of standard error contains `text`, and returns that line.
    ///
    /// # Panics
    /// If the process ends or [`TIMEOUT`] passes first.
    #[track_caller]
    pub fn wait_for_log(&self, text: &str) -> String {
        let find = |lines: &[String]| lines.iter().find(|line| line.contains(text)).cloned();
        self.stderr.wait(TIMEOUT, find).unwrap_or_else(|| panic!("no line with `{text}`: {self}"))
    }

    /// Whether the process still runs. If it has exited, also collects its remaining output.
    pub fn is_alive(&mut self) -> bool {
        self.child.try_wait().expect("wait for a child").is_none() || self.wait(Duration::ZERO).is_none()
    }

    /// Sends a signal to the process, as [`send_signal`] does.
    pub fn signal(&self, signal: Signal) {
        send_signal(self.child.id(), signal).unwrap_or_else(|error| panic!("signal: {error}: {self}"));
    }

    /// Waits up to `limit` for the process to exit. If it does, also collects its remaining output.
    pub fn wait(&mut self, limit: Duration) -> Option<ExitStatus> {
        let status = wait(&mut self.child, limit)?;
        // A grandchild may hold the pipes open, so do not wait for them indefinitely.
        self.stdout.wait_for_end(Duration::from_secs(5));
        self.stderr.wait_for_end(Duration::from_secs(5));
        Some(status)
    }

    /// Sends SIGINT repeatedly until the process ends, for at most `limit`.
    pub fn interrupt(&mut self, limit: Duration) -> Option<ExitStatus> {
        let end = Instant::now() + limit;
        while Instant::now() < end {
            self.signal(Signal::INT);
            if let Some(status) = self.wait(Duration::from_millis(200)) {
                return Some(status);
            }
        }
        None
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }

    /// The largest amount of memory that the process has had resident, in bytes (`VmHWM`).
    ///
    /// # Panics
    /// When the process is gone.
    pub fn peak_memory(&self) -> u64 {
        self.memory("VmHWM:")
    }

    /// The memory that the process has resident now, in bytes (`VmRSS`).
    ///
    /// # Panics
    /// When the process is gone.
    pub fn resident_memory(&self) -> u64 {
        self.memory("VmRSS:")
    }

    fn memory(&self, key: &str) -> u64 {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", self.id())).expect("the process runs");
        let line = status.lines().find_map(|line| line.strip_prefix(key)).expect("key in /proc/PID/status");
        let kib: u64 = line.trim().trim_end_matches(" kB").trim().parse().expect("a number of kB");
        kib * 1024
    }
}

impl std::fmt::Display for Daemon {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let log = self.stderr.text();
        // The log can be very long; show only its end.
        let tail = log.char_indices().rev().nth(20_000).map_or(0, |(at, _)| at);
        write!(f, "{}\n{}\n{}", self.line, self.stdout.text(), &log[tail..])
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.kill();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    #[test]
    fn run_distinguishes_timeout_from_nonzero_exit() {
        let hung = run(&mut shell("echo begun; exec sleep 60"), Duration::from_millis(200));
        assert!(hung.status.is_none() && hung.stdout == "begun\n", "{hung}");
        assert_eq!(run(&mut shell("exit 3"), TIMEOUT).code(), Some(3));
    }

    #[test]
    fn large_output_does_not_block() {
        let outcome = run(&mut shell("head -c 1000000 /dev/zero | tr '\\0' x; echo late >&2"), TIMEOUT);
        assert_eq!((outcome.stdout.len(), outcome.stderr.as_str()), (1_000_000, "late\n"));
    }

    #[test]
    fn daemon_is_killed_on_drop() {
        let mut daemon = Daemon::start(&mut shell("echo ready; echo first >&2; exec sleep 60"));
        daemon.wait_for_output(|lines| lines.iter().any(|line| line == "ready").then_some(()));
        assert_eq!(daemon.wait_for_log("fir"), "first");
        assert!(daemon.is_alive() && daemon.peak_memory() > 0);
        let id = daemon.id();
        drop(daemon);
        assert!(!std::path::Path::new(&format!("/proc/{id}")).exists());
    }

    #[test]
    fn output_is_complete_after_exit() {
        for _ in 0..20 {
            let mut daemon = Daemon::start(&mut shell("seq 1 2000 >&2; echo last words >&2; exit 4"));
            assert_eq!(daemon.wait(TIMEOUT).and_then(|status| status.code()), Some(4));
            assert!(daemon.log().ends_with("last words"));
        }
    }

    #[test]
    #[should_panic(expected = "no line with `never`")]
    fn missing_log_line_fails_test() {
        Daemon::start(&mut shell("echo other >&2")).wait_for_log("never");
    }
}
