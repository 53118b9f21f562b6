//! Request timeouts and queue depth.

use std::time::Duration;

/// Timeouts and queue depth of a LUN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Time from the submission of a request until it is aborted.
    pub request: Duration,
    /// How long requests wait for a new session after a disconnect. Once this time has passed, requests fail
    /// immediately until a session is established.
    pub path: Duration,
    /// Time for an abort to take effect before the session is dropped.
    pub abort: Duration,
    /// Maximum number of commands in flight, capped at [`COMMANDS_MAX`](crate::limits::COMMANDS_MAX).
    pub commands: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            request: Duration::from_secs(120),
            path: Duration::from_secs(60),
            abort: Duration::from_secs(10),
            commands: 128,
        }
    }
}
