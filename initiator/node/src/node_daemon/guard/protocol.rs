//! Messages between the daemon and a guard, one JSON document per line.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::farewell::Farewell;
use super::launch::Launch;
use super::record::Record;
use crate::node_daemon::outcome::{Exit, ResourceError};
use crate::node_daemon::policy::{Lease, Moment};

/// A request from the daemon to the guard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum GuardRequest {
    /// Replaces the lease, which resumes suspended programs if it is valid.
    Lease(Lease),
    /// What to send if the daemon dies, once all resources have ended.
    Farewell(Farewell),
    /// Start a program.
    Run {
        /// The number that identifies the program in later messages.
        run: u32,
        launch: Launch,
        /// Whether to kill the program's remaining descendants when it exits.
        whole: bool,
        /// Whether its processes are suspended while the lease has expired.
        suspends: bool,
        /// A stop record to write before the program starts. When the guard exits, it stops the resource
        /// unless the file has been removed.
        record: Option<Box<(PathBuf, Record)>>,
    },
    /// Stop the resources described by these stop record files, and exit.
    Adopt(Vec<PathBuf>),
    /// Send SIGTERM to a program and its descendants. The program has ended when all of them have exited.
    Terminate(u32),
    /// Kill a program and its descendants.
    Kill(u32),
}

/// A message from the guard to the daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Answer {
    /// Acknowledges a lease with this `kill_at`.
    Leased(Moment),
    /// A program has started.
    Began(u32),
    /// A program has ended, or did not start.
    Ended(u32, Exit),
    /// A program wrote a line.
    Output(u32, String),
}

/// A message that an exiting guard writes to its standard output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Report {
    /// A command wrote a line.
    Output { program: String, line: String },
    /// The result of stopping a resource.
    Stopped { resource: String, result: Result<(), ResourceError> },
}
