//! The task that drives a claim's state machine on its LUN.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::claim_format::Announcement;
use lunkeep_common::scsi::Asc;
use parking_lot::Mutex;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};

use super::config::{ClaimError, ClaimOptions, Status, Step};
use super::doubt::{SuspendCause, Suspension, Suspensions};
use super::execute::Run;
use super::lease::{Leases, Silence};
use super::metadata::Metadata;
use super::registrations::LastRead;
use super::space::Space;
use crate::block::delivery::ClaimKind;
use crate::block::{BlockDevice as _, Cause, Event as DeviceEvent, Lun, Roaming};
use crate::cluster::claim::machine::{Admission, Expectation};
use crate::cluster::claim::{
    Answer, Command, CommandId, DiskLayout, Event, EvictionProof, Failure, Layout, Machine, NodeId, Phase,
    Registrations,
};
use crate::iscsi::engine::close_and_drain;
use crate::limits::STANDARD_LEASE_TIMEOUT;

/// The interval between checks of the reservation while a successor is admitted, whose I/O may be waiting.
const ADMITTED_WATCH: Duration = Duration::from_millis(5);

type Reply<T> = oneshot::Sender<Result<T, ClaimError>>;

/// The settings of one attempt at the claim.
#[derive(Clone, Debug, Default)]
pub(super) struct Attempt {
    pub(super) departure: Option<EvictionProof>,
    /// Overrides the configured layout.
    pub(super) layout: Option<DiskLayout>,
    /// See [`Machine::defer_to_contenders`].
    pub(super) defers: bool,
    /// What a standby has seen of the owner in `departure`.
    pub(super) silence: Option<Silence>,
    /// See [`Machine::require_epoch`].
    pub(super) least_epoch: u32,
    /// See [`Machine::succeed`].
    pub(super) succeeds: Option<Expectation>,
}

/// A message from a handle to the task.
pub(super) enum Message {
    Claim(Attempt, Reply<u32>),
    Leave(Option<NodeId>, Reply<()>),
    Fence(EvictionProof, Reply<()>),
    Admission(Admission),
}

/// An optional pending future.
type Slot<T> = Option<Pin<Box<dyn Future<Output = T> + Send>>>;

pub(super) struct Task {
    machine: Machine,
    lun: Lun,
    paths: Roaming,
    options: ClaimOptions,
    metadata: Arc<Metadata>,
    leases: Arc<Leases>,
    space: watch::Sender<Space>,
    suspensions: Suspensions,
    /// The sequence number of the latest I/O suspension that the state machine has seen.
    last_seen: u64,
    events: broadcast::Sender<Event>,
    status: watch::Sender<Status>,
    announcements: watch::Sender<Vec<Announcement>>,
    /// The command in flight.
    running: Slot<(CommandId, Command, Option<Answer>)>,
    /// What PRGENERATION must be in the answer to the command in flight, if the old owner stayed silent.
    expected_generation: Option<u32>,
    /// The purpose and start time of the command in flight.
    began: (&'static str, Instant),
    steps: Arc<Mutex<Vec<Step>>>,
    /// A new session is up, and the state machine must be notified once the command in flight has completed.
    renewed: bool,
    /// Waits for outstanding I/O requests, which must complete before the claim is acquired or parked.
    draining: Slot<()>,
    claiming: Option<(Attempt, Reply<u32>)>,
    /// Whether this task has tried to claim the LUN before. If so, a shared claim needs a new incarnation
    /// number in its reservation key.
    claimed_before: bool,
    leaving: Option<(Option<NodeId>, Reply<()>)>,
    /// The replies to the state machine's pending fences, in the same order.
    fences: VecDeque<Reply<()>>,
    last_read: LastRead,
}

impl Task {
    pub(super) fn new(
        mut machine: Machine,
        paths: Roaming,
        options: ClaimOptions,
        suspensions: Suspensions,
        (events, status, space): (broadcast::Sender<Event>, watch::Sender<Status>, watch::Sender<Space>),
    ) -> Self {
        let lun = paths.lun().clone();
        paths.target_port().into_iter().for_each(|port| machine.set_target_port(port));
        Self {
            machine,
            paths,
            metadata: Arc::new(Metadata::new(lun.clone())),
            leases: Arc::new(Leases::new(options.lease_timeout)),
            lun,
            options,
            space,
            suspensions,
            last_seen: 0,
            events,
            status,
            announcements: watch::Sender::default(),
            running: None,
            expected_generation: None,
            began: ("", Instant::now()),
            steps: Arc::default(),
            last_read: LastRead::default(),
            renewed: false,
            draining: None,
            claiming: None,
            claimed_before: false,
            leaving: None,
            fences: VecDeque::new(),
        }
    }

    /// Returns a shared handle to the list of commands that the latest claim attempt sent.
    pub(super) fn steps(&self) -> Arc<Mutex<Vec<Step>>> {
        self.steps.clone()
    }

    pub(super) fn announcements(&self) -> watch::Receiver<Vec<Announcement>> {
        self.announcements.subscribe()
    }

    pub(super) fn last_read(&self) -> LastRead {
        self.last_read.clone()
    }

    pub(super) fn leases(&self) -> Arc<Leases> {
        self.leases.clone()
    }

    pub(super) async fn run(
        mut self,
        mut inbox: mpsc::Receiver<Message>,
        notice: UnboundedReceiver<Suspension>,
        watch: Duration,
    ) {
        let paths = self.paths.clone();
        let prefers = async move {
            paths.prefer_optimized().await;
            std::future::pending().await
        };
        tokio::select! {
            () = self.live(&mut inbox, notice, watch) => {}
            () = prefers => {}
        }
        self.leases.revoke();
        drop(self);
        close_and_drain(&mut inbox).await;
    }

    async fn live(
        &mut self,
        inbox: &mut mpsc::Receiver<Message>,
        mut notice: UnboundedReceiver<Suspension>,
        watch: Duration,
    ) {
        let mut device = self.lun.events();
        let renewal = self.options.lease_timeout.filter(|_| !self.options.heartbeat);
        let watch = renewal.map_or(watch, |timeout| watch.min(timeout.min(STANDARD_LEASE_TIMEOUT) / 4));
        let mut watch = interval(watch.max(Duration::from_millis(1)));
        watch.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.publish_events().await;
            if self.running.is_none()
                && let Some((id, command)) = self.machine.poll_command()
            {
                self.start(id, command);
            }
            tokio::select! {
                biased;
                (id, command, answer) = next(&mut self.running) => {
                    // Handle pending unit attentions before the command's result. Otherwise a unit attention
                    // from before the claim was granted could be mistaken for the loss of the new claim.
                    while let Ok(notice) = notice.try_recv() {
                        self.handle_suspension(notice);
                    }
                    answer.iter().for_each(|answer| self.update_leases(&command, answer));
                    self.handle_result(id, answer);
                }
                Some(notice) = notice.recv() => self.handle_suspension(notice),
                () = next(&mut self.draining) => {
                    self.draining = None;
                    self.after_drain().await;
                }
                message = inbox.recv() => match message {
                    Some(message) => self.take(message),
                    None => return,
                },
                event = device.recv() => match event {
                    // The LUN has failed permanently.
                    Ok(DeviceEvent::Dead { .. }) | Err(RecvError::Closed) => return self.machine.disconnected(),
                    Ok(DeviceEvent::WriteLost { sense }) if sense.asc == Asc::MEDIUM_MAY_HAVE_CHANGED => {
                        self.content_replaced();
                    }
                    _ => {}
                },
                _ = watch.tick() => self.check_claim(),
                () = sleep(ADMITTED_WATCH), if self.machine.admits() => self.machine.watch(),
            }
        }
    }

    fn check_claim(&mut self) {
        if self.leases.predecessor_end() <= Instant::now() {
            self.machine.predecessor_has_ended();
        }
        self.machine.watch();
    }

    fn start(&mut self, id: CommandId, command: Command) {
        self.began = (command.purpose(), Instant::now());
        self.expected_generation = self.leases.expected_generation();
        // The reset is the first command after winning the reservation.
        if command == Command::LogicalUnitReset && self.machine.displaces() {
            self.leases.displace();
        }
        let held_back =
            Some(self.leases.predecessor_end()).filter(|end| command.parks() && *end > self.began.1);
        let run = Run {
            lun: self.lun.clone(),
            path: (self.paths.clone(), self.machine.target_port()),
            metadata: self.metadata.clone(),
            last_read: self.last_read.clone(),
            site: self.machine.record_site(),
            owned: self.machine.phase() == Phase::Owned,
            verifying: self.machine.phase() == Phase::Verifying && !self.machine.is_failing_over(),
        };
        self.running = Some(Box::pin(async move {
            if let Some(end) = held_back {
                sleep_until(end).await;
            }
            let answer = run.execute(&command).await;
            (id, command, answer)
        }));
    }

    fn update_leases(&self, command: &Command, answer: &Answer) {
        if self.machine.phase() != Phase::Claiming {
            return;
        }
        match answer {
            Answer::Good if command.changes_generation() => {
                self.leases.count_change();
                self.leases.renew(self.began.1);
            }
            // Before the reset, `displace` has not run and there is no wait to shorten.
            Answer::Status(Registrations::Each(status))
                if self.expected_generation == Some(status.generation) =>
            {
                self.leases.confirm_silence();
            }
            _ => {}
        }
    }

    fn handle_result(&mut self, id: CommandId, answer: Option<Answer>) {
        self.running = None;
        if self.machine.phase() == Phase::Claiming {
            let (what, began) = self.began;
            let step = Step { what, took: began.elapsed() };
            self.steps.lock().push(step);
        }
        match answer {
            Some(answer) => self.machine.answer(id, answer),
            None => self.content_replaced(),
        }
        if let Some(predecessor) = self.machine.predecessor() {
            self.leases.learn(predecessor);
        }
        if std::mem::take(&mut self.renewed) {
            self.reconnected();
        }
    }

    fn content_replaced(&mut self) {
        if matches!(self.machine.phase(), Phase::Owned | Phase::Verifying) {
            self.leases.let_expire();
        }
        self.machine.content_replaced();
    }

    fn handle_suspension(&mut self, Suspension { number, what }: Suspension) {
        self.last_seen = number;
        if matches!(what, SuspendCause::Disconnect | SuspendCause::Session) {
            self.leases.session_changed();
        }
        match what {
            SuspendCause::Disconnect => self.machine.disconnected(),
            // Report the new session to the state machine only after the command in flight has completed.
            // Until then it is unknown whether that command was sent on the old session or the new one.
            SuspendCause::Session if self.running.is_some() => self.renewed = true,
            SuspendCause::Session => self.reconnected(),
            SuspendCause::Attention(asc) => self.machine.attention(asc),
            // RESERVATION CONFLICT means that this node was fenced, or that the LUN's content was replaced.
            // In the latter case our key is still registered, and must be marked as given up (parked). I/O is
            // already suspended, so check the reservation again to find the cause.
            SuspendCause::Conflict if self.machine.phase() == Phase::Verifying => {
                self.machine.attention(Asc::MEDIUM_MAY_HAVE_CHANGED);
            }
            SuspendCause::Conflict => self.machine.conflict(),
        }
    }

    fn reconnected(&mut self) {
        self.machine.disconnected();
        self.paths.target_port().into_iter().for_each(|port| self.machine.set_target_port(port));
        self.machine.connected();
    }

    fn take(&mut self, message: Message) {
        let phase = self.machine.phase();
        match message {
            Message::Claim(attempt, reply) => {
                if matches!(phase, Phase::Idle | Phase::Lost) && self.claiming.is_none() {
                    self.machine.set_layout(attempt.layout.unwrap_or(self.options.layout));
                    self.claiming = Some((attempt, reply));
                    self.start_drain();
                } else {
                    drop(reply.send(Err(ClaimError::Phase(phase))));
                }
            }
            Message::Leave(successor, reply) => {
                if matches!(phase, Phase::Owned | Phase::Verifying) && self.leaving.is_none() {
                    self.leaving = Some((successor, reply));
                    self.start_drain();
                } else {
                    drop(reply.send(Err(ClaimError::Phase(phase))));
                }
            }
            Message::Admission(admission) => self.machine.set_admission(admission),
            Message::Fence(departure, reply) => match self.machine.fence(&departure) {
                Ok(()) => self.fences.push_back(reply),
                Err(phase) => drop(reply.send(Err(ClaimError::Phase(phase)))),
            },
        }
    }

    /// Starts draining the outstanding I/O requests. New requests are queued.
    fn start_drain(&mut self) {
        let lun = self.lun.clone();
        self.draining = Some(Box::pin(async move { lun.drain().await }));
    }

    /// Starts acquiring or parking the claim, now that all outstanding I/O has completed.
    async fn after_drain(&mut self) {
        match (self.machine.phase(), &self.claiming, &self.leaving) {
            (Phase::Idle | Phase::Lost, Some((attempt, _)), _) => {
                if std::mem::replace(&mut self.claimed_before, true) {
                    match getrandom::u32() {
                        Ok(incarnation) => self.machine.set_incarnation(incarnation),
                        Err(error) => {
                            let reason = format!("cannot get random bytes: {error}");
                            if let Some((_, reply)) = self.claiming.take() {
                                drop(reply.send(Err(Failure::Command { reason }.into())));
                            }
                            return;
                        }
                    }
                }
                let begun = match &attempt.departure {
                    Some(departure) => self.machine.take_over(departure),
                    None => self.machine.acquire(),
                };
                if begun.is_ok() {
                    if attempt.defers {
                        self.machine.defer_to_contenders();
                    }
                    if let Some(expectation) = attempt.succeeds {
                        self.machine.succeed(expectation);
                    }
                    self.machine.require_epoch(attempt.least_epoch);
                    self.steps.lock().clear();
                    self.leases.begin_attempt(attempt.silence);
                    // Accept I/O requests during the claim attempt, but keep them queued until the claim is
                    // granted.
                    self.lun.resume_while(self.suspensions.io_gate(None, self.last_seen)).await;
                    self.lun.admit().await;
                }
            }
            (Phase::Owned, _, Some((successor, _))) => {
                let Ok(()) = self.machine.park(*successor) else { return };
                self.machine.drained();
            }
            // If the claim is suspended, a request to give it up (park it) waits until the reservation has
            // been checked again.
            _ => {}
        }
    }

    /// Updates the LUN's I/O queue for each event of the state machine, and sends the event to subscribers.
    async fn publish_events(&mut self) {
        while let Some(event) = self.machine.poll_event() {
            match &event {
                Event::Owned { .. } => {
                    let (location, content_id) = (self.metadata.location(), self.metadata.content_id());
                    self.space.send_replace(Space { location, held: true, content_id });
                    let kind = if self.machine.is_shared() {
                        ClaimKind::Shared { data_end: self.space.borrow().size(Layout::METADATA_OFFSET) }
                    } else {
                        ClaimKind::Exclusive {
                            replay_buffer: self.options.replay_buffer,
                            checks_content: content_id.is_some(),
                        }
                    };
                    self.lun.begin_claim(kind).await;
                }
                Event::Lost(_) | Event::Parked { .. } => self.space.send_modify(|space| space.held = false),
                _ => {}
            }
            match &event {
                Event::Owned { .. } | Event::Resumed => {
                    let permit = self.machine.permits().permit();
                    self.lun.resume_while(self.suspensions.io_gate(permit, self.last_seen)).await;
                    if self.draining.is_none() {
                        self.after_drain().await;
                    }
                }
                Event::Suspended => self.lun.hold().await,
                Event::Failed(failure) => self.fail(failure.to_string()).await,
                Event::Lost(loss) => self.fail(loss.to_string()).await,
                Event::Parked { .. } => self.fail("this node has released the claim".into()).await,
                Event::NotParked { .. } => self.lun.admit().await,
                Event::Drain | Event::StillOurs | Event::Fenced { .. } => {}
            }
            // Publish the status first, so that a caller woken by the event sees the matching status.
            self.show_lease(&event);
            self.show();
            self.reply(&event);
            // There may be no subscribers.
            drop(self.events.send(event));
        }
        self.show();
    }

    fn show_lease(&self, event: &Event) {
        // These events follow a read of the reservation, which is the latest command.
        if matches!(event, Event::Owned { .. } | Event::Resumed | Event::StillOurs) && !self.options.heartbeat
        {
            self.leases.renew(self.began.1);
        }
        match event {
            Event::Owned { .. } => {
                let has_record = self.metadata.location().has_record();
                self.leases.grant(has_record && !self.machine.is_shared());
                self.explain_long_wait();
            }
            Event::Lost(_) | Event::Parked { .. } => self.leases.revoke(),
            _ => {}
        }
    }

    /// Logs the reason if this node has to wait longer than its own timeout.
    fn explain_long_wait(&self) {
        let Some(own) = self.options.lease_timeout else { return };
        let wait = self.leases.predecessor_end().saturating_duration_since(Instant::now());
        if wait > own.max(STANDARD_LEASE_TIMEOUT) {
            let seconds = wait.as_secs_f64();
            tracing::warn!(
                "waiting {seconds:.1} s for the lease of the previous owner, whose timeout is longer"
            );
        }
    }

    fn show(&self) {
        let status = Status::of(&self.machine);
        self.status.send_if_modified(|shown| std::mem::replace(shown, status) != status);
        if *self.announcements.borrow() != self.machine.announcements() {
            self.announcements.send_replace(self.machine.announcements().to_vec());
        }
    }

    async fn fail(&mut self, why: String) {
        self.lun.fail(Cause::ClaimLost(why)).await;
    }

    fn reply(&mut self, event: &Event) {
        let claimed = match event {
            Event::Owned { epoch } => Some(Ok(*epoch)),
            Event::Failed(failure) => Some(Err(failure.clone().into())),
            _ => None,
        };
        if let Some(((_, reply), claimed)) =
            claimed.and_then(|claimed| Some((self.claiming.take()?, claimed)))
        {
            drop(reply.send(claimed));
        }
        let left = match event {
            Event::Parked { .. } => Some(Ok(())),
            Event::NotParked { reason } => Some(Err(ClaimError::NotParked(reason.clone()))),
            Event::Lost(loss) => Some(Err(ClaimError::Lost(*loss))),
            _ => None,
        };
        if let Some(((_, reply), left)) = left.and_then(|left| Some((self.leaving.take()?, left))) {
            drop(reply.send(left));
        }
        match event {
            Event::Fenced { .. } => {
                if let Some(reply) = self.fences.pop_front() {
                    drop(reply.send(Ok(())));
                }
            }
            Event::Parked { .. } => {
                for reply in self.fences.drain(..) {
                    drop(reply.send(Err(ClaimError::Phase(Phase::Idle))));
                }
            }
            Event::Lost(loss) => {
                for reply in self.fences.drain(..) {
                    drop(reply.send(Err(ClaimError::Lost(*loss))));
                }
            }
            _ => {}
        }
    }
}

async fn next<T>(slot: &mut Slot<T>) -> T {
    match slot {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
