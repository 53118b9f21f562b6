//! The records of a rename, a conversion and a deletion that a kill has interrupted.

use lunkeep_tests::foreign;
use lunkeep_tests::process::Daemon;
use lunkeep_tests::target::{Folder, Programs, Target};

use super::fences::{assert_fenced, fence};
use super::fixture;
use super::tools::{TODAY, serve};

/// Runs `ctl` with `words`, and kills the server at its first rename or removal of `file`.
fn kill_at(programs: Programs, mut target: Target, folder: &Folder, file: &str, words: &[&str]) {
    let mut strace = foreign::command("strace");
    strace.args(["-f", "-o/dev/null", "-P", &folder.name(file), "-p", &target.daemon().id().to_string()]);
    let strace = Daemon::start(strace.arg("-einject=renameat2,?unlink,unlinkat:signal=KILL"));
    strace.wait_for_log("attached");
    programs.try_ctl(&target, words).expect_failure();
    target.kill();
}

#[test]
fn interrupted_rename_is_completed() {
    let archives = fixture::archives("rename-killed", |programs, folder| {
        let target = serve(programs, folder, "--disk old.vhd,size=2M");
        assert_eq!(target.login(1).write_blocks(0, 0, &[7; 512], 512).status, 0);
        programs.ctl(&target, &["snapshot", "create", "one"]);
        kill_at(programs, target, folder, "old.one.vhd", &["lun", "rename", "0", &folder.name("new.vhd")]);
    });
    for archive in archives {
        let folder = archive.unpack();
        assert!(folder.file("old.one.vhd").exists());
        let target = serve(TODAY, &folder, "--disk new.vhd");
        assert_eq!(target.login(1).read_blocks(0, 0, 1, 512).data, [7; 512]);
        assert!(folder.file("new.one.vhd").exists());
        let refusal = TODAY.target_in(&folder, "serve --check --disk old.vhd,size=2M").expect_failure();
        assert!(refusal.contains(&format!("is now {}", folder.name("new.vhd"))), "{refusal}");
    }
}

#[test]
fn interrupted_conversion_is_completed() {
    let archives = fixture::archives("conversion-killed", |programs, folder| {
        let target = serve(programs, folder, "--disk old.raw,size=2M");
        fence(target.portal(), 0);
        let convert = ["lun", "convert", "0", &folder.name("new.vhd")];
        kill_at(programs, target, folder, "old.raw.lunkeep/identity.json", &convert);
    });
    for archive in archives {
        let folder = archive.unpack();
        let leftovers = || {
            ["new.vhd.lunkeep/arrival.json", "old.raw.lunkeep/identity.json"]
                .map(|name| folder.file(name).exists())
        };
        assert_eq!(leftovers(), [true; 2]);
        let target = serve(TODAY, &folder, "--disk new.vhd");
        assert_fenced(target.portal(), 0);
        assert_eq!(leftovers(), [false; 2]);
    }
}

#[test]
fn interrupted_deletion_is_completed() {
    let archives = fixture::archives("deletion-killed", |programs, folder| {
        let target = serve(programs, folder, "--disk old.raw,size=1M");
        kill_at(programs, target, folder, "old.raw.lunkeep/identity.json", &["lun", "delete", "0"]);
    });
    for archive in archives {
        let folder = archive.unpack();
        assert!(folder.file("old.raw.lunkeep/identity.json").exists());
        serve(TODAY, &folder, "--disk other.raw,size=1M").stop();
        assert!(!folder.file("old.raw.lunkeep").exists());
    }
}
