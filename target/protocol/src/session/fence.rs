//! Response fences (RFC 7143 §4.2.2.3.3), which order responses across the connections of a session.
//!
//! A fenced response is sent only after the initiator has received all earlier PDUs, and later responses wait
//! until it has received the fenced one. Data-In and R2T have no StatSN to acknowledge, so each connection is
//! pinged as well. This applies whatever TaskReporting was negotiated, because §11.5.1 does.

use std::collections::VecDeque;

use lunkeep_common::name::Cid;

use super::Session;
use super::connection::Connection;
use super::transmit::Item;

/// The responses that wait for earlier PDUs to arrive.
#[derive(Debug, Default)]
pub(super) struct Fences {
    /// Whether a barrier is waiting for the connections.
    is_active: bool,
    deferred: VecDeque<Deferred>,
}

#[derive(Debug)]
enum Deferred {
    Response(Cid, Item),
    /// What follows waits until everything before it has arrived.
    Barrier,
}

impl Fences {
    pub(super) const fn is_active(&self) -> bool {
        self.is_active
    }

    /// Number of deferred responses that the command window does not bound.
    pub(super) fn held_back(&self) -> usize {
        let counts = |next: &&Deferred| matches!(next, Deferred::Response(_, item) if !item.is_of_command());
        self.deferred.iter().filter(counts).count()
    }

    /// Discards the responses for a connection that is gone.
    pub(super) fn forget(&mut self, cid: Cid) {
        self.deferred.retain(|next| !matches!(next, Deferred::Response(own, _) if *own == cid));
    }
}

impl Session {
    /// Queues an item on its connection, or behind the active fence.
    pub(super) fn push(&mut self, cid: Cid, item: Item) {
        if self.fences.is_active && item.takes_status() {
            self.fences.deferred.push_back(Deferred::Response(cid, item));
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

    /// Queues a fenced response. A single connection keeps the order by itself, unless it may still
    /// retransmit PDUs of an answered task.
    pub(super) fn push_fenced(&mut self, cid: Cid, item: Item) {
        if self.connections.len() == 1 && self.answered.is_empty() {
            return self.push(cid, item);
        }
        self.fences.deferred.extend([Deferred::Barrier, Deferred::Response(cid, item), Deferred::Barrier]);
        self.advance_fences();
    }

    /// Releases the responses that a response fence no longer holds back. Call it after an acknowledgement, a
    /// NOP-Out, a logout request or the loss of a connection.
    pub(super) fn advance_fences(&mut self) {
        loop {
            if self.fences.is_active {
                self.connections.iter_mut().for_each(Connection::check_barrier);
                if self.connections.iter().any(|connection| connection.is_awaited) {
                    return;
                }
                self.fences.is_active = false;
            }
            match self.fences.deferred.pop_front() {
                None => return,
                Some(Deferred::Response(cid, item)) => self.requeue(cid, item),
                Some(Deferred::Barrier) => {
                    self.fences.is_active = true;
                    for at in 0..self.connections.len() {
                        let ttt = self.allocate_ttt();
                        self.connections[at].begin_barrier(ttt);
                    }
                }
            }
        }
    }
}
