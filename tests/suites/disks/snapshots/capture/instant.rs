//! What a backup holds while hosts write.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use lunkeep_tests::wire::{opcode, rw16};

use super::*;

const LEN: usize = 2 * MIB;

/// The LUN, offset and data of write `number`. Each sector holds that number and a checksum of its place.
fn nth_write(seed: u64, luns: u8, number: u64) -> (u8, usize, Vec<u8>) {
    let mut random = Random::new(seed ^ number);
    let (at, sectors) = (random.index(LEN / 512 - 64) * 512, 1 + random.index(64));
    let sector = |index: usize| {
        let sum = crc32c::crc32c(format!("{number} {at} {index}").as_bytes());
        [number.to_be_bytes(), u64::from(sum).to_be_bytes()].concat().repeat(32)
    };
    let lun = u8::try_from(number % u64::from(luns)).unwrap();
    (lun, at, Vec::from_iter((0..sectors).map(sector)).concat())
}

/// The number of the write after which the LUNs had exactly this content, if there is one.
fn instant_of(seed: u64, contents: &[Vec<u8>]) -> Option<u64> {
    let sectors = contents.iter().flat_map(|content| content.chunks(512));
    let last = sectors.map(|sector| u64::from_be_bytes(*sector.first_chunk().unwrap())).max()?;
    let mut models = vec![vec![0; LEN]; contents.len()];
    for number in 1..=last {
        let (lun, at, data) = nth_write(seed, u8::try_from(contents.len()).unwrap(), number);
        models[usize::from(lun)][at..at + data.len()].copy_from_slice(&data);
    }
    (models == contents).then_some(last)
}

/// Runs `work` while a client writes to the LUNs in turn. Its argument waits for so many further writes, and
/// returns the number of the last.
fn while_writing(
    mut peer: Peer,
    seed: u64,
    luns: u8,
    work: impl FnOnce(&(dyn Fn(u64) -> u64 + Sync)) + Send,
) {
    let (written, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let wait = |more| {
        let goal = written.load(Ordering::SeqCst) + more;
        wait_until("the writer goes on", || written.load(Ordering::SeqCst) >= goal);
        written.load(Ordering::SeqCst)
    };
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for number in (1..1_000_000).take_while(|_| !stop.load(Ordering::Relaxed)) {
                let (lun, at, data) = nth_write(seed, luns, number);
                assert_eq!(peer.write16(lun, at as u64 / 512, &data, 512).status, 0);
                written.store(number, Ordering::SeqCst);
            }
        });
        let worked = scope.spawn(|| work(&wait)).join();
        stop.store(true, Ordering::Relaxed);
        worked.and(writer.join()).unwrap();
    });
}

/// Makes a full and a later backup under writes, and checks what `restore` reads of each.
fn check_instants(
    folder: &Folder,
    socket: &str,
    peer: Peer,
    luns: u8,
    restore: impl Fn(&str) -> Vec<Vec<u8>>,
) {
    let (seed, mut bounds) = (random::seed("capture"), Vec::new());
    while_writing(peer, seed, luns, |wait| {
        for _ in 0..2 {
            let before = wait(20 * u64::from(luns));
            let backup = Paused::start(folder, socket, "dir");
            bounds.push(before..=wait(0) + 1);
            wait(20 * u64::from(luns));
            backup.expect_success();
        }
    });
    for (number, bounds) in (1..).zip(bounds) {
        let instant = instant_of(seed, &restore(&format!("dir --backup {number}")));
        assert!(
            instant.is_some_and(|it| bounds.contains(&it)),
            "backup {number}: {instant:?}, not in {bounds:?}"
        );
    }
}

struct LoopDevice(String);

impl LoopDevice {
    fn attach(folder: &Folder) -> Option<Self> {
        let file = folder.write("device.img", vec![0; LEN]);
        let attach =
            || process::run(foreign::command("losetup").args(["--find", "--show"]).arg(file), TIMEOUT);
        let attached = foreign::available_for("a device", &["losetup"]).then(attach)?;
        if !attached.success() {
            lunkeep_tests::report::skip("a device", &attached.stderr);
        }
        attached.success().then(|| Self(attached.stdout.trim().into()))
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        process::run(foreign::command("losetup").args(["-d", &self.0]), TIMEOUT);
    }
}

#[test]
fn every_kind_of_lun_restores_to_the_same_instant() {
    check_every_kind_of_lun_restores_to_the_same_instant(false);
}

#[test]
#[ignore = "system tier"]
fn every_kind_of_lun_restores_to_the_same_instant_with_foreign_tools() {
    check_every_kind_of_lun_restores_to_the_same_instant(true);
}

fn check_every_kind_of_lun_restores_to_the_same_instant(uses_tools: bool) {
    let folder = Folder::new();
    let mut disks = Vec::from(["a.raw,size=2M", "b.vhdx,size=2M", "c.vhd,size=2M"].map(String::from));
    let device = if uses_tools { LoopDevice::attach(&folder) } else { None };
    disks.extend(device.as_ref().map(|device| format!("{},format=raw", device.0)));
    let has_qemu = uses_tools && foreign::available_for("qcow2 and NBD", &["qemu-img", "qemu-nbd"]);
    let _export = has_qemu.then(|| {
        folder.shell(
            "qemu-img create -f qcow2 d.qcow2 2M; qemu-img create -f vdi e.vdi 2M; truncate -s 2M export.raw",
        );
        let mut command = foreign::command("qemu-nbd");
        command.args(["-t", "-f", "raw", "-k", &folder.name("nbd.sock"), &folder.name("export.raw")]);
        let export = Daemon::start(&mut command);
        wait_until("qemu-nbd listens", || UnixStream::connect(folder.file("nbd.sock")).is_ok());
        disks.extend([
            "d.qcow2".into(),
            "e.vdi".into(),
            format!("nbd+unix:///?socket={}", folder.name("nbd.sock")),
        ]);
        export
    });
    let target = serve(&folder, &format!("--state state --disk {}", disks.join(" --disk ")));
    let luns = u8::try_from(disks.len()).unwrap();
    let restore = |backup: &str| restored(&folder, backup, luns, LEN);
    check_instants(&folder, target.socket(), login(&target, 1, luns), luns, restore);
    assert_eq!(PROGRAMS.ctl(&target, &["snapshot", "list"])["snapshots"], serde_json::json!([]));
    target.stop();
}

#[test]
fn negative_control_copy_without_a_capture_is_of_no_instant() {
    let folder = Folder::new();
    let target = serve(&folder, "--disk a.raw,size=2M --disk b.vhdx,size=2M");
    let (seed, mut reader) = (random::seed("capture"), login(&target, 2, 2));
    while_writing(login(&target, 1, 2), seed, 2, |wait| {
        let copies = [0, 1].map(|lun| (wait(40), read_all(&mut reader, lun, LEN)).1);
        assert_eq!(instant_of(seed, &copies), None);
    });
    assert!(instant_of(seed, &[0, 1].map(|lun| read_all(&mut reader, lun, LEN))).is_some());
    target.stop();
}

#[test]
fn tgtd_is_backed_up_with_a_configuration_that_serves_its_luns() {
    let folder = Folder::new();
    let command = |name: &str| {
        drop(std::os::unix::fs::symlink(PROGRAMS.target, folder.file(name)));
        let mut command = Command::new(folder.file(name));
        command.env("TGT_IPC_SOCKET", folder.file("tgt")).env("LUNKEEP_TGTD_STATE", folder.file("state"));
        command.current_dir(folder.path());
        command
    };
    let tgtadm = |line: &str| process::run(command("tgtadm").args(line.split(' ')), TIMEOUT);
    let mut tgtd = Daemon::start(command("tgtd").args(["-f", "--iscsi", "portal=127.0.0.1:0"]));
    wait_until("tgtd runs", || tgtadm("-m system -o show").success());
    folder.write("disk", vec![0; LEN]);
    for line in ["target -o new -T iqn.lunkeep.no-date", "lu -o new -l 1 -b disk", "target -o bind -I ALL"] {
        tgtadm(&format!("-m {line} -t 1")).expect_success();
    }
    let portal = tgtadm("-m portal -o show").expect_success();
    let portal = portal.trim().trim_start_matches("Portal: ").trim_end_matches(",1").parse().unwrap();
    let attach = |portal| {
        let mut peer = Peer::login(portal, "iqn.lunkeep.no-date", 1);
        assert!(peer.is_ready(1));
        let identifiers = peer.command_in(1, &[0x12, 1, 0x83, 1, 0, 0], 256).data;
        (peer, identifiers)
    };
    let ((mut peer, identifiers), mut model) = (attach(portal), vec![0; LEN]);
    write(&mut peer, 1, &mut model, 4096, &[1; 8192]);
    let backup = Paused::start(&folder, "tgt.0.lunkeep/control.sock", "dir");
    write(&mut peer, 1, &mut model.clone(), 0, &[2; 65536]);
    backup.expect_success();
    peer.logout();
    tgtd.interrupt(TIMEOUT).unwrap();

    PROGRAMS.target_in(&folder, "backup restore dir --to copy --clear-reservations").expect_success();
    assert!(fs::read_to_string(folder.file("copy/lab.toml")).unwrap().contains(&portal.to_string()));
    let line = "backup restore dir --to second --clear-reservations --listen 127.0.0.1:0";
    PROGRAMS.target_in(&folder, line).expect_success();
    let copy = Target::configured(PROGRAMS, &folder.file("second/lab.toml"), &[]);
    let (mut peer, restored) = attach(copy.portal());
    assert_eq!(restored, identifiers);
    assert!(read_all(&mut peer, 1, LEN) == model);
    copy.stop();
}

/// Changes another part of a LUN of 8 MiB with each command that can, except those that erase all of it.
fn change_in_every_way(peer: &mut Peer, before: &[u8], byte: u8) {
    let lba = |mib: u64| mib * 2048 + 3;
    let old = &before[MIB + 3 * 512..][..512];
    let mut unmap = vec![0, 54, 0, 48, 0, 0, 0, 0];
    for start in [lba(5), lba(4), lba(6)].map(|start| start + u64::from(byte) * 512) {
        unmap.extend([&start.to_be_bytes()[..], &500_u32.to_be_bytes(), &[0; 4]].concat());
    }
    let mut copy =
        vec![0, 0x18, 0, 0, 0, 0, 0, 0, 0, 0, 0, 28, 0, 0, 0, 0, 2, 0, 0, 24, 255, 255, 255, 255, 0, 0, 1, 0];
    copy.extend([u64::from(byte).to_be_bytes(), lba(7).to_be_bytes()].concat());
    let commands: [(&[u8], Vec<u8>); 7] = [
        (&rw16(0x8e, lba(0) + 1024, 8), vec![byte; 4096]),
        (&rw16(0x89, lba(1), 1), [old, &[byte; 512]].concat()),
        (&rw16(0x8b, lba(1) + 1024, 8), vec![byte; 4096]),
        (&rw16(0x93, lba(2), 2500), vec![byte; 512]),
        (&rw16(0x93, lba(3) + 512 * u64::from(byte), 200), vec![0; 512]),
        (&[0x42, 0, 0, 0, 0, 0, 0, 0, 56, 0], unmap),
        (&[0x83, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 44, 0, 0], copy),
    ];
    for (cdb, data) in commands {
        let answer = peer.command_out(0, cdb, &data);
        assert_eq!((answer.status, answer.sense_code()), (0, None), "command {:#x}", cdb[0]);
    }
    // Short writes that arrive together run as a batch.
    let frames = (0..8).flat_map(|index| {
        let frame = peer.command_frame(0, &rw16(0x8a, 64 + index * 64, 1), 0xa1, 512);
        frame.data([byte; 512]).bytes(Default::default())
    });
    let frames = Vec::from_iter(frames);
    peer.send_bytes(&frames);
    (0..8).for_each(|_| assert_eq!(peer.expect(opcode::SCSI_RESPONSE).bhs[3], 0));
}

#[test]
fn every_command_that_writes_is_preserved_and_tracked() {
    let folder = Folder::new();
    let first = random_file(&folder, "a.raw", 8);
    let target = serve(&folder, "--disk a.raw");
    let mut peer = Peer::login_with(target.portal(), IQN, 1, &[("ImmediateData", "Yes")]).unwrap();
    assert!(peer.is_ready(0));
    let backup = Paused::start(&folder, target.socket(), "dir");
    change_in_every_way(&mut peer, &first, 1);
    backup.expect_success();
    assert_restores(&folder, "dir", &first);

    let second = read_all(&mut peer, 0, 8 * MIB);
    let backup = Paused::start(&folder, target.socket(), "dir");
    change_in_every_way(&mut peer, &second, 2);
    backup.expect_success();
    assert_restores(&folder, "dir", &second);

    let third = read_all(&mut peer, 0, 8 * MIB);
    let backup = Paused::start(&folder, target.socket(), "dir");
    assert_eq!(peer.command_in(0, &[0x04, 0, 0, 0, 0, 0], 0).status, 0, "FORMAT UNIT");
    backup.expect_success();
    assert_restores(&folder, "dir", &third);
    assert_eq!(create(&folder, &target, "dir").0, "incremental");
    assert_restores(&folder, "dir", &vec![0; 8 * MIB]);
    target.stop();
}

#[test]
fn backup_goes_on_through_a_snapshot_its_merge_and_growth() {
    let folder = Folder::new();
    let target = serve(&folder, "--disk a.vhdx,size=4M");
    let (mut peer, mut model) = (login(&target, 1, 1), vec![0; 4 * MIB]);
    write(&mut peer, 0, &mut model, MIB, &[1; 65536]);
    let (backup, first) = (Paused::start(&folder, target.socket(), "dir"), model.clone());
    PROGRAMS.ctl(&target, &["snapshot", "create", "one"]);
    write(&mut peer, 0, &mut model, MIB - 4096, &[2; 8192]);
    PROGRAMS.ctl(&target, &["snapshot", "delete", "one"]);
    PROGRAMS.ctl(&target, &["lun", "grow", "0", "6M"]);
    model.resize(6 * MIB, 0);
    assert!(peer.is_ready(0));
    write(&mut peer, 0, &mut model, 4 * MIB - 4096, &[3; 8192]);
    backup.expect_success();
    assert_restores(&folder, "dir", &first);
    assert_eq!(create(&folder, &target, "dir").0, "incremental");
    assert_restores(&folder, "dir", &model);
    target.stop();
}

#[test]
fn inserted_medium_is_saved_and_an_empty_drive_or_failed_lun_stops_no_other() {
    let folder = Folder::new();
    let model = random_file(&folder, "other.raw", 2);
    let target = serve(
        &folder,
        "--disk a.raw,size=1M,removable --disk b.raw,size=1M,removable --disk gone.raw,optional",
    );
    PROGRAMS.ctl(&target, &["lun", "eject", "0"]);
    PROGRAMS.ctl(&target, &["lun", "insert", "0", &folder.name("other.raw")]);
    PROGRAMS.ctl(&target, &["lun", "eject", "1"]);
    let outcome = try_create(&folder, &target, "dir");
    assert!(
        outcome.code() == Some(1) && outcome.stderr.contains("lab/2 was not backed up: it is not served"),
        "{outcome}"
    );
    assert_restores(&folder, "dir", &model);
    let outcome = try_create(&folder, &target, "dir --exclude 2");
    assert!(
        outcome.success() && outcome.to_string().contains("lab/1 was not backed up: it has no medium"),
        "{outcome}"
    );
    target.stop();
}

#[test]
fn snapshots_of_earlier_releases_are_merged_away() {
    let folder = Folder::new();
    let target = serve(&folder, "--disk a.vhd,size=2M");
    let (mut peer, mut model) = (login(&target, 1, 1), vec![0; LEN]);
    for (byte, name) in [(1, "backup-0123abcd-4567cdef"), (2, "backup-89abcdef-01234567")] {
        write(&mut peer, 0, &mut model, usize::from(byte) * 4096, &[byte; 8192]);
        PROGRAMS.ctl(&target, &["lun", "snapshot", "0", "--name", name]);
    }
    create(&folder, &target, "dir");
    assert_restores(&folder, "dir", &model);
    target.stop();
    fs::create_dir(folder.file("alone")).unwrap();
    fs::copy(folder.file("a.vhd"), folder.file("alone/a.vhd")).unwrap();
    assert!(fs::read_dir(folder.path()).unwrap().all(|it| !format!("{it:?}").contains("backup-")));
    PROGRAMS.target_in(&folder, "image convert alone/a.vhd flat.raw").expect_success();
    assert!(fs::read(folder.file("flat.raw")).unwrap() == model);
}
