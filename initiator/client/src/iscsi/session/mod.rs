//! The initiator's state machine for an iSCSI session after login (RFC 7143 §4.2, §7). It has no I/O and no
//! clock.
//!
//! [`FullFeature`] has methods of three kinds:
//!
//! * `submit`, `abort`, `manage`, `text` and `logout` start requests.
//! * `handle_pdu`, `handle_data_in` and `handle_time` report input.
//! * `poll_pdu`, `poll_event` and `poll_time` return output. After any other call, the caller drains the
//!   first two and sleeps until the third.
//!
//! ```text
//!  submit --> queue --(window open)--> sent --- status ----------------------> Event::Command
//!               |                       |  ^-- Data-In, R2T -> Data-Out
//!               |                       +- timeout or abort() --> ABORT TASK --> Event::Command (aborted)
//!               +-- timeout or abort() ---------------------------------------> Event::Command (never sent)
//! ```
//!
//! Invariants:
//!
//! * Sequence numbers are assigned when a PDU is polled, so they follow the order on the wire.
//! * Each ticket ends in exactly one event, unless the session ends first.
//! * A sent command ends as timed out or aborted only after the target has confirmed that it is gone, so a
//!   write reported that way cannot land later.
//!
//! At error recovery level 0, nothing can be lost on a live connection, so a wrong sequence number is only
//! logged; a wrong offset ends the session. At level 1, missing PDUs are requested
//! again (`recovery`). At level 2, the tasks of a lost connection continue on another. A session may have
//! several connections, and each response uses the connection of its request (allegiance, RFC 7143 §4.2.2.1).
//!
//! Login is in `common`, sockets and reconnects are in the engine, and CDBs are in `commands`.

mod data_in;
mod error;
mod exchange;
mod large;
mod link;
mod memory;
mod pacing;
mod priority;
mod receive;
mod recovery;
mod state;
mod task;
#[cfg(test)]
mod tests;
mod time;
mod transmit;

use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lunkeep_common::deviation::Deviations;
use lunkeep_common::login::SessionParameters;
use lunkeep_common::login::initiator_side::EstablishedLogin;
use lunkeep_common::name::{Cid, Tsih};
use lunkeep_common::pdu::InitiatorTaskTag;
use lunkeep_common::pdu::async_message::AsyncMessage;
use lunkeep_common::pdu::task_management::TaskManagementResult;
use lunkeep_common::scsi::Lun;
use lunkeep_common::serial::CmdSn;
use lunkeep_common::text::Pairs;

pub use error::{DataInFault, R2tFault, SessionError, SubmitError, TaskFailure, TextFailure};
pub(crate) use large::LargeTransfer;

use crate::iscsi::commands::{Completion, Request, Transfer};
use crate::limits::{TASKS_MAX, TRANSFER_LEN_MAX};
use exchange::Exchange;
use large::Passed;
use link::Link;
use memory::Memory;
use pacing::Pacer;
use rustc_hash::FxHashMap;
use task::{AbortCause, Task};

/// Identifies a request: a command, a task management function or a text exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Ticket(pub u64);

impl Ticket {
    /// The Initiator Task Tag: the ticket's low 32 bits.
    #[expect(clippy::cast_possible_truncation, reason = "it is the lower half")]
    const fn tag(self) -> InitiatorTaskTag {
        InitiatorTaskTag(self.0 as u32)
    }
}

/// A session's timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Time from the submission of a command until it is aborted.
    pub command: Duration,
    /// Time to wait for the response to ABORT TASK, text, logout or any other request except NOP-Out. On
    /// timeout the session ends.
    pub answer: Duration,
    /// Idle time after which the target is pinged with NOP-Out.
    pub silence: Duration,
    /// Time to wait for any data after a NOP-Out ping, before the connection is dropped.
    pub ping: Duration,
    /// Above error recovery level 0, the time after which an unanswered PDU counts as lost, and is resent or
    /// requested again.
    pub recovery: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            command: Duration::from_secs(30),
            answer: Duration::from_secs(10),
            silence: Duration::from_secs(10),
            ping: Duration::from_secs(10),
            recovery: Duration::from_secs(2),
        }
    }
}

impl Timing {
    /// Timeouts that detect an unreachable target within a second, as claims need. The target is pinged after
    /// 200 ms of silence, and dropped 600 ms later. The network must never stall for that long.
    #[must_use]
    pub fn tight() -> Self {
        Self { silence: Duration::from_millis(200), ping: Duration::from_millis(600), ..Self::default() }
    }
}

/// The result of a request, or a notification from the target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A command ended.
    Command {
        /// The ticket from [`FullFeature::submit`].
        ticket: Ticket,
        /// The command's status and data, or the reason why it has no status.
        result: Result<Completion, TaskFailure>,
    },
    /// A task management function was answered.
    Management {
        /// The ticket from [`FullFeature::manage`].
        ticket: Ticket,
        /// The target's answer.
        result: TaskManagementResult,
    },
    /// A text exchange ended.
    Text {
        /// The ticket from [`FullFeature::text`].
        ticket: Ticket,
        /// All key-value pairs of the target's response, in order.
        result: Result<Pairs, TextFailure>,
    },
    /// An asynchronous message. The session handles the target's logout and negotiation requests
    /// automatically, but see [`FullFeature::leave_last_word`].
    Message {
        /// The message.
        message: AsyncMessage,
        /// The data segment, which holds the sense data of a SCSI event.
        data: Bytes,
    },
    /// The logout is done; close the connection.
    LoggedOut,
}

/// The session's progress towards logout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Open,
    /// Waiting for outstanding requests before the logout.
    Ending,
    /// The logout was sent.
    LoggingOut,
    Ended,
}

/// A session in the full feature phase. See the [module](self).
#[derive(Debug)]
pub struct FullFeature {
    parameters: SessionParameters,
    tsih: Tsih,
    links: Vec<Link>,
    /// Lost connections that still need a Logout Request with the reason "remove the connection for
    /// recovery". Each has the earliest time to send it, Time2Wait after the loss (RFC 7143 §13.15).
    lost: Vec<(Cid, Instant)>,
    /// Lost connections that the target was asked to remove.
    removed: HashSet<Cid>,
    timing: Timing,
    /// CmdSN of the next command.
    cmd_sn: CmdSn,
    /// The target has received all commands before this CmdSN.
    exp_cmd_sn: CmdSn,
    max_cmd_sn: CmdSn,
    next_ticket: Ticket,
    // A non-cryptographic hash is safe here, because the initiator chooses the tags.
    tasks: FxHashMap<InitiatorTaskTag, Task>,
    exchanges: FxHashMap<InitiatorTaskTag, Exchange>,
    memory: Memory,
    /// Tasks that were not sent yet.
    queue: VecDeque<InitiatorTaskTag>,
    /// The last slot of the command window is for PERSISTENT RESERVE commands.
    keeps_last_slot: bool,
    pacer: Option<Pacer>,
    passed: Passed,
    /// Commands to send again.
    retries: VecDeque<InitiatorTaskTag>,
    events: VecDeque<Event>,
    deviations: Deviations,
    phase: Phase,
    /// See [`FullFeature::leave_last_word`].
    last_word: bool,
    logout_wanted: bool,
    /// When to check for lost PDUs.
    recover_at: Option<Instant>,
    /// The latest time passed in by the caller.
    now: Instant,
}

impl FullFeature {
    /// Creates the state machine from the result of the session's leading login.
    #[must_use]
    pub fn new(login: &EstablishedLogin, cid: Cid, timing: Timing, now: Instant) -> Self {
        Self {
            parameters: login.session.clone().unwrap_or_default(),
            tsih: login.tsih,
            links: vec![Link::new(login, cid, now)],
            lost: Vec::new(),
            removed: HashSet::new(),
            timing,
            cmd_sn: login.cmd_sn,
            exp_cmd_sn: login.exp_cmd_sn,
            max_cmd_sn: login.max_cmd_sn,
            next_ticket: Ticket(1),
            tasks: FxHashMap::default(),
            exchanges: FxHashMap::default(),
            memory: Memory::default(),
            queue: VecDeque::new(),
            keeps_last_slot: false,
            pacer: None,
            passed: Passed::default(),
            retries: VecDeque::new(),
            events: VecDeque::new(),
            deviations: Deviations::default(),
            phase: Phase::Open,
            last_word: false,
            logout_wanted: false,
            recover_at: None,
            now,
        }
    }

    /// Makes the caller responsible for logging out if the target requests a logout on all connections. The
    /// caller can then send final commands before it logs out; see [`FullFeature::is_logout_wanted`]. By
    /// default the session immediately stops accepting commands and logs out.
    pub const fn leave_last_word(&mut self) {
        self.last_word = true;
    }

    /// Whether the target is waiting for the caller to call [`FullFeature::logout`].
    #[must_use]
    pub fn is_logout_wanted(&self) -> bool {
        self.logout_wanted && self.phase == Phase::Open
    }

    /// The negotiated session parameters.
    #[must_use]
    pub const fn parameters(&self) -> &SessionParameters {
        &self.parameters
    }

    /// The session's TSIH, for the login of another connection.
    #[must_use]
    pub const fn tsih(&self) -> Tsih {
        self.tsih
    }

    /// CmdSN of the next command, for the login of another connection.
    #[must_use]
    pub const fn cmd_sn(&self) -> CmdSn {
        self.cmd_sn
    }

    /// Whether [`FullFeature::submit`] can accept another command.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.tasks.len() < TASKS_MAX
    }

    /// Number of queued and in-flight commands.
    pub(crate) fn task_count(&self) -> usize {
        self.tasks.len()
    }

    /// Number of open connections.
    #[must_use]
    pub fn connection_count(&self) -> usize {
        self.links.len()
    }

    /// Whether the Logout Request was sent.
    #[must_use]
    pub fn is_logging_out(&self) -> bool {
        self.phase == Phase::LoggingOut
    }

    /// Whether either side has started a logout.
    #[must_use]
    pub fn is_ending(&self) -> bool {
        self.phase != Phase::Open
    }

    /// Queues a command. It is sent as soon as the command window has room.
    ///
    /// # Errors
    /// Fails if the session is logging out, the queue is full, or the transfer is too long.
    pub fn submit(&mut self, lun: Lun, request: Request, now: Instant) -> Result<Ticket, SubmitError> {
        self.check_open()?;
        if !self.has_room() {
            return Err(SubmitError::Full);
        }
        let len = match &request.transfer {
            Transfer::None => 0,
            Transfer::In(len) => *len as usize,
            Transfer::Out(data) => data.len(),
        };
        if len > TRANSFER_LEN_MAX as usize {
            return Err(SubmitError::TooLong { len, limit: TRANSFER_LEN_MAX });
        }
        let ticket = self.new_ticket();
        self.enqueue(ticket.tag(), &request);
        if let Some(pacer) = &mut self.pacer {
            pacer.submitted(pacing::data_len(&request), now);
        }
        self.tasks.insert(ticket.tag(), Task::new(ticket, lun, request, now + self.timing.command));
        self.now = now;
        self.arm(now);
        Ok(ticket)
    }

    /// Whether a command is still queued, and so has had no effect.
    #[must_use]
    pub fn is_unsent(&self, ticket: Ticket) -> bool {
        self.task(ticket).is_some_and(|task| task.sent.is_none())
    }

    /// Reports that a connection received any bytes, which shows that the target is alive.
    pub fn handle_bytes(&mut self, cid: Cid, now: Instant) {
        if let Some(link) = self.link_mut(cid) {
            link.last_heard = now;
        }
    }

    /// Aborts a command. It ends as aborted once the target confirms that, unless it completes first. Does
    /// nothing if it has already ended.
    pub fn abort(&mut self, ticket: Ticket, now: Instant) {
        if self.task(ticket).is_some() {
            self.abort_task(ticket.tag(), AbortCause::Caller, now);
        }
    }

    /// Returns the oldest pending event.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    fn check_open(&self) -> Result<(), SubmitError> {
        if self.phase == Phase::Open { Ok(()) } else { Err(SubmitError::Ending) }
    }

    /// The task of an outstanding command.
    fn task(&self, ticket: Ticket) -> Option<&Task> {
        self.tasks.get(&ticket.tag()).filter(|task| task.ticket == ticket)
    }

    /// Allocates a ticket whose tag is not in use.
    fn new_ticket(&mut self) -> Ticket {
        loop {
            let (ticket, tag) = (self.next_ticket, self.next_ticket.tag());
            self.next_ticket = Ticket(ticket.0 + 1);
            if tag != InitiatorTaskTag::RESERVED
                && !self.tasks.contains_key(&tag)
                && !self.exchanges.contains_key(&tag)
            {
                return ticket;
            }
        }
    }

    /// Removes a task that is ending.
    fn take_task(&mut self, tag: InitiatorTaskTag) -> Option<Task> {
        let task = self.tasks.remove(&tag)?;
        if let Some(pacer) = &mut self.pacer {
            pacer.ended(pacing::data_len(&task.request), task.sent_at, self.now);
        }
        if task.sent.is_none() {
            self.queue.retain(|&queued| queued != tag);
        } else {
            self.passed.note(&task.request);
        }
        Some(task)
    }

    /// Ends a task with a result. `false` when there is no such task.
    fn end_task(&mut self, tag: InitiatorTaskTag, result: Result<Completion, TaskFailure>) -> bool {
        let Some(task) = self.take_task(tag) else { return false };
        self.events.push_back(Event::Command { ticket: task.ticket, result });
        true
    }
}
