//! The owner of a unit whose path to it comes and goes: which way its requests take, and who holds the claim meanwhile.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use lunkeep_common::scsi::persistent::Key;

use super::queue::{Dispatch, Moment, Queue, RequestId, WayId};
use crate::block::io::{Cause, Io, IoError};
use crate::cluster::keys::{ClaimKey, NodeId};

/// How often a helper whose answer was lost is asked again that cannot be reached, when another node seems to have the unit. Whatever keeps it away may
/// last: a second or more lies between two of them.
const ASKED_AGAIN: u32 = 3;

/// What is to be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Have another node claim the unit in this node's stead, from the holder of `over`: [`Owner::asked`].
    Ask {
        /// The node.
        helper: NodeId,
        /// The claim that it continues.
        over: Key,
    },
    /// Tell the helper that nothing more comes. It need not answer.
    Leave,
    /// Claim the unit directly, from the holder of `over`: [`Owner::claimed`].
    Claim {
        /// The claim that is continued.
        over: Key,
    },
}

/// A claim that continues the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Continued {
    /// Its key.
    pub key: Key,
    /// For how long the device has not restarted, as far as the new holder can know. It has flushed the device after it had claimed it.
    pub quiet: Duration,
}

/// Why a claim was not continued.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Somebody else has or had the unit: what was written since is not this node's.
    Taken(String),
    /// It may go another time, or with another node.
    Unreachable(String),
    /// The helper was asked, and its answer was lost: it may hold the unit, or still get it.
    Unheard(String),
}

impl Refusal {
    /// Of an attempt to continue `over` that has found the unit with `holder`. Who left it in order meanwhile has not taken it from anybody.
    #[must_use]
    pub fn of(over: Key, holder: Option<Key>, reason: String) -> Self {
        let same = |holder: Key| match (ClaimKey::of(over), ClaimKey::of(holder)) {
            (Some(over), Some(holder)) => over.node == holder.node && over.epoch == holder.epoch,
            _ => false,
        };
        if holder.is_none_or(same) { Self::Unreachable(reason) } else { Self::Taken(reason) }
    }
}

/// Which way the requests take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// Over this node's own claim.
    Direct,
    /// A helper was asked. Requests wait; what is under way directly may still be answered.
    Asking(NodeId),
    /// Over a helper, which holds the unit in this node's stead.
    Through(NodeId),
    /// The path is back: the last requests over the helper end, and others wait.
    Draining(NodeId),
    /// The unit is being claimed directly; requests wait.
    Returning,
    /// There is no way; requests wait.
    None,
    /// The unit is another's; requests fail.
    Lost,
}

/// The owner of one unit. See the [module](super).
#[derive(Debug)]
pub struct Owner {
    me: NodeId,
    /// What stands for this node's ownership: its own key, or that of its helper.
    claim: Key,
    way: Way,
    /// The target has ended this node's own claim.
    preempted: bool,
    /// Helpers that were asked to continue `claim`, and whose answer was lost; and how often each is asked again in vain.
    unheard: BTreeMap<NodeId, u32>,
    queue: Queue,
    action: Option<Action>,
}

impl Owner {
    /// Of a unit that the node has claimed with `claim`.
    #[must_use]
    pub const fn new(me: NodeId, claim: Key) -> Self {
        Self {
            me,
            claim,
            way: Way::Direct,
            preempted: false,
            unheard: BTreeMap::new(),
            queue: Queue::new(),
            action: None,
        }
    }

    /// Which way the requests take.
    #[must_use]
    pub const fn way(&self) -> Way {
        self.way
    }

    /// The key with which the unit is held for this node.
    #[must_use]
    pub const fn claim(&self) -> Key {
        self.claim
    }

    /// Takes a request; its answer comes from [`Owner::poll_answer`].
    pub fn submit(&mut self, io: Io, now: Moment) -> RequestId {
        self.queue.submit(io, now)
    }

    /// The next request to submit, to what [`Owner::way`] says.
    pub fn poll_dispatch(&mut self) -> Option<Dispatch> {
        self.queue.poll_dispatch()
    }

    /// The next request that has ended, and how.
    pub fn poll_answer(&mut self) -> Option<(RequestId, Result<Bytes, IoError>)> {
        self.queue.poll_answer()
    }

    /// Nobody waited any more for the answer that was this error. A loss that it told of is told again.
    pub const fn unheard(&mut self, error: &IoError) {
        self.queue.unheard(error);
    }

    /// What is to be done; one thing at a time, but for [`Action::Leave`], which a claim follows.
    pub fn poll_action(&mut self) -> Option<Action> {
        let action = self.action.take();
        if action == Some(Action::Leave) {
            self.action = Some(Action::Claim { over: self.claim });
        }
        action
    }

    /// A way has answered a request.
    pub fn answered(&mut self, way: WayId, id: RequestId, result: Result<Bytes, IoError>, now: Moment) {
        self.queue.answered(way, id, result, now);
        self.maybe_return();
    }

    /// This node does not reach the target, and `helper` does.
    pub fn redirect(&mut self, helper: NodeId) {
        if matches!(self.way, Way::Direct | Way::None) {
            self.ask(helper);
        }
    }

    /// What became of [`Action::Ask`].
    pub fn asked(&mut self, result: Result<Continued, Refusal>, now: Moment) {
        let Way::Asking(helper) = self.way else { return };
        match result {
            Ok(next) if self.continues(next.key, helper) => self.open(Way::Through(helper), next, now),
            Ok(_) => self.lose("the proxy's claim does not succeed this node's claim"),
            Err(Refusal::Taken(reason)) => {
                self.unheard.remove(&helper);
                self.taken(&reason);
            }
            Err(refusal) => {
                if let Refusal::Unheard(_) = refusal {
                    self.unheard.insert(helper, ASKED_AGAIN);
                }
                // Its own claim may have held all the time.
                if self.is_own() && !self.preempted {
                    self.way = Way::Direct;
                    self.queue.admit();
                } else {
                    self.way = Way::None;
                }
            }
        }
    }

    /// The helper does not answer, or has ended its help.
    pub fn abandoned(&mut self) {
        match self.way {
            Way::Through(_) => {
                self.queue.hold();
                self.way = Way::None;
            }
            // The way back is open already, and the claim ends what the helper has under way.
            Way::Draining(_) => self.claim_directly(),
            _ => {}
        }
    }

    /// The target has ended this node's own claim: by its helper, or the unit is lost.
    pub fn preempted(&mut self, reason: &str) {
        self.preempted = true;
        if self.way == Way::Direct {
            self.taken(reason);
        }
    }

    /// This node reaches the target again.
    pub fn path_is_back(&mut self) {
        match self.way {
            Way::Through(helper) => {
                self.queue.drain();
                self.way = Way::Draining(helper);
                self.maybe_return();
            }
            Way::None => self.claim_directly(),
            _ => {}
        }
    }

    /// What became of [`Action::Claim`].
    pub fn claimed(&mut self, result: Result<Continued, Refusal>, now: Moment) {
        if self.way != Way::Returning {
            return;
        }
        match result {
            Ok(next) if self.continues(next.key, self.me) => {
                self.preempted = false;
                self.open(Way::Direct, next, now);
            }
            Ok(_) => self.lose("another node held the LUN in the meantime"),
            Err(Refusal::Taken(reason)) => self.taken(&reason),
            Err(Refusal::Unreachable(_) | Refusal::Unheard(_)) => self.way = Way::None,
        }
    }

    /// Nobody uses the unit any more, or it is another's: requests fail from now on.
    pub fn lose(&mut self, reason: &str) {
        self.way = Way::Lost;
        self.action = None;
        self.queue.end(&Cause::ClaimLost(reason.to_owned()));
    }

    fn is_own(&self) -> bool {
        ClaimKey::of(self.claim).is_some_and(|claim| claim.node == self.me)
    }

    /// Whether nobody had the unit between this node's claim and that of `node`: epochs only grow, and none is returned twice.
    fn continues(&self, next: Key, node: NodeId) -> bool {
        match (ClaimKey::of(self.claim), ClaimKey::of(next)) {
            (Some(last), Some(next)) => next.node == node && Some(next.epoch) == last.epoch.checked_add(1),
            _ => false,
        }
    }

    fn ask(&mut self, helper: NodeId) {
        self.queue.hold();
        self.way = Way::Asking(helper);
        self.action = Some(Action::Ask { helper, over: self.claim });
    }

    /// Another node has the unit. If it is a helper whose answer was lost, it gives that again.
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

    fn open(&mut self, way: Way, next: Continued, now: Moment) {
        (self.way, self.claim) = (way, next.key);
        self.unheard.clear();
        self.queue.open(next.quiet, now);
    }

    fn maybe_return(&mut self) {
        if matches!(self.way, Way::Draining(_)) && self.queue.is_drained() {
            self.way = Way::Returning;
            self.queue.hold();
            self.action = Some(Action::Leave);
        }
    }

    fn claim_directly(&mut self) {
        self.way = Way::Returning;
        self.queue.hold();
        self.action = Some(Action::Claim { over: self.claim });
    }
}
