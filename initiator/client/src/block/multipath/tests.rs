//! Randomised simulations: paths fail and recover, old writes linger in the network, and the device restarts.
//!
//! A simulated path models only session reinstatement. The network delivers its commands in any order and at
//! any time, even after a disconnect. Only a new session of the same initiator port ends them at the target.

mod flushes;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use lunkeep_common::scsi::{Sense, Status};

use super::super::{Cause, Io, IoError, Outcome};
use super::core::{Access, Action, Core, Policy, RequestId, Safeguard};
use crate::block::io::is_restart;
use crate::random::Random;
use bytes::Bytes;
use lunkeep_common::scsi::{Asc, SenseKey};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Faults injected in addition to network faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Faults {
    Nothing,
    /// One path opens later than the others.
    Late,
    /// One path opens later than the others, and the device also restarts.
    Restarts,
}

const BLOCKS: usize = 6;
const PATHS: usize = 3;

/// The blocks of a write.
fn blocks(io: &Io) -> Range<usize> {
    let bytes = io.changes().into_iter().next().unwrap_or_default();
    usize::try_from(bytes.start).unwrap()..usize::try_from(bytes.end).unwrap()
}

/// A command in the network, tagged with its session number.
struct Command {
    session: u64,
    id: RequestId,
    io: Io,
}

#[derive(Default)]
struct Path {
    /// The current session number as seen by the initiator. `target_session` is the number that the target
    /// sees.
    session: u64,
    target_session: u64,
    up: bool,
    standby: bool,
    /// The device has restarted, and this path has not yet received the unit attention.
    restarted: bool,
    jobs: BTreeMap<RequestId, Io>,
    network: Vec<Command>,
    replies: Vec<(u64, RequestId, Result<Bytes, IoError>)>,
}

#[derive(Default)]
struct Block {
    /// The values written, in order. The last is current.
    history: Vec<u64>,
    /// The length of the durable prefix of `history`.
    durable: usize,
}

struct Submitted {
    io: Io,
    /// The oldest data that a read may return: for each block, the 1-based position in `history` of the last
    /// write that was acknowledged before this request was submitted.
    fresh: Vec<usize>,
    /// Writes that were acknowledged but unflushed when this request was submitted.
    unflushed: BTreeSet<u64>,
}

struct World {
    random: Random,
    core: Core,
    paths: Vec<Path>,
    blocks: Vec<Block>,
    open: BTreeMap<RequestId, Submitted>,
    /// For each block, the position (from 1) in its write history of the last acknowledged write.
    answered: Vec<usize>,
    /// Value and blocks of each acknowledged, unflushed write.
    unflushed: BTreeMap<u64, Range<usize>>,
    next: u64,
    restarts: bool,
    epoch: Instant,
    log: Vec<String>,
    flushes: usize,
    errors: usize,
    violation: Option<String>,
}

impl World {
    fn new(seed: u64, policy: Policy, without: Option<Safeguard>, faults: Faults) -> Self {
        let mut core = Core::new(policy, PATHS, Duration::from_secs(60));
        core.handle_volatile_cache();
        core.without = without;
        let blocks = (0..BLOCKS).map(|_| Block { history: vec![0], durable: 1 }).collect();
        let mut world = Self {
            random: Random(seed),
            core,
            paths: (0..PATHS).map(|_| Path::default()).collect(),
            blocks,
            open: BTreeMap::new(),
            answered: vec![1; BLOCKS],
            unflushed: BTreeMap::new(),
            next: 1,
            restarts: faults == Faults::Restarts,
            epoch: Instant::now(),
            log: Vec::new(),
            flushes: 0,
            errors: 0,
            violation: None,
        };
        for path in 0..PATHS {
            if faults != Faults::Nothing && path == 1 {
                // Open this path later, and make it report a device restart then. This mimics the real
                // driver, which has to assume a restart because opening a path consumes its unit attentions.
                world.paths[path].restarted = true;
            } else {
                world.renew(path);
            }
        }
        world
    }

    fn violated(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }

    fn submit(&mut self) {
        let (id, at) = (self.next, self.random.index(BLOCKS));
        self.next += 1;
        let io = match self.random.index(8) {
            0 => Io::Flush,
            1 | 2 => Io::Read { offset: at as u64, len: 1 },
            // A write stores its id in each of its blocks.
            _ => {
                let len = 1 + self.random.index(3.min(BLOCKS - at));
                let data = Bytes::from_static(&b"..."[..len]);
                Io::Write { offset: at as u64, data, force_unit_access: false }
            }
        };
        self.log.push(format!("submit {id} {io:?}"));
        let unflushed = self.unflushed.keys().copied().collect();
        self.open.insert(id, Submitted { io: io.clone(), fresh: self.answered.clone(), unflushed });
        self.core.submit(id, io, self.epoch);
        self.act();
    }

    fn act(&mut self) {
        while let Some(action) = self.core.poll_action() {
            match action {
                Action::Send { path, id, io } => {
                    self.log.push(format!("send {id} over {path}"));
                    let path = &mut self.paths[path];
                    path.jobs.insert(id, io.clone());
                    if path.up {
                        path.network.push(Command { session: path.session, id, io });
                    }
                }
                Action::Recall { path, id } => {
                    self.log.push(format!("recall {id} from {path}"));
                    // Forget the request, but leave its commands in the network, where they may still reach
                    // the target.
                    self.paths[path].jobs.remove(&id);
                }
                Action::Answer { id, result } => self.answer(id, result),
            }
        }
    }

    /// Delivers a random command from the network to the target.
    fn land(&mut self, path: usize) {
        // Commands of a disconnected path arrive late, if at all.
        if self.paths[path].network.is_empty() || !self.paths[path].up && self.random.index(8) > 0 {
            return;
        }
        let index = self.random.index(self.paths[path].network.len());
        let Command { session, id, io } = self.paths[path].network.swap_remove(index);
        if session != self.paths[path].target_session {
            return;
        }
        self.log.push(format!("land {id} over {path}"));
        let standby = self.paths[path].standby;
        let result = if standby { Err(self.refuse(id, &io)) } else { Ok(self.apply(id, &io)) };
        self.paths[path].replies.push((session, id, result));
    }

    /// Rejects a command on an unusable path. A write may still be applied, to simulate a request that was
    /// split into several commands and partly executed.
    fn refuse(&mut self, id: RequestId, io: &Io) -> IoError {
        let begun = io.changes_data() && self.random.index(2) == 0;
        if begun {
            self.apply(id, io);
        }
        let outcome = if begun { Outcome::Unknown } else { Outcome::NotDone };
        refused(io.name(), outcome, self.random.index(2) == 0)
    }

    fn apply(&mut self, id: RequestId, io: &Io) -> Bytes {
        match io {
            Io::Read { offset, .. } => {
                let block = &self.blocks[usize::try_from(*offset).unwrap()];
                return Bytes::copy_from_slice(&block.history.last().unwrap().to_be_bytes());
            }
            Io::Write { .. } => {
                for at in blocks(io) {
                    match self.blocks[at].history.last() {
                        Some(last) if *last == id => {}
                        Some(last) if *last > id => {
                            self.violated(format!("write {id} of block {at} landed on top of a newer one"));
                        }
                        _ => self.blocks[at].history.push(id),
                    }
                }
            }
            _ => self.blocks.iter_mut().for_each(|block| block.durable = block.history.len()),
        }
        Bytes::new()
    }

    fn reply(&mut self, path: usize) {
        let model = &mut self.paths[path];
        if model.replies.is_empty() {
            return;
        }
        let index = self.random.index(model.replies.len());
        let (session, id, result) = model.replies.swap_remove(index);
        if session == model.session && model.up && model.jobs.remove(&id).is_some() {
            self.core.handle_answer(path, id, result);
            self.act();
        }
    }

    /// Abandons a random request, as a caller would by dropping it.
    fn abandon(&mut self) {
        let index = self.random.index(self.open.len().max(1));
        let Some(&id) = self.open.keys().nth(index) else { return };
        self.log.push(format!("abandon {id}"));
        self.core.abandon(id);
        self.act();
    }

    fn cut(&mut self, path: usize) {
        self.log.push(format!("cut {path}"));
        self.paths[path].up = false;
        self.core.handle_down(path, "cut".into());
        self.act();
    }

    /// The target requests a logout, and the path flushes before complying.
    fn leave(&mut self, path: usize) {
        let model = &self.paths[path];
        if model.target_session != model.session || !model.jobs.is_empty() || !model.replies.is_empty() {
            return;
        }
        self.log.push(format!("leave {path}"));
        self.blocks.iter_mut().for_each(|block| block.durable = block.history.len());
        self.core.handle_path_flushed(path);
        self.cut(path);
    }

    /// Reconnects the path, which ends its old session at the target.
    fn renew(&mut self, path: usize) {
        self.log.push(format!("renew {path}"));
        let model = &mut self.paths[path];
        model.session += 1;
        model.target_session = model.session;
        model.replies.clear();
        model.up = true;
        let session = model.session;
        let again = model.jobs.iter().map(|(id, io)| Command { session, id: *id, io: io.clone() });
        model.network.extend(again.collect::<Vec<_>>());
        let restarted = std::mem::take(&mut model.restarted);
        self.core.handle_up(path, Access::Optimized);
        self.act();
        if restarted {
            self.core.handle_restart(path);
        }
    }

    /// Fails the requests of a disconnected path, as if its path timeout had expired.
    fn give_up(&mut self, path: usize) {
        if self.paths[path].up {
            return;
        }
        for (id, io) in std::mem::take(&mut self.paths[path].jobs) {
            self.log.push(format!("{path} gives {id} up"));
            let sent = self.paths[path].network.iter().any(|command| command.id == id);
            let outcome = if io.changes_data() && sent { Outcome::Unknown } else { Outcome::NotDone };
            let cause = Cause::Lost(Arc::new(std::io::Error::other("cut")));
            self.core.handle_answer(path, id, Err(IoError { request: io.name(), outcome, cause }));
            self.act();
        }
    }

    /// Times out a random request on `path`: aborts it at the target, then fails it.
    fn expire(&mut self, path: usize) {
        let model = &mut self.paths[path];
        let index = self.random.index(model.jobs.len().max(1));
        let Some(&id) = model.jobs.keys().nth(index) else { return };
        if !model.up || model.target_session != model.session {
            return;
        }
        self.log.push(format!("{id} is aborted over {path}"));
        model.network.retain(|command| command.id != id);
        let request = model.jobs.remove(&id).unwrap().name();
        let error = IoError { request, outcome: Outcome::Unknown, cause: Cause::Deadline };
        self.core.handle_answer(path, id, Err(error));
        self.act();
    }

    /// The device restarts, losing all sessions and the cached writes of some blocks.
    fn restart(&mut self) {
        self.log.push("restart".into());
        for at in 0..BLOCKS {
            if self.random.index(2) == 0 {
                let durable = self.blocks[at].durable;
                self.blocks[at].history.truncate(durable);
            }
            let landed = self.blocks[at].history.len();
            self.blocks[at].durable = landed;
            self.answered[at] = self.answered[at].min(landed);
            self.open.values_mut().for_each(|open| open.fresh[at] = open.fresh[at].min(landed));
        }
        for path in 0..PATHS {
            let model = &mut self.paths[path];
            (model.target_session, model.restarted) = (0, true);
            // Report the disconnect only half of the time, because the initiator may not notice it
            // immediately.
            if self.random.index(2) == 0 {
                self.cut(path);
            }
        }
    }

    fn answer(&mut self, id: RequestId, result: Result<Bytes, IoError>) {
        self.log.push(format!("answer {id} {}", if result.is_ok() { "ok" } else { "error" }));
        let submitted = self.open.remove(&id).unwrap();
        if let Err(error) = &result
            && self.random.index(4) == 0
        {
            return self.core.handle_undelivered(error);
        }
        match (&submitted.io, result) {
            (Io::Read { offset, .. }, Ok(data)) => {
                let at = usize::try_from(*offset).unwrap();
                let value = u64::from_be_bytes(data[..].try_into().unwrap());
                let landed = self.blocks[at].history.iter().position(|other| *other == value);
                if landed.is_some_and(|landed| landed + 1 < submitted.fresh[at]) {
                    self.violated(format!("read {id} of block {at} brought {value}, which is old"));
                }
            }
            (io @ Io::Write { .. }, Ok(_)) => {
                for at in blocks(io) {
                    match self.blocks[at].history.iter().position(|other| *other == id) {
                        Some(landed) => self.answered[at] = self.answered[at].max(landed + 1),
                        None if self.restarts => {}
                        None => self.violated(format!("write {id} was answered and never landed")),
                    }
                }
                self.unflushed.insert(id, blocks(io));
            }
            (Io::Flush, Ok(_)) => {
                self.flushes += 1;
                for write in submitted.unflushed {
                    let written = self.unflushed.remove(&write).unwrap_or_default();
                    let lost = |block: &Block| !block.history[..block.durable].contains(&write);
                    if self.blocks[written].iter().any(lost) {
                        self.violated(format!("flush {id} was answered, and write {write} is lost"));
                    }
                }
            }
            (Io::Flush, Err(error)) => {
                self.errors += 1;
                if matches!(error.cause, Cause::CacheLost) {
                    if !self.restarts {
                        self.violated(format!("flush {id} was told of a loss, and nothing is lost"));
                    }
                    self.unflushed.clear();
                    self.open.values_mut().for_each(|open| open.unflushed.clear());
                }
            }
            (_, Err(_)) => self.errors += 1,
            other => panic!("{other:?}"),
        }
    }

    fn run(mut self, steps: usize) -> Result<(usize, usize), String> {
        for _ in 0..steps {
            let path = self.random.index(PATHS);
            match self.random.index(63) {
                0..20 if self.open.len() < 8 => self.submit(),
                20..35 => self.land(path),
                35..50 => self.reply(path),
                50..53 if self.paths[path].up => self.cut(path),
                53..55 if !self.paths[path].up => self.renew(path),
                55..58 => self.give_up(path),
                58 => {
                    let standby = self.random.index(2) == 0;
                    self.paths[path].standby = standby;
                    if !standby {
                        self.core.handle_access(path, Access::Optimized);
                        self.act();
                    }
                }
                59 if self.restarts && self.random.index(3) == 0 => self.restart(),
                60 => self.abandon(),
                61 if self.restarts && self.paths[path].up => self.leave(path),
                62 => self.expire(path),
                _ => {}
            }
            if let Some(violation) = self.violation.take() {
                return Err(format!("{violation}\n{}", self.log.join("\n")));
            }
        }
        // Restore all paths. Every request must then complete.
        for path in 0..PATHS {
            self.paths[path].standby = false;
            self.renew(path);
        }
        for _ in 0..10_000 {
            (0..PATHS).for_each(|path| {
                self.land(path);
                self.reply(path);
            });
            if self.open.is_empty() {
                break;
            }
        }
        if let Some(violation) = self.violation.take() {
            return Err(format!("{violation}\n{}", self.log.join("\n")));
        }
        assert!(
            self.open.is_empty() && self.core.len() == 0,
            "left over: {:?}\n{}",
            self.core,
            self.log.join("\n")
        );
        Ok((self.flushes, self.errors))
    }
}

const POLICIES: [Policy; 3] = [Policy::LeastQueue, Policy::RoundRobin, Policy::Failover];

/// Runs simulations until one fails, and returns its log.
fn first_failure(without: Option<Safeguard>, faults: Faults) -> Option<String> {
    (0..1500).zip(POLICIES.into_iter().cycle()).find_map(|(seed, policy)| {
        let log = World::new(seed, policy, without, faults).run(600).err()?;
        Some(format!("seed {seed}: {log}"))
    })
}

fn assert_no_failure(faults: Faults) {
    let failure = first_failure(None, faults);
    assert!(failure.is_none(), "{}", failure.unwrap_or_default());
}

#[test]
fn network_faults_do_not_cause_stale_writes_or_reads() {
    assert_no_failure(Faults::Nothing);
}

#[test]
fn path_that_opens_late_causes_no_false_report_of_lost_writes() {
    assert_no_failure(Faults::Late);
}

#[test]
fn flush_reports_writes_lost_in_a_restart() {
    assert_no_failure(Faults::Restarts);
}

#[test]
fn simulation_fails_with_any_one_safeguard_disabled() {
    for (safeguard, faults) in [
        (Safeguard::Stay, Faults::Nothing),
        (Safeguard::Order, Faults::Nothing),
        (Safeguard::Pin, Faults::Nothing),
        (Safeguard::Verify, Faults::Restarts),
    ] {
        let failure = first_failure(Some(safeguard), faults);
        assert!(failure.is_some(), "no simulation failed with {safeguard:?} disabled");
    }
}

fn world(policy: Policy) -> World {
    World::new(1, policy, None, Faults::Nothing)
}

/// Submits `requests` reads and returns the path chosen for each.
fn read_paths(core: &mut Core, requests: usize) -> Vec<usize> {
    let first = 1000 + u64::try_from(core.len()).unwrap();
    let mut paths = Vec::new();
    for id in first..first + requests as u64 {
        core.submit(id, Io::Read { offset: 0, len: 1 }, Instant::now());
        while let Some(action) = core.poll_action() {
            if let Action::Send { path, .. } = action {
                paths.push(path);
            }
        }
    }
    paths
}

#[test]
fn each_path_selection_policy_picks_the_expected_paths() {
    assert_eq!(read_paths(&mut world(Policy::RoundRobin).core, 4), [0, 1, 2, 0]);
    assert_eq!(read_paths(&mut world(Policy::Failover).core, 3), [0, 0, 0]);
    let mut least = world(Policy::LeastQueue).core;
    assert_eq!(read_paths(&mut least, 3), [0, 1, 2]);
    least.handle_answer(1, 1001, Ok(Bytes::new()));
    drop(least.poll_action());
    assert_eq!(read_paths(&mut least, 1), [1], "the path with the shortest queue was not chosen");
}

#[test]
fn reads_use_the_path_with_the_best_alua_state() {
    let mut core = world(Policy::RoundRobin).core;
    core.handle_access(0, Access::NonOptimized);
    core.handle_access(1, Access::Unusable);
    assert_eq!(read_paths(&mut core, 2), [2, 2]);
    core.handle_down(2, "gone".into());
    while let Some(action) = core.poll_action() {
        assert!(
            matches!(action, Action::Recall { path: 2, .. } | Action::Send { path: 0, .. }),
            "{action:?}"
        );
    }
    assert_eq!(read_paths(&mut core, 2), [0, 0]);
}

#[test]
fn request_times_out_if_no_path_is_up() {
    let mut core = Core::new(Policy::Failover, 2, Duration::from_secs(60));
    core.handle_down(0, "10.0.0.1: refused".into());
    let now = Instant::now();
    core.submit(1, Io::Flush, now);
    core.submit(2, Io::Flush, now + Duration::from_secs(1));
    assert_eq!(core.poll_time(), Some(now + Duration::from_secs(60)));
    core.handle_time(now + Duration::from_secs(60));
    match core.poll_action() {
        Some(Action::Answer { id: 1, result: Err(error) }) => {
            assert!(error.outcome == Outcome::NotDone && error.to_string().contains("10.0.0.1"), "{error}");
        }
        other => panic!("{other:?}"),
    }
    core.handle_up(1, Access::Optimized);
    assert!(matches!(core.poll_action(), Some(Action::Send { path: 1, id: 2, .. })));
    assert!(core.poll_action().is_none());
}

#[test]
fn requests_fail_immediately_once_path_timeout_has_expired() {
    let (limit, begun) = (Duration::from_secs(60), Instant::now());
    let mut core = Core::new(Policy::Failover, 2, limit);
    let answer = |core: &mut Core, id, now| {
        core.submit(id, Io::Flush, now);
        core.handle_time(now);
        core.poll_action()
    };
    core.handle_time(begun);
    assert!(answer(&mut core, 1, begun + limit / 2).is_none());
    assert!(matches!(answer(&mut core, 2, begun + limit), Some(Action::Answer { id: 1, result: Err(_) })));
    assert!(matches!(core.poll_action(), Some(Action::Answer { id: 2, result: Err(_) })));
    assert!(matches!(
        answer(&mut core, 3, begun + limit * 2),
        Some(Action::Answer { id: 3, result: Err(_) })
    ));
    core.handle_up(1, Access::Optimized);
    core.handle_time(begun + limit * 3);
    core.handle_down(1, "gone again".into());
    assert!(answer(&mut core, 4, begun + limit * 3).is_none());
}

/// Submits a request, completes it immediately on each path that it is sent to, and returns whether it
/// succeeded.
fn done(core: &mut Core, id: RequestId, io: Io) -> bool {
    core.submit(id, io, Instant::now());
    succeeds(core)
}

fn succeeds(core: &mut Core) -> bool {
    loop {
        match core.poll_action().expect("the request did not complete") {
            Action::Send { path, id, .. } => core.handle_answer(path, id, Ok(Bytes::new())),
            Action::Answer { result, .. } => return result.is_ok(),
            Action::Recall { .. } => {}
        }
    }
}

/// Submits a write of `blocks` blocks at offset 0 and returns its path, if it is dispatched.
fn writes_over(core: &mut Core, id: RequestId, blocks: usize) -> Option<usize> {
    let data = Bytes::from(vec![1; blocks]);
    core.submit(id, Io::Write { offset: 0, data, force_unit_access: false }, Instant::now());
    sent_over(core)
}

fn sent_over(core: &mut Core) -> Option<usize> {
    std::iter::from_fn(|| core.poll_action())
        .find_map(|action| if let Action::Send { path, .. } = action { Some(path) } else { None })
}

/// The error from a target port that lacks the LUN or is in standby.
fn refused(request: &'static str, outcome: Outcome, absent: bool) -> IoError {
    let standby = Sense::new(SenseKey::NotReady, Asc::TARGET_PORT_IN_STANDBY_STATE);
    let absence = Sense::illegal_request(Asc::LOGICAL_UNIT_NOT_SUPPORTED);
    let sense = Some(if absent { absence } else { standby });
    IoError { request, outcome, cause: Cause::Device { status: Status::CheckCondition, sense } }
}

#[test]
fn write_outcome_stays_unknown_if_its_retry_fails() {
    for outcome in [Outcome::NotDone, Outcome::Unknown] {
        let mut core = world(Policy::Failover).core;
        assert_eq!(writes_over(&mut core, 1, 1), Some(0));
        core.handle_answer(0, 1, Err(refused("write", outcome, true)));
        assert_eq!(sent_over(&mut core), Some(1));
        assert_eq!(writes_over(&mut core, 2, 2), None, "sent before the overlapping write completed");
        let cause = Cause::ReservationConflict;
        core.handle_answer(1, 1, Err(IoError { request: "write", outcome: Outcome::NotDone, cause }));
        let Some(Action::Answer { id: 1, result: Err(error) }) = core.poll_action() else {
            panic!("{core:?}")
        };
        assert_eq!(error.outcome, outcome);
        assert_eq!(sent_over(&mut core), Some(1), "the write must avoid the unusable path");
        core.handle_access(0, Access::Optimized);
        assert_eq!(read_paths(&mut core, 1), [0]);
    }
}

#[test]
fn compare_and_write_with_unknown_outcome_is_not_retried() {
    for (outcome, next) in [(Outcome::NotDone, Some(1)), (Outcome::Unknown, None)] {
        let mut core = world(Policy::Failover).core;
        let (expected, data) = (Bytes::from_static(b"1"), Bytes::from_static(b"2"));
        core.submit(1, Io::CompareAndWrite { offset: 0, expected, data }, Instant::now());
        assert_eq!(sent_over(&mut core), Some(0));
        core.handle_answer(0, 1, Err(refused("compare and write", outcome, true)));
        assert_eq!(sent_over(&mut core), next);
    }
}

fn failed(cause: Cause) -> Result<Bytes, IoError> {
    Err(IoError { request: "write", outcome: Outcome::Unknown, cause })
}

fn lost() -> Cause {
    Cause::Lost(Arc::new(std::io::Error::other("cut")))
}

#[test]
fn write_uses_same_path_as_an_unresolved_overlapping_write() {
    for (cause, next) in [(lost(), 0), (Cause::Deadline, 1)] {
        let mut core = world(Policy::Failover).core;
        assert_eq!(writes_over(&mut core, 1, 1), Some(0));
        core.handle_answer(0, 1, failed(cause.clone()));
        core.handle_down(0, "cut".into());
        assert_eq!(writes_over(&mut core, 2, 1), Some(next), "{cause}");
    }
}

#[test]
fn abandoned_write_still_delays_overlapping_writes() {
    let mut core = world(Policy::Failover).core;
    assert_eq!(writes_over(&mut core, 1, 1), Some(0));
    core.abandon(1);
    assert_eq!(writes_over(&mut core, 2, 1), None);
    core.handle_answer(0, 1, Ok(Bytes::new()));
    assert_eq!(sent_over(&mut core), Some(0));
    core.handle_answer(0, 2, Ok(Bytes::new()));
    core.handle_down(0, "cut".into());
    assert_eq!(writes_over(&mut core, 3, 1), Some(1));
}

/// Two writes fail on different paths but may still execute. A write that overlaps both is not safe on either
/// path until one path has logged in again.
#[test]
fn write_waits_if_it_overlaps_unresolved_writes_on_two_paths() {
    let mut core = world(Policy::RoundRobin).core;
    for (id, offset) in [(1, 0), (2, 1)] {
        let data = Bytes::from_static(b".");
        core.submit(id, Io::Write { offset, data, force_unit_access: false }, Instant::now());
    }
    while core.poll_action().is_some() {}
    for (path, id) in [(0, 1), (1, 2)] {
        core.handle_down(path, "cut".into());
        core.handle_answer(path, id, failed(lost()));
    }
    assert_eq!(writes_over(&mut core, 3, 2), None);
    core.handle_up(0, Access::Optimized);
    assert_eq!(sent_over(&mut core), Some(1), "the write must use the path with the unresolved write");
}

#[test]
fn power_on_unit_attention_indicates_a_device_restart() {
    assert!(is_restart(Asc::POWER_ON_RESET) && !is_restart(Asc::CAPACITY_DATA_CHANGED));
}
