//! Host storage that fills up, fails or hangs. These tests mount file systems and need root.

use std::process::Command;

use lunkeep_tests::mount::Mount;
use lunkeep_tests::process::{TIMEOUT, run};

use super::*;

#[test]
#[ignore = "system tier"]
fn direct_io_images_are_monitored() {
    let folder = Folder::new();
    // Unlike tmpfs, ext4 enforces the alignment of direct I/O.
    let Some(host) = Mount::ext4(&folder, &folder.name("device")) else { return };
    let names = ["a.raw", "b.vhd", "c.vhdx"].map(|name| host.name(name));
    let mut probe =
        Probe::serve(PROGRAMS, &names.each_ref().map(|name| format!("{name},size=16M,cache=none")));
    let start = Instant::now();
    while start.elapsed() < TWO_ROUNDS {
        (0..3).for_each(|lun| assert_eq!((probe.write(lun, 7), probe.flush(lun)), (None, None)));
    }
    std::thread::sleep(TWO_ROUNDS);
    // Allow "stalled" events, which a busy machine can cause.
    let events = probe.events();
    assert!(events.iter().all(|event| event.contains("stalled") || event == "LUN is ok"), "{events:?}");
    for (lun, name) in (0..).zip(&names) {
        probe.await_health(lun, "ok", "");
        fs::remove_file(name).unwrap();
    }
    for lun in 0..3 {
        probe.await_health(lun, "failed", "the image was deleted");
        assert_eq!((probe.write(lun, 8), probe.read(lun)), (WRITE_ERROR, Ok(7)));
    }
    probe.stop_with_failure();
}

#[test]
#[ignore = "system tier"]
fn low_space_raises_unit_attention_only_on_thin_luns() {
    let folder = Folder::new();
    let Some(host) = Mount::tmpfs(&folder, "32M") else { return };
    let disks =
        [format!("{},size=64M", host.name("thin.raw")), format!("{},size=1M,fixed", host.name("fixed.raw"))];
    let mut probe = Probe::serve(PROGRAMS, &disks);
    assert_eq!(probe.health(0)["state"], "ok");
    fs::write(host.name("filler"), vec![1; 29 << 20]).unwrap();
    probe.await_health(0, "low_space", "less than 10% free");
    assert_eq!((probe.write(0, 7), probe.write(0, 7)), (Some((6, 0x38, 0x07)), None));
    assert_eq!((probe.write(1, 7), &probe.health(1)["state"]), (None, &"ok".into()));
    let health = probe.get("/health?strict=true").json();
    assert_eq!([&health["status"], &health["storage"]], ["ok", "low_space"]);
    fs::remove_file(host.name("filler")).unwrap();
    probe.await_health(0, "ok", "");
    assert_eq!(probe.write(0, 7), None);
    probe.stop();
}

#[test]
#[ignore = "system tier"] // It mounts a file system.
fn refused_writes_are_worse_than_low_space() {
    let folder = Folder::new();
    let Some(host) = Mount::tmpfs(&folder, "32M") else { return };
    let disks = [format!("{},size=64M", host.name("thin.raw"))];
    let mut probe = Probe::serve_with(PROGRAMS, &disks, &["--state", &folder.name("state")]);
    fs::write(host.name("filler"), vec![1; 29 << 20]).unwrap();
    probe.await_health(0, "low_space", "less than 10% free");
    assert_eq!(probe.get("/health?strict=true").status, 200);
    let events_before = probe.events().len();

    fs::write(host.name("rest"), vec![1; 4 << 20]).unwrap_err();
    lunkeep_tests::process::wait_until("the strict check fails", || {
        assert!(probe.write(0, 7).is_some());
        probe.get("/health?strict=true").status == 503
    });
    assert_eq!(probe.health(0)["out_of_space"], true);
    assert!(probe.events().len() > events_before);

    folder.shell(&format!("rm {} {}", host.name("filler"), host.name("rest")));
    probe.await_health(0, "ok", "");
    assert_eq!(probe.write(0, 7), None);
    assert_eq!(probe.get("/health?strict=true").status, 200);
    probe.stop();
}

#[test]
#[ignore = "system tier"]
fn failed_fsync_fails_lun_until_reopen() {
    let folder = Folder::new();
    let Some(below) = Mount::tmpfs(&folder, "32M") else { return };
    let Some(host) = Mount::ext4(&folder, &below.name("device")) else { return };
    let mut probe = Probe::serve_with(
        PROGRAMS,
        &[format!("{},size=16M", host.name("sick.raw"))],
        &["--state", &folder.name("state")],
    );
    let name = [("InitiatorName", "iqn.2026-11.org.example:other")];
    let mut other = Peer::login_with(probe.target.portal(), &probe.target.iqn(), 2, &name).unwrap();
    clear_attentions(&mut other, 0);
    assert_eq!((probe.write(0, 7), probe.flush(0)), (None, None));

    // Fill the underlying file system, so that the loop device cannot write new blocks.
    fs::write(below.name("filler"), vec![1; 32 << 20]).unwrap_err();
    assert_eq!(other.write_blocks(0, 8192, &[8; 4096], 512).status, 0);
    assert_eq!(probe.flush(0), WRITE_ERROR);
    probe.await_health(0, "failed", "a flush failed");
    probe.target.wait_for_log("sick.raw");
    assert_eq!((probe.write(0, 9), probe.read(0)), (WRITE_ERROR, Ok(7)));

    fs::remove_file(below.name("filler")).unwrap();
    probe.reopen(0, &[]);
    clear_attentions(&mut other, 0);
    assert_eq!((probe.flush(0), flush(&mut other, 0)), (WRITES_LOST, WRITES_LOST));
    other.logout();
    probe.attach_again(1);
    // Depending on the kernel, the block reads as zeros or fails.
    let lost = probe.peer.read_blocks(0, 8192, 8, 512);
    assert_ne!(lost.data.first(), Some(&8), "the lost write was served from the page cache");
    assert_eq!((probe.read(0), probe.write(0, 9), probe.flush(0)), (Ok(7), None, None));
    probe.stop();
}

#[test]
#[ignore = "system tier"]
fn stop_fails_after_a_failed_flush_and_reopen() {
    let folder = Folder::new();
    let Some(below) = Mount::tmpfs(&folder, "32M") else { return };
    let Some(host) = Mount::ext4(&folder, &below.name("device")) else { return };
    let image = host.name("sick.raw");
    let mut probe =
        Probe::serve_with(PROGRAMS, &[format!("{image},size=16M")], &["--state", &folder.name("state")]);
    run(Command::new("sync").args(["-f", &image]), TIMEOUT).expect_success();
    fs::write(below.name("filler"), vec![1; 32 << 20]).unwrap_err();
    assert_eq!((probe.write(0, 7), probe.flush(0)), (None, WRITE_ERROR));
    probe.await_health(0, "failed", "a flush failed");
    fs::remove_file(below.name("filler")).unwrap();

    // The reopen closes the image, and then cannot open it for writing.
    run(Command::new("chattr").args(["+i", &image]), TIMEOUT).expect_success();
    probe.ctl(&["lun", "reopen", "0"]).expect_failure();
    let log = probe.stop_with_failure();
    assert!(log.contains("was not reopened"), "{log}");
}

#[test]
#[ignore = "system tier"]
fn hung_write_stalls_only_its_lun() {
    let folder = Folder::new();
    let Some(host) = Mount::ext4(&folder, &folder.name("device")) else { return };
    let mut probe = Probe::serve(
        PROGRAMS,
        &[new_disk(&folder, "good.raw"), format!("{},size=16M", host.name("hung.raw"))],
    );
    let mut writer = Peer::login(probe.target.portal(), &probe.target.iqn(), 2);
    clear_attentions(&mut writer, 1);
    let frozen = host.freeze();
    // Avoid the blocks that are read below, because a read waits for an overlapping write.
    let write = writer.command_frame(1, &lunkeep_tests::wire::rw10(0x2a, 64, 1), 0xa1, 512).data([7; 512]);
    writer.send(&write);
    probe.await_health(1, "stalled", "a write has not completed");
    assert_eq!((probe.read(1), probe.write(0, 7)), (Ok(0), None));
    assert_eq!(probe.get("/health?strict=true").status, 503);

    let Probe { mut target, peer, .. } = probe;
    drop((peer, writer));
    target.daemon().signal(Signal::TERM);
    target.wait_for_log("shutdown is waiting");
    let log = target.log();
    assert!(
        log.lines().any(|line| line.contains("shutdown is waiting") && line.contains("hung.raw")),
        "{log}"
    );
    drop(frozen);
    await_exit(target, 0);
}
