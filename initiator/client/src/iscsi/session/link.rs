//! One connection of a session: its send queues and status numbering.

use std::collections::{BTreeSet, VecDeque};
use std::time::Instant;

use lunkeep_common::login::ConnectionParameters;
use lunkeep_common::login::initiator_side::EstablishedLogin;
use lunkeep_common::name::Cid;
use lunkeep_common::pdu::{InitiatorPdu, InitiatorTaskTag};
use lunkeep_common::serial::StatSn;

#[derive(Debug)]
pub(super) struct Link {
    pub(super) cid: Cid,
    pub(super) parameters: ConnectionParameters,
    /// The first StatSN that has not been received.
    pub(super) exp_stat_sn: StatSn,
    /// StatSNs received after a gap.
    early: BTreeSet<u32>,
    /// The highest StatSN that the target is known to have sent, plus one.
    known: StatSn,
    /// Immediate requests and replies. Their sequence numbers are set when they are sent.
    pub(super) urgent: VecDeque<InitiatorPdu>,
    /// The task whose unsolicited data is being sent: it must be complete before the next command goes out.
    pub(super) unsolicited: Option<InitiatorTaskTag>,
    /// Tasks with solicited data to send, served round-robin.
    pub(super) solicited: VecDeque<InitiatorTaskTag>,
    pub(super) last_heard: Instant,
    /// The target has requested a logout of this connection.
    pub(super) logout_requested: bool,
}

impl Link {
    pub(super) fn new(login: &EstablishedLogin, cid: Cid, now: Instant) -> Self {
        Self {
            cid,
            parameters: login.connection.clone(),
            exp_stat_sn: login.exp_stat_sn,
            early: BTreeSet::new(),
            known: login.exp_stat_sn,
            urgent: VecDeque::new(),
            unsolicited: None,
            solicited: VecDeque::new(),
            last_heard: now,
            logout_requested: false,
        }
    }

    /// Records a received StatSN, in any order. Returns false for a duplicate.
    pub(super) fn take_status(&mut self, stat_sn: StatSn) -> bool {
        if stat_sn < self.exp_stat_sn || self.early.contains(&stat_sn.0) {
            return false;
        }
        self.reveal(stat_sn.next());
        if stat_sn == self.exp_stat_sn {
            self.exp_stat_sn.advance();
        } else {
            self.early.insert(stat_sn.0);
        }
        while self.early.remove(&self.exp_stat_sn.0) {
            self.exp_stat_sn.advance();
        }
        true
    }

    /// Continues the numbering at `stat_sn`.
    pub(super) const fn renumber(&mut self, stat_sn: StatSn) {
        self.exp_stat_sn = stat_sn;
        self.known = stat_sn;
    }

    /// Records the next StatSN that the target has announced.
    pub(super) fn reveal(&mut self, next: StatSn) {
        if next > self.known {
            self.known = next;
        }
    }

    /// The start and length of the first run of missing StatSNs.
    pub(super) fn missing(&self) -> Option<(StatSn, u32)> {
        if self.exp_stat_sn == self.known {
            return None;
        }
        let came = self.early.iter().map(|&number| StatSn(number).distance_from(self.exp_stat_sn)).min();
        Some((self.exp_stat_sn, came.unwrap_or_else(|| self.known.distance_from(self.exp_stat_sn))))
    }

    /// Drops a task's queued data.
    pub(super) fn forget(&mut self, tag: InitiatorTaskTag) {
        self.unsolicited.take_if(|sending| *sending == tag);
        self.solicited.retain(|&sending| sending != tag);
    }
}
