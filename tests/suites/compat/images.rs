//! Images: snapshot chains, and a VHDX with its metadata sidecar after `kill -9`.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};

use lunkeep_tests::target::{Folder, Programs};
use uuid::Uuid;

use super::fixture;
use super::tools::{self, TODAY, assert_content, flush, login, run, serve, write_pattern};

#[test]
fn a_vhdx_snapshot_chain_opens() {
    check_chain("vhdx");
}

#[test]
fn a_vhd_snapshot_chain_opens() {
    check_chain("vhd");
}

fn check_chain(format: &str) {
    let disk = format!("disk.{format}");
    let record = |programs: Programs, folder: &Folder| {
        let target = serve(programs, folder, &format!("--disk {disk},size=8M"));
        write_pattern(&mut login(&target, 1), 1);
        target.stop();
        run(programs.target, folder, &format!("image snapshot {disk} --name first")).expect_success();
        let target = serve(programs, folder, &format!("--disk {disk}"));
        write_pattern(&mut login(&target, 1), 2);
        programs.ctl(&target, &["lun", "snapshot", "0", "--name", "second"]);
        write_pattern(&mut login(&target, 1), 5);
        target.stop();
    };
    for archive in fixture::archives(&format!("chain-{format}"), record) {
        let folder = archive.unpack();
        let expect = |seeds: &[u8]| {
            run(TODAY.target, &folder, &format!("image check {disk}")).expect_success();
            let target = serve(TODAY, &folder, &format!("--disk {disk}"));
            assert_content(&target, seeds);
            target.stop();
        };
        expect(&[1, 2, 5]);
        run(TODAY.target, &folder, &format!("image reset {disk}")).expect_success();
        expect(&[1, 2]);
        let first = tools::find(folder.path(), &|name| name.contains("first") && name.ends_with(format));
        let target = serve(TODAY, &folder, &format!("--disk {},ro", first[0].display()));
        assert_content(&target, &[1]);
    }
}

#[test]
fn unflushed_vhdx_writes_of_a_killed_release_are_recovered() {
    let record = |programs: Programs, folder: &Folder| {
        let create = "image create disk.vhdx --size 8M --block-size 1M";
        run(programs.target, folder, create).expect_success();
        let target = serve(programs, folder, "--disk disk.vhdx --no-control");
        let mut peer = login(&target, 1);
        write_pattern(&mut peer, 1);
        flush(&mut peer);
        write_pattern(&mut peer, 3);
        write_pattern(&mut peer, 6);
        target.kill();
    };
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let this_boot = Uuid::parse_str(boot.trim()).unwrap();
    for archive in fixture::archives("vhdx-killed", record) {
        // After a reboot the sidecar is void. That is also the control: the image alone lacks the last two writes.
        for (boot, seeds) in [(this_boot, &[1, 3, 6][..]), (Uuid::max(), &[1])] {
            let folder = archive.unpack();
            rebind_sidecar(&folder, boot);
            let target = serve(TODAY, &folder, "--disk disk.vhdx");
            assert_content(&target, seeds);
            target.stop();
            run(TODAY.target, &folder, "image check disk.vhdx").expect_success();
        }
    }
}

/// The sidecar is named after the image's inode and holds the host's boot ID in bytes 16 to 31. No archive can keep
/// these two valid, so they are set here. Everything else is as the release wrote it.
fn rebind_sidecar(folder: &Folder, boot: Uuid) {
    let found = tools::find(folder.path(), &|name| name.starts_with(".lunkeep-open-"));
    let sidecar =
        folder.file(&format!(".lunkeep-open-{}", folder.file("disk.vhdx").metadata().unwrap().ino()));
    fs::rename(&found[0], &sidecar).unwrap();
    fs::OpenOptions::new().write(true).open(sidecar).unwrap().write_all_at(boot.as_bytes(), 16).unwrap();
}
