//! Retransmission, recovery R2Ts and response fences (RFC 7143 §4.2.2.3, §7, §11.16).

use lunkeep_common::login::TaskReporting;
use lunkeep_common::pdu::async_message::AsyncEvent;
use lunkeep_common::pdu::data_in::DataIn;
use lunkeep_common::pdu::snack::SnackKind;

use super::*;

const OTHER: Cid = Cid(2);

/// A session at this error recovery level, with 512-byte segments and 1024-byte sequences.
fn at_level(level: u8) -> Peer {
    Peer::new(SessionKind::Normal, |parameters, connection, _| {
        parameters.error_recovery_level = level;
        parameters.max_burst_length = 1024;
        parameters.default_time2wait = 0;
        connection.peer_max_recv_data_segment_length = 512;
    })
}

fn snack(peer: &mut Peer, kind: SnackKind, itt: u32, ttt: u32, (beg_run, run_length): (u32, u32)) {
    let (itt, ttt) = (InitiatorTaskTag(itt), TargetTransferTag(ttt));
    let exp_stat_sn = StatSn(0);
    peer.send(SnackRequest { kind, lun: Lun(0), itt, ttt, exp_stat_sn, beg_run, run_length }, &[]);
}

/// A NOP-Out on a connection that acknowledges statuses and wants no answer.
fn acknowledge(peer: &mut Peer, cid: Cid, exp_stat_sn: StatSn) {
    let (itt, ttt) = (InitiatorTaskTag::RESERVED, TargetTransferTag::RESERVED);
    let header = NopOut { immediate: true, lun: Lun(0), itt, ttt, cmd_sn: peer.cmd_sn, exp_stat_sn };
    let raw = RawPdu { bhs: header.to_bhs(), ahs: Bytes::new(), data: Bytes::new() };
    peer.session.handle_pdu(cid, raw, peer.now).unwrap();
}

fn data_ins(pdus: &[TargetPdu]) -> Vec<&DataIn> {
    let data_in = |pdu| match pdu {
        &TargetPdu { header: TargetHeader::DataIn(ref header), .. } => Some(header),
        _ => None,
    };
    pdus.iter().filter_map(data_in).collect()
}

/// Clears the command window fields, which a retransmission updates.
fn windowless(mut pdus: Vec<TargetPdu>) -> Vec<TargetPdu> {
    for pdu in &mut pdus {
        match &mut pdu.header {
            TargetHeader::DataIn(header) => header.max_cmd_sn = CmdSn(0),
            TargetHeader::ScsiResponse(header) => header.max_cmd_sn = CmdSn(0),
            other => panic!("{other:?}"),
        }
    }
    pdus
}

/// Completes a read of 2048 bytes and returns its PDUs.
fn answered_read(peer: &mut Peer) -> Vec<TargetPdu> {
    let task = peer.read(7, 2048);
    peer.good(task, &[9; 2048]);
    peer.sent()
}

#[test]
fn snack_can_request_only_unacknowledged_pdus() {
    let mut peer = at_level(1);
    let sent = windowless(answered_read(&mut peer));
    assert_eq!(sent.len(), 5, "expected four Data-In PDUs and a separate status");
    snack(&mut peer, SnackKind::DataOrR2t, 7, u32::MAX, (1, 2));
    assert_eq!(windowless(peer.sent()), sent[1..3]);
    snack(&mut peer, SnackKind::DataOrR2t, 7, u32::MAX, (3, 2));
    assert_eq!(peer.rejected(), RejectReason::ProtocolError, "SNACK for an unsent Data-In PDU");
    snack(&mut peer, SnackKind::Status, u32::MAX, u32::MAX, (100, 1));
    assert_eq!(windowless(peer.sent()), sent[4..]);
    acknowledge(&mut peer, CID, StatSn(101));
    snack(&mut peer, SnackKind::Status, u32::MAX, u32::MAX, (100, 1));
    assert_eq!(peer.rejected(), RejectReason::ProtocolError, "SNACK for an acknowledged status");
    snack(&mut peer, SnackKind::DataOrR2t, 7, u32::MAX, (0, 0));
    assert_eq!(peer.rejected(), RejectReason::ProtocolError, "SNACK for acknowledged data");
}

#[test]
fn data_ack_releases_earlier_sequences() {
    let mut peer = at_level(1);
    let sent = answered_read(&mut peer);
    let asks: Vec<_> = data_ins(&sent).iter().map(|header| header.acknowledge).collect();
    assert_eq!(asks, [false, true, false, false]);
    let ttt = data_ins(&sent)[1].ttt.0;
    snack(&mut peer, SnackKind::DataAck, u32::MAX, ttt, (5, 0));
    assert_eq!(peer.rejected(), RejectReason::InvalidDataAck);
    snack(&mut peer, SnackKind::DataAck, u32::MAX, ttt, (2, 0));
    snack(&mut peer, SnackKind::DataOrR2t, 7, u32::MAX, (1, 1));
    assert_eq!(peer.rejected(), RejectReason::ProtocolError);
}

#[test]
fn r_data_snack_resegments_and_resends_response() {
    let mut peer = at_level(1);
    let sent = answered_read(&mut peer);
    let ttt = data_ins(&sent)[1].ttt.0;
    snack(&mut peer, SnackKind::DataAck, u32::MAX, ttt, (2, 0));
    peer.session.connection_mut(CID).unwrap().parameters.peer_max_recv_data_segment_length = 600;
    snack(&mut peer, SnackKind::RData, 7, 0x55, (0, 0));
    let again = peer.sent();
    let places: Vec<_> =
        data_ins(&again).iter().map(|header| (header.data_sn.0, header.buffer_offset)).collect();
    assert_eq!(places, [(2, 1024), (3, 1624)]);
    let Some(TargetHeader::ScsiResponse(response)) = again.last().map(|pdu| &pdu.header) else {
        panic!("{again:?}")
    };
    assert_eq!((response.stat_sn, response.snack_tag, response.exp_data_sn), (StatSn(100), 0x55, DataSn(4)));
    snack(&mut peer, SnackKind::Status, u32::MAX, u32::MAX, (100, 1));
    assert_eq!(Some(&peer.sent_one()), again.last(), "a Status SNACK must resend the same response");
}

#[test]
fn snack_retransmits_r2t_and_is_rejected_for_unsent_r2t() {
    let mut peer = at_level(1);
    let task = peer.write(7, 2048, &[], true);
    peer.session.solicit(task, 2048);
    let r2t = peer.sent_one();
    snack(&mut peer, SnackKind::DataOrR2t, 7, u32::MAX, (0, 0));
    assert_eq!(peer.sent_one(), r2t);
    snack(&mut peer, SnackKind::DataOrR2t, 7, u32::MAX, (1, 1));
    assert_eq!(peer.rejected(), RejectReason::ProtocolError);
}

#[test]
fn sequence_gap_triggers_recovery_r2t() {
    let mut peer = at_level(1);
    let task = peer.write(7, 1024, &[], true);
    peer.session.solicit(task, 1024);
    let [(0, 1024, ttt)] = r2ts(&peer.sent())[..] else { panic!() };
    peer.data_out(7, ttt, 0, 0, &[1; 256], false);
    let damaged = DataOut {
        is_final: false,
        lun: Lun(3 << 48),
        itt: InitiatorTaskTag(7),
        ttt,
        exp_stat_sn: StatSn(0),
        data_sn: DataSn(1),
        buffer_offset: 256,
    };
    peer.session.handle_data_digest_error(CID, damaged.to_bhs(), peer.now).unwrap();
    assert_eq!(peer.rejected(), RejectReason::DataDigestError);
    peer.data_out(7, ttt, 2, 512, &[1; 256], false);
    assert_eq!(peer.sent(), [], "the sequence goes on");
    peer.data_out(7, ttt, 3, 768, &[1; 256], true);
    let [(256, 768, recovery)] = r2ts(&peer.sent())[..] else { panic!() };
    peer.data_out(7, ttt, 1, 256, &[8; 768], true);
    assert_eq!(peer.session.poll_event(), None, "the old tag is not taken any more");
    peer.data_out(7, recovery, 0, 256, &[1; 768], true);
    assert_eq!(delivered(&mut peer), [1; 1024]);
}

#[test]
fn first_timeout_repeats_r2t_and_second_sends_new_r2t() {
    let mut peer = at_level(1);
    let task = peer.write(7, 512, &[], true);
    peer.session.solicit(task, 512);
    let first = peer.sent_one();
    for expected in [true, false] {
        let at = peer.session.poll_timeout(CID, peer.now).unwrap();
        assert_eq!(at, peer.now + Duration::from_secs(1));
        peer.now = at;
        peer.session.handle_timeout(CID, peer.now).unwrap();
        let again = peer.sent_one();
        assert_eq!(again == first, expected);
    }
}

#[test]
fn write_fails_after_repeated_data_out_timeouts() {
    let mut peer = Peer::new(SessionKind::Normal, |parameters, _, settings| {
        parameters.error_recovery_level = 1;
        settings.ping_timeout = Duration::from_secs(600);
    });
    let task = peer.write(7, 512, &[], true);
    peer.session.solicit(task, 512);
    for _ in 0..=crate::limits::RECOVERIES_MAX {
        peer.now = peer.session.poll_timeout(CID, peer.now).unwrap();
        peer.session.handle_timeout(CID, peer.now).unwrap();
    }
    assert!(matches!(peer.session.poll_event(), Some(Event::Abandon { task: ended, .. }) if ended == task));
}

#[test]
fn unacknowledged_status_triggers_nop_in() {
    let mut peer = at_level(1);
    let task = peer.read(7, 0);
    peer.good(task, &[]);
    peer.sent_one();
    peer.now = peer.session.poll_timeout(CID, peer.now).unwrap();
    peer.session.handle_timeout(CID, peer.now).unwrap();
    let TargetHeader::NopIn(nop) = peer.sent_one().header else { panic!() };
    assert_eq!(nop.stat_sn, StatSn(101), "the NOP-In must carry the next StatSN");
    acknowledge(&mut peer, CID, StatSn(101));
    assert!(peer.session.poll_timeout(CID, peer.now).unwrap() > peer.now + Duration::from_secs(1));
}

#[test]
fn responses_wait_while_too_many_statuses_are_unacknowledged() {
    let mut peer = Peer::new(SessionKind::Normal, |parameters, _, settings| {
        parameters.error_recovery_level = 1;
        settings.queue_depth = 2000;
    });
    let max = crate::limits::STATUSES_RETAINED_MAX;
    for itt in 0..=u32::try_from(max).unwrap() {
        let task = peer.read(itt, 0);
        peer.good(task, &[]);
    }
    assert_eq!(peer.sent().len(), max);
    acknowledge(&mut peer, CID, StatSn(101));
    assert_eq!(peer.sent().len(), 1);
}

fn with_two_connections(reporting: TaskReporting) -> Peer {
    let mut peer = Peer::new(SessionKind::Normal, |parameters, _, _| {
        parameters.max_connections = 2;
        parameters.task_reporting = reporting;
    });
    let directory = Arc::new(Listing(1));
    let parameters = ConnectionParameters::default();
    peer.session
        .add_connection(NewConnection { cid: OTHER, parameters, stat_sn: StatSn(500), directory }, peer.now);
    peer
}

/// Answers the ping that must be the only PDU of a connection.
fn pong(peer: &mut Peer, cid: Cid, exp_stat_sn: StatSn) {
    let ping = peer.session.poll_transmit(cid).map(|pdu| pdu.header);
    let Some(TargetHeader::NopIn(ping)) = ping else { panic!("{ping:?}") };
    assert_eq!(peer.session.poll_transmit(cid), None);
    let (itt, cmd_sn) = (InitiatorTaskTag::RESERVED, peer.cmd_sn);
    let header = NopOut { immediate: true, lun: Lun(0), itt, ttt: ping.ttt, cmd_sn, exp_stat_sn };
    let raw = RawPdu { bhs: header.to_bhs(), ahs: Bytes::new(), data: Bytes::new() };
    peer.session.handle_pdu(cid, raw, peer.now).unwrap();
}

#[test]
fn response_fence_orders_responses_across_connections() {
    for reporting in [TaskReporting::Rfc3720, TaskReporting::ResponseFence] {
        let mut peer = with_two_connections(reporting);
        let before = peer.read(7, 0);
        peer.good(before, &[]);
        peer.sent_one();
        let header = TaskManagementRequest {
            immediate: true,
            function: TaskManagementFunction::LogicalUnitReset,
            lun: Lun(3 << 48),
            itt: InitiatorTaskTag(50),
            referenced_task_tag: InitiatorTaskTag::RESERVED,
            cmd_sn: peer.cmd_sn,
            exp_stat_sn: StatSn(500),
            ref_cmd_sn: CmdSn(0),
            exp_data_sn: DataSn(0),
        };
        let raw = RawPdu { bhs: header.to_bhs(), ahs: Bytes::new(), data: Bytes::new() };
        peer.session.handle_pdu(OTHER, raw, peer.now).unwrap();
        peer.session.poll_event();
        peer.session.task_management_done(
            OTHER,
            InitiatorTaskTag(50),
            TaskManagementResult::FunctionComplete,
        );
        let after = peer.read(8, 0);
        peer.good(after, &[]);
        pong(&mut peer, CID, StatSn(100));
        pong(&mut peer, OTHER, StatSn(500));
        assert_eq!(peer.session.poll_transmit(OTHER), None, "an earlier status is not acknowledged");
        acknowledge(&mut peer, CID, StatSn(101));
        assert!(peer.session.poll_transmit(OTHER).is_some());
        pong(&mut peer, CID, StatSn(101));
        assert_eq!(peer.session.poll_transmit(CID), None, "the fence is not acknowledged");
        pong(&mut peer, OTHER, StatSn(501));
        assert!(peer.session.poll_transmit(CID).is_some());
    }
}

#[test]
fn tasks_terminated_message_is_sent_only_with_fast_abort() {
    for (reporting, told) in [(TaskReporting::ResponseFence, false), (TaskReporting::FastAbort, true)] {
        let mut peer = with_two_connections(reporting);
        let task = peer.read(7, 512);
        let (lun, cid) = peer.session.allegiance(task).unwrap();
        peer.session.tasks_terminated(lun, &[cid]);
        let event = match peer.sent().pop().map(|pdu| pdu.header) {
            Some(TargetHeader::AsyncMessage(message)) => Some((message.event, message.lun)),
            _ => None,
        };
        assert_eq!(event, told.then_some((AsyncEvent::TasksTerminated, lun)));
    }
}

#[test]
fn unsolicited_data_of_out_of_order_command_is_buffered() {
    let mut peer = with_two_connections(TaskReporting::Rfc3720);
    let first = peer.command(7, 0);
    let second = ScsiCommand { write: true, is_final: false, ..peer.command(8, 512) };
    peer.send(second, &[]);
    peer.data_out(8, TargetTransferTag::RESERVED, 0, 0, &[3; 512], true);
    assert_eq!(peer.session.poll_event(), None);
    let raw = RawPdu { bhs: first.to_bhs(), ahs: Bytes::new(), data: Bytes::new() };
    peer.session.handle_pdu(OTHER, raw, peer.now).unwrap();
    let commands: Vec<_> = std::iter::from_fn(|| peer.session.poll_event()).collect();
    let [Event::Command(_), Event::Command(write)] = &commands[..] else { panic!("{commands:?}") };
    peer.session.solicit(write.task, 512);
    assert_eq!(delivered(&mut peer), [3; 512]);
}

#[test]
fn aborting_a_command_not_yet_received_closes_cmd_sn_gap() {
    let mut peer = Peer::normal();
    let missing = peer.command(7, 0);
    let next = peer.command(8, 0);
    peer.send(next, &[]);
    let header = TaskManagementRequest {
        immediate: true,
        function: TaskManagementFunction::AbortTask,
        lun: Lun(3 << 48),
        itt: InitiatorTaskTag(9),
        referenced_task_tag: InitiatorTaskTag(7),
        cmd_sn: peer.cmd_sn,
        exp_stat_sn: StatSn(0),
        ref_cmd_sn: missing.cmd_sn,
        exp_data_sn: DataSn(0),
    };
    peer.send(header, &[]);
    let Some(Event::Command(request)) = peer.session.poll_event() else { panic!("no command") };
    assert_eq!(request.cdb[0], 8, "the command after the aborted command must be delivered");
    let TargetHeader::TaskManagementResponse(response) = peer.sent_one().header else { panic!() };
    assert_eq!(response.response, TaskManagementResult::FunctionComplete);
    peer.send(missing, &[]);
    assert_eq!(peer.session.poll_event(), None, "the aborted command was delivered when it arrived");
}

#[test]
fn losing_connection_again_does_not_extend_task_retention() {
    let mut peer = at_level(2);
    peer.read(7, 512);
    let start = peer.now;
    peer.session.remove_connection(CID, start);
    let until = peer.session.poll_retention().unwrap();
    let (parameters, directory) = (ConnectionParameters::default(), Arc::new(Listing(1)));
    let again = NewConnection { cid: CID, parameters, stat_sn: StatSn(500), directory };
    peer.session.add_connection(again, start);
    peer.session.remove_connection(CID, until - Duration::from_secs(1));
    assert_eq!(peer.session.handle_retention(until).len(), 1);
    assert!(
        peer.session.poll_retention().is_some_and(|next| next > until),
        "the second connection loss must have its own, later deadline"
    );
}

#[test]
fn data_on_wrong_connection_is_ignored() {
    let mut peer = with_two_connections(TaskReporting::Rfc3720);
    let task = peer.write(5, 512, &[], false);
    peer.session.solicit(task, 512);
    let late = DataOut {
        is_final: true,
        lun: Lun(3 << 48),
        itt: InitiatorTaskTag(5),
        ttt: TargetTransferTag::RESERVED,
        exp_stat_sn: StatSn(0),
        data_sn: DataSn(0),
        buffer_offset: 0,
    };
    let raw = RawPdu { bhs: late.to_bhs(), ahs: Bytes::new(), data: Bytes::from_static(&[9; 512]) };
    peer.session.handle_pdu(OTHER, raw, peer.now).unwrap();
    assert!(peer.session.poll_event().is_none());
    peer.data_out(5, TargetTransferTag::RESERVED, 0, 0, &[8; 512], true);
    assert_eq!(delivered(&mut peer), [8; 512]);
}

#[test]
fn connection_loss_drops_queued_events() {
    let end = |peer: &mut Peer| peer.session.end_tasks_of(CID);
    let over = |peer: &mut Peer| {
        peer.session.remove_connection(CID, peer.now);
        peer.session.handle_retention(peer.now + Duration::from_secs(3600))
    };
    for (level, end) in [(0, end as fn(&mut Peer) -> Vec<LostTask>), (2, over)] {
        let mut peer = at_level(level);
        let task = peer.write(7, 512, &[1; 512], true);
        peer.session.solicit(task, 512);
        let command = ScsiCommand { write: true, ..peer.command(8, 512) };
        peer.send(command, &[2; 512]);
        assert_eq!(end(&mut peer).len(), 2);
        assert_eq!(peer.session.poll_event(), None);
    }
}
