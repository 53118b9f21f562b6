//! Backup directories with full and incremental backups.

use lunkeep_tests::target::Target;

use super::fences::{assert_fenced, fence};
use super::fixture;
use super::relocate::{relocate, save_inodes};
use super::tools::{self, TODAY, assert_content, write_pattern};

#[test]
fn backups_are_restored() {
    let archives = fixture::archives("backup", |programs, folder| {
        let target = tools::serve(programs, folder, "--disk disk.vhdx,size=8M,vendor=ACME");
        for seed in [1, 2] {
            write_pattern(&mut target.login(1), seed);
            tools::run(programs.target, folder, "backup create dir --image disk.vhdx").expect_success();
        }
        folder.write("naa", target.document()["targets"][0]["luns"][0]["naa"].as_str().unwrap());
        target.stop();
    });
    for archive in archives {
        let folder = archive.unpack();
        assert_eq!(tools::json(TODAY.target, &folder, "backup verify dir --json")["intact"], true);
        for (number, seeds) in [(1, &[1][..]), (2, &[1, 2])] {
            let line = format!("backup restore dir --backup {number} --to new-{number} --clear-reservations");
            tools::run(TODAY.target, &folder, &line).expect_success();
            let target = Target::configured(TODAY, &folder.file(&format!("new-{number}/lab.toml")), &[]);
            assert_content(&target, seeds);
            let naa = std::fs::read_to_string(folder.file("naa")).unwrap();
            assert_eq!(target.document()["targets"][0]["luns"][0]["naa"], naa);
            assert_eq!(&target.login(1).command_in(0, &[0x12, 0, 0, 0, 36, 0], 36).data[8..12], b"ACME");
            target.stop();
        }
        let target = tools::serve(TODAY, &folder, "--disk disk.vhdx");
        let created = tools::json(TODAY.target, &folder, "backup create dir --image disk.vhdx --json");
        assert_eq!(created["luns"][0]["mode"], "compared");
        // The snapshot that the release kept for its next backup is gone.
        assert_eq!(TODAY.ctl(&target, &["snapshot", "list"])["snapshots"], serde_json::json!([]));
        tools::run(TODAY.target, &folder, "backup restore dir --backup 1 --in-place disk --image disk.vhdx")
            .expect_success();
        assert_content(&target, &[1]);
        target.stop();
    }
}

#[test]
fn pruned_backups_of_a_fenced_lab_are_restored_and_continued() {
    const FLAGS: &str =
        "--state state --disk disk.vhd,size=8M --disk second.vhdx,size=2M --disk data.img,ro --control sock";
    const CREATE: &str = "backup create dir --socket sock --json";
    let archives = fixture::archives("backup-pruned", |programs, folder| {
        folder.write("data.img", tools::pattern(9));
        let target = tools::serve(programs, folder, FLAGS);
        fence(target.portal(), 1);
        for (seed, flags) in [(1, ""), (2, ""), (3, ""), (4, "--full"), (5, "")] {
            write_pattern(&mut target.login(1), seed);
            tools::run(programs.target, folder, &format!("{CREATE} {flags}")).expect_success();
        }
        write_pattern(&mut target.login(1), 6);
        target.stop();
        tools::run(programs.target, folder, "backup prune dir --keep 4").expect_success();
        save_inodes(folder, &|name| ["disk.vhd", "second.vhdx", "data.img"].contains(&name));
    });
    for archive in archives {
        let folder = archive.unpack();
        relocate(&folder, &[], None);
        let target = tools::serve(TODAY, &folder, FLAGS);
        assert_fenced(target.portal(), 1);
        assert_eq!(tools::json(TODAY.target, &folder, CREATE)["luns"][0]["mode"], "compared");
        target.stop();
        assert_eq!(tools::json(TODAY.target, &folder, "backup verify dir --json")["intact"], true);
        for number in 2..=6 {
            let line = format!("backup restore dir --backup {number} --to new-{number} --clear-reservations");
            tools::run(TODAY.target, &folder, &line).expect_success();
            let target = Target::configured(TODAY, &folder.file(&format!("new-{number}/lab.toml")), &[]);
            assert_content(&target, &Vec::from_iter(1..=number));
            let mut peer = target.login(1);
            for (lun, lba, seed) in [(1, 2048, 1), (2, 0, 9)] {
                assert!(
                    peer.is_ready(lun) && peer.read_blocks(lun, lba, 8, 512).data == tools::pattern(seed)
                );
            }
            peer.logout();
            target.stop();
        }
        tools::run(TODAY.target, &folder, "backup prune dir --remove 2 4").expect_success();
        assert_eq!(tools::json(TODAY.target, &folder, "backup verify dir --json")["intact"], true);
    }
}

#[test]
fn golden_images_are_restored_and_not_stored_again() {
    const CREATE: &str = "backup create dir --image disk.vhdx --json";
    let archives = fixture::archives("backup-clones", |programs, folder| {
        let target = tools::serve(programs, folder, "--disk disk.vhdx,size=8M");
        for seed in [1, 2, 3] {
            write_pattern(&mut target.login(1), seed);
            if seed == 2 {
                programs.ctl(&target, &["lun", "clone", "0", &folder.name("clone.vhdx")]);
            }
            tools::run(programs.target, folder, CREATE).expect_success();
        }
        target.stop();
    });
    for archive in archives {
        let folder = archive.unpack();
        assert_eq!(tools::json(TODAY.target, &folder, "backup verify dir --json")["intact"], true);
        tools::run(TODAY.target, &folder, "backup restore dir --to new --clear-reservations")
            .expect_success();
        let target = Target::configured(TODAY, &folder.file("new/lab.toml"), &[]);
        assert_content(&target, &[1, 2, 3]);
        let created = tools::json(TODAY.target, &folder, &CREATE.replace("disk", "new/disk"));
        assert!(
            created["goldens"][0]["stored"] == 0 && created["luns"][1]["mode"] == "compared",
            "{created}"
        );
        assert!(TODAY.ctl_refused(&target, &["lun", "reset", "0"]).contains("no parent"));
        let mut peer = target.login(1);
        assert!(peer.is_ready(1) && peer.write_blocks(1, 4096, &[9; 4096], 512).status == 0);
        TODAY.ctl(&target, &["lun", "reset", "1", "--force"]);
        assert!(peer.is_ready(1) && peer.read_blocks(1, 4096, 8, 512).data == tools::pattern(2));
        peer.logout();
        target.stop();
    }
}

/// `prune` is killed when it is about to rename a merged file, and a deleted disk is recorded.
#[test]
fn interrupted_merge_is_restored_and_finished() {
    const CREATE: &str = "backup create dir --image disk.vhdx";
    let archives = fixture::archives("backup-merging", |programs, folder| {
        let target = tools::serve(programs, folder, "--disk disk.vhdx,size=8M --disk gone.raw,size=1M");
        for seed in [1, 2, 3] {
            write_pattern(&mut target.login(1), seed);
            tools::run(programs.target, folder, CREATE).expect_success();
            if seed == 1 {
                programs.ctl(&target, &["lun", "delete", "1", "--force"]);
            }
        }
        target.stop();
        let strace = "strace -o /dev/null -e trace=/^rename -e inject=/^rename:signal=KILL:when=4";
        folder.shell(&format!("! {strace} {} backup prune dir --keep 1", programs.target));
        folder.shell("grep -q depth dir/backup-3.json; rm -r disk.vhdx*");
    });
    for archive in archives {
        let folder = archive.unpack();
        for round in ["before", "after"] {
            assert_eq!(tools::json(TODAY.target, &folder, "backup verify dir --json")["intact"], true);
            let line = format!("backup restore dir --to {round} --new-identities");
            tools::run(TODAY.target, &folder, &line).expect_success();
            let target = Target::configured(TODAY, &folder.file(&format!("{round}/lab.toml")), &[]);
            assert_content(&target, &[1, 2, 3]);
            target.stop();
            let pruned = tools::json(TODAY.target, &folder, "backup prune dir --keep 1 --json");
            assert_eq!(pruned["kept"][0]["reasons"][0], "deleted");
            assert!(!folder.file("dir/1-disk.vhdx").exists());
        }
    }
}
