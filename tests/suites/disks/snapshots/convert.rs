//! Tests of `lun convert`.

mod crashes;
mod failures;

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

use lunkeep_tests::foreign;
use lunkeep_tests::mount::Mount;
use lunkeep_tests::probe::flush;
use lunkeep_tests::random::{Random, seed};

use super::*;

const SIZE: usize = 12 << 20;
const PAGE: usize = 4096;
const TARGET: &str = "iqn.2026-11.org.example:a";
const CONFLICT: u8 = 0x18;

fn has_qemu() -> bool {
    foreign::available(&["qemu-img", "qemu-nbd"])
}

/// Writes `a.raw`, whose first half has a different value in each page. Returns its content.
fn create(folder: &Folder) -> Vec<u8> {
    let mut content = vec![0; SIZE];
    for (index, page) in content[..SIZE / 2].chunks_mut(PAGE).enumerate() {
        page.copy_from_slice(&(index as u64 + 1).to_le_bytes().repeat(PAGE / 8));
    }
    folder.write("a.raw", &content);
    content
}

/// Writes `lab.toml` with `lun` as the keys of its only LUN.
fn configure(folder: &Folder, lun: &str) {
    let portal = "[[portal]]\nlisten = \"127.0.0.1:0\"";
    folder.write("lab.toml", format!("{portal}\n[[target]]\nname = \"{TARGET}\"\n[[target.lun]]\n{lun}\n"));
}

fn serve(folder: &Folder) -> Target {
    Target::configured(PROGRAMS, &folder.file("lab.toml"), &[])
}

fn serve_disk(folder: &Folder, disk: &str) -> Target {
    Target::serve(PROGRAMS, ["--disk", &folder.name(disk)])
}

fn convert(target: &Target, path: &str) -> Value {
    PROGRAMS.ctl(target, &["lun", "convert", "0", path])
}

/// Writes random data, writes zeros or frees blocks, and makes the same change to `content`.
fn change(peer: &mut Peer, random: &mut Random, content: &mut [u8]) {
    let len = PAGE * [1, 1, 3, 40][random.index(4)];
    let at = random.index((SIZE - len) / PAGE) * PAGE;
    let (part, lba) = (&mut content[at..at + len], u32::try_from(at / 512).unwrap());
    let value = if random.one_in(4) { 0 } else { random.next_u64() };
    part.copy_from_slice(&value.to_le_bytes().repeat(len / 8));
    let answer = if value == 0 && random.one_in(2) {
        let blocks = u16::try_from(len / 512).unwrap().to_be_bytes();
        let write_same = [&[0x41, 8][..], &lba.to_be_bytes(), &[0], &blocks, &[0]].concat();
        peer.command_out(0, &write_same, &[0; 512])
    } else {
        peer.write_blocks(0, lba, part, 512)
    };
    assert_eq!((answer.status, answer.sense_code()), (0, None));
}

/// Converts the LUN to `path` while `peer` changes it. No command may fail or report a unit attention.
fn convert_under_writes(target: &Target, path: &str, peer: &mut Peer, content: &mut [u8]) -> Value {
    let mut random = Random::new(seed("convert") ^ u64::from_le_bytes(*content.first_chunk().unwrap()));
    std::thread::scope(|scope| {
        let running = scope.spawn(|| convert(target, path));
        for _ in (0..1_000_000).take_while(|_| !running.is_finished()) {
            change(peer, &mut random, content);
        }
        change(peer, &mut random, content);
        running.join().unwrap()
    })
}

#[track_caller]
fn assert_holds(peer: &mut Peer, content: &[u8]) {
    for (lba, expected) in (0..).step_by(2048).zip(content.chunks(1 << 20)) {
        let answer = peer.read_blocks(0, lba, u16::try_from(expected.len() / 512).unwrap(), 512);
        assert!(answer.data == expected, "the MiB at block {lba} differs; status {}", answer.status);
    }
}

/// The serial number, the designators, the size and the block sizes.
fn identity(peer: &mut Peer) -> [Vec<u8>; 3] {
    let capacity = peer.command_in(0, &[0x9e, 0x10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 14, 0, 0], 14).data;
    let [serial, designators] =
        [0x80, 0x83].map(|page| peer.command_in(0, &[0x12, 1, page, 1, 0, 0], 256).data);
    assert_eq!(capacity.len(), 14);
    [serial, designators, capacity]
}

/// Lets session 2 fence session 1.
fn fence(target: &Target) {
    let (mut victim, mut survivor) = (target.login(1), target.login(2));
    assert_eq!([victim.reserve_out(0, 0, 0, 1, 1), victim.reserve_out(0, 1, 1, 0, 1)], [0; 2]);
    assert_eq!([survivor.reserve_out(0, 0, 0, 2, 1), survivor.reserve_out(0, 4, 2, 1, 1)], [0; 2]);
}

#[track_caller]
fn assert_fenced(target: &Target) {
    assert_eq!(target.login(1).write_blocks(0, 0, &[9; 512], 512).status, CONFLICT);
}

fn assert_no_temporary_files(folder: &Path) {
    let names = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    assert_eq!(Vec::from_iter(names.filter(|name| name.starts_with(".lunkeep-new"))), [""; 0]);
}

#[test]
#[ignore = "system tier"]
fn every_pair_of_formats_converts_under_writes() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let mut content = create(&folder);
    configure(&folder, "path = \"a.raw\"\nformat = \"raw\"");
    // Each format follows each one once.
    let walk = "raw vhd vhd vhdx vhdx qcow2 qcow2 raw vhdx raw qcow2 vhd qcow2 vhdx vhd raw";
    let mut known = None;
    for (number, format) in walk.split(' ').enumerate() {
        let (target, name) = (serve(&folder), format!("{number}.{format}"));
        let mut peer = target.login(1);
        assert_eq!(identity(&mut peer), *known.get_or_insert_with(|| identity(&mut peer)), "{name}");
        let done = convert_under_writes(&target, &folder.name(&name), &mut peer, &mut content);
        assert_eq!((&done["path"], &done["disk"]), (&folder.name(&name).into(), &Value::Null));
        assert_eq!(Some(identity(&mut peer)), known, "{name}");
        assert_holds(&mut peer, &content);
        drop(peer);
        target.stop();
        fs::remove_file(done["leftovers"][0].as_str().unwrap()).unwrap();
        folder.write("expected", &content);
        let driver = if format == "vhd" { "vpc" } else { format };
        folder.shell(&format!("qemu-img compare -f {driver} -F raw {name} expected"));
        if matches!(format, "qcow2" | "vhdx") {
            folder.shell(&format!("qemu-img check {name}"));
        }
    }
}

#[test]
#[ignore = "system tier"]
fn chains_and_other_formats_become_one_file() {
    if !has_qemu() {
        return;
    }
    let flat = "qemu-img convert -O vmdk -o subformat=monolithicFlat a.raw b.vmdk";
    let overlay = "qemu-img create -f qcow2 -F raw -b a.raw b.qcow2";
    let clone = format!("{} image convert a.raw a.vhdx", PROGRAMS.target);
    for (prepare, lun, leftovers) in [
        (flat, "path = \"b.vmdk\"", 2),
        ("qemu-img convert -O vdi a.raw b.vdi", "path = \"b.vdi\"", 1),
        (overlay, "path = \"b.qcow2\"\ndriver = \"qemu\"", 1),
        (&clone, "path = \"b.vhdx\"\nfrom = \"a.vhdx\"", 1),
    ] {
        let folder = Folder::new();
        let mut content = create(&folder);
        folder.shell(prepare);
        configure(&folder, lun);
        let target = serve(&folder);
        let mut peer = target.login(1);
        let done = convert_under_writes(&target, &folder.name("new.vhdx"), &mut peer, &mut content);
        assert_eq!(done["leftovers"].as_array().unwrap().len(), leftovers, "{done}");
        // The unflushed writes are in the new file's cache, and must not be reported as lost.
        target.kill();
        folder.shell("rm -r a.* b*");
        assert_holds(&mut serve(&folder).login(1), &content);
    }
}

#[test]
#[ignore = "system tier"]
fn device_and_nbd_export_become_files() {
    let folder = Folder::new();
    let content = create(&folder);
    let check = |disk: &str, name: &str| {
        let flags = |disk| ["--state".into(), folder.name("state"), "--disk".into(), String::from(disk)];
        let target = Target::serve(PROGRAMS, flags(disk));
        fence(&target);
        let (mut peer, mut content) = (target.login(2), content.clone());
        let known = identity(&mut peer);
        let done = convert_under_writes(&target, &folder.name(name), &mut peer, &mut content);
        assert_eq!(done["leftovers"], Value::Array(Vec::new()));
        drop(peer);
        target.stop();
        let refusal =
            PROGRAMS.target(["serve".into(), "--listen=127.0.0.1:0".into()].into_iter().chain(flags(disk)));
        assert!(refusal.expect_failure().contains(name));
        let target = Target::serve(PROGRAMS, flags(done["disk"].as_str().unwrap()));
        assert_fenced(&target);
        assert_eq!(identity(&mut target.login(2)), known);
        assert_holds(&mut target.login(2), &content);
    };
    if foreign::available_for("an NBD export", &["nbdkit"]) {
        let mut command = foreign::command("nbdkit");
        command.args(["-f", "--filter=cow", "--unix", &folder.name("nbd"), "file", &folder.name("a.raw")]);
        let _server = Daemon::start(&mut command);
        wait_until("nbdkit listens", || folder.file("nbd").exists());
        check(&format!("nbd+unix:///?socket={}", folder.name("nbd")), "export.vhdx");
    }
    let losetup = |arguments: &[&str]| {
        lunkeep_tests::process::run(foreign::command("losetup").args(arguments), TIMEOUT)
    };
    let attach = || losetup(&["--find", "--show", &folder.name("a.raw")]);
    let Some(attached) = foreign::available(&["losetup"]).then(attach).filter(Outcome::success) else {
        return;
    };
    // The kernel detaches it when it is closed.
    let device = fs::File::open(attached.stdout.trim()).unwrap();
    losetup(&["--detach", attached.stdout.trim()]).expect_success();
    check(&format!("{},format=raw", attached.stdout.trim()), "device.vhdx");
    drop(device);
}

#[test]
fn read_only_lun_converts_and_its_clones_keep_their_parent() {
    let folder = Folder::new();
    let content = create(&folder);
    PROGRAMS.target_in(&folder, "image convert a.raw gold.vhdx").expect_success();
    configure(&folder, "path = \"gold.vhdx\"\nread_only = true");
    let target = serve(&folder);
    PROGRAMS.ctl(&target, &["lun", "clone", "0", &folder.name("clone.vhdx")]);
    assert_eq!(convert(&target, &folder.name("new.vhd"))["leftovers"], Value::Array(Vec::new()));
    let check = |target: Target| {
        let mut peer = target.login(1);
        assert_holds(&mut peer, &content);
        assert_eq!(peer.write_blocks(0, 0, &[9; 512], 512).sense_code().map(|it| it.0), Some(7));
        assert!(peer.is_ready(1) && peer.read_blocks(1, 0, 8, 512).data == content[..PAGE]);
        PROGRAMS.target_in(&folder, "image compare new.vhd a.raw").expect_success();
        drop(peer);
        target.stop();
    };
    check(target);
    check(serve(&folder));
}

#[test]
#[ignore = "system tier"]
fn fence_and_shared_lun_move_to_another_file_system() {
    let folder = Folder::new();
    let Some(other) = Mount::tmpfs(&folder, "64M") else { return };
    let mut content = create(&folder);
    let shared = format!("[[target]]\nname = \"{TARGET}b\"\n[[target.lun]]\nsame_as = \"{TARGET}/0\"");
    configure(&folder, &format!("path = \"a.raw\"\niops = 1000000\n{shared}"));
    let saved = fs::read(folder.file("lab.toml")).unwrap();
    let target = serve(&folder);
    let mut victim = target.login(1);
    assert_eq!([victim.reserve_out(0, 0, 0, 1, 1), victim.reserve_out(0, 1, 1, 0, 1)], [0; 2]);
    PROGRAMS.ctl(&target, &["lun", "convert", &format!("{TARGET}b/0"), &other.name("a.vhdx")]);
    change(&mut victim, &mut Random::new(1), &mut content);
    assert_eq!(flush(&mut victim, 0), None);
    // This fence must be stored in the new place.
    let mut survivor = target.login(2);
    assert_eq!([survivor.reserve_out(0, 0, 0, 2, 1), survivor.reserve_out(0, 4, 2, 1, 1)], [0; 2]);
    assert_eq!(PROGRAMS.ctl(&target, &["status"])["temporary"], Value::Array(Vec::new()));
    target.kill();

    folder.write("old.toml", saved);
    assert!(PROGRAMS.target_in(&folder, "serve old.toml").expect_failure().contains(&other.name("a.vhdx")));
    folder.shell("rm -r a.raw*; grep iops lab.toml");
    let target = serve(&folder);
    assert_fenced(&target);
    let mut peer = Peer::login(target.portal(), &format!("{TARGET}b"), 3);
    assert!(peer.is_ready(0));
    assert_holds(&mut peer, &content);
}

#[test]
#[ignore = "system tier"]
fn claim_goes_on() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let folder = Folder::new();
    create(&folder);
    let target = serve_disk(&folder, "a.raw");
    let claim = |target: &Target, script: &str| {
        let script =
            format!("echo $LUNKEEP_EPOCH; io() {{ qemu-io -f raw -c \"$1\" \"$NBD_URI\"; }}; {script}");
        let line =
            ["claim", &target.url(0), "--state", &folder.name("initiator"), "--", "sh", "-ec", &script];
        let output = PROGRAMS.initiator(line).expect_success();
        output.lines().find_map(|line| line.parse::<u32>().ok()).unwrap()
    };
    let new = folder.name("a.vhdx");
    let convert = format!("{} ctl --socket {} lun convert 0 {new}", PROGRAMS.target, target.socket());
    let epoch = claim(&target, &format!("io 'write -P 1 0 8k'; {convert}; sleep 1; io 'write -P 2 4k 4k'"));
    target.stop();
    let target = serve_disk(&folder, "a.vhdx");
    assert!(claim(&target, "io 'read -P 1 0 4k'; io 'read -P 2 4k 4k'") > epoch);
}

#[test]
fn old_command_line_is_refused_and_the_printed_one_works() {
    let folder = Folder::new();
    let old = "a.vhdx,size=1G,block=4096,serial=A,,B";
    let target = serve_disk(&folder, old);
    fs::set_permissions(folder.file("a.vhdx"), fs::Permissions::from_mode(0o640)).unwrap();
    let mut peer = target.login(1);
    let known = identity(&mut peer);
    assert_eq!(peer.write_blocks(0, 1000, &[[7; PAGE], [0; PAGE]].concat().repeat(64), PAGE).status, 0);
    assert!(
        PROGRAMS.ctl_refused(&target, &["lun", "convert", "0", &folder.name("b.vhd")]).contains("512-byte")
    );
    let line = format!("ctl --socket {} lun convert 0 b.disk --format raw", target.socket());
    let said = PROGRAMS.target_in(&folder, &line).expect_success();
    assert!(said.contains(&format!("rm {}\n", folder.name("a.vhdx"))), "{said}");
    drop(peer);
    target.stop();
    let file = folder.file("b.disk").metadata().unwrap();
    assert_eq!((file.len(), file.mode() & 0o777), (1 << 30, 0o640));
    assert!(file.blocks() * 512 < 96 * PAGE as u64, "zeros take space: {} blocks", file.blocks());

    for step in ["true", "rm a.vhdx"] {
        folder.shell(step);
        let refusal = PROGRAMS.target_in(&folder, &format!("serve --listen 127.0.0.1:0 --disk {old}"));
        assert!(refusal.expect_failure().contains("b.disk"));
    }
    assert!(!folder.file("a.vhdx").exists());
    let disk = said.trim().rsplit_once("--disk ").unwrap().1.trim_matches('\'');
    assert_eq!(identity(&mut Target::serve(PROGRAMS, ["--disk", disk]).login(1)), known);
}

#[test]
#[ignore = "system tier"]
fn physical_block_size_and_zeroing_by_unmap_are_kept() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    PROGRAMS.target_in(&folder, "image create --size 12M --phys-sector-size 512 a.vhdx").expect_success();
    configure(&folder, "path = \"a.vhdx\"");
    let target = serve(&folder);
    let mut peer = target.login(1);
    let known = identity(&mut peer);
    convert(&target, &folder.name("a.qcow2"));
    assert_eq!(identity(&mut peer), known);
    assert_eq!(peer.write_blocks(0, 0, &[7; 2 * PAGE], 512).status, 0);
    // QEMU ignores a discard of less than a cluster.
    let list = [0, 22, 0, 16, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 0];
    assert_eq!(peer.command_out(0, &[0x42, 0, 0, 0, 0, 0, 0, 0, 24, 0], &list).status, 0);
    assert_holds(&mut peer, &[[0; PAGE], [7; PAGE]].concat());
    drop(peer);
    target.stop();
    assert_eq!(identity(&mut serve(&folder).login(1)), known);
}

#[test]
fn snapshots_stay_with_the_original_only_on_request() {
    let folder = Folder::new();
    let target = serve_disk(&folder, "a.vhdx,size=12M");
    let (mut peer, mut content) = (target.login(1), vec![0; SIZE]);
    change(&mut peer, &mut Random::new(1), &mut content);
    PROGRAMS.ctl(&target, &["snapshot", "create", "s"]);
    let line = ["lun", "convert", "0", &folder.name("b.vhdx"), "--leave-snapshots"];
    assert!(PROGRAMS.ctl_refused(&target, &line[..4]).contains("--leave-snapshots"));
    assert_eq!(PROGRAMS.ctl(&target, &line)["leftovers"], Value::Array(Vec::new()));
    assert_eq!(PROGRAMS.ctl(&target, &["snapshot", "list"])["snapshots"], Value::Array(Vec::new()));
    PROGRAMS.ctl(&target, &["snapshot", "create", "s"]);
    assert_holds(&mut peer, &content);
    PROGRAMS.target_in(&folder, "image compare a.s.vhdx b.s.vhdx").expect_success();
}

#[test]
fn removed_original_is_no_missing_child() {
    let folder = Folder::new();
    let target = serve_disk(&folder, "a.vhdx,size=12M");
    PROGRAMS.ctl(&target, &["lun", "clone", "0", &folder.name("c.vhdx")]);
    PROGRAMS.ctl(&target, &["lun", "convert", "1", &folder.name("c2.vhdx")]);
    let delete = ["snapshot", "delete", "for-c"];
    assert!(PROGRAMS.ctl_refused(&target, &delete).contains("c.vhdx is based on it"));
    folder.shell("rm c.vhdx");
    PROGRAMS.ctl(&target, &delete);
}

#[test]
#[ignore = "system tier"]
fn refusal_to_create_qcow2_names_a_command_that_works() {
    if !has_qemu() {
        return;
    }
    let folder = Folder::new();
    let target = serve_disk(&folder, "a.raw,size=1M");
    for name in ["q.qcow2", "q.vmdk"] {
        let add = ["lun", "add", &folder.name(&format!("{name},size=64M"))];
        let refusal = PROGRAMS.ctl_refused(&target, &add);
        folder.shell(refusal.split('`').nth(1).expect(&refusal));
        assert_eq!(PROGRAMS.ctl(&target, &add)["size"], 64 << 20);
    }
}

#[test]
#[ignore = "system tier"]
fn refusals_name_a_command_that_works() {
    if !has_qemu() {
        return;
    }
    for (disk, refused) in [("a.qcow2", "lun grow 0 16M"), ("a.raw", "lun snapshot 0")] {
        let folder = Folder::new();
        create(&folder);
        folder.shell("qemu-img convert -O qcow2 a.raw a.qcow2; touch a.vhdx");
        let target = serve_disk(&folder, disk);
        let refused = Vec::from_iter(refused.split(' '));
        let refusal = PROGRAMS.ctl_refused(&target, &refused);
        let advice =
            refusal.split('`').find_map(|it| it.strip_prefix("lunkeep-target ctl ")).expect(&refusal);
        folder.shell(&format!("{} ctl {advice}", PROGRAMS.target));
        PROGRAMS.ctl(&target, &refused);
    }
}
