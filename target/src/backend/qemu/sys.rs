//! Sets up a child process between `fork` and `exec`.

#![expect(
    unsafe_code,
    reason = "`Command` has no safe way to pass descriptors or set the parent-death signal"
)]

use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::Arc;

use rustix::io::{Errno, FdFlags, fcntl_setfd};
use rustix::process::{Signal, getpid, getppid, set_parent_process_death_signal};

/// Makes the child inherit `files` under their numbers, and get SIGTERM when the thread that spawns it ends.
pub(super) fn bind_to_parent(command: &mut Command, files: Vec<Arc<File>>) {
    let parent = getpid();
    let prepare = move || {
        set_parent_process_death_signal(Some(Signal::TERM))?;
        if getppid() != Some(parent) {
            return Err(Errno::SRCH.into());
        }
        Ok(files.iter().try_for_each(|file| fcntl_setfd(file, FdFlags::empty()))?)
    };
    // SAFETY: the closure only makes system calls. It neither allocates nor locks.
    unsafe { command.pre_exec(prepare) };
}
