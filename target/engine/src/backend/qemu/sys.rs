//! Sets up a child process between `fork` and `exec`.

#![expect(
    unsafe_code,
    reason = "`Command` has no safe way to pass descriptors or set the parent-death signal"
)]

use std::fs::File;
use std::mem::MaybeUninit;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::Arc;

use rustix::io::{Errno, FdFlags, fcntl_setfd};
use rustix::process::{Signal, getpid, getppid, set_parent_process_death_signal};

/// Makes the child inherit `files` with the same descriptor numbers, and get SIGHUP when the thread that
/// spawns it ends. SIGTERM and SIGABRT are blocked in the child: a shutdown and systemd's watchdog send them to
/// every process, and the child must outlive this one. abort(3) still works.
pub(super) fn bind_to_parent(command: &mut Command, files: Vec<Arc<File>>) {
    let parent = getpid();
    let prepare = move || {
        let mut blocked = MaybeUninit::uninit();
        // SAFETY: these calls are async-signal-safe (signal-safety(7)), and the first initialises the set.
        unsafe {
            libc::sigemptyset(blocked.as_mut_ptr());
            libc::sigaddset(blocked.as_mut_ptr(), libc::SIGTERM);
            libc::sigaddset(blocked.as_mut_ptr(), libc::SIGABRT);
            libc::sigprocmask(libc::SIG_SETMASK, blocked.as_ptr(), std::ptr::null_mut());
            // Under nohup, the child would inherit SIGHUP as ignored.
            libc::signal(libc::SIGHUP, libc::SIG_DFL);
        }
        set_parent_process_death_signal(Some(Signal::HUP))?;
        if getppid() != Some(parent) {
            return Err(Errno::SRCH.into());
        }
        Ok(files.iter().try_for_each(|file| fcntl_setfd(file, FdFlags::empty()))?)
    };
    // SAFETY: the closure only makes system calls. It neither allocates nor locks.
    unsafe { command.pre_exec(prepare) };
}
