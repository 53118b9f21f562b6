//! Accepts an initiator's harmless deviations in full feature phase, or refuses them at a strict target.

use std::fmt::Display;

use lunkeep_common::deviation::{Deviation, Note};
use lunkeep_common::name::Cid;
use lunkeep_common::pdu::framer::RawPdu;
use lunkeep_common::pdu::reject::RejectReason;
use lunkeep_common::serial::CmdSn;
use lunkeep_common::window::CommandWindow;

use super::window::FlowControl;
use super::{Session, SessionKind};

impl Session {
    /// The deviations that the session has accepted since the last call, each kind only once.
    #[doc(hidden)]
    pub fn take_deviations(&mut self) -> Vec<Note> {
        self.deviations.take()
    }

    /// The longest data segment to read on a connection that has declared `declared` bytes. Some initiators
    /// send a whole burst in one PDU.
    #[doc(hidden)]
    #[must_use]
    pub fn segment_len_max(&self, declared: u32) -> u32 {
        if self.offer.is_strict || self.kind == SessionKind::Discovery {
            return declared;
        }
        declared.max(self.bursts.max_burst_length)
    }

    /// Records a deviation. Fails if the target is strict.
    pub(super) fn tolerate(&mut self, kind: Deviation, detail: impl Display) -> Result<(), RejectReason> {
        if !self.offer.is_strict {
            self.deviations.note(kind, detail);
            return Ok(());
        }
        if self.should_log_error() {
            tracing::warn!("strict=true refuses {}: {detail}", kind.name());
        }
        Err(RejectReason::ProtocolError)
    }

    /// Corrects the flags of a PDU, and notes an overlong data segment.
    pub(super) fn repair(&mut self, cid: Cid, raw: &mut RawPdu) -> Result<(), RejectReason> {
        let len = raw.data.len();
        let limit = self.connection(cid).map_or(u32::MAX, |own| own.parameters.max_recv_data_segment_length);
        if len > limit as usize {
            let detail = format_args!("a PDU has {len} bytes of data, MaxRecvDataSegmentLength is {limit}");
            self.tolerate(Deviation::LongSegment, detail)?;
        }
        raw.repair_request().map_or(Ok(()), |wrong| self.tolerate(Deviation::WrongFlags, wrong))
    }

    /// Moves a discovery session's window to `cmd_sn`. Its requests change nothing, so their order is
    /// unimportant.
    pub(super) fn follow_cmd_sn(&mut self, cmd_sn: CmdSn) -> Result<(), RejectReason> {
        let expected = self.window.exp_cmd_sn();
        if self.kind == SessionKind::Discovery && cmd_sn != expected {
            self.tolerate(Deviation::WrongNumber, format_args!("received {cmd_sn}, expected {expected}"))?;
            self.window = CommandWindow::new(cmd_sn, self.settings.queue_depth);
            self.flow = FlowControl::new(&self.window);
            self.rejected.clear();
        }
        Ok(())
    }
}
