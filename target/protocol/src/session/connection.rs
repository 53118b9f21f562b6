//! Per-connection state: the send queue, StatSN, retained statuses and liveness pings.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use lunkeep_common::login::ConnectionParameters;
use lunkeep_common::name::Cid;
use lunkeep_common::pdu::logout::LogoutReason;
use lunkeep_common::pdu::{InitiatorTaskTag, TargetPdu, TargetTransferTag};
use lunkeep_common::serial::StatSn;

use super::text::{Directory, TextExchange};
use super::transmit::Item;
use super::{ConnectionFault, NewConnection, SessionSettings};
use crate::limits;

/// A NOP-In that has not been answered.
#[derive(Debug)]
struct Ping {
    ttt: TargetTransferTag,
    sent: Instant,
    /// Number of times the NOP-In was sent.
    tries: u32,
}

/// A logout in progress that closes this connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingLogout {
    /// The request's tag, to recognise a retry.
    pub(super) itt: InitiatorTaskTag,
    pub(super) reason: LogoutReason,
    /// Whether the Logout Request arrived on this connection. If so, any later request on this connection is
    /// known to have been sent after the logout.
    pub(super) arrived_here: bool,
}

/// A PDU that consumed a StatSN, retained until the initiator acknowledges it.
#[derive(Debug)]
pub(super) struct Retained {
    pub(super) stat_sn: StatSn,
    pub(super) pdu: TargetPdu,
}

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) cid: Cid,
    pub(super) parameters: ConnectionParameters,
    /// StatSN of the next status.
    pub(super) stat_sn: StatSn,
    /// The initiator's ExpStatSN: every status before it has arrived.
    pub(super) acknowledged: StatSn,
    /// Unacknowledged statuses, kept for retransmission in StatSN order. Empty at error recovery level 0.
    pub(super) retained: VecDeque<Retained>,
    pub(super) queue: VecDeque<Item>,
    pub(super) text: TextExchange,
    pub(super) directory: Arc<dyn Directory>,
    /// The logout in progress, if any.
    pub(super) leaving: Option<PendingLogout>,
    /// The target has requested a logout.
    pub(super) logout_requested: bool,
    /// The logout response was sent. No PDU may follow it.
    pub(super) finished: bool,
    /// A response fence waits for this connection.
    pub(super) is_awaited: bool,
    last_activity: Instant,
    ping: Option<Ping>,
    /// When to send a NOP-In with the current sequence numbers, so that the initiator can detect lost PDUs.
    resync_at: Option<Instant>,
}

impl Connection {
    pub(super) fn new(new: NewConnection, now: Instant) -> Self {
        Self {
            cid: new.cid,
            parameters: new.parameters,
            stat_sn: new.stat_sn,
            acknowledged: new.stat_sn,
            retained: VecDeque::new(),
            queue: VecDeque::new(),
            text: TextExchange::default(),
            directory: new.directory,
            leaving: None,
            logout_requested: false,
            finished: false,
            is_awaited: false,
            last_activity: now,
            ping: None,
            resync_at: None,
        }
    }

    pub(super) fn push(&mut self, item: Item) {
        self.queue.push_back(item);
    }

    /// Queues an item ahead of all others.
    pub(super) fn push_first(&mut self, item: Item) {
        self.queue.push_front(item);
    }

    /// Whether all queued items match the predicate.
    pub(super) fn all_queued(&self, predicate: impl Fn(&Item) -> bool) -> bool {
        self.queue.iter().all(predicate)
    }

    /// Dequeues the next item. While the retained statuses are at their limit, skips items that consume a
    /// StatSN.
    pub(super) fn next_item(&mut self) -> Option<Item> {
        if self.retained.len() < limits::STATUSES_RETAINED_MAX {
            return self.queue.pop_front();
        }
        let free = self.queue.iter().position(|item| !item.takes_status())?;
        self.queue.remove(free)
    }

    /// Whether [`Connection::next_item`] would return an item.
    pub(super) fn has_item(&self) -> bool {
        let may_any = self.retained.len() < limits::STATUSES_RETAINED_MAX;
        self.queue.iter().any(|item| may_any || !item.takes_status())
    }

    /// Number of items that wait for the initiator to acknowledge a status.
    pub(super) fn held_back(&self) -> usize {
        if self.retained.len() < limits::STATUSES_RETAINED_MAX { 0 } else { self.queue.len() }
    }

    /// Whether a status was sent that the initiator has not acknowledged.
    pub(super) fn is_unacknowledged(&self) -> bool {
        self.acknowledged != self.stat_sn
    }

    /// Begins a barrier with a ping, which replaces any pending one. That counts as no try, since its time of
    /// sending is unknown.
    pub(super) fn begin_barrier(&mut self, ttt: TargetTransferTag) {
        self.is_awaited = true;
        self.ping = Some(Ping { ttt, sent: self.last_activity, tries: 0 });
        self.push(Item::NopIn { answer_to: None, ttt, data: Bytes::new() });
    }

    /// Ends the barrier if the initiator has answered the ping and acknowledged every status, sent or queued.
    /// It need do neither once it has asked to log out.
    pub(super) fn check_barrier(&mut self) {
        let is_behind = self.is_unacknowledged() || self.queue.iter().any(Item::takes_status);
        self.is_awaited &= self.leaving.is_none() && (self.ping.is_some() || is_behind);
    }

    /// Processes an ExpStatSN. Stale values and values not yet issued are ignored.
    pub(super) fn acknowledge(&mut self, exp_stat_sn: StatSn) {
        if exp_stat_sn > self.acknowledged && exp_stat_sn <= self.stat_sn {
            self.acknowledged = exp_stat_sn;
            self.resync_at = None;
            while self.retained.front().is_some_and(|first| first.stat_sn < exp_stat_sn) {
                self.retained.pop_front();
            }
        }
    }

    /// A status that was sent and not acknowledged.
    pub(super) fn retained(&mut self, stat_sn: StatSn) -> Option<&mut TargetPdu> {
        self.retained.iter_mut().find(|kept| kept.stat_sn == stat_sn).map(|kept| &mut kept.pdu)
    }

    /// Records activity from the peer, which restarts the timeout of a pending ping. The ping stays pending
    /// until the matching NOP-Out arrives, so that its tag is answered exactly once.
    pub(super) fn record_activity(&mut self, now: Instant) {
        self.last_activity = now;
        if let Some(ping) = &mut self.ping {
            ping.sent = now;
        }
    }

    /// Processes a ping response. Returns false if no NOP-In has that tag.
    pub(super) fn pong(&mut self, ttt: TargetTransferTag) -> bool {
        self.ping.take_if(|ping| ping.ttt == ttt).is_some()
    }

    fn liveness_timeout(&self, settings: &SessionSettings) -> Instant {
        match &self.ping {
            Some(ping) => ping.sent + settings.ping_timeout,
            None => self.last_activity + settings.ping_interval,
        }
    }

    /// The connection's next deadline. `resync` is true if the initiator may have missed a PDU.
    pub(super) fn next_timeout(&mut self, settings: &SessionSettings, resync: bool, now: Instant) -> Instant {
        let alive = self.liveness_timeout(settings);
        if !resync {
            self.resync_at = None;
        } else if self.resync_at.is_none() {
            self.resync_at = Some(now + settings.recovery_interval);
        }
        self.resync_at.map_or(alive, |resync_due| resync_due.min(alive))
    }

    /// Sends a ping when one is due, or fails if the last ping timed out. With error recovery (`recovers`), a
    /// NOP-In or its response can be lost on a live connection, so the ping is retried.
    pub(super) fn handle_timeout(
        &mut self,
        settings: &SessionSettings,
        ttt: TargetTransferTag,
        recovers: bool,
        now: Instant,
    ) -> Result<(), ConnectionFault> {
        let lapsed = now >= self.liveness_timeout(settings);
        let resync_due = self.resync_at.is_some_and(|at| at <= now);
        if !lapsed && !resync_due {
            return Ok(());
        }
        if resync_due {
            self.resync_at = Some(now + settings.recovery_interval);
        }
        let tries_max = if recovers { limits::PINGS_MAX } else { 1 };
        match &mut self.ping {
            Some(ping) if lapsed && ping.tries >= tries_max => {
                return Err(ConnectionFault::PingTimeout(settings.ping_timeout));
            }
            Some(ping) => {
                if lapsed {
                    ping.sent = now;
                    ping.tries += 1;
                }
            }
            None => self.ping = Some(Ping { ttt, sent: now, tries: 1 }),
        }
        let ttt = self.ping.as_ref().map_or(ttt, |ping| ping.ttt);
        self.push(Item::NopIn { answer_to: None, ttt, data: Bytes::new() });
        Ok(())
    }
}
