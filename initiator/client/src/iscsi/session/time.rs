//! Timeouts and keepalives.

use std::time::Instant;

use lunkeep_common::name::Cid;
use lunkeep_common::pdu::InitiatorTaskTag;

use super::exchange::{Exchange, Kind};
use super::link::Link;
use super::task::AbortCause;
use super::{FullFeature, Phase, SessionError, Timing};
use crate::limits::CONNECTIONS_GIVEN_UP_MAX;

impl FullFeature {
    /// When [`FullFeature::handle_time`] must be called at the latest; `None` when the session has ended.
    #[must_use]
    pub fn poll_time(&self) -> Option<Instant> {
        if self.phase == Phase::Ended {
            return None;
        }
        let mut first = self.recover_at;
        let mut note = |at: Instant| first = Some(first.map_or(at, |first| first.min(at)));
        self.tasks.values().filter(|task| !self.waits_for_abort(task)).for_each(|task| note(task.deadline));
        let asked = self.exchanges.values().filter(|exchange| self.has_connection(exchange));
        asked.for_each(|exchange| note(self.due(exchange)));
        let silent = self.links.iter().filter(|link| !self.has_liveness_probe(link.cid));
        silent.for_each(|link| note(link.last_heard + self.timing.silence));
        self.next_removal().into_iter().chain(self.probe_time()).for_each(note);
        first
    }

    /// Processes the timers that have expired by `now`.
    ///
    /// # Errors
    /// [`SessionError::Unanswered`] if a ping or another request has timed out, which ends the session.
    pub fn handle_time(&mut self, now: Instant) -> Result<(), SessionError> {
        self.now = now;
        if self.phase == Phase::Ended {
            return Ok(());
        }
        self.give_up_unanswered(now)?;
        self.remove_lost(now);
        let mut late: Vec<InitiatorTaskTag> = self
            .tasks
            .iter()
            .filter(|(_, task)| task.deadline <= now && !self.waits_for_abort(task))
            .map(|(&tag, _)| tag)
            .collect();
        late.sort();
        for tag in late {
            self.abort_task(tag, AbortCause::Time, now);
        }
        if self.tasks.is_empty() {
            self.memory.clear();
        }
        let silence = self.timing.silence;
        let silent = |link: &&Link| link.last_heard + silence <= now && !self.has_liveness_probe(link.cid);
        let silent: Vec<_> = self.links.iter().filter(silent).map(|link| link.cid).collect();
        for cid in silent {
            self.ping(cid, now);
        }
        self.probe_if_due(now);
        self.recover(now);
        Ok(())
    }

    /// Whether the connection that carries this request is open. A request does not time out while it has no
    /// connection.
    fn has_connection(&self, exchange: &Exchange) -> bool {
        self.link(exchange.cid).is_some()
    }

    /// Handles requests that have timed out. If the session supports connection recovery, only the request's
    /// connection is dropped, and the request is resent on another connection.
    fn give_up_unanswered(&mut self, now: Instant) -> Result<(), SessionError> {
        let timing = self.timing;
        loop {
            let links = &self.links;
            let overdue = |exchange: &&mut Exchange| due(links, &timing, exchange) <= now;
            let mut asked = self
                .exchanges
                .values_mut()
                .filter(|exchange| links.iter().any(|link| link.cid == exchange.cid));
            let Some(exchange) = asked.find(overdue) else { return Ok(()) };
            let (what, cid) = (exchange.kind.name(), exchange.cid);
            let limit = if matches!(exchange.kind, Kind::Ping) { timing.ping } else { timing.answer };
            exchange.given_up += 1;
            if exchange.given_up > CONNECTIONS_GIVEN_UP_MAX || !self.keeps_tasks() {
                return Err(SessionError::Unanswered { what, limit });
            }
            self.lose_connection(cid, now)?;
        }
    }

    fn due(&self, exchange: &Exchange) -> Instant {
        due(&self.links, &self.timing, exchange)
    }

    fn waits_for_abort(&self, task: &super::Task) -> bool {
        task.abort == Some(AbortCause::Time)
    }

    /// Whether an outstanding ping or logout already tests this connection.
    pub(super) fn has_liveness_probe(&self, cid: Cid) -> bool {
        self.is_pinging(cid) || self.is_leaving(cid)
    }

    pub(super) fn is_pinging(&self, cid: Cid) -> bool {
        self.exchanges.values().any(|exchange| exchange.cid == cid && matches!(exchange.kind, Kind::Ping))
    }
}

/// An exchange's deadline. Any received data extends a ping's deadline, because the ping's response may be
/// queued behind a large amount of data.
fn due(links: &[Link], timing: &Timing, exchange: &Exchange) -> Instant {
    let heard = links.iter().find(|link| link.cid == exchange.cid).map(|link| link.last_heard + timing.ping);
    match (&exchange.kind, heard) {
        (Kind::Ping, Some(heard)) => exchange.deadline.max(heard),
        _ => exchange.deadline,
    }
}
