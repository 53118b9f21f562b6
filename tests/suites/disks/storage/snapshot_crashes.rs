//! Interrupts `ctl snapshot` at each step with `kill -9` or an error. Afterwards the LUNs must all be in the
//! old state or all in the new state. The default run tests only a sample of the steps.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use lunkeep_target::image::Format;
use lunkeep_tests::inject::{Effect, Features, NAME_CALLS, Tracer, delayed};
use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::{report, traced_folder};
use rustix::process::{Pid, Signal, kill_process};

use crate::storage::PROGRAMS;
use crate::storage::images::{self, MIB};
use crate::storage::snapshots::{SnapshotTarget, eventually, spread};

/// The results of `SnapshotTarget::list` and `SnapshotTarget::generations`.
type State = (&'static str, &'static [u8]);

const OLD: State = ("s1 s2*", &[1, 2, 3, 4]);

fn content_of(snapshot: &str) -> &'static [u8] {
    match snapshot {
        "s1" => &[1],
        "s2" => &[1, 2],
        _ => OLD.1,
    }
}

fn copy(from: &Path, to: &Path) {
    run(Command::new("cp").args(["-aT", "--sparse=always"]).arg(from).arg(to), TIMEOUT).expect_success();
}

/// A directory of LUNs with snapshots (`pristine`), which is copied to `work` for each attempt.
struct History {
    pristine: Folder,
    work: Folder,
    luns: u8,
}

impl History {
    fn new(luns: u8) -> Self {
        Self::in_folder(Folder::new(), luns)
    }

    /// Three targets with one LUN each.
    fn of_targets() -> Self {
        let work = Folder::new();
        spread(&work, 3);
        Self::in_folder(work, 3)
    }

    fn in_folder(work: Folder, luns: u8) -> Self {
        let pristine = Folder::new();
        SnapshotTarget::with_history(&work, luns).target.stop();
        copy(work.path(), pristine.path());
        Self { pristine, work, luns }
    }

    /// Serves LUNs in the state [`OLD`], including unflushed writes. Also returns the server's PID.
    fn serve(&self) -> (SnapshotTarget<'_>, u32) {
        fs::remove_dir_all(self.work.path()).unwrap();
        copy(self.pristine.path(), self.work.path());
        let mut served = SnapshotTarget::serve(&self.work, self.luns);
        served.write(4);
        let process = served.target.daemon().id();
        (served, process)
    }

    /// Restarts the server, and verifies the LUNs and each snapshot. Returns true if they are in the state
    /// `new`, and false if in `OLD`.
    fn is_new(&self, new: State) -> bool {
        let served = SnapshotTarget::serve(&self.work, self.luns);
        eventually("merges are finished", || !served.list().contains("deleting"));
        let (list, generations) = (served.list(), served.generations());
        let found = (&*list, &*generations);
        assert!(found == OLD || found == new, "{found:?}");
        let names: Vec<_> = list.split(' ').map(|name| name.trim_end_matches('*')).collect();
        for name in &names {
            // Retry, because a deleted snapshot disappears from the list shortly before its deletion has
            // finished.
            eventually("no change is in progress", || {
                let outcome = served.try_ctl(&format!("snapshot revert {name}"));
                assert!(outcome.success() || outcome.stderr.contains("is in progress"), "{outcome}");
                outcome.success()
            });
            assert_eq!(served.generations(), content_of(name));
        }
        assert!(served.files().iter().all(|files| files.len() == names.len() + 1), "{:?}", served.files());
        found == new
    }
}

fn kill(process: u32) {
    kill_process(Pid::from_raw(process.cast_signed()).unwrap(), Signal::KILL).unwrap();
}

fn survives_kills(history: fn() -> History, line: &str, new: State) {
    if !traced_folder::available() {
        return;
    }
    let (history, scratch) = (history(), Folder::new());
    let (calls, trace) = (format!("{NAME_CALLS},pwritev,ftruncate"), scratch.file("trace"));
    let steps = || fs::read_to_string(&trace).unwrap().matches("(DELAYED)").count();
    // Delay each system call, so that the kill arrives between call number `step` and the next call.
    let attempt = |step: usize| {
        let (served, process) = history.serve();
        let succeeded = delayed(process.into(), &calls, None, Duration::from_millis(3), &trace, || {
            thread::scope(|scope| {
                let command = scope.spawn(|| served.try_ctl(line).success());
                eventually("the step is reached", || steps() >= step || command.is_finished());
                kill(process);
                command.join().unwrap()
            })
        });
        served.target.kill();
        println!("{line}: killed at step {step}");
        let is_new = history.is_new(new);
        assert!(is_new || !succeeded);
        is_new
    };
    assert!(attempt(usize::MAX));
    let all = steps();
    let stride = if report::long_tier() { 1 } else { all.div_ceil(3) };
    let first = Random::new(seed(line)).index(stride);
    let outcomes: Vec<bool> = (first..all).step_by(stride).map(attempt).collect();
    println!(
        "{line}: {} of {} kills left the new state",
        outcomes.iter().filter(|new| **new).count(),
        outcomes.len()
    );
}

fn survives_errors(line: &str, new: State) {
    if !traced_folder::available() {
        return;
    }
    let (scratch, mut random) = (Folder::new(), Random::new(seed(line)));
    let all =
        [(1, Features::All), (1, Features::NoRenameFlags), (3, Features::NoHardLinks), (3, Features::All)];
    for &(luns, features) in if report::long_tier() { &all[..] } else { &all[random.index(all.len())..][..1] }
    {
        let history = History::new(luns);
        let attempt = |fault| {
            let (served, process) = history.serve();
            let tracer = Tracer { trace: scratch.file("trace"), features, fault };
            let outcome = tracer.attach(process, || served.try_ctl(line));
            println!("{line}, {luns} LUNs, {features:?}, {fault:?}: {}", outcome.stderr);
            assert!(!served.target.log().contains("panicked at"), "{}", served.target.log());
            served.target.kill();
            let is_new = history.is_new(new);
            assert!(
                if is_new { !outcome.stderr.contains("on no LUN") } else { !outcome.success() },
                "{outcome}"
            );
            (is_new, tracer)
        };
        let (is_new, tracer) = attempt(None);
        assert!(is_new);
        let mut faults = tracer.faults(history.work.path());
        // Inject faults with a side effect (a call that fails but still changes files) only in single-LUN
        // runs, because the tracer can simulate the effect for only one thread at a time.
        faults.retain(|fault| fault.changes_files() && (luns == 1) == (fault.effect != Effect::Nothing));
        if !report::long_tier() {
            faults = (0..2).map(|_| faults[random.index(faults.len())].clone()).collect();
        }
        faults.iter().for_each(|fault| drop(attempt(Some(fault))));
    }
}

/// The first LUN's search for children sees the files that recovery of the second one removes.
#[test]
#[ignore = "system tier"]
fn restart_recovers_second_lun_in_a_directory() {
    if !traced_folder::available() {
        return;
    }
    let (folder, scratch) = (Folder::new(), Folder::new());
    let disks = ["a.vhdx", "b.vhdx"].map(|name| format!("--disk={},size=8M", folder.name(name)));
    let mut target = Target::serve(PROGRAMS, &disks);
    PROGRAMS.ctl(&target, &["lun", "snapshot", "1", "--name", "s"]);
    let (process, socket) = (target.daemon().id(), target.socket().to_owned());
    let has_backup = || {
        fs::read_dir(folder.path())
            .unwrap()
            .any(|entry| entry.unwrap().file_name().to_string_lossy().contains("-old-"))
    };
    delayed(process.into(), "unlink,unlinkat", None, Duration::from_secs(1), &scratch.file("trace"), || {
        thread::scope(|scope| {
            scope.spawn(|| PROGRAMS.target(["ctl", "--socket", &socket, "snapshot", "delete", "s"]));
            eventually("the snapshot has replaced the image", || !folder.file("b.s.vhdx").exists());
            kill(process);
        });
    });
    target.kill();
    assert!(has_backup());
    Target::serve(PROGRAMS, &disks).stop();
    assert!(!has_backup());
}

macro_rules! cases {
    ($($name:ident: $line:literal, $new:expr;)*) => {$(
        mod $name {
            #[test]
            #[ignore = "system tier"]
            fn survives_kills() {
                super::survives_kills(|| super::History::new(3), $line, $new);
            }

            #[test]
            #[ignore = "system tier"]
            fn survives_kills_across_targets() {
                super::survives_kills(super::History::of_targets, $line, $new);
            }

            #[test]
            #[ignore = "system tier"]
            fn survives_errors() {
                super::survives_errors($line, $new);
            }
        }
    )*};
}

cases! {
    create: "snapshot create s3", ("s1 s2 s3*", &[1, 2, 3, 4]);
    revert: "snapshot revert s1", ("s1* s2", &[1]);
    delete_current: "snapshot delete s2", ("s1*", &[1, 2, 3, 4]);
    delete_older: "snapshot delete s1", ("s2*", &[1, 2, 3, 4]);
}

/// Kills the server during a revert, when LUN 1 has its new image and LUN 2 its old one.
fn kill_mid_revert(history: &History) {
    let (served, process) = history.serve();
    let inode = |image| std::os::unix::fs::MetadataExt::ino(&fs::metadata(history.work.file(image)).unwrap());
    let before = ["b/disk.vhd", "c/disk.vhdx"].map(inode);
    let (late, scratch) = (history.work.file("c/disk.vhdx"), Folder::new());
    thread::scope(|scope| {
        delayed(process.into(), "linkat", Some(&late), TIMEOUT, &scratch.file("trace"), || {
            scope.spawn(|| served.try_ctl("snapshot revert s1"));
            eventually("LUN 1 is reverted", || inode("b/disk.vhd") != before[0]);
            kill(process);
        });
    });
    served.target.kill();
    assert_eq!(inode("c/disk.vhdx"), before[1]);
}

/// Checks two cases after a kill during a snapshot revert. `serve` must refuse LUN 1 while LUN 0's directory,
/// which holds the snapshot catalog, is missing. Recovery must not discard an image that was modified after
/// the kill.
#[test]
#[ignore = "system tier"]
fn interrupted_revert_is_recovered_safely() {
    if !traced_folder::available() {
        return;
    }
    let history = History::new(3);
    kill_mid_revert(&history);
    let (image, away) = (history.work.name("b/disk.vhd"), Folder::new());
    // Recovery will discard the image, so nothing may build on it.
    let child = history.work.name("b/child.vhd");
    for line in [["image", "create", "--parent", &image, &child], ["image", "resize", "--size", "1G", &image]]
    {
        let refused = PROGRAMS.target(line);
        assert!(refused.stderr.contains("has not finished"), "{refused}");
    }
    fs::rename(history.work.file("a"), away.file("a")).unwrap();
    let refused = PROGRAMS.target(["serve", "--listen", "127.0.0.1:0", "--disk", &image]);
    assert!(refused.stderr.contains("disk.vhdx.lunkeep-snapshots, which is missing"), "{refused}");
    fs::rename(away.file("a"), history.work.file("a")).unwrap();
    assert!(!history.is_new(("s1* s2", &[1])));

    kill_mid_revert(&history);
    images::write(image.as_ref(), Format::Vhd, &[(5 * MIB, 9)]);
    let served = SnapshotTarget::serve(&history.work, 3);
    served.target.wait_for_log("was written after the interruption and is kept");
    assert_eq!(served.login(1).read_blocks(1, 5 * 2048, 1, 512).data, [9; 512]);
}

/// The kill leaves the targets in different states, which the restart must resolve alike.
#[test]
#[ignore = "system tier"]
fn revert_that_reached_only_some_targets_is_undone_on_all() {
    if !traced_folder::available() {
        return;
    }
    let history = History::of_targets();
    kill_mid_revert(&history);
    assert!(!history.is_new(("s1* s2", &[1])));
}

/// The fixture has three unfinished operations: on LUN 0, the merge of the deleted snapshot `s1`; on LUN 1,
/// the committed creation of `s3`; and on LUN 2, an aborted revert.
#[test]
fn version_1_catalog_is_read() {
    let folder = Folder::new();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/snapshots-1.tar.gz");
    run(Command::new("tar").args(["-xzf", archive, "-C"]).arg(folder.path()), TIMEOUT).expect_success();
    let served = SnapshotTarget::serve(&folder, 3);
    eventually("the merge is finished", || served.list() == "s2 s3*");
    assert_eq!(served.generations(), [1, 2, 3]);
    eventually("the revert to s2 succeeds", || served.try_ctl("snapshot revert s2").success());
    assert_eq!(served.generations(), [1, 2]);
}
