//! Receives a command's immediate, unsolicited and solicited data (RFC 7143 §4.2.5.2, §11.7, §11.8).
//!
//! Above error recovery level 0, a gap does not fail the command. The rest of the sequence is dropped, and a
//! recovery R2T requests the missing data (§7.8, §7.9).
//!
//! DataPDUInOrder and DataSequenceInOrder are always Yes, because the target offers Yes and the result
//! function is OR. So data arrives in offset order, and R2Ts are answered in the order sent.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use lunkeep_common::deviation::{Deviation, Deviations};
use lunkeep_common::limits::{DATA_SEGMENT_LEN_DEFAULT, DATA_SEGMENT_LEN_MIN};
use lunkeep_common::pdu::{DataOut, TargetTransferTag};
use lunkeep_common::scsi::{Asc, Sense, SenseKey};
use lunkeep_common::serial::{DataSn, R2tSn};

use crate::limits::DATA_OUT_COPIED_MAX;

/// Lengths that were negotiated for the session (RFC 7143 §13).
#[derive(Clone, Copy, Debug)]
pub(super) struct BurstLimits {
    /// MaxBurstLength in bytes.
    pub(super) max_burst_length: u32,
    /// FirstBurstLength in bytes.
    pub(super) first_burst_length: u32,
    /// MaxOutstandingR2T.
    pub(super) max_outstanding_r2t: u16,
}

/// An R2T whose data has not all arrived.
#[derive(Clone, Copy, Debug)]
struct OutstandingR2t {
    ttt: TargetTransferTag,
    /// Offset of the requested range.
    offset: u32,
    /// Length of the requested range.
    length: u32,
    /// Bytes of the requested range received so far.
    received: u32,
    next_data_sn: DataSn,
    /// The R2T was retransmitted after a timeout.
    repeated: bool,
}

/// The outcome of a Data-Out PDU above error recovery level 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Taken {
    /// Accepted.
    Data,
    /// Dropped, as a duplicate or because it follows a gap.
    Dropped,
    /// The PDU ends a sequence that has a gap. Call [`DataOutTransfer::recover`].
    SequenceLost,
}

/// How to recover missing data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recovery {
    /// Retransmit this R2T, which may have been lost.
    Repeat(R2tRequest),
    /// The outstanding R2Ts were cancelled. Request the data with new ones.
    Renew,
}

/// An R2T to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct R2tRequest {
    pub(super) ttt: TargetTransferTag,
    pub(super) r2t_sn: R2tSn,
    pub(super) buffer_offset: u32,
    pub(super) length: u32,
}

/// An invalid Data-Out PDU. It ends the task with CHECK CONDITION (RFC 7143 §7.8, §7.9: error recovery level
/// 0 cannot request missing data again).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum DataOutError {
    #[error("unsolicited data that was not announced, or beyond FirstBurstLength")]
    UnexpectedUnsolicited,
    #[error("the target transfer tag does not match the oldest outstanding R2T")]
    WrongTransferTag,
    #[error("DataSN out of order")]
    WrongDataSn,
    #[error("buffer offset out of order")]
    WrongOffset,
    #[error("more data than requested")]
    TooMuch,
    #[error("the sequence ended before all requested data arrived")]
    TooLittle,
}

impl DataOutError {
    /// The sense data to report (RFC 7143 §11.4.7.2, SPC-4 table D.2).
    pub(super) const fn sense(self) -> Sense {
        let asc = match self {
            Self::UnexpectedUnsolicited => Asc::WRITE_ERROR_UNEXPECTED_UNSOLICITED_DATA,
            Self::TooLittle => Asc::WRITE_ERROR_NOT_ENOUGH_UNSOLICITED_DATA,
            Self::WrongTransferTag => Asc::INVALID_TARGET_PORT_TRANSFER_TAG,
            Self::TooMuch => Asc::TOO_MUCH_WRITE_DATA,
            Self::WrongOffset => Asc::DATA_OFFSET_ERROR,
            Self::WrongDataSn => Asc::DATA_PHASE_ERROR,
        };
        Sense::new(SenseKey::AbortedCommand, asc)
    }
}

/// The Data-Out state of one command.
#[derive(Debug)]
pub(super) struct DataOutTransfer {
    /// Expected Data Transfer Length: no more than this ever arrives.
    expected: u32,
    /// Unsolicited Data-Out PDUs may still come (F was clear in the command).
    unsolicited_open: bool,
    next_unsolicited_sn: DataSn,
    /// Bytes that arrived, in order.
    received: u32,
    /// Bytes received or requested.
    requested: u32,
    /// Bytes that the device server needs; `None` until it has reported that.
    wanted: Option<u32>,
    outstanding: VecDeque<OutstandingR2t>,
    next_r2t_sn: R2tSn,
    segments: Vec<Bytes>,
    /// Buffer that coalesces the short data segments received since the last long segment.
    short: BytesMut,
    /// The immediate data was passed to the caller with the command.
    handed_over: bool,
    /// All further data is dropped.
    abandoned: bool,
    /// The current sequence has a gap, so the rest of it is dropped.
    broken: bool,
    /// Error recovery has stopped waiting for the unsolicited data, and requests it with R2Ts instead.
    unsolicited_cancelled: bool,
    /// R2Ts that were sent, by R2TSN.
    history: Vec<R2tRequest>,
    /// Recovery attempts since data last arrived.
    recoveries: u32,
}

impl DataOutTransfer {
    /// A transfer of at most `expected` bytes that begins with `immediate`.
    pub(super) fn new(expected: u32, immediate: Bytes, unsolicited_follows: bool) -> Self {
        let received = u32::try_from(immediate.len()).unwrap_or(u32::MAX);
        let segments = if immediate.is_empty() { Vec::new() } else { vec![immediate] };
        Self {
            expected,
            unsolicited_open: unsolicited_follows,
            next_unsolicited_sn: DataSn(0),
            received,
            requested: received,
            wanted: None,
            outstanding: VecDeque::new(),
            next_r2t_sn: R2tSn(0),
            segments,
            short: BytesMut::new(),
            handed_over: false,
            abandoned: false,
            broken: false,
            unsolicited_cancelled: false,
            history: Vec::new(),
            recoveries: 0,
        }
    }

    /// Sets the length that the device server needs. Any excess over the expected length is a residual and is
    /// never requested.
    pub(super) fn want(&mut self, wanted: u64) {
        if self.abandoned {
            return;
        }
        self.wanted = Some(u32::try_from(wanted).unwrap_or(u32::MAX).min(self.expected));
    }

    /// Whether no more Data-Out PDUs are expected. The task's data is delivered, and its status sent, only
    /// once this is true.
    pub(super) fn is_idle(&self) -> bool {
        !self.unsolicited_open && self.outstanding.is_empty()
    }

    /// Whether all data that the device server needs has arrived.
    pub(super) fn is_complete(&self) -> bool {
        self.is_idle() && !self.handed_over && self.wanted.is_some_and(|wanted| self.received >= wanted)
    }

    /// Tags of R2Ts that the initiator may still answer.
    pub(super) fn outstanding_tags(&self) -> impl Iterator<Item = TargetTransferTag> {
        self.outstanding.iter().map(|r2t| r2t.ttt)
    }

    /// Bytes neither received nor requested. Zero while unsolicited data may still arrive.
    pub(super) fn left_to_request(&self) -> u32 {
        let wanted = self.wanted.filter(|_| !self.unsolicited_open);
        wanted.map_or(0, |wanted| wanted.saturating_sub(self.requested))
    }

    /// The next R2T to send within the limits, if any.
    pub(super) fn next_r2t(
        &mut self,
        limits: &BurstLimits,
        ttt: impl FnOnce() -> TargetTransferTag,
    ) -> Option<R2tRequest> {
        let left = self.left_to_request();
        if left == 0 || self.outstanding.len() >= usize::from(limits.max_outstanding_r2t) {
            return None;
        }
        let request = R2tRequest {
            ttt: ttt(),
            r2t_sn: self.next_r2t_sn.advance(),
            buffer_offset: self.requested,
            length: left.min(limits.max_burst_length),
        };
        self.requested += request.length;
        self.outstanding.push_back(OutstandingR2t {
            ttt: request.ttt,
            offset: request.buffer_offset,
            length: request.length,
            received: 0,
            next_data_sn: DataSn(0),
            repeated: false,
        });
        self.history.push(request);
        Some(request)
    }

    /// Receives a Data-Out PDU above error recovery level 0. Duplicates and PDUs after a gap are dropped.
    pub(super) fn receive_or_recover(
        &mut self,
        header: &DataOut,
        data: Bytes,
        limits: &BurstLimits,
    ) -> Result<Taken, DataOutError> {
        if let Some(early) = self.check_order(header) {
            return Ok(early);
        }
        self.receive(header, data, limits)?;
        self.recoveries = 0;
        Ok(Taken::Data)
    }

    /// Receives a Data-Out PDU with a valid header but a data digest error.
    pub(super) fn receive_damaged(&mut self, header: &DataOut) -> Taken {
        if let Some(early) = self.check_order(header) {
            return early;
        }
        self.broken = true;
        if header.is_final { Taken::SequenceLost } else { Taken::Dropped }
    }

    /// Checks the PDU's DataSN. Returns `None` if it is the next in its sequence.
    fn check_order(&mut self, header: &DataOut) -> Option<Taken> {
        let expected = if header.ttt == TargetTransferTag::RESERVED {
            // Drop cancelled or duplicate unsolicited data, which an initiator resends when it retries a
            // command.
            if self.unsolicited_cancelled || header.data_sn < self.next_unsolicited_sn {
                return Some(Taken::Dropped);
            }
            self.unsolicited_open.then_some(self.next_unsolicited_sn)
        } else {
            self.outstanding.front().filter(|first| first.ttt == header.ttt).map(|first| first.next_data_sn)
        };
        let expected = expected?;
        if header.data_sn < expected {
            return Some(Taken::Dropped);
        }
        self.broken |= header.data_sn != expected;
        self.broken.then_some(if header.is_final { Taken::SequenceLost } else { Taken::Dropped })
    }

    /// Starts recovery after a DataSN gap or a timeout. This may cancel the outstanding R2Ts, so the caller
    /// must read [`DataOutTransfer::outstanding_tags`] first.
    pub(super) fn recover(&mut self, timed_out: bool) -> Option<Recovery> {
        if self.is_idle() {
            return None;
        }
        self.recoveries += 1;
        let first = self.outstanding.front_mut();
        if let Some(first) = first
            && timed_out
            && first.received == 0
            && !self.broken
            && !std::mem::replace(&mut first.repeated, true)
        {
            let ttt = first.ttt;
            let sent = self.history.iter().rev().find(|request| request.ttt == ttt)?;
            return Some(Recovery::Repeat(*sent));
        }
        self.cancel_requests();
        Some(Recovery::Renew)
    }

    /// Cancels all outstanding R2Ts and announced unsolicited data, so that the data is requested again.
    pub(super) fn cancel_requests(&mut self) {
        self.outstanding.clear();
        self.unsolicited_cancelled |= self.unsolicited_open;
        self.unsolicited_open = false;
        self.broken = false;
        self.requested = self.received;
    }

    /// Recovery attempts since data last arrived.
    pub(super) fn recoveries(&self) -> u32 {
        self.recoveries
    }

    /// The R2T that was sent with this R2TSN, for retransmission.
    pub(super) fn replica(&self, r2t_sn: u32) -> Option<R2tRequest> {
        self.history.get(r2t_sn as usize).copied()
    }

    /// The R2TSN range of a SNACK; `None` if it includes an unsent R2T.
    pub(super) fn run(&self, beg_run: u32, run_length: u32) -> Option<std::ops::Range<u32>> {
        let sent = self.next_r2t_sn.0;
        let end = if run_length == 0 { sent } else { beg_run.checked_add(run_length)? };
        (beg_run < end && end <= sent).then_some(beg_run..end)
    }

    /// At error recovery level 0, lets [`DataOutTransfer::receive`] accept a wrong DataSN or an early F bit.
    /// It still checks the tag and the offset, which decide where the data goes.
    pub(super) fn repair(&mut self, header: &mut DataOut, len: usize, deviations: &mut Deviations) {
        let is_only = self.outstanding.len() == 1;
        let r2t = self.outstanding.front_mut().filter(|first| first.ttt == header.ttt);
        let data_sn = r2t.as_ref().map_or(self.next_unsolicited_sn, |r2t| r2t.next_data_sn);
        // Clients miscount only when data needs several PDUs, and `iscsi-test-cu` expects short writes with a
        // wrong DataSN to fail.
        if header.data_sn != data_sn && self.expected > DATA_SEGMENT_LEN_DEFAULT {
            deviations.note(
                Deviation::WrongNumber,
                format_args!("Data-Out has {}, expected {data_sn}", header.data_sn),
            );
            header.data_sn = data_sn;
        }
        // The minimum length bounds the number of R2Ts.
        if let (Some(r2t), Ok(len)) = (r2t, u32::try_from(len))
            && header.is_final
            && is_only
            && (DATA_SEGMENT_LEN_MIN..r2t.length - r2t.received).contains(&len)
        {
            deviations.note(Deviation::BurstLength, DataOutError::TooLittle);
            r2t.length = r2t.received + len;
            self.requested = r2t.offset + r2t.length;
        }
    }

    /// Validates and stores a Data-Out PDU.
    pub(super) fn receive(
        &mut self,
        header: &DataOut,
        data: Bytes,
        limits: &BurstLimits,
    ) -> Result<(), DataOutError> {
        let len = u32::try_from(data.len()).map_err(|_| DataOutError::TooMuch)?;
        if header.ttt == TargetTransferTag::RESERVED {
            self.receive_unsolicited(header, len, limits)?;
        } else {
            self.receive_solicited(header, len)?;
        }
        self.received += len;
        self.requested = self.requested.max(self.received);
        self.keep(data);
        Ok(())
    }

    /// Stores a segment. Short ones are copied, because a segment pins its whole receive buffer.
    fn keep(&mut self, data: Bytes) {
        if data.len() <= DATA_OUT_COPIED_MAX {
            self.short.extend_from_slice(&data);
        } else {
            self.end_short();
            self.segments.push(data);
        }
    }

    fn end_short(&mut self) {
        if !self.short.is_empty() {
            self.segments.push(std::mem::take(&mut self.short).freeze());
        }
    }

    fn receive_unsolicited(
        &mut self,
        header: &DataOut,
        len: u32,
        limits: &BurstLimits,
    ) -> Result<(), DataOutError> {
        let room = self.expected.min(limits.first_burst_length).saturating_sub(self.received);
        if !self.unsolicited_open || len > room {
            return Err(DataOutError::UnexpectedUnsolicited);
        }
        if header.data_sn != self.next_unsolicited_sn {
            return Err(DataOutError::WrongDataSn);
        }
        if header.buffer_offset != self.received {
            return Err(DataOutError::WrongOffset);
        }
        self.next_unsolicited_sn.advance();
        self.unsolicited_open = !header.is_final;
        Ok(())
    }

    fn receive_solicited(&mut self, header: &DataOut, len: u32) -> Result<(), DataOutError> {
        let first = self.outstanding.front_mut().filter(|first| first.ttt == header.ttt);
        let r2t = first.ok_or(DataOutError::WrongTransferTag)?;
        if header.data_sn != r2t.next_data_sn {
            return Err(DataOutError::WrongDataSn);
        }
        if header.buffer_offset != r2t.offset + r2t.received {
            return Err(DataOutError::WrongOffset);
        }
        if len > r2t.length - r2t.received {
            return Err(DataOutError::TooMuch);
        }
        if header.is_final && len < r2t.length - r2t.received {
            return Err(DataOutError::TooLittle);
        }
        r2t.next_data_sn.advance();
        r2t.received += len;
        if r2t.received == r2t.length {
            self.outstanding.pop_front();
            self.broken = false;
        }
        Ok(())
    }

    /// Discards the task's data, including any that still arrives.
    pub(super) fn abandon(&mut self) {
        self.segments.clear();
        self.short = BytesMut::new();
        self.outstanding.clear();
        self.unsolicited_open = false;
        self.wanted = None;
        self.abandoned = true;
    }

    /// Whether the transfer was abandoned: data that still comes is dropped.
    pub(super) fn is_abandoned(&self) -> bool {
        self.abandoned
    }

    /// Takes the data if all of it came as immediate data. The transfer is then incomplete until
    /// [`DataOutTransfer::put_back`].
    pub(super) fn hand_over(&mut self) -> Option<Vec<Bytes>> {
        self.handed_over = self.is_idle() && self.received == self.expected && self.received > 0;
        self.handed_over.then(|| std::mem::take(&mut self.segments))
    }

    /// Puts back the data that `hand_over` took.
    pub(super) fn put_back(&mut self, data: Vec<Bytes>) {
        self.handed_over = false;
        if !self.abandoned {
            self.segments = data;
        }
    }

    /// Takes the data, truncated to the length that the device server needs.
    pub(super) fn take_data(&mut self) -> Vec<Bytes> {
        let mut room = self.wanted.unwrap_or(0) as usize;
        self.end_short();
        let mut segments = std::mem::take(&mut self.segments);
        segments.retain_mut(|segment| {
            segment.truncate(room);
            room -= segment.len();
            !segment.is_empty()
        });
        segments
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lunkeep_common::pdu::InitiatorTaskTag;
    use lunkeep_common::scsi::Lun;
    use lunkeep_common::serial::StatSn;

    const LIMITS: BurstLimits =
        BurstLimits { max_burst_length: 1000, first_burst_length: 600, max_outstanding_r2t: 2 };

    fn pdu(ttt: u32, sn: u32, offset: u32, is_final: bool) -> DataOut {
        DataOut {
            is_final,
            lun: Lun::default(),
            itt: InitiatorTaskTag(1),
            ttt: TargetTransferTag(ttt),
            exp_stat_sn: StatSn(0),
            data_sn: DataSn(sn),
            buffer_offset: offset,
        }
    }

    fn bytes(len: usize) -> Bytes {
        Bytes::from(vec![7; len])
    }

    const UNSOLICITED: u32 = u32::MAX;

    #[test]
    fn combines_immediate_unsolicited_and_solicited_data() {
        let mut transfer = DataOutTransfer::new(2500, bytes(100), true);
        transfer.want(2500);
        assert_eq!(
            transfer.next_r2t(&LIMITS, || TargetTransferTag(1)),
            None,
            "unsolicited data is still to come"
        );
        transfer.receive(&pdu(UNSOLICITED, 0, 100, false), bytes(300), &LIMITS).unwrap();
        transfer.receive(&pdu(UNSOLICITED, 1, 400, true), bytes(200), &LIMITS).unwrap();
        let first = transfer.next_r2t(&LIMITS, || TargetTransferTag(1)).unwrap();
        assert_eq!((first.buffer_offset, first.length, first.r2t_sn), (600, 1000, R2tSn(0)));
        let second = transfer.next_r2t(&LIMITS, || TargetTransferTag(2)).unwrap();
        assert_eq!((second.buffer_offset, second.length, second.r2t_sn), (1600, 900, R2tSn(1)));
        assert_eq!(transfer.next_r2t(&LIMITS, || TargetTransferTag(3)), None, "MaxOutstandingR2T");
        transfer.receive(&pdu(1, 0, 600, true), bytes(1000), &LIMITS).unwrap();
        assert!(!transfer.is_complete());
        transfer.receive(&pdu(2, 0, 1600, true), bytes(900), &LIMITS).unwrap();
        assert!(transfer.is_complete());
        assert_eq!(transfer.take_data().iter().map(Bytes::len).sum::<usize>(), 2500);
    }

    #[test]
    fn r2t_stops_at_expected_length() {
        let mut transfer = DataOutTransfer::new(512, Bytes::new(), false);
        transfer.want(1 << 40);
        assert_eq!(transfer.next_r2t(&LIMITS, || TargetTransferTag(1)).unwrap().length, 512);
        assert_eq!(transfer.next_r2t(&LIMITS, || TargetTransferTag(2)), None);
    }

    #[test]
    fn each_sequence_error_is_identified() {
        let fresh = || {
            let mut transfer = DataOutTransfer::new(2000, Bytes::new(), false);
            transfer.want(2000);
            transfer.next_r2t(&LIMITS, || TargetTransferTag(9)).unwrap();
            transfer
        };
        let refuse = |header: DataOut, len: usize| fresh().receive(&header, bytes(len), &LIMITS).unwrap_err();
        assert_eq!(refuse(pdu(UNSOLICITED, 0, 0, true), 1), DataOutError::UnexpectedUnsolicited);
        assert_eq!(refuse(pdu(8, 0, 0, true), 1000), DataOutError::WrongTransferTag);
        assert_eq!(refuse(pdu(9, 1, 0, true), 1000), DataOutError::WrongDataSn);
        assert_eq!(refuse(pdu(9, 0, 4, true), 996), DataOutError::WrongOffset);
        assert_eq!(refuse(pdu(9, 0, 0, true), 1001), DataOutError::TooMuch);
        assert_eq!(refuse(pdu(9, 0, 0, true), 999), DataOutError::TooLittle);
        assert!(fresh().receive(&pdu(9, 0, 0, true), bytes(1000), &LIMITS).is_ok());
    }

    #[test]
    fn unsolicited_data_stops_at_first_burst_length() {
        let mut transfer = DataOutTransfer::new(2000, bytes(500), true);
        let refused = transfer.receive(&pdu(UNSOLICITED, 0, 500, true), bytes(101), &LIMITS);
        assert_eq!(refused, Err(DataOutError::UnexpectedUnsolicited));
        assert!(transfer.receive(&pdu(UNSOLICITED, 0, 500, true), bytes(100), &LIMITS).is_ok());
    }
}
