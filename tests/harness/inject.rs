//! Makes one file system call of a running program fail, with strace's `-e inject`.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::foreign;
use crate::process::{Daemon, TIMEOUT};

/// The system calls that add or remove a directory entry.
pub const NAME_CALLS: &str =
    "?link,linkat,?rename,?renameat,renameat2,?unlink,unlinkat,?mkdir,mkdirat,?rmdir";

/// The file system calls that are not in `NAME_CALLS`. `close` is omitted, because Linux releases the
/// descriptor even if `close` fails, and strace cannot imitate that.
const OTHER_CALLS: &str = "?open,openat,statx,?stat,?lstat,?fstat,newfstatat,statfs,fstatfs,?access,faccessat,?faccessat2,?readlink,\
                           readlinkat,getdents64,read,pread64,preadv,preadv2,write,pwrite64,pwritev,pwritev2,lseek,ftruncate,fallocate,\
                           fsync,fdatasync,flock,fcntl,fchmod,fchown,copy_file_range,sendfile,getxattr";

/// The features of the simulated file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Features {
    /// Nothing is missing.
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
pub enum Effect {
    /// The call has changed nothing.
    Nothing,
    /// The failed rename has already unlinked its destination, as can happen on SMB.
    Unlinked,
    /// A rename or link has succeeded but its reply was lost, as on NFS (rename(2), "BUGS").
    Done,
}

/// One call that fails.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fault {
    call: String,
    /// If not empty, only calls on these files are counted and fail. `read` and `write` need this, because
    /// the programs also read and write other descriptors.
    files: Vec<String>,
    /// Which occurrence of the system call fails, counted per thread from 1.
    number: usize,
    /// What the failed call has done.
    pub effect: Effect,
    /// Whether all later occurrences of the system call fail too, which can break a rollback.
    pub persistent: bool,
}

impl Fault {
    /// Whether the call is one of [`NAME_CALLS`].
    pub fn changes_names(&self) -> bool {
        NAME_CALLS.split(',').any(|call| call.trim_start_matches('?') == self.call)
    }

    /// Whether the call unlinks a file.
    pub fn removes_name(&self) -> bool {
        self.call.starts_with("unlink")
    }

    /// Whether the call reads directory entries.
    pub fn lists_directory(&self) -> bool {
        self.call == "getdents64"
    }

    /// Whether the call writes, syncs or changes a name.
    pub fn changes_files(&self) -> bool {
        self.changes_names() || matches!(&*self.call, "write" | "pwritev" | "fsync" | "fdatasync")
    }
}

/// Delays the system calls `calls` of a running process while `work` runs, and logs them to `trace`. With
/// `file`, only calls on that file are delayed.
pub fn delayed<T>(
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
pub struct Tracer<'a> {
    /// The file for strace's output.
    pub trace: PathBuf,
    /// What the file system supports.
    pub features: Features,
    /// `None` only records the calls.
    pub fault: Option<&'a Fault>,
}

impl Tracer<'_> {
    fn strace(&self) -> Command {
        drop(fs::remove_file(&self.trace));
        let mut strace = foreign::command("strace");
        strace.args(["-f", "-y", "-s0", "-o"]).arg(&self.trace);
        let mut traced = format!("-etrace={NAME_CALLS},{OTHER_CALLS}");
        if let Some(Fault { call, files, number, effect, persistent }) = self.fault {
            // If the fault has a side effect, suspend the program before it sees the error, so that the
            // `during` method can apply that effect.
            let stop = if *effect == Effect::Nothing { "" } else { ":signal=STOP" };
            let onwards = if *persistent { "+" } else { "" };
            strace.arg(format!("-einject={call}:error=EIO{stop}:when={number}{onwards}"));
            strace.args(files.iter().flat_map(|file| ["-P", file]));
            traced = format!("-etrace={NAME_CALLS},{call}");
        }
        strace.args(self.features.missing().map(|(call, error)| format!("-einject={call}:error={error}")));
        strace.arg(traced);
        strace
    }

    /// Builds a command that runs `command` under strace. The fault must have no side effect.
    pub fn wrap(&self, command: &Command) -> Command {
        let mut strace = self.strace();
        strace.arg("-D").arg(command.get_program()).args(command.get_args());
        strace.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        strace.current_dir(command.get_current_dir().unwrap_or(Path::new(".")));
        strace
    }

    /// Starts `program` under strace, and passes its process to `work`.
    pub fn run<T>(&self, program: &str, arguments: &[String], work: impl FnOnce(&mut Daemon) -> T) -> T {
        let mut daemon = Daemon::start(self.strace().arg("-D").arg(program).args(arguments));
        self.during(daemon.id(), || work(&mut daemon))
    }

    /// Traces a running process during `work`.
    pub fn attach<T>(&self, process: u32, work: impl FnOnce() -> T) -> T {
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

    /// The trace so far.
    pub fn text(&self) -> String {
        fs::read_to_string(&self.trace).unwrap_or_default()
    }

    /// Whether the fault was injected.
    pub fn fired(&self) -> bool {
        self.text().contains("EIO (Input/output error) (INJECTED)")
    }

    /// For each existing file or directory in `folder` that this run used, the faults that make it and its
    /// contents unreadable for good, with and without cached attributes.
    pub fn damaged_paths(&self, folder: &Path) -> Vec<Fault> {
        let trace = self.text();
        let used = trace.split(['"', '<', '>']).map(Path::new).filter(|path| path.starts_with(folder));
        let used: BTreeSet<_> = used.filter(|path| *path != folder).collect();
        let faults = |damaged: &&Path| {
            let inside = used.iter().filter(|path| path.starts_with(damaged));
            let files: Vec<_> = inside.map(|path| path.display().to_string()).collect();
            ["%file", "openat"].map(|call| Fault {
                call: call.into(),
                files: files.clone(),
                number: 1,
                effect: Effect::Nothing,
                persistent: true,
            })
        };
        used.iter().filter(|path| path.exists()).flat_map(faults).collect()
    }

    /// All possible faults for the calls that this run made on files in `folder`.
    pub fn faults(&self, folder: &Path) -> Vec<Fault> {
        let (trace, folder) = (self.text(), folder.to_str().unwrap());
        let mut counts = HashMap::new();
        let (mut faults, mut resolved) = (BTreeSet::new(), None);
        for (thread, call, arguments) in trace.lines().filter_map(parse) {
            let file = arguments.split(['<', '>']).nth(1).filter(|_| matches!(call, "read" | "write"));
            let number = *counts.entry((thread, call, file)).and_modify(|n| *n += 1).or_insert(1);
            // Ignore F_GETFD, which debug builds call to check each descriptor before closing it.
            let is_ours = arguments.contains(folder) && !arguments.contains("F_GETFD");
            if !is_ours || self.features.missing().is_some_and(|(missing, _)| missing == call) {
                continue;
            }
            // realpath(3) calls `readlink` on each component, and fails alike whichever call fails.
            let is_component = call == "readlink" && arguments.contains("EINVAL");
            let component = arguments.split('"').nth(1).filter(|_| is_component).map(Path::new);
            let previous = std::mem::replace(&mut resolved, component);
            if previous.is_some() && component.and_then(Path::parent) == previous {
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
                    files: Vec::from_iter(file.map(Into::into)),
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
