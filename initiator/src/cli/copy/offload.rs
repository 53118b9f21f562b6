//! Offloads a copy to the target with EXTENDED COPY, so that no data passes through this host.

use lunkeep_common::scsi::designator::{Association, Designation, Designator};
use lunkeep_common::scsi::third_party_copy::{Cscd, CscdId, ExtendedCopyList, ListIdUsage, Segment};
use lunkeep_common::scsi::vpd::{DEVICE_IDENTIFICATION, decode_designations};
use lunkeep_common::scsi::{SenseKey, Status};

use super::super::failure::Failure;
use super::through::Part;
use crate::block::Lun;
use crate::iscsi::commands::{CommandError, ExtendedCopy, VitalProductData};
use crate::iscsi::engine::Error;
use crate::iscsi::engine::retry::until_processed;

/// Bytes per command, small enough to finish within the command timeout.
const CHUNK_LEN: u64 = 32 << 20;

/// The longest designator that fits in a CSCD descriptor.
const DESIGNATOR_LEN_MAX: usize = 20;

/// An offloaded copy between two LUNs of one target.
pub(super) struct Offload {
    /// The destination LUN, which receives the commands.
    to: Lun,
    cscds: [Cscd; 2],
}

/// Why an offloaded copy failed.
pub(super) enum OffloadError {
    /// The target cannot offload this copy. Copying through this host may still succeed.
    Unsupported(Failure),
    /// Any other error.
    Failed(Failure),
}

impl Offload {
    pub(super) async fn prepare(from: (Lun, u32), to: (Lun, u32)) -> Result<Self, OffloadError> {
        let cscds = [cscd(&from.0, from.1).await?, cscd(&to.0, to.1).await?];
        Ok(Self { to: to.0, cscds })
    }

    /// Copies `part`, which must be aligned to both block sizes. Does not flush the destination.
    pub(super) async fn copy(&self, part: Part, mut done: impl FnMut(u64)) -> Result<(), OffloadError> {
        let [source, destination] = self.cscds.each_ref().map(|cscd| cscd.block_len);
        let mut plan = part;
        while let Some((segment, len)) = next_segment(&mut plan, source, destination) {
            let list = ExtendedCopyList {
                list_identifier: 0,
                usage: ListIdUsage::None,
                cscds: self.cscds.to_vec(),
                segments: vec![segment],
            };
            let command = ExtendedCopy(list);
            until_processed(|| self.to.run(&command)).await.map_err(classify)?;
            done(len);
        }
        Ok(())
    }
}

/// Classifies an error. ILLEGAL REQUEST and COPY ABORTED mean that the target does not support the command,
/// these LUNs or this parameter list.
fn classify(error: Error) -> OffloadError {
    let unsupported = match &error {
        Error::Command {
            error: CommandError::Status { status: Status::CheckCondition, sense: Some(sense), .. },
            ..
        } => {
            matches!(sense.key, SenseKey::IllegalRequest | SenseKey::CopyAborted)
        }
        _ => false,
    };
    let failure = Failure::from(error);
    if unsupported { OffloadError::Unsupported(failure) } else { OffloadError::Failed(failure) }
}

/// Removes the next segment from `plan` and returns it with its length in bytes.
fn next_segment(plan: &mut Part, source: u32, destination: u32) -> Option<(Segment, u64)> {
    let block = u64::from(source);
    let whole = u64::from(source.max(destination));
    let most = CHUNK_LEN.min(u64::from(u16::MAX) * block);
    let len = plan.len.min(most - most % whole);
    let blocks = u16::try_from(len / block).ok().filter(|blocks| *blocks > 0)?;
    let segment = Segment {
        source: CscdId(0),
        destination: CscdId(1),
        counts_destination: false,
        blocks,
        source_lba: plan.from / block,
        destination_lba: plan.to / u64::from(destination),
    };
    *plan = Part { from: plan.from + len, to: plan.to + len, len: plan.len - len };
    Some((segment, len))
}

/// Builds the descriptor that identifies a LUN to the copy manager.
async fn cscd(lun: &Lun, block_len: u32) -> Result<Cscd, OffloadError> {
    let page =
        until_processed(|| lun.run(&VitalProductData(DEVICE_IDENTIFICATION))).await.map_err(classify)?;
    let name = decode_designations(&page).into_iter().filter(fits).max_by_key(rank);
    let none = || {
        let why = "the LUN has no designator usable for EXTENDED COPY (NAA, EUI-64 or T10)";
        OffloadError::Unsupported(Failure::local(why))
    };
    Ok(Cscd { device_type: 0, designation: name.ok_or_else(none)?, block_len })
}

fn fits(name: &Designation) -> bool {
    let len = name.encode().len() - 4;
    name.association == Association::LogicalUnit && rank(name) > 0 && len <= DESIGNATOR_LEN_MAX
}

/// Ranks designator types by how widely they are supported. Zero is unusable.
const fn rank(name: &Designation) -> u8 {
    match name.designator {
        Designator::Naa(_) => 3,
        Designator::Other { kind: 2, .. } => 2,
        Designator::T10VendorId { .. } => 1,
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_align_to_source_and_destination_block_sizes() {
        let mut plan = Part { from: 4096, to: 8192, len: (100 << 20) - 4096 };
        let (mut at, mut total) = ((8, 2), 0);
        while let Some((segment, len)) = next_segment(&mut plan, 512, 4096) {
            assert_eq!((segment.source_lba, segment.destination_lba), at);
            assert_eq!(u64::from(segment.blocks) * 512, len);
            assert!(len % 4096 == 0 && len <= CHUNK_LEN);
            at = (at.0 + len / 512, at.1 + len / 4096);
            total += len;
        }
        assert_eq!(total, (100 << 20) - 4096);
    }

    #[test]
    fn cscd_descriptor_prefers_naa_and_skips_unusable_designators() {
        let of = |designator| Designation { association: Association::LogicalUnit, designator };
        let naa = of(Designator::Naa(vec![0x60; 16]));
        let long = of(Designator::T10VendorId { vendor: "A".into(), identifier: vec![b'x'; 20] });
        let short = of(Designator::T10VendorId { vendor: "A".into(), identifier: vec![b'x'; 4] });
        let port = Designation { association: Association::TargetPort, ..naa.clone() };
        assert_eq!([&naa, &long, &short, &port].map(fits), [true, false, true, false]);
        assert!(rank(&naa) > rank(&short));
        assert!(!fits(&of(Designator::ScsiName("naa.60".into()))));
    }
}
