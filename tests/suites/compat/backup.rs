//! A backup directory with a full and an incremental backup.

use lunkeep_tests::target::Target;

use super::fixture;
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
