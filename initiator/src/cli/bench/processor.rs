//! Measures the CPU time of a process.

use std::time::{Duration, Instant};

use procfs::process::Process;
use rustix::time::{ClockId, clock_gettime};

use crate::cli::failure::Failure;

/// A sample of a process's CPU time, user plus system.
#[derive(Clone, Copy, Debug)]
pub(super) struct CpuTime {
    at: Instant,
    used: Duration,
}

/// CPU usage over an interval.
#[derive(Clone, Copy, Debug)]
pub(super) struct CpuUsage {
    pub(super) seconds: f64,
    /// Average number of busy processors.
    pub(super) processors: f64,
}

impl CpuTime {
    /// Samples a process, or this one if `None`. For other processes the resolution is one clock tick (10
    /// ms).
    pub(super) fn of(process: Option<u32>) -> Result<Self, Failure> {
        let used = match process {
            None => own(),
            Some(pid) => {
                let stat = Process::new(pid.cast_signed())
                    .and_then(|process| process.stat())
                    .map_err(|error| Failure::usage(format!("--pid {pid}: {error}")))?;
                Duration::from_millis((stat.utime + stat.stime) * 1000 / procfs::ticks_per_second())
            }
        };
        Ok(Self { at: Instant::now(), used })
    }

    pub(super) fn since(&self, earlier: &Self) -> CpuUsage {
        let seconds = self.used.saturating_sub(earlier.used).as_secs_f64();
        CpuUsage { seconds, processors: seconds / self.at.duration_since(earlier.at).as_secs_f64().max(1e-9) }
    }
}

fn own() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_loop_uses_cpu_time() {
        let (ours, proc) = (|| CpuTime::of(None).unwrap(), || CpuTime::of(Some(std::process::id())).unwrap());
        let (before, before_proc) = (ours(), proc());
        while ours().since(&before).seconds < 0.05 {}
        let (own, other) = (ours().since(&before).seconds, proc().since(&before_proc).seconds);
        assert!(own >= 0.05 && other >= 0.03, "{own} {other}");
    }
}
