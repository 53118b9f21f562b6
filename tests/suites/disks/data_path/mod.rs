//! The I/O of `serve`: its engines and storage, under resource shortages, hangs and kills.

mod hung;
mod io;
mod kills;
mod metadata;
mod moved;
mod pressure;
mod sidecars;
mod storage;

use std::path::Path;

use lunkeep_tests::process::{Outcome, TIMEOUT, wait_until};
use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Programs, Target};
use lunkeep_tests::wire::Peer;
use serde_json::Value;

const PROGRAMS: Programs = programs!();
