//! Fault injection: partitions, loss, delay, pauses, crashes, lost state and unreachable coordinators.

use lunkeep_initiator::cluster::membership::Durable;
use lunkeep_tests::simulation::MS;

use super::{Event, World};

/// The `Plan::faults` range for all faults except the loss of a node's state file.
pub(crate) const ALL_FAULTS: (u64, u64) = (0, 16);
/// Only the fault in which a node restarts immediately, and is partitioned from a random set of peers.
pub(crate) const RESTARTS: (u64, u64) = (0, 0);
/// The `Plan::faults` range for all faults, including frequent loss of a node's state file.
pub(crate) const REINSTALLS: (u64, u64) = (0, 22);
/// The `Plan::faults` range for a single scenario: a node loses its state file and restarts in a partitioned
/// cluster, while the coordinator (tie-breaker) LUNs hold outdated member lists.
pub(crate) const TIES: (u64, u64) = (22, 22);

impl World {
    /// Splits the cluster into halves and reinstalls a node.
    pub(super) fn split_and_reinstall(&mut self, node: usize) {
        if self.side.is_none() {
            let until = self.sim.now + 8_000 * MS;
            self.members.network.cut(until, |from, to| from % 2 != to % 2);
            self.reinstall(node);
        }
    }

    /// Restarts a node with an empty or older state file, unless another node is still recovering its state.
    fn reinstall(&mut self, node: usize) {
        let has_state = |durable: &Option<Durable>| durable.is_some_and(|durable| durable.rounds > 1);
        if !(0..self.nodes.len()).all(|other| other == node || has_state(self.members.durable(other))) {
            return;
        }
        self.stop(node);
        let current = *self.members.durable(node);
        let backup = current.and_then(|current| self.backups.insert(node, current));
        // Restore an old state file only in clusters without coordinator (tie-breaker) LUNs. A tie-break
        // would be unsafe, because the node cannot detect that its state is outdated.
        let restores = self.plan.coordinators == 0 && self.sim.random.one_in(2);
        *self.members.durable(node) = match self.plan.sabotage.skips_recovery {
            true => Some(Durable { incarnation: 0, rounds: 1 }),
            false => backup.filter(|_| restores),
        };
        self.reinstalled.insert(node);
        self.sim.found.count("reinstalls");
        // Delay the restart, so that the datagrams that the node sent before the reinstall arrive first.
        self.installing.insert(node);
        self.sim.at(100 * MS..600 * MS, Event::Reinstalled { node });
    }

    pub(super) fn fault(&mut self) {
        if self.side.is_some() {
            return;
        }
        let count = self.nodes.len();
        let long = 100 * MS + self.sim.random.below(4_000 * MS);
        let until = self.sim.now + long;
        let (a, b) = (self.sim.random.index(count), self.sim.random.index(count));
        let (first, last) = self.plan.faults;
        match first + self.sim.random.below(last - first + 1) {
            // Restart a node immediately, and partition it from a random set of peers.
            0 => {
                self.stop(a);
                let side: Vec<bool> = (0..count).map(|_| self.sim.random.one_in(2)).collect();
                let network = &mut self.members.network;
                network.cut(until, |from, to| (from == a && side[to]) || (to == a && side[from]));
                self.sim.at(0..300 * MS, Event::Start { node: a });
            }
            1..=10 => self.members.network.part(&mut self.sim.random, until),
            11 | 12 => self.sim.pause(a, until, self.plan.sabotage.clock_stops),
            13 => {
                self.stop(a);
                self.sim.at(long / 2, Event::Start { node: a });
            }
            14 => {
                let all = self.sim.random.one_in(3);
                for node in (0..count).filter(|&node| all || node == a || node == b) {
                    self.stop(node);
                    self.sim.at(0..long, Event::Start { node });
                }
            }
            15 if self.plan.coordinators > 0 => {
                let coordinator = u8::try_from(self.sim.random.below(self.plan.coordinators.into())).unwrap();
                if self.plan.sabotage.forgets_records {
                    self.coordinators[usize::from(coordinator)].fill(0);
                }
                for node in 0..count {
                    if !self.sim.random.one_in(3) {
                        self.unreachable.insert((node, coordinator), until);
                    }
                }
            }
            17..=21 => self.reinstall(a),
            // Restart node `b` to change the membership while the coordinator LUNs are unreachable. Then
            // reinstall node `a`.
            22 => {
                for node in 0..count {
                    let until = self.sim.now + 3_000 * MS + self.sim.random.below(5_000 * MS);
                    self.unreachable.extend((0..self.plan.coordinators).map(|unit| ((node, unit), until)));
                }
                self.stop(b);
                self.sim.at(0..300 * MS, Event::Start { node: b });
                self.sim.at(2_500 * MS, Event::Reinstall { node: a });
                return self.sim.at(12_000 * MS, Event::Fault);
            }
            _ if self.sim.random.one_in(2) => self.members.network.lossy_until = until,
            _ => self.members.network.slow_until = until,
        }
        self.publish_state(b);
        self.pump(b);
        self.sim.at(50 * MS..1_550 * MS, Event::Fault);
    }

    /// Ends the faults and starts all nodes. They are either all connected, or split so that one side has a
    /// majority.
    pub(super) fn end_faults(&mut self) {
        let count = self.nodes.len();
        self.members.network.heal();
        self.unreachable.clear();
        for node in 0..count {
            self.sim.wake(node);
            self.sim.at(0..300 * MS, Event::Start { node });
        }
        let last = self.sim.random.index(count);
        let side = if self.plan.nonvoters > 0 { (0..count).collect() } else { self.sim.most(count, last) };
        self.members.network.cut(u64::MAX, |from, to| side.contains(&from) != side.contains(&to));
        self.begin_fault_free_period(side);
    }

    /// Starts the next test phase after the nodes have converged. Returns false if no phase is left.
    ///
    /// If the whole cluster has converged, half of the voters are killed at once, even if the coordinator
    /// LUNs are out of date. The killed nodes restart once the survivors have agreed on a membership view.
    pub(super) fn next_phase(&mut self) -> bool {
        let count = self.nodes.len();
        let voters = count - usize::from(self.plan.nonvoters);
        let side = if !self.dead.is_empty() {
            for node in std::mem::take(&mut self.dead) {
                self.sim.at(0, Event::Start { node });
            }
            (0..count).collect()
        } else if !self.halved && self.side.as_ref().is_some_and(|side| side.len() == count) {
            self.halved = true;
            let has_tie_break = self.plan.coordinators > 0 && self.plan.coordinators_up_at <= self.sim.now;
            if !has_tie_break || !voters.is_multiple_of(2) {
                return false;
            }
            let first = self.sim.random.index(voters);
            self.dead = (first..first + voters / 2).map(|node| node % voters).collect();
            self.dead.clone().into_iter().for_each(|node| self.stop(node));
            (0..count).filter(|node| !self.dead.contains(node)).collect()
        } else {
            return false;
        };
        self.begin_fault_free_period(side);
        true
    }
}
