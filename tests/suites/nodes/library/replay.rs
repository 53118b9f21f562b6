//! Replay of unflushed writes after the target restarts without them.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::process::Command;
use std::time::{Duration, Instant};

use lunkeep_initiator::block::{BlockDevice as _, ExtentKind};
use lunkeep_initiator::cluster::claim::Phase;
use lunkeep_initiator::{Claim, Disk, ErrorKind, Mode, Options};
use lunkeep_tests::process::{Daemon, TIMEOUT};
use lunkeep_tests::report;
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::valve_relay::ValveRelay;
use rustix::fs::{FallocateFlags, XattrFlags, fallocate, getxattr, removexattr, setxattr};

use crate::library::{PROGRAMS, SIZE, run_claim};

const IQN: &str = "iqn.2026-11.org.example:replay";
const CACHE_RECORD: &str = "user.lunkeep.cache";

struct Host {
    target: Option<Target>,
    relay: ValveRelay,
    folder: Folder,
}

fn serve(folder: &Folder) -> Target {
    Target::serve(PROGRAMS, ["--iqn", IQN, "--disk", &format!("{},size={SIZE}", folder.name("disk.raw"))])
}

impl Host {
    fn new() -> Self {
        let folder = Folder::new();
        let target = serve(&folder);
        Self { relay: ValveRelay::to(target.portal()), target: Some(target), folder }
    }

    fn url(&self) -> String {
        format!("iscsi://{}/{IQN}/0", self.relay.portal())
    }

    fn node(&self, node: u16) -> Options {
        Options::new(&self.url()).state_dir(self.folder.file(&node.to_string())).node(node)
    }

    fn restart(&mut self, meanwhile: impl FnOnce(&str)) {
        self.target.take().unwrap().kill();
        meanwhile(&self.folder.name("disk.raw"));
        self.start();
    }

    fn start(&mut self) {
        let target = serve(&self.folder);
        self.relay.lead_to(target.portal());
        self.target = Some(target);
    }

    /// Restarts the target, and zeroes the first MiB of its image while it is down.
    fn lose_writes(&mut self) {
        self.restart(|image| {
            punch(image);
            remove_record(image);
        });
    }

    fn stored(&self, offset: u64) -> u8 {
        let mut byte = [0];
        File::open(self.folder.file("disk.raw")).unwrap().read_exact_at(&mut byte, offset).unwrap();
        byte[0]
    }
}

fn punch(image: &str) {
    let file = File::options().write(true).open(image).unwrap();
    fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, 1 << 20).unwrap();
}

/// Removes the extended attribute (the cache record) with which a restarted target detects changes to the
/// image.
fn remove_record(image: &str) {
    // Ignore errors, because the file system may not support extended attributes.
    _ = removexattr(image, CACHE_RECORD);
}

/// Zeroes the first MiB of the image in a way that the target cannot detect, so that it reports the same
/// cache and content identifiers to initiators.
fn lose_data_silently(image: &str) {
    punch(image);
    let mut record = [0; 42];
    if getxattr(image, CACHE_RECORD, &mut record[..]).is_ok() {
        // Set the expiry time in the extended attribute far into the future, because the target detects only
        // image changes made after that time.
        record[34..].copy_from_slice(&(1_u64 << 50).to_be_bytes());
        setxattr(image, CACHE_RECORD, &record, XattrFlags::REPLACE).unwrap();
    }
}

/// Copies an empty image over `image`, as `cp` does.
fn overwrite(image: &str) {
    File::create(image).unwrap().set_len(SIZE).unwrap();
}

/// Renames an empty image over `image`.
fn restore(image: &str) {
    let backup = format!("{image}.backup");
    File::create(&backup).unwrap().set_len(SIZE).unwrap();
    fs::rename(backup, image).unwrap();
}

async fn write(disk: &Disk, offset: u64, value: u8) {
    disk.write(offset, vec![value; 4096]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn exclusive_claim_replays_writes_lost_by_target() {
    let mut host = Host::new();
    let claim = host.node(1).acquire().await.unwrap();
    for value in 1..3 {
        write(&claim, 0, value).await;
        host.restart(lose_data_silently);
        let extents = claim.extents(0..4096).unwrap().await.unwrap();
        assert_eq!(extents[0].kind, ExtentKind::Data);
        assert_eq!(claim.read(0, 4096).await.unwrap(), vec![value; 4096]);
    }
    write(&claim, 0, 3).await;
    host.restart(lose_data_silently);
    claim.claimed().park().await.unwrap();
    assert_eq!(host.stored(0), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn write_larger_than_replay_buffer_completes() {
    let host = Host::new();
    let claim = host.node(1).replay_buffer(4096).acquire().await.unwrap();
    claim.write(0, vec![7; 8 << 20]).await.unwrap();
    assert_eq!(host.stored((8 << 20) - 1), 7);
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_are_not_replayed_onto_replaced_image() {
    let mut host = Host::new();
    let claim = host.node(1).acquire().await.unwrap();
    write(&claim, 0, 1).await;
    host.restart(restore);
    assert_eq!(claim.flush().await.unwrap_err().kind(), ErrorKind::ClaimLost);
    assert_eq!(host.stored(0), 0);
}

async fn assert_claim_lost(claim: &Claim) {
    assert_eq!(claim.read(0, 4096).await.unwrap_err().kind(), ErrorKind::ClaimLost);
    let mut status = claim.claimed().status();
    let lost = status.wait_for(|status| status.phase == Phase::Lost);
    tokio::time::timeout(TIMEOUT, lost).await.unwrap().unwrap();
}

/// The test removes the extended attribute with which the target would detect the overwritten image, so the
/// initiator must detect the loss itself.
#[tokio::test(flavor = "multi_thread")]
async fn exclusive_claim_ends_if_flushed_data_is_lost() {
    for replay_buffer in [0, 1 << 20] {
        let mut host = Host::new();
        let claim = host.node(1).replay_buffer(replay_buffer).acquire().await.unwrap();
        write(&claim, 0, 1).await;
        claim.flush().await.unwrap();
        write(&claim, 4096, 2).await;
        host.restart(|image| {
            overwrite(image);
            remove_record(image);
        });
        assert_claim_lost(&claim).await;
        assert_eq!(host.stored(4096), 0, "a write was replayed onto the overwritten image");
        host.node(2).acquire().await.unwrap();
    }
}

/// With a shared claim, the initiator cannot verify the disk's data, so it relies on the target to detect the
/// overwrite.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "system tier"]
async fn shared_claim_ends_if_image_is_overwritten_while_target_is_down() {
    for (is_killed, is_overwritten) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut host = Host::new();
        let image = host.folder.name("disk.raw");
        if setxattr(&image, "user.probe", b"1", XattrFlags::empty()).is_err() {
            return report::skip("", "the temporary directory has no extended attributes");
        }
        let claim = host.node(1).mode(Mode::Shared).acquire().await.unwrap();
        write(&claim, 0, 1).await;
        claim.flush().await.unwrap();
        if is_killed {
            host.target.take().unwrap().kill();
            // Wait before overwriting the image, because the restarted target assumes that a change made
            // right after the kill was a delayed write of the killed process.
            tokio::time::sleep(Duration::from_millis(2050)).await;
        } else {
            host.target.take().unwrap().stop();
        }
        if is_overwritten {
            overwrite(&image);
        }
        PROGRAMS.target(["serve", "--check", "--disk", &image]).expect_success();
        // Make one `serve` fail after it has opened the image. The next `serve` must still detect the
        // overwrite.
        let failed = PROGRAMS.target([
            "serve",
            "--listen",
            "127.0.0.1:0",
            "--disk",
            &image,
            "--disk",
            &host.folder.name("missing"),
        ]);
        assert!(failed.stderr.contains("missing"), "{}", failed.stderr);
        host.start();
        if is_overwritten {
            assert_claim_lost(&claim).await;
        } else {
            assert_eq!(claim.read(0, 4096).await.unwrap(), vec![1; 4096]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn claim_ends_if_served_image_is_truncated() {
    let mut host = Host::new();
    let claim = host.node(1).mode(Mode::Shared).acquire().await.unwrap();
    write(&claim, 0, 1).await;
    claim.flush().await.unwrap();
    let content = || fs::read(host.folder.file("disk.raw.lunkeep/content.json")).unwrap();
    let (before, end) = (content(), Instant::now() + TIMEOUT);
    File::create(host.folder.file("disk.raw")).unwrap();
    while content() == before {
        assert!(Instant::now() < end, "the content identifier has not changed");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    host.restart(|image| {
        overwrite(image);
        remove_record(image);
    });
    assert_claim_lost(&claim).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fenced_owner_does_not_replay_over_new_owners_data() {
    let host = Host::new();
    let claim = host.node(1).acquire().await.unwrap();
    let claimed = claim.claimed().clone();
    write(&claim, 0, 1).await;
    let owner = host.node(2).acquire().await.unwrap_err().owner().unwrap();
    let successor = host.node(2).take_over(owner).await.unwrap();
    write(&successor, 0, 2).await;
    successor.park().await.unwrap();
    claimed.lun().renew();
    assert_eq!(claim.flush().await.unwrap_err().kind(), ErrorKind::ClaimLost);
    assert_eq!(host.stored(0), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn flush_reports_lost_writes_once_per_claim_handle() {
    for shared in [false, true] {
        let mut host = Host::new();
        let options = if shared { host.node(1).mode(Mode::Shared) } else { host.node(1).replay_buffer(0) };
        let claim = options.acquire().await.unwrap();
        let handles = [claim.clone(), claim.clone()];
        write(&handles[0], 0, 1).await;
        write(&handles[1], 4096, 2).await;
        host.lose_writes();
        for handle in handles {
            assert_eq!(handle.flush().await.unwrap_err().kind(), ErrorKind::WritesLost);
            handle.flush().await.unwrap();
        }
        assert_eq!(host.stored(0), 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_nbd_export_exits_when_target_loses_writes() {
    for (words, code) in [
        (&["claim", "--replay-buffer", "0"][..], 10),
        (&["claim", "--mode", "shared"], 10),
        (&["attach"], 6),
        (&["lock", "name"], 10),
    ] {
        let mut host = Host::new();
        let geometry = host.node(2).open().await.unwrap().geometry();
        let mut command = Command::new(PROGRAMS.initiator);
        command.args([words[0], &host.url()]).args(&words[1..]).args([
            "--json",
            "--state",
            &host.folder.name("1"),
        ]);
        let mut program = Daemon::start(command.args(["--", "sh", "-c", "echo $NBD_SOCKET; exec sleep 600"]));
        let socket =
            program.wait_for_output(|lines| lines.iter().find(|line| line.starts_with('/')).cloned());
        let stream = tokio::net::UnixStream::connect(&socket).await.unwrap();
        let client = lunkeep_initiator::nbd::Remote::connect(stream, geometry).await.unwrap();
        let data = vec![1; 4096].into();
        client
            .submit(lunkeep_initiator::block::Io::Write { offset: 0, data, force_unit_access: false })
            .await
            .unwrap();
        host.lose_writes();
        assert_eq!(
            program.wait(TIMEOUT).and_then(|status| status.code()),
            Some(code),
            "{words:?}: {program}"
        );
        assert!(program.log().contains("lost unflushed writes"), "{program}");
        if words[0] == "claim" {
            assert!(program.output().contains("\"writes_lost\""), "{program}");
            // Check that another node can acquire the LUN, which the `claim` command has left reserved but
            // without an owner (parked).
            host.node(2).acquire().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_are_replayed_after_lun_reopen() {
    let host = Host::new();
    let claim = host.node(1).acquire().await.unwrap();
    // Write beyond the first block, because the target's health monitor would notice if `punch` changed that
    // block.
    write(&claim, 4096, 1).await;
    punch(&host.folder.name("disk.raw"));
    PROGRAMS.ctl(host.target.as_ref().unwrap(), &["lun", "reopen", "0", "--force"]);
    claim.flush().await.unwrap();
    assert_eq!(host.stored(4096), 1);
}

/// Three nodes share the LUN. The second reads an unflushed write of the first, which the target then loses.
/// The third has done no I/O, so its flush succeeds.
#[tokio::test(flavor = "multi_thread")]
async fn flush_fails_after_reading_data_that_target_then_loses() {
    let mut host = Host::new();
    let mut sharers = Vec::new();
    for node in 1..4 {
        sharers.push(host.node(node).mode(Mode::Shared).acquire().await.unwrap());
    }
    write(&sharers[0], 0, 1).await;
    assert_eq!(sharers[1].read(0, 4096).await.unwrap(), vec![1; 4096]);
    host.lose_writes();
    assert_eq!(sharers[1].flush().await.unwrap_err().kind(), ErrorKind::WritesLost);
    sharers[2].flush().await.unwrap();
}

#[test]
fn claim_with_wait_flag_retries_while_lun_is_not_ready() {
    let served = crate::library::serve_with(Folder::new(), &["--allow-faults"]);
    // Fail one PERSISTENT RESERVE OUT with LOGICAL UNIT IS IN PROCESS OF BECOMING READY.
    let unready = ["fault", "error", "2/04/01", "--operation", "0x5f", "--times", "1"];
    PROGRAMS.ctl(&served.target, &unready);
    assert_eq!(run_claim(&served, 1, &["--", "true"]).code(), Some(5));
    PROGRAMS.ctl(&served.target, &unready);
    run_claim(&served, 1, &["--wait", "--", "true"]).expect_success();
}

#[test]
fn claim_ends_when_its_lun_is_removed() {
    for replaced in [false, true] {
        let host = Host::new();
        let mut command = Command::new(PROGRAMS.initiator);
        command.args(["claim", &host.url(), "--json", "--patience", "1", "--state", &host.folder.name("1")]);
        let mut claim = Daemon::start(command.args(["--", "sleep", "600"]));
        claim.wait_for_output(|lines| lines.first().map(drop));
        let ctl = |words: &[&str]| PROGRAMS.ctl(host.target.as_ref().unwrap(), words);
        let other = |name| format!("{},size={SIZE}", host.folder.name(name));
        // Add a second LUN, so that the target still has one after the removal.
        ctl(&["lun", "add", &other("second.raw")]);
        ctl(&["lun", "remove", "0", "--force"]);
        if replaced {
            ctl(&["lun", "add", &other("other.raw"), "--number", "0", "--force"]);
        }
        assert_eq!(claim.wait(TIMEOUT).and_then(|status| status.code()), Some(10), "{claim}");
    }
}

#[test]
fn attach_command_exits_when_image_is_replaced() {
    for paths in [1, 2] {
        let mut host = Host::new();
        let (url, mut command) = (host.url(), Command::new(PROGRAMS.initiator));
        command.args(["attach", &url, "--json", "--state", &host.folder.name("1")]);
        command.args(["--path", &url].repeat(paths - 1)).args(["--", "sleep", "600"]);
        let mut attach = Daemon::start(&mut command);
        attach.wait_for_output(|lines| lines.first().map(drop));
        host.restart(restore);
        assert_eq!(attach.wait(TIMEOUT).and_then(|status| status.code()), Some(6), "{attach}");
    }
}
