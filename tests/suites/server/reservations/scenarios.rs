//! The command sequences of real cluster software, from sixteen nodes over real sockets: Windows failover
//! clustering, Pacemaker's fence_scsi, multipath's mpathpersist, and VMware.

use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::wire::rw10;

use super::fixture::{BLOCK, FencingServer, Setup, TARGET};
use super::*;

const NODES: u16 = 16;
const REGISTER: u8 = 0;
const RESERVE: u8 = 1;
const RELEASE: u8 = 2;
const CLEAR: u8 = 3;
const PREEMPT: u8 = 4;
const PREEMPT_AND_ABORT: u8 = 5;
const IGNORE: u8 = 6;
/// Reservation types: 5 is Write Exclusive, Registrants Only, and 7 is Write Exclusive, All Registrants.
const TYPE: u8 = 5;
const ALL_REGISTRANTS: u8 = 7;

/// Returns a command's status, retrying after unit attentions.
fn status(mut send: impl FnMut() -> Answer) -> u8 {
    let attention = |answer: &Answer| matches!(answer.sense_code(), Some((6, ..)));
    (0..8).map(|_| send()).find(|answer| !attention(answer)).expect("unit attentions end").status
}

fn out(peer: &mut Peer, action: u8, kind: u8, key: u64, other: u64) -> u8 {
    status(|| persistent_out(peer, 0, action, kind, key, other))
}

/// REGISTER AND IGNORE EXISTING KEY with or without APTPL.
fn ignore(peer: &mut Peer, key: u64, aptpl: bool) -> u8 {
    let (cdb, mut list) = basic(IGNORE, 0, 0, key);
    list[20] = u8::from(aptpl);
    status(|| peer.command_out(0, &cdb, &list))
}

fn write(peer: &mut Peer) -> u8 {
    status(|| peer.write_blocks(0, 0, &[0x77; BLOCK], BLOCK))
}

fn read(peer: &mut Peer) -> u8 {
    status(|| peer.read_blocks(0, 0, 1, 512))
}

/// Clears all pending unit attentions.
fn ready(peer: &mut Peer) {
    assert_eq!(status(|| peer.command_in(0, &[0; 6], 0)), GOOD);
}

fn all_keys(peer: &mut Peer) -> Vec<u64> {
    ready(peer);
    keys(peer, 0)
}

fn holder(peer: &mut Peer) -> Option<(u8, u64)> {
    ready(peer);
    held(peer, 0)
}

/// Starts a server with two portal groups, and logs each node in through the first.
fn cluster() -> (FencingServer, Vec<Peer>) {
    let server = FencingServer::of(Setup { groups: &[1, 2], ..Setup::default() });
    server.disks[0].open();
    let peers = (1..=NODES).map(|isid| server.login(isid)).collect();
    (server, peers)
}

/// A reservation key in the format of Windows: unique to the node, with Microsoft's signature in the low 32
/// bits.
fn windows_key(node: usize) -> u64 {
    (node as u64 + 1) << 40 | 0x7466_734d
}

#[test]
fn windows_failover_cluster_command_sequences_work() {
    let (server, mut nodes) = cluster();
    // Each node registers through all its paths, with the same key.
    let mut second: Vec<Peer> = (1..=NODES)
        .map(|isid| {
            let mut peer = Peer::login(server.portals[1], TARGET, isid);
            assert!(peer.is_ready(0));
            peer
        })
        .collect();
    for (node, (first, second)) in nodes.iter_mut().zip(&mut second).enumerate() {
        let key = windows_key(node);
        assert_eq!((out(first, IGNORE, 0, 0, key), out(second, IGNORE, 0, 0, key)), (GOOD, GOOD));
    }
    let first_key = windows_key(0);
    assert_eq!(holder(&mut nodes[0]), None);
    assert_eq!(out(&mut nodes[0], RESERVE, TYPE, first_key, 0), GOOD);
    for (node, peer) in nodes.iter_mut().enumerate().skip(1) {
        assert_eq!(out(peer, RESERVE, TYPE, windows_key(node), 0), CONFLICT, "{node}");
        assert_eq!((read(peer), write(peer)), (GOOD, GOOD), "registrants have access");
    }
    // A non-member can read but not write, even with a member's key.
    let mut stranger = server.login(99);
    assert_eq!((read(&mut stranger), write(&mut stranger)), (GOOD, CONFLICT));
    assert_eq!(out(&mut stranger, PREEMPT, TYPE, first_key, first_key), CONFLICT);
    assert_eq!(out(&mut stranger, CLEAR, 0, first_key, 0), CONFLICT);
    // The owner defends its reservation: it registers again, reads the keys, and preempts those without
    // Microsoft's signature.
    assert_eq!(out(&mut stranger, IGNORE, 0, 0, 0xbad), GOOD);
    assert_eq!(out(&mut nodes[0], IGNORE, 0, 0, first_key), GOOD);
    assert_eq!(holder(&mut nodes[0]), Some((TYPE, first_key)));
    let foreign: Vec<u64> =
        all_keys(&mut nodes[0]).into_iter().filter(|key| key & 0xffff_ffff != 0x7466_734d).collect();
    assert_eq!(foreign, [0xbad]);
    assert_eq!(out(&mut nodes[0], PREEMPT, TYPE, first_key, 0xbad), GOOD);
    assert_eq!(write(&mut stranger), CONFLICT);
    // Each node in turn preempts the owner. The old owner loses the registrations of both paths, and so
    // cannot preempt the new owner.
    for node in 1..nodes.len() {
        let (old, new) = (windows_key(node - 1), windows_key(node));
        assert_eq!(out(&mut nodes[node], IGNORE, 0, 0, new), GOOD);
        assert!(all_keys(&mut nodes[node]).contains(&old), "the old owner is no longer registered");
        assert_eq!(out(&mut nodes[node], PREEMPT, TYPE, new, old), GOOD);
        assert_eq!(holder(&mut nodes[node]), Some((TYPE, new)));
        assert_eq!(
            (write(&mut nodes[node - 1]), write(&mut second[node - 1])),
            (CONFLICT, CONFLICT),
            "{node}"
        );
        assert_eq!(out(&mut nodes[node - 1], PREEMPT, TYPE, old, new), CONFLICT);
        assert_eq!((write(&mut nodes[node]), write(&mut second[node])), (GOOD, GOOD));
    }
    // Simulate a planned failover to node 0. Then send CLEAR, as the cluster validation wizard does to clean
    // up.
    let last = nodes.len() - 1;
    assert_eq!(out(&mut nodes[last], RELEASE, TYPE, windows_key(last), 0), GOOD);
    assert_eq!(out(&mut nodes[last], IGNORE, 0, 0, 0), GOOD);
    assert_eq!(out(&mut nodes[0], IGNORE, 0, 0, first_key), GOOD);
    assert_eq!(out(&mut nodes[0], RESERVE, TYPE, first_key, 0), GOOD);
    assert_eq!(out(&mut nodes[0], CLEAR, 0, first_key, 0), GOOD);
    assert_eq!((all_keys(&mut nodes[3]), holder(&mut nodes[3])), (vec![], None));
}

/// fence_scsi --action=on, which unfences a node when it boots.
fn unfence(peer: &mut Peer, key: u64, aptpl: bool) {
    ready(peer);
    let existed = all_keys(peer).contains(&key);
    assert_eq!(ignore(peer, key, aptpl), GOOD);
    if existed {
        // Remove the stale registrations of the node's earlier ISIDs by preempting its own key. Register
        // again if that removed the current registration too.
        assert_eq!(out(peer, PREEMPT, TYPE, key, key), GOOD);
        if !all_keys(peer).contains(&key) {
            assert_eq!(ignore(peer, key, aptpl), GOOD);
        }
    }
    if holder(peer).is_none() {
        assert_eq!(out(peer, RESERVE, TYPE, key, 0), GOOD);
    }
}

/// fence_scsi --action=off run on `by`, including its verification.
fn fence(by: &mut Peer, own: u64, victim: u64, aptpl: bool) {
    assert_eq!(ignore(by, own, aptpl), GOOD);
    assert_eq!(out(by, PREEMPT_AND_ABORT, TYPE, own, victim), GOOD);
    assert!(!all_keys(by).contains(&victim));
    assert!(holder(by).is_some());
}

/// Whether `key` is registered, as checked by `fence_scsi --action=monitor` and by its watchdog script.
fn is_unfenced(peer: &mut Peer, key: u64) -> bool {
    all_keys(peer).contains(&key)
}

fn served(folder: &Folder) -> Target {
    let disk = format!("{},size=16M", folder.name("disk.img"));
    Target::serve(programs!(), ["--no-force-aptpl", "--disk", &disk])
}

fn log_in_all(target: &Target) -> Vec<Peer> {
    let login = |isid| target.login(isid);
    (1..=NODES).map(login).collect()
}

#[test]
fn fence_scsi_fences_survive_target_restart_only_with_aptpl() {
    for aptpl in [true, false] {
        let folder = Folder::new();
        let target = served(&folder);
        let mut nodes = log_in_all(&target);
        let key = |node: usize| 0x3abe_0000 + node as u64;
        for (node, peer) in nodes.iter_mut().enumerate() {
            unfence(peer, key(node), aptpl);
        }
        assert_eq!(all_keys(&mut nodes[0]).len(), usize::from(NODES));
        // Each odd-numbered node is fenced by the next node. Node 0 is not fenced, so it keeps the
        // reservation.
        for victim in (1..nodes.len() - 1).step_by(2) {
            fence(&mut nodes[victim + 1], key(victim + 1), key(victim), aptpl);
            assert_eq!(write(&mut nodes[victim]), CONFLICT);
            assert!(!is_unfenced(&mut nodes[victim], key(victim)));
            assert!(is_unfenced(&mut nodes[victim + 1], key(victim + 1)));
            assert_eq!(write(&mut nodes[victim + 1]), GOOD);
        }
        // The holder is fenced too, and the fencing node takes over the reservation.
        fence(&mut nodes[2], key(2), key(0), aptpl);
        assert_eq!(holder(&mut nodes[2]), Some((TYPE, key(2))));
        assert_eq!(write(&mut nodes[0]), CONFLICT);
        drop(nodes);
        target.kill();
        let target = served(&folder);
        let mut nodes = log_in_all(&target);
        if aptpl {
            assert_eq!(
                (write(&mut nodes[0]), write(&mut nodes[1]), write(&mut nodes[2])),
                (CONFLICT, CONFLICT, GOOD)
            );
            assert_eq!(holder(&mut nodes[2]), Some((TYPE, key(2))));
        } else {
            // This is the hazard that force_aptpl prevents: the restart has unfenced every node.
            assert_eq!((all_keys(&mut nodes[0]), holder(&mut nodes[0])), (vec![], None));
            assert_eq!(write(&mut nodes[0]), GOOD);
        }
        // Simulate a boot of all nodes, in which each registers its key. A node that was not fenced may still
        // be registered.
        for (node, peer) in nodes.iter_mut().enumerate() {
            unfence(peer, key(node), aptpl);
            assert_eq!(write(peer), GOOD, "{node}");
        }
        assert_eq!(all_keys(&mut nodes[0]).len(), usize::from(NODES));
        target.stop();
    }
}

#[test]
fn mpathpersist_sequences_handle_path_loss_and_preemption() {
    let (server, mut first) = cluster();
    first.truncate(8);
    let path = |isid| {
        let mut peer = Peer::login(server.portals[1], TARGET, isid);
        assert!(peer.is_ready(0));
        peer
    };
    let mut second: Vec<Peer> = (1..=8).map(path).collect();
    let key = |host: usize| 0xaa00 + host as u64;
    // Register on every path, using REGISTER AND IGNORE EXISTING KEY where a path has a stale key.
    for host in 0..8 {
        assert_eq!(out(&mut first[host], REGISTER, 0, 0, key(host)), GOOD);
        assert_eq!(out(&mut second[host], REGISTER, 0, key(host), key(host)), CONFLICT);
        assert_eq!(out(&mut second[host], IGNORE, 0, 0, key(host)), GOOD);
    }
    ready(&mut first[0]);
    assert_eq!(full_status(&mut first[0], 0).len(), 16);
    // One path holds the reservation. RESERVE conflicts on the other, which is why mpathpersist tries all
    // paths.
    assert_eq!(out(&mut first[0], RESERVE, TYPE, key(0), 0), GOOD);
    assert_eq!(out(&mut second[0], RESERVE, TYPE, key(0), 0), CONFLICT);
    assert_eq!(out(&mut second[0], RELEASE, TYPE, key(0), 0), GOOD, "RELEASE by a non-holder must succeed");
    assert_eq!(holder(&mut second[0]), Some((TYPE, key(0))));
    // Log out the path that holds the reservation. The host moves the reservation to its other path by
    // preempting its own key, and then releases the reservation.
    first.remove(0).logout();
    assert_eq!(out(&mut second[0], PREEMPT, TYPE, key(0), key(0)), GOOD);
    assert_eq!(out(&mut second[0], RELEASE, TYPE, key(0), 0), GOOD);
    assert_eq!(holder(&mut second[0]), None);
    // The failed path logs in and registers again. To confirm that it has not been fenced, the host checks
    // before and after registering that its key still exists on another path.
    let mut back = server.login(1);
    let before = all_keys(&mut back);
    assert!(before.contains(&key(0)));
    assert_eq!(out(&mut back, REGISTER, 0, 0, key(0)), GOOD);
    assert_eq!(all_keys(&mut back).len(), before.len() + 1, "expected exactly one new registration");
    // One host fences both paths of another with a single command.
    assert_eq!(out(&mut back, RESERVE, TYPE, key(0), 0), GOOD);
    assert_eq!(out(&mut second[1], PREEMPT_AND_ABORT, TYPE, key(1), key(0)), GOOD);
    assert_eq!((write(&mut back), write(&mut second[0])), (CONFLICT, CONFLICT));
    assert_eq!(holder(&mut second[1]), Some((TYPE, key(1))));
    // The fenced host registers through a new path. It then unregisters, as a real host would after finding
    // that its other paths are no longer registered.
    let mut late = path(9);
    let _ = out(&mut late, IGNORE, 0, 0, key(0));
    assert_eq!(out(&mut late, REGISTER, 0, key(0), 0), GOOD);
    assert!(!all_keys(&mut late).contains(&key(0)));
}

/// COMPARE AND WRITE of one block, which holds a number.
fn increment(peer: &mut Peer, lba: u32, from: u8) -> Answer {
    let [a, b, c, d] = lba.to_be_bytes();
    let cdb = [0x89, 0, 0, 0, 0, 0, a, b, c, d, 0, 0, 0, 1, 0, 0];
    let (mut old, mut new) = ([0; BLOCK], [0; BLOCK]);
    (old[0], new[0]) = (from, from.wrapping_add(1));
    peer.command_out(0, &cdb, &[old, new].concat())
}

#[test]
fn esx_hosts_lock_with_ats_and_reserve() {
    let (_bench, mut hosts) = cluster();
    // ATS: the loser gets a miscompare, reads the block, and retries with that value.
    let mut turns = 0;
    for round in 0..hosts.len() {
        for host in &mut hosts {
            let found = host.read_blocks(0, 7, 1, 512).data[0];
            let guess = if turns % 3 == 0 { found.wrapping_sub(1) } else { found };
            let answer = increment(host, 7, guess);
            if guess == found {
                assert_eq!(answer.status, GOOD, "{round}");
            } else {
                assert_eq!(answer.sense_code(), Some((0x0e, 0x1d, 0)), "miscompare");
                assert_eq!(increment(host, 7, found).status, GOOD);
            }
            turns += 1;
            if host.read_blocks(0, 7, 1, 512).data[0] == 250 {
                // Reset the counter before it overflows.
                assert_eq!(host.write_blocks(0, 7, &[0; BLOCK], BLOCK).status, GOOD);
            }
        }
    }
    // Without ATS: RESERVE(6) around each change of metadata.
    for host in 0..hosts.len() {
        assert_eq!(status(|| hosts[host].command_in(0, &[0x16, 0, 0, 0, 0, 0], 0)), GOOD);
        let other = (host + 1) % hosts.len();
        assert_eq!(status(|| hosts[other].command_in(0, &[0x16, 0, 0, 0, 0, 0], 0)), CONFLICT);
        assert_eq!((write(&mut hosts[host]), write(&mut hosts[other])), (GOOD, CONFLICT));
        if host % 2 == 0 {
            assert_eq!(status(|| hosts[host].command_in(0, &[0x17, 0, 0, 0, 0, 0], 0)), GOOD);
        } else {
            // Simulate a hung holder: another host resets the LUN, which releases the reservation.
            super::interrupted::reset(&mut hosts[other]);
        }
        assert_eq!(write(&mut hosts[other]), GOOD);
    }
    // Guest clustering: each host registers its VM's key, and the VMs share an All Registrants reservation.
    for (host, peer) in hosts.iter_mut().enumerate() {
        assert_eq!(out(peer, REGISTER, 0, 0, host as u64 + 1), GOOD);
    }
    assert_eq!(out(&mut hosts[0], RESERVE, ALL_REGISTRANTS, 1, 0), GOOD);
    for peer in &mut hosts {
        assert_eq!(write(peer), GOOD);
    }
    assert_eq!(out(&mut hosts[1], PREEMPT_AND_ABORT, ALL_REGISTRANTS, 2, 1), GOOD);
    assert_eq!((write(&mut hosts[0]), write(&mut hosts[15])), (CONFLICT, GOOD));
    assert_eq!(holder(&mut hosts[15]), Some((ALL_REGISTRANTS, 0)));
}

/// 32 sessions fill every thread and queue slot with stalled writes. Reservation commands and task management
/// must still complete.
#[test]
fn pr_commands_and_tmfs_complete_while_io_queues_are_full() {
    let server = FencingServer::new();
    let mut writers: Vec<Peer> = (100..132).map(|isid| server.login(isid)).collect();
    let mut owner = server.login(1);
    for writer in &mut writers {
        for lba in 0..24 {
            let frame = writer.command_frame(0, &rw10(0x2a, lba, 1), 0xa1, 512).data(vec![0xee; BLOCK]);
            writer.send(&frame);
        }
        writer.ping();
    }
    server.disks[0].await_writes(2);
    for (round, key) in (1..=20).enumerate() {
        assert_eq!(ignore(&mut owner, key, true), GOOD, "{round}");
        assert_eq!(keys(&mut owner, 0), [key]);
        assert_eq!(held(&mut owner, 0), None);
    }
    // REGISTER and CLEAR also complete on a session with stalled writes. Skip RESERVE, because it would wait
    // for the stalled writes of the unregistered sessions.
    assert_eq!(out(&mut writers[0], REGISTER, 0, 0, 77), GOOD);
    assert_eq!(out(&mut writers[0], CLEAR, 0, 77, 0), GOOD);
    // On both LUNs, task management functions complete as long as they need not abort a stalled write.
    assert_eq!(super::interrupted::abort_own_tasks(&mut owner), 0);
    super::interrupted::reset_lun(&mut owner, 1);
    assert_eq!(server.disks[0].passed(), 0, "a stalled write reached the disk");
    assert_eq!(out(&mut owner, REGISTER, 0, 0, 5), GOOD);
}
