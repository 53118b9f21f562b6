//! Fault injection: the scope and expiry of faults, and that none of them lets a fenced node write.

mod cache;
mod effects;

use std::thread;

use lunkeep_common::claim_format::{ClaimKey, ClaimRecord, KeyKind, Layout, NodeId};
use lunkeep_tests::wire::{Frame, Peer, opcode, rw10};
use serde_json::json;

use super::*;

const IQN: &str = "iqn.2026-11.org.example:faults";
const GOOD: u8 = 0;
const CONFLICT: u8 = 0x18;
const BLOCK: usize = 512;

/// Two LUNs, and a drain timeout longer than any test.
fn lab(folder: &Folder) -> Target {
    let config = folder.write(
        "lab.toml",
        format!(
            "faults = true\nstate = \"state\"\n[limits]\ndrain_timeout = 600\n[[portal]]\nlisten = \"127.0.0.1:0\"\n[[target]]\n\
             name = \"{IQN}\"\nlun = [{{ path = \"a.raw\", size = \"8M\" }}, {{ path = \"b.raw\", size = \"8M\" }}]\n"
        ),
    );
    Target::configured(PROGRAMS, &config, &[])
}

fn login(target: &Target, node: u16) -> Peer {
    let name = format!("iqn.2026-11.org.example:node{node}");
    let mut peer = Peer::login_with(target.portal(), IQN, node, &[("InitiatorName", &name)]).unwrap();
    assert!(peer.is_ready(0) && peer.is_ready(1));
    peer
}

fn write(peer: &mut Peer, lun: u8, byte: u8) -> Option<(u8, u8, u8)> {
    peer.write_blocks(lun, 0, &[byte; BLOCK], BLOCK).sense_code()
}

fn byte(peer: &mut Peer, lun: u8) -> u8 {
    peer.read_blocks(lun, 0, 1, 512).data[0]
}

/// Sends a command without waiting for its response.
pub(super) fn send(peer: &mut Peer, cdb: &[u8], flags: u8, length: u32, data: &[u8]) {
    let frame = peer.command_frame(0, cdb, flags, length).data(data);
    peer.send(&frame);
}

/// Waits until LUN 0 has `wanted` commands in flight.
pub(super) fn wait_for_tasks(target: &Target, wanted: u64) {
    while PROGRAMS.ctl(target, &["status"])["targets"][0]["luns"][0]["tasks"] != wanted {}
}

/// The number of a node's session.
fn session(target: &Target, node: &str) -> Option<String> {
    let list = PROGRAMS.ctl(target, &["session", "list"]);
    let mut sessions = list["sessions"].as_array().unwrap().iter();
    let own = sessions.find(|own| own["initiator"].as_str().unwrap().ends_with(node));
    own.map(|own| own["session"].to_string())
}

#[test]
fn faults_are_disabled_by_default() {
    let folder = Folder::new();
    let disk = format!("{},size=4M", folder.name("disk.raw"));
    let target = Target::serve(PROGRAMS, ["--disk", &disk]);
    for fault in [
        &["delay", "5"][..],
        &["error", "busy"],
        &["drop"],
        &["attention", "0", "29/00"],
        &["disconnect", "1"],
        &["freeze", "1", "--for", "1"],
        &["power-cycle"],
        &["lose-answer"],
        &["corrupt"],
        &["isolate", "iqn.2026-11.org.example:node1"],
        &["kill"],
    ] {
        let reason = PROGRAMS.ctl_refused(&target, &[&["fault"], fault].concat());
        assert!(reason.contains("--allow-faults"), "{fault:?}: {reason}");
    }
    assert_eq!(PROGRAMS.ctl(&target, &["fault", "list"]), json!({"allowed": false, "faults": []}));
    target.stop();
    let target = Target::serve(PROGRAMS, ["--allow-faults", "--disk", &disk]);
    PROGRAMS.ctl(&target, &["fault", "drop"]);
    target.stop();
}

#[test]
fn injected_fault_obeys_its_filters_and_repeat_count() {
    let folder = Folder::new();
    let target = lab(&folder);
    let (mut a, mut b) = (login(&target, 1), login(&target, 2));
    let scope = ["--lun", "0", "--operation", "write", "--initiator", "iqn.2026-11.org.example:node1"];
    let counted = ["--after", "1", "--times", "2"];
    let fault = PROGRAMS.ctl(&target, &[&["fault", "error", "3/0c/00"][..], &scope, &counted].concat());
    let number = fault["fault"].to_string();
    assert_eq!(
        (&fault["effect"], &fault["met"]),
        (&json!("CHECK CONDITION, 03/0c/00 WRITE ERROR"), &json!(0))
    );
    assert_eq!(write(&mut a, 0, 1), None, "the fault must skip the first write");
    assert_eq!(
        (write(&mut b, 0, 2), write(&mut a, 1, 3), byte(&mut a, 0)),
        (None, None, 2),
        "the fault affected commands outside its scope"
    );
    assert_eq!([write(&mut a, 0, 4), write(&mut a, 0, 4)], [Some((3, 0x0c, 0)); 2]);
    assert_eq!(byte(&mut b, 0), 2, "a failed write changed the disk");
    assert_eq!(write(&mut a, 0, 5), None, "the fault fired more than twice");
    let list = PROGRAMS.ctl(&target, &["fault", "list"]);
    assert_eq!((&list["faults"][0]["met"], &list["faults"][0]["over"]), (&json!(2), &json!(true)));
    assert_eq!(PROGRAMS.ctl(&target, &["fault", "remove", &number])["removed"], 1);
    assert!(PROGRAMS.ctl_refused(&target, &["fault", "remove", &number]).contains("no fault"));

    PROGRAMS.ctl(&target, &["fault", "error", "busy", "--operation", "0x28"]);
    assert_eq!(a.read_blocks(1, 0, 1, 512).status, 8, "BUSY");
    assert_eq!(PROGRAMS.ctl(&target, &["fault", "remove"])["removed"], 1);
    assert_eq!(PROGRAMS.ctl(&target, &["fault", "attention", "1", "2a/01"])["sessions"], 2);
    for peer in [&mut a, &mut b] {
        let told = [0; 2].map(|_| peer.command_in(1, &[0; 6], 0).sense_code());
        assert_eq!(told, [Some((6, 0x2a, 1)), None]);
    }
    for wrong in [
        &["error", "nonsense"][..],
        &["error", "busy", "--operation", "writes"],
        &["attention", "0", "29"],
        &["drop", "--lun", "7"],
    ] {
        PROGRAMS.ctl_refused(&target, &[&["fault"], wrong].concat());
    }
    drop((a, b));
    target.stop();
}

#[test]
fn pending_read_from_closed_session_does_not_block_ordered_write() {
    let folder = Folder::new();
    // Load the image into the page cache.
    std::fs::write(folder.file("a.raw"), vec![1; 8 << 20]).unwrap();
    let target = lab(&folder);
    let [mut a, mut b] = [1, 2].map(|node| login(&target, node));
    PROGRAMS.ctl(&target, &["fault", "delay", "600000", "--operation", "read"]);
    send(&mut a, &rw10(0x28, 0, 2048), 0xc1, 1 << 20, &[]);
    wait_for_tasks(&target, 1);
    PROGRAMS.ctl(&target, &["fault", "disconnect", &session(&target, "node1").unwrap()]);
    while session(&target, "node1").is_some() {}
    let ordered = 0xa2;
    send(&mut b, &rw10(0x2a, 0, 1), ordered, 512, &[2; BLOCK]);
    assert_eq!(b.expect(opcode::SCSI_RESPONSE).bhs[3], GOOD);
    // The read is still in flight.
    wait_for_tasks(&target, 1);
    PROGRAMS.ctl(&target, &["fault", "remove"]);
    drop(b);
    target.stop();
}

/// The delayed read is the negative control: it shows that the test can detect a PREEMPT that does not wait.
#[test]
fn preempt_waits_for_delayed_write_but_not_delayed_read() {
    let folder = Folder::new();
    let target = lab(&folder);
    let (mut a, mut b) = (login(&target, 1), login(&target, 2));
    assert_eq!([a.reserve_out(0, 0, 0, 0xa, 0), b.reserve_out(0, 0, 0, 0xb, 0)], [GOOD; 2]);
    assert_eq!(a.reserve_out(0, 1, 0xa, 0, 0), GOOD);
    let delay = ["fault", "delay", "86400000", "--initiator", "iqn.2026-11.org.example:node1", "--operation"];
    PROGRAMS.ctl(&target, &[&delay[..], &["read"]].concat());
    send(&mut a, &rw10(0x28, 0, 1), 0xc1, 512, &[]);
    wait_for_tasks(&target, 1);
    assert_eq!(b.reserve_out(0, 4, 0xb, 0xa, 0), GOOD, "PREEMPT does not wait for a read");
    assert_eq!(PROGRAMS.ctl(&target, &["fault", "remove"])["removed"], 1);
    a.expect(opcode::DATA_IN);

    assert!(a.is_ready(0));
    assert_eq!(a.reserve_out(0, 6, 0, 0xa, 0), GOOD, "REGISTER AND IGNORE EXISTING KEY");
    PROGRAMS.ctl(&target, &[&delay[..], &["write"]].concat());
    send(&mut a, &rw10(0x2a, 0, 1), 0xa1, 512, &[7; BLOCK]);
    wait_for_tasks(&target, 1);
    let fence = thread::spawn(move || (b.reserve_out(0, 4, 0xb, 0xa, 0), byte(&mut b, 0), b));
    // Wait until both the write and the PREEMPT are in flight. The PREEMPT must wait for the write.
    wait_for_tasks(&target, 2);
    assert!(!fence.is_finished());
    PROGRAMS.ctl(&target, &["fault", "remove"]);
    let (status, found, mut b) = fence.join().unwrap();
    assert_eq!((status, found), (GOOD, 0), "PREEMPT must succeed, and the delayed write must not land");
    assert_eq!(write(&mut b, 0, 8), None);
    assert_eq!(a.expect(opcode::SCSI_RESPONSE).bhs[3], 0x18, "RESERVATION CONFLICT");
    assert!(a.is_ready(0));
    assert_eq!(a.write_blocks(0, 0, &[9; BLOCK], BLOCK).status, 0x18, "RESERVATION CONFLICT");
    assert_eq!(byte(&mut b, 0), 8);
    drop((a, b));
    target.stop();
}

#[test]
fn lun_reset_aborts_command_dropped_by_injected_fault() {
    let folder = Folder::new();
    let target = lab(&folder);
    let mut a = login(&target, 1);
    PROGRAMS.ctl(&target, &["fault", "drop", "--operation", "write", "--times", "1"]);
    send(&mut a, &rw10(0x2a, 0, 1), 0xa1, 512, &[7; BLOCK]);
    wait_for_tasks(&target, 1);
    assert_eq!(byte(&mut a, 0), 0, "the dropped write changed the disk");
    let reset = Frame::new(opcode::TASK_MANAGEMENT | 0x40).flags(0x85).word(16, 0x7777);
    a.send(&reset.word(20, u32::MAX).word(24, a.cmd_sn).word(28, a.exp_stat_sn));
    assert_eq!(a.expect(opcode::TASK_MANAGEMENT_RESPONSE).bhs[2], GOOD, "LOGICAL UNIT RESET");
    wait_for_tasks(&target, 0);
    assert_eq!(PROGRAMS.ctl(&target, &["session", "list"])["sessions"][0]["tasks"], 0);
    a.logout();
    target.stop();
}

#[test]
fn injected_disconnect_and_freeze_do_not_notify_initiator() {
    let folder = Folder::new();
    let target = lab(&folder);
    let (mut a, mut b) = (login(&target, 1), login(&target, 2));
    let session = |node| session(&target, node);
    assert_eq!(PROGRAMS.ctl(&target, &["fault", "disconnect", &session("node1").unwrap()])["sessions"], 1);
    assert!(a.until_closed().is_empty(), "the target sent a PDU before disconnecting");
    while session("node1").is_some() {}
    let mut a =
        Peer::login_with(target.portal(), IQN, 1, &[("InitiatorName", "iqn.2026-11.org.example:node1")])
            .unwrap();
    assert_eq!(a.command_in(0, &[0; 6], 0).sense_code(), Some((6, 0x29, 7)), "I_T NEXUS LOSS OCCURRED");

    let frozen = session("node2").unwrap();
    PROGRAMS.ctl(&target, &["fault", "freeze", &frozen, "--for", "86400"]);
    send(&mut b, &[0; 6], 0x81, 0, &[]);
    assert!(a.is_ready(0), "the other session must keep working");
    // `session kick` must disconnect even a frozen session, without a response to the pending command.
    assert_eq!(PROGRAMS.ctl(&target, &["session", "kick", &frozen])["dropped"], 1);
    assert!(b.until_closed().iter().all(|frame| frame.opcode() == opcode::ASYNC_MESSAGE));
    PROGRAMS.ctl(&target, &["fault", "freeze", "--target", IQN, "--for", "1"]);
    a.ping();
    drop(a);
    target.stop();
}

#[test]
fn power_cycle_keeps_persistent_reservations() {
    let folder = Folder::new();
    let target = lab(&folder);
    let mut a = login(&target, 1);
    for (lun, aptpl) in [(0, 1), (1, 0)] {
        assert_eq!(a.reserve_out(lun, 0, 0, 0xa, aptpl), GOOD);
        assert_eq!(a.reserve_out(lun, 1, 0xa, 0, 0), GOOD);
    }
    let held = |target: &Target| {
        let status = PROGRAMS.ctl(target, &["status"]);
        [0, 1].map(|lun| status["targets"][0]["luns"][lun]["reserved"].as_bool().unwrap())
    };
    assert_eq!(PROGRAMS.ctl(&target, &["fault", "power-cycle"])["sessions"], 1);
    assert!(a.until_closed().is_empty());
    assert_eq!(held(&target), [true, true], "force_aptpl keeps both");
    assert_eq!(PROGRAMS.ctl(&target, &["fault", "power-cycle", "--only-aptpl"])["sessions"], 0);
    assert_eq!(held(&target), [true, false]);
    let mut a =
        Peer::login_with(target.portal(), IQN, 1, &[("InitiatorName", "iqn.2026-11.org.example:node1")])
            .unwrap();
    assert_eq!(a.command_in(0, &[0; 6], 0).sense_code(), Some((6, 0x29, 0)), "POWER ON");
    drop(a);
    let config = folder.name("lab.toml");
    target.stop();
    let target = Target::configured(PROGRAMS, config.as_ref(), &[]);
    assert_eq!(held(&target), [true, false]);
    target.stop();
}

#[test]
fn status_reports_node_and_epoch_of_claim() {
    let folder = Folder::new();
    let target = lab(&folder);
    let mut a = login(&target, 1);
    let (cluster, node) = (std::num::NonZeroU16::new(0x1ee7).unwrap(), NodeId::new(3).unwrap());
    let key = ClaimKey { cluster, node, kind: KeyKind::Exclusive, epoch: 7 }.key();
    let layout = Layout::new((8 << 20) / 512, 512).unwrap();
    let record = ClaimRecord { key, epoch: 7 }.encode(512);
    for lun in [0, 1] {
        let written = a.write_blocks(lun, u32::try_from(layout.record()).unwrap(), &record, BLOCK);
        assert_eq!(written.status, GOOD);
    }
    assert_eq!(a.reserve_out(0, 0, 0, key.0, 0), GOOD);
    let status = PROGRAMS.ctl(&target, &["status"]);
    let claims = [0, 1].map(|lun| status["targets"][0]["luns"][lun]["claim"].clone());
    assert_eq!(
        claims,
        [json!({"node": 3, "epoch": 7, "in_force": true}), Value::Null],
        "where a key is registered"
    );
    assert_eq!(PROGRAMS.ctl(&target, &["reservations"])["luns"][0]["claim"], claims[0]);
    drop(a);
    target.stop();
}

#[test]
fn shutdown_requests_logout_then_drops_session() {
    let folder = Folder::new();
    let mut target = lab(&folder);
    let mut a = login(&target, 1);
    target.daemon().signal(Signal::TERM);
    let events: Vec<(u8, u8)> =
        a.until_closed().iter().map(|frame| (frame.opcode(), frame.bhs[36])).collect();
    assert_eq!(events, [(opcode::ASYNC_MESSAGE, 1), (opcode::ASYNC_MESSAGE, 3)]);
    let status = target.daemon().wait(TIMEOUT);
    assert_eq!(status.and_then(|status| status.code()), Some(0), "{}", target.log());
    target.kill();
}

#[test]
fn discovery_logout_logs_no_warning() {
    let folder = Folder::new();
    let target = lab(&folder);
    let portal = target.portal();
    let keys = [("InitiatorName", "iqn.2026-11.org.example:finder"), ("SessionType", "Discovery")];
    for _ in 0..20 {
        let mut peer = Peer::login_with(portal, IQN, 9, &keys).unwrap();
        let logout = Frame::new(opcode::LOGOUT | 0x40).flags(0x80).word(16, 0x99);
        peer.send(&logout.word(24, peer.cmd_sn).word(28, peer.exp_stat_sn));
        // Close without reading, so that the target may send its Logout Response to a closed socket.
        drop(peer);
    }
    while !PROGRAMS.ctl(&target, &["session", "list"])["sessions"].as_array().unwrap().is_empty() {}
    let log = target.log();
    assert!(!log.contains("WARN"), "{log}");
    target.stop();
}
