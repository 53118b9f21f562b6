//! The effect of an ownership change on requests in flight, and the state that the new owner reloads.

use lunkeep_common::claim_format::ClaimSupport;
use lunkeep_tests::wire::{INITIATOR, opcode, rw10};

use super::super::copy::begin_copy;
use super::super::fence::begin_out;
use super::*;

pub(super) const SANITIZE: [u8; 10] = [0x48, 0x02, 0, 0, 0, 0, 0, 0, 0, 0];

/// Starts a command on gateway A, fences A while the I/O is in flight, and returns the command's sense code.
/// With `is_notified`, A also learns that it no longer owns the LUN; otherwise it sees only an I/O error.
fn fence_during_io(begin: impl FnOnce(&FencingServer, &mut Peer), is_notified: bool) -> Option<(u8, u8, u8)> {
    let (cluster, a, _b) = gateways();
    cluster.medium.write_at(&[IoSlice::new(&[3; BLOCK])], 0).unwrap();
    let mut one = a.login(1);
    begin(&a, &mut one);
    a.disks[0].await_writes(1);
    if is_notified {
        *cluster.owner.lock().unwrap() = None;
    }
    a.disks[0].break_medium();
    a.disks[0].open();
    sense_of_next(&mut one)
}

#[test]
fn io_in_flight_on_fenced_gateway_fails_with_standby_sense() {
    let compare_and_write = [0x89, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0];
    let commands: [(&[u8], &[u8]); 5] = [
        (&rw10(0x2a, 0, 1), &[1; BLOCK]),
        (&rw10(0x2e, 0, 1), &[1; BLOCK]),
        (&rw10(0x41, 0, 8), &[0; BLOCK]),
        (&compare_and_write, &[3; 2 * BLOCK]),
        (&SANITIZE, &[]),
    ];
    for (cdb, data) in commands {
        let begin = |_: &FencingServer, peer: &mut Peer| begin_out(peer, cdb, data);
        assert_eq!(fence_during_io(begin, true), STANDBY, "{cdb:02x?}");
        assert_eq!(fence_during_io(begin, false).map(|sense| sense.0), Some(3), "{cdb:02x?}");
    }
    let copy = |server: &FencingServer, peer: &mut Peer| begin_copy(server, peer, 0);
    assert_eq!(fence_during_io(copy, true), STANDBY);
    assert_eq!(fence_during_io(copy, false), Some((0x0a, 0x0d, 1)));
}

#[test]
fn fenced_gateway_can_become_owner_again() {
    let (cluster, a, _b) = gateways();
    let mut one = login(&a, 1);
    begin_write(&mut one, 0, 0);
    a.disks[0].await_writes(1);
    cluster.fenced.write().unwrap().push(A);
    a.disks[0].open();
    assert_eq!(sense_of_next(&mut one), Some((2, 4, 0x0c)));
    cluster.fenced.write().unwrap().clear();
    cluster.move_to(A);
    assert_eq!(one.write_blocks(0, 0, &[1; BLOCK], BLOCK).status, GOOD);
    assert_eq!(one.command_in(0, &rw10(0x35, 0, 0), 0).status, GOOD);
}

#[test]
fn new_owner_reloads_mode_pages_capacity_and_content_id() {
    let (cluster, a, b) = gateways();
    b.disks[0].open();
    let (mut one, mut two) = (login(&a, 1), login(&b, 2));
    assert_eq!(cluster.unit(B).initiators(), [INITIATOR.parse().unwrap()]);
    // MODE SELECT(6) with SP: the control page with SWP.
    let mut control = one.command_in(0, &[0x1a, 8, 0x0a, 0, 64, 0], 64).data;
    control[..4].fill(0);
    control[4] &= 0x3f;
    control[8] |= 0x08;
    let len = u8::try_from(control.len()).unwrap();
    assert_eq!(one.command_out(0, &[0x15, 0x11, 0, 0, len, 0], &control).status, GOOD);
    cluster.claims.claims().unwrap().set_content_id(77).unwrap();
    cluster.unused.store(8 << 20, Ordering::SeqCst);

    cluster.move_to(B);
    assert_eq!(attentions(&mut two), [(0x28, 0), (0x2a, 1), (0x2a, 9)]);
    assert_eq!(two.write_blocks(0, 0, &[1; BLOCK], BLOCK).sense_code(), Some((7, 0x27, 2)));
    assert_eq!(two.command_in(0, &rw10(0x25, 0, 0), 8).data[..4], [0, 0, 0x3f, 0xff]);
    let page = two.command_in(0, &[0x12, 1, ClaimSupport::PAGE, 0, 255, 0], 255).data;
    assert_eq!(ClaimSupport::decode(&page[4..]).unwrap().content_id, 77);
    cluster.move_to(B);
    assert_eq!(attentions(&mut two), [], "got a unit attention although nothing changed");

    cluster.unit(A).refresh_size();
    assert_eq!(attentions(&mut one), [(0x2a, 9)], "the standby gateway must report the new capacity");
}

#[test]
fn write_awaiting_data_fails_if_gateway_loses_and_regains_lun() {
    for reloads in [true, false] {
        let (cluster, a, _b) = gateways();
        a.disks[0].open();
        let mut one = login(&a, 1);
        let write = one.command_frame(0, &rw10(0x2a, 0, 1), 0xa1, 512);
        one.send(&write);
        let r2t = one.expect(opcode::R2T);
        *cluster.owner.lock().unwrap() = Some(B);
        if reloads {
            cluster.unit(A).reload().unwrap();
        }
        *cluster.owner.lock().unwrap() = Some(A);
        one.give(&r2t, &[9; BLOCK]);
        let expected = if reloads { (STANDBY, 0) } else { (None, 9) };
        assert_eq!((sense_of_next(&mut one), first_block(&cluster)[0]), expected);
    }
}

#[test]
fn gateway_cannot_regain_lun_while_its_old_write_is_in_flight() {
    let (cluster, a, _b) = gateways();
    let mut one = login(&a, 1);
    begin_write(&mut one, 0, 0);
    a.disks[0].await_writes(1);
    *cluster.owner.lock().unwrap() = None;
    assert!(cluster.unit(A).reload().unwrap_err().contains("in flight"));
    a.disks[0].open();
    response(&mut one);
    assert_eq!(cluster.unit(A).reload(), Ok(()));
}
