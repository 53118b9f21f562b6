//! Corrects header flags that RFC 7143 forbids but that have only one possible meaning.

use super::fields::{CONTINUE, FINAL, OPCODE_MASK, u32_at};
use super::scsi_command::{ATTRIBUTE, READ, WRITE};
use super::{LoginRequest, RawPdu, ScsiCommand, TaskAttribute, TextRequest};

/// TEST UNIT READY, RESERVE(6), RELEASE(6), START STOP UNIT, PREVENT ALLOW MEDIUM REMOVAL and SYNCHRONIZE
/// CACHE. Another command without a direction may be a write, which must not succeed without its data.
const WITHOUT_DATA: [u8; 7] = [0x00, 0x16, 0x17, 0x1b, 0x1e, 0x35, 0x91];

impl RawPdu {
    /// Corrects the flags of an initiator's PDU. Returns what was wrong, if anything.
    #[inline]
    pub fn repair_request(&mut self) -> Option<&'static str> {
        match self.bhs[0] & OPCODE_MASK {
            ScsiCommand::OPCODE => self.repair_command(),
            // Text that ends inside a pair does continue, and a name in it would be cut short.
            LoginRequest::OPCODE | TextRequest::OPCODE
                if self.bhs[1] & (FINAL | CONTINUE) == FINAL | CONTINUE
                    && self.data.last().is_none_or(|&byte| byte == 0) =>
            {
                self.bhs[1] &= !CONTINUE;
                Some("a request has C together with T or F (RFC 7143 11.10.2, 11.12.2)")
            }
            _ => None,
        }
    }

    fn repair_command(&mut self) -> Option<&'static str> {
        let flags = self.bhs[1];
        let expected = u32_at(&self.bhs, 20) as usize;
        let mut wrong = None;
        if flags & FINAL == 0 && (flags & WRITE == 0 || self.data.len() == expected) {
            self.bhs[1] |= FINAL;
            wrong = Some("a SCSI Command lacks F although no data can follow (RFC 7143 11.3.1)");
        }
        if flags & (READ | WRITE) == 0 && expected != 0 && WITHOUT_DATA.contains(&self.bhs[32]) {
            self.bhs[20..24].fill(0);
            wrong = Some("a SCSI Command has a transfer length, but neither R nor W (RFC 7143 11.3.1)");
        }
        if flags & ATTRIBUTE > TaskAttribute::Aca as u8 {
            self.bhs[1] = self.bhs[1] & !ATTRIBUTE | TaskAttribute::Ordered as u8;
            wrong = Some("a SCSI Command has a reserved task attribute (RFC 7143 11.3.1)");
        }
        wrong
    }
}
