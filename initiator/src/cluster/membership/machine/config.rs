//! The nodes of a cluster, their votes, and how fast silence is noticed.

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::time::Duration;

use crate::cluster::keys::NodeId;
use crate::limits::{COORDINATORS_MAX, HEARTBEAT_MAX, HEARTBEAT_MIN, MISSES_MAX, NETWORKS_MAX, NODES_MAX};

/// How fast silence is noticed. A node is suspected when it has confirmed nothing that was sent within the last
/// `interval` x `misses`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Time between two heartbeats.
    pub interval: Duration,
    /// Heartbeats that may be missed.
    pub misses: u32,
}

impl Timing {
    /// Silence is noticed within 1 s.
    pub const DEFAULT: Self = Self { interval: Duration::from_millis(200), misses: 5 };
    /// Within 200 ms: for networks and machines that never stall that long.
    pub const AGGRESSIVE: Self = Self { interval: Duration::from_millis(50), misses: 4 };

    /// The longest time after which silence is noticed.
    #[must_use]
    pub const fn limit(self) -> Duration {
        self.interval.saturating_mul(self.misses)
    }

    /// How long a node counts on what another one has confirmed: one heartbeat less than it takes to suspect that, so that its view lapses
    /// before others agree on one without it.
    pub(super) fn lease(self) -> Duration {
        self.limit().saturating_sub(self.interval)
    }

    /// After this time nobody counts any more on what was said before. Longer than the lease by a little more than 2 %, since clocks may differ by as much.
    pub(super) fn release(self) -> Duration {
        self.lease() + self.lease() / 45
    }
}

/// What all nodes of a cluster must have alike, but for `node`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Tag of the cluster: tells its reservation keys from those of others on the same unit.
    pub cluster: NonZeroU16,
    /// This node.
    pub node: NodeId,
    /// Every node of the cluster, this one too, with its votes: one each, unless some shall weigh more. A node without votes can be a member, and
    /// decides nothing.
    pub nodes: BTreeMap<NodeId, u16>,
    /// Networks over which each node reaches each other one.
    pub networks: u8,
    /// Coordinator units: none, one, three or five. Half of the votes decides only with them, so a cluster of two nodes needs one at least.
    pub coordinators: u8,
    /// How fast silence is noticed.
    pub timing: Timing,
}

/// Why a configuration is none.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The node is not among the nodes.
    #[error("node {0} is not among the nodes of the cluster")]
    Unlisted(NodeId),
    /// Too many nodes.
    #[error("{0} nodes, at most {NODES_MAX}")]
    Nodes(usize),
    /// No vote at all.
    #[error("no node has a vote")]
    Votes,
    /// No network, or too many.
    #[error("{0} networks, expected 1 to {NETWORKS_MAX}")]
    Networks(u8),
    /// Coordinators that cannot decide.
    #[error("{0} coordinators, expected none, or an odd number up to {COORDINATORS_MAX}")]
    Coordinators(u8),
    /// Heartbeats too fast or too slow.
    #[error("{}-ms heartbeats, expected {} to {} ms", .0.as_millis(), HEARTBEAT_MIN.as_millis(), HEARTBEAT_MAX.as_millis())]
    Interval(Duration),
    /// Too few or too many misses.
    #[error("{0} missed heartbeats, expected 2 to {MISSES_MAX}")]
    Misses(u32),
}

impl Config {
    /// Checks it.
    ///
    /// # Errors
    /// The first thing that is wrong.
    pub fn check(&self) -> Result<(), ConfigError> {
        let Self { cluster: _, node, nodes, networks, coordinators, timing } = self;
        if !nodes.contains_key(node) {
            return Err(ConfigError::Unlisted(*node));
        }
        if nodes.len() > NODES_MAX {
            return Err(ConfigError::Nodes(nodes.len()));
        }
        if self.votes() == 0 {
            return Err(ConfigError::Votes);
        }
        if !(1..=NETWORKS_MAX).contains(networks) {
            return Err(ConfigError::Networks(*networks));
        }
        if *coordinators > COORDINATORS_MAX || (*coordinators > 0 && coordinators % 2 == 0) {
            return Err(ConfigError::Coordinators(*coordinators));
        }
        if !(HEARTBEAT_MIN..=HEARTBEAT_MAX).contains(&timing.interval) {
            return Err(ConfigError::Interval(timing.interval));
        }
        if !(2..=MISSES_MAX).contains(&timing.misses) {
            return Err(ConfigError::Misses(timing.misses));
        }
        Ok(())
    }

    /// Of all that nodes must have alike to count each other's votes, and to know how long others count on theirs.
    pub(super) fn checksum(&self) -> u32 {
        let Self { cluster, nodes, coordinators, timing, .. } = self;
        let nodes = nodes.iter().flat_map(|(node, votes)| [node.number(), *votes]);
        let mut bytes: Vec<u8> = [cluster.get(), u16::from(*coordinators)]
            .into_iter()
            .chain(nodes)
            .flat_map(u16::to_be_bytes)
            .collect();
        bytes.extend(timing.interval.as_micros().to_be_bytes());
        bytes.extend(timing.misses.to_be_bytes());
        crc32c::crc32c(&bytes)
    }

    /// All votes.
    #[must_use]
    pub fn votes(&self) -> u32 {
        self.nodes.values().copied().map(u32::from).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn good() -> Config {
        let nodes = (1..=3).map(|number| (NodeId::new(number).unwrap(), 1)).collect();
        let node = NodeId::new(1).unwrap();
        Config {
            cluster: NonZeroU16::MIN,
            node,
            nodes,
            networks: 2,
            coordinators: 3,
            timing: Timing::DEFAULT,
        }
    }

    #[test]
    fn a_configuration_is_refused_for_what_is_wrong_with_it() {
        assert_eq!(good().check(), Ok(()));
        type Change = fn(&mut Config);
        let cases: [(Change, &str); 9] = [
            (|c| c.node = NodeId::new(9).unwrap(), "node 9 is not among the nodes of the cluster"),
            (|c| c.nodes.extend((1..=65).map(|n| (NodeId::new(n).unwrap(), 1))), "65 nodes, at most 64"),
            (|c| c.nodes.values_mut().for_each(|votes| *votes = 0), "no node has a vote"),
            (|c| c.networks = 0, "0 networks, expected 1 to 8"),
            (|c| c.coordinators = 2, "2 coordinators, expected none, or an odd number up to 5"),
            (|c| c.coordinators = 7, "7 coordinators, expected none, or an odd number up to 5"),
            (|c| c.timing.interval = Duration::from_millis(9), "9-ms heartbeats, expected 10 to 10000 ms"),
            (|c| c.timing.misses = 1, "1 missed heartbeats, expected 2 to 100"),
            (|c| c.timing.misses = 101, "101 missed heartbeats, expected 2 to 100"),
        ];
        for (change, expected) in cases {
            let mut config = good();
            change(&mut config);
            assert_eq!(config.check().unwrap_err().to_string(), expected);
        }
    }

    #[test]
    fn a_lease_is_over_in_time_on_a_clock_that_is_slow_by_two_in_a_hundred() {
        for interval in [HEARTBEAT_MIN, Timing::AGGRESSIVE.interval, Timing::DEFAULT.interval, HEARTBEAT_MAX]
        {
            for misses in 2..=MISSES_MAX {
                let timing = Timing { interval, misses };
                assert!(timing.release() * 100 > timing.lease() * 102, "{timing:?}");
            }
        }
    }

    #[test]
    fn silence_is_noticed_within_the_time_that_the_presets_promise() {
        assert_eq!(Timing::DEFAULT.limit(), Duration::from_secs(1));
        assert_eq!(Timing::AGGRESSIVE.limit(), Duration::from_millis(200));
    }
}
