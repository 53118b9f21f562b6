//! Tests the server over real sockets, with storage that stalls or fails. Checks which operations wait for
//! the storage and which do not.

mod aborts;
mod admission;
mod atomic;
mod backends;
mod batches;
mod connections;
mod copy;
mod direct_reads;
mod endings;
mod erase;
mod hung;
mod idle;
mod online;
mod portals;
mod reads;
mod scopes;
mod slow_links;
mod task_sets;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::login::target_side::Authentication;
use lunkeep_common::name::{IscsiName, Isid, PortalGroupTag};
use lunkeep_common::pdu::InitiatorHeader;
use lunkeep_target::backend::file::HostEnvironment;
use lunkeep_target::image::{Access, Disk, Environment, Format, MemoryFile};
use lunkeep_target::server::config::IoConfig;
use lunkeep_target::server::config::{
    AccessList, Announce, LoginPolicy, LunConfig, LunMap, PortalConfig, PortalGroups, ReservationConfig,
    ServerConfig, TargetConfig, UnitConfig,
};
use lunkeep_target::server::counters::Operation;
use lunkeep_target::server::{Server, StartError};
use lunkeep_target::store::MemoryParameters;
use lunkeep_tests::gated_disk::GatedDisk;
use lunkeep_tests::in_process::{InProcess, memory_disk, portal_config, server_config, target_config};
use lunkeep_tests::relay::{Passed, Relay};
use lunkeep_tests::unit;
use lunkeep_tests::wire::{Frame, Peer, login_request, opcode, rw10, text_keys};
use tokio::runtime::Builder;

const TARGET: &str = "iqn.2024-01.invalid.lunkeep:engine";
const BLOCK: usize = 512;
const GOOD: u8 = 0;
const CHECK_CONDITION: u8 = 2;

/// Starts a server with LUNs 0 and 1. Writes to a LUN stall until the test calls `open` on its `GatedDisk`.
fn serve() -> InProcess {
    serve_with(|_| {})
}

fn serve_with(change: impl FnOnce(&mut ServerConfig)) -> InProcess {
    serve_with_io(IoConfig::default(), change)
}

fn serve_with_io(io: IoConfig, change: impl FnOnce(&mut ServerConfig)) -> InProcess {
    // Use a single worker thread, so that code that blocks it on disk I/O hangs the whole server.
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let disks: Vec<_> = (0..2).map(|_| Arc::new(GatedDisk::new(memory_disk()))).collect();
    let mut config = config(&disks);
    change(&mut config);
    InProcess::start(runtime, config, io, disks)
}

fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let held = (0..30_000).any(|_| {
        std::thread::sleep(Duration::from_millis(2));
        holds()
    });
    assert!(held, "timed out waiting until {what}");
}

fn config(disks: &[Arc<GatedDisk>]) -> ServerConfig {
    let luns = disks
        .iter()
        .enumerate()
        .map(|(number, disk)| lun(u16::try_from(number).unwrap(), disk.clone()))
        .collect();
    server_config(vec![target_config(TARGET, luns)])
}

fn only(initiator: IscsiName, map: Option<LunMap>) -> LoginPolicy {
    LoginPolicy::new(Authentication::NotRequired, AccessList::Only([(initiator, map)].into()))
}

fn portal(announce: Option<Announce>) -> PortalConfig {
    PortalConfig { announce, ..portal_config(1) }
}

fn lun(number: u16, disk: Arc<dyn Disk>) -> LunConfig {
    let last = number.to_be_bytes()[1];
    let naa = vec![0x30, 0, 0, 0, 0, 0, 0, last];
    let device = unit::device(&*disk, naa, format!("TEST{number}"));
    let (reservations, parameters) = (ReservationConfig::in_memory(), Arc::new(MemoryParameters::default()));
    LunConfig::new(number, Arc::new(UnitConfig { device, disk, reservations, parameters }))
}

/// Sends a one-block WRITE with immediate data, and returns its task tag. The write stalls until the test
/// opens the LUN's `GatedDisk`.
fn begin_write(peer: &mut Peer, lun: u8, lba: u32) -> u32 {
    let tag = peer.tag;
    let frame = peer.command_frame(lun, &rw10(0x2a, lba, 1), 0xa1, 512).data(vec![0xee; BLOCK]);
    peer.send(&frame);
    tag
}

fn send_tmf(peer: &mut Peer, function: u8, lun: u8, referenced: u32) -> u32 {
    let tag = 0x7000 + peer.tag;
    let frame = Frame::new(opcode::TASK_MANAGEMENT | 0x40)
        .flags(0x80 | function)
        .put(9, &[lun])
        .word(16, tag)
        .word(20, referenced)
        .word(24, peer.cmd_sn)
        .word(28, peer.exp_stat_sn);
    peer.send(&frame);
    tag
}

fn tmf_result(peer: &mut Peer, tag: u32) -> u8 {
    let frame = peer.expect(opcode::TASK_MANAGEMENT_RESPONSE);
    assert_eq!(frame.word_at(16), tag);
    peer.exp_stat_sn = frame.word_at(24).wrapping_add(1);
    frame.bhs[2]
}

/// Asserts that no response arrives during a hundred pings. Responses are sent in completion order, and
/// `ping` fails on any other PDU.
fn assert_no_response(peer: &mut Peer) {
    (0..100).for_each(|_| peer.ping());
}

#[test]
fn abort_drains_write_and_suppresses_response() {
    let server = serve();
    let mut peer = server.login(1);
    let task = begin_write(&mut peer, 0, 0);
    server.disks[0].await_writes(1);
    let abort = send_tmf(&mut peer, 1, 0, task);
    assert_no_response(&mut peer);
    server.disks[0].open();
    assert_eq!(tmf_result(&mut peer, abort), 0, "function complete");
    assert_eq!(server.disks[0].passed(), 1);
    peer.ping();
}

#[test]
fn lun_reset_drains_and_notifies_all_sessions() {
    let server = serve();
    let (mut owner, mut other) = (server.login(1), server.login(2));
    begin_write(&mut owner, 0, 0);
    begin_write(&mut other, 0, 8);
    server.disks[0].await_writes(2);
    let reset = send_tmf(&mut other, 5, 0, u32::MAX);
    assert_no_response(&mut other);
    server.disks[0].open();
    assert_eq!(tmf_result(&mut other, reset), 0);
    assert_eq!(server.disks[0].passed(), 2);
    for peer in [&mut owner, &mut other] {
        let answer = peer.command_in(0, &[0; 6], 0);
        assert_eq!((answer.status, answer.sense_code()), (CHECK_CONDITION, Some((6, 0x29, 3))));
        assert_eq!(peer.command_in(0, &[0; 6], 0).status, GOOD);
        assert_eq!(peer.command_in(1, &[0; 6], 0).status, GOOD, "the reset also affected LUN 1");
    }
}

#[test]
fn logout_waits_for_writes() {
    let server = serve();
    let mut peer = server.login(1);
    begin_write(&mut peer, 0, 0);
    server.disks[0].await_writes(1);
    let logout =
        Frame::new(opcode::LOGOUT | 0x40).word(16, 99).word(24, peer.cmd_sn).word(28, peer.exp_stat_sn);
    peer.send(&logout);
    assert_no_response(&mut peer);
    server.disks[0].open();
    assert_eq!(peer.expect(opcode::LOGOUT_RESPONSE).bhs[2], 0);
    assert_eq!(server.disks[0].passed(), 1);
    assert!(peer.until_closed().is_empty());
}

#[test]
fn initiator_reports_timeout_only_after_abort_completes() {
    use lunkeep_initiator::iscsi::engine::{Config, Error, Identity, Initiator};
    use lunkeep_initiator::iscsi::session::{TaskFailure, Timing};
    let server = serve();
    let relay = Relay::to(server.portal());
    let identity =
        Identity { name: "iqn.2024-01.invalid:a".parse().unwrap(), isid: Isid([0x80, 0, 0, 0, 0, 9]) };
    let mut config = Config::new(identity).unwrap();
    config.timing = Timing { command: Duration::from_secs(2), ..Timing::default() };
    let portal = relay.portal().to_string().parse().unwrap();
    server.runtime.block_on(async {
        let session = Initiator::new(config).login(&portal, &TARGET.parse().unwrap()).await.unwrap();
        let lun = session.lun(lunkeep_common::scsi::Lun(0));
        lun.ready().await.unwrap();
        let write = tokio::spawn(async move { lun.write(0, vec![0xee; BLOCK].into(), 512).await });
        let asked = |passed: Vec<Passed>| {
            let abort = |p: &Passed| matches!(p, Passed::Request(InitiatorHeader::TaskManagementRequest(_)));
            passed.iter().any(abort)
        };
        while !asked(relay.passed()) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        // The target reads a connection in order, so it has the abort once it has answered a later command.
        session.lun(lunkeep_common::scsi::Lun::from_number(1).unwrap()).ready().await.unwrap();
        assert!(!write.is_finished(), "the write completed before the abort did");
        server.disks[0].open();
        let failure = write.await.unwrap().unwrap_err();
        assert_eq!(server.disks[0].passed(), 1);
        assert!(
            matches!(failure, Error::Task { failure: TaskFailure::TimedOut { sent: true }, .. }),
            "{failure}"
        );
    });
}

#[test]
fn abort_task_is_rejected_if_write_outlasts_drain_timeout() {
    let server = serve_with(|config| config.settings.drain_timeout = Duration::from_millis(50));
    let mut peer = server.login(1);
    let task = begin_write(&mut peer, 0, 0);
    server.disks[0].await_writes(1);
    let abort = send_tmf(&mut peer, 1, 0, task);
    assert_eq!(tmf_result(&mut peer, abort), 255, "function rejected");
    assert_eq!(server.disks[0].passed(), 0);
}

#[test]
fn stalled_write_does_not_block_reads_or_other_luns() {
    let server = serve();
    server.disks[1].open();
    let mut peer = server.login(1);
    begin_write(&mut peer, 0, 0);
    server.disks[0].await_writes(1);
    assert_eq!(peer.read_blocks(0, 100, 8, 512).data, vec![0; 8 * BLOCK]);
    assert_eq!(peer.write_blocks(1, 0, &[5; 4 * BLOCK], BLOCK).status, GOOD);
    assert_eq!(peer.read_blocks(1, 0, 4, 512).data, vec![5; 4 * BLOCK]);
}

#[test]
fn stalled_lun_does_not_exhaust_session_memory() {
    const MIB: u32 = 1 << 20;
    let server = serve_with(|config| {
        config.settings.session_buffer_bytes = 4 * MIB;
        config.settings.session.solicited_bytes_max = (4 * MIB).into();
    });
    server.disks[1].open();
    server.disks[0].hold_reads();
    let mut peer = server.login(1);
    let data = vec![5; MIB as usize];
    for _ in 0..8 {
        for (operation, flags) in [(0x2a, 0xa1), (0x28, 0xc1)] {
            let stalled = peer.command_frame(0, &rw10(operation, 0, 2048), flags, MIB);
            peer.send(&stalled);
        }
    }
    for _ in 0..2 {
        // `write_blocks` also sends the data for any R2Ts of the stalled writes to LUN 0.
        assert_eq!(peer.write_blocks(1, 0, &data, BLOCK).status, GOOD);
        assert!(peer.read_blocks(1, 0, 2048, 512).data == data);
    }
}

#[test]
fn write_completes_when_batched_with_write_to_stalled_lun() {
    let server = serve();
    server.disks[1].open();
    let mut peer = server.login(1);
    let mut frame = |lun| {
        let tag = peer.tag;
        (tag, peer.command_frame(lun, &rw10(0x2a, 0, 1), 0xa1, 512).data(vec![0xee; BLOCK]))
    };
    let ((_, stalled), (tag, other)) = (frame(0), frame(1));
    let digests = peer.digests;
    peer.send_bytes(&[stalled.bytes(digests), other.bytes(digests)].concat());
    assert_eq!(peer.expect(opcode::SCSI_RESPONSE).word_at(16), tag);
}

#[test]
fn logins_and_reservations_work_with_all_luns_stalled() {
    let server = serve();
    let (mut first, mut second) = (server.login(1), server.login(2));
    begin_write(&mut first, 0, 0);
    begin_write(&mut second, 1, 0);
    server.disks.iter().for_each(|disk| disk.await_writes(1));
    let mut third = server.login(3);
    for peer in [&mut first, &mut second, &mut third] {
        peer.ping();
        let key: Vec<u8> = [[0; 8], 7_u64.to_be_bytes(), [0; 8]].concat();
        assert_eq!(peer.command_out(0, &[0x5f, 0, 0, 0, 0, 0, 0, 0, 24, 0], &key).status, GOOD, "REGISTER");
    }
    let task = begin_write(&mut third, 0, 8);
    server.disks[0].await_writes(2);
    server.disks[0].open();
    let abort = send_tmf(&mut third, 1, 0, task);
    while third.receive().expect("the session lives").word_at(16) != abort {}
}

#[test]
fn failed_medium_affects_only_its_lun() {
    let server = serve();
    server.disks.iter().for_each(|disk| disk.open());
    let mut peer = server.login(1);
    server.disks[0].break_medium();
    let read = peer.read_blocks(0, 0, 1, 512);
    assert_eq!((read.status, read.sense_code()), (CHECK_CONDITION, Some((3, 0x11, 0))));
    let write = peer.write_blocks(0, 0, &[1; BLOCK], BLOCK);
    assert_eq!((write.status, write.sense_code()), (CHECK_CONDITION, Some((3, 0x0c, 0))));
    assert_eq!(peer.write_blocks(1, 0, &[1; BLOCK], BLOCK).status, GOOD);
}

#[test]
fn large_reads_complete_within_session_buffers() {
    let server = serve_with(|config| config.settings.session_buffer_bytes = 1 << 20);
    let mut peer = server.login(1);
    for number in 0..16 {
        let frame = peer.command_frame(0, &rw10(0x28, number * 16, 2048), 0xc1, 1 << 20);
        peer.send(&frame);
    }
    let mut bytes = 0;
    let mut statuses = 0;
    while statuses < 16 {
        let frame = peer.expect(opcode::DATA_IN);
        bytes += frame.data.len();
        statuses += usize::from(frame.bhs[1] & 1);
    }
    assert_eq!(bytes, 16 << 20);
}

#[test]
fn large_read_completes_on_otherwise_idle_connection() {
    // Use a long ping interval, because a ping would wake a stuck connection before the test's read times
    // out.
    let server = serve_with(|config| config.settings.session.ping_interval = Duration::from_secs(3600));
    let mut peer = server.login(1);
    for round in 0..30 {
        let blocks = (16 << 20) / 512;
        assert_eq!(peer.read16(0, 0, blocks, 512).data.len(), 16 << 20, "round {round}");
    }
}

#[test]
fn discovery_uses_announced_address_and_access_list() {
    let hidden: IscsiName = "iqn.2024-01.invalid.lunkeep:hidden".parse().unwrap();
    let server = serve_with(|config| {
        config.portals = vec![portal(Some(Announce { host: "storage.example".into(), port: Some(13260) }))];
        let friend = "iqn.2024-01.invalid.lunkeep:friend".parse().unwrap();
        config.targets.push(TargetConfig::new(hidden.clone(), Vec::new(), only(friend, None)));
    });
    let mut peer = Peer::connect(server.portal());
    let keys = [("InitiatorName", lunkeep_tests::wire::INITIATOR), ("SessionType", "Discovery")];
    peer.send(&login_request(0x87, 1, &keys));
    let answer = peer.receive().unwrap();
    assert_eq!((answer.opcode(), answer.bhs[36]), (opcode::LOGIN_RESPONSE, 0));
    let exp_stat_sn = answer.word_at(24).wrapping_add(1);
    let ask = Frame::new(opcode::TEXT | 0x40)
        .word(16, 5)
        .word(20, u32::MAX)
        .word(24, 1)
        .word(28, exp_stat_sn)
        .data(*b"SendTargets=All\0");
    peer.send(&ask);
    let listing = text_keys(&peer.expect(opcode::TEXT_RESPONSE).data);
    let expected = [("TargetName", TARGET), ("TargetAddress", "storage.example:13260,1")];
    assert_eq!(listing, expected.map(|(key, value)| (key.to_owned(), value.to_owned())));
    let refused = Peer::login_with(server.portal(), hidden.as_str(), 2, &[]).map(drop).unwrap_err();
    assert_eq!((refused.class, refused.detail), (2, 2), "authorization failure");
}

#[test]
fn initiator_lun_map_renumbers_and_hides_luns() {
    let server = serve_with(|config| {
        let map = BTreeMap::from([(7, 1)]);
        let initiator = lunkeep_tests::wire::INITIATOR.parse().unwrap();
        config.targets[0].logins = only(initiator, Some(map));
    });
    server.disks[1].open();
    let mut peer = Peer::login(server.portal(), TARGET, 1);
    assert!(peer.is_ready(7));
    assert_eq!(peer.write_blocks(7, 0, &[3; BLOCK], BLOCK).status, GOOD);
    assert_eq!(server.disks[1].passed(), 1);
    let absent = peer.command_in(0, &[0; 6], 0);
    assert_eq!((absent.status, absent.sense_code()), (CHECK_CONDITION, Some((5, 0x25, 0))));
    let luns = peer.command_in(7, &[0xa0, 0, 0, 0, 0, 0, 0, 0, 0, 64, 0, 0], 64);
    assert_eq!(luns.data, [0, 0, 0, 8, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0]);
}

#[test]
fn bind_error_names_the_port() {
    let server = serve();
    let again = |config: &mut ServerConfig| config.portals[0].listen = server.portal();
    let mut second = config(&[]);
    again(&mut second);
    let error = server.runtime.block_on(Server::start(second)).unwrap_err();
    assert!(matches!(&error, StartError::Bind { address, .. } if *address == server.portal()), "{error}");
    assert!(error.to_string().contains(&server.portal().to_string()), "{error}");
}

#[test]
fn cold_reset_closes_all_sessions() {
    let server = serve();
    let (mut one, mut two) = (server.login(1), server.login(2));
    let reset = send_tmf(&mut one, 7, 0, u32::MAX);
    assert_eq!(tmf_result(&mut one, reset), 0);
    for peer in [&mut one, &mut two] {
        let last = peer.until_closed();
        assert!(
            last.iter().any(|frame| frame.opcode() == opcode::ASYNC_MESSAGE && frame.bhs[36] == 3),
            "{last:?}"
        );
    }
    assert!(Peer::login(server.portal(), TARGET, 1).is_ready(0));
}
