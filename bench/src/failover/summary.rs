//! The results of a run: a table of percentiles, and JSON with every failover.

use std::fmt;

use serde_json::{Value, json};

use super::cluster::{TIMERS, Timers};
use super::overlap::Overlap;
use super::timeline::{Fault, STEPS, Steps};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Failover {
    pub(crate) fault: Fault,
    pub(crate) timers: &'static Timers,
    pub(crate) steps: Steps,
    pub(crate) overlapped: Overlap,
}

impl Failover {
    /// The whole outage, in microseconds.
    pub(crate) fn total(&self) -> u64 {
        self.steps.iter().sum()
    }

    /// The outage excluding failure detection.
    pub(crate) fn warm(&self) -> u64 {
        self.steps[1..].iter().sum()
    }
}

#[derive(Debug)]
pub(crate) struct Summary {
    parallel: usize,
    pub(crate) failovers: Vec<Failover>,
    /// Number of failovers that happened before the fault was injected, because a slow node was declared
    /// dead.
    pub(crate) spontaneous: u32,
    pub(crate) acknowledged: u64,
}

impl Summary {
    pub(crate) const fn new(parallel: usize) -> Self {
        Self { parallel, failovers: Vec::new(), spontaneous: 0, acknowledged: 0 }
    }

    /// The failovers, grouped by fault and timer set.
    pub(crate) fn kinds(&self) -> Vec<(Fault, &'static Timers, Vec<Failover>)> {
        let kinds = Fault::ALL.into_iter().flat_map(|fault| TIMERS.iter().map(move |timers| (fault, timers)));
        let with = |(fault, timers): (Fault, &'static Timers)| {
            let of = self.failovers.iter().filter(|one| one.fault == fault && one.timers == timers);
            (fault, timers, of.copied().collect::<Vec<_>>())
        };
        kinds.map(with).filter(|(.., of)| !of.is_empty()).collect()
    }

    /// One sentence that describes the machine and the run.
    pub(crate) fn caption(&self) -> String {
        let machine = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let model = machine.lines().find_map(|line| line.strip_prefix("model name")?.split(": ").nth(1));
        format!(
            "{} x {}, {} build, images in {}: {} failovers, {} at a time, {} acknowledged records; none lost, none overwritten by an older claim",
            std::thread::available_parallelism().map_or(0, usize::from),
            model.unwrap_or("unknown processor"),
            if cfg!(debug_assertions) { "unoptimised" } else { "release" },
            std::env::temp_dir().display(),
            self.failovers.len(),
            self.parallel,
            self.acknowledged,
        )
    }

    pub(crate) fn json(&self) -> String {
        let one = |failover: &Failover| {
            let steps =
                STEPS.iter().zip(failover.steps).map(|((name, _), took)| ((*name).to_owned(), took.into()));
            let steps: serde_json::Map<String, Value> = steps.collect();
            json!({ "fault": failover.fault.name(), "timers": failover.timers.name, "microseconds": steps,
                "writers_overlap": failover.overlapped.writer, "addresses_overlap": failover.overlapped.address })
        };
        let document = json!({
            "about": self.caption(),
            "acknowledged": self.acknowledged,
            "moved_by_themselves": self.spontaneous,
            "failovers": self.failovers.iter().map(one).collect::<Vec<_>>(),
        });
        format!("{document:#}\n")
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.caption())?;
        if self.spontaneous > 0 {
            writeln!(
                f,
                "{} groups moved by themselves: nodes were slow, and counted as dead",
                self.spontaneous
            )?;
        }
        write!(
            f,
            "\nMilliseconds, p50 / p99:\n\n| fault | timers | failovers | writers, addresses overlap | outage | once noticed |"
        )?;
        STEPS.iter().try_for_each(|(name, _)| write!(f, " {name} |"))?;
        write!(f, "\n|---|---|--:|--:|--:|--:|{}", "--:|".repeat(STEPS.len()))?;
        for (fault, timers, of) in self.kinds() {
            write!(f, "\n| {} | {} | {} |", fault.name(), timers.name, of.len())?;
            let writers = of.iter().filter(|one| one.overlapped.writer).count();
            let addresses = of.iter().filter(|one| one.overlapped.address).count();
            write!(f, " {writers}, {addresses} |")?;
            let cell = |value: &dyn Fn(&Failover) -> u64| {
                let [middle, most] = percentiles(of.iter().map(value)).map(milliseconds);
                format!(" {middle} / {most} |")
            };
            write!(f, "{}{}", cell(&Failover::total), cell(&Failover::warm))?;
            (0..STEPS.len()).try_for_each(|step| f.write_str(&cell(&|one| one.steps[step])))?;
        }
        Ok(())
    }
}

/// The 50th and 99th percentiles.
pub(crate) fn percentiles(values: impl Iterator<Item = u64>) -> [u64; 2] {
    let mut values: Vec<u64> = values.collect();
    values.sort_unstable();
    [50, 99].map(|percent| {
        let at = (values.len() * percent).div_ceil(100).saturating_sub(1);
        values.get(at).copied().unwrap_or(0)
    })
}

/// Formats microseconds as milliseconds.
pub(crate) fn milliseconds(microseconds: u64) -> String {
    match microseconds {
        0..100_000 => format!("{}.{}", microseconds / 1000, microseconds % 1000 / 100),
        _ => (microseconds / 1000).to_string(),
    }
}
