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
        // The next backup must be incremental, based on the snapshot that the old release took.
        let target = tools::serve(TODAY, &folder, "--disk disk.vhdx");
        let created = tools::json(TODAY.target, &folder, "backup create dir --image disk.vhdx --json");
        assert_eq!(created["luns"][0]["mode"], "incremental");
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
        assert_eq!(tools::json(TODAY.target, &folder, CREATE)["luns"][0]["mode"], "incremental");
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
    }
}
