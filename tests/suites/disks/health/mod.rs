//! LUN health: what is detected, where it is reported, which I/O still works, and `ctl lun reopen`.

mod containers;
mod crashes;
mod ejected;
mod files;
mod storage;

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use lunkeep_tests::probe::*;
use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Programs};
use lunkeep_tests::wire::Peer;
use rustix::process::Signal;

const PROGRAMS: Programs = programs!();

/// Long enough for the monitor to check every file twice. On a slow machine a test that waits this long
/// proves less, but does not fail.
const TWO_ROUNDS: Duration = Duration::from_millis(2500);

fn new_disk(folder: &Folder, name: &str) -> String {
    format!("{},size=16M", folder.name(name))
}
