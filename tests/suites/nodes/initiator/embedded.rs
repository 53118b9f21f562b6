//! `lunkeep_target::EmbeddedTarget`, used as in a user's test.

use std::io::ErrorKind;
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_initiator::block::{BlockDevice, Io};
use lunkeep_initiator::{Disk, Options};
use lunkeep_target::backend::Bytes;
use lunkeep_target::image::{Access, MemoryFile, raw};
use lunkeep_target::server::config::{
    CommandLimits, Identity, LogicalUnitConfig, LunConfig, ReservationConfig, TaskLimits, UnitConfig,
};
use lunkeep_target::server::faults::{Chance, Fault, FaultEffect, FaultOperation, SenseKey};
use lunkeep_target::server::shape_of;
use lunkeep_target::store::MemoryParameters;
use lunkeep_target::{EmbeddedBuilder, EmbeddedLun, EmbeddedTarget, PowerLoss};
use lunkeep_tests::process::{Daemon, TIMEOUT};
use lunkeep_tests::programs;
use lunkeep_tests::target::Folder;

use super::lun::write;
use super::restarts::open;

const READ: Io = Io::Read { offset: 512, len: 512 };
const SIZE: u64 = 16 << 20;
const SECRET: &str = "alice's secret";
const TARGET_SECRET: &str = "the target's secret";
const NODE_A: &str = "iqn.2026-11.org.example:a";
const NODE_B: &str = "iqn.2026-11.org.example:b";

fn options(folder: &Folder, url: &str) -> Options {
    Options::new(url).state_dir(folder.file("state"))
}

async fn open_disk(folder: &Folder, url: &str) -> Disk {
    options(folder, url).open().await.unwrap()
}

/// Reads through a session of its own, as a program does after a crash.
async fn read_anew(folder: &Folder, url: &str, offset: u64, len: u64) -> Bytes {
    let disk = open_disk(folder, url).await;
    let data = disk.read(offset, len).await.unwrap();
    disk.close().await;
    data
}

fn new_image(folder: &Folder, name: &str) -> String {
    let image = folder.name(name);
    programs!().target(["image", "create", &image, "--size", "16M"]).expect_success();
    image
}

/// Runs `lunkeep-initiator` on a LUN, and returns its output.
fn initiator(folder: &Folder, url: &str, command: &[&str], more: &[&str]) -> String {
    let state = folder.name("state");
    programs!().initiator([command, &[url, "--state", &state], more].concat()).expect_success()
}

/// The number of registrations of LUN 0.
fn registrations(target: &EmbeddedTarget) -> usize {
    target.server().targets()[0].luns[0].record.registrations.len()
}

/// Writes 4096 bytes each of ones, which are flushed, of twos with FUA, and of threes, which stay unflushed.
async fn write_three_ways(disk: &Disk) {
    disk.write(0, vec![1; 4096]).await.unwrap();
    disk.flush().await.unwrap();
    disk.write(8192, vec![3; 4096]).await.unwrap();
    disk.write_durable(4096, vec![2; 4096]).await.unwrap();
}

/// What [`write_three_ways`] leaves if its unflushed part holds `last`.
fn three_ways(last: u8) -> Vec<u8> {
    [[1; 4096], [2; 4096], [last; 4096]].concat()
}

#[tokio::test]
async fn memory_targets_are_independent() {
    let folder = Folder::new();
    let targets = [1 << 40, 1 << 20].map(|size| EmbeddedTarget::memory(size).unwrap());
    let (one, other) = (open(&folder, targets[0].url()).await, open(&folder, targets[1].url()).await);
    assert_eq!((one.geometry().size, other.geometry().size), (1 << 40, 1 << 20));
    assert_ne!(one.geometry().identity, other.geometry().identity);
    one.submit(write(512, vec![7; 512])).await.unwrap();
    assert_eq!(one.submit(READ).await.unwrap(), vec![7; 512]);
    assert_eq!(other.submit(READ).await.unwrap(), vec![0; 512]);
    assert_eq!(targets[0].server().sessions().len(), 1);
    let portal = targets[0].portal();
    drop(targets);
    assert_eq!(TcpStream::connect(portal).unwrap_err().kind(), ErrorKind::ConnectionRefused);
}

#[tokio::test]
async fn image_is_locked_until_target_is_dropped() {
    let folder = Folder::new();
    let image = folder.name("disk.vhdx");
    programs!().target(["image", "create", &image, "--size", "8M"]).expect_success();
    let target = EmbeddedTarget::image(&image).unwrap();
    let lun = open(&folder, target.url()).await;
    lun.submit(write(512, vec![7; 512])).await.unwrap();
    lun.close().await;
    assert!(EmbeddedTarget::image(&image).unwrap_err().to_string().contains("in use"));
    drop(target);
    let target = EmbeddedTarget::image(&image).unwrap();
    let again = open(&folder, target.url()).await;
    assert_eq!(again.geometry().identity, lun.geometry().identity);
    assert_eq!(again.submit(READ).await.unwrap(), vec![7; 512]);
}

#[tokio::test]
async fn example_program_serves_until_stdin_closes() {
    let (mut example, input) = Daemon::with_input(&mut Command::new(env!("CARGO_BIN_EXE_example-embedded")));
    let (folder, url) = (Folder::new(), example.wait_for_output(|lines| lines.first().cloned()));
    assert_eq!(open(&folder, &url).await.geometry().size, 64 << 20);
    drop(input);
    assert!(example.wait(TIMEOUT).is_some_and(|status| status.success()), "{example}");
}

#[test]
fn bad_sizes_and_missing_images_are_errors() {
    for size in [0, 1000] {
        assert_eq!(EmbeddedTarget::memory(size).unwrap_err().kind(), ErrorKind::InvalidInput);
    }
    let error = EmbeddedTarget::image("no/such.raw").unwrap_err();
    assert!(error.kind() == ErrorKind::NotFound && error.to_string().contains("no/such.raw"), "{error}");
}

#[test]
fn claim_epoch_keeps_increasing_after_pr_clear() {
    let (folder, target) = (Folder::new(), EmbeddedTarget::memory(16 << 20).unwrap());
    let state = folder.name("state");
    let run = |command: &[&str], more: &[&str]| {
        programs!().initiator([command, &[target.url(), "--state", &state], more].concat()).expect_success()
    };
    let epoch = || run(&["claim"], &["--", "sh", "-c", "echo $LUNKEEP_EPOCH"]);
    assert_eq!(epoch().trim(), "1");
    run(&["pr", "register"], &["--key", "0x1", "--ignore"]);
    run(&["pr", "clear"], &["--key", "0x1"]);
    assert_eq!(epoch().trim(), "2");
}

#[tokio::test]
async fn power_cut_loses_only_unflushed_writes_of_every_lun() {
    let folder = Folder::new();
    let mut builder = EmbeddedTarget::builder().memory(SIZE);
    for name in ["disk.raw", "disk.vhd", "disk.vhdx"] {
        builder = builder.image(new_image(&folder, name));
    }
    let target = builder.start().unwrap();
    let mut disks = Vec::new();
    for number in 0..4 {
        let disk = open_disk(&folder, &target.lun_url(number)).await;
        write_three_ways(&disk).await;
        assert_eq!(disk.read(0, 12288).await.unwrap(), three_ways(3));
        disks.push(disk);
    }
    let cut = target.cut_power().unwrap();
    assert_eq!(cut.sessions, 4);
    assert_eq!(cut.lost_blocks, 4 * 8);
    drop(disks);
    for number in 0..4 {
        assert_eq!(
            read_anew(&folder, &target.lun_url(number), 0, 12288).await,
            three_ways(0),
            "LUN {number}"
        );
    }
}

#[tokio::test]
async fn power_cut_through_the_server_handle_loses_writes_by_default() {
    let folder = Folder::new();
    let image = new_image(&folder, "disk.raw");
    for target in [EmbeddedTarget::memory(SIZE).unwrap(), EmbeddedTarget::image(image).unwrap()] {
        let disk = open_disk(&folder, target.url()).await;
        write_three_ways(&disk).await;
        let cut = target.server().cut_power(Duration::ZERO, false, Chance::ALWAYS).await.unwrap();
        assert_eq!(cut.lost_blocks, 8);
        drop(disk);
        assert_eq!(read_anew(&folder, target.url(), 0, 12288).await, three_ways(0));
    }
}

#[tokio::test]
async fn writer_learns_of_a_power_cut_at_its_next_flush() {
    let folder = Folder::new();
    let target = EmbeddedTarget::memory(SIZE).unwrap();
    let disk = open_disk(&folder, target.url()).await;
    disk.write(0, vec![1; 512]).await.unwrap();
    target.cut_power().unwrap();
    assert_eq!(disk.flush().await.unwrap_err().kind(), lunkeep_initiator::ErrorKind::WritesLost);
}

#[tokio::test]
async fn seed_chooses_the_blocks_of_a_partial_loss() {
    let folder = Folder::new();
    let mut outcomes = Vec::new();
    for seed in [7, 7, 8] {
        let target = EmbeddedTarget::memory(SIZE).unwrap();
        let disk = open_disk(&folder, target.url()).await;
        disk.write(0, vec![1; 128 * 512]).await.unwrap();
        let cut = target.cut_power_with(PowerLoss::some_blocks(0.5, seed)).unwrap();
        assert!((1..128).contains(&cut.lost_blocks), "{cut:?}");
        drop(disk);
        outcomes.push(read_anew(&folder, target.url(), 0, 128 * 512).await);
    }
    assert_eq!(outcomes[0], outcomes[1]);
    assert_ne!(outcomes[0], outcomes[2]);
}

#[tokio::test]
async fn full_cache_still_loses_its_newest_blocks() {
    let folder = Folder::new();
    let lun = EmbeddedLun::memory(SIZE).volatile_cache(4096);
    let target = EmbeddedTarget::builder().lun(lun).start().unwrap();
    let disk = open_disk(&folder, target.url()).await;
    disk.write(0, vec![1; 4096]).await.unwrap();
    disk.write(4096, vec![2; 4096]).await.unwrap();
    assert_eq!(target.cut_power().unwrap().lost_blocks, 8);
    drop(disk);
    assert_eq!(read_anew(&folder, target.url(), 0, 8192).await, [[1; 4096], [0; 4096]].concat());
}

#[tokio::test]
async fn zeroing_a_hole_does_not_push_writes_out_of_the_cache() {
    let folder = Folder::new();
    let lun = EmbeddedLun::memory(SIZE).volatile_cache(64 << 10);
    let target = EmbeddedTarget::builder().lun(lun).start().unwrap();
    let disk = open_disk(&folder, target.url()).await;
    disk.write_durable(1 << 20, vec![1; 4096]).await.unwrap();
    disk.write(0, vec![2; 4096]).await.unwrap();
    disk.write_zeroes(4096, SIZE - 4096).await.unwrap();
    assert_eq!(target.cut_power().unwrap().lost_blocks, 16);
    drop(disk);
    assert_eq!(read_anew(&folder, target.url(), 0, 4096).await, vec![0; 4096]);
    assert_eq!(read_anew(&folder, target.url(), 1 << 20, 4096).await, vec![1; 4096]);
}

/// This also shows that a LUN can be described with no type from an internal crate.
#[tokio::test]
async fn power_cut_is_refused_if_a_lun_could_lose_nothing() {
    let target = EmbeddedTarget::memory(SIZE).unwrap();
    let disk = raw::open_with_blocks(Arc::new(MemoryFile::with_len(SIZE)), Access::ReadWrite, 512).unwrap();
    let device = LogicalUnitConfig {
        identity: Identity {
            naa: vec![0x30, 1, 2, 3, 4, 5, 6, 7],
            serial: "1".into(),
            vendor: "TEST".into(),
            product: "DISK".into(),
            revision: "1".into(),
        },
        medium: shape_of(disk.geometry()),
        commands: CommandLimits::default(),
        tasks: TaskLimits { per_nexus: 64, total: 64 },
        task_aborted_status: false,
        removable: false,
        saved: None,
    };
    let parameters = Arc::new(MemoryParameters::default());
    let unit = UnitConfig { device, disk, reservations: ReservationConfig::in_memory(), parameters };
    target.cut_power().unwrap();
    target.server().add_lun(target.name(), LunConfig::new(1, Arc::new(unit))).await.unwrap();
    assert_eq!(target.cut_power().unwrap_err().kind(), ErrorKind::Unsupported);
}

#[test]
fn registrations_survive_without_a_runtime_unless_only_aptpl_counts() {
    let folder = Folder::new();
    let image = new_image(&folder, "disk.raw");
    for mut target in [EmbeddedTarget::memory(SIZE).unwrap(), EmbeddedTarget::image(image).unwrap()] {
        initiator(&folder, target.url(), &["pr", "register"], &["--key", "0x1", "--ignore"]);
        target.restart().unwrap();
        assert_eq!(registrations(&target), 1);
        target.cut_power().unwrap();
        assert_eq!(registrations(&target), 1);
        target.cut_power_with(PowerLoss::default().only_aptpl(true)).unwrap();
        assert_eq!(registrations(&target), 0);
    }
}

#[test]
fn claim_epoch_keeps_increasing_after_a_restart() {
    let folder = Folder::new();
    let mut target = EmbeddedTarget::memory(SIZE).unwrap();
    for epoch in ["1", "2"] {
        let output = initiator(&folder, target.url(), &["claim"], &["--", "sh", "-c", "echo $LUNKEEP_EPOCH"]);
        assert_eq!(output.trim(), epoch);
        target.restart().unwrap();
    }
}

#[tokio::test]
async fn restart_keeps_the_address_the_data_and_the_identity() {
    let folder = Folder::new();
    let image = new_image(&folder, "disk.vhdx");
    // The image comes first, so the target's name is the stored one.
    let mut target = EmbeddedTarget::builder().image(image).memory(SIZE).start().unwrap();
    for url in [target.lun_url(0), target.lun_url(1)] {
        let before = open(&folder, &url).await;
        before.submit(write(512, vec![7; 512])).await.unwrap();
        target.restart().unwrap();
        assert_eq!(target.cut_power().unwrap().lost_blocks, 0, "a stop makes all writes durable");
        let after = open(&folder, &url).await;
        assert_eq!(after.geometry().identity, before.geometry().identity);
        assert_eq!(after.submit(READ).await.unwrap(), vec![7; 512]);
        after.submit(write(512, vec![8; 512])).await.unwrap();
        assert_eq!(target.cut_power().unwrap().lost_blocks, 1, "the cache works after a restart");
    }
}

#[tokio::test]
async fn open_disk_continues_after_a_restart_which_ends_faults() {
    let folder = Folder::new();
    let mut target = EmbeddedTarget::memory(SIZE).unwrap();
    let disk = open_disk(&folder, target.url()).await;
    disk.write_durable(0, vec![7; 512]).await.unwrap();
    target.inject(failing_reads()).unwrap();
    assert!(disk.read(0, 512).await.is_err());
    target.restart().unwrap();
    assert_eq!(disk.read(0, 512).await.unwrap(), vec![7; 512]);
    assert_eq!(target.server().sessions().len(), 1);
}

#[test]
fn stopped_target_refuses_connections_and_keeps_its_ports() {
    let mut target = EmbeddedTarget::builder().memory(SIZE).portals(2).start().unwrap();
    target.stop().unwrap();
    target.stop().unwrap();
    for portal in target.portals() {
        assert_eq!(TcpStream::connect(portal).unwrap_err().kind(), ErrorKind::ConnectionRefused);
        assert_eq!(TcpListener::bind(portal).unwrap_err().kind(), ErrorKind::AddrInUse);
    }
    assert_eq!(target.cut_power().unwrap_err().kind(), ErrorKind::NotConnected);
    assert_eq!(target.inject(failing_reads()).unwrap_err().kind(), ErrorKind::NotConnected);
    target.restart().unwrap();
    for portal in target.portals() {
        TcpStream::connect(portal).unwrap();
    }
}

#[tokio::test]
async fn luns_have_their_own_options_on_every_portal() {
    let folder = Folder::new();
    let target = EmbeddedTarget::builder()
        .name("iqn.2026-11.org.example:three")
        .lun(EmbeddedLun::memory(1 << 20).block_size(4096))
        .lun(EmbeddedLun::memory(SIZE).read_only(true))
        .lun(EmbeddedLun::image(new_image(&folder, "disk.raw")).read_only(true))
        .portals(2)
        .start()
        .unwrap();
    let paths = target.path_urls(0);
    assert_eq!(paths[1], format!("iscsi://{}/iqn.2026-11.org.example:three/0", target.portals()[1]));
    let disk = open_disk(&folder, &paths[0]).await;
    assert_eq!(disk.size(), 1 << 20);
    assert_eq!(disk.block_size(), 4096);
    disk.write(0, vec![7; 4096]).await.unwrap();
    assert_eq!(read_anew(&folder, &paths[1], 0, 4096).await, vec![7; 4096]);
    for number in [1, 2] {
        let read_only = open_disk(&folder, &target.lun_url(number)).await;
        assert!(read_only.write(0, vec![7; 512]).await.is_err());
        assert_eq!(read_only.read(0, 512).await.unwrap(), vec![0; 512]);
    }
    assert_eq!(target.cut_power().unwrap().lost_blocks, 1);
}

#[tokio::test]
async fn chap_checks_both_sides_also_after_a_restart() {
    let folder = Folder::new();
    let builder =
        EmbeddedTarget::builder().memory(SIZE).chap("alice", SECRET).mutual_chap("disk", TARGET_SECRET);
    assert!(!format!("{builder:?}").contains(SECRET));
    let mut target = builder.start().unwrap();
    target.restart().unwrap();
    let anonymous = options(&folder, target.url());
    let alice = anonymous.clone().chap_user("alice").chap_secret(SECRET);
    let mutual = alice.clone().target_user("disk").target_secret(TARGET_SECRET);
    alice.open().await.unwrap().close().await;
    mutual.open().await.unwrap().close().await;
    for wrong in [anonymous, alice.chap_secret("another secret"), mutual.target_secret("another secret")] {
        assert_eq!(wrong.open().await.unwrap_err().kind(), lunkeep_initiator::ErrorKind::LoginRefused);
    }
}

fn failing_reads() -> Fault {
    let mut fault = Fault::new(FaultEffect::sense(SenseKey::MediumError, 0x11, 0));
    fault.operation = Some(FaultOperation::Read);
    fault
}

#[tokio::test]
async fn fault_affects_only_its_lun_until_it_is_removed() {
    let folder = Folder::new();
    let target = EmbeddedTarget::builder().memory(SIZE).memory(SIZE).start().unwrap();
    let healthy = open_disk(&folder, &target.lun_url(0)).await;
    let failing = open_disk(&folder, &target.lun_url(1)).await;
    let mut fault = failing_reads();
    fault.lun = Some((target.name().clone(), 1));
    let number = target.inject(fault).unwrap();
    healthy.read(0, 512).await.unwrap();
    assert_eq!(target.wait_for_fault(number, 1, Duration::ZERO).unwrap_err().kind(), ErrorKind::TimedOut);
    assert!(failing.read(0, 512).await.is_err());
    target.wait_for_fault(number, 1, Duration::ZERO).unwrap();
    target.remove_fault(number).unwrap();
    failing.read(0, 512).await.unwrap();
    assert_eq!(target.remove_fault(number).unwrap_err().kind(), ErrorKind::NotFound);
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_write_completes_when_its_fault_is_removed() {
    let folder = Folder::new();
    let target = EmbeddedTarget::memory(SIZE).unwrap();
    let disk = open_disk(&folder, target.url()).await;
    let mut fault = Fault::new(FaultEffect::Delay(Duration::from_secs(3600)));
    fault.operation = Some(FaultOperation::Write);
    let number = target.inject(fault).unwrap();
    let writing = tokio::spawn(async move { disk.write(0, vec![7; 512]).await });
    target.wait_for_fault(number, 1, TIMEOUT).unwrap();
    assert!(!writing.is_finished());
    target.remove_fault(number).unwrap();
    writing.await.unwrap().unwrap();
}

#[tokio::test]
async fn isolation_and_disconnection_affect_only_their_initiator() {
    let folders = [Folder::new(), Folder::new()];
    let target = EmbeddedTarget::memory(SIZE).unwrap();
    let a = options(&folders[0], target.url()).initiator_name(NODE_A).open().await.unwrap();
    let b = options(&folders[1], target.url()).initiator_name(NODE_B).open().await.unwrap();
    target.isolate(NODE_A).unwrap();
    let writer = a.clone();
    let writing = tokio::spawn(async move { writer.write_durable(0, vec![7; 512]).await });
    // A slow machine can only make this pause prove less; it cannot fail the test.
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(b.read(0, 512).await.unwrap(), vec![0; 512]);
    target.heal().unwrap();
    writing.await.unwrap().unwrap();
    assert_eq!(b.read(0, 512).await.unwrap(), vec![7; 512]);

    assert_eq!(target.disconnect_initiator(NODE_A).unwrap(), 1);
    assert_eq!(a.read(0, 512).await.unwrap(), vec![7; 512]);
    assert!(target.disconnect().unwrap() >= 2);
    assert_eq!(b.read(0, 512).await.unwrap(), vec![7; 512]);
}

fn one_lun() -> EmbeddedBuilder {
    EmbeddedTarget::builder().memory(SIZE)
}

#[test]
fn invalid_descriptions_are_refused_without_naming_flags() {
    for builder in [
        EmbeddedTarget::builder(),
        one_lun().portals(0),
        one_lun().name("no name"),
        one_lun().lun(EmbeddedLun::memory(SIZE).block_size(1024)),
        one_lun().lun(EmbeddedLun::memory(512).block_size(4096)),
        one_lun().lun(EmbeddedLun::memory(SIZE).volatile_cache(0)),
        one_lun().chap("alice", "short"),
        one_lun().chap("alice", SECRET).chap("alice", TARGET_SECRET),
        one_lun().mutual_chap("disk", TARGET_SECRET),
        one_lun().chap("alice", SECRET).mutual_chap("disk", SECRET),
    ] {
        let error = builder.clone().start().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{builder:?}: {error}");
        assert!(!error.to_string().contains("--"), "{error}");
    }
}

#[test]
fn invalid_faults_are_refused() {
    let target = one_lun().start().unwrap();
    for probability in [-0.1, 1.1, f64::NAN] {
        let error = target.cut_power_with(PowerLoss::some_blocks(probability, 0)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
    }
    let mut fault = failing_reads();
    fault.lun = Some((target.name().clone(), 1));
    assert_eq!(target.inject(fault).unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(target.isolate("no name").unwrap_err().kind(), ErrorKind::InvalidInput);
}
