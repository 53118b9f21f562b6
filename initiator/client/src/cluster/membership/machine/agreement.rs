//! The protocol by which nodes agree on a membership view.
//!
//! 1. A node that wants a different set of members than the current view proposes that set, by accepting a
//!    new [`Ballot`] itself.
//! 2. Each listed node accepts it if it reaches all listed nodes and does not prefer another set. A node
//!    supports one ballot at a time, and only moves to higher epochs.
//! 3. The ballot becomes a view once all its members have accepted it, if they have more than half of the
//!    votes. With exactly half, the proposer must first win the coordinators.
//!
//! At most one view therefore has enough support at any time. Any two majorities share a node, and a half of
//! the cluster can win the coordinators only if it shares a node with the previous winner
//! ([`super::coordinator`]).
//!
//! An excluded node may not know yet that it has lost support. So before accepting a ballot that excludes a
//! member, a node withdraws its support, and waits until that member acknowledges this or its lease expires
//! ([`Machine::lease`]). All nodes that hold a view then hold the same one, provided that their clock rates
//! agree within 2 %.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::clique::{Priority, clique};
use super::coordinator::Verdict;
use super::identity::SURVEY_EPOCH;
use super::peer::Peer;
use super::state::{Machine, Proposal, epoch, round};
use super::view::{Incarnation, QuorumBasis, View};
use super::wire::{Ballot, BallotStatus, Members};
use crate::cluster::keys::NodeId;

impl Machine {
    pub(super) fn agree(&mut self) {
        if self.yield_to_rivals() || self.suspects_duplicate() || !self.recover_epochs() {
            return;
        }
        self.accept();
        self.try_install();
        self.propose();
        self.record_view();
    }

    /// When this node's membership view expires because too few of its peers' votes remain valid. A peer's
    /// vote lasts for one lease period from the send time of the last heartbeat that the peer acknowledged.
    pub(super) fn lease(&self) -> Option<Duration> {
        let BallotStatus::Agreed(grounds) = self.ballot.status else { return None };
        let timing = self.config.timing;
        let confirmed = |node: &NodeId| {
            let peer = self.peers.get(node).filter(|peer| peer.linked && self.is_supported_by(peer))?;
            peer.confirmed
        };
        let others = self.ballot.members.keys().filter(|&&node| node != self.config.node);
        let mut support: Vec<(Duration, u32)> =
            others.filter_map(|node| Some((confirmed(node)?, self.votes_of(*node)))).collect();
        support.sort_unstable_by_key(|&(at, _)| Reverse(at));
        let mut votes = self.votes_of(self.config.node);
        if self.has_quorum(votes, grounds) {
            return Some(Duration::MAX);
        }
        support.into_iter().find_map(|(at, more)| {
            votes += more;
            self.has_quorum(votes, grounds).then(|| at + timing.lease())
        })
    }

    fn is_supported_by(&self, peer: &Peer) -> bool {
        peer.supports(self.config.node, self.incarnation) == Some(self.ballot.epoch)
    }

    pub(super) fn votes_of(&self, node: NodeId) -> u32 {
        self.config.nodes.get(&node).copied().map_or(0, u32::from)
    }

    fn votes(&self, members: &Members) -> u32 {
        members.keys().map(|&node| self.votes_of(node)).sum()
    }

    fn has_quorum(&self, votes: u32, grounds: QuorumBasis) -> bool {
        let half = 2 * votes == self.total_votes;
        2 * votes > self.total_votes || (half && matches!(grounds, QuorumBasis::Coordinators { .. }))
    }

    /// Whether `votes` is a majority, or exactly half in a cluster that has coordinator LUNs to break the
    /// tie.
    fn may_have_quorum(&self, votes: u32) -> bool {
        2 * votes > self.total_votes || (2 * votes == self.total_votes && self.config.coordinators > 0)
    }

    /// The incarnation of `node`, if it is this node or a peer with a working two-way link.
    fn linked_incarnation(&self, node: NodeId) -> Option<Incarnation> {
        if node == self.config.node {
            return Some(self.incarnation);
        }
        self.peers.get(&node).filter(|peer| peer.linked).map(|peer| peer.incarnation)
    }

    /// Whether two nodes both report a link to each other.
    fn linked(&self, a: NodeId, b: NodeId) -> bool {
        let hears = |from: NodeId, to: NodeId| {
            if from == self.config.node {
                return self.linked_incarnation(to).is_some();
            }
            let report =
                self.peers.get(&from).filter(|peer| peer.linked).and_then(|peer| peer.report.as_ref());
            let heard = report.and_then(|report| report.heard.get(&to));
            heard.is_some_and(|heard| heard.linked && Some(heard.incarnation) == self.linked_incarnation(to))
        };
        hears(a, b) && hears(b, a)
    }

    /// The members of the newest agreed membership view known to this node or to a connected peer.
    fn latest_members(&self) -> Members {
        let own = self.last_view.as_ref().map(|view| (view.epoch, &view.members));
        let reports = self.peers.values().filter(|peer| peer.linked).filter_map(|peer| peer.report.as_ref());
        let agreed = reports
            .map(|report| &report.ballot)
            .filter(|ballot| matches!(ballot.status, BallotStatus::Agreed(_)));
        let views = agreed.map(|ballot| (ballot.epoch, &ballot.members)).chain(own);
        views.max_by_key(|(epoch, _)| *epoch).map(|(_, members)| members.clone()).unwrap_or_default()
    }

    /// The nodes that this node would propose for the next membership view.
    fn desired_members(&self, view: &Members) -> Members {
        let me = self.config.node;
        let stays = |peer: &Peer| peer.linked && !peer.report.as_ref().is_some_and(|report| report.leaving);
        let there: BTreeSet<NodeId> =
            self.peers.iter().filter(|(_, peer)| stays(peer)).map(|(&node, _)| node).collect();
        let recent = self.config.timing.limit() / 2;
        let priority = |node: NodeId| Priority {
            member: self
                .linked_incarnation(node)
                .is_some_and(|incarnation| view.get(&node) == Some(&incarnation)),
            recent_contact: self
                .peers
                .get(&node)
                .is_none_or(|peer| peer.confirmed.is_some_and(|at| at + recent > self.now)),
        };
        let votes = |node: NodeId| self.config.nodes.get(&node).copied().unwrap_or_default();
        let nodes = clique(me, there, |a, b| self.linked(a, b), priority, votes);
        nodes.into_iter().filter_map(|node| Some((node, self.linked_incarnation(node)?))).collect()
    }

    /// Sums the votes of the nodes that appear in both `members` and `view` with the same incarnation.
    fn common_votes(&self, members: &Members, view: &Members) -> u32 {
        members
            .iter()
            .filter(|(node, incarnation)| view.get(node) == Some(incarnation))
            .map(|(&node, _)| self.votes_of(node))
            .sum()
    }

    /// Votes for the newest acceptable membership proposal (`Ballot`) that a peer has reported.
    fn accept(&mut self) {
        let reports = self.peers.values().filter(|peer| peer.linked).filter_map(|peer| peer.report.as_ref());
        let newer = reports.map(|report| &report.ballot).filter(|ballot| ballot.epoch > self.ballot.epoch);
        // Deduplicate by epoch, because most peers report the same ballot.
        let distinct: BTreeMap<u64, &Ballot> = newer.map(|ballot| (ballot.epoch, ballot)).collect();
        let named = distinct.into_values().filter(|ballot| {
            ballot.members.contains_key(&self.config.node)
                && ballot
                    .members
                    .iter()
                    .all(|(&node, &incarnation)| self.linked_incarnation(node) == Some(incarnation))
        });
        let mut named: Vec<Ballot> = named.cloned().collect();
        if named.is_empty() {
            return;
        }
        let view = self.latest_members();
        let desired = self.desired_members(&view);
        // A joining node must never displace a member. So reject proposals that retain fewer of the current
        // members' votes than our own proposal would. If ours would retain none, compare the total votes
        // instead.
        let kept = self.common_votes(&desired, &view);
        let least = if kept > 0 { 0 } else { self.votes(&desired) };
        named.retain(|ballot| {
            self.common_votes(&ballot.members, &view) >= kept && self.votes(&ballot.members) >= least
        });
        let Some(ballot) = named.into_iter().max_by_key(|ballot| ballot.epoch) else { return };
        if self.may_use(round(ballot.epoch)) && self.may_leave_ballot(&ballot.members) {
            self.take(Ballot { status: BallotStatus::Accepted, ..ballot });
        }
    }

    fn take(&mut self, ballot: Ballot) {
        self.ballot = ballot;
        self.highest = self.highest.max(self.ballot.epoch);
        (self.accepted_at, self.withdrawn, self.next_heartbeat) = (self.now, None, self.now);
        self.try_install();
    }

    /// Whether this node may switch its vote to a proposed view of `members`. It must wait while a node
    /// outside `members` may still rely on its previous vote, even a vote cast before a restart. If so, stops
    /// renewing that vote and schedules a retry.
    fn may_leave_ballot(&mut self, members: &Members) -> bool {
        // An unreachable peer outside `members` may still rely on a vote that this node cast before it
        // restarted, so wait for that vote to expire. Connected peers already know about the restart.
        let mut left_out = self.peers.iter().filter(|(node, _)| !members.contains_key(node));
        if self.predecessor_lease > self.now && left_out.any(|(_, peer)| !peer.linked) {
            self.try_at(self.predecessor_lease);
            return false;
        }
        let release = self.config.timing.release();
        let left_out = self.ballot.members.iter().filter(|&(node, incarnation)| {
            *node != self.config.node && members.get(node) != Some(incarnation)
        });
        let until = left_out.filter_map(|(node, incarnation)| {
            let peer = self.peers.get(node).filter(|peer| peer.incarnation == *incarnation)?;
            let report = peer.report.as_ref()?;
            let moved_on = report.leaving || report.ballot.epoch > self.ballot.epoch;
            let knows = self.withdrawn.is_some_and(|at| peer.confirmed > Some(at));
            let heard = peer.heard_at();
            (!moved_on && !knows).then(|| self.withdrawn.map_or(heard, |at| at.min(heard)) + release)
        });
        let Some(until) = until.max().filter(|&until| until > self.now) else { return true };
        self.withdraw();
        self.try_at(until);
        false
    }

    /// Stops supporting the accepted ballot.
    pub(super) const fn withdraw(&mut self) {
        if self.withdrawn.is_none() {
            self.withdrawn = Some(Duration::from_micros(self.stamp));
            self.ballot.status = BallotStatus::Withdrawn;
            self.next_heartbeat = self.now;
        }
    }

    fn try_at(&mut self, at: Duration) {
        self.propose_at = Some(self.propose_at.map_or(at, |before| before.min(at)));
    }

    /// Makes the accepted proposal the current membership view, once all its members have accepted it.
    fn try_install(&mut self) {
        if self.ballot.status != BallotStatus::Accepted
            || !self.ballot.members.contains_key(&self.config.node)
        {
            return;
        }
        let others = self.ballot.members.keys().filter(|&&node| node != self.config.node);
        let same = others.filter_map(|node| self.peers.get(node)).filter(|peer| self.is_supported_by(peer));
        // If a peer reports the proposal as agreed, all members have accepted it, so make it our view too.
        let mut installed = same.clone().filter_map(|peer| match peer.report.as_ref()?.ballot.status {
            BallotStatus::Agreed(grounds) => Some(grounds),
            BallotStatus::Accepted | BallotStatus::Withdrawn => None,
        });
        if let Some(grounds) = installed.next() {
            return self.install(grounds);
        }
        if same.count() + 1 < self.ballot.members.len() {
            return;
        }
        let votes = self.votes(&self.ballot.members);
        if self.has_quorum(votes, QuorumBasis::Majority) {
            self.install(QuorumBasis::Majority);
        } else if self.may_have_quorum(votes) && self.is_proposer() && self.racing != Some(self.ballot.epoch)
        {
            self.race();
        }
    }

    const fn is_proposer(&self) -> bool {
        self.ballot.epoch & 0xfff == self.config.node.number() as u64
    }

    fn race(&mut self) {
        let voters = |members: &Members| {
            members.keys().copied().filter(|&node| self.votes_of(node) > 0).collect::<BTreeSet<_>>()
        };
        let Ballot { epoch, ref members, status } = self.ballot;
        self.races.push_back(Proposal {
            epoch,
            nodes: voters(members),
            agreed: status != BallotStatus::Accepted,
            last_view: self.last_view.as_ref().map(|view| (view.epoch, voters(&view.members))),
        });
        self.racing = Some(epoch);
    }

    fn install(&mut self, grounds: QuorumBasis) {
        self.ballot.status = BallotStatus::Agreed(grounds);
        let Ballot { epoch, members, .. } = self.ballot.clone();
        self.last_view = Some(View { epoch, members, grounds });
        self.desired = None;
        // Schedule writing the new membership to the coordinator LUNs, so that either half can win the
        // tie-break if the cluster splits later, even after a restart. The proposer writes it at once, and
        // the other members check after a delay that it was written.
        let known = matches!(grounds, QuorumBasis::Coordinators { won, of } if won == of);
        let after = if self.is_proposer() { Duration::ZERO } else { self.config.timing.limit() };
        self.record_at = (self.config.coordinators > 0 && !known).then(|| self.now + after);
        self.next_heartbeat = self.now;
    }

    /// Handles the result of a `Race` on the coordinator LUNs.
    pub(super) fn finish_race(&mut self, verdict: Verdict) {
        self.highest = self.highest.max(verdict.newest);
        if self.racing.take_if(|epoch| *epoch == verdict.epoch).is_none() {
            return;
        }
        if verdict.epoch == SURVEY_EPOCH {
            return self.surveyed(verdict);
        }
        if self.ballot.epoch != verdict.epoch {
            return;
        }
        let of = u16::from(self.config.coordinators);
        if let BallotStatus::Agreed(grounds) = self.ballot.status {
            // This was not a tie-break, but a write of an agreed membership view to the coordinator LUNs.
            // Retry later if any of them was not updated.
            self.record_at = (verdict.won < of).then(|| self.now + self.config.timing.limit() * 5);
            // A reinstalled node has forgotten the epochs with which it won tie-breaks. Until a newer view
            // replaces that record, the other half cannot take over.
            if grounds == QuorumBasis::Majority && verdict.newest > verdict.epoch {
                self.outdated = Some(verdict.epoch);
            }
        } else if self.ballot.status == BallotStatus::Accepted && 2 * verdict.won > of {
            self.install(QuorumBasis::Coordinators { won: verdict.won, of });
        } else if verdict.newest <= verdict.epoch {
            // Against a newer record only a new ballot can win, so such a loss must not postpone one.
            self.lost_race = Some(self.now);
        }
    }

    /// Writes the agreed membership view to the coordinator LUNs once `record_at` has passed.
    fn record_view(&mut self) {
        let agreed = matches!(self.ballot.status, BallotStatus::Agreed(_));
        if self.record_at.take_if(|at| *at <= self.now).is_some() && agreed {
            self.race();
        }
    }

    /// Proposes a new membership view if the desired members differ from the current members, once this
    /// node's `proposal_delay` has passed.
    fn propose(&mut self) {
        let linked = self.peers.iter().filter(|(_, peer)| peer.linked).map(|(&node, _)| node);
        if !self.may_have_quorum(linked.chain([self.config.node]).map(|node| self.votes_of(node)).sum()) {
            self.desired = None;
            return;
        }
        let view = self.latest_members();
        let desired = self.desired_members(&view);
        let agreed = matches!(self.ballot.status, BallotStatus::Agreed(_))
            && self.ballot.members == desired
            && self.outdated != Some(self.ballot.epoch);
        let supports = |node: &NodeId| self.peers.get(node).is_none_or(|peer| self.is_supported_by(peer));
        if (agreed && desired.keys().all(supports)) || !self.may_have_quorum(self.votes(&desired)) {
            self.desired = None;
            return;
        }
        let since = match &self.desired {
            Some((same, since)) if *same == desired => *since,
            _ => self.now,
        };
        let due = since.max(self.not_before(&desired)) + self.proposal_delay(&desired, &view);
        self.desired = Some((desired.clone(), since));
        if self.now < due {
            return self.try_at(due);
        }
        let round = round(self.highest) + 1;
        if self.may_use(round) && self.may_leave_ballot(&desired) {
            self.desired = None;
            let epoch = epoch(round, self.config.node.number());
            self.take(Ballot { epoch, members: desired, status: BallotStatus::Accepted });
        }
    }

    /// The earliest time to propose the members `desired`. This node waits one failure timeout after
    /// accepting an identical proposal, and after losing its tie-break. Other proposals do not wait: a lost
    /// tie-break is retried continuously, and would keep two reconnected halves from ever merging.
    fn not_before(&self, desired: &Members) -> Duration {
        let limit = self.config.timing.limit();
        let under_way = self.ballot.status != BallotStatus::Withdrawn && self.ballot.members == *desired;
        let last_attempt = self.accepted_at.max(self.lost_race.unwrap_or_default());
        if under_way { last_attempt + limit } else { Duration::ZERO }
    }

    /// The delay before this node proposes a view. Delays are staggered, current members first and then by
    /// node number, so that normally only one node proposes. A proposal that adds nodes waits longer, in case
    /// more are joining.
    fn proposal_delay(&self, desired: &Members, view: &Members) -> Duration {
        let timing = self.config.timing;
        let mut order: Vec<(bool, NodeId)> =
            desired.iter().map(|(&node, incarnation)| (view.get(&node) != Some(incarnation), node)).collect();
        order.sort_unstable();
        let rank = order.iter().position(|&(_, node)| node == self.config.node).unwrap_or(order.len());
        let grows = order.iter().any(|(new, _)| *new);
        let settle = if grows { timing.interval * 2 } else { Duration::ZERO };
        settle + (timing.limit() / 2).saturating_mul(u32::try_from(rank).unwrap_or(u32::MAX))
    }
}
