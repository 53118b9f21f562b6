//! Recognises the coordinator LUN of a cluster, from which no node is ever fenced.

use std::io::IoSlice;

use lunkeep_common::claim_format::{COORDINATOR_MAGIC, COORDINATOR_OWNERS_AT};
use lunkeep_common::compare::is_zero;

use crate::image::{BlockStatus, Disk, DiskError};

/// Bytes read at a time.
const STEP: usize = 1 << 20;

/// Whether the disk holds a coordinator's record and nothing else. A former coordinator that now holds data
/// may still have the record.
pub(super) fn is_coordinator(disk: &dyn Disk) -> Result<bool, DiskError> {
    let geometry = disk.geometry();
    let mut buffer = vec![0; geometry.logical_block as usize];
    disk.read_at(&mut buffer, 0)?;
    if !buffer.starts_with(COORDINATOR_MAGIC) {
        return Ok(false);
    }
    let mut at = u64::from(geometry.logical_block);
    while at < geometry.size {
        let (status, mut len) = disk.block_status(at, geometry.size - at)?;
        if matches!(status, BlockStatus::Mapped) {
            buffer.resize(usize::try_from(len).unwrap_or(STEP).min(STEP), 0);
            disk.read_at(&mut buffer, at)?;
            if !is_zero(&buffer) {
                return Ok(false);
            }
            len = buffer.len() as u64;
        }
        at += len;
    }
    Ok(true)
}

/// Makes a coordinator forget which hosts used it, so that rebuilt ones can. It keeps the last winners.
pub(super) fn clear_owners(disk: &dyn Disk) -> Result<(), DiskError> {
    let mut block = vec![0; disk.geometry().logical_block as usize];
    disk.read_at(&mut block, 0)?;
    block.iter_mut().skip(COORDINATOR_OWNERS_AT).for_each(|byte| *byte = 0);
    disk.write_at(&[IoSlice::new(&block)], 0)?;
    disk.close()
}

/// Makes a coordinator unused, so that a cluster of any name can use it.
pub(super) fn clear(disk: &dyn Disk) -> Result<(), DiskError> {
    disk.write_zeroes(0, disk.geometry().logical_block.into(), false)?;
    disk.close()
}
