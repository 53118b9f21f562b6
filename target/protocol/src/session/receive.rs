//! Receives PDUs from the initiator: CmdSN ordering and dispatch (RFC 7143 §4.2.2.1, §11).

use std::time::Instant;

use bytes::Bytes;
use lunkeep_common::deviation::Deviation;
use lunkeep_common::name::Cid;
use lunkeep_common::pdu::framer::RawPdu;
use lunkeep_common::pdu::logout::{LogoutReason, LogoutResult};
use lunkeep_common::pdu::reject::RejectReason;
use lunkeep_common::pdu::{
    Ahs, Bhs, DataOut, InitiatorHeader, InitiatorPdu, InitiatorTaskTag, LogoutRequest, NopOut, Pdu,
    ScsiCommand, TargetTransferTag,
};
use lunkeep_common::scsi::{Asc, Sense, SenseKey, Status};
use lunkeep_common::serial::{CmdSn, StatSn};
use lunkeep_common::window::Arrival;
use smallvec::SmallVec;

use super::data_out::{DataOutTransfer, Taken};
use super::event::{Event, ScsiRequest};
use super::memory::{self, Admission, Leases};
use super::state::AfterLogout;
use super::task::{Task, TaskResult};
use super::transmit::{Item, LogoutEnds};
use super::{ConnectionFault, PendingRequest, Session, SessionKind};
use crate::budget::Owner;
use crate::limits;

/// Opcode bits of the first byte of a header (RFC 7143 §11.2.1.2).
const OPCODE_MASK: u8 = 0x3f;

/// I bit of the first byte of a header (RFC 7143 §11.2.1.1).
const IMMEDIATE: u8 = 0x40;

/// Opcodes of requests that do not consume a CmdSN.
const LOGIN_REQUEST: u8 = 0x03;
const DATA_OUT: u8 = 0x05;
const SNACK: u8 = 0x10;

/// A PDU's CmdSN and immediate flag.
struct Numbering {
    cmd_sn: CmdSn,
    immediate: bool,
}

impl Session {
    /// Processes a complete PDU from a connection.
    ///
    /// # Errors
    /// Fails on a login request, or if too many responses are unacknowledged. The caller must then send the
    /// queued PDUs and close the connection.
    pub fn handle_pdu(&mut self, cid: Cid, raw: RawPdu, now: Instant) -> Result<(), ConnectionFault> {
        match self.connection_mut(cid) {
            Some(connection) if !connection.finished => connection.record_activity(now),
            _ => return Ok(()),
        }
        let bhs = raw.bhs;
        let pdu = match self.decode(cid, raw) {
            Ok(pdu) => pdu,
            Err(reason) => {
                self.reject(cid, reason, bhs);
                self.check_backlog(cid)?;
                return self.skip_rejected(&bhs);
            }
        };
        if !matches!(pdu.header, InitiatorHeader::LoginRequest(_)) {
            self.acknowledge_status(cid, exp_stat_sn(&bhs));
        }
        self.check_backlog(cid)?;
        let Some(Numbering { cmd_sn, immediate }) = numbering(&pdu.header) else {
            return self.deliver(cid, bhs, pdu);
        };
        self.forget_cutoffs();
        if !immediate && self.is_beyond_window(cmd_sn) {
            return Ok(());
        }
        let arrival = self.window.arrive(cmd_sn, immediate);
        if self.is_aborted_by_tmf(&pdu.header) {
            return self.skip(arrival);
        }
        match arrival {
            Arrival::Deliver => {
                self.deliver(cid, bhs, pdu)?;
                self.deliver_held()
            }
            Arrival::Future => {
                self.hold(cmd_sn, cid, bhs, pdu);
                Ok(())
            }
            Arrival::Duplicate if self.take_rejected(cmd_sn) => self.replace_rejected(cid, cmd_sn, bhs, pdu),
            // Silently ignore a duplicate or out-of-window CmdSN (RFC 7143 §4.2.2.1).
            Arrival::Duplicate | Arrival::OutOfWindow => Ok(()),
        }
    }

    fn decode(&mut self, cid: Cid, mut raw: RawPdu) -> Result<InitiatorPdu, RejectReason> {
        self.repair(cid, &mut raw)?;
        let pdu = InitiatorPdu::decode(raw).map_err(|error| {
            if self.should_log_error() {
                tracing::warn!(cid = cid.0, %error, "rejected a PDU");
            }
            error.reject_reason()
        })?;
        if let Some(Numbering { cmd_sn, immediate: false }) = numbering(&pdu.header) {
            self.follow_cmd_sn(cmd_sn)?;
        }
        Ok(pdu)
    }

    /// Consumes the CmdSN of a request with an invalid header, so that later requests do not wait for it.
    fn skip_rejected(&mut self, bhs: &Bhs) -> Result<(), ConnectionFault> {
        let numbered = !matches!(bhs[0] & OPCODE_MASK, LOGIN_REQUEST | DATA_OUT | SNACK);
        if !numbered || bhs[0] & IMMEDIATE != 0 {
            return Ok(());
        }
        let cmd_sn = CmdSn(u32::from_be_bytes([bhs[24], bhs[25], bhs[26], bhs[27]]));
        let arrival = self.window.arrive(cmd_sn, false);
        if matches!(arrival, Arrival::Deliver | Arrival::Future) {
            self.keep_rejected(cmd_sn);
        }
        self.skip(arrival)
    }

    /// Skips a request that will not be executed, and delivers the requests that were waiting behind it.
    fn skip(&mut self, arrival: Arrival) -> Result<(), ConnectionFault> {
        if arrival == Arrival::Deliver {
            self.window.reopen();
            return self.deliver_held();
        }
        Ok(())
    }

    /// Remembers the CmdSN of a rejected request. By RFC 7143 §7.3 the request counts as not received, and
    /// the initiator should reuse its CmdSN. Few initiators do, so the session accepts a retry with this
    /// CmdSN, but does not delay later commands for the retry.
    fn keep_rejected(&mut self, cmd_sn: CmdSn) {
        if self.rejected.len() == limits::REJECTED_KEPT_MAX {
            self.rejected.pop_front();
        }
        self.rejected.push_back(cmd_sn);
    }

    fn replace_rejected(
        &mut self,
        cid: Cid,
        cmd_sn: CmdSn,
        bhs: Bhs,
        pdu: InitiatorPdu,
    ) -> Result<(), ConnectionFault> {
        if cmd_sn >= self.window.exp_cmd_sn() {
            // Earlier CmdSNs are still missing.
            self.hold(cmd_sn, cid, bhs, pdu);
            return Ok(());
        }
        self.window.take_beyond();
        self.deliver(cid, bhs, pdu)
    }

    fn take_rejected(&mut self, cmd_sn: CmdSn) -> bool {
        let found = self.rejected.iter().position(|&rejected| rejected == cmd_sn);
        found.and_then(|at| self.rejected.remove(at)).is_some()
    }

    /// Handles a PDU with a valid header and a data digest error.
    ///
    /// # Errors
    /// Returns [`ConnectionFault::DataDigest`] at error recovery level 0, unless the PDU is a Data-Out.
    pub fn handle_data_digest_error(
        &mut self,
        cid: Cid,
        bhs: Bhs,
        now: Instant,
    ) -> Result<(), ConnectionFault> {
        match self.connection_mut(cid) {
            Some(connection) if !connection.finished => connection.record_activity(now),
            _ => return Ok(()),
        }
        self.acknowledge_status(cid, exp_stat_sn(&bhs));
        self.reject(cid, RejectReason::DataDigestError, bhs);
        let opcode = bhs[0] & OPCODE_MASK;
        if opcode == DATA_OUT {
            self.lose_data(&DataOut::decode(&bhs));
        } else if !self.recovers() {
            return Err(ConnectionFault::DataDigest { opcode });
        }
        // The initiator retries the request with the same CmdSN (RFC 7143 §7.2.1).
        Ok(())
    }

    /// Handles a PDU that was discarded for a header digest error (RFC 7143 §7.7). The loss is detected
    /// later, by a sequence gap or a timeout.
    pub fn handle_lost_pdu(&mut self, cid: Cid, now: Instant) {
        if let Some(connection) = self.connection_mut(cid) {
            connection.record_activity(now);
        }
    }

    /// Handles a damaged Data-Out: requests the data again, or fails the task (RFC 7143 §7.8).
    fn lose_data(&mut self, header: &DataOut) {
        let Some(&handle) = self.by_itt.get(&header.itt) else { return };
        if self.is_stale(header.ttt) {
            return;
        }
        if !self.recovers() {
            let sense = Sense::new(SenseKey::AbortedCommand, Asc::PROTOCOL_SERVICE_CRC_ERROR);
            return self.fail_task(handle, sense);
        }
        let Some(task) = self.tasks.get_mut(&handle) else { return };
        if task.out.receive_damaged(header) == Taken::SequenceLost {
            self.recover_data(handle, false);
        }
    }

    /// Delivers commands that were waiting for the one just delivered.
    fn deliver_held(&mut self) -> Result<(), ConnectionFault> {
        while let Some(cmd_sn) = self.window.release() {
            match self.held.remove(&cmd_sn) {
                // Drop the held request without a response, because a later logout or task management
                // function has aborted it (RFC 7143 §11.14, §4.2.3.3).
                Some((cid, _, pdu, _))
                    if self.is_ended_by_logout(cid) || self.is_aborted_by_tmf(&pdu.header) =>
                {
                    if let InitiatorHeader::ScsiCommand(command) = &pdu.header {
                        self.early_data.remove(&command.itt);
                    }
                    self.window.reopen();
                }
                Some((cid, bhs, pdu, admission)) => self.execute(cid, bhs, pdu, None, admission)?,
                // Only free the window slot: the command was rejected, or was aborted while it waited behind
                // the CmdSN gap.
                None => self.window.reopen(),
            }
        }
        Ok(())
    }

    /// Executes a PDU that arrived in order.
    fn deliver(&mut self, cid: Cid, bhs: Bhs, mut pdu: InitiatorPdu) -> Result<(), ConnectionFault> {
        let after_logout = self.after_logout(cid, &pdu.header);
        let is_command = matches!(pdu.header, InitiatorHeader::ScsiCommand(_));
        let admission = if is_command { self.admit(&mut pdu) } else { Admission::Kept(None) };
        self.execute(cid, bhs, pdu, after_logout, admission)
    }

    /// Holds a PDU that arrived ahead of a CmdSN gap.
    fn hold(&mut self, cmd_sn: CmdSn, cid: Cid, bhs: Bhs, mut pdu: InitiatorPdu) {
        let admission = self.admit(&mut pdu);
        self.held.insert(cmd_sn, (cid, bhs, pdu, admission));
    }

    fn admit(&mut self, pdu: &mut InitiatorPdu) -> Admission {
        if matches!(&pdu.header, InitiatorHeader::ScsiCommand(command) if !self.flow.admits(command, pdu.data.len()))
        {
            pdu.data = Bytes::new();
            return Admission::Refused;
        }
        let first_burst_length = self.bursts.first_burst_length;
        let is_promised = self.takes_unsolicited();
        self.memory
            .as_ref()
            .map_or(Admission::Kept(None), |memory| memory.admit(pdu, first_burst_length, is_promised))
    }

    fn execute(
        &mut self,
        cid: Cid,
        bhs: Bhs,
        pdu: InitiatorPdu,
        after_logout: Option<AfterLogout>,
        admission: Admission,
    ) -> Result<(), ConnectionFault> {
        let Pdu { header, ahs, data } = pdu;
        let normal = self.kind == SessionKind::Normal;
        let place = numbering(&header).filter(|numbering| !numbering.immediate);
        let becomes_task =
            normal && after_logout.is_none() && matches!(header, InitiatorHeader::ScsiCommand(_));
        let outcome = match header {
            _ if after_logout == Some(AfterLogout::Refused) => Err(RejectReason::ProtocolError),
            _ if after_logout == Some(AfterLogout::Dropped) => Ok(()),
            InitiatorHeader::NopOut(_) | InitiatorHeader::TextRequest(_)
                if matches!(admission, Admission::Refused) =>
            {
                Err(RejectReason::LongOperationReject)
            }
            InitiatorHeader::NopOut(nop) => self.receive_nop(cid, &nop, data),
            InitiatorHeader::TextRequest(text) => self.receive_text(cid, &text, &data),
            InitiatorHeader::LogoutRequest(logout) => self.receive_logout(cid, &logout),
            InitiatorHeader::LoginRequest(_) => {
                self.reject(cid, RejectReason::ProtocolError, bhs);
                return Err(ConnectionFault::LoginInFullFeature);
            }
            InitiatorHeader::ScsiCommand(command) if normal => {
                self.receive_command(cid, command, &ahs, data, admission)
            }
            InitiatorHeader::DataOut(header) if normal => self.receive_data_out(cid, &header, data),
            InitiatorHeader::TaskManagementRequest(request) if normal => {
                self.receive_task_management(cid, &request)
            }
            InitiatorHeader::SnackRequest(snack) if normal && self.recovers() => {
                self.receive_snack(cid, &snack)
            }
            // RFC 7143 §11.16: at error recovery level 0 SNACK is a protocol error.
            InitiatorHeader::SnackRequest(_) if normal => Err(RejectReason::ProtocolError),
            // RFC 7143 §4.3: a discovery session serves text and logout.
            _ => Err(RejectReason::CommandNotSupported),
        };
        // A task keeps its command window slot until its response. Other requests release theirs at once.
        if let Some(Numbering { cmd_sn, .. }) = place
            && !(becomes_task && outcome.is_ok())
        {
            self.window.reopen();
            if outcome.is_err() {
                self.keep_rejected(cmd_sn);
            }
        }
        if let Err(reason) = outcome {
            if self.should_log_error() {
                tracing::warn!(cid = cid.0, opcode = bhs[0] & OPCODE_MASK, %reason, "rejected a PDU");
            }
            self.reject(cid, reason, bhs);
        }
        Ok(())
    }

    pub(super) fn reject(&mut self, cid: Cid, reason: RejectReason, bhs: Bhs) {
        self.push(cid, Item::Reject { reason, bhs });
    }

    fn receive_nop(&mut self, cid: Cid, nop: &NopOut, data: Bytes) -> Result<(), RejectReason> {
        let Some(connection) = self.connection_mut(cid) else { return Ok(()) };
        if nop.ttt != TargetTransferTag::RESERVED && !connection.pong(nop.ttt) {
            tracing::debug!(cid = cid.0, ttt = nop.ttt.0, "NOP-Out answers no NOP-In");
        }
        if nop.itt != InitiatorTaskTag::RESERVED {
            // RFC 7143 §11.19.3: echo the data, truncated to the initiator's MaxRecvDataSegmentLength.
            let segment_max = connection.parameters.peer_max_recv_data_segment_length as usize;
            let data = data.slice(..data.len().min(segment_max));
            connection.push(Item::NopIn { answer_to: Some(nop.itt), ttt: TargetTransferTag::RESERVED, data });
        }
        self.advance_fences();
        Ok(())
    }

    fn receive_logout(&mut self, cid: Cid, logout: &LogoutRequest) -> Result<(), RejectReason> {
        self.begin_request(cid, logout.itt)?;
        let live = self.connection(logout.cid).is_some();
        let known = live || self.lost.iter().any(|&(lost, _)| lost == logout.cid);
        let recovery = logout.reason == LogoutReason::RemoveForRecovery;
        if recovery && self.parameters.error_recovery_level < 2 {
            // RFC 7143 §11.14.1: recovery needs error recovery level 2.
            self.logout_done(
                cid,
                logout.itt,
                LogoutResult::RecoveryNotSupported,
                LogoutEnds::OtherConnection,
            );
        } else if logout.reason != LogoutReason::CloseSession && !known {
            self.logout_done(cid, logout.itt, LogoutResult::CidNotFound, LogoutEnds::OtherConnection);
        } else {
            let session = logout.reason == LogoutReason::CloseSession;
            self.ending |= session;
            let subject = if session { cid } else { logout.cid };
            self.begin_logout(cid, logout);
            self.advance_fences();
            self.events.push_back(Event::Logout { cid, itt: logout.itt, reason: logout.reason, subject });
        }
        Ok(())
    }

    /// Registers a request other than a SCSI command. Rejects duplicate tags and excess requests.
    pub(super) fn begin_request(&mut self, cid: Cid, itt: InitiatorTaskTag) -> Result<(), RejectReason> {
        if itt == InitiatorTaskTag::RESERVED {
            return Err(RejectReason::InvalidPduField);
        }
        if self.by_itt.contains_key(&itt) || self.requests.contains_key(&itt) {
            return Err(RejectReason::TaskInProgress);
        }
        // Allow one extra request per task, because an initiator may abort all its commands at once.
        if self.requests.len() >= limits::REQUESTS_PER_SESSION_MAX + self.tasks.len() {
            return Err(RejectReason::ImmediateCommandReject);
        }
        self.requests.insert(itt, PendingRequest { cid, logs_out: None, aborts: None, is_fenced: false });
        Ok(())
    }

    fn receive_command(
        &mut self,
        cid: Cid,
        command: ScsiCommand,
        ahs: &[Ahs],
        immediate: Bytes,
        admission: Admission,
    ) -> Result<(), RejectReason> {
        // Take the command's buffered unsolicited data before any check can reject the command, so that a
        // later command with this tag does not get that data.
        let early_data = self.early_data.remove(&command.itt).unwrap_or_default();
        // RFC 7143 §4.2.2.1: the window does not cover immediate commands, so the target limits them itself.
        let immediate_tasks = self.tasks.values().filter(|task| !task.holds_window_slot && !task.is_hung);
        if command.immediate && immediate_tasks.count() >= limits::IMMEDIATE_COMMANDS_MAX {
            return Err(RejectReason::ImmediateCommandReject);
        }
        let itt = command.itt;
        if itt == InitiatorTaskTag::RESERVED {
            return Err(RejectReason::InvalidPduField);
        }
        if self.by_itt.contains_key(&itt) || self.requests.contains_key(&itt) {
            return Err(RejectReason::TaskInProgress);
        }
        let (expected_in, expected_out) = expected_lengths(&command, ahs);
        let unsolicited_follows = !command.is_final;
        self.check_unsolicited(&command, expected_out, &immediate)?;
        let is_acknowledged = self.connection(cid).is_some_and(|own| own.stat_sn == command.exp_stat_sn);
        self.serial = Some(is_acknowledged && self.tasks.is_empty());
        let handle = self.numbers.next();
        let cdb = SmallVec::from(&*command.full_cdb(ahs));
        let mut out = DataOutTransfer::new(expected_out, immediate, unsolicited_follows);
        let mut leases = Leases::default();
        let is_refused = matches!(admission, Admission::Refused);
        match admission {
            Admission::Kept(lease) => leases.unsolicited = lease,
            Admission::Refused => out.abandon(),
        }
        let mut data = out.hand_over();
        leases.attach(data.as_deref_mut().unwrap_or_default());
        self.tasks.insert(
            handle,
            Box::new(Task {
                handle,
                itt,
                cid,
                lun: command.lun,
                read: command.read,
                write: command.write,
                expected_in,
                expected_out,
                out,
                out_length: 0,
                delivered: false,
                solicited: 0,
                leases,
                is_exempt: memory::is_exempt(&command),
                holds_window_slot: !command.immediate,
                is_hung: false,
                owner: Owner::default(),
                answer: None,
                answering: false,
                is_fenced: false,
                answered: None,
                suspended_until: None,
                data_deadline: None,
            }),
        );
        // Release any completed task with this tag: by reusing the tag, the initiator shows that it is done
        // with that task.
        if let Some(old) = self.answered_by_itt.get(&itt).copied() {
            self.forget_answered(old);
        }
        self.by_itt.insert(itt, handle);
        if is_refused {
            // Return BUSY if the session has no other task on this LUN, because TASK SET FULL makes the
            // initiator wait for one of its own tasks to complete (SAM-5 §5.3.1).
            let has_others = self
                .tasks
                .values()
                .any(|task| task.lun == command.lun && !task.has_result() && task.handle != handle);
            self.complete(
                handle,
                TaskResult::without_data(if has_others { Status::TaskSetFull } else { Status::Busy }),
            );
            return Ok(());
        }
        self.events.push_back(Event::Command(ScsiRequest {
            task: handle,
            lun: command.lun,
            cdb,
            attribute: command.attribute,
            expected_in,
            expected_out,
            data,
            cid,
            cmd_sn: command.cmd_sn,
            exp_stat_sn: command.exp_stat_sn,
            knows_unit: false,
        }));
        for (header, data) in early_data {
            self.receive_data_out(cid, &header, data)?;
        }
        Ok(())
    }

    /// Checks ImmediateData, InitialR2T and FirstBurstLength (RFC 7143 §13.10, §13.11, §13.14). They only
    /// limit memory, for which `admit` has accounted.
    fn check_unsolicited(
        &mut self,
        command: &ScsiCommand,
        expected_out: u32,
        immediate: &Bytes,
    ) -> Result<(), RejectReason> {
        let wrong = if immediate.len() > expected_out as usize {
            return Err(RejectReason::ProtocolError);
        } else if !immediate.is_empty() && !self.parameters.immediate_data {
            "a command carries data despite ImmediateData=No"
        } else if immediate.len() > self.bursts.first_burst_length as usize {
            "a command carries more data than FirstBurstLength"
        } else if !command.is_final && self.parameters.initial_r2t {
            "a command announces Data-Out despite InitialR2T=Yes"
        } else {
            return Ok(());
        };
        self.tolerate(Deviation::UnsolicitedData, wrong)
    }

    fn receive_data_out(&mut self, cid: Cid, header: &DataOut, data: Bytes) -> Result<(), RejectReason> {
        let Some(&handle) = self.by_itt.get(&header.itt) else {
            if header.ttt == TargetTransferTag::RESERVED {
                self.keep_early_data(cid, header, data);
            }
            return self.receive_stale_data(header);
        };
        if self.is_stale(header.ttt) {
            return Ok(());
        }
        let (bursts, recovers) = (self.bursts, self.recovers());
        // Ignore data that arrives on a connection other than the task's, because it belongs to an earlier
        // command with this tag (RFC 7143 §4.2.2.1).
        let takes = |task: &&mut Box<Task>| task.cid == cid && !task.out.is_abandoned();
        let Some(task) = self.tasks.get_mut(&handle).filter(takes) else { return Ok(()) };
        let taken = if recovers {
            task.out.receive_or_recover(header, data, &bursts)
        } else {
            let mut header = header.clone();
            if !self.offer.is_strict {
                task.out.repair(&mut header, data.len(), &mut self.deviations);
            }
            task.out.receive(&header, data, &bursts).map(|()| Taken::Data)
        };
        match taken {
            Ok(Taken::Data) => {
                task.data_deadline = None;
                self.progress(handle);
            }
            Ok(Taken::Dropped) => {}
            Ok(Taken::SequenceLost) => self.recover_data(handle, false),
            Err(error) => {
                if self.should_log_error() {
                    tracing::warn!(itt = header.itt.0, %error, "command terminated because of invalid Data-Out");
                }
                self.fail_task(handle, error.sense());
            }
        }
        Ok(())
    }

    /// Buffers the unsolicited data of a command that waits behind a CmdSN gap. The missing command may still
    /// arrive on another connection.
    fn keep_early_data(&mut self, cid: Cid, header: &DataOut, data: Bytes) {
        // Buffer no more than the command announced, since only that much was charged to the memory budget.
        let announced =
            self.held.values().find_map(|(owner, _, pdu, admission)| match (&pdu.header, admission) {
                (InitiatorHeader::ScsiCommand(command), Admission::Kept(_))
                    if *owner == cid && command.itt == header.itt && !command.is_final =>
                {
                    Some(command.expected_data_transfer_length.min(self.bursts.first_burst_length))
                }
                _ => None,
            });
        let Some(announced) = announced else { return };
        let kept = self.early_data.entry(header.itt).or_default();
        let bytes: usize = kept.iter().map(|(_, data)| data.len()).sum();
        let room = (announced as usize).saturating_sub(bytes);
        if data.len() <= room && kept.len() < limits::EARLY_DATA_PDUS_MAX {
            kept.push((header.clone(), data));
        }
    }

    /// Drops data for an aborted task, and rejects data that was never solicited.
    fn receive_stale_data(&self, header: &DataOut) -> Result<(), RejectReason> {
        if header.ttt == TargetTransferTag::RESERVED || self.is_stale(header.ttt) {
            return Ok(());
        }
        Err(RejectReason::InvalidPduField)
    }

    fn is_stale(&self, ttt: TargetTransferTag) -> bool {
        self.stale_tags.contains(&ttt)
    }
}

/// ExpStatSN, which has the same offset in every full feature phase request (RFC 7143 §11.3).
fn exp_stat_sn(bhs: &Bhs) -> StatSn {
    StatSn(u32::from_be_bytes([bhs[28], bhs[29], bhs[30], bhs[31]]))
}

/// The CmdSN of a PDU that carries one; `None` for Data-Out, SNACK and login.
fn numbering(header: &InitiatorHeader) -> Option<Numbering> {
    let (cmd_sn, immediate) = match header {
        InitiatorHeader::NopOut(pdu) => (pdu.cmd_sn, pdu.immediate),
        InitiatorHeader::ScsiCommand(pdu) => (pdu.cmd_sn, pdu.immediate),
        InitiatorHeader::TaskManagementRequest(pdu) => (pdu.cmd_sn, pdu.immediate),
        InitiatorHeader::TextRequest(pdu) => (pdu.cmd_sn, pdu.immediate),
        InitiatorHeader::LogoutRequest(pdu) => (pdu.cmd_sn, pdu.immediate),
        InitiatorHeader::LoginRequest(_) | InitiatorHeader::DataOut(_) | InitiatorHeader::SnackRequest(_) => {
            return None;
        }
    };
    Some(Numbering { cmd_sn, immediate })
}

/// The initiator's expected read and write lengths (RFC 7143 §11.3.4, §11.2.2.4).
fn expected_lengths(command: &ScsiCommand, ahs: &[Ahs]) -> (u32, u32) {
    let length = command.expected_data_transfer_length;
    let read_half = ahs.iter().find_map(|segment| match segment {
        Ahs::BidirectionalReadLength(length) => Some(*length),
        _ => None,
    });
    match (command.read, command.write) {
        (true, true) => (read_half.unwrap_or(0), length),
        (true, false) => (length, 0),
        (false, true) => (0, length),
        (false, false) => (0, 0),
    }
}
