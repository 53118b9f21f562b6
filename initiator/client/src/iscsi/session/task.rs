//! One SCSI task and its Data-In and Data-Out state.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;
use lunkeep_common::deviation::{Deviation, Deviations};
use lunkeep_common::name::Cid;
use lunkeep_common::pdu::TargetTransferTag;
use lunkeep_common::pdu::r2t::R2t;
use lunkeep_common::pdu::scsi_response::ScsiResponse;
use lunkeep_common::scsi::Lun;
use lunkeep_common::serial::{CmdSn, DataSn, R2tSn};

use super::Ticket;
use super::data_in::DataInBuffer;
use super::error::R2tFault;
use crate::iscsi::commands::{Request, Transfer};

/// Why a task is being aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AbortCause {
    Caller,
    Time,
}

#[derive(Debug)]
pub(super) struct Task {
    pub(super) ticket: Ticket,
    pub(super) lun: Lun,
    pub(super) request: Request,
    /// The command's CmdSN, or `None` until the command is sent.
    pub(super) sent: Option<CmdSn>,
    pub(super) deadline: Instant,
    pub(super) abort: Option<AbortCause>,
    /// The target answered an abort with "task does not exist". The task is kept for one more response
    /// timeout, in case its status is still to arrive.
    pub(super) reported_missing: bool,
    /// When the command was last sent.
    pub(super) sent_at: Instant,
    /// The connection to which the task is allegiant, once its command was sent.
    pub(super) cid: Cid,
    /// Whether the task's connection was lost, so that it waits for another connection.
    pub(super) lost: bool,
    /// The first DataSN of the gap that was last requested by SNACK.
    pub(super) snacked: Option<DataSn>,
    /// A response that arrived before all of the data.
    pub(super) response: Option<(ScsiResponse, Bytes)>,
    /// The LUN and tag for a DataACK that the target has requested.
    pub(super) acknowledge: Option<(Lun, TargetTransferTag)>,
    pub(super) data_in: DataInBuffer,
    next_r2t_sn: R2tSn,
    /// Unsent bursts, in the order that the target requested them (DataSequenceInOrder=Yes).
    bursts: VecDeque<Burst>,
}

impl Task {
    pub(super) fn new(ticket: Ticket, lun: Lun, request: Request, deadline: Instant) -> Self {
        let data_in = DataInBuffer::new(match request.transfer {
            Transfer::In(len) => len,
            _ => 0,
        });
        Self {
            ticket,
            lun,
            request,
            sent: None,
            deadline,
            abort: None,
            reported_missing: false,
            sent_at: deadline,
            cid: Cid(0),
            lost: false,
            snacked: None,
            response: None,
            acknowledge: None,
            data_in,
            next_r2t_sn: R2tSn(0),
            bursts: VecDeque::new(),
        }
    }

    /// The data to send; empty if the command has no Data-Out transfer.
    pub(super) fn data_out(&self) -> Bytes {
        match &self.request.transfer {
            Transfer::Out(data) => data.clone(),
            _ => Bytes::new(),
        }
    }

    /// Number of bytes to send. `FullFeature::submit` limits it to far below 2^32.
    pub(super) fn out_len(&self) -> u32 {
        u32::try_from(self.data_out().len()).unwrap_or(u32::MAX)
    }

    /// Queues the unsolicited burst, which starts where the immediate data ends.
    pub(super) fn begin_unsolicited(&mut self, from: u32, to: u32) {
        self.bursts.push_front(Burst::new(TargetTransferTag::RESERVED, from, to));
    }

    /// Drops all unsent bursts.
    pub(super) fn forget_bursts(&mut self) {
        self.bursts.clear();
    }

    /// Accepts an R2T, or returns false for a duplicate. `recovers` is true above error recovery level 0,
    /// where gaps in R2TSN are allowed and the new R2T replaces any previous R2T.
    pub(super) fn solicit(
        &mut self,
        r2t: &R2t,
        max_burst: u32,
        max_outstanding: u16,
        recovers: bool,
        deviations: &mut Deviations,
    ) -> Result<bool, R2tFault> {
        if recovers {
            if r2t.r2t_sn < self.next_r2t_sn {
                // RFC 7143 §7.9: a duplicate is dropped.
                return Ok(false);
            }
            // Drop the queued bursts. Only one R2T may be outstanding (RFC 7143 §13.19), so any earlier R2T
            // is superseded or was lost.
            self.bursts.clear();
        }
        if r2t.r2t_sn != self.next_r2t_sn && !recovers {
            deviations.note(
                Deviation::WrongNumber,
                R2tFault::R2tSn { expected: self.next_r2t_sn, found: r2t.r2t_sn },
            );
        }
        let (offset, len) = (r2t.buffer_offset, r2t.desired_data_transfer_length);
        let available = self.out_len();
        let end = match offset.checked_add(len) {
            Some(end) if end <= available => end,
            _ => {
                let end = u64::from(offset) + u64::from(len);
                return Err(R2tFault::OutOfRange { offset, end, available });
            }
        };
        if len > max_burst {
            deviations.note(
                Deviation::BurstLength,
                format_args!("R2T: {}", R2tFault::TooLong { len, limit: max_burst }),
            );
        }
        let outstanding = self.bursts.iter().filter(|burst| burst.ttt != TargetTransferTag::RESERVED).count();
        if outstanding >= usize::from(max_outstanding) {
            return Err(R2tFault::TooMany { limit: max_outstanding });
        }
        self.next_r2t_sn = r2t.r2t_sn.next();
        self.bursts.push_back(Burst::new(r2t.ttt, offset, end));
        Ok(true)
    }

    /// The next piece of the first burst, at most `max` bytes long; `None` when there is nothing to send.
    pub(super) fn next_piece(&mut self, max: u32) -> Option<Piece> {
        let data = self.data_out();
        let burst = self.bursts.front_mut()?;
        let (from, to) = (burst.next, burst.end.min(burst.next.saturating_add(max)));
        burst.next = to;
        let piece = Piece {
            ttt: burst.ttt,
            offset: from,
            data_sn: burst.data_sn.advance(),
            is_final: to == burst.end,
            data: data.slice(from as usize..to as usize),
        };
        if piece.is_final {
            self.bursts.pop_front();
        }
        Some(piece)
    }

    pub(super) fn has_data_to_send(&self) -> bool {
        !self.bursts.is_empty()
    }
}

/// One sequence of Data-Out PDUs.
#[derive(Debug)]
struct Burst {
    ttt: TargetTransferTag,
    next: u32,
    end: u32,
    data_sn: DataSn,
}

impl Burst {
    const fn new(ttt: TargetTransferTag, from: u32, end: u32) -> Self {
        Self { ttt, next: from, end, data_sn: DataSn(0) }
    }
}

/// The fields and data of one Data-Out PDU.
#[derive(Debug)]
pub(super) struct Piece {
    pub(super) ttt: TargetTransferTag,
    pub(super) offset: u32,
    pub(super) data_sn: DataSn,
    pub(super) is_final: bool,
    pub(super) data: Bytes,
}
