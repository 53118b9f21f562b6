//! What a deletion removes, and what it refuses.

use super::*;

#[test]
fn clone_is_deleted_with_all_that_is_its_own() {
    let folder = Folder::new();
    // The golden image is named like a snapshot of the clone.
    create(&folder, "a.base.vhdx", "");
    folder.shell("touch a.notes.vhdx a.vhdx.txt");
    let target = serve(&folder, &["path = 'first.raw', size = '1M'"]);
    let before = names(folder.path());
    for line in [
        "lun clone a.base.vhdx a.vhdx",
        "lun snapshot 1 --name one",
        "lun snapshot 1 --name two",
        "lun rename 1 b.vhdx",
        "lun rename 1 a.vhdx",
    ] {
        ctl(&folder, &target, line).expect_success();
    }
    let served = names(folder.path());
    let listed = PROGRAMS.ctl(&target, &["lun", "delete", "1", "--dry-run"]);
    assert_eq!(names(folder.path()), served);
    assert_eq!(PROGRAMS.ctl(&target, &["lun", "delete", "1"])["removed"], listed["removed"]);
    assert_eq!(names(folder.path()), before);
    let listed = listed["removed"].as_array().unwrap().iter().map(|it| it.as_str().unwrap().to_owned());
    let removed = served.difference(&before).filter(|name| !name.starts_with(".lunkeep-open-"));
    assert_eq!(BTreeSet::from_iter(listed), removed.map(|name| folder.name(name)).collect());
    assert_eq!(names(&folder.file("lunkeep-children")), [].into());
    target.stop();
    let target = start(&folder);
    assert_refused(ctl(&folder, &target, "lun delete 1"), "has no LUN 1");
    target.stop();
}

#[test]
fn map_of_changed_blocks_leaves_with_the_disk() {
    let folder = Folder::new();
    let target = serve(&folder, &["path = 'first.raw', size = '1M'"]);
    ctl(&folder, &target, "lun add a.raw,size=1M").expect_success();
    let backup = format!("backup create --socket {} bk", target.socket());
    PROGRAMS.target_in(&folder, &backup).expect_success();
    ctl(&folder, &target, "lun delete 1").expect_success();
    assert!(!folder.file("a.raw.lunkeep").exists());
    target.stop();
}

#[test]
fn original_of_a_deleted_disk_is_refused_until_it_is_reset() {
    let folder = Folder::new();
    let target = serve(&folder, &["path = 'first.raw', size = '1M'"]);
    for (line, reason) in [
        ("lun add d.raw,size=1M", None),
        ("lun convert 1 d.vhdx", Some("is now")),
        ("lun delete 1", Some("was deleted")),
        ("lun add d.vhdx,size=1M", Some("was deleted")),
    ] {
        ctl(&folder, &target, line).expect_success();
        reason.into_iter().for_each(|reason| assert_refused(try_serve(&folder, "d.raw"), reason));
    }
    assert_refused(try_serve(&folder, "d.raw"), "image state reset");
    PROGRAMS.target_in(&folder, "image state reset d.raw").expect_success();
    ctl(&folder, &target, "lun add d.raw").expect_success();
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn vmdk_is_deleted_with_its_own_extents() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    create(&folder, "other.vmdk", "-o subformat=monolithicFlat");
    let target = serve(&folder, &["path = 'first.raw', size = '1M'"]);
    let before = names(folder.path());
    create(&folder, "a.vmdk", "-o subformat=twoGbMaxExtentSparse");
    // This descriptor has the extent of another.
    folder.shell("cp other.vmdk copy.vmdk");
    for line in ["lun add a.vmdk", "lun rename 1 b.vmdk", "lun delete 1", "lun add copy.vmdk", "lun delete 1"]
    {
        ctl(&folder, &target, line).expect_success();
    }
    assert_eq!(names(folder.path()), before);
    target.stop();
}

#[test]
fn disk_in_use_needs_force() {
    let folder = Folder::new();
    let target = serve(&folder, &["path = 'a.raw', size = '1M'"]);
    let mut peer = target.login(1);
    assert_eq!(peer.write_blocks(0, 0, &[1; 512], 512).status, 0);
    assert_refused(ctl(&folder, &target, "lun delete 0"), "--force");
    peer.logout();
    ctl(&folder, &target, "lun delete 0 --dry-run").expect_success();
    drop(fence(&target));
    target.stop();
    let target = start(&folder);
    let naa = status(&target)["naa"].clone();
    assert_refused(ctl(&folder, &target, "lun delete 0"), "persistent reservations");
    ctl(&folder, &target, "lun delete 0 --force").expect_success();
    // The control socket was in the disk's state directory.
    ctl(&folder, &target, "status").expect_success();
    target.stop();
    // The old configuration gets a disk that no initiator mistakes for the fenced one.
    let target = serve(&folder, &["path = 'a.raw', size = '1M'"]);
    assert_ne!(status(&target)["naa"], naa);
    target.stop();
}

#[test]
fn blank_disk_does_not_get_the_configured_identity_of_a_fenced_one() {
    let folder = Folder::new();
    let luns = ["path = 'a.raw', size = '1M', serial = 'shared'"];
    let target = serve(&folder, &luns);
    drop(fence(&target));
    ctl(&folder, &target, "lun delete 0 --force").expect_success();
    target.stop();
    folder.write("lab.toml", config(&luns));
    assert_refused(PROGRAMS.target_in(&folder, "serve lab.toml"), "was deleted");
    PROGRAMS.target_in(&folder, "image state reset a.raw").expect_success();
    start(&folder).stop();
}

#[test]
fn force_deletes_nothing_that_others_may_need() {
    let folder = Folder::new();
    ["a.vhdx", "real.raw", "install.raw"].iter().for_each(|name| create(&folder, name, ""));
    folder.shell("ln -s real.raw link.raw");
    let luns = [
        "path = 'a.vhdx'",
        "path = 'link.raw'",
        "path = 'install.raw', read_only = true",
        "path = 'shared.raw', size = '1M'",
    ];
    let target = serve(&folder, &luns);
    for line in [
        "lun clone 0 clone.vhdx",
        "lun remove 4",
        &format!("target add {NAME}2"),
        &format!("lun add --target {NAME}2 --same-as {NAME}/3"),
    ] {
        ctl(&folder, &target, line).expect_success();
    }
    let before = names(folder.path());
    let reasons = ["clone.vhdx is based on it", "symbolic link", "served read-only", "it is also LUN"];
    for (number, reason) in reasons.into_iter().enumerate() {
        assert_refused(ctl(&folder, &target, &format!("lun delete {NAME}/{number} --force")), reason);
    }
    assert_eq!(names(folder.path()), before);
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn export_is_neither_deleted_nor_renamed() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    create(&folder, "a.raw", "");
    let mut command = foreign::command("qemu-nbd");
    let _server =
        Daemon::start(command.args(["-t", "-fraw", "-k", &folder.name("nbd"), &folder.name("a.raw")]));
    wait_until("the export", || folder.file("nbd").exists());
    let url = format!("nbd+unix:///?socket={}", folder.name("nbd"));
    let target = Target::serve(PROGRAMS, ["--state", &folder.name("state"), "--disk", &url]);
    for line in ["lun delete 0 --force", "lun rename 0 b.raw"] {
        assert_refused(ctl(&folder, &target, line), &format!("{url} is not an image file"));
    }
    target.stop();
}
