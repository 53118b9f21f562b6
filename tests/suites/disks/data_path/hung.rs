//! Writes that hang in the kernel, with both I/O engines. Needs root.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use lunkeep_target::server::config::IoEngine;
use lunkeep_tests::mount::Mount;
use lunkeep_tests::report;
use lunkeep_tests::wire::{opcode, rw10};

use super::*;

const ENGINES: [&str; 2] = ["auto", "threads"];
const GOOD: u8 = 0;
const PREEMPT_AND_ABORT: u8 = 5;

fn serve(folder: &Folder, engine: &str, disks: &[String]) -> Target {
    let state = folder.name("state");
    let disks = disks.iter().flat_map(|disk| ["--disk", disk]);
    Target::serve(PROGRAMS, ["--io-engine", engine, "--state", &state].into_iter().chain(disks))
}

pub(super) fn login(target: &Target, isid: u16, lun: u8) -> Peer {
    let mut peer = Peer::login(target.portal(), &target.iqn(), isid);
    assert!(peer.is_ready(lun));
    peer
}

/// Sends a 4 KiB write and returns when the target has received it.
fn begin_write(peer: &mut Peer, lun: u8, lba: u32, byte: u8) {
    let write = peer.command_frame(lun, &rw10(0x2a, lba, 8), 0xa1, 4096).data([byte; 4096]);
    peer.send(&write);
    peer.ping();
}

/// PERSISTENT RESERVE OUT for a Write Exclusive, Registrants Only reservation.
pub(super) fn send_reserve_out(peer: &mut Peer, action: u8, key: u64, other: u64) {
    let list = [key.to_be_bytes(), other.to_be_bytes(), [0; 8]].concat();
    let command = peer.command_frame(0, &[0x5f, action, 5, 0, 0, 0, 0, 0, 24, 0], 0xa1, 24).data(list);
    peer.send(&command);
}

pub(super) fn status(peer: &mut Peer) -> u8 {
    peer.expect(opcode::SCSI_RESPONSE).bhs[3]
}

/// The target's threads in uninterruptible sleep, as when waiting for a frozen file system.
fn hung_threads(target: &mut Target) -> usize {
    let threads = fs::read_dir(format!("/proc/{}/task", target.daemon().id())).unwrap();
    let stats = threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("stat")).ok());
    stats.filter(|stat| stat.contains(") D ")).count()
}

#[test]
#[ignore = "system tier"]
fn fence_waits_for_hung_write() {
    for engine in ENGINES {
        let folder = Folder::new();
        let Some(host) = Mount::ext4(&folder, &folder.name("device")) else { return };
        let mut target = serve(&folder, engine, &[format!("{},size=16M", host.name("disk.raw"))]);
        let (mut owner, mut other) = (login(&target, 1, 0), login(&target, 2, 0));
        for (peer, action, key, new) in [(0, 0, 0, 1), (1, 0, 0, 2), (0, 1, 1, 0)] {
            let peer = if peer == 0 { &mut owner } else { &mut other };
            send_reserve_out(peer, action, key, new);
            assert_eq!(status(peer), GOOD);
        }
        let frozen = host.freeze();
        begin_write(&mut owner, 0, 0, 7);
        wait_until("the write hangs", || hung_threads(&mut target) > 0);
        send_reserve_out(&mut other, PREEMPT_AND_ABORT, 2, 1);
        (0..100).for_each(|_| other.ping());
        drop(frozen);
        assert_eq!(status(&mut other), GOOD, "{engine}");
        assert_eq!(
            fs::read(host.name("disk.raw")).unwrap()[..4096],
            [7; 4096],
            "the fence completed before the write reached the image"
        );
        drop((owner, other));
        target.stop();
    }
}

#[test]
#[ignore = "system tier"]
fn hung_luns_do_not_affect_healthy_one() {
    // The number of hung LUNs. At 8 writes each, they have enough writes to occupy all I/O threads of their
    // shared backing device.
    const HUNG: u8 = 70;
    for engine in ENGINES {
        let folder = Folder::new();
        let Some(host) = Mount::ext4(&folder, &folder.name("device")) else { return };
        let mut disks = vec![format!("{},size=1M", folder.name("healthy.raw"))];
        disks.extend((0..HUNG).map(|lun| format!("{},size=1M", host.name(&format!("{lun}.raw")))));
        let mut target = serve(&folder, engine, &disks);
        let mut hung: Vec<_> = (1..=HUNG).map(|lun| login(&target, lun.into(), lun)).collect();
        let frozen = host.freeze();
        for (lun, peer) in (1..).zip(&mut hung) {
            (0..8).for_each(|index| begin_write(peer, lun, index * 8, 7));
        }
        wait_until("the writes hang", || hung_threads(&mut target) >= 8);
        let mut healthy = login(&target, 1000, 0);
        assert_eq!(healthy.write_blocks(0, 0, &[9; 4096], 512).status, GOOD);
        assert_eq!(healthy.command_in(0, &[0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0], 0).status, GOOD);
        assert_eq!(healthy.read_blocks(0, 0, 2048, 512).data[..4096], [9; 4096]);
        drop(frozen);
        hung.iter_mut().for_each(|peer| (0..8).for_each(|_| assert_eq!(status(peer), GOOD, "{engine}")));
        drop((hung, healthy));
        target.stop();
    }
}

#[test]
#[ignore = "system tier"]
fn write_in_flight_from_killed_server_blocks_restart() {
    if let Some(error) = IoEngine::io_uring_error() {
        return report::skip("", &format!("no io_uring: {error}"));
    }
    // Put the image on a loop device and freeze its backing file system. A direct write then hangs in the
    // block layer without blocking any thread of the target.
    let (folder, upper_folder) = (Folder::new(), Folder::new());
    let Some(lower) = Mount::ext4(&folder, &folder.name("device")) else { return };
    let Some(upper) = Mount::ext4(&upper_folder, &lower.name("device")) else { return };
    let image = upper.name("disk.raw");
    fs::write(&image, vec![1; 1 << 20]).unwrap();
    let disk = [format!("{image},cache=none")];
    let mut target = serve(&folder, "io_uring", &disk);
    let mut peer = login(&target, 1, 0);
    let device = fs::metadata(&image).unwrap().dev();
    let in_flight =
        format!("/sys/dev/block/{}:{}/inflight", rustix::fs::major(device), rustix::fs::minor(device));
    // Retry until a write hangs in io_uring rather than in a thread, because a hung thread would keep the
    // killed process from exiting. A write uses a thread if it must first renew an extended attribute of the
    // image (the cache record), which is due every 100 ms.
    let frozen = (0..100).find_map(|_| {
        for mount in [&upper, &lower] {
            rustix::fs::syncfs(fs::File::open(mount.path()).unwrap()).unwrap();
        }
        std::thread::sleep(Duration::from_millis(100));
        assert_eq!(peer.write_blocks(0, 0, &[2; 4096], 512).status, GOOD);
        let frozen = lower.freeze();
        begin_write(&mut peer, 0, 0, 7);
        wait_until("the write is in the device", || {
            !fs::read_to_string(&in_flight).unwrap().trim().ends_with(" 0")
        });
        std::thread::sleep(Duration::from_millis(300));
        if hung_threads(&mut target) == 0 {
            return Some(frozen);
        }
        drop(frozen);
        assert_eq!(status(&mut peer), GOOD);
        None
    });
    let frozen = frozen.expect("no write went through io_uring");
    target.kill();

    let state = folder.name("state");
    let arguments = ["serve", "--listen", "127.0.0.1:0", "--state", &state, "--disk", &disk[0]];
    // Lock a decoy: a file on another file system with the same inode number as the image. The new server
    // must ignore the decoy's lock and wait for the image's lock.
    let unrelated = fs::File::open(lower.name("device")).unwrap();
    assert_eq!(unrelated.metadata().unwrap().ino(), fs::metadata(&image).unwrap().ino());
    rustix::fs::flock(&unrelated, rustix::fs::FlockOperation::LockShared).unwrap();
    let started = Instant::now();
    assert!(PROGRAMS.refused(&arguments, 1).contains("is in use"));
    assert!(started.elapsed() >= Duration::from_secs(5), "the server did not wait for the image lock");
    drop(frozen);
    // Confirm the hazard: the write lands after its process has died, so it would have violated any fence
    // completed in the meantime.
    let target = serve(&folder, "io_uring", &disk);
    assert_eq!(login(&target, 1, 0).read_blocks(0, 0, 8, 512).data, [7; 4096]);
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn open_waits_for_image_lock_held_in_other_pid_namespace() {
    // `/proc/locks` omits the locks of processes outside its PID namespace.
    let isolated = || {
        let mut command = std::process::Command::new("unshare");
        command.args(["--pid", "--kill-child", "--mount-proc"]);
        command
    };
    if !isolated().arg("true").output().is_ok_and(|output| output.status.success()) {
        return report::skip("", "only root can make PID namespaces");
    }
    let folder = Folder::new();
    let image = folder.write("disk.raw", [1; 4096]);
    let holder = fs::File::open(&image).unwrap();
    holder.lock().unwrap();
    let started = Instant::now();
    let output = isolated().args([PROGRAMS.target, "image", "digest"]).arg(&image).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("is in use"), "{output:?}");
    assert!(started.elapsed() >= Duration::from_secs(5), "the command did not wait for the image lock");
}
