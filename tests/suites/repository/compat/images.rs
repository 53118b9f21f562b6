//! Images: snapshot chains, and a dynamic disk with its metadata sidecar after `kill -9`.

use std::fs;
use std::io::IoSlice;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use lunkeep_target::image::{Access, CreateOptions, Format, MemoryFile};
use lunkeep_tests::chain;
use lunkeep_tests::target::{Folder, Programs};
use lunkeep_tests::test_environment::TestEnvironment;
use uuid::Uuid;

use super::fixture;
use super::tools::{self, TODAY, assert_content, flush, run, serve, write_pattern};

#[test]
fn vhdx_snapshot_chain_opens() {
    check_chain("chain-vhdx", "vhdx");
}

#[test]
fn vhd_snapshot_chain_opens() {
    check_chain("chain-vhd", "vhd");
}

#[test]
fn vhd_snapshot_chain_with_write_ids_opens() {
    check_chain("vhd-write-id", "vhd");
}

#[test]
fn vhd_snapshot_chain_with_write_times_opens() {
    check_chain("vhd-write-time", "vhd");
}

#[test]
fn vhd_snapshot_chain_with_checksums_opens() {
    check_chain("vhd-checksum", "vhd");
}

#[test]
fn interrupted_vhd_merge_is_finished() {
    let record = |programs: Programs, folder: &Folder| {
        run(programs.target, folder, "image create --size 8M base.vhd").expect_success();
        let target = serve(programs, folder, "--disk disk.vhd,from=base.vhd");
        write_pattern(&mut target.login(1), 1);
        target.stop();
        run("prlimit", folder, &format!("--fsize=1000000 {} image merge disk.vhd", programs.target))
            .expect_failure();
    };
    for archive in fixture::archives("vhd-merging", record) {
        let folder = archive.unpack();
        assert_eq!(&fs::read(folder.file("base.vhd")).unwrap()[456..472], b"LUNKEEP: MERGING");
        run(TODAY.target, &folder, "image merge disk.vhd").expect_success();
        assert_content(&serve(TODAY, &folder, "--disk base.vhd,ro"), &[1]);
    }
}

#[test]
fn vhd_snapshot_with_a_recorded_checksum_opens() {
    let record = |programs: Programs, folder: &Folder| {
        let target = serve(programs, folder, "--disk disk.vhd,size=8M");
        programs.ctl(&target, &["snapshot", "create", "a"]);
        write_pattern(&mut target.login(1), 1);
        programs.ctl(&target, &["snapshot", "create", "b"]);
        programs.ctl(&target, &["snapshot", "revert", "a"]);
        target.stop();
    };
    for archive in fixture::archives("snapshot-checksum", record) {
        let folder = archive.unpack();
        let target = serve(TODAY, &folder, "--disk disk.vhd");
        TODAY.ctl(&target, &["snapshot", "revert", "b"]);
        assert_content(&target, &[1]);
    }
    for archive in fixture::archives("snapshot-checksum-mark", record) {
        let folder = archive.unpack();
        // Only release 0.1.2 writes this file.
        drop(fs::remove_file(folder.file("disk.vhd.lunkeep-checksums")));
        run(TODAY.target, &folder, "image create --parent disk.b.vhd clone.vhd").expect_success();
    }
}

#[test]
fn child_of_unclosed_vhdx_refuses_an_earlier_copy() {
    let record = |programs: Programs, folder: &Folder| {
        let target = serve(programs, folder, "--disk served.vhdx,size=8M");
        let mut peer = target.login(1);
        for (pattern, copy) in [(1, "earlier"), (2, "base.vhdx")] {
            write_pattern(&mut peer, pattern);
            flush(&mut peer);
            fs::copy(folder.file("served.vhdx"), folder.file(copy)).unwrap();
        }
        drop(peer);
        target.stop();
        run(programs.target, folder, "image create --parent base.vhdx disk.vhdx").expect_success();
    };
    for archive in fixture::archives("vhdx-unclosed-parent", record) {
        let folder = archive.unpack();
        let target = serve(TODAY, &folder, "--disk disk.vhdx");
        assert_content(&target, &[1, 2]);
        target.stop();
        // These remove the log, which is the only sign that release 0.1.1 did not close the file.
        for line in ["check --repair base.vhdx", "compact base.vhdx", "create --parent base.vhdx later.vhdx"]
        {
            run(TODAY.target, &folder, &format!("image {line}")).expect_success();
        }
        fs::copy(folder.file("earlier"), folder.file("base.vhdx")).unwrap();
        for child in ["disk.vhdx", "later.vhdx"] {
            let error = run(TODAY.target, &folder, &format!("image digest {child}")).expect_failure();
            assert!(error.contains("has been modified"), "{error}");
        }
    }
}

#[test]
fn library_creates_a_child_before_closing_the_parent() {
    for format in [Format::Vhdx, Format::Vhd] {
        let (environment, folder) = (TestEnvironment::shared(), chain::Folder::default());
        let file = Arc::new(MemoryFile::default());
        format.create(&*file, &CreateOptions::dynamic(8 << 20), &*environment).unwrap();
        let parent = format.open(file.clone(), Access::ReadWrite, &environment).unwrap();
        parent.write_at(&[IoSlice::new(&[1; 4096])], 0).unwrap();
        parent.flush().unwrap();
        folder.put("parent", file);
        let child = Arc::new(folder.child_of(format, "parent", None, &environment));
        parent.close().unwrap();

        let child = format.open_in(child, Access::ReadOnly, &environment, &folder.lineage("child")).unwrap();
        let mut data = [0; 4096];
        child.read_at(&mut data, 0).unwrap();
        assert_eq!(data, [1; 4096]);
    }
}

#[test]
fn library_child_refuses_later_changes_to_its_open_vhdx_parent() {
    for (unmaps, closes) in [(false, false), (false, true), (true, true)] {
        let (environment, folder) = (TestEnvironment::shared(), chain::Folder::default());
        let (format, file) = (Format::Vhdx, Arc::new(MemoryFile::default()));
        format.create(&*file, &CreateOptions::dynamic(8 << 20), &*environment).unwrap();
        let parent = format.open(file.clone(), Access::ReadWrite, &environment).unwrap();
        parent.write_at(&[IoSlice::new(&[1; 4096])], 0).unwrap();
        folder.put("parent", file);
        let early = folder.child_of(format, "parent", None, &environment);
        if unmaps { parent.discard(0, 8 << 20) } else { parent.write_at(&[IoSlice::new(&[2; 4096])], 0) }
            .unwrap();
        let late = folder.child_of(format, "parent", None, &environment);
        if closes { parent.close() } else { parent.flush() }.unwrap();

        let open = |child: MemoryFile| {
            format.open_in(Arc::new(child), Access::ReadOnly, &environment, &folder.lineage("child"))
        };
        assert_eq!(open(early).unwrap_err().kind(), lunkeep_target::image::OpenErrorKind::ParentNeeded);
        let mut data = [9; 4096];
        open(late).unwrap().read_at(&mut data, 0).unwrap();
        assert_eq!(data, [if unmaps { 0 } else { 2 }; 4096]);
    }
}

fn check_chain(name: &str, format: &str) {
    let disk = format!("disk.{format}");
    let record = |programs: Programs, folder: &Folder| {
        let target = serve(programs, folder, &format!("--disk {disk},size=8M"));
        write_pattern(&mut target.login(1), 1);
        target.stop();
        run(programs.target, folder, &format!("image snapshot {disk} --name first")).expect_success();
        let target = serve(programs, folder, &format!("--disk {disk}"));
        write_pattern(&mut target.login(1), 2);
        programs.ctl(&target, &["lun", "snapshot", "0", "--name", "second"]);
        write_pattern(&mut target.login(1), 5);
        target.stop();
    };
    for archive in fixture::archives(name, record) {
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
fn vhdx_sidecar_is_replayed() {
    check_sidecar("vhdx");
}

#[test]
fn vhd_sidecar_is_replayed() {
    check_sidecar("vhd");
}

/// The last write is in an allocated block, so the sidecar lacks its sector bits.
#[test]
fn vhdx_sidecar_with_a_lagging_page_is_replayed() {
    let create = ["base.vhdx --size 8M --block-size 2M", "disk.vhdx --parent base.vhdx --block-size 2M"];
    check_killed("vhdx-child-killed", "disk.vhdx", &create, [3, 2]);
}

#[test]
fn sidecar_of_a_differencing_vhd_is_replayed() {
    check_killed(
        "vhd-child-killed",
        "disk.vhd",
        &["base.vhd --size 8M", "disk.vhd --parent base.vhd"],
        [3, 6],
    );
}

fn check_sidecar(format: &str) {
    let disk = format!("disk.{format}");
    check_killed(&format!("{format}-killed"), &disk, &[&format!("{disk} --size 8M --block-size 1M")], [3, 6]);
}

fn check_killed(name: &str, disk: &str, create: &[&str], unflushed: [u8; 2]) {
    let record = |programs: Programs, folder: &Folder| {
        for arguments in create {
            run(programs.target, folder, &format!("image create {arguments}")).expect_success();
        }
        let target = serve(programs, folder, &format!("--disk {disk} --no-control"));
        let mut peer = target.login(1);
        write_pattern(&mut peer, 1);
        flush(&mut peer);
        write_pattern(&mut peer, unflushed[0]);
        write_pattern(&mut peer, unflushed[1]);
        target.kill();
    };
    for archive in fixture::archives(name, record) {
        // A different boot ID invalidates the sidecar. That case is also the negative control: without the
        // sidecar, the image lacks the last two writes.
        for (boot, seeds) in [(tools::boot_id(), &[1, unflushed[0], unflushed[1]][..]), (Uuid::max(), &[1])] {
            let folder = archive.unpack();
            rebind_sidecar(&folder, disk, boot);
            let target = serve(TODAY, &folder, &format!("--disk {disk}"));
            assert_content(&target, seeds);
            target.stop();
            run(TODAY.target, &folder, &format!("image check {disk}")).expect_success();
        }
    }
}

/// The sidecar is named after the image's inode and holds the host's boot ID in bytes 16 to 31. No archive
/// can keep these two valid, so they are set here. Everything else is as the release wrote it.
fn rebind_sidecar(folder: &Folder, disk: &str, boot: Uuid) {
    let found = tools::find(folder.path(), &|name| name.starts_with(".lunkeep-open-"));
    let mut bytes = fs::read(&found[0]).unwrap();
    bytes[16..32].copy_from_slice(boot.as_bytes());
    if disk.ends_with(".vhd") {
        let checksum = crc32c::crc32c(&bytes[..124]);
        bytes[124..128].copy_from_slice(&checksum.to_be_bytes());
    }
    fs::remove_file(&found[0]).unwrap();
    folder.write(&format!(".lunkeep-open-{}", folder.file(disk).metadata().unwrap().ino()), bytes);
}
