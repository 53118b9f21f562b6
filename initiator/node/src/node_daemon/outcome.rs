//! How a resource's program has ended, and why an operation has failed. A guard sends both to its daemon.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::agent::{Agent, Operation};

/// How a program ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Exit {
    #[error("it exited with code {0}")]
    Code(i32),
    #[error("it was killed by signal {0}")]
    Signal(i32),
    #[error("it could not be started: {0}")]
    NotStarted(String),
    #[error("the lease expired before it could start")]
    Expired,
    /// The guard has died, together with all its programs.
    #[error("its watchdog has exited")]
    Guard,
}

impl Exit {
    /// Whether `operation` has succeeded, by the conventions of `agent`.
    pub(crate) fn judge(self, agent: Agent, operation: Operation) -> Result<(), ResourceError> {
        match self {
            Self::Code(code) if agent.accepts(operation, code) => Ok(()),
            Self::Code(code) => Err(ResourceError::Code(agent, code)),
            exit => Err(exit.into()),
        }
    }
}

/// Why a resource did not start, keep running or stop.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ResourceError {
    #[error(transparent)]
    Ended(#[from] Exit),
    #[error("it {}", .0.describe(*.1))]
    Code(Agent, i32),
    #[error("it took longer than {} s", .0.as_secs_f32())]
    Timeout(Duration),
    #[error("`monitor` did not succeed within {} s", .0.as_secs())]
    NotReady(Duration),
    #[error("`monitor`: {0}")]
    Monitor(Box<Self>),
    #[error("`stop`: {0}")]
    Stop(Box<Self>),
    #[error("`migrate_from`: {0}")]
    MigrateFrom(Box<Self>),
    /// With the program's last lines of output.
    #[error("{0} ({1})")]
    Explained(Box<Self>, String),
    #[error("`start` was killed but has not exited")]
    StartUnkillable,
    #[error("it was killed but has not exited")]
    Unkillable,
    #[error("cannot start the watchdog: {0}")]
    NoGuard(String),
    #[error("its watchdog exited before `stop` had finished")]
    Interrupted,
    /// The stop record could not be removed.
    #[error("{0}")]
    Record(String),
    #[error("cannot stop the group's resources: {0}")]
    Cleanup(String),
}
