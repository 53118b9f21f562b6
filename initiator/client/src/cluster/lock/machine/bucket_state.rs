//! This node's state for one lock block (bucket): the locks that it holds or wants there. At most one command
//! per block is in flight.
//!
//! After every result, the block is compared with the desired state and edited until they match. It therefore
//! does not matter which node made a change, or whether a write with an unknown outcome executed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use lunkeep_common::scsi::persistent::Key;

use super::bucket::{Bucket, Entry, Standing};
use super::command::{Answer, Event, LockError, RequestId};
use super::editor::{Edit, Editor, Next};
use super::lease::{Lease, Request};
use super::resource::{Mode, Resource, Span};
use super::state::Pace;

/// State shared by all buckets.
#[derive(Debug)]
pub(super) struct Context {
    pub(super) own: Key,
    pub(super) now: Duration,
    pub(super) pace: Pace,
    pub(super) block_len: u32,
    /// Cache unused locks until another node wants them.
    pub(super) keep: bool,
    /// Reservation keys that are no longer registered. A removed key is never registered again.
    pub(super) gone: BTreeSet<Key>,
    /// Keys that were registered at the last READ KEYS.
    pub(super) alive: BTreeSet<Key>,
}

impl Context {
    /// Whether an owner is known to be registered.
    fn is_alive(&self, key: Key) -> bool {
        key == self.own || self.alive.contains(&key)
    }
}

/// Why a `Lease` cannot get its lock in the desired mode.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Obstacle {
    /// These owners hold the lock or are queued ahead of us.
    Others(Vec<Key>),
    /// The block is filled by the entries of these owners.
    Full(Vec<Key>),
}

#[derive(Debug)]
pub(super) struct BucketState {
    editor: Editor,
    pub(super) leases: Vec<Lease>,
    awake: bool,
    /// Time of the next poll; `pause` is the current backoff.
    look: Option<Duration>,
    pause: Duration,
    /// Time of the next liveness probe.
    ask: Duration,
    /// The lock holders that have not acknowledged a liveness probe, each with its lock entry and the time
    /// spent waiting for that entry to change.
    asked: BTreeMap<Key, (Entry, Duration)>,
    /// When `check_blockers` last looked for unacknowledged liveness probes.
    last_check: Duration,
    /// Set while the lock is free but earlier waiters are ahead of us: the lock block's version, and when
    /// that version was first seen. Used to detect waiters that fail to take the lock.
    stalled: Option<(u64, Duration)>,
    /// The block must be read again, even if it is cached.
    needs_read: bool,
    /// The keys of the nodes whose entries blocked our requests when the lock block was last read.
    blockers: BTreeSet<Key>,
    /// The keys of blocking nodes that may be dead, to be checked with READ KEYS.
    pub(super) suspects: BTreeSet<Key>,
    /// Holders that must be notified of a liveness probe through their doorbell blocks.
    pub(super) rings: BTreeSet<Key>,
}

impl BucketState {
    pub(super) const fn new(block: u64, block_len: u32) -> Self {
        Self {
            editor: Editor::new(block, block_len),
            leases: Vec::new(),
            awake: false,
            look: None,
            pause: Duration::ZERO,
            ask: Duration::ZERO,
            asked: BTreeMap::new(),
            last_check: Duration::ZERO,
            stalled: None,
            needs_read: false,
            blockers: BTreeSet::new(),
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

    /// Called when a request is added, changed or removed.
    pub(super) fn wake(&mut self, keep: bool, events: &mut VecDeque<Event>) {
        (self.awake, self.look) = (true, None);
        if self.editor.is_certain() {
            self.leases.iter_mut().for_each(|lease| lease.grant(keep, events));
        }
    }

    /// Schedules a read, because another node may have changed the block.
    pub(super) const fn look(&mut self) {
        (self.awake, self.look, self.needs_read) = (true, None, true);
        self.pause = Duration::ZERO;
    }

    /// Whether this node holds any lock in the bucket.
    pub(super) fn holds(&self) -> bool {
        self.leases.iter().any(|lease| lease.held.is_some())
    }

    /// Whether no work is pending.
    pub(super) fn is_idle(&self) -> bool {
        !self.awake && self.look.is_none() && !self.editor.is_busy()
    }

    /// Time of the next poll.
    pub(super) const fn deadline(&self) -> Option<Duration> {
        self.look
    }

    pub(super) fn step(&mut self, context: &Context, events: &mut VecDeque<Event>) -> Next {
        if self.look.is_some_and(|look| look <= context.now) {
            (self.awake, self.look) = (true, None);
        }
        if !self.awake || self.look.is_some() || self.editor.is_busy() {
            return Next::Idle;
        }
        if !self.editor.has_unresolved_write() {
            self.leases.retain(|lease| !lease.is_unused());
            if self.leases.is_empty() {
                self.awake = false;
                return Next::Idle;
            }
        }
        if std::mem::take(&mut self.needs_read) {
            self.editor.forget();
        }
        loop {
            let mut obstacles = Vec::new();
            let overtake = self.stalled.filter(|(_, since)| *since + context.pace.stalled <= context.now);
            let plan = Plan {
                context,
                ask: self.ask <= context.now,
                overtake: overtake.map(|(version, _)| version),
            };
            let leases = &self.leases;
            let next = self.editor.step(|bucket| plan.edit(bucket, leases, &mut obstacles));
            if next != Next::Idle || !self.reject_blocked(&obstacles, context, events) {
                if next == Next::Idle {
                    self.go_idle(&obstacles, context, events);
                }
                return next;
            }
        }
    }

    /// Rejects the requests that cannot wait: upgrades and try-locks that meet a conflict, and requests that
    /// find the lock block full. Returns true if any was rejected, since the next queued request may then
    /// succeed.
    fn reject_blocked(
        &mut self,
        obstacles: &[Option<Obstacle>],
        context: &Context,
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
                // Do not reject yet: one of the blocking nodes may be dead, and its entries would then soon
                // be removed.
                Some(Obstacle::Others(by) | Obstacle::Full(by))
                    if by.iter().any(|key| !context.is_alive(*key)) =>
                {
                    continue;
                }
                // The lock block is full. Fail the request even if it is willing to wait, because holders are
                // never asked to make room.
                Some(Obstacle::Full(_)) => (Some(0), None),
                Some(Obstacle::Others(by)) => (impatient, Some(by.clone())),
                // No other node blocks the lock, so a try-lock that is still queued conflicts with another
                // request on this node.
                None => (impatient, Some(vec![context.own])),
            };
            let Some(Request { id, .. }) = at.and_then(|at| lease.queue.remove(at)) else { continue };
            let full = Event::Failed { id, error: LockError::Full };
            events.push_back(by.map_or(full, |by| Event::Refused { id, by }));
            if self.editor.is_certain() {
                lease.grant(context.keep, events);
            }
        }
        events.len() > before
    }

    /// Ends this round of updates to the lock block, and schedules the next poll if a lock request is still
    /// blocked.
    fn go_idle(&mut self, obstacles: &[Option<Obstacle>], context: &Context, events: &mut VecDeque<Event>) {
        self.awake = false;
        self.editor.mark_stale();
        let others = obstacles.iter().flatten().flat_map(|obstacle| match obstacle {
            Obstacle::Others(by) | Obstacle::Full(by) => by,
        });
        self.blockers = others.copied().filter(|&key| key != context.own).collect();
        if obstacles.iter().all(Option::is_none) {
            (self.pause, self.ask, self.stalled) = (Duration::ZERO, Duration::ZERO, None);
            self.leases.retain(|lease| !lease.is_unused());
            return self.asked.clear();
        }
        self.pause = (self.pause * 2).clamp(context.pace.look_min, context.pace.look_max);
        self.look = Some(context.now + self.pause);
        self.check_blockers(context, events);
    }

    /// Detects unresponsive lock holders, and waiters ahead of us that do not take the lock once it is free.
    fn check_blockers(&mut self, context: &Context, events: &mut VecDeque<Event>) {
        let Some(bucket) = self.editor.bucket() else { return };
        let blockers = |entry: &Entry| self.blockers.contains(&entry.owner);
        // Count at most two polling intervals towards a holder's liveness timeout. A longer gap means that
        // this node was paused or disconnected. It may then have missed the acknowledgement, or the holder
        // may have been disconnected too.
        let seen = context.now.saturating_sub(self.last_check).min(context.pace.look_max * 2);
        self.last_check = context.now;
        self.asked.retain(|_, (question, _)| blockers(question) && bucket.entries.contains(question));
        for (&owner, (_, silent)) in &mut self.asked {
            *silent += seen;
            if *silent >= context.pace.silence {
                *silent = Duration::ZERO;
                events.push_back(Event::Silent { owner });
            }
        }
        let asked = |entry: &&Entry| matches!(entry.standing, Standing::Holds { asked: true, .. });
        for question in bucket.entries.iter().filter(asked).filter(|entry| blockers(entry)) {
            self.asked.entry(question.owner).or_insert_with(|| (question.clone(), Duration::ZERO));
        }
        let ask = self.ask <= context.now;
        self.suspects.extend(self.blockers.iter().filter(|key| ask || !context.is_alive(**key)));
        if ask {
            self.ask = context.now + context.pace.ask;
            self.rings.extend(self.asked.keys());
        }
        let held = |entry: &Entry| entry.held().is_some() && blockers(entry);
        self.stalled = match self.stalled {
            _ if bucket.entries.iter().any(held) => None,
            Some(stalled) if stalled.0 == bucket.version => Some(stalled),
            _ => Some((bucket.version, context.now)),
        };
    }

    /// Processes a command's result. Returns false if the node was fenced.
    pub(super) fn answer(
        &mut self,
        answer: &Answer,
        context: &Context,
        events: &mut VecDeque<Event>,
    ) -> bool {
        self.awake = true;
        let failed = match (self.editor.answer(answer), answer) {
            (Err(error), _) => Some(LockError::Bucket(error)),
            (Ok(()), Answer::Failed(reason)) => Some(LockError::Device(reason.clone())),
            (Ok(()), _) => None,
        };
        if failed.is_some() || *answer == Answer::Unknown {
            self.pause = (self.pause * 2).clamp(context.pace.look_min, context.pace.look_max);
            self.look = Some(context.now + self.pause);
        }
        for lease in &mut self.leases {
            if let Some(error) = &failed {
                let gone = lease.queue.drain(..).map(|request| request.id);
                events.extend(gone.map(|id| Event::Failed { id, error: error.clone() }));
            }
            if let Some(bucket) = self.editor.bucket()
                && !lease.observe(bucket, context.own, events)
            {
                return false;
            }
            if self.editor.is_certain() {
                lease.grant(context.keep, events);
            }
        }
        true
    }

    /// Changes the mode of the granted request `id`. Returns false if there is no such request. Sets
    /// `outcome` if the result is known without a SCSI command.
    pub(super) fn convert(&mut self, id: RequestId, mode: Mode, outcome: &mut Option<Event>) -> bool {
        for lease in &mut self.leases {
            let alone = lease.users.len() == 1;
            if let Some((_, own)) = lease.users.iter_mut().find(|(user, _)| *user == id) {
                if mode <= *own {
                    *own = mode;
                    *outcome = Some(Event::Converted { id, mode });
                } else if alone {
                    lease.upgrade = Some(id);
                } else {
                    *outcome = Some(Event::NotConverted { id });
                }
                return true;
            }
        }
        false
    }

    /// Removes a granted or queued request. Returns false if there is none.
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

/// Computes the desired contents of a lock block.
struct Plan<'a> {
    context: &'a Context,
    /// Whether to set the liveness probe flag in the entries of conflicting holders.
    ask: bool,
    /// Set if the waiters ahead of us have not taken the free lock in time. We may skip them, provided that
    /// the lock block still has this version.
    overtake: Option<u64>,
}

impl Plan<'_> {
    /// Computes the change to the lock block that acquires and releases locks as `leases` require. For each
    /// `Lease`, appends to `obstacles` the reason why it is blocked, if any.
    fn edit(&self, bucket: &Bucket, leases: &[Lease], obstacles: &mut Vec<Option<Obstacle>>) -> Edit {
        let Context { own, keep, gone, .. } = self.context;
        let mut new = bucket.clone();
        // Remove dead nodes' entries for the internal lock that serialises recovery. They cannot go through
        // normal recovery, which needs that lock.
        new.entries.retain(|entry| {
            let done = entry.standing == Standing::Recovered;
            done || !entry.resource.is_recovery() || !gone.contains(&entry.owner)
        });
        // Apply releases and downgrades first, so that this node's other requests can take the freed locks in
        // the same write.
        for lease in leases {
            let want = lease.want(*keep);
            new.entries.retain(|entry| !lease.owns(entry, *own) || want.is_some());
            for entry in new.entries.iter_mut().filter(|entry| lease.owns(entry, *own)) {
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

    /// Takes the lock, or joins its wait queue.
    fn get(&self, bucket: &mut Bucket, lease: &Lease, mode: Mode) -> Option<Obstacle> {
        let Context { own, block_len, .. } = *self.context;
        let ours = |entry: &Entry| lease.owns(entry, own);
        let conflicts =
            |entry: &Entry| !ours(entry) && entry.conflicts_with(&lease.resource, lease.span, mode);
        let held = bucket.entries.iter().filter(|entry| ours(entry)).find_map(Entry::held);
        if held >= Some(mode) {
            return None;
        }
        let overtake = self.overtake == Some(bucket.version);
        let place = bucket.entries.iter().position(ours).unwrap_or(bucket.entries.len());
        // A conflicting holder always blocks us. So does a waiter ahead of us in the queue, unless we are
        // upgrading or the waiter has failed to take the free lock in time.
        let before_us =
            |at: usize, entry: &Entry| entry.held().is_some() || (held.is_none() && !overtake && at < place);
        let blockers =
            bucket.entries.iter().enumerate().filter(|(at, entry)| conflicts(entry) && before_us(*at, entry));
        let others: Vec<Key> = blockers.map(|(_, entry)| entry.owner).collect();
        let entry =
            |standing| Entry { resource: lease.resource.clone(), span: lease.span, owner: own, standing };
        let unchanged = bucket.clone();
        if others.is_empty() {
            // Remove our old entry and any stalled waiters that we are skipping. Waiters that are still alive
            // will queue again.
            bucket.entries.retain(|entry| !(ours(entry) || overtake && conflicts(entry)));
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
        // If this node still caches the lock with no local user, release it before joining the wait queue.
        // Waiting while holding it could deadlock.
        bucket.entries.retain(|entry| !ours(entry) || entry.held().is_none());
        match bucket.entries.iter_mut().find(|entry| ours(entry)) {
            Some(waiting) => waiting.standing = Standing::Waits { mode },
            None => bucket.add(entry(Standing::Waits { mode })),
        }
        for entry in bucket.entries.iter_mut().filter(|entry| self.ask && conflicts(entry)) {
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
