//! Decides from the nodes' reports whether to claim, keep or release the group.

use std::collections::BTreeSet;

use super::reload::RETIRING;
use super::{Action, Group, Stage};
use crate::cluster::keys::{ClaimKey, KeyKind, NodeId};
use crate::node_daemon::policy::detour::Next;
use crate::node_daemon::policy::failures::Failures;
use crate::node_daemon::policy::{Eligibility, EventKind, Held, Moment, Placement, Share, Situation, choose};
use crate::node_daemon::settings::Failback;

impl Group {
    /// Decides from the cluster state whether to claim, keep or release the group, and queues the resulting
    /// actions.
    pub fn plan(&mut self, now: Moment, situation: &Situation) {
        self.adopt_settings();
        self.conflict = self.find_conflict(situation);
        self.observe(now, situation);
        self.observe_outsiders(situation);
        self.observe_lease(now, situation);
        self.fence(situation);
        let has_leftovers = self.plan_cleanup(now);
        let placement = choose(&self.spec, situation, self.me, &self.share(now));
        if self.detour.recall(self.is_needed(now, situation)) {
            self.actions.push_back(Action::Recall);
        }
        self.forget_arrival(situation);
        self.departures.is_pending = false;
        match self.stage {
            Stage::Away if has_leftovers => {}
            Stage::Receiving => self.continue_arrival(now, situation),
            Stage::Away => {
                if !self.answer_offer(now, situation)
                    && let Some(over) = self.claims(now, situation, &placement)
                {
                    self.request_lease(now);
                    self.wants = None;
                    self.stage = Stage::Claiming;
                    self.emit(EventKind::Claiming, None, "");
                    self.actions.push_back(Action::Claim { over });
                }
            }
            Stage::Up if now >= self.self_fence_at() => {
                self.kill("it has neither quorum nor a confirmed claim", false);
            }
            Stage::Up if self.has_newer_owner(situation) => self.lost(now, "another node has a later claim"),
            Stage::Up if self.departures.is_committed() => self.finish_departure(now, situation),
            Stage::Up => self.stay(now, situation, &placement),
            Stage::Killing { again: true } if placement.owner != Some(self.me) => {
                self.kill("it is no longer assigned to this node", false);
            }
            // Handle path loss even while the group's processes are being killed, because a process that is
            // blocked on an unreachable LUN cannot exit.
            Stage::Killing { again: true } => self.handle_lost_path(now, situation),
            _ => {}
        }
        self.advance(now);
    }

    fn observe(&mut self, now: Moment, situation: &Situation) {
        let Situation { quorate, members, wishes, .. } = situation;
        self.first_planned_at.get_or_insert(now);
        let slept = now.saturating_sub(self.planned) > self.self_fence / 2;
        if slept {
            self.claim_uncertain_at = now;
        }
        if slept || !*quorate {
            // Restart the takeover delay for all absent nodes. While this node was stalled or lacked quorum,
            // those nodes may have formed a majority and kept their resources running.
            self.absent.clear();
        }
        self.planned = now;
        if *quorate {
            self.quorate = now;
            self.met.extend(members.keys());
            let able = members.iter().filter(|(_, report)| {
                report.groups.get(&self.spec.name).is_some_and(|share| share.fitness != Eligibility::NoPath)
            });
            self.seen_able.extend(able.map(|(node, _)| node));
            self.absent.retain(|node, _| !members.contains_key(node));
            // Include nodes outside `nodes`, whose own configuration may let them run the group.
            for node in self.spec.nodes.iter().chain(&self.met).filter(|node| !members.contains_key(node)) {
                self.absent.entry(*node).or_insert(now);
            }
        }
        let pardons = wishes.pardons(&self.spec.name);
        if self.pardons.replace(pardons).is_some_and(|before| before != pardons) {
            (self.failures, self.failures_at_confirmation) = (Failures::default(), Failures::default());
            self.leftovers.pardon();
            self.lost_after = None;
            self.trouble = None;
            self.claim_at = now;
        }
        let stamp = wishes.stamp(&self.spec.name);
        if std::mem::replace(&mut self.stamp, stamp) != stamp {
            self.departures.forgive();
            self.migration_failure = None;
        }
        self.observe_blocks(wishes);
        self.answer(situation);
        let held = self.others(situation).into_iter().filter(|(_, share)| share.phase.holds());
        let seen = held.filter_map(|(node, share)| Some((node, share.epoch?, &share.luns)));
        let seen = seen.max_by_key(|(_, epoch, _)| *epoch);
        if let Some((node, epoch, luns)) = seen.filter(|_| !self.spec.is_shared()) {
            self.observe_claim(epoch, node, luns);
            self.outsiders.refused_by = None;
            // Another node now holds the group, so stop asking the previous holder for permission to preempt
            // its claim.
            self.wants = None;
            // The suggested command would now fence a healthy member.
            self.trouble.take_if(|trouble| trouble.contains(super::luns::HANDOVER_ADVICE));
            (self.last, self.predecessor) = (Some(node), Some(node));
            self.seen = Some(ClaimKey { cluster: self.cluster, node, kind: KeyKind::Exclusive, epoch }.key());
        }
    }

    /// Allows another node to preempt a leftover claim of this node, if that node is waiting for the LUN.
    /// This applies even if the group is no longer allowed on this node.
    ///
    /// Preemption is not allowed while any group on this node uses the same disk, because the LUN's address
    /// may now refer to another group's disk.
    pub fn answer(&mut self, situation: &Situation) {
        let unused = |held: &Held| {
            held.claim().is_some_and(|claim| claim.node == self.me) && !situation.in_use.contains(&held.disk)
        };
        let wanted = self.others(situation).into_iter().filter_map(|(_, share)| share.wants);
        self.disowns = wanted.filter(|_| self.is_away()).find(unused);
    }

    /// The other members' reports of the group.
    pub(super) fn others<'a>(&self, situation: &'a Situation) -> Vec<(NodeId, &'a Share)> {
        let others = situation.members.iter().filter(|(node, _)| **node != self.me);
        others.filter_map(|(node, report)| Some((*node, report.groups.get(&self.spec.name)?))).collect()
    }

    /// Whether another node reports a newer claim on the group. While this node has no path to the target, it
    /// can learn of a takeover only from the reports.
    fn has_newer_owner(&self, situation: &Situation) -> bool {
        let later = |share: &Share| share.phase.holds() && share.epoch > self.epoch;
        let others = self.others(situation);
        self.suspended && !self.spec.is_shared() && others.into_iter().any(|(_, share)| later(share))
    }

    /// Fences absent nodes from a shared group's LUNs.
    fn fence(&mut self, situation: &Situation) {
        self.fenced.retain(|node| !situation.members.contains_key(node));
        if self.stage != Stage::Up || !self.spec.is_shared() {
            return self.fenced.clear();
        }
        let gone = |node: &&NodeId| {
            situation.quorate && !situation.members.contains_key(*node) && !self.fenced.contains(*node)
        };
        let gone: BTreeSet<NodeId> = self.spec.nodes.iter().chain(&self.met).filter(gone).copied().collect();
        for node in gone {
            self.fenced.insert(node);
            self.actions.push_back(Action::Fence { node });
        }
    }

    /// Replans a running group: moves or stops it if it should no longer run on this node, and checks for a lost
    /// path.
    fn stay(&mut self, now: Moment, situation: &Situation, placement: &Placement) {
        if self.is_retiring() {
            return self.leave(RETIRING.to_owned());
        }
        let Some(owner) = placement.owner else { return self.stop_or_wait(now, situation) };
        self.check_destination(now, situation);
        if owner != self.me {
            self.move_to(now, owner, format!("it is assigned to {}", self.names.node(owner)), situation);
        } else if let Some(node) = self.failback(now, situation, placement) {
            self.move_to(now, node, format!("{} is preferred", self.names.node(node)), situation);
        } else {
            self.call_off("it is to stay here");
        }
        if self.stage == Stage::Up {
            self.handle_lost_path(now, situation);
        }
    }

    /// The preferred node to which the group should return now, if any.
    fn failback(&mut self, now: Moment, situation: &Situation, placement: &Placement) -> Option<NodeId> {
        let can_move = situation.quorate && situation.wishes.blockers(&self.spec.name).next().is_none();
        let best = placement.best.filter(|best| *best != self.me && can_move);
        self.better = best.map(|best| match self.better {
            Some((node, since)) if node == best => (node, since),
            _ => (best, now),
        });
        let (node, since) = self.better?;
        let Failback::After(wait) = self.spec.failback else { return None };
        let is_online = self.online.is_some() || self.departures.is_active();
        (is_online && now.saturating_sub(since) >= wait).then_some(node)
    }

    /// Redirects I/O or gives up the group when its LUNs are unreachable from here.
    pub(super) fn handle_lost_path(&mut self, now: Moment, situation: &Situation) {
        let others = Share { fitness: Eligibility::Failed, ..Share::default() };
        let other = self.suspended.then(|| {
            // Look for another node that can reach the LUNs. Exclude nodes whose I/O for this shared group is
            // paused, because they still report themselves as eligible after losing their path.
            let mut situation = situation.clone();
            situation
                .members
                .retain(|_, report| !report.groups.get(&self.spec.name).is_some_and(Share::is_paused));
            choose(&self.spec, &situation, self.me, &others).best
        });
        let other = other.flatten();
        self.stuck = if other.is_some() { self.stuck.or(Some(now)) } else { None };
        if let (Some(since), Some(helper)) = (self.stuck, other) {
            match self.detour.next(now, since, &self.spec) {
                Next::Wait => {}
                Next::Redirect => self.actions.push_back(Action::Redirect { helper }),
                Next::Move => {
                    self.path = false;
                    self.kill("the target does not respond, and another node has a path to it", false);
                }
            }
        }
    }
}
