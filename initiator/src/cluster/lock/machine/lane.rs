//! One block of names: the leases that fall into it, and one command at a time towards what they want.
//!
//! Whatever an answer was, the block is compared with what is wanted, and changed until it says that. So it does not matter which of the
//! changes came from whom, or whether an unanswered one was done.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use lunkeep_common::scsi::persistent::Key;

use super::bucket::{Bucket, Entry, Standing};
use super::command::{Answer, Event, LockError, RequestId};
use super::editor::{Edit, Editor, Next};
use super::lease::{Lease, Request};
use super::resource::{Mode, Resource, Span};
use super::state::Pace;

/// What lanes share.
#[derive(Debug)]
pub(super) struct Surroundings {
    pub(super) own: Key,
    pub(super) now: Duration,
    pub(super) pace: Pace,
    pub(super) block_len: u32,
    /// Locks that nobody uses are kept until others want them.
    pub(super) keep: bool,
    /// Keys that are not registered any more, and never will be.
    pub(super) gone: BTreeSet<Key>,
    /// Keys that were registered when somebody looked last.
    pub(super) alive: BTreeSet<Key>,
}

impl Surroundings {
    /// Whether an owner was seen to be registered.
    fn is_alive(&self, key: Key) -> bool {
        key == self.own || self.alive.contains(&key)
    }
}

/// Why a lease is not as it should be.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Obstacle {
    /// These have the lock, or were there before.
    Others(Vec<Key>),
    /// No room: these have it.
    Full(Vec<Key>),
}

#[derive(Debug)]
pub(super) struct Lane {
    editor: Editor,
    pub(super) leases: Vec<Lease>,
    awake: bool,
    /// When to look next, and how long to wait after that.
    look: Option<Duration>,
    pause: Duration,
    /// When owners are asked (again).
    ask: Duration,
    /// Owners that were asked and have not answered: an entry with the question, and for how long that was seen.
    asked: BTreeMap<Key, (Entry, Duration)>,
    /// When it was looked at last whether they have.
    judged: Duration,
    /// Only others who wait stand against us: since when, and at which version.
    stalled: Option<(u64, Duration)>,
    /// The block is to be read, whatever is known of it.
    unseen: bool,
    /// Owners that stood in the way when the block was read last.
    in_the_way: BTreeSet<Key>,
    /// Those of them whose registrations are to be looked at.
    pub(super) suspects: BTreeSet<Key>,
    /// Those of them that are to be told that they were asked.
    pub(super) rings: BTreeSet<Key>,
}

impl Lane {
    pub(super) const fn new(block: u64, block_len: u32) -> Self {
        Self {
            editor: Editor::new(block, block_len),
            leases: Vec::new(),
            awake: false,
            look: None,
            pause: Duration::ZERO,
            ask: Duration::ZERO,
            asked: BTreeMap::new(),
            judged: Duration::ZERO,
            stalled: None,
            unseen: false,
            in_the_way: BTreeSet::new(),
            suspects: BTreeSet::new(),
            rings: BTreeSet::new(),
        }
    }

    pub(super) fn lease(&mut self, resource: &Resource, span: Span) -> &mut Lease {
        let found = self.leases.iter().position(|lease| lease.resource == *resource && lease.span == span);
        let at = found.unwrap_or_else(|| {
            self.leases.push(Lease::new(resource.clone(), span));
            self.leases.len() - 1
        });
        &mut self.leases[at]
    }

    /// A request came, changed or went.
    pub(super) fn wake(&mut self, keep: bool, events: &mut VecDeque<Event>) {
        (self.awake, self.look) = (true, None);
        if self.editor.is_certain() {
            self.leases.iter_mut().for_each(|lease| lease.grant(keep, events));
        }
    }

    /// Others have changed the block.
    pub(super) const fn look(&mut self) {
        (self.awake, self.look, self.unseen) = (true, None, true);
        self.pause = Duration::ZERO;
    }

    /// Whether somebody here has a lock that others may want.
    pub(super) fn holds(&self) -> bool {
        self.leases.iter().any(|lease| lease.held.is_some())
    }

    /// Whether nothing is to be done.
    pub(super) fn is_at_rest(&self) -> bool {
        !self.awake && self.look.is_none() && !self.editor.is_busy()
    }

    /// When it wants to go on.
    pub(super) const fn deadline(&self) -> Option<Duration> {
        self.look
    }

    pub(super) fn step(&mut self, around: &Surroundings, events: &mut VecDeque<Event>) -> Next {
        if self.look.is_some_and(|look| look <= around.now) {
            (self.awake, self.look) = (true, None);
        }
        if !self.awake || self.look.is_some() || self.editor.is_busy() {
            return Next::Rest;
        }
        if !self.editor.is_in_doubt() {
            self.leases.retain(|lease| !lease.is_over());
            if self.leases.is_empty() {
                self.awake = false;
                return Next::Rest;
            }
        }
        if std::mem::take(&mut self.unseen) {
            self.editor.forget();
        }
        loop {
            let mut obstacles = Vec::new();
            let push = self.stalled.filter(|(_, since)| *since + around.pace.stalled <= around.now);
            let plan = Plan { around, ask: self.ask <= around.now, push: push.map(|(version, _)| version) };
            let leases = &self.leases;
            let next = self.editor.step(|bucket| plan.edit(bucket, leases, &mut obstacles));
            if next != Next::Rest || !self.turn_away(&obstacles, around, events) {
                if next == Next::Rest {
                    self.rest(&obstacles, around, events);
                }
                return next;
            }
        }
    }

    /// Ends what does not want to wait, or would wait in vain. True when there was any: the next one may have more luck.
    fn turn_away(
        &mut self,
        obstacles: &[Option<Obstacle>],
        around: &Surroundings,
        events: &mut VecDeque<Event>,
    ) -> bool {
        let before = events.len();
        for (lease, obstacle) in self.leases.iter_mut().zip(obstacles) {
            if obstacle.is_some()
                && let Some(id) = lease.upgrade.take()
            {
                events.push_back(Event::NotConverted { id });
                continue;
            }
            let impatient = lease.queue.iter().position(|request| !request.patient);
            let (at, by) = match obstacle {
                // The dead are in nobody's way for long, and their room is free soon.
                Some(Obstacle::Others(by) | Obstacle::Full(by))
                    if by.iter().any(|key| !around.is_alive(*key)) =>
                {
                    continue;
                }
                // Nobody is asked to make room, so there is nothing to wait for.
                Some(Obstacle::Full(_)) => (Some(0), None),
                Some(Obstacle::Others(by)) => (impatient, Some(by.clone())),
                // Others have it here.
                None => (impatient, Some(vec![around.own])),
            };
            let Some(Request { id, .. }) = at.and_then(|at| lease.queue.remove(at)) else { continue };
            let full = Event::Failed { id, error: LockError::Full };
            events.push_back(by.map_or(full, |by| Event::Refused { id, by }));
            if self.editor.is_certain() {
                lease.grant(around.keep, events);
            }
        }
        events.len() > before
    }

    /// Nothing can be done now.
    fn rest(&mut self, obstacles: &[Option<Obstacle>], around: &Surroundings, events: &mut VecDeque<Event>) {
        self.awake = false;
        self.editor.grow_stale();
        let others = obstacles.iter().flatten().flat_map(|obstacle| match obstacle {
            Obstacle::Others(by) | Obstacle::Full(by) => by,
        });
        self.in_the_way = others.copied().filter(|&key| key != around.own).collect();
        if obstacles.iter().all(Option::is_none) {
            (self.pause, self.ask, self.stalled) = (Duration::ZERO, Duration::ZERO, None);
            self.leases.retain(|lease| !lease.is_over());
            return self.asked.clear();
        }
        self.pause = (self.pause * 2).clamp(around.pace.look_min, around.pace.look_max);
        self.look = Some(around.now + self.pause);
        self.judge(around, events);
    }

    /// Who does not answer, and whether those before us take what they could.
    fn judge(&mut self, around: &Surroundings, events: &mut VecDeque<Event>) {
        let Some(bucket) = self.editor.bucket() else { return };
        let in_the_way = |entry: &Entry| self.in_the_way.contains(&entry.owner);
        // When nobody looked for longer, because this node was stopped or cut off, an owner may have answered, or could not.
        let seen = around.now.saturating_sub(self.judged).min(around.pace.look_max * 2);
        self.judged = around.now;
        self.asked.retain(|_, (question, _)| in_the_way(question) && bucket.entries.contains(question));
        for (&owner, (_, silent)) in &mut self.asked {
            *silent += seen;
            if *silent >= around.pace.silence {
                *silent = Duration::ZERO;
                events.push_back(Event::Silent { owner });
            }
        }
        let asked = |entry: &&Entry| matches!(entry.standing, Standing::Holds { asked: true, .. });
        for question in bucket.entries.iter().filter(asked).filter(|entry| in_the_way(entry)) {
            self.asked.entry(question.owner).or_insert_with(|| (question.clone(), Duration::ZERO));
        }
        let ask = self.ask <= around.now;
        self.suspects.extend(self.in_the_way.iter().filter(|key| ask || !around.is_alive(**key)));
        if ask {
            self.ask = around.now + around.pace.ask;
            self.rings.extend(self.asked.keys());
        }
        let held = |entry: &Entry| entry.held().is_some() && in_the_way(entry);
        self.stalled = match self.stalled {
            _ if bucket.entries.iter().any(held) => None,
            Some(stalled) if stalled.0 == bucket.version => Some(stalled),
            _ => Some((bucket.version, around.now)),
        };
    }

    /// How its command ended. False when the node was shut out.
    pub(super) fn answer(
        &mut self,
        answer: &Answer,
        around: &Surroundings,
        events: &mut VecDeque<Event>,
    ) -> bool {
        self.awake = true;
        let failed = match (self.editor.answer(answer), answer) {
            (Err(error), _) => Some(LockError::Bucket(error)),
            (Ok(()), Answer::Failed(reason)) => Some(LockError::Device(reason.clone())),
            (Ok(()), _) => None,
        };
        if failed.is_some() || *answer == Answer::Unknown {
            self.pause = (self.pause * 2).clamp(around.pace.look_min, around.pace.look_max);
            self.look = Some(around.now + self.pause);
        }
        for lease in &mut self.leases {
            if let Some(error) = &failed {
                let gone = lease.queue.drain(..).map(|request| request.id);
                events.extend(gone.map(|id| Event::Failed { id, error: error.clone() }));
            }
            if let Some(bucket) = self.editor.bucket()
                && !lease.observe(bucket, around.own, events)
            {
                return false;
            }
            if self.editor.is_certain() {
                lease.grant(around.keep, events);
            }
        }
        true
    }

    /// Changes how a user holds its lock. False when there is no such user; `told` is what comes of it, if that needs no command.
    pub(super) fn convert(&mut self, id: RequestId, mode: Mode, told: &mut Option<Event>) -> bool {
        for lease in &mut self.leases {
            let alone = lease.users.len() == 1;
            if let Some((_, own)) = lease.users.iter_mut().find(|(user, _)| *user == id) {
                if mode <= *own {
                    *own = mode;
                    *told = Some(Event::Converted { id, mode });
                } else if alone {
                    lease.upgrade = Some(id);
                } else {
                    *told = Some(Event::NotConverted { id });
                }
                return true;
            }
        }
        false
    }

    /// Takes a request away, wherever it stands. False when there was none.
    pub(super) fn release(&mut self, id: RequestId) -> bool {
        for lease in &mut self.leases {
            let before = (lease.users.len(), lease.queue.len());
            lease.users.retain(|(user, _)| *user != id);
            lease.queue.retain(|request| request.id != id);
            lease.upgrade.take_if(|upgrade| *upgrade == id);
            if before != (lease.users.len(), lease.queue.len()) {
                lease.releasing.push(id);
                return true;
            }
        }
        false
    }
}

/// What a block should be, under which circumstances.
struct Plan<'a> {
    around: &'a Surroundings,
    /// Owners in the way are asked.
    ask: bool,
    /// Those who wait before us have let their time pass, if the block has this version.
    push: Option<u64>,
}

impl Plan<'_> {
    /// What the block should be for these leases; and for each what stands against it.
    fn edit(&self, bucket: &Bucket, leases: &[Lease], obstacles: &mut Vec<Option<Obstacle>>) -> Edit {
        let Surroundings { own, keep, gone, .. } = self.around;
        let mut new = bucket.clone();
        // A dead recoverer's lock is free for the next: there is nobody to recover it under.
        new.entries.retain(|entry| {
            let done = entry.standing == Standing::Recovered;
            done || !entry.resource.is_recovery() || !gone.contains(&entry.owner)
        });
        // First what is given up, so that others here can have it at once.
        for lease in leases {
            let want = lease.want(*keep);
            new.entries.retain(|entry| !lease.is_of(entry, *own) || want.is_some());
            for entry in new.entries.iter_mut().filter(|entry| lease.is_of(entry, *own)) {
                entry.answer();
                if let (Standing::Holds { mode, .. }, Some(want)) = (&mut entry.standing, want) {
                    *mode = want.min(*mode);
                }
            }
        }
        for lease in leases {
            let want = lease.want(*keep);
            obstacles.push(want.and_then(|mode| self.get(&mut new, lease, mode)));
        }
        if new != *bucket {
            Edit::Change(new)
        } else if obstacles.iter().any(Option::is_some) {
            Edit::Blocked
        } else {
            Edit::Nothing
        }
    }

    /// Gets a lock, or a place among those who wait for it.
    fn get(&self, bucket: &mut Bucket, lease: &Lease, mode: Mode) -> Option<Obstacle> {
        let Surroundings { own, block_len, .. } = *self.around;
        let ours = |entry: &Entry| lease.is_of(entry, own);
        let against = |entry: &Entry| !ours(entry) && entry.is_against(&lease.resource, lease.span, mode);
        let held = bucket.entries.iter().filter(|entry| ours(entry)).find_map(Entry::held);
        if held >= Some(mode) {
            return None;
        }
        let push = self.push == Some(bucket.version);
        let place = bucket.entries.iter().position(ours).unwrap_or(bucket.entries.len());
        // Who holds a part already goes before those who wait.
        let before_us =
            |at: usize, entry: &Entry| entry.held().is_some() || (held.is_none() && !push && at < place);
        let in_the_way =
            bucket.entries.iter().enumerate().filter(|(at, entry)| against(entry) && before_us(*at, entry));
        let others: Vec<Key> = in_the_way.map(|(_, entry)| entry.owner).collect();
        let entry =
            |standing| Entry { resource: lease.resource.clone(), span: lease.span, owner: own, standing };
        let unchanged = bucket.clone();
        if others.is_empty() {
            // Who waited before us had its time, and comes again if it lives.
            bucket.entries.retain(|entry| !(ours(entry) || push && against(entry)));
            bucket.add(entry(Standing::Holds { mode, asked: false, answers: 0 }));
            if bucket.fits(block_len) {
                return None;
            }
            *bucket = unchanged;
            return Some(Obstacle::Full(bucket.entries.iter().map(|entry| entry.owner).collect()));
        }
        let patient = lease.queue.front().is_some_and(|request| request.patient);
        if !lease.users.is_empty() || !patient {
            return Some(Obstacle::Others(others));
        }
        // Nobody here uses what we hold of it: to wait with it in the hand would be a deadlock.
        bucket.entries.retain(|entry| !ours(entry) || entry.held().is_none());
        match bucket.entries.iter_mut().find(|entry| ours(entry)) {
            Some(waiting) => waiting.standing = Standing::Waits { mode },
            None => bucket.add(entry(Standing::Waits { mode })),
        }
        for entry in bucket.entries.iter_mut().filter(|entry| self.ask && against(entry)) {
            if let Standing::Holds { asked, .. } = &mut entry.standing {
                *asked = true;
            }
        }
        if !bucket.fits(block_len) {
            *bucket = unchanged;
        }
        Some(Obstacle::Others(others))
    }
}
