//! One LUN of a session: its requests, and who waits for them.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lunkeep_common::pdu::scsi_response::Residual;
use lunkeep_common::pdu::task_management::TaskManagementResult;
use lunkeep_common::scsi::{Asc, Lun as LunNumber, Sense, SenseFormat, Status};
use rustc_hash::FxHashMap;
use tokio::sync::{Semaphore, broadcast, mpsc, oneshot};

use super::config::OpenError;
use super::wire::{Found, Wanted};
use super::{Change, Handle, Letter, Lun, Shared, UnitId, What};
use crate::block::delivery::{CommandId, Delivery, Limits, Policy, RequestId, Shape};
use crate::block::io::{Cause, Event, Io, IoError};
use crate::iscsi::commands::{Completion, Request};
use crate::iscsi::engine::{Error, SessionInfo};
use crate::limits::{EVENTS_MAX, REQUESTS_MAX};

pub(super) struct Unit {
    id: UnitId,
    pub(super) number: LunNumber,
    pub(super) core: Delivery,
    /// The identity that it must have after each login.
    identity: String,
    /// It was opened with a policy, as a claim is.
    has_policy: bool,
    /// It was found behind the session that is there.
    pub(super) up: bool,
    /// What was told of another one that is in its place.
    replaced: Option<String>,
    /// Commands that wait until it is known which device it is, and until when; in the order in which they came.
    pub(super) waiting: Vec<(Instant, What)>,
    /// When it is asked again what it is.
    pub(super) again: Option<Instant>,
    /// Who waits for what it says then.
    refreshing: Vec<oneshot::Sender<()>>,
    replies: FxHashMap<RequestId, oneshot::Sender<Result<Bytes, IoError>>>,
    pub(super) draining: Vec<oneshot::Sender<()>>,
    /// Nothing is taken any more.
    closing: bool,
    /// Who waits for its end.
    pub(super) closed: Vec<oneshot::Sender<()>>,
    room: Arc<Semaphore>,
    /// Places in the room that are taken.
    taken: usize,
    /// Whether it is on the task's list of those that want something.
    pub(super) touched: bool,
    /// Whether it is in the queue of those that may have a command to send.
    in_turn: bool,
    shared: Arc<Shared>,
}

impl Unit {
    /// A unit that was found behind the session that is there, and the first handle to it.
    pub(super) fn new(
        found: Found,
        (limits, policy): (Limits, Option<Policy>),
        info: &SessionInfo,
        letters: mpsc::UnboundedSender<Letter>,
        now: Instant,
    ) -> (Self, Lun) {
        let Found { unit: id, lun: number, shape, cache_id, news } = found;
        let (events, _) = broadcast::channel(EVENTS_MAX);
        let shared = Arc::new(Shared {
            portal: info.portal.clone(),
            lun: number,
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
            identity: shape.geometry.identity.clone(),
            has_policy: policy.is_some(),
            core: Delivery::new(limits, shape),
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
            in_turn: false,
            shared: shared.clone(),
        };
        unit.core.set_policy(policy);
        for sense in news {
            unit.core.handle_news(sense, None, now);
        }
        unit.core.handle_cache_id(cache_id);
        unit.is_as_found();
        let handle = Handle { unit: id, letters, room, next_id: 1.into(), shared };
        (unit, Lun(Arc::new(handle)))
    }

    /// What must be found behind the next session.
    pub(super) fn wanted(&self) -> Wanted {
        let assumed = self.has_policy.then(|| self.core.shape().clone());
        Wanted { unit: self.id, lun: self.number, identity: Some(self.identity.clone()), assumed }
    }

    /// Puts it on the list of those that want something, once.
    pub(super) fn touch(&mut self, touched: &mut Vec<UnitId>) {
        if !std::mem::replace(&mut self.touched, true) {
            touched.push(self.id);
        }
    }

    /// Puts it into the queue of those that may have a command to send, once, if it may have one.
    pub(super) fn queue(&mut self, turns: &mut VecDeque<UnitId>) {
        if self.core.is_ready() && !std::mem::replace(&mut self.in_turn, true) {
            turns.push_back(self.id);
        }
    }

    /// The next command; it is not in that queue any more.
    pub(super) fn next_command(&mut self, now: Instant) -> Option<(CommandId, Request)> {
        self.in_turn = false;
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
        // Without a reply who asked hears that it is closed.
        if !self.closing && !reply.is_closed() {
            self.replies.insert(id, reply);
            self.core.submit(id, io, now);
        }
    }

    pub(super) fn abandon(&mut self, id: RequestId, now: Instant) {
        self.replies.remove(&id);
        self.core.abandon(id, now);
    }

    /// Has it asked what it is, if it can be.
    pub(super) fn refresh(&mut self, reply: oneshot::Sender<()>, now: Instant) {
        if self.up {
            self.again = Some(now);
            self.refreshing.push(reply);
        }
    }

    /// It has said what it is, or cannot.
    pub(super) fn refreshed(&mut self) {
        self.refreshing.clear();
    }

    pub(super) fn change(&mut self, change: Change, now: Instant) {
        match change {
            Change::Policy(policy) => self.core.set_policy(policy),
            Change::Hold => self.core.hold(),
            Change::Fail(cause) => self.core.fail(cause, now),
            Change::GoOn(leave) => self.core.go_on(leave),
            Change::Admit => self.core.admit(),
            Change::BeginClaim(kind) => self.core.begin_claim(kind),
        }
    }

    /// Answers commands that have waited for `limit` in vain.
    pub(super) fn end_waiting(&mut self, limit: Duration, now: Instant) {
        let portal = &self.shared.portal;
        for (_, what) in self.waiting.extract_if(.., |(until, _)| *until <= now) {
            let missing = "identify the LUN";
            let error = Error::Slow { portal: portal.clone(), what: missing, limit };
            match what {
                What::Raw(_, _, _, reply) => send(reply, Err(error)),
                What::Manage(_, reply) => send(reply, Err(error)),
                _ => {}
            }
        }
    }

    /// Takes no more requests.
    pub(super) fn close(&mut self) {
        self.closing = true;
        self.room.close();
    }

    /// Whether nobody needs it any more.
    pub(super) fn is_over(&self) -> bool {
        self.closing && self.core.is_idle()
    }

    /// It is there again, behind a new session.
    pub(super) fn rise(&mut self, found: Found, info: &SessionInfo, now: Instant) {
        (self.up, self.again, self.replaced) = (true, None, None);
        self.set_session(Some(info.clone()));
        self.announce(Event::PathUp { path: info.portal.to_string() });
        for sense in found.news {
            self.core.handle_news(sense, None, now);
        }
        self.core.handle_cache_id(found.cache_id);
        self.reshape(&found.shape);
        self.core.handle_up(found.shape, now);
        self.is_as_found();
    }

    /// What the probe found already need not be asked again.
    fn is_as_found(&mut self) {
        let shape = self.core.shape().clone();
        self.core.handle_shape(shape);
        self.core.poll_probe();
    }

    /// Another one is in its place. Told once.
    pub(super) fn replaced(&mut self, error: &OpenError) {
        let reason = error.to_string();
        if self.replaced.as_ref() != Some(&reason) {
            self.replaced = Some(reason.clone());
            self.announce(Event::Replaced { reason });
        }
    }

    /// There is no unit in its place. What waits hears that, as the target would say it, and nothing is sent before there is one.
    pub(super) fn absent(&mut self) {
        let sense = Sense::illegal_request(Asc::LOGICAL_UNIT_NOT_SUPPORTED);
        for (_, what) in std::mem::take(&mut self.waiting) {
            match what {
                What::Raw(.., reply) => {
                    let sense = sense.encode(SenseFormat::Fixed).into();
                    let (status, data, residual) = (Status::CheckCondition, Bytes::new(), Residual::None);
                    send(reply, Ok(Completion { status, sense, data, residual }));
                }
                What::Manage(_, reply) => send(reply, Ok(TaskManagementResult::LunDoesNotExist)),
                // Nothing else waits for that.
                _ => {}
            }
        }
        self.core.handle_absence(Cause::Device { status: Status::CheckCondition, sense: Some(sense) });
    }

    /// A login has not found it. What waits fails, also what the last session had at the target: that has ended now.
    pub(super) fn give_back(&mut self) {
        self.announce(Event::Absent);
        self.core.handle_login();
        self.absent();
    }

    /// There is a session, and the unit was not found behind it: it is asked again at `again`.
    pub(super) fn stay_down(&mut self, error: OpenError, again: Instant) {
        if matches!(error, OpenError::Identity { .. }) {
            self.replaced(&error);
        }
        self.core.handle_no_session(Arc::new(error));
        self.again = Some(again);
    }

    /// The session is lost.
    pub(super) fn fall(&mut self, error: &Error, path: &str, now: Instant) {
        self.refreshed();
        self.again = None;
        self.core.handle_down(Arc::new(error.clone()), now);
        self.set_session(None);
        if std::mem::replace(&mut self.up, false) {
            self.announce(Event::PathLost { path: path.to_owned(), reason: error.to_string() });
        }
    }

    /// There will not be a session any more.
    pub(super) fn end(&mut self, reason: Arc<OpenError>, now: Instant) {
        self.up = false;
        self.announce(Event::Dead { reason: reason.to_string() });
        self.core.end(reason, now);
    }

    /// All that was written was flushed before a logout.
    pub(super) fn flushed(&self) {
        self.announce(Event::Flushed);
    }

    /// Says what has happened. Whether a request was answered.
    pub(super) fn tell(&mut self) -> bool {
        // Events first: who gets an answer can rely on having been told of what happened before it, a restart of the device above all.
        while let Some(event) = self.core.poll_event() {
            self.shared.unproven_restarts.store(self.core.unproven_restarts(), Ordering::SeqCst);
            self.announce(event);
        }
        self.shared.replay_transitions.store(self.core.replay_transitions(), Ordering::SeqCst);
        let mut answered = false;
        while let Some((id, result)) = self.core.poll_answer() {
            if let Some(reply) = self.replies.remove(&id) {
                send(reply, result);
                answered = true;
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

    pub(super) fn reshape(&self, shape: &Shape) {
        let mut shown = self.shared.shape.lock().unwrap_or_else(PoisonError::into_inner);
        let before = std::mem::replace(&mut *shown, shape.clone());
        drop(shown);
        if before.geometry != shape.geometry {
            self.announce(Event::Geometry);
        }
    }

    pub(super) fn set_session(&self, info: Option<SessionInfo>) {
        *self.shared.session.lock().unwrap_or_else(PoisonError::into_inner) = info;
    }

    fn announce(&self, event: Event) {
        // Nobody need listen.
        drop(self.shared.events.send(event));
    }
}

/// Who does not wait any more does not mind.
pub(super) fn send<T>(reply: oneshot::Sender<T>, value: T) {
    let _ = reply.send(value);
}
