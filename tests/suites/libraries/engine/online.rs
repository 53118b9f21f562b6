//! Online changes: adding and removing LUNs and targets, growing and replacing media, and ending sessions.
//! Affected initiators are notified, and others are undisturbed.

use std::io::IoSlice;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use lunkeep_common::name::Tsih;
use lunkeep_target::backend::SwappableDisk;
use lunkeep_target::device::MediumChange;
use lunkeep_target::server::{ChangeError, LoggedOut, RemovedLun, SessionSelector};

use super::*;

const LUNS_CHANGED: (u8, u8, u8) = (6, 0x3f, 0x0e);
const INQUIRY_CHANGED: (u8, u8, u8) = (6, 0x3f, 0x03);
const CAPACITY_CHANGED: (u8, u8, u8) = (6, 0x2a, 0x09);
const MEDIUM_CHANGED: (u8, u8, u8) = (6, 0x28, 0x00);
const POWER_ON: (u8, u8, u8) = (6, 0x29, 0x00);
const LUN_NOT_SUPPORTED: (u8, u8, u8) = (5, 0x25, 0x00);
const BECOMING_READY: (u8, u8, u8) = (2, 0x04, 0x01);
const NO_MEDIUM: (u8, u8, u8) = (2, 0x3a, 0x00);
const OTHER: &str = "iqn.2024-01.invalid.lunkeep:other";

/// Changes the medium of LUN 2.
fn change_medium(
    server: &InProcess,
    change: MediumChange,
    work: impl FnOnce(&dyn Disk) -> Result<(), String> + Send + 'static,
) -> Result<(), ChangeError> {
    server.runtime.block_on(server.handle().change_medium(&target(), 2, change, work))
}

/// Swaps `disk` into LUN 2.
fn swap_medium(
    server: &InProcess,
    medium: &Arc<SwappableDisk>,
    change: MediumChange,
    disk: Arc<dyn Disk>,
) -> Result<(), ChangeError> {
    let medium = medium.clone();
    change_medium(server, change, move |_| {
        let work = |_: Arc<dyn Disk>| (Some(disk), Ok::<_, String>(()));
        medium.exchange(Duration::from_secs(30), work).map_err(|error| error.to_string())
    })
}

/// A test server whose disks do not stall writes, with a swappable disk as LUN 2.
fn open_with_medium(removable: bool) -> (InProcess, Arc<SwappableDisk>) {
    let medium = Arc::new(SwappableDisk::new(memory_disk()));
    let disk: Arc<dyn Disk> = medium.clone();
    let server = serve_with(|config| {
        let mut config_of_it = lun(2, disk);
        Arc::get_mut(&mut config_of_it.unit).unwrap().device.removable = removable;
        config.targets[0].luns.push(config_of_it);
    });
    server.disks.iter().for_each(|disk| disk.open());
    (server, medium)
}

fn target() -> IscsiName {
    TARGET.parse().unwrap()
}

fn disk_of_size(len: u64) -> Arc<dyn Disk> {
    let env: Arc<dyn Environment> = Arc::new(HostEnvironment);
    Format::Raw.open(Arc::new(MemoryFile::with_len(len)), Access::ReadWrite, &env).unwrap()
}

/// The sense code of the next TEST UNIT READY.
fn sense(peer: &mut Peer, lun: u8) -> Option<(u8, u8, u8)> {
    peer.command_in(lun, &[0; 6], 0).sense_code()
}

fn report_luns(peer: &mut Peer) -> Vec<u8> {
    let mut cdb = [0; 12];
    (cdb[0], cdb[8]) = (0xa0, 1);
    let answer = peer.command_in(0, &cdb, 256);
    answer.data[8..].chunks(8).map(|lun| lun[1]).collect()
}

fn capacity(peer: &mut Peer, lun: u8) -> u64 {
    let data = peer.command_in(lun, &[0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0], 8).data;
    (u64::from(u32::from_be_bytes(data[..4].try_into().unwrap())) + 1) * 512
}

/// Starts a one-block WRITE without data, and returns its R2T.
fn begin_write_without_data(peer: &mut Peer, lun: u8) -> Frame {
    let frame = peer.command_frame(lun, &rw10(0x2a, 0, 1), 0xa1, 512);
    peer.send(&frame);
    peer.expect(opcode::R2T)
}

fn response(peer: &mut Peer) -> (u8, Option<(u8, u8, u8)>) {
    let frame = peer.expect(opcode::SCSI_RESPONSE);
    peer.exp_stat_sn = frame.word_at(24).wrapping_add(1);
    let sense = frame.data.get(2..).unwrap_or_default().to_vec();
    let answer = lunkeep_tests::wire::Answer { status: frame.bhs[3], data: Vec::new(), sense };
    (answer.status, answer.sense_code())
}

/// Serves `disk` as LUN 0 of another target.
fn other_target(config: &mut ServerConfig, disk: Arc<dyn Disk>) {
    config.targets.push(target_config(OTHER, vec![lun(0, disk)]));
}

#[test]
fn added_lun_appears_with_unit_attention() {
    let server = serve_with(|config| other_target(config, memory_disk()));
    server.disks.iter().for_each(|disk| disk.open());
    let mut peers = [server.login(1), server.login(2)];
    let mut stranger = Peer::login(server.portal(), OTHER, 1);
    assert!(stranger.is_ready(0));
    server.runtime.block_on(server.handle().add_lun(&target(), lun(5, memory_disk()))).unwrap();
    for peer in &mut peers {
        assert_eq!(sense(peer, 0), Some(LUNS_CHANGED));
        assert_eq!(sense(peer, 5), Some(POWER_ON), "the new LUN must report a power-on");
        assert_eq!(report_luns(peer), [0, 1, 5]);
        assert_eq!(sense(peer, 1), None, "REPORT LUNS must clear the unit attention on all LUNs");
        assert_eq!(sense(peer, 5), None);
        assert_eq!(peer.write_blocks(5, 0, &[7; BLOCK], BLOCK).status, GOOD);
    }
    assert_eq!(sense(&mut stranger, 0), None, "another target's session was affected");
    let twice =
        server.runtime.block_on(server.handle().add_lun(&target(), lun(5, memory_disk()))).unwrap_err();
    assert!(matches!(twice, ChangeError::Refused(StartError::DuplicateLun { number: 5, .. })), "{twice}");
}

#[test]
fn removed_lun_vanishes_with_unit_attention() {
    let server = serve();
    server.disks.iter().for_each(|disk| disk.open());
    let mut peers = [server.login(1), server.login(2)];
    let removed = server.runtime.block_on(server.handle().remove_lun(&target(), 1)).unwrap();
    assert_eq!(removed, RemovedLun { last: true });
    for peer in &mut peers {
        assert_eq!(sense(peer, 1), Some(LUN_NOT_SUPPORTED));
        assert_eq!(peer.write_blocks(1, 0, &[7; BLOCK], BLOCK).sense_code(), Some(LUN_NOT_SUPPORTED));
        let inquiry = peer.command_in(1, &[0x12, 0, 0, 0, 96, 0], 96);
        assert_eq!(inquiry.data[0], 0x7f, "INQUIRY must report that the LUN does not exist");
        assert_eq!(sense(peer, 0), Some(LUNS_CHANGED));
        assert_eq!(report_luns(peer), [0]);
        assert_eq!(sense(peer, 0), None);
    }
    assert_eq!(server.disks[1].passed(), 0);
    let again = server.runtime.block_on(server.handle().remove_lun(&target(), 1)).unwrap_err();
    assert!(matches!(again, ChangeError::NoLun(_, 1)), "{again}");
    server.runtime.block_on(server.handle().add_lun(&target(), lun(1, server.disks[1].clone()))).unwrap();
    assert_eq!(sense(&mut peers[0], 1), Some(POWER_ON));
}

#[test]
fn pipelined_writes_all_get_unit_attention_after_lun_is_replaced() {
    let server = serve();
    server.disks.iter().for_each(|disk| disk.open());
    let mut peer = server.login(1);
    let change = async {
        server.handle().remove_lun(&target(), 0).await.unwrap();
        server.handle().remove_lun(&target(), 1).await.unwrap();
        server.handle().add_lun(&target(), lun(0, server.disks[1].clone())).await.unwrap();
    };
    server.runtime.block_on(change);
    for asc in [POWER_ON, LUNS_CHANGED] {
        // Send all eight writes before reading the first response.
        for lba in 0..8 {
            begin_write(&mut peer, 0, lba);
        }
        (0..8).for_each(|_| assert_eq!(response(&mut peer), (CHECK_CONDITION, Some(asc))));
    }
    assert_eq!(server.disks[1].passed(), 0);
    assert_eq!(
        peer.write_blocks(0, 0, &[1; BLOCK], BLOCK).status,
        GOOD,
        "writes must succeed after the unit attentions"
    );
}

#[test]
fn lun_removal_drains_running_writes_and_fails_writes_awaiting_data() {
    let server = serve();
    let mut peer = server.login(1);
    let mut other = server.login(2);
    begin_write(&mut peer, 0, 0);
    server.disks[0].await_writes(1);
    let asks = begin_write_without_data(&mut other, 0);
    let handle = server.handle();
    let removal = server.runtime.spawn(async move { handle.remove_lun(&target(), 0).await });
    // The LUN is already hidden while the removal drains.
    while sense(&mut peer, 0) != Some(LUN_NOT_SUPPORTED) {}
    assert_no_response(&mut peer);
    assert!(!removal.is_finished(), "the removal did not wait for the write in flight");
    other.give(&asks, &[1; BLOCK]);
    assert_eq!(response(&mut other), (CHECK_CONDITION, Some(LUN_NOT_SUPPORTED)));
    server.disks[0].open();
    assert_eq!(response(&mut peer), (GOOD, None), "the write in flight must succeed");
    server.runtime.block_on(removal).unwrap().unwrap();
    assert_eq!(server.disks[0].passed(), 1, "only the write in flight may reach the disk");
    for peer in [&mut peer, &mut other] {
        assert_eq!(peer.write_blocks(0, 0, &[1; BLOCK], BLOCK).sense_code(), Some(LUN_NOT_SUPPORTED));
    }
    assert_eq!(server.disks[0].passed(), 1);
}

#[test]
fn lun_removal_reports_still_busy_on_drain_timeout() {
    let server = serve_with(|config| config.settings.drain_timeout = Duration::from_millis(50));
    let mut peer = server.login(1);
    begin_write(&mut peer, 0, 0);
    server.disks[0].await_writes(1);
    let late = server.runtime.block_on(server.handle().remove_lun(&target(), 0)).unwrap_err();
    assert!(matches!(late, ChangeError::StillBusy { number: 0, .. }), "{late}");
    server.disks[0].open();
    assert_eq!(response(&mut peer), (GOOD, None));
}

#[test]
fn abort_task_waits_for_write_on_lun_being_removed() {
    let server = serve();
    let mut peer = server.login(1);
    let task = begin_write(&mut peer, 0, 0);
    server.disks[0].await_writes(1);
    let handle = server.handle();
    let removal = server.runtime.spawn(async move { handle.remove_lun(&target(), 0).await });
    while sense(&mut peer, 0) != Some(LUN_NOT_SUPPORTED) {}
    let abort = send_tmf(&mut peer, 1, 0, task);
    assert_no_response(&mut peer);
    server.disks[0].open();
    assert_eq!(tmf_result(&mut peer, abort), 0);
    server.runtime.block_on(removal).unwrap().unwrap();
    assert_eq!(server.disks[0].passed(), 1);
    peer.ping();
}

#[test]
fn grown_lun_raises_unit_attention_and_serves_new_blocks() {
    let (server, medium) = open_with_medium(false);
    let mut peers = [server.login(1), server.login(2)];
    peers.iter_mut().for_each(|peer| assert!(peer.is_ready(2)));
    assert_eq!(peers[0].write_blocks(2, 0, &[3; BLOCK], BLOCK).status, GOOD);
    let new = disk_of_size(32 << 20);
    new.write_at(&[IoSlice::new(&[3; BLOCK])], 0).unwrap();
    swap_medium(&server, &medium, MediumChange::Same, new).unwrap();
    for peer in &mut peers {
        assert_eq!(sense(peer, 2), Some(CAPACITY_CHANGED));
        assert_eq!(sense(peer, 2), None, "unexpected second unit attention");
        assert_eq!(capacity(peer, 2), 32 << 20);
        assert_eq!(peer.read_blocks(2, (32 << 11) - 1, 1, 512).status, GOOD);
        assert_eq!(peer.read_blocks(2, 0, 1, 512).data, [3; BLOCK]);
        assert_eq!((sense(peer, 0), sense(peer, 1)), (None, None), "other LUNs were affected");
    }
}

#[test]
fn failed_medium_change_has_no_effect() {
    let (server, _medium) = open_with_medium(false);
    let mut peer = server.login(1);
    assert!(peer.is_ready(2));
    let error = change_medium(&server, MediumChange::Same, |_| Err("no".into())).unwrap_err();
    assert!(error.to_string().ends_with("LUN 2: no"), "{error}");
    assert_eq!((sense(&mut peer, 2), capacity(&mut peer, 2)), (None, 16 << 20));
}

#[test]
fn inserting_medium_requires_eject_and_raises_unit_attention() {
    let (server, medium) = open_with_medium(true);
    let mut peers = [server.login(1), server.login(2)];
    peers.iter_mut().for_each(|peer| assert!(peer.is_ready(2)));
    let insert =
        |server: &InProcess| swap_medium(server, &medium, MediumChange::Loaded, disk_of_size(8 << 20));
    assert!(insert(&server).unwrap_err().to_string().contains("not ejected"));
    assert_eq!(
        peers[0].command_in(2, &[0x1e, 0, 0, 0, 1, 0], 0).status,
        GOOD,
        "PREVENT ALLOW MEDIUM REMOVAL failed"
    );
    let eject = |force| server.runtime.block_on(server.handle().eject(&target(), 2, force));
    assert!(eject(false).unwrap_err().to_string().contains("prevents"));
    eject(true).unwrap();
    assert_eq!(sense(&mut peers[0], 2), Some(NO_MEDIUM));
    insert(&server).unwrap();
    for peer in &mut peers {
        assert_eq!(sense(peer, 2), Some(MEDIUM_CHANGED));
        assert_eq!((sense(peer, 2), capacity(peer, 2)), (None, 8 << 20));
    }
    let fixed = server.runtime.block_on(server.handle().eject(&target(), 0, true)).unwrap_err();
    assert!(fixed.to_string().contains("not served as removable"), "{fixed}");
}

#[test]
fn pending_write_does_not_reach_replacement_medium() {
    let (server, medium) = open_with_medium(false);
    let mut peer = server.login(1);
    assert!(peer.is_ready(2));
    assert_eq!(peer.write_blocks(2, 0, &[3; BLOCK], BLOCK).status, GOOD);
    let asks = begin_write_without_data(&mut peer, 2);
    let (begun, may_end) = (std::sync::mpsc::channel(), std::sync::mpsc::channel::<()>());
    let (handle, change) = (server.handle(), MediumChange::Replaced { force: true });
    let replacing = server.runtime.spawn(async move {
        let work = move |_: &dyn Disk| {
            medium
                .exchange(Duration::from_secs(30), |_| {
                    begun.0.send(()).unwrap();
                    may_end.1.recv().unwrap();
                    (Some(disk_of_size(16 << 20)), Ok::<_, String>(()))
                })
                .map_err(|error| error.to_string())
        };
        handle.change_medium(&target(), 2, change, work).await
    });
    begun.1.recv().unwrap();
    assert_eq!(sense(&mut server.login(7), 2), Some(POWER_ON));
    peer.give(&asks, &[9; BLOCK]);
    assert_eq!(response(&mut peer), (CHECK_CONDITION, Some(BECOMING_READY)));
    assert_eq!(sense(&mut peer, 2), Some(BECOMING_READY));
    may_end.0.send(()).unwrap();
    server.runtime.block_on(replacing).unwrap().unwrap();
    assert_eq!(sense(&mut peer, 2), Some(MEDIUM_CHANGED));
    assert_eq!(peer.read_blocks(2, 0, 1, 512).data, [0; BLOCK], "the new medium must be blank");
}

#[test]
fn replacing_medium_of_reserved_lun_is_refused_without_force() {
    let (server, _medium) = open_with_medium(false);
    let mut peer = server.login(1);
    assert!(peer.is_ready(2));
    assert_eq!(peer.command_in(2, &[0x16, 0, 0, 0, 0, 0], 0).status, GOOD, "RESERVE(6)");
    let replace = |force| change_medium(&server, MediumChange::Replaced { force }, |_| Ok(()));
    assert!(replace(false).unwrap_err().to_string().contains("reserved"));
    assert_eq!(sense(&mut peer, 2), None);
    replace(true).unwrap();
    assert_eq!(sense(&mut peer, 2), Some(MEDIUM_CHANGED));
}

#[test]
fn lun_removed_from_one_target_stays_available_in_other_target() {
    let shared = lun(5, memory_disk());
    let server = serve_with(|config| {
        config.targets[0].luns.push(shared.clone());
        other_target(config, memory_disk());
    });
    server.disks.iter().for_each(|disk| disk.open());
    let (mut peer, other) = (server.login(1), OTHER.parse::<IscsiName>().unwrap());
    assert!(peer.is_ready(5));
    let again = LunConfig::new(3, shared.unit.clone());
    server.runtime.block_on(server.handle().add_lun(&other, again)).unwrap();
    assert_eq!(sense(&mut peer, 5), Some(INQUIRY_CHANGED), "a new target port must raise a unit attention");
    assert_eq!(sense(&mut peer, 5), None);
    let ports = |peer: &mut Peer, lun| peer.command_in(lun, &[0x12, 1, 0x88, 1, 0, 0], 256).data;
    let both = ports(&mut peer, 5);
    assert!(both.windows(OTHER.len()).any(|part| part == OTHER.as_bytes()), "{both:02x?}");
    let mut elsewhere = Peer::login(server.portal(), OTHER, 1);
    assert!(elsewhere.is_ready(3));
    assert_eq!(elsewhere.write_blocks(3, 0, &[4; BLOCK], BLOCK).status, GOOD);
    let removed = server.runtime.block_on(server.handle().remove_lun(&target(), 5)).unwrap();
    assert_eq!(removed, RemovedLun { last: false });
    assert_eq!(sense(&mut peer, 5), Some(LUN_NOT_SUPPORTED));
    assert_eq!(sense(&mut elsewhere, 3), Some(INQUIRY_CHANGED));
    assert_eq!(elsewhere.read_blocks(3, 0, 1, 512).data, [4; BLOCK]);
    assert!(!ports(&mut elsewhere, 3).windows(TARGET.len()).any(|part| part == TARGET.as_bytes()));
}

#[test]
fn online_changes_do_not_disturb_other_io() {
    let (server, medium) = open_with_medium(true);
    let (stop, rounds) = (AtomicBool::new(false), AtomicU64::new(0));
    let mut bystander = server.login(9);
    assert!(bystander.is_ready(1));
    thread::scope(|scope| {
        let busy = scope.spawn(|| {
            let mut round = 0u32;
            while !stop.load(Ordering::SeqCst) {
                let data = vec![u8::try_from(round % 251).unwrap(); BLOCK];
                let written = bystander.write_blocks(1, round % 1000, &data, BLOCK);
                // The only error allowed is the unit attention REPORTED LUNS DATA HAS CHANGED, which is
                // expected because the test adds and removes LUNs.
                let luns_changed = written.sense_code() == Some(LUNS_CHANGED);
                assert!(written.status == GOOD || luns_changed, "{written:?}");
                if !luns_changed {
                    assert_eq!(bystander.read_blocks_again(1, round % 1000), data);
                }
                round += 1;
                rounds.fetch_add(1, Ordering::SeqCst);
            }
        });
        let wait_for_more = || {
            let seen = rounds.load(Ordering::SeqCst);
            while rounds.load(Ordering::SeqCst) < seen + 3 && !busy.is_finished() {
                thread::yield_now();
            }
        };
        for _ in 0..5 {
            let handle = server.handle();
            server.runtime.block_on(handle.add_lun(&target(), lun(6, memory_disk()))).unwrap();
            wait_for_more();
            server.runtime.block_on(handle.eject(&target(), 2, false)).unwrap();
            swap_medium(&server, &medium, MediumChange::Loaded, disk_of_size(16 << 20)).unwrap();
            wait_for_more();
            server.runtime.block_on(handle.remove_lun(&target(), 6)).unwrap();
            wait_for_more();
        }
        stop.store(true, Ordering::SeqCst);
        busy.join().unwrap();
    });
}

trait ReadAgain {
    /// Reads a block, retrying after a unit attention.
    fn read_blocks_again(&mut self, lun: u8, lba: u32) -> Vec<u8>;
}

impl ReadAgain for Peer {
    fn read_blocks_again(&mut self, lun: u8, lba: u32) -> Vec<u8> {
        loop {
            let read = self.read_blocks(lun, lba, 1, 512);
            match read.sense_code() {
                None => return read.data,
                told => assert_eq!(told, Some(LUNS_CHANGED)),
            }
        }
    }
}

#[test]
fn target_removal_requests_logout_then_drops_session() {
    let server = serve_with(|config| other_target(config, memory_disk()));
    server.disks.iter().for_each(|disk| disk.open());
    let mut peer = server.login(1);
    let mut stranger = Peer::login(server.portal(), OTHER, 1);
    assert!(stranger.is_ready(0));
    let removed = server.runtime.block_on(server.handle().remove_target(&target(), Some(0))).unwrap();
    assert_eq!(removed.last, [0, 1]);
    assert_eq!(removed.sessions, LoggedOut { dropped: 1, ..LoggedOut::default() });
    let events: Vec<u8> = peer.until_closed().iter().map(|frame| frame.bhs[36]).collect();
    assert_eq!(events, [1, 3], "logout requested, then the session is dropped (RFC 7143 11.9.1)");
    let refused = Peer::login_with(server.portal(), TARGET, 1, &[]).map(drop).unwrap_err();
    assert_eq!((refused.class, refused.detail), (2, 4), "target removed");
    assert_eq!(sense(&mut stranger, 0), None);
    let config = config(&server.disks).targets.remove(0);
    server.runtime.block_on(server.handle().add_target(config)).unwrap();
    let mut back = server.login(1);
    assert_eq!(back.write_blocks(0, 0, &[1; BLOCK], BLOCK).status, GOOD);
}

#[test]
fn session_that_logs_out_on_request_is_not_dropped() {
    let server = serve();
    let (mut peer, mut other) = (server.login(1), server.login(2));
    let (handle, tsih) = (server.handle(), Tsih(peer.tsih));
    let asked = server
        .runtime
        .spawn(async move { handle.request_logout(&SessionSelector::Session(tsih), Some(60)).await });
    let message = peer.expect(opcode::ASYNC_MESSAGE);
    assert_eq!(
        (message.bhs[36], &message.bhs[42..44]),
        (1, &[0, 60][..]),
        "expected a logout request with a 60 s deadline"
    );
    peer.exp_stat_sn = message.word_at(24).wrapping_add(1);
    peer.logout();
    let ended = server.runtime.block_on(asked).unwrap();
    assert_eq!(ended, LoggedOut { obeyed: 1, ..LoggedOut::default() });
    other.ping();
}
