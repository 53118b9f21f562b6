//! Limits the data in flight to what the link carries without a long queue.
//!
//! A connection is a FIFO in both directions. On a slow link, a full command window puts many seconds of data
//! ahead of heartbeats, pings and their responses, in socket and router buffers that neither end controls.
//!
//! The limit works like a delay-based congestion window. It follows the round-trip time of NOP-Outs, not the
//! latency of commands, so slow storage does not shrink it.

use std::time::{Duration, Instant};

use lunkeep_common::name::Cid;

use super::{FullFeature, Phase};
use crate::iscsi::commands::{Request, Transfer};

/// The initial and smallest window in bytes: 100 ms at 20 Mbit/s.
const WINDOW_MIN: u64 = 256 << 10;
/// The shortest transfer that is used to measure storage latency. Shorter transfers are parameter data, which
/// does not reach the storage.
const BLOCK_LEN_MIN: u64 = 512;
/// The queueing delay above which the window shrinks.
const DELAY_MAX: Duration = Duration::from_millis(100);
/// The pause between a probe's response and the next probe.
const PROBE_INTERVAL: Duration = Duration::from_millis(25);
/// Bytes added to a full pacing window each time a NOP-Out probe is answered promptly, so that a stalled
/// command does not block other commands. With one probe per [`PROBE_INTERVAL`], this allows 20 Mbit/s even
/// if no command completes.
const PROBE_GROWTH: u64 = 64 << 10;
/// The idle time after which the pacing window returns to its initial size, because network conditions may
/// have changed (RFC 5681 §4.1).
const RESTART_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Pacer {
    window: u64,
    in_flight: u64,
    /// The shortest round trip so far.
    base: Option<Duration>,
    /// The latency of the last command that transferred at least `BLOCK_LEN_MIN` bytes.
    latency: Duration,
    /// When the outstanding probe was sent.
    probe: Option<Instant>,
    next_probe: Instant,
    /// This field and the next two record when the link was last congested, when the window was last full,
    /// and when at least [`WINDOW_MIN`] bytes were last in flight.
    congested_at: Option<Instant>,
    full_at: Option<Instant>,
    loaded_at: Instant,
}

impl Pacer {
    const fn new(now: Instant) -> Self {
        Self {
            window: WINDOW_MIN,
            in_flight: 0,
            base: None,
            latency: Duration::ZERO,
            probe: None,
            next_probe: now,
            congested_at: None,
            full_at: None,
            loaded_at: now,
        }
    }

    const fn has_room(&self) -> bool {
        self.in_flight < self.window
    }

    pub(super) fn submitted(&mut self, bytes: u64, now: Instant) {
        if self.in_flight < WINDOW_MIN && now.saturating_duration_since(self.loaded_at) > RESTART_AFTER {
            self.window = WINDOW_MIN;
        }
        self.in_flight += bytes;
        self.note_load(now);
    }

    /// Records a command's completion. The window doubles per round trip while it is the bottleneck and the
    /// link is not congested.
    pub(super) fn ended(&mut self, bytes: u64, sent: Instant, now: Instant) {
        self.note_load(now);
        self.in_flight = self.in_flight.saturating_sub(bytes);
        if bytes >= BLOCK_LEN_MIN {
            self.latency = now.saturating_duration_since(sent);
        }
        let probe_is_late = self.delay(now).is_some_and(|delay| delay > DELAY_MAX);
        if self.full_at >= Some(sent) && self.congested_at < Some(sent) && !probe_is_late {
            self.window = self.window.saturating_add(bytes);
        }
    }

    fn note_load(&mut self, now: Instant) {
        if self.in_flight >= WINDOW_MIN {
            self.loaded_at = now;
        }
        if !self.has_room() {
            self.full_at = Some(now);
        }
    }

    /// The queueing delay of the outstanding NOP-Out probe: its age minus the shortest round-trip time.
    fn delay(&self, now: Instant) -> Option<Duration> {
        Some(now.saturating_duration_since(self.probe?).saturating_sub(self.base.unwrap_or_default()))
    }

    fn probe_answered(&mut self, now: Instant) {
        let Some(sent) = self.probe else { return };
        let round_trip = now.saturating_duration_since(sent);
        self.base = Some(self.base.map_or(round_trip, |base| base.min(round_trip)));
        let delay = self.delay(now).unwrap_or_default();
        (self.probe, self.next_probe) = (None, now + PROBE_INTERVAL);
        if delay > DELAY_MAX {
            // Shrink the window by the fraction `(delay - DELAY_MAX) / latency`, which removes just the
            // excess queueing. The rest of the window is needed to keep the storage busy.
            let latency = self.latency.max(delay);
            let kept = latency.saturating_sub(delay.saturating_sub(DELAY_MAX));
            let fitting = u128::from(self.window.min(self.in_flight)) * kept.as_nanos() / latency.as_nanos();
            self.window = u64::try_from(fitting).unwrap_or(u64::MAX).max(WINDOW_MIN);
            self.congested_at = Some(now);
        } else if !self.has_room() && self.congested_at < Some(sent) {
            self.window += PROBE_GROWTH;
        }
    }

    fn probe_time(&self) -> Option<Instant> {
        (self.in_flight >= WINDOW_MIN).then_some(self.next_probe)
    }
}

/// The bytes that a command moves over the link.
pub(super) fn data_len(request: &Request) -> u64 {
    match &request.transfer {
        Transfer::None => 0,
        Transfer::In(len) => (*len).into(),
        Transfer::Out(data) => data.len() as u64,
    }
}

impl FullFeature {
    /// Starts limiting the data in flight; see [`FullFeature::has_data_room`]. Call this before the first
    /// command, because it sends a ping to measure the round-trip time of the idle link.
    pub(crate) fn start_pacing(&mut self, now: Instant) {
        self.pacer = Some(Pacer::new(now));
        self.ping(self.main_cid(), now);
    }

    /// Whether the caller should submit more I/O. Urgent commands may be submitted regardless.
    pub(crate) fn has_data_room(&self) -> bool {
        self.pacer.as_ref().is_none_or(Pacer::has_room)
    }

    /// When the next probe is due.
    pub(super) fn probe_time(&self) -> Option<Instant> {
        let at = self.pacer.as_ref()?.probe_time()?;
        let cid = self.main_cid();
        (self.phase == Phase::Open && self.link(cid).is_some() && !self.has_liveness_probe(cid)).then_some(at)
    }

    pub(super) fn probe_if_due(&mut self, now: Instant) {
        if self.probe_time().is_some_and(|at| at <= now) {
            let tag = self.ping(self.main_cid(), now);
            // Extend the probe's deadline by `timing.silence`, the idle time before a normal keepalive ping.
            // Otherwise an unresponsive target would time out sooner with pacing than without.
            if let Some(exchange) = self.exchanges.get_mut(&tag) {
                exchange.deadline += self.timing.silence;
            }
        }
    }

    /// Returns the pacer, or `None` if `cid` is not the main connection. Only pings on the main connection
    /// are used to measure the round-trip time.
    fn pacer_of(&mut self, cid: Cid) -> Option<&mut Pacer> {
        let is_main = cid == self.main_cid();
        self.pacer.as_mut().filter(|_| is_main)
    }

    pub(super) fn ping_sent(&mut self, cid: Cid, now: Instant) {
        if let Some(pacer) = self.pacer_of(cid) {
            pacer.probe = Some(now);
        }
    }

    pub(super) fn ping_answered(&mut self, cid: Cid) {
        let now = self.now;
        if let Some(pacer) = self.pacer_of(cid) {
            pacer.probe_answered(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// A link of `rate` bytes per millisecond, followed by storage that takes `latency` ms for each command.
    struct Link {
        pacer: Pacer,
        now: Instant,
        free_at: Instant,
        rate: u64,
        latency: u64,
    }

    impl Link {
        fn new(rate: u64, latency: u64) -> Self {
            let now = Instant::now();
            let pacer = Pacer { base: Some(Duration::ZERO), ..Pacer::new(now) };
            Self { pacer, now, free_at: now, rate, latency }
        }

        /// Keeps up to 128 commands of `len` bytes in flight for 20 s. Returns the longest queue in
        /// milliseconds, and the link's utilisation in percent.
        fn load(&mut self, len: u64, paced: bool) -> (u128, u64) {
            let (mut commands, mut response) = (std::collections::VecDeque::new(), None);
            let (mut longest, mut moved) = (0, 0);
            for tick in 0.. {
                let loading = tick < 20_000;
                if !loading && commands.is_empty() && response.is_none() {
                    break;
                }
                self.now += Duration::from_millis(1);
                let now = self.now;
                if response.take_if(|at| *at <= now).is_some() {
                    self.pacer.probe_answered(now);
                }
                while let Some(&(sent, _)) = commands.front().filter(|(_, end)| *end <= now) {
                    commands.pop_front();
                    self.pacer.ended(len, sent, now);
                    moved += len * u64::from(loading);
                }
                while loading && commands.len() < 128 && (self.pacer.has_room() || !paced) {
                    self.pacer.submitted(len, now);
                    self.free_at = self.free_at.max(now) + Duration::from_micros(len * 1000 / self.rate);
                    commands.push_back((now, self.free_at + Duration::from_millis(self.latency)));
                }
                if response.is_none() && self.pacer.probe_time().is_some_and(|at| at <= now) {
                    (self.pacer.probe, response) = (Some(now), Some(self.free_at));
                }
                longest = longest.max(self.free_at.saturating_duration_since(now).as_millis());
            }
            (longest, moved * 100 / (self.rate * 20_000))
        }
    }

    #[test]
    fn pacing_keeps_queueing_delay_low_on_a_slow_link() {
        for (len, latency) in [(16 << 10, 1), (128 << 10, 1), (256 << 10, 20), (MIB, 1), (MIB, 50)] {
            let (queue, used) = Link::new(2500, latency).load(len, true);
            assert!(queue < 600 && used > 80, "{len} bytes, {latency} ms: queue {queue} ms, {used} %");
            assert!(Link::new(2500, latency).load(len, false).0 > 800, "control");
        }
    }

    #[test]
    fn pacing_does_not_throttle_a_fast_link_if_storage_is_slow() {
        for latency in [1, 100, 500] {
            let [(_, paced), (_, unpaced)] =
                [true, false].map(|on| Link::new(125_000, latency).load(MIB, on));
            assert!(paced * 100 >= unpaced * 75, "{latency} ms: {paced} % against {unpaced} %");
        }
    }

    #[test]
    fn pacing_window_is_reset_after_an_idle_period() {
        let mut link = Link::new(125_000, 100);
        link.load(MIB, true);
        assert!(link.pacer.window > 4 * MIB);
        link.now += 2 * RESTART_AFTER;
        link.rate = 2500;
        link.latency = 1;
        assert!(link.load(MIB, true).0 < 600);
    }
}
