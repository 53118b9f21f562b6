//! Implicit ALUA with one target port group for each gateway, and commands that name the ports of other
//! gateways.

use GroupState::{Optimized, Standby, Transitioning, Unavailable};
use lunkeep_common::scsi::target_port_groups;
use lunkeep_tests::wire::{Frame, opcode, text_keys};

use super::*;

const REPORT_GROUPS: [u8; 12] = [0xa3, 0x0a, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0];

fn announced() -> (Arc<Cluster>, FencingServer, FencingServer) {
    // Gateways must store the reservation record even with `force_aptpl` off.
    let (cluster, a, b) = gateways_with(&Settings { force_aptpl: false, ..Settings::default() });
    cluster.announce([Optimized, Standby]);
    a.disks[0].open();
    (cluster, a, b)
}

fn groups(peer: &mut Peer) -> Vec<(u16, GroupState, Vec<u16>)> {
    let groups = target_port_groups::decode(&peer.command_in(0, &REPORT_GROUPS, 256).data).unwrap();
    groups.into_iter().map(|group| (group.group, group.state, group.ports)).collect()
}

fn page(peer: &mut Peer, code: u8) -> Vec<u8> {
    peer.command_in(0, &[0x12, 1, code, 4, 0, 0], 1024).data
}

#[test]
fn gateways_report_consistent_port_groups() {
    let (_cluster, a, b) = announced();
    let (mut one, mut two) = (login(&a, 1), login(&b, 2));
    for (peer, own) in [(&mut one, 1), (&mut two, 2)] {
        assert_eq!(groups(peer), [(1, Optimized, vec![101]), (2, Standby, vec![102])]);
        let tpgs = |peer: &mut Peer, lun| peer.command_in(lun, &[0x12, 0, 0, 0, 36, 0], 36).data[5] >> 4 & 3;
        assert_eq!(
            (tpgs(peer, 0), tpgs(peer, 1)),
            (0b01, 0b11),
            "wrong TPGS for the gateway LUN 0 or the local LUN 1"
        );
        // Type, length and value of the designators for the relative port and the group.
        let names = page(peer, 0x83);
        for wanted in [[4, 4, 0, 0, 0, 100 + own], [5, 4, 0, 0, 0, own]] {
            let is_it = |bytes: &[u8]| bytes[0] & 0x3f == 0x10 | wanted[0] && bytes[2..] == wanted[1..];
            assert!(names.windows(7).any(is_it), "{wanted:?} in {names:02x?}");
        }
        let unsupported = Some((5, 0x20, 0));
        assert_eq!(
            peer.command_in(0, &[0xa4, 0x0a, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0], 0).sense_code(),
            unsupported
        );
        assert_eq!(peer.command_in(0, &[0x16, 0, 0, 0, 0, 0], 0).sense_code(), unsupported, "RESERVE(6)");
    }
    let ports = page(&mut one, 0x88);
    assert_eq!(ports, page(&mut two, 0x88));
    let text = String::from_utf8_lossy(&ports);
    assert!(text.contains(",t,0x0001") && text.contains(",t,0x0002"), "{text}");
    let capacity = |peer: &mut Peer| peer.command_in(0, &[0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0], 8).data;
    assert_eq!([capacity(&mut one), capacity(&mut two)], [[0, 0, 0x7f, 0xff, 0, 0, 2, 0]; 2]);
}

/// Each initiator gets one unit attention. A port in the transitioning state rejects reads, but accepts
/// REGISTER.
#[test]
fn alua_state_change_is_reported_to_initiators() {
    let (cluster, a, b) = announced();
    let (mut one, mut two) = (login(&a, 1), login(&b, 2));
    cluster.announce([Optimized, Standby]);
    assert_eq!(attentions(&mut one), []);
    *cluster.owner.lock().unwrap() = None;
    assert_eq!(groups(&mut one)[0].1, Standby, "a gateway must report standby as soon as it loses the LUN");
    cluster.announce([Standby, Transitioning]);
    assert_eq!([attentions(&mut one), attentions(&mut two)], [[(0x2a, 6)]; 2]);
    assert_eq!(two.read_blocks(0, 0, 1, 512).sense_code(), Some((2, 4, 0x0a)));
    assert_eq!(one.read_blocks(0, 0, 1, 512).sense_code(), STANDBY);
    assert_eq!(groups(&mut two), groups(&mut one));
    assert_eq!(persistent_out(&mut two, 0, 0, 0, 0, 2).status, GOOD);
    cluster.fenced.write().unwrap().push(A);
    assert_eq!(groups(&mut one)[0].1, Unavailable);
}

#[test]
fn all_tg_pt_and_register_and_move_include_other_gateways_ports() {
    let (cluster, a, b) = announced();
    let (mut on_a, mut on_b) = (login(&a, 1), login(&b, 1));
    let (cdb, mut list) = basic(0, 0, 0, 1);
    // ALL_TG_PT.
    list[20] = 0x04;
    assert_eq!(on_b.command_out(0, &cdb, &list).status, GOOD);
    assert_eq!(persistent_out(&mut on_b, 0, 1, 1, 1, 0).status, GOOD);
    assert_write_conflicts(&mut on_a);

    // REGISTER AND MOVE to the same initiator port at relative port 101.
    let mut id = full_status(&mut on_a, 0)[0].4.clone().into_bytes();
    id.resize((id.len() + 1).next_multiple_of(4), 0);
    let len = u8::try_from(id.len()).unwrap();
    let list = [&list[8..16], &list[8..16], &[0, 0, 0, 101, 0, 0, 0, len + 4, 0x45, 0, 0, len], &id].concat();
    assert_eq!(on_b.command_out(0, &[0x5f, 7, 0, 0, 0, 0, 0, 0, len + 28, 0], &list).status, GOOD);
    assert_eq!(on_a.write_blocks(0, 0, &[1; BLOCK], BLOCK).status, GOOD);

    // Add a gateway whose portal group tag equals A's relative port number. It must report the same ports as
    // A and B.
    let c = start(&cluster, MemberId(3), &[101], &Settings::default());
    for peer in [&mut on_a, &mut on_b, &mut login(&c, 3)] {
        let found: Vec<_> = full_status(peer, 0).into_iter().map(|row| (row.0, row.2)).collect();
        assert_eq!(found, [(101, true), (102, false)]);
    }
}

#[test]
fn discovery_lists_remote_portals_except_wildcards() {
    let (_cluster, a, _b) = gateways();
    let mut peer = login(&a, 1);
    let ask = Frame::new(opcode::TEXT | 0x40).word(16, 5).word(20, u32::MAX);
    peer.send(&ask.word(24, peer.cmd_sn).word(28, peer.exp_stat_sn).data(*b"SendTargets=\0"));
    let keys = text_keys(&peer.expect(opcode::TEXT_RESPONSE).data);
    let addresses: Vec<_> = keys[1..].iter().map(|(_, value)| value.as_str()).collect();
    assert_eq!(addresses, [&format!("{},1", a.portals[0]), "[fd00::1]:3261,7", "b.example:3260,8"]);
}
