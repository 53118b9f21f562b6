//! A simulated node: the state machine under test, and users that increment counters under its locks.

use std::time::Duration;

use lunkeep_common::scsi::persistent::Key;
use lunkeep_initiator::cluster::lock::{
    Area, Command, CommandId, Config, Entry, Machine, Mode, Pace, RequestId,
};

use super::super::target::{BLOCK_LEN, DATA_BLOCKS};

/// First block and length of the lock area. It is small so that lock names share buckets.
pub(super) const AREA: (u64, u64) = (DATA_BLOCKS + 1, 8);

/// State of a lock user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum UserState {
    /// Idle, without a lock.
    Nothing,
    Waiting,
    /// Holds the lock, with no command in flight.
    Holding,
    /// Has a read or write in flight.
    Busy,
    /// The outcome of the user's command is unknown until the block is read back after the next login.
    OutcomeUnknown,
    Releasing,
}

#[derive(Clone, Debug)]
pub(super) struct User {
    pub(super) state: UserState,
    pub(super) id: RequestId,
    pub(super) block: u64,
    pub(super) mode: Mode,
    /// The counter value read under the lock.
    pub(super) count: Option<u64>,
    /// Sequence number of the unacknowledged write, or 0.
    pub(super) serial: u64,
    pub(super) left: u32,
    pub(super) since: u64,
}

/// The purpose of an outstanding command.
#[derive(Clone, Debug)]
pub(super) enum Purpose {
    /// Step 0 registers, step 1 reserves.
    Join(u32),
    Lock(CommandId, Command),
    /// READ KEYS, to learn the outcome of a fence.
    Fenced(CommandId, Key),
    Read(usize),
    Write(usize),
    ReplayRead,
    ReplayWrite,
}

/// Recovery of a dead node's blocks.
#[derive(Clone, Debug)]
pub(super) struct Replay {
    pub(super) id: CommandId,
    pub(super) victim: Key,
    pub(super) blocks: Vec<u64>,
}

pub(super) struct Node {
    pub(super) key: Key,
    pub(super) machine: Machine,
    pub(super) joined: bool,
    pub(super) users: Vec<User>,
    pub(super) replay: Option<Replay>,
    pub(super) serial: u64,
    /// The node's clock reading when its state machine was created. The state machine measures time from this
    /// point.
    began: Duration,
    /// Simulation time of the next tick.
    pub(super) tick: u64,
    /// The registered keys from the previous read.
    pub(super) old_keys: Vec<Key>,
}

const PACE: Pace = Pace {
    look_min: Duration::from_millis(1),
    look_max: Duration::from_millis(20),
    bell: Duration::from_millis(20),
    ask: Duration::from_millis(80),
    silence: Duration::from_millis(400),
    stalled: Duration::from_millis(200),
};

/// Lock users per node.
const USERS: usize = 2;

impl Node {
    /// Creates a node whose key is unique to the incarnation `life`.
    pub(super) fn new(number: usize, life: u32, keep: bool, began: Duration) -> Self {
        let key = Key(((number as u64 + 1) << 32) | u64::from(life));
        let area = Area::new(AREA.1, BLOCK_LEN).unwrap();
        let user = User {
            state: UserState::Nothing,
            id: RequestId(0),
            block: 0,
            mode: Mode::Shared,
            count: None,
            serial: 0,
            left: 0,
            since: 0,
        };
        Self {
            key,
            machine: Machine::new(Config { key, area, keep, pace: PACE }),
            joined: false,
            users: vec![user; USERS],
            replay: None,
            serial: 0,
            began,
            tick: u64::MAX,
            old_keys: Vec::new(),
        }
    }

    /// Advances the state machine to the node's clock.
    pub(super) fn advance(&mut self, clock: Duration) {
        self.machine.advance(clock - self.began);
    }

    /// Microseconds until the state machine's next deadline.
    pub(super) fn deadline(&self, clock: Duration) -> Option<u64> {
        let after = (self.machine.deadline()? + self.began).saturating_sub(clock);
        Some(u64::try_from(after.as_micros()).unwrap().max(1))
    }

    /// The data blocks covered by a dead node's exclusive locks.
    pub(super) fn blocks_of(locks: &[Entry]) -> Vec<u64> {
        let alone = |block: &u64| {
            let (resource, span) = super::content::lock_of(*block, false);
            locks.iter().any(|entry| {
                entry.held() == Some(Mode::Exclusive)
                    && entry.resource == resource
                    && entry.span.overlaps(span)
            })
        };
        (0..super::content::BLOCKS).filter(alone).collect()
    }
}
