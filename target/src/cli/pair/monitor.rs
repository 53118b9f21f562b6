//! `pair monitor`: decides whether pacemaker should restart a server, which interrupts all its LUNs.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use crate::cli::ctl::client::Client;
use crate::cli::output;
use crate::lun::health::State;
use crate::manager::model::{LunHealth, Status};
use crate::store::lun_folder::beside;

/// DRBD holds all writes while the other host is being fenced, and a server that cannot stop would get this host
/// fenced too. Fencing takes less than this with any watchdog timeout that `pair init` accepts.
const STALL_MAX: Duration = Duration::from_secs(300);

/// In the order of precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    /// Pacemaker shows the problem, and leaves the server running.
    Degraded,
    /// A restart, here or on the other host, may help.
    Failed,
    /// Another process has deleted or overwritten a file. A restart would fail on both hosts, or lose an
    /// image or reservations that only this process still has.
    Damaged,
}

impl Verdict {
    fn of(health: &LunHealth, now: SystemTime) -> Option<Self> {
        let since = health.since.as_deref().and_then(|it| humantime::parse_rfc3339(it).ok());
        let is_hung = since.is_some_and(|since| since + STALL_MAX < now);
        if health.writes_refused {
            Some(Self::Damaged)
        } else if health.state == State::Failed.name() || health.state == State::Stalled.name() && is_hung {
            Some(Self::Failed)
        } else {
            None
        }
    }

    /// OCF_ERR_GENERIC or OCF_DEGRADED.
    const fn code(self) -> u8 {
        match self {
            Self::Failed => 1,
            Self::Degraded | Self::Damaged => 190,
        }
    }
}

/// Prints the reason for any exit code but 0. The caller bounds the time.
pub(super) fn run(socket: PathBuf) -> ExitCode {
    let problem = match Client::new(socket).get("/v1/status") {
        Ok(status) => worst_problem(status),
        Err(failure) => Some((Verdict::Failed, failure.to_string())),
    };
    let Some((verdict, reason)) = problem else { return ExitCode::SUCCESS };
    output::row(reason);
    verdict.code().into()
}

fn worst_problem(status: Status) -> Option<(Verdict, String)> {
    let mut problems = Vec::new();
    for target in status.targets {
        let describe = |number, reason| format!("LUN {}/{number}: {reason}", target.name);
        for lun in target.failed_luns {
            problems.push((Verdict::Degraded, describe(lun.number, lun.reason)));
        }
        for served in target.luns {
            let Some(health) = served.health else { continue };
            let is_state_gone = || matches!(beside(&served.lun.path).try_exists(), Ok(false));
            let verdict = match Verdict::of(&health, SystemTime::now()) {
                Some(Verdict::Failed) if health.state == State::Failed.name() && is_state_gone() => {
                    Some(Verdict::Damaged)
                }
                verdict => verdict,
            };
            let reason = describe(served.lun.number, health.reason.unwrap_or(health.state));
            problems.extend(verdict.map(|verdict| (verdict, reason)));
        }
    }
    problems.into_iter().max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::audit::timestamp;

    #[test]
    fn only_errors_and_long_stalls_restart_the_server() {
        let now = SystemTime::now();
        for (state, seconds, writes_refused, verdict) in [
            (State::LowSpace, 999, false, None),
            (State::Stalled, 200, false, None),
            (State::Stalled, 400, false, Some(Verdict::Failed)),
            (State::Failed, 0, false, Some(Verdict::Failed)),
            (State::Failed, 999, true, Some(Verdict::Damaged)),
        ] {
            let health = LunHealth {
                state: state.name().into(),
                reason: None,
                since: Some(timestamp(now - Duration::from_secs(seconds))),
                reads_refused: false,
                writes_refused,
                out_of_space: false,
            };
            assert_eq!(Verdict::of(&health, now), verdict, "{state:?} for {seconds} s");
        }
    }
}
