//! Lost answers, corruption, isolation and `kill`, and the selection of commands by blocks, path and chance.

use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt as _;

use lunkeep_tests::http::Door;
use lunkeep_tests::served::Served;
use lunkeep_tests::wire::login_request;

use super::*;

const NODE1: &str = "iqn.2026-11.org.example:node1";
const BUSY: u8 = 8;

/// Two LUNs behind two portals.
fn serve() -> Served {
    let config = format!(
        "faults = true\nstate = \"state\"\nportal = [{{ listen = \"127.0.0.1:0\" }}, {{ listen = \"127.0.0.2:0\" }}]\n\
         [[target]]\nname = \"{IQN}\"\nlun = [{{ path = \"a.raw\", size = \"8M\" }}, {{ path = \"b.raw\", size = \"8M\" }}]\n"
    );
    Served::configured(PROGRAMS, Folder::new(), &config)
}

/// Logs node 1 in at the second portal.
fn second_path(served: &Served) -> (SocketAddr, Peer) {
    let portal = served.target.document()["portals"][1]["addresses"][0].as_str().unwrap().parse().unwrap();
    let mut peer = Peer::login_with(portal, IQN, 9, &[("InitiatorName", NODE1)]).unwrap();
    assert!(peer.is_ready(0));
    (portal, peer)
}

fn read_status(peer: &mut Peer, lba: u32, blocks: u16) -> u8 {
    peer.read_blocks(0, lba, blocks, 512).status
}

/// Registers both nodes, and lets the first reserve LUN 0.
fn reserve(a: &mut Peer, b: &mut Peer) {
    assert_eq!([a.reserve_out(0, 0, 0, 0xa, 0), b.reserve_out(0, 0, 0, 0xb, 0)], [GOOD; 2]);
    assert_eq!(a.reserve_out(0, 1, 0xa, 0, 0), GOOD);
}

/// A NOP-In may announce that the command window has moved.
fn assert_unanswered(peer: &mut Peer) {
    let frames = peer.until_quiet();
    assert!(frames.iter().all(|frame| frame.opcode() == opcode::NOP_IN), "{frames:02x?}");
}

#[test]
fn command_with_lost_answer_takes_effect() {
    let served = serve();
    let [mut a, mut b] = [1, 2].map(|node| login(&served.target, node));
    served.ctl(&format!("fault lose-answer --initiator {NODE1} --times 2"));
    send(&mut a, &rw10(0x2a, 0, 1), 0xa1, 512, &[7; BLOCK]);
    wait_until("the write lands", || byte(&mut b, 0) == 7);
    send(&mut a, &rw10(0x28, 0, 1), 0xc1, 512, &[]);
    assert_unanswered(&mut a);
    assert_eq!(byte(&mut a, 0), 7, "the session must keep working");

    reserve(&mut a, &mut b);
    served.ctl("fault lose-answer --operation reservation --times 1");
    let keys = [0xb_u64, 0xa, 0].map(u64::to_be_bytes).concat();
    send(&mut b, &[0x5f, 4, 5, 0, 0, 0, 0, 0, 24, 0], 0xa1, 24, &keys);
    wait_until("node 1 is fenced", || a.write_blocks(0, 1, &[9; BLOCK], BLOCK).status == CONFLICT);
    assert_unanswered(&mut b);
    assert_eq!(write(&mut b, 0, 8), None);
    a.logout();
    b.logout();
    served.target.stop();
}

#[test]
fn corruption_flips_one_bit_in_each_selected_block() {
    let served = serve();
    let mut a = login(&served.target, 1);
    let read = |peer: &mut Peer| peer.read_blocks(0, 10, 4, 512).data;
    let flipped = |data: &[u8]| -> Vec<u32> {
        data.chunks(BLOCK).map(|block| block.iter().map(|byte| byte.count_ones()).sum()).collect()
    };
    let [first, other, again] = [1, 2, 1].map(|seed| {
        served.ctl(&format!("fault corrupt --operation read --blocks 11-12 --times 1 --seed {seed}"));
        read(&mut a)
    });
    assert_eq!(flipped(&first), [0, 1, 1, 0]);
    assert!(first == again && first != other);
    assert_eq!(flipped(&read(&mut a)), [0; 4], "a corrupted read changed the disk");

    served.ctl("fault corrupt --operation write --blocks 13");
    assert_eq!(a.write_blocks(0, 10, &[0; 4 * BLOCK], BLOCK).status, GOOD);
    served.ctl("fault remove");
    assert_eq!(flipped(&read(&mut a)), [0, 0, 0, 1]);
    a.logout();
    served.target.stop();
}

#[test]
fn fault_selects_blocks_portal_or_session() {
    let served = serve();
    let [mut a, mut b] = [1, 2].map(|node| login(&served.target, node));
    let (portal, mut a2) = second_path(&served);
    assert_eq!(served.ctl("fault error busy --blocks 10-19")["blocks"], "10-19");
    let statuses = [(8, 2), (8, 3), (19, 1), (20, 1)].map(|(lba, blocks)| read_status(&mut a, lba, blocks));
    assert_eq!(statuses, [GOOD, BUSY, BUSY, GOOD]);
    assert!(a.is_ready(0), "TEST UNIT READY addresses no blocks");
    for (scope, expected) in [
        (format!("--portal {portal}"), [GOOD, BUSY, GOOD]),
        (format!("--session {}", session(&served.target, "node2").unwrap()), [GOOD, GOOD, BUSY]),
    ] {
        served.ctl("fault remove");
        served.ctl(&format!("fault error busy {scope}"));
        assert_eq!([&mut a, &mut a2, &mut b].map(|peer| read_status(peer, 0, 1)), expected, "{scope}");
    }
    drop((a, a2, b));
    served.target.stop();
}

#[test]
fn seed_decides_which_commands_fail() {
    let served = serve();
    let mut a = login(&served.target, 1);
    let [first, other, again] = [1, 2, 1].map(|seed| {
        served.ctl("fault remove");
        served.ctl(&format!("fault error busy --probability 0.25 --seed {seed}"));
        // The commands that the first rule spares reach this one.
        served.ctl("fault error reservation-conflict");
        let statuses: Vec<_> = (0..200).map(|_| read_status(&mut a, 0, 1)).collect();
        let busy = statuses.iter().filter(|status| **status == BUSY).count();
        assert!((25..75).contains(&busy) && !statuses.contains(&GOOD), "{statuses:?}");
        assert_eq!(served.ctl("fault list")["faults"][0]["met"], busy);
        statuses
    });
    assert!(first == again && first != other);
    drop(a);
    served.target.stop();
}

#[test]
fn isolated_node_is_fenced_and_its_late_write_fails() {
    let served = serve();
    let [mut a, mut b] = [1, 2].map(|node| login(&served.target, node));
    reserve(&mut a, &mut b);
    served.ctl(&format!("fault isolate {NODE1}"));
    send(&mut a, &rw10(0x2a, 0, 1), 0xa1, 512, &[7; BLOCK]);
    let mut retry = Peer::connect(served.target.portal());
    retry.send(&login_request(0x87, 1, &[("InitiatorName", NODE1), ("TargetName", IQN)]));
    assert!(a.until_quiet().is_empty() && retry.until_quiet().is_empty());
    assert_eq!(b.reserve_out(0, 5, 0xb, 0xa, 0), GOOD, "PREEMPT AND ABORT");

    assert!(served.refused("fault heal iqn.2026-11.org.example:node2").contains("not isolated"));
    assert_eq!(served.ctl(&format!("fault heal {NODE1}"))["removed"], 1);
    assert!(retry.until_closed().is_empty(), "a login from the time of isolation was answered");
    assert_ne!(a.expect(opcode::SCSI_RESPONSE).bhs[3], GOOD);
    let mut a = login(&served.target, 1);
    assert_eq!((a.write_blocks(0, 0, &[7; BLOCK], BLOCK).status, byte(&mut b, 0)), (CONFLICT, 0));
    drop((a, b));
    served.target.stop();
}

#[test]
fn isolation_can_cover_one_portal_and_expire() {
    let served = serve();
    let (mut a, (portal, mut a2)) = (login(&served.target, 1), second_path(&served));
    served.ctl("fault error busy --lun 1");
    served.ctl(&format!("fault isolate {NODE1} --portal {portal}"));
    send(&mut a2, &rw10(0x2a, 0, 1), 0xa1, 512, &[7; BLOCK]);
    assert!(a2.until_quiet().is_empty());
    assert_eq!(byte(&mut a, 0), 0);
    assert_eq!(served.ctl("fault heal")["removed"], 1, "other faults must stay");
    assert_eq!((a2.expect(opcode::SCSI_RESPONSE).bhs[3], byte(&mut a, 0)), (GOOD, 7));

    served.ctl(&format!("fault isolate {NODE1} --for 1"));
    a.ping();
    assert_eq!(served.ctl("fault list")["faults"][1]["over"], true);
    // A power cut reaches isolated sessions too.
    served.ctl(&format!("fault isolate {NODE1}"));
    send(&mut a, &[0; 6], 0x81, 0, &[]);
    assert_eq!(served.ctl("fault power-cycle")["sessions"], 2);
    served.target.stop();
}

#[test]
fn killed_server_restarts_with_its_fences() {
    let Served { mut target, folder, .. } = serve();
    let [mut a, mut b] = [1, 2].map(|node| login(&target, node));
    reserve(&mut a, &mut b);
    assert_eq!(b.reserve_out(0, 4, 0xb, 0xa, 0), GOOD);
    PROGRAMS.ctl(&target, &["fault", "kill"]);
    assert_eq!(target.daemon().wait(TIMEOUT).and_then(|status| status.signal()), Some(9));
    assert!(b.until_closed().is_empty());
    target.kill();
    let target = Target::configured(PROGRAMS, &folder.file("lab.toml"), &[]);
    let statuses = [1, 2].map(|node| login(&target, node).write_blocks(0, 0, &[7; BLOCK], BLOCK).status);
    assert_eq!(statuses, [CONFLICT, GOOD]);
    target.stop();
}

#[test]
fn invalid_faults_are_refused_with_advice() {
    let served = serve();
    for (path, body, advice) in [
        ("", json!({"effect": "drop", "blocks": "9-1"}), "FIRST-LAST"),
        ("", json!({"effect": "drop", "blocks": "1-"}), "FIRST-LAST"),
        ("", json!({"effect": "drop", "portal": "127.0.0.1"}), "listens on 127.0.0.1:"),
        ("", json!({"effect": "drop", "portal": "127.0.0.1:0"}), "listens on 127.0.0.1:"),
        ("", json!({"effect": "drop", "session": 77}), "no session 77"),
        ("", json!({"effect": "drop", "probability": 50}), "from 0 to 1"),
        ("", json!({"effect": "drop", "probability": "half"}), "from 0 to 1"),
        ("", json!({"effect": "corrupt", "operation": "flush"}), "`read` and `write`"),
        ("", json!({"effect": "isolate"}), "needs `initiator`"),
        ("", json!({"effect": "isolate", "initiator": NODE1, "lun": "0"}), "takes only"),
        ("/power-cycle", json!({"probability": -0.5}), "from 0 to 1"),
        ("/power-cycle", json!({"seed": 1}), "add a `probability`"),
    ] {
        let door = Door::Socket(served.target.socket());
        let reply = door.ask("POST", &format!("/v1/faults{path}"), Some(&body.to_string()));
        assert!((400..500).contains(&reply.status) && reply.body.contains(advice), "{body}: {}", reply.body);
    }
    assert_eq!(served.ctl("fault list")["faults"], json!([]));
    served.target.stop();
}
