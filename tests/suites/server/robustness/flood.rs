//! Peers that flood the target, never read, or stay idle.

use lunkeep_tests::wire::{Frame, Peer, opcode, rw10};

use super::bystander::{LUN, WatchedTarget};

#[test]
fn idle_connections_do_not_block_logins() {
    let watched = WatchedTarget::new();
    let silent: Vec<Peer> = (0..300).map(|_| Peer::connect(watched.target.portal())).collect();
    let mut peer = watched.peer(1);
    assert_eq!(peer.read_blocks(LUN, 0, 8, 512).status, 0);
    drop(silent);
    watched.finish();
}

#[test]
fn connection_churn_leaks_nothing() {
    let mut watched = WatchedTarget::new();
    let mut first = 0;
    for round in 0..4 {
        for _ in 0..250 {
            drop(Peer::connect(watched.target.portal()));
        }
        watched.assert_bystander_progress();
        let memory = watched.target.daemon().resident_memory();
        if round == 0 {
            first = memory;
        }
        assert!(memory < first + (32 << 20), "memory grew from {first} to {memory} bytes");
    }
    watched.finish();
}

#[test]
fn repeated_logins_reinstate_session() {
    let watched = WatchedTarget::new();
    let mut peers: Vec<Peer> = (0..60).map(|_| watched.peer(1)).collect();
    let mut last = peers.pop().unwrap();
    assert_eq!(last.read_blocks(LUN, 0, 8, 512).status, 0);
    for mut replaced in peers {
        replaced.until_closed();
    }
    watched.finish();
}

#[test]
fn memory_is_bounded_if_peers_never_read_data_in() {
    let watched = WatchedTarget::new();
    // Each read is 1 MiB, 2 GiB in total, and the peers read none of it.
    let mut peers: Vec<Peer> = (1..=4).map(|isid| watched.peer(isid)).collect();
    for peer in &mut peers {
        for _ in 0..512 {
            let frame = peer.command_frame(LUN, &rw10(0x28, 0, 2048), 0xc1, 1 << 20);
            if !peer.send_what_fits(&frame) {
                break;
            }
        }
    }
    watched.finish();
    drop(peers);
}

#[test]
fn memory_is_bounded_if_peer_never_reads_ping_responses() {
    let watched = WatchedTarget::new();
    let mut peer = watched.peer(1);
    let ping = Frame::new(opcode::NOP_OUT | 0x40)
        .word(16, 7)
        .word(20, u32::MAX)
        .word(24, peer.cmd_sn)
        .word(28, peer.exp_stat_sn)
        .data([0x70; 4096]);
    let mut sent = 0;
    while sent < 100_000 && peer.send_what_fits(&ping) {
        sent += 1;
    }
    println!("{sent} pings of 4 KiB were taken");
    watched.finish();
}

#[test]
fn protocol_error_log_is_bounded() {
    let watched = WatchedTarget::new();
    let mut peer = watched.peer(1);
    let data_that_nobody_asked_for = Frame::new(opcode::DATA_OUT).word(16, 0x1234).word(20, 0x77);
    for _ in 0..5000 {
        peer.send(&data_that_nobody_asked_for);
    }
    (0..5000).for_each(|_| drop(peer.expect(opcode::REJECT)));
    let lines = watched.target.log().lines().count();
    assert!(lines < 200, "{lines} lines");
    watched.finish();
}

#[test]
fn writes_awaiting_data_do_not_block_other_sessions() {
    let watched = WatchedTarget::new();
    let mut peers: Vec<Peer> = (1..=4).map(|isid| watched.peer(isid)).collect();
    for peer in &mut peers {
        for number in 0..64_u32 {
            let frame = peer.command_frame(LUN, &rw10(0x2a, number * 2048, 2048), 0xa1, 1 << 20);
            peer.send(&frame);
        }
    }
    // Another session writes to the same unit meanwhile.
    let mut other = watched.peer(9);
    assert_eq!(other.write_blocks(LUN, 0, &[5; 4096], 512).status, 0);
    assert_eq!(other.read_blocks(LUN, 0, 8, 512).data, [5; 4096]);
    watched.finish();
}

#[test]
fn commands_beyond_window_are_ignored() {
    let watched = WatchedTarget::new();
    let mut peer = watched.peer(1);
    for _ in 0..10_000 {
        let frame = peer.command_frame(LUN, &[0; 6], 0x81, 0);
        if !peer.send_what_fits(&frame) {
            break;
        }
    }
    let answered = peer.until_quiet().len();
    assert!((1..10_000).contains(&answered), "{answered} answers");
    watched.finish();
}
