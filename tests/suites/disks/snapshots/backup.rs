//! Tests of `backup`: the content of restored LUNs, and the size of incremental backups.

mod failures;
mod fencing;
mod goldens;
mod history;
mod many;
mod one_disk;
mod power_cuts;
mod pruning;
mod rebuilding;
mod several_labs;
mod unattended;
mod year;

use std::fs;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use lunkeep_tests::random::{self, Random};
use lunkeep_tests::{foreign, process, report};
use sha2::{Digest as _, Sha256};

use super::*;

const IQN: &str = "iqn.2026-11.org.example:lab";
const MIB: u64 = 1 << 20;

fn serve(folder: &Folder, disks: &[&str]) -> Target {
    let mut command = Command::new(PROGRAMS.target);
    command.args(["serve", "--json", "--listen", "127.0.0.1:0", "--iqn", IQN]).current_dir(folder.path());
    command.args(disks.iter().flat_map(|disk| ["--disk", disk]));
    Target::start(command)
}

fn try_create(folder: &Folder, target: &Target, line: &str) -> Outcome {
    PROGRAMS.target_in(folder, &format!("backup create --json --socket {} {line}", target.socket()))
}

#[track_caller]
fn create(folder: &Folder, target: &Target, line: &str) -> Value {
    serde_json::from_str(&try_create(folder, target, line).expect_success()).unwrap()
}

#[track_caller]
fn backup(folder: &Folder, line: &str) -> Value {
    serde_json::from_str(&PROGRAMS.target_in(folder, &format!("backup --json {line}")).expect_success())
        .unwrap()
}

#[track_caller]
fn assert_fails(outcome: &Outcome, part: &str) {
    assert!(outcome.code() == Some(1) && outcome.stderr.contains(part), "{part}: {outcome}");
}

fn modes(created: &Value) -> Vec<&str> {
    created["luns"].as_array().unwrap().iter().map(|lun| lun["mode"].as_str().unwrap()).collect()
}

fn numbers(folder: &Folder, directory: &str) -> Vec<u64> {
    let listed = backup(folder, &format!("list {directory}"));
    listed["backups"].as_array().unwrap().iter().map(|backup| backup["number"].as_u64().unwrap()).collect()
}

fn snapshots(target: &Target) -> Vec<String> {
    let listed = PROGRAMS.ctl(target, &["snapshot", "list"]);
    listed["snapshots"].as_array().unwrap().iter().map(|own| own["name"].as_str().unwrap().into()).collect()
}

fn names(directory: &Path) -> Vec<String> {
    let mut names: Vec<_> = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

/// The bytes that the files in `directory` take.
fn usage(directory: &Path) -> u64 {
    let files = fs::read_dir(directory).unwrap();
    files.map(|entry| entry.unwrap().metadata().unwrap().blocks() * 512).sum()
}

/// The names of the VHDX files in `directory`.
fn images(directory: &Path) -> Vec<String> {
    names(directory).into_iter().filter(|name| name.contains(".vhdx")).collect()
}

/// Makes the backup `number` in `directory` as old as if it had been made on `day`, counted from 2027-01-01.
fn set_day(directory: &Path, number: u64, day: u64) {
    const NOON_OF_NEW_YEAR: u64 = 1_798_804_800;
    let path = directory.join(format!("backup-{number}.json"));
    let text = fs::read_to_string(&path).unwrap();
    let mut manifest: Value = serde_json::from_str(text.split_once('\n').unwrap().1).unwrap();
    manifest["created"] = (NOON_OF_NEW_YEAR + day * 24 * 3600).into();
    let body = manifest.to_string();
    let sum = Vec::from_iter(Sha256::digest(&body).iter().map(|byte| format!("{byte:02x}"))).concat();
    fs::write(path, format!("{{\"kind\":\"backup\",\"version\":2,\"sha256\":\"{sum}\"}}\n{body}")).unwrap();
}

/// Fills the file system of `filler` with that file, up to `free` bytes.
fn fill_up_to(filler: &Path, free: u64) {
    let found = rustix::fs::statvfs(filler.parent().unwrap()).unwrap();
    let len = (found.f_bavail * found.f_frsize).saturating_sub(free);
    fs::write(filler, vec![1; usize::try_from(len).unwrap()]).unwrap();
}

fn login(target: &Target, lun: u8) -> Peer {
    let mut peer = Peer::login(target.portal(), &target.iqn(), 1);
    assert!(peer.is_ready(lun));
    peer
}

/// The expected content of a LUN.
#[derive(Clone)]
struct Model {
    lun: u8,
    block: usize,
    bytes: Vec<u8>,
}

impl Model {
    fn new(lun: u8, mib: usize) -> Self {
        Self { lun, block: 512, bytes: vec![0; mib << 20] }
    }

    /// Fills `len` KiB at `at` KiB, without a flush.
    fn write(&mut self, target: &Target, at: usize, len: usize, byte: u8) {
        let (range, mut peer) = (at << 10..(at + len) << 10, login(target, self.lun));
        self.bytes[range.clone()].copy_from_slice(&vec![byte; len << 10]);
        let lba = (range.start / self.block) as u64;
        // A kill may have kept the server from recording the last logout.
        peer.attach(self.lun);
        assert_eq!(peer.write16(self.lun, lba, &self.bytes[range], self.block).status, 0);
        peer.logout();
    }

    fn unmap(&mut self, target: &Target, at: usize, len: usize) {
        self.bytes[at << 10..(at + len) << 10].copy_from_slice(&vec![0; len << 10]);
        let mut list = vec![0, 22, 0, 16, 0, 0, 0, 0];
        list.extend((((at << 10) / self.block) as u64).to_be_bytes());
        list.extend(u32::try_from((len << 10) / self.block).unwrap().to_be_bytes());
        list.extend([0; 4]);
        let mut peer = login(target, self.lun);
        assert_eq!(peer.command_out(self.lun, &[0x42, 0, 0, 0, 0, 0, 0, 0, 24, 0], &list).status, 0);
        peer.logout();
    }

    #[track_caller]
    fn assert_served(&self, target: &Target) {
        let (mut peer, block) = (login(target, self.lun), u32::try_from(self.block).unwrap());
        for (mib, expected) in (0..).zip(self.bytes.chunks(1 << 20)) {
            let read = peer.read16(self.lun, mib * MIB / u64::from(block), (1 << 20) / block, block);
            assert!(read.status == 0 && read.data == expected, "MiB {mib} of LUN {} differs", self.lun);
        }
        peer.logout();
    }

    /// Asserts that `image`, flattened with `image convert`, has the model's content.
    #[track_caller]
    fn assert_in(&self, folder: &Folder, image: &str) {
        PROGRAMS.target_in(folder, &format!("image convert {image} flat.raw")).expect_success();
        assert!(fs::read(folder.file("flat.raw")).unwrap() == self.bytes, "{image} differs");
        fs::remove_file(folder.file("flat.raw")).unwrap();
    }
}

/// Restores a backup into `copy` with new LUN identities, and serves it.
fn serve_copy(folder: &Folder, line: &str) -> Target {
    drop(fs::remove_dir_all(folder.file("copy")));
    backup(folder, &format!("restore {line} --to copy --new-identities"));
    Target::configured(PROGRAMS, &folder.file("copy/lab.toml"), &[])
}

#[test]
fn each_backup_restores_its_own_content() {
    check_each_backup_restores_its_own_content(false);
}

#[test]
#[ignore = "system tier"]
fn each_backup_restores_its_own_content_with_foreign_tools() {
    check_each_backup_restores_its_own_content(true);
}

fn check_each_backup_restores_its_own_content(uses_tools: bool) {
    let folder = Folder::new();
    folder.write("cd.iso", vec![7; 1 << 20]);
    let target =
        serve(&folder, &["a.vhdx,size=8M", "b.vhd,size=8M", "c.vhdx,size=8M,block=4096", "cd.iso,ro"]);
    let mut models = [Model::new(0, 8), Model::new(1, 8), Model { block: 4096, ..Model::new(2, 8) }];
    models.iter_mut().for_each(|model| model.write(&target, 1024, 4096, model.lun + 1));
    assert_eq!(modes(&create(&folder, &target, "dir")), ["full"; 4]);
    let first = models.clone();
    for model in &mut models {
        model.write(&target, 1028, 4, 9);
        model.write(&target, 1040, 8, 0);
        model.unmap(&target, 2048, 2052);
    }
    PROGRAMS.ctl(&target, &["lun", "grow", "0", "12M"]);
    models[0].bytes.resize(12 << 20, 0);
    models[0].write(&target, 11 << 10, 4, 8);
    assert_eq!(modes(&create(&folder, &target, "dir")), ["incremental"; 4]);
    assert!(snapshots(&target).is_empty());
    models.iter().for_each(|model| model.assert_served(&target));
    models[0].assert_in(&folder, "dir/2-a.vhdx");

    for (line, models) in [("dir --backup 1", &first), ("dir", &models)] {
        let copy = serve_copy(&folder, line);
        models.iter().for_each(|model| model.assert_served(&copy));
        Model { bytes: vec![7; 1 << 20], ..Model::new(3, 0) }.assert_served(&copy);
        assert_ne!(login(&copy, 3).write_blocks(3, 0, &[1; 512], 512).status, 0);
        copy.stop();
    }
    if uses_tools && foreign::available_for("a second reader", &["qemu-img"]) {
        folder.write("a.raw", &models[0].bytes);
        folder
            .shell("qemu-img compare -f raw -F vhdx a.raw copy/a.vhdx; qemu-img check -f vhdx dir/1-a.vhdx");
    }
    assert_eq!(modes(&create(&folder, &target, "dir --full")), ["full"; 4]);
    target.stop();
}

/// Takes backups while one writer stores an increasing counter on three LUNs of two targets in turn. At any
/// instant the counters differ by at most one, and no LUN is ahead of an earlier LUN.
fn ordered_writes_restore_consistently(folder: &Folder, disks: [&str; 3], rounds: usize) {
    let [a, b, c] = disks.map(|disk| format!("{{ path = \"{disk}\", size = \"4M\" }}"));
    let config = format!(
        "portal = [{{ listen = \"127.0.0.1:0\" }}]\n\
         target = [{{ name = \"{IQN}\", lun = [{a}, {b}] }}, {{ name = \"{IQN}2\", lun = [{c}] }}]"
    );
    let target = Target::configured(PROGRAMS, &folder.write("lab.toml", config), &[]);
    let (written, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let mut bounds = Vec::new();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut peers =
                [IQN.into(), format!("{IQN}2")].map(|name| Peer::login(target.portal(), &name, 1));
            let places = [(0, 0), (0, 1), (1, 0)];
            assert!(places.iter().all(|(peer, lun)| peers[*peer].is_ready(*lun)));
            for count in (1..10_000_000_u64).take_while(|_| !stop.load(Ordering::Relaxed)) {
                let (lba, data) = (u32::try_from(count % 64).unwrap() * 128, count.to_be_bytes().repeat(64));
                for (peer, lun) in places {
                    assert_eq!(peers[peer].write_blocks(lun, lba, &data, 512).status, 0);
                }
                written.store(count, Ordering::Relaxed);
            }
        });
        let backups = scope.spawn(|| {
            for _ in 0..rounds {
                let before = written.load(Ordering::Relaxed);
                wait_until("the writer goes on", || written.load(Ordering::Relaxed) > before + 64);
                create(folder, &target, "dir");
                bounds.push((before + 64, written.load(Ordering::Relaxed) + 1));
            }
        });
        let done = backups.join();
        stop.store(true, Ordering::Relaxed);
        done.and(writer.join()).unwrap();
    });
    for (number, (least, most)) in (1..).zip(bounds) {
        backup(folder, &format!("restore dir --backup {number} --to copy --new-identities"));
        let newest = ["a", "b", "c"].map(|name| {
            PROGRAMS
                .target_in(folder, &format!("image convert copy/{name}.vhdx copy/{name}.raw"))
                .expect_success();
            let bytes = fs::read(folder.file(&format!("copy/{name}.raw"))).unwrap();
            let mut counts: Vec<_> =
                bytes.chunks(64 << 10).map(|slot| u64::from_be_bytes(*slot.first_chunk().unwrap())).collect();
            counts.sort_unstable();
            assert_eq!(
                counts,
                Vec::from_iter(counts[0]..counts[0] + 64),
                "backup {number} lacks writes to {name}"
            );
            counts[63]
        });
        let [a, b, c] = newest;
        assert!(a >= b && b >= c && c + 1 >= a, "backup {number} is inconsistent across LUNs: {newest:?}");
        assert!(least <= c && a <= most, "backup {number}: {newest:?} is not within {least}..={most}");
        fs::remove_dir_all(folder.file("copy")).unwrap();
    }
    target.stop();
}

#[test]
fn backup_is_consistent_across_luns() {
    let rounds = if report::long_tier() { 50 } else { 2 };
    ordered_writes_restore_consistently(&Folder::new(), ["a.vhdx", "b.vhd", "c.raw"], rounds);
}

#[test]
fn only_differences_are_stored_if_the_changes_are_unknown() {
    let folder = Folder::new();
    let disks = ["a.raw,size=16M,block=4096"];
    let (target, mut model) = (serve(&folder, &disks), Model { block: 4096, ..Model::new(0, 16) });
    model.write(&target, 0, 16 << 10, 1);
    create(&folder, &target, "dir");
    model.write(&target, 5000, 4, 2);
    model.write(&target, 6000, 1024, 0);
    model.unmap(&target, 8192, 2052);
    target.kill();
    let target = serve(&folder, &disks);
    let is_small = |created: &Value| created["luns"][0]["stored"].as_u64() < Some(MIB / 4);
    let created = create(&folder, &target, "dir");
    assert!(modes(&created) == ["compared"] && is_small(&created), "{created}");
    model.assert_in(&folder, "dir/2-a.vhdx");
    for (verb, name) in [("convert", "b.vhdx"), ("rename", "c.vhdx")] {
        PROGRAMS.ctl(&target, &["lun", verb, "0", &folder.name(name)]);
        model.write(&target, 4 * verb.len(), 4, 3);
        let created = create(&folder, &target, "dir");
        assert!(is_small(&created), "{created}");
        model.assert_in(&folder, created["luns"][0]["file"].as_str().unwrap());
    }
    target.stop();
}

#[test]
fn lun_that_is_not_served_fails_the_command_but_not_the_others() {
    let folder = Folder::new();
    let target = serve(&folder, &["a.vhdx,size=4M", "b.raw,size=4M", "missing.vhdx,optional"]);
    assert_fails(&try_create(&folder, &target, "dir"), "it is not served");
    assert_eq!(modes(&create(&folder, &target, "dir --exclude 2")), ["incremental"; 2]);
    assert_eq!(modes(&create(&folder, &target, "dir --only 0")), ["incremental"]);
    assert_fails(&try_create(&folder, &target, "dir --only 7"), "has no LUN 7");
    assert_fails(&try_create(&folder, &target, &format!("dir --exclude {IQN}")), "no LUN");
    assert_fails(&try_create(&folder, &target, ". --only 0"), "is not empty");
    target.stop();
    assert_eq!(PROGRAMS.target_in(&folder, "backup create other --socket none.sock").code(), Some(4));
    assert_eq!(PROGRAMS.target_in(&folder, "backup prune dir --keep 0").code(), Some(2));
    assert!(!folder.file("other").exists());
}

fn bytes_read(io: &str) -> u64 {
    io.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
}

#[test]
fn small_change_makes_small_backup() {
    let (folder, size) = (Folder::new(), if report::long_tier() { 10 << 30 } else { 64 * MIB });
    let target = serve(&folder, &[&format!("a.raw,size={size}")]);
    let (mut peer, mut random) = (login(&target, 0), Random::new(random::seed("small_change")));
    let mut data = vec![0; 1 << 20];
    random.fill(&mut data);
    (0..size / MIB).for_each(|mib| assert_eq!(peer.write16(0, mib * 2048, &data, 512).status, 0));
    // The shell's `/proc/PID/io` includes the I/O of its finished children, so it shows what `backup` read from
    // files. The server's reads through io_uring appear only in the command's report.
    let measured = || {
        let socket = target.socket();
        let line = format!("{} backup create dir --json --socket {socket}; cat /proc/$$/io", PROGRAMS.target);
        let (mut command, limit) = (Command::new("sh"), std::time::Duration::from_secs(1800));
        let output =
            process::run(command.args(["-ec", &line]).current_dir(folder.path()), limit).expect_success();
        let created: Value = serde_json::from_str(output.lines().next().unwrap()).unwrap();
        (bytes_read(&output), created["luns"][0]["read"].as_u64().unwrap())
    };
    let (client, server) = measured();
    assert!(server == size && client < size / 4, "the new file is not read back");
    peer = login(&target, 0);
    for _ in 0..size / 100 / 4096 {
        random.fill(&mut data[..4096]);
        assert_eq!(peer.write16(0, random.below(size / 4096) * 8, &data[..4096], 512).status, 0);
    }
    let (client, server) = measured();
    let file = folder.file("dir/2-a.vhdx").metadata().unwrap();
    let stored = file.blocks() * 512;
    println!(
        "of {size} bytes: command read {client}, server read {server}, stored {stored}, length {}",
        file.len()
    );
    // The tables of a VHDX take a few MiB regardless of its size.
    let fixed = if report::long_tier() { 0 } else { 16 * MIB };
    assert!(server < size / 20 && client < size / 20 + fixed && stored < size / 20);
    target.stop();
    let line = "$0 image convert dir/2-a.vhdx b.raw; cmp a.raw b.raw";
    let mut compare = Command::new("sh");
    compare.args(["-ec", line, PROGRAMS.target]).current_dir(folder.path());
    process::run(&mut compare, std::time::Duration::from_secs(1800)).expect_success();
}
