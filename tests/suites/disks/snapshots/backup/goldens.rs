//! Backups of clones, which share the file of their golden image.

use super::*;

/// Writes the golden image `name` with `mib` MiB of random data, and returns its content.
pub(super) fn golden(folder: &Folder, name: &str, mib: usize) -> Model {
    let mut model = Model::new(0, mib);
    Random::new(random::seed(name)).fill(&mut model.bytes);
    folder.write("source.raw", &model.bytes);
    PROGRAMS.target_in(folder, &format!("image convert source.raw {name}")).expect_success();
    model
}

fn total(created: &Value, list: &str, member: &str) -> u64 {
    created[list].as_array().unwrap().iter().map(|own| own[member].as_u64().unwrap()).sum()
}

fn golden_files(folder: &Folder) -> Vec<String> {
    let is_golden =
        |name: &String| name.starts_with("golden-") && Path::new(name).extension().unwrap() == "vhdx";
    names(&folder.file("dir")).into_iter().filter(is_golden).collect()
}

#[test]
fn ten_fresh_clones_add_under_a_hundredth_of_their_golden_image() {
    let (folder, mib) = (Folder::new(), 64);
    let mut model = golden(&folder, "a.vhdx", mib);
    let target = serve(&folder, &["a.vhdx"]);
    create(&folder, &target, "dir");
    let before = usage(&folder.file("dir"));
    PROGRAMS.ctl(&target, &["lun", "clone", "0", &folder.name("c1.vhdx")]);
    for number in 2..=10 {
        let clone =
            format!("{},from={}", folder.name(&format!("c{number}.vhdx")), folder.name("a.for-c1.vhdx"));
        PROGRAMS.ctl(&target, &["lun", "add", &clone]);
    }
    let created = create(&folder, &target, "dir");
    assert_eq!((modes(&created), total(&created, "luns", "read")), (vec!["clone"; 11], 0), "{created}");
    assert!(usage(&folder.file("dir")) - before < mib as u64 * MIB / 100, "{created}");
    let created = create(&folder, &target, "dir");
    assert_eq!(
        (modes(&created), total(&created, "goldens", "read")),
        (vec!["incremental"; 11], 0),
        "{created}"
    );

    // The golden image is stored as a child of the first backup, and outlives it.
    let golden = model.clone();
    model.write(&target, 4, 4, 1);
    create(&folder, &target, "dir");
    backup(&folder, "prune dir --keep 2");
    backup(&folder, "verify dir");
    assert!(numbers(&folder, "dir") == [3, 4] && usage(&folder.file("dir")) < before + 4 * MIB);
    model.assert_in(&folder, "dir/4-a.vhdx");
    golden.assert_in(&folder, "dir/3-c10.vhdx");
    target.stop();
}

#[test]
fn clones_of_clones_are_restored_as_clones() {
    for extension in ["vhdx", "vhd"] {
        let folder = Folder::new();
        let gold = golden(&folder, &format!("gold.{extension}"), 4);
        let disks = ["a", "b"].map(|name| format!("{name}.{extension},from=gold.{extension}"));
        let target = serve(&folder, &[&disks[0], &disks[1]]);
        let (mut a, mut b) = (gold.clone(), Model { lun: 1, ..gold.clone() });
        b.write(&target, 8, 8, 1);
        PROGRAMS.ctl(&target, &["lun", "clone", "1", &folder.name(&format!("c.{extension}"))]);
        let middle = Model { lun: 2, ..b.clone() };
        let mut c = middle.clone();
        for byte in [2, 3, 4] {
            a.unmap(&target, 1024 * usize::from(byte - 1), 64);
            c.write(&target, 4 * usize::from(byte), 8, byte);
            if byte == 3 {
                PROGRAMS.ctl(&target, &["snapshot", "create", "mine"]);
            }
            let created = create(&folder, &target, if byte == 3 { "dir --full" } else { "dir" });
            assert!(total(&created, "goldens", "stored") < 5 * MIB, "{created}");
        }
        target.stop();
        assert_eq!(golden_files(&folder).len(), 4);
        backup(&folder, "prune dir --keep 1");
        assert!(golden_files(&folder).len() == 2 && usage(&folder.file("dir")) < 6 * MIB);
        assert_eq!(backup(&folder, "list dir")["backups"][0]["goldens"].as_array().unwrap().len(), 2);

        let copy = serve_copy(&folder, "dir");
        [&a, &b, &c].iter().for_each(|model| model.assert_served(&copy));
        gold.assert_in(&folder, "copy/gold.vhdx");
        for model in [&gold, &Model { lun: 1, ..gold.clone() }, &middle] {
            PROGRAMS.ctl(&copy, &["lun", "reset", &model.lun.to_string()]);
            model.assert_served(&copy);
        }
        copy.stop();
    }
}

#[test]
fn reset_clone_is_compared_without_reading_its_golden_image() {
    let folder = Folder::new();
    let gold = golden(&folder, "gold.vhdx", 4);
    let (target, mut model) = (serve(&folder, &["a.vhdx,from=gold.vhdx"]), gold.clone());
    model.write(&target, 1024, 2048, 1);
    create(&folder, &target, "dir");
    PROGRAMS.ctl(&target, &["lun", "grow", "0", "8M"]);
    model.bytes.resize(8 << 20, 0);
    model.write(&target, 6000, 4, 2);
    create(&folder, &target, "dir");
    PROGRAMS.ctl(&target, &["lun", "reset", "0"]);
    model = gold;
    model.bytes.resize(8 << 20, 0);
    model.write(&target, 2048, 4, 3);
    let created = create(&folder, &target, "dir");
    let read = total(&created, "luns", "read") + total(&created, "goldens", "read");
    assert!(modes(&created) == ["compared"] && read <= MIB, "{created}");
    model.assert_in(&folder, "dir/3-a.vhdx");
    target.stop();
}

#[test]
fn changed_golden_image_is_not_taken_for_the_stored_one() {
    let folder = Folder::new();
    let mut model = golden(&folder, "gold.vhd", 2);
    let run = |expected: &Model| {
        let target = serve(&folder, &["a.vhd,from=gold.vhd"]);
        let created = create(&folder, &target, "dir");
        target.stop();
        expected.assert_in(&folder, created["luns"][0]["file"].as_str().unwrap());
        ["read", "stored"].map(|member| total(&created, "goldens", member) >= MIB)
    };
    assert_eq!([run(&model), run(&model)], [[true, true], [false, false]]);
    folder.shell("chmod 400 gold.vhd; chmod 600 gold.vhd");
    assert_eq!([run(&model), run(&model)], [[true, false], [false, false]]);

    // Only the ctime shows this change.
    let file = fs::read(folder.file("gold.vhd")).unwrap();
    let at = file.windows(64).position(|bytes| bytes == &model.bytes[..64]).unwrap();
    folder.shell("rm -r a.vhd* lunkeep-children");
    failures::flip(&folder.file("gold.vhd"), at as u64);
    model.bytes[0] ^= 1;
    assert_eq!(run(&model), [true, true]);
}

#[test]
fn damaged_golden_image_is_found_and_stored_again() {
    let folder = Folder::new();
    let model = golden(&folder, "gold.vhdx", 2);
    let target = serve(&folder, &["a.vhdx,from=gold.vhdx", "b.vhdx,from=gold.vhdx"]);
    (0..2).for_each(|_| drop(create(&folder, &target, "dir")));
    let file = format!("dir/{}", golden_files(&folder)[0]);
    assert_fails(
        &PROGRAMS.target_in(&folder, &format!("image resize --size 8M {file}")),
        "cannot be changed",
    );
    failures::flip(&folder.file(&file), 5 * MIB);
    let verified = PROGRAMS.target_in(&folder, "backup verify dir");
    assert!(verified.code() == Some(1) && verified.stdout.matches("DAMAGED").count() == 2, "{verified}");
    assert_eq!(modes(&create(&folder, &target, "dir")), ["clone"; 2]);
    model.assert_in(&folder, "dir/3-b.vhdx");
    backup(&folder, "prune dir --keep 1");
    assert!(golden_files(&folder).len() == 1 && !folder.file(&file).with_extension("damaged").exists());
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn qcow2_images_share_their_backing_file() {
    if !foreign::available(&["qemu-img", "qemu-nbd"]) {
        return;
    }
    let folder = Folder::new();
    let gold = golden(&folder, "gold.raw", 4);
    folder.shell("for name in a b; do qemu-img create -f qcow2 -b gold.raw -F raw $name.qcow2; done");
    let (target, mut model) = (serve(&folder, &["a.qcow2", "b.qcow2"]), gold.clone());
    for (byte, mode) in [(1, "clone"), (2, "incremental")] {
        model.write(&target, 1024 * usize::from(byte), 4, byte);
        let created = create(&folder, &target, "dir");
        assert!(modes(&created) == [mode; 2] && usage(&folder.file("dir")) < 5 * MIB, "{created}");
    }
    target.stop();
    let copy = serve_copy(&folder, "dir");
    model.assert_served(&copy);
    PROGRAMS.ctl(&copy, &["lun", "reset", "0"]);
    gold.assert_served(&copy);
    copy.stop();
}

#[test]
fn full_copies_share_their_golden_image_and_stay_flat() {
    let folder = Folder::new();
    let gold = golden(&folder, "gold.raw", 4);
    let target = serve(&folder, &["a.vhdx,from=gold.raw"]);
    let [from, to] = ["gold.raw", "vm.raw"].map(|name| folder.name(name));
    PROGRAMS.ctl(&target, &["lun", "clone", &from, &to, "--count", "2"]);
    target.stop();
    let disks = ["a.vhdx", "vm-1.raw", "vm-2.raw", "gold.raw,ro"];
    let target = serve(&folder, &disks);
    let mut models = [0, 1, 2].map(|lun| Model { lun, ..gold.clone() });
    for (byte, mode) in [(1, "clone"), (2, "incremental")] {
        for model in &mut models {
            model.write(&target, 4 * usize::from(byte), 4, byte);
            model.unmap(&target, 1024 * usize::from(byte), 64);
        }
        let created = create(&folder, &target, "dir");
        assert!(modes(&created) == [mode; 4] && usage(&folder.file("dir")) < 6 * MIB, "{created}");
    }
    models[1].clone().write(&target, 0, 4, 3);
    backup(&folder, &format!("restore dir --socket {} --in-place vm-1 --force", target.socket()));
    target.stop();
    folder.shell("rm -r a.vhdx vm-2.raw*");
    for name in ["a.vhdx", "vm-2.raw"] {
        backup(&folder, &format!("restore dir --socket none --in-place {name}"));
    }
    folder.shell("rm gold.raw");
    models[0].assert_in(&folder, "a.vhdx");
    for model in &models[1..] {
        assert!(fs::read(folder.file(&format!("vm-{}.raw", model.lun))).unwrap() == model.bytes);
    }
    let copy = serve_copy(&folder, "dir");
    models.iter().for_each(|model| model.assert_served(&copy));
    copy.stop();
}

#[test]
fn full_copy_is_continued_without_a_golden_image_that_is_writable_changed_or_missing() {
    let change = "printf changed | dd of=gold.raw conv=notrunc";
    // Only the comparison of the contents notices the last change.
    let hidden = format!("touch -r gold.raw time; {change}; touch -r time gold.raw");
    let cases =
        [("true", Some("gold.raw"), 0), (change, None, 0), ("rm gold.raw", None, 0), (&hidden, None, 1)];
    for (script, more, goldens) in report::sample(cases, 3, 0) {
        let folder = Folder::new();
        let mut model = golden(&folder, "gold.raw", 1);
        let target = serve(&folder, &["a.raw,from=gold.raw"]);
        assert_eq!(modes(&create(&folder, &target, "dir")), ["clone"]);
        target.stop();
        folder.shell(script);
        let target = serve(&folder, &Vec::from_iter(["a.raw"].into_iter().chain(more)));
        model.write(&target, 4, 4, 1);
        let created = create(&folder, &target, "dir");
        target.stop();
        assert_eq!(created["goldens"].as_array().unwrap().len(), goldens, "{script}: {created}");
        assert_eq!(modes(&created)[0], ["incremental", "clone"][goldens], "{script}");
        backup(&folder, "prune dir --keep 1");
        backup(&folder, "restore dir --to copy");
        model.assert_in(&folder, "copy/a.vhdx");
    }
}

#[test]
fn golden_image_that_only_a_layer_needs_is_not_used_again() {
    let folder = Folder::new();
    let model = golden(&folder, "gold.vhdx", 1);
    let target = serve(&folder, &["a.vhdx,from=gold.vhdx"]);
    create(&folder, &target, "dir");
    PROGRAMS.ctl(&target, &["lun", "detach", "0"]);
    create(&folder, &target, "dir");
    // The links keep `prune` from merging the second backup into the golden image.
    folder.shell("cp -al dir linked");
    backup(&folder, "prune dir --keep 1");
    PROGRAMS
        .ctl(&target, &["lun", "add", &folder.name(&format!("b.vhdx,from={}", folder.name("gold.vhdx")))]);
    assert!(total(&create(&folder, &target, "dir"), "goldens", "stored") > 0);
    model.assert_in(&folder, "dir/3-b.vhdx");
    target.stop();
}

/// The fixture's attribute gets the inode and the directory of this run's golden image.
#[test]
fn origin_of_0_2_0_is_read() {
    let folder = Folder::new();
    golden(&folder, "gold.raw", 1);
    folder.shell("touch -d @1799150000.000000123 gold.raw; cp gold.raw a.raw");
    let inode = folder.file("gold.raw").metadata().unwrap().ino();
    let value = fs::read_to_string(foreign::root().join("fixtures/compat/0.2.0/origin-attribute")).unwrap();
    let value =
        value.replace(" 12 ", &format!(" {inode} ")).replace("/lab/gold.raw", &folder.name("gold.raw"));
    let flags = rustix::fs::XattrFlags::empty();
    rustix::fs::setxattr(folder.file("a.raw"), "user.lunkeep.origin", value.as_bytes(), flags).unwrap();
    let target = serve(&folder, &["a.raw"]);
    assert_eq!(modes(&create(&folder, &target, "dir")), ["clone"]);
    target.stop();
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn killed_prune_leaves_golden_images_intact() {
        if !foreign::available(&["strace"]) {
            return;
        }
        let folder = Folder::new();
        let mut model = golden(&folder, "a.vhdx", 1);
        let target = serve(&folder, &["a.vhdx"]);
        create(&folder, &target, "all");
        PROGRAMS.ctl(&target, &["lun", "clone", "0", &folder.name("b.vhdx")]);
        for byte in 1..=3 {
            model.write(&target, 4 * usize::from(byte), 8, byte);
            create(&folder, &target, if byte < 3 { "all" } else { "all --only 1" });
        }
        target.stop();
        failures::at_each_step(|step| {
            folder.shell("rm -rf dir; cp -a all dir");
            let ended = failures::succeeds(&folder, "prune dir --keep 1", step);
            backup(&folder, "verify dir");
            backup(&folder, "prune dir --keep 1");
            assert_eq!(backup(&folder, "verify dir")["backups"].as_array().unwrap().len(), 2);
            ended
        });
    }
}
