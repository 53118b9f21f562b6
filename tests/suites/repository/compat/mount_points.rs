//! The links to the mount points on which images were served.

use std::fs;

use lunkeep_tests::target::{Folder, Target};

use super::fixture;
use super::relocate::{hash, relocate, save_hashes};
use super::tools::{self, TODAY};

const FLAGS: &str = "--listen 127.0.0.1:0 --state state --disk mnt/disk.img,size=1M";

fn hashes(folder: &Folder) -> [String; 1] {
    [hash(folder.file("mnt").canonicalize().unwrap().to_str().unwrap(), 16)]
}

#[test]
fn no_blank_disk_is_created_under_a_recorded_mount_point() {
    let archives = fixture::archives("mount-points", |programs, folder| {
        fs::create_dir(folder.file("mnt")).unwrap();
        // The mount ends with the server's namespace. A tmpfs would not be recorded.
        let script = format!("mount -t ramfs none mnt && exec \"$0\" serve --json {FLAGS}");
        let mut command = tools::command("unshare", folder, "--mount sh -c");
        command.args([&script, programs.target]);
        Target::start(command).stop();
        save_hashes(folder, &hashes(folder));
    });
    for archive in archives {
        let folder = archive.unpack();
        relocate(&folder, &hashes(&folder), None);
        let check = || tools::run(TODAY.target, &folder, &format!("serve --check {FLAGS}"));
        let refusal = check().expect_failure();
        assert!(refusal.contains("is not mounted"), "{refusal}");
        fs::remove_dir_all(folder.file("state/mounts")).unwrap();
        check().expect_success();
    }
}
