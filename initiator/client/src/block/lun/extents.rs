//! Allocation status of a LUN's blocks, from GET LBA STATUS.

use std::ops::Range;

use lunkeep_common::scsi::lba_status::{LbaStatus, ProvisioningStatus};
use tracing::debug;

use super::super::{Extent, ExtentKind};
use super::Lun;
use crate::iscsi::commands::GetLbaStatus;
use crate::iscsi::engine::Error;
use crate::limits::UNIT_ATTENTIONS_MAX;

/// Queries the extents of `range`. On any failure it reports the whole range as data, which is always safe.
pub(super) async fn query(lun: &Lun, range: Range<u64>, block_len: u32) -> Vec<Extent> {
    let block_len = u64::from(block_len.max(1));
    let lba = range.start / block_len;
    for _ in 0..UNIT_ATTENTIONS_MAX {
        let before = lun.replay_transitions();
        match lun.run(&GetLbaStatus { lba }).await {
            // Ignore the result if unflushed writes were being replayed during the command (the counter is
            // odd or has changed). A block whose write was lost may look unallocated until the write is
            // replayed.
            Ok(_) if !before.is_multiple_of(2) || before != lun.replay_transitions() => break,
            Ok(descriptors) => return extents(lba, &descriptors, block_len, &range),
            Err(Error::Command { error, .. }) if error.is_attention_or_deferred() => {}
            Err(error) => {
                debug!(%error, "cannot read the allocation status of the LUN");
                break;
            }
        }
    }
    all_data(&range)
}

fn all_data(range: &Range<u64>) -> Vec<Extent> {
    vec![Extent { len: range.end.saturating_sub(range.start), kind: ExtentKind::Data }]
}

/// Converts LBA status descriptors to extents. Stops at the first gap, because the descriptors must be
/// contiguous from the requested LBA (SBC-3 §5.4.2.1).
fn extents(mut lba: u64, descriptors: &[LbaStatus], block_len: u64, range: &Range<u64>) -> Vec<Extent> {
    let mut found = Vec::new();
    for status in descriptors {
        if status.lba != lba || status.blocks == 0 {
            break;
        }
        let kind = match status.status {
            ProvisioningStatus::Mapped => ExtentKind::Data,
            ProvisioningStatus::Deallocated => ExtentKind::Hole,
            ProvisioningStatus::Anchored => ExtentKind::Zero,
        };
        found.push(Extent { len: u64::from(status.blocks) * block_len, kind });
        lba += u64::from(status.blocks);
    }
    if found.is_empty() { all_data(range) } else { found }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lba_status_descriptors_after_a_gap_are_ignored() {
        let of = |lba, blocks, status| LbaStatus { lba, blocks, status };
        let (mapped, gone) = (ProvisioningStatus::Mapped, ProvisioningStatus::Deallocated);
        let range = 4096..8192;
        let data = |len| Extent { len, kind: ExtentKind::Data };
        let hole = |len| Extent { len, kind: ExtentKind::Hole };
        let good = [of(8, 2, mapped), of(10, 6, gone)];
        assert_eq!(extents(8, &good, 512, &range), [data(1024), hole(3072)]);
        assert_eq!(extents(8, &[good[0], of(11, 6, gone)], 512, &range), [data(1024)]);
        for bad in [&[][..], &[of(9, 1, gone)], &[of(8, 0, gone)]] {
            assert_eq!(extents(8, bad, 512, &range), [data(4096)]);
        }
    }
}
