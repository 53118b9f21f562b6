//! A model of membership: which nodes have quorum, and what each knows of the others.
//!
//! Only nodes with equal configurations count each other. Of two sides that hear each other, the one that had
//! quorum first keeps it. Sides in different partitions can both have it.

use std::collections::{BTreeMap, BTreeSet};

use lunkeep_initiator::cluster::keys::NodeId;
use lunkeep_initiator_node::node_daemon::policy::{Report, Situation, Standing};

use super::{DETECTION_DELAY, STEP, Without, World, host};

/// The nodes of one partition and configuration that have quorum.
#[derive(Clone, Debug)]
pub(super) struct View {
    partition: u64,
    configuration: u32,
    pub(super) members: BTreeSet<NodeId>,
}

impl World {
    /// Whether membership counts a node as running. It notices a failure or a recovery only after a delay.
    fn seems_up(&self, id: NodeId) -> bool {
        let is_settled = self.sim.now - self.nodes[&id].since >= DETECTION_DELAY;
        is_settled == self.is_healthy(id)
    }

    pub(super) fn update_views(&mut self) {
        let mut sides: BTreeMap<(u64, u32), BTreeSet<NodeId>> = BTreeMap::new();
        for (&id, node) in &self.nodes {
            if self.seems_up(id) {
                sides.entry((node.partition, node.configuration)).or_default().insert(id);
            }
        }
        let mut views = Vec::new();
        for ((partition, configuration), members) in sides {
            let listed = self.nodes[members.first().unwrap()].spec.nodes.len();
            if members.len() * 2 > listed {
                views.push(View { partition, configuration, members });
            }
        }
        views.sort_by_key(|view| self.views.iter().all(|before| before.configuration != view.configuration));
        let mut partitions = BTreeSet::new();
        views.retain(|view| partitions.insert(view.partition));
        if views.len() > 1 && self.views.len() < 2 {
            self.sim.found.count("two quorums");
        }
        self.views = views;
    }

    /// The members of a node's view, if it has quorum.
    pub(super) fn view_of(&self, id: NodeId) -> Option<&BTreeSet<NodeId>> {
        self.views.iter().map(|view| &view.members).find(|members| members.contains(&id))
    }

    pub(super) fn situation(&mut self, id: NodeId) -> Situation {
        let view = self.view_of(id).cloned();
        let node = &self.nodes[&id];
        let mut situation = Situation {
            quorate: view.is_some(),
            wishes: node.wishes.clone(),
            ended: self.ended_claims(),
            ..Situation::default()
        };
        for (number, group) in node.groups.iter().enumerate() {
            if !group.is_away() {
                situation
                    .in_use
                    .extend(self.luns_of(id, number).into_iter().map(|lun| u32::try_from(lun).unwrap()));
            }
        }
        for (&other, there) in &self.nodes {
            let is_heard = there.partition == node.partition && self.seems_up(other);
            if is_heard && there.configuration != node.configuration && self.without != Without::Outsiders {
                situation.excluded.insert(other);
            }
        }
        let members = view.unwrap_or_else(|| [id].into());
        for &member in &members {
            if let Some(report) = self.report_heard(id, member) {
                situation.wishes.merge(&report.wishes);
                situation.members.insert(member, report.clone());
            }
        }
        situation.complete = situation.members.len() == members.len();
        let last_reports = &mut self.nodes.get_mut(&id).unwrap().last_reports;
        last_reports.extend(situation.members.clone());
        situation.departed = last_reports.clone();
        situation.departed.retain(|node, _| !situation.members.contains_key(node));
        situation
    }

    fn ended_claims(&self) -> BTreeSet<(String, u32)> {
        if self.without != Without::LeaseWait {
            return self.ended.clone();
        }
        self.epochs.iter().enumerate().map(|(number, &epoch)| (format!("g{number}"), epoch)).collect()
    }

    /// The latest report of `member` that has reached node `id`.
    fn report_heard(&self, id: NodeId, member: NodeId) -> Option<&Report> {
        let reports = self.reports.get(&member)?;
        let has_arrived = |(at, _): &&(u64, Report)| member == id || self.sim.now - at >= STEP * 2;
        reports.iter().rev().find(has_arrived).or(reports.first()).map(|(_, report)| report)
    }

    pub(super) fn publish_report(&mut self, id: NodeId) {
        let clock = self.sim.clock(host(id));
        let node = &self.nodes[&id];
        let shares = node.groups.iter().map(|group| (group.spec().name.clone(), group.share(clock)));
        let report = Report {
            standing: Standing::Ready,
            groups: shares.collect(),
            wishes: node.wishes.clone(),
            ..Report::default()
        };
        let reports = self.reports.entry(id).or_default();
        reports.push((self.sim.now, report));
        if reports.len() > 4 {
            reports.remove(0);
        }
    }
}
