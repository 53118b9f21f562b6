//! Task attributes and aborts from another nexus, over real sockets.

use lunkeep_common::scsi::unmap::{self, UnmapDescriptor};
use lunkeep_target::limits::{LONG_WRITES_MAX, UNIT_OPERATIONS_MAX};

use super::*;

const TASK_ABORTED: u8 = 0x40;
/// Flags bytes of a SCSI Command PDU. Each combines the F bit, the R or W bit, and a task attribute.
const SIMPLE_READ: u8 = 0xc1;
const ORDERED_READ: u8 = 0xc2;
const HEAD_OF_QUEUE_READ: u8 = 0xc3;
const ORDERED_WRITE: u8 = 0xa2;
const CLEAR_TASK_SET: u8 = 4;
const LOGICAL_UNIT_RESET: u8 = 5;

/// Sends a one-block READ and returns its task tag.
fn begin_read(peer: &mut Peer, flags: u8) -> u32 {
    let tag = peer.tag;
    let frame = peer.command_frame(0, &rw10(0x28, 64, 1), flags, 512);
    peer.send(&frame);
    tag
}

/// Sends a WRITE SAME that is long enough for the target to write it in two chunks.
fn begin_write_same(peer: &mut Peer, lba: u32) {
    let frame = peer.command_frame(0, &rw10(0x41, lba, 4096), 0xa1, 512).data(vec![0xee; BLOCK]);
    peer.send(&frame);
}

/// The tag and status of the next response.
fn next_response(peer: &mut Peer) -> (u32, u8) {
    loop {
        let frame = peer.receive().expect("an answer");
        let ends = match frame.opcode() {
            opcode::DATA_IN => frame.bhs[1] & 1 != 0,
            opcode::SCSI_RESPONSE => true,
            _ => false,
        };
        if ends {
            peer.exp_stat_sn = frame.word_at(24).wrapping_add(1);
            return (frame.word_at(16), frame.bhs[3]);
        }
    }
}

/// Registers a key, as an example of a reservation command.
fn register(peer: &mut Peer) -> u8 {
    let mut list = [0; 24];
    list[15] = 7;
    peer.command_out(0, &[0x5f, 0x06, 0, 0, 0, 0, 0, 0, 24, 0], &list).status
}

/// Sets bits in the control mode page at this byte offset.
fn set_control(peer: &mut Peer, byte: usize, bits: u8) {
    let mut list = peer.command_in(0, &[0x1a, 8, 0x0a, 0, 0xff, 0], 0xff).data;
    (list[0], list[4], list[4 + byte]) = (0, 0x0a, list[4 + byte] | bits);
    assert_eq!(peer.command_out(0, &[0x15, 0x10, 0, 0, 16, 0], &list).status, GOOD);
}

/// Enables TAS, and clears the resulting unit attention on the other nexus.
fn turn_tas_on(peer: &mut Peer, other: &mut Peer) {
    set_control(peer, 5, 0x40);
    assert_eq!(other.command_in(0, &[0; 6], 0).sense_code(), Some((6, 0x2a, 1)));
}

#[test]
fn ordered_task_blocks_simple_tasks_but_not_pr_register() {
    let server = serve();
    let (mut owner, mut other) = (server.login(1), server.login(2));
    let write = begin_write(&mut owner, 0, 0);
    server.disks[0].await_writes(1);
    let ordered = begin_read(&mut owner, ORDERED_READ);
    // The pings ensure that the ORDERED read enters the task set before the other session's read.
    assert_no_response(&mut owner);
    let simple = begin_read(&mut other, SIMPLE_READ);
    assert_no_response(&mut other);
    assert_eq!(register(&mut other), GOOD);
    let head = begin_read(&mut other, HEAD_OF_QUEUE_READ);
    assert_eq!(next_response(&mut other), (head, GOOD), "the HEAD OF QUEUE read must complete first");
    server.disks[0].open();
    assert_eq!([next_response(&mut owner), next_response(&mut owner)], [(write, GOOD), (ordered, GOOD)]);
    assert_eq!(next_response(&mut other), (simple, GOOD));
}

#[test]
fn aborting_ordered_command_unblocks_others() {
    let server = serve();
    let (mut owner, mut other) = (server.login(1), server.login(2));
    begin_write(&mut other, 0, 0);
    server.disks[0].await_writes(1);
    let ordered = begin_read(&mut owner, ORDERED_READ);
    assert_no_response(&mut owner);
    let behind = begin_read(&mut other, SIMPLE_READ);
    assert_no_response(&mut other);
    let abort = send_tmf(&mut owner, 1, 0, ordered);
    assert_eq!(tmf_result(&mut owner, abort), 0);
    assert_eq!(next_response(&mut other), (behind, GOOD), "the read must not wait for the stalled write");
    assert_eq!(server.disks[0].passed(), 0);
}

/// The initiators of the blocked writes send no further PDUs, so the target must wake their connections
/// itself.
#[test]
fn writes_on_idle_connections_resume_after_ordered_task_completes() {
    let server = serve_with(|config| config.settings.session.ping_interval = Duration::from_secs(3600));
    let (mut owner, mut immediate, mut asked) = (server.login(1), server.login(2), server.login(3));
    begin_write(&mut owner, 0, 0);
    server.disks[0].await_writes(1);
    begin_read(&mut owner, ORDERED_READ);
    assert_no_response(&mut owner);
    let write = begin_write(&mut immediate, 0, 8);
    assert_no_response(&mut immediate);
    let frame = asked.command_frame(0, &rw10(0x2a, 16, 1), 0xa1, 512);
    asked.send(&frame);
    assert_no_response(&mut asked);
    // Let the connections' initial timers expire. A timer that fired later would wake its connection, and so
    // hide a missing wake-up.
    std::thread::sleep(Duration::from_secs(3));
    server.disks[0].open();
    assert_eq!(next_response(&mut immediate), (write, GOOD));
    let r2t = asked.expect(opcode::R2T);
    asked.give(&r2t, &[1; BLOCK]);
    assert_eq!(asked.expect(opcode::SCSI_RESPONSE).bhs[3], GOOD);
}

/// The second write enters the enabled task state while the connection is still processing the first.
#[test]
fn consecutive_ordered_writes_do_not_stall() {
    let server = serve_with(|config| config.settings.session.ping_interval = Duration::from_secs(3600));
    server.disks[0].open();
    let mut peer = server.login(1);
    // Let the connection's initial timer expire. If it fired later, it would wake the connection and hide a
    // stall.
    std::thread::sleep(Duration::from_secs(3));
    for _ in 0..1000 {
        let writes = [0, 8]
            .map(|lba| peer.command_frame(0, &rw10(0x2a, lba, 1), ORDERED_WRITE, 512).data(vec![1; BLOCK]));
        writes.iter().for_each(|write| peer.send(write));
        writes.iter().for_each(|write| assert_eq!(next_response(&mut peer), (write.word_at(16), GOOD)));
    }
}

#[test]
fn unread_responses_do_not_block_other_sessions() {
    for (reads, last) in [(HEAD_OF_QUEUE_READ, HEAD_OF_QUEUE_READ), (SIMPLE_READ, ORDERED_READ)] {
        let server = serve_with(|config| config.settings.session_buffer_bytes = 1 << 20);
        let (mut owner, mut other) = (server.login(1), server.login(2));
        // Read more than the socket buffers hold.
        for _ in 0..100 {
            let read = owner.command_frame(0, &rw10(0x28, 0, 2048), reads, 1 << 20);
            owner.send(&read);
        }
        begin_read(&mut owner, last);
        // Wait until the commands are in the task set.
        std::thread::sleep(Duration::from_millis(500));
        let read = begin_read(&mut other, SIMPLE_READ);
        assert_eq!(next_response(&mut other), (read, GOOD));
    }
}

#[test]
fn closing_session_unblocks_tasks_behind_its_ordered_task() {
    let server = serve();
    let (mut owner, mut other) = (server.login(1), server.login(2));
    begin_write(&mut other, 0, 0);
    server.disks[0].await_writes(1);
    begin_read(&mut owner, ORDERED_READ);
    assert_no_response(&mut owner);
    let behind = begin_read(&mut other, SIMPLE_READ);
    assert_no_response(&mut other);
    drop(owner);
    assert_eq!(next_response(&mut other), (behind, GOOD));
}

#[test]
fn many_queued_ordered_tasks_complete_in_order() {
    let server = serve();
    let (mut owner, mut other) = (server.login(1), server.login(2));
    begin_write(&mut other, 0, 0);
    server.disks[0].await_writes(1);
    let line: Vec<_> = (0..100).map(|_| (begin_read(&mut owner, ORDERED_READ), GOOD)).collect();
    assert_no_response(&mut owner);
    server.disks[0].open();
    let answers: Vec<_> = line.iter().map(|_| next_response(&mut owner)).collect();
    assert_eq!(answers, line);
}

#[test]
fn task_aborted_status_is_sent_if_tas_is_set() {
    for function in [CLEAR_TASK_SET, LOGICAL_UNIT_RESET] {
        let server = serve();
        let (mut owner, mut other) = (server.login(1), server.login(2));
        turn_tas_on(&mut other, &mut owner);
        let write = begin_write(&mut owner, 0, 0);
        begin_write(&mut other, 0, 8);
        server.disks[0].await_writes(2);
        let clear = send_tmf(&mut other, function, 0, u32::MAX);
        assert_no_response(&mut owner);
        server.disks[0].open();
        assert_eq!(next_response(&mut owner), (write, TASK_ABORTED), "expected TASK ABORTED for the write");
        assert_eq!(tmf_result(&mut other, clear), 0, "the task management function must succeed");
        let told = (function == LOGICAL_UNIT_RESET).then_some((6, 0x29, 3));
        assert_eq!(owner.command_in(0, &[0; 6], 0).sense_code(), told);
    }
}

#[test]
fn write_aborted_by_two_initiators_gets_task_aborted_status() {
    let server = serve();
    let (mut owner, mut other) = (server.login(1), server.login(2));
    turn_tas_on(&mut other, &mut owner);
    let mut third = server.login(3);
    let write = begin_write(&mut owner, 0, 0);
    server.disks[0].await_writes(1);
    for peer in [&mut other, &mut third] {
        send_tmf(peer, CLEAR_TASK_SET, 0, u32::MAX);
        assert_no_response(peer);
    }
    server.disks[0].open();
    assert_eq!(next_response(&mut owner), (write, TASK_ABORTED));
}

#[test]
fn clear_task_set_raises_unit_attention_if_tas_is_off() {
    let server = serve();
    let (mut owner, mut other) = (server.login(1), server.login(2));
    begin_write(&mut owner, 0, 0);
    begin_write(&mut other, 0, 8);
    server.disks[0].await_writes(2);
    let clear = send_tmf(&mut other, CLEAR_TASK_SET, 0, u32::MAX);
    assert_no_response(&mut other);
    server.disks[0].open();
    assert_eq!(tmf_result(&mut other, clear), 0);
    let answer = owner.command_in(0, &[0; 6], 0);
    assert_eq!((answer.status, answer.sense_code()), (CHECK_CONDITION, Some((6, 0x2f, 0))));
    assert_eq!(other.command_in(0, &[0; 6], 0).status, GOOD);
}

/// If aborted writes still ran, an initiator could queue many writes to delay a LUN reset, or to delay being
/// fenced.
#[test]
fn aborted_queued_writes_never_start() {
    let server = serve();
    let (mut owner, mut other) = (server.login(1), server.login(2));
    for lba in 0..100 {
        begin_write(&mut owner, 0, lba);
    }
    owner.ping();
    server.disks[0].await_writes(UNIT_OPERATIONS_MAX);
    let reset = send_tmf(&mut other, LOGICAL_UNIT_RESET, 0, u32::MAX);
    assert_no_response(&mut other);
    server.disks[0].open();
    assert_eq!(tmf_result(&mut other, reset), 0);
    assert_eq!(server.disks[0].passed(), UNIT_OPERATIONS_MAX);
}

#[test]
fn abort_stops_long_write_between_chunks() {
    let server = serve();
    let (mut owner, mut other) = (server.login(1), server.login(2));
    (0..20).for_each(|index| begin_write_same(&mut owner, index % 8 * 4096));
    owner.ping();
    server.disks[0].await_writes(LONG_WRITES_MAX);
    let reset = send_tmf(&mut other, LOGICAL_UNIT_RESET, 0, u32::MAX);
    assert_no_response(&mut other);
    server.disks[0].open();
    assert_eq!(tmf_result(&mut other, reset), 0);
    assert_eq!(server.disks[0].passed(), LONG_WRITES_MAX);
}

#[test]
fn abort_stops_blocked_unmap() {
    let server = serve();
    let (mut owner, mut other) = (server.login(1), server.login(2));
    // The COMPARE AND WRITE stalls in its read, and will miscompare.
    server.disks[0].hold_reads();
    let compare_and_write = [0x89, 0, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 1, 0, 0];
    let frame = owner.command_frame(0, &compare_and_write, 0xa1, 1024).data(vec![0xee; 2 * BLOCK]);
    owner.send(&frame);
    server.disks[0].await_read();
    let list = unmap::encode(&[0, 8].map(|lba| UnmapDescriptor { lba, blocks: 1 })).unwrap();
    let cdb = [0x42, 0, 0, 0, 0, 0, 0, 0, u8::try_from(list.len()).unwrap(), 0];
    let frame = owner.command_frame(0, &cdb, 0xa1, 40).data(list);
    owner.send(&frame);
    server.disks[0].await_writes(1);
    server.disks[0].open();
    // Wait until the UNMAP blocks on its second range.
    std::thread::sleep(Duration::from_millis(300));
    let reset = send_tmf(&mut other, LOGICAL_UNIT_RESET, 0, u32::MAX);
    assert_no_response(&mut other);
    server.disks[0].release_reads();
    assert_eq!(tmf_result(&mut other, reset), 0);
    assert_eq!(server.disks[0].passed(), 1);
}

/// The LUN reset times out while it waits for the writes that it has aborted. When those writes finish, the
/// target must still advance MaxCmdSN, or the command window would stay closed.
#[test]
fn command_window_reopens_after_lun_reset_times_out() {
    let server = serve_with(|config| {
        config.settings.drain_timeout = Duration::from_millis(50);
        config.settings.session.queue_depth = 4;
    });
    let (mut owner, mut other) = (server.login(1), server.login(2));
    for lba in 0..4 {
        begin_write(&mut owner, 0, lba);
    }
    server.disks[0].await_writes(4);
    let reset = send_tmf(&mut other, LOGICAL_UNIT_RESET, 0, u32::MAX);
    assert_eq!(tmf_result(&mut other, reset), 255, "function rejected");
    server.disks[0].open();
    let max_cmd_sn = owner.cmd_sn + 3;
    while owner.expect(opcode::NOP_IN).word_at(32) != max_cmd_sn {}
    assert_eq!(owner.command_in(0, &[0; 6], 0).sense_code(), Some((6, 0x29, 3)));
}

#[test]
fn preempt_and_abort_honours_tas() {
    for tas in [true, false] {
        let server = serve();
        let (mut owner, mut other) = (server.login(1), server.login(2));
        if tas {
            turn_tas_on(&mut other, &mut owner);
        }
        let key = |number: u8, service_action: u8| {
            let mut list = [0; 24];
            (list[7], list[15]) = (number, service_action);
            list
        };
        let out = |action: u8, kind: u8| [0x5f, action, kind, 0, 0, 0, 0, 0, 24, 0];
        assert_eq!(owner.command_out(0, &out(0, 0), &key(0, 1)).status, GOOD);
        assert_eq!(other.command_out(0, &out(0, 0), &key(0, 2)).status, GOOD);
        assert_eq!(owner.command_out(0, &out(1, 5), &key(1, 0)).status, GOOD);
        let write = begin_write(&mut owner, 0, 0);
        server.disks[0].await_writes(1);
        let tag = other.tag;
        let preempt = other.command_frame(0, &out(5, 5), 0xa1, 24).data(key(2, 1));
        other.send(&preempt);
        assert_no_response(&mut other);
        server.disks[0].open();
        assert_eq!(next_response(&mut other), (tag, GOOD));
        if tas {
            assert_eq!(next_response(&mut owner), (write, TASK_ABORTED));
        }
        let told: Vec<_> = std::iter::from_fn(|| owner.command_in(0, &[0; 6], 0).sense_code()).collect();
        assert_eq!(told.contains(&(6, 0x2f, 0)), !tas, "{told:02x?}");
        assert!(told.contains(&(6, 0x2a, 5)), "{told:02x?}");
    }
}

#[test]
fn d_sense_bit_selects_sense_format_of_transport_errors() {
    for (d_sense, code) in [(false, 0x70), (true, 0x72)] {
        let server = serve();
        let mut peer = server.login(1);
        if d_sense {
            set_control(&mut peer, 2, 0x04);
        }
        let task = begin_write(&mut peer, 0, 0);
        server.disks[0].await_writes(1);
        peer.send(&Frame::new(opcode::DATA_OUT).word(16, task).word(20, u32::MAX).data(vec![1; BLOCK]));
        assert_no_response(&mut peer);
        server.disks[0].open();
        let answer = peer.expect(opcode::SCSI_RESPONSE);
        assert_eq!((answer.word_at(16), answer.bhs[3]), (task, CHECK_CONDITION));
        assert_eq!(answer.data[2] & 0x7f, code);
    }
}
