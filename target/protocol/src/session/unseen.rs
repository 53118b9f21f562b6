//! Tracks unit attentions that may signal a replaced disk, until the initiator has seen them.
//!
//! A device server reports a condition on one command only (SAM-5 §5.14). When a LUN gets another disk,
//! further commands for the old disk may already be in flight, and must not reach the new one. So each
//! command tells the device whether it was sent after the initiator could have seen the report.

use lunkeep_common::name::Cid;
use lunkeep_common::scsi::{Asc, Lun, Sense, SenseKey};
use lunkeep_common::serial::{CmdSn, StatSn};

use super::{ScsiRequest, Session, is_same_lun};

/// A unit attention that the initiator has not acknowledged.
#[derive(Debug)]
pub(super) struct Unseen {
    lun: Lun,
    sent: Option<Sent>,
}

/// Identifies the response that carried the unit attention.
#[derive(Clone, Copy, Debug)]
struct Sent {
    cid: Cid,
    stat_sn: StatSn,
    /// The last CmdSN that the initiator can have sent before it saw the unit attention. Later commands count
    /// as having seen it, even if the initiator never advances ExpStatSN.
    last: CmdSn,
}

/// Whether the sense data signals that the LUN or its medium may have been replaced.
fn signals_replacement(sense: &Sense) -> bool {
    sense.key == SenseKey::UnitAttention
        && [Asc::POWER_ON_RESET, Asc::REPORTED_LUNS_CHANGED, Asc::MEDIUM_MAY_HAVE_CHANGED]
            .contains(&sense.asc)
}

impl Session {
    /// Records that a command completed with this sense data.
    pub(super) fn note_reported(&mut self, lun: Lun, sense: &Sense) {
        if signals_replacement(sense) && self.unseen.iter().all(|unseen| !is_same_lun(unseen.lun, lun)) {
            self.unseen.push(Unseen { lun, sent: None });
        }
    }

    /// Records that the response with this sense data is being sent.
    pub(super) fn note_sent(&mut self, lun: Lun, sense: &Sense, cid: Cid, stat_sn: StatSn) {
        let last = self.window.max_cmd_sn();
        let unseen =
            self.unseen.iter_mut().find(|unseen| is_same_lun(unseen.lun, lun) && unseen.sent.is_none());
        if let Some(unseen) = unseen.filter(|_| signals_replacement(sense)) {
            unseen.sent = Some(Sent { cid, stat_sn, last });
        }
    }

    /// Updates [`ScsiRequest::knows_unit`]. Call it if an earlier command has completed since `request` was
    /// polled, because that command may have reported a unit attention.
    pub fn recheck(&mut self, request: &mut ScsiRequest) {
        request.knows_unit = request.knows_unit && self.knows_unit(request);
    }

    /// Whether the initiator sent `request` after seeing the last unit attention that signalled a possible
    /// disk replacement on this LUN. Uses the command's ExpStatSN rather than the connection's, which later
    /// commands may have advanced. Call this in CmdSN order: once the result is true, it stays true for later
    /// commands.
    pub(super) fn knows_unit(&mut self, request: &ScsiRequest) -> bool {
        let Some(at) = self.unseen.iter().position(|unseen| is_same_lun(unseen.lun, request.lun)) else {
            return true;
        };
        let seen = self.unseen[at].sent.is_some_and(|Sent { cid, stat_sn, last }| {
            request.cmd_sn > last || request.cid == cid && request.exp_stat_sn > stat_sn
        });
        if seen {
            self.unseen.swap_remove(at);
        }
        seen
    }
}
