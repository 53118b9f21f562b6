//! Makes one file system call of a running program fail, with strace's `-e inject`.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use lunkeep_tests::foreign;
use lunkeep_tests::process::{Daemon, TIMEOUT};
use rustix::process::{Pid, Signal, kill_process};

/// The system calls that add or remove a directory entry.
pub(crate) const NAME_CALLS: &str =
    "?link,linkat,?rename,?renameat,renameat2,?unlink,unlinkat,?mkdir,mkdirat,?rmdir";

/// The file system calls that are not in `NAME_CALLS`. `close` is omitted, because Linux releases the
/// descriptor even if `close` fails, and strace cannot imitate that.
const OTHER_CALLS: &str = "?open,openat,statx,?stat,?lstat,?fstat,newfstatat,statfs,fstatfs,?access,faccessat,?faccessat2,?readlink,\
                           readlinkat,getdents64,read,pread64,preadv,preadv2,write,pwrite64,pwritev,pwritev2,lseek,ftruncate,fallocate,\
                           fsync,fdatasync,flock,fcntl,fchmod,fchown,copy_file_range,sendfile,getxattr";

/// The features of the simulated file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Features {
    All,
    /// Hard links are unsupported, as on exFAT. This also exercises the code path that Lunkeep uses on SMB.
    NoHardLinks,
    /// `renameat2` flags are unsupported, as on NFS.
    NoRenameFlags,
}

impl Features {
    /// The system call that the simulated file system does not support, and the error that it returns.
    const fn missing(self) -> Option<(&'static str, &'static str)> {
        match self {
            Self::All => None,
            Self::NoHardLinks => Some(("linkat", "EPERM")),
            Self::NoRenameFlags => Some(("renameat2", "EINVAL")),
        }
    }
}

/// The side effect that a call has although it fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Effect {
    Nothing,
    /// The failed rename has already unlinked its destination, as can happen on SMB.
    Unlinked,
    /// A rename or link has succeeded but its reply was lost, as on NFS (rename(2), "BUGS").
    Done,
}

/// One call that fails.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Fault {
    call: String,
    /// For `read` and `write`, the file on which the call fails. `number` then counts only calls on this
    /// file, because the programs also read and write other descriptors.
    file: Option<String>,
    /// Which occurrence of the system call fails, counted per thread from 1.
    number: usize,
    pub(crate) effect: Effect,
    /// Whether all later occurrences of the system call fail too, which can break a rollback.
    pub(crate) persistent: bool,
}

impl Fault {
    pub(crate) fn changes_names(&self) -> bool {
        NAME_CALLS.split(',').any(|call| call.trim_start_matches('?') == self.call)
    }

    pub(crate) fn removes_name(&self) -> bool {
        self.call.starts_with("unlink")
    }

    pub(crate) fn reads_attribute(&self) -> bool {
        self.call == "getxattr"
    }

    pub(crate) fn changes_files(&self) -> bool {
        self.changes_names() || matches!(&*self.call, "write" | "pwritev" | "fsync" | "fdatasync")
    }
}

/// Delays the system calls `calls` of a running process while `work` runs, and logs them to `trace`. With
/// `file`, only calls on that file are delayed.
pub(crate) fn delayed<T>(
    process: u64,
    calls: &str,
    file: Option<&Path>,
    delay: Duration,
    trace: &Path,
    work: impl FnOnce() -> T,
) -> T {
    let mut strace = foreign::command("strace");
    strace.args(["-f", "-s0", "-p", &process.to_string(), "-o"]).arg(trace);
    strace.args([format!("-etrace={calls}"), format!("-einject={calls}:delay_enter={}", delay.as_micros())]);
    let mut strace = Daemon::start(strace.args(file.into_iter().flat_map(|file| [Path::new("-P"), file])));
    strace.wait_for_log("attached");
    let result = work();
    // Killing strace detaches it, even during a delay.
    strace.kill();
    result
}

/// One run under strace.
pub(crate) struct Tracer<'a> {
    pub(crate) trace: PathBuf,
    pub(crate) features: Features,
    pub(crate) fault: Option<&'a Fault>,
}

impl Tracer<'_> {
    fn strace(&self) -> Command {
        drop(fs::remove_file(&self.trace));
        let mut strace = foreign::command("strace");
        strace.args(["-f", "-y", "-s0", "-o"]).arg(&self.trace);
        let mut traced = format!("-etrace={NAME_CALLS},{OTHER_CALLS}");
        if let Some(Fault { call, file, number, effect, persistent }) = self.fault {
            // If the fault has a side effect, suspend the program before it sees the error, so that the
            // `during` method can apply that effect.
            let stop = if *effect == Effect::Nothing { "" } else { ":signal=STOP" };
            let onwards = if *persistent { "+" } else { "" };
            strace.arg(format!("-einject={call}:error=EIO{stop}:when={number}{onwards}"));
            strace.args(file.iter().flat_map(|file| ["-P", file]));
            traced = format!("-etrace={NAME_CALLS},{call}");
        }
        strace.args(self.features.missing().map(|(call, error)| format!("-einject={call}:error={error}")));
        strace.arg(traced);
        strace
    }

    /// Starts `program` under strace, and passes its process to `work`.
    pub(crate) fn run<T>(
        &self,
        program: &str,
        arguments: &[String],
        work: impl FnOnce(&mut Daemon) -> T,
    ) -> T {
        let mut daemon = Daemon::start(self.strace().arg("-D").arg(program).args(arguments));
        self.during(daemon.id(), || work(&mut daemon))
    }

    /// Traces a running process during `work`.
    pub(crate) fn attach<T>(&self, process: u32, work: impl FnOnce() -> T) -> T {
        let mut strace = Daemon::start(self.strace().args(["-p", &process.to_string()]));
        strace.wait_for_log("attached");
        let result = self.during(process, work);
        strace.signal(Signal::TERM);
        strace.wait(TIMEOUT).expect("strace detaches");
        result
    }

    fn during<T>(&self, process: u32, work: impl FnOnce() -> T) -> T {
        struct SetOnDrop<'a>(&'a AtomicBool);
        impl Drop for SetOnDrop<'_> {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let Some(fault) = self.fault.filter(|fault| fault.effect != Effect::Nothing) else { return work() };
        let over = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                let mut handled = 0;
                while !over.load(Ordering::Relaxed) {
                    let trace = self.text();
                    if let Some((at, _)) = trace.match_indices("--- SIGSTOP ").nth(handled)
                        && trace[at..].contains("--- stopped by SIGSTOP")
                    {
                        apply_effect(fault, &trace[..at]);
                        handled += 1;
                        let process = Pid::from_raw(process.cast_signed()).unwrap();
                        kill_process(process, Signal::CONT).unwrap();
                    }
                    thread::sleep(Duration::from_millis(2));
                }
            });
            let _over = SetOnDrop(&over);
            work()
        })
    }

    pub(crate) fn text(&self) -> String {
        fs::read_to_string(&self.trace).unwrap_or_default()
    }

    /// Whether the fault was injected.
    pub(crate) fn fired(&self) -> bool {
        self.text().contains("EIO (Input/output error) (INJECTED)")
    }

    /// All possible faults for the calls that this run made on files in `folder`.
    pub(crate) fn faults(&self, folder: &Path) -> Vec<Fault> {
        let (trace, folder) = (self.text(), folder.to_str().unwrap());
        let mut counts = HashMap::new();
        let mut faults = BTreeSet::new();
        for (thread, call, arguments) in trace.lines().filter_map(parse) {
            let file = arguments.split(['<', '>']).nth(1).filter(|_| matches!(call, "read" | "write"));
            let number = *counts.entry((thread, call, file)).and_modify(|n| *n += 1).or_insert(1);
            // Ignore F_GETFD, which debug builds call to check each descriptor before closing it.
            let is_ours = arguments.contains(folder) && !arguments.contains("F_GETFD");
            if !is_ours || self.features.missing().is_some_and(|(missing, _)| missing == call) {
                continue;
            }
            let (effects, may_persist): (&[Effect], _) = match call {
                "rename" | "renameat" => (&[Effect::Nothing, Effect::Unlinked, Effect::Done], true),
                "renameat2" if arguments.contains("NOREPLACE") => (&[Effect::Nothing, Effect::Done], true),
                "link" | "linkat" => (&[Effect::Nothing, Effect::Done], true),
                _ => (
                    &[Effect::Nothing],
                    matches!(call, "openat" | "fsync" | "fdatasync" | "unlink" | "unlinkat"),
                ),
            };
            for (&effect, persistent) in
                effects.iter().flat_map(|effect| [(effect, false), (effect, may_persist)])
            {
                faults.insert(Fault {
                    call: call.into(),
                    file: file.map(Into::into),
                    number,
                    effect,
                    persistent,
                });
            }
        }
        // If the simulated file system lacks a feature, inject faults only into `fsync` and calls that change
        // file names. The runs with `Features::All` cover the other calls.
        let differs = |fault: &Fault| fault.changes_names() || fault.call == "fsync";
        faults.into_iter().filter(|fault| self.features == Features::All || differs(fault)).collect()
    }
}

/// Parses an strace line that begins a system call into its thread ID, call name and arguments.
fn parse(line: &str) -> Option<(&str, &str, &str)> {
    let (thread, rest) = line.split_once(' ')?;
    let (call, arguments) = rest.trim_start().split_once('(')?;
    call.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_').then_some((thread, call, arguments))
}

/// Applies the side effect of the last failed call in `trace`. Errors are ignored, since the real call could
/// have failed too.
fn apply_effect(fault: &Fault, trace: &str) {
    let (.., arguments) = trace.lines().filter_map(parse).rfind(|(_, call, _)| *call == fault.call).unwrap();
    let paths: Vec<&str> = arguments.split('"').skip(1).step_by(2).collect();
    let (from, to) = (paths[0], paths[1]);
    drop(match fault.effect {
        Effect::Unlinked => fs::remove_file(to),
        _ if fault.call.starts_with("link") => fs::hard_link(from, to),
        _ if arguments.contains("NOREPLACE") && Path::new(to).exists() => Ok(()),
        _ => fs::rename(from, to),
    });
}
