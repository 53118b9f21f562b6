//! Changing a running `serve` through `ctl`, HTTP and reloads, and what it reports.

mod access;
mod administration;
mod api;
mod changes;
mod clearing;
mod empty;
mod faults;
mod history;
mod listing;
mod losses;
mod model;
mod nodes;
mod numbers;
mod problems;
mod reload;
mod removals;
mod save;
mod sources;
mod stalls;
mod summaries;
mod trace;
mod unresponsive;

use std::path::Path;
use std::process::Command;

use lunkeep_tests::process::{Daemon, Outcome, TIMEOUT, wait_until};
use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Programs, Target};
use lunkeep_tests::wire::Peer;
use rustix::process::Signal;
use serde_json::Value;

const PROGRAMS: Programs = programs!();
