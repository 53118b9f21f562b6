//! Tests of write replay under an exclusive claim: the simulation with stricter checks, and scripted
//! scenarios.

use std::collections::HashMap;
use std::time::Instant;

use bytes::Bytes;
use lunkeep_common::scsi::{Asc, Cdb, Sense, SenseKey, Status};

use super::super::{ClaimKind, Ended, Reaction, RequestId, RetryQueue};
use super::medium::{self, BLOCK, BLOCKS, Device};
use super::oracle::written_blocks;
use super::world::{self, Faults, Without, World};
use super::{FAULTS, LOSSES, Safeguard, broken, seeds};
use crate::block::io::{Cause, Event, Io, IoError};
use crate::iscsi::commands::{Completion, Transfer};
use crate::limits::REPLAY_ENTRY_LEN;

const CRASHES: Faults = Faults { restart: 12, ..FAULTS };

/// Tracks the acknowledged and the durable value of each block, to detect stale reads and lost writes. Each
/// write stores a larger number, so a smaller value is older.
#[derive(Debug, Default)]
pub(super) struct ReplayChecker {
    acknowledged: [u64; BLOCKS],
    durable: [u64; BLOCKS],
    /// The pending requests, each with a copy of `acknowledged` from when it was submitted.
    pending: HashMap<RequestId, (Io, [u64; BLOCKS])>,
    violations: Vec<&'static str>,
}

impl ReplayChecker {
    pub(super) fn submitted(&mut self, id: RequestId, io: &Io) {
        self.pending.insert(id, (io.clone(), self.acknowledged));
    }

    pub(super) fn completed(&mut self, id: RequestId, result: &Result<Bytes, IoError>) {
        let Some((io, before)) = self.pending.remove(&id) else { return };
        match (&io, result) {
            (_, Err(IoError { cause: Cause::CacheLost, .. })) => self.violations.push("a loss was reported"),
            (_, Err(IoError { cause: Cause::ClaimLost(_), .. })) => self.violations.push("a false witness"),
            (Io::Read { offset, .. }, Ok(data)) => {
                let floors = &before[usize::try_from(*offset).unwrap() / BLOCK..];
                let values = data.chunks(BLOCK).map(|block| u64::from_be_bytes(block.try_into().unwrap()));
                if values.zip(floors).any(|(value, floor)| value < *floor) {
                    self.violations.push("stale read");
                }
            }
            (Io::Flush, Ok(_)) => {
                self.durable
                    .iter_mut()
                    .zip(before)
                    .for_each(|(durable, value)| *durable = value.max(*durable));
            }
            (_, Ok(_)) => {
                for (block, value) in written_blocks(&io) {
                    self.acknowledged[block] = value;
                    if io.is_durable() {
                        self.durable[block] = value;
                    }
                }
            }
            _ => {}
        }
    }

    /// Checks that no flushed write is missing from the device, or would be missing after a cache loss. Runs
    /// after every simulation step, even during a replay, because another node could take over the LUN at any
    /// time.
    pub(super) fn check_storage(&mut self, device: &Device) {
        if (0..BLOCKS).any(|block| device.now[block].0.min(device.durable[block].0) < self.durable[block]) {
            self.violations.push("flushed write lost");
        }
    }
}

fn simulate(seed: u64, faults: Faults, without: Without) -> (World, Vec<&'static str>) {
    let mut world = World::new(seed, faults, without, 120);
    // A third of the runs have a tiny replay buffer, which is always full.
    world.claim(if seed.is_multiple_of(3) { 4 * REPLAY_ENTRY_LEN } else { 1 << 20 });
    world.run();
    let mut violations = world.replay_checker.take().unwrap().violations;
    violations.dedup();
    (world, violations)
}

#[test]
fn target_crashes_lose_no_acknowledged_writes() {
    let (mut done, mut interrupted) = (0, 0);
    for faults in [CRASHES, LOSSES] {
        for seed in seeds() {
            let (world, violations) = simulate(seed, faults, Without::Nothing);
            let hangs = world.oracle.wrong.iter().any(|wrong| wrong.contains("never answered"));
            assert!(violations.is_empty() && !hangs, "LUNKEEP_SEED={seed}: {violations:?}, hangs: {hangs}");
            done += world.oracle.done;
            interrupted += world.interrupted_replays;
        }
    }
    assert!(done > 20_000 && interrupted > 100, "{done} requests, {interrupted} interrupted replays");
}

#[test]
fn simulation_fails_with_any_one_safeguard_disabled() {
    for (safeguard, faults, violation) in [
        (Safeguard::Sessions, CRASHES, "flushed write lost"),
        (Safeguard::Supersede, CRASHES, "flushed write lost"),
        (Safeguard::Covers, CRASHES, "flushed write lost"),
        (Safeguard::Resend, LOSSES, "stale read"),
        (Safeguard::Hold, CRASHES, "stale read"),
    ] {
        let shows = |seed| simulate(seed, faults, Without::Safeguard(safeguard)).1.contains(&violation);
        assert!((1..2000).any(shows), "no {violation} without {safeguard:?}");
    }
}

/// A test fixture: the retry queue of an exclusively claimed LUN, whose commands the test completes one by
/// one.
struct Claim {
    core: RetryQueue,
    now: Instant,
    last: u64,
    /// The simulated device's contents, from which reads are served.
    blocks: HashMap<u64, Bytes>,
}

impl Claim {
    fn new(limit: u64) -> Self {
        let mut shape = world::shape();
        (shape.geometry.unmap, shape.unmap_blocks_max) = (true, 16);
        let mut core = RetryQueue::new(world::LIMITS, shape);
        core.begin_claim(ClaimKind::Exclusive { replay_buffer: limit, checks_content: false });
        Self { core, now: Instant::now(), last: 0, blocks: HashMap::new() }
    }

    /// Creates the test fixture with one unflushed write, to block 0.
    fn dirty() -> Self {
        let mut claim = Self::new(1 << 20);
        assert_eq!(claim.run(write(0, 1)), ["write 1"]);
        claim
    }

    fn submit(&mut self, io: Io) {
        self.last += 1;
        self.core.submit(RequestId(self.last), io, self.now);
    }

    /// Completes all commands one at a time, and returns their names. `status` maps a command's name to the
    /// sense data to fail it with, or to `None` for GOOD.
    fn serve(&mut self, status: impl Fn(&str) -> Option<Sense>) -> Vec<String> {
        let mut log = Vec::new();
        while let Some((command, name, request)) = self.core.poll_command(self.now) {
            let good = || {
                let data = match (Cdb::parse(&request.cdb).unwrap().1, &request.transfer) {
                    (Cdb::Read(read), _) => self.blocks.get(&read.lba).cloned().or(Some(vec![0; 8].into())),
                    (Cdb::Write(write), Transfer::Out(data)) => {
                        self.blocks.insert(write.lba, data.clone()).and(None)
                    }
                    _ => None,
                };
                Completion { data: data.unwrap_or_default(), ..medium::status(Status::Good) }
            };
            let completion = status(name).map_or_else(good, |sense| medium::check(&sense));
            self.core.handle_end(command, Ended::Completed(completion), self.now);
            log.push(match request.transfer {
                Transfer::Out(data) if name == "write" => format!("write {}", data[0]),
                _ => name.to_owned(),
            });
            assert!(log.len() < 100, "{log:?}");
        }
        log
    }

    fn run(&mut self, io: Io) -> Vec<String> {
        self.submit(io);
        self.serve(|_| None)
    }

    fn reconnect(&mut self) {
        self.core.handle_down(broken(), self.now);
        self.core.handle_up(self.core.shape().clone(), self.now);
    }

    fn last_error(&mut self) -> Option<Cause> {
        std::iter::from_fn(|| self.core.poll_answer()).last().unwrap().1.err().map(|error| error.cause)
    }
}

fn write(block: u64, value: u8) -> Io {
    Io::Write { offset: block * 8, data: vec![value; 8].into(), force_unit_access: false }
}

fn medium_error() -> Sense {
    Sense::new(SenseKey::MediumError, Asc::WRITE_ERROR)
}

#[test]
fn only_the_latest_write_to_each_block_is_replayed() {
    let mut claim = Claim::dirty();
    (0..4).for_each(|block| drop(claim.run(write(block, 2))));
    claim.run(Io::Unmap { ranges: std::iter::once(8..16).collect() });
    claim.run(Io::WriteZeroes { offset: 16, len: 8, may_unmap: false, force_unit_access: false });
    claim.run(Io::Write { offset: 24, data: vec![3; 8].into(), force_unit_access: true });
    claim.reconnect();
    assert_eq!(claim.run(write(9, 4)), ["read", "write 2", "unmap", "write zeroes", "flush", "write 4"]);
}

/// Also checks that a later reconnect replays neither the flushed write nor the COMPARE AND WRITE.
#[test]
fn overlapping_writes_are_flushed_before_compare_and_write() {
    let mut claim = Claim::dirty();
    let compare = Io::CompareAndWrite { offset: 0, expected: vec![1; 8].into(), data: vec![2; 8].into() };
    assert_eq!(claim.run(compare), ["flush", "compare and write"]);
    claim.reconnect();
    assert!(claim.serve(|_| None).is_empty());
}

/// Writes and flushes blocks 0 and 1, and overwrites block 1. Then erases the device and reconnects, to
/// simulate a restore from backup during an outage.
fn restored(limit: u64, without: Option<Safeguard>) -> Claim {
    let mut claim = Claim::new(limit);
    claim.core.without = without;
    for io in [write(0, 1), write(1, 1), Io::Flush, write(1, 2)] {
        claim.run(io);
    }
    claim.blocks.clear();
    claim.reconnect();
    claim
}

#[test]
fn requests_fail_if_lun_was_restored_from_backup_during_outage() {
    for limit in [0, 1 << 20] {
        let mut claim = restored(limit, None);
        assert_eq!(claim.run(Io::Read { offset: 0, len: 8 }), ["read"]);
        assert!(matches!(claim.last_error(), Some(Cause::ClaimLost(_))));
        let sense = Sense::unit_attention(Asc::MEDIUM_MAY_HAVE_CHANGED);
        assert_eq!(claim.core.poll_event(), Some(Event::WriteLost { sense }));
        // Requests must keep failing even if I/O is resumed. A reservation check that began before the
        // restore was detected could resume it.
        claim.core.resume(None);
        assert!(claim.run(write(2, 3)).is_empty());
        assert!(matches!(claim.last_error(), Some(Cause::ClaimLost(_))));
        claim.core.begin_claim(ClaimKind::Exclusive { replay_buffer: limit, checks_content: false });
        claim.core.resume(None);
        assert_eq!(claim.run(write(2, 3)), ["write 3"]);
    }
    let mut control = restored(1 << 20, Some(Safeguard::Witnesses));
    assert_eq!(control.run(Io::Read { offset: 0, len: 8 }), ["write 2", "flush", "read"]);
    assert!(control.last_error().is_none());
}

#[test]
fn io_errors_are_not_mistaken_for_a_restore_from_backup() {
    let mut claim = Claim::dirty();
    claim.run(write(1, 1));
    claim.run(Io::Flush);
    claim.submit(write(0, 2));
    claim.serve(|_| Some(medium_error()));
    claim.blocks.clear();
    claim.reconnect();
    claim.submit(write(2, 3));
    assert_eq!(claim.serve(|name| (name == "read").then(medium_error)), ["read", "write 3"]);
}

#[test]
fn new_lun_owner_flushes_before_its_first_read() {
    for (limit, fails) in [(0, false), (1 << 20, false), (1 << 20, true)] {
        let mut claim = Claim::new(limit);
        claim.submit(Io::Read { offset: 0, len: 8 });
        assert_eq!(claim.serve(|name| (fails && name == "flush").then(medium_error)), ["flush", "read"]);
        assert_eq!(claim.run(Io::Read { offset: 0, len: 8 }), ["read"]);
    }
}

#[test]
fn flush_fails_if_block_size_change_prevents_write_replay() {
    let mut claim = Claim::dirty();
    claim.reconnect();
    let mut shape = claim.core.shape().clone();
    shape.geometry.block_len *= 2;
    claim.core.handle_shape(shape);
    assert!(claim.run(Io::Flush).is_empty());
    assert!(matches!(claim.last_error(), Some(Cause::CacheLost)));
}

#[test]
fn read_that_completes_after_node_is_fenced_is_discarded() {
    let mut claim = Claim::dirty();
    claim.run(Io::Flush);
    claim.core.set_policy(Some(Box::new(|_| Reaction::Hold)));
    claim.submit(Io::Read { offset: 0, len: 8 });
    let (read, ..) = claim.core.poll_command(claim.now).unwrap();
    claim.core.handle_sense(Sense::unit_attention(Asc::REGISTRATIONS_PREEMPTED), None, claim.now);
    let data = Completion { data: vec![9; 8].into(), ..medium::status(Status::Good) };
    claim.core.handle_end(read, Ended::Completed(data), claim.now);
    claim.core.fail(Cause::ClaimLost(String::new()), claim.now);
    assert!(matches!(claim.last_error(), Some(Cause::ClaimLost(_))));
}

#[test]
fn writes_wait_while_replay_buffer_is_full() {
    let mut claim = Claim::new(4 * REPLAY_ENTRY_LEN);
    (0..9).for_each(|block| claim.submit(write(block, 1)));
    let sent: Vec<_> = std::iter::from_fn(|| claim.core.poll_command(claim.now)).collect();
    // Expect the four writes that fit in the replay buffer, plus the flush that a new LUN owner sends to make
    // the previous owner's writes durable.
    let count = |wanted| sent.iter().filter(|(_, name, _)| *name == wanted).count();
    assert_eq!((count("write"), count("flush"), sent.len()), (4, 1, 5));
    for (command, ..) in sent {
        claim.core.handle_end(command, Ended::Completed(medium::status(Status::Good)), claim.now);
    }
    let log = claim.serve(|_| None);
    assert_eq!((&*log[0], log.iter().filter(|name| *name == "write 1").count()), ("flush", 5));
}

#[test]
fn writes_are_not_replayed_after_lun_ownership_was_lost() {
    let mut claim = Claim::dirty();
    claim.reconnect();
    claim.core.fail(Cause::ClaimLost(String::new()), claim.now);
    claim.core.begin_claim(ClaimKind::Exclusive { replay_buffer: 1 << 20, checks_content: false });
    claim.core.resume(None);
    assert_eq!(claim.run(Io::Flush), ["flush"]);
}

#[test]
fn flush_reports_cache_loss_after_medium_change() {
    let mut claim = Claim::dirty();
    claim.core.handle_sense(Sense::unit_attention(Asc::MEDIUM_MAY_HAVE_CHANGED), None, claim.now);
    claim.core.confirm_identity();
    assert!(claim.run(Io::Flush).is_empty());
    assert!(matches!(claim.last_error(), Some(Cause::CacheLost)));
}

#[test]
fn writes_are_replayed_before_a_failed_flush_is_retried() {
    let (mut claim, first) = (Claim::dirty(), std::cell::Cell::new(true));
    claim.submit(Io::Flush);
    assert_eq!(claim.serve(|_| first.take().then(medium_error)), ["flush", "write 1", "flush", "flush"]);
    assert!(claim.last_error().is_none());
}

#[test]
fn flush_reports_cache_loss_if_write_replay_fails() {
    for failing in ["write", "flush"] {
        let mut claim = Claim::dirty();
        claim.reconnect();
        claim.submit(Io::Flush);
        claim.serve(|name| (name == failing).then(medium_error));
        assert!(matches!(claim.last_error(), Some(Cause::CacheLost)), "{failing}");
        assert_eq!(claim.core.poll_event(), Some(Event::WriteLost { sense: medium_error() }));
    }
}

#[test]
fn requests_do_not_time_out_during_a_slow_replay() {
    let mut claim = Claim::dirty();
    for block in [2, 4] {
        claim.run(write(block, 1));
    }
    claim.reconnect();
    claim.submit(write(1, 2));
    // Each command takes half the request timeout, so the whole replay takes twice the timeout.
    for expected in ["write", "write", "write", "flush"] {
        let (command, name, _) = claim.core.poll_command(claim.now).unwrap();
        assert_eq!(name, expected);
        claim.now += world::LIMITS.request / 2;
        claim.core.handle_time(claim.now);
        claim.core.handle_end(command, Ended::Completed(medium::status(Status::Good)), claim.now);
    }
    assert_eq!(claim.serve(|_| None), ["write 2"]);
    assert!(claim.last_error().is_none());
}

#[test]
fn draining_the_queue_flushes_cached_writes() {
    let mut claim = Claim::dirty();
    claim.core.drain();
    assert!(!claim.core.is_drained());
    assert_eq!(claim.serve(|_| None), ["flush"]);
    assert!(claim.core.is_drained());
}
