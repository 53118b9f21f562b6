//! IOPS and bandwidth limits of a LUN.
//!
//! Each limit is a leaky bucket. A request passes when no bucket is fuller than [`BURST`], and is then
//! charged in full, so a request that is larger than the burst delays those behind it instead of waiting for
//! ever. Requests pass in order of arrival.

use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The burst allowance, as time: a burst may contain this much I/O at the configured rate.
const BURST: Duration = Duration::from_millis(100);

/// Limits for the I/O of one LUN, over all its initiators. The default is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct IoLimits {
    /// Requests per second.
    pub iops: Option<NonZeroU64>,
    /// Bytes per second, read and written together.
    pub bandwidth: Option<NonZeroU64>,
}

#[derive(Debug, Default)]
pub(crate) struct Throttle {
    enabled: AtomicBool,
    state: Mutex<State>,
    /// Held by the request at the head of the queue; tokio's mutex is fair.
    head: tokio::sync::Mutex<()>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    limits: IoLimits,
    /// When the IOPS and the bandwidth bucket will be empty.
    empty_at: [Option<Instant>; 2],
}

impl State {
    /// Charges a request, or returns when to try again.
    fn admit(&mut self, bytes: u64, now: Instant) -> Result<(), Instant> {
        if let Some(full) = self.empty_at.into_iter().flatten().max().filter(|at| *at > now + BURST) {
            return Err(full - BURST);
        }
        let costs = [(1, self.limits.iops), (bytes, self.limits.bandwidth)];
        for (empty_at, (cost, rate)) in self.empty_at.iter_mut().zip(costs) {
            let Some(rate) = rate else { continue };
            let time = Duration::from_nanos(cost.saturating_mul(1_000_000_000) / rate);
            *empty_at = Some(empty_at.map_or(now, |at| at.max(now)) + time);
        }
        Ok(())
    }
}

impl Throttle {
    pub(crate) fn limits(&self) -> IoLimits {
        self.state.lock().limits
    }

    /// Applies new limits, also to the requests that are waiting.
    pub(crate) fn set(&self, limits: IoLimits) {
        let mut state = self.state.lock();
        if state.limits != limits {
            *state = State { limits, empty_at: [None; 2] };
            self.enabled.store(limits != IoLimits::default(), Ordering::Relaxed);
            self.changed.notify_waiters();
        }
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.enabled.load(Ordering::Relaxed)
    }

    /// Waits until the limits admit a request of `bytes`. Cancel safe.
    pub(super) async fn pass(&self, bytes: u64) {
        let _head = self.head.lock().await;
        loop {
            let changed = self.changed.notified();
            let Err(retry_at) = self.state.lock().admit(bytes, Instant::now()) else { return };
            drop(tokio::time::timeout_at(retry_at, changed).await);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of requests of `bytes` each that are admitted in ten simulated seconds.
    fn passed(iops: u64, bandwidth: u64, bytes: u64) -> u64 {
        let limits = IoLimits { iops: NonZeroU64::new(iops), bandwidth: NonZeroU64::new(bandwidth) };
        let (mut state, start) = (State { limits, ..State::default() }, Instant::now());
        let (mut now, mut count) = (start, 0);
        while now < start + Duration::from_secs(10) {
            match state.admit(bytes, now) {
                Ok(()) => count += 1,
                Err(retry_at) => now = retry_at,
            }
        }
        count
    }

    #[test]
    fn stricter_of_iops_and_bandwidth_limits_applies() {
        assert_eq!(passed(1000, 0, 4096), 10_100);
        assert_eq!(passed(0, 1_000_000, 1000), 10_100);
        assert_eq!(passed(100, 1_000_000, 1000), 1010);
        assert_eq!(passed(1000, 100_000, 1000), 1010);
    }

    #[test]
    fn request_larger_than_burst_is_admitted() {
        assert_eq!(passed(0, 1 << 20, 4 << 20), 3);
    }

    #[tokio::test]
    async fn removing_limit_unblocks_waiting_requests() {
        let throttle = Throttle::default();
        throttle.set(IoLimits { iops: None, bandwidth: NonZeroU64::new(1) });
        throttle.pass(1 << 20).await;
        let mut waiting = std::pin::pin!(throttle.pass(1));
        assert!(futures_util::poll!(&mut waiting).is_pending());
        throttle.set(IoLimits::default());
        waiting.await;
    }
}
