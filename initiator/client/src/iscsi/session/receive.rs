//! Handles PDUs from the target.

use std::time::Instant;

use bytes::{Bytes, BytesMut};
use lunkeep_common::deviation::Deviation;
use lunkeep_common::login::TaskReporting;
use lunkeep_common::name::Cid;
use lunkeep_common::pdu::async_message::{AsyncEvent, AsyncMessage};
use lunkeep_common::pdu::data_in::DataIn;
use lunkeep_common::pdu::logout::{LogoutResponse, LogoutResult};
use lunkeep_common::pdu::nop::NopIn;
use lunkeep_common::pdu::r2t::R2t;
use lunkeep_common::pdu::reject::Reject;
use lunkeep_common::pdu::scsi_response::{ScsiResponse, ServiceResponse, split_sense};
use lunkeep_common::pdu::text::TextResponse;
use lunkeep_common::pdu::{
    BHS_LEN, Bhs, Header, InitiatorHeader, InitiatorTaskTag, Pdu, TargetHeader, TargetPdu, TargetTransferTag,
};
use lunkeep_common::scsi::Lun;
use lunkeep_common::serial::{CmdSn, StatSn};
use tracing::{debug, warn};

use super::data_in::Segment;
use super::exchange::{Exchange, Kind, nop};
use super::{Event, FullFeature, Phase, SessionError, TaskFailure, TextFailure};
use crate::iscsi::commands::Completion;
use crate::limits::TEXT_ROUNDS_MAX;

impl FullFeature {
    /// Handles a PDU received on a connection.
    ///
    /// # Errors
    /// Fails if the PDU violates the protocol or otherwise ends the session.
    pub fn handle_pdu(&mut self, cid: Cid, pdu: TargetPdu, now: Instant) -> Result<(), SessionError> {
        if !self.note_activity(cid, now) {
            return Ok(());
        }
        let TargetPdu { header, data, .. } = pdu;
        match header {
            TargetHeader::DataIn(header) => self.data_in(cid, &header, Segment::Apart(data))?,
            TargetHeader::ScsiResponse(header) => self.response(cid, &header, &data)?,
            TargetHeader::R2t(header) => self.r2t(cid, &header)?,
            TargetHeader::NopIn(header) => self.nop_in(cid, &header)?,
            TargetHeader::TaskManagementResponse(header) => {
                self.update_window(header.exp_cmd_sn, header.max_cmd_sn);
                if self.consume(cid, header.stat_sn) {
                    self.management_answered(header.itt, header.response, now)?;
                }
            }
            TargetHeader::TextResponse(header) => self.text_response(cid, &header, &data, now)?,
            TargetHeader::LogoutResponse(header) => self.logged_out(cid, &header, now)?,
            TargetHeader::AsyncMessage(header) => self.message(cid, header, data, now)?,
            TargetHeader::Reject(header) => self.reject(cid, &header, &data)?,
            header @ TargetHeader::LoginResponse(_) => {
                return Err(SessionError::UnexpectedPdu { name: header.name() });
            }
        }
        self.after_pdu(now);
        Ok(())
    }

    fn after_pdu(&mut self, now: Instant) {
        for note in self.deviations.take() {
            warn!(deviation = %note, "accepted a deviation from RFC 7143");
        }
        self.log_out_if_idle(now);
        self.leave_connections_if_idle(now);
    }

    /// If `bhs` is the header of a command's next Data-In PDU, returns the destination buffer for its data.
    /// Pass the filled buffer to [`FullFeature::handle_data_in`], or drop it if the connection is lost.
    pub fn place(&mut self, bhs: &Bhs) -> Option<BytesMut> {
        let Ok(TargetHeader::DataIn(header)) = TargetHeader::decode(bhs) else { return None };
        self.tasks.get_mut(&header.itt)?.data_in.place(&header, &mut self.memory)
    }

    /// Handles a Data-In PDU whose data was received into a buffer from [`FullFeature::place`].
    ///
    /// # Errors
    /// Fails if the PDU violates the protocol, which ends the session.
    pub fn handle_data_in(
        &mut self,
        cid: Cid,
        header: &DataIn,
        data: BytesMut,
        now: Instant,
    ) -> Result<(), SessionError> {
        if self.note_activity(cid, now) {
            self.data_in(cid, header, Segment::InPlace(data))?;
            self.after_pdu(now);
        }
        Ok(())
    }

    /// Records activity on a connection. Returns false if the PDU must be ignored, because the connection is
    /// gone or the Logout Response has arrived (RFC 7143 §11.15).
    fn note_activity(&mut self, cid: Cid, now: Instant) -> bool {
        self.now = now;
        if self.phase == Phase::Ended {
            return false;
        }
        self.handle_bytes(cid, now);
        self.link(cid).is_some()
    }

    fn logged_out(&mut self, cid: Cid, header: &LogoutResponse, now: Instant) -> Result<(), SessionError> {
        self.update_window(header.exp_cmd_sn, header.max_cmd_sn);
        if !self.consume(cid, header.stat_sn) {
            return Ok(());
        }
        match self.exchanges.remove(&header.itt).map(|exchange| exchange.kind) {
            Some(Kind::Logout) => {}
            Some(Kind::LeaveConnection) if header.response == LogoutResult::Closed => {
                self.forget_connection(cid);
                return Ok(());
            }
            Some(Kind::LeaveConnection) => {
                return Err(SessionError::LogoutRefused { result: header.response });
            }
            Some(Kind::RemoveConnection { cid: lost }) => {
                return self.connection_removed(lost, header.response, now);
            }
            None if self.recovers() => return Ok(()),
            _ => return Err(SessionError::UnexpectedPdu { name: "an unsolicited logout response" }),
        }
        self.phase = Phase::Ended;
        if header.response != LogoutResult::Closed {
            return Err(SessionError::LogoutRefused { result: header.response });
        }
        self.events.push_back(Event::LoggedOut);
        Ok(())
    }

    /// Updates the command window. MaxCmdSN never decreases, and is ignored if inconsistent with ExpCmdSN
    /// (RFC 7143 §4.2.2.1).
    fn update_window(&mut self, exp: CmdSn, max: CmdSn) {
        if max.next() < exp {
            return;
        }
        if exp > self.exp_cmd_sn {
            self.exp_cmd_sn = exp;
        }
        if max > self.max_cmd_sn {
            self.max_cmd_sn = max;
        }
    }

    /// Records a StatSN, and returns whether it is new. At recovery level 0, every status is.
    fn consume(&mut self, cid: Cid, found: StatSn) -> bool {
        let recovers = self.recovers();
        let Some(link) = self.link_mut(cid) else { return false };
        let expected = link.exp_stat_sn;
        if found != expected && !recovers {
            link.renumber(found.next());
            self.deviations.note(Deviation::WrongNumber, SessionError::StatSn { expected, found });
            return true;
        }
        let new = link.take_status(found);
        if found != expected {
            self.request_missing_status(cid);
        }
        new
    }

    fn data_in(&mut self, cid: Cid, header: &DataIn, data: Segment) -> Result<(), SessionError> {
        self.update_window(header.exp_cmd_sn, header.max_cmd_sn);
        let (itt, recovers) = (header.itt, self.recovers());
        if let Some(task) = self.tasks.get_mut(&itt) {
            let (buffer, memory) = (&mut task.data_in, &mut self.memory);
            let taken = if recovers {
                buffer.push_or_keep(header, data, memory)
            } else {
                buffer.push(header, data, memory, &mut self.deviations)
            };
            taken.map_err(|fault| SessionError::DataIn { itt, fault })?;
            if header.acknowledge && recovers && header.status.is_none() {
                task.acknowledge = Some((header.lun, header.ttt));
            }
        } else if header.status.is_none() {
            return late("Data-In", itt);
        }
        match header.response() {
            // Handle the status in a Data-In like a separate SCSI Response, since earlier data may be
            // missing.
            Some(response) => self.response(cid, &response, &Bytes::new()),
            None if recovers => self.after_data_in(cid, itt),
            None => Ok(()),
        }
    }

    pub(super) fn response(
        &mut self,
        cid: Cid,
        header: &ScsiResponse,
        segment: &Bytes,
    ) -> Result<(), SessionError> {
        self.update_window(header.exp_cmd_sn, header.max_cmd_sn);
        let itt = header.itt;
        if self.recovers() && self.waits_for_data(cid, header, segment) {
            return Ok(());
        }
        if !self.consume(cid, header.stat_sn) {
            return Ok(());
        }
        let Some(task) = self.take_task(itt) else {
            return late("SCSI Response", itt);
        };
        let result = match (header.response, split_sense(segment)) {
            (ServiceResponse::CommandCompleted, Ok((sense, _))) => Ok(Completion {
                status: header.status,
                sense: Bytes::copy_from_slice(&sense),
                data: task.data_in.finish(&mut self.memory),
                residual: header.residual,
            }),
            (ServiceResponse::CommandCompleted, Err(error)) => Err(TaskFailure::Response(error)),
            (ServiceResponse::TargetFailure, _) => Err(TaskFailure::Target { response: 0x01 }),
            (ServiceResponse::Vendor(response), _) => Err(TaskFailure::Target { response }),
        };
        self.events.push_back(Event::Command { ticket: task.ticket, result });
        Ok(())
    }

    fn r2t(&mut self, cid: Cid, header: &R2t) -> Result<(), SessionError> {
        self.update_window(header.exp_cmd_sn, header.max_cmd_sn);
        let (itt, recovers) = (header.itt, self.recovers());
        if recovers {
            self.note_next_stat_sn(cid, header.stat_sn);
        }
        let (max_burst, outstanding) =
            (self.parameters.max_burst_length, self.parameters.max_outstanding_r2t);
        let Some(task) = self.tasks.get_mut(&itt) else {
            return late("R2T", itt);
        };
        let idle = !task.has_data_to_send();
        let taken = task
            .solicit(header, max_burst, outstanding, recovers, &mut self.deviations)
            .map_err(|fault| SessionError::R2t { itt, fault })?;
        let Some(link) = self.link_mut(cid) else { return Ok(()) };
        if recovers && taken {
            // A new R2T means that the target has abandoned the rest of the previous burst.
            link.forget(itt);
        }
        if idle || recovers && taken {
            link.solicited.push_back(itt);
        }
        Ok(())
    }

    fn nop_in(&mut self, cid: Cid, header: &NopIn) -> Result<(), SessionError> {
        self.update_window(header.exp_cmd_sn, header.max_cmd_sn);
        let has_tag = header.itt != InitiatorTaskTag::RESERVED;
        if has_tag && !self.recovers() && !self.exchanges.contains_key(&header.itt) {
            self.deviations.note(Deviation::WrongNumber, "a NOP-In has a task tag, but matches no NOP-Out");
        } else if has_tag {
            if !self.consume(cid, header.stat_sn) {
                return Ok(());
            }
            return match self.exchanges.remove(&header.itt) {
                Some(Exchange { kind: Kind::Ping, .. }) => {
                    self.ping_answered(cid);
                    Ok(())
                }
                None if self.recovers() => Ok(()),
                _ => Err(SessionError::UnexpectedPdu { name: "a NOP-In that matches no NOP-Out" }),
            };
        }
        if self.recovers() {
            self.note_next_stat_sn(cid, header.stat_sn);
        }
        if header.ttt != TargetTransferTag::RESERVED {
            let answer = nop(header.lun, InitiatorTaskTag::RESERVED, header.ttt);
            self.push_urgent(cid, Pdu::new(answer).into());
        }
        Ok(())
    }

    fn text_response(
        &mut self,
        cid: Cid,
        header: &TextResponse,
        data: &[u8],
        now: Instant,
    ) -> Result<(), SessionError> {
        self.update_window(header.exp_cmd_sn, header.max_cmd_sn);
        if !self.consume(cid, header.stat_sn) {
            return Ok(());
        }
        let itt = header.itt;
        let broken = |rule| Err(SessionError::Text { itt, rule });
        let more = !header.is_final;
        if more && header.ttt == TargetTransferTag::RESERVED {
            return broken(
                "the response is incomplete, but has no Target Transfer Tag to continue it (11.11.4)",
            );
        }
        match self.exchanges.remove(&itt).map(|exchange| exchange.kind) {
            Some(Kind::Text { ticket, mut receiver, rounds }) => {
                if rounds >= TEXT_ROUNDS_MAX {
                    return broken("the text response is too long");
                }
                // Buffer all but the last piece unparsed, because a key-value pair may be split anywhere.
                let result = match receiver.push(data, more, &mut self.deviations) {
                    Ok(None) => {
                        let deadline = now + self.timing.answer;
                        let kind = Kind::Text { ticket, receiver, rounds: rounds + 1 };
                        let exchange = Exchange { deadline, kind, cid, request: None, given_up: 0 };
                        self.exchanges.insert(itt, exchange);
                        self.send_text(itt, header.lun, header.ttt, Bytes::new());
                        return Ok(());
                    }
                    Ok(Some(pairs)) => Ok(pairs),
                    Err(error) => Err(TextFailure::Text(error)),
                };
                self.events.push_back(Event::Text { ticket, result });
                Ok(())
            }
            None if self.recovers() => Ok(()),
            // We have nothing to negotiate, and ignore the target's proposals.
            Some(Kind::Renegotiation) => Ok(()),
            _ => broken("no text request is outstanding"),
        }
    }

    fn message(
        &mut self,
        cid: Cid,
        message: AsyncMessage,
        data: Bytes,
        now: Instant,
    ) -> Result<(), SessionError> {
        self.update_window(message.exp_cmd_sn, message.max_cmd_sn);
        if !self.consume(cid, message.stat_sn) {
            return Ok(());
        }
        match message.event {
            AsyncEvent::LogoutRequested => {
                if let Some(link) = self.link_mut(cid) {
                    link.logout_requested = true;
                }
                // The request applies to this connection. Log out the whole session only if the target has
                // requested a logout on every connection (RFC 7143 §11.9.1).
                if self.links.iter().all(|link| link.logout_requested) {
                    if self.last_word {
                        // The caller will start the logout. Clear the per-connection flags, so that it can
                        // still send commands until then.
                        self.links.iter_mut().for_each(|link| link.logout_requested = false);
                        self.logout_wanted = true;
                    } else {
                        self.logout(now);
                    }
                }
            }
            // Parameter1 is the CID of the dropped connection. Treat that connection as lost now, unless it
            // carried this message, in which case wait for it to close.
            AsyncEvent::ConnectionDropped if self.keeps_tasks() => {
                let dropped = Cid(message.parameter1);
                if dropped != cid && self.link(dropped).is_some() {
                    self.lose_connection(dropped, now)?;
                }
            }
            event @ (AsyncEvent::ConnectionDropped | AsyncEvent::SessionDropped) => {
                return Err(SessionError::Dropped {
                    event,
                    time2wait: message.parameter2,
                    time2retain: message.parameter3,
                });
            }
            AsyncEvent::NegotiationRequested => {
                let itt = self.begin(Kind::Renegotiation, now);
                self.send_text(itt, Lun(0), TargetTransferTag::RESERVED, Bytes::new());
            }
            // The target has terminated the LUN's tasks. Acknowledge that with a NOP-Out (RFC 7143 §11.9.1).
            AsyncEvent::TasksTerminated if self.parameters.task_reporting == TaskReporting::FastAbort => {
                self.tasks_terminated(cid, message.lun);
                let known = nop(message.lun, InitiatorTaskTag::RESERVED, TargetTransferTag::RESERVED);
                self.push_urgent(cid, Pdu::new(known).into());
            }
            AsyncEvent::TasksTerminated => {
                return Err(SessionError::UnexpectedPdu {
                    name: "a FastAbort asynchronous message, which was not negotiated",
                });
            }
            AsyncEvent::ScsiEvent | AsyncEvent::Vendor(_) => {}
        }
        self.events.push_back(Event::Message { message, data });
        Ok(())
    }

    /// Handles a Reject. The session survives only if the rejection cannot leave a gap in the command
    /// sequence.
    fn reject(&mut self, cid: Cid, header: &Reject, data: &[u8]) -> Result<(), SessionError> {
        self.update_window(header.exp_cmd_sn, header.max_cmd_sn);
        if !self.consume(cid, header.stat_sn) {
            return Ok(());
        }
        let reason = header.reason;
        let opcode = data.first().map_or(0xff, |byte| byte & 0x3f);
        let fatal = Err(SessionError::Rejected { opcode, reason });
        let Some(Ok(rejected)) = data.first_chunk::<BHS_LEN>().map(InitiatorHeader::decode) else {
            return fatal;
        };
        if self.recovers() && self.is_recoverable_reject(&rejected, reason) {
            return Ok(());
        }
        match rejected {
            InitiatorHeader::ScsiCommand(command) if header.exp_cmd_sn > command.cmd_sn => {
                self.end_task(command.itt, Err(TaskFailure::Rejected { reason }));
                Ok(())
            }
            // Keep the task after a rejected Data-Out, because the target still sends its status
            // (RFC 7143 §7.8).
            InitiatorHeader::DataOut(_) => Ok(()),
            InitiatorHeader::TextRequest(request) => match self.exchanges.remove(&request.itt) {
                Some(Exchange { kind: Kind::Text { ticket, .. }, .. }) => {
                    let result = Err(TextFailure::Rejected { reason });
                    self.events.push_back(Event::Text { ticket, result });
                    Ok(())
                }
                Some(Exchange { kind: Kind::Renegotiation, .. }) => Ok(()),
                _ => fatal,
            },
            _ => fatal,
        }
    }
}

/// Ignores a PDU for a task that has ended. PDUs that were in flight during an abort still arrive.
fn late(what: &'static str, itt: InitiatorTaskTag) -> Result<(), SessionError> {
    debug!(what, itt = itt.0, "dropped: the task has ended");
    Ok(())
}
