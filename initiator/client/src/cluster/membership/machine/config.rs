//! The cluster's nodes, votes and timers.

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::time::Duration;

use crate::cluster::keys::NodeId;
use crate::limits::{COORDINATORS_MAX, HEARTBEAT_MAX, HEARTBEAT_MIN, MISSES_MAX, NETWORKS_MAX, NODES_MAX};

/// The failure detector's timers. A peer is suspected if it has acknowledged no heartbeat sent within the
/// last `interval` × `misses`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Time between two heartbeats.
    pub interval: Duration,
    /// Heartbeats that may be missed.
    pub misses: u32,
}

impl Timing {
    /// Detects a failure within 1 s.
    pub const DEFAULT: Self = Self { interval: Duration::from_millis(200), misses: 5 };
    /// Detects a failure within 200 ms. For networks and machines that never stall that long.
    pub const AGGRESSIVE: Self = Self { interval: Duration::from_millis(50), misses: 4 };

    /// The failure timeout.
    #[must_use]
    pub const fn limit(self) -> Duration {
        self.interval.saturating_mul(self.misses)
    }

    /// How long a peer's vote for our membership view stays valid, from the send time of the last heartbeat
    /// that the peer acknowledged. This is one heartbeat interval less than the failure timeout, so that an
    /// isolated node's view expires before its peers form a new view.
    pub(super) fn lease(self) -> Duration {
        self.limit().saturating_sub(self.interval)
    }

    /// How long to wait until a peer's membership lease has certainly expired, allowing for 2 % of clock
    /// drift.
    pub(super) fn release(self) -> Duration {
        self.lease() + self.lease() / 45
    }
}

/// The membership configuration. Except for `node`, it must be the same on all nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The cluster's tag, which distinguishes its reservation keys from those of other clusters.
    pub cluster: NonZeroU16,
    /// This node.
    pub node: NodeId,
    /// The votes of all nodes, including this one. A node with zero votes can be a member, but does not count
    /// towards quorum.
    pub nodes: BTreeMap<NodeId, u16>,
    /// The number of networks that connect all nodes.
    pub networks: u8,
    /// The number of coordinator LUNs: 0, 1, 3 or 5. A partition with exactly half of the votes needs them
    /// for quorum, so a two-node cluster needs at least one.
    pub coordinators: u8,
    /// The failure detector's timers.
    pub timing: Timing,
}

/// An invalid [`Config`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// `node` is not in `nodes`.
    #[error("node {0} is not among the nodes of the cluster")]
    Unlisted(NodeId),
    /// Too many nodes.
    #[error("{0} nodes, at most {NODES_MAX}")]
    Nodes(usize),
    /// No node has a vote.
    #[error("no node has a vote")]
    Votes,
    /// No network, or too many.
    #[error("{0} networks, expected 1 to {NETWORKS_MAX}")]
    Networks(u8),
    /// An even number of coordinators, or too many.
    #[error("{0} coordinators, expected none, or an odd number up to {COORDINATORS_MAX}")]
    Coordinators(u8),
    /// The heartbeat interval is out of range.
    #[error("{}-ms heartbeats, expected {} to {} ms", .0.as_millis(), HEARTBEAT_MIN.as_millis(), HEARTBEAT_MAX.as_millis())]
    Interval(Duration),
    /// The number of misses is out of range.
    #[error("{0} missed heartbeats, expected 2 to {MISSES_MAX}")]
    Misses(u32),
}

impl Config {
    /// Validates the configuration.
    ///
    /// # Errors
    /// Returns the first field that is out of range.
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

    /// A checksum of the settings that must match on all nodes for votes and leases to be valid.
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

    /// The total of all nodes' votes.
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
    fn invalid_configurations_are_rejected() {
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
    fn wait_for_peer_lease_expiry_allows_for_clock_drift() {
        for interval in [HEARTBEAT_MIN, Timing::AGGRESSIVE.interval, Timing::DEFAULT.interval, HEARTBEAT_MAX]
        {
            for misses in 2..=MISSES_MAX {
                let timing = Timing { interval, misses };
                assert!(timing.release() * 100 > timing.lease() * 102, "{timing:?}");
            }
        }
    }

    #[test]
    fn presets_have_documented_timeouts() {
        assert_eq!(Timing::DEFAULT.limit(), Duration::from_secs(1));
        assert_eq!(Timing::AGGRESSIVE.limit(), Duration::from_millis(200));
    }
}
