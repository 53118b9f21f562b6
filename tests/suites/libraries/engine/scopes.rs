//! The scope of each task management function across two connections and two sessions, and its reporting with
//! ResponseFence and FastAbort (RFC 7143 §4.2.2.3, §4.2.3, §11.5).

use std::collections::BTreeSet;

use lunkeep_common::pdu::TargetHeader;

use super::aborts::{nop_out, receive};
use super::*;

const ABORT_TASK: u8 = 1;
const ABORT_TASK_SET: u8 = 2;
const CLEAR_TASK_SET: u8 = 4;
const LOGICAL_UNIT_RESET: u8 = 5;
const TARGET_WARM_RESET: u8 = 6;

/// A session of two connections, and a session of another initiator port.
struct Peers {
    one: Peer,
    two: Peer,
    other: Peer,
}

impl Peers {
    fn new(portal: SocketAddr, reporting: &str) -> Self {
        let keys = [("MaxConnections", "2"), ("TaskReporting", reporting)];
        let mut one = Peer::login_with(portal, TARGET, 1, &keys).unwrap();
        assert!(one.is_ready(0) && one.is_ready(1));
        let mut two = Peer::join(portal, TARGET, 1, one.tsih, 7, &[]).unwrap();
        (two.cmd_sn, two.tag) = (one.cmd_sn, one.tag + 0x1000);
        let mut other = Peer::login_with(portal, TARGET, 2, &[("TaskReporting", reporting)]).unwrap();
        assert!(other.is_ready(0) && other.is_ready(1));
        other.tag += 0x2000;
        Self { one, two, other }
    }

    /// Starts stalled writes: from the first connection to both LUNs, and from the second connection and the
    /// other session to LUN 0.
    fn begin_writes(&mut self, server: &InProcess) -> [u32; 4] {
        let first = begin_write(&mut self.one, 0, 0);
        let second = begin_write(&mut self.one, 1, 0);
        self.two.cmd_sn = self.one.cmd_sn;
        let third = begin_write(&mut self.two, 0, 1);
        let fourth = begin_write(&mut self.other, 0, 2);
        server.disks[0].await_writes(3);
        server.disks[1].await_writes(1);
        [first, second, third, fourth]
    }

    /// Serves both connections until the function `tag` is complete. Returns the tasks that completed.
    fn complete(&mut self, tag: u32) -> BTreeSet<u32> {
        let mut answered = BTreeSet::new();
        wait_until("the function is complete", || {
            collect_completions(&mut self.one, &mut answered);
            collect_completions(&mut self.two, &mut answered);
            answered.remove(&tag)
        });
        answered
    }
}

fn server() -> InProcess {
    serve_with(|config| config.settings.offer.max_connections = 2)
}

/// Sends a ping, and collects the tasks and functions that succeed before its response.
fn collect_completions(peer: &mut Peer, answered: &mut BTreeSet<u32>) {
    let ping = nop_out(peer, 0xabcd);
    peer.send(&ping);
    loop {
        let frame = receive(peer).expect("the connection stays");
        match (frame.opcode(), frame.word_at(16)) {
            (opcode::SCSI_RESPONSE | opcode::TASK_MANAGEMENT_RESPONSE, tag)
                if frame.bhs[2..4] == [0, GOOD] =>
            {
                answered.insert(tag);
            }
            (opcode::NOP_IN, 0xabcd) => return,
            _ => {}
        }
    }
}

#[test]
fn each_tmf_aborts_exactly_the_tasks_in_its_scope() {
    // For each task management function, which of the writes from `begin_writes` get a response.
    for (function, answered) in [
        (ABORT_TASK, [true, true, false, true]),
        (ABORT_TASK_SET, [false, true, false, true]),
        (CLEAR_TASK_SET, [false, true, false, false]),
        (LOGICAL_UNIT_RESET, [false, true, false, false]),
        (TARGET_WARM_RESET, [false, false, false, false]),
    ] {
        let server = server();
        let mut peers = Peers::new(server.portal(), "RFC3720");
        let tasks = peers.begin_writes(&server);
        let tag = send_tmf(&mut peers.two, function, 0, tasks[2]);
        // Ping to ensure that the task management function has started and aborted the writes.
        peers.two.ping();
        server.disks.iter().for_each(|disk| disk.open());
        let mut found = peers.complete(tag);
        let expected: BTreeSet<_> = (0..4).filter(|&at| answered[at]).map(|at| tasks[at]).collect();
        let mut collect = || {
            for peer in [&mut peers.one, &mut peers.two, &mut peers.other] {
                collect_completions(peer, &mut found);
            }
            found.is_superset(&expected)
        };
        // Wait for the surviving writes. A final ping then reveals any unexpected response.
        wait_until("the surviving writes complete", &mut collect);
        collect();
        assert_eq!(found, expected, "function {function}");
        assert_eq!(
            server.disks[0].passed() + server.disks[1].passed(),
            4,
            "all four started writes must reach the disks"
        );
    }
}

#[test]
fn fast_abort_notifies_other_session() {
    for (reporting, told) in [("FastAbort", true), ("ResponseFence", false), ("RFC3720", false)] {
        let server = server();
        let mut peers = Peers::new(server.portal(), reporting);
        let task = begin_write(&mut peers.other, 0, 2);
        server.disks[0].await_writes(1);
        let tag = send_tmf(&mut peers.two, CLEAR_TASK_SET, 0, u32::MAX);
        // Ping to ensure that CLEAR TASK SET has started and aborted the write.
        peers.two.ping();
        server.disks[0].open();
        if told {
            let message = peers.other.expect(opcode::ASYNC_MESSAGE);
            assert_eq!((message.bhs[36], message.bhs[9]), (5, 0), "expected AsyncEvent 5 for LUN 0");
            peers.other.exp_stat_sn = message.word_at(24).wrapping_add(1);
        }
        peers.complete(tag);
        let mut answered = BTreeSet::new();
        collect_completions(&mut peers.other, &mut answered);
        assert_eq!(answered, BTreeSet::new(), "{reporting}: aborted task {task} got a response");
    }
}

#[test]
fn response_fence_delays_tmf_response_until_status_is_acknowledged() {
    let server = server();
    let relay = Relay::to(server.portal());
    let mut peers = Peers::new(relay.portal(), "ResponseFence");
    // Receive the status without acknowledging it.
    let frame = peers.one.command_frame(0, &[0; 6], 0x81, 0);
    peers.one.send(&frame);
    let status = peers.one.expect(opcode::SCSI_RESPONSE);
    peers.two.cmd_sn = peers.one.cmd_sn;
    let tag = send_tmf(&mut peers.two, LOGICAL_UNIT_RESET, 0, u32::MAX);
    // Wait until the other session gets a unit attention. The reset has then finished, but its response has
    // not been sent.
    while peers.other.command_in(0, &[0; 6], 0).status == GOOD {}
    peers.one.exp_stat_sn = status.word_at(24).wrapping_add(1);
    let acknowledges = peers.one.exp_stat_sn;
    peers.complete(tag);
    let passed = relay.passed();
    let acknowledged = passed.iter().position(|pdu| {
        matches!(pdu, Passed::Request(InitiatorHeader::NopOut(nop)) if nop.exp_stat_sn.0 == acknowledges)
    });
    let reported = passed
        .iter()
        .position(|pdu| matches!(pdu, Passed::Response(TargetHeader::TaskManagementResponse(_))));
    assert!(acknowledged.unwrap() < reported.unwrap(), "{passed:?}");
}

#[test]
fn connection_drop_sends_async_message_on_both_connections() {
    let server = server();
    let mut peers = Peers::new(server.portal(), "RFC3720");
    // A login request in full feature phase is a fatal connection error.
    peers.two.send(&login_request(0x87, 1, &[]));
    let told = peers.two.until_closed();
    let drops = |frame: &Frame| frame.opcode() == opcode::ASYNC_MESSAGE && frame.bhs[36] == 2;
    assert!(told.iter().any(drops), "{told:?}");
    let message = peers.one.expect(opcode::ASYNC_MESSAGE);
    assert_eq!((message.bhs[36], &message.bhs[38..40]), (2, &[0, 7][..]), "connection 7 is dropped");
    assert_eq!(message.bhs[40..44], [0, 2, 0, 20], "Time2Wait and Time2Retain");
    peers.one.exp_stat_sn = message.word_at(24).wrapping_add(1);
    peers.one.ping();
}
