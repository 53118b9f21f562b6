//! The owner's state machine: which route its requests take, and which node holds the claim for it.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use lunkeep_common::scsi::persistent::Key;

use super::queue::{Dispatch, Moment, Queue, RequestId, RouteId};
use crate::block::io::{Cause, Io, IoError};
use crate::cluster::keys::{ClaimKey, NodeId};

/// How many times to resend a redirect request whose response was lost, before concluding that another node
/// has taken the LUN. Retries are at least a second apart, so that they outlast a short outage.
const HELPER_RETRIES: u32 = 3;

/// An action that the caller must perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Ask a helper node to claim the LUN on this node's behalf, by preempting the key `over`. Report the
    /// result to [`Owner::asked`].
    Ask {
        /// The helper.
        helper: NodeId,
        /// The key of the claim to take over.
        over: Key,
    },
    /// Notify the helper that no more requests follow. No response is needed.
    Leave,
    /// Claim the LUN over this node's own path, by preempting the key `over`. Report the result to
    /// [`Owner::claimed`].
    Claim {
        /// The key of the claim to take over.
        over: Key,
    },
}

/// A new claim that replaced the previous claim, with no other holder in between.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Continued {
    /// The new claim's key.
    pub key: Key,
    /// The time since the last device restart known to the new reservation holder, which flushed the device
    /// after claiming it.
    pub quiet: Duration,
}

/// Why an attempt to take over a claim failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Another node holds or has held the LUN, and may have written to it.
    Taken(String),
    /// A transient failure. A later attempt, or another helper, may succeed.
    Unreachable(String),
    /// The response was lost, so the helper node may have claimed the LUN or may still do so.
    Unheard(String),
}

impl Refusal {
    /// Classifies a failed attempt to preempt the reservation key `over`. `holder` is the key that now holds
    /// the LUN. The failure is transient if no other claim was made: there is no holder, or `holder` has the
    /// same node and epoch as `over`, for example because that claim was given up (parked).
    #[must_use]
    pub fn of(over: Key, holder: Option<Key>, reason: String) -> Self {
        let same = |holder: Key| match (ClaimKey::of(over), ClaimKey::of(holder)) {
            (Some(over), Some(holder)) => over.node == holder.node && over.epoch == holder.epoch,
            _ => false,
        };
        if holder.is_none_or(same) { Self::Unreachable(reason) } else { Self::Taken(reason) }
    }
}

/// The route of a LUN's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// Requests go directly to the target, under this node's own claim.
    Direct,
    /// Waiting for a helper's response. New requests wait, but direct ones in flight may still complete.
    Asking(NodeId),
    /// Requests go through a helper node, which holds the LUN on this node's behalf.
    Through(NodeId),
    /// The direct path works again. Requests through the helper are finishing, and new requests wait.
    Draining(NodeId),
    /// This node is claiming the LUN back. Requests wait.
    Returning,
    /// There is no route. Requests wait.
    None,
    /// Another node has the LUN. Requests fail.
    Lost,
}

/// The redirection state of one owned LUN. See the [module](super).
#[derive(Debug)]
pub struct Owner {
    me: NodeId,
    /// The reservation key used for this node's I/O: its own key, or that of the helper node that forwards
    /// the I/O.
    claim: Key,
    way: Route,
    /// This node's own claim was preempted.
    preempted: bool,
    /// The number of retries left for each helper node whose response to a redirect request was lost.
    unheard: BTreeMap<NodeId, u32>,
    queue: Queue,
    action: Option<Action>,
}

impl Owner {
    /// Starts on the direct route, for a LUN that node `me` holds with `claim`.
    #[must_use]
    pub const fn new(me: NodeId, claim: Key) -> Self {
        Self {
            me,
            claim,
            way: Route::Direct,
            preempted: false,
            unheard: BTreeMap::new(),
            queue: Queue::new(),
            action: None,
        }
    }

    /// Sets the key of a claim that was granted only after this machine was created, as a successor's is.
    pub const fn granted(&mut self, claim: Key) {
        self.claim = claim;
    }

    /// The current route of requests.
    #[must_use]
    pub const fn route(&self) -> Route {
        self.way
    }

    /// The reservation key used for this node's I/O: its own key, or that of the helper node that forwards
    /// the I/O.
    #[must_use]
    pub const fn claim(&self) -> Key {
        self.claim
    }

    /// Queues a request. The result comes from [`Owner::poll_answer`].
    pub fn submit(&mut self, io: Io, now: Moment) -> RequestId {
        self.queue.submit(io, now)
    }

    /// Returns the next request to submit on the current route.
    pub fn poll_dispatch(&mut self) -> Option<Dispatch> {
        self.queue.poll_dispatch()
    }

    /// Returns the next completed request and its result.
    pub fn poll_answer(&mut self) -> Option<(RequestId, Result<Bytes, IoError>)> {
        self.queue.poll_answer()
    }

    /// Reports that `error` was never delivered, because the caller had dropped the request. If the error
    /// reports a lost write cache, the next flush fails with it instead.
    pub const fn unheard(&mut self, error: &IoError) {
        self.queue.unheard(error);
    }

    /// Returns the next action. Only one is pending at a time, except that [`Action::Claim`] immediately
    /// follows [`Action::Leave`].
    pub fn poll_action(&mut self) -> Option<Action> {
        let action = self.action.take();
        if action == Some(Action::Leave) {
            self.action = Some(Action::Claim { over: self.claim });
        }
        action
    }

    /// Reports the result of a request that was dispatched on route `way`.
    pub fn answered(&mut self, way: RouteId, id: RequestId, result: Result<Bytes, IoError>, now: Moment) {
        self.queue.answered(way, id, result, now);
        self.maybe_return();
    }

    /// Starts a redirection, because this node cannot reach the target and `helper` can.
    pub fn redirect(&mut self, helper: NodeId) {
        if matches!(self.way, Route::Direct | Route::None) {
            self.ask(helper);
        }
    }

    /// Reports the result of [`Action::Ask`].
    pub fn asked(&mut self, result: Result<Continued, Refusal>, now: Moment) {
        let Route::Asking(helper) = self.way else { return };
        match result {
            Ok(next) if self.continues(next.key, helper) => self.open(Route::Through(helper), next, now),
            Ok(_) => self.lose("the proxy's claim does not succeed this node's claim"),
            Err(Refusal::Taken(reason)) => {
                self.unheard.remove(&helper);
                self.taken(&reason);
            }
            Err(refusal) => {
                if let Refusal::Unheard(_) = refusal {
                    self.unheard.insert(helper, HELPER_RETRIES);
                }
                // Fall back to the direct route if this node's own claim may still be valid.
                if self.is_own() && !self.preempted {
                    self.way = Route::Direct;
                    self.queue.admit();
                } else {
                    self.way = Route::None;
                }
            }
        }
    }

    /// Reports that the helper node is unresponsive or has stopped forwarding this node's I/O.
    pub fn abandoned(&mut self) {
        match self.way {
            Route::Through(_) => {
                self.queue.hold();
                self.way = Route::None;
            }
            // Stop waiting for the requests sent through the helper node, because claiming the LUN directly
            // aborts the helper's commands.
            Route::Draining(_) => self.claim_directly(),
            _ => {}
        }
    }

    /// Reports that this node's own claim was preempted, either by the helper node that is to forward its I/O
    /// or by a new owner.
    pub fn preempted(&mut self, reason: &str) {
        self.preempted = true;
        if self.way == Route::Direct {
            self.taken(reason);
        }
    }

    /// Reports that this node can reach the target again.
    pub fn path_is_back(&mut self) {
        match self.way {
            Route::Through(helper) => {
                self.queue.drain();
                self.way = Route::Draining(helper);
                self.maybe_return();
            }
            Route::None => self.claim_directly(),
            _ => {}
        }
    }

    /// Reports the result of [`Action::Claim`].
    pub fn claimed(&mut self, result: Result<Continued, Refusal>, now: Moment) {
        if self.way != Route::Returning {
            return;
        }
        match result {
            Ok(next) if self.continues(next.key, self.me) => {
                self.preempted = false;
                self.open(Route::Direct, next, now);
            }
            Ok(_) => self.lose("another node held the LUN in the meantime"),
            Err(Refusal::Taken(reason)) => self.taken(&reason),
            Err(Refusal::Unreachable(_) | Refusal::Unheard(_)) => self.way = Route::None,
        }
    }

    /// Gives the LUN up. All current and future requests fail.
    pub fn lose(&mut self, reason: &str) {
        self.way = Route::Lost;
        self.action = None;
        self.queue.end(&Cause::ClaimLost(reason.to_owned()));
    }

    fn is_own(&self) -> bool {
        ClaimKey::of(self.claim).is_some_and(|claim| claim.node == self.me)
    }

    /// Whether the reservation key `next` belongs to `node` and has the current claim's epoch plus one. If
    /// so, no other node held the LUN in between, because epochs only grow and are never reused.
    fn continues(&self, next: Key, node: NodeId) -> bool {
        match (ClaimKey::of(self.claim), ClaimKey::of(next)) {
            (Some(last), Some(next)) => next.node == node && Some(next.epoch) == last.epoch.checked_add(1),
            _ => false,
        }
    }

    fn ask(&mut self, helper: NodeId) {
        self.queue.hold();
        self.way = Route::Asking(helper);
        self.action = Some(Action::Ask { helper, over: self.claim });
    }

    /// Called when another node turns out to hold the LUN. That node may be a helper whose response to our
    /// redirect request was lost, so the request is resent to each such helper before the LUN is given up.
    fn taken(&mut self, reason: &str) {
        let next = self.unheard.iter_mut().find(|(_, left)| **left > 0);
        match next {
            Some((&helper, left)) => {
                *left -= 1;
                self.ask(helper);
            }
            None => self.lose(reason),
        }
    }

    fn open(&mut self, way: Route, next: Continued, now: Moment) {
        (self.way, self.claim) = (way, next.key);
        self.unheard.clear();
        self.queue.open(next.quiet, now);
    }

    fn maybe_return(&mut self) {
        if matches!(self.way, Route::Draining(_)) && self.queue.is_drained() {
            self.way = Route::Returning;
            self.queue.hold();
            self.action = Some(Action::Leave);
        }
    }

    fn claim_directly(&mut self) {
        self.way = Route::Returning;
        self.queue.hold();
        self.action = Some(Action::Claim { over: self.claim });
    }
}
