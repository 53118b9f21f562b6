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
use super::super::target::{Ask, BLOCK_LEN};
use super::Missing;
use super::content::{BLOCKS, Content, lock_of};
use super::node::{AREA, Doing, Node, Replay, What};
use super::world::{Event, World};

const KIND: ReservationType = ReservationType::WriteExclusiveAllRegistrants;

fn command(request: Request) -> Ask {
    Ask::Command { request, epoch: 0 }
}

fn read(lba: u64, blocks: u32) -> Ask {
    command(Read { lba, blocks, block_len: BLOCK_LEN, force_unit_access: false }.request().unwrap())
}

fn write(lba: u64, content: Content) -> Ask {
    let data = content.encode();
    command(Write { lba, data, block_len: BLOCK_LEN, force_unit_access: false }.request().unwrap())
}

impl World {
    /// Starts a new incarnation of a node, with empty state and a new key.
    pub(super) fn start(&mut self, node: usize, keep: bool) {
        self.sim.start(node);
        let life = if self.missing == Missing::Lives { 0 } else { self.sim.life(node) };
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
        // Resume the lock users whose last command had an unknown outcome. The login has terminated all
        // earlier commands, so these users can now read their blocks back.
        for user in &mut self.nodes[node].users {
            if user.doing == Doing::Unsure {
                user.doing = Doing::Holding;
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
        self.ask(node, What::Join(step), command(request.request().unwrap()));
    }

    pub(super) fn disconnect(&mut self, node: usize) {
        let Some(unanswered) = self.san.disconnect(node) else { return };
        let this = &mut self.nodes[node];
        for what in unanswered.into_values() {
            match what {
                What::Lock(id, _) | What::Fenced(id, _) => this.machine.answer(id, Answer::Unknown),
                What::Read(user) | What::Write(user) => this.users[user].doing = Doing::Unsure,
                What::ReplayRead | What::ReplayWrite => {
                    if let Some(replay) = this.replay.take() {
                        this.machine.answer(replay.id, Answer::Unknown);
                    }
                }
                What::Join(_) => {}
            }
        }
    }

    /// Handles a command timeout. A lock command may stay in flight, since the state machine copes with
    /// unknown outcomes. Any other command forces a new login.
    pub(super) fn timed_out(&mut self, node: usize, tag: u64) {
        match self.san.ports[node].asked.get(&tag).cloned() {
            None => {}
            Some(What::Lock(id, command)) if self.sim.random.one_in(2) => {
                self.san.ports[node].asked.remove(&tag);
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
                self.heard(node, event);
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
        self.ask(node, What::Lock(id, asked), ask);
    }

    /// Recovers the next block that a dead node may have left incomplete.
    fn replay(&mut self, node: usize) {
        let Some(replay) = &self.nodes[node].replay else { return };
        match replay.blocks.last() {
            Some(&block) => self.ask(node, What::ReplayRead, read(block, 1)),
            None => {
                let id = replay.id;
                self.nodes[node].replay = None;
                self.nodes[node].machine.answer(id, Answer::Good);
                self.pump(node);
            }
        }
    }

    pub(super) fn answered(&mut self, node: usize, what: What, completion: Option<Completion>) {
        let Some(completion) = completion else { return };
        let completion = seen_by_the_initiator(completion);
        let sense = completion.decoded_sense().map(|sense| sense.key);
        let good = completion.status == Status::Good;
        if sense == Some(SenseKey::UnitAttention) {
            return self.again(node, what);
        }
        if completion.status == Status::ReservationConflict
            && !matches!(what, What::Lock(_, Command::Fence { .. }))
        {
            self.sim.found.count("lost");
            return self.restart(node);
        }
        match what {
            What::Join(0) if good => self.join(node, 1),
            What::Join(1) if good => self.nodes[node].joined = true,
            What::Join(_) => self.disconnect(node),
            What::Lock(id, Command::Fence { victim }) => {
                // The fence succeeded, the victim was already gone, or this node was fenced. READ KEYS shows
                // which.
                self.ask(node, What::Fenced(id, victim), command(PersistentReadKeys.request().unwrap()));
            }
            What::Fenced(id, victim) => {
                let keys = PersistentReadKeys.finish(completion).unwrap().keys;
                let answer = match keys.contains(&victim) {
                    _ if !keys.contains(&self.nodes[node].key) => Answer::ShutOut,
                    true => Answer::Failed("it is still registered".into()),
                    false => Answer::Good,
                };
                self.nodes[node].machine.answer(id, answer);
            }
            What::Lock(id, asked) => {
                let answer = match asked {
                    _ if sense == Some(SenseKey::Miscompare) => Answer::Miscompare,
                    _ if !good => Answer::Failed(format!("{:?}", completion.status)),
                    Command::Read { block, .. } => Answer::Data(self.veil(block, completion.data.to_vec())),
                    Command::ReadKeys => {
                        let keys = PersistentReadKeys.finish(completion).unwrap().keys;
                        Answer::Keys(self.keys(node, keys))
                    }
                    _ => Answer::Good,
                };
                self.nodes[node].machine.answer(id, answer);
            }
            What::Read(_) | What::Write(_) | What::ReplayRead | What::ReplayWrite if !good => {
                self.san.ports[node].asked.insert(0, what);
                self.disconnect(node);
            }
            What::Read(user) => {
                let content = Content::decode(&completion.data);
                let (key, now) = (self.nodes[node].key, self.sim.now);
                let user = &mut self.nodes[node].users[user];
                user.doing = Doing::Holding;
                if (content.writer, content.serial) == (key, user.serial) && user.serial > 0 {
                    // The block contains this user's last write, so that write succeeded although its
                    // response was lost.
                    (user.count, user.serial) = (None, 0);
                } else {
                    user.count = Some(content.count);
                }
                user.since = now;
            }
            What::Write(user) => {
                let user = &mut self.nodes[node].users[user];
                (user.doing, user.count, user.serial) = (Doing::Holding, None, 0);
            }
            What::ReplayRead => {
                let Some(Replay { victim, blocks, .. }) = self.nodes[node].replay.clone() else { return };
                let Some(&block) = blocks.last() else { return };
                let (writer, count) = (self.nodes[node].key, Content::decode(&completion.data).count);
                self.ask(node, What::ReplayWrite, write(block, Content { count, writer, serial: 0, victim }));
            }
            What::ReplayWrite => {
                if let Some(replay) = &mut self.nodes[node].replay {
                    replay.blocks.pop();
                }
                self.replay(node);
            }
        }
        self.pump(node);
    }

    /// Retries a command that the target did not process.
    fn again(&mut self, node: usize, what: What) {
        match what {
            What::Join(step) => self.join(node, step),
            What::Lock(id, asked) => self.send_lock(node, id, asked),
            What::Fenced(id, victim) => {
                self.ask(node, What::Fenced(id, victim), command(PersistentReadKeys.request().unwrap()));
            }
            What::Read(user) | What::Write(user) => self.nodes[node].users[user].doing = Doing::Holding,
            What::ReplayRead | What::ReplayWrite => self.replay(node),
        }
    }

    fn heard(&mut self, node: usize, event: LockEvent) {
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
                    (user.doing, user.count, user.serial, user.since) = (Doing::Holding, None, 0, now);
                }
            }
            LockEvent::Refused { id, .. } | LockEvent::Released { id } => {
                if let LockEvent::Refused { .. } = event {
                    self.sim.found.count("refused");
                }
                if let Some(user) = find(&mut self.nodes[node], id) {
                    self.nodes[node].users[user].doing = Doing::Nothing;
                }
            }
            LockEvent::Failed { id, error } => {
                // Treat only `LockError::Bucket` as a violation. Other errors are expected, because the
                // target may fail commands, such as a fence that times out.
                if matches!(error, lunkeep_initiator::cluster::lock::LockError::Bucket(_)) {
                    self.sim.wrong(format!("{error}"));
                }
                if let Some(user) = find(&mut self.nodes[node], id) {
                    self.nodes[node].users[user].doing = Doing::Nothing;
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
            match this.doing {
                Doing::Nothing if self.closing => {}
                Doing::Nothing => self.want(node, user),
                Doing::Holding => self.use_lock(node, user),
                // Occasionally cancel a waiting request.
                Doing::Waiting if self.sim.random.one_in(300) => self.release(node, user),
                Doing::Waiting | Doing::Busy | Doing::Unsure | Doing::Releasing => {}
            }
        }
        self.pump(node);
    }

    fn want(&mut self, node: usize, user: usize) {
        let (block, wide) = (self.sim.random.below(BLOCKS), self.sim.random.one_in(4));
        let mode = if self.sim.random.one_in(3) { Mode::Shared } else { Mode::Exclusive };
        let patient = !self.sim.random.one_in(4);
        let (resource, span) = lock_of(block, wide);
        let left = 1 + u32::try_from(self.sim.random.below(3)).unwrap();
        let id = self.nodes[node].machine.acquire(&resource, span, mode, patient);
        let this = &mut self.nodes[node].users[user];
        (this.doing, this.id, this.block, this.mode, this.left) = (Doing::Waiting, id, block, mode, left);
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
                (user_is.doing, user_is.serial, user_is.count) = (Doing::Busy, serial, None);
                user_is.left = user_is.left.saturating_sub(1);
                let content = Content { count: count + 1, writer, serial, victim: Key(0) };
                self.ask(node, What::Write(user), write(this.block, content));
                if self.missing == Missing::Patience {
                    // Negative control: release the lock while the last write is in flight.
                    self.release(node, user);
                }
            }
            _ => {
                let user_is = &mut self.nodes[node].users[user];
                user_is.doing = Doing::Busy;
                if this.mode == Mode::Shared {
                    user_is.left = user_is.left.saturating_sub(1);
                }
                self.ask(node, What::Read(user), read(this.block, 1));
            }
        }
    }

    fn release(&mut self, node: usize, user: usize) {
        let this = &mut self.nodes[node];
        this.users[user].doing = Doing::Releasing;
        let id = this.users[user].id;
        this.machine.release(id);
    }

    /// The registered keys as the node sees them. Negative controls falsify the list.
    fn keys(&mut self, node: usize, keys: Vec<Key>) -> Vec<Key> {
        match self.missing {
            // Return a stale list, as if the node had read the registered keys before it read the lock area.
            Missing::Order => std::mem::replace(&mut self.nodes[node].old_keys, keys),
            Missing::Fence => keys.into_iter().filter(|key| !self.departed.contains(key)).collect(),
            _ => keys,
        }
    }

    /// Filters the data that a node reads from the lock area, to hide recovery entries in negative controls.
    fn veil(&self, block: u64, mut data: Vec<u8>) -> Vec<u8> {
        let first = &mut data[..BLOCK_LEN as usize];
        if block == 0 && matches!(self.missing, Missing::RecoveryLock | Missing::Note) {
            let mut bucket = Bucket::decode(first).unwrap();
            let note = |held: Option<Mode>| held.is_none();
            bucket.entries.retain(|entry| self.missing == Missing::Note && !note(entry.held()));
            first.copy_from_slice(&bucket.encode(BLOCK_LEN).unwrap());
        }
        data
    }
}
