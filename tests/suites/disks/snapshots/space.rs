//! Commands that run on a full file system, or that would fill it.

use std::io::Write as _;

use lunkeep_tests::mount::Mount;

use super::*;

fn write_mib(target: &Target, mib: std::ops::Range<u32>) {
    let mut peer = target.login(1);
    for at in mib {
        assert_eq!(peer.write_blocks(0, at * 2048, &vec![1; 1 << 20], 512).status, 0);
    }
    assert_eq!(peer.command_in(0, &[0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0], 0).status, 0);
    peer.logout();
}

fn serve(host: &Mount) -> Target {
    Target::serve(PROGRAMS, ["--disk", &format!("{},size=256M", host.name("a.vhdx"))])
}

#[test]
#[ignore = "system tier"]
fn merge_that_cannot_fit_is_refused() {
    let folder = Folder::new();
    let Some(host) = Mount::tmpfs(&folder, "48M") else { return };
    let target = serve(&host);
    PROGRAMS.ctl(&target, &["snapshot", "create", "s"]);
    write_mib(&target, 0..24);
    assert!(PROGRAMS.ctl_refused(&target, &["snapshot", "delete", "s"]).contains("the merge needs"));
    assert_eq!(PROGRAMS.ctl(&target, &["snapshot", "list"])["snapshots"][0]["state"], "complete");
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn merging_overwritten_blocks_needs_no_extra_space() {
    let folder = Folder::new();
    let Some(host) = Mount::tmpfs(&folder, "72M") else { return };
    let target = serve(&host);
    write_mib(&target, 0..24);
    PROGRAMS.ctl(&target, &["snapshot", "create", "s"]);
    write_mib(&target, 0..24);
    PROGRAMS.ctl(&target, &["snapshot", "delete", "s"]);
    assert!(!Path::new(&host.name("a.vhdx.lunkeep-reserve")).exists());
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn snapshot_revert_and_delete_work_on_full_file_system() {
    let folder = Folder::new();
    let Some(host) = Mount::tmpfs(&folder, "48M") else { return };
    let target = serve(&host);
    let mut filler = std::fs::File::create(host.name("filler")).unwrap();
    PROGRAMS.ctl(&target, &["snapshot", "create", "clean"]);
    write_mib(&target, 0..10);
    PROGRAMS.ctl(&target, &["snapshot", "create", "leaf"]);
    write_mib(&target, 0..10);
    for line in [["snapshot", "revert", "clean"], ["snapshot", "delete", "leaf"]] {
        assert!((0..20_000).any(|_| filler.write_all(&[1; 4096]).is_err()));
        PROGRAMS.ctl(&target, &line);
    }
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn unwritten_lun_reverts_on_full_file_system() {
    let folder = Folder::new();
    let Some(host) = Mount::tmpfs(&folder, "48M") else { return };
    let target = serve(&host);
    let mut filler = std::fs::File::create(host.name("filler")).unwrap();
    PROGRAMS.ctl(&target, &["snapshot", "create", "s"]);
    assert!((0..20_000).any(|_| filler.write_all(&[1; 4096]).is_err()));
    PROGRAMS.ctl(&target, &["snapshot", "revert", "s"]);
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn resetting_clone_works_on_full_file_system() {
    let folder = Folder::new();
    let Some(host) = Mount::tmpfs(&folder, "48M") else { return };
    PROGRAMS.target(["image", "create", "--size", "256M", &host.name("gold.vhdx")]).expect_success();
    let disk = format!("{},from={}", host.name("a.vhdx"), host.name("gold.vhdx"));
    let target = Target::serve(PROGRAMS, ["--disk", &disk]);
    let mut filler = std::fs::File::create(host.name("filler")).unwrap();
    write_mib(&target, 0..12);
    assert!((0..20_000).any(|_| filler.write_all(&[1; 4096]).is_err()));
    assert!(PROGRAMS.ctl_refused(&target, &["lun", "detach", "0"]).contains("the copy needs"));
    PROGRAMS.ctl(&target, &["lun", "reset", "0"]);
    assert!(Path::new(&host.name(".lunkeep-reserve")).exists(), "the space reserve file was not recreated");
    target.stop();
}

fn fill(host: &Mount) {
    let mut filler = std::fs::File::create(host.name("filler")).unwrap();
    assert!((0..20_000).any(|_| filler.write_all(&[1; 4096]).is_err()));
}

/// The `claim` command fails because the file system of the LUN's state is full.
#[test]
#[ignore = "system tier"]
fn lun_stays_writable_after_claim_command_hits_enospc() {
    let folder = Folder::new();
    let Some(host) = Mount::tmpfs(&folder, "4M") else { return };
    let disk = format!("{},size=8M", folder.name("a.raw"));
    std::os::unix::fs::symlink(host.path(), folder.file("a.raw.lunkeep")).unwrap();
    let target = Target::serve(PROGRAMS, ["--disk", &disk, "--state", &folder.name("state")]);
    fill(&host);
    PROGRAMS
        .initiator(["claim", &target.url(0), "--state", &folder.name("node"), "--", "true"])
        .expect_failure();
    write_mib(&target, 0..1);
    let reason =
        || PROGRAMS.ctl(&target, &["status"])["targets"][0]["luns"][0]["health"]["reason"].to_string();
    wait_until("the LUN's health reports the failed claim", || reason().contains("a claim or lock failed"));
}

/// The error message suggests renaming the metadata sidecar, and the test follows that advice.
#[test]
#[ignore = "system tier"]
fn unflushed_writes_are_recoverable_after_repair_hits_enospc() {
    let folder = Folder::new();
    let Some(host) = Mount::tmpfs(&folder, "16M") else { return };
    std::fs::create_dir(folder.file("lab")).unwrap();
    let target = Target::serve(PROGRAMS, ["--disk", &format!("{},size=8M", folder.name("lab/a.vhdx"))]);
    let mut peer = target.login(1);
    assert_eq!(peer.write_blocks(0, 0, &[7; 512], 512).status, 0);
    target.kill();
    folder.shell(&format!("mv lab {}", host.path()));
    fill(&host);
    let image = host.name("lab/a.vhdx");
    let error = PROGRAMS.target_in(&folder, &format!("image check --repair {image}")).expect_failure();
    let (from, to) =
        error.trim().rsplit_once("rename ").and_then(|(_, rest)| rest.split_once(" to ")).expect(&error);
    folder.shell(&format!("mv {from} {to}; rm {}", host.name("filler")));
    let target = Target::serve(PROGRAMS, ["--disk", &image]);
    let mut peer = target.login(1);
    // The target cannot know that the move has kept the unflushed writes.
    peer.attach(0);
    assert_eq!(peer.read_blocks(0, 0, 1, 512).data, [7; 512]);
}
