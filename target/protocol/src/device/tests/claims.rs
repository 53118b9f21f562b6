//! The claim metadata area, and the VPD page that reports support for claims.

use std::num::NonZeroU16;

use lunkeep_common::claim_format::{ClaimKey, ClaimSupport, KeyKind, Layout, NodeId};

use super::*;

const FIRST: u64 = Layout::METADATA_OFFSET / 512;
const END: u64 = FIRST + 2048;

fn with_area(change: impl FnOnce(&mut LogicalUnitConfig)) -> Bench {
    let mut bench = Bench::with(change);
    bench.unit.set_claim_support(ClaimSupport::new(7, None, true));
    bench
}

fn cdb(opcode: u8, lba: u64, blocks: u32) -> Vec<u8> {
    [&[opcode, 0][..], &lba.to_be_bytes(), &blocks.to_be_bytes(), &[0, 0]].concat()
}

fn page(bench: &mut Bench, code: u8) -> Completion {
    bench.run(&[0x12, 1, code, 0, 0xff, 0])
}

#[test]
fn claim_vpd_page_and_metadata_area_are_absent_unless_enabled() {
    let mut bench = Bench::new();
    assert!(!good(page(&mut bench, 0))[4..].contains(&ClaimSupport::PAGE));
    assert_eq!(sense(page(&mut bench, ClaimSupport::PAGE)), Sense::invalid_field_in_cdb(2, None));
    assert_eq!(sense(bench.run(&cdb(0x88, FIRST, 1))), out_of_range(FIRST));

    let without_area = ClaimSupport::new(7, None, false);
    bench.unit.set_claim_support(without_area);
    assert_eq!(good(page(&mut bench, 0)).last(), Some(&ClaimSupport::PAGE));
    assert_eq!(ClaimSupport::decode(&good(page(&mut bench, ClaimSupport::PAGE))[4..]), Some(without_area));
    assert_eq!(sense(bench.run(&cdb(0x88, FIRST, 1))), out_of_range(FIRST));
}

#[test]
fn metadata_area_allows_only_read_and_compare_and_write() {
    let mut bench = with_area(|_| {});
    for (lba, blocks) in [(FIRST - 1, 1), (FIRST - 1, 2), (END - 1, 2), (END, 1), (END, 0), (u64::MAX, 1)] {
        for opcode in [0x88, 0x89] {
            assert_eq!(sense(bench.run(&cdb(opcode, lba, blocks))), out_of_range(lba));
        }
    }
    // WRITE, ORWRITE, WRITE AND VERIFY, VERIFY, PRE-FETCH, SYNCHRONIZE CACHE and WRITE SAME.
    for opcode in [0x8a, 0x8b, 0x8e, 0x8f, 0x90, 0x91, 0x93] {
        assert_eq!(
            sense(bench.run_out(&cdb(opcode, FIRST, 1), &[0; 512])),
            out_of_range(FIRST),
            "{opcode:x}"
        );
    }
    let (_, step) = bench.begin(&cdb(0x88, END - 1, 1), 0);
    assert!(matches!(step, Step::Media(MediaOp::Read { offset, len: 512 }) if offset == (END - 1) * 512));
    let (task, _) = bench.begin(&cdb(0x89, FIRST, 1), 1024);
    let step = bench.unit.data_out(task, vec![vec![0; 1024].into()]);
    let Step::Media(MediaOp::CompareAndWrite { offset, force_unit_access, .. }) = step else {
        panic!("{step:?}")
    };
    assert!(force_unit_access && bench.unit.is_metadata(offset));
}

#[test]
fn metadata_area_has_same_byte_offset_with_4k_blocks() {
    let mut bench = with_area(|config| config.medium.logical_block = 4096);
    let (_, step) = bench.begin(&cdb(0x88, FIRST / 8, 1), 0);
    assert!(matches!(step, Step::Media(MediaOp::Read { offset: Layout::METADATA_OFFSET, len: 4096 })));
    assert_eq!(sense(bench.run(&cdb(0x88, END / 8, 1))), out_of_range(END / 8));
}

#[test]
fn metadata_area_is_disabled_if_disk_is_too_large() {
    let mut bench = with_area(|config| config.medium.size = Layout::METADATA_OFFSET + 512);
    assert!(!ClaimSupport::decode(&good(page(&mut bench, ClaimSupport::PAGE))[4..]).unwrap().metadata_area);
    assert!(!bench.unit.is_metadata(Layout::METADATA_OFFSET));
}

fn claim_key(kind: KeyKind) -> u64 {
    ClaimKey { cluster: NonZeroU16::MIN, node: NodeId::new(1).unwrap(), kind, epoch: 1 }.key().0
}

/// REGISTER AND IGNORE EXISTING KEY.
fn register(bench: &mut Bench, key: u64) {
    let list = [[0; 8], key.to_be_bytes(), [0; 8]].concat();
    good(bench.run_out(&[0x5f, 6, 0, 0, 0, 0, 0, 0, 24, 0], &list));
}

fn write_status(bench: &mut Bench) -> Status {
    bench.run_out(&cdb(0x8a, 0, 1), &[1; 512]).status
}

#[test]
fn content_id_change_rejects_writes_only_from_claim_holders() {
    for (key, content_id, expected) in [
        (claim_key(KeyKind::Exclusive), 8, Status::ReservationConflict),
        (claim_key(KeyKind::Shared), 8, Status::ReservationConflict),
        (claim_key(KeyKind::Exclusive), 7, Status::Good),
        (0x1234, 8, Status::Good),
        (0, 8, Status::Good),
    ] {
        let mut bench = with_area(|_| {});
        register(&mut bench, key);
        bench.unit.set_content_id(content_id);
        for _ in 0..2 {
            assert_eq!(write_status(&mut bench), expected, "{key:x}");
            // Read the VPD page and register the same key again. Neither may restore write access.
            good(page(&mut bench, ClaimSupport::PAGE));
            register(&mut bench, key);
        }
    }
}

#[test]
fn registering_again_allows_writes_after_disk_content_is_replaced() {
    let key = claim_key(KeyKind::Shared);
    let mut bench = with_area(|_| {});
    register(&mut bench, key);
    bench.unit.set_content_id(8);
    register(&mut bench, 0);
    register(&mut bench, key);
    assert_eq!(write_status(&mut bench), Status::Good);

    // Replace the disk's content again while the initiator is registered. Its writes must get RESERVATION
    // CONFLICT until it reads block 0 of the claim metadata area.
    bench.unit.set_content_id(9);
    assert_eq!(write_status(&mut bench), Status::ReservationConflict);
    assert!(matches!(bench.begin(&cdb(0x88, FIRST, 1), 0).1, Step::Media(_)));
    assert_eq!(write_status(&mut bench), Status::Good);
}
