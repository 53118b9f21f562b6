//! One LUN of a session: its retry queue and the callers' reply channels.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lunkeep_common::pdu::scsi_response::Residual;
use lunkeep_common::pdu::task_management::TaskManagementResult;
use lunkeep_common::scsi::{Asc, Lun as LunNumber, Sense, SenseFormat, Status};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::{Semaphore, broadcast, mpsc, oneshot};

use super::config::OpenError;
use super::wire::{Found, Wanted};
use super::{Change, Envelope, Handle, Lun, Message, Shared, UnitId};
use crate::block::delivery::{CommandId, Limits, Policy, RequestId, RetryQueue, Shape};
use crate::block::io::{Cause, Event, Io, IoError};
use crate::iscsi::commands::{Completion, Request};
use crate::iscsi::engine::{Error, SessionInfo};
use crate::limits::{EVENTS_MAX, REQUESTS_MAX};

pub(super) struct Unit {
    id: UnitId,
    pub(super) number: LunNumber,
    pub(super) core: RetryQueue,
    /// The content identifier that a Lunkeep target reported last.
    content_id: Option<u64>,
    /// Whether the LUN was opened with a `Policy` callback, as it is by a `Claim`.
    has_policy: bool,
    /// A probe has found the logical unit on the current session.
    pub(super) up: bool,
    /// The reason in the last [`Event::Replaced`], kept to avoid repeating it.
    replaced: Option<String>,
    /// Raw commands and task management requests that are delayed until a probe confirms the logical unit's
    /// identity. Oldest first, each with its deadline.
    pub(super) waiting: Vec<(Instant, Message)>,
    /// When to probe the unit again.
    pub(super) again: Option<Instant>,
    /// Callers of `refresh` that wait for the next probe.
    refreshing: Vec<oneshot::Sender<()>>,
    replies: FxHashMap<RequestId, oneshot::Sender<Result<Bytes, IoError>>>,
    pub(super) draining: Vec<oneshot::Sender<()>>,
    /// New requests are rejected.
    closing: bool,
    /// Callers waiting for the unit to close.
    pub(super) closed: Vec<oneshot::Sender<()>>,
    room: Arc<Semaphore>,
    /// The number of permits taken from `room`, the semaphore that limits outstanding requests.
    taken: usize,
    /// Whether this LUN is in the session task's list of LUNs with pending work.
    pub(super) touched: bool,
    /// Whether this LUN is in the session task's round-robin queue for sending commands.
    in_send_queue: bool,
    shared: Arc<Shared>,
}

impl Unit {
    /// Creates a unit from the result of a probe on the current session. Returns the unit and its first `Lun`
    /// handle.
    pub(super) fn new(
        found: Found,
        (limits, policy): (Limits, Option<Policy>),
        info: &SessionInfo,
        mailbox: mpsc::UnboundedSender<Envelope>,
        now: Instant,
    ) -> (Self, Lun) {
        let Found { unit: id, lun: number, shape, designator, cache_id, content_id, news } = found;
        let (events, _) = broadcast::channel(EVENTS_MAX);
        let shared = Arc::new(Shared {
            portal: info.portal.clone(),
            lun: number,
            designator,
            shape: Mutex::new(shape.clone()),
            session: Mutex::new(Some(info.clone())),
            events,
            unproven_restarts: 0.into(),
            replay_transitions: 0.into(),
        });
        let room = Arc::new(Semaphore::new(REQUESTS_MAX));
        let mut unit = Self {
            id,
            number,
            content_id,
            has_policy: policy.is_some(),
            core: RetryQueue::new(limits, shape),
            up: true,
            replaced: None,
            waiting: Vec::new(),
            again: None,
            refreshing: Vec::new(),
            replies: FxHashMap::default(),
            draining: Vec::new(),
            closing: false,
            closed: Vec::new(),
            room: room.clone(),
            taken: 0,
            touched: false,
            in_send_queue: false,
            shared: shared.clone(),
        };
        unit.core.set_policy(policy);
        for sense in news {
            unit.core.handle_sense(sense, None, now);
        }
        unit.core.handle_cache_id(cache_id);
        unit.mark_probed();
        let handle = Handle { unit: id, mailbox, room, next_id: 1.into(), shared };
        (unit, Lun(Arc::new(handle)))
    }

    /// Returns the parameters for probing this LUN again, including the identity that it must still have.
    pub(super) fn wanted(&self) -> Wanted {
        let assumed = self.has_policy.then(|| self.core.shape().clone());
        Wanted { unit: self.id, lun: self.number, identity: Some(self.shared.designator.clone()), assumed }
    }

    /// Adds the unit to the list of units with pending work, unless it is there already.
    pub(super) fn touch(&mut self, touched: &mut Vec<UnitId>) {
        if !std::mem::replace(&mut self.touched, true) {
            touched.push(self.id);
        }
    }

    /// Adds the unit to the send queue if it may have a command, unless it is there already.
    pub(super) fn queue(&mut self, turns: &mut VecDeque<UnitId>) {
        if self.core.is_ready() && !std::mem::replace(&mut self.in_send_queue, true) {
            turns.push_back(self.id);
        }
    }

    /// Returns this LUN's next SCSI command. The caller must have removed the LUN from the send queue.
    pub(super) fn next_command(&mut self, now: Instant) -> Option<(CommandId, Request)> {
        self.in_send_queue = false;
        self.core.poll_command(now).map(|(command, _, request)| (command, request))
    }

    pub(super) fn submit(
        &mut self,
        id: RequestId,
        io: Io,
        reply: oneshot::Sender<Result<Bytes, IoError>>,
        now: Instant,
    ) {
        self.taken += 1;
        // If the LUN is closing, drop the request and its `reply` channel. The caller then gets
        // `Cause::Closed`.
        if !self.closing && !reply.is_closed() {
            self.replies.insert(id, reply);
            self.core.submit(id, io, now);
        }
    }

    pub(super) fn abandon(&mut self, id: RequestId, now: Instant) {
        self.replies.remove(&id);
        self.core.abandon(id, now);
    }

    /// Schedules an immediate probe to reread the LUN's properties, and signals `reply` afterwards. Does
    /// nothing if the LUN is down.
    pub(super) fn refresh(&mut self, reply: oneshot::Sender<()>, now: Instant) {
        if self.up {
            self.again = Some(now);
            self.refreshing.push(reply);
        }
    }

    /// Wakes the callers of `refresh` after a probe has finished, successfully or not.
    pub(super) fn refreshed(&mut self) {
        self.refreshing.clear();
    }

    pub(super) fn change(&mut self, change: Change, now: Instant) {
        match change {
            Change::Policy(policy) => self.core.set_policy(policy),
            Change::Hold => self.core.hold(),
            Change::Fail(cause) => self.core.fail(cause, now),
            Change::GoOn(leave) => self.core.resume(leave),
            Change::Admit => self.core.admit(),
            Change::BeginClaim(kind) => self.core.begin_claim(kind),
        }
    }

    /// Fails the commands that have waited for `limit` without a probe confirming the device's identity.
    pub(super) fn end_waiting(&mut self, limit: Duration, now: Instant) {
        let portal = &self.shared.portal;
        for (_, message) in self.waiting.extract_if(.., |(until, _)| *until <= now) {
            let missing = "identify the LUN";
            let error = Error::Slow { portal: portal.clone(), what: missing, limit };
            match message {
                Message::Raw(_, _, _, reply) => send(reply, Err(error)),
                Message::Manage(_, reply) => send(reply, Err(error)),
                _ => {}
            }
        }
    }

    /// Stops accepting new requests.
    pub(super) fn close(&mut self) {
        self.closing = true;
        self.room.close();
    }

    /// Whether this unit is closed and idle, and can be removed.
    pub(super) fn is_closed_and_idle(&self) -> bool {
        self.closing && self.core.is_idle()
    }

    /// Resumes this LUN's I/O after it has been probed successfully on a new session.
    pub(super) fn handle_up(&mut self, found: Found, info: &SessionInfo, now: Instant) {
        (self.up, self.again, self.replaced) = (true, None, None);
        self.set_session(Some(info.clone()));
        self.announce(Event::PathUp { path: info.portal.to_string() });
        for sense in found.news {
            self.core.handle_sense(sense, None, now);
        }
        self.core.handle_cache_id(found.cache_id);
        self.reshape(&found.shape);
        self.core.handle_up(found.shape, now);
        self.mark_probed();
    }

    /// Called after a probe. Cancels any further probe that was triggered by sense data received during that
    /// probe, whose result is already up to date.
    fn mark_probed(&mut self) {
        let shape = self.core.shape().clone();
        self.core.handle_shape(shape);
        self.core.poll_probe();
    }

    /// Emits `Event::Replaced` because a different logical unit is behind the LUN, unless the same reason was
    /// already reported.
    pub(super) fn replaced(&mut self, error: &OpenError) {
        let reason = error.to_string();
        if self.replaced.as_ref() != Some(&reason) {
            self.replaced = Some(reason.clone());
            self.announce(Event::Replaced { reason });
        }
    }

    /// Handles a missing logical unit. Waiting commands fail with the error that the target would return, and
    /// nothing is sent until the logical unit reappears.
    pub(super) fn absent(&mut self) {
        let sense = Sense::illegal_request(Asc::LOGICAL_UNIT_NOT_SUPPORTED);
        for (_, message) in std::mem::take(&mut self.waiting) {
            match message {
                Message::Raw(.., reply) => {
                    let sense = sense.encode(SenseFormat::Fixed).into();
                    let (status, data, residual) = (Status::CheckCondition, Bytes::new(), Residual::None);
                    send(reply, Ok(Completion { status, sense, data, residual }));
                }
                Message::Manage(_, reply) => send(reply, Ok(TaskManagementResult::LunDoesNotExist)),
                // `waiting` contains only raw commands and task management requests.
                _ => {}
            }
        }
        self.core.handle_absence(Cause::Device { status: Status::CheckCondition, sense: Some(sense) });
    }

    /// Fails all requests, because the LUN is missing after a new login. This includes the requests that were
    /// in flight on the old session, since the login terminated them.
    pub(super) fn fail_as_absent(&mut self) {
        self.announce(Event::Absent);
        self.core.handle_login();
        self.absent();
    }

    /// Handles a failed probe on a live session, and schedules another at `again`.
    pub(super) fn stay_down(&mut self, error: OpenError, again: Instant) {
        if matches!(error, OpenError::Identity { .. }) {
            self.replaced(&error);
        }
        self.core.handle_no_session(Arc::new(error));
        self.again = Some(again);
    }

    /// Handles the loss of the session.
    pub(super) fn handle_down(&mut self, error: &Error, path: &str, now: Instant) {
        self.refreshed();
        self.again = None;
        self.core.handle_down(Arc::new(error.clone()), now);
        self.set_session(None);
        if std::mem::replace(&mut self.up, false) {
            self.announce(Event::PathLost { path: path.to_owned(), reason: error.to_string() });
        }
    }

    /// Fails the unit permanently.
    pub(super) fn end(&mut self, reason: Arc<OpenError>, now: Instant) {
        self.up = false;
        self.announce(Event::Dead { reason: reason.to_string() });
        self.core.end(reason, now);
    }

    /// Emits `Event::Flushed`, which reports that all writes were flushed before a logout.
    pub(super) fn flushed(&self) {
        self.announce(Event::Flushed);
    }

    /// Delivers pending events and results. Returns the number of results.
    pub(super) fn deliver(&mut self) -> usize {
        // Publish events before results, so that a caller whose request has completed can already see every
        // earlier event, especially a device restart.
        while let Some(event) = self.core.poll_event() {
            self.shared.unproven_restarts.store(self.core.unproven_restarts(), Ordering::SeqCst);
            self.announce(event);
        }
        self.shared.replay_transitions.store(self.core.replay_transitions(), Ordering::SeqCst);
        let mut answered = 0;
        while let Some((id, result)) = self.core.poll_answer() {
            if let Some(reply) = self.replies.remove(&id) {
                send(reply, result);
                answered += 1;
            }
        }
        if !self.draining.is_empty() && self.core.is_drained() {
            self.draining.drain(..).for_each(|reply| send(reply, ()));
        }
        let kept = self.core.under_way();
        self.room.add_permits(self.taken.saturating_sub(kept));
        self.taken = kept;
        answered
    }

    /// Reports lost writes if the target reports a new identifier for the LUN's content. The identifier
    /// changes when the LUN is reverted or its image is reset or replaced, which discards even flushed
    /// writes. Emits no event for a claimed LUN, because the claim code compares the identifier itself.
    pub(super) fn note_content(&mut self, content_id: Option<u64>) {
        let before = content_id.and_then(|id| self.content_id.replace(id));
        if before.is_some() && before != content_id && !self.has_policy {
            self.announce(Event::WriteLost { sense: Sense::unit_attention(Asc::MEDIUM_MAY_HAVE_CHANGED) });
        }
    }

    pub(super) fn reshape(&self, shape: &Shape) {
        let mut shown = self.shared.shape.lock();
        let before = std::mem::replace(&mut *shown, shape.clone());
        drop(shown);
        if before.geometry != shape.geometry {
            self.announce(Event::Geometry);
        }
    }

    pub(super) fn set_session(&self, info: Option<SessionInfo>) {
        *self.shared.session.lock() = info;
    }

    fn announce(&self, event: Event) {
        // There may be no subscribers.
        drop(self.shared.events.send(event));
    }
}

/// Sends a reply, ignoring a dropped receiver.
pub(super) fn send<T>(reply: oneshot::Sender<T>, value: T) {
    let _ = reply.send(value);
}
