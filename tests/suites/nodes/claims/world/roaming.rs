//! Simulates path failover: nodes log in at any target port, and paths stall with commands in flight.

use lunkeep_common::scsi::persistent::{BasicList, TransportId};
use lunkeep_initiator::cluster::claim::{Answer, Command, Machine, Phase, Registrations};
use lunkeep_initiator::iscsi::commands::{Operation, PersistentReserveOut, TestUnitReady};
use lunkeep_tests::simulation::MS;

use super::super::node::{Purpose, config};
use super::super::target::{PORTS, SessionRequest, initiator, port};
use super::{Event, World};

/// How nodes change their path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in super::super) enum Paths {
    /// Change paths as the claim state machine directs, with all safeguards.
    Safely,
    /// Negative control: register on each new session without checking that the node is still registered.
    RegisteringBlindly,
    /// Negative control: leave the old path registered.
    WithoutEviction,
}

impl World {
    fn paths(&self, node: usize) -> Option<Paths> {
        self.variant.paths.filter(|_| !self.is_legacy(node))
    }

    pub(super) fn start_paths(&mut self, node: usize) {
        if self.paths(node).is_some() {
            let machine = Machine::new(config(node, self.plan.shared.then_some(0)));
            self.nodes[node].machine = machine.at(initiator(node));
            self.choose_path(node);
        }
    }

    pub(super) fn choose_path(&mut self, node: usize) {
        if self.paths(node).is_some() {
            self.san.ports[node].path = self.sim.random.index(PORTS);
        }
    }

    /// Handles a node's new session.
    pub(super) fn enter_path(&mut self, node: usize) {
        let Some(paths) = self.paths(node) else { return };
        let (this, relative) = (&mut self.nodes[node], port(self.san.ports[node].path).relative);
        let phase = this.machine.phase();
        if this.machine.target_port().is_some_and(|before| before != relative) {
            self.sim.found.count(match phase {
                Phase::Claiming => "moves while claiming",
                Phase::Draining => "moves while parking",
                Phase::Owned | Phase::Verifying => "moves while owning",
                Phase::Idle | Phase::Lost => "moves while idle",
            });
        }
        this.machine.set_target_port(relative);
        this.ignores_other_ports = false;
        if let (Paths::RegisteringBlindly, Phase::Verifying, Some(key)) = (paths, phase, this.machine.key()) {
            let list = BasicList { service_action_key: key, activate_persist: true, ..BasicList::default() };
            let register = PersistentReserveOut::RegisterAndIgnoreExistingKey(list).request().unwrap();
            for request in vec![TestUnitReady.request().unwrap(); 3].into_iter().chain([register]) {
                self.ask(node, Purpose::Nothing, SessionRequest::Command { request, epoch: 0 });
            }
        }
    }

    /// With probability 1/`one_in`, stalls a node's path in one direction. The node usually abandons the
    /// session before the path recovers.
    pub(super) fn stall(&mut self, node: usize, one_in: u64) {
        if self.paths(node).is_none() || self.settled.is_some() || !self.sim.random.one_in(one_in) {
            return;
        }
        let (up, until) = (!self.sim.random.one_in(4), self.sim.now + self.sim.random.below(400 * MS));
        self.san.stall(node, up, until);
        if !self.sim.random.one_in(4) {
            self.sim.own(node, MS..30 * MS, Event::Abandon { node, session: self.san.ports[node].session });
        }
    }

    pub(super) fn skips_eviction(&mut self, node: usize, command: &Command) -> bool {
        let evicts = matches!(command, Command::PreemptAndAbort { own, victim, .. } if own == victim);
        let skips = evicts && self.variant.paths == Some(Paths::WithoutEviction);
        self.nodes[node].ignores_other_ports |= skips;
        skips
    }

    pub(super) fn filter_registrations(&self, node: usize, mut answer: Answer) -> Answer {
        if let (true, Answer::Status(Registrations::Each(status))) =
            (self.nodes[node].ignores_other_ports, &mut answer)
        {
            let (own, here) =
                (TransportId::Port(initiator(node)).into(), port(self.san.ports[node].path).relative);
            status.registrants.retain(|one| one.transport_id != own || one.relative_target_port == here);
        }
        answer
    }
}
