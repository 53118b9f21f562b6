//! Runs a simulation with many seeds in parallel: either normally, where all invariants must hold, or as a
//! control without a safeguard, where one must break.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Index;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use super::MS;
use crate::random::seed;
use crate::report::{long_tier, table};

/// The results of one or more runs.
#[derive(Clone, Debug, Default)]
pub struct Findings {
    /// The first invariant violation.
    pub wrong: Option<String>,
    counts: BTreeMap<&'static str, u64>,
    times: BTreeMap<&'static str, Vec<u64>>,
}

impl Findings {
    /// Increments a counter.
    pub fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    /// Records a duration, given in microseconds.
    pub fn took(&mut self, what: &'static str, time: u64) {
        self.times.entry(what).or_default().push(time / MS);
    }

    /// Merges the results of other runs.
    pub fn add(&mut self, other: Self) {
        self.wrong = self.wrong.take().or(other.wrong);
        other.counts.into_iter().for_each(|(what, count)| *self.counts.entry(what).or_default() += count);
        other.times.into_iter().for_each(|(what, times)| self.times.entry(what).or_default().extend(times));
    }
}

impl Index<&str> for Findings {
    type Output = u64;

    /// The value of a counter.
    fn index(&self, what: &str) -> &u64 {
        self.counts.get(what).unwrap_or(&0)
    }
}

impl fmt::Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut between = "";
        for (what, count) in &self.counts {
            write!(f, "{between}{count} {what}")?;
            between = ", ";
        }
        for (what, times) in &self.times {
            let mut times = times.clone();
            times.sort_unstable();
            let at = |part: usize| times[(times.len() * part / 100).min(times.len() - 1)];
            write!(f, "{between}{what} after ms: p50 {}, p99 {}, most {}", at(50), at(99), at(100))?;
            between = ", ";
        }
        Ok(())
    }
}

/// Runs `work` for `0..count` on all processors, until one call returns false.
fn in_parallel(count: u64, work: impl Fn(u64) -> bool + Sync) {
    let next = AtomicU64::new(0);
    let worker = || {
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= count {
                break;
            }
            let done = catch_unwind(AssertUnwindSafe(|| work(number)));
            if !matches!(done, Ok(true)) {
                next.store(count, Ordering::Relaxed);
            }
            done.unwrap_or_else(|panic| resume_unwind(panic));
        }
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(worker))));
}

/// Runs one seed. A panic counts as a violation.
fn run_seed(run: &(impl Fn(u64) -> Findings + Sync), seed: u64) -> Findings {
    let broken = |panic: Box<dyn Any + Send>| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or(panic.downcast_ref::<&str>().copied()).unwrap_or_default();
        Findings { wrong: Some(format!("panic: {text}")), ..Findings::default() }
    };
    catch_unwind(AssertUnwindSafe(|| run(seed))).unwrap_or_else(broken)
}

/// Runs a simulation with `runs[0]` seeds, or `runs[1]` in the long tier, and sums the results.
///
/// # Panics
/// Panics on a violation. The message has the seed; with `LUNKEEP_SEED` set to it, that seed runs first.
pub fn check_invariants(
    title: &str,
    row: &str,
    runs: [u64; 2],
    run: impl Fn(u64) -> Findings + Sync,
) -> Findings {
    let runs = runs[usize::from(long_tier())];
    if runs == 0 {
        return Findings::default();
    }
    let first = seed(title);
    let total = Mutex::new(Findings::default());
    in_parallel(runs, |number| {
        let seed = first.wrapping_add(number);
        let mut found = run_seed(&run, seed);
        found.wrong = found.wrong.map(|wrong| format!("LUNKEEP_SEED={seed}: {wrong}"));
        let mut total = total.lock().unwrap();
        total.add(found);
        total.wrong.is_none()
    });
    let total = total.into_inner().unwrap();
    assert!(total.wrong.is_none(), "{title}, {row}: {}", total.wrong.unwrap_or_default());
    table(title, &format!("{row}\t{runs} runs from {first}\t{total}"));
    total
}

/// Runs a simulation that lacks a safeguard until it reports a violation that begins with `prefix`. In
/// the long tier this is repeated; the table shows the median number of runs needed.
///
/// # Panics
/// If no such violation occurs.
pub fn expect_violation(title: &str, safeguard: &str, prefix: &str, run: impl Fn(u64) -> Findings + Sync) {
    let (first, most) = (seed(title), 5_000);
    let finds = if long_tier() { 51 } else { 1 };
    let counts = Mutex::new(Vec::new());
    in_parallel(finds, |find| {
        let mut seeds = (0..most).map(|count| first.wrapping_add(find * most + count));
        let broken = |seed| run(seed).wrong.is_some_and(|wrong| wrong.starts_with(prefix));
        let found = seeds.position(broken);
        counts.lock().unwrap().extend(found.map(|before| before + 1));
        found.is_some()
    });
    let mut counts = counts.into_inner().unwrap();
    counts.sort_unstable();
    let all = u64::try_from(counts.len()) == Ok(finds);
    assert!(all, "{title}: {safeguard}: expected violation not found in {most} runs; others took {counts:?}");
    let (median, last) = (counts[counts.len() / 2], counts[counts.len() - 1]);
    table(title, &format!("{safeguard}\tmedian {median}, most {last} runs in {finds} finds"));
}
