//! Failed logins, and sessions that end with I/O in flight, must not leak resources in the target.

use std::net::TcpStream;

use lunkeep_target::limits::DISCOVERY_SESSIONS_MAX;
use lunkeep_tests::wire::INITIATOR;

use super::*;

const ISID: u16 = 1;

fn login_keys() -> [(&'static str, &'static str); 3] {
    [("InitiatorName", INITIATOR), ("TargetName", TARGET), ("SessionType", "Normal")]
}

/// Starts a reinstating login without waiting for the response.
fn begin_reinstatement(server: &InProcess, isid: u16) -> Peer {
    let mut peer = Peer::connect(server.portal());
    peer.send(&login_request(0x87, isid, &login_keys()));
    peer
}

/// A connection with a minimal receive buffer.
fn connect_with_small_buffer(portal: SocketAddr) -> Peer {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    socket.set_recv_buffer_size(2048).unwrap();
    socket.set_tcp_mss(536).unwrap();
    socket.connect(&portal.into()).unwrap();
    Peer::over(TcpStream::from(socket))
}

/// Logs in, but reads only the first response. Before the final login request, sends `requests` requests with
/// unknown keys. Each response is longer than its request.
fn login_without_reading(server: &InProcess, isid: u16, requests: usize) -> Peer {
    let mut peer = connect_with_small_buffer(server.portal());
    peer.send(&login_request(0x04, isid, &login_keys()));
    let answer = peer.receive().unwrap();
    let exp_stat_sn = answer.word_at(24).wrapping_add(1);
    let declared = ["TargetPortalGroupTag", "MaxRecvDataSegmentLength", "TargetAlias"];
    let offers = text_keys(&answer.data);
    let replies: Vec<_> = offers
        .iter()
        .filter(|(key, _)| !declared.contains(&key.as_str()))
        .map(|(key, value)| (key.as_str(), if key.ends_with("Digest") { "None" } else { value.as_str() }))
        .collect();
    peer.send(&login_request(0x04, isid, &replies).word(28, exp_stat_sn));
    for request in 0..=requests {
        let keys: Vec<_> = (0..50).map(|n| format!("X-{:0>60}", request * 50 + n)).collect();
        let keys: Vec<_> = keys.iter().map(|key| (key.as_str(), "")).collect();
        let flags = if request == requests { 0x87 } else { 0x04 };
        peer.send(&login_request(flags, isid, &keys).word(28, exp_stat_sn));
    }
    peer
}

#[test]
fn session_is_not_leaked_if_login_response_is_never_read() {
    let server = serve_with(|config| {
        config.settings.login_timeout = Duration::from_secs(1);
        config.settings.drain_timeout = Duration::from_millis(50);
    });
    // Fill the socket buffers with unread responses, so that the target blocks while sending the final login
    // response. Try several amounts, because buffer sizes vary by host.
    let peers = (4..16).map(|n| (0x100 + n, login_without_reading(&server, 0x100 + n, n.into())));
    let peers: Vec<_> = peers.collect();
    std::thread::sleep(Duration::from_millis(1500));
    let again: Vec<_> = peers.iter().map(|(isid, _)| begin_reinstatement(&server, *isid)).collect();
    for mut again in again {
        let answer = again.receive().expect("an answer");
        assert_eq!((answer.opcode(), answer.bhs[36]), (opcode::LOGIN_RESPONSE, 0), "{answer:02x?}");
    }
}

#[test]
fn login_limit_evicts_oldest_connection() {
    let server = serve_with(|config| {
        config.settings.logins_max = 8;
        // Make the timeout outlast the test, so that only `logins_max` can close a connection.
        config.settings.login_timeout = Duration::from_secs(3600);
    });
    let mut logged_in = server.login(ISID);
    let mut silent: Vec<_> = (0..50).map(|_| Peer::connect(server.portal())).collect();
    silent.drain(..42).for_each(|mut old| assert!(old.until_closed().is_empty()));
    // The newest connection and a fresh one can still log in, and the existing session is unaffected.
    let youngest = silent.last_mut().unwrap();
    youngest.send(&login_request(0x87, 2, &login_keys()));
    assert_eq!(youngest.receive().expect("an answer").bhs[36], 0);
    server.login(3).ping();
    logged_in.ping();
}

/// Discovery sessions need a limit, because even a peer without access to any target can open them.
#[test]
fn discovery_limit_evicts_oldest_session() {
    let server = serve_with(|config| config.settings.sessions_max = 1);
    let discover = || {
        let mut peer = Peer::connect(server.portal());
        let keys = [("InitiatorName", INITIATOR), ("SessionType", "Discovery")];
        peer.negotiate(ISID, (0, 0), &keys).expect("a discovery session");
        peer
    };
    let mut oldest = discover();
    let mut others: Vec<_> = (0..DISCOVERY_SESSIONS_MAX).map(|_| discover()).collect();
    oldest.until_closed();
    assert!(others[0].until_quiet().is_empty(), "a newer discovery session got an unexpected PDU");
    server.login(ISID).ping();
}

#[test]
fn one_initiator_cannot_take_all_sessions() {
    let server = serve_with(|config| config.settings.sessions_max = 8);
    let login = |name: &str, isid| {
        Peer::login_with(server.portal(), TARGET, isid, &[("InitiatorName", name)])
            .map_err(|refused| (refused.class, refused.detail))
    };
    let (greedy, other) = ("iqn.2024-01.invalid:greedy", "iqn.2024-01.invalid:other");
    let mut many: Vec<_> =
        (0..6).map(|isid| login(greedy, isid).expect("login below the limit failed")).collect();
    assert_eq!(login(greedy, 6).map(drop), Err((3, 2)), "out of resources");
    let few = [0, 1].map(|isid| login(other, isid).expect("a session"));
    assert_eq!(login(other, 2).map(drop), Err((3, 2)));
    // Reinstatement must work even at the session limit, because the initiator may have lost a session
    // without the target noticing.
    many.push(login(greedy, 0).expect("reinstatement at the session limit failed"));
    drop((many, few));
}

/// The new session's commands must not start until the old write finishes, even if `drain_timeout` expires.
#[test]
fn new_session_waits_for_stalled_write_of_old_session() {
    let server = serve_with(|config| config.settings.drain_timeout = Duration::from_millis(20));
    let mut old = server.login(ISID);
    begin_write(&mut old, 0, 0);
    server.disks[0].await_writes(1);
    drop(old);
    let mut new = Peer::login(server.portal(), TARGET, ISID);
    let ready = new.command_frame(0, &[0; 6], 0x81, 0);
    new.send(&ready);
    assert!(new.until_quiet().is_empty(), "a command ran while the old session's write was in flight");
    server.disks[0].open();
    new.expect(opcode::SCSI_RESPONSE);
    assert_eq!(server.disks[0].passed(), 1);
}

#[test]
fn logout_timeout_closes_connection() {
    let server = serve_with(|config| {
        config.settings.drain_timeout = Duration::from_millis(20);
        // Ensure that a ping timeout is not what closes the connection.
        config.settings.session.ping_interval = Duration::from_secs(3600);
    });
    let mut peer = server.login(ISID);
    begin_write(&mut peer, 0, 0);
    server.disks[0].await_writes(1);
    let logout =
        Frame::new(opcode::LOGOUT | 0x40).word(16, 99).word(24, peer.cmd_sn).word(28, peer.exp_stat_sn);
    peer.send(&logout);
    assert_eq!(peer.expect(opcode::LOGOUT_RESPONSE).bhs[2], 3, "cleanup failed");
    peer.until_closed();
}

#[test]
fn error_response_to_excess_data_out_waits_for_disk_write() {
    let server = serve();
    let mut peer = server.login(ISID);
    let task = begin_write(&mut peer, 0, 0);
    server.disks[0].await_writes(1);
    let stray = Frame::new(opcode::DATA_OUT).word(16, task).word(20, u32::MAX).data(vec![1; BLOCK]);
    for _ in 0..10 {
        peer.send(&stray);
    }
    assert_no_response(&mut peer);
    server.disks[0].open();
    let answer = peer.expect(opcode::SCSI_RESPONSE);
    assert_eq!((answer.word_at(16), answer.bhs[3]), (task, CHECK_CONDITION));
    assert_eq!(server.disks[0].passed(), 1);
}

#[test]
fn stalled_lun_does_not_exhaust_threads() {
    let server = serve();
    server.disks[1].open();
    let mut waiting: Vec<_> = (1..=6).map(|isid| server.login(isid)).collect();
    // Use distinct blocks: a write that waits for an overlapping one would hold a queue slot but no thread.
    for (peer, first) in waiting.iter_mut().zip((0..).step_by(100)) {
        for lba in first..first + 100 {
            begin_write(peer, 0, lba);
        }
        peer.ping();
    }
    server.disks[0].await_writes(lunkeep_target::limits::UNIT_OPERATIONS_MAX);
    let mut other = server.login(9);
    assert_eq!(other.write_blocks(1, 0, &[5; 4 * BLOCK], BLOCK).status, GOOD);
    server.disks[0].open();
    for peer in &mut waiting {
        (0..100).for_each(|_| assert_eq!(peer.expect(opcode::SCSI_RESPONSE).bhs[3], GOOD));
    }
    assert_eq!(server.disks[0].passed(), 600);
}

/// A panic may leave the image half updated, so later writes and SYNCHRONIZE CACHE must fail.
#[test]
fn write_panic_makes_lun_read_only() {
    let server = serve();
    server.disks.iter().for_each(|disk| disk.open());
    let mut peer = server.login(ISID);
    assert_eq!(peer.write_blocks(0, 0, &[1; BLOCK], BLOCK).status, GOOD);
    server.disks[0].set_defective(true);
    let failed = peer.write_blocks(0, 1, &[2; BLOCK], BLOCK);
    assert_eq!((failed.status, failed.sense_code().map(|sense| sense.0)), (CHECK_CONDITION, Some(3)));
    server.disks[0].set_defective(false);
    assert_eq!(peer.write_blocks(0, 2, &[3; BLOCK], BLOCK).status, CHECK_CONDITION);
    assert_eq!(peer.command_in(0, &[0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0], 0).status, CHECK_CONDITION);
    assert_eq!(peer.command_in(0, &rw10(0x28, 0, 1), 512).data, [1; BLOCK]);
    assert_eq!(peer.write_blocks(1, 0, &[4; BLOCK], BLOCK).status, GOOD, "the other LUN must stay writable");
}
