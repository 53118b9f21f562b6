//! Interrupts a PREEMPT while it waits for a write in flight. The interruption is an abort, a reset, or the
//! loss of either node.
//!
//! In each test node 2 preempts node 1, whose write is stalled.

use lunkeep_tests::wire::{Frame, Peer, opcode};

use super::fence::{assert_unanswered, assert_write_conflicts, begin_basic, begin_write, response};
use super::fixture::{BLOCK, FencingServer};
use super::*;

const ABORT_TASK: u8 = 1;
const ABORT_TASK_SET: u8 = 2;
const CLEAR_TASK_SET: u8 = 4;
const LOGICAL_UNIT_RESET: u8 = 5;
/// The response "function complete".
const COMPLETE: u8 = 0;

const PREEMPT: u8 = 4;
const PREEMPT_AND_ABORT: u8 = 5;

/// Sends a task management function for LUN 0, without waiting.
fn begin_function(peer: &mut Peer, function: u8, referenced: u32, referenced_sn: u32) {
    let frame = Frame::new(opcode::TASK_MANAGEMENT | 0x40)
        .flags(0x80 | function)
        .word(16, 0x7777)
        .word(20, referenced)
        .word(24, peer.cmd_sn)
        .word(28, peer.exp_stat_sn)
        .word(32, referenced_sn);
    peer.send(&frame);
}

fn function_response(peer: &mut Peer) -> u8 {
    let frame = peer.expect(opcode::TASK_MANAGEMENT_RESPONSE);
    peer.exp_stat_sn = frame.word_at(24).wrapping_add(1);
    frame.bhs[2]
}

fn function(peer: &mut Peer, function: u8) -> u8 {
    begin_function(peer, function, u32::MAX, 0);
    function_response(peer)
}

/// Resets LUN 0 and waits for the response.
pub(super) fn reset(peer: &mut Peer) {
    reset_lun(peer, 0);
}

/// Resets a LUN and waits for the response.
pub(super) fn reset_lun(peer: &mut Peer, lun: u8) {
    let frame = Frame::new(opcode::TASK_MANAGEMENT | 0x40)
        .flags(0x80 | LOGICAL_UNIT_RESET)
        .put(9, &[lun])
        .word(16, 0x7777)
        .word(20, u32::MAX)
        .word(24, peer.cmd_sn)
        .word(28, peer.exp_stat_sn);
    peer.send(&frame);
    assert_eq!(function_response(peer), COMPLETE);
}

/// Sends ABORT TASK SET for LUN 0 and returns the response.
pub(super) fn abort_own_tasks(peer: &mut Peer) -> u8 {
    function(peer, ABORT_TASK_SET)
}

/// Gives node 1 a Write Exclusive reservation and a stalled write, and starts a PREEMPT from node 2 that
/// waits for the write. Returns both peers, and the PREEMPT's tag and CmdSN.
fn begin_blocked_preempt(server: &FencingServer, action: u8) -> (Peer, Peer, (u32, u32)) {
    let (mut one, mut two) = server.registered();
    assert_eq!(persistent_out(&mut one, 0, 1, 1, 1, 0).status, GOOD);
    begin_write(&mut one, 0, 0);
    server.disks[0].await_writes(1);
    let fence = (two.tag, two.cmd_sn);
    begin_basic(&mut two, action, 1, 2, 1);
    assert_unanswered(server, &mut two);
    (one, two, fence)
}

/// Asserts that the PREEMPT had no effect: node 1 still holds the reservation and can write.
#[track_caller]
fn assert_not_fenced(server: &FencingServer, one: &mut Peer) {
    let mut reader = server.login(50);
    assert_eq!((keys(&mut reader, 0), held(&mut reader, 0)), (vec![1, 2], Some((1, 1))));
    server.disks[0].open();
    let status =
        (0..4).map(|_| one.write_blocks(0, 9, &[7; BLOCK], BLOCK).status).find(|&s| s != CHECK_CONDITION);
    assert_eq!(status, Some(GOOD));
}

#[test]
fn abort_task_cancels_pending_preempt() {
    for action in [PREEMPT, PREEMPT_AND_ABORT] {
        let server = FencingServer::new();
        let (mut one, mut two, (tag, sn)) = begin_blocked_preempt(&server, action);
        begin_function(&mut two, ABORT_TASK, tag, sn);
        assert_eq!(function_response(&mut two), COMPLETE);
        assert_eq!(server.disks[0].passed(), 0);
        if action == PREEMPT {
            server.disks[0].open();
            assert_eq!(response(&mut one).bhs[3], GOOD, "the write in flight must succeed");
        }
        assert_not_fenced(&server, &mut one);
        // The PREEMPT gets no response.
        two.ping();
    }
}

#[test]
fn second_preempt_runs_after_first_preempt_is_aborted() {
    let server = FencingServer::new();
    let (mut one, mut two, _) = begin_blocked_preempt(&server, PREEMPT);
    let mut third = server.login(3);
    assert_eq!(persistent_out(&mut third, 0, 0, 0, 0, 3).status, GOOD);
    begin_basic(&mut third, PREEMPT, 1, 3, 1);
    assert_unanswered(&server, &mut third);
    assert_eq!(function(&mut two, ABORT_TASK_SET), COMPLETE);
    assert_unanswered(&server, &mut third);
    server.disks[0].open();
    assert_eq!(response(&mut third).bhs[3], GOOD);
    assert_eq!(server.disks[0].passed(), 1, "the second PREEMPT did not wait for the write");
    assert_eq!(response(&mut one).bhs[3], GOOD);
    assert_eq!((keys(&mut third, 0), held(&mut third, 0)), (vec![2, 3], Some((1, 3))));
    assert_write_conflicts(&mut one);
}

/// A third node sends LOGICAL UNIT RESET or CLEAR TASK SET, which must itself wait for the stalled write.
#[test]
fn lun_reset_cancels_pending_preempt() {
    for kind in [LOGICAL_UNIT_RESET, CLEAR_TASK_SET] {
        let server = FencingServer::new();
        let (mut one, mut two, _) = begin_blocked_preempt(&server, PREEMPT_AND_ABORT);
        let mut third = server.login(3);
        begin_function(&mut third, kind, u32::MAX, 0);
        third.ping();
        assert_eq!(server.disks[0].passed(), 0, "the stalled write reached the disk");
        server.disks[0].open();
        assert_eq!(function_response(&mut third), COMPLETE);
        assert_eq!(server.disks[0].passed(), 1);
        two.ping();
        assert_not_fenced(&server, &mut one);
    }
}

#[test]
fn pending_preempt_is_cancelled_if_its_sender_disconnects() {
    for logs_out in [false, true] {
        let server = FencingServer::new();
        let (mut one, two, _) = begin_blocked_preempt(&server, PREEMPT);
        let mut third = server.login(3);
        assert_eq!(persistent_out(&mut third, 0, 0, 0, 0, 3).status, GOOD);
        begin_basic(&mut third, PREEMPT, 1, 3, 1);
        assert_unanswered(&server, &mut third);
        if logs_out {
            two.logout();
        } else {
            drop(two);
        }
        // Reinstatement completes only after the old session's tasks have ended.
        let _two = server.login(2);
        server.disks[0].open();
        assert_eq!(response(&mut third).bhs[3], GOOD);
        assert_eq!(response(&mut one).bhs[3], GOOD);
        assert_eq!(
            (keys(&mut third, 0), held(&mut third, 0)),
            (vec![2, 3], Some((1, 3))),
            "two is still registered"
        );
        assert_write_conflicts(&mut one);
    }
}

#[test]
fn preempt_waits_for_write_even_if_victim_logs_out_or_aborts_it() {
    for logs_out in [false, true] {
        let server = FencingServer::new();
        let (mut one, mut two, _) = begin_blocked_preempt(&server, PREEMPT);
        if logs_out {
            let frame = Frame::new(opcode::LOGOUT | 0x40)
                .word(16, one.tag)
                .word(24, one.cmd_sn)
                .word(28, one.exp_stat_sn);
            one.send(&frame);
        } else {
            begin_function(&mut one, ABORT_TASK_SET, u32::MAX, 0);
        }
        assert_unanswered(&server, &mut two);
        server.disks[0].open();
        assert_eq!(response(&mut two).bhs[3], GOOD);
        assert_eq!(server.disks[0].passed(), 1);
        if logs_out {
            one.expect(opcode::LOGOUT_RESPONSE);
        } else {
            assert_eq!(function_response(&mut one), COMPLETE);
        }
        assert_eq!((keys(&mut two, 0), held(&mut two, 0)), (vec![2], Some((1, 2))));
    }
}

/// The PREEMPT must still wait for the node's stalled write after the node has disconnected.
#[test]
fn preempted_node_cannot_escape_fence_by_reconnecting() {
    let server = FencingServer::new();
    let (one, mut two, _) = begin_blocked_preempt(&server, PREEMPT);
    drop(one);
    assert_unanswered(&server, &mut two);
    server.disks[0].open();
    assert_eq!(response(&mut two).bhs[3], GOOD);
    let mut again = server.login(1);
    assert_eq!(server.disks[0].passed(), 1);
    assert_write_conflicts(&mut again);
}

#[test]
fn stalled_reads_do_not_delay_fence() {
    for action in [PREEMPT, PREEMPT_AND_ABORT] {
        let server = FencingServer::new();
        server.disks[0].hold_reads();
        let (mut one, mut two) = server.registered();
        assert_eq!(persistent_out(&mut one, 0, 1, 3, 1, 0).status, GOOD);
        let frame = one.command_frame(0, &lunkeep_tests::wire::rw10(0x28, 0, 1), 0xc1, 512);
        one.send(&frame);
        server.disks[0].await_read();
        assert_eq!(persistent_out(&mut two, 0, action, 3, 2, 1).status, GOOD);
        assert_eq!(held(&mut two, 0), Some((3, 2)));
        server.disks[0].release_reads();
        // A read from before the fence may still complete, unless it was aborted.
        if action == PREEMPT {
            assert_eq!(one.expect(opcode::DATA_IN).data.len(), BLOCK);
        }
    }
}
