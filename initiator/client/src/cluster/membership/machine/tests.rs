//! Nodes with a slow CPU or disk, or with different coordinators.

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::time::Duration;

use bytes::Bytes;

use super::{Config, Event, Machine, Secret, Timing, Verdict};
use crate::cluster::keys::NodeId;

const NODES: u16 = 8;
const MS: Duration = Duration::from_millis(1);
/// The network's latency.
const LATENCY: Duration = Duration::from_micros(100);
/// The simulated duration of one `handle_timeout` call. For comparison, a heartbeat arrives every 28 ms.
const EVALUATION: Duration = Duration::from_millis(100);

struct Node {
    machine: Machine,
    busy_until: Duration,
    /// `handle_timeout` must be called now, because a datagram was received.
    timeout_due: bool,
    /// The number of members in the node's latest view.
    view: usize,
}

struct Cluster {
    now: Duration,
    nodes: Vec<Node>,
    /// Datagrams in flight, by arrival time.
    in_flight: BTreeMap<(Duration, u64), (usize, Bytes)>,
    sent: u64,
    /// Whether nodes handle all queued datagrams before they call `handle_timeout`.
    batches: bool,
}

fn ids() -> impl Iterator<Item = NodeId> {
    (1..=NODES).map(|number| NodeId::new(number).unwrap())
}

fn machine(node: NodeId) -> Machine {
    let config = Config {
        cluster: NonZeroU16::MIN,
        node,
        nodes: ids().map(|id| (id, 1)).collect(),
        networks: 1,
        coordinators: 0,
        timing: Timing::DEFAULT,
    };
    Machine::new(config, Secret::new("test", b""), None, Duration::ZERO).unwrap()
}

impl Cluster {
    fn start(batches: bool) -> Self {
        let node =
            |node| Node { machine: machine(node), busy_until: Duration::ZERO, timeout_due: false, view: 0 };
        let nodes = ids().map(node).collect();
        let mut cluster = Self { now: Duration::ZERO, nodes, in_flight: BTreeMap::new(), sent: 0, batches };
        (0..cluster.nodes.len()).for_each(|node| cluster.pump(node));
        cluster
    }

    /// Processes a node's pending state file writes, outgoing datagrams and events.
    fn pump(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        while let Some(durable) = node.machine.poll_store() {
            node.machine.stored(self.now, durable);
        }
        while let Some(transmit) = node.machine.poll_transmit() {
            let to = usize::from(transmit.to.number()) - 1;
            self.sent += 1;
            self.in_flight.insert((self.now + LATENCY, self.sent), (to, transmit.datagram));
        }
        while let Some(event) = node.machine.poll_event() {
            if let Event::View(view) = event {
                node.view = view.members.len();
            }
        }
    }

    fn run(&mut self, until: Duration) {
        while self.now < until {
            let timeout_due = self.nodes.iter().enumerate().map(|(number, node)| {
                let due = if node.timeout_due { self.now } else { node.machine.poll_timeout() };
                (due.max(node.busy_until), number)
            });
            let (timeout_due, number) = timeout_due.min().unwrap();
            let arrives = self.in_flight.first_key_value().map(|(&key, _)| key);
            match arrives.filter(|(at, _)| *at < timeout_due || (*at == timeout_due && self.batches)) {
                Some(key) => self.arrive(key),
                None => {
                    self.now = self.now.max(timeout_due);
                    let node = &mut self.nodes[number];
                    node.machine.handle_timeout(self.now);
                    (node.busy_until, node.timeout_due) = (self.now + EVALUATION, false);
                    self.pump(number);
                }
            }
        }
    }

    fn arrive(&mut self, key: (Duration, u64)) {
        self.now = self.now.max(key.0);
        let (to, datagram) = self.in_flight.remove(&key).unwrap();
        let node = &mut self.nodes[to];
        if node.busy_until > self.now {
            self.in_flight.insert((node.busy_until, key.1), (to, datagram));
            return;
        }
        node.machine.handle_datagram(self.now, 0, &datagram);
        assert_eq!(node.machine.poll_transmit(), None, "decisions wait for the timeout");
        node.timeout_due |= node.machine.poll_timeout() <= self.now;
        self.pump(to);
    }
}

#[test]
fn batching_datagrams_lets_slow_nodes_agree_on_membership() {
    for batches in [true, false] {
        let mut cluster = Cluster::start(batches);
        cluster.run(4000 * MS);
        let views: Vec<usize> = cluster.nodes.iter().map(|node| node.view).collect();
        assert_eq!(views.iter().all(|&nodes| nodes == usize::from(NODES)), batches, "{views:?}");
    }
}

#[test]
fn state_file_writes_run_one_at_a_time() {
    let mut machine = machine(ids().next().unwrap());
    let first = machine.poll_store().unwrap();
    assert!(!machine.may_use(first.rounds + 1));
    assert_eq!(machine.poll_store(), None, "two state file writes overlap");
    machine.stored(MS, first);
    let second = machine.poll_store().unwrap();
    assert!(second.rounds > first.rounds);
    assert!(!machine.may_use(first.rounds + 1), "a round was usable before its limit was stored");
    machine.stored(2 * MS, second);
    assert!(machine.may_use(first.rounds + 1));
    assert_eq!(machine.poll_store(), None, "unchanged state was written again");
}

fn transmits(machine: &mut Machine, at: Duration) -> bool {
    machine.handle_timeout(at);
    std::iter::from_fn(|| machine.poll_transmit()).count() > 0
}

#[test]
fn heartbeats_stop_when_the_application_keepalive_expires() {
    let mut machine = machine(ids().next().unwrap());
    let first = machine.poll_store().unwrap();
    machine.stored(MS, first);
    let limit = Timing::DEFAULT.limit();
    assert!(transmits(&mut machine, limit), "no keepalive is required yet");
    machine.vouch(Some(3 * limit));
    assert!(transmits(&mut machine, 2 * limit) && !transmits(&mut machine, 3 * limit));
    machine.vouch(Some(5 * limit));
    assert!(machine.poll_timeout() <= 3 * limit && transmits(&mut machine, 4 * limit));
}

#[test]
fn heartbeats_stop_while_a_state_file_write_is_stalled() {
    let mut machine = machine(ids().next().unwrap());
    let first = machine.poll_store().unwrap();
    machine.stored(MS, first);
    assert!(transmits(&mut machine, 2 * MS) && !machine.may_use(first.rounds + 1));
    let limit = Timing::DEFAULT.limit();
    assert!(transmits(&mut machine, limit), "a disk may take a moment");
    assert!(!transmits(&mut machine, 3 * limit) && machine.poll_timeout() > 3 * limit);
    let second = machine.poll_store().unwrap();
    machine.stored(4 * limit, second);
    assert!(transmits(&mut machine, 4 * limit + Timing::DEFAULT.interval));
}

/// Runs two nodes for five seconds. Each wins every race, as if it had a coordinator of its own. Node 1 never
/// hears node 2, so that they cannot merge.
fn halves(second_hears_first: bool) -> [Machine; 2] {
    let mut pair = [1, 2].map(|number| {
        let nodes = ids().take(2).map(|id| (id, 1)).collect();
        let config = Config { nodes, coordinators: 1, ..machine(NodeId::new(number).unwrap()).config };
        Machine::new(config, Secret::new("test", b""), None, Duration::ZERO).unwrap()
    });
    // Let node 1 send heartbeats instead of probes.
    pair[0].check_record(NodeId::new(2).unwrap(), None);
    for now in (0..250).map(|tick| 20 * tick * MS) {
        for machine in &mut pair {
            machine.poll_store().into_iter().for_each(|durable| machine.stored(now, durable));
            machine.handle_timeout(now);
            if let Some(proposal) = machine.poll_race() {
                machine.raced(now, Verdict { epoch: proposal.epoch, won: 1, newest: 0 });
            }
        }
        while let Some(transmit) = pair[0].poll_transmit().filter(|_| second_hears_first) {
            pair[1].handle_datagram(now, 0, &transmit.datagram);
        }
    }
    pair
}

#[test]
fn half_that_has_won_a_tie_elsewhere_is_a_rival() {
    for hears in [true, false] {
        let [first, second] = halves(hears);
        assert!(first.view(first.now).is_some() && second.view(second.now).is_some());
        assert_eq!(second.rivals().contains(&first.config.node), hears);
    }
}
