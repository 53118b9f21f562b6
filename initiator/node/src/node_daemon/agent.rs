//! The conventions that a resource's commands follow: plain commands, an OCF resource agent, `systemctl`, or
//! this program's own `qemu` command.
//!
//! OCF exit codes and variables are those of the OCF Resource Agent API; `CRM_meta_*` parameters are
//! Pacemaker's, which many agents read.

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(crate) const OCF_ERR_ARGS: i32 = 2;
pub(crate) const OCF_ERR_UNIMPLEMENTED: i32 = 3;
const OCF_ERR_PERM: i32 = 4;
const OCF_ERR_INSTALLED: i32 = 5;
pub(crate) const OCF_ERR_CONFIGURED: i32 = 6;
const OCF_NOT_RUNNING: i32 = 7;
const OCF_DEGRADED: i32 = 190;
/// The exit code of `systemctl stop` for a unit that is not loaded (LSB "program is not installed").
const SYSTEMD_NOT_LOADED: i32 = 5;

/// A shell's exit codes for a command that it could not run (POSIX Shell Command Language §2.8.2).
pub(crate) const NOT_EXECUTABLE: i32 = 126;
pub(crate) const NOT_FOUND: i32 = 127;
/// The highest exit code that indicates a signal. A shell reports a killed command as 128 plus the signal
/// number.
pub(crate) const LAST_SIGNAL: i32 = 128 + 64;

/// The mechanism that starts, stops and monitors a resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Agent {
    /// Plain commands that the user has specified in the configuration file.
    #[default]
    Commands,
    Ocf,
    Systemd,
    Qemu,
}

/// The timeouts in an OCF agent's metadata; zero where it gives none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Timeouts {
    pub(crate) start: Duration,
    pub(crate) stop: Duration,
    pub(crate) monitor: Duration,
    /// `None` if the agent does not advertise the action.
    pub(crate) migrate_to: Option<Duration>,
    pub(crate) migrate_from: Option<Duration>,
}

impl Timeouts {
    pub(crate) const NONE: Self = Self {
        start: Duration::ZERO,
        stop: Duration::ZERO,
        monitor: Duration::ZERO,
        migrate_to: None,
        migrate_from: None,
    };
}

/// The purpose for which a command is run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// The long-running process of a `run` resource.
    Run,
    Start,
    Stop,
    Monitor,
    /// `monitor` of a resource that is expected to be stopped.
    Probe,
    /// The OCF actions `meta-data` and `validate-all`.
    Check,
    MigrateTo,
    MigrateFrom,
    MigrateCancel,
}

impl Operation {
    /// The name under which a resource's output is logged.
    pub(crate) fn label(self, resource: &str) -> String {
        let suffix = match self {
            Self::Run => "",
            Self::Start => ":start",
            Self::Stop => ":stop",
            Self::Monitor | Self::Probe => ":monitor",
            Self::Check => ":check",
            Self::MigrateTo => ":migrate_to",
            Self::MigrateFrom => ":migrate_from",
            Self::MigrateCancel => ":migrate_cancel",
        };
        format!("{resource}{suffix}")
    }
}

impl Agent {
    /// Whether an operation that exited with `code` has succeeded.
    pub(crate) const fn accepts(self, operation: Operation, code: i32) -> bool {
        matches!(
            (self, operation, code),
            (_, _, 0)
                | (Self::Ocf, Operation::Monitor | Operation::Probe, OCF_DEGRADED)
                | (Self::Ocf, Operation::Stop, OCF_NOT_RUNNING)
                | (Self::Systemd, Operation::Stop, SYSTEMD_NOT_LOADED)
        )
    }

    /// Whether a retry on this node would fail in the same way.
    pub(crate) const fn is_permanent(self, code: i32) -> bool {
        matches!((self, code), (Self::Ocf, OCF_ERR_ARGS..=OCF_ERR_CONFIGURED))
    }

    /// Whether a probe's exit code shows that the resource is not running. This includes an OCF agent that
    /// reports invalid parameters or missing programs, because it cannot have started anything.
    pub(crate) const fn means_stopped(self, code: i32) -> bool {
        match self {
            Self::Ocf => {
                matches!(code, OCF_NOT_RUNNING | OCF_ERR_ARGS | OCF_ERR_INSTALLED | OCF_ERR_CONFIGURED)
            }
            Self::Commands | Self::Systemd | Self::Qemu => code != 0,
        }
    }

    /// Words an exit code, with its name if it has one.
    pub(crate) fn describe(self, code: i32) -> String {
        let meaning = match (self, code) {
            (Self::Ocf, OCF_ERR_ARGS) => " (invalid parameter)",
            (Self::Ocf, OCF_ERR_UNIMPLEMENTED) => " (unimplemented)",
            (Self::Ocf, OCF_ERR_PERM) => " (insufficient privileges)",
            (Self::Ocf, OCF_ERR_INSTALLED) => " (not installed)",
            (Self::Ocf, OCF_ERR_CONFIGURED) => " (not configured)",
            (Self::Ocf, OCF_NOT_RUNNING) => " (not running)",
            _ => "",
        };
        format!("exited with code {code}{meaning}")
    }

    /// Environment variables that depend on the operation. An interval of zero marks a probe.
    pub(crate) fn variables(self, timeout: Duration, interval: Duration) -> Vec<(String, String)> {
        let times = [("timeout", timeout), ("interval", interval)].into_iter().filter(|_| self == Self::Ocf);
        times
            .map(|(name, time)| (format!("OCF_RESKEY_CRM_meta_{name}"), time.as_millis().to_string()))
            .collect()
    }
}
