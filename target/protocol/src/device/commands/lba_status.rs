//! GET LBA STATUS (SBC-3 §5.4), reported in units of the unmap granularity.

use lunkeep_common::scsi::Sense;
use lunkeep_common::scsi::lba_status::{DESCRIPTOR_LEN, HEADER_LEN, LbaStatus, ProvisioningStatus, encode};

use super::super::config::MediumShape;
use super::super::media::MediaOp;
use super::super::step::Completion;
use super::super::task_set::Continuation;
use super::{Next, Outcome, data_in, extent};
use crate::limits::LBA_STATUS_DESCRIPTORS_MAX;

/// Queries as many extents from `lba` as the allocation length holds, but at least one.
pub(super) fn get_lba_status(medium: &MediumShape, lba: u64, allocation_length: u32) -> Outcome {
    let first = extent(medium, lba, 1)?;
    let room = usize::try_from(allocation_length).unwrap_or(usize::MAX).saturating_sub(HEADER_LEN);
    let parts = (room / DESCRIPTOR_LEN).clamp(1, LBA_STATUS_DESCRIPTORS_MAX);
    let op = MediaOp::BlockStatus { offset: first.offset, len: medium.size - first.offset, parts };
    Ok(Next::Media { op, then: Continuation::ReturnStatus { lba, allocation_length } })
}

/// Encodes the medium's extents as LBA status descriptors.
pub(in super::super) fn encode_extents(
    medium: &MediumShape,
    mut lba: u64,
    allocation_length: u32,
    parts: &[(u64, bool)],
) -> Result<Completion, Sense> {
    let granularity = u64::from(medium.unmap_granularity());
    let mut descriptors = Vec::with_capacity(parts.len());
    for (end, mapped) in whole_units(medium, lba, parts) {
        // If the run exceeds a descriptor's 32-bit block count, truncate it and report no further runs.
        let last = end.min((lba + u64::from(u32::MAX)) / granularity * granularity);
        let status = if mapped { ProvisioningStatus::Mapped } else { ProvisioningStatus::Deallocated };
        descriptors.push(LbaStatus { lba, blocks: u32::try_from(last - lba).unwrap_or(u32::MAX), status });
        if last < end {
            break;
        }
        lba = end;
    }
    Ok(data_in(encode(&descriptors), allocation_length))
}

/// Merges the extents from `lba` into runs of (end LBA, mapped). Each run ends at an unmap granule boundary
/// or at the end of the medium, because Windows rounds descriptors up to whole granules. A partly deallocated
/// granule is reported as mapped, a status that also covers "unknown" (SBC-3 §5.4.2.2).
fn whole_units(medium: &MediumShape, lba: u64, parts: &[(u64, bool)]) -> Vec<(u64, bool)> {
    let block = u64::from(medium.logical_block);
    let unit = u64::from(medium.unmap_granularity()) * block;
    let round_up = |at: u64| at.next_multiple_of(unit).min(medium.size);
    let mut runs: Vec<(u64, bool)> = Vec::new();
    let (mut at, mut covered) = (lba * block, lba * block);
    for &(len, mapped) in parts {
        at = at.saturating_add(len).min(medium.size);
        let end = if mapped || at == medium.size { round_up(at) } else { at / unit * unit };
        if end <= covered {
            continue;
        }
        covered = end;
        match runs.last_mut() {
            Some((last, same)) if *same == mapped => *last = end / block,
            _ => runs.push((end / block, mapped)),
        }
    }
    if runs.is_empty() && at > covered {
        runs.push((round_up(at) / block, true));
    }
    runs
}
