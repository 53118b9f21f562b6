//! Behavior of a simulated node: it logs in, runs the state machine, and uses the claim by the rules in
//! docs/claims.md.

use lunkeep_common::scsi::Status;
use lunkeep_common::scsi::persistent::{BasicList, Key};
use lunkeep_initiator::cluster::claim::{
    Answer, ClaimKey, Command, CommandId, Departure, Event as ClaimEvent, Evidence, Failure, KeyKind, Layout,
    Permit, Phase,
};
use lunkeep_initiator::cluster::claim_wire::{self, RecordPlace};
use lunkeep_initiator::iscsi::commands::{
    Completion, Operation, PersistentReserveOut, Read, TestUnitReady, Write as WriteBlocks,
};
use lunkeep_tests::simulation::MS;

use super::super::node::{Sending, Tag, What, Write, Written, as_if_good, completion, config, written};
use super::super::san::Wire;
use super::super::target::{Ask, BLOCK_LEN, DATA_BLOCKS};
use super::{COMMAND_LIMIT, Event, World};

/// A node that is unresponsive for this long may be suspected dead.
const SILENT: u64 = 300 * MS;

impl World {
    pub(super) fn connected(&mut self, node: usize) {
        if self.plan.sabotage.unregisters_unknown
            && self.nodes[node].machine.phase() == Phase::Claiming
            && let Some(own) = self.nodes[node].machine.key()
        {
            let list = BasicList { key: own, activate_persist: true, ..BasicList::default() };
            let unregister = PersistentReserveOut::Register(list).request().unwrap();
            for request in vec![TestUnitReady.request().unwrap(); 3].into_iter().chain([unregister]) {
                self.ask(node, What::Nothing, Ask::Command { request, epoch: 0 });
            }
        }
        self.enter_path(node);
        // Mark in-flight writes for resending: the login has aborted them, or the path failover will.
        for write in self.nodes[node].writes.values_mut() {
            if matches!(write.sending, Sending::Sent { .. } | Sending::Aborting) {
                write.sending = Sending::Again;
            }
        }
        self.nodes[node].machine.connected();
        self.pump(node);
    }

    pub(super) fn disconnect(&mut self, node: usize) {
        if self.san.disconnect(node).is_some() {
            let this = &mut self.nodes[node];
            (this.reading, this.aborting) = (false, false);
            this.machine.disconnected();
            self.choose_path(node);
            self.pump(node);
        }
    }

    pub(super) fn ask(&mut self, node: usize, what: What, ask: Ask) {
        self.san.ask(&mut self.sim, node, what, ask);
    }

    /// Sends ABORT TASK SET, unless one is already in flight.
    pub(super) fn abort(&mut self, node: usize) {
        if self.san.ports[node].session.is_some() && !self.nodes[node].aborting {
            self.nodes[node].aborting = true;
            self.ask(node, What::Aborted, Ask::Abort);
        }
    }

    pub(super) fn try_claim(&mut self, node: usize) {
        if self.san.ports[node].session.is_none() {
            return;
        }
        match self.nodes[node].machine.phase() {
            // Shared claims send no LUN reset, so the previous claim's writes must be aborted explicitly.
            Phase::Idle | Phase::Lost if self.plan.shared && self.has_writes(node) => self.abort(node),
            Phase::Idle | Phase::Lost => {
                let proof = self.nodes[node].seen.and_then(|key| self.proof(node, key));
                // Discard the previous claim's writes before starting a new one.
                if !self.plan.sabotage.keeps_old_writes {
                    self.nodes[node].writes.clear();
                }
                self.incarnations += 1;
                self.choose_layout(node);
                let machine = &mut self.nodes[node].machine;
                machine.set_incarnation(self.incarnations);
                let begun = match proof {
                    Some(departure) => machine.take_over(&departure),
                    None => machine.acquire(),
                };
                assert!(begun.is_ok());
                self.nodes[node].seen = None;
            }
            Phase::Owned if self.plan.shared && self.sim.random.one_in(3) => self.shut_out(node),
            Phase::Owned if self.sim.random.one_in(8) => {
                assert!(self.nodes[node].machine.park(None).is_ok());
            }
            _ => {}
        }
        self.pump(node);
    }

    fn proof(&mut self, node: usize, key: Key) -> Option<Departure> {
        if self.plan.members {
            return self.members.machine(node)?.departure(self.sim.clock(node), key);
        }
        self.suspects(key).then(|| Departure::new(key, Evidence::View { epoch: 1 }))
    }

    /// Whether the node may have a write in flight.
    fn has_writes(&self, node: usize) -> bool {
        self.san.ports[node].asked.values().any(|what| matches!(what, What::Write { .. }))
    }

    /// Picks another node of a shared LUN, and fences it if it is suspected dead.
    fn shut_out(&mut self, node: usize) {
        let other = self.sim.random.index(self.nodes.len());
        // Fence the other node only if its claim was granted. Before that, its reservation key may not be
        // registered.
        let seen = |key: &Key| ClaimKey::of(*key).is_some_and(|known| self.epochs.contains(&known.epoch));
        let victim = self.nodes[other].machine.key().filter(|key| other != node && seen(key));
        if let Some(victim) = victim
            && self.suspects(victim)
        {
            assert!(
                self.nodes[node].machine.fence(&Departure::new(victim, Evidence::View { epoch: 1 })).is_ok()
            );
        }
    }

    /// Whether the holder of `key` is suspected dead. Includes occasional false positives.
    fn suspects(&mut self, key: Key) -> bool {
        let Some(known) = ClaimKey::of(key) else { return true };
        let of = usize::from(known.node.number());
        let Some(port) = self.san.ports.get(of) else { return true };
        let silent = self.sim.is_silent(of, SILENT) || port.cut_until > self.sim.now + SILENT;
        silent
            || self.is_locked_out(of)
            || (self.plan.faults && self.settled.is_none() && self.sim.random.one_in(15))
    }

    pub(super) fn pump(&mut self, node: usize) {
        loop {
            if let Some(event) = self.nodes[node].machine.poll_event() {
                self.claim_event(node, event);
            } else if let Some((id, command)) = self.nodes[node].machine.poll_command() {
                self.send_claim(node, id, command);
            } else {
                return;
            }
        }
    }

    fn send_claim(&mut self, node: usize, id: CommandId, command: Command) {
        let lba = Layout::new(DATA_BLOCKS + (1 << 20) / u64::from(BLOCK_LEN), BLOCK_LEN).unwrap().record();
        let record = RecordPlace { lba, block_len: BLOCK_LEN, force_unit_access: true };
        let sabotage = self.plan.sabotage;
        if sabotage.no_record && matches!(command, Command::ReadRecord | Command::WriteRecord { .. }) {
            self.nodes[node].machine.answer(id, as_if_good(&command));
            return;
        }
        if self.skips_eviction(node, &command) {
            return self.nodes[node].machine.answer(id, Answer::Good);
        }
        self.stall(
            node,
            if matches!(command, Command::ReadFullStatus | Command::TestUnitReady) { 40 } else { 6 },
        );
        if self.send_record(node, id, &command) {
            return;
        }
        let mut request = claim_wire::request(&command, record).unwrap();
        if let (true, Command::ChangeKey { own, new }) = (sabotage.leaves_by_release, &command)
            && ClaimKey::of(*new).is_some_and(|new| new.kind == KeyKind::Parked)
        {
            let list = BasicList { key: *own, ..BasicList::default() };
            let release = PersistentReserveOut::Release(list, config(node, None).mode.kind());
            request = Some(release.request().unwrap());
        }
        let ask = request.map_or(Ask::Reset, |request| Ask::Command { request, epoch: u32::MAX });
        self.ask_in_time(node, What::Claim(id, command), ask);
    }

    pub(super) fn ask_in_time(&mut self, node: usize, what: What, ask: Ask) {
        if let Some(tag) = self.san.ask(&mut self.sim, node, what, ask) {
            self.sim.own(node, COMMAND_LIMIT, Wire::Limit { node, tag });
        }
    }

    fn claim_event(&mut self, node: usize, event: ClaimEvent) {
        match event {
            ClaimEvent::Owned { epoch } => {
                self.judge_grant(node, epoch);
                self.nodes[node].parking = false;
                if !self.epochs.insert(epoch) {
                    self.sim.wrong(format!("P3: epoch {epoch} was returned twice, now to node {node}"));
                }
                if !self.plan.shared {
                    self.san.target.returned = self.san.target.returned.max(epoch);
                }
                self.sim.found.count("claims");
                let this = &mut self.nodes[node];
                (this.epoch, this.number_of_write, this.aborting) = (epoch, 0, false);
            }
            ClaimEvent::Failed(Failure::Busy { holder }) => self.nodes[node].seen = holder,
            ClaimEvent::Failed(Failure::LostRace { now }) => self.nodes[node].seen = now,
            // This failure is expected: the target rejects a 0.1.0 node's probe on a whole-disk LUN.
            ClaimEvent::Failed(Failure::Unfit { .. }) if self.is_locked_out(node) => {}
            ClaimEvent::Failed(Failure::Unfit { reason }) => self.sim.wrong(format!("unfit: {reason}")),
            ClaimEvent::Failed(Failure::Record(error)) => self.sim.wrong(format!("record: {error}")),
            ClaimEvent::Failed(_) => {}
            ClaimEvent::Suspended | ClaimEvent::StillOurs => {}
            ClaimEvent::Fenced { victim } => {
                self.sim.found.count("fenced");
                self.fenced.extend(ClaimKey::of(victim).map(|key| key.epoch));
            }
            ClaimEvent::Resumed => {
                self.sim.found.count("resumed");
                self.judge_resumption(node);
                self.nodes[node].parking = false;
                let same = |write: &Write| matches!(write.sending, Sending::Sent { .. });
                if self.nodes[node].writes.values().any(same) {
                    for write in self.nodes[node].writes.values_mut().filter(|write| same(write)) {
                        write.sending = Sending::Aborting;
                    }
                    if self.plan.sabotage.no_abort_before_resend {
                        self.over(node);
                    } else {
                        self.nodes[node].aborting = false;
                        self.abort(node);
                    }
                }
            }
            ClaimEvent::Lost(_) => {
                self.sim.found.count("lost");
                if !self.plan.sabotage.keeps_old_writes {
                    self.nodes[node].writes.clear();
                }
                // With multiple paths, a node may report its claim as lost while parking the LUN: if the
                // response to the parking command is lost, the next owner may remove the parked key before
                // this node rereads the keys. That is not a violation.
                let parks_over_paths = self.variant.paths.is_some() && self.nodes[node].parking;
                if !self.plan.faults && !parks_over_paths {
                    self.sim.wrong(format!("a planned move lost the claim of node {node}"));
                }
            }
            ClaimEvent::Drain => {
                (self.nodes[node].draining, self.nodes[node].parking) = (true, true);
                self.maybe_drained(node);
            }
            ClaimEvent::Parked { .. } => {
                self.sim.found.count("parked");
                self.nodes[node].draining = false;
                self.nodes[node].writes.clear();
            }
            ClaimEvent::NotParked { .. } => self.nodes[node].draining = false,
        }
    }

    /// Called when the node has nothing in flight. Marks the aborted writes for resending.
    pub(super) fn over(&mut self, node: usize) {
        self.nodes[node].aborting = false;
        if self.nodes[node].draining {
            self.nodes[node].writes.clear();
        }
        for write in self.nodes[node].writes.values_mut() {
            if matches!(write.sending, Sending::Aborting) {
                write.sending = Sending::Again;
            }
        }
    }

    pub(super) fn maybe_drained(&mut self, node: usize) {
        let session = self.san.ports[node].session;
        let this = &mut self.nodes[node];
        if this.draining && this.machine.phase() == Phase::Draining {
            // Drop the writes that are not in flight, which is safe because they were never acknowledged.
            // Keep writes that are being aborted, since they may still reach the medium.
            this.writes.retain(|_, write| matches!(write.sending, Sending::Sent { .. } | Sending::Aborting));
            let under_way = |write: &Write| match write.sending {
                Sending::Sent { session: of } => Some(of) == session,
                Sending::Aborting => true,
                Sending::Permitted(_) | Sending::Again => false,
            };
            if !this.writes.values().any(under_way) {
                this.draining = false;
                this.machine.drained();
                self.pump(node);
            }
        }
    }

    pub(super) fn work(&mut self, node: usize) {
        let blocks = self.data_blocks(node);
        let this = &mut self.nodes[node];
        let zombie =
            self.plan.sabotage.ignores_permits && this.epoch > 0 && this.machine.phase() != Phase::Claiming;
        let permit = this.machine.permits().permit();
        if this.aborting || self.san.ports[node].session.is_none() || (permit.is_none() && !zombie) {
            return;
        }
        let again = this.writes.iter_mut().find(|(_, write)| matches!(write.sending, Sending::Again));
        let (block, tag) = if let Some((&block, write)) = again {
            write.sending = Sending::Permitted(permit);
            (block, write.tag)
        } else {
            // Under a shared claim, give each node its own block, because this simulation uses no locks.
            let block = if self.plan.shared { node as u64 } else { self.sim.random.below(blocks) };
            if this.writes.contains_key(&block) {
                if !this.reading {
                    this.reading = true;
                    let read = Read { lba: block, blocks: 1, block_len: BLOCK_LEN, force_unit_access: false };
                    let epoch = this.epoch;
                    let request = read.request().unwrap();
                    self.ask(node, What::Read, Ask::Command { request, epoch });
                }
                return;
            }
            this.number_of_write += 1;
            let number = u32::try_from(node).unwrap();
            let tag = Tag { epoch: this.epoch, number: this.number_of_write, node: number };
            this.writes.insert(block, Write { tag, sending: Sending::Permitted(permit) });
            (block, tag)
        };
        // Send the write in a separate event, so that the node can be paused between getting its `Permit` to
        // write and sending.
        self.sim.own(node, 0..200, Event::Send { node, block, tag });
    }

    pub(super) fn send_write(&mut self, node: usize, block: u64, tag: Tag) {
        let this = &mut self.nodes[node];
        let Some(session) = self.san.ports[node].session else { return };
        let Some(write) = this.writes.get_mut(&block).filter(|write| write.tag == tag) else { return };
        let Sending::Permitted(permit) = &write.sending else { return };
        // Sometimes send the write even though its `Permit` was revoked, to simulate a node that was paused
        // just after checking the permit.
        let live = permit.as_ref().is_some_and(Permit::is_live) || self.plan.sabotage.ignores_permits;
        if !live && !self.sim.random.one_in(2) {
            write.sending = Sending::Again;
            return;
        }
        write.sending = Sending::Sent { session };
        let write =
            WriteBlocks { lba: block, data: tag.encode(), block_len: BLOCK_LEN, force_unit_access: false };
        let ask = Ask::Command { request: write.request().unwrap(), epoch: tag.epoch };
        self.ask(node, What::Write { block, tag }, ask);
    }

    pub(super) fn answered(
        &mut self,
        node: usize,
        what: What,
        answer: Option<lunkeep_target::device::Completion>,
    ) {
        match (what, answer.map(completion)) {
            (What::Claim(id, command), answer) => {
                let answer = match answer {
                    Some(completion) => claim_wire::answer(&command, completion),
                    None => Answer::Good,
                };
                let answer = self.as_seen(node, answer);
                if self.finds_other_content(node, &answer) {
                    self.nodes[node].machine.content_replaced();
                } else {
                    self.nodes[node].machine.answer(id, answer);
                }
            }
            (What::Record { id, command, lba }, Some(completion)) => {
                self.record_answered(node, id, (command, lba), completion);
            }
            (What::Write { block, tag }, Some(completion)) => self.write_ended(node, block, tag, &completion),
            (What::Read, Some(completion)) => {
                self.nodes[node].reading = false;
                match written(&completion) {
                    Written::Conflict => self.nodes[node].machine.conflict(),
                    Written::Attention(asc) => self.nodes[node].machine.attention(asc),
                    Written::Done | Written::Failed => {}
                }
            }
            (What::Aborted, _) => {
                self.nodes[node].reading = false;
                // Stop waiting for the outstanding writes: their responses would have arrived before the
                // response to ABORT TASK SET.
                self.san.ports[node].asked.retain(|_, what| !matches!(what, What::Write { .. }));
                self.over(node);
            }
            (What::Nothing | What::Record { .. } | What::Write { .. } | What::Read, _) => {}
        }
        self.pump(node);
        self.maybe_drained(node);
    }

    fn write_ended(&mut self, node: usize, block: u64, tag: Tag, completion: &Completion) {
        let this = &mut self.nodes[node];
        let Some(write) = this.writes.get_mut(&block).filter(|write| write.tag == tag) else { return };
        match written(completion) {
            Written::Done => {
                this.writes.remove(&block);
                if self.discarded.get(&block).is_none_or(|&discarded| tag > discarded) {
                    let acknowledged = self.acknowledged.entry(block).or_default();
                    *acknowledged = tag.max(*acknowledged);
                }
                self.sim.found.count("acknowledged");
                if let Some((since, most)) = &self.settled
                    && most.contains(&node)
                {
                    self.sim.found.took("the unit is written again", self.sim.now - since);
                    self.recovered = true;
                }
            }
            Written::Conflict => {
                self.sim.found.count("refused");
                write.sending = Sending::Again;
                this.machine.conflict();
            }
            Written::Attention(asc) => {
                write.sending = Sending::Again;
                this.machine.attention(asc);
            }
            Written::Failed => write.sending = Sending::Again,
        }
        assert!(completion.status != Status::TaskAborted);
    }
}
