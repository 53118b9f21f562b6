//! The storage host crashes under a Linux guest's load: no file whose fsync has succeeded is wrong afterwards.

use lunkeep_tests::lab::{A, B, Guest, IQN, Lab};
use lunkeep_tests::process::TIMEOUT;
use lunkeep_tests::report::{long_tier, table};
use lunkeep_tests::target_host::TargetHost;

use crate::lab::paths::{MULTIPATH, VARIABLES};

const DISK: &str = "disk.raw,size=512M";

const START: &str = "rm -f /run/stop /run/ended
    touch /run/synced
    batches write /mnt/lab >/run/log 2>&1 &";

/// Waits until two more batches are synced, or the load has ended.
const PROGRESS: &str = "goal=$(($(wc -l </run/synced) + 8))
    moved() { [[ -e /run/ended ]] || (($(wc -l </run/synced) >= goal)); }
    eventually 110 moved";

/// Ends the load, and prints its error.
const STOP: &str = "touch /run/stop
    eventually 110 test -e /run/ended
    cat /run/ended";

struct Rig {
    guest: Guest,
    host: TargetHost,
    lab: Lab,
    is_multipath: bool,
}

impl Rig {
    fn new(file_system: &str, is_multipath: bool) -> Option<Self> {
        let lab = Lab::new(lunkeep_tests::programs!(), 1)?;
        let mut host =
            TargetHost::new(lunkeep_tests::programs!(), A, &["--listen", B, "--iqn", IQN, "--allow-anyone"])?;
        lab.inside(|| host.serve(DISK));
        let mut guest = lab.boot_with(1, if is_multipath { &VARIABLES } else { &[] });
        guest.run_within(if is_multipath { MULTIPATH } else { "login" }, TIMEOUT * 2);
        let mut rig = Self { guest, host, lab, is_multipath };
        let device = rig.device();
        rig.run(&format!("mkfs.{file_system} -q {device}; mkdir /mnt/lab; mount {device} /mnt/lab"));
        Some(rig)
    }

    const fn device(&self) -> &'static str {
        if self.is_multipath { "/dev/mapper/mpatha" } else { "$(disk 0)" }
    }

    fn run(&mut self, script: &str) -> String {
        self.guest.run_within(script, TIMEOUT * 2)
    }

    /// Kills or crashes the target with `fault` while the load runs. Returns the error that the load met.
    fn interrupt(&mut self, fault: impl FnOnce(&mut TargetHost)) -> String {
        self.run(&format!("{START}\n{PROGRESS}"));
        fault(&mut self.host);
        self.lab.inside(|| self.host.serve(DISK));
        self.run(&format!("{PROGRESS}\n{STOP}"))
    }

    /// Does what the target's log advises, and returns whether all synced files are right.
    fn attach_again_and_check(&mut self) -> bool {
        let (remove, login) = match self.is_multipath {
            true => (
                "eventually 50 multipath -f mpatha",
                "iscsiadm -m node --login; eventually 90 test -b /dev/mapper/mpatha",
            ),
            false => ("", "login"),
        };
        let device = self.device();
        self.run(&format!(
            "umount /mnt/lab\n{remove}\nlogout\n{login}\neventually 20 mount {device} /mnt/lab"
        ));
        self.run("batches check /mnt/lab || true").contains(" 0 wrong")
    }
}

fn check_crashes(file_system: &str, is_multipath: bool) {
    let Some(mut rig) = Rig::new(file_system, is_multipath) else { return };
    let rounds = if long_tier() { 20 } else { 1 };
    for round in 0..rounds {
        // Serving again kills the process.
        assert_eq!(rig.interrupt(|_| ()), "", "kill {round}");
        assert_ne!(rig.interrupt(TargetHost::crash), "", "crash {round}");
        assert!(rig.attach_again_and_check(), "crash {round}");
    }
    let (paths, checked) = (1 + u8::from(is_multipath), rig.run("batches check /mnt/lab"));
    table(
        &format!("host crashes under {file_system}, {paths} paths"),
        &format!("{rounds} crashes and kills: {checked}"),
    );
}

#[test]
#[ignore = "system tier"]
fn ext4_keeps_synced_files() {
    check_crashes("ext4", false);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn xfs_keeps_synced_files() {
        check_crashes("xfs", false);
    }

    #[test]
    #[ignore = "long tier"]
    fn queueing_multipath_keeps_synced_files() {
        check_crashes("ext4", true);
    }

    #[test]
    #[ignore = "long tier"]
    fn negative_control_without_the_record_synced_files_are_wrong() {
        let Some(mut rig) = Rig::new("ext4", false) else { return };
        let crash = |host: &mut TargetHost| {
            host.crash();
            host.remove_unflushed_record("disk.raw");
        };
        let is_damaged = (0..20).any(|_| {
            assert_eq!(rig.interrupt(crash), "");
            !rig.attach_again_and_check()
        });
        assert!(is_damaged);
    }
}
