//! `ctl snapshot` on a target with three LUNs.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use lunkeep_target::image::{Access, Format};
use lunkeep_tests::inject::delayed;
use lunkeep_tests::process::{Outcome, TIMEOUT};
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::wire::{Peer, rw10};
use lunkeep_tests::{report, traced_folder};
use serde_json::Value;

use crate::storage::PROGRAMS;
use crate::storage::images::open;

const IMAGES: [&str; 3] = ["a/disk.vhdx", "b/disk.vhd", "c/disk.vhdx"];
const SPREAD: &str = "spread.toml";
const TARGETS: &str = "iqn.2026-11.org.example:t";
const BLOCKS_PER_MIB: u32 = 2048;
const GENERATIONS: u8 = 7;
const RESERVATION_CONFLICT: u8 = 0x18;

/// A served target whose LUNs are each in a directory of their own.
pub(crate) struct SnapshotTarget<'a> {
    pub(crate) folder: &'a Folder,
    pub(crate) target: Target,
    luns: u8,
}

/// Makes the next `SnapshotTarget` in `folder` give each LUN a target of its own.
pub(crate) fn spread(folder: &Folder, luns: u8) {
    let target = |(number, image): (usize, &&str)| {
        format!(
            "[[target]]\nname = '{TARGETS}{number}'\nlun = [{{ number = {number}, path = '{image}', size = '8M' }}]\n"
        )
    };
    let targets: String = IMAGES.iter().enumerate().take(luns.into()).map(target).collect();
    folder.write(SPREAD, format!("[[portal]]\nlisten = '127.0.0.1:0'\n{targets}"));
}

fn serve_command(folder: &Folder, luns: u8) -> Command {
    let mut command = Command::new(PROGRAMS.target);
    let mut flags = vec!["--listen=127.0.0.1:0".to_owned()];
    for (image, options) in IMAGES.iter().zip(["", "", ",fixed"]).take(luns.into()) {
        fs::create_dir_all(folder.file(image).parent().unwrap()).unwrap();
        flags.push(format!("--disk={},size=8M{options}", folder.name(image)));
    }
    command.args(["serve", "--json"]);
    command.args(if folder.file(SPREAD).exists() { vec![folder.name(SPREAD)] } else { flags });
    // strace does not see what goes through io_uring.
    command.env("LUNKEEP_IO_ENGINE", "threads");
    command
}

pub(crate) fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let until = Instant::now() + TIMEOUT;
    while !holds() {
        assert!(Instant::now() < until, "timed out waiting until {what}");
        thread::sleep(Duration::from_millis(1));
    }
}

impl<'a> SnapshotTarget<'a> {
    pub(crate) fn serve(folder: &'a Folder, luns: u8) -> Self {
        Self { folder, target: Target::start(serve_command(folder, luns)), luns }
    }

    pub(crate) fn try_ctl(&self, line: &str) -> Outcome {
        let socket = self.target.socket();
        PROGRAMS.target(["ctl", "--json", "--socket", socket].into_iter().chain(line.split(' ')))
    }

    #[track_caller]
    pub(crate) fn ctl(&self, line: &str) -> Value {
        serde_json::from_str(&self.try_ctl(line).expect_success()).unwrap()
    }

    /// Asserts that the command fails with `reason`, and changes no file name or snapshot.
    #[track_caller]
    fn refused(&self, line: &str, reason: &str) {
        let before = (self.files(), self.list());
        let outcome = self.try_ctl(line);
        assert!(outcome.code() == Some(1) && outcome.stderr.contains(reason), "{outcome}");
        assert_eq!((self.files(), self.list()), before);
    }

    pub(crate) fn login(&self, isid: u16) -> Peer {
        let mut peer = Peer::login(self.target.portal(), &self.target.iqn(), isid);
        assert!((0..self.luns).all(|lun| peer.is_ready(lun)));
        (0..self.luns).for_each(|lun| peer.attach(lun));
        peer
    }

    /// Logs in to the target that has `lun`.
    fn login_for(&self, lun: u8) -> Peer {
        if !self.folder.file(SPREAD).exists() {
            return self.login(1);
        }
        let mut peer = Peer::login(self.target.portal(), &format!("{TARGETS}{lun}"), 1);
        assert!(peer.is_ready(lun));
        peer.attach(lun);
        peer
    }

    /// Writes the marker byte `generation` to two blocks of every LUN: block 0, and the block at `generation`
    /// MiB.
    pub(crate) fn write(&self, generation: u8) {
        for lun in 0..self.luns {
            let mut peer = self.login_for(lun);
            for lba in [0, u32::from(generation) * BLOCKS_PER_MIB] {
                assert_eq!(peer.write_blocks(lun, lba, &[generation; 512], 512).status, 0);
            }
        }
    }

    /// Reads the marker byte that each round of writes has left. Asserts that all LUNs have the same markers.
    #[track_caller]
    pub(crate) fn generations(&self) -> Vec<u8> {
        let of_lun = |lun| {
            let mut peer = self.login_for(lun);
            let mut read = |at: u8| peer.read_blocks(lun, u32::from(at) * BLOCKS_PER_MIB, 1, 512).data[0];
            let held: Vec<u8> = (1..=GENERATIONS).map(&mut read).filter(|byte| *byte != 0).collect();
            assert_eq!(read(0), held.last().copied().unwrap_or(0), "LUN {lun}: {held:?}");
            held
        };
        let all: Vec<_> = (0..self.luns).map(of_lun).collect();
        assert!(all.iter().all(|one| *one == all[0]), "the LUNs are in different states: {all:?}");
        all[0].clone()
    }

    /// Lists the snapshot names. `*` marks the current one, and a state other than `complete` follows a
    /// colon. `|` separates targets whose lists differ.
    pub(crate) fn list(&self) -> String {
        let describe = |snapshot: &Value| {
            let (name, state) = (snapshot["name"].as_str().unwrap(), snapshot["state"].as_str().unwrap());
            format!("{name}{}:{state}", if snapshot["current"] == true { "*" } else { "" })
                .replace(":complete", "")
        };
        let mut targets: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for snapshot in self.ctl("snapshot list")["snapshots"].as_array().unwrap() {
            targets.entry(snapshot["target"].to_string()).or_default().push(describe(snapshot));
        }
        let mut lists = Vec::from_iter(targets.values().map(|list| list.join(" ")));
        lists.dedup();
        lists.join(" | ")
    }

    /// The images, snapshots and backups in the directory of each LUN.
    pub(crate) fn files(&self) -> Vec<Vec<String>> {
        let of_lun = |image: &&str| {
            let entries = fs::read_dir(self.folder.file(image).parent().unwrap()).unwrap();
            let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
            let is_state = |name: &str| {
                name.starts_with('.')
                    || name.ends_with(".lunkeep")
                    || name.contains("-snapshots")
                    || name.contains("-checksums")
                    || name.ends_with("-reserve")
            };
            let mut names: Vec<_> = names.filter(|name| !is_state(name)).collect();
            names.sort();
            names
        };
        IMAGES.iter().take(self.luns.into()).map(of_lun).collect()
    }

    fn snapshot_file(&self, lun: usize, name: &str) -> PathBuf {
        self.folder.file(&IMAGES[lun].replace("disk", &format!("disk.{name}")))
    }

    /// Serves LUNs after three rounds of `write`, with snapshot `s1` taken after the first round and `s2`
    /// after the second.
    pub(crate) fn with_history(folder: &'a Folder, luns: u8) -> Self {
        let served = Self::serve(folder, luns);
        for generation in 1..=2 {
            served.write(generation);
            served.ctl(&format!("snapshot create s{generation}"));
        }
        served.write(3);
        served
    }
}

#[test]
fn snapshot_tree_survives_restart_and_deletion() {
    let folder = Folder::new();
    let served = SnapshotTarget::with_history(&folder, 3);
    assert_eq!(served.ctl("snapshot create")["name"], "1");
    served.refused("snapshot create s1", "has a snapshot s1 already");
    served.refused("snapshot create a/b", "cannot be part of a file name");
    served.refused("snapshot revert none", "has no snapshot none");
    served.write(4);
    served.ctl("snapshot revert");
    assert_eq!((served.generations(), served.list()), (vec![1, 2, 3], "s1 s2 1*".into()));
    served.ctl("snapshot revert s1");
    served.write(5);
    served.target.stop();

    let served = SnapshotTarget::serve(&folder, 3);
    assert_eq!((served.generations(), served.list()), (vec![1, 5], "s1* s2 1".into()));
    served.refused("snapshot delete s1", "the LUN's current state and snapshot s2 are based on snapshot s1");
    // Delete a snapshot in another branch.
    served.ctl("snapshot delete s2");
    assert_eq!(served.generations(), [1, 5]);
    served.ctl("snapshot revert 1");
    assert_eq!(served.generations(), [1, 2, 3]);
    for name in ["x", "y", "leaf"] {
        served.ctl(&format!("snapshot create {name}"));
    }
    served.ctl("snapshot revert y");
    served.ctl("lun grow 2 10M");
    served.write(6);
    // Delete a leaf snapshot, and then the served image's ancestors: a distant one, its parent, its
    // grandparent, and the base.
    for (name, left) in [("leaf", "s1 1 x y*"), ("s1", "1 x y*"), ("y", "1 x*"), ("1", "x*"), ("x", "")] {
        served.ctl(&format!("snapshot delete {name}"));
        assert_eq!((served.generations(), served.list()), (vec![1, 2, 3, 6], left.into()));
    }
    assert_eq!(served.files(), [["disk.vhdx"], ["disk.vhd"], ["disk.vhdx"]]);
    served.write(7);
    assert!(!served.target.log().contains("LUN is failed"), "{}", served.target.log());
    served.target.stop();
    for image in IMAGES {
        PROGRAMS.target(["image", "check", &folder.name(image)]).expect_success();
    }
    let served = SnapshotTarget::serve(&folder, 3);
    assert_eq!(served.generations(), [1, 2, 3, 6, 7]);
    assert_eq!(served.ctl("status")["targets"][0]["luns"][2]["size"], 10 << 20);
}

#[test]
fn snapshot_is_consistent_across_luns() {
    let folder = Folder::new();
    let mut command = serve_command(&folder, 3);
    command.env_remove("LUNKEEP_IO_ENGINE");
    let served = SnapshotTarget { folder: &folder, target: Target::start(command), luns: 3 };
    let (written, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let writes_go_on = || {
        let before = written.load(Ordering::SeqCst);
        eventually("writes go on", || written.load(Ordering::SeqCst) > before + 1);
    };
    let counters = |name: &str| {
        [Format::Vhdx, Format::Vhd, Format::Vhdx]
            .into_iter()
            .enumerate()
            .map(|(lun, format)| {
                let mut block = [0; 512];
                open(&served.snapshot_file(lun, name), format, Access::ReadOnly)
                    .unwrap()
                    .read_at(&mut block, 0)
                    .unwrap();
                u64::from_le_bytes(*block.first_chunk().unwrap())
            })
            .collect::<Vec<_>>()
    };
    let is_consistent = |n: &[u64]| n[0] >= n[1] && n[1] >= n[2] && n[2] + 1 >= n[0];
    let take_snapshots = || {
        for round in 0..if report::long_tier() { 100 } else { 8 } {
            writes_go_on();
            let acknowledged = written.load(Ordering::SeqCst);
            served.ctl(&format!("snapshot create {round}"));
            let found = counters(&round.to_string());
            assert!(is_consistent(&found) && found[2] >= acknowledged, "round {round}: {found:?}");
            served.ctl(&format!("snapshot delete {round}"));
        }
        // Control: snapshots of one LUN at a time are inconsistent.
        for lun in 0..3 {
            writes_go_on();
            served.ctl(&format!("lun snapshot {lun} --name apart"));
        }
        assert!(!is_consistent(&counters("apart")));
        assert_eq!(served.list(), "apart*:partial");
    };
    let mut peer = served.login(1);
    thread::scope(|scope| {
        scope.spawn(|| {
            for counter in (1u64..).take_while(|_| !stop.load(Ordering::SeqCst)) {
                let block = counter.to_le_bytes().repeat(64);
                (0..3).for_each(|lun| assert_eq!(peer.write_blocks(lun, 0, &block, 512).status, 0));
                written.store(counter, Ordering::SeqCst);
            }
        });
        let taken = scope.spawn(take_snapshots).join();
        stop.store(true, Ordering::SeqCst);
        taken.unwrap();
    });
}

#[test]
fn node_stays_fenced_after_snapshot_revert() {
    let folder = Folder::new();
    let served = SnapshotTarget::serve(&folder, 3);
    let (mut a, mut b) = (served.login(2), served.login(3));
    let out = |peer: &mut Peer, action: u8, key: u8, other: u8| {
        let mut list = [0; 24];
        (list[7], list[15], list[20]) = (key, other, u8::from(action == 0));
        assert!(peer.is_ready(1));
        assert_eq!(peer.command_out(1, &[0x5f, action, 5, 0, 0, 0, 0, 0, 24, 0], &list).status, 0);
    };
    let (register, reserve, preempt_and_abort) = (0, 1, 5);
    out(&mut a, register, 0, 0xa);
    out(&mut b, register, 0, 0xb);
    out(&mut a, reserve, 0xa, 0);
    served.ctl("snapshot create");
    out(&mut b, preempt_and_abort, 0xb, 0xa);
    served.refused("snapshot revert", "reserved");
    assert_eq!(b.command_in(0, &[0; 6], 0).status, 0, "the refused revert affected LUN 0");
    served.ctl("snapshot revert --force");
    assert_eq!(b.command_in(0, &[0; 6], 0).sense_code(), Some((6, 0x28, 0)));
    let check = |served: &SnapshotTarget<'_>| {
        let write = |isid| served.login(isid).write_blocks(1, 0, &[1; 512], 512).status;
        assert_eq!((write(2), write(3)), (RESERVATION_CONFLICT, 0));
    };
    check(&served);
    served.target.kill();
    check(&SnapshotTarget::serve(&folder, 3));
}

#[test]
fn aborted_snapshot_reports_only_the_lun_that_failed() {
    let folder = Folder::new();
    let served = SnapshotTarget::with_history(&folder, 3);
    fs::rename(folder.file(IMAGES[2]), folder.file("c/moved.vhdx")).unwrap();
    for line in ["snapshot create s3", "snapshot revert s1"] {
        let error = served.try_ctl(line).stderr;
        assert!(error.contains("LUN 2: ") && error.contains("took effect on no LUN"), "{error}");
        assert!(!error.contains("another LUN"), "{error}");
    }
}

#[test]
fn snapshot_is_refused_if_target_has_writable_raw_lun() {
    let folder = Folder::new();
    let served = SnapshotTarget::with_history(&folder, 3);
    let raw = folder.name("more.raw");
    served.ctl(&format!("lun add {raw},size=1M"));
    served.refused("snapshot create", "/3 is a raw image, so it has no snapshots; nothing was changed");
    assert_eq!(served.ctl("snapshot revert s2")["luns"], serde_json::json!([0, 1, 2]));
    served.ctl("lun remove 3");
    served.ctl(&format!("lun add {raw},ro"));
    assert_eq!(served.ctl("snapshot create s3")["luns"], serde_json::json!([0, 1, 2]));

    served.ctl("lun remove 2");
    let served = SnapshotTarget { luns: 2, ..served };
    served.ctl("snapshot revert s1");
    assert_eq!(served.generations(), [1]);
}

#[test]
fn snapshot_with_dependents_is_not_merged() {
    let folder = Folder::new();
    let served = SnapshotTarget::with_history(&folder, 3);
    let snapshot = served.snapshot_file(2, "s2");
    let (before, parent) = (fs::read(&snapshot).unwrap(), snapshot.to_str().unwrap());
    for clone in ["c/clone.vhdx", "elsewhere.vhdx"].map(|name| folder.name(name)) {
        PROGRAMS.target(["image", "create", &clone, "--parent", parent]).expect_success();
        served.refused("snapshot delete s2", &format!("{clone} is based on"));
        fs::remove_file(clone).unwrap();
        served.refused("snapshot delete s2", "cannot be found");
        PROGRAMS.target(["image", "forget", parent]).expect_success();
    }
    let reader = open(&snapshot, Format::Vhdx, Access::ReadOnly).unwrap();
    served.refused("snapshot delete s2", "is in use by another LUN or program");
    drop(reader);
    fs::hard_link(&snapshot, folder.file("backup")).unwrap();
    served.refused("snapshot delete s2", "other hard links");
    fs::remove_file(folder.file("backup")).unwrap();
    fs::set_permissions(&snapshot, fs::Permissions::from_mode(0o444)).unwrap();
    served.refused("snapshot delete s2", "write-protected");
    assert!(fs::read(&snapshot).unwrap() == before);
    assert_eq!(served.generations(), [1, 2, 3]);
    served.ctl("snapshot revert s2");
    assert_eq!(served.generations(), [1, 2]);
}

#[test]
fn golden_image_is_never_changed() {
    let folder = Folder::new();
    fs::create_dir(folder.file("a")).unwrap();
    let golden = folder.name("a/golden.vhdx");
    PROGRAMS.target(["image", "create", &golden, "--size", "8M"]).expect_success();
    PROGRAMS.target(["image", "create", &folder.name(IMAGES[0]), "--parent", &golden]).expect_success();
    let before = fs::read(&golden).unwrap();
    let served = SnapshotTarget::with_history(&folder, 1);
    served.ctl("lun snapshot 0 --name own");
    assert_eq!(served.list(), "s1 s2 own*");
    for name in ["s1", "own", "s2"] {
        served.ctl(&format!("snapshot delete {name}"));
    }
    served.refused("snapshot delete golden", "has no snapshot golden");
    assert_eq!(served.generations(), [1, 2, 3]);
    assert!(fs::read(&golden).unwrap() == before);
}

/// Deletes snapshot `s`, with the merge slowed down while `during` runs. Returns the outcome and the LUN's
/// expected content.
fn slow_merge(
    served: &SnapshotTarget<'_>,
    lun: u8,
    during: impl FnOnce(&mut Peer, &mut [u8]),
) -> (Outcome, Vec<u8>) {
    const MIBS: u32 = 160;
    served.ctl(&format!("lun grow {lun} {MIBS}M"));
    let (mut peer, mut model) = (served.login(1), vec![0; (MIBS * BLOCKS_PER_MIB) as usize]);
    for byte in [1, 2] {
        for lba in (0..MIBS).map(|mib| mib * BLOCKS_PER_MIB + u32::from(byte)) {
            assert_eq!(peer.write_blocks(lun, lba, &[byte; 1024], 512).status, 0);
            model[lba as usize..][..2].fill(byte);
        }
        if byte == 1 {
            served.ctl("snapshot create s");
        }
    }
    let (process, snapshot) =
        (served.ctl("status")["pid"].as_u64().unwrap(), served.snapshot_file(lun.into(), "s"));
    let delay = Duration::from_millis(100);
    let outcome = thread::scope(|scope| {
        let deleting =
            delayed(process, "pwritev", Some(&snapshot), delay, &served.folder.file("trace"), || {
                let deleting = scope.spawn(|| served.try_ctl("snapshot delete s"));
                eventually("the merge is partly done", || {
                    let progress = served.ctl("snapshot list")["snapshots"][0]["progress"].as_f64();
                    progress.is_some_and(|done| done > 0.04 && done < 1.0)
                });
                during(&mut peer, &mut model);
                deleting
            });
        deleting.join().unwrap()
    });
    (outcome, model)
}

/// Compares the first blocks of each MiB.
fn assert_holds(served: &SnapshotTarget<'_>, lun: u8, model: &[u8]) {
    let mut peer = served.login(1);
    assert!(peer.is_ready(lun));
    for (lba, expected) in (0..).step_by(BLOCKS_PER_MIB as usize).zip(model.chunks(BLOCKS_PER_MIB as usize)) {
        let found: Vec<u8> = peer.read_blocks(lun, lba, 16, 512).data.into_iter().step_by(512).collect();
        assert_eq!(found, expected[..16], "at block {lba}");
    }
}

#[test]
#[ignore = "system tier"]
fn running_merge_allows_changes_to_other_luns_and_can_be_cancelled() {
    if !traced_folder::available() {
        return;
    }
    let folder = Folder::new();
    let served = SnapshotTarget::serve(&folder, 1);
    let (outcome, model) = slow_merge(&served, 0, |_, _| {
        served.ctl(&format!("lun add {},size=1M", folder.name("other.raw")));
        served.ctl("lun remove 1");
        served.refused("lun grow 0 +1M", "in progress");
        served.ctl("snapshot cancel s");
    });
    assert!(outcome.stderr.contains("was interrupted"), "{outcome}");
    assert_eq!(served.ctl("snapshot list")["snapshots"][0]["state"], "deleting");
    assert_holds(&served, 0, &model);
    served.ctl("snapshot delete s");
    assert_holds(&served, 0, &model);
}

#[test]
#[ignore = "system tier"]
fn clone_still_uses_golden_image_after_cancelled_detach() {
    if !traced_folder::available() {
        return;
    }
    let folder = Folder::new();
    let served = SnapshotTarget::serve(&folder, 1);
    served.ctl("lun grow 0 160M");
    let (mut peer, mut model) = (served.login(1), vec![0; 160 * BLOCKS_PER_MIB as usize]);
    let mut write = |peer: &mut Peer, lun, mib: u32, byte| {
        assert_eq!(peer.write_blocks(lun, mib * BLOCKS_PER_MIB, &[byte; 512], 512).status, 0);
        model[(mib * BLOCKS_PER_MIB) as usize] = byte;
    };
    (0..160).for_each(|mib| write(&mut peer, 0, mib, 1));
    let clone = folder.file("clone").with_extension(served.snapshot_file(0, "1").extension().unwrap());
    served.ctl(&format!("lun clone 0 {}", clone.display()));
    assert!(peer.is_ready(1));
    let (process, listed) =
        (served.ctl("status")["pid"].as_u64().unwrap(), || served.ctl("lun list")["luns"][1].clone());
    let outcome = thread::scope(|scope| {
        delayed(process, "pwritev", None, Duration::from_millis(50), &folder.file("trace"), || {
            let detach = scope.spawn(|| served.try_ctl("lun detach 1"));
            eventually("the copy has begun", || {
                listed()["progress"].as_f64().is_some_and(|done| done > 0.01)
            });
            write(&mut peer, 1, 0, 2);
            served.ctl("lun detach 1 --cancel");
            detach.join().unwrap()
        })
    });
    assert!(outcome.stderr.contains("still a clone") && listed()["golden"].is_string(), "{outcome}");
    let names = fs::read_dir(folder.path()).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(names.filter(|name| name.to_string_lossy().starts_with(".lunkeep-new")).count(), 0);
    write(&mut peer, 1, 1, 3);
    served.ctl("lun detach 1");
    assert_holds(&served, 1, &model);
}

#[test]
#[ignore = "system tier"]
fn writes_during_merge_are_kept() {
    if !traced_folder::available() {
        return;
    }
    let mut random = Random::new(seed("merge"));
    for lun in 0..2 {
        let folder = Folder::new();
        let served = SnapshotTarget::serve(&folder, lun + 1);
        let (outcome, model) = slow_merge(&served, lun, |peer, model| {
            // Write to both merged and not yet merged ranges. A `byte` of 0 means unmap; the long unmaps
            // cover whole image blocks.
            for (mib, byte, blocks) in
                [(0, 3, 4), (1, 0, 4), (2, 0, 4096), (2, 4, 1), (140, 5, 4), (144, 0, 4096)]
            {
                let lba = mib * BLOCKS_PER_MIB as usize + if blocks < 8 { random.index(4) } else { 0 };
                let mut write_same = rw10(0x41, lba.try_into().unwrap(), blocks);
                write_same[1] = if byte == 0 { 0x08 } else { 0 };
                assert_eq!(peer.command_out(lun, &write_same, &[byte; 512]).status, 0);
                model[lba..][..blocks.into()].fill(byte);
            }
        });
        outcome.expect_success();
        assert_holds(&served, lun, &model);
        served.target.kill();
        assert_holds(&SnapshotTarget::serve(&folder, lun + 1), lun, &model);
    }
}

#[test]
#[ignore = "system tier"]
fn interrupted_merge_resumes_when_server_restarts() {
    if !traced_folder::available() {
        return;
    }
    let folder = Folder::new();
    let mut served = SnapshotTarget::serve(&folder, 1);
    let process = rustix::process::Pid::from_raw(served.target.daemon().id().cast_signed()).unwrap();
    let (_, model) = slow_merge(&served, 0, |_, _| {
        rustix::process::kill_process(process, rustix::process::Signal::TERM).unwrap();
        let status = format!("/proc/{}/status", process.as_raw_nonzero());
        eventually("the server has exited", || fs::read_to_string(&status).unwrap().contains("zombie"));
    });
    assert_eq!(served.target.daemon().wait(TIMEOUT).unwrap().code(), Some(0), "{}", served.target.log());
    served.target.kill();
    let reset = PROGRAMS.target(["image", "reset", &folder.name(IMAGES[0])]);
    assert!(reset.stderr.contains("is a deleted snapshot"), "{reset}");
    let served = SnapshotTarget::serve(&folder, 1);
    eventually("the merge is finished", || served.list().is_empty());
    assert_holds(&served, 0, &model);
}
