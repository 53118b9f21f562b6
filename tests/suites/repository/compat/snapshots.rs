//! The snapshot catalog, and the extended attribute that points to a snapshot's children in other
//! directories.

use std::fs;
use std::os::unix::ffi::OsStrExt;

use lunkeep_tests::target::{Folder, Programs};
use rustix::fs::{XattrFlags, setxattr};

use super::fixture;
use super::tools::{self, TODAY, assert_content, assert_includes, run, serve, write_pattern};

const FLAGS: &str = "--disk disk.vhdx,size=8M --disk second.vhd,size=8M --control sock";

/// Takes the snapshots `one` and `two`, with a write before, between and after them.
fn record(programs: Programs, folder: &Folder) {
    let target = serve(programs, folder, FLAGS);
    for (seed, name) in [(1, "one"), (2, "two")] {
        write_pattern(&mut target.login(1), seed);
        programs.ctl(&target, &["snapshot", "create", name]);
    }
    write_pattern(&mut target.login(1), 5);
    folder.write("list.json", programs.ctl(&target, &["snapshot", "list"]).to_string());
    target.stop();
}

#[test]
fn snapshot_catalog_survives_upgrade() {
    for archive in fixture::archives("snapshot-catalog", record) {
        let folder = archive.unpack();
        let target = serve(TODAY, &folder, FLAGS);
        let list = fs::read_to_string(folder.file("list.json")).unwrap();
        let list = list.replace(&fixture::origin(&folder), folder.path().to_str().unwrap());
        let mut list = tools::parse(&list).swap_remove(0);
        for snapshot in list["snapshots"].as_array_mut().unwrap() {
            for file in snapshot["files"].as_array_mut().unwrap() {
                file.as_object_mut().unwrap().remove("disk_usage");
            }
        }
        assert_includes(&TODAY.ctl(&target, &["snapshot", "list"]), &list);
        assert_content(&target, &[1, 2, 5]);
        for (name, seeds) in [("one", &[1][..]), ("two", &[1, 2])] {
            TODAY.ctl(&target, &["snapshot", "revert", name]);
            assert_content(&target, seeds);
        }
    }
}

#[test]
#[ignore = "system tier"]
fn children_xattr_prevents_snapshot_deletion() {
    if !tools::has_attributes() {
        return;
    }
    let archives = fixture::archives("children-attribute", |programs, folder| {
        record(programs, folder);
        fs::create_dir(folder.file("other")).unwrap();
        let create = "image create other/child.vhdx --parent disk.one.vhdx --parent-dir .";
        run(programs.target, folder, create).expect_success();
        // Only the attribute may lead to the child.
        fs::remove_dir_all(folder.file("lunkeep-children")).unwrap();
    });
    for archive in archives {
        // `in_place = false` is the negative control: the extended attribute still names the directory in
        // which the fixture was created, so the child image is not found.
        for in_place in [true, false] {
            let folder = archive.unpack();
            let parent = folder.file("disk.one.vhdx");
            let recorded = format!("{}/other", fixture::origin(&folder)).into_bytes();
            let attributes = tools::attributes(&parent, "user.lunkeep.children");
            let (name, _) = attributes.iter().find(|(_, value)| *value == recorded).unwrap();
            if in_place {
                let here = folder.file("other");
                setxattr(&parent, name, here.as_os_str().as_bytes(), XattrFlags::REPLACE).unwrap();
            }
            let _target = serve(TODAY, &folder, FLAGS);
            let outcome = run(TODAY.target, &folder, "ctl --socket sock snapshot delete one");
            assert_eq!(outcome.success(), !in_place, "{outcome}");
            assert_eq!(outcome.stderr.contains("child.vhdx"), in_place, "{outcome}");
        }
    }
}

#[test]
fn recorded_child_images_and_lun_numbers_survive_upgrade() {
    let archives = fixture::archives("child-records", |programs, folder| {
        record(programs, folder);
        fs::create_dir(folder.file("other")).unwrap();
        let create = "image create other/child.vhdx --parent disk.one.vhdx --parent-dir .";
        run(programs.target, folder, create).expect_success();
    });
    for archive in archives {
        let folder = archive.unpack();
        let target = serve(TODAY, &folder, "--disk second.vhd --disk disk.vhdx --control sock");
        target.wait_for_log("disk.vhdx was LUN 0");
        let outcome = run(TODAY.target, &folder, "ctl --socket sock snapshot delete one");
        assert!(outcome.stderr.contains("child.vhdx is based on it"), "{outcome}");
    }
}

#[test]
fn recorded_child_directories_survive_upgrade() {
    let archives = fixture::archives("child-directories", |programs, folder| {
        fs::create_dir(folder.file("other")).unwrap();
        for line in [
            "image create disk.vhdx --size 4M",
            "image create other/child.vhdx --parent disk.vhdx",
            "image merge other/child.vhdx --parent-dir .",
        ] {
            run(programs.target, folder, line).expect_success();
        }
    });
    for archive in archives {
        let outcome = run(TODAY.target, &archive.unpack(), "image resize --size 8M disk.vhdx");
        assert!(outcome.stderr.contains("child.vhdx is based on it"), "{outcome}");
    }
}

#[test]
fn overlay_records_survive_upgrade() {
    let archives = fixture::archives("overlay-records", |programs, folder| {
        folder.write("base.raw", vec![0; 1 << 20]);
        run("qemu-img", folder, "create -f qcow2 -b base.raw -F raw top.qcow2").expect_success();
        serve(programs, folder, "--disk top.qcow2,ro").stop();
        fs::remove_file(folder.file("top.qcow2")).unwrap();
    });
    for archive in archives {
        let folder = archive.unpack();
        let outcome = run(TODAY.target, &folder, "image resize --size 8M base.raw");
        // Since 0.1.3, the overlay's state directory shows that it was not deleted on purpose.
        let is_deleted = !folder.file("top.qcow2.lunkeep/child.json").exists();
        assert!(outcome.success() == is_deleted && outcome.stderr.contains("top.qcow2"), "{outcome}");
    }
}
