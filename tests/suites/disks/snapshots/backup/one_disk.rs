//! Restoring one disk: to a new directory, and in its place.

use lunkeep_tests::probe::WRITES_LOST;

use super::goldens::golden;
use super::*;

fn try_restore(folder: &Folder, target: &Target, line: &str) -> Outcome {
    PROGRAMS.target_in(folder, &format!("backup restore dir --socket {} --in-place {line}", target.socket()))
}

fn status(target: &Target, member: &str) -> Vec<Value> {
    let listed = PROGRAMS.ctl(target, &["status"]);
    listed["targets"][0]["luns"].as_array().unwrap().iter().map(|lun| lun[member].clone()).collect()
}

#[test]
fn only_restores_one_lun_with_its_access_rules() {
    let folder = Folder::new();
    let mut model = Model { lun: 1, ..golden(&folder, "gold.vhdx", 2) };
    let config = format!(
        r#"portal = [{{ listen = "127.0.0.1:0" }}]
        [[target]]
        name = "{IQN}"
        others = "allow"
        lun = [{{ path = "a.raw", size = "1M" }}, {{ path = "b.vhdx", from = "gold.vhdx" }}]
        initiator = [
            {{ name = "{IQN}-one", luns = {{ 4 = 0, 5 = 1 }}, read_only = [4, 5] }},
            {{ name = "{IQN}-two", luns = [0], read_only = [0] }},
        ]
        [[target]]
        name = "{IQN}.other"
        lun = [{{ same_as = "{IQN}/0" }}]"#
    );
    let target = Target::configured(PROGRAMS, &folder.write("lab.toml", config), &[]);
    model.write(&target, 4, 4, 1);
    create(&folder, &target, "dir");
    create(&folder, &target, &format!("dir --only {IQN}/0"));
    for name in ["lab/1", "b.vhdx"] {
        let copy = serve_copy(&folder, &format!("dir --only {name}"));
        model.assert_served(&copy);
        assert_eq!(copy.document()["targets"].as_array().unwrap().len(), 1);
        assert!(folder.file("copy/gold.vhdx").exists() && !folder.file("copy/a.vhdx").exists());
        copy.stop();
    }
    assert_fails(&PROGRAMS.target_in(&folder, "backup restore dir --to new --only ab/1"), "has no LUN ab/1");
    target.stop();
}

#[test]
fn served_disk_keeps_its_format_identity_and_parent() {
    check_served_disk_keeps_its_format_identity_and_parent(false);
}

#[test]
#[ignore = "system tier"]
fn served_disk_keeps_its_format_identity_and_parent_with_foreign_tools() {
    check_served_disk_keeps_its_format_identity_and_parent(true);
}

fn check_served_disk_keeps_its_format_identity_and_parent(uses_tools: bool) {
    let folder = Folder::new();
    let gold = golden(&folder, "gold.vhdx", 2);
    let mut disks =
        vec!["a.raw,size=2M,block=4096", "b.vhd,size=2M,fixed", "c.vhdx,size=2M", "d.vhdx,from=gold.vhdx"];
    let mut models = vec![Model { block: 4096, ..Model::new(0, 2) }, Model::new(1, 2), Model::new(2, 2)];
    models.push(Model { lun: 3, ..gold.clone() });
    if uses_tools && foreign::available_for("qcow2", &["qemu-img", "qemu-nbd"]) {
        folder.shell(
            "qemu-img create -f qcow2 e.qcow2 2M; qemu-img create -f qcow2 -b source.raw -F raw f.qcow2",
        );
        disks.extend(["e.qcow2", "f.qcow2"]);
        models.extend([Model::new(4, 2), Model { lun: 5, ..gold.clone() }]);
    }
    let target = serve(&folder, &disks);
    models.iter_mut().for_each(|model| model.write(&target, 4, 8, 1));
    create(&folder, &target, "dir");
    let mut later = models.clone();
    later.iter_mut().for_each(|model| model.write(&target, 8, 8, 2));
    PROGRAMS.ctl(&target, &["lun", "snapshot", "2", "--name", "mine"]);
    PROGRAMS.ctl(&target, &["lun", "grow", "3", "4M"]);
    models[3].bytes.resize(4 << 20, 0);
    create(&folder, &target, "dir");
    let describe = || {
        let kinds = disks.iter().map(|disk| {
            let name = disk.split(',').next().unwrap();
            let bytes = fs::read(folder.file(name)).unwrap();
            // A qcow2 image names its backing file in the first cluster.
            (bytes[..4].to_vec(), bytes[..4096].windows(10).any(|it| it == b"source.raw"))
        });
        (["naa", "format", "path"].map(|member| status(&target, member)), Vec::from_iter(kinds))
    };
    let before = describe();
    for (model, name) in models.iter().zip(["0", "lab/1", "c", "d.vhdx", "./e.qcow2", "f"]) {
        try_restore(&folder, &target, &format!("{name} --backup 1")).expect_success();
        model.assert_served(&target);
    }
    assert_eq!(describe(), before);
    assert!(before.0.iter().flatten().all(Value::is_string));
    assert_eq!(modes(&create(&folder, &target, "dir")), vec!["compared"; disks.len()]);
    models[0].assert_in(&folder, "dir/3-a.vhdx");
    target.kill();

    let target = serve(&folder, &disks);
    models.iter().for_each(|model| model.assert_served(&target));
    ["2", "3"].iter().for_each(|lun| drop(PROGRAMS.ctl(&target, &["lun", "reset", lun])));
    later[2].assert_served(&target);
    Model { lun: 3, ..gold }.assert_served(&target);
    assert_fails(&try_restore(&folder, &target, "g"), "has no LUN g");
    target.stop();
    assert!(
        names(folder.path())
            .iter()
            .all(|name| !name.contains("lunkeep-new") && !name.contains("lunkeep-old"))
    );
    if disks.len() > 4 {
        folder.shell("qemu-img check e.qcow2; qemu-img check f.qcow2");
    }
}

#[test]
fn restore_lifts_no_fence_and_needs_force_under_a_host() {
    let folder = Folder::new();
    let (target, mut model) = (serve(&folder, &["a.vhdx,size=2M", "b.raw,size=2M"]), Model::new(0, 2));
    model.write(&target, 0, 4, 1);
    create(&folder, &target, "dir");
    let host = |target: &Target, name: &str| {
        let name = format!("{IQN}-{name}");
        let mut peer = Peer::login_with(target.portal(), IQN, 1, &[("InitiatorName", &name)]).unwrap();
        peer.is_ready(0);
        peer.is_ready(1);
        peer
    };
    let mut writer = host(&target, "writer");
    assert_eq!(writer.write_blocks(1, 0, &[2; 512], 512).status, 0);
    assert_fails(&try_restore(&folder, &target, "b"), "--force");
    drop(writer);
    wait_until("the session ends", || try_restore(&folder, &target, "b").success());
    assert_eq!(host(&target, "writer").write_blocks(1, 0, &[2; 512], 512).sense_code(), WRITES_LOST);

    let mut holder = host(&target, "holder");
    assert_eq!([holder.reserve_out(0, 0, 0, 1, 1), holder.reserve_out(0, 1, 1, 0, 1)], [0; 2]);
    assert_eq!(holder.write_blocks(0, 0, &[2; 512], 512).status, 0);
    holder.logout();
    let assert_restored_and_fenced = |target: &Target| {
        assert_eq!(host(target, "fenced").write_blocks(0, 0, &[3; 512], 512).status, 0x18);
        model.assert_served(target);
    };
    assert_fails(&try_restore(&folder, &target, "a"), "--force");
    try_restore(&folder, &target, "a --force").expect_success();
    assert_restored_and_fenced(&target);
    assert_eq!(host(&target, "holder").write_blocks(0, 0, &[2; 512], 512).status, 0);
    target.stop();

    assert_fails(
        &PROGRAMS.target_in(&folder, "backup restore dir --socket none --in-place a.vhdx"),
        "--force",
    );
    backup(&folder, "restore dir --socket none --in-place a.vhdx --force");
    let target = serve(&folder, &["a.vhdx", "b.raw"]);
    assert_restored_and_fenced(&target);
    assert_eq!(
        PROGRAMS.target_in(&folder, "backup restore dir --socket none --in-place a.vhdx").code(),
        Some(4)
    );
    target.stop();
}

#[test]
fn claim_epochs_go_on_after_a_restore_in_place() {
    let folder = Folder::new();
    let claim = |target: &Target| {
        let line = ["claim", &target.url(0), "--state", &folder.name("initiator"), "--layout", "last-mib"];
        let output = PROGRAMS.initiator([&line[..], &["--", "sh", "-c", "echo $LUNKEEP_EPOCH"]].concat());
        output.expect_success().lines().find_map(|line| line.parse::<u32>().ok()).unwrap()
    };
    let target = serve(&folder, &["a.vhdx,size=4M"]);
    create(&folder, &target, "dir");
    let first = claim(&target);
    try_restore(&folder, &target, "a --force").expect_success();
    let second = claim(&target);
    target.stop();
    backup(&folder, "restore dir --socket none --in-place a.vhdx --force");
    let target = serve(&folder, &["a.vhdx"]);
    assert!(first < second && second < claim(&target));
    target.stop();
}

#[test]
fn damaged_missing_and_renamed_images_are_restored_without_a_server() {
    let folder = Folder::new();
    let gold = golden(&folder, "gold.vhdx", 2);
    let target = serve(&folder, &["a.vhdx,from=gold.vhdx", "b.raw,size=2M", "c.vhd,size=2M"]);
    let mut models = [gold.clone(), Model::new(1, 2), Model::new(2, 2)];
    models.iter_mut().for_each(|model| model.write(&target, 4, 4, 1));
    create(&folder, &target, "dir");
    models[2].clone().write(&target, 4, 4, 2);
    PROGRAMS.ctl(&target, &["lun", "rename", "2", &folder.name("d.vhd")]);
    let identities = status(&target, "naa");
    target.stop();
    folder.shell("truncate -s 1000 a.vhdx; rm b.raw");
    let refused =
        |name| PROGRAMS.target_in(&folder, &format!("backup restore dir --socket none --in-place {name}"));
    assert_fails(&refused("c.vhd"), &format!("is now {}", folder.name("d.vhd")));
    assert_fails(&refused("lab/1"), "--in-place DIRECTORY/b.raw");
    for name in ["a.vhdx", "b.raw", "d.vhd"] {
        assert_eq!(
            backup(&folder, &format!("restore dir --socket none --in-place {name}"))["recreated"],
            false
        );
    }
    let target = serve(&folder, &["a.vhdx", "b.raw", "d.vhd"]);
    assert!(status(&target, "naa") == identities && !folder.file("c.vhd").exists());
    models.iter().for_each(|model| model.assert_served(&target));
    PROGRAMS.ctl(&target, &["lun", "reset", "0"]);
    gold.assert_served(&target);
    target.stop();
}

#[test]
fn deleted_disk_is_recreated_and_served() {
    let folder = Folder::new();
    let gold = Model { lun: 1, ..golden(&folder, "gold.vhdx", 2) };
    let target = serve(&folder, &["a.vhdx,size=2M"]);
    for disk in [format!("b.vhdx,from={}", folder.name("gold.vhdx")), "c.raw,size=2M,block=4096".into()] {
        PROGRAMS.ctl(&target, &["lun", "add", &folder.name(&disk)]);
    }
    let (mut clone, mut raw) = (gold.clone(), Model { block: 4096, ..Model::new(2, 2) });
    [&mut clone, &mut raw].iter_mut().for_each(|model| model.write(&target, 4, 4, 1));
    create(&folder, &target, "dir");
    let identities = status(&target, "naa");
    ["1", "2"].iter().for_each(|lun| drop(PROGRAMS.ctl(&target, &["lun", "delete", lun, "--force"])));
    create(&folder, &target, "dir");

    folder.write("b.vhdx", "another file");
    assert_fails(&try_restore(&folder, &target, "b.vhdx"), "belongs to another disk");
    fs::remove_file(folder.file("b.vhdx")).unwrap();
    try_restore(&folder, &target, "b.vhdx --clear-reservations").expect_success();
    clone.assert_served(&target);
    PROGRAMS.ctl(&target, &["lun", "reset", "1"]);
    gold.assert_served(&target);

    // A node may have been fenced before the disk was deleted.
    assert!(try_restore(&folder, &target, "c.raw").stderr.contains("refuses I/O"));
    let mut peer = Peer::login(target.portal(), IQN, 1);
    assert!((0..4).all(|_| peer.write_blocks(2, 0, &[2; 4096], 4096).status != 0));
    drop(peer);
    let url = format!("iscsi://{}/{IQN}/2", target.portal());
    PROGRAMS.initiator_in(&folder, &["claim", &url, "--release", "--force"]).expect_success();
    assert_eq!(status(&target, "naa"), identities);
    raw.assert_served(&target);
    target.stop();
}

#[test]
fn restore_in_a_copy_of_a_lab_leaves_the_original_alone() {
    let folder = Folder::new();
    let (target, mut saved) = (serve(&folder, &["a.raw,size=2M", "b.raw,size=2M"]), Model::new(0, 2));
    saved.write(&target, 0, 4, 1);
    create(&folder, &target, "dir");
    let mut later = saved.clone();
    later.write(&target, 0, 4, 2);
    Model::new(1, 2).write(&target, 0, 4, 2);
    target.stop();
    folder.shell("mkdir copy; cp -a a.raw a.raw.lunkeep copy");
    let originals = || ["a.raw", "b.raw"].map(|name| fs::read(folder.file(name)).unwrap());
    let before = originals();
    let restore = |socket: &str, name: &str| {
        let mut command = std::process::Command::new(PROGRAMS.target);
        command.args(["backup", "restore", "../dir", "--socket", socket, "--in-place", name]);
        lunkeep_tests::process::run(command.current_dir(folder.file("copy")), lunkeep_tests::process::TIMEOUT)
    };

    assert_fails(&restore("none", "lab/0"), "is not served; name the path of its image");
    let refused = restore("none", "b.raw");
    assert_fails(&refused, &format!("still exists as {}", folder.name("b.raw")));
    assert!(!folder.file("copy/b.raw").exists());
    folder.shell(refused.stderr.split('`').nth(1).unwrap());
    restore("none", "b.raw").expect_success();
    assert!(fs::read(folder.file("copy/b.raw")).unwrap() == Model::new(1, 2).bytes);
    let target = serve(&folder, &["a.raw", "b.raw"]);
    restore(target.socket(), "a.raw").expect_success();
    assert!(fs::read(folder.file("copy/a.raw")).unwrap() == saved.bytes);
    later.assert_served(&target);
    target.stop();
    assert!(originals() == before);
}

#[test]
fn refusals_for_a_reused_name_or_a_removed_image_give_steps_that_work() {
    let folder = Folder::new();
    let (target, mut model) = (serve(&folder, &["a.raw,size=2M"]), Model::new(1, 2));
    let ctl = |line: &[&str]| drop(PROGRAMS.ctl(&target, &[&["lun"], line].concat()));
    ctl(&["add", &folder.name("b.raw,size=2M")]);
    model.write(&target, 0, 4, 1);
    create(&folder, &target, "dir");
    ctl(&["delete", "1", "--force"]);
    ctl(&["add", &folder.name("b.raw,size=2M"), "--number", "5"]);
    assert_fails(&try_restore(&folder, &target, "b.raw"), "rename that");
    ctl(&["rename", "5", &folder.name("other.raw")]);
    try_restore(&folder, &target, "b.raw --clear-reservations").expect_success();
    model.assert_served(&target);

    fs::remove_file(folder.file("b.raw")).unwrap();
    assert_fails(&try_restore(&folder, &target, "b.raw"), "ctl lun remove");
    ctl(&["remove", "1", "--force"]);
    try_restore(&folder, &target, "b.raw").expect_success();
    ctl(&["add", &folder.name("b.raw"), "--number", "1"]);
    model.assert_served(&target);
    target.stop();
}

/// Kills the command and the server at each of their steps.
#[test]
#[ignore = "system tier"]
fn killed_restore_leaves_the_old_or_the_restored_disk() {
    if !foreign::available(&["strace"]) {
        return;
    }
    let folder = Folder::new();
    let gold = golden(&folder, "gold.vhdx", 1);
    let disks = ["a.vhdx,from=gold.vhdx"];
    let (target, mut saved) = (serve(&folder, &disks), gold);
    saved.write(&target, 0, 8, 1);
    create(&folder, &target, "dir");
    target.stop();
    let mut outcomes = std::collections::BTreeSet::new();
    for victim in ["server", "command", "command without a server"] {
        let calls: &[_] = match (victim, report::long_tier()) {
            (_, true) => &["/^rename", "/^link", "/^unlink", "fsync", "fdatasync", "connect"],
            ("command", false) => &["connect"],
            (_, false) => &["/^rename", "/^unlink"],
        };
        for call in calls {
            let ended = (1..200).any(|nth| {
                let (mut target, mut old) = (serve(&folder, &disks), saved.clone());
                old.write(&target, 4, 8, 2);
                let line = format!("restore dir --force --in-place a.vhdx --socket {}", target.socket());
                let ended = match victim {
                    "server" => {
                        let _tracer = kill_at(&folder, &mut target, (call, nth));
                        PROGRAMS.target_in(&folder, &format!("backup {line}")).success()
                    }
                    "command" => failures::succeeds(&folder, &line, (call, nth)),
                    _ => false,
                };
                let ended = if victim.contains("without") {
                    target.stop();
                    failures::succeeds(&folder, &line, (call, nth))
                } else {
                    target.kill();
                    ended
                };
                let target = serve(&folder, &disks);
                let found = login(&target, 0).read16(0, 0, 2048, 512).data;
                assert!(found == saved.bytes || !ended && found == old.bytes, "{victim} at {call} {nth}");
                outcomes.insert((victim, ended, found == saved.bytes));
                let is_second_name = |name: &String| name.contains("-old");
                assert!(!names(folder.path()).iter().any(is_second_name), "{victim} at {call} {nth}");
                try_restore(&folder, &target, "a --force").expect_success();
                target.stop();
                ended
            });
            assert!(ended);
        }
    }
    for victim in ["server", "command without a server"] {
        assert!(
            [false, true].iter().all(|is_new| outcomes.contains(&(victim, false, *is_new))),
            "{outcomes:?}"
        );
    }
}

/// Has strace kill the server when one of its threads enters the system call `call` for the `nth` time.
pub(super) fn kill_at(folder: &Folder, target: &mut Target, (call, nth): (&str, usize)) -> Daemon {
    let mut command = foreign::command("strace");
    command.args([
        "-f",
        "-o",
        "strace.log",
        "-p",
        &target.daemon().id().to_string(),
        "-e",
        &format!("trace={call}"),
    ]);
    command.args(["-e", &format!("inject={call}:signal=KILL:when={nth}")]).current_dir(folder.path());
    let tracer = Daemon::start(&mut command);
    wait_until("strace attaches", || tracer.log().contains("attached"));
    tracer
}
