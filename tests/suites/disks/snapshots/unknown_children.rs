//! Tests that a child which its parent's owner cannot find never opens with other data.

use super::*;

/// A block that the fingerprint of an 8 MiB VHD does not sample.
pub(super) const LBA: u32 = 10_600;

pub(super) fn write(folder: &Folder, image: &str, byte: u8) {
    serve_and_write(folder, image, byte).stop();
}

pub(super) fn serve_and_write(folder: &Folder, image: &str, byte: u8) -> Target {
    let target = Target::serve(PROGRAMS, ["--disk", &folder.name(image)]);
    let mut peer = Peer::login(target.portal(), &target.iqn(), 1);
    peer.attach(0);
    assert_eq!(peer.write_blocks(0, LBA, &[byte; 512], 512).status, 0);
    target
}

/// Creates an unrecorded child of `parent` in another directory. Returns the command that reads it.
fn unknown_child(folder: &Folder, parent: &str) -> String {
    PROGRAMS.target_in(folder, &format!("image create --parent {parent} child-{parent}")).expect_success();
    folder.shell(&format!("mkdir far; cp child-{parent} far; rm child-{parent}"));
    PROGRAMS.target_in(folder, &format!("image forget {parent}")).expect_success();
    let digest = format!("image digest --parent-dir . far/child-{parent}");
    PROGRAMS.target_in(folder, &digest).expect_success();
    digest
}

#[track_caller]
pub(super) fn assert_refused(folder: &Folder, digest: &str) {
    let outcome = PROGRAMS.target_in(folder, digest);
    assert!(outcome.code() == Some(1) && outcome.stderr.contains("has been modified"), "{outcome}");
}

#[test]
fn child_is_refused_after_parent_is_written() {
    for (parent, options) in [("p.vhdx", ""), ("p.vhd", ""), ("p.vhd", " --fixed")] {
        let folder = Folder::new();
        PROGRAMS.target_in(&folder, &format!("image create --size 8M {parent}{options}")).expect_success();
        write(&folder, parent, 1);
        let digest = unknown_child(&folder, parent);
        let before = PROGRAMS.target_in(&folder, &digest).expect_success();
        Target::serve(PROGRAMS, ["--disk", &folder.name(parent)]).stop();
        folder.shell(&format!("cp {parent} saved"));

        write(&folder, parent, 2);
        assert_refused(&folder, &digest);
        folder.shell(&format!("cp saved {parent}"));
        assert_eq!(PROGRAMS.target_in(&folder, &digest).expect_success(), before);
    }
}

#[test]
fn child_is_refused_after_unsafe_rebase_of_parent() {
    for format in ["vhdx", "vhd"] {
        let folder = Folder::new();
        let image = |line: &str| {
            PROGRAMS.target_in(&folder, &format!("image {}", line.replace('*', format))).expect_success()
        };
        image("create --size 8M a.*");
        image("create --size 8M b.*");
        write(&folder, &format!("b.{format}"), 1);
        image("create --parent a.* p.*");
        let digest = unknown_child(&folder, &format!("p.{format}"));
        let before = PROGRAMS.target_in(&folder, &digest).expect_success();
        // A safe rebase writes to the parent, but keeps its content.
        image("rebase --parent b.* p.*");
        assert_eq!(PROGRAMS.target_in(&folder, &digest).expect_success(), before);

        image("rebase --unsafe --parent a.* p.*");
        assert_refused(&folder, &digest);
    }
}

#[test]
fn accepting_a_changed_parent_needs_break_children() {
    for format in ["vhdx", "vhd"] {
        let folder = Folder::new();
        let image = |line: &str| PROGRAMS.target_in(&folder, &format!("image {}", line.replace('*', format)));
        image("create --size 8M a.*").expect_success();
        folder.shell(&format!("mkdir copy; cp a.{format} copy"));
        image("create --parent a.* p.*").expect_success();
        image("create --parent p.* child.*").expect_success();
        image("rebase --unsafe --parent a.* p.*").expect_success();
        image("digest child.*").expect_success();

        write(&folder, &format!("copy/a.{format}"), 1);
        folder.shell(&format!("cp copy/a.{format} ."));
        assert!(image("rebase --unsafe --parent a.* p.*").stderr.contains("is based on it"));
        image("rebase --unsafe --parent a.* p.* --break-children").expect_success();
        assert_refused(&folder, &format!("image digest child.{format}"));
    }
}

#[test]
fn child_is_refused_after_parent_recovers_unflushed_writes() {
    let folder = Folder::new();
    PROGRAMS.target_in(&folder, "image create --size 8M a.vhd").expect_success();
    PROGRAMS.target_in(&folder, "image create --parent a.vhd p.vhd").expect_success();
    serve_and_write(&folder, "p.vhd", 1).kill();
    folder.shell("mkdir copy far; cp a.vhd p.vhd copy");
    PROGRAMS.target_in(&folder, "image create --parent copy/p.vhd copy/child.vhd").expect_success();
    folder.shell("mv copy/child.vhd far; rm -r copy");
    Target::serve(PROGRAMS, ["--disk", &folder.name("p.vhd")]).stop();
    assert_refused(&folder, "image digest --parent-dir . far/child.vhd");
}

#[test]
fn merged_child_is_refused_after_parent_is_written() {
    for parent in ["p.vhdx", "p.vhd"] {
        let folder = Folder::new();
        PROGRAMS.target_in(&folder, &format!("image create --size 8M {parent}")).expect_success();
        write(&folder, parent, 1);
        let digest = unknown_child(&folder, parent);
        PROGRAMS.target_in(&folder, &digest.replace("digest", "merge")).expect_success();
        PROGRAMS.target_in(&folder, &digest).expect_success();
        folder.shell("mv far moved");
        PROGRAMS.target_in(&folder, &format!("image forget {parent}")).expect_success();
        write(&folder, parent, 2);
        assert_refused(&folder, &digest.replace("far", "moved"));
    }
}

/// Initiators may write during the merge, so its result must not pass for the earlier image.
#[test]
fn child_is_refused_after_served_parent_is_merged() {
    for parent in ["p.vhdx", "p.vhd"] {
        let folder = Folder::new();
        let snapshot = |action| {
            let target = Target::serve(PROGRAMS, ["--disk", &format!("{},size=8M", folder.name(parent))]);
            PROGRAMS.ctl(&target, &["snapshot", action, "s"]);
            target.stop();
        };
        snapshot("create");
        let digest = unknown_child(&folder, parent);
        snapshot("delete");
        assert_refused(&folder, &digest);
    }
}
