//! Unflushed writes across a restart: a host whose writes were lost gets errors, and no other host does.

use std::process::Command;

use lunkeep_tests::foreign;
use lunkeep_tests::http::Door;
use lunkeep_tests::loopback::own_address;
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
    let mut host = TargetHost::new(PROGRAMS, &own_address().to_string(), &[])?;
    host.serve(disk);
    Some(host)
}

/// Logs in as a host does that goes on with the disk that it has.
pub(super) fn reconnect(target: &Target) -> Peer {
    let mut peer = target.login(1);
    clear_attentions(&mut peer, 0);
    peer
}

/// Leaves a flushed 1 under an unflushed 2.
pub(super) fn write_unflushed(target: &Target) {
    let mut peer = reconnect(target);
    assert_eq!((write(&mut peer, 1), flush(&mut peer, 0), write(&mut peer, 2)), (None, None, None));
}

pub(super) fn write(peer: &mut Peer, byte: u8) -> Sense {
    sense(&peer.write_blocks(0, 0, &[byte; 4096], 512))
}

/// The result of a flush, and the first byte that the host then reads.
pub(super) fn resume(target: &Target) -> (Sense, Option<u8>) {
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
#[ignore = "system tier"]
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
#[ignore = "system tier"]
fn negative_control_without_the_record_a_flush_hides_the_loss() {
    let Some(mut host) = host(DISK) else { return };
    write_unflushed(host.target());
    host.crash();
    host.remove_unflushed_record("disk.raw");
    host.serve(DISK);
    assert_eq!(resume(host.target()), (None, Some(1)));
}

#[test]
#[ignore = "system tier"]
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
#[ignore = "system tier"]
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

#[test]
fn flush_takes_its_host_out_of_the_record() {
    let folder = Folder::new();
    // The server never flushes such a LUN by itself.
    let disk = folder.name("a.raw,size=16M,volatile_cache=1M");
    let target = Target::serve(PROGRAMS, ["--allow-faults", "--disk", &disk]);
    let state = folder.name("a.raw.lunkeep");
    let mut peer = reconnect(&target);
    assert_eq!((write(&mut peer, 1), recorded(&state)), (None, json!([INITIATOR])));
    assert_eq!(flush(&mut peer, 0), None);
    lunkeep_tests::process::wait_until("the record is empty", || recorded(&state) == json!([]));
}

#[test]
fn every_reader_sees_the_writes_of_a_killed_server_and_leaves_them() {
    for name in ["a.img", "a.vhd", "a.vhdx"] {
        let folder = Folder::new();
        let read = || {
            PROGRAMS.target_in(&folder, &format!("image convert {name} copy.raw")).expect_success();
            assert_eq!(fs::read(folder.file("copy.raw")).unwrap()[0], 2, "{name}");
            PROGRAMS.target_in(&folder, &format!("image compare {name} copy.raw")).expect_success();
            let target = Target::serve(PROGRAMS, ["--disk", &folder.name(&format!("{name},ro"))]);
            let keys = [("InitiatorName", "iqn.2026-11.org.example:reader")];
            let mut reader = Peer::login_with(target.portal(), &target.iqn(), 2, &keys).unwrap();
            clear_attentions(&mut reader, 0);
            assert_eq!(reader.read_blocks(0, 0, 1, 512).data, [2; 512], "{name}");
            // A read-only LUN cannot make the writes durable.
            assert_eq!(resume(&target).0, WRITES_LOST, "{name}");
            target.stop();
        };
        assert_eq!(after_kill(&folder, &new_disk(&folder, name), read), (None, Some(2)), "{name}");
    }
}

#[test]
fn read_only_lun_does_not_hide_a_loss() {
    let folder = Folder::new();
    let lose_and_read = || {
        folder.shell("rm .lunkeep-open-*");
        Target::serve(PROGRAMS, ["--disk", &folder.name("a.vhdx,ro")]).stop();
    };
    assert_eq!(after_kill(&folder, &new_disk(&folder, "a.vhdx"), lose_and_read), (WRITES_LOST, None));
}

#[test]
fn command_after_a_kill_neither_invents_nor_hides_a_loss() {
    for line in ["image snapshot a.vhdx", "image resize a.vhdx --size 32M", "image check --repair a.vhdx"] {
        for (has_sidecar, expected) in [(true, (None, Some(2))), (false, (WRITES_LOST, None))] {
            let folder = Folder::new();
            let change = || {
                if !has_sidecar {
                    folder.shell("rm .lunkeep-open-*");
                }
                PROGRAMS.target_in(&folder, line).expect_success();
            };
            assert_eq!(after_kill(&folder, &new_disk(&folder, "a.vhdx"), change), expected, "{line}");
        }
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
#[ignore = "system tier"]
fn kill_is_a_pause_on_other_file_systems() {
    let folder = Folder::new();
    let Some(mount) = Mount::new(folder.file("ramfs"), &["-t", "ramfs", "none"]) else { return };
    for name in ["a.raw,size=16M", "a.vhdx,size=16M"] {
        assert_eq!(after_kill(&folder, &mount.name(name), || ()), (None, Some(2)), "{name}");
    }
}

#[test]
#[ignore = "system tier"]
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
#[ignore = "system tier"]
fn write_is_flushed_if_its_initiator_cannot_be_recorded() {
    let folder = Folder::new();
    let Some(state) = Mount::ext4(&folder, &folder.name("state.ext4")) else { return };
    let Some(mut host) = TargetHost::new(PROGRAMS, &own_address().to_string(), &[]) else { return };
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
