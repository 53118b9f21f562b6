//! Finds what needs attention in a status.

use crate::lun::health::State;
use crate::manager::model::{LunHealth, Problem, ServedLun, Target};
use crate::volume::lun::FailedLuns;

/// The problems of all LUNs and the server's `warnings`, the severe first.
pub(in crate::manager) fn of(targets: &[Target], failed: &FailedLuns, warnings: &[String]) -> Vec<Problem> {
    let mut all = Vec::from_iter(warnings.iter().cloned().map(minor));
    for target in targets {
        for lun in &target.luns {
            for problem in of_lun(lun) {
                all.push(Problem { lun: Some(format!("{}/{}", target.name, lun.number)), ..problem });
            }
        }
    }
    for (lun, failed) in failed {
        let problem = severe(format!("not served: {}", failed.refusal.cause));
        all.push(Problem { lun: Some(lun.to_string()), ..problem });
    }
    all.sort_by_key(|problem| !problem.severe);
    all
}

fn of_lun(lun: &ServedLun) -> Vec<Problem> {
    let mut problems = Vec::from_iter(lun.health.as_ref().and_then(of_health));
    if lun.reservations_lost {
        let advice = "once no fenced node is running, clear the reservations".into();
        let problem = severe("its reservations are lost, so all I/O is refused".into());
        problems.push(Problem { advice: Some(advice), ..problem });
    }
    if !lun.lost_writes.is_empty() {
        let hosts = lun.lost_writes.join(", ");
        problems
            .push(severe(format!("writes of {hosts} may be lost; unmount the disk and log in again there")));
    }
    problems.extend(of_holder(lun));
    problems
}

fn of_health(health: &LunHealth) -> Option<Problem> {
    let state = State::ALL.into_iter().find(|state| state.name() == health.state)?;
    let text = match (state, &health.reason) {
        (State::Ok, warning) => warning.clone()?,
        (_, Some(reason)) => format!("{}: {reason}", state.label()),
        (_, None) => state.label().into(),
    };
    let mut problem = if state >= State::Stalled || health.out_of_space { severe(text) } else { minor(text) };
    if health.writes_refused && !health.reads_refused {
        let advice =
            "do not restart the server yet; put the file back, or rescue the data by converting the LUN";
        problem.advice = Some(advice.into());
    }
    Some(problem)
}

fn of_holder(lun: &ServedLun) -> Option<Problem> {
    let now = lun.timeline.last()?;
    let advice = if now.gone {
        Some(
            "start that node again, or claim the disk on another with --force; if no node needs the disk, clear the reservation",
        )
    } else if now.silent {
        Some("resume or restart that node, or claim the disk on another with --force")
    } else if now.relay.is_some() {
        None
    } else {
        return None;
    };
    Some(Problem { advice: advice.map(Into::into), ..minor(lun.summary.clone()?) })
}

const fn minor(text: String) -> Problem {
    Problem { lun: None, severe: false, text, advice: None }
}

const fn severe(text: String) -> Problem {
    Problem { lun: None, severe: true, text, advice: None }
}
