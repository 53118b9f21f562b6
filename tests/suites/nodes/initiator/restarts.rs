//! After the target is killed and restarted, a flush succeeds if and only if the target can prove that the
//! unflushed writes survived.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_initiator::block::{BlockDevice, Cause, Event, Io, Lun, LunConfig};
use lunkeep_initiator::iscsi::engine::state::StateFolder;
use lunkeep_initiator::iscsi::engine::{Config, url};
use lunkeep_initiator::nbd::Remote;
use lunkeep_tests::load::{Load, event, verify};
use lunkeep_tests::mount::Mount;
use lunkeep_tests::process::{self, Daemon, Outcome, TIMEOUT};
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::valve_relay::{Valve, ValveRelay};
use lunkeep_tests::{foreign, programs, random, report};

use super::lun::write;

const IQN: &str = "iqn.2026-11.org.example:restarts";
const FORMATS: [&str; 3] = ["disk.raw", "disk.vhd", "disk.vhdx"];
/// A delay long enough for the image's cache record to expire. The cache record is an extended attribute with
/// which a restarted target verifies that unflushed writes survived.
const RECORD_EXPIRY: Duration = Duration::from_millis(450);

pub(super) async fn open(folder: &Folder, url: &str) -> Lun {
    let url = url::parse(url).unwrap();
    let slot = StateFolder::open(&folder.file("initiator")).unwrap().take_slot(None).unwrap();
    let mut config =
        LunConfig::new(Config::new(slot.identity().clone()).unwrap(), url.portal, url.target, url.lun);
    config.slot = Some(slot);
    // Disable duplicate-identity detection, which quick target restarts behind a relay would trigger.
    config.reconnect.short_sessions_max = 0;
    Lun::open(config).await.unwrap()
}

fn run(program: &str, arguments: &[&str]) -> Outcome {
    process::run(foreign::command(program).args(arguments), TIMEOUT)
}

/// A target that keeps its address across restarts.
struct RestartingTarget {
    target: Option<Target>,
    relay: ValveRelay,
    /// The command line, which may begin with a wrapper.
    command: Vec<String>,
    image: String,
    folder: Folder,
}

impl RestartingTarget {
    /// `disk` is a path relative to a new directory, followed by any disk options. Returns `None` if the test
    /// must be skipped.
    fn new(disk: &str) -> Option<Self> {
        let served = Self::on_any_file_system(disk);
        let kind = rustix::fs::statfs(&served.image).unwrap().f_type;
        if ![0xef53, 0x5846_5342, 0x9123_683e, 0x0102_1994].contains(&i128::from(kind)) {
            report::skip("", "the temporary directory is not on ext4, XFS, Btrfs or tmpfs");
            return None;
        }
        Some(served)
    }

    fn on_any_file_system(disk: &str) -> Self {
        let folder = Folder::new();
        let disk = folder.name(disk);
        let image = disk.split(',').next().unwrap().to_owned();
        let (disk, state) = (format!("{disk},size=64M"), folder.name("state"));
        let flags = ["--listen", "127.0.0.1:0", "--iqn", IQN, "--state", &state, "--disk", &disk];
        let words = [&[programs!().target, "serve", "--json", "--allow-faults"][..], &flags].concat();
        let command: Vec<String> = words.into_iter().map(Into::into).collect();
        let target = Self::serve(&command);
        Self { relay: ValveRelay::to(target.portal()), target: Some(target), command, image, folder }
    }

    fn serve(words: &[String]) -> Target {
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]);
        Target::start(command)
    }

    fn url(&self) -> String {
        format!("iscsi://{}/{IQN}/0", self.relay.portal())
    }

    /// Opens the LUN and makes a write that is not flushed.
    async fn written(&self) -> Lun {
        let lun = open(&self.folder, &self.url()).await;
        dirty(&lun, 1).await;
        lun
    }

    /// Kills the target, runs `meanwhile` on the image's path, and starts it again.
    fn restart(&mut self, meanwhile: impl FnOnce(&str)) {
        self.target.take().unwrap().kill();
        meanwhile(&self.image);
        self.start();
    }

    fn start(&mut self) {
        let target = Self::serve(&self.command);
        self.relay.lead_to(target.portal());
        self.target = Some(target);
    }

    fn ctl(&self, arguments: &[&str]) {
        programs!().ctl(self.target.as_ref().unwrap(), arguments);
    }
}

/// Writes 4 KiB of the byte `number` at `number` times 4 MiB. In a VHD or VHDX, this allocates the block.
async fn dirty(device: &dyn BlockDevice, number: u8) {
    device.submit(write(u64::from(number) << 22, vec![number; 4096])).await.unwrap();
}

async fn assert_kept(device: &dyn BlockDevice, number: u8, case: &str) {
    device.submit(Io::Flush).await.unwrap_or_else(|error| panic!("{case}: {error}"));
    let read = device.submit(Io::Read { offset: u64::from(number) << 22, len: 4096 }).await.unwrap();
    assert!(read == vec![number; 4096], "{case}: the write is lost");
}

async fn assert_lost(lun: &Lun, case: &str) {
    let flushed = lun.submit(Io::Flush).await;
    assert!(matches!(&flushed, Err(error) if matches!(error.cause, Cause::CacheLost)), "{case}: {flushed:?}");
    lun.submit(Io::Flush).await.unwrap_or_else(|error| panic!("{case}: {error}"));
}

/// Replaces the image with a copy. The content is the same, but the target cannot know that.
pub(super) fn replace(image: &str) {
    let copy = format!("{image}.copy");
    fs::copy(image, &copy).unwrap();
    fs::rename(copy, image).unwrap();
}

fn sidecar(image: &str) -> PathBuf {
    let mut paths =
        fs::read_dir(Path::new(image).parent().unwrap()).unwrap().map(|entry| entry.unwrap().path());
    paths.find(|path| path.to_string_lossy().contains("/.lunkeep-open-")).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "system tier"]
async fn flush_after_restart_fails_only_if_cache_may_be_lost() {
    for (format, mode) in FORMATS.into_iter().flat_map(|format| [0, 1, 2].map(|mode| (format, mode))) {
        let Some(mut served) = RestartingTarget::new(format) else { return };
        let (url, socket, state) =
            (served.url(), served.folder.name("nbd.sock"), served.folder.name("program"));
        let modes = [&["claim", &url][..], &["attach", &url], &["attach", &url, "--path", &url]];
        let words = modes[mode];
        let case = format!("{format}, {words:?}");
        let mut command = Command::new(programs!().initiator);
        let program =
            Daemon::start(command.args(words).args(["--json", "--socket", &socket, "--state", &state]));
        program.wait_for_output(|lines| lines.iter().any(|line| line.contains("nbd+unix")).then_some(()));
        let lun = open(&served.folder, &url).await;
        let geometry = lun.geometry();
        lun.close().await;
        let stream = tokio::net::UnixStream::connect(&socket).await.unwrap();
        let client = Remote::connect(stream, geometry).await.unwrap();
        dirty(&client, 1).await;
        served.restart(|_| {});
        assert_kept(&client, 1, &case).await;
        dirty(&client, 2).await;
        served.restart(replace);
        assert!(client.submit(Io::Flush).await.is_err(), "{case}: {program}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "system tier"]
async fn kills_under_load_lose_nothing() {
    for format in FORMATS {
        let Some(mut served) = RestartingTarget::new(format) else { return };
        let lun = open(&served.folder, &served.url()).await;
        let device: Arc<dyn BlockDevice> = Arc::new(lun.clone());
        let load = Load::start(&device, 16 << 20, random::seed(&report::test_name()), false);
        for _ in 0..if report::long_tier() { 30 } else { 3 } {
            load.progress(60).await;
            served.restart(|_| {});
        }
        load.progress(60).await;
        verify(&lun, &load.end().await).await;
    }
}

/// The flush must fail only if the image was replaced during the first restart, whether or not the initiator
/// reconnected between the restarts.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "system tier"]
async fn cache_loss_detection_works_across_two_target_restarts() {
    for format in FORMATS {
        let Some(mut served) = RestartingTarget::new(format) else { return };
        let lun = served.written().await;
        for (is_seen, is_lost) in [(false, false), (true, false), (false, true), (true, true)] {
            let mut events = lun.events();
            dirty(&lun, 2).await;
            served.relay.set(if is_seen { Valve::Open } else { Valve::Closed });
            served.restart(if is_lost { replace } else { |_: &str| {} });
            if is_seen {
                event(&mut events, |event| matches!(event, Event::PathUp { .. })).await;
            }
            served.restart(|_| {});
            served.relay.set(Valve::Open);
            let case = format!("{format}, first restart seen: {is_seen}");
            if is_lost { assert_lost(&lun, &case).await } else { assert_kept(&lun, 2, &case).await }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "system tier"]
async fn flush_fails_after_image_is_restored_from_backup() {
    for format in FORMATS {
        let Some(mut served) = RestartingTarget::new(format) else { return };
        let backup = served.folder.name("backup");
        run("cp", &[&served.image, &backup]).expect_success();
        let lun = served.written().await;
        served.restart(|image| {
            std::thread::sleep(RECORD_EXPIRY);
            // `-p` keeps the old modification time.
            run("cp", &["-p", &backup, image]).expect_success();
        });
        assert_lost(&lun, format).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "system tier"]
async fn flush_fails_after_restart_with_damaged_sidecar() {
    let remove = |image: &str| fs::remove_file(sidecar(image)).unwrap();
    let damage = |image: &str| {
        let file = fs::OpenOptions::new().write(true).open(sidecar(image)).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&file, &[0; 32], 0).unwrap();
    };
    // A truncated VHD sidecar still looks like a valid journal, but the flush must report lost writes anyway.
    let truncate = |image: &str| {
        std::thread::sleep(RECORD_EXPIRY);
        fs::OpenOptions::new().write(true).open(sidecar(image)).unwrap().set_len(128).unwrap();
    };
    for format in &FORMATS[1..] {
        for (name, meanwhile) in [("missing", remove as fn(&str)), ("damaged", damage), ("short", truncate)] {
            let Some(mut served) = RestartingTarget::new(format) else { return };
            let lun = served.written().await;
            served.restart(meanwhile);
            assert_lost(&lun, &format!("{format}, {name}")).await;
            assert_eq!(lun.submit(Io::Read { offset: 1 << 22, len: 512 }).await.unwrap(), vec![0; 512]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "system tier"]
async fn unflushed_writes_survive_restart_after_grow_or_snapshot() {
    for disk in ["disk.vhdx", "disk.vhd", "disk.raw", "disk.raw,cache=none"] {
        let Some(mut served) = RestartingTarget::new(disk) else { return };
        let lun = served.written().await;
        tokio::time::sleep(RECORD_EXPIRY).await;
        // Overwrite an allocated block, to cover writes that may go through io_uring.
        dirty(&lun, 1).await;
        served.restart(|_| {});
        assert_kept(&lun, 1, disk).await;
        dirty(&lun, 2).await;
        served.ctl(&["lun", "grow", "0", "128M"]);
        if !disk.contains("raw") {
            served.ctl(&["lun", "snapshot", "0"]);
        }
        served.restart(|_| {});
        assert_kept(&lun, 2, disk).await;
        dirty(&lun, 3).await;
        // Disconnect the initiator, so that it cannot flush before the target stops.
        served.relay.set(Valve::Closed);
        served.target.take().unwrap().stop();
        served.start();
        served.relay.set(Valve::Open);
        assert_kept(&lun, 3, disk).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "system tier"]
async fn flush_reports_writes_lost_before_target_restart() {
    let Some(mut served) = RestartingTarget::new("disk.vhdx") else { return };
    served.ctl(&["lun", "snapshot", "0"]);
    let lun = served.written().await;
    for command in [&["fault", "power-cycle"][..], &["lun", "reset", "0", "--force"]] {
        dirty(&lun, 2).await;
        served.relay.set(Valve::Closed);
        served.ctl(command);
        served.restart(|_| {});
        served.relay.set(Valve::Open);
        assert_lost(&lun, command[1]).await;
    }
}

/// Also checks that the flush succeeds if the target only restarts in a new mount namespace.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "system tier"]
async fn flush_fails_after_image_file_system_is_remounted() {
    for mkfs in ["mkfs.ext4", "mkfs.xfs", "mkfs.btrfs"] {
        if !foreign::available(&[mkfs, "unshare"]) {
            continue;
        }
        let folder = Folder::new();
        let backing = folder.name("backing");
        fs::File::create(&backing).unwrap().set_len(320 << 20).unwrap();
        run(mkfs, &["-q", &backing]).expect_success();
        let Some(mount) = Mount::new(folder.file("mount"), &["-o", "loop", &backing]) else { continue };
        let mut served = RestartingTarget::new(&mount.name("disk.raw")).unwrap();
        let lun = served.written().await;
        // systemd and container runtimes start the target in a new mount namespace.
        served.command.splice(..0, ["unshare", "--mount"].map(String::from));
        served.restart(|_| {});
        assert_kept(&lun, 1, mkfs).await;
        dirty(&lun, 2).await;
        served.restart(|_| {
            run("umount", &[mount.path()]).expect_success();
            run("mount", &["-o", "loop", &backing, mount.path()]).expect_success();
        });
        assert_lost(&lun, mkfs).await;
    }
}

/// ramfs is an example of a file system on which the target cannot verify that unflushed writes survived its
/// restart.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "system tier"]
async fn flush_fails_after_restart_if_image_is_on_ramfs() {
    let folder = Folder::new();
    let Some(mount) = Mount::new(folder.file("mount"), &["-t", "ramfs", "ramfs"]) else { return };
    let mut served = RestartingTarget::on_any_file_system(&mount.name("disk.raw"));
    let lun = served.written().await;
    served.ctl(&["fault", "attention", "0", "29/00"]);
    assert_kept(&lun, 1, "the same process").await;
    dirty(&lun, 2).await;
    served.restart(|_| {});
    assert_lost(&lun, "another process").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "system tier"]
async fn flush_fails_after_writeback_error_and_restart() {
    // Simulate eviction of the image's inode from the kernel's cache by clearing its write hint
    // (`F_SET_RW_HINT`), which is lost on eviction along with any writeback error. Forcing a real eviction
    // would disturb other tests.
    const FORGET_HINT: &str = "import fcntl, sys; fcntl.fcntl(open(sys.argv[1]), 1036, bytes(8))";
    #[derive(Clone, Copy, Debug, PartialEq)]
    enum ErrorSeenBy {
        Target,
        Fsync,
        Syncfs,
        SyncfsAndEvicted,
    }
    for seen_by in
        [ErrorSeenBy::Target, ErrorSeenBy::Fsync, ErrorSeenBy::Syncfs, ErrorSeenBy::SyncfsAndEvicted]
    {
        let target_saw_it = seen_by == ErrorSeenBy::Target;
        let folder = Folder::new();
        let Some(tmpfs) = Mount::tmpfs(&folder, "16M") else { return };
        let Some(mount) = Mount::ext4(&folder, &tmpfs.name("backing")) else { return };
        let mut served = RestartingTarget::new(&mount.name("disk.raw")).unwrap();
        // Store the image's extended attributes while there is room, so that only its data fails.
        run("sync", &["--file-system", mount.path()]).expect_success();
        let lun = served.written().await;
        // Write more than the backing tmpfs can hold, so that writeback fails.
        lun.submit(write(0, vec![1; 24 << 20])).await.unwrap();
        if target_saw_it {
            lun.submit(Io::Flush).await.unwrap_err();
        }
        served.restart(|image| {
            if seen_by == ErrorSeenBy::Syncfs {
                run("sync", &["--file-system", image]).expect_failure();
            } else {
                // Consume the file's writeback error, as an fsync by the killed target would have.
                assert_eq!(run("sync", &[image]).success(), target_saw_it);
            }
            run("mount", &["-o", "remount,size=128M", tmpfs.path()]).expect_success();
            if matches!(seen_by, ErrorSeenBy::Target | ErrorSeenBy::SyncfsAndEvicted) {
                // Consume the file system's writeback error with syncfs.
                run("sync", &["--file-system", image]).expect_failure();
            }
            if seen_by == ErrorSeenBy::SyncfsAndEvicted {
                run("python3", &["-c", FORGET_HINT, image]).expect_success();
            }
        });
        assert_lost(&lun, &format!("{seen_by:?}")).await;
    }
}
