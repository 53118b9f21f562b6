//! The initiator's stored formats: its identity, the claim record, the lock area and the copy checkpoint.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, MetadataExt};

use lunkeep_tests::process::Daemon;
use lunkeep_tests::target::{Folder, Programs, Target};
use serde_json::Value;

use super::fixture;
use super::target_state::rebind;
use super::tools::{self, MIB, TODAY, assert_includes, json, pattern, run, serve};

const DISK: &str = "--disk disk.img,size=8M";
/// `copy` writes a checkpoint every 64 MiB.
const CHECKPOINT: u64 = 64 * MIB as u64;

#[test]
fn initiator_identity_survives_upgrade() {
    let record = |programs: Programs, folder: &Folder| {
        let target = serve(programs, folder, DISK);
        for action in ["register --key a1", "reserve --key a1 --type 3"] {
            run(programs.initiator, folder, &format!("pr {action} {}", target.url(0))).expect_success();
        }
        target.stop();
    };
    for archive in fixture::archives("initiator-identity", record) {
        let folder = archive.unpack();
        let target = serve(TODAY, &folder, DISK);
        let read = |flags| run(TODAY.initiator, &folder, &format!("read {} -o out {flags}", target.url(0)));
        assert_eq!(read("--state another").code(), Some(7));
        read("").expect_success();
    }
}

/// Claims LUN 0 and returns the epoch.
fn claim(programs: Programs, folder: &Folder, target: &Target, flags: &str) -> Value {
    let line = format!("claim {} --node 3 {flags} --json -- true", target.url(0));
    json(programs.initiator, folder, &line)["epoch"].clone()
}

#[test]
fn claim_epoch_in_last_mib_of_disk_survives_upgrade() {
    let record = |programs: Programs, folder: &Folder| {
        let target = serve(programs, folder, DISK);
        assert_eq!([(); 2].map(|()| claim(programs, folder, &target, "--layout last-mib")), [1, 2]);
        target.stop();
        // Remove the stored reservations, whose keys also contain the epoch, so that the epoch can come only
        // from the claim record.
        fs::remove_dir_all(folder.file("disk.img.lunkeep")).unwrap();
    };
    for archive in fixture::archives("claim-record", record) {
        let folder = archive.unpack();
        let target = serve(TODAY, &folder, DISK);
        assert_eq!(claim(TODAY, &folder, &target, ""), 3);
    }
}

#[test]
fn claim_epoch_in_metadata_area_survives_upgrade() {
    let record = |programs: Programs, folder: &Folder| {
        let target = serve(programs, folder, DISK);
        assert_eq!([(); 2].map(|()| claim(programs, folder, &target, "--layout whole-disk")), [1, 2]);
        target.stop();
        for name in ["reservations.json", "has-reservations"] {
            fs::remove_file(folder.file("disk.img.lunkeep").join(name)).unwrap();
        }
    };
    for archive in fixture::archives("claim-whole-disk", record) {
        let folder = archive.unpack();
        rebind(&folder);
        let target = serve(TODAY, &folder, DISK);
        assert_eq!(claim(TODAY, &folder, &target, ""), 3);
        assert!(fs::read(folder.file("disk.img")).unwrap().iter().all(|byte| *byte == 0));
    }
}

#[test]
fn locks_are_still_held_after_upgrade() {
    let record = |programs: Programs, folder: &Folder| {
        let target = serve(programs, folder, DISK);
        let url = target.url(0);
        let holders = ["whole --node 5", "part --shared --range 10-20 --node 6"].map(|lock| {
            let mut command = tools::command(programs.initiator, folder, &format!("lock {url} {lock}"));
            let (holder, input) = Daemon::with_input(command.args(["--", "sh", "-c", "echo held; exec cat"]));
            holder.wait_for_output(|lines| lines.iter().any(|line| line == "held").then_some(()));
            (holder, input)
        });
        let list = json(programs.initiator, folder, &format!("lock {url} --list --json"));
        assert_eq!(list.as_array().unwrap().len(), 2);
        folder.write("locks.json", list.to_string());
        // Stop the target first, so that the holders cannot release their locks.
        target.stop();
        drop(holders);
    };
    for archive in fixture::archives("lock-area", record) {
        let folder = archive.unpack();
        rebind(&folder);
        let target = serve(TODAY, &folder, DISK);
        let lock = |line: &str| run(TODAY.initiator, &folder, &format!("lock {} {line}", target.url(0)));
        let list = tools::parse(&lock("--list --json").expect_success());
        assert_includes(&list[0], &tools::read_json(&folder.file("locks.json")));
        // Each lock name must still hash to the block in which the old release stored that lock.
        for (name, code) in [("whole", 11), ("part --range 19-30", 11), ("part --range 20-30", 0)] {
            let outcome =
                lock(&format!("{name} --no-wait --holder-timeout 0 --node 7 --state other -- true"));
            assert_eq!(outcome.code(), Some(code), "{outcome}");
        }
    }
}

#[test]
fn copy_resumes_from_checkpoint() {
    const DISKS: &str = "--disk from.img --disk to.img --allow-faults";
    let open =
        |folder: &Folder, name| OpenOptions::new().read(true).write(true).open(folder.file(name)).unwrap();
    let copy = |url: &str| format!("copy {url} --to 1 --offload never --resume checkpoint.json");
    let record = |programs: Programs, folder: &Folder| {
        for name in ["from.img", "to.img"] {
            File::create(folder.file(name)).unwrap().set_len(CHECKPOINT + u64::from(MIB)).unwrap();
        }
        open(folder, "from.img").write_all_at(&pattern(1), 0).unwrap();
        open(folder, "from.img").write_all_at(&pattern(2), CHECKPOINT).unwrap();
        let target = serve(programs, folder, DISKS);
        programs.ctl(
            &target,
            &["fault", "error", "3/0c/00", "--lun", "1", "--operation", "flush", "--after", "1"],
        );
        run(programs.initiator, folder, &copy(&target.url(0))).expect_failure();
        target.stop();
        // Simulate the loss of the write whose flush failed.
        open(folder, "to.img").write_all_at(&[0; 4096], CHECKPOINT).unwrap();
    };
    for archive in fixture::archives("copy-checkpoint", record) {
        let folder = archive.unpack();
        // Change the first block of the source, to detect a copy that restarts instead of resuming.
        open(&folder, "from.img").write_all_at(&pattern(3), 0).unwrap();
        let target = serve(TODAY, &folder, DISKS);
        run(TODAY.initiator, &folder, &format!("{} --assume-unchanged", copy(&target.url(0))))
            .expect_success();
        target.stop();
        for (offset, seed) in [(0, 1), (CHECKPOINT, 2)] {
            let mut block = vec![0; 4096];
            open(&folder, "to.img").read_exact_at(&mut block, offset).unwrap();
            assert!(block == pattern(seed), "wrong data at {offset}");
        }
        assert!(!folder.file("checkpoint.json").exists());
    }
}

#[test]
fn copy_resumes_its_partial_file() {
    const PARTIAL: &str = "to.img.lunkeep-partial";
    const FLAGS: &str = "--disk from.img --allow-faults";
    let copy = |target: &Target| format!("copy {} to.img --resume checkpoint.json", target.url(0));
    let identity = |folder: &Folder| {
        let metadata = folder.file(PARTIAL).metadata().unwrap();
        format!("file.{:x}.{:x}", metadata.dev(), metadata.ino())
    };
    let last = CHECKPOINT + u64::from(32 * MIB);
    let archives = fixture::archives("copy-partial", |programs, folder| {
        let source = File::create(folder.file("from.img")).unwrap();
        source.write_all_at(&pattern(1), 0).unwrap();
        source.write_all_at(&pattern(2), last).unwrap();
        let target = serve(programs, folder, FLAGS);
        let blocks = format!("{0}-{0}", last / 512);
        programs.ctl(&target, &["fault", "error", "3/11/00", "--operation", "read", "--blocks", &blocks]);
        run(programs.initiator, folder, &copy(&target)).expect_failure();
        target.stop();
        folder.write("identity", identity(folder));
    });
    for archive in archives {
        let folder = archive.unpack();
        let read = |name| fs::read_to_string(folder.file(name)).unwrap();
        folder
            .write("checkpoint.json", read("checkpoint.json").replace(&read("identity"), &identity(&folder)));
        // Change the first block of the source, to detect a copy that restarts instead of resuming.
        let source = OpenOptions::new().write(true).open(folder.file("from.img")).unwrap();
        source.write_all_at(&pattern(3), 0).unwrap();
        let target = serve(TODAY, &folder, FLAGS);
        run(TODAY.initiator, &folder, &format!("{} --assume-unchanged", copy(&target))).expect_success();
        for (offset, seed) in [(0, 1), (last, 2)] {
            let mut block = vec![0; 4096];
            File::open(folder.file("to.img")).unwrap().read_exact_at(&mut block, offset).unwrap();
            assert!(block == pattern(seed), "wrong data at {offset}");
        }
        assert!(!folder.file(PARTIAL).exists());
    }
}
