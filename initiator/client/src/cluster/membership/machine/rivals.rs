//! Keeps nodes with different configurations from having quorum at the same time.
//!
//! Such nodes do not count each other's votes, and majorities of two node lists need not overlap. So every
//! heartbeat carries its sender's [`Tenure`], and is answered even if the receiver does not list the sender.
//! A *rival* is a node with another configuration that has a view.
//!
//! * A node that hears a rival joins no view. The side that had quorum first keeps it.
//! * A view that forms within hearing of another configuration is on probation until that side has had time to
//!   notice. Of two views on probation, the one with the higher epoch stays.
//! * Two sides that could not hear each other may both have quorum. When they meet, neither uses its view until
//!   the older view has been given up. The newer one stays, because its nodes have taken the LUNs over.

use std::collections::BTreeSet;
use std::time::Duration;

use super::state::Machine;
use super::view::Incarnation;
use super::wire::{Body, Datagram, Tenure};
use crate::cluster::keys::NodeId;
use crate::limits::HEARTBEAT_MIN;

/// The failure timeouts for which a node defends an expired view. They cover a view change with a tie-break.
const LAPSE_LIMITS: u32 = 2;

/// The newest heartbeat of a node that has, or had, another configuration.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Outsider {
    incarnation: Incarnation,
    stamp: u64,
    heard: Duration,
    replied: Option<Duration>,
    rank: Rank,
}

/// Of two sides, the one with the higher rank keeps its view.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    tenure: Tenure,
    epoch: u64,
    configuration: u32,
}

impl Machine {
    /// Records what `datagram` says about another configuration. Returns whether its sender needs a reply.
    pub(super) fn hear_outsider(&mut self, datagram: &Datagram) -> bool {
        let &Datagram { from, incarnation, stamp, configuration, ref body } = datagram;
        let (Body::Heartbeat(heartbeat) | Body::Probe(heartbeat) | Body::Reply(heartbeat)) = body else {
            return false;
        };
        let differs = configuration != self.checksum;
        if !differs && !self.outsiders.contains_key(&from) {
            return false;
        }
        let known = self.outsiders.entry(from).or_default();
        // A reboot lowers the stamp and a reinstallation the incarnation. A replay raises neither.
        if stamp > known.stamp || incarnation > known.incarnation {
            let rank = Rank { tenure: heartbeat.tenure, epoch: heartbeat.ballot.epoch, configuration };
            self.dirty |= rank != known.rank;
            *known = Outsider { incarnation, stamp, heard: self.now, rank, ..*known };
        }
        let is_due = known.replied.is_none_or(|at| self.now >= at + HEARTBEAT_MIN);
        let replies = differs && is_due && !matches!(body, Body::Reply(_));
        if replies {
            known.replied = Some(self.now);
        }
        replies
    }

    fn ranks(&self) -> impl Iterator<Item = (NodeId, Rank)> {
        let limit = self.config.timing.limit();
        let heard = self.outsiders.iter().filter(move |(_, known)| self.now < known.heard + limit);
        heard.map(|(&node, known)| (node, known.rank)).filter(|(_, rank)| rank.configuration != self.checksum)
    }

    fn hears(&self, at_least: Tenure) -> bool {
        self.ranks().any(|(_, rank)| rank.tenure >= at_least)
    }

    /// The running nodes whose nodes, votes, coordinators or timers differ. They need not be in this node's list.
    #[must_use]
    pub fn excluded(&self) -> BTreeSet<NodeId> {
        self.ranks().map(|(node, _)| node).collect()
    }

    /// The nodes that report a quorum of their own. No LUN may be taken from them.
    #[must_use]
    pub fn rivals(&self) -> BTreeSet<NodeId> {
        let excluded = self.ranks().filter(|(_, rank)| rank.tenure >= Tenure::Lapsed).map(|(node, _)| node);
        // Halves with equal configurations both win a tie if their coordinators are different disks.
        let halves = self.peers.iter().filter(|&(&node, peer)| {
            self.view(self.now).is_some_and(|view| !view.has(node))
                && self.now < peer.heard_at() + self.config.timing.lease()
                && peer
                    .report
                    .as_ref()
                    .is_some_and(|report| report.tenure == Tenure::Holding && !report.leaving)
        });
        excluded.chain(halves.map(|(&node, _)| node)).collect()
    }

    /// Gives up this node's view if a rival outranks it. Returns whether it must stay out of all views.
    pub(super) fn yield_to_rivals(&mut self) -> bool {
        let own = Rank { tenure: self.tenure, epoch: self.ballot.epoch, configuration: self.checksum };
        let yields = self.ranks().any(|(_, rank)| rank.tenure > Tenure::None && rank > own);
        if yields {
            (self.tenure, self.record_at) = (Tenure::None, None);
            self.withdraw();
        }
        yields
    }

    /// Advances the tenure, given whether this node's view has enough support.
    pub(super) fn update_tenure(&mut self, is_supported: bool) {
        let (timing, age) = (self.config.timing, self.now.saturating_sub(self.tenure_since));
        let next = match (self.tenure, is_supported) {
            _ if self.leaving || self.usurped => Tenure::None,
            (Tenure::None, true) if self.hears(Tenure::None) => Tenure::Probation,
            (Tenure::Probation, true) if age < timing.release() || self.hears(Tenure::Probation) => {
                Tenure::Probation
            }
            (_, true) => Tenure::Holding,
            (Tenure::Holding, false) => Tenure::Lapsed,
            (Tenure::Lapsed, false) if age < timing.limit() * LAPSE_LIMITS => Tenure::Lapsed,
            (_, false) => Tenure::None,
        };
        if next != self.tenure {
            (self.tenure, self.tenure_since) = (next, self.now);
        }
    }

    /// Whether this node may act on its view, as far as other configurations are concerned.
    pub(super) fn is_uncontested(&self) -> bool {
        self.tenure >= Tenure::Lapsed && !self.hears(Tenure::Lapsed)
    }
}
