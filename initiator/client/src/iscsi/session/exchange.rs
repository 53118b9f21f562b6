//! Requests other than SCSI commands: task management, text, ping and logout. All use immediate delivery, so
//! a full command window never delays them (RFC 7143 §4.2.2.1).

use std::time::Instant;

use bytes::Bytes;
use lunkeep_common::limits::DATA_SEGMENT_LEN_MIN;
use lunkeep_common::name::Cid;
use lunkeep_common::pdu::logout::{LogoutReason, LogoutRequest};
use lunkeep_common::pdu::nop::NopOut;
use lunkeep_common::pdu::task_management::{
    TaskManagementFunction, TaskManagementRequest, TaskManagementResult,
};
use lunkeep_common::pdu::text::TextRequest;
use lunkeep_common::pdu::{InitiatorPdu, InitiatorTaskTag, Pdu, TargetTransferTag};
use lunkeep_common::scsi::Lun;
use lunkeep_common::serial::{CmdSn, DataSn, StatSn};
use lunkeep_common::text::{Key, Pairs, TextBounds, TextReceiver};

use super::task::AbortCause;
use super::{Event, FullFeature, Phase, SessionError, SubmitError, TaskFailure, Ticket};

/// An outstanding request other than a SCSI command.
#[derive(Debug)]
pub(super) struct Exchange {
    pub(super) deadline: Instant,
    pub(super) kind: Kind,
    /// The connection that the request was sent on.
    pub(super) cid: Cid,
    /// The PDU and its last send time, kept for retransmission above error recovery level 0.
    pub(super) request: Option<(InitiatorPdu, Instant)>,
    /// Number of connections dropped because this request timed out on them.
    pub(super) given_up: u32,
}

#[derive(Debug)]
pub(super) enum Kind {
    Ping,
    /// ABORT TASK for one of our tasks.
    Abort {
        task: InitiatorTaskTag,
    },
    /// A task management function requested by the caller.
    Management {
        ticket: Ticket,
        function: TaskManagementFunction,
        lun: Lun,
        before: CmdSn,
    },
    Text {
        ticket: Ticket,
        receiver: TextReceiver,
        rounds: u32,
    },
    /// An empty Text Request, in response to the target's request for a negotiation.
    Renegotiation,
    Logout,
    /// A logout of only the connection that it is sent on.
    LeaveConnection,
    /// Removes a lost connection, so that its tasks can be reassigned.
    RemoveConnection {
        cid: Cid,
    },
    /// TASK REASSIGN.
    Reassign {
        task: InitiatorTaskTag,
    },
}

impl Kind {
    /// The request's name, for timeout messages.
    pub(super) const fn name(&self) -> &'static str {
        match self {
            Self::Ping => "NOP-Out",
            Self::Abort { .. } => "ABORT TASK",
            Self::Management { .. } => "a task management function",
            Self::Text { .. } | Self::Renegotiation => "a Text Request",
            Self::Logout => "the logout",
            Self::LeaveConnection => "the logout of a connection",
            Self::RemoveConnection { .. } => "the removal of a lost connection",
            Self::Reassign { .. } => "TASK REASSIGN",
        }
    }
}

impl FullFeature {
    /// Sends a task management function for a logical unit or the whole target. For a single task, see
    /// [`FullFeature::abort`]. Affected tasks of this session end as [`TaskFailure::Aborted`].
    ///
    /// # Errors
    /// [`SubmitError::Ending`] if the session is logging out.
    pub fn manage(
        &mut self,
        function: TaskManagementFunction,
        lun: Lun,
        now: Instant,
    ) -> Result<Ticket, SubmitError> {
        self.check_open()?;
        let ticket = self.new_ticket();
        let kind = Kind::Management { ticket, function, lun, before: self.cmd_sn };
        self.send_management(function, lun, None, kind, now);
        Ok(ticket)
    }

    /// Sends a text request, and collects the target's complete response.
    ///
    /// # Errors
    /// [`SubmitError::Ending`] if the session is logging out. [`SubmitError::TooLong`] if the text exceeds
    /// the 512 bytes that every target accepts.
    pub fn text(&mut self, pairs: &Pairs, now: Instant) -> Result<Ticket, SubmitError> {
        self.check_open()?;
        let data = pairs.encode();
        if data.len() > DATA_SEGMENT_LEN_MIN as usize {
            return Err(SubmitError::TooLong { len: data.len(), limit: DATA_SEGMENT_LEN_MIN });
        }
        let ticket = self.new_ticket();
        let listing = pairs.get(Key::SendTargets).is_some();
        let bounds = if listing { TextBounds::LISTING } else { TextBounds::NEGOTIATION };
        let itt = self.begin(Kind::Text { ticket, receiver: TextReceiver::within(bounds), rounds: 0 }, now);
        self.send_text(itt, Lun(0), TargetTransferTag::RESERVED, data);
        Ok(ticket)
    }

    /// Rejects new requests, and logs out once the outstanding ones have ended.
    pub fn logout(&mut self, now: Instant) {
        if self.phase == Phase::Open {
            self.phase = Phase::Ending;
            self.log_out_if_idle(now);
        }
    }

    /// Sends a pending logout once no request is outstanding.
    pub(super) fn log_out_if_idle(&mut self, now: Instant) {
        let waits = |exchange: &Exchange| !matches!(exchange.kind, Kind::Ping | Kind::Renegotiation);
        if self.phase != Phase::Ending || !self.tasks.is_empty() || self.exchanges.values().any(waits) {
            return;
        }
        self.phase = Phase::LoggingOut;
        let itt = self.begin(Kind::Logout, now);
        let header = LogoutRequest {
            immediate: true,
            reason: LogoutReason::CloseSession,
            itt,
            cid: self.main_cid(),
            cmd_sn: CmdSn(0),
            exp_stat_sn: StatSn(0),
        };
        self.send_request(itt, Pdu::new(header).into());
    }

    /// Logs out the idle connections that the target has asked to close. The session continues on the others.
    pub(super) fn leave_connections_if_idle(&mut self, now: Instant) {
        if self.phase != Phase::Open || !self.links.iter().any(|link| link.logout_requested) {
            return;
        }
        let waits = |exchange: &Exchange| !matches!(exchange.kind, Kind::Ping);
        let busy = |cid: Cid| {
            self.tasks.values().any(|task| task.sent.is_some() && task.cid == cid)
                || self.exchanges.values().any(|exchange| exchange.cid == cid && waits(exchange))
        };
        let wanted = self.links.iter().filter(|link| link.logout_requested && !busy(link.cid));
        let wanted: Vec<Cid> = wanted.map(|link| link.cid).collect();
        for cid in wanted {
            let itt = self.begin_on(cid, Kind::LeaveConnection, now);
            let header = LogoutRequest {
                immediate: true,
                reason: LogoutReason::CloseConnection,
                itt,
                cid,
                cmd_sn: CmdSn(0),
                exp_stat_sn: StatSn(0),
            };
            self.send_request(itt, Pdu::new(header).into());
        }
    }

    /// Whether a logout of only this connection is outstanding.
    pub(super) fn is_leaving(&self, cid: Cid) -> bool {
        let leaves =
            |exchange: &Exchange| exchange.cid == cid && matches!(exchange.kind, Kind::LeaveConnection);
        self.exchanges.values().any(leaves)
    }

    /// Aborts a task: locally if it was not sent, and else with ABORT TASK.
    pub(super) fn abort_task(&mut self, itt: InitiatorTaskTag, cause: AbortCause, now: Instant) {
        let Some(task) = self.tasks.get_mut(&itt) else { return };
        let Some(ref_cmd_sn) = task.sent else {
            self.end_task(itt, Err(failure(cause, false)));
            return self.log_out_if_idle(now);
        };
        let under_way = task.abort.is_some();
        // Overwrite any earlier cause, so that a task that times out during the caller's abort is reported as
        // timed out.
        task.abort = Some(cause);
        let lun = task.lun;
        if !under_way {
            let function = TaskManagementFunction::AbortTask;
            self.send_management(function, lun, Some((itt, ref_cmd_sn)), Kind::Abort { task: itt }, now);
        }
    }

    fn send_management(
        &mut self,
        function: TaskManagementFunction,
        lun: Lun,
        task: Option<(InitiatorTaskTag, CmdSn)>,
        kind: Kind,
        now: Instant,
    ) {
        let itt = self.begin(kind, now);
        let (referenced_task_tag, ref_cmd_sn) = task.unwrap_or((InitiatorTaskTag::RESERVED, CmdSn(0)));
        let header = TaskManagementRequest {
            immediate: true,
            function,
            lun,
            itt,
            referenced_task_tag,
            cmd_sn: CmdSn(0),
            exp_stat_sn: StatSn(0),
            ref_cmd_sn,
            exp_data_sn: DataSn(0),
        };
        self.send_request(itt, Pdu::new(header).into());
    }

    /// Handles a task management response.
    pub(super) fn management_answered(
        &mut self,
        itt: InitiatorTaskTag,
        result: TaskManagementResult,
        now: Instant,
    ) -> Result<(), SessionError> {
        use TaskManagementResult as R;
        let Some(exchange) = self.exchanges.remove(&itt) else { return Ok(()) };
        let Exchange { kind, deadline, cid, request, given_up } = exchange;
        match kind {
            Kind::Abort { task: tag } => {
                let (recovers, answer) = (self.recovers(), self.timing.answer);
                let Some(task) = self.tasks.get_mut(&tag) else { return Ok(()) };
                let cause = task.abort.take().unwrap_or(AbortCause::Caller);
                match (result, cause) {
                    // Above error recovery level 0, the task's status may still arrive or be retransmitted,
                    // so wait for it.
                    (R::TaskDoesNotExist, _) if recovers && !task.reported_missing => {
                        task.reported_missing = true;
                        task.deadline = task.deadline.max(now + answer);
                    }
                    (R::TaskDoesNotExist, AbortCause::Time) if recovers => {
                        return Err(SessionError::NotAborted { result });
                    }
                    (R::TaskDoesNotExist, AbortCause::Caller) if recovers => {}
                    // End the task as aborted. If it had completed, its status would have arrived on the same
                    // connection before this response.
                    (R::FunctionComplete | R::TaskDoesNotExist, _) => {
                        self.end_task(tag, Err(failure(cause, true)));
                    }
                    // The abort was refused, and the command keeps running.
                    (_, AbortCause::Caller) => {}
                    (result, AbortCause::Time) => return Err(SessionError::NotAborted { result }),
                }
            }
            Kind::Management { ticket, function, lun, before } => {
                if result == R::FunctionComplete {
                    self.end_tasks_of(function, lun, before);
                }
                self.events.push_back(Event::Management { ticket, result });
            }
            Kind::Reassign { task } => self.reassigned(task, result, now),
            other => {
                self.exchanges.insert(itt, Exchange { kind: other, deadline, cid, request, given_up });
                return Err(SessionError::UnexpectedPdu {
                    name: "a task management response to another request",
                });
            }
        }
        self.log_out_if_idle(now);
        Ok(())
    }

    /// Ends the tasks that a task management function has aborted, since the target sends no status for them
    /// (RFC 7143 §4.2.3.3).
    fn end_tasks_of(&mut self, function: TaskManagementFunction, lun: Lun, before: CmdSn) {
        use TaskManagementFunction as F;
        let ends = |task_lun: Lun| match function {
            F::AbortTaskSet | F::ClearTaskSet | F::LogicalUnitReset => task_lun == lun,
            F::TargetWarmReset | F::TargetColdReset => true,
            _ => false,
        };
        let mut ended: Vec<_> = self
            .tasks
            .iter()
            .filter_map(|(&tag, task)| {
                Some((task.sent?, tag)).filter(|&(sn, _)| ends(task.lun) && sn < before)
            })
            .collect();
        ended.sort_by_key(|(sn, _)| sn.distance_from(before));
        for (_, tag) in ended {
            self.end_task(tag, Err(TaskFailure::Aborted));
        }
    }

    pub(super) fn send_text(&mut self, itt: InitiatorTaskTag, lun: Lun, ttt: TargetTransferTag, data: Bytes) {
        let header = TextRequest {
            immediate: true,
            is_final: true,
            continues: false,
            lun,
            itt,
            ttt,
            cmd_sn: CmdSn(0),
            exp_stat_sn: StatSn(0),
        };
        self.send_request(itt, Pdu::with_data(header, data).into());
    }

    /// Sends a NOP-Out ping on a connection.
    pub(super) fn ping(&mut self, cid: Cid, now: Instant) -> InitiatorTaskTag {
        let itt = self.begin_on(cid, Kind::Ping, now);
        let header = nop(Lun(0), itt, TargetTransferTag::RESERVED);
        self.send_request(itt, Pdu::new(header).into());
        self.ping_sent(cid, now);
        itt
    }

    /// Queues an exchange's request on its connection, and keeps a copy if it may need retransmission.
    pub(super) fn send_request(&mut self, itt: InitiatorTaskTag, pdu: InitiatorPdu) {
        let (recovers, now) = (self.recovers(), self.now);
        let Some(exchange) = self.exchanges.get_mut(&itt) else { return };
        let cid = exchange.cid;
        if recovers {
            exchange.request = Some((pdu.clone(), now));
        }
        self.push_urgent(cid, pdu);
    }

    /// Queues an immediate PDU on a connection.
    pub(super) fn push_urgent(&mut self, cid: Cid, pdu: InitiatorPdu) {
        if let Some(link) = self.link_mut(cid) {
            link.urgent.push_back(pdu);
        }
    }

    /// Starts a non-SCSI request. ABORT TASK uses its task's connection if that is still open; all other
    /// requests use the main connection.
    pub(super) fn begin(&mut self, kind: Kind, now: Instant) -> InitiatorTaskTag {
        let of_task = match &kind {
            Kind::Abort { task } => self.tasks.get(task).map(|task| task.cid),
            _ => None,
        };
        let cid = of_task.filter(|&cid| self.link(cid).is_some()).unwrap_or_else(|| self.main_cid());
        self.begin_on(cid, kind, now)
    }

    pub(super) fn begin_on(&mut self, cid: Cid, kind: Kind, now: Instant) -> InitiatorTaskTag {
        let itt = self.new_ticket().tag();
        self.now = now;
        let limit = if matches!(kind, Kind::Ping) { self.timing.ping } else { self.timing.answer };
        let deadline = now + limit;
        let exchange = Exchange { deadline, kind, cid, request: None, given_up: 0 };
        self.exchanges.insert(itt, exchange);
        itt
    }
}

pub(super) fn nop(lun: Lun, itt: InitiatorTaskTag, ttt: TargetTransferTag) -> NopOut {
    NopOut { immediate: true, lun, itt, ttt, cmd_sn: CmdSn(0), exp_stat_sn: StatSn(0) }
}

const fn failure(cause: AbortCause, sent: bool) -> TaskFailure {
    match cause {
        AbortCause::Caller => TaskFailure::Aborted,
        AbortCause::Time => TaskFailure::TimedOut { sent },
    }
}
