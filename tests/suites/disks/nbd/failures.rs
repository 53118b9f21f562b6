//! What initiators and the operator see when QEMU or its files fail.

use lunkeep_tests::mount::Mount;

use super::*;

#[test]
#[ignore = "system tier"]
fn flush_fails_after_qemu_is_killed_with_unflushed_writes() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let mut probe = Probe::serve(PROGRAMS, &[create(&folder, "a.qcow2", "8M")]);
    // Restart after the first write, so that no background flush is pending. The second write then stays
    // unflushed for a second, during which QEMU is killed.
    assert_eq!((probe.write(0, 1), probe.flush(0)), (None, None));
    probe.stop();
    let mut probe = Probe::serve(PROGRAMS, &[folder.name("a.qcow2")]);
    let process = qemu_of(&mut probe.target);
    assert_eq!(sense(&probe.peer.write_blocks(0, 1024, &[2; 512], 512)), None);
    kill_process(process, Signal::KILL).unwrap();
    probe.await_health(0, "failed", "qemu-nbd was killed by signal 9, and unflushed writes may be lost");
    assert_eq!(
        (probe.read(0), probe.write(0, 3), probe.flush(0)),
        (Err(READ_ERROR), WRITE_ERROR, WRITE_ERROR)
    );
    probe.reopen(0, &[]);
    assert_eq!((probe.flush(0), probe.flush(0), probe.read(0)), (WRITES_LOST, WRITES_LOST, Err(WRITES_LOST)));
    probe.attach_again(1);
    assert_eq!((probe.read(0), probe.write(0, 4), probe.flush(0)), (Ok(1), None, None));
    probe.stop();
}

/// If all writes were flushed, the target restarts QEMU by itself, but at most once a minute.
#[test]
#[ignore = "system tier"]
fn automatic_restart_of_killed_qemu_is_rate_limited() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let mut probe = Probe::serve(PROGRAMS, &[create(&folder, "a.qcow2", "8M")]);
    assert_eq!((probe.write(0, 1), probe.flush(0)), (None, None));
    kill_process(qemu_of(&mut probe.target), Signal::KILL).unwrap();
    wait_until("the LUN is reopened", || probe.events().last().is_some_and(|event| event == "LUN is ok"));
    clear_attentions(&mut probe.peer, 0);
    assert_eq!((probe.flush(0), probe.read(0)), (None, Ok(1)));
    kill_process(qemu_of(&mut probe.target), Signal::KILL).unwrap();
    probe.await_health(0, "failed", "signal 9; reopening the LUN");
    probe.reopen(0, &[]);
    assert_eq!((probe.flush(0), probe.read(0)), (None, Ok(1)));
    probe.stop();
}

/// As when their container is killed.
#[test]
#[ignore = "system tier"]
fn io_fails_if_qemu_is_killed_with_the_target() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let image = [create(&folder, "a.qcow2", "8M")];
    let mut probe = Probe::serve(PROGRAMS, &image);
    let process = qemu_of(&mut probe.target);
    assert_eq!(probe.write(0, 1), None);
    probe.target.daemon().signal(Signal::STOP);
    kill_process(process, Signal::KILL).unwrap();
    probe.target.kill();
    let mut probe = Probe::serve(PROGRAMS, &image);
    assert_eq!(probe.flush(0), WRITES_LOST);
    probe.stop();
}

#[test]
#[ignore = "system tier"]
fn acknowledged_writes_survive_target_kill() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let image = [create(&folder, "a.qcow2", "8M")];
    let mut probe = Probe::serve(PROGRAMS, &image);
    assert_eq!(probe.write(0, 1), None);
    probe.target.kill();
    let mut probe = Probe::serve(PROGRAMS, &image);
    assert_eq!(probe.read(0), Ok(1));
    probe.stop();
    qemu(&folder, "qemu-img check a.qcow2").expect_success();
}

#[test]
#[ignore = "system tier"]
fn delayed_write_of_old_qemu_cannot_land_after_fence() {
    if has_qemu() && foreign::available(&["strace"]) {
        assert_eq!(read_after_late_write(&Folder::new()), Ok(3));
    }
}

/// Disables the file lock's protection: a wrapper script opens the image again before it starts QEMU, so that
/// QEMU does not inherit the target's lock.
#[test]
#[ignore = "system tier"]
fn negative_control_write_lands_after_fence_without_file_lock() {
    if !has_qemu() || !foreign::available(&["strace"]) {
        return;
    }
    let (folder, real) = (Folder::new(), foreign::find("qemu-nbd").unwrap());
    let script = format!(
        "#!/bin/bash\n[[ $* =~ /proc/self/fd/([0-9]+) ]]\n\
         eval \"exec ${{BASH_REMATCH[1]}}<>${{BASH_REMATCH[0]}}\"\nexec {real:?} \"$@\"\n"
    );
    let executable = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    fs::set_permissions(folder.write("qemu-nbd", script), executable).unwrap();
    // Try up to five times, because on a slow machine the delayed write may land too early to do harm.
    let mut rounds = (0..5).map(|_| {
        drop(fs::remove_dir_all(folder.file("a.qcow2.lunkeep")));
        drop(fs::remove_file(folder.file("strace.log")));
        read_after_late_write(&folder)
    });
    assert!(rounds.any(|read| read == Ok(2)));
}

/// Delays a write of the value 2 inside QEMU with `strace`, and kills the target. On a new target, a second
/// initiator fences the writer and writes the value 3. Returns the block's value after the old QEMU has
/// exited.
fn read_after_late_write(folder: &Folder) -> Result<u8, Sense> {
    let image = [create(folder, "a.qcow2", "8M")];
    let mut first = std::process::Command::new(PROGRAMS.target);
    first.args(["serve", "--json", "--listen", "127.0.0.1:0", "--disk", &image[0]]);
    first.env("PATH", format!("{}:{}", folder.path().display(), std::env::var("PATH").unwrap()));
    let mut probe = Probe::log_in(PROGRAMS, Target::start(first), 1);
    reserve_out(&mut probe.peer, REGISTER, 0, 1);
    reserve_out(&mut probe.peer, RESERVE, 1, 0);
    assert_eq!((probe.write(0, 1), probe.flush(0)), (None, None));
    let (old, log) = (qemu_of(&mut probe.target), folder.name("strace.log"));
    let mut strace = foreign::command("strace");
    strace.args([
        "-f",
        "-o",
        &log,
        "-e",
        "trace=pwrite64",
        "-e",
        "inject=pwrite64:delay_enter=2s:when=1",
        "-p",
    ]);
    let strace = Daemon::start(strace.arg(old.as_raw_nonzero().to_string()));
    strace.wait_for_log("attached");
    send_write(&mut probe.peer, 0, &[2; 4096]);
    wait_until("QEMU begins the write", || fs::read_to_string(&log).unwrap().contains("pwrite64("));
    probe.target.kill();

    let target = Target::serve(PROGRAMS, ["--disk", &image[0]]);
    let mut peer = login(&target, 2);
    peer.attach(0);
    let mut probe = Probe::new(PROGRAMS, target, peer);
    reserve_out(&mut probe.peer, REGISTER, 0, 2);
    reserve_out(&mut probe.peer, PREEMPT_AND_ABORT, 2, 1);
    assert_eq!((probe.write(0, 3), probe.flush(0)), (None, None));
    wait_for_exit(old);
    assert!(fs::read_to_string(&log).unwrap().contains("= 4096 (DELAYED)"));
    let read = probe.read(0);
    probe.target.kill();
    read
}

#[test]
#[ignore = "system tier"]
fn suspended_qemu_stalls_only_its_lun() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let mut probe = Probe::serve(
        PROGRAMS,
        &[create(&folder, "a.qcow2", "8M"), format!("{},size=8M", folder.name("b.raw"))],
    );
    let (process, mut writer) = (qemu_of(&mut probe.target), login(&probe.target, 2));
    lunkeep_tests::process::send_signal(process.as_raw_pid().unsigned_abs(), Signal::STOP).unwrap();
    send_write(&mut writer, 0, &[2; 4096]);
    probe.await_health(0, "stalled", "a write has not completed");
    assert_eq!((probe.write(1, 1), probe.flush(1)), (None, None));
    kill_process(process, Signal::CONT).unwrap();
    assert_eq!(writer.expect(0x21).bhs[3], 0);
    probe.await_health(0, "ok", "");
    drop(writer);
    probe.stop();
}

#[test]
#[ignore = "system tier"]
fn deleted_extent_fails_the_lun() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    qemu(&folder, "qemu-img create -f vmdk -o subformat=twoGbMaxExtentSparse a.vmdk 8M").expect_success();
    let mut probe = Probe::serve(PROGRAMS, &[folder.name("a.vmdk")]);
    assert_eq!((probe.write(0, 1), probe.flush(0)), (None, None));
    fs::remove_file(folder.file("a-s001.vmdk")).unwrap();
    probe.await_health(0, "failed", "a-s001.vmdk was deleted");
    assert_eq!((probe.write(0, 2), probe.read(0)), (WRITE_ERROR, Ok(1)));
    assert!(probe.ctl(&["lun", "reopen", "0"]).expect_failure().contains("a-s001.vmdk"));
    assert_eq!(probe.read(0), Ok(1));
    assert!(probe.stop_with_failure().contains("replaced or removed"));
}

#[test]
#[ignore = "system tier"]
fn qemu_does_not_write_stale_metadata_to_overwritten_image() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    folder.write("sample.raw", sample());
    qemu(&folder, "qemu-img convert -f raw -O qcow2 sample.raw backup.qcow2").expect_success();
    qemu(&folder, "qemu-img create -f qcow2 -o lazy_refcounts=on a.qcow2 8M").expect_success();
    let mut probe = Probe::serve(PROGRAMS, &[folder.name("a.qcow2")]);
    assert_eq!((probe.write(0, 1), probe.flush(0)), (None, None));
    let process = qemu_of(&mut probe.target);
    std::thread::sleep(Duration::from_millis(2500));
    let backup = fs::read(folder.file("backup.qcow2")).unwrap();
    fs::write(folder.file("a.qcow2"), &backup).unwrap();
    probe.await_health(0, "failed", "by another process");
    wait_for_exit(process);
    assert!(fs::read(folder.file("a.qcow2")).unwrap() == backup);
    probe.reopen(0, &["--force"]);
    probe.attach_again(1);
    assert!(read_all(&mut probe.peer, 8 * MIB) == sample());
    probe.stop();
}

#[test]
#[ignore = "system tier"]
fn flushed_writes_survive_full_host_file_system() {
    let folder = Folder::new();
    let Some(mount) = has_qemu().then(|| Mount::tmpfs(&folder, "4m")).flatten() else { return };
    let image = mount.name("a.qcow2");
    qemu(&folder, &format!("qemu-img create -f qcow2 {image} 16M")).expect_success();
    fs::write(mount.name("filler"), vec![1; MIB]).unwrap();
    let mut probe = Probe::serve(PROGRAMS, &[image]);
    assert_eq!((probe.write(0, 1), probe.flush(0)), (None, None));
    let write =
        |probe: &mut Probe, mib: u32| sense(&probe.peer.write_blocks(0, mib * 2048, &vec![2; MIB / 2], 512));
    // Write until SPACE ALLOCATION FAILED WRITE PROTECT. An earlier write may get a low-space unit attention.
    assert!((1..16).any(|mib| write(&mut probe, mib) == Some((7, 0x27, 7))));
    assert_eq!(probe.read(0), Ok(1));
    fs::remove_file(mount.name("filler")).unwrap();
    clear_attentions(&mut probe.peer, 0);
    assert_eq!((write(&mut probe, 15), probe.flush(0)), (None, None));
    probe.stop();
}

/// The LUN must stay failed, because QEMU would acknowledge a retry of the failed write without ever storing
/// the block's entry in the VDI block map.
#[test]
#[ignore = "system tier"]
fn vdi_lun_fails_until_reopened_after_allocation_error() {
    let folder = Folder::new();
    let Some(mount) = has_qemu().then(|| Mount::tmpfs(&folder, "4m")).flatten() else { return };
    let image = [mount.name("a.vdi")];
    qemu(&folder, &format!("qemu-img create -f vdi {} 16M", image[0])).expect_success();
    let mut probe = Probe::serve(PROGRAMS, &image);
    fs::write(mount.name("filler"), vec![1; 7 * MIB / 2]).unwrap();
    assert!((0..3).any(|_| probe.write(0, 1) == Some((7, 0x27, 7))));
    fs::remove_file(mount.name("filler")).unwrap();
    clear_attentions(&mut probe.peer, 0);
    probe.await_health(0, "failed", "until it is reopened");
    assert!(probe.write(0, 2).is_some());
    probe.reopen(0, &[]);
    assert_eq!(fs::metadata(&image[0]).unwrap().len(), 1024, "the partial block is cut off");
    assert_eq!(probe.flush(0), WRITES_LOST);
    probe.attach_again(1);
    assert_eq!((probe.write(0, 3), probe.flush(0)), (None, None));
    probe.stop();
    assert_eq!(content_of(&folder, &image[0])[0], 3);
}

#[test]
#[ignore = "system tier"]
fn qcow2_recovers_from_enospc_but_vmdk_stays_failed() {
    for (format, read) in [("vmdk", Err(READ_ERROR)), ("qcow2", Ok(0))] {
        let folder = Folder::new();
        let Some(mount) = has_qemu().then(|| Mount::tmpfs(&folder, "4m")).flatten() else { return };
        let image = [mount.name(&format!("a.{format}"))];
        qemu(&folder, &format!("qemu-img create -f {format} {} 16M", image[0])).expect_success();
        let mut probe = Probe::serve(PROGRAMS, &image);
        fs::write(mount.name("filler"), vec![1; 4 * MIB]).unwrap_err();
        // Try twice, because the first command may only get the unit attention for low space.
        for _ in 0..2 {
            formats::unmap_first_cluster(&mut probe.peer);
            assert!(probe.write(0, 1).is_some());
        }
        fs::remove_file(mount.name("filler")).unwrap();
        wait_until(format, || probe.read(0) == read && probe.write(0, 0).is_none() == read.is_ok());
    }
}

#[test]
#[ignore = "system tier"]
fn lost_writes_are_reported_after_lun_is_readded() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let image = [create(&folder, "a.qcow2", "8M")];
    let mut probe = Probe::serve(PROGRAMS, &image);
    let process = qemu_of(&mut probe.target);
    assert_eq!(probe.write(0, 1), None);
    kill_process(process, Signal::KILL).unwrap();
    probe.await_health(0, "failed", "writes may be lost");
    assert_eq!(probe.health(0)["reads_refused"], true);
    probe.ctl(&["lun", "remove", "0", "--force"]).expect_failure();
    probe.ctl(&["lun", "add", &image[0]]).expect_success();
    // The second removal succeeds, because no writes were lost since the LUN was added again.
    probe.ctl(&["lun", "remove", "0", "--force"]).expect_success();
    probe.ctl(&["lun", "add", &image[0]]).expect_success();
    clear_attentions(&mut probe.peer, 0);
    assert_eq!((probe.flush(0), probe.write(0, 2)), (WRITES_LOST, WRITES_LOST));
    probe.attach_again(1);
    assert_eq!((probe.write(0, 2), probe.flush(0)), (None, None));
    probe.stop();
}

#[test]
#[ignore = "system tier"]
fn lun_fails_until_reopened_if_backing_or_extent_file_is_replaced() {
    if !has_qemu() {
        return;
    }
    for (image, options, replaced) in [
        ("a.qcow2", "-f qcow2 -F raw -b base.raw", "base.raw"),
        ("a.vmdk", "-f vmdk -o subformat=monolithicFlat", "a-flat.vmdk"),
    ] {
        let folder = Folder::new();
        folder.write("base.raw", vec![1; MIB]);
        qemu(&folder, &format!("qemu-img create {options} {image} 1M")).expect_success();
        let mut probe = Probe::serve(PROGRAMS, &[folder.name(image)]);
        fs::rename(folder.write("other", vec![2; MIB]), folder.file(replaced)).unwrap();
        kill_process(qemu_of(&mut probe.target), Signal::KILL).unwrap();
        assert!(probe.target.wait_for_log("cannot restart QEMU").contains("is another file now"));
        assert_eq!(probe.read(0), Err(READ_ERROR));
        probe.reopen(0, &["--force"]);
        assert_eq!(probe.read(0), Ok(2));
        probe.stop();
    }
}

#[test]
#[ignore = "system tier"]
fn read_of_truncated_qcow2_fails_instead_of_returning_zeros() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let image = create(&folder, "a.qcow2", "8M");
    let mut probe = Probe::serve(PROGRAMS, std::slice::from_ref(&image));
    let empty = fs::metadata(&image).unwrap().len();
    assert_eq!((probe.write(0, 1), probe.flush(0)), (None, None));
    fs::File::options().write(true).open(&image).unwrap().set_len(empty + (128 << 10)).unwrap();
    assert_eq!(probe.read(0), Err(READ_ERROR));
    probe.await_health(0, "failed", "truncated");
    assert!(probe.ctl(&["lun", "reopen", "0"]).expect_failure().contains("--force"));
    probe.target.kill();
}

#[test]
#[ignore = "system tier"]
fn cache_identifier_changes_when_vmdk_extent_file_is_replaced() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    qemu(&folder, "qemu-img create -f vmdk -o subformat=monolithicFlat a.vmdk 1M").expect_success();
    let identifier = |disk: &str| {
        let mut probe = Probe::serve(PROGRAMS, &[folder.name(disk)]);
        assert_eq!(probe.write(0, 1), None);
        let page = probe.peer.command_in(0, &[0x12, 1, 0xd4, 0, 255, 0], 255).data;
        probe.stop();
        page
    };
    let (first, raw) = (identifier("a.vmdk"), identifier("control.raw,size=1M"));
    if identifier("control.raw") != raw {
        return lunkeep_tests::report::skip("", "this file system keeps no cache identifier");
    }
    assert_eq!(identifier("a.vmdk"), first);
    fs::rename(folder.write("backup", vec![2; MIB]), folder.file("a-flat.vmdk")).unwrap();
    assert_ne!(identifier("a.vmdk"), first);
}

#[test]
#[ignore = "system tier"]
fn sigterm_to_qemu_before_shutdown_loses_no_writes() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let mut probe = Probe::serve(PROGRAMS, &[create(&folder, "a.qcow2", "8M")]);
    assert_eq!(probe.write(0, 1), None);
    kill_process(qemu_of(&mut probe.target), Signal::TERM).unwrap();
    assert_eq!(probe.write(0, 2), None);
    probe.stop();
    assert_eq!(content_of(&folder, "a.qcow2")[0], 2);
}

#[test]
#[ignore = "system tier"]
fn corrupt_cluster_does_not_affect_reads_of_other_clusters() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    folder.write("sample.raw", vec![1; MIB]);
    qemu(&folder, "qemu-img convert -c -f raw -O qcow2 -o compression_type=zstd sample.raw a.qcow2")
        .expect_success();
    let mut image = fs::read(folder.file("a.qcow2")).unwrap();
    let frame = image.windows(4).position(|magic| magic == b"\x28\xb5\x2f\xfd").unwrap();
    image[frame] = 0;
    folder.write("a.qcow2", image);
    let mut probe = Probe::serve(PROGRAMS, &[folder.name("a.qcow2,ro")]);
    assert_eq!(probe.read(0), Err(READ_ERROR));
    assert_eq!(probe.peer.read_blocks(0, 1024, 1, 512).data, [1; 512]);
    probe.stop();
}

#[test]
#[ignore = "system tier"]
fn truncation_of_any_extent_fails_reads() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let extents: String = (0..40).map(|number| format!("RW 8 FLAT \"{number}.vmdk\" 0\n")).collect();
    let last = (0..40)
        .map(|number| folder.write(&format!("{number}.vmdk"), vec![1; 4096]))
        .collect::<Vec<_>>()
        .remove(39);
    let head = "# Disk DescriptorFile\nversion=1\nCID=fffffffe\nparentCID=ffffffff\ncreateType=\"twoGbMaxExtentFlat\"\n";
    folder.write("a.vmdk", format!("{head}{extents}"));
    let mut probe = Probe::serve(PROGRAMS, &[folder.name("a.vmdk")]);
    assert_eq!(probe.peer.read_blocks(0, 39 * 8, 1, 512).data, [1; 512]);
    fs::File::create(last).unwrap();
    assert_eq!(sense(&probe.peer.read_blocks(0, 39 * 8, 1, 512)), READ_ERROR);
    probe.target.kill();
}

#[test]
#[ignore = "system tier"]
fn retargeted_backing_file_symlink_is_not_followed() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let link = |to: &str| {
        drop(fs::remove_file(folder.file("base.raw")));
        std::os::unix::fs::symlink(to, folder.file("base.raw")).unwrap();
    };
    folder.write("one.raw", vec![1; MIB]);
    folder.write("two.raw", vec![2; MIB]);
    link("one.raw");
    for name in ["a", "b"] {
        qemu(&folder, &format!("qemu-img create -f qcow2 -F raw -b base.raw {name}.qcow2")).expect_success();
    }
    let mut probe = Probe::serve(PROGRAMS, &[folder.name("a.qcow2"), folder.name("b.qcow2,ro")]);
    let socket = probe.target.socket().to_owned();
    let backup =
        || PROGRAMS.target(["backup", "create", &folder.name("dir"), "--only", "1", "--socket", &socket]);
    backup().expect_success();
    link("two.raw");
    let clone = ["lun", "clone", "1", &folder.name("c.vhdx")];
    // A backup reads the open files, and a clone would open them by name.
    backup().expect_success();
    assert!(probe.ctl(&clone).expect_failure().contains("base.raw no longer leads"));
    kill_process(qemu_of(&mut probe.target), Signal::KILL).unwrap();
    assert!(probe.target.wait_for_log("cannot restart QEMU").contains("is another file now"));
    assert_eq!(probe.read(0), Err(READ_ERROR));
    link("one.raw");
    probe.reopen(0, &[]);
    probe.ctl(&clone).expect_success();
    for lun in [0, 2] {
        clear_attentions(&mut probe.peer, lun);
        assert_eq!(probe.read(lun), Ok(1));
    }
    probe.stop();
}

#[test]
fn lun_clone_is_refused_if_source_file_was_replaced() {
    let folder = Folder::new();
    let image = folder.write("a.raw", vec![1; MIB]);
    let probe = Probe::serve(PROGRAMS, &[folder.name("a.raw,ro")]);
    fs::rename(&image, folder.file("old.raw")).unwrap();
    folder.write("a.raw", vec![2; MIB]);
    let error = probe.ctl(&["lun", "clone", "0", &folder.name("b.vhdx")]).expect_failure();
    assert!(error.contains("a.raw no longer leads") && !folder.file("b.vhdx").exists(), "{error}");
    probe.target.kill();
}

#[test]
#[ignore = "system tier"]
fn forced_reopen_refuses_a_changed_backing_file() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    folder.write("base.raw", vec![1; MIB]);
    for line in [
        "touch -d 2001-01-01 base.raw",
        "cp -a base.raw saved",
        "qemu-img create -f qcow2 -F raw -b base.raw a.qcow2",
    ] {
        qemu(&folder, line).expect_success();
    }
    let mut probe = Probe::serve(PROGRAMS, &[folder.name("a.qcow2")]);
    assert_eq!(probe.write(0, 7), None);
    probe.stop();
    let probe = Probe::serve(PROGRAMS, &[folder.name("a.qcow2")]);
    folder.write("base.raw", vec![2; MIB]);
    let reopen = || probe.ctl(&["lun", "reopen", "0", "--force"]);
    assert!(reopen().expect_failure().contains("Restore that file"));
    qemu(&folder, "cp -a saved base.raw").expect_success();
    reopen().expect_success();
    probe.target.kill();
}
