//! The lock state machine of one node.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use lunkeep_common::scsi::persistent::Key;

use super::area::Area;
use super::bucket::Bucket;
use super::bucket_state::{BucketState, Context};
use super::command::{Answer, Command, CommandId, Event, LockError, RequestId};
use super::editor::{Edit, Editor, Next};
use super::lease::Request;
use super::recovery::{Progress, Recovery};
use super::resource::{Mode, Resource, Span};

/// Polling intervals and timeouts. Safety does not depend on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pace {
    /// A waiter's initial polling interval. It doubles after each poll.
    pub look_min: Duration,
    /// A waiter's maximum polling interval.
    pub look_max: Duration,
    /// How often a lock holder polls its doorbell, the block that waiters write to in order to notify it.
    pub bell: Duration,
    /// How often a waiter sends the lock holder a liveness probe and checks that the holder is still
    /// registered.
    pub ask: Duration,
    /// How long a lock holder may take to acknowledge a liveness probe before [`Event::Silent`] is emitted.
    pub silence: Duration,
    /// How long a waiter may leave a free lock untaken before it loses its place in the queue.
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

/// Settings of a [`Machine`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// The node's registered key. No earlier incarnation of any node may have used it.
    pub key: Key,
    /// The lock area.
    pub area: Area,
    /// Cache unused locks until another node wants them.
    pub keep: bool,
    /// Polling intervals and timeouts.
    pub pace: Pace,
}

/// Identifies the handler for a command's result.
#[derive(Clone, Copy, Debug)]
enum Purpose {
    BucketState(u64),
    Bell,
    Ring,
    Keys,
    Fence(Key),
    Recovery,
}

/// The internal request for the recovery lock.
const RECOVERY: RequestId = RequestId(0);

/// Manages one node's locks on one LUN, for any number of local users. See the [module](super).
#[derive(Debug)]
pub struct Machine {
    context: Context,
    area: Area,
    buckets: BTreeMap<u64, BucketState>,
    requests: BTreeMap<RequestId, u64>,
    commands: VecDeque<(CommandId, Command)>,
    in_flight: BTreeMap<CommandId, Purpose>,
    events: VecDeque<Event>,
    last_request: u64,
    last_command: u64,
    /// When to poll this node's doorbell (notification) block next. `bell_version` is its last seen version.
    bell: Option<Duration>,
    bell_version: Option<u64>,
    /// Lock owners to notify, by writing to the block that each of them polls (its doorbell). `ringing` is
    /// the write in progress.
    rings: BTreeSet<Key>,
    ringing: Option<Editor>,
    /// Lock owners whose registrations need checking. They move to `checking` while READ KEYS is in flight.
    suspects: BTreeSet<Key>,
    checking: Option<BTreeSet<Key>>,
    recovery: Option<Recovery>,
    /// The recovery lock has been requested.
    recovering: bool,
    /// The earliest time for the next recovery pass.
    recover_at: Duration,
    lost: bool,
}

impl Machine {
    /// Creates a machine that holds no locks.
    #[must_use]
    pub const fn new(config: Config) -> Self {
        let Config { key, area, keep, pace } = config;
        let context = Context {
            own: key,
            now: Duration::ZERO,
            pace,
            block_len: area.block_len(),
            keep,
            gone: BTreeSet::new(),
            alive: BTreeSet::new(),
        };
        Self {
            context,
            area,
            buckets: BTreeMap::new(),
            requests: BTreeMap::new(),
            commands: VecDeque::new(),
            in_flight: BTreeMap::new(),
            events: VecDeque::new(),
            last_request: RECOVERY.0,
            last_command: 0,
            bell: None,
            bell_version: None,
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

    /// Requests a lock. [`Event::Granted`] follows on success. If `patient` is false, a conflict yields
    /// [`Event::Refused`] instead of a wait.
    pub fn acquire(&mut self, resource: &Resource, span: Span, mode: Mode, patient: bool) -> RequestId {
        self.last_request += 1;
        let id = RequestId(self.last_request);
        if !patient {
            // Discard the cached READ KEYS result, so that a try-lock first checks whether a conflicting
            // holder is still registered.
            self.context.alive.clear();
        }
        self.enqueue(resource, span, Request { id, mode, patient });
        id
    }

    fn enqueue(&mut self, resource: &Resource, span: Span, request: Request) {
        if self.lost {
            return;
        }
        let block = self.area.of(resource);
        let state =
            self.buckets.entry(block).or_insert_with(|| BucketState::new(block, self.context.block_len));
        state.lease(resource, span).queue.push_back(request);
        state.wake(self.context.keep, &mut self.events);
        self.requests.insert(request.id, block);
        self.step(block);
    }

    /// Releases a lock or cancels a request. All writes under the lock must have completed.
    /// [`Event::Released`] follows, and a pending [`Event::Granted`] is discarded.
    pub fn release(&mut self, id: RequestId) {
        self.events.retain(|event| *event != Event::Granted { id });
        self.change(id, |state| state.release(id));
    }

    /// Changes a lock's mode. A downgrade always yields [`Event::Converted`]. An upgrade does so only if
    /// there is no other holder, local or remote; otherwise [`Event::NotConverted`] follows and the lock
    /// stays shared.
    pub fn convert(&mut self, id: RequestId, mode: Mode) {
        let mut outcome = None;
        self.change(id, |state| state.convert(id, mode, &mut outcome));
        self.events.extend(outcome);
    }

    fn change(&mut self, id: RequestId, change: impl FnOnce(&mut BucketState) -> bool) {
        let Some(&block) = self.requests.get(&id) else { return };
        let Some(state) = self.buckets.get_mut(&block) else { return };
        if change(state) {
            state.wake(self.context.keep, &mut self.events);
            self.step(block);
        }
    }

    /// Immediately polls all lock blocks in use, for example after another node has reported that it is
    /// waiting for a lock or has released one.
    pub fn look(&mut self) {
        self.buckets.values_mut().for_each(BucketState::look);
        self.step_all();
    }

    /// Fences the node with the reservation key `victim`, and frees its locks. The caller must know that the
    /// node was evicted from the cluster.
    pub fn depart(&mut self, victim: Key) {
        if !self.lost && victim != self.context.own {
            self.send(Purpose::Fence(victim), Command::Fence { victim });
        }
    }

    /// Releases cached locks and disables caching.
    pub fn keep_nothing(&mut self) {
        self.context.keep = false;
        self.buckets.values_mut().for_each(|state| state.wake(false, &mut self.events));
        self.step_all();
    }

    /// Whether this node has no entries on the LUN and no work in progress.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let at_rest = |state: &BucketState| state.is_idle() && state.leases.is_empty();
        self.lost || (!self.recovering && self.buckets.values().all(at_rest))
    }

    /// Reports that the node was fenced or lost its claim.
    pub fn lose(&mut self) {
        if !self.lost {
            self.lost = true;
            (self.buckets, self.recovery, self.bell) = (BTreeMap::new(), None, None);
            self.commands.clear();
            self.in_flight.clear();
            self.events.push_back(Event::Lost);
        }
    }

    /// Advances the clock to `now`, measured from any fixed origin.
    pub fn advance(&mut self, now: Duration) {
        self.context.now = now.max(self.context.now);
        self.step_all();
    }

    /// The latest time at which to call [`Machine::advance`].
    #[must_use]
    pub fn deadline(&self) -> Option<Duration> {
        let waits = !self.context.gone.is_empty() && !self.recovering;
        let buckets = self.buckets.values().filter_map(BucketState::deadline);
        buckets.chain(self.bell).chain(waits.then_some(self.recover_at)).min()
    }

    /// The next command to execute.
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
            // Discard the cached READ KEYS result, so that the next request checks whether entries of dead
            // owners are filling the lock block.
            self.context.alive.clear();
        }
        Some(event)
    }

    /// Reports a command's result.
    pub fn answer(&mut self, id: CommandId, answer: Answer) {
        let Some(purpose) = self.in_flight.remove(&id) else { return };
        if answer == Answer::ShutOut {
            return self.lose();
        }
        match purpose {
            Purpose::BucketState(block) => {
                if let Some(state) = self.buckets.get_mut(&block)
                    && !state.answer(&answer, &self.context, &mut self.events)
                {
                    return self.lose();
                }
                self.step(block);
            }
            Purpose::Bell => self.on_bell(&answer),
            Purpose::Ring => {
                // A lock owner is notified by incrementing the version of the block that it polls (its
                // doorbell): a read, then a COMPARE AND WRITE. Ignore the write's result. After a miscompare
                // another node has already changed the version, and a lost write is repeated with the next
                // liveness probe.
                let read = matches!(answer, Answer::Data(_));
                let Some(mut editor) = self.ringing.take() else { return };
                if read && editor.answer(&answer).is_ok() {
                    self.ring(editor);
                } else {
                    self.ring_next();
                }
            }
            Purpose::Keys => self.on_keys(answer),
            Purpose::Fence(victim) => match answer {
                Answer::Good => {
                    self.context.gone.insert(victim);
                    self.step_all();
                }
                Answer::Failed(reason) => self.events.push_back(Event::NotRecovered { reason }),
                _ => {
                    self.suspects.insert(victim);
                    self.check_suspects();
                }
            },
            Purpose::Recovery => {
                let progress =
                    self.recovery.as_mut().map(|recovery| recovery.answer(answer, &mut self.events));
                self.recover(progress);
            }
        }
    }

    fn send(&mut self, purpose: Purpose, command: Command) {
        self.last_command += 1;
        let id = CommandId(self.last_command);
        self.in_flight.insert(id, purpose);
        self.commands.push_back((id, command));
    }

    fn step_all(&mut self) {
        let blocks: Vec<u64> = self.buckets.keys().copied().collect();
        blocks.into_iter().for_each(|block| self.step_bucket(block));
        self.step_shared();
    }

    fn step(&mut self, block: u64) {
        self.step_bucket(block);
        self.step_shared();
    }

    fn step_bucket(&mut self, block: u64) {
        let Some(state) = self.buckets.get_mut(&block) else { return };
        let next = state.step(&self.context, &mut self.events);
        self.suspects.append(&mut state.suspects);
        self.rings.append(&mut state.rings);
        if let Next::Send(command) = next {
            self.send(Purpose::BucketState(block), command);
        }
    }

    /// Runs the work that is not tied to one lock block: registration checks, doorbell notifications and
    /// recovery.
    fn step_shared(&mut self) {
        self.take_recovery_events();
        self.check_suspects();
        if self.ringing.is_none() {
            self.ring_next();
        }
        let holds = self.buckets.values().any(BucketState::holds);
        let due = self.bell.filter(|_| holds).is_some_and(|bell| bell <= self.context.now);
        if due {
            let block = self.area.bell(self.context.own);
            self.send(Purpose::Bell, Command::Read { block, blocks: 1 });
        }
        if due || self.bell.is_some() != holds {
            self.bell = holds.then_some(self.context.now + self.context.pace.bell);
        }
        if !self.context.gone.is_empty() && !self.recovering && self.recover_at <= self.context.now {
            self.recovering = true;
            let request = Request { id: RECOVERY, mode: Mode::Exclusive, patient: true };
            self.enqueue(&Resource::recovery(), Span::ALL, request);
        }
    }

    /// Handles the events for the internal lock that serialises recovery, and removes them from the
    /// application's event queue.
    fn take_recovery_events(&mut self) {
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
                    let (recovery, command) = Recovery::new(self.context.own, self.area);
                    self.recovery = Some(recovery);
                    self.send(Purpose::Recovery, command);
                }
                Event::Failed { error, .. } => self.recover(Some(Progress::Failed(error.to_string()))),
                _ => {}
            }
        }
    }

    fn on_bell(&mut self, answer: &Answer) {
        let Answer::Data(raw) = answer else { return };
        let version = Bucket::decode(raw).ok().map(|bucket| bucket.version);
        if version != self.bell_version {
            self.bell_version = version;
            self.buckets.values_mut().filter(|state| state.holds()).for_each(BucketState::look);
            self.step_all();
        }
    }

    fn ring_next(&mut self) {
        if let Some(owner) = self.rings.pop_first() {
            self.ring(Editor::new(self.area.bell(owner), self.context.block_len));
        }
    }

    fn ring(&mut self, mut editor: Editor) {
        if let Next::Send(command) = editor.step(|bucket| Edit::Change(bucket.clone())) {
            self.ringing = Some(editor);
            self.send(Purpose::Ring, command);
        }
    }

    /// Sends READ KEYS to find out whether the lock owners in `suspects` are still registered. A missing key
    /// proves that the owner is dead, because its lock entry was read before this command.
    fn check_suspects(&mut self) {
        if !self.suspects.is_empty() && self.checking.is_none() {
            self.checking = Some(std::mem::take(&mut self.suspects));
            self.send(Purpose::Keys, Command::ReadKeys);
        }
    }

    fn on_keys(&mut self, answer: Answer) {
        let Some(suspects) = self.checking.take() else { return };
        let Answer::Keys(keys) = answer else { return self.step_shared() };
        if !keys.contains(&self.context.own) {
            return self.lose();
        }
        let (alive, gone): (Vec<Key>, Vec<Key>) = suspects.into_iter().partition(|key| keys.contains(key));
        let changed = !gone.is_empty() || alive.iter().any(|key| !self.context.alive.contains(key));
        self.context.gone.extend(gone);
        self.context.alive.extend(alive);
        if changed {
            let keep = self.context.keep;
            self.buckets.values_mut().for_each(|state| state.wake(keep, &mut self.events));
        }
        self.step_all();
    }

    fn recover(&mut self, progress: Option<Progress>) {
        match progress {
            Some(Progress::Send(command)) => return self.send(Purpose::Recovery, command),
            Some(Progress::ShutOut) => return self.lose(),
            // Forget the dead owners: recovery has freed the locks of every owner that was dead when it
            // scanned the lock area.
            Some(Progress::Done) => self.context.gone.clear(),
            Some(Progress::Failed(reason)) => self.events.push_back(Event::NotRecovered { reason }),
            None => {}
        }
        (self.recovery, self.recovering) = (None, false);
        self.recover_at = self.context.now + self.context.pace.look_max;
        self.release(RECOVERY);
        self.buckets.values_mut().filter(|state| state.deadline().is_some()).for_each(BucketState::look);
        self.step_all();
    }
}
