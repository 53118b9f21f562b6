//! Whether this node may claim the LUNs of a group, and from whom.

use std::collections::BTreeSet;
use std::time::Duration;

use lunkeep_common::scsi::persistent::Key;

use super::Group;
use crate::cluster::keys::{ClaimKey, NodeId};
use crate::limits::FENCE_SLACK;
use crate::node_daemon::policy::desired_state::LastClaim;
use crate::node_daemon::policy::{ClaimRequest, Held, Moment, Placement, Situation, Standing};
use crate::node_daemon::settings::Isolated;

impl Group {
    /// Whether to claim the group now, and which key may be preempted.
    pub(super) fn claims(
        &self,
        now: Moment,
        situation: &Situation,
        placement: &Placement,
    ) -> Option<Option<Key>> {
        let due = situation.quorate
            && situation.complete
            && placement.owner == Some(self.me)
            && placement.holder.is_none()
            && self.detour.lent.is_none()
            // If the previous owner has left the cluster, wait for the takeover delay (`is_gone`), because
            // that node may still be running the group. This applies even if a helper node held the claim on
            // its behalf.
            && self.last.is_none_or(|last| situation.members.contains_key(&last) || self.is_gone(now, last, situation))
            && !self.waits_for_preferred_node(now, situation);
        if !due {
            return None;
        }
        match self.wants {
            Some(held) if self.is_free(now, held, situation) => Some(Some(Key(held.key))),
            _ if now < self.claim_at => None,
            // If the previous owner has left the cluster, preempt its last known reservation key right away,
            // without first trying a plain claim. It reported that key as a member, so even if it is an outsider
            // by now, the key belongs to a daemon that had this node's configuration.
            _ => {
                let gone = self.last.is_some_and(|last| !situation.members.contains_key(&last));
                Some(self.seen.filter(|_| gone))
            }
        }
    }

    /// The attempt that [`Action::Claim`](super::Action::Claim) asks for. `situation` is that of the last `plan`.
    pub fn claim_request(&self, over: Option<Key>, situation: &Situation) -> ClaimRequest {
        // Any other key on a later LUN fails the attempt, and `is_free` then decides as for the first LUN.
        let mut replaceable: BTreeSet<NodeId> = situation.members.keys().copied().collect();
        replaceable.extend(over.and_then(ClaimKey::of).map(|claim| claim.node));
        for &node in self.absent.keys() {
            if self.may_replace(self.planned, node, situation) && !self.is_silent_outsider(node, situation) {
                replaceable.insert(node);
            }
        }
        let last = situation.wishes.last_claim(&self.spec.name).max(self.observed_claim);
        let may_be_outdated = |last: LastClaim| !self.luns.contains(&last.lun) && !self.absent.is_empty();
        ClaimRequest {
            cluster: self.cluster,
            is_shared: self.spec.is_shared(),
            over,
            replaceable,
            least_epoch: last.map_or(0, |last| last.next_epoch(may_be_outdated(last))),
        }
    }

    /// Whether to wait for a preferred node. This applies only shortly after startup, when the whole cluster
    /// may be starting.
    fn waits_for_preferred_node(&self, now: Moment, situation: &Situation) -> bool {
        let young = self
            .first_planned_at
            .is_none_or(|first_planned_at| now.saturating_sub(first_planned_at) < self.join_wait);
        if self.spec.is_shared() {
            return false;
        }
        let mut before_me = self.spec.nodes.iter().take_while(|node| **node != self.me);
        young
            && before_me.any(|node| match situation.members.get(node) {
                // The preferred node is absent. Wait for it unless it has been a member before, in which case
                // it is considered failed.
                None => !self.met.contains(node),
                // The preferred node is a member. Wait for it if it has not yet reported a path to the LUNs,
                // since it may still be logging in.
                Some(_) => !self.seen_able.contains(node),
            })
    }

    /// Whether the claim `held` may be preempted. True if it belongs to this node, to a node that has been
    /// absent long enough (`is_gone`), or to a member that reports that it no longer uses the claim.
    fn is_free(&self, now: Moment, held: Held, situation: &Situation) -> bool {
        let Some(known) = held.claim().filter(|known| known.cluster == self.cluster) else {
            return false;
        };
        if known.node == self.me {
            return true;
        }
        match situation.members.get(&known.node) {
            Some(report) => {
                report.groups.get(&self.spec.name).is_some_and(|share| share.disowns == Some(held))
            }
            None => {
                self.may_replace(now, known.node, situation)
                    && self.outsider_behind(known, situation).is_none()
            }
        }
    }

    fn may_replace(&self, now: Moment, absent: NodeId, situation: &Situation) -> bool {
        self.is_gone(now, absent, situation) && !self.has_own_quorum(absent)
    }

    /// Whether `node`, which holds the LUN, took it while this node had quorum without it. Two sides with
    /// different configurations that cannot hear each other would otherwise take the LUN in turns.
    pub(super) fn has_own_quorum(&self, node: NodeId) -> bool {
        self.absent.get(&node).is_some_and(|since| Some(*since) <= self.lost_after)
    }

    /// Whether `node` has been absent long enough for this node to take over the group. With
    /// `Isolated::Stop`, the absent node must have had time to stop the group.
    fn is_gone(&self, now: Moment, node: NodeId, situation: &Situation) -> bool {
        let wait = match self.spec.isolated {
            Isolated::Run => Duration::ZERO,
            Isolated::Stop => self.self_fence + self.self_fence / 10 + FENCE_SLACK,
        };
        let since = self.absent.get(&node).copied().or(self.first_planned_at);
        situation.quorate && since.is_some_and(|since| now.saturating_sub(since) >= wait)
    }

    /// Whether this node must keep forwarding I/O for the group's owner.
    pub(super) fn is_needed(&self, now: Moment, situation: &Situation) -> bool {
        let Some(owner) = self.detour.lent else { return false };
        let leaving = situation.members.get(&self.me).is_some_and(|own| own.standing == Standing::Leaving);
        let needed = match situation.members.get(&owner) {
            Some(report) => report.groups.get(&self.spec.name).is_some_and(|share| share.phase.holds()),
            None => !self.is_gone(now, owner, situation),
        };
        needed && !leaving && !self.is_retiring()
    }
}
