//! Chooses the next PDU to send, in this order: immediate requests, unsolicited data of the last command,
//! commands while the window is open, then solicited data round-robin over the tasks.

use lunkeep_common::name::Cid;
use lunkeep_common::pdu::Ahs;
use lunkeep_common::pdu::data_out::DataOut;
use lunkeep_common::pdu::scsi_command::ScsiCommand;
use lunkeep_common::pdu::{InitiatorHeader, InitiatorPdu, InitiatorTaskTag, Pdu};
use lunkeep_common::serial::StatSn;

use super::{FullFeature, Phase};
use crate::iscsi::commands::Transfer;

impl FullFeature {
    /// The next PDU to send on a connection, with its sequence numbers; `None` when there is nothing to send
    /// now.
    pub fn poll_pdu(&mut self, cid: Cid) -> Option<InitiatorPdu> {
        let link = self.link_mut(cid)?;
        if let Some(mut pdu) = link.urgent.pop_front() {
            self.stamp(cid, &mut pdu.header);
            return Some(pdu);
        }
        if let Some(itt) = link.unsolicited {
            let next = self.next_data_out(cid, itt);
            let link = self.link_mut(cid)?;
            if !next.as_ref().is_some_and(|sent| sent.burst_goes_on) {
                link.unsolicited = None;
            }
            if let Some(DataOutSent { pdu, burst_goes_on, more }) = next {
                if !burst_goes_on && more {
                    link.solicited.push_back(itt);
                }
                return Some(pdu);
            }
        }
        if let Some(pdu) = self.next_retry(cid) {
            return Some(pdu);
        }
        let leaves = self.phase == Phase::Open && self.link(cid)?.logout_requested;
        if !leaves
            && let Some(itt) = self.dequeue()
            && let Some(pdu) = self.command(cid, itt)
        {
            return Some(pdu);
        }
        while let Some(itt) = self.link_mut(cid)?.solicited.pop_front() {
            if let Some(DataOutSent { pdu, more, .. }) = self.next_data_out(cid, itt) {
                if more {
                    self.link_mut(cid)?.solicited.push_back(itt);
                }
                return Some(pdu);
            }
        }
        None
    }

    /// Builds a task's command with its immediate data, and queues any unsolicited Data-Out. A resent task
    /// keeps its CmdSN (RFC 7143 §7.2.1).
    pub(super) fn command(&mut self, cid: Cid, itt: InitiatorTaskTag) -> Option<InitiatorPdu> {
        let link = self.link(cid)?;
        let (exp_stat_sn, segment_max) =
            (link.exp_stat_sn, link.parameters.peer_max_recv_data_segment_length);
        let (parameters, now) = (&self.parameters, self.now);
        let task = self.tasks.get_mut(&itt)?;
        let len = task.out_len();
        let first_burst = len.min(parameters.first_burst_length);
        let immediate = if parameters.immediate_data { first_burst.min(segment_max) } else { 0 };
        let unsolicited = !parameters.initial_r2t && immediate < first_burst;
        task.forget_bursts();
        if unsolicited {
            task.begin_unsolicited(immediate, first_burst);
        }
        let cmd_sn = match task.sent {
            Some(cmd_sn) => cmd_sn,
            None => self.cmd_sn.advance(),
        };
        task.sent = Some(cmd_sn);
        task.sent_at = now;
        task.cid = cid;
        let expected = match task.request.transfer {
            Transfer::In(expected) => expected,
            _ => len,
        };
        let header = ScsiCommand {
            immediate: false,
            is_final: !unsolicited,
            read: matches!(task.request.transfer, Transfer::In(_)),
            write: matches!(task.request.transfer, Transfer::Out(_)),
            attribute: task.request.attribute,
            lun: task.lun,
            itt,
            expected_data_transfer_length: expected,
            cmd_sn,
            exp_stat_sn,
            cdb: task.request.cdb,
        };
        let mut pdu = Pdu::with_data(header, task.data_out().slice(..immediate as usize));
        if let Some(rest) = &task.request.extended_cdb {
            pdu.ahs.push(Ahs::ExtendedCdb(rest.clone()));
        }
        let link = self.link_mut(cid)?;
        link.forget(itt);
        if unsolicited {
            link.unsolicited = Some(itt);
        }
        Some(pdu.into())
    }

    fn next_data_out(&mut self, cid: Cid, itt: InitiatorTaskTag) -> Option<DataOutSent> {
        let link = self.link(cid)?;
        let (exp_stat_sn, segment_max) =
            (link.exp_stat_sn, link.parameters.peer_max_recv_data_segment_length);
        let task = self.tasks.get_mut(&itt)?;
        let piece = task.next_piece(segment_max)?;
        let header = DataOut {
            is_final: piece.is_final,
            lun: task.lun,
            itt,
            ttt: piece.ttt,
            exp_stat_sn,
            data_sn: piece.data_sn,
            buffer_offset: piece.offset,
        };
        Some(DataOutSent {
            pdu: Pdu::with_data(header, piece.data).into(),
            burst_goes_on: !piece.is_final,
            more: task.has_data_to_send(),
        })
    }

    /// Sets ExpStatSN and CmdSN. Immediate requests do not advance CmdSN.
    fn stamp(&self, cid: Cid, header: &mut InitiatorHeader) {
        let acknowledged = self.link(cid).map_or(StatSn(0), |link| link.exp_stat_sn);
        let (cmd_sn, exp_stat_sn) = match header {
            InitiatorHeader::NopOut(h) => (&mut h.cmd_sn, &mut h.exp_stat_sn),
            InitiatorHeader::ScsiCommand(h) => (&mut h.cmd_sn, &mut h.exp_stat_sn),
            InitiatorHeader::TaskManagementRequest(h) => (&mut h.cmd_sn, &mut h.exp_stat_sn),
            InitiatorHeader::LoginRequest(h) => (&mut h.cmd_sn, &mut h.exp_stat_sn),
            InitiatorHeader::TextRequest(h) => (&mut h.cmd_sn, &mut h.exp_stat_sn),
            InitiatorHeader::LogoutRequest(h) => (&mut h.cmd_sn, &mut h.exp_stat_sn),
            InitiatorHeader::DataOut(h) => return h.exp_stat_sn = acknowledged,
            InitiatorHeader::SnackRequest(h) => return h.exp_stat_sn = acknowledged,
        };
        *cmd_sn = self.cmd_sn;
        *exp_stat_sn = acknowledged;
    }
}

/// A task's next Data-Out PDU, and whether more follow.
struct DataOutSent {
    pdu: InitiatorPdu,
    /// More PDUs of the same burst follow.
    burst_goes_on: bool,
    /// Whether the task has more to send, in this burst or in another.
    more: bool,
}
