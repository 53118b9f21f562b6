//! Handles the events of a group's LUNs: claims, paths and redirection.

use lunkeep_common::scsi::persistent::Key;

use super::{Group, Stage};
use crate::cluster::keys::NodeId;
use crate::limits::{CLAIM_PAUSE, STRANGER_PAUSE};
use crate::node_daemon::policy::{EventKind, Moment, Refusal, Verdict};
use crate::node_daemon::settings::LunSettings;

/// Introduces the command that takes a LUN from a foreign holder.
pub(super) const HANDOVER_ADVICE: &str = "if it is no longer in use, hand it over with";

impl Group {
    /// Records whether every LUN has a session. An error gives the reason why a LUN has none.
    pub fn path(&mut self, path: Result<(), String>) {
        let before = std::mem::replace(&mut self.path, path.is_ok());
        if path.is_ok() && !before {
            self.trouble = None;
        }
        self.no_path = path.err();
    }

    /// Records that the LUNs have been claimed with `epoch`. `is_member` is true if this node had quorum after it
    /// had claimed them.
    ///
    /// If `is_member` is false, a shared group is released at once. The other nodes may already have fenced
    /// this node, and they do so only once, so its newly registered reservation key would never be removed.
    pub fn claimed(&mut self, now: Moment, epoch: u32, is_member: bool) {
        if matches!(self.stage, Stage::Claiming | Stage::Receiving) {
            self.stage = Stage::Up;
            self.epoch = Some(epoch);
            self.begin_lease(now, epoch);
            (self.confirmed, self.suspended, self.path) = (now, false, true);
            self.failures_at_confirmation = self.failures.clone();
            self.seen = None;
            self.outsiders.refused_by = None;
            self.lost_after = None;
            self.trouble = None;
            let from =
                self.predecessor.take().map(|node| format!(", taken over from {}", self.names.node(node)));
            self.emit(EventKind::Claimed, None, format!("epoch {epoch}{}", from.unwrap_or_default()));
            self.arrive();
            if self.spec.is_shared() && !is_member {
                self.leave("the other nodes may have continued without this one".into());
            }
            self.advance(now);
        }
    }

    /// Handles a failed attempt to claim the LUNs.
    pub fn refused(&mut self, now: Moment, refusal: &Refusal) {
        if self.stage != Stage::Claiming {
            return;
        }
        self.stage = Stage::Away;
        self.claim_at = now + CLAIM_PAUSE;
        self.seen = None;
        // The error messages below suggest a recovery command. For a shared group it needs `--mode shared`,
        // because an exclusive claim would fence the other nodes that use the LUN.
        let mode = if self.spec.is_shared() { " --mode shared" } else { "" };
        let detail = match refusal {
            Refusal::Held(held) => match held.claim().filter(|known| known.cluster == self.cluster) {
                Some(known) => {
                    self.wants = Some(*held);
                    self.outsiders.refused_by = Some(known);
                    if self.has_own_quorum(known.node) {
                        self.trouble = Some(format!(
                            "{} took the LUN with a quorum of its own; give all nodes the same file, or run \
                             `cluster start {}` if that node is off",
                            self.names.node(known.node),
                            self.spec.name
                        ));
                    }
                    format!("it is held: {}", self.names.claim(known))
                }
                None => {
                    let who = format!(
                        "the LUN is in use with key {}, which does not belong to this cluster",
                        Key(held.key)
                    );
                    self.handle_foreign_holder(now, &who, mode)
                }
            },
            Refusal::Namesake(who) => {
                let who = format!(
                    "{who} (a `claim --cluster` command, or a copy of this cluster that needs its own name and LUNs)"
                );
                self.handle_foreign_holder(now, &who, "")
            }
            Refusal::Forgotten => {
                self.handle_foreign_holder(now, "the target has lost the LUN's reservations", mode)
            }
            Refusal::Raced => "another node claimed it first".to_owned(),
            Refusal::Unreachable(reason) => {
                self.path = false;
                self.trouble = Some(reason.clone());
                reason.clone()
            }
            Refusal::Failed(reason) => {
                self.trouble = Some(reason.clone());
                if let Verdict::Restart(at) = self.failures.record(now, &self.spec) {
                    self.claim_at = self.claim_at.max(at);
                }
                reason.clone()
            }
            Refusal::Unfit(reason) => {
                self.trouble = Some(reason.clone());
                self.failures.ban(now, &self.spec);
                reason.clone()
            }
        };
        self.emit(EventKind::Refused, None, detail);
    }

    /// Handles a LUN that an initiator outside the cluster holds.
    fn handle_foreign_holder(&mut self, now: Moment, who: &str, mode: &str) -> String {
        self.claim_at = now + STRANGER_PAUSE;
        let command = |lun: &LunSettings| {
            format!(
                "`lunkeep-initiator claim {} --cluster {:x}{mode} --force -- true`",
                lun.arguments(),
                self.cluster
            )
        };
        let commands: Vec<_> = self.spec.luns.iter().map(command).collect();
        let trouble = format!("{who}; {HANDOVER_ADVICE} {}", commands.join(" and "));
        self.trouble = Some(trouble.clone());
        trouble
    }

    /// Records that the target has confirmed the claim, in answer to checks that were sent at `sent` or later.
    pub fn confirmed(&mut self, sent: Moment) {
        self.confirmed = self.confirmed.max(sent);
        self.lease.renew(sent);
        self.detour.confirmed();
        self.failures_at_confirmation = self.failures.clone();
        if std::mem::take(&mut self.suspended) && self.stage == Stage::Up {
            self.emit(EventKind::Resumed, None, "");
        }
    }

    /// Records that I/O now goes through the helper node `through`, or directly to the target if `None`.
    pub fn redirected(&mut self, through: Option<NodeId>, epoch: Option<u32>) {
        self.epoch = epoch.or(self.epoch);
        self.detour.redirected(through);
        let how = through
            .map_or_else(|| "directly again".to_owned(), |node| format!("through {}", self.names.node(node)));
        self.emit(EventKind::Redirected, None, how);
    }

    /// Records that the helper node could not forward I/O.
    pub fn not_redirected(&mut self, now: Moment, reason: &str) {
        self.detour.refused(now);
        self.emit(EventKind::Redirected, None, format!("not possible: {}", self.names.substitute(reason)));
    }

    /// Records that fencing an absent node has failed, so that the next `plan` retries it.
    pub fn not_fenced(&mut self, node: NodeId) {
        self.fenced.remove(&node);
    }

    /// Records that this node holds the LUNs on behalf of node `to`. `None` clears that state.
    pub fn lent(&mut self, to: Option<NodeId>) {
        self.detour.lent(to);
    }

    /// Records that I/O is paused until the target confirms the claim.
    pub fn suspended(&mut self) {
        if !std::mem::replace(&mut self.suspended, true) && self.stage == Stage::Up {
            self.emit(EventKind::Suspended, None, "the target does not respond, or its state changed");
        }
    }

    /// Handles the loss of the claim by killing the group.
    pub fn lost(&mut self, now: Moment, reason: &str) {
        self.lost_after = Some(self.confirmed);
        self.lose_disk(now, EventKind::Lost, reason, "the claim was lost");
    }

    /// Kills the group after a LUN has lost unflushed writes, so that its resources recover as from a power
    /// failure.
    pub(crate) fn writes_lost(&mut self, now: Moment, reason: &str) {
        self.lose_disk(now, EventKind::WritesLost, reason, "its disk has failed");
    }

    fn lose_disk(&mut self, now: Moment, event: EventKind, reason: &str, why: &str) {
        let holds = matches!(self.stage, Stage::Up | Stage::Down | Stage::Killing { again: true });
        if holds {
            self.claim_at = now + CLAIM_PAUSE;
            // Forget the resource failures since the claim was last confirmed, because the loss of the disk
            // may have caused them.
            self.failures = self.failures_at_confirmation.clone();
            (0..self.spec.resources.len()).for_each(|place| self.resources.hold_back(place, Moment::ZERO));
            self.emit(event, None, self.names.substitute(reason));
            self.kill(why, false);
        }
    }

    /// Records that the LUNs have been released.
    pub fn released(&mut self, now: Moment, detail: &str) {
        if self.stage == Stage::Releasing {
            self.stage = Stage::Away;
            self.epoch = None;
            self.departures.reset();
            self.detour.redirected(None);
            (self.online, self.better, self.stuck, self.suspended) = (None, None, None, false);
            self.claim_at = self.claim_at.max(now);
            self.emit(EventKind::Released, None, self.names.substitute(detail));
        }
    }
}
