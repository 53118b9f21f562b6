//! Random sequences that copy, rename, delete, convert and serve whole labs, with and without `--state`.
//!
//! A failure prints the shortest sequence as shell commands, with a seed that makes it the first of a run.
//!
//! | Variable | Meaning |
//! |---|---|
//! | `LUNKEEP_MODEL_TARGET` | Another `lunkeep-target` to test |
//! | `LUNKEEP_MODEL_SEQUENCES` | The number of sequences |
//! | `LUNKEEP_RELEASED` | Has the old release, for the control and the upgrade; see [`releases::programs`] |

mod findings;
mod labs;
mod nodes;
mod steps;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use lunkeep_tests::{programs, random, releases, report};

use findings::{Finding, Kind};
use labs::{Labs, Run};
use steps::{Sequence, Step};

/// The last release that moved the state of an image to `--state`.
const OLD_RELEASE: &str = "0.1.3";
/// A sequence spends much of its time waiting for processes.
const THREADS: usize = 3;

#[test]
fn every_disk_keeps_its_own_fences() {
    let results = Model { program: current(), old: None }.run("state-model", 6, 2000);
    results.assert_none(|kind| kind != Kind::ExpectedRefusal);
}

fn current() -> String {
    std::env::var("LUNKEEP_MODEL_TARGET").unwrap_or_else(|_| programs!().target.into())
}

struct Model {
    program: String,
    /// The program that runs until [`Step::Upgrade`].
    old: Option<String>,
}

/// The first finding of one kind in a sequence.
struct Found {
    sequence: Sequence,
    finding: Finding,
    /// The old program caused it before the upgrade.
    is_inherited: bool,
}

#[derive(Default)]
struct Results {
    starts: usize,
    refusals: usize,
    found: Vec<Found>,
    /// The shortest sequence for each kind of finding that is not inherited, with and without
    /// conversions or links.
    examples: BTreeMap<(Kind, bool), String>,
}

impl Model {
    fn run(&self, name: &str, quick: u64, full: u64) -> Results {
        let given = std::env::var("LUNKEEP_MODEL_SEQUENCES").ok().map(|count| count.parse().unwrap());
        let count = given.unwrap_or(if report::long_tier() { full } else { quick });
        let seed = random::seed("state-model");
        let next = AtomicU64::new(0);
        let results = Mutex::new(Results::default());
        std::thread::scope(|scope| {
            for _ in 0..THREADS {
                scope.spawn(|| {
                    let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
                    for number in numbers.take_while(|number| *number < count) {
                        let sequence = Sequence::new(seed.wrapping_add(number), self.old.is_some());
                        let run = self.play(&sequence);
                        let found = self.classify(&sequence, &run);
                        let mut results = results.lock().unwrap();
                        results.starts += run.starts;
                        results.refusals += run.refusals;
                        results.found.extend(found);
                    }
                });
            }
        });
        let mut results = results.into_inner().unwrap();
        report::table(name, &results.table(name, count));
        results.found.sort_by_key(|found| (found.finding.step, found.sequence.seed));
        for found in results.found.iter().filter(|found| !found.is_inherited) {
            let key = (found.finding.kind, found.sequence.moves_only_labs());
            results.examples.entry(key).or_insert_with(|| self.shrink(found));
        }
        results.examples.values().for_each(|example| println!("{example}"));
        results
    }

    fn play(&self, sequence: &Sequence) -> Run {
        Labs::play(sequence, self.old.as_ref().unwrap_or(&self.program), &self.program)
    }

    fn classify(&self, sequence: &Sequence, run: &Run) -> Vec<Found> {
        let mut found = BTreeMap::new();
        for finding in &run.findings {
            let is_inherited = self.is_inherited(sequence, finding);
            found.entry((finding.kind, is_inherited)).or_insert_with(|| Found {
                sequence: sequence.clone(),
                finding: finding.clone(),
                is_inherited,
            });
        }
        found.into_values().collect()
    }

    /// Whether the finding precedes the upgrade, or the old program would have had the same one by
    /// serving the lab instead of being upgraded.
    fn is_inherited(&self, sequence: &Sequence, finding: &Finding) -> bool {
        let Some(upgrade) = sequence.steps.iter().position(|step| *step == Step::Upgrade) else {
            return false;
        };
        finding.step < upgrade
            || finding.origin.is_some_and(|lab| {
                let steps = [&sequence.steps[..upgrade], &[Step::check(lab)]].concat();
                let run = self.play(&Sequence { steps, ..*sequence });
                run.findings.iter().any(|old| old.step == upgrade && old.kind == finding.kind)
            })
    }

    /// Leaves out each step that the finding does not need, and describes the rest.
    fn shrink(&self, found: &Found) -> String {
        let Found { sequence, finding, .. } = found;
        let mut shortest = Sequence { steps: sequence.steps[..=finding.step].to_vec(), ..*sequence };
        let mut transcript = finding.transcript.clone();
        for index in (0..finding.step).rev().filter(|index| sequence.steps[*index] != Step::Upgrade) {
            let mut shorter = shortest.clone();
            shorter.steps.remove(index);
            let is_same = |new: &Finding| new.kind == finding.kind && !self.is_inherited(&shorter, new);
            if let Some(same) = self.play(&shorter).findings.into_iter().find(is_same) {
                transcript = same.transcript;
                shortest = shorter;
            }
        }
        format!("{}, LUNKEEP_SEED={}:\n{transcript}", finding.kind, sequence.seed)
    }
}

impl Results {
    fn table(&self, name: &str, sequences: u64) -> String {
        let mut rows = BTreeMap::<_, Vec<_>>::new();
        for found in &self.found {
            rows.entry((found.is_inherited, found.finding.kind)).or_default().push(&found.sequence);
        }
        let mut text =
            format!("{name}: {sequences} sequences, {} starts, {} refusals\n", self.starts, self.refusals);
        for ((is_inherited, kind), row) in rows {
            let when = if is_inherited { " already before the upgrade" } else { "" };
            let all = row.len();
            let whole = row.iter().filter(|sequence| sequence.moves_only_labs()).count();
            let seeds: Vec<_> = row.iter().take(3).map(|sequence| sequence.seed).collect();
            writeln!(
                text,
                "  {kind}{when}: {all} sequences, {whole} without conversions or links; seeds {seeds:?}"
            )
            .unwrap();
        }
        text
    }

    #[track_caller]
    fn assert_none(&self, is_failure: impl Fn(Kind) -> bool) {
        let failures: BTreeSet<_> =
            self.examples.keys().map(|(kind, _)| *kind).filter(|kind| is_failure(*kind)).collect();
        assert!(failures.is_empty(), "{failures:?}; the sequences are printed above");
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn negative_control_fenced_node_writes_under_old_release() {
        let Some(old) = releases::programs(OLD_RELEASE) else { return };
        let results = Model { program: old.target.into(), old: None }.run("state-model-control", 30, 2000);
        assert!(results.found.iter().any(|found| found.finding.kind == Kind::FencedNodeWrote));
    }

    /// The old release performs the first steps. Its copies share one state until they are served, so they
    /// may get later fences, or need a command.
    #[test]
    #[ignore = "long tier"]
    fn upgrade_lifts_no_fence() {
        let Some(old) = releases::programs(OLD_RELEASE) else { return };
        let model = Model { program: current(), old: Some(old.target.into()) };
        let results = model.run("state-model-upgrade", 30, 500);
        results.assert_none(|kind| matches!(kind, Kind::FencedNodeWrote | Kind::WrongData | Kind::Error));
    }
}
