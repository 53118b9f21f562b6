//! An operator changes the configuration in no particular order: any node stops, or restarts with either file.

use std::collections::BTreeSet;

use lunkeep_initiator::cluster::membership::{Config, Timing};
use lunkeep_tests::simulation::MS;

use super::{CLUSTER, Event, World, id};

/// Two configurations, as edits of the plan's.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Change {
    pub(crate) old: fn(&mut Config),
    pub(crate) new: fn(&mut Config),
    /// Whether the network sometimes separates the two. Both may then have quorum, until just after they meet.
    pub(crate) splits: bool,
}

impl World {
    pub(super) fn hand_out_files(&mut self) {
        if self.plan.change.is_some() {
            self.members.replies = !self.plan.sabotage.ignores_unlisted;
            self.changed = (0..self.nodes.len()).filter(|_| self.sim.random.one_in(2)).collect();
            self.sabotage_hearing();
        }
    }

    fn separate_files(&mut self, until: u64) {
        let changed = &self.changed;
        self.members.network.heal();
        self.members.network.cut(until, |from, to| changed.contains(&from) != changed.contains(&to));
    }

    fn sabotage_hearing(&mut self) {
        if self.plan.sabotage.ignores_other_files {
            self.separate_files(u64::MAX);
        }
    }

    pub(super) fn step(&mut self) {
        if self.side.is_some() {
            return;
        }
        if self.plan.change.is_some_and(|change| change.splits) && self.sim.random.one_in(3) {
            self.separate_files(self.sim.now + 4_000 * MS);
            self.apart_until = self.sim.now + 4_500 * MS;
            self.sim.found.count("splits");
            return self.sim.at(5_000 * MS, Event::Fault);
        }
        let node = self.sim.random.index(self.nodes.len());
        let now = self.sim.clock(node);
        if self.sim.random.one_in(2) {
            self.members.machine_mut(node).into_iter().for_each(|machine| machine.leave(now));
            self.pump(node);
        }
        self.stop(node);
        if self.sim.random.one_in(3) {
            self.changed.remove(&node);
        } else {
            self.changed.insert(node);
        }
        self.sabotage_hearing();
        if !self.sim.random.one_in(5) {
            self.sim.at(0..1_000 * MS, Event::Start { node });
        }
        self.sim.at(0..3_000 * MS, Event::Fault);
    }

    /// Restarts the remaining nodes with the new file. All that it lists must then share a view.
    pub(super) fn finish_change(&mut self) {
        let count = self.nodes.len();
        let nodes = (0..count).map(|node| (id(node), 1)).collect();
        let mut config = Config {
            cluster: CLUSTER,
            node: id(0),
            nodes,
            networks: 2,
            coordinators: 0,
            timing: Timing::DEFAULT,
        };
        self.plan.change.into_iter().for_each(|change| (change.new)(&mut config));
        self.members.network.heal();
        for node in 0..count {
            if self.changed.insert(node) {
                self.stop(node);
            }
            self.sim.at(0..1_000 * MS, Event::Start { node });
        }
        self.halved = true;
        let listed: BTreeSet<_> = (0..count).filter(|&node| config.nodes.contains_key(&id(node))).collect();
        self.begin_fault_free_period(listed);
    }
}
