//! Fault injection: disconnects, pauses, crashes, slow media, clock jumps and administrator commands.

use lunkeep_common::scsi::persistent::{BasicList, Key};
use lunkeep_initiator::cluster::claim::Phase;
use lunkeep_initiator::iscsi::commands::{Operation, PersistentReserveOut, TestUnitReady};
use lunkeep_tests::simulation::MS;

use super::super::target::SessionRequest;
use super::{Event, RECOVERY_TIMEOUT, World};

impl World {
    /// Picks the node for the next fault, with a bias towards the owner.
    fn victim(&mut self) -> usize {
        let node = self.sim.random.index(self.nodes.len());
        let owns =
            |&node: &usize| self.sim.is_alive(node) && self.nodes[node].machine.phase() == Phase::Owned;
        let owner = (0..self.nodes.len()).find(owns);
        owner.filter(|_| self.sim.random.one_in(2)).unwrap_or(node)
    }

    pub(super) fn fault(&mut self) {
        if self.settled.is_some() {
            return;
        }
        let node = self.victim();
        let long = self.sim.random.below(1_500 * MS);
        let until = self.sim.now + long;
        if self.plan.members && self.sim.random.one_in(3) {
            self.members.network.part(&mut self.sim.random, until);
        }
        if self.sim.random.one_in(10) {
            self.sim.leap(node, long * 4);
        }
        self.stall(node, 2);
        self.change_lun();
        match self.sim.random.below(13) {
            0..=2 => self.cut(node, until),
            3..=5 => {
                let clock_stops = self.sim.random.one_in(3);
                self.sim.pause(node, until, clock_stops);
            }
            6 => {
                self.sim.kill(node);
                self.sim.at(long, Event::Start { node });
            }
            7 => self.san.crash(&mut self.sim, long / 2),
            8 | 9 => self.san.slow_until = until,
            10 | 11 => self.administer(),
            // A disconnect that allows an immediate new login.
            _ => self.disconnect(node),
        }
        self.sim.at(20 * MS..420 * MS, Event::Fault);
    }

    /// Makes the target unreachable for `node` until `until`.
    fn cut(&mut self, node: usize, until: u64) {
        self.san.ports[node].cut_until = until;
        self.disconnect(node);
    }

    /// Simulates an administrator who resets the LUN or sends CLEAR, which the claim code never sends. CLEAR
    /// is skipped if nodes ignore their I/O permits, because nothing would stop their writes to an unreserved
    /// LUN.
    fn administer(&mut self) {
        if self.plan.sabotage.ignores_permits || self.sim.random.one_in(2) {
            return self.san.administer(vec![SessionRequest::Reset]);
        }
        self.clear_reservations();
    }

    pub(super) fn clear_reservations(&mut self) {
        let key = Key(0x0bad);
        let register = BasicList { service_action_key: key, activate_persist: true, ..BasicList::default() };
        let clear = BasicList { key, ..BasicList::default() };
        let mut requests = vec![TestUnitReady.request().unwrap(); 4];
        requests.push(PersistentReserveOut::RegisterAndIgnoreExistingKey(register).request().unwrap());
        requests.push(PersistentReserveOut::Clear(clear).request().unwrap());
        let asks = requests.into_iter().map(|request| SessionRequest::Command { request, epoch: u32::MAX });
        self.san.administer(asks.collect());
    }

    /// Stops injecting faults. From now on a majority can reach each other and the target, and the other
    /// nodes fail permanently.
    pub(super) fn end_faults(&mut self) {
        self.san.heal(&mut self.sim);
        self.members.network.heal();
        let (count, last) = (self.nodes.len(), self.victim());
        let most = if self.plan.faults { self.sim.most(count, last) } else { (0..count).collect() };
        for node in 0..count {
            self.sim.wake(node);
            if most.contains(&node) {
                self.sim.at(0, Event::Start { node });
                continue;
            }
            match self.sim.random.below(3) {
                0 => self.sim.kill(node),
                1 => self.sim.pause(node, u64::MAX, false),
                // In runs with the membership protocol, sometimes cut the node off from its peers only.
                _ if self.plan.members && self.sim.random.one_in(2) => {}
                _ => self.cut(node, u64::MAX),
            }
        }
        self.members.network.cut(u64::MAX, |from, to| most.contains(&from) != most.contains(&to));
        self.settled = Some((self.sim.now, most));
        self.sim.at(RECOVERY_TIMEOUT, Event::Deadline);
    }
}
