//! When a fencing command completes, the fenced nexus has no write in flight. Tested through the whole
//! server.

use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::claim_format::Layout;
use lunkeep_target::device::reservation::Record;
use lunkeep_target::image::Disk;
use lunkeep_target::server::config::ReservationConfig;
use lunkeep_target::store::{ClaimStore, LunStateError, LunStateStore, MemoryState, StoreError, Version};
use lunkeep_tests::gated_disk::GatedDisk;
use lunkeep_tests::in_process::memory_disk;
use lunkeep_tests::wire::{Frame, Peer, opcode, rw10, rw16};

use super::fixture::{BLOCK, FencingServer, Setup, TARGET};
use super::*;

pub(super) fn begin_write(peer: &mut Peer, lun: u8, lba: u32) {
    let frame = peer.command_frame(lun, &rw10(0x2a, lba, 1), 0xa1, 512).data(vec![0xee; BLOCK]);
    peer.send(&frame);
}

/// Sends a command with its parameter list as immediate data, without waiting.
pub(super) fn begin_out(peer: &mut Peer, cdb: &[u8], list: &[u8]) {
    let flags = if list.is_empty() { 0x81 } else { 0xa1 };
    let frame = peer.command_frame(0, cdb, flags, u32::try_from(list.len()).unwrap()).data(list);
    peer.send(&frame);
}

pub(super) fn begin_basic(peer: &mut Peer, action: u8, kind: u8, key: u64, service_action_key: u64) {
    let (cdb, list) = basic(action, kind, key, service_action_key);
    begin_out(peer, &cdb, &list);
}

pub(super) fn response(peer: &mut Peer) -> Frame {
    let frame = peer.expect(opcode::SCSI_RESPONSE);
    peer.exp_stat_sn = frame.word_at(24).wrapping_add(1);
    frame
}

/// Asserts that `peer`'s command stays pending. Twenty reservation changes on another LUN serve as the delay.
pub(super) fn assert_unanswered(server: &FencingServer, peer: &mut Peer) {
    let mut other = server.login_to(99, 1);
    for key in 1..=20 {
        assert_eq!(persistent_out(&mut other, 1, 6, 0, 0, key).status, GOOD);
    }
    // Responses are sent in completion order, so a premature one would precede the ping's.
    peer.ping();
    assert_eq!(server.disks[0].passed(), 0);
}

/// Asserts that `peer`'s command completes only after `writes` writes have finished.
pub(super) fn assert_waits(server: &FencingServer, peer: &mut Peer, writes: usize) {
    assert_unanswered(server, peer);
    server.disks[0].open();
    let frame = response(peer);
    assert_eq!(frame.bhs[3], GOOD, "{frame:02x?}");
    assert_eq!(
        server.disks[0].passed(),
        writes,
        "wrong number of writes on the disk when the command completed"
    );
}

pub(super) fn assert_write_conflicts(peer: &mut Peer) {
    let status =
        (0..4).map(|_| peer.write_blocks(0, 9, &[7; BLOCK], BLOCK).status).find(|&s| s != CHECK_CONDITION);
    assert_eq!(status, Some(CONFLICT));
}

#[test]
fn preempt_drains_holder_writes() {
    let server = FencingServer::new();
    let (mut one, mut two) = server.registered();
    assert_eq!(persistent_out(&mut one, 0, 1, 1, 1, 0).status, GOOD);
    begin_write(&mut one, 0, 0);
    server.disks[0].await_writes(1);
    begin_basic(&mut two, 4, 1, 2, 1);
    assert_waits(&server, &mut two, 1);
    assert_eq!(response(&mut one).bhs[3], GOOD, "the write in flight must succeed");
    assert_write_conflicts(&mut one);
}

#[test]
fn preempt_and_abort_drains_write_and_suppresses_its_response() {
    let server = FencingServer::new();
    let (mut one, mut two) = server.registered();
    assert_eq!(persistent_out(&mut two, 0, 1, 5, 2, 0).status, GOOD);
    begin_write(&mut one, 0, 0);
    server.disks[0].await_writes(1);
    begin_basic(&mut two, 5, 5, 2, 1);
    assert_waits(&server, &mut two, 1);
    let answers = [0; 3].map(|_| one.command_in(0, &[0; 6], 0));
    let codes = answers.map(|answer| answer.sense_code());
    assert_eq!(
        codes,
        [Some((6, 0x2a, 5)), Some((6, 0x2f, 0)), None],
        "expected two unit attentions and no write response"
    );
    assert_write_conflicts(&mut one);
}

/// Sends eight WRITE SAME commands that each take two disk writes, and waits until two writes have stalled at
/// the disk.
fn queue_long_writes(server: &FencingServer, peer: &mut Peer) {
    for lba in 0..8 {
        let frame =
            peer.command_frame(0, &rw10(0x41, lba % 2 * 4096, 4096), 0xa1, 512).data(vec![0xee; BLOCK]);
        peer.send(&frame);
    }
    peer.ping();
    server.disks[0].await_writes(2);
}

#[test]
fn preempt_waits_for_running_writes_and_rejects_queued_writes() {
    let server = FencingServer::new();
    let (mut one, mut two) = server.registered();
    assert_eq!(persistent_out(&mut one, 0, 1, 1, 1, 0).status, GOOD);
    queue_long_writes(&server, &mut one);
    begin_basic(&mut two, 4, 1, 2, 1);
    assert_waits(&server, &mut two, 2 * 2);
    let mut answers = [0; 8].map(|_| response(&mut one).bhs[3]);
    answers.sort_unstable();
    assert_eq!(answers, [GOOD, GOOD, CONFLICT, CONFLICT, CONFLICT, CONFLICT, CONFLICT, CONFLICT]);
}

#[test]
fn preempt_and_abort_waits_only_for_write_same_chunks_in_flight() {
    let server = FencingServer::new();
    let (mut one, mut two) = server.registered();
    assert_eq!(persistent_out(&mut one, 0, 1, 1, 1, 0).status, GOOD);
    queue_long_writes(&server, &mut one);
    begin_basic(&mut two, 5, 1, 2, 1);
    assert_waits(&server, &mut two, 2);
}

#[test]
fn reserve_waits_for_write_of_unregistered_initiator() {
    let server = FencingServer::new();
    let (mut one, _two) = server.registered();
    let mut stranger = server.login(3);
    begin_write(&mut stranger, 0, 0);
    server.disks[0].await_writes(1);
    begin_basic(&mut one, 1, 1, 1, 0);
    assert_waits(&server, &mut one, 1);
    response(&mut stranger);
    assert_write_conflicts(&mut stranger);
}

#[test]
fn register_and_move_waits_for_write_of_old_holder() {
    let server = FencingServer::new();
    let (mut one, _two) = server.registered();
    assert_eq!(persistent_out(&mut one, 0, 1, 1, 1, 0).status, GOOD);
    begin_write(&mut one, 0, 0);
    server.disks[0].await_writes(1);
    let mut id = format!("{},i,0x800000000002", lunkeep_tests::wire::INITIATOR).into_bytes();
    id.resize((id.len() + 1).next_multiple_of(4), 0);
    let mut list = [1u64.to_be_bytes(), 2u64.to_be_bytes()].concat();
    list.extend([0, 0, 0, 1]);
    list.extend(u32::try_from(id.len() + 4).unwrap().to_be_bytes());
    list.extend([0x45, 0]);
    list.extend(u16::try_from(id.len()).unwrap().to_be_bytes());
    list.extend(id);
    begin_out(&mut one, &[0x5f, 7, 0, 0, 0, 0, 0, 0, u8::try_from(list.len()).unwrap(), 0], &list);
    assert_unanswered(&server, &mut one);
    server.disks[0].open();
    // The responses to the write and to REGISTER AND MOVE may arrive in either order, but only after the
    // write has reached the disk.
    let answers = [response(&mut one), response(&mut one)];
    assert!(answers.iter().all(|frame| frame.bhs[3] == GOOD), "{answers:02x?}");
    assert_eq!(server.disks[0].passed(), 1);
    assert_write_conflicts(&mut one);
}

#[test]
fn unregister_waits_for_write_of_same_nexus() {
    let server = FencingServer::new();
    let (mut one, mut two) = server.registered();
    assert_eq!(persistent_out(&mut two, 0, 1, 5, 2, 0).status, GOOD);
    begin_write(&mut one, 0, 0);
    server.disks[0].await_writes(1);
    begin_basic(&mut one, 0, 0, 1, 0);
    assert_unanswered(&server, &mut one);
    server.disks[0].open();
    let tags = [response(&mut one), response(&mut one)].map(|frame| (frame.word_at(16), frame.bhs[3]));
    assert!(tags.iter().all(|(_, status)| *status == GOOD), "{tags:?}");
    assert_eq!(server.disks[0].passed(), 1);
    assert_write_conflicts(&mut one);
}

#[test]
fn spc2_reserve_waits_for_write_of_other_initiator() {
    let server = FencingServer::new();
    let (mut one, mut two) = (server.login(1), server.login(2));
    begin_write(&mut two, 0, 0);
    server.disks[0].await_writes(1);
    begin_out(&mut one, &[0x16, 0, 0, 0, 0, 0], &[]);
    assert_waits(&server, &mut one, 1);
    response(&mut two);
    assert_write_conflicts(&mut two);
}

#[test]
fn preempt_waits_for_write_of_closed_session() {
    let server = FencingServer::new();
    let (mut one, mut two) = server.registered();
    assert_eq!(persistent_out(&mut one, 0, 1, 1, 1, 0).status, GOOD);
    begin_write(&mut one, 0, 0);
    server.disks[0].await_writes(1);
    drop(one);
    begin_basic(&mut two, 4, 1, 2, 1);
    assert_waits(&server, &mut two, 1);
}

#[test]
fn timed_out_preempt_leaves_reservation_unchanged() {
    let server = FencingServer::with(|settings| settings.drain_timeout = Duration::from_millis(50));
    let (mut one, mut two) = server.registered();
    assert_eq!(persistent_out(&mut one, 0, 1, 1, 1, 0).status, GOOD);
    begin_write(&mut one, 0, 0);
    server.disks[0].await_writes(1);
    let failed = persistent_out(&mut two, 0, 4, 1, 2, 1);
    assert_eq!((failed.status, failed.sense_code()), (CHECK_CONDITION, Some((4, 0x44, 0))));
    assert_eq!((held(&mut two, 0), keys(&mut two, 0)), (Some((1, 1)), vec![1, 2]));
    assert_eq!(two.write_blocks(0, 0, &[1; BLOCK], BLOCK).status, CONFLICT);
}

#[test]
fn reserve_has_no_effect_if_it_cannot_be_persisted() {
    let server = FencingServer::new();
    server.disks[0].open();
    let (mut one, _two) = server.registered();
    std::fs::remove_dir_all(server.folder.path()).unwrap();
    let failed = persistent_out(&mut one, 0, 1, 1, 1, 0);
    assert_eq!((failed.status, failed.sense_code()), (CHECK_CONDITION, Some((4, 0x44, 0))));
    assert_eq!(held(&mut one, 0), None);
    std::fs::create_dir(server.folder.path()).unwrap();
    assert_eq!(persistent_out(&mut one, 0, 1, 1, 1, 0).status, GOOD);
    assert_eq!(held(&mut one, 0), Some((1, 1)));
}

#[test]
fn pr_commands_and_lun_reset_complete_with_all_io_threads_stalled() {
    let server = FencingServer::new();
    let (mut one, mut two) = server.registered();
    assert_eq!(persistent_out(&mut one, 0, 1, 5, 1, 0).status, GOOD);
    for lba in 0..8 {
        begin_write(&mut one, 0, lba);
    }
    server.disks[0].await_writes(2);
    // These reservation commands need not wait for the stalled writes, because they do not revoke the
    // writer's access to LUN 0. They must still be persisted, although all I/O threads are busy.
    assert_eq!(persistent_out(&mut two, 0, 6, 0, 0, 3).status, GOOD);
    assert_eq!(persistent_out(&mut two, 1, 0, 0, 0, 4).status, GOOD);
    assert_eq!(persistent_out(&mut two, 1, 1, 1, 4, 0).status, GOOD);
    assert_eq!((keys(&mut two, 0), held(&mut two, 1)), (vec![1, 3], Some((1, 4))));
    let reset = Frame::new(opcode::TASK_MANAGEMENT | 0x40)
        .flags(0x85)
        .put(9, &[1])
        .word(16, 0x7777)
        .word(20, u32::MAX)
        .word(24, two.cmd_sn)
        .word(28, two.exp_stat_sn);
    two.send(&reset);
    assert_eq!(two.expect(opcode::TASK_MANAGEMENT_RESPONSE).bhs[2], 0);
    assert_eq!(server.disks[0].passed(), 0);
}

#[test]
fn racing_preempts_have_one_winner() {
    let server = FencingServer::new();
    server.disks[0].open();
    let mut owner = server.login(100);
    assert_eq!(persistent_out(&mut owner, 0, 0, 0, 0, 100).status, GOOD);
    assert_eq!(persistent_out(&mut owner, 0, 1, 1, 100, 0).status, GOOD);
    let mut peers: Vec<Peer> = (1..=16).map(|isid| server.login(isid)).collect();
    for (peer, key) in peers.iter_mut().zip(1..) {
        assert_eq!(persistent_out(peer, 0, 0, 0, 0, key).status, GOOD);
    }
    for (peer, key) in peers.iter_mut().zip(1..) {
        begin_basic(peer, 5, 1, key, 100);
    }
    let statuses: Vec<u8> = peers.iter_mut().map(|peer| response(peer).bhs[3]).collect();
    let winners: Vec<u64> =
        (1..).zip(&statuses).filter(|(_, status)| **status == GOOD).map(|(key, _)| key).collect();
    assert_eq!((winners.len(), statuses.iter().filter(|&&status| status == CONFLICT).count()), (1, 15));
    assert_eq!(held(&mut peers[0], 0), Some((1, winners[0])));
}

#[test]
fn pr_clear_raises_unit_attentions_with_128_registrants() {
    let server = FencingServer::with(|settings| settings.sessions_max = 256);
    server.disks[0].open();
    let mut peers: Vec<Peer> = (1..=128).map(|isid| server.login(isid)).collect();
    for (peer, key) in peers.iter_mut().zip(1..) {
        assert_eq!(persistent_out(peer, 0, 0, 0, 0, key).status, GOOD);
    }
    assert_eq!(keys(&mut peers[5], 0), (1..=128).collect::<Vec<u64>>());
    let status = peers[7].command_in(0, &[0x5e, 3, 0, 0, 0, 0, 0, 0xff, 0xff, 0], 0xffff);
    assert_eq!(status.data.len(), 8 + 128 * (24 + 56));
    assert_eq!(persistent_out(&mut peers[0], 0, 3, 0, 1, 0).status, GOOD);
    for peer in &mut peers[1..] {
        assert_eq!(peer.command_in(0, &[0; 6], 0).sense_code(), Some((6, 0x2a, 3)));
    }
    assert_eq!(keys(&mut peers[0], 0), Vec::<u64>::new());
}

#[test]
fn reservation_survives_cold_reset_from_another_initiator() {
    for (force, expected) in [(false, 6), (true, 0)] {
        let server = FencingServer::with(|settings| settings.force_aptpl = force);
        server.disks[0].open();
        let (mut one, mut two) = server.registered();
        assert_eq!(persistent_out(&mut one, 0, 1, 1, 1, 0).status, GOOD);
        let reset = Frame::new(opcode::TASK_MANAGEMENT | 0x40)
            .flags(0x87)
            .word(16, 0x7777)
            .word(20, u32::MAX)
            .word(24, two.cmd_sn)
            .word(28, two.exp_stat_sn);
        two.send(&reset);
        assert_eq!(two.expect(opcode::TASK_MANAGEMENT_RESPONSE).bhs[2], expected);
        drop((one, two));
        let mut again = Peer::login(server.portals[0], TARGET, 1);
        assert!(again.is_ready(0));
        assert_eq!(held(&mut again, 0), Some((1, 1)));
    }
}

#[test]
fn register_and_release_complete_while_fence_is_stalled() {
    let server = FencingServer::new();
    let (mut one, mut two) = server.registered();
    let (mut third, mut fourth) = (server.login(3), server.login(4));
    assert_eq!(persistent_out(&mut third, 0, 0, 0, 0, 3).status, GOOD);
    assert_eq!(persistent_out(&mut third, 0, 1, 5, 3, 0).status, GOOD);
    for lba in 0..16 {
        begin_write(&mut one, 0, lba);
    }
    server.disks[0].await_writes(2);
    begin_basic(&mut two, 5, 5, 2, 1);
    assert_unanswered(&server, &mut two);
    // The following commands complete and are persisted while the fence is still draining.
    assert_eq!(persistent_out(&mut fourth, 0, 0, 0, 0, 4).status, GOOD);
    assert_eq!(persistent_out(&mut third, 0, 6, 0, 0, 0x33).status, GOOD);
    assert_eq!((keys(&mut fourth, 0), held(&mut fourth, 0)), (vec![1, 2, 4, 0x33], Some((5, 0x33))));
    assert_eq!(persistent_out(&mut third, 0, 2, 5, 0x33, 0).status, GOOD);
    assert_eq!(held(&mut third, 0), None);
    assert_eq!(server.disks[0].passed(), 0, "the stalled write reached the disk");
    server.disks[0].open();
    assert_eq!(response(&mut two).bhs[3], GOOD);
    assert_eq!(keys(&mut third, 0), [2, 4, 0x33]);
}

#[test]
fn pr_clear_makes_pending_preempt_fail_with_conflict() {
    let server = FencingServer::new();
    let (mut one, mut two) = server.registered();
    let mut third = server.login(3);
    assert_eq!(persistent_out(&mut third, 0, 0, 0, 0, 3).status, GOOD);
    assert_eq!(persistent_out(&mut third, 0, 1, 5, 3, 0).status, GOOD);
    begin_write(&mut one, 0, 0);
    server.disks[0].await_writes(1);
    begin_basic(&mut two, 4, 5, 2, 1);
    assert_unanswered(&server, &mut two);
    assert_eq!(persistent_out(&mut third, 0, 3, 0, 3, 0).status, GOOD);
    assert_eq!(response(&mut two).bhs[3], CONFLICT);
    assert_eq!(server.disks[0].passed(), 0, "the stalled write reached the disk");
}

#[test]
fn timed_out_preempt_does_not_undo_concurrent_register() {
    let server = FencingServer::with(|settings| settings.drain_timeout = Duration::from_millis(300));
    let (mut one, mut two) = server.registered();
    let mut third = server.login(3);
    assert_eq!(persistent_out(&mut one, 0, 1, 5, 1, 0).status, GOOD);
    begin_write(&mut one, 0, 0);
    server.disks[0].await_writes(1);
    begin_basic(&mut two, 4, 5, 2, 1);
    assert_eq!(persistent_out(&mut third, 0, 0, 0, 0, 3).status, GOOD);
    assert_eq!(response(&mut two).bhs[3], CHECK_CONDITION);
    assert_eq!((keys(&mut third, 0), held(&mut third, 0)), (vec![1, 2, 3], Some((5, 1))));
}

/// A LUN state store whose metadata area is a `GatedDisk`, so that writes to the area can be stalled.
#[derive(Debug)]
struct GatedArea(MemoryState, Arc<GatedDisk>);

impl LunStateStore for GatedArea {
    fn load(&self) -> Result<(Record, Version), LunStateError> {
        self.0.load()
    }

    fn compare_and_swap(&self, expected: Version, record: &Record) -> Result<Version, LunStateError> {
        self.0.compare_and_swap(expected, record)
    }

    fn claims(&self) -> Option<&dyn ClaimStore> {
        Some(self)
    }
}

impl ClaimStore for GatedArea {
    fn open_area(&self) -> Arc<dyn Disk> {
        self.1.clone()
    }

    fn content_id(&self) -> Result<u64, StoreError> {
        self.0.claims().unwrap().content_id()
    }

    fn set_content_id(&self, id: u64) -> Result<(), StoreError> {
        self.0.claims().unwrap().set_content_id(id)
    }
}

#[test]
fn preempt_waits_for_write_to_metadata_area() {
    const LOCK: u64 = Layout::METADATA_OFFSET / 512 + 1;
    // PREEMPT, and PREEMPT AND ABORT.
    for action in [4, 5] {
        let area = Arc::new(GatedDisk::new(memory_disk()));
        let store = Arc::new(GatedArea(MemoryState::default(), area.clone()));
        let reservations = Some(ReservationConfig { store, ..ReservationConfig::in_memory() });
        let server = FencingServer::of(Setup { reservations, ..Setup::default() });
        let (mut one, mut two) = server.registered();
        assert_eq!(persistent_out(&mut one, 0, 1, 1, 1, 0).status, GOOD);
        // Send two COMPARE AND WRITEs to one block. The first stalls. The second waits for the first, and
        // would succeed if it were not fenced.
        for old in [0, 1] {
            begin_out(&mut one, &rw16(0x89, LOCK, 1), &[[old; BLOCK], [old + 1; BLOCK]].concat());
            area.await_writes(1);
        }
        one.ping();
        begin_basic(&mut two, action, 1, 2, 1);
        assert_unanswered(&server, &mut two);
        area.open();
        assert_eq!((response(&mut two).bhs[3], area.passed()), (GOOD, 1));
        assert_eq!(two.read16(0, LOCK, 1, 512).data, [1; BLOCK]);
        let without_area = two.read16(1, LOCK, 1, 512);
        assert_eq!(without_area.sense_code(), Some((5, 0x21, 0)), "LUN 1 must have no metadata area");
    }
}
