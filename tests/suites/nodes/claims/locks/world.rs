//! The lock simulation: nodes that lock and write, injected faults, and an oracle that checks the medium.

use bytes::Bytes;
use lunkeep_common::scsi::persistent::Key;
use lunkeep_initiator::cluster::lock::Bucket;
use lunkeep_tests::simulation::runs::Findings;
use lunkeep_tests::simulation::{MS, Simulation};

use super::super::NONE;
use super::super::sabotage::Sabotage;
use super::super::san::{NodeEvent, Observation, Pace, San, SanEvent};
use super::super::target::{BLOCK_LEN, DATA_BLOCKS, SessionRequest, Target};
use super::Missing;
use super::content::{self, Content};
use super::node::{AREA, Node, Purpose, UserState};

/// Faults are injected until this time.
const FAULTS_UNTIL: u64 = 3_000 * MS;
/// Time allowed per node, after the last fault, for every waiter to acquire and release a lock. It scales
/// with the node count because the nodes contend.
const RECOVERY_TIMEOUT: u64 = 2_500 * MS;
/// Maximum latency of a medium operation.
const SLOWEST: u64 = 1_500 * MS;
/// `(n, delay)`: even while no fault is active, one in `n` medium operations is delayed by up to `delay`.
const LATE: (u64, u64) = (80, 700 * MS);
/// Command timeout, long enough for any command that is not delayed.
const COMMAND_TIMEOUT: u64 = 300 * MS;

pub(super) enum Event {
    San(SanEvent),
    Start {
        node: usize,
    },
    /// A node's timer has expired. The event is stale, and ignored, if `due` differs from the node's `tick`.
    Tick {
        node: usize,
        due: u64,
    },
    Work {
        node: usize,
    },
    Fault,
    /// Fault injection ends.
    EndFaults,
    /// Liveness deadline: every node must have acquired a lock and finished.
    Deadline,
}

impl From<SanEvent> for Event {
    fn from(event: SanEvent) -> Self {
        Self::San(event)
    }
}

pub(super) struct World {
    pub(super) missing: Missing,
    pub(super) sim: Simulation<Event>,
    pub(super) san: San<Purpose>,
    pub(super) nodes: Vec<Node>,
    pub(super) healed: bool,
    /// The run is winding down, and users request no more locks.
    pub(super) closing: bool,
    quiet_since: u64,
    /// The nodes that have acquired a lock since the faults ended.
    pub(super) served: Vec<bool>,
    /// Each data block's counter on the medium.
    counts: Vec<u64>,
    /// The reservation keys of lock holders that have been declared dead.
    pub(super) departed: Vec<Key>,
}

/// Creates the target, with its fence or COMPARE AND WRITE weakened to disable the `missing` safeguard.
fn target(missing: Missing) -> Target {
    let mut target = Target::new(Sabotage { no_drain: missing == Missing::Drain, ..NONE });
    match missing {
        Missing::Versions => {
            target.swap = |_, there, expected, new| {
                let entries = |raw| Bucket::decode(raw).unwrap().entries;
                (entries(there) == entries(expected)).then(|| new.to_vec())
            }
        }
        // Skip the COMPARE AND WRITE comparison for the first block of the lock area. These negative controls
        // hide some of that block's entries from the nodes, so the nodes' writes would miscompare.
        Missing::RecoveryLock | Missing::RecoveryMarker => {
            target.swap = |block, there, expected, new| {
                if block != AREA.0 {
                    return (there == expected).then(|| new.to_vec());
                }
                let version = Bucket::decode(there).unwrap().version + 1;
                let new = Bucket { version, ..Bucket::decode(new).unwrap() };
                new.encode(BLOCK_LEN)
            }
        }
        _ => {}
    }
    target
}

/// Runs one seed.
pub(super) fn run(nodes: usize, missing: Missing, seed: u64) -> Findings {
    let mut sim = Simulation::new(seed, nodes);
    let (keep, late) = (sim.random.one_in(2), sim.random.one_in(4) || missing == Missing::Versions);
    let pace = Pace { slowest: SLOWEST, late: if late { (8, LATE.1) } else { LATE }, drain: 500 * MS };
    let node = |node| Node::new(node, 0, keep, sim.clock(node));
    let mut world = World {
        missing,
        nodes: (0..nodes).map(node).collect(),
        sim,
        san: San::new(target(missing), nodes, pace),
        healed: false,
        closing: false,
        quiet_since: 0,
        served: vec![false; nodes],
        counts: vec![0; usize::try_from(content::BLOCKS).unwrap()],
        departed: Vec::new(),
    };
    (0..nodes).for_each(|node| world.start(node, keep));
    world.sim.at(150 * MS, Event::Fault);
    world.sim.at(FAULTS_UNTIL, Event::EndFaults);
    world.sim.at(FAULTS_UNTIL + RECOVERY_TIMEOUT * nodes as u64, Event::Deadline);
    world.run_events();
    world.sim.found
}

impl World {
    fn run_events(&mut self) {
        while self.sim.found.wrong.is_none() {
            let Some(event) = self.sim.next() else { return };
            if self.closing {
                if self.is_quiet() {
                    return self.check_no_leaked_locks();
                }
            } else if self.healed && self.served.iter().all(|served| *served) {
                self.sim.found.took("every node has acquired a lock", self.sim.now - FAULTS_UNTIL);
                // Wind down: stop requesting and caching locks.
                self.closing = true;
                self.nodes.iter_mut().for_each(|node| node.machine.keep_nothing());
            }
            self.handle(event);
            for seen in self.san.apply_effects(&mut self.sim) {
                if let Observation::Wrote { block, data } = seen {
                    self.check_write(block, &data);
                }
            }
        }
    }

    /// Whether all nodes have been idle for longer than the slowest operation.
    fn is_quiet(&mut self) -> bool {
        let rests = |node: &Node| {
            node.joined
                && node.machine.is_idle()
                && node.users.iter().all(|user| user.state == UserState::Nothing)
        };
        if !self.nodes.iter().all(rests) {
            self.quiet_since = self.sim.now;
        }
        self.sim.now > self.quiet_since + SLOWEST
    }

    /// Checks that the nodes have leaked no locks. A leaked lock would stay held until its node dies.
    fn check_no_leaked_locks(&mut self) {
        let entries: Vec<_> = (0..AREA.1).flat_map(|block| self.bucket(block).entries).collect();
        let known = |key: Key| self.nodes.iter().any(|node| node.key == key);
        let left: Vec<_> = entries.into_iter().filter(|entry| known(entry.owner)).collect();
        if !left.is_empty() {
            self.sim.wrong(format!("safety: leaked locks: {left:?}"));
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::San(event) => match self.san.handle(&mut self.sim, event) {
                Some(NodeEvent::Connected { node }) => self.connected(node),
                Some(NodeEvent::Ended { node }) => self.disconnect(node),
                Some(NodeEvent::Answer { node, what, completion }) => {
                    self.on_response(node, what, completion)
                }
                Some(NodeEvent::TimedOut { node, tag }) => self.timed_out(node, tag),
                None => {}
            },
            Event::Start { node } if !self.sim.is_alive(node) => self.restart(node),
            Event::Start { .. } => {}
            Event::Tick { node, due } if due == self.nodes[node].tick => {
                self.nodes[node].tick = u64::MAX;
                self.pump(node);
            }
            Event::Tick { .. } => {}
            Event::Work { node } => {
                self.work(node);
                self.sim.own(node, 1..8 * MS, Event::Work { node });
            }
            Event::Fault => self.fault(),
            Event::EndFaults => {
                self.healed = true;
                self.san.heal(&mut self.sim);
                self.san.pace.late = LATE;
                for node in 0..self.nodes.len() {
                    self.sim.wake(node);
                    self.sim.at(0, Event::Start { node });
                }
            }
            Event::Deadline => {
                let table: Vec<_> = (0..AREA.1).map(|block| self.bucket(block)).collect();
                let users: Vec<_> = self.nodes.iter().map(|node| &node.users).collect();
                let what = format!("liveness: a node did not finish: {:?} {table:?} {users:?}", self.served);
                self.sim.wrong(what);
            }
        }
    }

    fn fault(&mut self) {
        if self.healed {
            return;
        }
        let node = self.sim.random.index(self.nodes.len());
        let long = self.sim.random.below(1_000 * MS);
        let until = self.sim.now + long;
        match self.sim.random.below(10) {
            0 | 1 => {
                self.san.ports[node].cut_until = until;
                self.disconnect(node);
            }
            2..=4 => {
                let clock_stops = self.sim.random.one_in(2);
                self.sim.pause(node, until, clock_stops);
            }
            5 | 6 => {
                self.sim.kill(node);
                self.sim.at(long, Event::Start { node });
            }
            7 => self.san.crash(&mut self.sim, long / 2),
            8 => self.san.slow_until = until,
            // A disconnect that allows an immediate new login.
            _ => self.disconnect(node),
        }
        self.sim.at(20 * MS..270 * MS, Event::Fault);
    }

    pub(super) fn bucket(&self, block: u64) -> Bucket {
        Bucket::decode(&self.san.target.block(AREA.0 + block)).unwrap()
    }

    /// Checks a write that reaches the medium. A data write must be covered by a lock in the on-disk lock
    /// area, and a write to the lock area must not grant conflicting locks.
    fn check_write(&mut self, block: u64, data: &Bytes) {
        if block >= DATA_BLOCKS {
            let bucket = Bucket::decode(data).unwrap();
            if let Some(clash) = content::clash(&bucket) {
                self.sim.wrong(format!("safety: conflicting locks: {clash}"));
            }
            return;
        }
        let content = Content::decode(data);
        let owner = if content.victim.is_zero() { content.writer } else { content.victim };
        if !(0..AREA.1).any(|bucket| content::may_write(&self.bucket(bucket), owner, block)) {
            self.sim.wrong(format!("safety: block {block}: {content:?} lands without its lock"));
        }
        let before = std::mem::replace(&mut self.counts[usize::try_from(block).unwrap()], content.count);
        let next = before + u64::from(content.victim.is_zero());
        if content.count != next {
            self.sim.wrong(format!("safety: block {block}: {content:?} lands after the count was {before}"));
        }
        self.sim.found.count(if content.victim.is_zero() { "written" } else { "replayed" });
    }

    pub(super) fn ask(&mut self, node: usize, what: Purpose, ask: SessionRequest) {
        if let Some(tag) = self.san.ask(&mut self.sim, node, what, ask) {
            self.sim.own(node, COMMAND_TIMEOUT, SanEvent::Timeout { node, tag });
        }
    }
}
