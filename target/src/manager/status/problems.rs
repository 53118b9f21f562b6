//! Finds what needs attention in a status.

use crate::lun::health::State;
use crate::manager::model::{Problem, ServedLun, Target};
use crate::volume::lun::FailedLuns;

/// The problems of all LUNs and the server's `warnings`, the severe first.
pub(in crate::manager) fn of(targets: &[Target], failed: &FailedLuns, warnings: &[String]) -> Vec<Problem> {
    let mut all =
        Vec::from_iter(warnings.iter().map(|text| Problem { lun: None, severe: false, text: text.clone() }));
    for target in targets {
        let served = target.luns.iter().flat_map(|lun| of_lun(lun).map(|problem| (lun.number, problem)));
        all.extend(served.map(|(number, (severe, text))| Problem {
            lun: Some(format!("{}/{number}", target.name)),
            severe,
            text,
        }));
    }
    for (lun, failed) in failed {
        all.push(Problem {
            lun: Some(lun.to_string()),
            severe: true,
            text: format!("not served: {}", failed.refusal.cause),
        });
    }
    all.sort_by_key(|problem| !problem.severe);
    all
}

/// Each problem, and whether it is severe.
fn of_lun(lun: &ServedLun) -> impl Iterator<Item = (bool, String)> {
    let health = lun.health.as_ref().and_then(|health| {
        let state = State::ALL.into_iter().find(|state| state.name() == health.state)?;
        let text = match (state, &health.reason) {
            (State::Ok, warning) => warning.clone()?,
            (_, Some(reason)) => format!("{}: {reason}", state.label()),
            (_, None) => state.label().into(),
        };
        Some((state >= State::Stalled, text))
    });
    let reservations =
        lun.reservations_lost.then(|| (true, "its reservations are lost, so all I/O is refused".into()));
    let writes = (!lun.lost_writes.is_empty()).then(|| {
        let hosts = lun.lost_writes.join(", ");
        (true, format!("writes of {hosts} may be lost; unmount the disk and log in again there"))
    });
    let is_impaired = lun.timeline.last().is_some_and(|now| now.gone || now.relay.is_some());
    let holder = lun.summary.clone().filter(|_| is_impaired).map(|text| (false, text));
    [health, reservations, writes, holder].into_iter().flatten()
}
