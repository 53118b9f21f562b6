//! A session can use its other LUNs while one hangs, also after a new login.

use super::*;

const TASK_SET_FULL: u8 = 0x28;
const REGISTER: u8 = 0;
const PREEMPT_AND_ABORT: u8 = 5;

fn reserve_out(peer: &mut Peer, action: u8, key: u64, other: u64) -> Frame {
    let list = [key.to_be_bytes(), other.to_be_bytes(), [0; 8]].concat();
    peer.command_frame(0, &[0x5f, action, 5, 0, 0, 0, 0, 0, 24, 0], 0xa1, 24).data(list)
}

fn register(peer: &mut Peer, key: u64) {
    let command = reserve_out(peer, REGISTER, 0, key);
    peer.send(&command);
    assert_eq!(peer.expect(opcode::SCSI_RESPONSE).bhs[3], GOOD);
}

/// Returns a server and a reinstated session that is registered with key 1. A write from the old session is
/// still stalled on LUN 0.
fn reinstated_session() -> (InProcess, Peer) {
    let server = serve();
    server.disks[1].open();
    let mut old = server.login(1);
    register(&mut old, 1);
    begin_write(&mut old, 0, 0);
    server.disks[0].await_writes(1);
    let new = Peer::login(server.portal(), TARGET, 1);
    old.until_closed();
    (server, new)
}

#[test]
fn hung_write_of_old_session_blocks_only_its_lun() {
    let (server, mut peer) = reinstated_session();
    assert!(peer.is_ready(1));
    assert_eq!(peer.write_blocks(1, 0, &[5; BLOCK], BLOCK).status, GOOD);
    assert_eq!(peer.command_in(0, &[0x12, 0, 0, 0, 36, 0], 36).status, GOOD, "INQUIRY");
    let commands = [
        peer.command_frame(0, &[0; 6], 0x81, 0),
        peer.command_frame(0, &rw10(0x2a, 100, 1), 0xa1, 512).data([1; BLOCK]),
        peer.command_frame(0, &rw10(0x35, 0, 0), 0x81, 0),
        reserve_out(&mut peer, REGISTER, 1, 2),
    ];
    commands.iter().for_each(|command| peer.send(command));
    assert_no_response(&mut peer);
    server.disks[0].open();
    // All four commands get CHECK CONDITION, because they were sent before the target reported the I_T nexus
    // loss.
    assert_eq!(commands.map(|_| peer.expect(opcode::SCSI_RESPONSE).bhs[3]), [CHECK_CONDITION; 4]);
    assert_eq!(peer.write_blocks(0, 0, &[5; BLOCK], BLOCK).status, GOOD);
    assert_eq!(server.disks[0].passed(), 2);
}

#[test]
fn aborts_and_resets_wait_for_hung_write_of_old_session() {
    let run = |function| {
        let (server, mut peer) = reinstated_session();
        let delayed = begin_write(&mut peer, 0, 100);
        let request = send_tmf(&mut peer, function, 0, if function == 1 { delayed } else { u32::MAX });
        assert_no_response(&mut peer);
        server.disks[0].open();
        assert_eq!(tmf_result(&mut peer, request), 0);
        assert_eq!(server.disks[0].passed(), 1, "function {function}");
    };
    // ABORT TASK, ABORT TASK SET and LOGICAL UNIT RESET.
    std::thread::scope(|scope| drop([1, 2, 5].map(|function| scope.spawn(move || run(function)))));
}

#[test]
fn preempt_and_abort_waits_for_hung_write_but_register_does_not() {
    let (server, _new) = reinstated_session();
    let mut other = server.login(2);
    register(&mut other, 2);
    let fence = reserve_out(&mut other, PREEMPT_AND_ABORT, 2, 1);
    other.send(&fence);
    assert_no_response(&mut other);
    server.disks[0].open();
    assert_eq!(other.expect(opcode::SCSI_RESPONSE).bhs[3], GOOD);
    assert_eq!(server.disks[0].passed(), 1);
}

/// Fills all but `kept` slots of the command window with writes to LUN 0, and waits until the target opens
/// the window again. Returns the number of writes.
fn fill_window(peer: &mut Peer, kept: u32) -> u32 {
    let slots = peer.open_slots() - kept;
    (0..slots).for_each(|lba| _ = begin_write(peer, 0, lba));
    while peer.open_slots() == kept {
        peer.expect(opcode::NOP_IN);
    }
    slots
}

#[test]
fn hung_lun_does_not_exhaust_command_window() {
    let server = serve();
    server.disks[1].open();
    let mut peer = server.login(1);
    let hung = fill_window(&mut peer, 1);
    for _ in 0..hung {
        assert_eq!(peer.read_blocks(0, 0, 1, 512).status, TASK_SET_FULL);
        assert_eq!(peer.write_blocks(1, 0, &[5; BLOCK], BLOCK).status, GOOD);
    }
    register(&mut peer, 1);
    server.disks[0].open();
    (0..hung).for_each(|_| assert_eq!(peer.expect(opcode::SCSI_RESPONSE).bhs[3], GOOD));
    assert_eq!(peer.read_blocks(0, 0, 1, 512).status, GOOD);
    assert_eq!(peer.open_slots(), hung + 1);
}

/// A session that uses no other LUN does not get TASK SET FULL. Its writes wait until the LUN recovers.
#[test]
fn single_lun_session_queues_writes_while_lun_hangs() {
    let server = serve();
    let mut peer = Peer::login(server.portal(), TARGET, 1);
    assert!(peer.is_ready(0));
    let hung = fill_window(&mut peer, 0);
    register(&mut peer, 1);
    begin_write(&mut peer, 0, hung);
    assert_no_response(&mut peer);
    server.disks[0].open();
    (0..=hung).for_each(|_| assert_eq!(peer.expect(opcode::SCSI_RESPONSE).bhs[3], GOOD));
}

#[test]
fn every_hung_command_can_be_aborted() {
    let server = serve();
    let mut peer = server.login(1);
    let writes: Vec<_> = (0..64).map(|lba| begin_write(&mut peer, 0, lba)).collect();
    server.disks[0].await_writes(64);
    for write in &writes {
        send_tmf(&mut peer, 1, 0, *write);
        peer.tag += 1;
    }
    assert_no_response(&mut peer);
    server.disks[0].open();
    writes.iter().for_each(|_| assert_eq!(peer.expect(opcode::TASK_MANAGEMENT_RESPONSE).bhs[2], 0));
}
