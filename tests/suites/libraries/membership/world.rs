//! The simulated nodes, networks and coordinators, and the oracle that checks them.

mod faults;
mod files;

pub(super) use faults::{ALL_FAULTS, REINSTALLS, RESTARTS, TIES};
pub(super) use files::Change;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;

use bytes::Bytes;
use lunkeep_initiator::cluster::keys::NodeId;
use lunkeep_initiator::cluster::membership::{
    Config, CoordinatorRequest, Durable, Event as MemberEvent, Incarnation, Machine, QuorumBasis, Race,
    Record, Reply, Timing, View,
};
use lunkeep_tests::simulation::members::{Members, Word};
use lunkeep_tests::simulation::runs::Findings;
use lunkeep_tests::simulation::{MS, Simulation};

const CLUSTER: NonZeroU16 = NonZeroU16::MIN;

/// Safeguards that the negative control tests disable.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sabotage {
    /// A restarting node forgets which membership epochs it has used (`Durable::rounds`), but keeps its
    /// incarnation number.
    pub(super) forgets_rounds: bool,
    /// The coordinator (tie-breaker) LUNs skip the comparison in COMPARE AND WRITE, and always write.
    pub(super) blind_writes: bool,
    /// A paused node's clock stops.
    pub(super) clock_stops: bool,
    /// A coordinator LUN loses its stored tie-break record when it restarts.
    pub(super) forgets_records: bool,
    /// A reinstalled node votes without first learning from its peers which epochs have been used.
    pub(super) skips_recovery: bool,
    /// A node does not answer nodes that it does not list.
    pub(super) ignores_unlisted: bool,
    /// Nodes with different configurations never hear each other.
    pub(super) ignores_other_files: bool,
}

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub(super) nodes: u16,
    /// How many of the last nodes have no vote.
    pub(super) nonvoters: u16,
    pub(super) coordinators: u8,
    /// The coordinators are unreachable from the start until this time.
    pub(super) coordinators_up_at: u64,
    pub(super) timing: Timing,
    /// The faults to inject, as an inclusive range of fault numbers. `World::fault` defines the numbers.
    pub(super) faults: (u64, u64),
    /// The simulated time at which fault injection stops.
    pub(super) until: u64,
    pub(super) sabotage: Sabotage,
    /// Restarts nodes with an old or a new configuration, in place of `faults`.
    pub(super) change: Option<Change>,
}

enum Event {
    Word(Word),
    Start {
        node: usize,
    },
    Reinstall {
        node: usize,
    },
    Reinstalled {
        node: usize,
    },
    Asked {
        node: usize,
        request: u64,
        ask: CoordinatorRequest,
    },
    Replied {
        node: usize,
        request: u64,
        reply: Reply,
    },
    Fault,
    /// Stops fault injection.
    EndFaults,
    /// The deadline for convergence in the fault-free period that began at `since`.
    Deadline {
        since: u64,
    },
}

impl From<Word> for Event {
    fn from(word: Word) -> Self {
        Self::Word(word)
    }
}

#[derive(Default)]
struct Node {
    /// The running tie-break and the ID of its pending request. Like the driver, a node takes one reply or
    /// timeout for each request, and ignores those of earlier requests.
    race: Option<(u64, Race)>,
    held: Option<u64>,
    states_published: u32,
    /// The latest published state that this node has received from each peer.
    peer_states: BTreeMap<NodeId, Bytes>,
}

pub(super) struct World {
    plan: Plan,
    sim: Simulation<Event>,
    members: Members,
    nodes: Vec<Node>,
    requests: u64,
    coordinators: Vec<Vec<u8>>,
    /// For each (node, coordinator) pair, the time until which the node cannot reach the coordinator.
    unreachable: BTreeMap<(usize, u8), u64>,
    views: BTreeMap<u64, View>,
    /// The nodes that are connected to each other during the fault-free (calm) period.
    side: Option<BTreeSet<usize>>,
    settled: u64,
    /// Nodes that must stay down.
    dead: BTreeSet<usize>,
    /// Nodes that are down because they are being reinstalled.
    installing: BTreeSet<usize>,
    halved: bool,
    /// Nodes that have lost their state file, and so may reuse membership epochs.
    reinstalled: BTreeSet<usize>,
    /// An earlier content of each node's state file.
    backups: BTreeMap<usize, Durable>,
    /// The nodes that have the new configuration of [`Plan::change`].
    changed: BTreeSet<usize>,
    /// Until this time, sides with different configurations may not have heard of each other.
    apart_until: u64,
}

/// Runs one seed.
pub(super) fn run(plan: Plan, seed: u64) -> Findings {
    let count = usize::from(plan.nodes);
    let mut world = World {
        plan,
        sim: Simulation::new(seed, count),
        members: Members::new(count, 2),
        nodes: (0..count).map(|_| Node::default()).collect(),
        requests: 0,
        coordinators: vec![vec![0; 512]; plan.coordinators.into()],
        unreachable: BTreeMap::new(),
        views: BTreeMap::new(),
        side: None,
        settled: 0,
        dead: BTreeSet::new(),
        installing: BTreeSet::new(),
        halved: false,
        reinstalled: BTreeSet::new(),
        backups: BTreeMap::new(),
        changed: BTreeSet::new(),
        apart_until: 0,
    };
    world.hand_out_files();
    (0..count).for_each(|node| world.sim.at(0..500 * MS, Event::Start { node }));
    world.sim.at(3_000 * MS, Event::Fault);
    world.sim.at(plan.until, Event::EndFaults);
    world.run_events();
    world.sim.found
}

fn id(node: usize) -> NodeId {
    NodeId::new(u16::try_from(node).unwrap()).unwrap()
}

impl World {
    fn run_events(&mut self) {
        while self.sim.found.wrong.is_none() && (!self.has_recovered() || self.next_phase()) {
            let Some(event) = self.sim.next() else { return };
            self.handle(event);
        }
    }

    /// Starts a fault-free period in which the nodes in `side` are connected. The convergence deadline leaves
    /// time for links to come up, and for votes and tie-breaks that are still in progress to fail.
    fn begin_fault_free_period(&mut self, side: BTreeSet<usize>) {
        self.side = Some(side);
        self.settled = self.sim.now;
        let limit = u64::try_from(self.plan.timing.limit().as_micros()).unwrap();
        self.sim.at(12 * limit + 2_000 * MS, Event::Deadline { since: self.settled });
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Word(word) => {
                let heard = self.members.happen(&self.sim, word);
                heard.into_iter().for_each(|node| self.pump(node));
            }
            Event::Start { node } => self.start(node),
            Event::Reinstall { node } => self.split_and_reinstall(node),
            Event::Reinstalled { node } => {
                self.installing.remove(&node);
                self.start(node);
            }
            Event::Asked { node, request, ask } => self.serve_coordinator(node, request, ask),
            Event::Replied { node, request, reply } => {
                if let Some((serial, running)) = &mut self.nodes[node].race
                    && *serial == request
                {
                    running.answer(&reply);
                    self.race(node);
                    self.pump(node);
                }
            }
            Event::Fault if self.plan.change.is_some() => self.step(),
            Event::Fault => self.fault(),
            Event::EndFaults if self.plan.change.is_some() => self.finish_change(),
            Event::EndFaults => self.end_faults(),
            Event::Deadline { since } if since == self.settled => {
                let heard = |machine: &Machine| machine.peers().values().filter(|peer| peer.linked).count();
                let of = |node: usize| (self.nodes[node].held, self.members.machine(node).map(heard));
                let held: Vec<_> = (0..self.nodes.len()).map(of).collect();
                self.sim.wrong(format!("L: {:?} should be in one view, and hold {held:?}", self.side));
            }
            Event::Deadline { .. } => {}
        }
    }

    fn start(&mut self, node: usize) {
        if self.members.machine(node).is_some()
            || self.dead.contains(&node)
            || self.installing.contains(&node)
        {
            return;
        }
        let Plan { nodes: count, nonvoters, coordinators, timing, sabotage, change, .. } = self.plan;
        let votes = |node: u16| (id(node.into()), u16::from(node < count - nonvoters));
        let nodes = (0..count).map(votes).collect();
        let mut config =
            Config { cluster: CLUSTER, node: id(node), nodes, networks: 2, coordinators, timing };
        if let Some(change) = change {
            if self.changed.contains(&node) {
                (change.new)(&mut config)
            } else {
                (change.old)(&mut config)
            }
            if !config.nodes.contains_key(&config.node) {
                return;
            }
        }
        self.sim.start(node);
        self.members.start(&self.sim, config, |before| {
            if sabotage.forgets_rounds {
                before.rounds = 0;
            }
        });
        let states_published = self.nodes[node].states_published;
        self.nodes[node] = Node { states_published, ..Node::default() };
        self.publish_state(node);
        self.pump(node);
    }

    fn stop(&mut self, node: usize) {
        self.sim.kill(node);
        self.members.stop(node);
        self.nodes[node].held = None;
    }

    /// Makes `node` publish a new state payload of random length to its peers.
    fn publish_state(&mut self, node: usize) {
        let now = self.sim.clock(node);
        let of = &mut self.nodes[node];
        of.states_published += 1;
        let len = self.sim.random.index(5_000);
        let text = Bytes::from(of.states_published.to_be_bytes().repeat(len / 4 + 1));
        if let Some(machine) = self.members.machine_mut(node) {
            assert!(machine.set_state(now, text));
        }
    }

    fn pump(&mut self, node: usize) {
        loop {
            for peer_states in self.members.converse(&mut self.sim, node) {
                self.handle_event(node, peer_states);
            }
            let Some(machine) = self.members.machine_mut(node) else { return };
            let Some(proposal) = machine.poll_race() else { break };
            let race = Race::new(CLUSTER, proposal, machine.config().coordinators);
            self.nodes[node].race = Some((0, race));
            self.race(node);
        }
        self.check_single_view(node);
    }

    fn view(&self, node: usize) -> Option<&View> {
        self.members.machine(node)?.view(self.sim.clock(node))
    }

    /// Checks for split brain: all nodes that have a membership view must agree on its epoch and members.
    fn check_single_view(&mut self, node: usize) {
        let held = self.view(node).map(|view| view.epoch);
        if std::mem::replace(&mut self.nodes[node].held, held) == held && self.plan.change.is_none() {
            return;
        }
        let Some(ours) = self.view(node) else { return };
        let must_agree = |other: &usize| {
            self.sim.now >= self.apart_until || self.changed.contains(other) == self.changed.contains(&node)
        };
        let others = (0..self.nodes.len()).filter(must_agree);
        let mut others = others.filter_map(|other| Some((other, self.view(other)?)));
        if let Some((other, theirs)) =
            others.find(|(_, view)| (view.epoch, &view.members) != (ours.epoch, &ours.members))
        {
            let what = format!("V1: node {node} holds {ours:?}, and node {other} {theirs:?}");
            self.sim.wrong(what);
        }
    }

    fn handle_event(&mut self, node: usize, event: MemberEvent) {
        match event {
            MemberEvent::View(view) => {
                let life = self.members.machine(node).map(Machine::incarnation);
                if view.members.get(&id(node)) != life.as_ref() {
                    self.sim.wrong(format!("V2: node {node} is told of a view without it: {view:?}"));
                }
                let proposer = usize::try_from(view.epoch & 0xfff).unwrap();
                match self.views.get(&view.epoch) {
                    Some(_) if self.reinstalled.contains(&proposer) => {
                        self.views.insert(view.epoch, view);
                    }
                    Some(first) if first.members != view.members => {
                        self.sim.wrong(format!("V3: two views have one epoch: {first:?} and {view:?}"));
                    }
                    Some(_) => {}
                    None => {
                        self.sim.found.count("views");
                        if let QuorumBasis::Coordinators { .. } = view.grounds {
                            self.sim.found.count("views of halves");
                        }
                        self.views.insert(view.epoch, view);
                    }
                }
            }
            MemberEvent::State(state) => {
                self.nodes[node].peer_states.insert(state.node, state.payload);
            }
            MemberEvent::Usurped { known: Incarnation(known) } => {
                self.sim.wrong(format!("node {node} was usurped by {known}"));
            }
            MemberEvent::NoView(_) | MemberEvent::Suspected(_) | MemberEvent::Heard { .. } => {}
        }
    }

    fn race(&mut self, node: usize) {
        let Some((serial, running)) = &mut self.nodes[node].race else { return };
        self.requests += 1;
        *serial = self.requests;
        let (request, ask) = (*serial, running.poll());
        match ask {
            CoordinatorRequest::Done(verdict) => {
                self.nodes[node].race = None;
                let now = self.sim.clock(node);
                if let Some(machine) = self.members.machine_mut(node) {
                    machine.raced(now, verdict);
                }
            }
            CoordinatorRequest::Yield => {
                let after = u64::try_from(self.plan.timing.limit().as_micros()).unwrap();
                self.sim.own(node, after, Event::Replied { node, request, reply: Reply::Good });
            }
            ask => {
                // A command in flight arrives even if its sender dies.
                let slow = self.sim.random.one_in(10);
                self.sim.at(50..if slow { 2_000 * MS } else { 550 }, Event::Asked { node, request, ask });
                self.sim.own(node, 500 * MS, Event::Replied { node, request, reply: Reply::Unreachable });
            }
        }
    }

    fn serve_coordinator(&mut self, node: usize, request: u64, ask: CoordinatorRequest) {
        let (CoordinatorRequest::Read { coordinator } | CoordinatorRequest::Swap { coordinator, .. }) = ask
        else {
            return;
        };
        let until = self.unreachable.get(&(node, coordinator)).copied().unwrap_or(0);
        if until.max(self.plan.coordinators_up_at) > self.sim.now {
            return;
        }
        let block = &mut self.coordinators[usize::from(coordinator)];
        let reply = match ask {
            CoordinatorRequest::Swap { expected, new, .. }
                if *block == expected || self.plan.sabotage.blind_writes =>
            {
                *block = new;
                Reply::Good
            }
            CoordinatorRequest::Swap { .. } => Reply::Miscompare,
            _ => Reply::Block(block.clone()),
        };
        self.sim.reach(node, 50..550, Event::Replied { node, request, reply });
    }

    /// Whether the connected nodes share one membership view, and have received each other's latest published
    /// state.
    fn has_recovered(&mut self) -> bool {
        let Some(side) = &self.side else { return false };
        let mut held = side.iter().map(|&node| self.nodes[node].held);
        let first = held.next().flatten();
        let Some(view) = first.and_then(|epoch| self.views.get(&epoch)) else { return false };
        let together = held.all(|other| other == first)
            && view.members.keys().copied().eq(side.iter().map(|&node| id(node)));
        let knows = |&node: &usize| {
            side.iter().filter(|&&other| other != node).all(|other| {
                let states_published = self.nodes[*other].states_published.to_be_bytes();
                self.nodes[node]
                    .peer_states
                    .get(&id(*other))
                    .is_some_and(|text| text.starts_with(&states_published))
            })
        };
        // After a reinstall, a coordinator may hold a higher epoch than the view. The nodes must overtake it,
        // or one half could not survive the other.
        let first_nonvoter = self.plan.nodes - self.plan.nonvoters;
        let voters: BTreeSet<_> =
            view.members.keys().copied().filter(|id| id.number() < first_nonvoter).collect();
        let is_newer = |block: &Vec<u8>| {
            Record::decode(block)
                .unwrap()
                .is_some_and(|it| it.epoch > view.epoch || (it.epoch == view.epoch && it.nodes != voters))
        };
        let outdated = || view.grounds == QuorumBasis::Majority && self.coordinators.iter().any(is_newer);
        let recovered = together && side.iter().all(knows) && !outdated();
        if recovered {
            self.sim.found.took("nodes converge", self.sim.now - self.settled);
        }
        recovered
    }
}
