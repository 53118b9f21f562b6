//! Tests in which a LUN or the backup directory changes between backups.

use super::*;

#[test]
fn backups_survive_snapshots_and_restarts() {
    let folder = Folder::new();
    let mut target = serve(&folder, &["a.vhdx,size=8M"]);
    let (mut model, mut number) = (Model::new(0, 8), 0);
    let mut check = |target: &Target, model: &mut Model, mode| {
        number += 1;
        model.write(target, 4096 + usize::from(number) * 4, 4, number);
        assert_eq!(modes(&create(&folder, target, "dir")), [mode], "backup {number}");
        model.assert_in(&folder, &format!("dir/{number}-a.vhdx"));
    };
    check(&target, &mut model, "full");

    model.write(&target, 0, 8, 101);
    PROGRAMS.ctl(&target, &["snapshot", "create", "mine"]);
    let mine = model.clone();
    check(&target, &mut model, "incremental");
    target.kill();
    target = serve(&folder, &["a.vhdx"]);
    check(&target, &mut model, "compared");

    assert_eq!(PROGRAMS.ctl(&target, &["snapshot", "revert"])["name"], "mine");
    model = mine;
    check(&target, &mut model, "compared");
    PROGRAMS.ctl(&target, &["snapshot", "delete", "mine"]);
    check(&target, &mut model, "incremental");
    model.assert_served(&target);
    target.stop();
}

#[test]
fn backup_directories_are_independent_and_movable() {
    let folder = Folder::new();
    let (target, mut model) = (serve(&folder, &["a.vhdx,size=4M"]), Model::new(0, 4));
    for (round, mode) in [(1, "full"), (2, "incremental"), (3, "incremental")] {
        model.write(&target, usize::from(round) * 4, 4, round);
        std::thread::scope(|scope| {
            for name in ["one", "two"] {
                let (folder, target) = (&folder, &target);
                scope.spawn(move || assert_eq!(modes(&create(folder, target, name)), [mode]));
            }
        });
    }
    model.assert_in(&folder, "two/3-a.vhdx");
    folder.shell("cp -r one copy; mv one moved");
    for (name, byte, mode) in
        [("two", 4, "incremental"), ("copy", 5, "incremental"), ("moved", 6, "incremental")]
    {
        model.write(&target, usize::from(byte) * 4, 4, byte);
        assert_eq!(modes(&create(&folder, &target, name)), [mode], "{name}");
        model.assert_in(&folder, &format!("{name}/4-a.vhdx"));
        backup(&folder, &format!("verify {name}"));
    }

    let lock = fs::File::open(folder.file("two/write.lock")).unwrap();
    lock.lock().unwrap();
    assert_fails(&try_create(&folder, &target, "two"), "another backup command");
    assert_fails(&PROGRAMS.target_in(&folder, "backup prune two --keep 1"), "another backup command");
    target.stop();
}

#[test]
fn prune_keeps_the_newest_backups_of_each_lun() {
    let folder = Folder::new();
    let (target, mut model) = (serve(&folder, &["a.vhdx,size=4M", "b.vhdx,size=4M"]), Model::new(0, 4));
    let mut models = Vec::new();
    for round in 1..=5 {
        model.write(&target, 4096 * usize::from(round > 3) + usize::from(round) * 4, 8, round);
        create(&folder, &target, "dir");
        models.push(model.clone());
        match round {
            1 => model.unmap(&target, 4, 4),
            2 => {
                PROGRAMS.ctl(&target, &["lun", "remove", "1"]);
            }
            3 => {
                PROGRAMS.ctl(&target, &["lun", "grow", "0", "8M"]);
                model.bytes.resize(8 << 20, 0);
            }
            _ => {}
        }
    }
    assert_eq!(backup(&folder, "prune dir --keep 1 --check")["removed"], serde_json::json!([1, 3, 4]));
    for (line, left) in [("--remove 3", &[1, 2, 4, 5][..]), ("--keep 1", &[2, 5])] {
        backup(&folder, &format!("prune dir {line}"));
        assert_eq!(numbers(&folder, "dir"), left);
        backup(&folder, "verify dir");
        // Only the LUN that was removed stays in backup 2.
        for &number in left.iter().filter(|number| **number != 2 || left.len() > 2) {
            models[usize::try_from(number).unwrap() - 1].assert_in(&folder, &format!("dir/{number}-a.vhdx"));
        }
    }
    let images = names(&folder.file("dir")).into_iter().filter(|name| name.contains(".vhdx"));
    assert_eq!(Vec::from_iter(images), ["2-b.vhdx", "5-a.vhdx"]);
    model.write(&target, 0, 4, 9);
    assert_eq!(modes(&create(&folder, &target, "dir")), ["incremental"]);
    model.assert_in(&folder, "dir/6-a.vhdx");
    target.stop();
}

#[test]
fn prune_keeps_data_of_remaining_backups() {
    let folder = Folder::new();
    let target = serve(&folder, &["a.vhdx,size=1M"]);
    (0..3).for_each(|_| drop(create(&folder, &target, "dir")));
    target.stop();
    let assert_refused = |reason| {
        assert_fails(&PROGRAMS.target_in(&folder, "backup prune dir --keep 1"), reason);
        assert!(folder.file("dir/1-a.vhdx").exists());
    };
    let reader = serve(&folder, &["dir/1-a.vhdx,ro"]);
    assert_fails(&PROGRAMS.target_in(&folder, "backup prune dir --remove 1 2 3"), "is in use");
    reader.stop();

    let manifest = fs::read(folder.file("dir/backup-2.json")).unwrap();
    folder.write("dir/backup-2.json", "unreadable");
    assert_refused("--remove 2");
    folder.write("dir/backup-2.json", manifest);

    PROGRAMS.target_in(&folder, "image create --parent dir/1-a.vhdx clone.vhdx").expect_success();
    assert_fails(&PROGRAMS.target_in(&folder, "backup prune dir --remove 1"), "clone.vhdx is based on it");
    let pruned = backup(&folder, "prune dir --keep 1");
    assert!(pruned["notes"][0].as_str().unwrap().contains("clone.vhdx is based on it"), "{pruned}");
    assert_eq!(numbers(&folder, "dir"), [1, 3]);
    Model::new(0, 1).assert_in(&folder, "clone.vhdx");
}

/// By default, a restore marks the LUN's reservations as lost, so that it rejects writes. Backing up that LUN
/// and restoring it again must not make it writable.
#[test]
fn lost_reservation_state_survives_backup_and_restore() {
    let folder = Folder::new();
    let target = serve(&folder, &["a.vhdx,size=1M", "b.vhdx,size=1M"]);
    create(&folder, &target, "dir");
    create(&folder, &target, "dir --only 0");
    target.stop();
    assert_eq!(backup(&folder, "restore dir --to one")["omitted"], serde_json::json!([format!("{IQN}/1")]));
    let target = serve(&folder, &["one/a.vhdx,ro"]);
    create(&folder, &target, "other");
    target.stop();
    backup(&folder, "restore other --to two");
    let target = serve(&folder, &["two/a.vhdx"]);
    let mut peer = Peer::login(target.portal(), &target.iqn(), 1);
    assert!((0..4).all(|_| peer.write_blocks(0, 0, &[1; 512], 512).status != 0));
    drop(peer);
    target.stop();
}

#[test]
fn backed_up_clone_can_be_detached_from_its_parent() {
    let folder = Folder::new();
    let (target, mut model) = (serve(&folder, &["a.vhdx,size=4M,physical_block=512"]), Model::new(0, 4));
    model.write(&target, 0, 64, 1);
    PROGRAMS.ctl(&target, &["lun", "clone", "0", &folder.name("b.vhdx")]);
    let mut clone = Model { lun: 1, ..model.clone() };
    for byte in [2, 3, 4] {
        clone.write(&target, 32 * usize::from(byte), 8, byte);
        create(&folder, &target, "dir");
    }
    assert!(PROGRAMS.ctl_refused(&target, &["snapshot", "delete", "for-b"]).contains("detach"));
    PROGRAMS.ctl(&target, &["lun", "detach", "1"]);
    PROGRAMS.ctl(&target, &["snapshot", "delete", "for-b"]);
    assert!(PROGRAMS.ctl_refused(&target, &["lun", "detach", "0"]).contains("nothing was changed"));
    clone.write(&target, 1024, 8, 5);
    assert_eq!(modes(&create(&folder, &target, "dir"))[1], "incremental");
    backup(&folder, "prune dir --remove 1 2");
    assert_eq!(numbers(&folder, "dir"), [3, 4]);
    for served in [target, serve_copy(&folder, "dir")] {
        model.assert_served(&served);
        clone.assert_served(&served);
        served.stop();
    }
}

#[test]
fn commands_refuse_to_modify_a_backup_image() {
    let folder = Folder::new();
    create(&folder, &serve(&folder, &["a.vhdx,size=4M"]), "dir");
    for line in ["serve --check --disk dir/1-a.vhdx", "image resize --size 8M dir/1-a.vhdx"] {
        let error = PROGRAMS.target_in(&folder, line).expect_failure();
        assert!(error.contains("part of a backup"), "{error}");
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn backup_chains_are_limited_to_64_images() {
        let folder = Folder::new();
        let (target, mut model) = (serve(&folder, &["a.vhdx,size=4M"]), Model::new(0, 4));
        for round in 1..=66 {
            model.write(&target, usize::from(round) * 4, 4, round);
            let mode = if round % 64 == 1 { "full" } else { "incremental" };
            assert_eq!(modes(&create(&folder, &target, "dir")), [mode], "{round}");
            model.assert_in(&folder, &format!("dir/{round}-a.vhdx"));
        }
        backup(&folder, "verify dir");
        target.stop();
    }
}
