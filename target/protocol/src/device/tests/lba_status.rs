//! GET LBA STATUS.

use lunkeep_common::scsi::lba_status::{ProvisioningStatus, decode};

use super::*;

/// The descriptors (block count, mapped) for `lba` when the image reports these extents, given in blocks.
fn descriptors(bench: &mut Bench, lba: u64, parts: &[(u64, bool)]) -> Vec<(u64, bool)> {
    let cdb = [&[0x9e, 0x12][..], &lba.to_be_bytes(), &[0, 0, 0x10, 0, 0, 0]].concat();
    let (task, _) = bench.begin(&cdb, 0);
    let parts = parts.iter().map(|&(blocks, mapped)| (blocks * 512, mapped)).collect();
    let Step::Done(completion) = bench.unit.media_done(task, Ok(MediaReply::Status(parts))) else {
        panic!("the command did not complete")
    };
    let mut next = lba;
    let mut all = Vec::new();
    for descriptor in decode(&good(completion)).unwrap() {
        assert_eq!(descriptor.lba, next);
        next += u64::from(descriptor.blocks);
        all.push((descriptor.blocks.into(), descriptor.status == ProvisioningStatus::Mapped));
    }
    all
}

#[test]
fn partly_mapped_granule_counts_as_mapped() {
    const UNIT: u64 = 3;
    const BLOCKS: u64 = 10;
    let mut bench =
        Bench::with(|config| (config.medium.allocation_unit, config.medium.size) = (3 * 512, BLOCKS * 512));
    for (pattern, lba) in (0..1 << BLOCKS).flat_map(|pattern: u32| (0..BLOCKS).map(move |lba| (pattern, lba)))
    {
        let unit_has_data =
            |block: u64| (lba..BLOCKS).any(|other| other / UNIT == block / UNIT && pattern >> other & 1 == 1);
        let runs = |blocks: Vec<bool>| -> Vec<(u64, bool)> {
            blocks.chunk_by(|a, b| a == b).map(|run| (run.len() as u64, run[0])).collect()
        };
        let parts = runs((lba..BLOCKS).map(|block| pattern >> block & 1 == 1).collect());
        let expected = runs((lba..BLOCKS).map(unit_has_data).collect());
        assert_eq!(descriptors(&mut bench, lba, &parts), expected, "{pattern:b} from {lba}");
        // If the allocation length holds only one descriptor, the image reports only its first extent.
        let [(blocks, mapped)] = descriptors(&mut bench, lba, &parts[..1])[..] else {
            panic!("{pattern:b} from {lba}")
        };
        assert!(mapped == expected[0].1 && (1..=expected[0].0).contains(&blocks), "{pattern:b} from {lba}");
        assert!((lba + blocks).is_multiple_of(UNIT) || lba + blocks == BLOCKS, "{pattern:b} from {lba}");
    }
}

#[test]
fn oversized_extent_is_truncated_to_a_multiple_of_unmap_granularity() {
    let mut bench = Bench::with(|config| config.medium.size = 4 << 40);
    let parts = [(1 << 32, false), (1 << 32, true)];
    assert_eq!(descriptors(&mut bench, 0, &parts), [((1 << 32) - 2048, false)]);
}
