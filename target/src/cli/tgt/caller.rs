//! What `tgt-admin` knows but does not pass on to `tgtadm`.
//!
//! It applies `allow-in-use` itself, because tgt's daemon opens any device. Ours must be told, so `tgtadm` reads the
//! directive from the file of the `tgt-admin` that has called it.

use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use procfs::process::Process;

use crate::import::tgt;

const DEFAULT_FILE: &str = "/etc/tgt/targets.conf";

/// Whether `store` is a block device that the calling `tgt-admin` is configured to serve while it is in use.
pub(super) fn allows_in_use(store: &str) -> bool {
    Path::new(store).metadata().is_ok_and(|found| found.file_type().is_block_device())
        && configuration().is_some_and(|file| file.is_file() && tgt::allows_in_use(&file, store))
}

fn configuration() -> Option<PathBuf> {
    let parent = |process: &Process| Process::new(process.stat().ok()?.ppid).ok();
    // A shell may be in between.
    let callers = std::iter::successors(Process::myself().ok(), parent).skip(1).take(2);
    let is_admin = |word: &String| Path::new(word).ends_with("tgt-admin");
    let words =
        callers.filter_map(|it| it.cmdline().ok()).find(|words| words.iter().take(3).any(is_admin))?;
    let mut words = words.iter().flat_map(|word| word.splitn(if word.starts_with('-') { 2 } else { 1 }, '='));
    let given = words.find(|word| matches!(*word, "-c" | "-conf" | "--conf")).and_then(|_| words.next());
    Some(given.unwrap_or(DEFAULT_FILE).into())
}
