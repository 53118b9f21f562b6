//! What `prune` keeps, deletes and needs.

use lunkeep_tests::mount::Mount;
use serde_json::json;

use super::*;

#[test]
fn rules_keep_days_weeks_and_months_and_say_so() {
    let folder = Folder::new();
    let (target, mut model) = (serve(&folder, &["a.vhdx,size=1M"]), Model::new(0, 1));
    let mut saved = Vec::new();
    // Days 30 and 37 are Sundays, and the first of them ends January.
    for (number, day) in (1..).zip([20, 30, 31, 37, 38, 39, 39]) {
        model.write(&target, 4 * usize::from(number), 8, number);
        create(&folder, &target, "dir");
        set_day(&folder.file("dir"), number.into(), day);
        saved.push(model.clone());
    }
    let rules = "dir --keep-daily 2 --keep-weekly 2 --keep-monthly 2";
    let shown = PROGRAMS.target_in(&folder, &format!("backup prune {rules} --check")).expect_success();
    assert!(shown.contains("would be kept: daily, weekly, monthly") && numbers(&folder, "dir").len() == 7);
    let pruned = backup(&folder, &format!("prune {rules}"));
    let reasons = pruned["kept"].as_array().unwrap().iter().map(|kept| (&kept["number"], &kept["reasons"]));
    let expected =
        json!([[2, ["monthly"]], [4, ["weekly"]], [5, ["daily"]], [7, ["daily", "weekly", "monthly"]]]);
    assert_eq!(json!(Vec::from_iter(reasons)), expected);
    assert_eq!(images(&folder.file("dir")), ["2-a.vhdx", "4-a.vhdx", "5-a.vhdx", "7-a.vhdx"]);
    for number in [2, 4, 5, 7] {
        saved[number - 1].assert_in(&folder, &format!("dir/{number}-a.vhdx"));
    }
    assert_eq!(create(&folder, &target, "dir --keep 1")["pruned"]["removed"], json!([2, 4, 5, 7]));
    model.assert_in(&folder, "dir/8-a.vhdx");
    target.stop();
}

#[test]
fn deleted_disk_keeps_only_itself_and_expires_but_a_failed_one_stays() {
    let folder = Folder::new();
    let target = serve(&folder, &["a.raw,size=1M", "gone.raw,size=1M", "failed.raw,size=1M"]);
    let mut gone = Model::new(1, 1);
    gone.write(&target, 0, 4, 1);
    create(&folder, &target, "dir");
    target.stop();
    fs::remove_file(folder.file("failed.raw")).unwrap();
    let target = serve(&folder, &["a.raw", "gone.raw", "failed.raw,optional"]);
    create(&folder, &target, "dir --exclude 2");
    PROGRAMS.ctl(&target, &["lun", "delete", "1", "--force"]);
    create(&folder, &target, "dir --exclude 2");
    target.stop();
    for (number, day) in [(1, 0), (2, 1), (3, 30)] {
        set_day(&folder.file("dir"), number, day);
    }

    let shown = PROGRAMS.target_in(&folder, "backup prune dir --keep 1").expect_success();
    assert!(shown.contains("kept with only gone.raw") && shown.contains("kept for failed.raw"), "{shown}");
    let whole = ["1-a.vhdx", "1-failed.vhdx", "1-gone.vhdx"];
    assert_eq!(images(&folder.file("dir")), [&whole[..], &["2-gone.vhdx", "3-a.vhdx"]].concat());
    let copy = serve_copy(&folder, "dir --backup 2");
    gone.assert_served(&copy);
    copy.stop();

    set_day(&folder.file("dir"), 3, 31);
    assert_eq!(backup(&folder, "prune dir --keep 1 --keep-deleted 31")["removed"], json!([]));
    assert_eq!(backup(&folder, "prune dir --keep 1")["removed"], json!([2]));
    assert_eq!(backup(&folder, "verify dir")["intact"], true);
}

#[test]
fn lab_with_the_same_target_name_does_not_delete_another_labs_disks() {
    let folder = Folder::new();
    let back_up = |disk: &str| {
        let target = serve(&folder, &[disk]);
        create(&folder, &target, "dir --keep 1 --keep-deleted 0");
        target.stop();
    };
    folder.shell("mkdir away");
    back_up("away/a.raw,size=1M");
    // As on a file system that is not mounted.
    folder.shell("rm -r away/*");
    back_up("b.raw,size=1M");
    back_up("c.raw,size=1M");
    assert_eq!(numbers(&folder, "dir"), [1, 2, 3]);

    folder.shell("rm -r c.raw*");
    back_up("c.raw,size=1M");
    // The deleted disk may be any of these labs', so only `prune` removes it.
    assert_eq!(numbers(&folder, "dir"), [1, 2, 3, 4]);
    backup(&folder, "prune dir --keep 1 --keep-deleted 0");
    assert_eq!(numbers(&folder, "dir"), [1, 2, 4]);

    // The rules of one lab's `create` do not apply to the others.
    let target = serve(&folder, &["b.raw"]);
    create(&folder, &target, "dir");
    target.stop();
    back_up("c.raw");
    assert_eq!(numbers(&folder, "dir"), [1, 2, 5, 6]);
}

#[test]
fn lab_that_recreates_its_only_disk_stays_bounded() {
    let folder = Folder::new();
    for night in 1..=3 {
        let target = serve(&folder, &["a.raw,size=1M"]);
        create(&folder, &target, "dir --keep 1 --keep-deleted 0");
        target.stop();
        assert_eq!(numbers(&folder, "dir"), [night]);
        folder.shell("rm -r a.raw*");
    }
}

#[test]
fn short_lived_clones_of_a_served_disk_leave_nothing_behind() {
    let folder = Folder::new();
    let (target, mut model) = (serve(&folder, &["a.vhdx,size=1M"]), Model::new(0, 1));
    for night in 1..=6 {
        model.write(&target, 4 * usize::from(night), 512, night);
        PROGRAMS.ctl(&target, &["lun", "clone", "0", &folder.name(&format!("t{night}.vhdx"))]);
        create(&folder, &target, "dir --keep 1 --keep-deleted 0");
        PROGRAMS.ctl(&target, &["lun", "delete", "1", "--force"]);
        PROGRAMS.ctl(&target, &["snapshot", "delete", &format!("for-t{night}")]);
        assert_eq!(images(&folder.file("dir")).len(), 3, "night {night}");
        model.assert_in(&folder, &format!("dir/{night}-t{night}.vhdx"));
    }
    create(&folder, &target, "dir --keep 1 --keep-deleted 0");
    assert_eq!(images(&folder.file("dir")), ["7-a.vhdx"]);
    backup(&folder, "verify dir");
    model.assert_in(&folder, "dir/7-a.vhdx");
    target.stop();
}

#[test]
fn other_files_stay_and_numbers_are_not_reused() {
    let folder = Folder::new();
    let target = serve(&folder, &["a.vhdx,size=1M"]);
    for _ in 0..3 {
        create(&folder, &target, "dir");
    }
    let mine = ["1-a-copy.vhdx", "2027-01-10.vhdx", "3-mine.vhdx", "golden-0123abcd-mine.vhdx"];
    for name in mine {
        PROGRAMS.target_in(&folder, &format!("image convert dir/1-a.vhdx dir/{name}")).expect_success();
    }
    backup(&folder, "prune dir --remove 1 2 3");
    assert_eq!(images(&folder.file("dir")), mine);
    fs::remove_file(folder.file("dir/3-mine.vhdx")).unwrap();
    assert_eq!(create(&folder, &target, "dir")["number"], 4);
    target.stop();
}

#[test]
fn files_that_are_open_or_linked_stay_as_layers_until_they_are_free() {
    let folder = Folder::new();
    let (target, mut model) = (serve(&folder, &["a.vhdx,size=1M"]), Model::new(0, 1));
    for round in 1..=2 {
        model.write(&target, 0, 8, round);
        create(&folder, &target, "dir");
    }
    target.stop();
    let prune = || {
        let notes = backup(&folder, "prune dir --keep 1")["notes"].to_string();
        assert_eq!(numbers(&folder, "dir"), [2]);
        backup(&folder, "verify dir");
        notes
    };
    folder.shell("cp -al dir linked");
    assert!(prune().contains("hard links"));
    assert_eq!(backup(&folder, "verify linked")["backups"].as_array().unwrap().len(), 2);
    folder.shell("rm -r linked");

    let reader = serve(&folder, &["dir/2-a.vhdx,ro"]);
    assert!(prune().contains("is in use"));
    model.assert_served(&reader);
    reader.stop();

    assert_eq!(prune(), "[]");
    model.assert_in(&folder, "dir/2-a.vhdx");
    backup(&folder, "prune dir --remove 2");
    assert_eq!(images(&folder.file("dir")), [""; 0]);
}

#[test]
#[ignore = "system tier"] // It mounts a file system.
fn prune_needs_no_room_for_a_second_copy() {
    let folder = Folder::new();
    let Some(drive) = Mount::tmpfs(&folder, "64M") else { return };
    let (target, mut model) = (serve(&folder, &["a.vhdx,size=32M"]), Model::new(0, 32));
    // The second backup has mostly new blocks, and the third overwrites all of them.
    for (byte, mib) in [(1, 4), (2, 16), (3, 16)] {
        model.write(&target, 0, mib << 10, byte);
        create(&folder, &target, "tmpfs/dir");
    }
    target.stop();
    let dir = folder.file("tmpfs/dir");
    fill_up_to(drive.name("filler").as_ref(), 2 * MIB);
    let pruned = backup(&folder, "prune tmpfs/dir --keep 2");
    assert!(pruned["notes"][0].as_str().unwrap().contains("1-a.vhdx stays"), "{pruned}");
    assert_eq!(numbers(&folder, "tmpfs/dir"), [2, 3]);

    // A run that frees nothing leaves the reserve for the next.
    fill_up_to(drive.name("more").as_ref(), 0);
    backup(&folder, "prune tmpfs/dir --keep 2");

    fill_up_to(drive.name("rest").as_ref(), 0);
    let pruned = backup(&folder, "prune tmpfs/dir --keep 1");
    assert_eq!(images(&dir), ["3-a.vhdx"], "{pruned}");
    assert!(usage(&dir) < 17 * MIB, "{}", usage(&dir));
    backup(&folder, "verify tmpfs/dir");
    model.assert_in(&folder, "tmpfs/dir/3-a.vhdx");
}

#[test]
#[ignore = "system tier"] // It needs strace.
fn damage_is_found_in_the_middle_of_a_merge() {
    if !foreign::available(&["strace"]) {
        return;
    }
    let folder = Folder::new();
    let (target, mut model) = (serve(&folder, &["a.vhdx,size=1M"]), Model::new(0, 1));
    for round in 1..=2 {
        model.write(&target, 8 * usize::from(round - 1), 8, round);
        create(&folder, &target, "dir");
    }
    target.stop();
    // The first two renames are those of the manifests.
    assert!(!failures::succeeds(&folder, "prune dir --keep 1", ("/^rename", 3)));
    assert!(fs::read_to_string(folder.file("dir/backup-2.json")).unwrap().contains("depth"));
    backup(&folder, "verify dir");
    failures::flip(&folder.file("dir/1-a.vhdx"), 4 * MIB);
    assert_fails(&PROGRAMS.target_in(&folder, "backup verify dir"), "is damaged");
    assert_fails(&PROGRAMS.target_in(&folder, "backup prune dir --keep 1"), "is damaged");
}
