//! The map of changed blocks: what it saves, when it survives, and when it is discarded.

use std::os::unix::fs::FileExt as _;

use sha2::{Digest as _, Sha256};

use super::*;

/// Writes 4 KiB, and logs out.
fn change(target: &Target, model: &mut [u8], byte: u8) {
    let mut peer = login(target, 1, 1);
    write(&mut peer, 0, model, usize::from(byte) << 16, &[byte; 4096]);
    peer.logout();
}

fn incremental(blocks: u64) -> (String, u64) {
    ("incremental".into(), blocks * 4096)
}

#[test]
fn backup_after_scattered_changes_to_one_percent_reads_under_five() {
    let folder = Folder::new();
    let mut model = random_file(&folder, "a.raw", 32);
    let mut target = serve(&folder, "--disk a.raw");
    let io = format!("/proc/{}/io", target.daemon().id());
    let bytes_read =
        || -> u64 { fs::read_to_string(&io).unwrap().split_whitespace().nth(1).unwrap().parse().unwrap() };
    create(&folder, &target, "dir");
    let (mut peer, mut random) = (login(&target, 1, 1), Random::new(random::seed("scattered")));
    (0..82).for_each(|_| write(&mut peer, 0, &mut model, random.index(8192) * 4096, &[1; 4096]));
    let before = bytes_read();
    let (mode, read) = create(&folder, &target, "dir");
    assert!(mode == "incremental" && read <= 82 * 4096, "{mode}, {read}");
    assert!(bytes_read() - before < 32 * MIB as u64 / 20);
    assert_restores(&folder, "dir", &model);
    target.stop();
}

#[test]
fn directories_that_take_turns_stay_incremental() {
    let folder = Folder::new();
    let mut model = random_file(&folder, "a.raw", 1);
    let target = serve(&folder, "--disk a.raw");
    for round in 0..12 {
        change(&target, &mut model, round);
        let created = create(&folder, &target, if round % 2 == 0 { "even" } else { "odd" });
        assert!(round < 2 || created == incremental(2), "round {round}: {created:?}");
    }
    assert_restores(&folder, "odd", &model);
    target.stop();
}

#[test]
fn map_survives_a_clean_restart_and_a_removal() {
    check_map_survives_a_clean_restart_and_a_removal(false);
}

#[test]
#[ignore = "system tier"]
fn map_survives_a_clean_restart_and_a_removal_with_foreign_tools() {
    check_map_survives_a_clean_restart_and_a_removal(true);
}

fn check_map_survives_a_clean_restart_and_a_removal(uses_tools: bool) {
    let folder = Folder::new();
    random_file(&folder, "golden.raw", 1);
    PROGRAMS.target_in(&folder, "image convert golden.raw golden.vhdx").expect_success();
    let mut disks = vec!["a.raw,size=1M", "b.vhdx,size=1M", "c.vhd,size=1M", "d.vhdx,from=golden.vhdx"];
    if uses_tools && foreign::available_for("qcow2", &["qemu-img", "qemu-nbd"]) {
        folder.shell("qemu-img create -f qcow2 -b golden.raw -F raw e.qcow2");
        disks.push("e.qcow2");
    }
    for (index, disk) in disks.into_iter().enumerate() {
        let (line, directory) = (format!("--disk {disk}"), format!("dir{index}"));
        let target = serve(&folder, &line);
        let mut model = read_all(&mut login(&target, 1, 1), 0, MIB);
        create(&folder, &target, &directory);
        change(&target, &mut model, 1);
        target.stop();
        let target = serve(&folder, &line);
        change(&target, &mut model, 2);
        PROGRAMS.ctl(&target, &["lun", "remove", "0"]);
        PROGRAMS.ctl(&target, &["lun", "add", &folder.name(disk.split(',').next().unwrap())]);
        assert_eq!(create(&folder, &target, &directory), incremental(2), "{disk}");
        assert_restores(&folder, &directory, &model);
        target.stop();
    }
}

#[test]
#[ignore = "system tier"]
fn map_is_discarded_if_a_file_changes_while_the_server_is_stopped() {
    let folder = Folder::new();
    if !foreign::available(&["qemu-img", "qemu-nbd"]) {
        return;
    }
    let (mut model, mut base) = (random_file(&folder, "a.raw", 1), random_file(&folder, "base.raw", 1));
    folder.shell("qemu-img create -f qcow2 -b base.raw -F raw b.qcow2");
    // The modification time is put back, so only the ctime shows the write.
    let overwrite = |name: &str, model: &mut [u8]| {
        let file = fs::File::options().write(true).open(folder.file(name)).unwrap();
        let modified = file.metadata().unwrap().modified().unwrap();
        model[900_000] ^= 1;
        file.write_all_at(&model[900_000..900_001], 900_000).unwrap();
        file.set_modified(modified).unwrap();
    };
    let check = |disk: &str, alter: &mut dyn FnMut() -> Vec<u8>| {
        let target = serve(&folder, &format!("--disk {disk}"));
        create(&folder, &target, &format!("{disk}.dir"));
        target.stop();
        let model = alter();
        let target = serve(&folder, &format!("--disk {disk}"));
        assert_ne!(create(&folder, &target, &format!("{disk}.dir")).0, "incremental", "{disk}");
        assert_restores(&folder, &format!("{disk}.dir"), &model);
        target.stop();
    };
    check("a.raw", &mut || (overwrite("a.raw", &mut model), model.clone()).1);
    check("a.raw", &mut || (folder.shell("cp -a a.raw new; mv new a.raw"), model.clone()).1);
    check("a.raw", &mut || {
        (folder.shell("sed -i s/granule/granula/ a.raw.lunkeep/changed-blocks.json"), model.clone()).1
    });
    check("b.qcow2", &mut || (overwrite("base.raw", &mut base), base.clone()).1);
}

#[test]
fn map_is_discarded_when_the_content_changes_without_a_write() {
    let folder = Folder::new();
    let target = serve(&folder, "--allow-faults --disk a.vhdx,size=1M,removable,volatile_cache=1M");
    random_file(&folder, "other.raw", 1);
    PROGRAMS.ctl(&target, &["snapshot", "create", "one"]);
    let insert = format!("lun eject 0;lun insert 0 {}", folder.name("other.raw"));
    let cases = ["snapshot revert one", "lun reset 0", "lun reopen 0 --force", "fault power-cycle", &insert];
    for (byte, commands) in (1..).zip(cases) {
        let mut peer = login(&target, byte.into(), 1);
        write(&mut peer, 0, &mut vec![0; MIB], 0, &[byte; 4096]);
        create(&folder, &target, "dir");
        peer.logout();
        commands.split(';').for_each(|line| drop(PROGRAMS.ctl(&target, &Vec::from_iter(line.split(' ')))));
        PROGRAMS.try_ctl(&target, &["lun", "clear-loss", "0"]);
        assert_eq!(create(&folder, &target, "dir").0, "compared", "{commands}");
        let mut peer = login(&target, 100 + u16::from(byte), 1);
        assert_restores(&folder, "dir", &read_all(&mut peer, 0, MIB));
        peer.logout();
    }
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn export_that_another_client_writes_is_compared() {
    let folder = Folder::new();
    if !foreign::available(&["qemu-nbd", "qemu-io"]) {
        return;
    }
    let mut model = random_file(&folder, "export.raw", 1);
    let mut command = foreign::command("qemu-nbd");
    command.args(["-t", "-e", "4", "-f", "raw", "-k", &folder.name("nbd.sock"), &folder.name("export.raw")]);
    let _export = Daemon::start(&mut command);
    wait_until("qemu-nbd listens", || UnixStream::connect(folder.file("nbd.sock")).is_ok());
    let url = format!("nbd+unix:///?socket={}", folder.name("nbd.sock"));
    let target = serve(&folder, &format!("--state state --disk {url}"));
    create(&folder, &target, "dir");
    folder.shell(&format!("qemu-io -f raw -c 'write -P 9 4096 4096' '{url}'"));
    model[4096..8192].fill(9);
    assert_eq!(create(&folder, &target, "dir").0, "compared");
    assert_restores(&folder, "dir", &model);
    target.stop();
}

/// The fixture has the changes of `change` with the bytes 1 and 3. It gets this run's stamps and token.
#[test]
fn stored_map_of_0_2_0_is_read() {
    let folder = Folder::new();
    random_file(&folder, "a.raw", 1);
    let target = serve(&folder, "--disk a.raw");
    create(&folder, &target, "dir");
    target.stop();
    let path = folder.file("a.raw.lunkeep/changed-blocks.json");
    let [[mut header, mut body], [_, own]] =
        [&foreign::root().join("fixtures/compat/0.2.0/changed-blocks.json"), &path].map(|path| {
            let text = fs::read_to_string(path).unwrap();
            <[_; 2]>::from(text.split_once('\n').unwrap()).map(|part| part.parse::<Value>().unwrap())
        });
    for key in ["/files/0/inode", "/files/0/ctime", "/generations/0/token", "/generations/0/series"] {
        *body.pointer_mut(key).unwrap() = own.pointer(key).unwrap().clone();
    }
    let sum = Sha256::digest(body.to_string());
    header["sha256"] = String::from_iter(sum.iter().map(|byte| format!("{byte:02x}"))).into();
    fs::write(path, format!("{header}\n{body}")).unwrap();
    let target = serve(&folder, "--disk a.raw");
    assert_eq!(create(&folder, &target, "dir"), incremental(2));
    target.stop();
}

#[test]
fn capture_and_map_survive_detach_convert_and_rename() {
    let folder = Folder::new();
    let mut model = random_file(&folder, "golden.raw", 1);
    PROGRAMS.target_in(&folder, "image convert golden.raw golden.vhdx").expect_success();
    let target = serve(&folder, "--control control.sock --disk a.vhdx,from=golden.vhdx");
    create(&folder, &target, "dir");
    change(&target, &mut model, 1);
    let (backup, captured) = (Paused::start(&folder, target.socket(), "dir"), model.clone());
    let socket = format!("ctl --socket {}", target.socket());
    PROGRAMS.target_in(&folder, &format!("{socket} lun detach 0")).expect_success();
    change(&target, &mut model, 2);
    PROGRAMS.target_in(&folder, &format!("{socket} lun convert 0 b.raw")).expect_success();
    write(&mut login(&target, 2, 1), 0, &mut model, 1 << 16, &[9; 4096]);
    PROGRAMS.target_in(&folder, &format!("{socket} lun rename 0 c.raw")).expect_success();
    backup.expect_success();
    assert_restores(&folder, "dir", &captured);
    target.stop();
    let target = serve(&folder, "--disk c.raw");
    assert_eq!(create(&folder, &target, "dir"), incremental(2));
    assert_restores(&folder, "dir", &model);
    target.stop();
}
