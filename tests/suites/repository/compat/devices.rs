//! Fences of block devices under `serve` and `tgtd`, with the link trees that lead to their state.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt, symlink};
use std::process::Command;

use lunkeep_tests::foreign;
use lunkeep_tests::process::{self, Daemon, Outcome, TIMEOUT};
use lunkeep_tests::report::skip;
use lunkeep_tests::target::{Folder, Programs, Target};

use super::fences::{assert_fenced, fence, wait_until};
use super::fixture;
use super::relocate::{born, hash, relocate, save_hashes};
use super::tools::{self, IQN, TODAY};

const SIZE: u64 = 8 << 20;

#[derive(Clone, Copy)]
enum Kind {
    /// Identified by the inode of its file.
    Loop,
    /// Has no identity, so `tgtd` finds its state through `names/`.
    Zram,
}

/// A block device with the content of `disk.img`, under the stable name `volume`.
struct Device<'a> {
    kind: Kind,
    node: String,
    folder: &'a Folder,
}

impl<'a> Device<'a> {
    /// `None`: the test is skipped.
    fn attach(kind: Kind, folder: &'a Folder) -> Option<Self> {
        let file = folder.file("disk.img");
        File::options().create(true).append(true).open(&file).unwrap().set_len(SIZE).unwrap();
        let (program, arguments) = match kind {
            Kind::Loop => ("losetup", "--find --show disk.img"),
            Kind::Zram => ("zramctl", "--find --size 8M"),
        };
        if !foreign::available(&[program]) {
            return None;
        }
        let mut command = foreign::command(program);
        let attached = process::run(command.args(arguments.split(' ')).current_dir(folder.path()), TIMEOUT);
        if !attached.success() {
            skip("", &format!("cannot create a block device: {}", attached.stderr.trim()));
            return None;
        }
        let device = Self { kind, node: attached.stdout.trim().into(), folder };
        symlink(&device.node, folder.file("volume")).unwrap();
        if let Kind::Zram = kind {
            fs::write(&device.node, fs::read(file).unwrap()).unwrap();
        }
        Some(device)
    }

    /// The hashes in the names of the device's index entry, of its link and of `tgtd`'s state for it.
    fn hashes(&self) -> Vec<String> {
        let file = self.folder.file("disk.img");
        let metadata = file.metadata().unwrap();
        let identity = format!("file-{}-{}", metadata.ino(), born(&file).unwrap_or(metadata.dev().into()));
        let (prefix, name) = match self.kind {
            Kind::Loop => ("device", format!("{identity} from byte 0")),
            Kind::Zram => ("name", volume(self.folder)),
        };
        let key = hash(&name, 16);
        let state = hash(&format!("tgtd/devices/{prefix}-{key}"), 8);
        vec![hash(&identity, 16), key, state]
    }

    /// Leaves in the directory what a fixture needs of the device.
    fn save(self) {
        save_hashes(self.folder, &self.hashes());
        if let Kind::Zram = self.kind {
            self.folder.write("disk.img", fs::read(&self.node).unwrap());
        }
        fs::remove_file(self.folder.file("volume")).unwrap();
    }
}

impl Drop for Device<'_> {
    fn drop(&mut self) {
        let (program, option) = match self.kind {
            Kind::Loop => ("losetup", "--detach"),
            Kind::Zram => ("zramctl", "--reset"),
        };
        process::run(foreign::command(program).args([option, &self.node]), TIMEOUT);
    }
}

fn volume(folder: &Folder) -> String {
    format!("{}/volume", folder.path().canonicalize().unwrap().display())
}

/// A command whose index of disks and `tgtd` socket are in `folder`.
fn command(programs: Programs, folder: &Folder, line: &str) -> Command {
    let mut command = tools::command(programs.target, folder, line);
    command.env("LUNKEEP_TGTD_STATE", folder.file("tgtd")).env("TGT_IPC_SOCKET", folder.file("ipc"));
    command
}

fn run(programs: Programs, folder: &Folder, line: &str) -> Outcome {
    process::run(&mut command(programs, folder, line), TIMEOUT)
}

fn serve_line(state: &str) -> String {
    format!("serve --json --listen 127.0.0.1:0 --iqn {IQN} --disk volume,format=raw --state {state}")
}

#[track_caller]
fn assert_refused_under_another_state(folder: &Folder) {
    for check in ["--check", ""] {
        let outcome = run(TODAY, folder, &format!("{} {check}", serve_line("other")));
        assert_eq!(outcome.code(), Some(1), "{outcome}");
    }
}

/// Starts a `tgtd` that serves the device as LUN 1.
fn tgtd(programs: Programs, folder: &Folder) -> (Daemon, SocketAddr) {
    let daemon = Daemon::start(&mut command(programs, folder, "tgtd -f --iscsi portal=127.0.0.1:0"));
    let admin = |line: &str| run(programs, folder, &format!("tgtadm {line}"));
    wait_until(|| admin("-m system -o show").success());
    admin(&format!("-m target -o new -t 1 -T {IQN}")).expect_success();
    admin(&format!("-m lu -o new -t 1 -l 1 -b {}", volume(folder))).expect_success();
    admin("-m target -o bind -t 1 -I ALL").expect_success();
    let portal = admin("-m portal -o show").expect_success();
    (daemon, portal.trim().trim_start_matches("Portal: ").trim_end_matches(",1").parse().unwrap())
}

#[test]
#[ignore = "system tier"]
fn device_keeps_its_fence_and_is_refused_under_another_state() {
    let archives = fixture::archives("fenced-device", |programs, folder| {
        let device = Device::attach(Kind::Loop, folder).unwrap();
        let target = Target::start(command(programs, folder, &serve_line("state")));
        fence(target.portal(), 0);
        target.stop();
        device.save();
    });
    for archive in archives {
        let folder = archive.unpack();
        let Some(device) = Device::attach(Kind::Loop, &folder) else { return };
        relocate(&folder, &device.hashes(), None);
        for _ in 0..2 {
            assert_refused_under_another_state(&folder);
            let target = Target::start(command(TODAY, &folder, &serve_line("state")));
            assert_fenced(target.portal(), 0);
            target.stop();
        }
        // Without the index nothing else refuses that command.
        fs::remove_dir_all(folder.file("tgtd")).unwrap();
        run(TODAY, &folder, &format!("{} --check", serve_line("other"))).expect_success();
    }
}

#[test]
#[ignore = "system tier"]
fn tgtd_device_keeps_its_fence() {
    check_tgtd("fenced-tgtd-device", Kind::Loop);
}

#[test]
#[ignore = "system tier"]
fn tgtd_device_without_identity_keeps_its_fence() {
    // `zramctl --find` can give two tests the same device. The suite `data_path` takes this lock too.
    let lock = File::create(concat!(env!("CARGO_TARGET_TMPDIR"), "/zram.lock")).unwrap();
    lock.lock().unwrap();
    check_tgtd("fenced-tgtd-name", Kind::Zram);
}

fn check_tgtd(name: &str, kind: Kind) {
    let archives = fixture::archives(name, |programs, folder| {
        let device = Device::attach(kind, folder).unwrap();
        // Killing the daemon leaves its link in `devices/`.
        let (mut daemon, portal) = tgtd(programs, folder);
        fence(portal, 1);
        daemon.kill();
        device.save();
    });
    for archive in archives {
        let folder = archive.unpack();
        let Some(device) = Device::attach(kind, &folder) else { return };
        relocate(&folder, &device.hashes(), None);
        // The recorded node may be any device of this host.
        for link in fs::read_dir(folder.file("tgtd/devices")).unwrap().collect::<Result<Vec<_>, _>>().unwrap()
        {
            fs::remove_file(link.path()).unwrap();
            symlink(&device.node, link.path()).unwrap();
        }
        for _ in 0..2 {
            assert_refused_under_another_state(&folder);
            let (_daemon, portal) = tgtd(TODAY, &folder);
            assert_fenced(portal, 1);
        }
    }
}
