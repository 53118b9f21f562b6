//! One logical unit exported by two targets, each through two portal groups. All paths share its
//! reservations, fences and unit attentions.
//!
//! The second target has the units in reverse order, so LUN 0 of the first is its LUN 1.

use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::wire::{Frame, INITIATOR, opcode};

use super::fence::{assert_waits, begin_basic, begin_out, begin_write, response};
use super::fixture::{BLOCK, FencingServer, OTHER, Setup, TARGET};
use super::*;

/// The relative target port identifiers of the four ports. A port's identifier equals its portal group tag,
/// unless another port has that identifier. It is then the lowest unused number.
const PORTS: [u16; 4] = [1, 7, 2, 3];

/// A server and the same initiator port logged in through all four target ports, in the order of [`PORTS`].
fn login_on_all_ports() -> (FencingServer, [Peer; 4]) {
    let server = FencingServer::of(Setup { targets: &[TARGET, OTHER], groups: &[1, 7], ..Setup::default() });
    let peers = [(TARGET, 0), (TARGET, 1), (OTHER, 0), (OTHER, 1)].map(|(target, portal)| {
        let mut peer = Peer::login(server.portals[portal], target, 1);
        assert!(peer.is_ready(0) && peer.is_ready(1));
        peer
    });
    (server, peers)
}

fn port_name(isid: u16) -> String {
    format!("{INITIATOR},i,0x80000000{isid:04x}")
}

/// REGISTER with flags: ALL_TG_PT is 4, APTPL is 1.
fn register(peer: &mut Peer, lun: u8, key: u64, flags: u8) -> Answer {
    let (cdb, mut list) = basic(0, 0, 0, key);
    list[20] = flags;
    peer.command_out(lun, &cdb, &list)
}

#[test]
fn all_tg_pt_covers_both_targets() {
    let (server, [mut a, mut b, mut c, mut d]) = login_on_all_ports();
    server.disks[0].open();
    assert_eq!(register(&mut a, 0, 5, 4).status, GOOD);
    let mut expected: Vec<_> = PORTS.iter().map(|&port| (port, 5, false, true, port_name(1))).collect();
    expected.sort();
    for (peer, lun) in [(&mut a, 0), (&mut b, 0), (&mut c, 1), (&mut d, 1)] {
        assert_eq!(full_status(peer, lun), expected);
    }
    assert_eq!(keys(&mut c, 0), Vec::<u64>::new(), "the registration affected the other LUN");
    assert_eq!(persistent_out(&mut d, 1, 1, 5, 5, 0).status, GOOD);
    assert_eq!(held(&mut a, 0), Some((5, 5)));
    for (peer, lun) in [(&mut a, 0), (&mut b, 0), (&mut c, 1), (&mut d, 1)] {
        assert_eq!(peer.write_blocks(lun, 0, &[1; BLOCK], BLOCK).status, GOOD);
    }
    let mut stranger = Peer::login(server.portals[1], OTHER, 2);
    assert!(stranger.is_ready(1));
    assert_eq!(stranger.write_blocks(1, 0, &[1; BLOCK], BLOCK).status, CONFLICT);
    // Unregistering affects only the port that it is sent through. PRGENERATION is then 2, because the
    // ALL_TG_PT registration incremented it only once.
    assert_eq!(persistent_out(&mut b, 0, 0, 0, 5, 0).status, GOOD);
    assert_eq!(full_status(&mut c, 1).iter().map(|found| found.0).collect::<Vec<_>>(), [1, 2, 3]);
    assert_eq!(persistent_in(&mut c, 1, 0).data[..4], 2u32.to_be_bytes());
}

#[test]
fn read_keys_reports_full_additional_length() {
    let (_bench, [mut a, ..]) = login_on_all_ports();
    assert_eq!(register(&mut a, 0, 5, 4).status, GOOD);
    let cut = a.command_in(0, &[0x5e, 0, 0, 0, 0, 0, 0, 0, 16, 0], 16).data;
    assert_eq!((cut.len(), &cut[4..8]), (16, &[0, 0, 0, 32][..]));
}

#[test]
fn inquiry_reports_relative_target_port_of_each_path() {
    let (_bench, peers) = login_on_all_ports();
    for (mut peer, (port, lun)) in peers.into_iter().zip(PORTS.into_iter().zip([0, 0, 1, 1])) {
        let page = peer.command_in(lun, &[0x12, 1, 0x83, 0, 255, 0], 255).data;
        // Find the designator with ASSOCIATION 1 (target port) and type 4 (relative target port identifier).
        let at = page.windows(4).position(|header| header[1] & 0x3f == 0x14 && header[3] == 4).unwrap();
        assert_eq!(page[at + 6..at + 8], port.to_be_bytes(), "{page:02x?}");
    }
}

#[test]
fn reservation_moves_across_targets() {
    let (server, [mut a, _, mut c, mut d]) = login_on_all_ports();
    server.disks[0].open();
    assert_eq!(register(&mut a, 0, 5, 0).status, GOOD);
    assert_eq!(persistent_out(&mut a, 0, 1, 1, 5, 0).status, GOOD);
    let mut id = port_name(1).into_bytes();
    id.resize((id.len() + 1).next_multiple_of(4), 0);
    let mut list = [5u64.to_be_bytes(), 9u64.to_be_bytes()].concat();
    // Set UNREG, and move the reservation to relative port 3, which is portal group 7 of the second target.
    list.extend([0, 2, 0, 3]);
    list.extend(u32::try_from(id.len() + 4).unwrap().to_be_bytes());
    list.extend([0x45, 0]);
    list.extend(u16::try_from(id.len()).unwrap().to_be_bytes());
    list.extend(id);
    let cdb = [0x5f, 7, 0, 0, 0, 0, 0, 0, u8::try_from(list.len()).unwrap(), 0];
    assert_eq!(a.command_out(0, &cdb, &list).status, GOOD);
    assert_eq!(full_status(&mut c, 1), [(3, 9, true, false, port_name(1))]);
    assert_eq!(a.write_blocks(0, 0, &[1; BLOCK], BLOCK).status, CONFLICT);
    assert_eq!(d.write_blocks(1, 0, &[1; BLOCK], BLOCK).status, GOOD);
}

#[test]
fn preempt_waits_for_write_sent_through_other_target() {
    let (server, [mut a, _, mut c, _]) = login_on_all_ports();
    assert_eq!(register(&mut a, 0, 1, 0).status, GOOD);
    assert_eq!(register(&mut c, 1, 2, 0).status, GOOD);
    assert_eq!(persistent_out(&mut c, 1, 1, 1, 2, 0).status, GOOD);
    begin_write(&mut c, 1, 0);
    server.disks[0].await_writes(1);
    begin_basic(&mut a, 4, 1, 1, 2);
    assert_waits(&server, &mut a, 1);
    assert_eq!(response(&mut c).bhs[3], GOOD, "the write in flight must succeed");
    assert_eq!(c.command_in(1, &[0; 6], 0).sense_code(), Some((6, 0x2a, 5)));
    assert_eq!(c.write_blocks(1, 0, &[1; BLOCK], BLOCK).status, CONFLICT);
}

#[test]
fn preempt_and_abort_works_across_targets() {
    let (server, [mut a, _, _, mut d]) = login_on_all_ports();
    assert_eq!(register(&mut a, 0, 1, 0).status, GOOD);
    assert_eq!(register(&mut d, 1, 2, 0).status, GOOD);
    assert_eq!(persistent_out(&mut a, 0, 1, 5, 1, 0).status, GOOD);
    begin_write(&mut d, 1, 0);
    server.disks[0].await_writes(1);
    begin_basic(&mut a, 5, 5, 1, 2);
    assert_waits(&server, &mut a, 1);
    let codes = [0; 3].map(|_| d.command_in(1, &[0; 6], 0).sense_code());
    assert_eq!(
        codes,
        [Some((6, 0x2a, 5)), Some((6, 0x2f, 0)), None],
        "expected two unit attentions and no write response"
    );
    assert_eq!(d.write_blocks(1, 0, &[1; BLOCK], BLOCK).status, CONFLICT);
}

#[test]
fn spc2_reserve_excludes_initiators_of_other_target() {
    let (server, [mut a, _, mut c, _]) = login_on_all_ports();
    begin_write(&mut c, 1, 0);
    server.disks[0].await_writes(1);
    begin_out(&mut a, &[0x16, 0, 0, 0, 0, 0], &[]);
    assert_waits(&server, &mut a, 1);
    assert_eq!(response(&mut c).bhs[3], GOOD);
    assert_eq!(c.write_blocks(1, 0, &[1; BLOCK], BLOCK).status, CONFLICT);
    assert_eq!(c.write_blocks(0, 0, &[1; BLOCK], BLOCK).status, GOOD, "the other LUN must stay writable");
}

#[test]
fn lun_reset_drains_and_notifies_sessions_of_both_targets() {
    let (server, [mut a, mut b, mut c, mut d]) = login_on_all_ports();
    begin_write(&mut c, 1, 0);
    server.disks[0].await_writes(1);
    let reset = Frame::new(opcode::TASK_MANAGEMENT | 0x40)
        .flags(0x85)
        .word(16, 0x7777)
        .word(20, u32::MAX)
        .word(24, a.cmd_sn)
        .word(28, a.exp_stat_sn);
    a.send(&reset);
    // The ping's response shows that the reset has started. Only then release the write.
    a.ping();
    server.disks[0].open();
    let answer = a.expect(opcode::TASK_MANAGEMENT_RESPONSE);
    a.exp_stat_sn = answer.word_at(24).wrapping_add(1);
    assert_eq!((answer.bhs[2], server.disks[0].passed()), (0, 1));
    for (peer, lun) in [(&mut a, 0), (&mut b, 0), (&mut c, 1), (&mut d, 1)] {
        assert_eq!(peer.command_in(lun, &[0; 6], 0).sense_code(), Some((6, 0x29, 3)));
        assert_eq!(peer.command_in(lun ^ 1, &[0; 6], 0).status, GOOD, "the reset affected the other LUN");
    }
}

const A: &str = "iqn.2024-01.invalid.lunkeep:a";
const B: &str = "iqn.2024-01.invalid.lunkeep:b";
const NEW: &str = "iqn.2024-01.invalid.lunkeep:0";

fn configured(folder: &Folder, targets: &str) -> Target {
    let config = folder.write("lab.toml", format!("[[portal]]\nlisten = \"127.0.0.1:0\"\n{targets}"));
    Target::configured(programs!(), &config, &[])
}

fn login(target: &Target, name: &str) -> Peer {
    let mut peer = Peer::login(target.portal(), name, 1);
    assert!(peer.is_ready(0));
    peer
}

#[test]
fn port_numbers_survive_restart_and_reconfiguration() {
    let folder = Folder::new();
    let own =
        |name| format!("[[target]]\nname = \"{name}\"\nlun = [{{ path = \"disk.img\", size = \"16M\" }}]\n");
    let same = |name, of| format!("[[target]]\nname = \"{name}\"\nlun = [{{ same_as = \"{of}/0\" }}]\n");
    let target = configured(&folder, &(own(A) + &same(B, A)));
    let luns: Vec<_> = (0..2).map(|at| target.document()["targets"][at]["luns"][0].clone()).collect();
    assert_eq!((&luns[0]["naa"], &luns[0]["path"]), (&luns[1]["naa"], &luns[1]["path"]));
    let mut b = login(&target, B);
    assert_eq!(register(&mut b, 0, 5, 4).status, GOOD);
    assert_eq!(persistent_out(&mut b, 0, 1, 1, 5, 0).status, GOOD);
    let before = full_status(&mut b, 0);
    assert_eq!(before.iter().map(|found| (found.0, found.2)).collect::<Vec<_>>(), [(1, false), (2, true)]);
    target.kill();

    // Restart without target A. Target B now names the image file, and a new target, listed before B, exports
    // B's LUN with `same_as`.
    let target = configured(&folder, &(same(NEW, B) + &own(B)));
    let (mut new, mut b) = (login(&target, NEW), login(&target, B));
    assert_eq!(full_status(&mut new, 0), before);
    assert_eq!(new.write_blocks(0, 0, &[1; BLOCK], BLOCK).status, CONFLICT);
    assert_eq!(b.write_blocks(0, 0, &[1; BLOCK], BLOCK).status, GOOD);
    assert_eq!(register(&mut new, 0, 6, 0).status, GOOD);
    let found: Vec<_> = full_status(&mut b, 0).iter().map(|found| (found.0, found.1)).collect();
    assert_eq!(
        found,
        [(1, 5), (2, 5), (3, 6)],
        "a removed target's relative port identifier must not be reused"
    );
    target.stop();
}

#[test]
fn error_for_image_in_two_targets_suggests_same_as_option() {
    let folder = Folder::new();
    let text: String = [A, B]
        .map(|name| {
            format!("[[target]]\nname = \"{name}\"\nlun = [{{ path = \"disk.img\", size = \"16M\" }}]\n")
        })
        .concat();
    let config = folder.write("lab.toml", text);
    let outcome = programs!().target(["serve", "--listen", "127.0.0.1:0", config.to_str().unwrap()]);
    assert_eq!(outcome.status.and_then(|status| status.code()), Some(1));
    assert!(outcome.stderr.contains("same_as"), "{}", outcome.stderr);
}
