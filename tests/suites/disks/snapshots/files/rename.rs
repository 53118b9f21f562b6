//! Renames of served disks, and what becomes of the old name.

use lunkeep_tests::mount::Mount;
use lunkeep_tests::random::{Random, seed};

use super::*;

/// Runs `line` while `peer` writes to LUN 0 and changes its key, and updates `content`.
fn under_load(folder: &Folder, target: &Target, peer: &mut Peer, content: &mut [u8], line: &str) {
    let mut random = Random::new(seed(line));
    std::thread::scope(|scope| {
        let socket = target.socket();
        let command =
            scope.spawn(move || PROGRAMS.target_in(folder, &format!("ctl --socket {socket} {line}")));
        for turn in (0..1_000_000).take_while(|_| !command.is_finished()) {
            let at = random.index(SIZE / 4096) * 4096;
            content[at..at + 4096].fill(random.index(256).try_into().unwrap());
            let answer = peer.write_blocks(0, (at / 512).try_into().unwrap(), &content[at..at + 4096], 512);
            assert_eq!((answer.status, answer.sense_code()), (0, None), "{line}");
            if turn % 16 == 0 {
                assert_eq!([(1, 3), (3, 1)].map(|(old, new)| peer.reserve_out(0, 0, old, new, 1)), [0; 2]);
            }
        }
        command.join().unwrap().expect_success();
    });
}

#[test]
fn own_formats_keep_data_identity_and_fences() {
    check_data_identity_and_fences(["raw", "vhd", "vhdx"]);
}

#[test]
#[ignore = "system tier"]
fn formats_of_qemu_keep_data_identity_and_fences() {
    if has_qemu() {
        check_data_identity_and_fences(["qcow2", "vmdk", "vdi"]);
    }
}

fn check_data_identity_and_fences(formats: [&str; 3]) {
    for format in formats {
        let folder = Folder::new();
        folder.shell("mkdir sub");
        create(&folder, &format!("a.{format}"), "");
        let target = serve(&folder, &[&format!("# The disk, path = 'a.{format}', iops = 1000000")]);
        let (before, mut content) = (status(&target), vec![0x5a; SIZE]);
        let mut peer = target.login(3);
        assert_eq!(peer.reserve_out(0, 0, 0, 1, 1), 0);
        for name in ["b", "sub/c"] {
            under_load(&folder, &target, &mut peer, &mut content, &format!("lun rename 0 {name}.{format}"));
        }
        flush(&mut peer);
        // This fence is stored after the move.
        assert_eq!(peer.reserve_out(0, 0, 1, 0, 1), 0);
        drop(fence(&target));
        let after = PROGRAMS.ctl(&target, &["status"]);
        assert_eq!(after["temporary"], serde_json::json!([]));
        PROGRAMS.target_in(&folder, &format!("ctl --image sub/c.{format} reload")).expect_success();
        assert!(!target.log().contains("WARN"), "{}", target.log());
        target.kill();

        let saved = std::fs::read_to_string(folder.file("lab.toml")).unwrap();
        assert!(saved.contains("# The disk") && saved.contains(&format!("\"sub/c.{format}\"")), "{saved}");
        let target = start(&folder);
        assert_eq!(status(&target)["naa"], before["naa"]);
        assert!(read_all(&mut assert_fenced(&target)) == content, "{format}");
        assert!(!target.log().contains("claims that are held will end"), "{}", target.log());
        target.stop();
        for old in [format!("a.{format}"), format!("a.{format},ro"), format!("b.{format},size=4M")] {
            assert_refused(
                try_serve(&folder, &old),
                &format!("is now {}", folder.name(&format!("sub/c.{format}"))),
            );
        }
        let left =
            [format!("a.{format}.lunkeep"), format!("b.{format}.lunkeep"), "lab.toml".into(), "sub".into()];
        assert_eq!(names(folder.path()), left.into());
    }
}

#[test]
fn clone_keeps_its_snapshots_and_its_golden_image() {
    for format in ["vhdx", "vhd"] {
        let folder = Folder::new();
        folder.shell("mkdir sub");
        create(&folder, &format!("gold.{format}"), "");
        PROGRAMS
            .target_in(&folder, &format!("image create --parent gold.{format} a.{format}"))
            .expect_success();
        let target = serve(&folder, &[&format!("path = 'a.{format}'")]);
        let (mut peer, mut content) = (fence(&target), vec![0x5a; SIZE]);
        let mut snapshots = Vec::new();
        for (snapshot, name) in [("one", "b"), ("two", "sub/c")] {
            ctl(&folder, &target, &format!("snapshot create {snapshot}")).expect_success();
            snapshots.push((snapshot, content.clone()));
            under_load(&folder, &target, &mut peer, &mut content, &format!("lun rename 0 {name}.{format}"));
        }
        flush(&mut peer);
        target.kill();
        // The golden image knows the clone under its new name only.
        let refusal = try_serve(&folder, &format!("gold.{format}")).expect_failure();
        assert!(refusal.contains("sub/c.") && !refusal.contains("cannot be found"), "{refusal}");
        let target = start(&folder);
        assert!(read_all(&mut assert_fenced(&target)) == content);
        for (snapshot, content) in snapshots {
            ctl(&folder, &target, &format!("snapshot revert {snapshot} --force")).expect_success();
            let mut peer = target.login(1);
            peer.attach(0);
            assert!(read_all(&mut peer) == content, "{snapshot}");
        }
        for snapshot in ["one", "two"] {
            ctl(&folder, &target, &format!("snapshot delete {snapshot}")).expect_success();
        }
        target.stop();
    }
}

#[test]
fn claim_lasts_through_renames() {
    let folder = Folder::new();
    let target = serve(&folder, &["path = 'a.vhdx', size = '4M'"]);
    ctl(&folder, &target, "snapshot create one").expect_success();
    let rename = |name| {
        format!("{} ctl --socket {} lun rename 0 {}", PROGRAMS.target, target.socket(), folder.name(name))
    };
    // The claim revalidates while its command sleeps.
    let script = format!("{} && {} && sleep 2", rename("b.vhdx"), rename("c.vhdx"));
    let claim =
        ["claim", &target.url(0), "--node", "1", "--state", &folder.name("node"), "--", "sh", "-c", &script];
    PROGRAMS.initiator(claim).expect_success();
    target.stop();
}

#[test]
fn old_name_can_be_used_again() {
    let folder = Folder::new();
    create(&folder, "gold.vhdx", "");
    let target = Target::serve(PROGRAMS, ["--disk", &format!("{},size=4M", folder.name("a.vhdx"))]);
    let naa = status(&target)["naa"].clone();
    for line in [
        "lun rename 0 b.vhdx",
        "lun rename 0 a.vhdx",
        "lun rename 0 c.vhdx",
        "lun add a.vhdx,size=1M",
        "lun clone gold.vhdx b.vhdx",
        "lun rename 0 d.vhdx",
        "lun rename 0 e.vhdx",
        "lun rename 0 f.vhdx",
        "reload",
    ] {
        ctl(&folder, &target, line).expect_success();
    }
    assert_refused(ctl(&folder, &target, "lun add c.vhdx"), "f.vhdx");
    assert_eq!(status(&target)["naa"], naa);
    target.stop();
    PROGRAMS.target_in(&folder, "image create --size 1M c.vhdx").expect_success();
    PROGRAMS.target_in(&folder, "image state reset d.vhdx").expect_success();
    for disk in ["a.vhdx", "b.vhdx", "c.vhdx", "d.vhdx,size=1M", "c.vhdx"] {
        let target = Target::serve(PROGRAMS, ["--disk", &folder.name(disk)]);
        assert_ne!(status(&target)["naa"], naa);
        target.stop();
    }
    assert_refused(try_serve(&folder, "e.vhdx,from=gold.vhdx"), "f.vhdx");
    // The control: only the record keeps that command line from creating a disk.
    folder.shell("rm e.vhdx.lunkeep/departure.json");
    Target::serve(PROGRAMS, ["--disk", &folder.name("e.vhdx,size=1M")]).stop();
}

#[test]
fn old_configuration_is_refused_by_a_reload() {
    let folder = Folder::new();
    let luns = ["path = 'a.raw', size = '4M'"];
    let target = serve(&folder, &luns);
    ctl(&folder, &target, "lun rename 0 b.raw").expect_success();
    folder.write("lab.toml", config(&luns));
    assert_refused(ctl(&folder, &target, "reload"), "b.raw");
    target.stop();
    assert_refused(PROGRAMS.target_in(&folder, "serve --check lab.toml"), "is now");
    assert!(!folder.file("a.raw").exists());
}

#[test]
fn temporary_rename_can_be_saved() {
    let folder = Folder::new();
    let target = serve(&folder, &["path = 'a.raw', size = '4M'"]);
    ctl(&folder, &target, &format!("target add {NAME}2")).expect_success();
    ctl(&folder, &target, &format!("lun add --target {NAME}2 --same-as {NAME}/0")).expect_success();
    ctl(&folder, &target, &format!("lun rename {NAME}2/0 b.raw")).expect_success();
    ctl(&folder, &target, &format!("--temporary lun rename {NAME}/0 c.raw")).expect_success();
    assert_refused(PROGRAMS.target_in(&folder, "serve --check lab.toml"), "b.raw is now");
    ctl(&folder, &target, "save").expect_success();
    target.stop();
    start(&folder).stop();
}

#[test]
#[ignore = "system tier"]
fn refused_rename_changes_nothing() {
    let folder = Folder::new();
    create(&folder, "a.vhdx", "");
    folder.shell("touch taken.vhdx b.one.vhdx; ln -s nowhere link.vhdx");
    let target = serve(&folder, &["path = 'a.vhdx'"]);
    ctl(&folder, &target, "snapshot create one").expect_success();
    let mut cases = vec![
        ("taken.vhdx".to_owned(), "exists already"),
        ("link.vhdx".into(), "exists already"),
        ("a.vhdx".into(), "exists already"),
        ("b.vhdx".into(), "b.one.vhdx exists already"),
        ("c.raw".into(), "lun convert"),
        ("none/c.vhdx".into(), "No such file"),
        (format!("{}.vhdx", "n".repeat(240)), "too long"),
    ];
    let mount = Mount::new(folder.file("other"), &["-t", "tmpfs", "none"]);
    cases.extend(mount.iter().map(|_| ("other/c.vhdx".into(), "lun convert")));
    let before = names(folder.path());
    for (name, reason) in cases {
        assert_refused(ctl(&folder, &target, &format!("lun rename 0 {name}")), reason);
    }
    // This fails only when the move is under way.
    folder.write("lab.toml", config(&["path = 'a.vhdx', iops = 5"]));
    assert_refused(ctl(&folder, &target, "lun rename 0 c.vhdx"), "reload first");
    assert_eq!(names(folder.path()), before);
    assert!(read_all(&mut fence(&target)) == [0x5a; SIZE]);
    ctl(&folder, &target, "reload").expect_success();

    ctl(&folder, &target, "lun clone 0 clone.vhdx --snapshot one").expect_success();
    assert_refused(ctl(&folder, &target, "lun rename 0 c.vhdx"), "clone.vhdx is based on it");
    ctl(&folder, &target, "lun delete 1").expect_success();
    ctl(&folder, &target, "lun rename 0 c.vhdx").expect_success();
    target.kill();
    let target = start(&folder);
    assert_fenced(&target);
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn overlay_stays_beside_its_backing_file() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    create(&folder, "gold.qcow2", "");
    folder.shell("mkdir sub; qemu-img create -f qcow2 -b gold.qcow2 -F qcow2 a.qcow2");
    let target = serve(&folder, &["path = 'a.qcow2'", "path = 'gold.qcow2', read_only = true"]);
    assert_refused(ctl(&folder, &target, "lun rename 0 sub/b.qcow2"), "convert the LUN");
    ctl(&folder, &target, "lun rename 0 b.qcow2").expect_success();
    assert_refused(ctl(&folder, &target, "lun rename 1 base.qcow2"), "b.qcow2 is based on it");
    ctl(&folder, &target, "lun delete 0").expect_success();
    ctl(&folder, &target, "lun rename 1 base.qcow2").expect_success();
    target.stop();
    start(&folder).stop();
}
