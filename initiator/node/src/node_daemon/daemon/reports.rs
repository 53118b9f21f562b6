//! Reads the other nodes' reports, and publishes this node's report and status.

use std::collections::BTreeMap;

use super::Daemon;
use super::slot::Slot;
use crate::cluster::keys::NodeId;
use crate::limits::REPORT_WAIT;
use crate::node_daemon::journal::LOG_TARGET;
use crate::node_daemon::networks::Networks;
use crate::node_daemon::policy::{EventKind, Moment, Report, Share, Situation, Standing, marks, unshared};
use crate::node_daemon::status::{Readiness, Status};

impl Daemon {
    /// Reads the current membership view and the nodes' reports. The view must be polled, because it can
    /// expire without a membership event.
    pub(super) fn read_reports(&mut self) {
        let snapshot = self.snapshots.borrow_and_update().clone();
        let view = snapshot.view().cloned();
        if view != self.view {
            match &view {
                Some(view) => {
                    let names: Vec<_> = view.members.keys().map(|node| self.cluster.name_of(*node)).collect();
                    self.journal
                        .record_node(EventKind::View, format!("{} ({})", view.epoch, names.join(", ")));
                }
                None if !snapshot.rivals.is_empty() => {
                    self.journal
                        .record_node(EventKind::NoView, "nodes with another configuration have quorum");
                }
                None => self.journal.record_node(EventKind::NoView, "too few nodes can reach each other"),
            }
            self.view = view;
        }
        for (node, state) in snapshot.states {
            let known = self.reports.get(&node);
            if known.is_some_and(|(known, _)| *known == state) {
                continue;
            }
            let mut report = Report::of(&state.payload);
            if let Some(report) = &mut report {
                // Drop entries for unconfigured groups and nodes before merging. Otherwise a node with a
                // different configuration would reintroduce them.
                report.wishes.prune(&self.cluster);
            }
            let name = self.cluster.name_of(node);
            let before = known.map(|(_, report)| report.as_ref().map(|report| report.config));
            let config = report.as_ref().map(|report| report.config);
            if config != Some(self.checksum) && before != Some(config) {
                let what = if config.is_some() {
                    "has a different configuration"
                } else {
                    "sends messages that this version cannot read"
                };
                self.journal.record_node(EventKind::Differs, format!("{name} {what}"));
            }
            if report.as_ref().is_some_and(|report| self.wishes.merge(&report.wishes)) {
                // Restore the entry for this node's initiator port. The merge may have overwritten it with an
                // entry from another machine that once had the same node number.
                self.wishes.set_origin(self.me, self.origin);
                self.keeper.keep(&self.wishes, None);
            }
            self.reports.insert(node, (state, report));
        }
        self.member.identities().set_marks(marks(&self.cluster, &self.wishes));
        let peers = &self.factory.context.peers;
        peers.set_former(self.wishes.former_origins());
        peers.learn(self.wishes.origins().map(|(node, origin)| (node, Some(origin))).collect());
    }

    /// Collects the cluster state on which placement decisions are based.
    pub(super) fn situation(&mut self, now: Moment) -> Situation {
        let members = match &self.view {
            Some(view) => view.members.clone(),
            None => BTreeMap::new(),
        };
        let here = self.slots.iter().filter(|slot| !slot.group.is_away());
        let (excluded, rivals) = {
            let snapshot = self.snapshots.borrow();
            (snapshot.excluded.clone(), snapshot.rivals.clone())
        };
        let missing = self.checks.missing_addresses();
        let networks = Networks::new(&self.cluster, self.me, &self.snapshots.borrow(), missing);
        let mut situation = Situation {
            in_use: here.flat_map(|slot| &slot.disks).copied().collect(),
            quorate: self.view.is_some(),
            complete: rivals.is_empty(),
            members: [(self.me, self.report(now))].into(),
            wishes: self.wishes.clone(),
            departed: BTreeMap::new(),
            excluded,
            rivals,
            ended: self.ended_claims(),
            networks,
        };
        self.silent.retain(|node, _| members.contains_key(node));
        for (node, life) in members.into_iter().filter(|(node, _)| *node != self.me) {
            match self.reports.get(&node).filter(|(state, _)| state.incarnation >= life) {
                Some((_, Some(report))) => {
                    self.silent.remove(&node);
                    situation.members.insert(node, report.clone());
                }
                _ => {
                    let since = *self.silent.entry(node).or_insert(now);
                    situation.complete &= now.saturating_sub(since) >= REPORT_WAIT;
                }
            }
        }
        let others = self.reports.iter().filter(|(node, _)| !situation.members.contains_key(node));
        situation.departed =
            others.filter_map(|(node, (_, report))| Some((*node, report.clone()?))).collect();
        let unshared = unshared(&self.cluster, &situation, self.me);
        self.member.identities().set_unshared(unshared.map(|(coordinator, _)| coordinator).collect());
        situation
    }

    fn report(&self, now: Moment) -> Report {
        let shares = self.slots.iter().filter_map(|Slot { group, storage, obstacle, .. }| {
            let obstacle = obstacle.clone().or_else(|| self.checks.obstacle(&group.spec().name));
            let share = Share { obstacle, ..group.share(now) };
            let is_reported = storage.is_some() || share.disowns.is_some();
            is_reported.then(|| (group.spec().name.clone(), share))
        });
        Report {
            standing: self.standing,
            config: self.checksum,
            cgroups: self.factory.guards.have_cgroups(),
            groups: shares.collect(),
            coordinators: self.checks.coordinators(),
            coordinator_disks: self.member.identities().disks(),
            wishes: self.wishes.clone(),
        }
    }

    /// Publishes this node's report if it has changed.
    pub(super) fn publish_report(&mut self, now: Moment) {
        let report = self.report(now);
        if report == self.report {
            return;
        }
        let published = self.member.set_state(report.bytes().into());
        // If the report is too long, retry with a short form that keeps the states but omits the error texts.
        let shortened = || {
            let mut short = report.in_short();
            short.wishes.drop_cleared_blocks(self.me);
            short.bytes()
        };
        if let Err(error) = published.or_else(|_| self.member.set_state(shortened().into())) {
            tracing::error!(%error, "cannot publish this node's state");
        }
        self.report = report;
    }

    /// Updates the status that clients see, and logs lasting changes of the groups' readiness.
    pub(super) fn publish_status(&mut self, now: Moment, mut situation: Situation) {
        situation.members.insert(self.me, self.report.clone());
        situation.wishes = self.wishes.clone();
        let last = |node: NodeId| self.reports.get(&node).and_then(|(_, report)| report.as_ref());
        self.absent.update(&self.cluster, &situation, last);
        let view = self.view.as_ref().map(|view| view.epoch);
        let status = Status::build(&self.cluster, self.me, view, &situation, &self.absent);
        for group in status.groups.iter().filter(|_| self.standing == Standing::Ready) {
            let failover = &group.failover;
            if !self.announcer.is_due(now, &group.name, failover) {
                continue;
            }
            match failover.state {
                Readiness::Ready | Readiness::Stopped => {
                    tracing::info!(target: LOG_TARGET, "{}: {failover}", group.name)
                }
                Readiness::NotReady | Readiness::Unknown => {
                    tracing::warn!(target: LOG_TARGET, "{}: {failover}: {}", group.name, failover.reasons.join(". "));
                }
            }
        }
        if self.announcer.are_notes_due(now, &status.notes) {
            if status.notes.is_empty() {
                tracing::info!(target: LOG_TARGET, "no fault of a network is known any more");
            }
            for note in &status.notes {
                tracing::warn!(target: LOG_TARGET, "{note}");
            }
        }
        self.status.send_if_modified(|shown| {
            let differs = *shown != status;
            *shown = status;
            differs
        });
    }
}
