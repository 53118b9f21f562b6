//! Nothing of a command follows the response of the function that covers it (RFC 7143 §11.5.1), because the
//! initiator then reuses its tag.

use std::ops::Range;

use lunkeep_target::server::config::ColdResetPolicy;
use lunkeep_target::server::faults::{Chance, Fault, FaultEffect};
use lunkeep_tests::random::{self, Random};

use super::*;

/// A LUN in memory, without a gate.
const LUN: u8 = 1;
const KEY: u64 = 7;
const TEST_UNIT_READY: [u8; 6] = [0; 6];

/// The codes of the task management functions, and PREEMPT AND ABORT of the session's own key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Function {
    AbortTask = 1,
    AbortTaskSet = 2,
    ClearTaskSet = 4,
    LogicalUnitReset = 5,
    TargetWarmReset = 6,
    TargetColdReset = 7,
    PreemptAndAbort,
}

const FUNCTIONS: [Function; 7] = [
    Function::AbortTask,
    Function::AbortTaskSet,
    Function::ClearTaskSet,
    Function::LogicalUnitReset,
    Function::TargetWarmReset,
    Function::TargetColdReset,
    Function::PreemptAndAbort,
];

/// A server with several worker threads, on which a response can overtake a completion.
fn server() -> InProcess {
    let runtime = Builder::new_multi_thread().worker_threads(4).enable_all().build().unwrap();
    let disks = vec![Arc::new(GatedDisk::new(memory_disk()))];
    let mut config = config(&disks);
    config.targets[0].luns.push(lun(LUN.into(), memory_disk()));
    config.settings.offer.max_connections = 2;
    config.settings.offer.error_recovery_level = 2;
    config.settings.cold_reset = ColdResetPolicy::Everyone;
    InProcess::start(runtime, config, IoConfig::default(), disks)
}

/// Logs in, and registers `KEY`.
fn login(server: &InProcess, keys: &[(&str, &str)]) -> Peer {
    let mut peer = Peer::login_with(server.portal(), TARGET, 1, keys).unwrap();
    assert!(peer.is_ready(LUN));
    assert_eq!(peer.reserve_out(LUN, 6, 0, KEY, 0), GOOD);
    peer
}

/// The request for `function`, and the tags that it covers among `tags`. ABORT TASK names the last of them.
fn request(peer: &mut Peer, function: Function, tags: Range<u32>) -> (Frame, Range<u32>) {
    if function == Function::PreemptAndAbort {
        let list = [KEY.to_be_bytes(), KEY.to_be_bytes(), [0; 8]].concat();
        return (peer.command_frame(LUN, &[0x5f, 5, 5, 0, 0, 0, 0, 0, 24, 0], 0xa1, 24).data(list), tags);
    }
    let (referenced, covered) = match function {
        Function::AbortTask => (tags.end - 1, tags.end - 1..tags.end),
        _ => (u32::MAX, tags),
    };
    let frame = Frame::new(opcode::TASK_MANAGEMENT | 0x40)
        .flags(0x80 | function as u8)
        .put(9, &[LUN])
        .word(16, 0x7000_0000)
        .word(20, referenced)
        .word(24, peer.cmd_sn)
        .word(28, peer.exp_stat_sn);
    (frame, covered)
}

/// Receives a PDU, acknowledges its status, and answers it if it is a ping.
pub(super) fn receive(peer: &mut Peer) -> Option<Frame> {
    let frame = peer.receive()?;
    let is_status = match frame.opcode() {
        opcode::DATA_IN => frame.bhs[1] & 1 != 0,
        opcode::R2T => false,
        _ => frame.word_at(16) != u32::MAX,
    };
    if is_status {
        peer.exp_stat_sn = frame.word_at(24).wrapping_add(1);
    } else if frame.opcode() == opcode::NOP_IN && frame.word_at(20) != u32::MAX {
        let pong = nop_out(peer, u32::MAX).word(20, frame.word_at(20));
        peer.send(&pong);
    }
    Some(frame)
}

pub(super) fn nop_out(peer: &Peer, tag: u32) -> Frame {
    Frame::new(opcode::NOP_OUT | 0x40)
        .word(16, tag)
        .word(20, u32::MAX)
        .word(24, peer.cmd_sn)
        .word(28, peer.exp_stat_sn)
}

/// The next PDU with this tag, and the opcodes and tags of those before it.
fn until(peer: &mut Peer, tag: u32) -> (Option<Frame>, Vec<(u8, u32)>) {
    let mut before = Vec::new();
    loop {
        match receive(peer) {
            Some(frame) if frame.word_at(16) != tag => before.push((frame.opcode(), frame.word_at(16))),
            last => return (last, before),
        }
    }
}

/// Waits until `request` has succeeded, and returns the opcodes and tags of the covered PDUs that follow.
fn late_pdus(peer: &mut Peer, request: &Frame, covered: &Range<u32>) -> Vec<(u8, u32)> {
    let response = until(peer, request.word_at(16)).0.expect("a response");
    assert!(matches!(response.bhs[2..4], [0 | 1, GOOD]), "{response:02x?}");
    let mut late = Vec::new();
    if request.bhs[..2] == [opcode::TASK_MANAGEMENT | 0x40, 0x80 | Function::TargetColdReset as u8] {
        late = until(peer, 0xfeed).1;
    } else {
        for _ in 0..4 {
            let ping = nop_out(peer, 0xfeed);
            peer.send(&ping);
            late.extend(until(peer, 0xfeed).1);
        }
    }
    late.retain(|(_, tag)| covered.contains(tag));
    late
}

/// Sends each function right behind commands of every kind. They may wait for an ORDERED one that then ends.
fn race(name: &str, server: &InProcess) {
    let mut random = Random::new(random::seed(name));
    let mut failures = Vec::new();
    for function in FUNCTIONS.into_iter().cycle().take(50 * FUNCTIONS.len()) {
        let level = ["0", "0", "1", "2"][random.index(4)];
        let mut peer = login(server, &[("ErrorRecoveryLevel", level)]);
        let (first, digests) = (peer.tag, peer.digests);
        let r2t = (!random.one_in(3)).then(|| {
            let mode_select = peer.command_frame(LUN, &[0x15, 0x10, 0, 0, 4, 0], 0xa2, 4);
            peer.send(&mode_select);
            peer.expect(opcode::R2T)
        });
        let mut frames = Vec::new();
        for _ in 0..=random.below(12) {
            let lba = u32::try_from(random.below(64)).unwrap();
            frames.push(match random.below(8) {
                0..3 => peer.command_frame(LUN, &TEST_UNIT_READY, 0x81, 0),
                3 => peer.command_frame(LUN, &rw10(0x28, lba, 1), 0xc1, 512),
                4 => peer.command_frame(LUN, &rw10(0x28, lba, 1024), 0xc1, 1 << 19),
                5 => peer.command_frame(LUN, &rw10(0x2a, lba, 1), 0xa1, 512),
                _ => peer.command_frame(LUN, &rw10(0x2a, lba, 1), 0xa1, 512).data([1; BLOCK]),
            });
        }
        frames.extend(r2t.map(|r2t| Frame::new(opcode::DATA_OUT).put(8, &r2t.bhs[8..24]).data([0; 4])));
        let tags = first..peer.tag;
        let (request, covered) = request(&mut peer, function, tags);
        let mut bytes: Vec<u8> = frames.iter().flat_map(|frame| frame.bytes(digests)).collect();
        if random.one_in(3) {
            peer.send_bytes(&std::mem::take(&mut bytes));
        }
        peer.send_bytes(&[bytes, request.bytes(digests)].concat());
        let late = late_pdus(&mut peer, &request, &covered);
        failures.extend(late.first().map(|&(opcode, _)| (function, opcode)));
    }
    assert_eq!(failures, [], "these opcodes followed the response");
}

#[test]
fn commands_that_race_with_a_function_are_answered_first_or_never() {
    race("aborts::race", &server());
}

#[test]
fn delayed_commands_are_answered_first_or_never() {
    let server = server();
    let rule = Fault {
        effect: FaultEffect::Delay(Duration::from_millis(1)),
        lun: None,
        initiator: None,
        operation: None,
        blocks: None,
        portal: None,
        session: None,
        chance: Chance { probability: 0.3, seed: 1 },
        after: 0,
        times: None,
        lasts: None,
    };
    server.handle().add_fault(rule).unwrap();
    race("aborts::delayed", &server);
}

/// The device has finished these reads, and the socket has no room for their data.
#[test]
fn unsent_read_data_does_not_follow_the_response() {
    let server = server();
    let fails = |&function: &Function| {
        let mut peer = login(&server, &[]);
        let read = peer.command_frame(LUN, &rw10(0x28, 0, 32768), 0xc1, 16 << 20);
        peer.send(&read);
        peer.expect(opcode::DATA_IN);
        let tags = read.word_at(16)..peer.tag;
        let (request, covered) = request(&mut peer, function, tags);
        peer.send(&request);
        !late_pdus(&mut peer, &request, &covered).is_empty()
    };
    assert_eq!(FUNCTIONS.into_iter().filter(fails).collect::<Vec<_>>(), []);
}

/// The device has failed this write, and its status waits for the unsolicited data.
#[test]
fn status_that_waits_for_data_does_not_follow_the_response() {
    let server = server();
    let fails = |&function: &Function| {
        let mut peer = login(&server, &[("InitialR2T", "No")]);
        let write = peer.command_frame(LUN, &rw10(0x2a, u32::MAX, 1), 0x21, 512);
        let tags = write.word_at(16)..peer.tag;
        let (request, _) = request(&mut peer, function, tags);
        peer.send(&write);
        peer.send(&request);
        until(&mut peer, request.word_at(16));
        peer.tag = write.word_at(16);
        let reuse = peer.command_frame(LUN, &TEST_UNIT_READY, 0x81, 0);
        peer.send(&reuse);
        peer.receive().expect("an answer").opcode() == opcode::REJECT
    };
    let open = FUNCTIONS.into_iter().filter(|&function| function != Function::TargetColdReset);
    assert_eq!(open.filter(fails).collect::<Vec<_>>(), [], "the tag is still in use");
}

#[test]
fn target_reset_drains_write_on_lun_being_removed() {
    let server = server();
    let mut peer = server.login(1);
    begin_write(&mut peer, 0, 0);
    server.disks[0].await_writes(1);
    let handle = server.handle();
    let removal = server.runtime.spawn(async move { handle.remove_lun(&TARGET.parse().unwrap(), 0).await });
    while peer.command_in(0, &TEST_UNIT_READY, 0).sense_code() != Some((5, 0x25, 0)) {}
    let reset = send_tmf(&mut peer, Function::TargetWarmReset as u8, 0, u32::MAX);
    assert_no_response(&mut peer);
    server.disks[0].open();
    assert_eq!(tmf_result(&mut peer, reset), 0);
    server.runtime.block_on(removal).unwrap().unwrap();
    peer.ping();
}

#[test]
fn response_waits_until_other_connection_has_delivered_its_status() {
    let server = server();
    for function in FUNCTIONS.into_iter().filter(|&function| function != Function::TargetColdReset) {
        let mut one = login(&server, &[("MaxConnections", "2")]);
        let mut two = Peer::join(server.portal(), TARGET, 1, one.tsih, 7, &[]).unwrap();
        let command = one.command_frame(LUN, &TEST_UNIT_READY, 0x81, 0);
        one.send(&command);
        // For all that the target knows, this status is still under way.
        let status = one.expect(opcode::SCSI_RESPONSE);
        (two.cmd_sn, two.tag) = (one.cmd_sn, one.tag);
        let (request, _) = request(&mut two, function, command.word_at(16)..one.tag);
        two.send(&request);
        let ping = receive(&mut two).expect("a ping");
        assert_eq!(ping.opcode(), opcode::NOP_IN, "{function:?} was answered at once");
        assert_no_response(&mut two);
        one.exp_stat_sn = status.word_at(24).wrapping_add(1);
        receive(&mut one);
        let acknowledgement = nop_out(&two, u32::MAX);
        two.send(&acknowledgement);
        assert!(until(&mut two, request.word_at(16)).0.is_some());
    }
}
