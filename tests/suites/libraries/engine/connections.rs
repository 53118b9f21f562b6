//! Multiple connections per session, and recovery from a lost connection (RFC 7143 §4.2.2.1, §6.3.4, §7.2,
//! §11.14).

use super::*;

const ISID: u16 = 1;

/// Keys for a session's leading login that enable all error recovery features.
const RECOVERY_KEYS: &[(&str, &str)] = &[
    ("MaxConnections", "4"),
    ("ErrorRecoveryLevel", "2"),
    ("DefaultTime2Wait", "0"),
    ("DefaultTime2Retain", "20"),
    ("InitialR2T", "No"),
];

const TWO_CONNECTIONS: &[(&str, &str)] = &[("MaxConnections", "2")];

fn server() -> InProcess {
    serve_with(|config| {
        config.settings.offer.max_connections = 4;
        config.settings.offer.error_recovery_level = 2;
        config.settings.offer.default_time2wait = 0;
    })
}

fn leading_login(server: &InProcess, keys: &[(&str, &str)]) -> Peer {
    let mut peer = Peer::login_with(server.portal(), TARGET, ISID, keys).unwrap();
    assert!(peer.is_ready(0) && peer.is_ready(1));
    peer
}

/// Adds a connection that shares the first one's CmdSN.
fn join(server: &InProcess, first: &Peer, cid: u16) -> Peer {
    let mut peer = Peer::join(server.portal(), TARGET, ISID, first.tsih, cid, &[]).unwrap();
    assert_eq!(peer.tsih, first.tsih, "the same session");
    (peer.cmd_sn, peer.tag) = (first.cmd_sn, first.tag + 0x1000);
    peer
}

fn refused(server: &InProcess, tsih: u16, cid: u16) -> (u8, u8) {
    let refused = Peer::join(server.portal(), TARGET, ISID, tsih, cid, &[]).map(drop).unwrap_err();
    (refused.class, refused.detail)
}

fn logout(peer: &mut Peer, reason: u8, cid: u16) -> u8 {
    let frame = Frame::new(opcode::LOGOUT | 0x40)
        .flags(0x80 | reason)
        .word(16, 0x9999)
        .put(20, &cid.to_be_bytes())
        .word(24, peer.cmd_sn)
        .word(28, peer.exp_stat_sn);
    peer.send(&frame);
    let answer = peer.expect(opcode::LOGOUT_RESPONSE);
    peer.exp_stat_sn = answer.word_at(24).wrapping_add(1);
    answer.bhs[2]
}

/// TASK REASSIGN of a task to this connection.
fn reassign(peer: &mut Peer, task: u32, exp_data_sn: u32) -> u8 {
    let frame = Frame::new(opcode::TASK_MANAGEMENT | 0x40)
        .flags(0x88)
        .word(16, 0x8888)
        .word(20, task)
        .word(24, peer.cmd_sn)
        .word(28, peer.exp_stat_sn)
        .word(36, exp_data_sn);
    peer.send(&frame);
    tmf_result(peer, 0x8888)
}

#[test]
fn cmd_sn_order_spans_connections() {
    let server = server();
    let mut one = leading_login(&server, TWO_CONNECTIONS);
    let mut two = join(&server, &one, 7);
    // The later commands arrive first: they wait for the earlier one on the other connection.
    two.cmd_sn = one.cmd_sn + 1;
    let later = [two.command_frame(0, &[0; 6], 0x81, 0), two.command_frame(1, &[0; 6], 0x81, 0)];
    later.iter().rev().for_each(|frame| two.send(frame));
    assert_no_response(&mut two);
    assert_eq!(one.command_in(0, &[0; 6], 0).status, GOOD);
    for frame in &later {
        let answer = two.expect(opcode::SCSI_RESPONSE);
        assert_eq!(answer.word_at(16), frame.word_at(16), "the responses are out of order");
    }
}

#[test]
fn added_connection_is_refused_over_limit_or_for_wrong_session() {
    let server = server();
    let one = leading_login(&server, TWO_CONNECTIONS);
    let _two = join(&server, &one, 1);
    assert_eq!(refused(&server, one.tsih, 2), (2, 6), "too many connections");
    assert_eq!(refused(&server, one.tsih + 1, 2), (2, 0x0a), "session does not exist");
    let other = Peer::join(server.portal(), TARGET, ISID + 1, one.tsih, 1, &[]).map(drop).unwrap_err();
    assert_eq!((other.class, other.detail), (2, 0x0a), "not this port's session");
}

#[test]
fn default_allows_one_connection() {
    let server = serve();
    let one = leading_login(&server, RECOVERY_KEYS);
    assert_eq!(refused(&server, one.tsih, 1), (2, 6));
}

#[test]
fn connection_logout_drains_its_writes_and_keeps_other_connection() {
    let server = server();
    let mut one = leading_login(&server, TWO_CONNECTIONS);
    let mut two = join(&server, &one, 7);
    begin_write(&mut two, 0, 0);
    server.disks[0].await_writes(1);
    one.cmd_sn = two.cmd_sn;
    assert_eq!(logout_while_draining(&server, &mut one, 1, 7), 0);
    assert_eq!(server.disks[0].passed(), 1, "the response follows the write");
    two.until_closed();
    assert_eq!(logout(&mut one, 1, 7), 1, "CID not found");
    one.ping();
    assert_eq!(logout(&mut one, 1, 0), 0);
    one.until_closed();
    assert_eq!(refused(&server, one.tsih, 0), (2, 0x0a), "the session outlived its last connection");
}

/// Logs out while another thread releases the stalled write on disk 0, for which the logout has to wait.
fn logout_while_draining(server: &InProcess, peer: &mut Peer, reason: u8, cid: u16) -> u8 {
    let disk = server.disks[0].clone();
    let opener = std::thread::spawn(move || disk.open());
    let result = logout(peer, reason, cid);
    opener.join().unwrap();
    result
}

#[test]
fn session_logout_closes_all_connections() {
    let server = server();
    let mut one = leading_login(&server, TWO_CONNECTIONS);
    let mut two = join(&server, &one, 7);
    assert_eq!(logout(&mut one, 0, 0), 0);
    one.until_closed();
    two.until_closed();
}

#[test]
fn connection_reinstatement_waits_for_write() {
    let server = server();
    let mut one = leading_login(&server, TWO_CONNECTIONS);
    let mut two = join(&server, &one, 7);
    begin_write(&mut two, 0, 0);
    server.disks[0].await_writes(1);
    let disk = server.disks[0].clone();
    let opener = std::thread::spawn(move || disk.open());
    let mut again = join(&server, &one, 7);
    assert_eq!(server.disks[0].passed(), 1, "the login did not wait for the old connection's write");
    opener.join().unwrap();
    two.until_closed();
    (again.cmd_sn, one.cmd_sn) = (two.cmd_sn, two.cmd_sn + 1);
    assert_eq!(again.command_in(0, &[0; 6], 0).status, GOOD);
    assert_eq!(one.command_in(0, &[0; 6], 0).status, GOOD);
}

#[test]
fn nexus_survives_reinstatement_of_its_only_connection() {
    let server = serve();
    let [mut one, mut other] = [1, 2].map(|isid| server.login(isid));
    let reserve = [0x16, 0, 0, 0, 0, 0];
    assert_eq!(one.command_in(0, &reserve, 0).status, GOOD);
    let mut again = Peer::join(server.portal(), TARGET, 1, one.tsih, 0, &[]).unwrap();
    one.until_closed();
    (again.cmd_sn, again.tag) = (one.cmd_sn, 0x1000);
    assert_eq!(again.command_in(0, &[0; 6], 0).status, GOOD, "reinstatement must not reset the nexus");
    assert_ne!(other.command_in(0, &rw10(0x28, 0, 1), 512).status, GOOD, "the reservation was lost");
    drop(again);
    while other.command_in(0, &rw10(0x28, 0, 1), 512).status != GOOD {
        std::thread::yield_now();
    }
}

#[test]
fn stalled_multi_connection_sessions_do_not_block_new_sessions() {
    let server = server();
    // Open one session per server thread, and never read their responses.
    let deaf = [11, 12, 13].map(|isid| {
        let mut one = Peer::login_with(server.portal(), TARGET, isid, TWO_CONNECTIONS).unwrap();
        let two = Peer::join(server.portal(), TARGET, isid, one.tsih, 7, &[]).unwrap();
        for _ in 0..30 {
            let read = one.command_frame(0, &rw10(0x28, 0, 2048), 0xc1, 1 << 20);
            one.send(&read);
        }
        (one, two)
    });
    for isid in 21..51 {
        assert!(server.login(isid).is_ready(0));
    }
    drop(deaf);
}

#[test]
fn write_resumes_after_task_reassign() {
    let server = server();
    let mut one = leading_login(&server, RECOVERY_KEYS);
    let task = begin_write(&mut one, 0, 0);
    server.disks[0].await_writes(1);
    let (tsih, cmd_sn) = (one.tsih, one.cmd_sn);
    drop(one);
    let mut two = Peer::join(server.portal(), TARGET, ISID, tsih, 3, &[]).unwrap();
    (two.cmd_sn, two.tag) = (cmd_sn, 0x1000);
    assert_eq!(reassign(&mut two, task + 1, 0), 1, "no such task");
    assert_eq!(logout(&mut two, 2, 0), 0, "the lost connection is removed for recovery");
    assert_eq!(reassign(&mut two, task, 0), 0);
    assert_eq!(reassign(&mut two, task, 0), 3, "expected 'task still allegiant'");
    assert_no_response(&mut two);
    server.disks[0].open();
    let answer = two.expect(opcode::SCSI_RESPONSE);
    assert_eq!((answer.word_at(16), answer.bhs[3]), (task, GOOD));
    assert_eq!(server.disks[0].passed(), 1, "written once");
}

#[test]
fn lost_status_is_resent_after_reassign() {
    let server = server();
    server.disks[0].open();
    let mut one = leading_login(&server, RECOVERY_KEYS);
    let frame = one.command_frame(0, &rw10(0x28, 0, 1), 0xc1, 512);
    one.send(&frame);
    // Receive the data and the status without acknowledging them.
    one.expect(opcode::DATA_IN);
    one.expect(opcode::SCSI_RESPONSE);
    let (tsih, cmd_sn) = (one.tsih, one.cmd_sn);
    let mut again = Peer::join(server.portal(), TARGET, ISID, tsih, 0, &[]).unwrap();
    (again.cmd_sn, again.tag) = (cmd_sn, 0x1000);
    assert_eq!(reassign(&mut again, frame.word_at(16), 0), 0);
    assert_eq!(again.expect(opcode::DATA_IN).word_at(36), 0, "Data-In must restart at DataSN 0");
    assert_eq!(again.expect(opcode::SCSI_RESPONSE).bhs[3], GOOD);
}

#[test]
fn tasks_expire_after_time2retain_unless_reassigned() {
    let server = server();
    let mut keys = RECOVERY_KEYS.to_vec();
    keys[3].1 = "1";
    let mut one = leading_login(&server, &keys);
    begin_write(&mut one, 0, 0);
    server.disks[0].await_writes(1);
    let tsih = one.tsih;
    drop(one);
    // The target retains the session for Time2Retain (1 s), then drains the write and closes the session.
    server.disks[0].open();
    while probe_join(&server, tsih).is_none() {
        std::thread::yield_now();
    }
    assert_eq!(server.disks[0].passed(), 1);
}

/// Tries to add a connection to session `tsih`, and returns the login status if that is refused. Otherwise
/// logs the connection out at once, so that it does not keep the session alive.
fn probe_join(server: &InProcess, tsih: u16) -> Option<(u8, u8)> {
    match Peer::join(server.portal(), TARGET, ISID, tsih, 9, &[]) {
        Ok(mut peer) => {
            logout(&mut peer, 1, 9);
            None
        }
        Err(refused) => Some((refused.class, refused.detail)),
    }
}

#[test]
fn reassign_requires_recovery_level_two() {
    let server = server();
    server.disks[0].open();
    let mut one = leading_login(&server, TWO_CONNECTIONS);
    let two = join(&server, &one, 7);
    drop(two);
    assert_eq!(reassign(&mut one, 5, 0), 4, "task allegiance reassignment not supported");
    assert_eq!(logout(&mut one, 2, 7), 2, "connection recovery not supported");
}
