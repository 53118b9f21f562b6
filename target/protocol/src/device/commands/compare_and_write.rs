//! COMPARE AND WRITE and ORWRITE, the atomic read-modify-write commands (SBC-3 §5.2, §5.6).

use bytes::Bytes;
use lunkeep_common::scsi::Sense;
use lunkeep_common::scsi::cdb::{CompareAndWrite, Form, Transfer};

use super::super::config::LogicalUnitConfig;
use super::super::media::MediaOp;
use super::super::step::Completion;
use super::super::task_set::{Continuation, total_len};
use super::{
    Context, Extent, Next, Outcome, PendingDataOut, extent, invalid_block_count, invalid_data_length,
    metadata_extent,
};

/// A COMPARE AND WRITE that waits for its compare data and write data.
#[derive(Debug)]
pub(in super::super) struct PendingCompare {
    extent: Extent,
    force_unit_access: bool,
}

/// An ORWRITE that waits for its data.
#[derive(Debug)]
pub(in super::super) struct PendingOr {
    extent: Extent,
    force_unit_access: bool,
}

/// Validates a COMPARE AND WRITE. The expected data-out must be exactly twice NUMBER OF LOGICAL BLOCKS.
/// Without this check, a request for 256 blocks, which wraps to zero in the CDB's one-byte field, would
/// succeed as a no-op.
pub(super) fn compare_and_write(context: &Context<'_>, cdb: CompareAndWrite) -> Outcome {
    let Context { config, command, .. } = context;
    let metadata = metadata_extent(context, cdb.lba, cdb.blocks.into());
    let extent = metadata.map_or_else(|| extent(&config.medium, cdb.lba, cdb.blocks.into()), Ok)?;
    let none_for_data = cdb.blocks == 0 && command.expected_out != 0;
    if cdb.blocks > config.commands.compare_and_write || none_for_data {
        // NUMBER OF LOGICAL BLOCKS exceeds MAXIMUM COMPARE AND WRITE LENGTH, or is zero although the command
        // has data.
        return Err(Sense::invalid_field_in_cdb(13, None));
    }
    if extent.len == 0 {
        return Ok(Next::Done(Completion::good()));
    }
    if u64::from(command.expected_out) != extent.len * 2 {
        return Err(invalid_data_length());
    }
    let pending = PendingCompare { extent, force_unit_access: cdb.force_unit_access || metadata.is_some() };
    Ok(Next::DataOut { len: extent.len * 2, of: PendingDataOut::CompareAndWrite(pending) })
}

pub(super) fn or_write(config: &LogicalUnitConfig, cdb: Transfer) -> Outcome {
    let extent = extent(&config.medium, cdb.lba, cdb.blocks)?;
    if extent.len > config.commands.transfer.into() {
        return Err(invalid_block_count(Form::Sixteen));
    }
    if extent.len == 0 {
        return Ok(Next::Done(Completion::good()));
    }
    let pending = PendingOr { extent, force_unit_access: cdb.force_unit_access };
    Ok(Next::DataOut { len: extent.len, of: PendingDataOut::OrWrite(pending) })
}

impl PendingCompare {
    /// Builds the media operation from the received data. Fails unless both the compare data and the write
    /// data are complete.
    pub(super) fn received(self, data: Vec<Bytes>) -> Outcome {
        let Extent { offset, len } = self.extent;
        if total_len(&data) != len * 2 {
            return Err(invalid_data_length());
        }
        let (expected, write) = split_at(data, len);
        let op =
            MediaOp::CompareAndWrite { offset, expected, write, force_unit_access: self.force_unit_access };
        Ok(Next::Media { op, then: Continuation::ComparedData })
    }
}

impl PendingOr {
    pub(super) fn received(self, data: Vec<Bytes>) -> Outcome {
        let Extent { offset, len } = self.extent;
        if total_len(&data) != len {
            return Err(invalid_data_length());
        }
        let op = MediaOp::OrWrite { offset, data, force_unit_access: self.force_unit_access };
        Ok(Next::Media { op, then: Continuation::Complete })
    }
}

/// The first `len` bytes of `data`, and the rest, without a copy.
fn split_at(data: Vec<Bytes>, len: u64) -> (Vec<Bytes>, Vec<Bytes>) {
    let (mut head, mut tail) = (Vec::new(), Vec::new());
    let mut left = len;
    for mut piece in data {
        if left == 0 {
            tail.push(piece);
        } else if piece.len() as u64 <= left {
            left -= piece.len() as u64;
            head.push(piece);
        } else {
            head.push(piece.split_to(usize::try_from(left).unwrap_or(0)));
            tail.push(piece);
            left = 0;
        }
    }
    (head, tail)
}
