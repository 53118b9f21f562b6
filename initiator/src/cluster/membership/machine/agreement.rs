//! How nodes agree on a view.
//!
//! 1. A node whose wish differs from the view proposes: it accepts a new [`Ballot`] itself, and says so.
//! 2. Who is named in it, hears all that are named, and would not rather keep somebody else, accepts it, and says so. A node has accepted one ballot
//!    at a time, and only ever goes on to one with a higher epoch.
//! 3. When all that are named have accepted, and have more than half of the votes, it is a view. With exactly half, the proposer asks the
//!    coordinators first.
//!
//! So of the views that there ever were, at most one has the support that it needs at any time: nodes support one each; and of two halves the
//! coordinators give the second one the lead only after a node of the first has gone on ([`super::coordinator`]).
//!
//! A node that is left out may not know yet that it has lost support. So nobody accepts a ballot without a node that may still count on it: who
//! wants to go on first withdraws, and waits until the other has confirmed that, or cannot count on anything any more ([`Machine::lease`]).
//! Therefore all nodes that hold a view at a time hold the same one, if their clocks run, and run alike to within 2 %.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::coordinator::Verdict;
use super::identity::SURVEY_EPOCH;
use super::peer::Peer;
use super::state::{Machine, Proposal, epoch, round};
use super::view::{Grounds, Incarnation, View};
use super::wire::{Ballot, Members, Standing};
use super::wish::{Merit, clique};
use crate::cluster::keys::NodeId;

impl Machine {
    pub(super) fn agree(&mut self) {
        if self.suspects_duplicate() || !self.recover_epochs() {
            return;
        }
        self.accept();
        self.conclude();
        self.propose();
        self.remind();
    }

    /// Until when the view has the support that it needs, as far as is known now.
    ///
    /// A node's support counts from when that was sent which it has confirmed.
    pub(super) fn lease(&self) -> Option<Duration> {
        let Standing::Agreed(grounds) = self.ballot.standing else { return None };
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
        if self.suffices(votes, grounds) {
            return Some(Duration::MAX);
        }
        support.into_iter().find_map(|(at, more)| {
            votes += more;
            self.suffices(votes, grounds).then(|| at + timing.lease())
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

    fn suffices(&self, votes: u32, grounds: Grounds) -> bool {
        let half = 2 * votes == self.total_votes;
        2 * votes > self.total_votes || (half && matches!(grounds, Grounds::Coordinators { .. }))
    }

    /// Whether this many votes may ever make a view.
    fn may_suffice(&self, votes: u32) -> bool {
        2 * votes > self.total_votes || (2 * votes == self.total_votes && self.config.coordinators > 0)
    }

    /// The life in which a node is known here.
    fn life(&self, node: NodeId) -> Option<Incarnation> {
        if node == self.config.node {
            return Some(self.incarnation);
        }
        self.peers.get(&node).filter(|peer| peer.linked).map(|peer| peer.incarnation)
    }

    /// Whether two nodes hear each other, as they say.
    fn linked(&self, a: NodeId, b: NodeId) -> bool {
        let hears = |from: NodeId, to: NodeId| {
            if from == self.config.node {
                return self.life(to).is_some();
            }
            let report =
                self.peers.get(&from).filter(|peer| peer.linked).and_then(|peer| peer.report.as_ref());
            let heard = report.and_then(|report| report.heard.get(&to));
            heard.is_some_and(|heard| heard.linked && Some(heard.incarnation) == self.life(to))
        };
        hears(a, b) && hears(b, a)
    }

    /// The members of the newest view that is known of.
    fn reference(&self) -> Members {
        let own = self.last_view.as_ref().map(|view| (view.epoch, &view.members));
        let reports = self.peers.values().filter(|peer| peer.linked).filter_map(|peer| peer.report.as_ref());
        let agreed = reports
            .map(|report| &report.ballot)
            .filter(|ballot| matches!(ballot.standing, Standing::Agreed(_)));
        let views = agreed.map(|ballot| (ballot.epoch, &ballot.members)).chain(own);
        views.max_by_key(|(epoch, _)| *epoch).map(|(_, members)| members.clone()).unwrap_or_default()
    }

    /// Whom this node would have in the cluster.
    fn wished(&self, view: &Members) -> Members {
        let me = self.config.node;
        let stays = |peer: &Peer| peer.linked && !peer.report.as_ref().is_some_and(|report| report.leaving);
        let there: BTreeSet<NodeId> =
            self.peers.iter().filter(|(_, peer)| stays(peer)).map(|(&node, _)| node).collect();
        let recent = self.config.timing.limit() / 2;
        let merit = |node: NodeId| Merit {
            member: self.life(node).is_some_and(|life| view.get(&node) == Some(&life)),
            lively: self
                .peers
                .get(&node)
                .is_none_or(|peer| peer.confirmed.is_some_and(|at| at + recent > self.now)),
        };
        let votes = |node: NodeId| self.config.nodes.get(&node).copied().unwrap_or_default();
        let nodes = clique(me, there, |a, b| self.linked(a, b), merit, votes);
        nodes.into_iter().filter_map(|node| Some((node, self.life(node)?))).collect()
    }

    /// Votes of those that are in both.
    fn common(&self, members: &Members, view: &Members) -> u32 {
        members
            .iter()
            .filter(|(node, life)| view.get(node) == Some(life))
            .map(|(&node, _)| self.votes_of(node))
            .sum()
    }

    /// Accepts the newest ballot of another node that is acceptable.
    fn accept(&mut self) {
        let reports = self.peers.values().filter(|peer| peer.linked).filter_map(|peer| peer.report.as_ref());
        let newer = reports.map(|report| &report.ballot).filter(|ballot| ballot.epoch > self.ballot.epoch);
        // Most peers report the same ballot.
        let distinct: BTreeMap<u64, &Ballot> = newer.map(|ballot| (ballot.epoch, ballot)).collect();
        let named = distinct.into_values().filter(|ballot| {
            ballot.members.contains_key(&self.config.node)
                && ballot.members.iter().all(|(&node, &life)| self.life(node) == Some(life))
        });
        let mut named: Vec<Ballot> = named.cloned().collect();
        if named.is_empty() {
            return;
        }
        let view = self.reference();
        let wish = self.wished(&view);
        // Nobody of the view is given up for somebody else; and without one, more is better.
        let kept = self.common(&wish, &view);
        let least = if kept > 0 { 0 } else { self.votes(&wish) };
        named.retain(|ballot| {
            self.common(&ballot.members, &view) >= kept && self.votes(&ballot.members) >= least
        });
        let Some(ballot) = named.into_iter().max_by_key(|ballot| ballot.epoch) else { return };
        if self.may_use(round(ballot.epoch)) && self.is_free(&ballot.members) {
            self.take(Ballot { standing: Standing::Accepted, ..ballot });
        }
    }

    fn take(&mut self, ballot: Ballot) {
        self.ballot = ballot;
        self.highest = self.highest.max(self.ballot.epoch);
        (self.accepted_at, self.withdrawn, self.next_beat) = (self.now, None, self.now);
        self.conclude();
    }

    /// Whether this node may go on to a ballot of `members`: nobody else counts on its support for the one that it has accepted, in this life or
    /// the one before. If somebody may, the support is withdrawn.
    fn is_free(&mut self, members: &Members) -> bool {
        // Who is linked knows of this life.
        let mut left_out = self.peers.iter().filter(|(node, _)| !members.contains_key(node));
        if self.bound_until > self.now && left_out.any(|(_, peer)| !peer.linked) {
            self.try_at(self.bound_until);
            return false;
        }
        let release = self.config.timing.release();
        let left_out = self
            .ballot
            .members
            .iter()
            .filter(|&(node, life)| *node != self.config.node && members.get(node) != Some(life));
        let until = left_out.filter_map(|(node, life)| {
            let peer = self.peers.get(node).filter(|peer| peer.incarnation == *life)?;
            let report = peer.report.as_ref()?;
            let gone_on = report.leaving || report.ballot.epoch > self.ballot.epoch;
            let knows = self.withdrawn.is_some_and(|at| peer.confirmed > Some(at));
            let heard = peer.heard_at();
            (!gone_on && !knows).then(|| self.withdrawn.map_or(heard, |at| at.min(heard)) + release)
        });
        let Some(until) = until.max().filter(|&until| until > self.now) else { return true };
        if self.withdrawn.is_none() {
            self.withdrawn = Some(Duration::from_micros(self.stamp));
            self.ballot.standing = Standing::Withdrawn;
            self.next_beat = self.now;
        }
        self.try_at(until);
        false
    }

    fn try_at(&mut self, at: Duration) {
        self.propose_at = Some(self.propose_at.map_or(at, |before| before.min(at)));
    }

    /// Makes a view of the ballot when all have accepted it.
    fn conclude(&mut self) {
        if self.ballot.standing != Standing::Accepted || !self.ballot.members.contains_key(&self.config.node)
        {
            return;
        }
        let others = self.ballot.members.keys().filter(|&&node| node != self.config.node);
        let same = others.filter_map(|node| self.peers.get(node)).filter(|peer| self.is_supported_by(peer));
        // One that has seen all of them accept is as good as all of them.
        let mut told = same.clone().filter_map(|peer| match peer.report.as_ref()?.ballot.standing {
            Standing::Agreed(grounds) => Some(grounds),
            Standing::Accepted | Standing::Withdrawn => None,
        });
        if let Some(grounds) = told.next() {
            return self.install(grounds);
        }
        if same.count() + 1 < self.ballot.members.len() {
            return;
        }
        let votes = self.votes(&self.ballot.members);
        if self.suffices(votes, Grounds::Majority) {
            self.install(Grounds::Majority);
        } else if self.may_suffice(votes) && self.is_mine() && self.racing != Some(self.ballot.epoch) {
            self.race();
        }
    }

    const fn is_mine(&self) -> bool {
        self.ballot.epoch & 0xfff == self.config.node.number() as u64
    }

    fn race(&mut self) {
        let voters = |members: &Members| {
            members.keys().copied().filter(|&node| self.votes_of(node) > 0).collect::<BTreeSet<_>>()
        };
        let Ballot { epoch, ref members, standing } = self.ballot;
        self.races.push_back(Proposal {
            epoch,
            nodes: voters(members),
            agreed: standing != Standing::Accepted,
            last_view: self.last_view.as_ref().map(|view| (view.epoch, voters(&view.members))),
        });
        self.racing = Some(epoch);
    }

    fn install(&mut self, grounds: Grounds) {
        self.ballot.standing = Standing::Agreed(grounds);
        let Ballot { epoch, members, .. } = self.ballot.clone();
        self.last_view = Some(View { epoch, members, grounds });
        self.wish = None;
        // The coordinators are to know of it, so that any half of these nodes can win them later, also after a restart. The proposer tells them; the
        // others look a moment later.
        let known = matches!(grounds, Grounds::Coordinators { won, of } if won == of);
        let after = if self.is_mine() { Duration::ZERO } else { self.config.timing.limit() };
        self.record_at = (self.config.coordinators > 0 && !known).then(|| self.now + after);
        self.next_beat = self.now;
    }

    /// The coordinators have judged.
    pub(super) fn judged(&mut self, verdict: Verdict) {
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
        if matches!(self.ballot.standing, Standing::Agreed(_)) {
            // A view that they were told of.
            self.record_at = (verdict.won < of).then(|| self.now + self.config.timing.limit() * 5);
        } else if self.ballot.standing == Standing::Accepted && 2 * verdict.won > of {
            self.install(Grounds::Coordinators { won: verdict.won, of });
        } else {
            self.lost_race = Some(self.now);
        }
    }

    /// Tells the coordinators of the view, if it is time.
    fn remind(&mut self) {
        let agreed = matches!(self.ballot.standing, Standing::Agreed(_));
        if self.record_at.take_if(|at| *at <= self.now).is_some() && agreed {
            self.race();
        }
    }

    /// Proposes another view when one is wished for, and it is this node's turn.
    fn propose(&mut self) {
        let linked = self.peers.iter().filter(|(_, peer)| peer.linked).map(|(&node, _)| node);
        if !self.may_suffice(linked.chain([self.config.node]).map(|node| self.votes_of(node)).sum()) {
            self.wish = None;
            return;
        }
        let view = self.reference();
        let wish = self.wished(&view);
        let agreed = matches!(self.ballot.standing, Standing::Agreed(_)) && self.ballot.members == wish;
        let supports = |node: &NodeId| self.peers.get(node).is_none_or(|peer| self.is_supported_by(peer));
        if (agreed && wish.keys().all(supports)) || !self.may_suffice(self.votes(&wish)) {
            self.wish = None;
            return;
        }
        let since = match &self.wish {
            Some((same, since)) if *same == wish => *since,
            _ => self.now,
        };
        let due = since.max(self.not_before(&wish)) + self.turn(&wish, &view);
        self.wish = Some((wish.clone(), since));
        if self.now < due {
            return self.try_at(due);
        }
        let round = round(self.highest) + 1;
        if self.may_use(round) && self.is_free(&wish) {
            self.wish = None;
            let epoch = epoch(round, self.config.node.number());
            self.take(Ballot { epoch, members: wish, standing: Standing::Accepted });
        }
    }

    /// The same wish is under way already, or agreed on and not heard of from all, or the coordinators have refused: this is given time.
    fn not_before(&self, wish: &Members) -> Duration {
        let limit = self.config.timing.limit();
        let under_way = self.ballot.standing != Standing::Withdrawn && self.ballot.members == *wish;
        let again = if under_way { self.accepted_at + limit } else { Duration::ZERO };
        again.max(self.lost_race.map_or(Duration::ZERO, |at| at + limit))
    }

    /// How long a wish has to last before this node proposes: nodes of the view come first, then lower numbers, so that one does as a rule. Who
    /// only leaves others out does not wait; who takes some in waits for more of them.
    fn turn(&self, wish: &Members, view: &Members) -> Duration {
        let timing = self.config.timing;
        let mut order: Vec<(bool, NodeId)> =
            wish.iter().map(|(&node, life)| (view.get(&node) != Some(life), node)).collect();
        order.sort_unstable();
        let rank = order.iter().position(|&(_, node)| node == self.config.node).unwrap_or(order.len());
        let grows = order.iter().any(|(new, _)| *new);
        let settle = if grows { timing.interval * 2 } else { Duration::ZERO };
        settle + (timing.limit() / 2).saturating_mul(u32::try_from(rank).unwrap_or(u32::MAX))
    }
}
