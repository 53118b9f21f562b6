//! Tests that an image with children is protected from changes, wherever the image and its children are
//! moved.

use lunkeep_tests::{foreign, process};

use super::*;

#[track_caller]
fn assert_refused(folder: &Folder, line: &str, part: &str) {
    let outcome = PROGRAMS.target_in(folder, line);
    assert!(outcome.code() == Some(1) && outcome.stderr.contains(part), "{line}: {outcome}");
}

/// Creates the image `base`, its child `golden`, two children of `golden` (`one` and `two`), and the
/// unrelated image `other`.
fn image_tree(extension: &str) -> Folder {
    let folder = Folder::new();
    for line in [
        "--size 8M base",
        "--size 8M other",
        "--parent base.X golden",
        "--parent golden.X one",
        "--parent golden.X two",
    ] {
        PROGRAMS
            .target_in(&folder, &format!("image create {line}.X").replace('X', extension))
            .expect_success();
    }
    folder
}

#[test]
fn modifying_parent_image_is_refused_without_break_children_flag() {
    for extension in ["vhdx", "vhd"] {
        for line in [
            "image resize --size 16M golden.X",
            "image reset golden.X",
            "image snapshot golden.X",
            "image merge one.X",
            "image merge --replace one.X",
            "image convert --force other.X golden.X",
            "image rebase --unsafe --parent other.X golden.X",
        ] {
            let (folder, line) = (image_tree(extension), line.replace('X', extension));
            let sibling = format!("image digest two.{extension}");
            assert_refused(&folder, &line, &format!("two.{extension}"));
            PROGRAMS.target_in(&folder, &sibling).expect_success();
            PROGRAMS.target_in(&folder, &format!("{line} --break-children")).expect_success();
            assert!(
                !PROGRAMS.target_in(&folder, &sibling).success(),
                "{line}: the child must not read other data"
            );
        }
    }
}

#[test]
fn serving_parent_image_writable_is_refused_by_default() {
    for extension in ["vhdx", "vhd"] {
        let folder = image_tree(extension);
        let golden = folder.name(&format!("golden.{extension}"));
        assert_refused(&folder, &format!("serve --check --disk {golden}"), "are based on it");
        assert_refused(&folder, &format!("serve --listen 127.0.0.1:0 --disk {golden}"), "are based on it");
        let target =
            Target::serve(PROGRAMS, ["--disk", &format!("{},size=1M,removable", folder.name("a.raw"))]);
        assert!(PROGRAMS.ctl_refused(&target, &["lun", "add", &golden]).contains("are based on it"));
        PROGRAMS.ctl(&target, &["lun", "eject", "0"]);
        assert!(PROGRAMS.ctl_refused(&target, &["lun", "insert", "0", &golden]).contains("are based on it"));
        PROGRAMS.ctl(&target, &["lun", "add", &format!("{golden},ro")]);
        PROGRAMS.ctl(&target, &["lun", "remove", "1"]);
        PROGRAMS.target_in(&folder, &format!("image digest two.{extension}")).expect_success();
        PROGRAMS.ctl(&target, &["lun", "add", &format!("{golden},break_children")]);
        target.stop();
        assert_refused(&folder, &format!("image digest two.{extension}"), "is not the parent");
    }
}

#[test]
fn snapshot_file_cannot_be_served_writable_or_merged_into() {
    let folder = Folder::new();
    let target = Target::serve(PROGRAMS, ["--disk", &format!("{},size=8M", folder.name("a.vhd"))]);
    for line in ["create first", "create leaf", "revert first"] {
        PROGRAMS.ctl(&target, &[&["snapshot"], &line.split(' ').collect::<Vec<_>>()[..]].concat());
    }
    assert!(
        PROGRAMS
            .ctl_refused(&target, &["lun", "add", &folder.name("a.leaf.vhd")])
            .contains("is snapshot leaf of")
    );
    PROGRAMS.target_in(&folder, "image create --parent a.leaf.vhd clone.vhd").expect_success();
    assert_refused(&folder, "image merge clone.vhd", "is snapshot leaf of");
    target.stop();
}

#[test]
fn parent_stays_protected_after_files_are_moved_or_copied() {
    for (moved, parent) in [
        ("mv lab new", "new/gold/g.vhdx"),
        ("cp -a lab new", "new/gold/g.vhdx"),
        ("cp -r lab new; rm -r lab", "new/gold/g.vhdx"),
        ("tar cSf t lab; rm -r lab; tar xf t", "lab/gold/g.vhdx"),
        ("mv lab/gold/g.vhdx lab/gold/renamed.vhdx", "lab/gold/renamed.vhdx"),
        ("mv lab/vm/c.vhdx lab/vm/renamed.vhdx", "lab/gold/g.vhdx"),
    ] {
        let folder = Folder::new();
        folder.shell("mkdir -p lab/gold lab/vm");
        PROGRAMS.target_in(&folder, "image create --size 8M lab/gold/g.vhdx").expect_success();
        PROGRAMS.target_in(&folder, "image create --parent lab/gold/g.vhdx lab/vm/c.vhdx").expect_success();
        folder.shell(moved);
        assert_refused(&folder, &format!("image resize --size 16M {parent}"), "is based on it");
    }
}

/// Checks that `parent` in `lab` stays protected when `lab` is moved or copied, until `lab/vm` is deleted.
fn assert_protected_after_moves(folder: &Folder, parent: &str) {
    let resize = format!("image resize --size 16M new/{parent}");
    for line in ["mv lab new", "mv new old; cp -r old new; rm -r old"] {
        folder.shell(line);
        assert_refused(folder, &resize, "is based on it");
    }
    folder.shell("rm -r new/vm");
    PROGRAMS.target_in(folder, &resize).expect_success();
}

#[test]
fn parent_of_merged_child_stays_protected_after_move() {
    let folder = Folder::new();
    folder.shell("mkdir -p lab/vm");
    PROGRAMS.target_in(&folder, "image create --size 8M lab/g.vhdx").expect_success();
    PROGRAMS.target_in(&folder, "image create --parent lab/g.vhdx lab/vm/c.vhdx").expect_success();
    // A child that another program has created has no record.
    folder.shell("rm -r lab/lunkeep-children");
    PROGRAMS.target_in(&folder, "image merge --parent-dir lab lab/vm/c.vhdx").expect_success();
    assert_protected_after_moves(&folder, "g.vhdx");
}

#[test]
#[ignore = "system tier"]
fn backing_file_of_served_overlay_stays_protected_after_move() {
    if !foreign::available(&["qemu-img", "qemu-nbd"]) {
        return;
    }
    for options in ["", ",ro"] {
        let folder = Folder::new();
        folder.shell("mkdir -p lab/vm; truncate -s 8M lab/base.raw");
        folder.shell("qemu-img create -f qcow2 -b ../base.raw -F raw lab/vm/top.qcow2");
        let disk = folder.name("lab/vm/top.qcow2") + options;
        Target::serve(PROGRAMS, ["--disk", &disk, "--parent-dir", &folder.name("lab")]).stop();
        assert_protected_after_moves(&folder, "base.raw");
    }
}

#[test]
#[ignore = "system tier"]
fn backing_file_stays_protected_when_overlay_moves_alone() {
    if !foreign::available(&["qemu-img", "qemu-nbd"]) {
        return;
    }
    for (base, format, overlay, options) in [
        ("raw", "qcow2", "vm/top.qcow2", ""),
        ("qcow2", "qcow2", "top.qcow2", ",ro"),
        ("vhdx", "qcow2", "vm/top.disk", ",format=qcow2"),
        ("vmdk", "vmdk", "vm/top.vmdk", ",ro"),
    ] {
        let folder = Folder::new();
        folder.shell(&format!("mkdir vm away; qemu-img create -f {base} base.{base} 8M"));
        folder.shell(&format!("qemu-img create -f {format} -b $PWD/base.{base} -F {base} {overlay}"));
        let disk = folder.name(overlay) + options;
        Target::serve(PROGRAMS, ["--disk", &disk, "--parent-dir", &folder.name(".")]).stop();
        let (serve, forget) =
            (format!("serve --check --disk base.{base}"), format!("image forget base.{base}"));
        PROGRAMS.target_in(&folder, &forget).expect_success();
        assert_refused(&folder, &serve, &format!("{overlay} is based on it"));
        folder.shell(&format!("mv {overlay} {overlay}.lunkeep away"));
        assert_refused(&folder, &serve, &format!("{overlay} is recorded as based on it"));
        PROGRAMS.target_in(&folder, &forget).expect_success();
        PROGRAMS.target_in(&folder, &serve).expect_success();
    }
}

/// Creates `lab/gold/base.raw` and its overlay `lab/vm/top.qcow2`, and serves the overlay once.
fn served_overlay() -> Option<Folder> {
    let folder = foreign::available(&["qemu-img"]).then(Folder::new)?;
    folder.shell("mkdir -p lab/gold lab/vm; truncate -s 8M lab/gold/base.raw");
    folder.shell("qemu-img create -f qcow2 -b ../gold/base.raw -F raw lab/vm/top.qcow2");
    let disk = folder.name("lab/vm/top.qcow2") + ",ro";
    Target::serve(PROGRAMS, ["--disk", &disk, "--parent-dir", &folder.name("lab")]).stop();
    Some(folder)
}

#[test]
#[ignore = "system tier"]
fn refused_lun_leaves_no_blank_backing_file() {
    let Some(folder) = served_overlay() else { return };
    folder.shell("mv lab/gold/base.raw old.raw");
    assert_refused(&folder, "serve --listen 127.0.0.1:0 --disk lab/gold/base.raw,size=8M", "top.qcow2 is ");
    assert!(!folder.file("lab/gold/base.raw").exists());
}

#[test]
fn moved_child_stays_recorded_when_its_name_is_reused() {
    let folder = image_tree("vhdx");
    let create = "image create --parent other.vhdx child.vhdx";
    PROGRAMS.target_in(&folder, create).expect_success();
    folder.shell("mkdir away; mv child.vhdx away");
    PROGRAMS.target_in(&folder, create).expect_success();
    assert_refused(&folder, "image merge child.vhdx", "an earlier file of that name");
    PROGRAMS.target_in(&folder, "image forget other.vhdx").expect_success();
    PROGRAMS.target_in(&folder, "image merge child.vhdx").expect_success();
}

#[test]
fn copied_child_is_recorded_when_it_gets_a_child() {
    for line in ["create --parent copy/golden.vhdx copy/new.vhdx", "snapshot copy/golden.vhdx"] {
        let folder = image_tree("vhdx");
        folder.shell("mkdir copy; cp golden.vhdx copy");
        PROGRAMS.target_in(&folder, &format!("image {line} --parent-dir .")).expect_success();
        assert_refused(&folder, "image merge golden.vhdx", "copy/golden.");
    }
}

#[test]
fn parent_of_inserted_medium_is_protected() {
    let folder = Folder::new();
    folder.shell("mkdir vm");
    PROGRAMS.target_in(&folder, "image create --size 8M g.vhdx").expect_success();
    PROGRAMS.target_in(&folder, "image create --parent g.vhdx c.vhdx").expect_success();
    folder.shell("mv c.vhdx vm; rm -r lunkeep-children");
    let disk = folder.name("a.raw") + ",size=1M,removable";
    let target = Target::serve(PROGRAMS, ["--disk", &disk, "--parent-dir", &folder.name(".")]);
    PROGRAMS.ctl(&target, &["lun", "eject", "0"]);
    PROGRAMS.ctl(&target, &["lun", "insert", "0", &folder.name("vm/c.vhdx")]);
    target.stop();
    assert_refused(&folder, "image resize --size 16M g.vhdx", "c.vhdx is based on it");
}

#[test]
fn parent_in_copied_tree_stays_protected_when_its_child_moves() {
    let folder = Folder::new();
    folder.shell("mkdir -p lab/vm away");
    PROGRAMS.target_in(&folder, "image create --size 8M lab/g.vhdx").expect_success();
    PROGRAMS.target_in(&folder, "image create --parent lab/g.vhdx lab/vm/c.vhdx").expect_success();
    Target::serve(PROGRAMS, ["--disk", &folder.name("lab/vm/c.vhdx"), "--parent-dir", &folder.name("lab")])
        .stop();
    folder.shell("cp -a lab copy; mv copy/vm/* away");
    let resize = "image resize --size 16M copy/g.vhdx";
    assert_refused(&folder, resize, "copy/vm/c.vhdx is recorded");
    folder.shell("rm -r away");
    PROGRAMS.target_in(&folder, resize).expect_success();
    assert_refused(&folder, "image resize --size 16M lab/g.vhdx", "is based on it");
}

#[test]
fn child_record_follows_merge_with_replace() {
    let folder = image_tree("vhdx");
    PROGRAMS.target_in(&folder, "image merge --replace --break-children one.vhdx").expect_success();
    assert!(
        PROGRAMS
            .target_in(&folder, "image forget base.vhdx")
            .expect_success()
            .contains("no recorded child is missing")
    );
    folder.shell("mkdir away; mv one.vhdx away");
    assert!(
        PROGRAMS
            .target_in(&folder, "image forget base.vhdx")
            .expect_success()
            .contains("one.vhdx: forgotten")
    );
}

#[test]
fn child_is_not_created_if_outdated_directory_record_cannot_be_replaced() {
    let folder = Folder::new();
    folder.shell("mkdir gold vm deep");
    PROGRAMS.target_in(&folder, "image create --size 8M gold/g.vhdx").expect_success();
    PROGRAMS.target_in(&folder, "image create --parent gold/g.vhdx vm/one.vhdx").expect_success();
    // The move outdates the relative paths. A directory in place of a staging file makes the save fail.
    folder.shell("mv gold deep; for record in deep/gold/lunkeep-children/*; do mkdir $record.new; done");
    assert_refused(&folder, "image create --parent deep/gold/g.vhdx vm/two.vhdx", "lunkeep-children");
}

#[test]
fn permission_errors_do_not_leave_parent_unprotected() {
    let folder = image_tree("vhdx");
    // Without capabilities, root is subject to file permissions too.
    let unprivileged = |line: &str| {
        let mut command = Command::new("setpriv");
        command.args(rustix::process::geteuid().is_root().then_some("--bounding-set=-all"));
        command.arg(PROGRAMS.target).args(line.split(' ')).current_dir(folder.path());
        process::run(&mut command, TIMEOUT)
    };
    let error_of = |line| unprivileged(line).expect_failure();
    folder.shell("chmod 0 golden.vhdx; chmod 555 lunkeep-children");
    assert!(error_of("image resize --size 16M base.vhdx").contains("lacks the permission"));
    assert!(error_of("image create --parent other.vhdx new.vhdx").contains("lunkeep-children"));
    folder.shell("test ! -e new.vhdx; mkdir vm; chmod 555 .");
    let created = unprivileged("image create --parent other.vhdx vm/new.vhdx");
    folder.shell("chmod 755 . lunkeep-children");
    assert!(created.success() && created.stderr.contains("cannot record vm/new.vhdx"), "{created}");
}

#[test]
fn copy_of_parent_image_can_be_resized() {
    let folder = image_tree("vhdx");
    folder.shell("cp golden.vhdx copy.vhdx");
    PROGRAMS.target_in(&folder, "image resize --size 16M copy.vhdx").expect_success();
}

#[test]
fn merge_is_refused_if_other_child_of_parent_is_damaged() {
    for change in ["truncate -s 1M one.vhdx", "cp other.vhdx one.vhdx"] {
        let folder = image_tree("vhdx");
        folder.shell(change);
        assert_refused(&folder, "image merge two.vhdx", "cannot be found or read");
    }
}

/// After a child image has been snapshotted, `image forget` on the parent must report that none of the
/// parent's recorded children is missing.
#[test]
fn child_image_is_not_considered_missing_after_snapshot() {
    let folder = image_tree("vhdx");
    PROGRAMS.target_in(&folder, "image snapshot one.vhdx").expect_success();
    assert!(
        PROGRAMS
            .target_in(&folder, "image forget golden.vhdx")
            .expect_success()
            .contains("no recorded child is missing")
    );
}

#[test]
fn parent_image_cannot_be_served_writable_as_raw() {
    assert_refused(&image_tree("vhd"), "serve --check --disk base.vhd,format=raw", "not a raw disk");
}

#[test]
fn snapshot_is_protected_from_merge() {
    let folder = Folder::new();
    let target = Target::serve(PROGRAMS, ["--disk", &format!("{},size=8M", folder.name("a.vhdx"))]);
    PROGRAMS.ctl(&target, &["snapshot", "create", "good"]);
    target.stop();
    assert_refused(&folder, "image merge a.vhdx", "is snapshot good of");
    folder.shell("mv a.vhdx b.vhdx");
    assert_refused(&folder, "image merge b.vhdx", "is snapshot good of");
    folder.shell("mv b.vhdx a.vhdx");
    PROGRAMS.target_in(&folder, "image merge --replace a.vhdx").expect_success();
}

#[test]
fn forced_merge_replaces_the_snapshot() {
    for extension in ["vhdx", "vhd"] {
        let (folder, image) = (Folder::new(), format!("a.{extension}"));
        let disks = [&image, "b.vhdx"].map(|name| format!("{},size=8M", folder.name(name)));
        let serve = || Target::serve(PROGRAMS, ["--disk", &disks[0], "--disk", &disks[1]]);
        let target = serve();
        PROGRAMS.ctl(&target, &["snapshot", "create", "good"]);
        target.stop();
        assert_refused(&folder, &format!("image merge {image}"), "destroys that snapshot");
        PROGRAMS.target_in(&folder, &format!("image merge --break-children {image}")).expect_success();
        let error = PROGRAMS.ctl_refused(&serve(), &["snapshot", "revert", "good"]);
        assert!(error.contains("snapshot good is partial"), "{error}");
    }
}

#[test]
fn clone_inherits_block_size_with_which_source_was_served() {
    let folder = Folder::new();
    let golden = folder.name("g.raw");
    Target::serve(PROGRAMS, ["--disk", &format!("{golden},size=4M,block=4096")]).stop();
    for clone in ["c.raw", "c.vhdx"] {
        let target = Target::serve(PROGRAMS, ["--disk", &format!("{},from={golden}", folder.name(clone))]);
        assert_eq!(
            PROGRAMS.ctl(&target, &["status"])["targets"][0]["luns"][0]["block_size"],
            4096,
            "{clone}"
        );
        target.stop();
    }
}

#[test]
#[ignore = "system tier"]
fn image_keeps_its_acl_after_snapshot() {
    const ACL: &str = "system.posix_acl_access";
    // Tag, permissions and ID of each entry (acl(5)): the owner, one more user, no group, the mask, no others.
    let entries =
        [(1u16, 6u16, u32::MAX), (2, 6, 41_003), (4, 0, u32::MAX), (16, 6, u32::MAX), (32, 0, u32::MAX)];
    let entry = |(tag, bits, id): (u16, u16, u32)| {
        [&tag.to_le_bytes()[..], &bits.to_le_bytes(), &id.to_le_bytes()].concat()
    };
    let acl = [2u32.to_le_bytes().to_vec(), entries.map(entry).concat()].concat();
    let folder = image_tree("vhdx");
    let image = folder.file("one.vhdx");
    if let Err(error) = rustix::fs::setxattr(&image, ACL, &acl, rustix::fs::XattrFlags::empty()) {
        return lunkeep_tests::report::skip("", &format!("cannot set an ACL: {error}"));
    }
    PROGRAMS.target_in(&folder, "image snapshot one.vhdx").expect_success();
    let mut found = vec![0; acl.len()];
    rustix::fs::getxattr(&image, ACL, &mut found[..]).unwrap();
    assert_eq!(found, acl);
}

#[test]
fn raw_file_block_size_is_remembered_across_restarts() {
    let folder = Folder::new();
    for (options, block) in [(",size=1M,block=4096", 4096), ("", 4096), (",block=512", 512), ("", 512)] {
        let target = Target::serve(PROGRAMS, ["--disk", &format!("{}{options}", folder.name("a.raw"))]);
        let mut peer = target.login(1);
        let capacity = peer.command_in(0, &[0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0], 8).data;
        assert_eq!(capacity[4..], u32::to_be_bytes(block), "{options}");
        peer.logout();
        target.stop();
    }
}

#[test]
fn deleted_reservation_file_makes_writes_fail() {
    let folder = Folder::new();
    let disk = format!("{},size=1M", folder.name("a.raw"));
    Target::serve(PROGRAMS, ["--disk", &disk]).stop();
    folder.shell("rm a.raw.lunkeep/reservations.json*");
    let target = Target::serve(PROGRAMS, ["--disk", &disk]);
    let mut peer = Peer::login(target.portal(), &target.iqn(), 1);
    let answers: Vec<_> = (0..3).map(|_| peer.write_blocks(0, 0, &[1; 512], 512).sense_code()).collect();
    assert_eq!(answers[2].map(|(_, code, qualifier)| (code, qualifier)), Some((0x44, 1)), "{answers:?}");
    target.wait_for_log("missing now");
}

#[test]
fn merge_does_not_write_through_a_hard_link() {
    let folder = image_tree("vhdx");
    folder.shell("mkdir backup; ln other.vhdx backup");
    PROGRAMS.target_in(&folder, "image create --parent other.vhdx child.vhdx").expect_success();
    folder.shell("cp child.vhdx backup");
    assert_refused(&folder, "image merge child.vhdx", "hard links");
    PROGRAMS.target_in(&folder, "image digest backup/child.vhdx").expect_success();
    PROGRAMS.target_in(&folder, "image merge child.vhdx --break-children").expect_success();
    assert_refused(&folder, "image digest backup/child.vhdx", "is not the parent");
}

#[test]
#[ignore = "system tier"]
fn changes_to_backing_file_of_qcow2_overlay_are_refused() {
    if !foreign::available(&["qemu-img"]) {
        return;
    }
    let folder = Folder::new();
    folder.shell("truncate -s 1M base.raw; qemu-img create -f qcow2 -b base.raw -F raw top.qcow2");
    assert_refused(&folder, "serve --check --disk base.raw", "top.qcow2 is based on it");
    assert_refused(&folder, "image resize --size 2M base.raw", "top.qcow2 is based on it");
    assert!(PROGRAMS.target_in(&folder, "image info base.raw").expect_success().contains("top.qcow2"));
    PROGRAMS.target_in(&folder, "image resize --size 2M base.raw --break-children").expect_success();
    folder.shell("rm top.qcow2");
    PROGRAMS.target_in(&folder, "serve --check --disk base.raw").expect_success();
}

#[test]
#[ignore = "system tier"]
fn child_does_not_open_after_qemu_modifies_parent_vhd() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    // A child detects changes to its parent VHD with a fingerprint of parts of the parent. Test a write
    // inside those parts, and a write to a new block outside them.
    for offset in ["4096", "5251072"] {
        let folder = image_tree("vhd");
        let write =
            |image: &str, at: &str| folder.shell(&format!("qemu-io -f vpc -c 'write -P 7 {at} 512' {image}"));
        write("other.vhd", "0");
        PROGRAMS.target_in(&folder, "image create --parent other.vhd child.vhd").expect_success();
        folder.shell("touch -d 2001-01-01 other.vhd");
        PROGRAMS.target_in(&folder, "image compact other.vhd").expect_success();
        let before = PROGRAMS.target_in(&folder, "image digest child.vhd").expect_success();
        write("other.vhd", offset);
        assert_refused(&folder, "image digest child.vhd", "has been modified");
        assert_eq!(PROGRAMS.target_in(&folder, "image check child.vhd").code(), Some(2));
        PROGRAMS.target_in(&folder, "image rebase --unsafe --parent other.vhd child.vhd").expect_success();
        assert_ne!(PROGRAMS.target_in(&folder, "image digest child.vhd").expect_success(), before, "control");
    }
}

#[test]
fn new_image_cannot_use_snapshots_of_old_image_with_same_name() {
    let folder = Folder::new();
    let serve = || Target::serve(PROGRAMS, ["--disk", &format!("{},size=8M", folder.name("d.vhdx"))]);
    let target = serve();
    for line in [["create", "old"], ["create", "leaf"], ["revert", "old"]] {
        PROGRAMS.ctl(&target, &[&["snapshot"][..], &line].concat());
    }
    target.stop();
    folder.shell("mv d.vhdx e.vhdx; mv d.vhdx.lunkeep e.vhdx.lunkeep");
    PROGRAMS.target_in(&folder, "image create --size 8M d.vhdx").expect_success();
    let target = serve();
    PROGRAMS.ctl(&target, &["snapshot", "create", "new"]);
    let list = PROGRAMS.ctl(&target, &["snapshot", "list"]);
    let states: Vec<_> = list["snapshots"].as_array().unwrap().iter().map(|one| &one["state"]).collect();
    assert_eq!(states, ["foreign", "foreign", "complete"]);
    for line in [&["snapshot", "revert", "old", "--force", "--partial"][..], &["snapshot", "delete", "leaf"]]
    {
        assert!(PROGRAMS.ctl_refused(&target, line).contains("another disk"));
    }
    PROGRAMS.ctl(&target, &["snapshot", "revert", "new"]);
    target.stop();
}

#[test]
fn convert_keeps_the_sector_size_of_a_served_raw_image() {
    let folder = Folder::new();
    Target::serve(PROGRAMS, ["--disk", &format!("{},size=8M,block=4096", folder.name("a.raw"))]).stop();
    PROGRAMS.target_in(&folder, "image convert a.raw a.vhdx").expect_success();
    assert!(PROGRAMS.target_in(&folder, "image info a.vhdx").expect_success().contains("4096 logical"));
    assert_refused(&folder, "image convert --force a.vhdx a.vhdx", "onto itself");
}

#[test]
fn moved_golden_image_is_found_through_from_option() {
    let folder = Folder::new();
    folder.shell("mkdir gold vm");
    PROGRAMS.target_in(&folder, "image create --size 8M gold/g.vhdx").expect_success();
    PROGRAMS.target_in(&folder, "image create --parent gold/g.vhdx vm/c.vhdx").expect_success();
    folder.shell("mv gold moved");
    assert_refused(&folder, "serve --check --disk vm/c.vhdx", "not found");
    PROGRAMS.target_in(&folder, "serve --check --disk vm/c.vhdx,from=moved/g.vhdx").expect_success();
}

#[test]
fn lun_needed_by_clone_cannot_be_removed_from_config_file() {
    let folder = Folder::new();
    folder.shell("mkdir u v w");
    let text = "control = 'sock'\n[[portal]]\nlisten = '127.0.0.1:0'\n[[target]]\nname = 'iqn.2026-11.org.example:t'\n\
                lun = [{ path = 'u/a.vhdx', size = '4M' }]\n";
    let config = folder.write("lab.toml", text);
    let target = Target::configured(PROGRAMS, &config, &[]);
    PROGRAMS.ctl(&target, &["--save", "lun", "clone", "0", &folder.name("v/b.vhdx")]);
    PROGRAMS.ctl(&target, &["--save", "lun", "clone", "1", &folder.name("w/c.vhdx")]);
    assert!(PROGRAMS.ctl_refused(&target, &["--save", "lun", "remove", "1"]).contains("to reach its parent"));
    target.stop();
    Target::configured(PROGRAMS, &config, &[]).stop();
}

#[test]
fn snapshot_delete_error_names_served_clone_that_depends_on_it() {
    let folder = Folder::new();
    let target = Target::serve(PROGRAMS, ["--disk", &format!("{},size=8M", folder.name("a.vhdx"))]);
    PROGRAMS.ctl(&target, &["snapshot", "create", "first"]);
    PROGRAMS.ctl(&target, &["lun", "clone", "0", &folder.name("clone.vhdx")]);
    let error = PROGRAMS.ctl_refused(&target, &["snapshot", "delete", "first"]);
    assert!(error.contains("clone.vhdx) reads from") && error.contains(" lun detach "), "{error}");
    PROGRAMS.ctl(&target, &["lun", "remove", "1"]);
    PROGRAMS.ctl(&target, &["snapshot", "delete", "first"]);
    PROGRAMS.ctl(&target, &["lun", "add", &folder.name("clone.vhdx")]);
}

#[test]
fn merge_works_inside_moved_directory() {
    let (old, new) = (Folder::new(), Folder::new());
    PROGRAMS.target_in(&old, "image create --size 8M base.vhdx").expect_success();
    PROGRAMS.target_in(&old, "image create --parent base.vhdx child.vhdx").expect_success();
    new.shell(&format!("mv '{}'/* .", old.path().display()));
    drop(old);
    PROGRAMS.target_in(&new, "image merge child.vhdx").expect_success();
}
