//! Commands interrupted by a signal must leave the image valid and unchanged, and no temporary file.

use std::io::IoSlice;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_target::backend::file::{HostEnvironment, HostFile, ParentFolders};
use lunkeep_target::image::{Access, Disk, Environment, Format};
use lunkeep_tests::process::Daemon;
use rustix::process::Signal;

const MIB: u64 = 1 << 20;

fn target(args: &[&str], path: &Path) {
    let path = path.to_str().unwrap();
    lunkeep_tests::programs!().target(["image"].iter().chain(args).chain([&path])).expect_success();
}

fn open(path: &Path) -> Arc<dyn Disk> {
    let env: Arc<dyn Environment> = Arc::new(HostEnvironment);
    let file = HostFile::open(path, Access::ReadWrite).unwrap();
    let lineage = ParentFolders::new(&[]).unwrap().lineage(&file).unwrap();
    let format = Format::of_extension(path).unwrap();
    format.open_in(Arc::new(file), Access::ReadWrite, &env, &lineage).unwrap()
}

/// A dynamic VHD of 20 GiB with every block allocated as a hole: slow to read, but small to store.
pub(super) fn create_huge_vhd(path: &Path) {
    target(&["create", "--size", "20G"], path);
    let file = std::fs::File::options().read(true).write(true).open(path).unwrap();
    let (blocks, stride) = (10 * 1024u64, (2u64 << 20) + 4096);
    let first = (1536 + blocks * 4).next_multiple_of(4096) + 3584;
    let table: Vec<u8> = (0..blocks)
        .flat_map(|block| u32::try_from((first + block * stride) / 512).unwrap().to_be_bytes())
        .collect();
    file.write_all_at(&table, 1536).unwrap();
    file.set_len(first + blocks * stride).unwrap();
}

/// Waits until the process has installed its SIGINT and SIGTERM handlers.
fn await_signal_handlers(process: &mut Daemon) {
    const BOTH: u64 = 1 << (15 - 1) | 1 << (2 - 1);
    let caught = |process: &Daemon| {
        let status = std::fs::read_to_string(format!("/proc/{}/status", process.id())).ok()?;
        let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:"))?.trim().to_owned();
        Some(u64::from_str_radix(&mask, 16).ok()? & BOTH == BOTH)
    };
    while caught(process) != Some(true) {
        assert!(process.is_alive(), "{}", process.log());
        std::thread::yield_now();
    }
}

fn names(folder: &Path) -> Vec<PathBuf> {
    let mut names: Vec<_> = std::fs::read_dir(folder).unwrap().map(|e| e.unwrap().path()).collect();
    names.retain(|name| !name.ends_with("lunkeep-children"));
    names.sort();
    names
}

/// Starts the command, sends the signal, and returns the exit code and the log.
fn run_and_signal(signal: Signal, args: &[&str], path: &Path) -> (Option<i32>, String) {
    let programs = lunkeep_tests::programs!();
    let mut process = Daemon::start(Command::new(programs.target).arg("image").args(args).arg(path));
    await_signal_handlers(&mut process);
    process.signal(signal);
    let status = process.wait(Duration::from_secs(120)).expect("the command did not exit");
    (status.code(), process.log())
}

#[test]
fn interrupted_convert_leaves_no_file() {
    for signal in [Signal::INT, Signal::TERM] {
        let folder = lunkeep_tests::scratch::folder();
        let (from, to) = (folder.path().join("a.vhd"), folder.path().join("b.vhdx"));
        create_huge_vhd(&from);
        let programs = lunkeep_tests::programs!();
        let mut process =
            Daemon::start(Command::new(programs.target).args(["image", "convert"]).args([&from, &to]));
        // Once the temporary file exists, the copy has begun and the handlers are installed.
        while std::fs::read_dir(folder.path()).unwrap().count() < 2 {
            assert!(process.is_alive(), "{}", process.log());
            std::thread::yield_now();
        }
        process.signal(signal);
        let status = process.wait(Duration::from_secs(60)).expect("the command did not exit");
        assert_eq!(status.code(), Some(1), "{}", process.log());
        assert!(process.log().contains("interrupted"), "{}", process.log());
        assert_eq!(names(folder.path()), [from]);
    }
}

#[test]
fn interrupted_commands_leave_image_valid() {
    let folder = lunkeep_tests::scratch::folder();
    let image = folder.path().join("a.vhd");
    create_huge_vhd(&image);
    let stamp = [0x5a; 512];
    let last = (20 << 30) - 512;
    let disk = open(&image);
    disk.write_at(&[IoSlice::new(&stamp)], 0).unwrap();
    disk.write_at(&[IoSlice::new(&stamp)], last).unwrap();
    disk.close().unwrap();
    drop(disk);
    for args in
        [&["compact"][..], &["resize", "--size=1G", "--shrink"], &["digest"], &["measure", "--format=vhdx"]]
    {
        for signal in [Signal::INT, Signal::TERM] {
            let (code, log) = run_and_signal(signal, args, &image);
            assert_eq!(code, Some(1), "{args:?}: {log}");
            assert!(log.contains("stopped"), "{args:?}: {log}");
            assert_eq!(names(folder.path()), std::slice::from_ref(&image));
            let disk = open(&image);
            assert_eq!(disk.geometry().size, 20 << 30);
            for at in [0, last] {
                let mut seen = [0; 512];
                disk.read_at(&mut seen, at).unwrap();
                assert_eq!(seen, stamp, "{args:?}");
            }
            disk.close().unwrap();
        }
    }
    // Exit code 3 reports the blocks that an interrupted `compact` has freed but not yet reclaimed.
    let check = lunkeep_tests::programs!().target(["image", "check", image.to_str().unwrap()]);
    assert!(matches!(check.code(), Some(0 | 3)), "{check}");
}

#[test]
fn interrupted_chain_commands_keep_content() {
    for extension in ["vhd", "vhdx"] {
        let folder = lunkeep_tests::scratch::folder();
        let path = |name: &str| folder.path().join(format!("{name}.{extension}"));
        target(&["create", "--size=64M"], &path("base"));
        target(&["create", "--parent", path("base").to_str().unwrap()], &path("child"));
        let disk = open(&path("child"));
        for at in 0..32 {
            disk.write_at(&[IoSlice::new(&vec![u8::try_from(at).unwrap() + 1; 1 << 20])], at * 2 * MIB)
                .unwrap();
        }
        let mut before = vec![0; 64 << 20];
        disk.read_at(&mut before, 0).unwrap();
        disk.close().unwrap();
        drop(disk);
        let reads = || {
            let disk = open(&path("child"));
            let mut seen = vec![0; 64 << 20];
            disk.read_at(&mut seen, 0).unwrap();
            disk.close().unwrap();
            seen
        };
        // The following commands may finish before the signal arrives, and must then have taken full effect.
        let (code, log) = run_and_signal(Signal::INT, &["merge"], &path("child"));
        assert!(matches!(code, Some(0 | 1)), "{log}");
        assert!(reads() == before, "merge: {log}");
        assert_eq!(names(folder.path()).len(), 2, "{log}");
        let (code, log) = run_and_signal(Signal::INT, &["snapshot"], &path("child"));
        assert!(reads() == before, "snapshot: {log}");
        assert_eq!(names(folder.path()).len(), if code == Some(0) { 3 } else { 2 }, "{log}");
        let there = names(folder.path());
        let (code, log) = run_and_signal(Signal::TERM, &["reset"], &path("child"));
        assert!(matches!(code, Some(0 | 1)), "{log}");
        assert_eq!(names(folder.path()), there, "{log}");
        target(&["check"], &path("child"));
    }
}

#[test]
fn progress_shows_only_on_terminal() {
    let folder = lunkeep_tests::scratch::folder();
    let image = folder.path().join("a.raw");
    std::fs::write(&image, vec![1; 64 << 20]).unwrap();
    let programs = lunkeep_tests::programs!();
    let line = format!("{} image digest {}", programs.target, image.display());
    let on_terminal = lunkeep_tests::process::run(
        Command::new("script").args(["-qec", &line, "/dev/null"]).env("TERM", "xterm"),
        Duration::from_secs(60),
    )
    .expect_success();
    assert!(on_terminal.contains('%') && on_terminal.contains("a.raw"), "{on_terminal:?}");
    let piped = programs.target(["image", "digest", image.to_str().unwrap()]);
    assert!(!piped.stderr.contains('%') && !piped.stdout.contains('%'), "{piped}");
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn interrupted_rebase_keeps_old_parent() {
        let folder = lunkeep_tests::scratch::folder();
        let path = |name: &str| folder.path().join(name);
        create_huge_vhd(&path("old.vhd"));
        create_huge_vhd(&path("new.vhd"));
        let disk = open(&path("old.vhd"));
        disk.write_at(&[IoSlice::new(&[7; 512])], 1024).unwrap();
        disk.close().unwrap();
        drop(disk);
        target(&["create", "--parent", path("old.vhd").to_str().unwrap()], &path("child.vhd"));
        let (code, log) = run_and_signal(
            Signal::INT,
            &["rebase", "--parent", path("new.vhd").to_str().unwrap()],
            &path("child.vhd"),
        );
        assert_eq!(code, Some(1), "{log}");
        let mut seen = [0; 512];
        open(&path("child.vhd")).read_at(&mut seen, 1024).unwrap();
        assert_eq!(seen, [7; 512]);
        std::fs::remove_file(path("new.vhd")).unwrap();
        target(&["check"], &path("child.vhd"));
    }
}
