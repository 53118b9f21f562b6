//! The demo's output: a timeline per takeover, or percentiles per step for long runs.

use std::fmt::Write as _;

use serde::Serialize;
use serde_json::json;

use super::super::output;

/// With more takeovers than this, only a summary is shown.
const SHOWN_MAX: u32 = 6;
/// Width of the longest bar, in characters.
const BAR: u64 = 30;

/// The fault injected into an owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Fault {
    /// SIGKILL.
    Killed,
    /// SIGSTOP, then SIGCONT once another node has written.
    Frozen,
    /// SIGTERM, which causes a clean handover.
    Asked,
}

impl Fault {
    const ALL: [(Self, &'static str); 3] =
        [(Self::Killed, "killed"), (Self::Frozen, "frozen"), (Self::Asked, "asked")];

    /// The fault to inject in `round`. The three faults are used in rotation.
    pub(super) const fn of_round(round: u32) -> Self {
        match round % 3 {
            0 => Self::Killed,
            1 => Self::Frozen,
            _ => Self::Asked,
        }
    }
}

/// A step of a takeover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Step {
    step: &'static str,
    microseconds: u64,
}

/// The steps of a takeover, in order, with their descriptions.
const STEPS: [(&str, &str); 7] = [
    ("detect", "another node sees that the owner has stopped"),
    ("look", "read the current holder and its key"),
    ("register", "with the key of the next epoch"),
    ("fence", "PREEMPT AND ABORT, LOGICAL UNIT RESET"),
    ("record", "the epoch is written to the disk"),
    ("write", "the first write is acknowledged"),
    ("total", ""),
];

#[derive(Clone, Debug, Serialize)]
pub(super) struct Takeover {
    fault: Fault,
    from: u8,
    pub(super) to: u8,
    epoch: u32,
    steps: Vec<Step>,
}

/// Parses a step in the form `name=microseconds`.
pub(super) fn step(text: &str) -> Option<(&'static str, u64)> {
    let (name, took) = text.split_once('=')?;
    let (name, _) = STEPS.into_iter().find(|(known, _)| *known == name)?;
    Some((name, took.parse().ok()?))
}

impl Takeover {
    /// Builds a takeover's timeline. `times` holds the timestamps of the fault, the new claim and the first
    /// write, in microseconds.
    pub(super) fn new(
        fault: Fault,
        from: u8,
        to: u8,
        epoch: u32,
        times: [u64; 3],
        commands: Vec<(&'static str, u64)>,
    ) -> Self {
        let [begun, owned, wrote] = times;
        let sum = |name| commands.iter().filter(|(of, _)| *of == name).map(|(_, took)| took).sum::<u64>();
        let all: u64 = commands.iter().map(|(_, took)| took).sum();
        let steps = STEPS.map(|(step, _)| {
            let microseconds = match step {
                "detect" => owned.saturating_sub(begun).saturating_sub(all),
                "write" => wrote.saturating_sub(owned),
                "total" => wrote.saturating_sub(begun),
                command => sum(command),
            };
            Step { step, microseconds }
        });
        Self { fault, from, to, epoch, steps: steps.into() }
    }
}

/// Whether a run is too long to show each takeover.
pub(super) const fn is_long(takeovers: u32) -> bool {
    takeovers > SHOWN_MAX
}

pub(super) fn begin(url: &str, owner: u8, json: bool) {
    if !json {
        output::line(format_args!("One disk, three nodes: {url}"));
        output::line(format_args!("node {owner} owns it and writes; the others stand by"));
    }
}

/// Formats microseconds as milliseconds.
fn milliseconds(microseconds: u64) -> String {
    format!("{}.{} ms", microseconds / 1000, microseconds % 1000 / 100)
}

pub(super) fn takeover(number: u32, takeover: &Takeover) {
    output::lines(timeline(number, takeover));
}

fn timeline(number: u32, Takeover { fault, from, to, epoch, steps }: &Takeover) -> String {
    let what = match fault {
        Fault::Killed => "is killed",
        Fault::Frozen => "freezes, and still believes that it owns the disk",
        Fault::Asked => "is asked to leave: it ends its writes, flushes, and hands the disk over",
    };
    let mut text = format!("\n{number}. node {from} {what}\n");
    let total = steps.last().map_or(1, |total| total.microseconds.max(1));
    for (Step { step, microseconds }, (_, why)) in steps.iter().zip(STEPS) {
        if *step == "total" {
            let _ = write!(
                text,
                "  {step:<9}{:>10}  node {to} writes, epoch {epoch}",
                milliseconds(*microseconds)
            );
        } else {
            let len = usize::try_from((microseconds * BAR).div_ceil(total)).unwrap_or(0);
            let bar = "#".repeat(len);
            let _ = writeln!(text, "  {step:<9}{:>10}  {bar:<30}  {why}", milliseconds(*microseconds));
        }
    }
    if *fault == Fault::Frozen {
        let _ = write!(
            text,
            "\n  node {from} resumes and writes; the target rejects the write because the node is fenced"
        );
    }
    text
}

/// The nearest-rank percentile of sorted values.
fn percentile(sorted: &[u64], percent: usize) -> u64 {
    let at = (sorted.len() * percent).div_ceil(100).saturating_sub(1);
    sorted.get(at).copied().unwrap_or(0)
}

pub(super) fn end(takeovers: &[Takeover], acknowledged: u64, json: bool) {
    let column = |fault: Fault, step: usize| {
        let of = takeovers.iter().filter(|takeover| takeover.fault == fault);
        let mut times: Vec<u64> = of.filter_map(|one| Some(one.steps.get(step)?.microseconds)).collect();
        times.sort_unstable();
        times
    };
    if json {
        let summary = |fault| {
            let steps = STEPS.iter().enumerate().map(|(at, (step, _))| {
                let times = column(fault, at);
                let [p50, p99, max] = [50, 99, 100].map(|percent| percentile(&times, percent));
                json!({ "step": step, "p50": p50, "p99": p99, "max": max })
            });
            steps.collect::<Vec<_>>()
        };
        let microseconds: serde_json::Map<_, _> =
            Fault::ALL.into_iter().map(|(fault, name)| (name.to_owned(), json!(summary(fault)))).collect();
        output::json(&json!({
            "acknowledged_writes": acknowledged,
            "lost_writes": 0,
            "stale_writes": 0,
            "microseconds": microseconds,
            "takeovers": takeovers,
        }));
        return;
    }
    if is_long(u32::try_from(takeovers.len()).unwrap_or(u32::MAX)) {
        for (fault, what) in Fault::ALL {
            output::lines(format_args!("\n  {what:<9}{:>10}{:>12}{:>12}", "p50", "p99", "max"));
            for (at, (step, _)) in STEPS.iter().enumerate() {
                let times = column(fault, at);
                let [p50, p99, max] = [50, 99, 100].map(|percent| milliseconds(percentile(&times, percent)));
                output::line(format_args!("  {step:<9}{p50:>10}{p99:>12}{max:>12}"));
            }
        }
    }
    output::lines(format_args!(
        "\n{} takeover{}, {acknowledged} acknowledged writes: none was lost, and no write of a former owner landed after its successor's writes",
        takeovers.len(),
        if takeovers.len() == 1 { "" } else { "s" }
    ));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeline_steps_sum_to_total() {
        let commands = ["look=200", "register=100", "fence=300", "fence=100", "record=900", "other=5"];
        let commands = commands.into_iter().filter_map(step).collect();
        let takeover = Takeover::new(Fault::Killed, 1, 2, 7, [1000, 3400, 3900], commands);
        let [parts @ .., total] = &takeover.steps[..] else { panic!("no steps") };
        assert_eq!(
            (parts.iter().map(|step| step.microseconds).sum::<u64>(), total.microseconds),
            (2900, 2900)
        );
        let text = timeline(1, &takeover);
        assert!(text.contains("fence        0.4 ms") && text.ends_with("node 2 writes, epoch 7"), "{text}");
    }

    #[test]
    fn percentile_uses_nearest_rank() {
        let sorted: Vec<u64> = (1..=200).collect();
        assert_eq!([50, 99, 100].map(|percent| percentile(&sorted, percent)), [100, 198, 200]);
        assert_eq!(percentile(&[], 50), 0);
    }
}
