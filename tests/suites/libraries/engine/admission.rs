//! The memory budget and the I/O limits are enforced, but do not delay fences or aborts.

use std::num::NonZeroU64;

use lunkeep_target::limits::MEMORY_BUDGET_MIN;
use lunkeep_target::server::ServerHandle;
use lunkeep_target::server::config::IoLimits;

use super::*;

const RESERVATION_CONFLICT: u8 = 0x18;
const PREEMPT: u8 = 4;
const MIB: u32 = 1 << 20;

fn with_budget(bytes: u64) -> (InProcess, ServerHandle) {
    let mut io = IoConfig::default();
    io.memory_budget = bytes;
    let server = serve_with_io(io, |config| config.settings.sessions_max = 32);
    let handle = server.handle();
    (server, handle)
}

/// PERSISTENT RESERVE OUT for a Write Exclusive, Registrants Only reservation on LUN 0.
fn reserve_out(peer: &mut Peer, action: u8, key: u64, other: u64) -> u8 {
    let list = [key.to_be_bytes(), other.to_be_bytes(), [0; 8]].concat();
    peer.command_out(0, &[0x5f, action, 5, 0, 0, 0, 0, 0, 24, 0], &list).status
}

/// Sessions that each queue 96 commands and then stall.
fn stalled(server: &InProcess, count: u16, frame: impl Fn(&mut Peer) -> Frame) -> Vec<Peer> {
    let stall = |isid| {
        let mut peer = server.login(100 + isid);
        for _ in 0..96 {
            let frame = frame(&mut peer);
            peer.send(&frame);
        }
        peer
    };
    let peers = (0..count).map(stall).collect();
    let handle = server.handle();
    let arrived = |session: &&lunkeep_target::server::SessionStatus| session.tasks >= 64;
    wait_until("the commands have arrived", || {
        handle.sessions().iter().filter(arrived).count() == usize::from(count)
    });
    peers
}

fn long_read(peer: &mut Peer) -> Frame {
    peer.command_frame(0, &rw10(0x28, 0, 2048), 0xc1, MIB)
}

fn long_write(peer: &mut Peer) -> Frame {
    peer.command_frame(0, &rw10(0x2a, 0, 2048), 0xa1, MIB)
}

#[test]
fn stalled_sessions_stay_within_budget() {
    for frame in [long_read, long_write] {
        let (server, handle) = with_budget(MEMORY_BUDGET_MIN);
        server.disks[0].open();
        let peers = stalled(&server, 10, frame);
        let mut other = server.login(1);
        assert_eq!(other.write_blocks(0, 0, &vec![5; MIB as usize], BLOCK).status, GOOD);
        assert_eq!(other.read_blocks(0, 0, 2048, 512).data, vec![5; MIB as usize]);
        assert!((1..=MEMORY_BUDGET_MIN / 2).contains(&handle.memory().used), "{:?}", handle.memory());
        drop(peers);
        wait_until("the memory is returned", || handle.memory().used == 0);
    }
}

#[test]
fn negative_control_larger_budget_uses_more_memory() {
    for frame in [long_read, long_write] {
        let (server, handle) = with_budget(16 << 30);
        let _peers = stalled(&server, 10, frame);
        wait_until("memory use exceeds the minimum budget", || handle.memory().used > MEMORY_BUDGET_MIN);
    }
}

#[test]
fn r2t_is_delayed_until_memory_is_freed() {
    let (server, _) = with_budget(MEMORY_BUDGET_MIN);
    server.disks[0].open();
    let half_the_disk = |peer: &mut Peer| peer.command_frame(0, &rw10(0x2a, 0, 1 << 15), 0xa1, 16 * MIB);
    let mut holders = [1, 2, 4].map(|isid| server.login(isid));
    for holder in &mut holders {
        let write = half_the_disk(holder);
        holder.send(&write);
        holder.expect(opcode::R2T);
    }
    let mut waiting = server.login(3);
    let write = half_the_disk(&mut waiting);
    waiting.send(&write);
    assert_no_response(&mut waiting);
    drop(holders);
    waiting.expect(opcode::R2T);
}

#[test]
fn command_window_closes_when_unsolicited_data_fills_budget() {
    const LEN: u32 = 256 << 10;
    let (server, handle) = with_budget(MEMORY_BUDGET_MIN);
    // With full queues, these sessions would need twice the memory that is budgeted for unsolicited data.
    let login =
        |isid| Peer::login_with(server.portal(), TARGET, isid, &[("FirstBurstLength", "262144")]).unwrap();
    let mut peers: Vec<_> = (1..=8).map(login).collect();
    let fill = |peer: &mut Peer| {
        assert!(peer.is_ready(0));
        let mut sent = 0;
        // The disk is stalled, so the data of every write stays in the target's memory.
        while sent < 128 && peer.open_slots() > 0 {
            let write = peer.command_frame(0, &rw10(0x2a, 0, 512), 0xa1, LEN).data(vec![1; LEN as usize]);
            peer.send(&write);
            peer.ping();
            sent += 1;
        }
        sent
    };
    let sent: Vec<u64> = peers.iter_mut().map(fill).collect();
    assert_eq!(handle.memory().used, sent.iter().sum::<u64>() * u64::from(LEN));
    assert!(handle.memory().used <= MEMORY_BUDGET_MIN / 2 + 8 * 3 * u64::from(LEN), "{sent:?}");
    assert_eq!(reserve_out(&mut server.login(9), 0, 0, 1), GOOD);
    server.disks[0].open();
    for (peer, sent) in peers.iter_mut().zip(sent) {
        (0..sent).for_each(|_| assert_eq!(peer.expect(opcode::SCSI_RESPONSE).bhs[3], GOOD));
        assert!(sent > 0 && peer.open_slots() > 0);
    }
}

/// Returns a server whose LUN 0 has used up its bandwidth limit for the next eight minutes, a session that
/// holds the reservation, and the task tags of two throttled writes.
fn throttled() -> (InProcess, ServerHandle, Peer, [u32; 2]) {
    let (server, handle) = with_budget(MEMORY_BUDGET_MIN);
    server.disks.iter().for_each(|disk| disk.open());
    let mut limits = IoLimits::default();
    limits.bandwidth = NonZeroU64::new(1);
    handle.set_io_limits(&TARGET.parse().unwrap(), 0, limits).unwrap();
    let mut peer = server.login(1);
    assert_eq!([reserve_out(&mut peer, 0, 0, 1), reserve_out(&mut peer, 1, 1, 0)], [GOOD; 2]);
    assert_eq!(peer.read_blocks(0, 0, 1, 512).status, GOOD);
    let tags = [0, 1].map(|lba| begin_write(&mut peer, 0, lba));
    assert_no_response(&mut peer);
    (server, handle, peer, tags)
}

#[test]
fn io_limit_throttles_only_its_lun() {
    let (server, handle, mut peer, _) = throttled();
    assert_eq!(peer.write_blocks(1, 0, &[1; BLOCK], BLOCK).status, GOOD);
    assert_eq!(server.disks[0].passed(), 0);
    handle.set_io_limits(&TARGET.parse().unwrap(), 0, IoLimits::default()).unwrap();
    (0..2).for_each(|_| assert_eq!(peer.expect(opcode::SCSI_RESPONSE).bhs[3], GOOD));
}

#[test]
fn fence_cancels_throttled_writes() {
    let (server, handle, mut peer, _) = throttled();
    let mut other = server.login(2);
    assert_eq!([reserve_out(&mut other, 0, 0, 2), reserve_out(&mut other, PREEMPT, 2, 1)], [GOOD; 2]);
    (0..2).for_each(|_| assert_eq!(peer.expect(opcode::SCSI_RESPONSE).bhs[3], RESERVATION_CONFLICT));
    handle.set_io_limits(&TARGET.parse().unwrap(), 0, IoLimits::default()).unwrap();
    assert_eq!(other.read_blocks(0, 0, 2, 512).data, [0; 2 * BLOCK]);
}

#[test]
fn abort_cancels_throttled_write() {
    let (server, _, mut peer, [_, second]) = throttled();
    let abort = send_tmf(&mut peer, 1, 0, second);
    assert_eq!((tmf_result(&mut peer, abort), server.disks[0].passed()), (0, 0));
}

#[test]
fn lun_removal_completes_throttled_writes_despite_io_limit() {
    let (server, handle, _peer, _) = throttled();
    server.runtime.block_on(handle.remove_lun(&TARGET.parse().unwrap(), 0)).unwrap();
    assert_eq!(server.disks[0].passed(), 2);
}
