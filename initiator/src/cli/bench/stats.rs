//! Command counts and latency histograms.

use std::time::Duration;

use hdrhistogram::Histogram;

use super::plan::Direction;

/// The histogram's precision. Three digits keep it within a few hundred kilobytes.
const SIGNIFICANT_DIGITS: u8 = 3;

/// The largest recordable latency, which equals the maximum `--timeout`.
const LONGEST_NS: u64 = 3_600_000_000_000;

#[derive(Clone, Debug)]
pub(super) struct Stats {
    /// Bytes per command.
    len: u64,
    pub(super) reads: Latencies,
    pub(super) writes: Latencies,
}

impl Stats {
    pub(super) fn new(len: u64) -> Self {
        Self { len, reads: Latencies::default(), writes: Latencies::default() }
    }

    pub(super) fn count(&mut self, direction: Direction, time: Duration) {
        match direction {
            Direction::Read => self.reads.count(time),
            Direction::Write => self.writes.count(time),
        }
    }

    /// The number of reads and writes.
    pub(super) fn commands(&self) -> u64 {
        self.reads.commands() + self.writes.commands()
    }

    pub(super) fn bytes(&self, latencies: &Latencies) -> u64 {
        latencies.commands() * self.len
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.reads.add(&other.reads);
        self.writes.add(&other.writes);
    }
}

/// A latency histogram, allocated on first use.
#[derive(Clone, Debug, Default)]
pub(super) struct Latencies(Option<Histogram<u64>>);

impl Latencies {
    pub(super) fn count(&mut self, time: Duration) {
        if self.0.is_none() {
            // This cannot fail, since the bounds are valid constants.
            self.0 = Histogram::new_with_bounds(1, LONGEST_NS, SIGNIFICANT_DIGITS).ok();
        }
        if let Some(histogram) = &mut self.0 {
            histogram.saturating_record(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
        }
    }

    pub(super) fn commands(&self) -> u64 {
        self.0.as_ref().map_or(0, Histogram::len)
    }

    pub(super) fn add(&mut self, other: &Self) {
        match (&mut self.0, &other.0) {
            (Some(ours), Some(theirs)) => drop(ours.add(theirs)),
            (None, Some(_)) => self.0.clone_from(&other.0),
            (_, None) => {}
        }
    }

    /// A latency percentile in microseconds, or 0 without samples.
    pub(super) fn percentile_us(&self, percentile: f64) -> f64 {
        self.0.as_ref().map_or(0.0, |histogram| us(histogram.value_at_percentile(percentile)))
    }

    pub(super) fn mean_us(&self) -> f64 {
        self.0.as_ref().map_or(0.0, |histogram| histogram.mean() / 1000.0)
    }

    pub(super) fn max_us(&self) -> f64 {
        self.0.as_ref().map_or(0.0, |histogram| us(histogram.max()))
    }
}

#[expect(clippy::cast_precision_loss, reason = "an hour in nanoseconds fits the 53 bits of a double")]
fn us(ns: u64) -> f64 {
    ns as f64 / 1000.0
}
