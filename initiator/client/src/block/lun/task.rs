//! The task that owns a session and the requests of its LUNs.

mod logins;

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lunkeep_common::name::PortalGroupTag;
use lunkeep_common::pdu::async_message::AsyncEvent;
use lunkeep_common::pdu::scsi_response::split_sense;
use lunkeep_common::scsi::Asc;
use lunkeep_common::scsi::{Lun as LunNumber, Sense, Status};
use rustc_hash::FxHashMap;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;
use tracing::debug;

use super::config::{LunConfig, OpenError};
use super::identity::PortInUse;
use super::roaming::{self, ActivePort};
use super::unit::{Unit, send};
use super::wire::{self, Found, Opened, Owner, UnitProbe, UnitSense, Wanted, Wire, ended, now};
use super::{Envelope, Lun, Message, UnitId};
use crate::block::delivery::{Ended, Reconnect, RequestId};
use crate::iscsi::commands::{Completion, Operation as _, SynchronizeCache};
use crate::iscsi::engine::{Alarm, Dialed, Error, Initiator, LostCause, yield_to_callers};
use crate::iscsi::session::{Event as SessionEvent, SessionError, TaskFailure, Ticket};
use crate::limits::{COMMANDS_MAX, RELOGIN_LIMIT_MIN, UNIT_ATTENTIONS_MAX};

type Login = Pin<Box<dyn Future<Output = (usize, Result<Opened, OpenError>)> + Send>>;

/// A LUN that is being opened, and the channel for the result.
struct PendingOpen {
    number: LunNumber,
    reply: oneshot::Sender<Result<Lun, OpenError>>,
}

pub(super) struct Task {
    config: Arc<LunConfig>,
    initiator: Initiator,
    group: Option<PortalGroupTag>,
    /// Marks the initiator port as in use for as long as any LUN is open.
    _port: PortInUse,
    /// Set to the LUN that has exclusive use of this session. A LUN that was opened with a `Policy` callback
    /// cannot share its session with other LUNs.
    alone: Option<LunNumber>,
    /// Fail queued requests if a login finds their LUN missing, instead of waiting for it to return.
    pub(super) fails_if_absent: bool,
    /// The current target port. `Some` only if the session may move between portal groups.
    pub(super) roaming: Option<ActivePort>,
    units: FxHashMap<UnitId, Unit>,
    pending_opens: FxHashMap<UnitId, PendingOpen>,
    next_unit: UnitId,
    /// The running probes, which read a logical unit's identity and properties. They run concurrently with
    /// I/O.
    probes: FxHashMap<UnitId, UnitProbe>,
    /// Unit attentions and deferred errors received during logins.
    login_sense: (mpsc::UnboundedSender<UnitSense>, mpsc::UnboundedReceiver<UnitSense>),
    /// Whether one of them has reported a restart since the last session began.
    has_seen_restart: bool,
    /// Units with pending work.
    touched: Vec<UnitId>,
    /// Units that may have a command to send, in round-robin order.
    turns: VecDeque<UnitId>,
    /// The earliest time at which a timer of any unit may expire. The actual expiry can be later.
    due: Option<Instant>,
    reconnect: Reconnect,
    wire: Option<Wire>,
    dials: JoinSet<(usize, Result<Dialed, Error>)>,
    dial_order: VecDeque<AbortHandle>,
    login: Option<Login>,
    login_limit: Duration,
    mailbox: mpsc::UnboundedSender<Envelope>,
    inbox: mpsc::UnboundedReceiver<Envelope>,
    /// Callers to notify once the last LUN has closed.
    closed: Vec<oneshot::Sender<()>>,
    /// The wakeup timer for use while disconnected. While connected, the task uses the session's own timer.
    alarm: Alarm,
    /// Why there is no session.
    last: Error,
}

/// The event that woke the task.
enum Wakeup {
    Turned(Result<(), Error>),
    Received(Envelope),
    Dialed(usize, Result<Dialed, Error>),
    LoggedIn(usize, Box<Result<Opened, OpenError>>),
    Time,
}

impl Task {
    /// Creates the task, and the first handle to the LUN that the session was opened for.
    pub(super) fn new(mut config: LunConfig, opened: Opened, port: PortInUse) -> (Self, Lun) {
        let Opened { wire, first, .. } = opened;
        let now = now();
        let (mailbox, inbox) = mpsc::unbounded_channel();
        let mut reconnect = Reconnect::new(config.reconnect, config.portals.len(), now);
        reconnect.handle_up(wire.portal, now);
        let alone = config.policy.is_some().then_some(config.lun);
        let (id, ways) = (first.unit, (config.limits, config.policy.take()));
        let (mut unit, lun) = Unit::new(first, ways, &wire.info, mailbox.clone(), now);
        let mut touched = Vec::new();
        unit.touch(&mut touched);
        let task = Self {
            initiator: Initiator::new(config.engine.clone()),
            config: Arc::new(config),
            group: wire.info.portal_group,
            _port: port,
            alone,
            fails_if_absent: false,
            roaming: None,
            units: std::iter::once((id, unit)).collect(),
            pending_opens: FxHashMap::default(),
            next_unit: id + 1,
            probes: FxHashMap::default(),
            login_sense: mpsc::unbounded_channel(),
            has_seen_restart: false,
            touched,
            turns: VecDeque::new(),
            due: None,
            reconnect,
            last: Error::Lost { portal: wire.info.portal.clone(), cause: LostCause::Gone },
            wire: Some(wire),
            dials: JoinSet::new(),
            dial_order: VecDeque::new(),
            login: None,
            login_limit: RELOGIN_LIMIT_MIN,
            mailbox,
            inbox,
            closed: Vec::new(),
            alarm: Alarm::default(),
        };
        (task, lun)
    }

    /// Not `async`, so that the task is compiled in this crate, which is optimised for speed.
    pub(super) fn start(self) {
        tokio::spawn(self.run());
    }

    /// Runs until all LUNs are closed and all requests have completed.
    async fn run(mut self) {
        let mut now = now();
        loop {
            // Drain the inbox first, so that its commands are sent in one batch.
            while let Ok(envelope) = self.inbox.try_recv() {
                self.take(envelope, now);
            }
            self.pump(now);
            if !self.touched.is_empty() {
                // `pump` dropped the session, which gave the LUNs new work. Run `pump` again, so that the
                // LUNs report the disconnect.
                continue;
            }
            if self.units.is_empty() && self.pending_opens.is_empty() {
                break;
            }
            let wakeup = self.wakeup().await;
            // Read the clock once per batch of events.
            now = wire::now();
            match wakeup {
                Wakeup::Turned(Ok(())) => {
                    self.take_events(now);
                    // Yield, so that callers whose requests completed can submit more before the next
                    // iteration.
                    let completed = self.deliver();
                    if completed > 0 {
                        yield_to_callers(completed).await;
                        now = wire::now();
                    }
                }
                Wakeup::Turned(Err(error)) => {
                    self.take_events(now);
                    self.lose(error);
                }
                Wakeup::Received(envelope) => self.take(envelope, now),
                Wakeup::Time => {}
                Wakeup::Dialed(portal, dialed) => self.dialed(portal, dialed),
                Wakeup::LoggedIn(portal, result) => self.logged_in(portal, *result),
            }
        }
        self.leave().await;
    }

    async fn wakeup(&mut self) -> Wakeup {
        let (wake, dialing) = (self.wake(), !self.dials.is_empty());
        tokio::select! {
            biased;
            turned = turn(&mut self.wire, &mut self.alarm, wake) => Wakeup::Turned(turned),
            // `recv` never returns `None`, because the task itself keeps a sender for this channel.
            Some(envelope) = self.inbox.recv() => Wakeup::Received(envelope),
            (portal, result) = done(&mut self.login) => Wakeup::LoggedIn(portal, result),
            Some(joined) = self.dials.join_next(), if dialing => match joined {
                Ok((portal, dialed)) => Wakeup::Dialed(portal, dialed),
                // This connection attempt was aborted in favour of a newer attempt, so ignore it.
                Err(_) => Wakeup::Time,
            },
        }
    }

    fn take(&mut self, Envelope { unit: id, message }: Envelope, now: Instant) {
        // If the unit is closed, drop the message. The caller then sees its reply channel close.
        let Some(unit) = self.units.get_mut(&id) else { return };
        unit.touch(&mut self.touched);
        match message {
            // Delay raw commands and task management until a probe confirms the logical unit's identity.
            Message::Raw(..) | Message::Manage(..) if unit.up && unit.core.is_identity_unconfirmed() => {
                unit.waiting.push((now + self.config.engine.timing.command, message));
            }
            Message::Io(request, io, reply) => unit.submit(RequestId(request), io, reply, now),
            Message::Through(port, message) => match *message {
                Message::Raw(.., reply) if self.roaming.as_ref().and_then(ActivePort::get) != port => {
                    send(reply, Err(self.last.clone()));
                }
                message => self.take(Envelope { unit: id, message }, now),
            },
            Message::Switch(portal) => self.wire.iter_mut().for_each(|wire| wire.successor = Some(portal)),
            Message::Raw(raw, operation, request, reply) => {
                let Some(wire) = self.wire.as_mut().filter(|wire| unit.up && wire.successor.is_none()) else {
                    return send(reply, Err(self.last.clone()));
                };
                // SYNCHRONIZE CACHE (10) or (16).
                let is_flush = matches!(request.cdb.first(), Some(0x35 | 0x91));
                match wire.direct.submit_at(unit.number, request, now) {
                    Ok(ticket) => {
                        let after = unit.core.last_command();
                        wire.owners
                            .insert(ticket, (id, Owner::Raw { id: raw, after, is_flush, operation, reply }));
                    }
                    Err(error) => send(reply, Err(error)),
                }
            }
            Message::Manage(function, reply) => {
                let Some(wire) = self.wire.as_mut().filter(|wire| unit.up && wire.successor.is_none()) else {
                    return send(reply, Err(self.last.clone()));
                };
                match wire.direct.manage(function, unit.number) {
                    Ok(ticket) => {
                        wire.owners.insert(ticket, (id, Owner::Manage { reply }));
                    }
                    Err(error) => send(reply, Err(error)),
                }
            }
            Message::Abandon(request) => {
                unit.abandon(RequestId(request), now);
                unit.waiting
                    .retain(|(_, message)| !matches!(message, Message::Raw(id, ..) if *id == request));
                if let Some(wire) = &mut self.wire {
                    wire.abort(id, |owner| matches!(owner, Owner::Raw { id: raw, .. } if *raw == request));
                }
            }
            Message::Change(change, reply) => {
                unit.change(change, now);
                send(reply, ());
            }
            Message::Drain(reply) => {
                unit.core.drain();
                unit.draining.push(reply);
            }
            Message::Refresh(reply) => unit.refresh(reply, now),
            Message::Renew => {
                if let Some(portal) = self.wire.as_ref().map(|wire| wire.info.portal.clone()) {
                    self.lose(Error::Lost { portal, cause: LostCause::Renewed });
                }
            }
            Message::Beside(number, reply) => self.open_beside(number, reply),
            Message::Close(reply) => {
                unit.close();
                unit.closed.push(reply);
            }
            Message::Gone => unit.close(),
        }
    }

    /// Resubmits the commands that were delayed until a probe confirmed the logical unit's identity.
    fn take_waiting(&mut self, id: UnitId, now: Instant) {
        let Some(unit) =
            self.units.get_mut(&id).filter(|unit| !unit.up || !unit.core.is_identity_unconfirmed())
        else {
            return;
        };
        for (_, message) in std::mem::take(&mut unit.waiting) {
            self.take(Envelope { unit: id, message }, now);
        }
    }

    fn open_beside(&mut self, number: LunNumber, reply: oneshot::Sender<Result<Lun, OpenError>>) {
        let open = self.units.values().map(|unit| unit.number);
        let mut open = open.chain(self.pending_opens.values().map(|pending_open| pending_open.number));
        let refused = if let Some(lun) = self.alone {
            Some(OpenError::Alone { lun })
        } else if open
            .any(|lun| lun == number || lun.number().is_some_and(|own| Some(own) == number.number()))
        {
            // Refuse to open a LUN twice, because only one of the two units would get each unit attention.
            // Compare the decoded numbers too, because a LUN below 256 has two encodings (SAM-5 §4.7.7).
            Some(OpenError::LunInUse { lun: number })
        } else {
            self.wire.is_none().then(|| self.last.clone().into())
        };
        if let Some(error) = refused {
            return send(reply, Err(error));
        }
        let id = self.next_unit;
        self.next_unit += 1;
        self.pending_opens.insert(id, PendingOpen { number, reply });
        self.probes
            .insert(id, UnitProbe::new(Wanted { unit: id, lun: number, identity: None, assumed: None }));
    }

    /// Performs the state machines' pending actions.
    fn pump(&mut self, now: Instant) {
        self.forward_login_sense();
        if self.due.is_some_and(|due| due <= now) {
            self.due = None;
            self.touch_all();
        }
        for &id in &self.touched {
            let Some(unit) = self.units.get_mut(&id) else { continue };
            if unit.core.poll_time().is_some_and(|at| at <= now) {
                unit.core.handle_time(now);
            }
            unit.end_waiting(self.config.engine.timing.command, now);
            let again = unit.again.take_if(|at| *at <= now).is_some();
            if self.wire.is_some() && (again || unit.core.poll_probe()) {
                self.probes.insert(id, UnitProbe::new(unit.wanted()));
            }
        }
        self.advance_probes();
        // Add the LUNs to the send queue only after `advance_probes`, so that a LUN whose probe has just
        // finished is included.
        for id in &self.touched {
            if let Some(unit) = self.units.get_mut(id) {
                unit.queue(&mut self.turns);
            }
        }
        self.send(now);
        self.leave_if_wanted();
        let mut useless = false;
        while let Some(id) = self.touched.pop() {
            let Some(unit) = self.units.get_mut(&id) else { continue };
            while let Some(command) = unit.core.poll_abort() {
                if let Some(wire) = &mut self.wire {
                    wire.abort(id, |owner| matches!(owner, Owner::Request(other) if *other == command));
                }
            }
            useless |= unit.core.poll_give_up();
            unit.deliver();
            unit.touched = false;
            let waits = unit.waiting.first().map(|(until, _)| *until);
            self.due = [self.due, unit.core.poll_time(), unit.again, waits].into_iter().flatten().min();
            if unit.is_closed_and_idle() {
                self.remove(id);
            }
        }
        if useless && let Some(wire) = &self.wire {
            let limit = self.config.limits.abort;
            let cause = SessionError::Unanswered { what: "ABORT TASK with success", limit };
            let error = wire.direct.lost(LostCause::Session(cause));
            self.lose(error);
        }
        self.dial();
    }

    /// For each LUN with pending work, emits its events and replies to its completed requests. Returns
    /// their number.
    fn deliver(&mut self) -> usize {
        self.touched.iter().map(|id| self.units.get_mut(id).map_or(0, Unit::deliver)).sum()
    }

    fn touch_all(&mut self) {
        self.units.values_mut().for_each(|unit| unit.touch(&mut self.touched));
    }

    /// Forwards to each unit the sense data that the login in progress has received for it, so that the data
    /// is not lost if the login fails.
    fn forward_login_sense(&mut self) {
        if self.login.is_none() {
            return;
        }
        while let Ok((id, sense)) = self.login_sense.1.try_recv() {
            self.has_seen_restart |= sense.asc == Asc::POWER_ON_RESET;
            if let Some(unit) = self.units.get_mut(&id) {
                unit.core.handle_sense(sense, None, now());
                unit.touch(&mut self.touched);
            }
        }
    }

    /// Advances the probes in progress.
    fn advance_probes(&mut self) {
        if self.probes.is_empty() {
            return;
        }
        self.forward_login_sense();
        let Some(wire) = &mut self.wire else { return };
        let mut answers = Vec::new();
        self.probes.retain(|&id, probe| {
            let mut unit = self.units.get_mut(&id).filter(|unit| unit.up);
            if let Some(unit) = &mut unit
                && unit.core.poll_probe()
            {
                // Restart the probe, because the logical unit reported a change while it was being probed.
                *probe = UnitProbe::new(unit.wanted());
            }
            let after = unit.as_ref().map(|unit| unit.core.last_command());
            let answer = probe.advance_probe(wire, after);
            if let (Some(Err(_)), Some(unit), true) = (&answer, unit, probe.has_expected_identity()) {
                unit.core.confirm_identity();
            }
            let goes_on = answer.is_none();
            answers.extend(answer.map(|answer| (id, answer)));
            goes_on
        });
        answers.into_iter().for_each(|(id, answer)| self.handle_probe_result(id, answer));
    }

    /// Handles the result of a unit's probe.
    fn handle_probe_result(&mut self, id: UnitId, answer: Result<Found, OpenError>) {
        let Some(wire) = &self.wire else { return };
        let now = now();
        if let Some(PendingOpen { reply, .. }) = self.pending_opens.remove(&id) {
            let opened = answer.map(|found| {
                let ways = (self.config.limits, None);
                let (mut unit, lun) = Unit::new(found, ways, &wire.info, self.mailbox.clone(), now);
                unit.touch(&mut self.touched);
                self.units.insert(id, unit);
                lun
            });
            return send(reply, opened);
        }
        let Some(unit) = self.units.get_mut(&id) else { return };
        unit.touch(&mut self.touched);
        unit.core.handle_cache_id(answer.as_ref().ok().and_then(|found| found.cache_id));
        unit.note_content(answer.as_ref().ok().and_then(|found| found.content_id));
        match answer {
            Ok(found) if unit.up => {
                unit.reshape(&found.shape);
                unit.core.handle_shape(found.shape);
            }
            Ok(found) => unit.handle_up(found, &wire.info, now),
            Err(error @ OpenError::Identity { .. }) if unit.up => unit.end(Arc::new(error), now),
            Err(error) if unit.up => {
                debug!(%error, "cannot read the device's current properties");
                if matches!(&error, OpenError::Probe { error, .. } if error.is_absence()) {
                    unit.absent();
                }
                unit.again = Some(now + self.config.reconnect.pause_max);
            }
            Err(error) => unit.stay_down(error, now + self.config.reconnect.pause_max),
        }
        unit.refreshed();
        self.take_waiting(id, now);
    }

    /// Sends commands, taking one from each LUN in turn, until the session has no room for more.
    fn send(&mut self, now: Instant) {
        let Some(wire) = &mut self.wire else { return };
        while !wire.is_leaving()
            && !wire.direct.machine().is_ending()
            && wire.owners.len() < COMMANDS_MAX
            && wire.direct.machine().has_data_room()
            && let Some(id) = self.turns.pop_front()
        {
            let Some(unit) = self.units.get_mut(&id) else { continue };
            // Mark the unit as having pending work, because `next_command` may also complete requests.
            unit.touch(&mut self.touched);
            let Some((command, request)) = unit.next_command(now) else { continue };
            match wire.direct.submit_at(unit.number, request, now) {
                Ok(ticket) => {
                    wire.owners.insert(ticket, (id, Owner::Request(command)));
                }
                Err(error) => {
                    debug!(%error, "cannot submit a command");
                    unit.core.handle_end(command, Ended::NeverSent, now);
                }
            }
            unit.queue(&mut self.turns);
        }
    }

    /// Logs out if the target has requested a logout, or the session is moving to a better portal. First
    /// waits for the commands in flight and flushes each LUN, so that a target restart loses no writes.
    fn leave_if_wanted(&mut self) {
        let Some(wire) = self.wire.as_mut().filter(|wire| wire.is_leaving() && wire.owners.is_empty()) else {
            return;
        };
        if wire.last_flushes < UNIT_ATTENTIONS_MAX {
            wire.last_flushes += 1;
            for (&id, unit) in self.units.iter().filter(|(_, unit)| unit.up) {
                if let Some(covers) = unit.core.unflushed()
                    && let Ok(request) = SynchronizeCache.request()
                    && let Ok(ticket) = wire.direct.submit(unit.number, request)
                {
                    wire.owners.insert(ticket, (id, Owner::LastFlush { covers }));
                }
            }
        }
        if wire.owners.is_empty() {
            self.units.values().filter(|unit| unit.core.unflushed().is_none()).for_each(Unit::flushed);
            wire.direct.logout();
        }
    }

    /// Removes a closed LUN.
    fn remove(&mut self, id: UnitId) {
        let Some(mut unit) = self.units.remove(&id) else { return };
        self.probes.remove(&id);
        unit.set_session(None);
        if self.units.is_empty() && self.pending_opens.is_empty() {
            // This is the session's last LUN. Reply to `close` only after the logout, because the caller may
            // reuse the ISID as soon as it has the reply.
            self.closed.append(&mut unit.closed);
        } else {
            unit.closed.into_iter().for_each(|reply| send(reply, ()));
        }
    }

    fn take_events(&mut self, now: Instant) {
        while let Some(event) = self.wire.as_mut().and_then(|wire| wire.direct.poll_event()) {
            self.take_event(event, now);
        }
    }

    fn take_event(&mut self, event: SessionEvent, now: Instant) {
        let Some(wire) = &mut self.wire else { return };
        match event {
            SessionEvent::Command { ticket, result } => {
                if let Some(cause) = self.roaming.as_ref().and_then(|_| roaming::inaccessible(&result)) {
                    let portal = wire.info.portal.clone();
                    self.lose(Error::Lost { portal, cause });
                } else if let Some((id, owner)) = wire.owners.remove(&ticket) {
                    self.handle_command_result(id, owner, (ticket, result), now);
                }
            }
            SessionEvent::Management { ticket, result } => {
                if let Some((_, Owner::Manage { reply })) = wire.owners.remove(&ticket) {
                    send(reply, Ok(result));
                }
            }
            SessionEvent::Message { message, data } if message.event == AsyncEvent::ScsiEvent => {
                let sense = split_sense(&data).ok().and_then(|(sense, _)| Sense::decode(&sense));
                let only = self.units.len() == 1;
                let meant = |unit: &&mut Unit| only || unit.number == message.lun;
                if let Some(sense) = sense
                    && let Some(unit) = self.units.values_mut().find(meant)
                {
                    unit.core.handle_sense(sense, None, now);
                    unit.touch(&mut self.touched);
                }
            }
            SessionEvent::LoggedOut => {
                let portal = wire.info.portal.clone();
                self.lose(Error::Lost { portal, cause: LostCause::Session(SessionError::LoggedOut) });
            }
            SessionEvent::Message { .. } | SessionEvent::Text { .. } => {}
        }
    }

    /// Passes a command's result to the code that issued the command, as identified by `owner`.
    fn handle_command_result(
        &mut self,
        id: UnitId,
        owner: Owner,
        (ticket, result): (Ticket, Result<Completion, TaskFailure>),
        now: Instant,
    ) {
        let unit = self.units.get_mut(&id);
        match (owner, unit) {
            (Owner::Request(command), Some(unit)) => {
                unit.core.handle_end(command, ended(result), now);
                unit.touch(&mut self.touched);
            }
            (Owner::Probe { after }, unit) => {
                let probe = self.probes.get_mut(&id).filter(|probe| probe.waits_for(ticket));
                let Some(unit) = unit else {
                    // The LUN is still being opened and has no retry queue yet. The probe collects the sense
                    // data and returns it with its result.
                    if let Some(probe) = probe {
                        probe.handle(result);
                    }
                    return;
                };
                // Pass the unit attention or deferred error to the retry queue without waiting for the probe
                // to finish. The device reports it only once, and it may mean that later responses come from
                // a device that lost its cache or was replaced.
                if let Some(sense) = news(&result) {
                    unit.core.handle_sense(sense, after, now);
                    unit.touch(&mut self.touched);
                }
                if let Some(probe) = probe {
                    probe.handle(result);
                    drop(probe.take_sense());
                }
            }
            (Owner::Raw { after, is_flush, operation, reply, .. }, unit) => {
                // The device reports a unit attention or deferred error only once, so pass it to the retry
                // queue as well as to the sender of this command.
                if let Some(unit) = unit {
                    if let Some(sense) = news(&result) {
                        unit.core.handle_sense(sense, Some(after), now);
                    }
                    if is_flush {
                        unit.core.handle_flush_end(&ended(result.clone()));
                    }
                    // Publish events before replying, so that the caller sees any earlier report of lost
                    // writes.
                    unit.deliver();
                    unit.touch(&mut self.touched);
                }
                let Some(wire) = &self.wire else { return };
                let portal = wire.info.portal.clone();
                send(reply, result.map_err(|failure| Error::Task { portal, operation, failure }));
            }
            (Owner::LastFlush { covers }, Some(unit)) => {
                unit.core.handle_flush_end(&ended(result.clone()));
                if let Some(sense) = news(&result) {
                    unit.core.handle_sense(sense, None, now);
                } else if result.is_ok_and(|completion| completion.status == Status::Good)
                    && !unit.core.is_identity_unconfirmed()
                {
                    unit.core.handle_flushed(covers);
                }
                unit.touch(&mut self.touched);
            }
            (Owner::Request(_) | Owner::LastFlush { .. }, None) | (Owner::Manage { .. }, _) => {}
        }
    }

    /// When the task's next timer expires.
    fn wake(&self) -> Option<Instant> {
        let dials =
            if self.wire.is_none() && self.login.is_none() { self.reconnect.poll_time() } else { None };
        let probes = self.probes.values().filter_map(UnitProbe::wait);
        probes.chain(self.due).chain(dials).min()
    }

    async fn leave(mut self) {
        self.stop_dialing();
        if let Some(wire) = &mut self.wire {
            wire.direct.logout();
            let leaves = async {
                loop {
                    while let Some(event) = wire.direct.poll_event() {
                        if event == SessionEvent::LoggedOut {
                            return Ok(());
                        }
                    }
                    wire.direct.turn().await?;
                }
            };
            let limit = self.config.engine.login_limit;
            let left: Result<Result<(), Error>, _> = timeout(limit, leaves).await;
            debug!(?left, "logged out");
        }
        let closed = std::mem::take(&mut self.closed);
        // Drop the task before replying, to release the lock on the session's ISID. Callers may want to reuse
        // the ISID immediately.
        drop(self);
        closed.into_iter().for_each(|reply| send(reply, ()));
    }
}

/// The unit attention or deferred error that a command ended with.
fn news(result: &Result<Completion, TaskFailure>) -> Option<Sense> {
    result.as_ref().ok()?.decoded_sense().filter(Sense::is_attention_or_deferred)
}

/// Runs the session's I/O, or just sleeps if there is no session. Returns no later than `wake`.
async fn turn(wire: &mut Option<Wire>, alarm: &mut Alarm, wake: Option<Instant>) -> Result<(), Error> {
    if let Some(wire) = wire {
        return wire.direct.turn_until(wake).await;
    }
    alarm.set(wake);
    alarm.fired().await;
    Ok(())
}

async fn done(login: &mut Option<Login>) -> (usize, Box<Result<Opened, OpenError>>) {
    let Some(login) = login else { return std::future::pending().await };
    let (portal, result) = login.await;
    (portal, Box::new(result))
}
