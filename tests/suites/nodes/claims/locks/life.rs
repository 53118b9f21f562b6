//! Behavior of a simulated node: it registers, executes its state machine's commands, and increments counters
//! under its locks.

use lunkeep_common::scsi::cdb::{Cdb, CompareAndWrite};
use lunkeep_common::scsi::persistent::{BasicList, Key, ReservationType};
use lunkeep_common::scsi::{SenseKey, Status};
use lunkeep_initiator::cluster::lock::{Answer, Bucket, Command, Event as LockEvent, Mode, RequestId};
use lunkeep_initiator::iscsi::commands::{
    Operation, PersistentReadKeys, PersistentReserveOut, Read, Request, Transfer, Write,
};
use lunkeep_target::device::Completion;
use lunkeep_tests::simulation::MS;

use super::super::node::completion as seen_by_the_initiator;
use super::super::target::{BLOCK_LEN, SessionRequest};
use super::Missing;
use super::content::{BLOCKS, Content, lock_of};
use super::node::{AREA, Node, Purpose, Replay, UserState};
use super::world::{Event, World};

const KIND: ReservationType = ReservationType::WriteExclusiveAllRegistrants;

fn command(request: Request) -> SessionRequest {
    SessionRequest::Command { request, epoch: 0 }
}

fn read(lba: u64, blocks: u32) -> SessionRequest {
    command(Read { lba, blocks, block_len: BLOCK_LEN, force_unit_access: false }.request().unwrap())
}

fn write(lba: u64, content: Content) -> SessionRequest {
    let data = content.encode();
    command(Write { lba, data, block_len: BLOCK_LEN, force_unit_access: false }.request().unwrap())
}

impl World {
    /// Starts a new incarnation of a node, with empty state and a new key.
    pub(super) fn start(&mut self, node: usize, keep: bool) {
        self.sim.start(node);
        let life = if self.missing == Missing::UniqueKeys { 0 } else { self.sim.life(node) };
        self.nodes[node] = Node::new(node, life, keep, self.sim.clock(node));
        if self.closing {
            self.nodes[node].machine.keep_nothing();
        }
        self.san.start(&mut self.sim, node);
        self.sim.own(node, 0..10 * MS, Event::Work { node });
    }

    pub(super) fn restart(&mut self, node: usize) {
        let keep = self.sim.random.one_in(2);
        self.start(node, keep);
    }

    pub(super) fn connected(&mut self, node: usize) {
        // Resume the lock holders that were waiting to learn the outcome of a command. The login has
        // terminated all earlier commands, so it is now safe to read the data blocks back.
        for user in &mut self.nodes[node].users {
            if user.state == UserState::OutcomeUnknown {
                user.state = UserState::Holding;
            }
        }
        if !self.nodes[node].joined {
            self.join(node, 0);
        }
        self.pump(node);
    }

    /// Registers, then takes an all-registrants reservation. Runs once per incarnation.
    fn join(&mut self, node: usize, step: u32) {
        let key = self.nodes[node].key;
        let own = BasicList { key, ..BasicList::default() };
        let new = BasicList { service_action_key: key, activate_persist: true, ..BasicList::default() };
        let request = match step {
            0 => PersistentReserveOut::RegisterAndIgnoreExistingKey(new),
            _ => PersistentReserveOut::Reserve(own, KIND),
        };
        self.ask(node, Purpose::Join(step), command(request.request().unwrap()));
    }

    pub(super) fn disconnect(&mut self, node: usize) {
        let Some(unanswered) = self.san.disconnect(node) else { return };
        let this = &mut self.nodes[node];
        for what in unanswered.into_values() {
            match what {
                Purpose::Lock(id, _) | Purpose::Fenced(id, _) => this.machine.answer(id, Answer::Unknown),
                Purpose::Read(user) | Purpose::Write(user) => {
                    this.users[user].state = UserState::OutcomeUnknown
                }
                Purpose::ReplayRead | Purpose::ReplayWrite => {
                    if let Some(replay) = this.replay.take() {
                        this.machine.answer(replay.id, Answer::Unknown);
                    }
                }
                Purpose::Join(_) => {}
            }
        }
    }

    /// Handles a command timeout, normally by disconnecting. Half of the time, a command of the lock state
    /// machine is left in flight instead, and its outcome is reported as unknown.
    pub(super) fn timed_out(&mut self, node: usize, tag: u64) {
        match self.san.ports[node].outstanding.get(&tag).cloned() {
            None => {}
            Some(Purpose::Lock(id, command)) if self.sim.random.one_in(2) => {
                self.san.ports[node].outstanding.remove(&tag);
                let done = matches!(command, Command::CompareAndWrite { .. });
                let taken = self.missing == Missing::ReadBack && done;
                self.nodes[node].machine.answer(id, if taken { Answer::Good } else { Answer::Unknown });
                self.pump(node);
            }
            Some(_) => self.disconnect(node),
        }
    }

    pub(super) fn pump(&mut self, node: usize) {
        let clock = self.sim.clock(node);
        self.nodes[node].advance(clock);
        loop {
            if let Some(event) = self.nodes[node].machine.poll_event() {
                self.lock_event(node, event);
                continue;
            }
            let this = &mut self.nodes[node];
            if !this.joined || self.san.ports[node].session.is_none() {
                break;
            }
            let Some((id, command)) = this.machine.poll_command() else { break };
            self.send_lock(node, id, command);
        }
        let after = self.nodes[node].deadline(clock);
        if let Some(after) = after.filter(|after| self.sim.now + after < self.nodes[node].tick) {
            let due = self.sim.now + after;
            self.nodes[node].tick = due;
            self.sim.own(node, after, Event::Tick { node, due });
        }
    }

    fn send_lock(&mut self, node: usize, id: lunkeep_initiator::cluster::lock::CommandId, asked: Command) {
        let ask = match &asked {
            Command::Read { block, blocks } => read(AREA.0 + block, *blocks),
            Command::CompareAndWrite { block, expected, new } => {
                let fields = CompareAndWrite {
                    lba: AREA.0 + block,
                    blocks: 1,
                    force_unit_access: true,
                    disable_page_out: false,
                };
                let cdb = Cdb::CompareAndWrite(fields).encode().unwrap();
                command(Request::new(cdb, Transfer::Out([&expected[..], new].concat().into())))
            }
            Command::ReadKeys => command(PersistentReadKeys.request().unwrap()),
            Command::Fence { victim } => {
                if self.missing == Missing::Fence {
                    return self.nodes[node].machine.answer(id, Answer::Good);
                }
                let key = self.nodes[node].key;
                let list = BasicList { key, service_action_key: *victim, ..BasicList::default() };
                command(PersistentReserveOut::PreemptAndAbort(list, KIND).request().unwrap())
            }
            Command::Recover { victim, locks } => {
                let blocks = Node::blocks_of(locks);
                self.nodes[node].replay = Some(Replay { id, victim: *victim, blocks });
                return self.replay(node);
            }
        };
        self.ask(node, Purpose::Lock(id, asked), ask);
    }

    /// Recovers the next block that a dead node may have left incomplete.
    fn replay(&mut self, node: usize) {
        let Some(replay) = &self.nodes[node].replay else { return };
        match replay.blocks.last() {
            Some(&block) => self.ask(node, Purpose::ReplayRead, read(block, 1)),
            None => {
                let id = replay.id;
                self.nodes[node].replay = None;
                self.nodes[node].machine.answer(id, Answer::Good);
                self.pump(node);
            }
        }
    }

    pub(super) fn on_response(&mut self, node: usize, what: Purpose, completion: Option<Completion>) {
        let Some(completion) = completion else { return };
        let completion = seen_by_the_initiator(completion);
        let sense = completion.decoded_sense().map(|sense| sense.key);
        let good = completion.status == Status::Good;
        if sense == Some(SenseKey::UnitAttention) {
            return self.retry(node, what);
        }
        if completion.status == Status::ReservationConflict
            && !matches!(what, Purpose::Lock(_, Command::Fence { .. }))
        {
            self.sim.found.count("lost");
            return self.restart(node);
        }
        match what {
            Purpose::Join(0) if good => self.join(node, 1),
            Purpose::Join(1) if good => self.nodes[node].joined = true,
            Purpose::Join(_) => self.disconnect(node),
            Purpose::Lock(id, Command::Fence { victim }) => {
                // The fence succeeded, the victim was already gone, or this node was fenced. READ KEYS shows
                // which.
                self.ask(node, Purpose::Fenced(id, victim), command(PersistentReadKeys.request().unwrap()));
            }
            Purpose::Fenced(id, victim) => {
                let keys = PersistentReadKeys.finish(completion).unwrap().keys;
                let answer = match keys.contains(&victim) {
                    _ if !keys.contains(&self.nodes[node].key) => Answer::ShutOut,
                    true => Answer::Failed("it is still registered".into()),
                    false => Answer::Good,
                };
                self.nodes[node].machine.answer(id, answer);
            }
            Purpose::Lock(id, asked) => {
                let answer = match asked {
                    _ if sense == Some(SenseKey::Miscompare) => Answer::Miscompare,
                    _ if !good => Answer::Failed(format!("{:?}", completion.status)),
                    Command::Read { block, .. } => {
                        Answer::Data(self.hide_recovery_entries(block, completion.data.to_vec()))
                    }
                    Command::ReadKeys => {
                        let keys = PersistentReadKeys.finish(completion).unwrap().keys;
                        Answer::Keys(self.keys(node, keys))
                    }
                    _ => Answer::Good,
                };
                self.nodes[node].machine.answer(id, answer);
            }
            Purpose::Read(_) | Purpose::Write(_) | Purpose::ReplayRead | Purpose::ReplayWrite if !good => {
                self.san.ports[node].outstanding.insert(0, what);
                self.disconnect(node);
            }
            Purpose::Read(user) => {
                let content = Content::decode(&completion.data);
                let (key, now) = (self.nodes[node].key, self.sim.now);
                let user = &mut self.nodes[node].users[user];
                user.state = UserState::Holding;
                if (content.writer, content.serial) == (key, user.serial) && user.serial > 0 {
                    // The block contains this user's last write, so that write succeeded although its
                    // response was lost.
                    (user.count, user.serial) = (None, 0);
                } else {
                    user.count = Some(content.count);
                }
                user.since = now;
            }
            Purpose::Write(user) => {
                let user = &mut self.nodes[node].users[user];
                (user.state, user.count, user.serial) = (UserState::Holding, None, 0);
            }
            Purpose::ReplayRead => {
                let Some(Replay { victim, blocks, .. }) = self.nodes[node].replay.clone() else { return };
                let Some(&block) = blocks.last() else { return };
                let (writer, count) = (self.nodes[node].key, Content::decode(&completion.data).count);
                self.ask(
                    node,
                    Purpose::ReplayWrite,
                    write(block, Content { count, writer, serial: 0, victim }),
                );
            }
            Purpose::ReplayWrite => {
                if let Some(replay) = &mut self.nodes[node].replay {
                    replay.blocks.pop();
                }
                self.replay(node);
            }
        }
        self.pump(node);
    }

    /// Retries a command that the target did not process.
    fn retry(&mut self, node: usize, what: Purpose) {
        match what {
            Purpose::Join(step) => self.join(node, step),
            Purpose::Lock(id, asked) => self.send_lock(node, id, asked),
            Purpose::Fenced(id, victim) => {
                self.ask(node, Purpose::Fenced(id, victim), command(PersistentReadKeys.request().unwrap()));
            }
            Purpose::Read(user) | Purpose::Write(user) => {
                self.nodes[node].users[user].state = UserState::Holding
            }
            Purpose::ReplayRead | Purpose::ReplayWrite => self.replay(node),
        }
    }

    fn lock_event(&mut self, node: usize, event: LockEvent) {
        let now = self.sim.now;
        let find = |this: &mut Node, id: RequestId| this.users.iter().position(|user| user.id == id);
        match event {
            LockEvent::Granted { id } => {
                self.sim.found.count("granted");
                if self.healed {
                    self.served[node] = true;
                }
                if let Some(user) = find(&mut self.nodes[node], id) {
                    let user = &mut self.nodes[node].users[user];
                    (user.state, user.count, user.serial, user.since) = (UserState::Holding, None, 0, now);
                }
            }
            LockEvent::Refused { id, .. } | LockEvent::Released { id } => {
                if let LockEvent::Refused { .. } = event {
                    self.sim.found.count("refused");
                }
                if let Some(user) = find(&mut self.nodes[node], id) {
                    self.nodes[node].users[user].state = UserState::Nothing;
                }
            }
            LockEvent::Failed { id, error } => {
                // Treat only `LockError::Bucket` as a violation. Other errors are expected, because the
                // target may fail commands, such as a fence that times out.
                if matches!(error, lunkeep_initiator::cluster::lock::LockError::Bucket(_)) {
                    self.sim.wrong(format!("{error}"));
                }
                if let Some(user) = find(&mut self.nodes[node], id) {
                    self.nodes[node].users[user].state = UserState::Nothing;
                }
            }
            LockEvent::Silent { owner } => {
                let of = self.nodes.iter().position(|this| this.key == owner);
                let dead = |of| self.sim.is_silent(of, 0) || self.san.ports[of].cut_until > now;
                if of.is_none_or(dead) || (!self.healed && self.sim.random.one_in(4)) {
                    self.departed.push(owner);
                    self.nodes[node].machine.depart(owner);
                }
            }
            LockEvent::Recovered { .. } => self.sim.found.count("recovered"),
            LockEvent::Lost => {
                self.sim.found.count("lost");
                self.restart(node);
            }
            LockEvent::Wanted { .. }
            | LockEvent::Converted { .. }
            | LockEvent::NotConverted { .. }
            | LockEvent::NotRecovered { .. } => {}
        }
    }

    pub(super) fn work(&mut self, node: usize) {
        for user in 0..self.nodes[node].users.len() {
            let this = &self.nodes[node].users[user];
            match this.state {
                UserState::Nothing if self.closing => {}
                UserState::Nothing => self.request_lock(node, user),
                UserState::Holding => self.use_lock(node, user),
                // Occasionally cancel a waiting request.
                UserState::Waiting if self.sim.random.one_in(300) => self.release(node, user),
                UserState::Waiting | UserState::Busy | UserState::OutcomeUnknown | UserState::Releasing => {}
            }
        }
        self.pump(node);
    }

    fn request_lock(&mut self, node: usize, user: usize) {
        let (block, wide) = (self.sim.random.below(BLOCKS), self.sim.random.one_in(4));
        let mode = if self.sim.random.one_in(3) { Mode::Shared } else { Mode::Exclusive };
        let patient = !self.sim.random.one_in(4);
        let (resource, span) = lock_of(block, wide);
        let left = 1 + u32::try_from(self.sim.random.below(3)).unwrap();
        let id = self.nodes[node].machine.acquire(&resource, span, mode, patient);
        let this = &mut self.nodes[node].users[user];
        (this.state, this.id, this.block, this.mode, this.left) = (UserState::Waiting, id, block, mode, left);
    }

    fn use_lock(&mut self, node: usize, user: usize) {
        if self.san.ports[node].session.is_none() {
            return;
        }
        let this = self.nodes[node].users[user].clone();
        match this.count {
            // Release the lock when the user is done, unless a write with an unknown outcome still has to be
            // read back.
            _ if this.left == 0 && this.serial == 0 => self.release(node, user),
            Some(count) if this.mode == Mode::Exclusive => {
                let node_is = &mut self.nodes[node];
                node_is.serial += 1;
                let (writer, serial) = (node_is.key, node_is.serial);
                let user_is = &mut node_is.users[user];
                (user_is.state, user_is.serial, user_is.count) = (UserState::Busy, serial, None);
                user_is.left = user_is.left.saturating_sub(1);
                let content = Content { count: count + 1, writer, serial, victim: Key(0) };
                self.ask(node, Purpose::Write(user), write(this.block, content));
                if self.missing == Missing::WaitForWrites {
                    // Negative control: release the lock while the last write is in flight.
                    self.release(node, user);
                }
            }
            _ => {
                let user_is = &mut self.nodes[node].users[user];
                user_is.state = UserState::Busy;
                if this.mode == Mode::Shared {
                    user_is.left = user_is.left.saturating_sub(1);
                }
                self.ask(node, Purpose::Read(user), read(this.block, 1));
            }
        }
    }

    fn release(&mut self, node: usize, user: usize) {
        let this = &mut self.nodes[node];
        this.users[user].state = UserState::Releasing;
        let id = this.users[user].id;
        this.machine.release(id);
    }

    /// The registered keys as the node sees them. Negative controls falsify the list.
    fn keys(&mut self, node: usize, keys: Vec<Key>) -> Vec<Key> {
        match self.missing {
            // Return a stale list, as if the node had read the registered keys before it read the lock area.
            // Keep the node's own key current, or the node would only conclude that it has been fenced.
            Missing::ReadOrder => {
                let this = &mut self.nodes[node];
                let old = std::mem::replace(&mut this.old_keys, keys.clone());
                keys.into_iter().filter(|key| *key == this.key || old.contains(key)).collect()
            }
            Missing::Fence => keys.into_iter().filter(|key| !self.departed.contains(key)).collect(),
            _ => keys,
        }
    }

    /// For negative controls, removes the recovery lock or the markers of completed recoveries from `data`,
    /// which a node has read from the lock area.
    fn hide_recovery_entries(&self, block: u64, mut data: Vec<u8>) -> Vec<u8> {
        let first = &mut data[..BLOCK_LEN as usize];
        if block == 0 && matches!(self.missing, Missing::RecoveryLock | Missing::RecoveryMarker) {
            let mut bucket = Bucket::decode(first).unwrap();
            let note = |held: Option<Mode>| held.is_none();
            bucket.entries.retain(|entry| self.missing == Missing::RecoveryMarker && !note(entry.held()));
            first.copy_from_slice(&bucket.encode(BLOCK_LEN).unwrap());
        }
        data
    }
}
