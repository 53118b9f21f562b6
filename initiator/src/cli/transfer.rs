//! Reads the size and transfer limit of a LUN before a benchmark.

use lunkeep_common::scsi::vpd::{BLOCK_LIMITS, BlockLimits};

use super::failure::Failure;
use crate::iscsi::engine::retry::until_processed;
use crate::iscsi::engine::{Error, LunHandle};

/// The geometry of a ready LUN.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unit {
    pub(super) block_len: u32,
    /// Size in bytes.
    pub(super) len: u64,
    /// The maximum transfer length in blocks.
    pub(super) longest: u32,
}

/// Waits until the LUN is ready, then reads its size and limits.
pub(super) async fn prepare(lun: &LunHandle) -> Result<Unit, Failure> {
    until_processed(|| lun.ready()).await?;
    let capacity = until_processed(|| lun.read_capacity()).await?;
    let len = (capacity.last_lba + 1).checked_mul(u64::from(capacity.block_len));
    let len = len.ok_or_else(|| Failure::local("the LUN reports a size of more than 2^64 bytes"))?;
    // Without the Block Limits page there is no limit.
    let limit = match until_processed(|| lun.vital_product_data(BLOCK_LIMITS)).await {
        Ok(page) => BlockLimits::decode(&page).map_or(0, |limits| limits.max_transfer),
        Err(Error::Command { .. }) => 0,
        Err(error) => return Err(error.into()),
    };
    let longest = if limit == 0 { u32::MAX } else { limit };
    Ok(Unit { block_len: capacity.block_len, len, longest })
}
