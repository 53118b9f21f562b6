//! An iSCSI session as a state machine (RFC 7143 §4.2, §7): PDUs in, events and PDUs out. No I/O, no clock.
//!
//! A [`Session`] starts when login completes. It has four kinds of methods:
//!
//! * `handle_*` take input, such as a PDU or a timeout;
//! * `poll_event` returns the next action for the caller ([`Event`]), and `poll_transmit` a connection's next
//!   PDU;
//! * `solicit`, `complete`, `abort_task`, `task_management_done` and `logout_done` report the result of an
//!   event;
//! * the rest are getters.
//!
//! After each input or result, the caller drains `poll_event` and then `poll_transmit`.
//!
//! Invariants:
//! * Sequence numbers are assigned at transmission, so they match the order on the wire.
//! * A command gets exactly one response, or none if it was aborted.
//! * A task tag is free once its response has been sent, or that of a function that aborted the task.
//! * A response waits for the task's outstanding Data-Out, so that late data never matches a reused tag.
//!
//! SCSI semantics are in `device`, login is in `common`, and the caller resolves LUNs.

mod connection;
mod data_in;
mod data_out;
mod deviations;
mod event;
mod fence;
mod memory;
mod receive;
mod recovery;
mod state;
mod task;
mod task_management;
#[cfg(test)]
mod tests;
mod text;
mod transmit;
mod unseen;
mod window;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lunkeep_common::deviation::Deviations;
use lunkeep_common::login::{ConnectionParameters, SessionParameters, SessionState, ValidOffer};
use lunkeep_common::name::Cid;
use lunkeep_common::pdu::async_message::AsyncEvent;
use lunkeep_common::pdu::logout::LogoutResult;
use lunkeep_common::pdu::reject::RejectReason;
use lunkeep_common::pdu::{Bhs, DataOut, FrameError, InitiatorPdu, InitiatorTaskTag, TargetTransferTag};
use lunkeep_common::scsi::{Lun, Sense};
use lunkeep_common::serial::{CmdSn, StatSn};
use lunkeep_common::window::CommandWindow;
use rustc_hash::{FxHashMap, FxHashSet};

use connection::Connection;
use data_out::BurstLimits;
use fence::Fences;
use memory::{Admission, Memory};
use task::Task;
use task_management::Cutoff;
use transmit::{Item, Message};
use unseen::Unseen;
use window::FlowControl;

use crate::budget::{Account, Kind, Owner};

pub use event::{Event, ManagementScope, ScsiRequest};
pub use recovery::LostTask;
pub use task::TaskResult;
pub use text::{Directory, SendTargets};
pub use transmit::LogoutEnds;

/// A task of any session, unique during the life of the process.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct TaskHandle(pub u64);

/// Allocates [`TaskHandle`]s. Shared by all sessions of the process.
#[derive(Clone, Debug, Default)]
pub struct TaskNumbers(Arc<AtomicU64>);

impl TaskNumbers {
    /// Returns a new, unique handle.
    #[must_use]
    pub fn next(&self) -> TaskHandle {
        TaskHandle(self.0.fetch_add(1, Ordering::Relaxed))
    }
}

/// The session type (RFC 7143 §4.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionKind {
    /// SCSI commands are served.
    Normal,
    /// SendTargets and logout only.
    Discovery,
}

/// The configurable session settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionSettings {
    /// Commands that may be outstanding at once; the command window's size.
    pub queue_depth: u32,
    /// The session's quota of solicited write data, in bytes, counting data in transit and data waiting for
    /// the medium. Once the quota is reached, further commands get no R2T. As an exception, a LUN that uses
    /// none of the quota may start one command. The server's memory budget bounds this exception; without a
    /// budget, it ends at 1.5 times the quota. A command that has started solicits all of its data, even if
    /// that exceeds the quota.
    pub solicited_bytes_max: u64,
    /// Silence after which the target probes a connection: with NOP-In if it waits for the initiator, and
    /// otherwise with TCP keepalives.
    pub ping_interval: Duration,
    /// Time to wait for the probe's response before closing the connection.
    pub ping_timeout: Duration,
    /// Above error recovery level 0: the timeout for requesting missing data again, and for sending a NOP-In
    /// with the current sequence numbers when a status stays unacknowledged.
    pub recovery_interval: Duration,
}

/// A fatal connection error, always caused by the peer. The caller sends the queued PDUs and closes the
/// connection.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectionFault {
    /// A NOP-In timed out.
    #[error("no answer to NOP-In within {0:?}")]
    PingTimeout(Duration),
    /// At error recovery level 0 a damaged PDU that is not Data-Out cannot be recovered (RFC 7143 §7.8).
    #[error("data digest error in a PDU with opcode {opcode:#04x}; error recovery level 0 cannot recover it")]
    DataDigest {
        /// Opcode of the damaged PDU.
        opcode: u8,
    },
    /// A login request after the login phase.
    #[error("login request in full feature phase")]
    LoginInFullFeature,
    /// The initiator keeps sending requests without acknowledging responses.
    #[error("{0} responses are waiting for the initiator to acknowledge earlier ones")]
    Unacknowledged(usize),
}

/// A session in full feature phase. See the [module](self) for how to drive it.
///
/// Every map is bounded by [`limits`](crate::limits) or by the command window. So a peer that provokes hash
/// collisions slows only its own commands, and only by a bounded number of comparisons.
#[derive(Debug)]
pub struct Session {
    kind: SessionKind,
    parameters: SessionParameters,
    /// The target's offer for renegotiation in full feature phase.
    offer: ValidOffer,
    bursts: BurstLimits,
    settings: SessionSettings,
    window: CommandWindow,
    flow: FlowControl,
    /// The CmdSNs of rejected requests, oldest first.
    rejected: VecDeque<CmdSn>,
    /// MaxCmdSN of the last PDU sent.
    advertised_max_cmd_sn: CmdSn,
    /// Commands that arrived ahead of a hole in the CmdSN sequence.
    held: FxHashMap<CmdSn, (Cid, Bhs, InitiatorPdu, Admission)>,
    /// The unsolicited data of the commands in `held`.
    early_data: FxHashMap<InitiatorTaskTag, Vec<(DataOut, Bytes)>>,
    connections: Vec<Connection>,
    /// Boxed, because tasks are large and move between maps.
    tasks: FxHashMap<TaskHandle, Box<Task>>,
    by_itt: FxHashMap<InitiatorTaskTag, TaskHandle>,
    /// Outstanding requests other than SCSI commands.
    requests: FxHashMap<InitiatorTaskTag, PendingRequest>,
    events: VecDeque<Event>,
    numbers: TaskNumbers,
    next_ttt: u32,
    /// Transfer tags of R2Ts whose task was aborted. Data for them is dropped silently.
    stale_tags: VecDeque<TargetTransferTag>,
    /// Tasks that wait for quota under `solicited_bytes_max`.
    waiting_for_quota: VecDeque<TaskHandle>,
    solicited_bytes: u64,
    /// The session's account in the server-wide memory budget, if there is a budget.
    memory: Option<Memory>,
    /// Tasks whose response was sent and is not acknowledged; only above error recovery level 0.
    answered: FxHashMap<TaskHandle, Box<Task>>,
    answered_by_itt: FxHashMap<InitiatorTaskTag, TaskHandle>,
    /// Lost connections whose tasks are retained, with the expiry time.
    lost: Vec<(Cid, Instant)>,
    /// Tasks that the current PDU has reassigned to a new connection.
    reassigned: Vec<TaskHandle>,
    fences: Fences,
    unseen: Vec<Unseen>,
    /// Task management functions that arrived ahead of earlier commands, and must abort those commands on
    /// arrival.
    cutoffs: Vec<Cutoff>,
    /// Whether the last command was sent at queue depth 1; see [`Session::take_serial`].
    serial: Option<bool>,
    /// The session is being closed.
    ending: bool,
    /// Number of protocol errors so far, to limit logging.
    protocol_errors: u32,
    deviations: Deviations,
}

/// An outstanding request other than a SCSI command.
#[derive(Clone, Copy, Debug)]
struct PendingRequest {
    /// The connection for the response.
    cid: Cid,
    /// For a logout, the connection to close.
    logs_out: Option<Cid>,
    /// For a task management function, its scope and a handle above those of the tasks that it covers.
    aborts: Option<(ManagementScope, TaskHandle)>,
    /// The response needs a response fence.
    is_fenced: bool,
}

/// The result of a login, for adding the connection to a session.
#[derive(Debug)]
pub struct NewConnection {
    /// Connection ID.
    pub cid: Cid,
    /// Negotiated for this connection.
    pub parameters: ConnectionParameters,
    /// First StatSN of full feature phase.
    pub stat_sn: StatSn,
    /// Answers SendTargets for this connection's portal.
    pub directory: Arc<dyn Directory>,
}

/// Whether `a` and `b` address the same LUN. Compares the decoded numbers, because a LUN below 256 can use
/// either peripheral or flat space addressing.
fn is_same_lun(a: Lun, b: Lun) -> bool {
    a.number().ok_or(a) == b.number().ok_or(b)
}

impl Session {
    /// A session whose leading connection has just logged in; `cmd_sn` is the first CmdSN to expect.
    #[must_use]
    pub fn new(
        kind: SessionKind,
        parameters: SessionParameters,
        offer: ValidOffer,
        settings: SessionSettings,
        cmd_sn: CmdSn,
        numbers: TaskNumbers,
    ) -> Self {
        let bursts = BurstLimits {
            max_burst_length: parameters.max_burst_length,
            first_burst_length: parameters.first_burst_length,
            // RFC 7143 §13.19: error recovery with in-order sequences allows only one outstanding R2T.
            max_outstanding_r2t: if parameters.error_recovery_level > 0 {
                1
            } else {
                parameters.max_outstanding_r2t
            },
        };
        let window = CommandWindow::new(cmd_sn, settings.queue_depth);
        Self {
            kind,
            parameters,
            offer,
            bursts,
            settings,
            rejected: VecDeque::new(),
            advertised_max_cmd_sn: window.max_cmd_sn(),
            flow: FlowControl::new(&window),
            window,
            held: FxHashMap::default(),
            early_data: FxHashMap::default(),
            connections: Vec::new(),
            tasks: FxHashMap::default(),
            by_itt: FxHashMap::default(),
            requests: FxHashMap::default(),
            events: VecDeque::new(),
            numbers,
            next_ttt: 0,
            stale_tags: VecDeque::new(),
            waiting_for_quota: VecDeque::new(),
            solicited_bytes: 0,
            memory: None,
            answered: FxHashMap::default(),
            answered_by_itt: FxHashMap::default(),
            lost: Vec::new(),
            reassigned: Vec::new(),
            fences: Fences::default(),
            unseen: Vec::new(),
            cutoffs: Vec::new(),
            serial: None,
            ending: false,
            protocol_errors: 0,
            deviations: Deviations::default(),
        }
    }

    /// Charges write data to `account` in the server's memory budget. After `waker` is woken,
    /// [`Session::handle_memory`] must be called.
    pub fn set_account(&mut self, account: Arc<Account>, waker: Waker) {
        self.memory = Some(Memory { account, waker });
        self.open_window();
    }

    /// Sets the LUN that the task's solicited data counts against in the server's memory budget.
    pub fn set_owner(&mut self, handle: TaskHandle, owner: Owner) {
        if let Some(task) = self.tasks.get_mut(&handle) {
            task.owner = owner;
        }
    }

    /// Sends R2Ts for the tasks whose memory has been granted.
    pub fn handle_memory(&mut self) {
        let waits = |task: &Task| task.leases.solicited.as_ref().is_some_and(|lease| !lease.is_granted());
        let mut waiting: Vec<_> =
            self.tasks.values().filter(|task| waits(task)).map(|task| task.handle).collect();
        waiting.sort_unstable();
        waiting.into_iter().for_each(|handle| self.progress(handle));
    }

    /// Adds a connection that has just logged in. Any earlier connection with the same CID must be removed
    /// first.
    pub fn add_connection(&mut self, connection: NewConnection, now: Instant) {
        self.lost.retain(|&(cid, _)| cid != connection.cid);
        self.connections.push(Connection::new(connection, now));
    }

    /// Whether a connection may log in with this CID, as a new connection or a reinstatement (RFC 7143
    /// §6.3.4).
    #[must_use]
    pub fn admits(&self, cid: Cid) -> bool {
        let taken = self.connections.iter().filter(|connection| connection.cid != cid).count();
        self.kind == SessionKind::Normal
            && !self.ending
            && taken < usize::from(self.parameters.max_connections)
    }

    /// Whether the session has this connection.
    #[must_use]
    pub fn has_connection(&self, cid: Cid) -> bool {
        self.connection(cid).is_some()
    }

    /// Whether to keep reading requests from an initiator that is not reading its responses. Such an
    /// initiator must still be able to abort its commands. The command window bounds the responses to
    /// commands, and this check bounds all other responses.
    #[must_use]
    pub fn takes_requests(&self, cid: Cid) -> bool {
        let queue = self.connection(cid).map(|connection| connection.queue.iter());
        let others = queue.into_iter().flatten().filter(|item| !item.is_of_command());
        others.count() < crate::limits::ANSWERS_UNTAKEN_MAX
    }

    /// Whether the session has no connections and no state left to recover.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.state() == SessionState::Free
    }

    /// The connections that have PDUs to send. Returns all of them if an event or a window update is pending,
    /// since any connection can handle those.
    pub fn ready(&self) -> impl Iterator<Item = Cid> {
        let all = self.has_window_update() || self.has_events();
        self.connections.iter().filter(move |own| all || own.has_item()).map(|ready| ready.cid)
    }

    /// Whether the initiator had received every earlier response when it sent its last command. `None` if no
    /// command has arrived since this method was last called.
    pub const fn take_serial(&mut self) -> Option<bool> {
        self.serial.take()
    }

    /// Whether [`Session::poll_event`] has an event.
    #[must_use]
    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Returns the next action for the caller.
    pub fn poll_event(&mut self) -> Option<Event> {
        let mut event = self.events.pop_front()?;
        if let Event::Command(request) = &mut event {
            request.knows_unit = self.knows_unit(request);
        }
        Some(event)
    }

    /// Like [`Session::poll_event`], but only if the next event is a command that `is_wanted` accepts.
    pub fn poll_command(&mut self, is_wanted: impl FnOnce(&ScsiRequest) -> bool) -> Option<ScsiRequest> {
        if !matches!(self.events.front()?, Event::Command(request) if is_wanted(request)) {
            return None;
        }
        match self.poll_event()? {
            Event::Command(request) => Some(request),
            _ => None,
        }
    }

    /// The time at which to call [`Session::handle_timeout`] for a connection.
    pub fn poll_timeout(&mut self, cid: Cid, now: Instant) -> Option<Instant> {
        let settings = self.settings;
        let gap = !self.held.is_empty() && self.recovers();
        let watches = self.recovers() || self.fences.is_active();
        let overdue = self.next_overdue(cid, now).into_iter().chain(self.window_timeout(now)).min();
        let connection = self.connection_mut(cid)?;
        let resync = gap || watches && connection.is_unacknowledged();
        let timeout = connection.next_timeout(&settings, resync, now);
        Some(overdue.map_or(timeout, |overdue| overdue.min(timeout)))
    }

    /// Pings idle connections too from now on, so that a frozen program loses its session.
    pub const fn ping_when_idle(&mut self) {
        self.offer.pings_idle = true;
    }

    /// Pings a silent connection with NOP-In if the target waits for it. Above error recovery level 0, also
    /// requests overdue data again.
    ///
    /// A blocking client answers no ping between its commands, so an idle connection gets none. The caller
    /// must detect a dead host by other means, such as TCP keepalives.
    ///
    /// # Errors
    /// Returns [`ConnectionFault::PingTimeout`] if the ping was not answered in time.
    pub fn handle_timeout(&mut self, cid: Cid, now: Instant) -> Result<(), ConnectionFault> {
        self.recover_overdue(cid, now);
        self.handle_closed_window(now);
        let (settings, recovers) = (self.settings, self.recovers());
        let ttt = self.allocate_ttt();
        let needs_answer = self.offer.pings_idle
            || self.fences.is_active()
            || !self.held.is_empty()
            || self.tasks.values().any(|task| task.cid == cid && !task.out.is_idle());
        match self.connection_mut(cid) {
            Some(connection)
                if !needs_answer && connection.queue.is_empty() && connection.retained.is_empty() =>
            {
                connection.record_activity(now);
                Ok(())
            }
            Some(connection) => connection.handle_timeout(&settings, ttt, recovers, now),
            None => Ok(()),
        }
    }

    /// Records that the peer acknowledged queued data, which counts as a sign of life. On a slow link it may
    /// be the only one for a long time, because a NOP-In queues behind that data.
    pub fn handle_progress(&mut self, cid: Cid, now: Instant) {
        if let Some(connection) = self.connection_mut(cid) {
            connection.record_activity(now);
        }
    }

    /// Records that the device server needs `wanted` bytes for a task, and sends R2Ts for the part that has
    /// not arrived.
    pub fn solicit(&mut self, handle: TaskHandle, wanted: u64) {
        if let Some(task) = self.tasks.get_mut(&handle) {
            task.out.want(wanted);
            task.out_length = wanted;
            self.progress(handle);
        }
    }

    /// Records that the device server needs `wanted` bytes for a task and has consumed the command's
    /// immediate data.
    pub fn took_data(&mut self, handle: TaskHandle, wanted: u64) {
        if let Some(task) = self.tasks.get_mut(&handle) {
            task.out_length = wanted;
            task.delivered = true;
        }
    }

    /// Stores immediate data that the device server did not consume. [`Event::DataOut`] delivers the data
    /// once `solicit` has been called for the task, whether before or after this call.
    pub fn keep_data(&mut self, handle: TaskHandle, data: Vec<Bytes>) {
        if let Some(task) = self.tasks.get_mut(&handle) {
            task.out.put_back(data);
            self.progress(handle);
        }
    }

    /// Completes a task. The response is sent once no Data-Out is outstanding for it.
    pub fn complete(&mut self, handle: TaskHandle, result: TaskResult) {
        let recovers = self.recovers();
        let Some(task) = self.tasks.get_mut(&handle) else { return };
        let reported = result.sense.clone().map(|sense| (task.lun, sense));
        task.set_result(result);
        if let (true, Some(answer)) = (recovers, task.answer.as_mut()) {
            answer.data_in.keep_history();
        }
        if let Some((lun, sense)) = reported {
            self.note_reported(lun, &sense);
        }
        self.progress(handle);
    }

    /// Drops an aborted task: no response will be sent for it (SAM-5 §7.2, TAS = 0).
    pub fn abort_task(&mut self, handle: TaskHandle) {
        self.end_task(handle);
    }

    /// Reports that the caller has processed a logout. After a session logout, no connection can join.
    pub fn logout_done(&mut self, cid: Cid, itt: InitiatorTaskTag, response: LogoutResult, ends: LogoutEnds) {
        self.ending |= ends == LogoutEnds::Session;
        if let Some(request) = self.requests.remove(&itt) {
            if response != LogoutResult::Closed {
                self.cancel_logout(request);
            }
            self.push(cid, Item::LogoutResponse { itt, response, ends });
        }
    }

    /// Handles a framing error, after which the stream cannot be parsed. Rejects the PDU if its header was
    /// readable.
    pub fn handle_frame_error(&mut self, cid: Cid, error: &FrameError) {
        if let FrameError::DataTooLong { bhs, .. } | FrameError::AhsTooLong { bhs, .. } = error {
            self.reject(cid, RejectReason::InvalidPduField, **bhs);
        }
    }

    /// Closes the session from the target side. No connection can join it, and no state is retained.
    pub fn end(&mut self) {
        self.ending = true;
        self.lost.clear();
    }

    /// Whether either side is closing the session.
    #[must_use]
    pub const fn is_ending(&self) -> bool {
        self.ending
    }

    /// Whether this is the only connection, counting lost ones that can still be recovered.
    #[must_use]
    pub fn is_last(&self, cid: Cid) -> bool {
        self.lost.is_empty() && self.connections.iter().all(|connection| connection.cid == cid)
    }

    /// Announces on a connection that the target is dropping the session (RFC 7143 §11.9.1, event 3).
    pub fn announce_drop(&mut self, cid: Cid) {
        let parameters = [0, self.parameters.default_time2wait, self.parameters.default_time2retain];
        self.requeue(cid, Item::Message(Message { parameters, ..Message::new(AsyncEvent::SessionDropped) }));
    }

    /// Announces that the target is dropping a connection (RFC 7143 §11.9.1, event 2). The message goes out
    /// on that connection and, in case it is dead, on one other.
    pub fn announce_connection_drop(&mut self, dropped: Cid) {
        let SessionParameters { default_time2wait, default_time2retain, .. } = self.parameters;
        let parameters = [dropped.0, default_time2wait, default_time2retain];
        let message = Message { parameters, ..Message::new(AsyncEvent::ConnectionDropped) };
        let open = |cid: &Cid| self.connection_state(*cid).is_open();
        let cids = self.connections.iter().map(|connection| connection.cid).filter(open);
        let (own, other): (Vec<_>, Vec<_>) = cids.partition(|&cid| cid == dropped);
        own.into_iter()
            .chain(other.into_iter().next())
            .for_each(|cid| self.requeue(cid, Item::Message(message)));
    }

    /// Requests a logout within `seconds` on each connection (RFC 7143 §11.9.1, event 1).
    pub fn request_logout(&mut self, seconds: u16) {
        let message = Message { parameters: [0, 0, seconds], ..Message::new(AsyncEvent::LogoutRequested) };
        for connection in &mut self.connections {
            connection.logout_requested = true;
            connection.push(Item::Message(message));
        }
    }

    /// Whether the connection has sent its final PDU, the logout response.
    #[must_use]
    pub fn is_finished(&self, cid: Cid) -> bool {
        !self.connection_state(cid).is_open()
    }

    /// Whether the initiator has requested a logout of the connection.
    #[must_use]
    pub fn has_logged_out(&self, cid: Cid) -> bool {
        self.connection(cid).is_some_and(|connection| connection.leaving.is_some() || connection.finished)
    }

    /// The command window as limited by the queue depth alone. A server's memory budget may hold MaxCmdSN
    /// back further.
    #[must_use]
    pub fn window(&self) -> &CommandWindow {
        &self.window
    }

    /// Number of tasks whose response has not been sent.
    #[must_use]
    pub fn task_count(&self) -> usize {
        self.tasks.len()
    }

    fn connection(&self, cid: Cid) -> Option<&Connection> {
        self.connections.iter().find(|connection| connection.cid == cid)
    }

    fn connection_mut(&mut self, cid: Cid) -> Option<&mut Connection> {
        self.connections.iter_mut().find(|connection| connection.cid == cid)
    }

    /// Allocates a target transfer tag. Tags wrap after 2^32 - 1, far more than can be outstanding.
    fn allocate_ttt(&mut self) -> TargetTransferTag {
        let tag = TargetTransferTag(self.next_ttt);
        self.next_ttt = self.next_ttt.wrapping_add(1);
        if self.next_ttt == TargetTransferTag::RESERVED.0 {
            self.next_ttt = 0;
        }
        tag
    }

    /// Fails a task with CHECK CONDITION because of invalid or missing Data-Out.
    ///
    /// The response waits until the device has aborted the task, because excess data can arrive after the
    /// write has started.
    fn fail_task(&mut self, handle: TaskHandle, sense: Sense) {
        if let Some(task) = self.tasks.get_mut(&handle) {
            self.stale_tags.extend(task.out.outstanding_tags());
            task.out.abandon();
            let lun = task.lun;
            self.events.push_back(Event::Abandon { task: handle, lun, sense });
            self.trim_stale_tags();
        }
    }

    /// Counts a protocol error, and returns whether it should be logged.
    fn should_log_error(&mut self) -> bool {
        let max = crate::limits::MISTAKES_LOGGED_MAX;
        self.protocol_errors = self.protocol_errors.saturating_add(1);
        if self.protocol_errors == max {
            tracing::warn!("further protocol errors in this session are not logged");
        }
        self.protocol_errors < max
    }

    /// Fails if too many responses are waiting for the initiator's acknowledgements.
    fn check_backlog(&self, cid: Cid) -> Result<(), ConnectionFault> {
        let held_back = self.connection(cid).map_or(0, Connection::held_back) + self.fences.held_back();
        if held_back > crate::limits::ANSWERS_HELD_BACK_MAX {
            return Err(ConnectionFault::Unacknowledged(held_back));
        }
        Ok(())
    }

    /// Removes a task, and releases its tag, quota and command window slot.
    fn end_task(&mut self, handle: TaskHandle) -> Option<Box<Task>> {
        let task = self.tasks.remove(&handle)?;
        self.by_itt.remove(&task.itt);
        if !task.out.is_idle() {
            self.stale_tags.extend(task.out.outstanding_tags());
            self.trim_stale_tags();
        }
        self.waiting_for_quota.retain(|waiting| *waiting != handle);
        self.release_quota(task.solicited);
        self.release_slot(&task);
        Some(task)
    }

    fn trim_stale_tags(&mut self) {
        let excess = self.stale_tags.len().saturating_sub(crate::limits::STALE_TRANSFER_TAGS_MAX);
        self.stale_tags.drain(..excess);
    }

    /// Advances a task after its state changed.
    fn progress(&mut self, handle: TaskHandle) {
        let Some(task) = self.tasks.get_mut(&handle) else { return };
        if task.has_result() {
            // Respond only after all outstanding Data-Out has arrived, so that the task tag is safe to reuse.
            // RFC 7143 §4.2.5.2 would allow an earlier response.
            if task.out.is_idle() && !task.answering && task.suspended_until.is_none() {
                task.answering = true;
                let (is_fenced, answer) = (task.is_fenced, Item::Answer(handle));
                let (cid, solicited) = (task.cid, std::mem::take(&mut task.solicited));
                self.release_quota(solicited);
                if is_fenced { self.push_fenced(cid, answer) } else { self.push(cid, answer) }
            }
        } else if task.out.is_complete() && !task.delivered {
            task.delivered = true;
            let mut data = task.out.take_data();
            task.leases.attach(&mut data);
            self.events.push_back(Event::DataOut { task: handle, lun: task.lun, data });
        } else {
            self.send_r2ts(handle);
        }
    }

    /// Sends as many R2Ts for a task as MaxOutstandingR2T allows, once it has quota and memory.
    fn send_r2ts(&mut self, handle: TaskHandle) {
        if !self.reserve_quota(handle) || !self.has_memory(handle) {
            return;
        }
        loop {
            let ttt = self.allocate_ttt();
            let Some(task) = self.tasks.get_mut(&handle) else { return };
            let Some(request) = task.out.next_r2t(&self.bursts, || ttt) else { return };
            task.data_deadline = None;
            let cid = task.cid;
            self.push(cid, Item::R2t { task: handle, request });
        }
    }

    /// Reserves session quota for all of a task's data, or queues the task and returns false. Reserving it in
    /// parts could deadlock, with each task holding some and waiting for more.
    fn reserve_quota(&mut self, handle: TaskHandle) -> bool {
        let Some(task) = self.tasks.get(&handle).filter(|task| task.suspended_until.is_none()) else {
            return false;
        };
        let wanted = u64::from(task.out.left_to_request());
        if task.solicited > 0 || wanted == 0 || task.is_exempt {
            return true;
        }
        if self.first_within_quota([&handle]).is_none() {
            self.waiting_for_quota.push_back(handle);
            return false;
        }
        if let Some(task) = self.tasks.get_mut(&handle) {
            task.solicited = wanted;
            self.solicited_bytes += wanted;
            let class = (Kind::Solicited, task.owner);
            task.leases.solicited = self.memory.as_ref().map(|memory| memory.account.take(class, wanted));
        }
        true
    }

    /// Whether the server's memory budget has granted the task's lease.
    fn has_memory(&mut self, handle: TaskHandle) -> bool {
        let lease = self.tasks.get_mut(&handle).and_then(|task| task.leases.solicited.as_mut());
        lease.zip(self.memory.as_ref()).is_none_or(|(lease, memory)| memory.is_granted(lease))
    }

    /// The index of the first task that may send R2Ts. Once the session has reached `solicited_bytes_max`, a
    /// task qualifies only if its LUN uses none of that quota, so that a hung LUN cannot starve other LUNs.
    fn first_within_quota<'a>(&self, tasks: impl IntoIterator<Item = &'a TaskHandle>) -> Option<usize> {
        let (max, mut tasks) = (self.settings.solicited_bytes_max, tasks.into_iter());
        if self.solicited_bytes < max {
            return tasks.next().map(|_| 0);
        }
        // If there is no server-wide memory budget, send no R2Ts for new tasks once the solicited data
        // reaches 1.5 times `solicited_bytes_max`.
        if self.memory.is_none() && self.solicited_bytes >= max + max / 2 {
            return None;
        }
        let holders = self.tasks.values().filter(|task| task.solicited > 0);
        let holders: FxHashSet<_> = holders.map(|task| task.lun).collect();
        tasks.position(|task| self.tasks.get(task).is_some_and(|task| !holders.contains(&task.lun)))
    }

    fn release_quota(&mut self, bytes: u64) {
        if bytes == 0 {
            return;
        }
        self.solicited_bytes -= bytes;
        while let Some(next) = self.first_within_quota(&self.waiting_for_quota)
            && let Some(handle) = self.waiting_for_quota.remove(next)
        {
            self.send_r2ts(handle);
        }
    }
}
