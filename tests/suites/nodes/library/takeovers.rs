//! Three daemons of the example `two_disks` own two disks on two targets, while they are killed and paused.

use std::collections::BTreeSet;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use lunkeep_common::claim_format::{KeyKind, NodeId};
use lunkeep_tests::process::{Daemon, TIMEOUT, wait_until};
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::report::{long_tier, table};
use rustix::process::Signal;

use crate::library::pair::{Pair, reversed};

const NODES: usize = 3;
/// The number of lines, 100 ms apart, that show an owner to be undisturbed.
const SETTLED: usize = 8;

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// The owner fails, and then its successor, as soon as that has the first disk.
    OwnerAndSuccessor,
    /// The owner fails until it has been replaced.
    Owner,
    /// A standby fails for up to three seconds.
    Standby,
    /// The owner fails for up to three seconds, so that it may come back during the takeover.
    Brief,
}

const FAULTS: [Fault; 4] = [Fault::OwnerAndSuccessor, Fault::Owner, Fault::Standby, Fault::Brief];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Line {
    epoch: u32,
    count: u64,
    node: usize,
}

struct Rig {
    daemons: Vec<Daemon>,
    pair: Pair,
    random: Random,
    /// The output of the daemons that were killed.
    earlier: Vec<Line>,
    /// The number of successors that failed with one disk of the two.
    caught_halfway: u32,
}

fn lines(node: usize, daemon: &Daemon) -> Vec<Line> {
    let line = |text: &str| {
        let words: Vec<_> = text.split(' ').collect();
        Line { epoch: words[1].parse().unwrap(), count: words[3].parse().unwrap(), node }
    };
    daemon.output().lines().map(line).collect()
}

fn start(pair: &Pair, node: usize) -> Daemon {
    let urls = if node == 1 { reversed(pair.urls()) } else { pair.urls() };
    Daemon::start(pair.command(env!("CARGO_BIN_EXE_example-two_disks"), node.try_into().unwrap()).args(urls))
}

fn node_of(number: NodeId) -> usize {
    let name = |node| format!("iqn.2026-11.org.example:node-{node}").parse().unwrap();
    (0..NODES).find(|&node| NodeId::of_name(&name(node)) == number).unwrap()
}

impl Rig {
    fn start(seed: u64) -> Self {
        let pair = Pair::start();
        let daemons = (0..NODES).map(|node| start(&pair, node)).collect();
        Self { daemons, pair, random: Random::new(seed), earlier: Vec::new(), caught_halfway: 0 }
    }

    fn lines(&self) -> Vec<Line> {
        let running = self.daemons.iter().enumerate().flat_map(|(node, daemon)| lines(node, daemon));
        running.chain(self.earlier.iter().copied()).collect()
    }

    /// Waits until some node serves steadily, and returns its last line.
    fn settle(&self) -> Line {
        let last = || self.lines().into_iter().max();
        loop {
            let before = last();
            let steps =
                |line: Line| usize::try_from(line.count - before.map_or(0, |line| line.count)).unwrap();
            wait_until("a node serves", || {
                sleep(Duration::from_millis(100));
                last().is_some_and(|line| steps(line) >= SETTLED)
            });
            let line = last().unwrap();
            if before.is_some_and(|before| before.epoch == line.epoch) {
                return line;
            }
        }
    }

    /// Pauses or kills a node.
    fn fail(&mut self, node: usize) {
        assert!(self.daemons[node].is_alive(), "{}", self.daemons[node]);
        if self.random.one_in(2) {
            self.daemons[node].signal(Signal::STOP)
        } else {
            self.daemons[node].kill()
        }
    }

    fn recover(&mut self, node: usize) {
        if self.daemons[node].is_alive() {
            self.daemons[node].signal(Signal::CONT);
        } else {
            self.earlier.extend(lines(node, &self.daemons[node]));
            self.daemons[node] = start(&self.pair, node);
        }
    }

    fn fail_briefly(&mut self, node: usize) {
        self.fail(node);
        sleep(Duration::from_millis(self.random.below(3000)));
        self.recover(node);
    }

    /// Fails the node that takes the first disk from `owner`, and returns it.
    fn fail_successor(&mut self, owner: usize) -> usize {
        let mut probe = self.pair.probe(0);
        let end = Instant::now() + TIMEOUT;
        let successor = loop {
            let holder = probe.holder().filter(|key| key.kind == KeyKind::Exclusive);
            match holder.map(|key| node_of(key.node)) {
                Some(node) if node != owner => break node,
                _ => assert!(Instant::now() < end, "no node took the first disk"),
            }
            sleep(Duration::from_millis(10));
        };
        self.fail(successor);
        self.caught_halfway += u32::from(node_of(self.pair.probe(1).holder().unwrap().node) != successor);
        successor
    }

    /// Applies `fault`, and returns a line of the node that must then stay the owner.
    fn round(&mut self, fault: Fault, owner: Line) -> Line {
        let mut failed = vec![owner.node];
        match fault {
            Fault::Standby => {
                let standby = (owner.node + 1 + self.random.index(NODES - 1)) % NODES;
                self.fail_briefly(standby);
                return owner;
            }
            Fault::Brief => {
                self.fail_briefly(owner.node);
                return self.settle();
            }
            Fault::Owner => self.fail(owner.node),
            Fault::OwnerAndSuccessor => {
                self.fail(owner.node);
                failed.push(self.fail_successor(owner.node));
            }
        }
        let next = self.settle();
        failed.into_iter().for_each(|node| self.recover(node));
        next
    }

    fn run(mut self, faults: impl Iterator<Item = Fault>) -> u32 {
        let mut owner = self.settle();
        for fault in faults {
            owner = self.round(fault, owner);
            let now = self.settle();
            assert_eq!(
                (now.node, now.epoch),
                (owner.node, owner.epoch),
                "a healthy owner was fenced: {fault:?}"
            );
        }
        let mut lines = self.lines();
        lines.sort_unstable();
        assert!(lines.is_sorted_by(|a, b| a.count < b.count), "a write was lost or made twice: {lines:?}");
        let terms: BTreeSet<_> = lines.iter().map(|line| (line.epoch, line.node)).collect();
        assert!(terms.iter().is_sorted_by(|a, b| a.0 < b.0), "two nodes had one epoch: {terms:?}");

        for node in (0..NODES).filter(|&node| node != owner.node).chain([owner.node]) {
            self.daemons[node].signal(Signal::INT);
            assert!(self.daemons[node].wait(TIMEOUT).unwrap().success(), "{}", self.daemons[node]);
        }
        assert_eq!(self.pair.states(), ["parked"; 2]);
        self.caught_halfway
    }
}

#[test]
#[ignore = "system tier"] // Too slow for the default tier; CI runs it.
fn three_daemons_neither_deadlock_nor_fence_a_healthy_owner() {
    // The rounds mostly wait for timeouts, so several rigs run at once.
    let (rigs, rounds) = if long_tier() { (5, 100) } else { (2, 2) };
    let mut random = Random::new(seed("two_disks"));
    let caught_halfway: u32 = scope(|scope| {
        let run = |rig: usize| {
            let seed = random.next_u64();
            let choose = |round| if long_tier() { random.index(FAULTS.len()) } else { rig + 2 * round };
            let faults: Vec<_> = (0..rounds).map(choose).map(|index| FAULTS[index]).collect();
            scope.spawn(move || Rig::start(seed).run(faults.into_iter()))
        };
        let threads: Vec<_> = (0..rigs).map(run).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    });
    table(
        "two-disk-takeovers",
        &format!("rounds\t{}\ncaught between the disks\t{caught_halfway}\n", rigs * rounds),
    );
    assert!(caught_halfway > 0 || !long_tier(), "no takeover was interrupted between the disks");
}
