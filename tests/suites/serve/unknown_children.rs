//! Tests that a child which its parent's owner cannot find never opens with other data.

use super::control::ctl;
use super::dependents::{run, shell};
use super::*;

/// A block that the fingerprint of an 8 MiB VHD does not sample.
const LBA: u32 = 10_600;

fn write(folder: &Folder, image: &str, byte: u8) {
    let target = Target::serve(PROGRAMS, ["--disk", &folder.name(image)]);
    let mut peer = Peer::login(target.portal(), &target.iqn(), 1);
    // TEST UNIT READY consumes the power-on unit attention.
    peer.command_in(0, &[0; 6], 0);
    assert_eq!(peer.write_blocks(0, LBA, &[byte; 512], 512).status, 0);
    drop(peer);
    target.stop();
}

/// Creates a child of `parent` in another directory, and removes its record. Returns the command that reads it.
fn unknown_child(folder: &Folder, parent: &str) -> String {
    run(folder, &format!("image create --parent {parent} child-{parent}")).expect_success();
    shell(folder, &format!("mkdir far; cp child-{parent} far; rm child-{parent}"));
    run(folder, &format!("image forget {parent}")).expect_success();
    let digest = format!("image digest --parent-dir . far/child-{parent}");
    run(folder, &digest).expect_success();
    digest
}

#[track_caller]
fn assert_refused(folder: &Folder, digest: &str) {
    let outcome = run(folder, digest);
    assert!(outcome.code() == Some(1) && outcome.stderr.contains("has been modified"), "{outcome}");
}

#[test]
fn child_is_refused_after_parent_is_written() {
    for (parent, options) in [("p.vhdx", ""), ("p.vhd", ""), ("p.vhd", " --fixed")] {
        let folder = Folder::new();
        run(&folder, &format!("image create --size 8M {parent}{options}")).expect_success();
        write(&folder, parent, 1);
        let digest = unknown_child(&folder, parent);
        let before = run(&folder, &digest).expect_success();
        Target::serve(PROGRAMS, ["--disk", &folder.name(parent)]).stop();
        shell(&folder, &format!("cp {parent} saved"));

        write(&folder, parent, 2);
        assert_refused(&folder, &digest);
        shell(&folder, &format!("cp saved {parent}"));
        assert_eq!(run(&folder, &digest).expect_success(), before);
    }
}

#[test]
fn child_is_refused_after_unsafe_rebase_of_parent() {
    for format in ["vhdx", "vhd"] {
        let folder = Folder::new();
        let image =
            |line: &str| run(&folder, &format!("image {}", line.replace('*', format))).expect_success();
        image("create --size 8M a.*");
        image("create --size 8M b.*");
        write(&folder, &format!("b.{format}"), 1);
        image("create --parent a.* p.*");
        let digest = unknown_child(&folder, &format!("p.{format}"));
        let before = run(&folder, &digest).expect_success();
        // A safe rebase writes to the parent, but keeps its content.
        image("rebase --parent b.* p.*");
        assert_eq!(run(&folder, &digest).expect_success(), before);

        image("rebase --unsafe --parent a.* p.*");
        assert_refused(&folder, &digest);
    }
}

/// Initiators may write during the merge, so its result must not pass for the earlier image.
#[test]
fn child_is_refused_after_served_parent_is_merged() {
    for parent in ["p.vhdx", "p.vhd"] {
        let folder = Folder::new();
        let snapshot = |action| {
            let target = Target::serve(PROGRAMS, ["--disk", &format!("{},size=8M", folder.name(parent))]);
            ctl(&target, &["snapshot", action, "s"]);
            target.stop();
        };
        snapshot("create");
        let digest = unknown_child(&folder, parent);
        snapshot("delete");
        assert_refused(&folder, &digest);
    }
}
