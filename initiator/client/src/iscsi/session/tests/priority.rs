//! PERSISTENT RESERVE commands overtake queued I/O and always find room in the command window.

use lunkeep_common::pdu::scsi_command::TaskAttribute;

use super::*;

const WRITE: u8 = 0x2a;
const RESERVE_IN: u8 = 0x5e;
const RESERVE_OUT: u8 = 0x5f;

fn submit(peer: &mut Peer, opcode: u8, attribute: TaskAttribute) {
    let request = Request { attribute, ..Request::new([opcode; 16], Transfer::None) };
    peer.session.submit(Lun(0), request, peer.now).unwrap();
}

#[test]
fn reservation_commands_overtake_simple_tasks_only() {
    let mut peer = Peer::new();
    submit(&mut peer, 0x35, TaskAttribute::Ordered);
    for opcode in [WRITE, RESERVE_OUT, WRITE, RESERVE_IN] {
        submit(&mut peer, opcode, TaskAttribute::Simple);
    }
    let sent = [(); 5].map(|()| peer.command().header.cdb[0]);
    assert_eq!(sent, [0x35, RESERVE_OUT, RESERVE_IN, WRITE, WRITE]);
}

#[test]
fn last_window_slot_is_kept_for_reservation_commands() {
    let mut peer = Peer::new();
    submit(&mut peer, RESERVE_IN, TaskAttribute::Simple);
    (0..40).for_each(|_| submit(&mut peer, WRITE, TaskAttribute::Simple));
    assert_eq!(std::iter::from_fn(|| peer.pdu()).count(), 31, "of a window of 32");
    submit(&mut peer, RESERVE_OUT, TaskAttribute::Simple);
    assert_eq!(peer.command().header.cdb[0], RESERVE_OUT);
    submit(&mut peer, RESERVE_OUT, TaskAttribute::Simple);
    assert_eq!(peer.pdu(), None, "the window is closed");
}

#[test]
fn writes_are_sent_when_the_command_window_has_one_slot() {
    let mut peer = Peer::new();
    peer.window = 0;
    submit(&mut peer, RESERVE_IN, TaskAttribute::Simple);
    for _ in 0..40 {
        let itt = peer.command().header.itt;
        peer.respond(itt, Status::Good, &[]);
        submit(&mut peer, WRITE, TaskAttribute::Simple);
    }
    assert_eq!(peer.session.cmd_sn, peer.session.max_cmd_sn);
}
