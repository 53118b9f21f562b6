//! Response fences (RFC 7143 §4.2.2.3.3), which order responses across the connections of a session.
//!
//! A fenced response is sent only after all earlier responses are acknowledged, and later responses wait
//! until it is acknowledged itself. With a single connection, StatSN order gives the same guarantee.

use std::collections::VecDeque;

use lunkeep_common::login::TaskReporting;
use lunkeep_common::name::Cid;
use lunkeep_common::serial::StatSn;

use super::Session;
use super::transmit::Item;

/// The active response fence, and the responses queued behind it.
#[derive(Debug, Default)]
pub(super) struct Fences {
    active: Option<Fence>,
    deferred: VecDeque<Deferred>,
}

#[derive(Debug)]
struct Fence {
    cid: Cid,
    state: State,
}

#[derive(Debug)]
enum State {
    /// Earlier responses are not all acknowledged.
    Waiting(Box<Item>),
    /// The fenced response was sent with this StatSN.
    Sent(StatSn),
}

/// A response that is queued behind a response fence.
#[derive(Debug)]
struct Deferred {
    cid: Cid,
    item: Item,
    fenced: bool,
}

impl Fences {
    pub(super) fn is_active(&self) -> bool {
        self.active.is_some()
    }

    /// Number of responses queued behind the fence.
    pub(super) fn held_back(&self) -> usize {
        self.deferred.len()
    }
}

impl Session {
    /// Queues an item on its connection, or behind the active fence.
    pub(super) fn push(&mut self, cid: Cid, item: Item) {
        if self.fences.is_active() && item.takes_status() {
            self.fences.deferred.push_back(Deferred { cid, item, fenced: false });
        } else {
            self.requeue(cid, item);
        }
    }

    /// Queues an item on its connection, bypassing any response fence. Use it for responses already in
    /// progress, and for PDUs that are not responses.
    pub(super) fn requeue(&mut self, cid: Cid, item: Item) {
        if let Some(connection) = self.connection_mut(cid) {
            connection.push(item);
        }
    }

    /// Queues a fenced response. The fence applies only if it was negotiated and the session can have several
    /// connections.
    pub(super) fn push_fenced(&mut self, cid: Cid, item: Item) {
        let fences =
            self.parameters.task_reporting != TaskReporting::Rfc3720 && self.parameters.max_connections > 1;
        if !fences {
            return self.push(cid, item);
        }
        self.fences.deferred.push_back(Deferred { cid, item, fenced: true });
        self.advance_fences();
    }

    /// Releases the responses that a response fence no longer holds back. Call it after an acknowledgement, a
    /// transmission or the loss of a connection.
    pub(super) fn advance_fences(&mut self) {
        loop {
            match self.fences.active.take() {
                None => {
                    let Some(Deferred { cid, item, fenced }) = self.fences.deferred.pop_front() else {
                        return;
                    };
                    if fenced {
                        let state = State::Waiting(Box::new(item));
                        self.fences.active = Some(Fence { cid, state });
                    } else {
                        self.requeue(cid, item);
                    }
                }
                Some(Fence { cid, state: State::Waiting(item) }) => {
                    let Some(own) = self.connection(cid).map(|own| own.stat_sn) else { continue };
                    let clear = |connection: &super::connection::Connection| {
                        !connection.has_status_queued() && !connection.is_unacknowledged()
                    };
                    if !self.connections.iter().all(clear) {
                        self.fences.active = Some(Fence { cid, state: State::Waiting(item) });
                        return;
                    }
                    self.requeue(cid, *item);
                    self.fences.active = Some(Fence { cid, state: State::Sent(own) });
                }
                Some(Fence { cid, state: State::Sent(stat_sn) }) => {
                    let passed =
                        self.connection(cid).is_none_or(|connection| connection.acknowledged > stat_sn);
                    if !passed {
                        self.fences.active = Some(Fence { cid, state: State::Sent(stat_sn) });
                        return;
                    }
                }
            }
        }
    }
}
