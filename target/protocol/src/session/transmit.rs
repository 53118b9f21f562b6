//! Builds the PDUs for the initiator. Sequence numbers and the command window are filled in at transmission.

use std::ops::Range;

use bytes::Bytes;
use lunkeep_common::name::Cid;
use lunkeep_common::pdu::async_message::AsyncEvent;
use lunkeep_common::pdu::data_in::DataInStatus;
use lunkeep_common::pdu::logout::LogoutResult;
use lunkeep_common::pdu::reject::RejectReason;
use lunkeep_common::pdu::scsi_response::ServiceResponse;
use lunkeep_common::pdu::scsi_response::sense_segment;
use lunkeep_common::pdu::task_management::TaskManagementResult;
use lunkeep_common::pdu::{
    AsyncMessage, Bhs, DataIn, InitiatorTaskTag, LogoutResponse, NopIn, R2t, Reject, ScsiResponse,
    TargetHeader, TargetPdu, TargetTransferTag, TaskManagementResponse, TextResponse,
};
use lunkeep_common::scsi::{Lun, Status};
use lunkeep_common::serial::{CmdSn, DataSn, StatSn};

use super::connection::Retained;
use super::data_in::DataInPiece;
use super::data_out::R2tRequest;
use super::task::Task;
use super::{Session, TaskHandle};

/// A Data-In PDU of at least this many bytes counts as long.
const LONG_PIECE: usize = 64 * 1024;

/// Something to send on a connection.
#[derive(Debug)]
pub(super) enum Item {
    R2t {
        task: TaskHandle,
        request: R2tRequest,
    },
    /// The data and status of a task. It is requeued after each Data-In PDU, so that a long read does not
    /// delay short ones; see [`Session::requeue_answer`].
    Answer(TaskHandle),
    TaskManagementResponse {
        itt: InitiatorTaskTag,
        response: TaskManagementResult,
    },
    /// A response to a NOP-Out, or a ping from the target.
    NopIn {
        answer_to: Option<InitiatorTaskTag>,
        ttt: TargetTransferTag,
        data: Bytes,
    },
    Text {
        itt: InitiatorTaskTag,
        ttt: TargetTransferTag,
        is_final: bool,
        continues: bool,
        data: Bytes,
    },
    LogoutResponse {
        itt: InitiatorTaskTag,
        response: LogoutResult,
        ends: LogoutEnds,
    },
    Reject {
        reason: RejectReason,
        bhs: Bhs,
    },
    /// An asynchronous message.
    Message(Message),
    /// Statuses to retransmit.
    StatusAgain {
        next: StatSn,
        until: StatSn,
    },
    /// Data-In PDUs to retransmit, by DataSN.
    DataAgain {
        task: TaskHandle,
        run: Range<u32>,
    },
    /// R2Ts to retransmit, by R2TSN.
    R2tAgain {
        task: TaskHandle,
        run: Range<u32>,
    },
    /// The resegmented, unacknowledged data of a completed task, followed by its response.
    AnswerAgain(TaskHandle),
}

impl Item {
    /// Whether sending it consumes a StatSN.
    pub(super) fn takes_status(&self) -> bool {
        match self {
            Self::R2t { .. } => false,
            Self::NopIn { answer_to, .. } => answer_to.is_some(),
            _ => !self.is_repetition(),
        }
    }

    /// Whether this item belongs to a SCSI command. The command window bounds the number of these items.
    pub(super) const fn is_of_command(&self) -> bool {
        matches!(self, Self::Answer(_) | Self::R2t { .. })
    }

    /// Whether it is a retransmission.
    pub(super) const fn is_repetition(&self) -> bool {
        matches!(
            self,
            Self::StatusAgain { .. } | Self::DataAgain { .. } | Self::R2tAgain { .. } | Self::AnswerAgain(_)
        )
    }
}

/// The contents of an asynchronous message (RFC 7143 §11.9).
#[derive(Clone, Copy, Debug)]
pub(super) struct Message {
    pub(super) event: AsyncEvent,
    pub(super) lun: Lun,
    pub(super) parameters: [u16; 3],
}

impl Message {
    pub(super) const fn new(event: AsyncEvent) -> Self {
        Self { event, lun: Lun(0), parameters: [0; 3] }
    }
}

/// What a logout response closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogoutEnds {
    /// The session, including this connection.
    Session,
    /// This connection.
    Connection,
    /// Another connection.
    OtherConnection,
}

/// The numbers that every target PDU carries.
struct Numbers {
    stat_sn: StatSn,
    exp_cmd_sn: CmdSn,
    max_cmd_sn: CmdSn,
}

impl Session {
    /// The next PDU for a connection; `None` when nothing is due.
    pub fn poll_transmit(&mut self, cid: Cid) -> Option<TargetPdu> {
        let pdu = self.next_queued(cid).or_else(|| self.window_update(cid))?;
        self.advertised_max_cmd_sn = self.max_cmd_sn();
        Some(pdu)
    }

    /// Builds a NOP-In to advertise a new MaxCmdSN that no other PDU carries (RFC 7143 §11.4.11).
    fn window_update(&mut self, cid: Cid) -> Option<TargetPdu> {
        self.update_window();
        let is_due = self.has_window_update() && !self.connection(cid)?.finished;
        let ttt = TargetTransferTag::RESERVED;
        is_due.then(|| self.encode(cid, Item::NopIn { answer_to: None, ttt, data: Bytes::new() })).flatten()
    }

    fn next_queued(&mut self, cid: Cid) -> Option<TargetPdu> {
        loop {
            let connection = self.connection_mut(cid)?;
            if connection.finished {
                return None;
            }
            let stat_sn = connection.stat_sn;
            let item = connection.next_item()?;
            if let Some(pdu) = self.encode(cid, item) {
                self.retain(cid, stat_sn, &pdu);
                return Some(pdu);
            }
        }
    }

    /// Keeps `pdu` for retransmission if it consumed a StatSN and the error recovery level is above 0.
    fn retain(&mut self, cid: Cid, stat_sn: StatSn, pdu: &TargetPdu) {
        let recovers = self.recovers();
        if let Some(connection) = self.connection_mut(cid)
            && recovers
            && connection.stat_sn != stat_sn
        {
            connection.retained.push_back(Retained { stat_sn, pdu: pdu.clone() });
        }
    }

    /// The PDU of an item; `None` when its task is gone.
    fn encode(&mut self, cid: Cid, item: Item) -> Option<TargetPdu> {
        let pdu = match item {
            Item::Answer(handle) => return self.encode_answer(cid, handle),
            Item::R2t { task, request } => return self.encode_r2t(cid, task, request),
            Item::TaskManagementResponse { itt, response } => {
                let Numbers { stat_sn, exp_cmd_sn, max_cmd_sn } = self.consume_stat_sn(cid)?;
                let header = TaskManagementResponse { response, itt, stat_sn, exp_cmd_sn, max_cmd_sn };
                TargetPdu::new(TargetHeader::TaskManagementResponse(header))
            }
            Item::NopIn { answer_to, ttt, data } => {
                // RFC 7143 §11.19.2: StatSN advances only when a NOP-Out is answered.
                let numbers = if answer_to.is_some() { self.consume_stat_sn(cid) } else { self.numbers(cid) };
                let Numbers { stat_sn, exp_cmd_sn, max_cmd_sn } = numbers?;
                let itt = answer_to.unwrap_or(InitiatorTaskTag::RESERVED);
                let header = NopIn { lun: Lun::default(), itt, ttt, stat_sn, exp_cmd_sn, max_cmd_sn };
                TargetPdu::with_data(TargetHeader::NopIn(header), data)
            }
            Item::Text { itt, ttt, is_final, continues, data } => {
                let Numbers { stat_sn, exp_cmd_sn, max_cmd_sn } = self.consume_stat_sn(cid)?;
                let lun = Lun::default();
                let header =
                    TextResponse { is_final, continues, lun, itt, ttt, stat_sn, exp_cmd_sn, max_cmd_sn };
                TargetPdu::with_data(TargetHeader::TextResponse(header), data)
            }
            Item::LogoutResponse { itt, response, ends } => self.encode_logout(cid, itt, response, ends)?,
            Item::Reject { reason, bhs } => {
                let Numbers { stat_sn, exp_cmd_sn, max_cmd_sn } = self.consume_stat_sn(cid)?;
                let header = Reject { reason, stat_sn, exp_cmd_sn, max_cmd_sn, data_sn: DataSn(0) };
                TargetPdu::with_data(TargetHeader::Reject(header), Bytes::copy_from_slice(&bhs))
            }
            Item::Message(message) => self.encode_message(cid, message)?,
            Item::StatusAgain { next, until } => return self.encode_status_again(cid, next, until),
            Item::DataAgain { task, run } => return self.encode_data_again(cid, task, run),
            Item::R2tAgain { task, run } => return self.encode_r2t_again(cid, task, run),
            Item::AnswerAgain(handle) => return self.encode_answer_again(cid, handle),
        };
        Some(pdu)
    }

    fn encode_logout(
        &mut self,
        cid: Cid,
        itt: InitiatorTaskTag,
        response: LogoutResult,
        ends: LogoutEnds,
    ) -> Option<TargetPdu> {
        let (mut time2wait, mut time2retain) =
            (self.parameters.default_time2wait, self.parameters.default_time2retain);
        if ends == LogoutEnds::Session {
            // Report both times as zero: a logged-out session retains nothing, and the initiator may log in
            // again at once.
            (time2wait, time2retain) = (0, 0);
        }
        let Numbers { stat_sn, exp_cmd_sn, max_cmd_sn } = self.consume_stat_sn(cid)?;
        let connection = self.connection_mut(cid)?;
        connection.finished = response == LogoutResult::Closed && ends != LogoutEnds::OtherConnection;
        let header =
            LogoutResponse { response, itt, stat_sn, exp_cmd_sn, max_cmd_sn, time2wait, time2retain };
        Some(TargetPdu::new(TargetHeader::LogoutResponse(header)))
    }

    fn encode_message(&mut self, cid: Cid, message: Message) -> Option<TargetPdu> {
        let Numbers { stat_sn, exp_cmd_sn, max_cmd_sn } = self.consume_stat_sn(cid)?;
        let [parameter1, parameter2, parameter3] = message.parameters;
        Some(TargetPdu::new(TargetHeader::AsyncMessage(AsyncMessage {
            event: message.event,
            vendor_code: 0,
            lun: message.lun,
            stat_sn,
            exp_cmd_sn,
            max_cmd_sn,
            parameter1,
            parameter2,
            parameter3,
        })))
    }

    fn encode_r2t(&mut self, cid: Cid, handle: TaskHandle, request: R2tRequest) -> Option<TargetPdu> {
        let itt = self.tasks.get(&handle)?.itt;
        let lun = self.tasks.get(&handle)?.lun;
        // RFC 7143 §11.8.2: carries the next StatSN without consuming it.
        let Numbers { stat_sn, exp_cmd_sn, max_cmd_sn } = self.numbers(cid)?;
        Some(TargetPdu::new(TargetHeader::R2t(R2t {
            lun,
            itt,
            ttt: request.ttt,
            stat_sn,
            exp_cmd_sn,
            max_cmd_sn,
            r2t_sn: request.r2t_sn,
            buffer_offset: request.buffer_offset,
            desired_data_transfer_length: request.length,
        })))
    }

    /// The next Data-In, or the SCSI Response, of a task.
    fn encode_answer(&mut self, cid: Cid, handle: TaskHandle) -> Option<TargetPdu> {
        if self.tasks.get(&handle)?.answer.as_ref()?.data_in.is_done() {
            return self.encode_response(cid, handle);
        }
        let recovers = self.recovers();
        let (piece, itt) = self.next_piece(cid, handle)??;
        let task = self.tasks.get(&handle)?;
        let answer = task.answer.as_ref()?;
        // RFC 7143 §11.7.3: the last Data-In may carry the status if there is no sense data. This is not used
        // with error recovery, where data and status are retransmitted separately.
        let rides = piece.is_last && answer.status == Status::Good && !task.write && !recovers;
        let status = rides.then_some(DataInStatus { status: answer.status, residual: answer.residual });
        let lun = task.lun;
        let numbers = if rides {
            self.end_task(handle);
            self.consume_stat_sn(cid)?
        } else {
            self.requeue_answer(cid, handle, piece.data.len());
            self.numbers(cid)?
        };
        Some(data_in(piece, itt, lun, status, &numbers))
    }

    /// Requeues the rest of a read after sending a Data-In PDU of `sent` bytes. If that PDU was long and only
    /// long reads are queued, this read stays at the front. It then completes sooner, and the initiator fills
    /// one buffer at a time.
    fn requeue_answer(&mut self, cid: Cid, handle: TaskHandle, sent: usize) {
        let as_long = |item: &Item| {
            let Item::Answer(other) = item else { return false };
            let answer = self.tasks.get(other).and_then(|task| task.answer.as_ref());
            answer.is_some_and(|answer| answer.data_in.left() > sent)
        };
        // Scanning the queue is cheap compared with sending a long PDU.
        if sent >= LONG_PIECE && self.connection(cid).is_some_and(|connection| connection.all_queued(as_long))
        {
            if let Some(connection) = self.connection_mut(cid) {
                connection.push_first(Item::Answer(handle));
            }
        } else {
            self.requeue(cid, Item::Answer(handle));
        }
    }

    /// The data for a task's next Data-In PDU, or `Some(None)` once all data is sent.
    fn next_piece(
        &mut self,
        cid: Cid,
        handle: TaskHandle,
    ) -> Option<Option<(DataInPiece, InitiatorTaskTag)>> {
        let segment_max = self.connection(cid)?.parameters.peer_max_recv_data_segment_length;
        let burst_max = self.bursts.max_burst_length;
        let tag = self.allocate_ttt();
        let task = self.task_or_answered(handle)?;
        let itt = task.itt;
        let piece = task.answer.as_mut()?.data_in.next_piece(segment_max, burst_max, || tag);
        Some(piece.map(|piece| (piece, itt)))
    }

    fn encode_response(&mut self, cid: Cid, handle: TaskHandle) -> Option<TargetPdu> {
        let stat_sn = self.connection(cid)?.stat_sn;
        let task = self.tasks.get(&handle)?;
        if let (lun, Some((sense, _))) = (task.lun, task.answer.as_ref()?.sense.clone()) {
            self.note_sent(lun, &sense, cid, stat_sn);
        }
        let task = self.end_task(handle)?;
        // The task ends first, so that its response advertises the freed window slot.
        let numbers = self.consume_stat_sn(cid)?;
        let pdu = response(&task, &numbers);
        if self.recovers() {
            self.keep_answered(task, stat_sn);
        }
        pdu
    }

    fn encode_status_again(&mut self, cid: Cid, next: StatSn, until: StatSn) -> Option<TargetPdu> {
        let Numbers { exp_cmd_sn, max_cmd_sn, .. } = self.numbers(cid)?;
        if next.next() < until {
            self.requeue(cid, Item::StatusAgain { next: next.next(), until });
        }
        // Send nothing if the status was acknowledged meanwhile, and so is no longer retained.
        let mut pdu = self.connection_mut(cid)?.retained(next)?.clone();
        set_window(&mut pdu, exp_cmd_sn, max_cmd_sn);
        Some(pdu)
    }

    fn encode_data_again(&mut self, cid: Cid, handle: TaskHandle, mut run: Range<u32>) -> Option<TargetPdu> {
        let numbers = self.numbers(cid)?;
        let data_sn = run.next()?;
        let task = self.task_or_answered(handle)?;
        let (itt, lun) = (task.itt, task.lun);
        let piece = task.answer.as_ref()?.data_in.replica(DataSn(data_sn));
        self.requeue(cid, Item::DataAgain { task: handle, run });
        Some(data_in(piece?, itt, lun, None, &numbers))
    }

    fn encode_r2t_again(&mut self, cid: Cid, handle: TaskHandle, mut run: Range<u32>) -> Option<TargetPdu> {
        let r2t_sn = run.next()?;
        let request = self.tasks.get(&handle)?.out.replica(r2t_sn)?;
        self.requeue(cid, Item::R2tAgain { task: handle, run });
        self.encode_r2t(cid, handle, request)
    }

    /// RFC 7143 §11.16.3: the response is resent with its original StatSN and the SNACK Tag.
    fn encode_answer_again(&mut self, cid: Cid, handle: TaskHandle) -> Option<TargetPdu> {
        let numbers = self.numbers(cid)?;
        if let Some((piece, itt)) = self.next_piece(cid, handle)? {
            let lun = self.answered.get(&handle)?.lun;
            self.requeue(cid, Item::AnswerAgain(handle));
            return Some(data_in(piece, itt, lun, None, &numbers));
        }
        let task = self.answered.get(&handle)?;
        let stat_sn = task.answered?;
        let pdu = response(task, &Numbers { stat_sn, ..numbers })?;
        self.connection_mut(cid)?.retained(stat_sn)?.clone_from(&pdu);
        Some(pdu)
    }

    fn numbers(&mut self, cid: Cid) -> Option<Numbers> {
        self.update_window();
        let stat_sn = self.connection(cid)?.stat_sn;
        Some(Numbers { stat_sn, exp_cmd_sn: self.window.exp_cmd_sn(), max_cmd_sn: self.max_cmd_sn() })
    }

    fn consume_stat_sn(&mut self, cid: Cid) -> Option<Numbers> {
        let numbers = self.numbers(cid)?;
        self.connection_mut(cid)?.stat_sn.advance();
        Some(numbers)
    }
}

fn data_in(
    piece: DataInPiece,
    itt: InitiatorTaskTag,
    lun: Lun,
    status: Option<DataInStatus>,
    numbers: &Numbers,
) -> TargetPdu {
    let header = DataIn {
        is_final: piece.is_final,
        acknowledge: piece.acknowledge.is_some(),
        status,
        // RFC 7143 §11.7.4: the LUN and the transfer tag are valid only with the A bit.
        lun: piece.acknowledge.map_or_else(Lun::default, |_| lun),
        itt,
        ttt: piece.acknowledge.unwrap_or(TargetTransferTag::RESERVED),
        stat_sn: status.map_or(StatSn(0), |_| numbers.stat_sn),
        exp_cmd_sn: numbers.exp_cmd_sn,
        max_cmd_sn: numbers.max_cmd_sn,
        data_sn: piece.data_sn,
        buffer_offset: piece.buffer_offset,
    };
    TargetPdu::with_data(TargetHeader::DataIn(header), piece.data)
}

/// The SCSI Response of a completed task.
fn response(task: &Task, numbers: &Numbers) -> Option<TargetPdu> {
    let answer = task.answer.as_ref()?;
    let header = ScsiResponse {
        residual: answer.residual,
        bidirectional_residual: answer.bidirectional_residual,
        response: ServiceResponse::CommandCompleted,
        status: answer.status,
        itt: task.itt,
        snack_tag: answer.snack_tag,
        stat_sn: numbers.stat_sn,
        exp_cmd_sn: numbers.exp_cmd_sn,
        max_cmd_sn: numbers.max_cmd_sn,
        // RFC 7143 §11.4.8: R2Ts do not count.
        exp_data_sn: answer.data_in.pdus_sent(),
    };
    let sense = answer.sense.as_ref();
    let data = sense.map_or_else(Bytes::new, |(sense, format)| sense_segment(&sense.encode(*format)));
    Some(TargetPdu::with_data(TargetHeader::ScsiResponse(header), data))
}

/// Updates ExpCmdSN and MaxCmdSN in a retained PDU.
fn set_window(pdu: &mut TargetPdu, exp: CmdSn, max: CmdSn) {
    let (exp_cmd_sn, max_cmd_sn) = match &mut pdu.header {
        TargetHeader::NopIn(h) => (&mut h.exp_cmd_sn, &mut h.max_cmd_sn),
        TargetHeader::ScsiResponse(h) => (&mut h.exp_cmd_sn, &mut h.max_cmd_sn),
        TargetHeader::TaskManagementResponse(h) => (&mut h.exp_cmd_sn, &mut h.max_cmd_sn),
        TargetHeader::LoginResponse(h) => (&mut h.exp_cmd_sn, &mut h.max_cmd_sn),
        TargetHeader::TextResponse(h) => (&mut h.exp_cmd_sn, &mut h.max_cmd_sn),
        TargetHeader::DataIn(h) => (&mut h.exp_cmd_sn, &mut h.max_cmd_sn),
        TargetHeader::LogoutResponse(h) => (&mut h.exp_cmd_sn, &mut h.max_cmd_sn),
        TargetHeader::R2t(h) => (&mut h.exp_cmd_sn, &mut h.max_cmd_sn),
        TargetHeader::AsyncMessage(h) => (&mut h.exp_cmd_sn, &mut h.max_cmd_sn),
        TargetHeader::Reject(h) => (&mut h.exp_cmd_sn, &mut h.max_cmd_sn),
    };
    *exp_cmd_sn = exp;
    *max_cmd_sn = max;
}
