//! Why an action has failed. The daemon shows the message to the operator as the reason.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use crate::cli::failure::Failure;

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("{0} is not set. Run this command through a `qemu` resource of the node daemon")]
    Variable(String),
    #[error("the QEMU command line has {option}, but {reason}. Remove that option")]
    Option { option: &'static str, reason: &'static str },
    #[error("the QEMU command line fails: {0}. Install QEMU on this node, or correct the `qemu` setting")]
    Line(String),
    #[error("the LUN name {name} is too long for QEMU. Give the LUN a name of at most {limit} characters")]
    LongName { name: String, limit: usize },
    #[error("another QEMU already uses this group's LUNs. Give each guest a group of its own")]
    SecondGuest,
    #[error("cannot start {program}: {error}. Install QEMU on this node, or correct the `qemu` setting")]
    Spawn { program: String, error: io::Error },
    #[error("{}: {error}", path.display())]
    File { path: PathBuf, error: io::Error },
    #[error("cannot supervise QEMU: {0}")]
    Supervision(String),

    #[error("QEMU is not running")]
    NotRunning,
    #[error("QEMU has closed its control connection")]
    Closed,
    #[error("cannot understand QEMU's answer: {0}")]
    Protocol(#[from] serde_json::Error),
    #[error("QEMU refused `{command}`: {reason}")]
    Refused { command: &'static str, class: String, reason: String },

    #[error("the guest has panicked. Its console shows why; `-serial file:PATH` records that")]
    Panicked,
    #[error("QEMU has halted the guest after an internal error, which the event log describes")]
    Halted,
    #[error("the guest has rebooted, and QEMU has exited. Remove -no-reboot from the QEMU command line")]
    Rebooted,
    #[error("a signal from another process has ended QEMU")]
    Terminated,
    #[error("QEMU was killed by signal {0}")]
    Killed(i32),
    #[error("QEMU has exited although the guest did not power off. Use `cluster stop` to stop a guest")]
    Quit,
    #[error("QEMU exited with code {code}: {last_words}")]
    Exited { code: i32, last_words: String },

    #[error("QEMU is not yet listening for the migration")]
    NotListening,
    #[error("QEMU could not migrate the guest: {0}. `cluster events` on the destination may say more")]
    MigrationFailed(String),
    #[error("the migration was cancelled")]
    MigrationCancelled,
    #[error("the guest cannot be resumed, because this QEMU does not have it")]
    GuestElsewhere,
}

impl Error {
    pub(super) fn supervision(error: impl Display) -> Self {
        Self::Supervision(error.to_string())
    }

    pub(super) fn at(path: &Path, error: io::Error) -> Self {
        Self::File { path: path.to_owned(), error }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Variable(_) | Error::Option { .. } | Error::LongName { .. } => {
                Self::usage(error.to_string())
            }
            _ => Self::local(error.to_string()),
        }
    }
}
