//! Messages between the daemon and a guard, one JSON document per line.

use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::launch::Launch;
use super::record::Record;
use crate::node_daemon::agent::{Agent, Operation};
use crate::node_daemon::policy::Moment;

/// A request from the daemon to the guard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum GuardRequest {
    /// Allows resources to run until this time.
    Lease(Moment),
    /// Start a program.
    Run {
        /// The number that identifies the program in later messages.
        run: u32,
        launch: Launch,
        /// Whether to kill the program's remaining descendants when it exits.
        whole: bool,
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
    /// Acknowledges a lease that lasts until this time.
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
    Stopped { resource: String, result: Result<(), String> },
}

/// How a program ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Exit {
    /// The program exited with this code.
    Code(i32),
    /// The program was killed by this signal.
    Signal(i32),
    /// The program could not be started.
    NotStarted(String),
    /// The guard has died, together with all its programs.
    Guard,
}

impl Exit {
    /// Converts the exit to a result.
    ///
    /// # Errors
    /// Returns a message if the program did not succeed.
    pub fn good(&self) -> Result<(), String> {
        if *self == Self::Code(0) { Ok(()) } else { Err(self.to_string()) }
    }

    /// Converts the exit status to a result like [`Exit::good`], but interprets the exit code by the
    /// conventions of `agent`.
    pub(crate) fn judge(&self, agent: Agent, operation: Operation) -> Result<(), String> {
        let Self::Code(code) = *self else { return self.good() };
        match agent.meaning(code) {
            _ if agent.accepts(operation, code) => Ok(()),
            Some(meaning) => Err(format!("{self} ({meaning})")),
            None => self.good(),
        }
    }
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Code(code) => write!(f, "it exited with code {code}"),
            Self::Signal(signal) => write!(f, "it was killed by signal {signal}"),
            Self::NotStarted(reason) => write!(f, "it could not be started: {reason}"),
            Self::Guard => f.write_str("its watchdog has exited"),
        }
    }
}
