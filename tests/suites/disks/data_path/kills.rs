//! Kills `serve` repeatedly under load: acknowledged writes must survive, other sectors must be old or new
//! but never torn, and the image must pass `image check`.
//!
//! SIGKILL leaves the page cache intact, so these tests cannot find a missing sync, unlike the power cut
//! tests in the `images` suite. They find data that was only in process memory, partial block table updates,
//! logs that do not replay, and state that fails to load.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lunkeep_common::name::Isid;
use lunkeep_common::scsi::Lun;
use lunkeep_initiator::iscsi::engine::{Config, Identity, Initiator, LunHandle, Session};
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::report::{long_tier, test_name};
use tokio::runtime::Runtime;
use tokio::sync::Semaphore;

use super::*;

const SECTOR: usize = 512;

/// Number of writers, each with its own part of the disk.
const WRITERS: u64 = 4;

/// Number of sectors per writer. The range spans several image blocks, so that writes keep allocating new
/// blocks.
const PART: u64 = (16 << 20) / SECTOR as u64;

/// The versions that a sector may hold. A version is the number of a write; 0 means never written.
#[derive(Clone, Debug, Default)]
struct Sector {
    /// The number of the last acknowledged write to this sector.
    flushed: u64,
    /// The numbers of later writes that were sent but not acknowledged.
    since: Vec<u64>,
}

/// One writer and its model of the disk.
#[derive(Debug)]
struct Writer {
    first: u64,
    random: Random,
    writes: u64,
    flushes: u64,
    sectors: HashMap<u64, Sector>,
}

/// Generates the data for the given version of sector `lba`.
fn content(lba: u64, version: u64) -> [u8; SECTOR] {
    let mut sector = [0; SECTOR];
    if version != 0 {
        Random::new(lba.rotate_left(32) ^ version).fill(&mut sector);
        sector[..8].copy_from_slice(&version.to_le_bytes());
    }
    sector
}

impl Writer {
    /// Writes a few times and flushes; false if the target is gone.
    async fn write_and_flush(&mut self, lun: &LunHandle) -> bool {
        for _ in 0..self.random.below(12) {
            if !self.write(lun).await {
                return false;
            }
        }
        if lun.flush().await.is_err() {
            return false;
        }
        self.flushes += 1;
        for sector in self.sectors.values_mut() {
            if let Some(last) = sector.since.pop() {
                *sector = Sector { flushed: last, since: Vec::new() };
            }
        }
        true
    }

    /// One write of random offset and length; false if it was not acknowledged.
    async fn write(&mut self, lun: &LunHandle) -> bool {
        let longest = if self.random.one_in(8) { 4096 } else { 64 };
        let count = 1 + self.random.below(longest);
        let lba = self.first + self.random.below(PART - count + 1);
        self.writes += 1;
        let mut data = Vec::new();
        for lba in lba..lba + count {
            data.extend_from_slice(&content(lba, self.writes));
            self.sectors.entry(lba).or_default().since.push(self.writes);
        }
        let done = lun.write(lba, Bytes::from(data), 512).await.is_ok();
        if done {
            (lba..lba + count).for_each(|lba| {
                self.sectors.insert(lba, Sector { flushed: self.writes, since: Vec::new() });
            });
        }
        done
    }

    /// Checks the writer's part of the disk against the model, and updates the model to the sector versions
    /// read.
    async fn verify(&mut self, lun: &LunHandle) {
        const STEP: u32 = 2048;
        for start in (0..PART / u64::from(STEP)).map(|n| self.first + n * u64::from(STEP)) {
            let read = lun.read(start, STEP, 512).await.expect("a read");
            for (found, lba) in read.chunks(SECTOR).zip(start..) {
                let version = u64::from_le_bytes(found[..8].try_into().unwrap());
                let known = self.sectors.get(&lba).cloned().unwrap_or_default();
                assert!(
                    version == known.flushed || known.since.contains(&version),
                    "sector {lba:#x} has version {version}, which is none of {known:?}"
                );
                assert!(found == content(lba, version), "sector {lba:#x} is torn in version {version}");
                self.sectors.insert(lba, Sector { flushed: version, since: Vec::new() });
            }
        }
    }
}

async fn login(target: &Target) -> (Session, LunHandle) {
    let isid = Isid([0x80, 0, 0, 0, 0, 1]);
    let identity = Identity { name: "iqn.2024-01.invalid.lunkeep:kills".parse().unwrap(), isid };
    let portal = target.portal().to_string().parse().unwrap();
    let name = target.iqn().parse().unwrap();
    let session = Initiator::new(Config::new(identity).unwrap()).login(&portal, &name).await.unwrap();
    let lun = session.lun(Lun(0));
    lun.ready().await.unwrap();
    (session, lun)
}

/// Checks the image: it must be clean (exit code 0), or only leak the space of an interrupted allocation (3).
fn check(image: &str) {
    let outcome = PROGRAMS.target(["image", "check", image]);
    assert!(matches!(outcome.code(), Some(0 | 3)), "{outcome}");
}

/// Kills `serve` `times` times while it serves an image that `image create` makes with these arguments.
fn assert_survives_kills(name: &str, arguments: &[&str], differencing: bool, times: u32) {
    let mut random = Random::new(seed(&test_name()));
    let folder = Folder::new();
    let image = folder.name(name);
    PROGRAMS.target([&["image", "create", &image], arguments].concat()).expect_success();
    if differencing {
        PROGRAMS.target(["image", "snapshot", &image]).expect_success();
    }
    let runtime = Runtime::new().unwrap();
    let mut writers: Vec<_> = (0..WRITERS)
        .map(|n| Writer {
            first: n * PART,
            random: Random::new(random.next_u64()),
            writes: 0,
            flushes: 0,
            sectors: HashMap::new(),
        })
        .collect();
    for round in 0..times {
        let target = Target::serve(PROGRAMS, ["--disk", &image]);
        let delay = Duration::from_micros(random.below(150_000));
        writers = runtime.block_on(async {
            let (_session, lun) = login(&target).await;
            let (lun, verified) = (Arc::new(lun), Arc::new(Semaphore::new(0)));
            let tasks: Vec<_> = writers
                .into_iter()
                .map(|mut writer| {
                    let (lun, verified) = (Arc::clone(&lun), Arc::clone(&verified));
                    tokio::spawn(async move {
                        writer.verify(&lun).await;
                        lun.flush().await.expect("a flush");
                        // On a busy host, every kill might otherwise come before the first flush.
                        if round == times / 2 {
                            assert!(writer.write_and_flush(&lun).await, "a write or flush failed");
                        }
                        verified.add_permits(1);
                        while writer.write_and_flush(&lun).await {}
                        writer
                    })
                })
                .collect();
            // Wait until all writers have verified their data. If one fails, this times out, and joining its
            // task reports the failure.
            let all = verified.acquire_many(u32::try_from(WRITERS).unwrap());
            let ready = tokio::time::timeout(TIMEOUT, all).await;
            tokio::time::sleep(delay).await;
            target.kill();
            let mut writers = Vec::new();
            for task in tasks {
                writers.push(task.await.expect("a writer"));
            }
            assert!(ready.is_ok(), "the writers did not verify the disk in time");
            writers
        });
        check(&image);
    }
    let target = Target::serve(PROGRAMS, ["--disk", &image]);
    runtime.block_on(async {
        let (session, lun) = login(&target).await;
        for writer in &mut writers {
            writer.verify(&lun).await;
        }
        drop(lun);
        session.logout().await.unwrap();
    });
    target.stop();
    check(&image);
    let (writes, flushes) =
        writers.iter().fold((0, 0), |(w, f), writer| (w + writer.writes, f + writer.flushes));
    println!("{times} kills, {writes} writes, {flushes} flushes");
    assert!(flushes > 0, "the workload completed no flush");
}

/// Returns `all` in the long tier, and `quick` otherwise.
fn kill_count(quick: u32, all: u32) -> u32 {
    if long_tier() { all } else { quick }
}

#[test]
fn vhdx_writes_survive_kills() {
    assert_survives_kills("disk.vhdx", &["--size", "64M", "--block-size", "1M"], false, kill_count(4, 300));
}

#[test]
fn differencing_vhdx_writes_survive_kills() {
    assert_survives_kills("disk.vhdx", &["--size", "64M", "--block-size", "1M"], true, kill_count(4, 300));
}

#[test]
fn vhd_writes_survive_kills() {
    assert_survives_kills("disk.vhd", &["--size", "64M", "--block-size", "512K"], false, kill_count(3, 100));
}

#[test]
fn differencing_vhd_writes_survive_kills() {
    assert_survives_kills("disk.vhd", &["--size", "64M", "--block-size", "512K"], true, kill_count(3, 100));
}

#[test]
fn writes_survive_kill_if_sidecar_cannot_be_created() {
    let folder = Folder::new();
    for name in ["disk.vhdx", "disk.vhd"] {
        let image = folder.name(name);
        PROGRAMS.target(["image", "create", &image, "--size", "64M"]).expect_success();
        let inode = std::os::unix::fs::MetadataExt::ino(&std::fs::metadata(&image).unwrap());
        let serve = || {
            let target = Target::serve(PROGRAMS, ["--disk", &image]);
            let peer = target.login(1);
            (target, peer)
        };
        let (target, mut peer) = serve();
        // Put a directory at the sidecar's path, so that even root cannot write the sidecar.
        let sidecar = folder.file(&format!(".lunkeep-open-{inode}"));
        std::fs::create_dir(&sidecar).unwrap();
        assert_eq!(peer.write_blocks(0, 9, &content(9, 1), SECTOR).status, 0);
        target.kill();
        std::fs::remove_dir(sidecar).unwrap();
        let (target, mut peer) = serve();
        assert!(peer.read_blocks(0, 9, 1, 512).data == content(9, 1), "{name}");
        drop(peer);
        target.stop();
    }
}

/// Block table updates are cached in memory. They must reach the image without a flush, because an initiator
/// might not flush until after it has reconnected.
#[test]
fn unflushed_writes_survive_kill_after_idle_period() {
    let folder = Folder::new();
    let runtime = Runtime::new().unwrap();
    for name in ["disk.vhdx", "disk.vhd"] {
        let (image, parent) = (folder.name(name), folder.name(&format!("parent-{name}")));
        PROGRAMS.target(["image", "create", &parent, "--size", "64M"]).expect_success();
        PROGRAMS.target(["image", "create", &image, "--parent", &parent]).expect_success();
        // Each attempt allocates a new block and waits longer before the kill.
        let survives = (0..6).any(|attempt| {
            let lba = attempt * PART / 4;
            let serve = || Target::serve(PROGRAMS, ["--disk", &image]);
            let target = serve();
            runtime.block_on(async {
                let (_session, lun) = login(&target).await;
                lun.write(lba, Bytes::copy_from_slice(&content(lba, 1)), 512).await.unwrap();
                tokio::time::sleep(Duration::from_secs(1 << attempt)).await;
            });
            target.kill();
            let target = serve();
            let read = runtime.block_on(async { login(&target).await.1.read(lba, 1, 512).await.unwrap() });
            target.stop();
            read[..] == content(lba, 1)
        });
        assert!(survives, "{name}");
    }
}
