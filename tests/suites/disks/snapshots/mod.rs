//! Snapshots, clones and backups of served LUNs, and the protection of their parents.

mod backup;
mod capture;
mod changed_parents;
mod chores;
mod clones;
mod convert;
mod dependents;
mod detach;
mod files;
mod gone_children;
mod labs;
mod overwritten;
mod power_cuts;
mod space;
mod unknown_children;
mod unserved;
mod writers;

use std::path::Path;
use std::process::Command;

use lunkeep_tests::process::{Daemon, Outcome, TIMEOUT, wait_until};
use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Programs, Target};
use lunkeep_tests::wire::Peer;
use serde_json::Value;

const PROGRAMS: Programs = programs!();
