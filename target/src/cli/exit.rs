//! Exit codes, the same for every command.

use std::fmt::Display;
use std::process::ExitCode;

use super::output;

/// The process's exit code. docs/reference/output.md lists the same codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Exit {
    /// The command succeeded.
    Success = 0,
    /// It failed: a port is in use, an image cannot be opened or is damaged, the storage failed.
    Failure = 1,
    /// The command line or the configuration is invalid; nothing was started.
    Usage = 2,
    /// A second signal ended `serve` immediately: unflushed writes may be lost.
    Killed = 3,
    /// No server is listening on the control socket.
    Unreachable = 4,
}

impl Exit {
    /// Prints `error` as one line.
    pub(super) fn with_error(self, error: impl Display) -> Self {
        output::error(error);
        self
    }

    /// Prints `error` with its line breaks.
    pub(super) fn with_error_lines(self, error: impl Display) -> Self {
        output::error_lines(error);
        self
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}
