//! One node's lock on one resource, and the local requests that use or wait for it.
//!
//! The LUN records only which node holds the lock. While no other node is waiting, the lock is handed from
//! one local request to the next without a SCSI command.

use std::collections::VecDeque;

use lunkeep_common::scsi::persistent::Key;

use super::bucket::{Bucket, Entry, Standing};
use super::command::{Event, RequestId};
use super::resource::{Mode, Resource, Span};

/// A local request for the lock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    pub(super) id: RequestId,
    pub(super) mode: Mode,
    /// Wait on a conflict instead of failing.
    pub(super) patient: bool,
}

/// This node's lock on one range of a resource, with the local requests that use it or wait for it.
#[derive(Debug)]
pub(super) struct Lease {
    pub(super) resource: Resource,
    pub(super) span: Span,
    /// The mode recorded for this node on the LUN.
    pub(super) held: Option<Mode>,
    /// Granted local requests.
    pub(super) users: Vec<(RequestId, Mode)>,
    /// Waiting local requests.
    pub(super) queue: VecDeque<Request>,
    /// The shared holder that is upgrading to exclusive mode.
    pub(super) upgrade: Option<RequestId>,
    /// The strongest conflicting mode that another node, or another `Lease` of this node, is waiting for.
    pub(super) wanted: Option<Mode>,
    /// This node has just acquired the lock on the LUN. Queued local requests then get one turn, even if
    /// other nodes are waiting.
    pub(super) just_acquired: bool,
    /// This node is in the lock's wait queue on the LUN.
    pub(super) waits: bool,
    /// Requests to notify once their release is written to the LUN.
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
            just_acquired: false,
            waits: false,
            releasing: Vec::new(),
        }
    }

    /// Whether `entry` is this node's entry for the same resource and range. `own` is this node's key.
    pub(super) fn owns(&self, entry: &Entry, own: Key) -> bool {
        entry.owner == own && entry.span == self.span && entry.resource == self.resource
    }

    /// Whether this node has neither local requests for the lock nor an entry for it on the LUN.
    pub(super) fn is_unused(&self) -> bool {
        let used = !self.users.is_empty() || !self.queue.is_empty() || !self.releasing.is_empty();
        !used && self.held.is_none() && !self.waits
    }

    /// The mode in which this node should hold the lock on the LUN, or `None` to release it. With `keep`, an
    /// unused lock stays cached until a conflicting request arrives.
    pub(super) fn want(&self, keep: bool) -> Option<Mode> {
        let keep = keep && !self.resource.is_recovery();
        if let Some(mode) = self.users.iter().map(|(_, mode)| *mode).max() {
            return Some(if self.upgrade.is_some() { Mode::Exclusive } else { mode });
        }
        let next = self.queue.front().map(|request| request.mode);
        match (self.held, self.wanted.filter(|_| !self.just_acquired)) {
            (None, _) => next,
            (Some(Mode::Exclusive), Some(Mode::Shared)) if keep && next.is_none() => Some(Mode::Shared),
            (Some(_), Some(_)) => None,
            (Some(held), None) => next.map(|next| next.max(held)).or_else(|| keep.then_some(held)),
        }
    }

    /// Updates this state from the lock block `bucket`. Returns false if the block shows that this node has
    /// lost a lock that is still in use locally.
    pub(super) fn observe(&mut self, bucket: &Bucket, own: Key, events: &mut VecDeque<Event>) -> bool {
        let entry = bucket.entries.iter().find(|entry| self.owns(entry, own) && entry.held().is_some());
        let held = entry.and_then(Entry::held);
        self.just_acquired |= held > self.held;
        self.held = held;
        self.waits = bucket.entries.iter().any(|entry| self.owns(entry, own) && entry.held().is_none());
        let waits = |entry: &&Entry| {
            let other = matches!(entry.standing, Standing::Waits { .. }) && !self.owns(entry, own);
            other && held.is_some_and(|held| entry.conflicts_with(&self.resource, self.span, held))
        };
        let wanted = bucket.entries.iter().filter(waits).filter_map(Entry::mode).max();
        let asked = matches!(entry.map(|entry| entry.standing), Some(Standing::Holds { asked: true, .. }));
        if let Some(mode) = wanted.filter(|_| asked || wanted != self.wanted) {
            events.extend(self.users.iter().map(|&(id, _)| Event::Wanted { id, mode }));
        }
        self.wanted = wanted;
        self.users.iter().all(|(_, mode)| Some(*mode) <= held)
    }

    /// Grants the queued local requests that this node's lock mode (`held`) covers. Call it only while the
    /// cached lock block is known to be accurate.
    pub(super) fn grant(&mut self, keep: bool, events: &mut VecDeque<Event>) {
        if let Some(id) = self.upgrade.take_if(|_| self.held == Some(Mode::Exclusive)) {
            // `users` contains only the upgrading request, because later requests stay queued during an
            // upgrade.
            self.users.iter_mut().for_each(|user| user.1 = Mode::Exclusive);
            events.push_back(Event::Converted { id, mode: Mode::Exclusive });
        }
        while let Some(&Request { id, mode, .. }) = self.queue.front() {
            let turn = self.just_acquired || self.wanted.is_none();
            let room = self.users.iter().all(|(_, user)| user.goes_with(mode));
            if !turn || !room || self.upgrade.is_some() || Some(mode) > self.held {
                break;
            }
            self.queue.pop_front();
            self.users.push((id, mode));
            events.push_back(Event::Granted { id });
        }
        if !self.users.is_empty() || self.queue.is_empty() {
            self.just_acquired = false;
        }
        if self.held <= self.want(keep) {
            events.extend(self.releasing.drain(..).map(|id| Event::Released { id }));
        }
    }
}
