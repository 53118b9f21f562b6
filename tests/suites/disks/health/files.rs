//! Images and parents that another process deletes, replaces, renames or overwrites.

use std::os::unix::fs::FileExt;
use std::process::Command;

use lunkeep_tests::foreign;
use lunkeep_tests::process::Daemon;

use super::*;

fn open(path: &Path) -> fs::File {
    fs::OpenOptions::new().write(true).open(path).unwrap()
}

/// Replaces `to` with a copy of `from`, as a new inode.
fn replace(from: &Path, to: &Path) {
    let temporary = to.with_extension("new");
    fs::copy(from, &temporary).unwrap();
    fs::rename(temporary, to).unwrap();
}

/// PERSISTENT RESERVE OUT, write exclusive.
fn reserve(peer: &mut Peer, lun: u8, action: u8, key: u8, new: u8) -> Sense {
    let mut list = [0; 24];
    (list[7], list[15]) = (key, new);
    sense(&peer.command_out(lun, &[0x5f, action, 1, 0, 0, 0, 0, 0, 24, 0], &list))
}

#[test]
fn lun_with_deleted_image_fails_writes_but_allows_reads() {
    let folder = Folder::new();
    let mut probe = Probe::serve(PROGRAMS, &[new_disk(&folder, "good.raw"), new_disk(&folder, "gone.vhdx")]);
    assert_eq!((probe.write(1, 7), probe.flush(1)), (None, None));
    assert_eq!(probe.get("/health?strict=true").json()["status"], "ok");
    fs::remove_file(folder.file("gone.vhdx")).unwrap();
    probe.await_health(1, "failed", "the image was deleted");

    assert_eq!((probe.write(1, 8), probe.flush(1), probe.read(1)), (WRITE_ERROR, WRITE_ERROR, Ok(7)));
    assert_eq!((reserve(&mut probe.peer, 1, 0, 0, 5), reserve(&mut probe.peer, 1, 1, 5, 0)), (None, None));
    assert_eq!((probe.write(0, 8), probe.flush(0)), (None, None));

    let health = probe.get("/health");
    assert_eq!(health.status, 200);
    assert_eq!([&health.json()["status"], &health.json()["storage"]], ["degraded", "failed"]);
    assert_eq!(probe.get("/health?strict=true").status, 503);
    let metrics = probe.get("/metrics").body;
    for series in
        [r#"lun="1",state="failed"} 1"#, r#"lun="0",state="ok"} 1"#, r#"by_health{state="failed"} 1"#]
    {
        assert!(metrics.contains(series), "{series}\n{metrics}");
    }
    let table = probe.ctl(&["status"]).expect_success();
    let column = table.lines().find_map(|line| line.find("HEALTH")).unwrap();
    let row = table.lines().find(|line| line.ends_with("gone.vhdx")).unwrap();
    assert!(row[column..].starts_with("failed") && table.contains("deleted; writes are refused"), "{table}");
    probe.target.wait_for_log("LUN is failed");
    let log = probe.target.log();
    let line = log.lines().find(|line| line.contains("LUN is failed")).unwrap();
    assert!(line.contains("gone.vhdx") && line.contains(&format!("{}/1", probe.target.iqn())), "{line}");
    assert!(probe.events().contains(&"LUN is failed: the image was deleted".into()));

    let refused = probe.ctl(&["lun", "reopen", "1", "--force"]).expect_failure();
    assert!(refused.contains("does not exist"), "{refused}");
    assert_eq!(probe.read(1), Ok(7), "the deleted image must stay readable");
    probe.stop_with_failure();
}

#[test]
fn reopen_of_replaced_image_is_refused_without_force() {
    let folder = Folder::new();
    let mut probe = Probe::serve(PROGRAMS, &[new_disk(&folder, "a.raw")]);
    assert!(probe.ctl(&["lun", "reopen", "0"]).expect_failure().contains("has not failed"));
    assert_eq!((reserve(&mut probe.peer, 0, 0, 0, 5), reserve(&mut probe.peer, 0, 1, 5, 0)), (None, None));
    assert_eq!(probe.write(0, 7), None);
    replace(&folder.write("backup", vec![3; 1 << 20]), &folder.file("a.raw"));
    probe.await_health(0, "failed", "replaced");
    assert!(probe.ctl(&["lun", "reopen", "0"]).expect_failure().contains("--force"));
    assert_eq!(probe.read(0), Ok(7));

    probe.reopen(0, &["--force"]);
    assert_eq!(
        (probe.read(0), probe.write(0, 8), probe.flush(0)),
        (Err(WRITES_LOST), WRITES_LOST, WRITES_LOST)
    );
    probe.attach_again(1);
    assert_eq!((probe.read(0), probe.write(0, 9), probe.flush(0)), (Ok(3), None, None));
    assert_eq!(probe.get("/v1/status").json()["targets"][0]["luns"][0]["reserved"], true);
    probe.stop();
    assert_eq!(fs::read(folder.file("a.raw")).unwrap()[0], 9);
}

#[test]
fn flush_reports_lost_writes_even_after_earlier_flush_error() {
    let folder = Folder::new();
    let (image, backup) = (folder.file("a.raw"), folder.write("backup", vec![3; 16 << 20]));
    let mut probe = Probe::serve(PROGRAMS, &[new_disk(&folder, "a.raw")]);
    fs::hard_link(&image, folder.file("original")).unwrap();
    replace(&backup, &image);
    probe.await_health(0, "failed", "replaced");
    assert_eq!(probe.flush(0), WRITE_ERROR);
    fs::rename(folder.file("original"), &image).unwrap();
    probe.await_health(0, "ok", "");

    assert_eq!(probe.write(0, 7), None);
    replace(&backup, &image);
    probe.await_health(0, "failed", "replaced");
    probe.reopen(0, &["--force"]);
    assert_eq!(probe.flush(0), WRITES_LOST);
    // A clean restart does not forget the loss.
    probe.stop();
    let mut probe = Probe::serve(PROGRAMS, &[folder.name("a.raw")]);
    assert_eq!(probe.flush(0), WRITES_LOST);
    probe.stop();
}

#[test]
fn io_continues_after_image_is_moved_touched_linked_or_extended() {
    let folder = Folder::new();
    let names = ["moved.vhdx", "touched.vhdx", "longer.raw", "linked.vhd", "dated.vhdx"];
    let mut probe = Probe::serve(PROGRAMS, &names.map(|name| new_disk(&folder, name)));
    std::thread::sleep(TWO_ROUNDS);
    open(&folder.file("longer.raw")).set_len(32 << 20).unwrap();
    fs::hard_link(folder.file("linked.vhd"), folder.file("second")).unwrap();
    assert!(Command::new("touch").arg(folder.file("touched.vhdx")).status().unwrap().success());
    assert!(Command::new("touch").arg("-m").arg(folder.file("dated.vhdx")).status().unwrap().success());
    fs::rename(folder.file("moved.vhdx"), folder.file("new.vhdx")).unwrap();
    probe.await_health(0, "ok", "was moved to");
    probe.await_health(1, "ok", "was touched");
    probe.await_health(4, "ok", "was touched");
    for lun in 0..5 {
        assert_eq!((probe.write(lun, 7), probe.flush(lun)), (None, None));
    }
    fs::rename(folder.file("new.vhdx"), folder.file("moved.vhdx")).unwrap();
    probe.await_health(0, "ok", "");
    assert!(!probe.events().iter().any(|event| event.contains("failed")), "{:?}", probe.events());
    probe.stop();
}

#[test]
fn overwritten_image_refuses_all_io() {
    let folder = Folder::new();
    PROGRAMS.target(["image", "create", "--size", "16M", &folder.name("backup.vhdx")]).expect_success();
    let mut probe = Probe::serve(
        PROGRAMS,
        &["short.raw", "short.vhd", "restored.vhdx", "patched.raw"].map(|name| new_disk(&folder, name)),
    );
    (0..4).for_each(|lun| assert_eq!((probe.write(lun, 7), probe.flush(lun)), (None, None)));
    // Wait until the health monitor considers the images idle, which takes a background flush and one more
    // check.
    std::thread::sleep(TWO_ROUNDS * 2);
    open(&folder.file("short.raw")).set_len(8 << 20).unwrap();
    open(&folder.file("short.vhd")).set_len(4096).unwrap();
    let backup = fs::read(folder.file("backup.vhdx")).unwrap();
    open(&folder.file("restored.vhdx")).write_all_at(&backup, 0).unwrap();
    open(&folder.file("patched.raw")).write_all_at(&[3], 0).unwrap();
    for (lun, reason) in [(0, "truncated"), (1, "truncated"), (2, "modified")] {
        probe.await_health(lun, "failed", reason);
        assert_eq!(
            (probe.read(lun), probe.write(lun, 8), probe.flush(lun)),
            (Err(READ_ERROR), WRITE_ERROR, WRITE_ERROR)
        );
    }
    // A raw image has no metadata that an external write could invalidate, so I/O continues although the LUN
    // is reported as failed.
    probe.await_health(3, "failed", "modified");
    assert_eq!((probe.read(3), probe.write(3, 8)), (Ok(3), None));
    probe.reopen(3, &[]);
    assert_eq!(probe.flush(3), None, "the flush failed although no writes were lost");

    assert!(probe.ctl(&["lun", "reopen", "0"]).expect_failure().contains("--force"));
    probe.reopen(0, &["--force"]);
    probe.attach_again(1);
    assert_eq!(probe.read(0), Ok(7));
    let log = probe.stop_with_failure();
    assert!(log.contains("restored.vhdx: cannot write the image: the image was modified"), "{log}");
    assert!(fs::read(folder.file("restored.vhdx")).unwrap().starts_with(&backup));
}

#[test]
fn stop_fails_right_after_a_truncation() {
    for (name, option, len) in
        [("a.raw", "", 0), ("a.vhdx", "", 1 << 20), ("a.vhd", "", 1 << 20), ("a.vhd", ",fixed", 1 << 20)]
    {
        for reopen in [false, true] {
            let folder = Folder::new();
            let mut probe = Probe::serve(PROGRAMS, &[new_disk(&folder, name) + option]);
            assert_eq!((probe.write(0, 1), probe.flush(0)), (None, None));
            open(&folder.file(name)).set_len(len).unwrap();
            if reopen {
                probe.ctl(&["lun", "reopen", "0", "--force"]).expect_failure();
            }
            probe.stop_with_failure();
        }
    }
}

#[test]
fn allocation_does_not_hide_a_truncation() {
    for name in ["a.vhdx", "a.vhd"] {
        let folder = Folder::new();
        let mut probe = Probe::serve(PROGRAMS, &[format!("{},size=1G", folder.name(name))]);
        let len = fs::metadata(folder.file(name)).unwrap().len();
        assert_eq!((probe.write(0, 1), probe.flush(0)), (None, None));
        open(&folder.file(name)).set_len(len).unwrap();
        assert_eq!(sense(&probe.peer.write_blocks(0, 1 << 20, &[2; 512], 512)), WRITE_ERROR, "{name}");
        assert_eq!(probe.read(0), Err(READ_ERROR), "{name}");
        probe.stop_with_failure();
    }
}

#[test]
fn overwrite_is_detected_while_the_lun_is_written() {
    for name in ["a.vhdx", "a.vhd"] {
        for stops_at_once in [false, true] {
            let (folder, backup) = (Folder::new(), format!("old-{name}"));
            PROGRAMS.target(["image", "create", "--size", "16M", &folder.name(&backup)]).expect_success();
            let mut probe = Probe::serve(PROGRAMS, &[new_disk(&folder, name)]);
            assert_eq!((probe.write(0, 7), probe.flush(0)), (None, None));
            let backup = fs::read(folder.file(&backup)).unwrap();
            open(&folder.file(name)).write_all_at(&backup, 0).unwrap();
            probe.write(0, 8);
            if !stops_at_once {
                probe.await_health(0, "failed", "modified");
                assert_eq!((probe.read(0), probe.flush(0)), (Err(READ_ERROR), WRITE_ERROR), "{name}");
            }
            assert!(probe.stop_with_failure().contains("modified by another process"), "{name}");
        }
    }
}

/// `cp` truncates the image and fills it again between two checks, with a copy that has the same header.
#[test]
fn read_during_an_overwrite_fails_the_lun() {
    for name in ["a.vhdx", "a.vhd"] {
        let folder = Folder::new();
        let mut probe = Probe::serve(PROGRAMS, &[new_disk(&folder, name)]);
        probe.ctl(&["lun", "snapshot", "0"]).expect_success();
        assert_eq!((probe.write(0, 7), probe.flush(0)), (None, None));
        let (image, copy) = (open(&folder.file(name)), fs::read(folder.file(name)).unwrap());
        assert_eq!((probe.write(0, 8), probe.flush(0)), (None, None));
        image.set_len(0).unwrap();
        assert_eq!(probe.read(0), Err(READ_ERROR));
        image.write_all_at(&copy, 0).unwrap();
        assert_eq!((probe.read(0), probe.write(0, 9)), (Err(READ_ERROR), WRITE_ERROR), "{name}");
        probe.await_health(0, "failed", "by another process");
        probe.reopen(0, &["--force"]);
        probe.attach_again(1);
        assert_eq!(probe.read(0), Ok(7), "{name}");
    }
}

#[test]
fn changes_to_parent_images_are_detected() {
    let folder = Folder::new();
    let mut probe =
        Probe::serve(PROGRAMS, &["a.vhdx", "b.vhdx", "c.vhd"].map(|name| new_disk(&folder, name)));
    for (lun, name) in [(0, "base"), (0, "middle"), (1, "base"), (2, "base")] {
        assert_eq!(probe.write(lun, 7), None);
        probe.ctl(&["lun", "snapshot", &lun.to_string(), "--name", name]).expect_success();
    }
    std::thread::sleep(TWO_ROUNDS);
    fs::copy(folder.file("a.base.vhdx"), folder.file("saved")).unwrap();
    fs::remove_file(folder.file("a.base.vhdx")).unwrap();
    open(&folder.file("b.base.vhdx")).write_all_at(&[1; 4096], 64 << 10).unwrap();
    replace(&folder.file("c.base.vhd"), &folder.file("c.base.vhd"));

    probe.await_health(0, "failed", "a.base.vhdx was deleted");
    assert_eq!((probe.write(0, 8), probe.read(0)), (WRITE_ERROR, Ok(7)));
    probe.ctl(&["lun", "reopen", "0"]).expect_failure();
    assert_eq!(probe.read(0), Ok(7), "a failed reopen must leave the LUN readable");
    fs::rename(folder.file("saved"), folder.file("a.base.vhdx")).unwrap();
    probe.await_health(0, "ok", "replaced by a copy");
    assert_eq!((probe.write(0, 8), probe.flush(0)), (None, None));

    probe.await_health(1, "failed", "b.base.vhdx was modified");
    assert_eq!(probe.read(1), Err(READ_ERROR));
    probe.await_health(2, "ok", "replaced by a copy");
    probe.stop_with_failure();
}

#[test]
fn image_changes_by_target_itself_keep_lun_healthy() {
    let folder = Folder::new();
    let media = [folder.write("one.raw", vec![1; 1 << 20]), folder.write("two.raw", vec![2; 2 << 20])];
    let removable = format!("{},removable", media[0].display());
    let disks = [
        new_disk(&folder, "a.vhdx"),
        new_disk(&folder, "b.vhd"),
        removable,
        new_disk(&folder, "erased.vhdx"),
    ];
    let mut probe = Probe::serve(PROGRAMS, &disks);
    let (start, mut round) = (Instant::now(), 0);
    while start.elapsed() < TWO_ROUNDS {
        round += 1;
        let (size, medium) = (format!("{}M", 16 + round), media[round % 2].to_str().unwrap());
        let changes: [&[&str]; 5] = [
            &["snapshot", "0"],
            &["reset", "0", "--force"],
            &["grow", "1", &size],
            &["eject", "2", "--force"],
            &["insert", "2", medium],
        ];
        for change in changes {
            probe.ctl(&[&["lun"], change].concat()).expect_success();
        }
        for lun in 0..3 {
            clear_attentions(&mut probe.peer, lun);
            assert_eq!(probe.write(lun, 7), None);
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    // SANITIZE with OVERWRITE on a LUN that has been idle.
    let overwrite = [0x48, 0x01, 0, 0, 0, 0, 0, 0, 8, 0];
    assert_eq!(sense(&probe.peer.command_out(3, &overwrite, &[1, 0, 0, 4, 9, 9, 9, 9])), None);
    probe.ctl(&["lun", "eject", "2", "--force"]).expect_success();
    fs::remove_file(&media[round % 2]).unwrap();
    std::thread::sleep(TWO_ROUNDS);
    probe.ctl(&["lun", "insert", "2", media[(round + 1) % 2].to_str().unwrap()]).expect_success();
    // Allow "stalled" events, which a busy machine can cause.
    let events = probe.events();
    assert!(events.iter().all(|event| event.contains("stalled") || event == "LUN is ok"), "{events:?}");
    probe.stop();
}

/// The first write of the flush takes several rounds of the monitor.
#[test]
#[ignore = "system tier"]
fn slow_flush_before_a_snapshot_keeps_lun_healthy() {
    if !foreign::available(&["strace"]) {
        return;
    }
    let folder = Folder::new();
    let mut probe = Probe::serve(PROGRAMS, &["a.vhd", "b.vhdx", "c.vhd"].map(|name| new_disk(&folder, name)));
    (0..2).for_each(|lun| assert_eq!(probe.write(lun, 7), None));
    let mut strace = foreign::command("strace");
    strace.args(["-f", "-o/dev/null", "-etrace=pwritev", "-einject=pwritev:delay_exit=60s"]);
    let pid = probe.target.document()["pid"].to_string();
    let mut strace =
        Daemon::start(strace.args(["-p", &pid, "-P", &folder.name("a.vhd"), "-P", &folder.name("b.vhdx")]));
    strace.wait_for_log("attached");
    // Wake the monitor, so that it sees the files before the background flush, a second after the writes.
    probe.ctl(&["lun", "grow", "2", "+1M"]).expect_success();
    let command = ["ctl", "snapshot", "create", "s", "--socket", probe.target.socket()];
    std::thread::scope(|scope| {
        let running = scope.spawn(|| PROGRAMS.target(command));
        std::thread::sleep(TWO_ROUNDS);
        assert!(!running.is_finished(), "the flush was not delayed");
        strace.kill();
        running.join().unwrap().expect_success();
    });
    assert_eq!([probe.read(0), probe.read(1)], [Ok(7); 2]);
    let events = probe.events();
    assert!(!events.iter().any(|event| event.contains("another process")), "{events:?}");
    probe.stop();
}
