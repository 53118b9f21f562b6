//! Tests of timeouts, logouts and the other ways in which a session ends.

use lunkeep_common::login::ConnectionState;
use lunkeep_common::pdu::async_message::{AsyncEvent, AsyncMessage};
use lunkeep_common::pdu::logout::{LogoutReason, LogoutRequest, LogoutResponse, LogoutResult};

use super::*;

#[test]
fn timeout_aborts_command() {
    let mut peer = Peer::new();
    let ticket = peer.submit(Transfer::Out(pattern(10)));
    peer.command();
    nop_in_at(&mut peer, 29);
    peer.tick(29).unwrap();
    assert_eq!(peer.pdu(), None);
    peer.tick(30).unwrap();
    let abort = peer.management();
    assert_eq!(peer.event(), None, "the command ended before its abort was confirmed");
    peer.send(managed(abort.itt, TaskManagementResult::FunctionComplete), Bytes::new()).unwrap();
    assert_eq!(peer.result(ticket), Err(TaskFailure::TimedOut { sent: true }));
}

#[test]
fn queued_command_times_out_while_the_window_is_closed() {
    let mut peer = Peer::new();
    peer.window = u32::MAX; // MaxCmdSN is ExpCmdSN-1: closed
    for _ in 0..32 {
        peer.submit(Transfer::None);
        peer.command();
    }
    let ticket = peer.submit(Transfer::Out(pattern(10)));
    nop_in_at(&mut peer, 29);
    peer.tick(30).unwrap();
    assert_eq!(peer.result(ticket), Err(TaskFailure::TimedOut { sent: false }));
    assert_eq!(peer.event(), None, "a sent command ended before its abort was confirmed");
}

#[test]
fn failed_abort_ends_session() {
    let mut peer = Peer::new();
    peer.submit(Transfer::None);
    peer.command();
    nop_in_at(&mut peer, 30);
    peer.tick(30).unwrap();
    let abort = peer.management();
    let result = TaskManagementResult::NotSupported;
    let end = peer.send(managed(abort.itt, result), Bytes::new());
    assert_eq!(end, Err(SessionError::NotAborted { result }));
}

#[test]
fn unanswered_abort_ends_session() {
    let mut peer = Peer::new();
    peer.submit(Transfer::None);
    peer.command();
    nop_in_at(&mut peer, 30);
    peer.tick(30).unwrap();
    peer.management();
    assert_eq!(peer.session.poll_time(), Some(peer.start + Duration::from_secs(35)), "the next ping");
    nop_in_at(&mut peer, 39);
    peer.tick(39).unwrap();
    assert!(matches!(peer.tick(40), Err(SessionError::Unanswered { what: "ABORT TASK", .. })));
}

/// Advances the clock to `seconds`, and delivers a NOP-In.
fn nop_in_at(peer: &mut Peer, seconds: u64) {
    peer.now = peer.start + Duration::from_secs(seconds);
    peer.send(nop_in(InitiatorTaskTag::RESERVED, TargetTransferTag::RESERVED), Bytes::new()).unwrap();
}

#[test]
fn unanswered_ping_ends_session() {
    let mut peer = Peer::new();
    assert_eq!(peer.session.poll_time(), Some(peer.start + Duration::from_secs(5)));
    peer.tick(4).unwrap();
    assert_eq!(peer.pdu(), None);
    peer.tick(5).unwrap();
    let ping = peer.nop_out();
    assert_eq!((ping.ttt, ping.immediate), (TargetTransferTag::RESERVED, true));
    peer.tick(14).unwrap();
    assert_eq!(peer.pdu(), None);
    assert!(matches!(peer.tick(15), Err(SessionError::Unanswered { what: "NOP-Out", .. })));
}

#[test]
fn first_large_transfer_on_a_silent_connection_is_stalled() {
    let mut peer = Peer::new();
    peer.submit(Transfer::Out(pattern(2048)));
    peer.command();
    assert_eq!(peer.session.stalled_transfer(), None, "the connection is not silent yet");
    peer.tick(5).unwrap();
    peer.tick(15).unwrap_err();
    assert_eq!(peer.session.stalled_transfer(), Some(LargeTransfer::Write(2048)));
}

#[test]
fn small_transfers_and_room_for_an_answer_are_not_stalled() {
    for transfer in [Transfer::Out(pattern(512)), Transfer::In(65_535)] {
        let mut peer = Peer::new();
        peer.submit(transfer);
        peer.command();
        peer.tick(5).unwrap();
        peer.tick(15).unwrap_err();
        assert_eq!(peer.session.stalled_transfer(), None);
    }
}

#[test]
fn large_transfer_is_not_stalled_if_an_earlier_one_was_answered() {
    let mut peer = Peer::with(SessionParameters { initial_r2t: true, ..parameters() });
    peer.submit(Transfer::Out(pattern(2048)));
    let first = peer.command().header.itt;
    peer.respond(first, Status::Good, &[]);
    peer.submit(Transfer::Out(pattern(2048)));
    peer.command();
    peer.tick(5).unwrap();
    peer.tick(15).unwrap_err();
    assert_eq!(peer.session.stalled_transfer(), None);
}

#[test]
fn any_traffic_extends_ping_timeout() {
    let mut peer = Peer::new();
    peer.tick(5).unwrap();
    peer.nop_out();
    // The ping's response is queued behind data that has only partly arrived.
    peer.session.handle_bytes(Cid(0), peer.start + Duration::from_secs(14));
    peer.tick(15).unwrap();
    peer.tick(23).unwrap();
    assert!(matches!(peer.tick(24), Err(SessionError::Unanswered { what: "NOP-Out", .. })));
}

#[test]
fn ping_response_resets_idle_timer() {
    let mut peer = Peer::new();
    peer.tick(5).unwrap();
    let ping = peer.nop_out();
    peer.now = peer.start + Duration::from_secs(8);
    peer.send(nop_in(ping.itt, TargetTransferTag::RESERVED), Bytes::new()).unwrap();
    assert_eq!(peer.session.poll_time(), Some(peer.start + Duration::from_secs(13)));
    peer.send(nop_in(ping.itt, TargetTransferTag(7)), Bytes::new()).unwrap();
    assert_eq!(peer.nop_out().ttt, TargetTransferTag(7), "a ping with a task tag is still answered");
}

fn logout_request(peer: &mut Peer) -> LogoutRequest {
    let pdu = peer.pdu().expect("no Logout Request was sent");
    let InitiatorHeader::LogoutRequest(header) = pdu.header else { panic!("{pdu:?}") };
    header
}

fn logged_out(itt: InitiatorTaskTag, response: LogoutResult) -> LogoutResponse {
    let (time2wait, time2retain) = (0, 0);
    LogoutResponse { response, itt, stat_sn: StatSn(0), exp_cmd_sn: N, max_cmd_sn: N, time2wait, time2retain }
}

#[test]
fn logout_waits_for_outstanding_commands_and_rejects_new_ones() {
    let mut peer = Peer::new();
    let ticket = peer.submit(Transfer::None);
    let itt = peer.command().header.itt;
    peer.session.logout(peer.now);
    assert_eq!(peer.pdu(), None);
    let request = Request::new([0; 16], Transfer::None);
    assert_eq!(peer.session.submit(Lun(0), request, peer.now), Err(SubmitError::Ending));
    peer.respond(itt, Status::Good, &[]);
    assert!(peer.result(ticket).is_ok());
    let logout = logout_request(&mut peer);
    assert_eq!((logout.reason, logout.immediate), (LogoutReason::CloseSession, true));
    peer.send(logged_out(logout.itt, LogoutResult::Closed), Bytes::new()).unwrap();
    assert_eq!((peer.event(), peer.session.poll_time()), (Some(Event::LoggedOut), None));
}

#[test]
fn session_continues_after_one_of_two_connections_logs_out() {
    let mut peer = Peer::with(SessionParameters { max_connections: 2, ..parameters() });
    let login = two_connections(&peer);
    peer.session.add_connection(&login, Cid(1), peer.now);
    let ticket = peer.submit(Transfer::None);
    let itt = peer.command().header.itt;
    peer.send(message(AsyncEvent::LogoutRequested), Bytes::new()).unwrap();
    assert_eq!(peer.session.connection_state(Cid(0)), ConnectionState::LogoutRequested);
    // New commands use connection 1. The logout of connection 0 waits for its outstanding command.
    let other = peer.submit(Transfer::None);
    assert_eq!(peer.pdu(), None);
    let moved = peer.session.poll_pdu(Cid(1)).expect("a command on the other connection");
    let InitiatorHeader::ScsiCommand(moved) = moved.header else { panic!("{moved:?}") };
    peer.exp_cmd_sn = moved.cmd_sn.next();
    peer.respond(itt, Status::Good, &[]);
    assert!(matches!(peer.event(), Some(Event::Message { .. })));
    assert!(peer.result(ticket).is_ok());
    let logout = logout_request(&mut peer);
    assert_eq!((logout.reason, logout.cid), (LogoutReason::CloseConnection, Cid(0)));
    assert_eq!(peer.session.connection_state(Cid(0)), ConnectionState::InLogout);
    peer.send(logged_out(logout.itt, LogoutResult::Closed), Bytes::new()).unwrap();
    assert_eq!(peer.session.connection_state(Cid(0)), ConnectionState::Free);
    assert_eq!((peer.session.connection_count(), peer.session.is_ending()), (1, false));
    peer.stat_sn = StatSn(500);
    peer.send_on(Cid(1), response(moved.itt, Status::Good), sense_segment(&[])).unwrap();
    assert!(peer.result(other).is_ok());
}

/// The login result for a second connection.
fn two_connections(peer: &Peer) -> EstablishedLogin {
    EstablishedLogin {
        tsih: Tsih(1),
        session: None,
        connection: ConnectionParameters::default(),
        portal_group: None,
        target_alias: None,
        cmd_sn: peer.session.cmd_sn(),
        exp_stat_sn: StatSn(500),
        exp_cmd_sn: peer.exp_cmd_sn,
        max_cmd_sn: peer.exp_cmd_sn.plus(peer.window),
    }
}

fn message(event: AsyncEvent) -> AsyncMessage {
    AsyncMessage {
        event,
        vendor_code: 0,
        lun: Lun(0),
        stat_sn: StatSn(0),
        exp_cmd_sn: N,
        max_cmd_sn: N,
        parameter1: 0,
        parameter2: 3,
        parameter3: 20,
    }
}

#[test]
fn session_logs_out_when_the_target_requests_it() {
    let mut peer = Peer::new();
    peer.send(message(AsyncEvent::LogoutRequested), Bytes::new()).unwrap();
    assert!(peer.session.is_ending());
    logout_request(&mut peer);
    assert!(matches!(peer.event(), Some(Event::Message { .. })));
}

#[test]
fn session_dropped_by_target_reports_time2wait_and_time2retain() {
    for event in [AsyncEvent::ConnectionDropped, AsyncEvent::SessionDropped] {
        let end = Peer::new().send(message(event), Bytes::new());
        assert_eq!(end, Err(SessionError::Dropped { event, time2wait: 3, time2retain: 20 }));
    }
}

#[test]
fn negotiation_request_is_answered_with_an_empty_text_request() {
    let mut peer = Peer::new();
    peer.send(message(AsyncEvent::NegotiationRequested), Bytes::new()).unwrap();
    let pdu = peer.pdu().unwrap();
    assert!(matches!(pdu.header, InitiatorHeader::TextRequest(_)) && pdu.data.is_empty());
}

#[test]
fn scsi_and_vendor_async_events_are_reported_without_a_reply() {
    let mut peer = Peer::new();
    for event in [AsyncEvent::ScsiEvent, AsyncEvent::Vendor(255)] {
        peer.send(message(event), &b"sense"[..]).unwrap();
        assert!(matches!(peer.event(), Some(Event::Message { message, data })
            if message.event == event && data == "sense"));
    }
    assert_eq!(peer.pdu(), None);
}

#[test]
fn wrong_stat_sn_is_followed_at_level_0() {
    for (shift, found) in [(1, StatSn(501)), (u32::MAX, StatSn(499))] {
        let mut peer = Peer::new();
        peer.submit(Transfer::None);
        let itt = peer.command().header.itt;
        peer.stat_sn = peer.stat_sn.plus(shift);
        peer.send(response(itt, Status::Good), Bytes::new()).unwrap();
        assert!(matches!(peer.event(), Some(Event::Command { result: Ok(_), .. })));
        peer.submit(Transfer::None);
        assert_eq!(peer.command().header.exp_stat_sn, found.next());
    }
}

#[test]
fn exp_stat_sn_advances_after_a_response() {
    let mut peer = Peer::new();
    peer.submit(Transfer::None);
    let command = peer.command().header;
    assert_eq!(command.exp_stat_sn, StatSn(500));
    peer.respond(command.itt, Status::Good, &[]);
    peer.submit(Transfer::None);
    assert_eq!(peer.command().header.exp_stat_sn, StatSn(501));
}

/// A session with two connections at this error recovery level.
fn with_two_connections(level: u8) -> Peer {
    let peer_parameters = SessionParameters {
        error_recovery_level: level,
        max_connections: 2,
        default_time2wait: 0,
        default_time2retain: 20,
        ..parameters()
    };
    let mut peer = Peer::with(peer_parameters);
    let login = EstablishedLogin {
        tsih: Tsih(1),
        session: None,
        connection: ConnectionParameters::default(),
        portal_group: None,
        target_alias: None,
        cmd_sn: CmdSn(100),
        exp_stat_sn: StatSn(500),
        exp_cmd_sn: CmdSn(100),
        max_cmd_sn: CmdSn(131),
    };
    peer.session.add_connection(&login, Cid(1), peer.now);
    peer
}

fn logout_on(peer: &mut Peer, cid: Cid) -> LogoutRequest {
    let pdu = peer.session.poll_pdu(cid).expect("no Logout Request was sent");
    let InitiatorHeader::LogoutRequest(request) = pdu.header else { panic!("{pdu:?}") };
    request
}

#[test]
fn session_logout_succeeds_even_if_second_connection_is_lost() {
    for level in [0, 2] {
        let mut peer = with_two_connections(level);
        peer.session.logout(peer.now);
        let request = logout_on(&mut peer, Cid(0));
        peer.session.lose_connection(Cid(1), peer.now).unwrap();
        assert_eq!(peer.pdu(), None, "the session began connection recovery during logout");
        let answer = LogoutResponse {
            response: LogoutResult::Closed,
            itt: request.itt,
            stat_sn: StatSn(0),
            exp_cmd_sn: N,
            max_cmd_sn: N,
            time2wait: 0,
            time2retain: 0,
        };
        peer.send(answer, Bytes::new()).unwrap();
        assert_eq!(peer.event(), Some(Event::LoggedOut));
    }
}

#[test]
fn logout_is_resent_on_another_connection_at_level_2() {
    let mut peer = with_two_connections(0);
    peer.session.logout(peer.now);
    logout_on(&mut peer, Cid(0));
    assert_eq!(peer.session.lose_connection(Cid(0), peer.now), Err(SessionError::Closed));
    let mut peer = with_two_connections(2);
    peer.session.logout(peer.now);
    let first = logout_on(&mut peer, Cid(0));
    peer.session.lose_connection(Cid(0), peer.now).unwrap();
    let again = logout_on(&mut peer, Cid(1));
    assert_eq!((again.reason, again.itt), (LogoutReason::CloseSession, first.itt));
    assert_eq!(peer.session.poll_pdu(Cid(1)), None, "the end of the session ends the lost connection too");
}

#[test]
fn unanswered_ping_drops_only_its_connection() {
    let mut peer = with_two_connections(2);
    peer.tick(5).unwrap();
    let on_the_second = peer.session.poll_pdu(Cid(1)).expect("a ping");
    assert!(matches!(on_the_second.header, InitiatorHeader::NopOut(_)));
    // Only the first connection responds.
    let ping = peer.nop_out();
    peer.send(nop_in(ping.itt, TargetTransferTag::RESERVED), Bytes::new()).unwrap();
    peer.tick(15).unwrap();
    assert_eq!(peer.session.connection_count(), 1);
    let pdus: Vec<_> = std::iter::from_fn(|| peer.pdu()).collect();
    let removal = |pdu: &InitiatorPdu| matches!(&pdu.header, InitiatorHeader::LogoutRequest(request) if request.reason == LogoutReason::RemoveForRecovery && request.cid == Cid(1));
    assert!(pdus.iter().any(removal), "{pdus:?}");
}

#[test]
fn recovery_logout_is_resent_after_a_second_connection_loss() {
    let mut peer = with_two_connections(2);
    peer.submit(Transfer::In(512));
    peer.command();
    peer.session.lose_connection(Cid(0), peer.now).unwrap();
    let removal = logout_on(&mut peer, Cid(1));
    peer.session.lose_connection(Cid(1), peer.now).unwrap();
    let login = EstablishedLogin {
        tsih: Tsih(1),
        session: None,
        connection: ConnectionParameters::default(),
        portal_group: None,
        target_alias: None,
        cmd_sn: CmdSn(101),
        exp_stat_sn: StatSn(7),
        exp_cmd_sn: CmdSn(101),
        max_cmd_sn: CmdSn(131),
    };
    peer.session.add_connection(&login, Cid(2), peer.now);
    let again = logout_on(&mut peer, Cid(2));
    assert_eq!(
        (again.itt, again.cid),
        (removal.itt, Cid(0)),
        "the recovery logout for the first connection was not resent"
    );
}
