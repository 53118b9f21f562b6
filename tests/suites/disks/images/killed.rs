//! Kills each command, or fills the disk, at every system call that changes a file or directory. The image
//! must stay valid, with its old or its new content.
//!
//! The kernel keeps a killed process's writes, so this tests the order of operations. The power cut tests
//! cover the syncs.

use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_target::backend::file::{HostEnvironment, HostFile, ParentFolders};
use lunkeep_target::image::{Access, Disk, Environment, Format};
use lunkeep_tests::process::run;
use lunkeep_tests::{foreign, report};

const MIB: u64 = 1 << 20;

/// The system calls that write, resize, sync, link, rename or unlink a file.
const CALLS: &str = "?link,linkat,?rename,?renameat,renameat2,?unlink,unlinkat,pwrite64,pwritev,ftruncate,fallocate,fdatasync,fsync";

fn target(args: &[&str], path: &Path) {
    let args = ["image"].iter().copied().chain(args.iter().copied()).chain([path.to_str().unwrap()]);
    lunkeep_tests::programs!().target(args).expect_success();
}

fn open(path: &Path) -> Arc<dyn Disk> {
    let env: Arc<dyn Environment> = Arc::new(HostEnvironment);
    let file = HostFile::open(path, Access::ReadWrite).unwrap();
    let lineage = ParentFolders::new(&[]).unwrap().lineage(&file).unwrap();
    let format = Format::of_extension(path).unwrap();
    format
        .open_in(Arc::new(file), Access::ReadWrite, &env, &lineage)
        .unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

fn read_all(path: &Path) -> Vec<u8> {
    let disk = open(path);
    let mut bytes = vec![0; usize::try_from(disk.geometry().size).unwrap()];
    disk.read_at(&mut bytes, 0).unwrap();
    disk.close().unwrap();
    bytes
}

fn stamp(path: &Path, places: &[u64], byte: u8) {
    let disk = open(path);
    for at in places {
        disk.write_at(&[IoSlice::new(&[byte; 4096])], *at).unwrap();
    }
    disk.close().unwrap();
}

/// Creates two bases, a child of the first with gaps between its blocks, and a larger grandchild.
fn prepare(folder: &Path, extension: &str) {
    let path = |name: &str| folder.join(format!("{name}.{extension}"));
    let block = if extension == "vhd" { "--block-size=512K" } else { "--block-size=1M" };
    for (name, byte) in [("base", 1), ("other", 2)] {
        target(&["create", "--size=6M", block], &path(name));
        stamp(&path(name), &[0, 2 * MIB, 4 * MIB], byte);
    }
    target(&["create", "--parent", path("base").to_str().unwrap(), block], &path("child"));
    stamp(&path("child"), &[MIB, 3 * MIB, 5 * MIB], 3);
    let disk = open(&path("child"));
    disk.write_zeroes(MIB, MIB, true).unwrap();
    disk.close().unwrap();
    drop(disk);
    target(&["create", "--parent", path("child").to_str().unwrap(), block], &path("larger"));
    target(&["resize", "--size=8M"], &path("larger"));
    stamp(&path("larger"), &[2 * MIB, 7 * MIB], 4);
}

fn copy(from: &Path, to: &Path) {
    for path in std::fs::read_dir(from).unwrap().map(|entry| entry.unwrap().path()).filter(|it| it.is_file())
    {
        std::fs::copy(&path, to.join(path.file_name().unwrap())).unwrap();
    }
}

#[test]
#[ignore = "system tier"]
fn commands_survive_kill_at_any_call() {
    inject_at_each_call(0, |number| format!("signal=KILL:when={number}"));
}

#[test]
#[ignore = "system tier"]
fn commands_survive_enospc_at_any_call() {
    inject_at_each_call(1, |number| format!("error=ENOSPC:when={number}+"));
}

/// Runs each command repeatedly, with `strace` injecting `fault` at a different call each time. Outside
/// the long tier, the commands alternate between VHD and VHDX, and `phase` selects the format to start with.
fn inject_at_each_call(phase: usize, fault: impl Fn(u32) -> String) {
    if !foreign::available(&["strace"]) {
        return;
    }
    let programs = lunkeep_tests::programs!();
    for (phase, extension) in (phase..).zip(["vhd", "vhdx"]) {
        let prepared = lunkeep_tests::scratch::folder();
        prepare(prepared.path(), extension);
        let commands = [
            ("child", &["snapshot", "--break-children"][..]),
            ("base", &["snapshot", "--break-children"]),
            ("child", &["reset", "--break-children"]),
            ("child", &["merge"]),
            ("child", &["merge", "--replace"]),
            ("child", &["compact"]),
            ("child", &["resize", "--size=9M", "--break-children"]),
            ("child", &["rebase", "--parent"]),
            ("larger", &["merge"]),
            ("larger", &["merge", "--replace"]),
        ];
        for (name, args) in report::sample(commands, 2, phase) {
            let [before, of_base, of_larger] = [name, "base", "larger"]
                .map(|name| read_all(&prepared.path().join(format!("{name}.{extension}"))));
            let mut faults = 0;
            let mut number = 1;
            loop {
                let folder = lunkeep_tests::scratch::folder();
                copy(prepared.path(), folder.path());
                let path = |name: &str| folder.path().join(format!("{name}.{extension}"));
                let (image, other) = (path(name), path("other"));
                let inject = format!("inject={CALLS}:{}", fault(number));
                let calls = folder.path().join("calls");
                let mut command = foreign::command("strace");
                command.arg("-fo").arg(&calls).args(["-e", &format!("trace={CALLS}"), "-e", &inject]);
                command.arg(programs.target).arg("image").args(args);
                if args[0] == "rebase" {
                    command.arg(&other);
                }
                let outcome = run(command.arg(&image), Duration::from_secs(60));
                if outcome.stderr.contains("ptrace") {
                    report::skip("", "strace may not trace here");
                    return;
                }
                let what = format!("{extension} {name} {args:?}, {}", fault(number));
                let was_hit =
                    !outcome.success() || std::fs::read_to_string(&calls).unwrap().contains("(INJECTED)");
                let mut after = read_all(&image);
                let grown = after.len() > before.len();
                assert!(
                    !grown || args[0] == "resize" && after.len() == 9 << 20,
                    "{what}: the image grew to {} bytes",
                    after.len()
                );
                if grown {
                    assert!(lunkeep_common::compare::is_zero(&after[before.len()..]), "{what}");
                    after.truncate(before.len());
                }
                let reset = args[0] == "reset" && after == of_base;
                assert!(after == before || reset, "{what}: the image has the wrong content");
                // A command that preserves an image's content must not invalidate that image's children.
                if name == "child" && ["merge", "compact", "rebase", "resize"].contains(&args[0]) && !grown {
                    assert!(
                        read_all(&path("larger")) == of_larger,
                        "{what}: the child image's content changed"
                    );
                }
                let check = programs.target(["image", "check", image.to_str().unwrap()]);
                assert!(matches!(check.code(), Some(0 | 3)), "{what}: {check}");
                if !was_hit {
                    break;
                }
                faults += 1;
                // Outside the long tier, inject faults only at calls 1, 2, 3, 6, 12 and so on, because the later
                // calls are mostly similar writes.
                number += if report::long_tier() || number < 3 { 1 } else { number };
            }
            println!("{extension} {name} {args:?}: {faults} faults");
            assert!(faults > 2, "{extension} {args:?}");
        }
    }
}
