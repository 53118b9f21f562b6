//! Splits a failover into steps, using the nodes' events and the writers' results.

use lunkeep_initiator_node::node_daemon::journal::Entry;
use lunkeep_initiator_node::node_daemon::policy::EventKind;

/// The fault injected into the LUN's owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// SIGKILL.
    Kill,
    /// SIGSTOP, and SIGCONT when another node writes.
    Freeze,
    /// The owner's network link is disconnected until another node writes.
    Cut,
    /// The owner reaches only the target until another node writes.
    Split,
    /// No fault: an operator moves the group.
    Move,
}

impl Fault {
    pub(crate) const ALL: [Self; 5] = [Self::Kill, Self::Freeze, Self::Cut, Self::Split, Self::Move];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::Freeze => "freeze",
            Self::Cut => "cut",
            Self::Split => "split",
            Self::Move => "move",
        }
    }
}

/// The steps in order, as (name, description).
pub(crate) const STEPS: [(&str, &str); 7] = [
    ("detect", "silence is noticed"),
    ("release", "a move: stop, flush, leave"),
    ("arbitrate", "who takes over"),
    ("fence", "the claim, at the target"),
    ("record", "its epoch on the LUN"),
    ("lease", "wait for the old owner's"),
    ("resources", "start, read, first write"),
];

/// The duration of each of [`STEPS`], in microseconds.
pub(crate) type Steps = [u64; STEPS.len()];

/// The start and end of a failover, in microseconds since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Outage {
    /// The time of the fault. For a move, the time of the old owner's last acknowledged record.
    pub(crate) from: u64,
    /// The time of the new owner's first acknowledged record.
    pub(crate) to: u64,
}

/// Splits an outage into steps. `name` and `old` are the old owner's name and events, `others` the events of
/// each other node, and `epoch` that of the new claim. Returns `None` if the group had already moved
/// spontaneously.
pub(crate) fn split(
    outage: Outage,
    name: &str,
    old: &[Entry],
    others: &[Vec<Entry>],
    epoch: u32,
) -> Option<Steps> {
    let find = |records: &[Entry], kind: EventKind, detail: &str| {
        let since = records.iter().filter(|record| record.time * 1000 + 1000 > outage.from);
        let found =
            since.into_iter().find(|record| record.event == kind && record.detail.starts_with(detail));
        found.map(|record| (record.time * 1000, record.detail.clone()))
    };
    let claim = format!("epoch {epoch}");
    let (new, (claimed, _)) =
        others.iter().find_map(|new| Some((new, find(new, EventKind::Claimed, &claim)?)))?;
    let (claiming, _) = find(new, EventKind::Claiming, "")?;
    let (_, took) = find(new, EventKind::ClaimTook, "")?;
    // Use the earliest failure detection on any node, because the new owner may have learned of the failure
    // from a peer. A planned move has no detection step, and a failure has no release step.
    let noticed =
        |other: &Vec<Entry>| [find(other, EventKind::Silent, name), find(other, EventKind::View, "")];
    let silent = others.iter().flat_map(noticed).flatten().map(|(at, _)| at).min();
    let starting = find(new, EventKind::Starting, "").map_or(claimed, |(at, _)| at);
    let silent = silent.unwrap_or(outage.from);
    let released = find(old, EventKind::Released, "").map_or(silent, |(at, _)| at).min(claiming);
    let record = microseconds(&took, "record").min(claimed.saturating_sub(claiming));
    // Events have millisecond resolution, so a step may appear to start before the previous one.
    let mut at = outage.from;
    Some([silent, released, claiming, claimed.saturating_sub(record), claimed, starting, outage.to].map(
        |end| {
            let end = end.clamp(at, outage.to.max(at));
            let step = end - at;
            at = end;
            step
        },
    ))
}

/// Parses the duration of `step` from the detail of a `claim_took` event.
fn microseconds(took: &str, step: &str) -> u64 {
    let of = |part: &str| part.strip_prefix(step)?.trim().strip_suffix(" us")?.parse().ok();
    took.split(", ").find_map(of).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(time: u64, event: EventKind, detail: &str) -> Entry {
        Entry { time, node: "b".into(), event, group: None, resource: None, detail: detail.into() }
    }

    #[test]
    fn steps_add_up_to_outage() {
        let new = [
            told(500, EventKind::Claiming, ""),
            told(2000, EventKind::Silent, "a"),
            told(2003, EventKind::Claiming, ""),
            told(2013, EventKind::ClaimTook, "look 900 us, fence 4000 us, record 2500 us"),
            told(2013, EventKind::Claimed, "epoch 7"),
            told(2015, EventKind::Starting, ""),
        ];
        let outage = Outage { from: 1_000_500, to: 2_020_000 };
        let others = [vec![], new.to_vec()];
        let steps = split(outage, "a", &[], &others, 7).unwrap();
        assert_eq!(steps, [999_500, 0, 3000, 7500, 2500, 2000, 5000]);
        assert_eq!(steps.iter().sum::<u64>(), outage.to - outage.from);
        assert_eq!(split(outage, "a", &[], &others, 8), None, "somebody else's claim");

        let others = [vec![told(1990, EventKind::Silent, "a")], new[2..].to_vec()];
        let steps = split(outage, "a", &[], &others, 7).unwrap();
        assert_eq!(
            steps[..3],
            [989_500, 0, 13_000],
            "wrong steps when only a peer of the new owner detected the failure"
        );

        let old = [told(1004, EventKind::Released, "")];
        let steps = split(outage, "a", &old, &others[1..], 7).unwrap();
        assert_eq!(steps[..3], [0, 3500, 999_000], "a hand-over begins with the release");
    }
}
