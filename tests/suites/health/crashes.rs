//! Unflushed writes across a restart: a host whose writes were lost gets errors, and no other host does.

use std::process::Command;

use lunkeep_tests::foreign;
use lunkeep_tests::http::Door;
use lunkeep_tests::mount::Mount;
use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::report::skip;
use lunkeep_tests::target::Target;
use lunkeep_tests::target_host::TargetHost;
use lunkeep_tests::wire::INITIATOR;
use serde_json::{Value, json};

use super::*;

const DISK: &str = "disk.raw,size=16M";

fn host(disk: &str) -> Option<TargetHost> {
    let mut host = TargetHost::new(PROGRAMS, "127.0.0.1:0", &[])?;
    host.serve(disk);
    Some(host)
}

/// Logs in as a host does that goes on with the disk that it has.
fn reconnect(target: &Target) -> Peer {
    let mut peer = target.login(1);
    clear_attentions(&mut peer, 0);
    peer
}

/// Leaves a flushed 1 under an unflushed 2.
fn write_unflushed(target: &Target) {
    let mut peer = reconnect(target);
    assert_eq!((write(&mut peer, 1), flush(&mut peer, 0), write(&mut peer, 2)), (None, None, None));
}

fn write(peer: &mut Peer, byte: u8) -> Sense {
    sense(&peer.write_blocks(0, 0, &[byte; 4096], 512))
}

/// The result of a flush, and the first byte that the host then reads.
fn resume(target: &Target) -> (Sense, Option<u8>) {
    let mut peer = reconnect(target);
    (flush(&mut peer, 0), peer.read_blocks(0, 0, 1, 512).data.first().copied())
}

fn get(target: &Target, path: &str) -> Value {
    Door::Socket(target.socket()).ask("GET", path, None).json()
}

fn lost_writes(target: &Target) -> Value {
    get(target, "/v1/status")["targets"][0]["luns"][0]["lost_writes"].clone()
}

/// The initiators that the newer of the two files in `state` names as having unflushed writes.
fn recorded(state: &str) -> Value {
    let texts = [0, 1].map(|turn| fs::read_to_string(format!("{state}/unflushed-{turn}.json")).unwrap());
    let records =
        texts.iter().filter_map(|text| serde_json::from_str::<Value>(text.split_once('\n')?.1).ok());
    records.max_by_key(|record| record["sequence"].as_u64()).unwrap()["cached"].clone()
}

#[test]
fn io_fails_after_a_crash_until_the_host_attaches_again() {
    let Some(mut host) = host(DISK) else { return };
    write_unflushed(host.target());
    host.crash();
    // Neither a kill nor another crash ends the refusal.
    for crashes in [false, true, false] {
        host.serve(DISK);
        assert_eq!(resume(host.target()), (WRITES_LOST, None));
        if crashes {
            host.crash();
        }
    }
    let target = host.target();
    assert!(target.wait_for_log("may be lost, so its I/O fails").contains("unmount the disk"));
    assert_eq!(lost_writes(target), json!([INITIATOR]));
    assert!(get(target, "/v1/events").to_string().contains(&format!("unflushed writes of {INITIATOR}")));
    let status = PROGRAMS.target(["ctl", "--socket", target.socket(), "status"]).expect_success();
    assert!(status.contains(INITIATOR) && status.contains("clear-loss"), "{status}");

    let keys = [("InitiatorName", "iqn.2026-11.org.example:reader")];
    let mut other = Peer::login_with(target.portal(), &target.iqn(), 2, &keys).unwrap();
    clear_attentions(&mut other, 0);
    assert_eq!(other.read_blocks(0, 0, 1, 512).data[0], 1, "the crash has lost nothing");

    let mut stale = reconnect(target);
    assert_eq!((write(&mut stale, 3), stale.reserve_out(0, 0, 0, 5, 0)), (WRITES_LOST, 0));
    let mut attached = target.login(1);
    attached.attach(0);
    assert_eq!((write(&mut attached, 3), flush(&mut attached, 0)), (None, None));
    assert_eq!(lost_writes(target), json!([]));
    host.serve(DISK);
    assert_eq!(resume(host.target()), (None, Some(3)));
}

#[test]
fn negative_control_without_the_record_a_flush_hides_the_loss() {
    let Some(mut host) = host(DISK) else { return };
    write_unflushed(host.target());
    host.crash();
    host.remove_unflushed_record("disk.raw");
    host.serve(DISK);
    assert_eq!(resume(host.target()), (None, Some(1)));
}

#[test]
fn operator_lets_a_host_continue() {
    let Some(mut host) = host(DISK) else { return };
    write_unflushed(host.target());
    host.crash();
    host.serve(DISK);
    let mut peer = reconnect(host.target());
    let refusal =
        PROGRAMS.ctl_refused(host.target(), &["lun", "clear-loss", "0", "iqn.2026-11.org.example:x"]);
    assert!(refusal.contains("has lost no writes"), "{refusal}");
    assert_eq!(flush(&mut peer, 0), WRITES_LOST);
    PROGRAMS.ctl(host.target(), &["lun", "clear-loss", "0", INITIATOR]);
    assert_eq!(flush(&mut peer, 0), None);
    host.crash();
    host.serve(DISK);
    assert_eq!(resume(host.target()), (None, Some(1)));
}

#[test]
fn crash_of_an_idle_or_write_through_lun_is_a_pause() {
    for disk in ["disk.vhdx,size=16M", "disk.vhdx,size=16M,write_through"] {
        let Some(mut host) = host(disk) else { return };
        write_unflushed(host.target());
        let deadline = Instant::now() + TIMEOUT;
        while !disk.ends_with("write_through") && recorded(&host.name("disk.vhdx.lunkeep")) != json!([]) {
            assert!(Instant::now() < deadline, "the idle LUN is not flushed");
            std::thread::sleep(Duration::from_millis(100));
        }
        // The record can be read before it is durable.
        run(
            Command::new("sync")
                .args([0, 1].map(|it| host.name(&format!("disk.vhdx.lunkeep/unflushed-{it}.json")))),
            TIMEOUT,
        )
        .expect_success();
        host.crash();
        host.serve(disk);
        assert_eq!(resume(host.target()), (None, Some(2)), "{disk}");
    }
}

/// Serves `disk`, kills the server after an unflushed write, calls `meanwhile`, and resumes.
fn after_kill(folder: &Folder, disk: &str, meanwhile: impl FnOnce()) -> (Sense, Option<u8>) {
    let serve = || Target::serve(PROGRAMS, ["--state", &folder.name("state"), "--disk", disk]);
    let target = serve();
    assert_eq!(write(&mut reconnect(&target), 2), None);
    target.kill();
    meanwhile();
    let target = serve();
    let resumed = resume(&target);
    target.stop();
    resumed
}

#[test]
fn kill_is_a_pause_even_if_the_image_is_touched() {
    for name in ["a.raw", "a.vhd", "a.vhdx"] {
        let folder = Folder::new();
        let touch = || folder.shell(&format!("sleep 0.5; chmod 600 {name}"));
        assert_eq!(after_kill(&folder, &new_disk(&folder, name), touch), (None, Some(2)), "{name}");
    }
}

#[test]
fn kill_loses_allocations_without_the_sidecar() {
    for name in ["a.vhd", "a.vhdx"] {
        let folder = Folder::new();
        let remove = || folder.shell("rm .lunkeep-open-*");
        assert_eq!(after_kill(&folder, &new_disk(&folder, name), remove), (WRITES_LOST, None), "{name}");
    }
}

/// Like ZFS and NFS, ramfs has no cache identifier that outlasts the process.
#[test]
fn kill_is_a_pause_on_other_file_systems() {
    let folder = Folder::new();
    let Some(mount) = Mount::new(folder.file("ramfs"), &["-t", "ramfs", "none"]) else { return };
    for name in ["a.raw,size=16M", "a.vhdx,size=16M"] {
        assert_eq!(after_kill(&folder, &mount.name(name), || ()), (None, Some(2)), "{name}");
    }
}

#[test]
fn kill_is_a_pause_on_a_device() {
    let folder = Folder::new();
    let losetup = |words: &[&str]| run(foreign::command("losetup").args(words), TIMEOUT);
    folder.write("backing", vec![0; 1 << 20]);
    let attached =
        foreign::available(&["losetup"]).then(|| losetup(&["--find", "--show", &folder.name("backing")]));
    let Some(attached) = attached.filter(|it| it.success()) else { return skip("", "no loop device") };
    let device = attached.stdout.trim();
    // The device is released once this file and the server have closed it.
    let _open = fs::File::open(device).unwrap();
    losetup(&["--detach", device]).expect_success();
    assert_eq!(after_kill(&folder, &format!("{device},format=raw"), || ()), (None, Some(2)));
}

#[test]
fn write_is_flushed_if_its_initiator_cannot_be_recorded() {
    let folder = Folder::new();
    let Some(state) = Mount::ext4(&folder, &folder.name("state.ext4")) else { return };
    let Some(mut host) = TargetHost::new(PROGRAMS, "127.0.0.1:0", &[]) else { return };
    std::os::unix::fs::symlink(state.path(), host.name("disk.raw.lunkeep")).unwrap();
    host.serve(DISK);
    let frozen = state.freeze();
    let mut peer = reconnect(host.target());
    assert_eq!((write(&mut peer, 1), write(&mut peer, 2)), (None, None));
    // A process that waits for a frozen file system cannot be killed.
    drop(frozen);
    host.crash();
    assert_eq!(fs::read(host.name("disk.raw")).unwrap()[0], 2);
}
