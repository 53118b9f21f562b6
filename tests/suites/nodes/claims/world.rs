//! The claim simulation: nodes that claim a LUN and write, injected faults, and an oracle that checks the
//! medium.

mod changes;
mod faults;
mod roaming;
mod user;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use lunkeep_initiator::cluster::membership::{Config as Membership, Event as MemberEvent, Timing};
use lunkeep_tests::simulation::members::{Members, Word};
use lunkeep_tests::simulation::runs::Findings;
use lunkeep_tests::simulation::{MS, Simulation};

use super::node::{Node, Purpose, Tag, config};
use super::sabotage::Sabotage;
use super::san::{NodeEvent, Observation, Pace, San, SanEvent};
use super::target::{ReadEpochs, Target};
pub(super) use changes::{Layouts, Safeguard};
pub(super) use roaming::Paths;

/// Timeout for claim commands, after which the node logs in again.
const COMMAND_TIMEOUT: u64 = 2_500 * MS;
const PACE: Pace = Pace { slowest: 4_000 * MS, late: (50, 100 * MS), drain: 2_000 * MS };
/// Time allowed, after the last fault, for a node of the connected majority to claim the LUN and write. It
/// covers failure detection, a fence that times out, and retries.
const RECOVERY_TIMEOUT: u64 = 12_000 * MS;

/// Parameters of a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub(super) nodes: usize,
    /// Inject all fault types. Otherwise there are only planned moves.
    pub(super) faults: bool,
    /// Use shared claims.
    pub(super) shared: bool,
    /// Run the membership protocol and take over only from evicted nodes. Otherwise each node decides by
    /// itself whether the owner is dead.
    pub(super) members: bool,
    pub(super) sabotage: Sabotage,
}

/// Optional features of a run: multiple paths, and layout and LUN changes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Variant {
    pub(super) paths: Option<Paths>,
    pub(super) layouts: Option<Layouts>,
}

#[derive(Debug)]
pub(super) enum Event {
    San(SanEvent),
    /// A membership event.
    Word(Word),
    Start {
        node: usize,
    },
    Try {
        node: usize,
    },
    Watch {
        node: usize,
    },
    Work {
        node: usize,
    },
    Send {
        node: usize,
        block: u64,
        tag: Tag,
    },
    /// A node gives up a session that has stalled.
    Abandon {
        node: usize,
        session: Option<u64>,
    },
    Fault,
    /// Fault injection ends.
    EndFaults,
    /// Liveness deadline: some node must have written since the faults ended.
    Deadline,
}

impl From<SanEvent> for Event {
    fn from(event: SanEvent) -> Self {
        Self::San(event)
    }
}

impl From<Word> for Event {
    fn from(word: Word) -> Self {
        Self::Word(word)
    }
}

pub(super) struct World {
    plan: Plan,
    variant: Variant,
    sim: Simulation<Event>,
    san: San<Purpose>,
    nodes: Vec<Node>,
    members: Members,
    views: BTreeSet<u64>,
    acknowledged: BTreeMap<u64, Tag>,
    /// The last write that reached each block.
    landed: BTreeMap<u64, Tag>,
    epochs: BTreeSet<u32>,
    incarnations: u32,
    /// The epochs of the claims that have been fenced.
    fenced: BTreeSet<u32>,
    /// The epoch of the last claim record written to each block, by block address.
    recorded: BTreeMap<u64, u32>,
    /// A whole-disk claim was granted.
    exposed: bool,
    writes_tail: bool,
    /// For each block, the newest write that was discarded by a reset of the LUN's content, or overwritten by
    /// an older write after a CLEAR.
    discarded: BTreeMap<u64, Tag>,
    /// The time at which fault injection ended, and the nodes that have been healthy since then.
    settled: Option<(u64, BTreeSet<usize>)>,
    /// Whether one of the nodes in `settled` has written since the faults ended.
    recovered: bool,
}

/// Runs one seed.
pub(super) fn run(plan: Plan, seed: u64) -> Findings {
    run_variant(plan, Variant::default(), seed)
}

pub(super) fn run_variant(plan: Plan, variant: Variant, seed: u64) -> Findings {
    let mut sim = Simulation::new(seed, plan.nodes);
    sim.at(2_000 * MS..8_000 * MS, Event::EndFaults);
    if plan.faults {
        sim.at(200 * MS, Event::Fault);
    }
    let mut world = World {
        plan,
        variant,
        sim,
        san: San::new(Target::new(plan.sabotage), plan.nodes, PACE),
        nodes: (0..plan.nodes).map(|node| Node::new(node, plan.shared)).collect(),
        members: Members::new(plan.nodes, 2),
        views: BTreeSet::new(),
        acknowledged: BTreeMap::new(),
        landed: BTreeMap::new(),
        epochs: BTreeSet::new(),
        incarnations: 0,
        fenced: BTreeSet::new(),
        recorded: BTreeMap::new(),
        exposed: false,
        writes_tail: false,
        discarded: BTreeMap::new(),
        settled: None,
        recovered: false,
    };
    world.start_layouts();
    (0..plan.nodes).for_each(|node| world.start(node));
    world.run_events();
    world.sim.found
}

impl World {
    /// Starts a new incarnation of a node, with empty state.
    fn start(&mut self, node: usize) {
        self.sim.start(node);
        self.nodes[node] = Node::new(node, self.plan.shared);
        self.san.start(&mut self.sim, node);
        self.start_paths(node);
        for event in [Event::Try { node }, Event::Watch { node }, Event::Work { node }] {
            self.sim.own(node, 5 * MS..50 * MS, event);
        }
        if self.plan.members {
            let nodes = (0..self.nodes.len()).map(|node| (config(node, None).node, 1)).collect();
            let ours = config(node, None);
            let membership = Membership {
                cluster: ours.cluster,
                node: ours.node,
                nodes,
                networks: 2,
                coordinators: 0,
                timing: Timing::DEFAULT,
            };
            self.members.start(&self.sim, membership, |_| ());
            self.pump_membership(node);
        }
    }

    fn pump_membership(&mut self, node: usize) {
        for member_event in self.members.converse(&mut self.sim, node) {
            if let MemberEvent::View(view) = member_event
                && self.views.insert(view.epoch)
            {
                self.sim.found.count("views");
            }
        }
    }

    fn run_events(&mut self) {
        while self.sim.found.wrong.is_none() && !self.recovered {
            let Some(event) = self.sim.next() else { return };
            self.handle(event);
            for seen in self.san.apply_effects(&mut self.sim) {
                match seen {
                    Observation::Wrote { block, data } => self.check_write(block, &data),
                    Observation::Read(ReadEpochs { epoch, returned }) if epoch < returned => self.sim.wrong(
                        format!("P4: a read of epoch {epoch} was answered after {returned} was returned"),
                    ),
                    Observation::Read(_) => {}
                }
            }
        }
        for (&block, tag) in &self.acknowledged {
            let there = Tag::decode(&self.san.target.block(block));
            if there < *tag {
                self.sim
                    .wrong(format!("P2: block {block} ends with {there:?}, and {tag:?} was acknowledged"));
            }
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::San(event) => match self.san.handle(&mut self.sim, event) {
                Some(NodeEvent::Connected { node }) => self.connected(node),
                // Disconnect on a timeout too: another node's reset may have aborted the command. The node
                // learns the outcome after the next login.
                Some(NodeEvent::Ended { node } | NodeEvent::TimedOut { node, .. }) => self.disconnect(node),
                Some(NodeEvent::Answer { node, what, completion }) => {
                    self.on_response(node, what, completion)
                }
                None => {}
            },
            Event::Word(word) => {
                let heard = self.members.happen(&self.sim, word);
                heard.into_iter().for_each(|node| self.pump_membership(node));
            }
            Event::Start { node } => {
                // Once fault injection has ended, restart only the nodes that were chosen to stay healthy.
                let comes = self.settled.as_ref().is_none_or(|(_, most)| most.contains(&node));
                if comes && !self.sim.is_alive(node) {
                    self.start(node);
                }
            }
            Event::Try { node } => {
                self.try_claim(node);
                self.sim.own(node, 50 * MS..450 * MS, Event::Try { node });
            }
            Event::Watch { node } => {
                self.stall(node, 8);
                self.nodes[node].machine.watch();
                self.pump(node);
                // While draining, abort writes instead of waiting for them: a write aborted by another node's
                // reset never gets a response.
                if self.nodes[node].draining {
                    self.abort(node);
                }
                // The timer occasionally fires late.
                let late = self.sim.random.one_in(10);
                self.sim.own(node, 200 * MS..if late { 3_000 * MS } else { 201 * MS }, Event::Watch { node });
            }
            Event::Work { node } => {
                self.work(node);
                self.sim.own(node, 1..4 * MS, Event::Work { node });
            }
            Event::Send { node, block, tag } => self.send_write(node, block, tag),
            Event::Abandon { node, session } if self.san.ports[node].session == session => {
                self.disconnect(node)
            }
            Event::Abandon { .. } => {}
            Event::Fault => self.fault(),
            Event::EndFaults => self.end_faults(),
            Event::Deadline if self.sim.found["layout conflicts"] == 0 && self.has_layout_conflict() => {
                self.sim.found.count("layout conflicts");
                self.clear_reservations();
                self.sim.at(RECOVERY_TIMEOUT, Event::Deadline);
            }
            Event::Deadline => {
                let phases: Vec<_> =
                    self.nodes.iter().map(|node| (node.machine.phase(), node.seen)).collect();
                self.sim.wrong(format!(
                    "L: nobody of {:?} writes {} ms after the last fault: {phases:?}, {}",
                    self.settled,
                    RECOVERY_TIMEOUT / MS,
                    self.san.target.holder()
                ));
            }
        }
    }

    /// The oracle: checks a write that reaches the medium.
    fn check_write(&mut self, block: u64, data: &Bytes) {
        if let Some(record) = changes::record(data) {
            return self.check_record(block, record);
        }
        let tag = Tag::decode(data);
        let overwritten = self.landed.insert(block, tag).unwrap_or_default();
        if self.san.target.is_cleared() || self.san.target.unfenced_writes.contains(data) {
            // Accept this write even if it is older than the block's last acknowledged write, because nothing
            // fences old writes after a CLEAR.
            self.acknowledged.entry(block).and_modify(|acknowledged| *acknowledged = tag.min(*acknowledged));
            // The overwritten write's acknowledgement may still be in transit.
            if overwritten > tag {
                let discarded = self.discarded.entry(block).or_default();
                *discarded = overwritten.max(*discarded);
            }
            return;
        }
        if self.fenced.contains(&tag.epoch) {
            self.sim.wrong(format!("P1: {tag:?} lands in block {block} after its node was shut out"));
        }
        let returned = self.san.target.returned;
        if tag.epoch < returned {
            self.sim.wrong(format!("P1: {tag:?} lands in block {block} after epoch {returned} was returned"));
        }
        let acknowledged = self.acknowledged.get(&block).copied().unwrap_or_default();
        if tag < acknowledged {
            self.sim
                .wrong(format!("P2: {tag:?} lands in block {block} after {acknowledged:?} was acknowledged"));
        }
    }
}
