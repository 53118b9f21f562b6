//! What one node has of one resource, and who uses it here.
//!
//! The unit knows the node only. Within the node the lock is given to one request after another without a command, as long as nobody
//! else waits for it.

use std::collections::VecDeque;

use lunkeep_common::scsi::persistent::Key;

use super::bucket::{Bucket, Entry, Standing};
use super::command::{Event, RequestId};
use super::resource::{Mode, Resource, Span};

/// Somebody who wants the lock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    pub(super) id: RequestId,
    pub(super) mode: Mode,
    /// Waits for others.
    pub(super) patient: bool,
}

/// What a node has of a resource.
#[derive(Debug)]
pub(super) struct Lease {
    pub(super) resource: Resource,
    pub(super) span: Span,
    /// How the unit says that we hold it.
    pub(super) held: Option<Mode>,
    /// Who has it here.
    pub(super) users: Vec<(RequestId, Mode)>,
    /// Who wants it here.
    pub(super) queue: VecDeque<Request>,
    /// Who shares it and wants it alone.
    pub(super) upgrade: Option<RequestId>,
    /// What others wait for that does not go with what we have.
    pub(super) wanted: Option<Mode>,
    /// It was got for those in the queue, and not given to them yet.
    pub(super) earned: bool,
    /// The unit says that we wait.
    pub(super) waits: bool,
    /// Who is told when the unit has heard of their release.
    pub(super) releasing: Vec<RequestId>,
}

impl Lease {
    pub(super) const fn new(resource: Resource, span: Span) -> Self {
        Self {
            resource,
            span,
            held: None,
            users: Vec::new(),
            queue: VecDeque::new(),
            upgrade: None,
            wanted: None,
            earned: false,
            waits: false,
            releasing: Vec::new(),
        }
    }

    /// Whether an entry is ours.
    pub(super) fn is_of(&self, entry: &Entry, own: Key) -> bool {
        entry.owner == own && entry.span == self.span && entry.resource == self.resource
    }

    /// Nobody here has it or wants it, and the unit has nothing of it.
    pub(super) fn is_over(&self) -> bool {
        let used = !self.users.is_empty() || !self.queue.is_empty() || !self.releasing.is_empty();
        !used && self.held.is_none() && !self.waits
    }

    /// What the unit should say; `keep` what nobody uses until others want it.
    pub(super) fn want(&self, keep: bool) -> Option<Mode> {
        let keep = keep && !self.resource.is_recovery();
        if let Some(mode) = self.users.iter().map(|(_, mode)| *mode).max() {
            return Some(if self.upgrade.is_some() { Mode::Exclusive } else { mode });
        }
        let next = self.queue.front().map(|request| request.mode);
        match (self.held, self.wanted.filter(|_| !self.earned)) {
            (None, _) => next,
            (Some(Mode::Exclusive), Some(Mode::Shared)) if keep && next.is_none() => Some(Mode::Shared),
            (Some(_), Some(_)) => None,
            (Some(held), None) => next.map(|next| next.max(held)).or_else(|| keep.then_some(held)),
        }
    }

    /// Takes in what the unit says. False when it has taken from us what somebody here uses.
    pub(super) fn observe(&mut self, bucket: &Bucket, own: Key, events: &mut VecDeque<Event>) -> bool {
        let entry = bucket.entries.iter().find(|entry| self.is_of(entry, own) && entry.held().is_some());
        let held = entry.and_then(Entry::held);
        self.earned |= held > self.held;
        self.held = held;
        self.waits = bucket.entries.iter().any(|entry| self.is_of(entry, own) && entry.held().is_none());
        let waits = |entry: &&Entry| {
            let other = matches!(entry.standing, Standing::Waits { .. }) && !self.is_of(entry, own);
            other && held.is_some_and(|held| entry.is_against(&self.resource, self.span, held))
        };
        let wanted = bucket.entries.iter().filter(waits).filter_map(Entry::mode).max();
        let asked = matches!(entry.map(|entry| entry.standing), Some(Standing::Holds { asked: true, .. }));
        if let Some(mode) = wanted.filter(|_| asked || wanted != self.wanted) {
            events.extend(self.users.iter().map(|&(id, _)| Event::Wanted { id, mode }));
        }
        self.wanted = wanted;
        self.users.iter().all(|(_, mode)| Some(*mode) <= held)
    }

    /// Gives the lock to those who wait here, as far as it is there. Only while the unit is known to say that we hold it.
    pub(super) fn grant(&mut self, keep: bool, events: &mut VecDeque<Event>) {
        if let Some(id) = self.upgrade.take_if(|_| self.held == Some(Mode::Exclusive)) {
            // It is the only one: who came meanwhile waits.
            self.users.iter_mut().for_each(|user| user.1 = Mode::Exclusive);
            events.push_back(Event::Converted { id, mode: Mode::Exclusive });
        }
        while let Some(&Request { id, mode, .. }) = self.queue.front() {
            let turn = self.earned || self.wanted.is_none();
            let room = self.users.iter().all(|(_, user)| user.goes_with(mode));
            if !turn || !room || self.upgrade.is_some() || Some(mode) > self.held {
                break;
            }
            self.queue.pop_front();
            self.users.push((id, mode));
            events.push_back(Event::Granted { id });
        }
        if !self.users.is_empty() || self.queue.is_empty() {
            self.earned = false;
        }
        if self.held <= self.want(keep) {
            events.extend(self.releasing.drain(..).map(|id| Event::Released { id }));
        }
    }
}
