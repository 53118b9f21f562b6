//! The locks of one node.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use lunkeep_common::scsi::persistent::Key;

use super::area::Area;
use super::bucket::Bucket;
use super::command::{Answer, Command, CommandId, Event, LockError, RequestId};
use super::editor::{Edit, Editor, Next};
use super::lane::{Lane, Surroundings};
use super::lease::Request;
use super::recovery::{Progress, Recovery};
use super::resource::{Mode, Resource, Span};

/// How often is looked, and how long is waited. Nothing that is safe rests on these.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pace {
    /// The first pause of one who waits; each is twice as long as the one before.
    pub look_min: Duration,
    /// The longest pause of one who waits.
    pub look_max: Duration,
    /// How often an owner looks whether somebody waits.
    pub bell: Duration,
    /// How often one who waits asks the owner, and looks whether it is registered.
    pub ask: Duration,
    /// An owner that has not answered for so long is [`Event::Silent`].
    pub silence: Duration,
    /// One who waits and lets its turn pass for so long goes to the end.
    pub stalled: Duration,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            look_min: Duration::from_millis(2),
            look_max: Duration::from_millis(250),
            bell: Duration::from_millis(250),
            ask: Duration::from_secs(1),
            silence: Duration::from_secs(5),
            stalled: Duration::from_secs(2),
        }
    }
}

/// Whose locks, and where.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// The key that the node is registered with. No earlier life of any node has had it.
    pub key: Key,
    /// The blocks for locks.
    pub area: Area,
    /// A lock that nobody uses is kept until another node wants it.
    pub keep: bool,
    /// Pauses.
    pub pace: Pace,
}

/// For whom a command is.
#[derive(Clone, Copy, Debug)]
enum For {
    Lane(u64),
    Bell,
    Ring,
    Keys,
    Fence(Key),
    Recovery,
}

/// The request of recovery itself.
const RECOVERY: RequestId = RequestId(0);

/// The locks of one node on one unit, for any number of users. See the [module](super).
#[derive(Debug)]
pub struct Machine {
    around: Surroundings,
    area: Area,
    lanes: BTreeMap<u64, Lane>,
    requests: BTreeMap<RequestId, u64>,
    commands: VecDeque<(CommandId, Command)>,
    under_way: BTreeMap<CommandId, For>,
    events: VecDeque<Event>,
    last_request: u64,
    last_command: u64,
    /// When our bell is looked at next, and the version that it had.
    bell: Option<Duration>,
    heard: Option<u64>,
    /// Owners that are to be told, and the bell that is being rung.
    rings: BTreeSet<Key>,
    ringing: Option<Editor>,
    /// Owners whose registrations are to be looked at, and those for whom it is done now.
    suspects: BTreeSet<Key>,
    checking: Option<BTreeSet<Key>>,
    recovery: Option<Recovery>,
    /// The lock of recoverers was asked for.
    recovering: bool,
    /// After a recovery that failed.
    recover_at: Duration,
    lost: bool,
}

impl Machine {
    /// No locks yet.
    #[must_use]
    pub const fn new(config: Config) -> Self {
        let Config { key, area, keep, pace } = config;
        let around = Surroundings {
            own: key,
            now: Duration::ZERO,
            pace,
            block_len: area.block_len(),
            keep,
            gone: BTreeSet::new(),
            alive: BTreeSet::new(),
        };
        Self {
            around,
            area,
            lanes: BTreeMap::new(),
            requests: BTreeMap::new(),
            commands: VecDeque::new(),
            under_way: BTreeMap::new(),
            events: VecDeque::new(),
            last_request: RECOVERY.0,
            last_command: 0,
            bell: None,
            heard: None,
            rings: BTreeSet::new(),
            ringing: None,
            suspects: BTreeSet::new(),
            checking: None,
            recovery: None,
            recovering: false,
            recover_at: Duration::ZERO,
            lost: false,
        }
    }

    /// Asks for a lock. [`Event::Granted`] follows; for who is not `patient` perhaps [`Event::Refused`].
    pub fn acquire(&mut self, resource: &Resource, span: Span, mode: Mode, patient: bool) -> RequestId {
        self.last_request += 1;
        let id = RequestId(self.last_request);
        if !patient {
            // Who is refused is refused by the living.
            self.around.alive.clear();
        }
        self.enqueue(resource, span, Request { id, mode, patient });
        id
    }

    fn enqueue(&mut self, resource: &Resource, span: Span, request: Request) {
        if self.lost {
            return;
        }
        let block = self.area.of(resource);
        let lane = self.lanes.entry(block).or_insert_with(|| Lane::new(block, self.around.block_len));
        lane.lease(resource, span).queue.push_back(request);
        lane.wake(self.around.keep, &mut self.events);
        self.requests.insert(request.id, block);
        self.step(block);
    }

    /// Gives a lock back, or ends the wait for it. Everything that was written under it has been answered before. [`Event::Released`]
    /// follows, and no [`Event::Granted`] any more.
    pub fn release(&mut self, id: RequestId) {
        self.events.retain(|event| *event != Event::Granted { id });
        self.change(id, |lane| lane.release(id));
    }

    /// Holds a lock in another mode. Less is always possible: [`Event::Converted`] follows. More is, if nobody else shares the lock, here or
    /// on another node; else [`Event::NotConverted`] follows, and it stays shared.
    pub fn convert(&mut self, id: RequestId, mode: Mode) {
        let mut told = None;
        self.change(id, |lane| lane.convert(id, mode, &mut told));
        self.events.extend(told);
    }

    fn change(&mut self, id: RequestId, change: impl FnOnce(&mut Lane) -> bool) {
        let Some(&block) = self.requests.get(&id) else { return };
        let Some(lane) = self.lanes.get_mut(&block) else { return };
        if change(lane) {
            lane.wake(self.around.keep, &mut self.events);
            self.step(block);
        }
    }

    /// Looks at all locks soon: a message said that somebody waits, or has released one.
    pub fn look(&mut self) {
        self.lanes.values_mut().for_each(Lane::look);
        self.step_all();
    }

    /// The owner of a key takes part no more: it is shut out, and its locks are freed. Proof is the caller's business.
    pub fn depart(&mut self, victim: Key) {
        if !self.lost && victim != self.around.own {
            self.send(For::Fence(victim), Command::Fence { victim });
        }
    }

    /// Gives back what nobody uses, from now on at once.
    pub fn keep_nothing(&mut self) {
        self.around.keep = false;
        self.lanes.values_mut().for_each(|lane| lane.wake(false, &mut self.events));
        self.step_all();
    }

    /// Whether the unit has nothing of this node, and nothing is under way for it.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let at_rest = |lane: &Lane| lane.is_at_rest() && lane.leases.is_empty();
        self.lost || (!self.recovering && self.lanes.values().all(at_rest))
    }

    /// The node is shut out, or its claim is lost.
    pub fn lose(&mut self) {
        if !self.lost {
            self.lost = true;
            (self.lanes, self.recovery, self.bell) = (BTreeMap::new(), None, None);
            self.commands.clear();
            self.under_way.clear();
            self.events.push_back(Event::Lost);
        }
    }

    /// It is so late now, counted from any moment.
    pub fn advance(&mut self, now: Duration) {
        self.around.now = now.max(self.around.now);
        self.step_all();
    }

    /// When [`Machine::advance`] is to be called at the latest.
    #[must_use]
    pub fn deadline(&self) -> Option<Duration> {
        let waits = !self.around.gone.is_empty() && !self.recovering;
        let lanes = self.lanes.values().filter_map(Lane::deadline);
        lanes.chain(self.bell).chain(waits.then_some(self.recover_at)).min()
    }

    /// The next command to carry out.
    pub fn poll_command(&mut self) -> Option<(CommandId, Command)> {
        self.commands.pop_front()
    }

    /// The next event.
    pub fn poll_event(&mut self) -> Option<Event> {
        let event = self.events.pop_front()?;
        if let Event::Released { id } | Event::Refused { id, .. } | Event::Failed { id, .. } = event {
            self.requests.remove(&id);
        }
        if matches!(event, Event::Failed { error: LockError::Full, .. }) {
            // Those who take the room may have died when somebody asks for it again.
            self.around.alive.clear();
        }
        Some(event)
    }

    /// How a command ended.
    pub fn answer(&mut self, id: CommandId, answer: Answer) {
        let Some(whose) = self.under_way.remove(&id) else { return };
        if answer == Answer::ShutOut {
            return self.lose();
        }
        match whose {
            For::Lane(block) => {
                if let Some(lane) = self.lanes.get_mut(&block)
                    && !lane.answer(&answer, &self.around, &mut self.events)
                {
                    return self.lose();
                }
                self.step(block);
            }
            For::Bell => self.heard(&answer),
            For::Ring => {
                // If somebody else rang, that does as well. A ring that is lost is repeated with the question.
                let read = matches!(answer, Answer::Data(_));
                let Some(mut editor) = self.ringing.take() else { return };
                if read && editor.answer(&answer).is_ok() {
                    self.ring(editor);
                } else {
                    self.ring_next();
                }
            }
            For::Keys => self.checked(answer),
            For::Fence(victim) => match answer {
                Answer::Good => {
                    self.around.gone.insert(victim);
                    self.step_all();
                }
                Answer::Failed(reason) => self.events.push_back(Event::NotRecovered { reason }),
                _ => {
                    self.suspects.insert(victim);
                    self.check();
                }
            },
            For::Recovery => {
                let progress =
                    self.recovery.as_mut().map(|recovery| recovery.answer(answer, &mut self.events));
                self.recover(progress);
            }
        }
    }

    fn send(&mut self, whose: For, command: Command) {
        self.last_command += 1;
        let id = CommandId(self.last_command);
        self.under_way.insert(id, whose);
        self.commands.push_back((id, command));
    }

    fn step_all(&mut self) {
        let blocks: Vec<u64> = self.lanes.keys().copied().collect();
        blocks.into_iter().for_each(|block| self.step_lane(block));
        self.others();
    }

    fn step(&mut self, block: u64) {
        self.step_lane(block);
        self.others();
    }

    fn step_lane(&mut self, block: u64) {
        let Some(lane) = self.lanes.get_mut(&block) else { return };
        let next = lane.step(&self.around, &mut self.events);
        self.suspects.append(&mut lane.suspects);
        self.rings.append(&mut lane.rings);
        if let Next::Send(command) = next {
            self.send(For::Lane(block), command);
        }
    }

    /// What is not the business of a single lane.
    fn others(&mut self) {
        self.take_own_events();
        self.check();
        if self.ringing.is_none() {
            self.ring_next();
        }
        let holds = self.lanes.values().any(Lane::holds);
        let due = self.bell.filter(|_| holds).is_some_and(|bell| bell <= self.around.now);
        if due {
            let block = self.area.bell(self.around.own);
            self.send(For::Bell, Command::Read { block, blocks: 1 });
        }
        if due || self.bell.is_some() != holds {
            self.bell = holds.then_some(self.around.now + self.around.pace.bell);
        }
        if !self.around.gone.is_empty() && !self.recovering && self.recover_at <= self.around.now {
            self.recovering = true;
            let request = Request { id: RECOVERY, mode: Mode::Exclusive, patient: true };
            self.enqueue(&Resource::recovery(), Span::ALL, request);
        }
    }

    /// What became of the request for the lock of recoverers.
    fn take_own_events(&mut self) {
        let own = |event: &Event| match event {
            Event::Granted { id }
            | Event::Released { id }
            | Event::Wanted { id, .. }
            | Event::Failed { id, .. } => *id == RECOVERY,
            _ => false,
        };
        let mut taken = Vec::new();
        self.events.retain(|event| {
            let own = own(event);
            if own {
                taken.push(event.clone());
            }
            !own
        });
        for event in taken {
            match event {
                Event::Granted { .. } => {
                    let (recovery, command) = Recovery::new(self.around.own, self.area);
                    self.recovery = Some(recovery);
                    self.send(For::Recovery, command);
                }
                Event::Failed { error, .. } => self.recover(Some(Progress::Failed(error.to_string()))),
                _ => {}
            }
        }
    }

    fn heard(&mut self, answer: &Answer) {
        let Answer::Data(raw) = answer else { return };
        let version = Bucket::decode(raw).ok().map(|bucket| bucket.version);
        if version != self.heard {
            self.heard = version;
            self.lanes.values_mut().filter(|lane| lane.holds()).for_each(Lane::look);
            self.step_all();
        }
    }

    fn ring_next(&mut self) {
        if let Some(owner) = self.rings.pop_first() {
            self.ring(Editor::new(self.area.bell(owner), self.around.block_len));
        }
    }

    fn ring(&mut self, mut editor: Editor) {
        if let Next::Send(command) = editor.step(|bucket| Edit::Change(bucket.clone())) {
            self.ringing = Some(editor);
            self.send(For::Ring, command);
        }
    }

    /// Looks who of the suspects is registered. They had locks, or waited, before the question is sent: who is not there is gone.
    fn check(&mut self) {
        if !self.suspects.is_empty() && self.checking.is_none() {
            self.checking = Some(std::mem::take(&mut self.suspects));
            self.send(For::Keys, Command::ReadKeys);
        }
    }

    fn checked(&mut self, answer: Answer) {
        let Some(suspects) = self.checking.take() else { return };
        let Answer::Keys(keys) = answer else { return self.others() };
        if !keys.contains(&self.around.own) {
            return self.lose();
        }
        let (alive, gone): (Vec<Key>, Vec<Key>) = suspects.into_iter().partition(|key| keys.contains(key));
        let news = !gone.is_empty() || alive.iter().any(|key| !self.around.alive.contains(key));
        self.around.gone.extend(gone);
        self.around.alive.extend(alive);
        if news {
            let keep = self.around.keep;
            self.lanes.values_mut().for_each(|lane| lane.wake(keep, &mut self.events));
        }
        self.step_all();
    }

    fn recover(&mut self, progress: Option<Progress>) {
        match progress {
            Some(Progress::Send(command)) => return self.send(For::Recovery, command),
            Some(Progress::ShutOut) => return self.lose(),
            // All that was known to be gone when the locks were read has none any more.
            Some(Progress::Done) => self.around.gone.clear(),
            Some(Progress::Failed(reason)) => self.events.push_back(Event::NotRecovered { reason }),
            None => {}
        }
        (self.recovery, self.recovering) = (None, false);
        self.recover_at = self.around.now + self.around.pace.look_max;
        self.release(RECOVERY);
        self.lanes.values_mut().filter(|lane| lane.deadline().is_some()).for_each(Lane::look);
        self.step_all();
    }
}
