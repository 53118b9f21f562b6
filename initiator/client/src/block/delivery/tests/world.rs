//! The simulation: users, an unreliable network and the device, on a virtual clock.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lunkeep_common::scsi::{Asc, Sense, SenseKey, Status};

use super::super::{
    ClaimKind, CommandId, Ended, Limits, Loss, Reconnect, ReconnectLimits, RequestId, RetryQueue, Shape,
};
use super::medium::{BLOCK, BLOCKS, Device, check, status};
use super::oracle::Oracle;
use super::replay::ReplayChecker;
use super::{Safeguard, broken};
use crate::block::io::{Geometry, Io};
use crate::iscsi::commands::Request;
use crate::random::Random;

const MS: Duration = Duration::from_millis(1);

/// Fault rates. A value of N injects the fault with probability 1/N, and 0 disables it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Faults {
    /// The connection drops while a command or response is in transit, as after a digest error at
    /// ErrorRecoveryLevel 0.
    pub(super) cut: u64,
    /// The device restarts.
    pub(super) restart: u64,
    /// Write-back fails, and the next command gets a deferred error.
    pub(super) write_lost: u64,
    /// A command ends with BUSY or TASK SET FULL.
    pub(super) busy: u64,
    /// The target silently drops a command.
    pub(super) lost: u64,
    /// A partly executed command ends with ABORTED COMMAND.
    pub(super) aborted: u64,
    /// Another initiator resets the unit, which ends all tasks without a status.
    pub(super) reset: u64,
    /// The device raises a unit attention.
    pub(super) attention: u64,
    /// A command stalls for seconds.
    pub(super) stall: u64,
    /// A caller drops its request before it completes.
    pub(super) abandon: u64,
}

/// Selects the initiator safeguard or target behaviour that a negative control test disables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Without {
    Nothing,
    Safeguard(Safeguard),
    /// The target does not terminate the previous session's tasks at login.
    Termination,
}

enum SimEvent {
    Submit(u64),
    Arrive(u64, CommandId, Request),
    Step(u64, CommandId),
    Answer(u64, CommandId, Ended),
    Abort(u64, CommandId),
    /// The initiator detects the loss of its session.
    Notice(u64),
    /// A probe confirms the device's identity.
    Probed(u64),
    LoggedIn(u64),
    NetworkBack,
    Abandon(RequestId),
}

struct Scheduled(Instant, u64, SimEvent);

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}
impl Eq for Scheduled {}
impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.0, self.1).cmp(&(other.0, other.1))
    }
}

pub(super) struct World {
    now: Instant,
    shape: Shape,
    random: Random,
    faults: Faults,
    without: Without,
    core: RetryQueue,
    reconnect: Reconnect,
    pub(super) device: Device,
    pub(super) oracle: Oracle,
    queue: BinaryHeap<Reverse<Scheduled>>,
    scheduled: u64,
    /// The current session as the initiator sees it. `at_target` is the session as the target sees it.
    session: Option<u64>,
    sessions: u64,
    at_target: u64,
    network: bool,
    /// The arrival time of the last message sent to the target. New messages never arrive earlier, which
    /// keeps them in order. `down_until` is the same for messages to the initiator.
    up_until: Instant,
    down_until: Instant,
    tag: u64,
    users: HashMap<RequestId, u64>,
    left: u64,
    pub(super) cuts: u64,
    pub(super) restarts: u64,
    /// Additional checks that apply when replay is on.
    pub(super) replay_checker: Option<ReplayChecker>,
    /// Restarts that interrupted a replay.
    pub(super) interrupted_replays: u64,
}

pub(super) const LIMITS: Limits = Limits {
    request: Duration::from_secs(20),
    path: Duration::from_secs(8),
    abort: Duration::from_secs(2),
    commands: 6,
};

pub(super) fn shape() -> Shape {
    let geometry = Geometry {
        size: (BLOCKS * BLOCK) as u64,
        block_len: BLOCK.try_into().unwrap(),
        physical_block_len: 8,
        transfer_len_max: 24,
        read_only: false,
        unmap: false,
        unmapped_reads_zero: true,
        compare_and_write_len_max: 16,
        volatile_cache: true,
        identity: "naa.1".into(),
    };
    Shape {
        geometry,
        blocks_max: 3,
        unmap_blocks_max: 0,
        unmap_descriptors_max: 0,
        write_same: true,
        write_same_unmap: true,
        write_same_blocks_max: 2,
        force_unit_access: true,
        is_cd: false,
    }
}

impl World {
    pub(super) fn new(seed: u64, faults: Faults, without: Without, requests: u64) -> Self {
        let now = Instant::now();
        // Odd seeds simulate a device without FUA.
        let shape = Shape { force_unit_access: seed.is_multiple_of(2), ..shape() };
        let mut core = RetryQueue::new(LIMITS, shape.clone());
        if let Without::Safeguard(safeguard) = without {
            core.without = Some(safeguard);
        }
        let limits = ReconnectLimits { short_sessions_max: 0, ..ReconnectLimits::default() };
        let mut reconnect = Reconnect::new(limits, 2, now);
        reconnect.handle_up(0, now);
        let mut world = Self {
            now,
            shape,
            random: Random(seed),
            faults,
            without,
            core,
            reconnect,
            device: Device::new(now),
            oracle: Oracle::default(),
            queue: BinaryHeap::new(),
            scheduled: 0,
            session: Some(0),
            sessions: 0,
            at_target: 0,
            network: true,
            up_until: now,
            down_until: now,
            tag: 0,
            users: HashMap::new(),
            left: requests,
            cuts: 0,
            restarts: 0,
            replay_checker: None,
            interrupted_replays: 0,
        };
        for user in 0..6 {
            world.plan(MS * 5, SimEvent::Submit(user));
        }
        world
    }

    /// Enables write replay with a buffer of `limit` bytes, as claiming the LUN exclusively does.
    pub(super) fn claim(&mut self, limit: u64) {
        self.core.begin_claim(ClaimKind::Exclusive { replay_buffer: limit, checks_content: false });
        self.replay_checker = Some(ReplayChecker::default());
    }

    fn hits(&mut self, one_in: u64) -> bool {
        one_in > 0 && self.random.below(one_in) == 0
    }

    fn plan(&mut self, within: Duration, what: SimEvent) {
        let most = u64::try_from(within.as_millis()).unwrap().max(1);
        let wait = MS * u32::try_from(self.random.below(most)).unwrap();
        self.plan_at(self.now + wait, what);
    }

    fn plan_at(&mut self, at: Instant, what: SimEvent) {
        self.scheduled += 1;
        self.queue.push(Reverse(Scheduled(at, self.scheduled, what)));
    }

    /// Runs until every request has completed.
    pub(super) fn run(&mut self) {
        for _ in 0..200_000 {
            self.drain();
            if self.left == 0 && self.users.is_empty() && self.core.is_idle() {
                break;
            }
            let tries = if self.session.is_none() { self.reconnect.poll_time() } else { None };
            let timer = [self.core.poll_time(), tries].into_iter().flatten().min();
            let next = self.queue.peek().map(|Reverse(scheduled)| scheduled.0);
            match (next, timer) {
                (Some(at), timer) if timer.is_none_or(|timer| at <= timer) => {
                    let Some(Reverse(Scheduled(_, _, what))) = self.queue.pop() else { break };
                    self.now = self.now.max(at);
                    self.happen(what);
                }
                (_, Some(timer)) => {
                    self.now = self.now.max(timer);
                    self.core.handle_time(self.now);
                }
                _ => break,
            }
        }
        self.oracle.check_final_state(&self.device);
    }

    /// Performs the pending actions of `RetryQueue` and `Reconnect`.
    fn drain(&mut self) {
        if let Some(replay_checker) = &mut self.replay_checker {
            replay_checker.check_storage(&self.device);
        }
        while self.session.is_none()
            && let Some(_portal) = self.reconnect.poll_try(self.now)
        {
            if self.network {
                self.sessions += 1;
                let number = self.sessions;
                self.plan(MS * 20, SimEvent::LoggedIn(number));
            }
        }
        if self.core.poll_give_up() {
            self.lose();
        }
        while let Some(session) = self.session
            && let Some((command, _, request)) = self.core.poll_command(self.now)
        {
            if self.hits(self.faults.cut) {
                self.cut();
            }
            let delay = MS * u32::try_from(self.random.below(4)).unwrap();
            self.up_until = self.up_until.max(self.now + delay);
            // Deliver the command even after a disconnect, because a real network may deliver it much later.
            self.plan_at(self.up_until, SimEvent::Arrive(session, command, request));
        }
        while let Some(command) = self.core.poll_abort() {
            if let Some(session) = self.session {
                self.up_until = self.up_until.max(self.now);
                self.plan_at(self.up_until + MS, SimEvent::Abort(session, command));
            }
        }
        if self.core.poll_probe() && self.session.is_some() {
            self.plan(MS * 10, SimEvent::Probed(self.sessions));
        }
        while self.core.poll_event().is_some() {}
        while let Some((id, result)) = self.core.poll_answer() {
            let limit = LIMITS.request + LIMITS.abort;
            self.oracle.answered(id, &result, &self.device, self.now, limit);
            self.replay_checker.iter_mut().for_each(|replay_checker| replay_checker.completed(id, &result));
            if let Some(user) = self.users.remove(&id) {
                self.plan(MS * 10, SimEvent::Submit(user));
            }
        }
    }

    fn happen(&mut self, what: SimEvent) {
        match what {
            SimEvent::Submit(user) => self.submit(user),
            SimEvent::Arrive(session, command, request) => {
                if session == self.at_target {
                    self.arrive(session, command, &request);
                }
            }
            SimEvent::Step(session, command) => self.step(session, command),
            SimEvent::Answer(session, command, ended) => {
                if self.session == Some(session) && self.network {
                    self.core.handle_end(command, ended, self.now);
                }
            }
            SimEvent::Abort(session, command) => {
                if session == self.at_target && self.network {
                    self.device.tasks.remove(&(session, command));
                    self.answer(session, command, Ended::Gone);
                }
            }
            SimEvent::Notice(session) => {
                if self.session == Some(session) {
                    self.lose();
                }
            }
            SimEvent::Probed(session) => {
                if self.session == Some(session) {
                    self.core.handle_shape(self.shape.clone());
                }
            }
            SimEvent::LoggedIn(number) => self.logged_in(number),
            SimEvent::NetworkBack => self.network = true,
            SimEvent::Abandon(id) => {
                if let Some(user) = self.users.remove(&id) {
                    self.oracle.abandoned(id, self.now);
                    self.core.abandon(id, self.now);
                    self.plan(MS * 10, SimEvent::Submit(user));
                }
            }
        }
    }

    fn submit(&mut self, user: u64) {
        if self.left == 0 {
            return;
        }
        self.left -= 1;
        if self.hits(self.faults.restart) {
            self.restart();
        }
        if self.hits(self.faults.write_lost) {
            let mut random = Random(self.random.next());
            self.device.lose_writes(self.now, || random.below(2) == 0);
        }
        let io = self.any_request();
        let id = RequestId(self.left);
        self.oracle.submitted(id, &io, self.now);
        self.replay_checker.iter_mut().for_each(|replay_checker| replay_checker.submitted(id, &io));
        self.users.insert(id, user);
        self.core.submit(id, io, self.now);
        if self.hits(self.faults.abandon) {
            self.plan(MS * 20, SimEvent::Abandon(id));
        }
    }

    fn any_request(&mut self) -> Io {
        let first = self.random.index(6);
        let count = 1 + self.random.index(5);
        let offset = (first * BLOCK) as u64;
        let mut tags = |count: usize| -> Bytes {
            (0..count)
                .flat_map(|_| {
                    self.tag += 1;
                    self.tag.to_be_bytes()
                })
                .collect()
        };
        match self.random.below(10) {
            0..=4 => {
                let data = tags(count);
                Io::Write { offset, data, force_unit_access: self.random.below(4) == 0 }
            }
            5 | 6 => Io::Read { offset, len: (count * BLOCK) as u64 },
            7 => Io::Flush,
            // Keep zeroing away from the blocks that ordinary writes use, because the invariant checks
            // identify each write by its unique data.
            8 => Io::WriteZeroes {
                offset: 12 * BLOCK as u64,
                len: 4 * BLOCK as u64,
                may_unmap: true,
                force_unit_access: self.random.below(2) == 0,
            },
            _ => {
                // With replay enabled, send COMPARE AND WRITE to the same blocks as ordinary writes, so that
                // it overlaps unflushed data.
                let block = if self.replay_checker.is_some() { first } else { 11 };
                let expected = Bytes::copy_from_slice(&self.device.now[block].0.to_be_bytes());
                let data = tags(1);
                Io::CompareAndWrite { offset: (block * BLOCK) as u64, expected, data }
            }
        }
    }

    fn arrive(&mut self, session: u64, command: CommandId, request: &Request) {
        if !self.core.replay_transitions().is_multiple_of(2) && self.hits(self.faults.restart) {
            self.interrupted_replays += 1;
            return self.restart();
        }
        if self.hits(self.faults.lost) {
            return;
        }
        if self.hits(self.faults.busy) {
            let full = if self.random.below(2) == 0 { Status::Busy } else { Status::TaskSetFull };
            return self.answer(session, command, Ended::Completed(status(full)));
        }
        if self.hits(self.faults.attention) {
            let codes = [Asc::CAPACITY_DATA_CHANGED, Asc::REPORTED_LUNS_CHANGED, Asc::RESERVATIONS_RELEASED];
            self.device.attentions.push_back(codes[self.random.index(3)]);
        }
        if self.hits(self.faults.reset) {
            self.device.tasks.clear();
            self.device.attentions.push_back(Asc::COMMANDS_CLEARED_BY_ANOTHER_INITIATOR);
        }
        self.device.take((session, command), request);
        let within = if self.hits(self.faults.stall) { MS * 6000 } else { MS * 8 };
        self.plan(within, SimEvent::Step(session, command));
    }

    fn step(&mut self, session: u64, command: CommandId) {
        if !self.device.tasks.contains_key(&(session, command)) {
            return;
        }
        if self.hits(self.faults.aborted) {
            self.device.tasks.remove(&(session, command));
            let sense = Sense::new(SenseKey::AbortedCommand, Asc::PROTOCOL_SERVICE_CRC_ERROR);
            return self.answer(session, command, Ended::Completed(check(&sense)));
        }
        match self.device.step((session, command), self.now) {
            Some(completion) => self.answer(session, command, Ended::Completed(completion)),
            None => self.plan(MS * 5, SimEvent::Step(session, command)),
        }
    }

    fn answer(&mut self, session: u64, command: CommandId, ended: Ended) {
        if session == self.at_target && self.hits(self.faults.cut) {
            self.cut();
        }
        let delay = MS * u32::try_from(self.random.below(4)).unwrap();
        self.down_until = self.down_until.max(self.now + delay);
        if self.network {
            self.plan_at(self.down_until, SimEvent::Answer(session, command, ended));
        }
    }

    /// Starts a network outage. The initiator notices after a delay, the target only at the next login.
    fn cut(&mut self) {
        if !self.network {
            return;
        }
        self.cuts += 1;
        self.network = false;
        let back = [5, 300, 2000, 12_000][self.random.index(4)];
        self.plan(MS * back, SimEvent::NetworkBack);
        if let Some(session) = self.session {
            self.plan(MS * 800, SimEvent::Notice(session));
        }
    }

    fn restart(&mut self) {
        self.restarts += 1;
        let mut random = Random(self.random.next());
        self.device.restart(self.now, || random.below(2) == 0);
        self.at_target = u64::MAX;
        if let Some(session) = self.session {
            self.plan(MS * 50, SimEvent::Notice(session));
        }
    }

    fn lose(&mut self) {
        self.session = None;
        self.core.handle_down(broken(), self.now);
        self.reconnect.handle_loss(Loss { by_target: true, time2wait: Duration::ZERO }, self.now);
    }

    fn logged_in(&mut self, number: u64) {
        if self.session.is_some() || !self.network {
            return;
        }
        if self.without == Without::Termination {
            // Negative control: let the old session's tasks keep running after the new login.
            let old: Vec<_> = self.device.tasks.keys().copied().collect();
            old.into_iter()
                .for_each(|(session, command)| self.plan(MS * 900, SimEvent::Step(session, command)));
        } else {
            self.device.tasks.clear();
        }
        if self.replay_checker.is_some() && self.hits(3) {
            // Drop the unit attentions, as if the responses that carried them were lost with an earlier
            // session.
            self.device.attentions.clear();
        }
        if self.device.attentions.front() != Some(&Asc::POWER_ON) {
            self.device.attentions.push_front(Asc::NEXUS_LOSS);
        }
        self.at_target = number;
        self.session = Some(number);
        self.reconnect.handle_up(0, self.now);
        while let Some(asc) = self.device.attentions.pop_front() {
            self.core.handle_sense(Sense::unit_attention(asc), None, self.now);
        }
        self.core.handle_up(self.shape.clone(), self.now);
    }
}
