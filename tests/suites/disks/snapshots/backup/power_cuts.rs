//! Power cuts at each sync of a backup, a prune, the saving of the changed blocks, and a restore in place. A power
//! cut is a kill, after which an ext4 file system loses all that was not synced.

use std::collections::BTreeSet;

use lunkeep_tests::target_host::TargetHost;
use rustix::process::Signal;

use super::failures::succeeds;
use super::goldens::golden;
use super::one_disk::kill_at;
use super::*;
use crate::snapshots::files::{assert_fenced, fence, flush};

const DISKS: [&str; 2] = ["host/a.raw,from=host/gold.vhdx", "host/a.vhdx,from=host/gold.vhdx"];

/// A fenced disk, its golden image and its first backup, all in `host`.
struct Lab {
    target: Option<Target>,
    host: TargetHost,
    folder: Folder,
    disk: &'static str,
    model: Model,
    writes: u8,
}

impl Lab {
    fn new(disk: &'static str) -> Option<Self> {
        let host = foreign::available(&["strace"]).then(|| TargetHost::new(PROGRAMS, "", &[]))??;
        let folder = Folder::new();
        std::os::unix::fs::symlink(host.name(""), folder.file("host")).unwrap();
        let model = golden(&folder, "host/gold.vhdx", 1);
        let mut lab = Self { target: None, host, folder, disk, model, writes: 0 };
        fence(lab.start()).logout();
        lab.write();
        lab.back_up();
        Some(lab)
    }

    const fn target(&self) -> &Target {
        self.target.as_ref().unwrap()
    }

    fn start(&mut self) -> &Target {
        self.target.insert(serve(&self.folder, &[self.disk]))
    }

    fn stop(&mut self) {
        self.target.take().unwrap().stop();
    }

    /// Changes another block, and flushes.
    fn write(&mut self) {
        self.writes += 1;
        let target = self.target.as_ref().unwrap();
        self.model.write(target, usize::from(self.writes) * 4, 4, self.writes);
        let mut peer = login(target, 0);
        flush(&mut peer);
        peer.logout();
    }

    /// Makes a backup, checks its content, and returns its mode.
    fn back_up(&self) -> String {
        let created = create(&self.folder, self.target(), "host/dir");
        self.model.assert_in(&self.folder, created["luns"][0]["file"].as_str().unwrap());
        modes(&created)[0].into()
    }

    /// Cuts the power, starts the server again, checks the fence, and returns the disk's content.
    fn cut_power(&mut self) -> Vec<u8> {
        self.target.take().into_iter().for_each(Target::kill);
        let unsynced = self.folder.write("host/unsynced", "x");
        self.host.cut_power();
        assert!(fs::read(&unsynced).unwrap_or_default().is_empty());
        drop(fs::remove_file(unsynced));
        let target = self.start();
        // After a power cut, a recent writer's I/O may fail although it has flushed.
        PROGRAMS.try_ctl(target, &["lun", "clear-loss", "0"]);
        let mut holder = assert_fenced(target);
        let content = holder.read16(0, 0, 2048, 512).data;
        holder.logout();
        content
    }
}

/// Calls `attempt` for each sync, or by default for each `stride`th, until it says that the kill came too late.
fn at_each_sync(stride: usize, mut attempt: impl FnMut((&str, usize)) -> bool) {
    for call in report::sample(["fsync", "fdatasync"], 2, 0) {
        assert!(report::sample(1..100, stride, 0).any(|nth| {
            println!("{call} {nth}");
            attempt((call, nth))
        }));
    }
}

#[test]
#[ignore = "system tier"]
fn backup_is_whole_or_absent_after_a_power_cut() {
    for (disk, option) in report::sample(DISKS.into_iter().zip([" --full", ""]), 2, 0) {
        let Some(mut lab) = Lab::new(disk) else { return };
        at_each_sync(5, |step| {
            lab.write();
            let before = numbers(&lab.folder, "host/dir");
            let line = format!("create host/dir --socket {}{option}", lab.target().socket());
            let ended = succeeds(&lab.folder, &line, step);
            assert!(lab.cut_power() == lab.model.bytes);
            let after = numbers(&lab.folder, "host/dir");
            assert!(after.starts_with(&before) && (after != before || !ended));
            if let Some(number) = after.get(before.len()) {
                lab.model.assert_in(&lab.folder, &format!("host/dir/{number}-a.vhdx"));
            }
            backup(&lab.folder, "verify host/dir");
            assert_eq!(lab.back_up(), "compared");
            ended
        });

        // The control: the manifest is synced, but the images are not.
        lab.write();
        let strace = "strace -f -o strace.log -e trace=fdatasync -e inject=fdatasync:retval=0";
        let socket = lab.target().socket();
        lab.folder.shell(&format!("{strace} {} backup create host/dir --socket {socket}", PROGRAMS.target));
        lab.cut_power();
        let verified = PROGRAMS.target_in(&lab.folder, "backup verify host/dir");
        assert!(verified.stdout.contains("DAMAGED"), "{verified}");
    }
}

#[test]
#[ignore = "system tier"]
fn kept_backup_is_whole_after_a_power_cut_in_prune() {
    let Some(mut lab) = Lab::new(DISKS[1]) else { return };
    at_each_sync(4, |step| {
        lab.write();
        lab.back_up();
        let ended = succeeds(&lab.folder, "prune host/dir --keep 1", step);
        lab.cut_power();
        backup(&lab.folder, "verify host/dir");
        backup(&lab.folder, "prune host/dir --keep 1");
        let [number] = numbers(&lab.folder, "host/dir")[..] else { panic!("not one backup") };
        lab.model.assert_in(&lab.folder, &format!("host/dir/{number}-a.vhdx"));
        ended
    });
}

#[test]
#[ignore = "system tier"]
fn saved_map_has_all_changes_or_is_discarded_after_a_power_cut() {
    for disk in report::sample(DISKS, 2, 0) {
        let Some(mut lab) = Lab::new(disk) else { return };
        let mut outcomes = BTreeSet::new();
        at_each_sync(2, |step| {
            lab.write();
            let target = lab.target.as_mut().unwrap();
            let mut tracer = kill_at(&lab.folder, target, step);
            target.daemon().signal(Signal::TERM);
            tracer.wait(TIMEOUT);
            let ended = !fs::read_to_string(lab.folder.file("strace.log")).unwrap().contains("SIGKILL");
            assert!(lab.cut_power() == lab.model.bytes);
            let mode = lab.back_up();
            assert!(mode == "incremental" || !ended);
            outcomes.insert(mode);
            ended
        });
        assert_eq!(Vec::from_iter(outcomes), ["compared", "incremental"]);

        // A flush need not make the new ctime durable, so only the removal of the map at the start protects
        // this write.
        lab.stop();
        lab.start();
        lab.write();
        assert!(lab.cut_power() == lab.model.bytes);
        assert_eq!(lab.back_up(), "compared");
    }
}

#[test]
#[ignore = "system tier"]
fn power_cut_leaves_the_old_or_the_restored_disk() {
    for victim in report::sample(["server", "command without a server", "command"], 3, 0) {
        for disk in report::sample(DISKS, 2, 0) {
            let Some(mut lab) = Lab::new(disk) else { return };
            let (saved, mut outcomes) = (lab.model.bytes.clone(), BTreeSet::new());
            let (image, _) = disk.split_once(',').unwrap();
            at_each_sync(4, |step| {
                // The next backup must not trust a map from before the restore.
                lab.write();
                lab.back_up();
                let socket = lab.target().socket();
                let line =
                    format!("restore host/dir --backup 1 --force --in-place {image} --socket {socket}");
                if victim.contains("without") {
                    lab.stop();
                }
                let ended = if victim == "server" {
                    let mut tracer = kill_at(&lab.folder, lab.target.as_mut().unwrap(), step);
                    let outcome = PROGRAMS.target_in(&lab.folder, &format!("backup {line}"));
                    lab.target.take().unwrap().kill();
                    tracer.wait(TIMEOUT);
                    outcome.success()
                } else {
                    succeeds(&lab.folder, &line, step)
                };
                let found = lab.cut_power();
                assert!(found == saved || !ended && found == lab.model.bytes, "{victim}");
                outcomes.insert(found == saved);
                lab.model.bytes = found;
                lab.back_up();
                ended
            });
            assert!(outcomes.len() == 2 || !report::long_tier(), "{victim}: {outcomes:?}");
        }
    }
}
