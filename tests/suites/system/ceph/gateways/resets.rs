//! Resets and CLEAR TASK SET reach the tasks of every gateway.

use lunkeep_tests::ceph::Pool;
use lunkeep_tests::wire::{Frame, Peer, opcode, rw10};
use rustix::process::Signal;

use super::group::{Group, IMAGE, NAMES, wait_for};

const ABORT_TASK_SET: u8 = 2;
const CLEAR_TASK_SET: u8 = 4;
const LOGICAL_UNIT_RESET: u8 = 5;
const TARGET_WARM_RESET: u8 = 6;

fn manage(peer: &mut Peer, function: u8) {
    let request = Frame::new(0x40 | opcode::TASK_MANAGEMENT).flags(0x80 | function).word(16, 0x7000);
    peer.send(&request.word(20, u32::MAX).word(24, peer.cmd_sn).word(28, peer.exp_stat_sn));
    let response = peer.expect(opcode::TASK_MANAGEMENT_RESPONSE);
    assert_eq!(response.word_at(0).to_be_bytes()[2], 0, "function {function} is complete");
}

/// Sessions to the owner and to the standby.
fn sessions(group: &Group) -> [Peer; 2] {
    let [mut owner, standby] = [0, 1].map(|at| Peer::login(group.portal(at).parse().unwrap(), &group.iqn, 1));
    group.ctl(0, &["gateway", "move", "0", NAMES[0]]);
    wait_for("the owner is ready", || owner.is_ready(0).then_some(()));
    [owner, standby]
}

#[test]
#[ignore = "system tier"]
fn reset_via_standby_gateway_aborts_write_on_active_gateway() {
    let Some(pool) = Pool::shared() else { return };
    let group = Group::on(pool, 2);
    let [mut owner, mut standby] = sessions(&group);
    // ABORT TASK SET is the control: it applies to its own nexus only.
    for (function, attention) in [
        (CLEAR_TASK_SET, Some((6, 0x2f, 0))),
        (LOGICAL_UNIT_RESET, Some((6, 0x29, 3))),
        (TARGET_WARM_RESET, Some((6, 0x29, 3))),
        (ABORT_TASK_SET, None),
    ] {
        let write = owner.command_frame(0, &rw10(0x2a, 0, 1), 0xa1, 512);
        owner.send(&write);
        let r2t = owner.expect(opcode::R2T);
        manage(&mut standby, function);
        owner.give(&r2t, &[function; 512]);
        if attention.is_none() {
            owner.expect(opcode::SCSI_RESPONSE);
        }
        assert_eq!(owner.command_in(0, &[0; 6], 0).sense_code(), attention, "function {function}");
        assert_eq!(group.pool.export(IMAGE)[0] == function, attention.is_none(), "function {function}");
    }
}

#[test]
#[ignore = "system tier"]
fn reset_fences_unresponsive_owner() {
    let Some(pool) = Pool::shared() else { return };
    let mut group = Group::on(pool, 2);
    let [_owner, mut standby] = sessions(&group);
    let address = group.state()["gateways"][NAMES[0]]["instance"]["address"].as_str().unwrap().to_owned();
    group.gateway(0).daemon().signal(Signal::STOP);
    manage(&mut standby, LOGICAL_UNIT_RESET);
    assert!(group.pool.ceph(&["osd", "blocklist", "ls", "-f", "json"]).replace('\\', "").contains(&address));

    group.gateway(0).daemon().signal(Signal::CONT);
    let active = group.settled();
    group.take(active).kill();
    assert_eq!(group.claim(1).epoch(), 1);
}
