//! READ and WRITE (SBC-2 §5.5, §5.24; SBC-3 §5.11 to §5.13, §5.33 to §5.35).

use bytes::Bytes;
use lunkeep_common::scsi::Sense;
use lunkeep_common::scsi::cdb::Transfer;

use super::super::config::{LogicalUnitConfig, MediumShape};
use super::super::media::MediaOp;
use super::super::step::Completion;
use super::super::task_set::{Continuation, total_len};
use super::cache::after_flush;
use super::{
    Context, Extent, Next, Outcome, PendingDataOut, extent, invalid_block_count, invalid_data_length,
    metadata_extent,
};

/// A WRITE that waits for its data.
#[derive(Debug)]
pub(in super::super) struct PendingWrite {
    extent: Extent,
    force_unit_access: bool,
}

pub(super) fn read(context: &Context<'_>, cdb: Transfer) -> Outcome {
    let config = context.config;
    // Only READ(16) can address the metadata area.
    let metadata = metadata_extent(context, cdb.lba, cdb.blocks);
    let extent = metadata.map_or_else(|| extent(&config.medium, cdb.lba, cdb.blocks), Ok)?;
    let len = transfer_len(config, cdb, extent)?;
    if len == 0 {
        return Ok(Next::Done(Completion::good()));
    }
    let op = MediaOp::Read { offset: extent.offset, len };
    Ok(if cdb.force_unit_access && metadata.is_none() {
        // FUA reads must come from the medium, so flush the cache first (SBC-3 §4.15.2).
        after_flush(&config.medium, op, Continuation::ReturnData)
    } else {
        Next::Media { op, then: Continuation::ReturnData }
    })
}

pub(super) fn write(config: &LogicalUnitConfig, cdb: Transfer) -> Outcome {
    let extent = extent(&config.medium, cdb.lba, cdb.blocks)?;
    let len = transfer_len(config, cdb, extent)?;
    if len == 0 {
        return Ok(Next::Done(Completion::good()));
    }
    let pending = PendingWrite { extent, force_unit_access: cdb.force_unit_access };
    Ok(Next::DataOut { len: len.into(), of: PendingDataOut::Write(pending) })
}

/// Checks the length against MAXIMUM TRANSFER LENGTH (SBC-3 §6.5.3).
fn transfer_len(config: &LogicalUnitConfig, cdb: Transfer, extent: Extent) -> Result<u32, Sense> {
    match u32::try_from(extent.len) {
        Ok(len) if len <= config.commands.transfer => Ok(len),
        _ => Err(invalid_block_count(cdb.form)),
    }
}

impl PendingWrite {
    /// The initiator may send less data than the CDB specifies. The blocks received are written, and the
    /// transport reports a residual overflow (RFC 7143 §11.4.5.1). A partial block fails the whole command.
    pub(super) fn received(self, medium: &MediumShape, data: Vec<Bytes>) -> Outcome {
        let len = total_len(&data);
        if len > self.extent.len || !len.is_multiple_of(medium.logical_block.into()) {
            return Err(invalid_data_length());
        }
        if len == 0 {
            return Ok(Next::Done(Completion::good()));
        }
        let offset = self.extent.offset;
        let op = MediaOp::Write { offset, data, force_unit_access: self.force_unit_access };
        Ok(Next::Media { op, then: Continuation::Complete })
    }
}
