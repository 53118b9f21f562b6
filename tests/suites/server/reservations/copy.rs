//! A third-party copy is subject to the reservations of every LUN that it accesses. It is fenced like a write
//! from the I_T nexus that sent it.

use lunkeep_common::scsi::Sense;
use lunkeep_common::scsi::designator::{Association, Designation, Designator};
use lunkeep_common::scsi::third_party_copy::{
    BlockRange, Cscd, CscdId, ExtendedCopyList, ListIdUsage, PopulateTokenList, RodTokenInformation, Segment,
    WriteUsingTokenList,
};
use lunkeep_target::image::Disk as _;
use lunkeep_target::store::Naa;
use lunkeep_tests::wire::{Answer, Peer};

use super::fence::{assert_unanswered, assert_write_conflicts, begin_basic, begin_out, response};
use super::fixture::{BLOCK, FencingServer};
use super::*;

/// The target copies `CHUNK` blocks at a time, and a test copy is `CHUNKS` such chunks long.
const CHUNK: usize = (1 << 20) / BLOCK;
const CHUNKS: usize = 4;
const COPY_ABORTED: (u8, u8, u8) = (0x0a, 0x0d, 0x01);

/// The EXTENDED COPY parameter list that copies `chunks` chunks from LUN `from` to LUN `to`.
fn copy_list(from: u8, to: u8, chunks: usize) -> Vec<u8> {
    let cscd = |lun: u8| {
        let designator = Designator::Naa(Naa::from_random([lun; 8]).to_bytes().to_vec());
        let designation = Designation { association: Association::LogicalUnit, designator };
        Cscd { device_type: 0, designation, block_len: 0 }
    };
    let segment = Segment {
        source: CscdId(0),
        destination: CscdId(1),
        counts_destination: false,
        blocks: u16::try_from(chunks * CHUNK).unwrap(),
        source_lba: 0,
        destination_lba: 0,
    };
    let (cscds, segments) = (vec![cscd(from), cscd(to)], vec![segment]);
    ExtendedCopyList { list_identifier: 0, usage: ListIdUsage::None, cscds, segments }.encode()
}

fn cdb(action: u8, list: &[u8]) -> [u8; 16] {
    let mut cdb = [0; 16];
    (cdb[0], cdb[1]) = (0x83, action);
    cdb[10..14].copy_from_slice(&u32::try_from(list.len()).unwrap().to_be_bytes());
    cdb
}

fn copy(peer: &mut Peer, lun: u8, from: u8, to: u8) -> Answer {
    let list = copy_list(from, to, 1);
    peer.command_out(lun, &cdb(0, &list), &list)
}

fn fill_source(peer: &mut Peer) {
    for at in 0..2 * CHUNKS {
        let lba = u64::try_from(at * CHUNK / 2).unwrap();
        assert_eq!(peer.write16(1, lba, &vec![0xee; CHUNK / 2 * BLOCK], BLOCK).status, GOOD);
    }
}

/// Starts a copy from LUN 1 to LUN 0, and waits until its first write stalls. The command is sent to `lun`.
pub(super) fn begin_copy(server: &FencingServer, peer: &mut Peer, lun: u8) {
    fill_source(peer);
    let list = copy_list(1, 0, CHUNKS);
    let frame = peer.command_frame(lun, &cdb(0, &list), 0xa1, u32::try_from(list.len()).unwrap()).data(list);
    peer.send(&frame);
    server.disks[0].await_writes(1);
}

/// Counts the nonzero bytes in the copy's destination range on LUN 0.
fn copied_bytes(server: &FencingServer) -> usize {
    let mut data = vec![0; CHUNKS * CHUNK * BLOCK];
    server.disks[0].read_at(&mut data, 0).unwrap();
    data.iter().filter(|&&byte| byte != 0).count()
}

/// Asserts that `fencer`'s command completes after the chunk in flight, that nothing lands later, and that
/// `copier`'s copy ends with COPY ABORTED.
fn assert_fenced(server: &FencingServer, fencer: &mut Peer, copier: &mut Peer) {
    assert_unanswered(server, fencer);
    server.disks[0].open();
    assert_eq!(response(fencer).bhs[3], GOOD);
    assert_eq!(
        (server.disks[0].passed(), copied_bytes(server)),
        (1, CHUNK * BLOCK),
        "when the fence is answered"
    );
    let ended = response(copier);
    let sense = Sense::decode(&ended.data[2..]).unwrap();
    assert_eq!((sense.key as u8, sense.asc.code, sense.asc.qualifier), COPY_ABORTED);
    assert_eq!((server.disks[0].passed(), copied_bytes(server)), (1, CHUNK * BLOCK), "when the copy is over");
    assert_write_conflicts(copier);
}

#[test]
fn preempt_drains_and_stops_copy() {
    for lun in [1, 0] {
        let server = FencingServer::new();
        let (mut one, mut two) = server.registered();
        assert_eq!(persistent_out(&mut one, 0, 1, 1, 1, 0).status, GOOD);
        begin_copy(&server, &mut one, lun);
        begin_basic(&mut two, 4, 1, 2, 1);
        assert_fenced(&server, &mut two, &mut one);
    }
}

/// The EXTENDED COPY is addressed to the source LUN, and the PREEMPT AND ABORT to the destination LUN.
#[test]
fn preempt_and_abort_on_destination_lun_stops_copy() {
    let server = FencingServer::new();
    let (mut one, mut two) = server.registered();
    assert_eq!(persistent_out(&mut two, 0, 1, 5, 2, 0).status, GOOD);
    begin_copy(&server, &mut one, 1);
    begin_basic(&mut two, 5, 5, 2, 1);
    assert_fenced(&server, &mut two, &mut one);
}

#[test]
fn preempt_and_abort_stops_copy_even_if_lun_is_not_reserved() {
    let server = FencingServer::new();
    let (mut one, mut two) = server.registered();
    begin_copy(&server, &mut one, 1);
    // The LUN is not reserved, so the preempted nexus keeps write access. Only the abort can stop its copy.
    begin_basic(&mut two, 5, 1, 2, 1);
    assert_unanswered(&server, &mut two);
    server.disks[0].open();
    assert_eq!(response(&mut two).bhs[3], GOOD);
    assert_eq!(response(&mut one).bhs[3], CHECK_CONDITION);
    assert_eq!(server.disks[0].passed(), 1);
}

#[test]
fn spc2_reserve_drains_and_stops_copy() {
    let server = FencingServer::new();
    let (mut one, mut two) = (server.login(1), server.login(2));
    begin_copy(&server, &mut two, 1);
    begin_out(&mut one, &[0x16, 0, 0, 0, 0, 0], &[]);
    assert_fenced(&server, &mut one, &mut two);
}

#[test]
fn fence_does_not_wait_for_stalled_source_read() {
    for action in [4, 5] {
        let server = FencingServer::new();
        server.disks[0].open();
        let (mut one, mut two) = server.registered();
        assert_eq!(persistent_out(&mut one, 0, 1, 1, 1, 0).status, GOOD);
        fill_source(&mut one);
        server.disks[1].hold_reads();
        let list = copy_list(1, 0, CHUNKS);
        begin_out(&mut one, &cdb(0, &list), &list);
        server.disks[1].await_read();
        assert_eq!(persistent_out(&mut two, 0, action, 1, 2, 1).status, GOOD, "while the read stalls");
        server.disks[1].release_reads();
        if action == 4 {
            assert_eq!(response(&mut one).bhs[3], CHECK_CONDITION, "the fenced copy must fail");
        }
        // Run unrelated copies as a delay. If the preempted copy were still running, it would write
        // meanwhile.
        for _ in 0..20 {
            assert_eq!(copy(&mut two, 1, 1, 1).status, GOOD);
        }
        assert_eq!((server.disks[0].passed(), copied_bytes(&server)), (0, 0));
    }
}

#[test]
fn write_using_token_obeys_destination_reservation() {
    let server = FencingServer::new();
    let (mut one, mut two) = server.registered();
    fill_source(&mut one);
    let blocks = u32::try_from(CHUNKS * CHUNK).unwrap();
    let ranges = vec![BlockRange { lba: 0, blocks }];
    let list =
        PopulateTokenList { immediate: false, inactivity_timeout: 0, rod_type: None, ranges: ranges.clone() }
            .encode();
    assert_eq!(one.command_out(1, &cdb(0x10, &list), &list).status, GOOD);
    let status_and_sense = one.command_in(1, &[0x84, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0], 1024).data;
    let token = *RodTokenInformation::decode(&status_and_sense).unwrap().token.unwrap();
    let list =
        WriteUsingTokenList { immediate: false, delete_token: false, offset: 0, token, ranges }.encode();
    assert_eq!(persistent_out(&mut one, 0, 1, 1, 1, 0).status, GOOD);
    assert_eq!(two.command_out(0, &cdb(0x11, &list), &list).status, CONFLICT);
    let frame = one.command_frame(0, &cdb(0x11, &list), 0xa1, u32::try_from(list.len()).unwrap()).data(list);
    one.send(&frame);
    server.disks[0].await_writes(1);
    begin_basic(&mut two, 4, 1, 2, 1);
    assert_fenced(&server, &mut two, &mut one);
}

#[test]
fn copy_obeys_reservations_of_both_luns() {
    // Write exclusive lets others read, exclusive access does not.
    for (kind, to_it, from_it) in [(1, false, true), (3, false, false), (5, false, true), (6, false, false)] {
        let server = FencingServer::new();
        server.disks[0].open();
        let (mut one, mut two) = (server.login(1), server.login(2));
        assert_eq!(persistent_out(&mut two, 0, 0, 0, 0, 2).status, GOOD);
        assert_eq!(persistent_out(&mut two, 0, 1, kind, 2, 0).status, GOOD);
        fill_source(&mut one);
        let before = server.disks[1].passed();
        let expected = |allowed| if allowed { (GOOD, None) } else { (CHECK_CONDITION, Some(COPY_ABORTED)) };
        let status_and_sense = |answer: &Answer| (answer.status, answer.sense_code());
        assert_eq!(status_and_sense(&copy(&mut one, 1, 1, 0)), expected(to_it), "type {kind}");
        assert_eq!((server.disks[0].passed(), copied_bytes(&server)), (0, 0), "type {kind}");
        assert_eq!(copy(&mut one, 0, 1, 0).status, CONFLICT, "a copy sent to the reserved LUN must conflict");
        assert_eq!(status_and_sense(&copy(&mut one, 1, 0, 1)), expected(from_it), "type {kind}");
        assert_eq!(server.disks[1].passed(), before + usize::from(from_it), "type {kind}");
        // A copy sent by the reservation holder succeeds.
        assert_eq!(status_and_sense(&copy(&mut two, 1, 1, 0)), (GOOD, None), "type {kind}");
        assert_eq!(server.disks[0].passed(), 1, "type {kind}");
    }
}

/// Writes directly to the disk, bypassing the reservations, to show that the checks in this file would detect
/// an unfenced copy.
#[test]
fn negative_control_copy_bypassing_reservations_writes_after_fence() {
    let server = FencingServer::new();
    let (mut one, mut two) = server.registered();
    assert_eq!(persistent_out(&mut one, 0, 1, 1, 1, 0).status, GOOD);
    let disk = server.disks[0].clone();
    let copier = std::thread::spawn(move || {
        for chunk in 0..CHUNKS {
            let data = vec![0xee; CHUNK * BLOCK];
            let offset = u64::try_from(chunk * data.len()).unwrap();
            disk.write_at(&[std::io::IoSlice::new(&data)], offset).unwrap();
        }
    });
    server.disks[0].await_writes(1);
    begin_basic(&mut two, 4, 1, 2, 1);
    assert_eq!(response(&mut two).bhs[3], GOOD, "PREEMPT must not wait for the direct writes");
    assert_eq!((server.disks[0].passed(), copied_bytes(&server)), (0, 0), "when the fence is answered");
    server.disks[0].open();
    copier.join().unwrap();
    assert_eq!((server.disks[0].passed(), copied_bytes(&server)), (CHUNKS, CHUNKS * CHUNK * BLOCK));
}
