//! Behavior of a simulated node: it logs in, runs the state machine, and uses the claim by the rules in
//! docs/operating/failover.md.

use lunkeep_common::scsi::Status;
use lunkeep_common::scsi::persistent::{BasicList, Key};
use lunkeep_initiator::cluster::claim::driver::wire::{self, RecordPlace};
use lunkeep_initiator::cluster::claim::{
    Answer, ClaimKey, Command, CommandId, Event as ClaimEvent, EvictionProof, Evidence, Failure, KeyKind,
    Layout, Permit, Phase,
};
use lunkeep_initiator::iscsi::commands::{
    Completion, Operation, PersistentReserveOut, Read, TestUnitReady, Write as WriteBlocks,
};
use lunkeep_tests::simulation::MS;

use super::super::node::{
    IoOutcome, Purpose, Tag, Write, WriteState, completion, config, fake_success, io_outcome,
};
use super::super::san::SanEvent;
use super::super::target::{BLOCK_LEN, DATA_BLOCKS, SessionRequest};
use super::{COMMAND_TIMEOUT, Event, World};

/// A node that is unresponsive for this long may be suspected dead.
const SUSPECT_AFTER: u64 = 300 * MS;

impl World {
    pub(super) fn connected(&mut self, node: usize) {
        if self.plan.sabotage.unregisters_unknown
            && self.nodes[node].machine.phase() == Phase::Claiming
            && let Some(own) = self.nodes[node].machine.key()
        {
            let list = BasicList { key: own, activate_persist: true, ..BasicList::default() };
            let unregister = PersistentReserveOut::Register(list).request().unwrap();
            for request in vec![TestUnitReady.request().unwrap(); 3].into_iter().chain([unregister]) {
                self.ask(node, Purpose::Nothing, SessionRequest::Command { request, epoch: 0 });
            }
        }
        self.enter_path(node);
        // Mark in-flight writes for resending. Either the login has aborted them, or the failover to the new
        // path will abort them.
        for write in self.nodes[node].writes.values_mut() {
            if matches!(write.sending, WriteState::Sent { .. } | WriteState::Aborting) {
                write.sending = WriteState::NeedsResend;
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

    pub(super) fn ask(&mut self, node: usize, what: Purpose, ask: SessionRequest) {
        self.san.ask(&mut self.sim, node, what, ask);
    }

    /// Sends ABORT TASK SET, unless one is already in flight.
    pub(super) fn abort(&mut self, node: usize) {
        if self.san.ports[node].session.is_some() && !self.nodes[node].aborting {
            self.nodes[node].aborting = true;
            self.ask(node, Purpose::Aborted, SessionRequest::Abort);
        }
    }

    pub(super) fn try_claim(&mut self, node: usize) {
        if self.san.ports[node].session.is_none() {
            return;
        }
        match self.nodes[node].machine.phase() {
            // Abort the previous claim's writes explicitly, because acquiring a shared claim does not reset
            // the LUN.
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
            Phase::Owned if self.plan.shared && self.sim.random.one_in(3) => self.fence_suspect(node),
            Phase::Owned if self.sim.random.one_in(8) => {
                assert!(self.nodes[node].machine.park(None).is_ok());
            }
            _ => {}
        }
        self.pump(node);
    }

    fn proof(&mut self, node: usize, key: Key) -> Option<EvictionProof> {
        // An interrupted CLEAR leaves the administrator's key, which only a forced claim removes.
        if self.plan.members && ClaimKey::of(key).is_some() {
            return self.members.machine(node)?.departure(self.sim.clock(node), key);
        }
        self.suspects(key).then(|| EvictionProof::new(key, Evidence::View { epoch: 1 }))
    }

    /// Whether the node may have a write in flight.
    fn has_writes(&self, node: usize) -> bool {
        self.san.ports[node].outstanding.values().any(|what| matches!(what, Purpose::Write { .. }))
    }

    /// Picks another node of a shared LUN, and fences it if it is suspected dead.
    fn fence_suspect(&mut self, node: usize) {
        let other = self.sim.random.index(self.nodes.len());
        // Fence the other node only if its claim was granted. Before that, its reservation key may not be
        // registered.
        let seen = |key: &Key| ClaimKey::of(*key).is_some_and(|known| self.epochs.contains(&known.epoch));
        let victim = self.nodes[other].machine.key().filter(|key| other != node && seen(key));
        if let Some(victim) = victim
            && self.suspects(victim)
        {
            assert!(
                self.nodes[node]
                    .machine
                    .fence(&EvictionProof::new(victim, Evidence::View { epoch: 1 }))
                    .is_ok()
            );
        }
    }

    /// Whether the holder of `key` is suspected dead. Includes occasional false positives.
    fn suspects(&mut self, key: Key) -> bool {
        let Some(known) = ClaimKey::of(key) else { return true };
        let of = usize::from(known.node.number());
        let Some(port) = self.san.ports.get(of) else { return true };
        let silent = self.sim.is_silent(of, SUSPECT_AFTER) || port.cut_until > self.sim.now + SUSPECT_AFTER;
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
            self.nodes[node].machine.answer(id, fake_success(&command));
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
        let mut request = wire::request(&command, record).unwrap();
        if let (true, Command::ChangeKey { own, new }) = (sabotage.leaves_by_release, &command)
            && ClaimKey::of(*new).is_some_and(|new| new.kind == KeyKind::Parked)
        {
            let list = BasicList { key: *own, ..BasicList::default() };
            let release = PersistentReserveOut::Release(list, config(node, None).mode.kind());
            request = Some(release.request().unwrap());
        }
        let ask = request
            .map_or(SessionRequest::Reset, |request| SessionRequest::Command { request, epoch: u32::MAX });
        self.send_with_timeout(node, Purpose::Claim(id, command), ask);
    }

    pub(super) fn send_with_timeout(&mut self, node: usize, what: Purpose, ask: SessionRequest) {
        if let Some(tag) = self.san.ask(&mut self.sim, node, what, ask) {
            self.sim.own(node, COMMAND_TIMEOUT, SanEvent::Timeout { node, tag });
        }
    }

    fn claim_event(&mut self, node: usize, event: ClaimEvent) {
        match event {
            ClaimEvent::Owned { epoch } => {
                self.check_grant(node, epoch);
                self.san.target.unfenced_writes.clear();
                self.nodes[node].parking = false;
                if !self.epochs.insert(epoch) {
                    self.sim.wrong(format!("P3: epoch {epoch} was returned twice, now to node {node}"));
                }
                if !self.plan.shared {
                    self.san.target.returned = self.san.target.returned.max(epoch);
                }
                self.sim.found.count("claims");
                let this = &mut self.nodes[node];
                (this.epoch, this.write_sequence, this.aborting) = (epoch, 0, false);
            }
            ClaimEvent::Failed(Failure::Busy { holder }) => self.nodes[node].seen = holder,
            ClaimEvent::Failed(Failure::LostRace { now }) => self.nodes[node].seen = now,
            // Expected: the target rejects a 0.1.0 node on a whole-disk LUN, so the node concludes that the
            // target does not support claims.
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
                self.check_resumption(node);
                self.nodes[node].parking = false;
                let same = |write: &Write| matches!(write.sending, WriteState::Sent { .. });
                if self.nodes[node].writes.values().any(same) {
                    for write in self.nodes[node].writes.values_mut().filter(|write| same(write)) {
                        write.sending = WriteState::Aborting;
                    }
                    if self.plan.sabotage.no_abort_before_resend {
                        self.on_abort_done(node);
                    } else {
                        self.nodes[node].aborting = false;
                        self.abort(node);
                    }
                }
            }
            ClaimEvent::Lost(_) => {
                self.sim.found.count("lost");
                self.nodes[node].draining = false;
                if !self.plan.sabotage.keeps_old_writes {
                    self.nodes[node].writes.clear();
                }
                // With multiple paths, tolerate a claim loss during a planned handover (parking). If the
                // response to the parking command is lost, the next owner may remove this node's reservation
                // key before this node can confirm that the command succeeded.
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
    pub(super) fn on_abort_done(&mut self, node: usize) {
        self.nodes[node].aborting = false;
        if self.nodes[node].draining {
            self.nodes[node].writes.clear();
        }
        for write in self.nodes[node].writes.values_mut() {
            if matches!(write.sending, WriteState::Aborting) {
                write.sending = WriteState::NeedsResend;
            }
        }
    }

    pub(super) fn maybe_drained(&mut self, node: usize) {
        let session = self.san.ports[node].session;
        let this = &mut self.nodes[node];
        if this.draining && this.machine.phase() == Phase::Draining {
            // Drop the writes that are not in flight, which is safe because they were never acknowledged.
            // Keep writes that are being aborted, since they may still reach the medium.
            this.writes
                .retain(|_, write| matches!(write.sending, WriteState::Sent { .. } | WriteState::Aborting));
            let under_way = |write: &Write| match write.sending {
                WriteState::Sent { session: of } => Some(of) == session,
                WriteState::Aborting => true,
                WriteState::Permitted(_) | WriteState::NeedsResend => false,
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
        let again =
            this.writes.iter_mut().find(|(_, write)| matches!(write.sending, WriteState::NeedsResend));
        let (block, tag) = if let Some((&block, write)) = again {
            write.sending = WriteState::Permitted(permit);
            (block, write.tag)
        } else {
            // Under a shared claim, give each node its own block, because this simulation uses no locks.
            // Skip the block of the claim record.
            let own = node as u64 + u64::from(node as u64 >= DATA_BLOCKS);
            let block = if self.plan.shared { own } else { self.sim.random.below(blocks) };
            if this.writes.contains_key(&block) {
                if !this.reading {
                    this.reading = true;
                    let read = Read { lba: block, blocks: 1, block_len: BLOCK_LEN, force_unit_access: false };
                    let epoch = this.epoch;
                    let request = read.request().unwrap();
                    self.ask(node, Purpose::Read, SessionRequest::Command { request, epoch });
                }
                return;
            }
            this.write_sequence += 1;
            let number = u32::try_from(node).unwrap();
            let tag = Tag { epoch: this.epoch, number: this.write_sequence, node: number };
            this.writes.insert(block, Write { tag, sending: WriteState::Permitted(permit) });
            (block, tag)
        };
        // Send the write in a separate event, so that the node can be paused between getting its `Permit` to
        // write and sending.
        self.sim.own(node, 0..200, Event::Send { node, block, tag });
    }

    pub(super) fn send_write(&mut self, node: usize, block: u64, tag: Tag) {
        let this = &mut self.nodes[node];
        let Some(write) = this.writes.get_mut(&block).filter(|write| write.tag == tag) else { return };
        let WriteState::Permitted(permit) = &write.sending else { return };
        let Some(session) = self.san.ports[node].session else {
            write.sending = WriteState::NeedsResend;
            return;
        };
        // Sometimes send the write even though its `Permit` was revoked, to simulate a node that was paused
        // just after checking the permit.
        let live = permit.as_ref().is_some_and(Permit::is_live) || self.plan.sabotage.ignores_permits;
        if !live && !self.sim.random.one_in(2) {
            write.sending = WriteState::NeedsResend;
            return;
        }
        write.sending = WriteState::Sent { session };
        let write =
            WriteBlocks { lba: block, data: tag.encode(), block_len: BLOCK_LEN, force_unit_access: false };
        let ask = SessionRequest::Command { request: write.request().unwrap(), epoch: tag.epoch };
        self.ask(node, Purpose::Write { block, tag }, ask);
    }

    pub(super) fn on_response(
        &mut self,
        node: usize,
        what: Purpose,
        answer: Option<lunkeep_target::device::Completion>,
    ) {
        match (what, answer.map(completion)) {
            (Purpose::Claim(id, command), answer) => {
                let answer = match answer {
                    Some(completion) => wire::answer(&command, completion),
                    None => Answer::Good,
                };
                let answer = self.filter_registrations(node, answer);
                if self.finds_other_content(node, &answer) {
                    self.nodes[node].machine.content_replaced();
                } else {
                    self.nodes[node].machine.answer(id, answer);
                }
            }
            (Purpose::Record { id, command, lba }, Some(completion)) => {
                self.on_record_response(node, id, (command, lba), completion);
            }
            (Purpose::Write { block, tag }, Some(completion)) => {
                self.write_ended(node, block, tag, &completion)
            }
            (Purpose::Read, Some(completion)) => {
                self.nodes[node].reading = false;
                match io_outcome(&completion) {
                    IoOutcome::Conflict => self.nodes[node].machine.conflict(),
                    IoOutcome::Attention(asc) => self.nodes[node].machine.attention(asc),
                    IoOutcome::Done | IoOutcome::Failed => {}
                }
            }
            (Purpose::Aborted, _) => {
                self.nodes[node].reading = false;
                // Stop waiting for the outstanding writes: their responses would have arrived before the
                // response to ABORT TASK SET.
                self.san.ports[node].outstanding.retain(|_, what| !matches!(what, Purpose::Write { .. }));
                self.on_abort_done(node);
            }
            (Purpose::Nothing | Purpose::Record { .. } | Purpose::Write { .. } | Purpose::Read, _) => {}
        }
        self.pump(node);
        self.maybe_drained(node);
    }

    fn write_ended(&mut self, node: usize, block: u64, tag: Tag, completion: &Completion) {
        let this = &mut self.nodes[node];
        let Some(write) = this.writes.get_mut(&block).filter(|write| write.tag == tag) else { return };
        match io_outcome(completion) {
            IoOutcome::Done => {
                this.writes.remove(&block);
                if self.discarded.get(&block).is_none_or(|&discarded| tag > discarded) {
                    let acknowledged = self.acknowledged.entry(block).or_default();
                    *acknowledged = tag.max(*acknowledged);
                }
                self.sim.found.count("acknowledged");
                if let Some((since, most)) = &self.settled
                    && most.contains(&node)
                {
                    self.sim.found.took("writes resume", self.sim.now - since);
                    self.recovered = true;
                }
            }
            IoOutcome::Conflict => {
                self.sim.found.count("refused");
                write.sending = WriteState::NeedsResend;
                this.machine.conflict();
            }
            IoOutcome::Attention(asc) => {
                write.sending = WriteState::NeedsResend;
                this.machine.attention(asc);
            }
            IoOutcome::Failed => write.sending = WriteState::NeedsResend,
        }
        assert!(completion.status != Status::TaskAborted);
    }
}
