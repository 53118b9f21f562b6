//! Admission of a node whose state file was lost, restored or copied.
//!
//! **Incarnation.** A heartbeat replaces the receiver's record of its sender. So a starting node sends a peer
//! only probes, which change nothing, until it has seen that peer's record of it:
//!
//! | The peer's record | Conclusion |
//! |---|---|
//! | keeps changing | Another machine is running as this node, and this one gives up. |
//! | has this incarnation or a higher one | State was lost. The node restarts with a higher incarnation. |
//! | has a lower one, or is missing | The node starts to send heartbeats. |
//!
//! **Epochs.** A node without state does not know which ballots it accepted. Majorities are still exclusive,
//! because a starting node waits until the leases of its previous incarnation have expired. Coordinators,
//! however, order ties by epoch. Where ties are possible, the node therefore votes only after it has learned
//! the highest epoch from peers with half of the votes, which overlap every majority, or has allocated
//! higher epochs on unused coordinators ([`super::coordinator`]). Until then it stores zero rounds.

use std::time::Duration;

use super::config::{Config, Timing};
use super::coordinator::Verdict;
use super::event::Event;
use super::state::{Machine, Proposal, round};
use super::view::Incarnation;
use super::wire::Heard;
use crate::cluster::keys::NodeId;

/// A reserved epoch that turns a `Proposal` into a survey of the coordinator LUNs.
pub(super) const SURVEY_EPOCH: u64 = 0;

/// Progress of the identity check with one peer. The check examines what the peer remembers about this node's
/// ID, to detect that our state file was lost or that a clone of this node is running.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Check {
    /// Nothing has been received from the peer.
    #[default]
    Pending,
    /// The peer has recently heard from another process with this node's ID, which may still be running.
    Watching(Watch),
    /// The check has passed, so this node sends the peer heartbeats instead of probes.
    Passed,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Watch {
    record: (Incarnation, u32),
    started: Duration,
    changed: Duration,
    received: Duration,
}

impl Check {
    pub(super) const fn has_passed(self) -> bool {
        matches!(self, Self::Passed)
    }

    /// Returns the data of the `Watching` state, unless the peer has been silent for the failure timeout.
    fn watch(self, now: Duration, timing: Timing) -> Option<Watch> {
        match self {
            Self::Watching(watch) if now < watch.received + timing.limit() => Some(watch),
            _ => None,
        }
    }
}

impl Config {
    /// Whether this node could be a voting member of a network partition that has exactly half of the votes,
    /// and so needs the coordinator LUNs to break the tie.
    pub(super) fn can_tie(&self) -> bool {
        let own = self.nodes.get(&self.node).copied().map_or(0, u32::from);
        self.coordinators > 0 && self.votes().is_multiple_of(2) && (1..=self.votes() / 2).contains(&own)
    }
}

impl Machine {
    /// Checks what peer `from` knows about this node's ID, to detect a duplicate node or a lost state file.
    /// `record` is the entry for this node in the peer's heartbeat or probe. Returns whether the check has
    /// passed.
    pub(super) fn check_record(&mut self, from: NodeId, record: Option<Heard>) -> bool {
        let (now, timing) = (self.now, self.config.timing);
        let Some(check) = self.checks.get_mut(&from) else { return false };
        let known = record.map(|record| record.incarnation);
        if check.has_passed() && known <= Some(self.incarnation) {
            return true;
        }
        if self.usurped {
            return false;
        }
        let watch = check.watch(now, timing);
        // The peer may be receiving heartbeats from another process with this node's ID, so watch whether its
        // entry for the ID keeps changing. If the identity check had already passed, that process has just
        // started, so watch the entry even if the peer reports no link to it yet.
        if let Some(heard) = record.filter(|heard| heard.linked || watch.is_some() || check.has_passed()) {
            let record = (heard.incarnation, heard.echo);
            let started = watch.map_or(now, |watch| watch.started);
            let changed = watch.filter(|watch| watch.record == record).map_or(now, |watch| watch.changed);
            *check = Check::Watching(Watch { record, started, changed, received: now });
            if changed >= started + timing.limit() * 2 {
                self.give_up(heard.incarnation);
            }
            if heard.linked || now < changed + (timing.limit() / 2).max(timing.interval * 3 / 2) {
                return false;
            }
        }
        match known.filter(|&known| known >= self.incarnation) {
            Some(known @ Incarnation(u32::MAX)) => self.give_up(known),
            Some(known) => self.reincarnate(known),
            None => {
                self.checks.insert(from, Check::Passed);
                // Delay the heartbeat briefly. In a large cluster the identity checks with many peers pass at
                // about the same time, and one round of heartbeats can then serve all those peers.
                self.next_heartbeat = self.next_heartbeat.min(now + timing.interval / 4);
                return true;
            }
        }
        false
    }

    fn give_up(&mut self, known: Incarnation) {
        self.usurped = true;
        self.events.push_back(Event::Usurped { known });
    }

    /// Whether another machine may be running as this node, according to some peer.
    pub(super) fn suspects_duplicate(&self) -> bool {
        self.usurped || self.checks.values().any(|check| check.watch(self.now, self.config.timing).is_some())
    }

    /// Whether peers have had time to respond, and none has reported a duplicate of this node.
    pub(crate) fn is_unique(&self) -> bool {
        let timing = self.config.timing;
        let answered = self.checks.values().any(|check| check.has_passed());
        let waited = self.now >= self.started + if answered { timing.interval * 2 } else { timing.limit() };
        (waited || self.checks.values().all(|check| check.has_passed())) && !self.suspects_duplicate()
    }

    /// Whether the node must still learn the cluster's highest epoch before it may vote.
    pub(crate) const fn is_recovering(&self) -> bool {
        self.survey_at.is_some()
    }

    /// Returns whether this node may vote. A node without stored state must first learn the highest
    /// membership epoch from its peers, or find the coordinator LUNs still unused. Until then, this queries
    /// the LUNs periodically.
    pub(super) fn recover_epochs(&mut self) -> bool {
        let Some(survey_at) = self.survey_at else { return true };
        let linked = self.peers.iter().filter(|(_, peer)| peer.linked);
        if 2 * linked.map(|(&node, _)| self.votes_of(node)).sum::<u32>() >= self.total_votes {
            self.finish_recovery();
            return true;
        }
        if self.now >= survey_at && self.racing.is_none() {
            self.racing = Some(SURVEY_EPOCH);
            let nodes = self.config.nodes.keys().copied().filter(|&node| self.votes_of(node) > 0).collect();
            self.races.push_back(Proposal { epoch: SURVEY_EPOCH, nodes, agreed: false, last_view: None });
        }
        false
    }

    /// Handles the result of the query for unused coordinator LUNs; `verdict.won` is their number. If a
    /// majority is unused, this node may vote. Otherwise the query is repeated later.
    pub(super) fn surveyed(&mut self, verdict: Verdict) {
        if 2 * verdict.won > u16::from(self.config.coordinators) {
            self.finish_recovery();
        } else if let Some(at) = &mut self.survey_at {
            *at = self.now + self.config.timing.limit();
        }
    }

    fn finish_recovery(&mut self) {
        self.survey_at = None;
        self.reserve_rounds(round(self.highest));
    }
}

#[cfg(test)]
mod tests;
