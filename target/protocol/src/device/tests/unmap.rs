//! UNMAP.

use lunkeep_common::scsi::unmap::{UnmapDescriptor, encode};

use super::*;

fn cdb(len: u16) -> [u8; 10] {
    let [high, low] = len.to_be_bytes();
    [0x42, 0, 0, 0, 0, 0, 0, high, low, 0]
}

fn list(ranges: &[(u64, u32)]) -> Vec<u8> {
    let all: Vec<_> = ranges.iter().map(|&(lba, blocks)| UnmapDescriptor { lba, blocks }).collect();
    encode(&all).unwrap()
}

fn unmap(bench: &mut Bench, ranges: &[(u64, u32)]) -> Completion {
    let list = list(ranges);
    bench.run_out(&cdb(list.len().try_into().unwrap()), &list)
}

#[test]
fn ranges_are_unmapped_in_order() {
    let mut bench = Bench::new();
    bench.medium.fill(1);
    good(unmap(&mut bench, &[(8, 2), (0, 1), (100, 0), (BLOCKS - 1, 1)]));
    let ranges = vec![(8 * 512, 1024), (0, 512), ((BLOCKS - 1) * 512, 512)];
    assert_eq!(bench.ops, [MediaOp::Unmap { ranges }]);
    assert_eq!((bench.medium[0], bench.medium[512]), (0, 1));
}

#[test]
fn empty_unmap_succeeds() {
    let mut bench = Bench::new();
    good(bench.run(&cdb(0)));
    good(unmap(&mut bench, &[]));
    good(unmap(&mut bench, &[(0, 0), (BLOCKS, 0)]));
    assert_eq!(bench.ops, []);
}

/// A descriptor that PARAMETER LIST LENGTH cuts off is ignored, but sending less data than that length is an
/// error.
#[test]
fn incomplete_last_descriptor_is_ignored() {
    let mut bench = Bench::new();
    let whole = list(&[(1, 1), (2, 1)]);
    good(bench.run_out(&cdb(39), &whole[..39]));
    assert_eq!(bench.ops, [MediaOp::Unmap { ranges: vec![(512, 512)] }]);
    let completion = bench.run_out(&cdb(40), &whole[..24]);
    assert_eq!(sense(completion), illegal(Asc::PARAMETER_LIST_LENGTH_ERROR), "the initiator sent less");
    assert_eq!(bench.ops.len(), 1);
}

#[test]
fn anchor_bit_is_rejected() {
    let mut cdb = cdb(24);
    cdb[1] = 1;
    assert_eq!(sense(Bench::new().run(&cdb)), Sense::invalid_field_in_cdb(1, Some(0)));
}
