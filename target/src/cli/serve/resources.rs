//! The threads and file descriptors of the server process.

use std::io;
use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::RwLock;
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit, getuid, setrlimit};
use tokio::runtime::{Builder, Runtime};

use crate::backend::qemu;
use crate::limits::TASKS_NEEDED;
use crate::settings::model::ServeSpec;
use crate::tasks;

/// Workers of the runtime. They run fences, timers and the control interface, but no connections.
const WORKERS_MAX: usize = 4;

/// Number of threads started in advance for the blocking steps of `ctl` requests.
const CONTROL_THREADS: usize = 4;

/// Thread allowance for the first event loop, the I/O pool, the health monitor, saving the known disks, and
/// log output.
const OTHER_THREADS: usize = 16;

/// The file descriptors that the runtime opens at its start.
const RUNTIME_FILES: usize = 6;

/// With fewer free file descriptors than this, the limit is reported as too low.
const FILES_FREE_MIN: u64 = 256;

/// File descriptors per LUN: the image, its state directory, its sidecar and its metadata area.
const FILES_PER_LUN: usize = 4;

/// Each session and each image needs a file descriptor; the usual soft limit of 1024 is soon used up.
pub(in crate::cli) fn raise_open_files() {
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        limit.current = limit.maximum;
        if let Err(error) = setrlimit(Resource::Nofile, limit) {
            tracing::debug!(%error, "cannot raise the open file limit");
        }
    }
}

/// Starts the runtime. Its blocking threads never exit, so `ctl` works even at the process's thread limit.
pub(super) fn runtime() -> io::Result<Runtime> {
    let workers = std::thread::available_parallelism().map_or(1, NonZeroUsize::get).min(WORKERS_MAX);
    // tokio panics if it cannot start a worker, so check the thread limit first, while a thread is still
    // available to print the error.
    probe_threads(workers + CONTROL_THREADS + OTHER_THREADS).map_err(|error| {
        io::Error::other(format!("{error}; allow {TASKS_NEEDED} tasks (TasksMax, --pids-limit, ulimit -u)"))
    })?;
    // tokio also panics if it has no descriptors for its signal handling.
    let pipes: io::Result<Vec<_>> = (0..RUNTIME_FILES / 2).map(|_| io::pipe()).collect();
    drop(pipes?);
    let mut builder = Builder::new_multi_thread();
    if std::env::var_os("TOKIO_WORKER_THREADS").is_none() {
        builder.worker_threads(workers);
    }
    let runtime = builder.thread_keep_alive(Duration::from_secs(u32::MAX.into())).enable_all().build()?;
    let gate = Arc::new(RwLock::new(()));
    let closed = gate.write();
    for _ in 0..CONTROL_THREADS {
        let (gate, (started, has_started)) = (gate.clone(), mpsc::channel::<()>());
        runtime.spawn_blocking(move || {
            drop(started);
            drop(gate.read());
        });
        let _ = has_started.recv_timeout(Duration::from_secs(1));
    }
    drop(closed);
    Ok(runtime)
}

/// Fails unless `count` more threads can exist at once.
fn probe_threads(count: usize) -> io::Result<()> {
    let gate = RwLock::new(());
    std::thread::scope(|scope| {
        let closed = gate.write();
        let spawn = |_| std::thread::Builder::new().spawn_scoped(scope, || drop(gate.read()));
        let threads: io::Result<Vec<_>> = (0..count).map(spawn).collect();
        drop(closed);
        threads.map(|threads| threads.into_iter().for_each(|thread| drop(thread.join())))
    })
}

/// Warns if the thread or file descriptor limit is too low, and again when added LUNs need more threads than
/// were advised. Call after opening the images.
pub(super) fn warn_of_low_limits(spec: &ServeSpec) {
    let mut of_qemu = qemu::tasks_needed();
    let mut advised = warn_of_task_limit(*of_qemu.borrow_and_update(), 0);
    tasks::spawn(async move {
        while of_qemu.changed().await.is_ok() {
            let tasks = *of_qemu.borrow_and_update();
            advised = warn_of_task_limit(tasks, advised);
        }
    });
    let open = std::fs::read_dir("/proc/self/fd").map_or(0, |entries| entries.count() as u64);
    let free = getrlimit(Resource::Nofile).current.map(|limit| limit.saturating_sub(open));
    if let Some(free) = free.filter(|free| *free < FILES_FREE_MIN) {
        tracing::warn!("only {free} more files can be opened; {}", file_advice(spec));
    }
}

/// Warns unless the task limit, or the one that was `advised` before, is enough. Returns the latest advice.
fn warn_of_task_limit(of_qemu: u64, advised: u64) -> u64 {
    let needed = TASKS_NEEDED + of_qemu;
    let Some(limit) = task_limit().filter(|limit| advised.max(*limit) < needed) else { return advised };
    let harm = if of_qemu > 0 { "make qemu-nbd abort under load" } else { "slow down I/O" };
    let advice = needed.next_power_of_two();
    tracing::warn!(
        "the limit of {limit} tasks can {harm}; raise it to {advice} (TasksMax, --pids-limit, ulimit -u)"
    );
    advice
}

/// If the startup `error` is `EMFILE`, appends advice on raising the file descriptor limit.
pub(super) fn advise(error: String, spec: &ServeSpec) -> String {
    if error.contains(&Errno::MFILE.to_string()) { format!("{error}; {}", file_advice(spec)) } else { error }
}

fn file_advice(spec: &ServeSpec) -> String {
    let luns: usize = spec.targets.iter().map(|target| target.luns.len()).sum();
    let needed =
        ((FILES_PER_LUN * luns + spec.settings.sessions_max) as u64 + FILES_FREE_MIN).next_power_of_two();
    format!("raise the limit of open files to {needed} (LimitNOFILE, --ulimit nofile, ulimit -n)")
}

/// The lowest thread limit among RLIMIT_NPROC and this process's cgroups. RLIMIT_NPROC does not apply to root.
fn task_limit() -> Option<u64> {
    let user = getrlimit(Resource::Nproc).current.filter(|_| !getuid().is_root());
    let cgroups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let own = cgroups.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
    let limit = |group: &Path| {
        let text = std::fs::read_to_string(Path::new("/sys/fs/cgroup").join(group).join("pids.max")).ok()?;
        text.trim().parse().ok()
    };
    Path::new(own).ancestors().filter_map(limit).chain(user).min()
}
