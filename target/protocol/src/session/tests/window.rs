//! The command window that the session advertises.

use super::*;

#[test]
fn nop_in_advertises_new_max_cmd_sn_after_abort() {
    let mut peer = Peer::normal();
    let tasks: Vec<_> = (1..=4).map(|itt| peer.read(itt, 16)).collect();
    assert!(peer.sent().is_empty());
    tasks[..2].iter().for_each(|&task| peer.session.abort_task(task));
    assert_eq!(peer.session.ready().collect::<Vec<_>>(), [CID]);
    let TargetHeader::NopIn(told) = peer.sent_one().header else { panic!() };
    assert_eq!((told.itt, told.ttt), (InitiatorTaskTag::RESERVED, TargetTransferTag::RESERVED));
    assert_eq!(told.max_cmd_sn, CmdSn(FIRST_CMD_SN).plus(5));
    assert_eq!(peer.session.ready().count(), 0);
    // A normal response advertises freed slots too.
    peer.session.abort_task(tasks[2]);
    peer.good(tasks[3], &[0; 16]);
    let TargetHeader::DataIn(told) = peer.sent_one().header else { panic!() };
    assert_eq!(told.max_cmd_sn, CmdSn(FIRST_CMD_SN).plus(7));
}

#[test]
fn command_with_invalid_header_does_not_block_later_commands() {
    let mut peer = Peer::strict();
    let reserved_attribute = |peer: &mut Peer| {
        let mut bhs = peer.command(1, 0).to_bhs();
        bhs[1] |= 0x07;
        bhs
    };
    let unknown_opcode = |peer: &mut Peer| {
        let mut bhs = peer.command(1, 0).to_bhs();
        bhs[0] = 0x1c;
        bhs
    };
    for wrong in [reserved_attribute, unknown_opcode] {
        let bhs = wrong(&mut peer);
        let next = peer.command(2, 0);
        let raw = RawPdu { bhs, ahs: Bytes::new(), data: Bytes::new() };
        // Send the commands in CmdSN order in one case, and reversed in the other.
        if bhs[0] == 0x1c {
            peer.send(next, &[]);
            assert_eq!(peer.session.poll_event(), None);
            peer.session.handle_pdu(CID, raw, peer.now).unwrap();
        } else {
            peer.session.handle_pdu(CID, raw, peer.now).unwrap();
            peer.send(next, &[]);
        }
        peer.rejected();
        let Some(Event::Command(request)) = peer.session.poll_event() else { panic!("{bhs:02x?}") };
        peer.good(request.task, &[]);
        peer.sent_one();
    }
    assert_eq!(peer.session.window.room(), 4);
}

#[test]
fn retry_of_rejected_command_runs_once() {
    let mut peer = Peer::strict();
    let right = peer.command(1, 0);
    let mut wrong = right.to_bhs();
    wrong[1] |= 0x07;
    // One command is rejected for its header, and one for its contents.
    let too_much = ScsiCommand { write: true, ..peer.command(2, 16) };
    let raw = RawPdu { bhs: wrong, ahs: Bytes::new(), data: Bytes::new() };
    peer.session.handle_pdu(CID, raw, peer.now).unwrap();
    peer.send(too_much.clone(), &[0; 17]);
    assert_eq!(peer.sent().len(), 2, "rejected");
    for again in [right, too_much] {
        for expected in [true, false] {
            peer.send(again.clone(), &[]);
            assert_eq!(peer.session.poll_event().is_some(), expected, "{again:?}");
        }
    }
}

#[test]
fn retries_of_rejected_commands_take_window_slots() {
    let mut peer = Peer::strict();
    let mut tasks = Vec::new();
    for itt in 0..100 {
        let right = peer.command(itt, 0);
        // Provoke a Reject: a clear F bit announces Data-Out, but this command has no data.
        peer.send(ScsiCommand { is_final: false, ..right.clone() }, &[]);
        peer.send(right, &[]);
        tasks.extend(std::iter::from_fn(|| peer.session.poll_event()).map(|event| match event {
            Event::Command(request) => request.task,
            other => panic!("{other:?}"),
        }));
        peer.sent();
    }
    // Five commands run despite the queue depth of 4. The first Reject freed its command's window slot, so
    // the retry of that command runs in addition to a full window.
    assert_eq!(tasks.len(), 4 + 1);
    tasks.into_iter().for_each(|task| peer.good(task, &[]));
    peer.sent();
    assert_eq!(peer.session.window.room(), 4);
}

#[test]
fn retry_of_rejected_command_keeps_cmd_sn_order() {
    let mut peer = Peer::strict();
    let (first, second) = (peer.command(1, 0), peer.command(2, 0));
    let mut wrong = second.to_bhs();
    wrong[1] |= 0x07;
    peer.session
        .handle_pdu(CID, RawPdu { bhs: wrong, ahs: Bytes::new(), data: Bytes::new() }, peer.now)
        .unwrap();
    peer.rejected();
    peer.send(second, &[]);
    assert_eq!(peer.session.poll_event(), None);
    peer.send(first, &[]);
    for expected in [1, 2] {
        let Some(Event::Command(request)) = peer.session.poll_event() else {
            panic!("no command {expected}")
        };
        assert_eq!(request.cdb[0], expected);
        peer.good(request.task, &[]);
        peer.sent_one();
    }
    assert_eq!(peer.session.window.room(), 4);
}
