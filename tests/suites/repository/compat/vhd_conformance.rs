//! VHDs of earlier releases become valid for other programs, and their chains still open.

use std::fs;

use lunkeep_tests::target::{Folder, Programs};
use lunkeep_tests::vhd_check::fault;

use super::fixture;
use super::tools::{TODAY, assert_content, attach, run, serve, write_pattern};

#[track_caller]
fn assert_valid(folder: &Folder, name: &str) {
    assert_eq!(fault(&fs::read(folder.file(name)).unwrap()), None, "{name}");
}

#[test]
fn written_vhd_becomes_valid() {
    for archive in ["vhd-written", "vhd-written-killed"].into_iter().flat_map(fixture::recorded) {
        let folder = archive.unpack();
        for name in ["fixed.vhd", "dynamic.vhd", "clone.vhd", "chain.vhd"] {
            let target = serve(TODAY, &folder, &format!("--disk {name}"));
            write_pattern(&mut attach(&target, 1), 7);
            target.stop();
            assert_valid(&folder, name);
        }
    }
}

#[test]
fn chain_opens_after_its_parents_have_become_valid() {
    let chains = ["chain-vhd", "vhd-write-id", "vhd-write-time", "vhd-checksum"];
    for (phase, archive) in chains.into_iter().flat_map(fixture::recorded).enumerate() {
        for command in lunkeep_tests::report::sample(["check --repair", "compact"], 2, phase) {
            let folder = archive.unpack();
            let image = |line: &str| run(TODAY.target, &folder, &format!("image {line}")).expect_success();
            let digest = image("digest disk.vhd");
            for name in ["disk.first.vhd", "disk.second.vhd", "disk.vhd"] {
                image(&format!("{command} {name}"));
                assert_valid(&folder, name);
                assert_eq!(image("digest disk.vhd"), digest);
            }
            assert_content(&serve(TODAY, &folder, "--disk disk.vhd"), &[1, 2, 5]);
        }
    }
}

#[test]
fn checksum_in_a_parent_locator_is_verified() {
    let record = |programs: Programs, folder: &Folder| {
        for (flags, seed) in [("base.vhd,size=8M", 1), ("disk.vhd,from=base.vhd", 2)] {
            let target = serve(programs, folder, &format!("--disk {flags}"));
            write_pattern(&mut target.login(1), seed);
            target.stop();
        }
    };
    for archive in fixture::archives("vhd-locator-checksum", record) {
        let folder = archive.unpack();
        let base = folder.file("base.vhd");
        assert_eq!(rustix::fs::getxattr(&base, "user.lunkeep.write-id", &mut [0; 16][..]), Ok(16));
        // Without attributes and times, only the checksum can tell these two apart.
        folder.shell("mkdir same changed; cp *.vhd same; cp *.vhd changed");
        let mut bytes = fs::read(base).unwrap();
        let last = bytes.len() - 513;
        bytes[last] ^= 1;
        folder.write("changed/base.vhd", bytes);
        assert_content(&serve(TODAY, &folder, "--disk same/disk.vhd"), &[1, 2]);
        let error = run(TODAY.target, &folder, "image digest changed/disk.vhd").expect_failure();
        assert!(error.contains("has been modified"), "{error}");
    }
}
