//! Simulated networks with datagram loss, delay and arbitrary partitions.

use std::ops::Range;

use super::{Delay as _, MS};
use crate::random::Random;

/// Networks that connect the same nodes.
#[derive(Debug)]
pub struct Network {
    nodes: usize,
    networks: u8,
    /// The end time of each link's outage, by network, sender and receiver.
    cuts: Vec<u64>,
    /// The end time of heavy packet loss.
    pub lossy_until: u64,
    /// The end time of long delays.
    pub slow_until: u64,
}

impl Network {
    /// Creates `networks` networks between `nodes` nodes.
    #[must_use]
    pub fn new(nodes: usize, networks: u8) -> Self {
        let cuts = vec![0; usize::from(networks) * nodes * nodes];
        Self { nodes, networks, cuts, lossy_until: 0, slow_until: 0 }
    }

    fn link(&self, network: u8, from: usize, to: usize) -> usize {
        (usize::from(network) * self.nodes + from) * self.nodes + to
    }

    /// Cuts each link for which `lost(from, to)` holds, until `until`.
    pub fn cut(&mut self, until: u64, lost: impl Fn(usize, usize) -> bool) {
        self.cut_some(until, 0..self.networks, lost);
    }

    fn cut_some(&mut self, until: u64, networks: Range<u8>, lost: impl Fn(usize, usize) -> bool) {
        for network in networks {
            for from in 0..self.nodes {
                for to in (0..self.nodes).filter(|&to| to != from && lost(from, to)) {
                    let link = self.link(network, from, to);
                    self.cuts[link] = until;
                }
            }
        }
    }

    /// Creates a random partition until `until`.
    pub fn part(&mut self, random: &mut Random, until: u64) {
        let count = self.nodes;
        let (a, b) = (random.index(count), random.index(count));
        match random.below(10) {
            // Partition the nodes into two sides.
            0..=2 => {
                let side: Vec<bool> = (0..count).map(|_| random.one_in(2)).collect();
                self.cut(until, |from, to| side[from] != side[to]);
            }
            // One network fails, which should have no effect.
            3 => {
                let network = u8::try_from(random.below(self.networks.into())).unwrap();
                self.cut_some(until, network..network + 1, |_, _| true);
            }
            // Cut the link in one direction only.
            4 | 5 => self.cut(until, |from, to| from == a && to == b),
            6 => self.cut(until, |from, _| from == a),
            // Two nodes lose each other, but all others reach both.
            7 | 8 => self.cut(until, |from, to| (from, to) == (a, b) || (from, to) == (b, a)),
            // Cut random links.
            _ => {
                let links: Vec<bool> = (0..count * count).map(|_| random.one_in(3)).collect();
                self.cut(until, |from, to| links[from * count + to]);
            }
        }
    }

    /// Ends all partitions, heavy loss and long delays.
    pub fn heal(&mut self) {
        self.cuts.fill(0);
        (self.lossy_until, self.slow_until) = (0, 0);
    }

    /// The latency of a datagram sent now; `None` if it is lost.
    pub fn carry(&self, random: &mut Random, now: u64, network: u8, from: usize, to: usize) -> Option<u64> {
        let lost = now < self.cuts[self.link(network, from, to)]
            || now < self.lossy_until && random.one_in(3)
            || random.one_in(1_000);
        let late = now < self.slow_until && random.one_in(4);
        (!lost).then(|| (50..if late { 60 * MS } else { 350 }).choose(random))
    }
}
