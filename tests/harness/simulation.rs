//! A discrete-event simulator for clusters: virtual time, an event queue, and the nodes' hosts. [`network`]
//! models the links, [`members`] runs the membership protocol, and [`runs`] executes many seeds and control
//! runs.
//!
//! Times are in microseconds. A run is determined by its seed.

pub mod members;
pub mod network;
pub mod runs;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use crate::random::Random;
use runs::Findings;

/// Microseconds per millisecond.
pub const MS: u64 = 1_000;
const SECOND: u64 = 1_000 * MS;
const DAY: u64 = 86_400 * SECOND;

/// A fixed or random delay.
pub trait Delay {
    /// Draws the delay.
    fn choose(self, random: &mut Random) -> u64;
}

impl Delay for u64 {
    fn choose(self, _: &mut Random) -> u64 {
        self
    }
}

impl Delay for Range<u64> {
    fn choose(self, random: &mut Random) -> u64 {
        self.start + random.below(self.end - self.start)
    }
}

/// A node's host, which can crash, restart and pause, and has its own clock.
#[derive(Clone, Debug, Default)]
struct Host {
    alive: bool,
    /// The incarnation: the number of starts.
    life: u32,
    /// The last pause, and whether the clock stops during it.
    paused: Range<u64>,
    clock_stops: bool,
    /// The simulation time that the host's clock has not counted: before the host started, or during pauses.
    uncounted_time: u64,
    /// The offset added to the host's clock.
    ahead: u64,
    /// Clock drift in parts per million.
    drift_ppm: u64,
}

impl Host {
    /// How long the host's clock has been stopped during the latest pause, as of `now`.
    fn clock_stopped_time(&self, now: u64) -> u64 {
        if self.clock_stops { now.min(self.paused.end) - self.paused.start } else { 0 }
    }
}

#[derive(Debug)]
struct Due<E> {
    /// The node that receives the event. If `life` is set, only that incarnation of the node receives it.
    node: Option<usize>,
    life: Option<u32>,
    /// Boxed, because the queue moves its entries on each insertion and removal.
    event: Box<E>,
}

/// A run with events of type `E`. Iterating yields them in time order.
#[derive(Debug)]
pub struct Simulation<E> {
    /// The source of all randomness.
    pub random: Random,
    /// The time since the beginning.
    pub now: u64,
    /// The results so far.
    pub found: Findings,
    hosts: Vec<Host>,
    /// The pending events, ordered by due time and then by the order in which they were scheduled.
    due: BTreeMap<(u64, u64), Due<E>>,
    serial: u64,
}

impl<E> Simulation<E> {
    /// A run with `hosts` hosts, none started yet. Their clock rates agree to within 2 %.
    #[must_use]
    pub fn new(seed: u64, hosts: usize) -> Self {
        let mut random = Random::new(seed);
        let host = |_| Host { drift_ppm: random.below(20_000), ..Host::default() };
        let hosts = (0..hosts).map(host).collect();
        Self { random, now: 0, found: Findings::default(), hosts, due: BTreeMap::new(), serial: 0 }
    }

    fn schedule_event(
        &mut self,
        after: impl Delay,
        node: Option<usize>,
        life: Option<u32>,
        event: impl Into<E>,
    ) {
        let time = self.now + after.choose(&mut self.random);
        self.serial += 1;
        self.due.insert((time, self.serial), Due { node, life, event: Box::new(event.into()) });
    }

    /// Schedules a global event.
    pub fn at(&mut self, after: impl Delay, event: impl Into<E>) {
        self.schedule_event(after, None, None, event);
    }

    /// Schedules an event for a node. The event is delivered even if the node restarts first, but is dropped
    /// if the node is down when it is due.
    pub fn reach(&mut self, node: usize, after: impl Delay, event: impl Into<E>) {
        self.schedule_event(after, Some(node), None, event);
    }

    /// Schedules an event for the current incarnation of a node.
    pub fn own(&mut self, node: usize, after: impl Delay, event: impl Into<E>) {
        self.schedule_event(after, Some(node), Some(self.hosts[node].life), event);
    }

    /// Records an invariant violation. Only the first is kept.
    pub fn wrong(&mut self, what: impl std::fmt::Display) {
        let now = self.now;
        self.found.wrong.get_or_insert_with(|| format!("{what} (after {now} us)"));
    }

    /// Starts a node, with a random host uptime.
    pub fn start(&mut self, node: usize) {
        let ahead = if self.random.one_in(2) { 0..60 * SECOND } else { 0..90 * DAY }.choose(&mut self.random);
        let Host { life, drift_ppm, .. } = self.hosts[node];
        self.hosts[node] = Host {
            alive: true,
            life: life + 1,
            uncounted_time: self.now,
            ahead,
            drift_ppm,
            ..Host::default()
        };
    }

    /// Kills a node.
    pub fn kill(&mut self, node: usize) {
        self.hosts[node].alive = false;
    }

    /// Whether a node is running or paused.
    #[must_use]
    pub fn is_alive(&self, node: usize) -> bool {
        self.hosts[node].alive
    }

    /// A node's incarnation number.
    #[must_use]
    pub fn life(&self, node: usize) -> u32 {
        self.hosts[node].life
    }

    /// Whether a node is dead, or stays paused for longer than `time`.
    #[must_use]
    pub fn is_silent(&self, node: usize, time: u64) -> bool {
        !self.is_alive(node) || self.hosts[node].paused.end > self.now + time
    }

    /// Pauses a node, and optionally its clock, until `until`. Its events are deferred in order.
    pub fn pause(&mut self, node: usize, until: u64, clock_stops: bool) {
        if !self.is_silent(node, 0) {
            let (now, host) = (self.now, &mut self.hosts[node]);
            host.uncounted_time += host.clock_stopped_time(now);
            (host.paused, host.clock_stops) = (now..until, clock_stops);
        }
    }

    /// Resumes a paused node now.
    pub fn wake(&mut self, node: usize) {
        if self.hosts[node].paused.end <= self.now {
            return;
        }
        let until = std::mem::replace(&mut self.hosts[node].paused.end, self.now);
        let held_back = self.due.range((until, 0)..=(until, u64::MAX));
        let keys: Vec<_> =
            held_back.filter(|(_, due)| due.node == Some(node)).map(|(&(_, serial), _)| serial).collect();
        for serial in keys {
            if let Some(due) = self.due.remove(&(until, serial)) {
                self.due.insert((self.now, serial), due);
            }
        }
    }

    /// A node's clock, which is monotonic within an incarnation.
    #[must_use]
    pub fn clock(&self, node: usize) -> Duration {
        let host = &self.hosts[node];
        let seen = self.now - host.uncounted_time - host.clock_stopped_time(self.now);
        Duration::from_micros(host.ahead + seen + seen * host.drift_ppm / 1_000_000)
    }

    /// Advances a node's clock.
    pub fn leap(&mut self, node: usize, time: u64) {
        self.hosts[node].ahead += time;
    }

    /// A random majority of `nodes` nodes, often all of them. Node `last` is included only if all nodes are.
    pub fn most(&mut self, nodes: usize, last: usize) -> BTreeSet<usize> {
        let half = nodes / 2 + 1;
        let len = if self.random.one_in(2) { nodes } else { half + self.random.index(nodes - half + 1) };
        (last + 1..=last + len).map(|node| node % nodes).collect()
    }
}

impl<E> Iterator for Simulation<E> {
    type Item = E;

    fn next(&mut self) -> Option<E> {
        while let Some(((time, serial), due)) = self.due.pop_first() {
            self.now = time;
            let Some(host) = due.node.map(|node| &self.hosts[node]) else { return Some(*due.event) };
            if !host.alive || due.life.is_some_and(|life| life != host.life) {
                continue;
            }
            if host.paused.end <= time {
                return Some(*due.event);
            }
            // The event waits in the paused process's socket, and is lost if that process is killed.
            self.due.insert((host.paused.end, serial), Due { life: Some(host.life), ..due });
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_events_are_deferred_by_pause_and_dropped_by_restart() {
        let mut sim = Simulation::<&str>::new(1, 2);
        (0..2).for_each(|node| sim.start(node));
        sim.pause(0, u64::MAX, true);
        sim.reach(0, 10, "first");
        sim.own(0, 20, "second");
        sim.own(1, 30, "of a life that is over");
        sim.reach(1, 40, "third");
        sim.at(25, "elsewhere");
        let clock = sim.clock(0);
        assert_eq!(sim.next(), Some("elsewhere"));
        sim.start(1);
        assert_eq!(sim.clock(0), clock);
        sim.wake(0);
        assert_eq!(sim.by_ref().collect::<Vec<_>>(), ["first", "second", "third"]);
        assert_eq!(sim.now, 40);
        assert!(
            (clock + Duration::from_micros(15)..clock + Duration::from_micros(17)).contains(&sim.clock(0))
        );
    }
}
