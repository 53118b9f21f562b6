//! Simulates redirected I/O against the device server: an owner with an intermittent path, two helpers, and a
//! rival that takes over the LUN. The oracle checks every write that reaches the medium.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use lunkeep_common::scsi::persistent::Key;
use lunkeep_initiator::block::io::{Cause, Io, IoError, Outcome};
use lunkeep_initiator::cluster::claim::driver::wire::{self, RecordPlace};
use lunkeep_initiator::cluster::claim::{
    ClaimKey, Command, CommandId, Event as ClaimEvent, EvictionProof, Evidence, Failure, Layout, Machine,
    Phase,
};
use lunkeep_initiator::cluster::redirect::{Action, Continued, Owner, Refusal, RequestId, Route, RouteId};
use lunkeep_initiator::iscsi::commands::{Operation, Write as WriteBlocks};
use lunkeep_target::device::Completion;
use lunkeep_tests::simulation::runs::{Findings, check_invariants, expect_violation};
use lunkeep_tests::simulation::{MS, Simulation};

use super::NONE;
use super::node::{IoOutcome, Tag, completion, config, io_outcome};
use super::sabotage::Sabotage;
use super::san::{NodeEvent, Observation, Pace, San, SanEvent};
use super::target::{BLOCK_LEN, DATA_BLOCKS, SessionRequest, Target};

const OWNER: usize = 0;
const RIVAL: usize = 3;
/// Faults are injected until this time.
const FAULTS_UNTIL: u64 = 5_000 * MS;
/// Time allowed, after the last fault, for all writes to complete.
const RECOVERY_TIMEOUT: u64 = 20_000 * MS;
const PACE: Pace = Pace { slowest: 1_900 * MS, late: (1_000, 100 * MS), drain: 2_000 * MS };

/// Parameters of a run.
#[derive(Clone, Copy, Debug)]
struct Plan {
    /// Another node takes over the LUN, and later parks it.
    rival: bool,
    sabotage: Sabotage,
    /// Negative control: always report a helper's claim epoch as the owner's epoch plus one, so that the
    /// owner cannot detect that another node held the LUN in between.
    trusts_any_epoch: bool,
    /// Negative control: if the response to a redirect request is lost, the owner assumes that the helper did
    /// not claim the LUN, instead of asking again.
    asks_once: bool,
    /// Negative control: a takeover proceeds even if a node other than the expected holder has claimed and
    /// parked the LUN in the meantime.
    any_parked: bool,
}

const PLAN: Plan =
    Plan { rival: false, sabotage: NONE, trusts_any_epoch: false, asks_once: false, any_parked: false };

type Answer = Result<Bytes, IoError>;

enum Event {
    San(SanEvent),
    Watch {
        node: usize,
    },
    Work,
    Fault,
    /// Fault injection ends.
    EndFaults,
    /// Liveness deadline: all writes must have completed.
    Deadline,
    /// Owner to helper: claim the LUN (`ClaimRequested`), execute a request (`Forwarded`), or stop helping
    /// (`StopHelping`).
    ClaimRequested {
        helper: usize,
        link: u64,
        over: Key,
    },
    Forwarded {
        helper: usize,
        link: u64,
        id: RequestId,
        request: Request,
    },
    StopHelping {
        helper: usize,
        link: u64,
    },
    /// Helper to owner: the claim's result (`ClaimResult`), a request's result (`Replied`), or a disconnect
    /// (`Broken`).
    ClaimResult {
        link: u64,
        result: Result<Continued, Refusal>,
    },
    Replied {
        link: u64,
        id: RequestId,
        way: RouteId,
        answer: Answer,
    },
    Broken {
        link: u64,
    },
}

impl From<SanEvent> for Event {
    fn from(event: SanEvent) -> Self {
        Self::San(event)
    }
}

#[derive(Debug)]
struct Request {
    way: RouteId,
    io: Io,
    sent: bool,
}

enum Purpose {
    Claim(CommandId, Command),
    Write(RequestId, RouteId),
    Aborted,
}

/// A model of one node's claim driver: the claim state machine, and the I/O requests executed under the
/// claim.
struct Node {
    machine: Machine,
    requests: BTreeMap<RequestId, Request>,
    aborting: bool,
    /// On a helper node, the ID of its connection to the owner.
    link: u64,
    /// The key of the claim to take over.
    over: Option<Key>,
    leaving: bool,
}

struct World {
    plan: Plan,
    sim: Simulation<Event>,
    san: San<Purpose>,
    nodes: Vec<Node>,
    owner: Option<Owner>,
    links: u64,
    writes: BTreeMap<RequestId, (u64, Tag)>,
    written: u32,
    acknowledged: BTreeMap<u64, Tag>,
    settled: bool,
    taken: bool,
}

fn run(plan: Plan, seed: u64) -> Findings {
    let node = |number| Node {
        machine: Machine::new(config(number, None)),
        requests: BTreeMap::new(),
        aborting: false,
        link: 0,
        over: None,
        leaving: false,
    };
    let mut world = World {
        plan,
        sim: Simulation::new(seed, RIVAL + 1),
        san: San::new(Target::new(plan.sabotage), RIVAL + 1, PACE),
        nodes: (0..=RIVAL).map(node).collect(),
        owner: None,
        links: 0,
        writes: BTreeMap::new(),
        written: 0,
        acknowledged: BTreeMap::new(),
        settled: false,
        taken: false,
    };
    for node in 0..=RIVAL {
        world.sim.start(node);
        world.san.start(&mut world.sim, node);
        world.sim.own(node, 0, Event::Watch { node });
    }
    world.sim.own(OWNER, 0, Event::Work);
    world.sim.at(300 * MS, Event::Fault);
    world.sim.at(FAULTS_UNTIL, Event::EndFaults);
    world.sim.at(FAULTS_UNTIL + RECOVERY_TIMEOUT, Event::Deadline);
    world.run_events();
    world.sim.found
}

impl World {
    /// The owner's clock.
    fn time(&self) -> Duration {
        self.sim.clock(OWNER)
    }

    fn run_events(&mut self) {
        while self.sim.found.wrong.is_none() && !(self.settled && self.writes.is_empty()) {
            let Some(event) = self.sim.next() else { return };
            self.handle(event);
            (0..=RIVAL).for_each(|node| self.pump(node));
            for seen in self.san.apply_effects(&mut self.sim) {
                if let Observation::Wrote { block, data } = seen {
                    self.check_write(block, &data);
                }
            }
            self.drive();
        }
        for (&block, tag) in self.acknowledged.iter().filter(|_| !self.taken) {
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
                Some(NodeEvent::Connected { node }) => {
                    let this = &mut self.nodes[node];
                    this.aborting = false;
                    // Mark all requests for resending, because the login has aborted the commands in flight.
                    this.requests.values_mut().for_each(|request| request.sent = false);
                    this.machine.connected();
                }
                Some(NodeEvent::Ended { node } | NodeEvent::TimedOut { node, .. }) => self.disconnect(node),
                Some(NodeEvent::Answer { node, what, completion }) => {
                    self.on_response(node, what, completion)
                }
                None => {}
            },
            Event::Watch { node } => {
                self.watch(node);
                self.sim.own(node, 10 * MS..60 * MS, Event::Watch { node });
            }
            Event::Work => self.work(),
            Event::Fault => self.fault(),
            Event::EndFaults => {
                self.settled = true;
                self.san.heal(&mut self.sim);
                (0..=RIVAL).for_each(|node| self.sim.wake(node));
            }
            Event::Deadline => {
                let way = self.owner.as_ref().map(Owner::route);
                let phases: Vec<_> = self.nodes.iter().map(|node| node.machine.phase()).collect();
                self.sim.wrong(format!("L: {} writes wait: {way:?}, {phases:?}", self.writes.len()));
            }
            Event::ClaimRequested { helper, link, over } => self.help(helper, link, over),
            Event::Forwarded { helper, link, id, request } => {
                let helper = &mut self.nodes[helper];
                if helper.link == link && !helper.leaving {
                    helper.requests.insert(id, request);
                }
            }
            Event::StopHelping { helper, link } => {
                self.nodes[helper].leaving |= self.nodes[helper].link == link
            }
            Event::ClaimResult { link, result } => {
                let now = self.time();
                if let (true, Some(owner)) = (link == self.links, &mut self.owner) {
                    owner.asked(result, now);
                    if let Route::Through(_) = owner.route() {
                        self.sim.found.count("redirected");
                        // Drop the requests queued on the owner's own path, since they now go to the helper.
                        self.nodes[OWNER].requests.clear();
                    }
                }
            }
            Event::Replied { link, id, way, answer } => {
                let now = self.time();
                if let (true, Some(owner)) = (link == self.links, &mut self.owner) {
                    owner.answered(way, id, answer, now);
                }
            }
            Event::Broken { link } => {
                let now = self.time();
                if let (true, Some(owner)) = (link == self.links, &mut self.owner) {
                    // Messages in transit on the old link are lost.
                    self.links += 1;
                    if let Route::Asking(_) = owner.route() {
                        self.sim.found.count("answers lost");
                        let reason = "the connection broke".to_owned();
                        let refusal =
                            if self.plan.asks_once { Refusal::Unreachable } else { Refusal::Unheard };
                        owner.asked(Err(refusal(reason)), now);
                    } else {
                        owner.abandoned();
                    }
                }
            }
        }
    }

    fn disconnect(&mut self, node: usize) {
        if self.san.disconnect(node).is_some() {
            self.nodes[node].machine.disconnected();
        }
    }

    /// A node's periodic work.
    fn watch(&mut self, node: usize) {
        let this = &mut self.nodes[node];
        let (reaches, phase) = (self.san.ports[node].session.is_some(), this.machine.phase());
        this.machine.watch();
        let free = matches!(phase, Phase::Idle | Phase::Lost);
        match node {
            OWNER => self.choose_route(reaches, free),
            RIVAL if self.plan.rival && self.sim.now > FAULTS_UNTIL / 2 => self.rival(reaches && free, phase),
            _ => {}
        }
    }

    /// Takes over the LUN from its current holder, and later parks it.
    fn rival(&mut self, free: bool, phase: Phase) {
        let leaves = self.sim.random.one_in(5);
        let rival = &mut self.nodes[RIVAL];
        if free && !self.taken {
            let begun = match rival.over.take() {
                Some(over) => {
                    let evidence = Evidence::Operator { reason: "a simulation".into() };
                    rival.machine.take_over(&EvictionProof::new(over, evidence))
                }
                None => rival.machine.acquire(),
            };
            begun.unwrap();
        } else if self.taken && phase == Phase::Owned && leaves {
            rival.machine.park(None).unwrap();
        }
    }

    /// Decides whether the owner sends its I/O directly or through a helper node, as the node daemon does.
    fn choose_route(&mut self, reaches: bool, free: bool) {
        let helper = config(1 + self.sim.random.index(2), None).node;
        let Some(owner) = &mut self.owner else {
            if reaches && free {
                self.nodes[OWNER].machine.acquire().unwrap();
            }
            return;
        };
        match owner.route() {
            Route::Direct if !reaches => owner.redirect(helper),
            Route::Through(_) | Route::None if reaches && free => owner.path_is_back(),
            Route::None => owner.redirect(helper),
            _ => {}
        }
        if let (Route::Returning, true, true, Some(over)) =
            (owner.route(), reaches, free, self.nodes[OWNER].over)
        {
            self.nodes[OWNER].over = None;
            self.continue_claim(OWNER, over);
        }
    }

    fn work(&mut self) {
        let now = self.time();
        if !self.settled
            && self.writes.len() < 16
            && let Some(owner) = &mut self.owner
        {
            let block = self.sim.random.below(DATA_BLOCKS);
            self.written += 1;
            let tag = Tag { epoch: 0, number: self.written, node: 0 };
            let offset = block * u64::from(BLOCK_LEN);
            let io = Io::Write { offset, data: tag.encode(), force_unit_access: false };
            self.writes.insert(owner.submit(io, now), (block, tag));
        }
        self.sim.own(OWNER, 1..4 * MS, Event::Work);
    }

    fn fault(&mut self) {
        if self.settled {
            return;
        }
        let until = self.sim.now + self.sim.random.below(1_000 * MS);
        match self.sim.random.below(7) {
            0 | 1 => {
                self.san.ports[OWNER].cut_until = u64::MAX;
                self.disconnect(OWNER);
            }
            2 => self.san.ports[OWNER].cut_until = 0,
            3 => self.san.slow_until = until,
            4 => self.san.crash(&mut self.sim, 200 * MS),
            5 => {
                let node = self.sim.random.index(RIVAL + 1);
                self.sim.pause(node, until, false);
            }
            _ => {
                // Break the link between the owner and the helper node; each notices at a different time. If
                // the owner is still waiting for the helper to claim the LUN, the helper does not notice, and
                // keeps its claim.
                let (link, way) = (self.links, self.owner.as_ref().map(Owner::route));
                if let Some(Route::Asking(_) | Route::Through(_) | Route::Draining(_)) = way {
                    self.sim.reach(OWNER, 0..50 * MS, Event::Broken { link });
                }
                if let Some(Route::Through(helper) | Route::Draining(helper)) = way {
                    let helper = usize::from(helper.number());
                    self.sim.reach(helper, 0..1_000 * MS, Event::StopHelping { helper, link });
                }
            }
        }
        self.sim.at(20 * MS..520 * MS, Event::Fault);
    }

    /// Handles the request that a helper claim the LUN on the owner's behalf.
    fn help(&mut self, helper: usize, link: u64, over: Key) {
        let this = &mut self.nodes[helper];
        let free = matches!(this.machine.phase(), Phase::Idle | Phase::Lost);
        if !free && this.over == Some(over) {
            // The owner has repeated its request. If the helper has already claimed the LUN, resend the
            // result. Otherwise the result is sent on the new connection when the claim completes.
            this.link = link;
            if let (Some(key), true) = (this.machine.key(), this.machine.phase() != Phase::Claiming) {
                let next = Continued { key, quiet: Duration::MAX };
                self.sim.reach(OWNER, 200, Event::ClaimResult { link, result: Ok(next) });
            }
            return;
        }
        // A request to take over from the helper's own reservation key means that the owner needs a newer
        // epoch. The helper must give up (park) its current claim first.
        this.leaving |= this.machine.key() == Some(over);
        if !free || self.san.ports[helper].session.is_none() || !this.requests.is_empty() {
            let result = Err(Refusal::Unreachable("busy".into()));
            return self.sim.reach(OWNER, 100, Event::ClaimResult { link, result });
        }
        (this.link, this.over, this.leaving) = (link, Some(over), false);
        self.continue_claim(helper, over);
    }

    /// Makes `node` take over the LUN from the claim whose reservation key is `over`, as `node::storage`
    /// does.
    fn continue_claim(&mut self, node: usize, over: Key) {
        let evidence = Evidence::Cluster { reason: "its owner is there".into() };
        let departure = EvictionProof::new(over, evidence);
        let departure = if self.plan.any_parked { departure } else { departure.directly() };
        self.nodes[node].machine.take_over(&departure).unwrap();
    }

    /// Executes the outputs of the owner's state machine.
    fn drive(&mut self) {
        if self.sim.is_silent(OWNER, 0) {
            return;
        }
        let Some(mut owner) = self.owner.take() else { return };
        while let Some(dispatch) = owner.poll_dispatch() {
            let request = Request { way: dispatch.way, io: dispatch.io, sent: false };
            match owner.route() {
                Route::Through(helper) | Route::Draining(helper) => {
                    let (helper, link, id) = (usize::from(helper.number()), self.links, dispatch.id);
                    self.sim.reach(helper, 50..350, Event::Forwarded { helper, link, id, request });
                }
                _ => drop(self.nodes[OWNER].requests.insert(dispatch.id, request)),
            }
        }
        while let Some((id, answer)) = owner.poll_answer() {
            let (block, tag) = self.writes.remove(&id).unwrap();
            match answer {
                Ok(_) => {
                    self.sim.found.count("acknowledged");
                    let known = self.acknowledged.entry(block).or_default();
                    *known = tag.max(*known);
                }
                Err(error) if !self.plan.rival => self.sim.wrong(format!("P3: {tag:?} has failed: {error}")),
                Err(_) => self.sim.found.count("refused"),
            }
        }
        while let Some(action) = owner.poll_action() {
            match action {
                Action::Ask { helper, over } => {
                    self.links += 1;
                    let (helper, link) = (usize::from(helper.number()), self.links);
                    self.sim.reach(helper, 200, Event::ClaimRequested { helper, link, over });
                }
                Action::Leave => {
                    let link = self.links;
                    for helper in [1, 2] {
                        self.sim.reach(helper, 200, Event::StopHelping { helper, link });
                    }
                }
                Action::Claim { over } => {
                    self.nodes[OWNER].requests.clear();
                    self.nodes[OWNER].over = Some(over);
                }
            }
        }
        self.owner = Some(owner);
        self.pump(OWNER);
    }

    fn pump(&mut self, node: usize) {
        if self.sim.is_silent(node, 0) {
            return;
        }
        loop {
            if let Some(event) = self.nodes[node].machine.poll_event() {
                self.claim_event(node, event);
            } else if let Some((id, command)) = self.nodes[node].machine.poll_command() {
                let blocks = DATA_BLOCKS + (1 << 20) / u64::from(BLOCK_LEN);
                let lba = Layout::new(blocks, BLOCK_LEN).unwrap().record();
                let record = RecordPlace { lba, block_len: BLOCK_LEN, force_unit_access: true };
                let request = wire::request(&command, record).unwrap();
                let ask = request
                    .map_or(SessionRequest::Reset, |request| SessionRequest::Command { request, epoch: 0 });
                if let Some(tag) = self.san.ask(&mut self.sim, node, Purpose::Claim(id, command), ask) {
                    self.sim.own(node, 2_500 * MS, SanEvent::Timeout { node, tag });
                }
            } else {
                break;
            }
        }
        let this = &mut self.nodes[node];
        if this.leaving && this.requests.is_empty() && this.machine.phase() == Phase::Owned {
            this.leaving = false;
            this.machine.park(None).unwrap();
            return self.pump(node);
        }
        if this.aborting || this.machine.permits().permit().is_none() {
            return;
        }
        let mut writes = Vec::new();
        for (&id, request) in this.requests.iter_mut().filter(|(_, request)| !request.sent) {
            let Io::Write { offset, data, .. } = &request.io else { panic!("only writes") };
            let lba = offset / u64::from(BLOCK_LEN);
            let write =
                WriteBlocks { lba, data: data.clone(), block_len: BLOCK_LEN, force_unit_access: false };
            request.sent = true;
            writes.push((Purpose::Write(id, request.way), write.request().unwrap()));
        }
        for (what, request) in writes {
            self.san.ask(&mut self.sim, node, what, SessionRequest::Command { request, epoch: 0 });
        }
    }

    fn claim_event(&mut self, node: usize, event: ClaimEvent) {
        let now = self.time();
        let helps = (1..RIVAL).contains(&node);
        match event {
            ClaimEvent::Owned { epoch } => {
                let key = self.nodes[node].machine.key().unwrap();
                let key = match (self.plan.trusts_any_epoch, &self.owner) {
                    (true, Some(owner)) => {
                        let epoch = ClaimKey::of(owner.claim()).unwrap().epoch + 1;
                        ClaimKey { epoch, ..ClaimKey::of(key).unwrap() }.key()
                    }
                    _ => key,
                };
                let next = Continued { key, quiet: Duration::MAX };
                match (&mut self.owner, node) {
                    (None, OWNER) => self.owner = Some(Owner::new(config(OWNER, None).node, key)),
                    (Some(owner), OWNER) => {
                        owner.claimed(Ok(next), now);
                        self.sim.found.count("returned");
                    }
                    (_, RIVAL) => self.taken = true,
                    _ => {
                        let link = self.nodes[node].link;
                        self.sim.reach(OWNER, 200, Event::ClaimResult { link, result: Ok(next) });
                    }
                }
                assert!(epoch > 0);
            }
            ClaimEvent::Failed(failure) => {
                let holder = match &failure {
                    Failure::Busy { holder } | Failure::LostRace { now: holder } => *holder,
                    _ => None,
                };
                let over = self.nodes[node].over.take();
                match (&mut self.owner, node) {
                    (Some(owner), OWNER) => {
                        let refusal = Refusal::of(owner.claim(), holder, failure.to_string());
                        owner.claimed(Err(refusal), now);
                    }
                    (_, RIVAL) => self.nodes[RIVAL].over = holder,
                    _ if helps => {
                        let refusal = Refusal::of(over.unwrap(), holder, failure.to_string());
                        let link = self.nodes[node].link;
                        self.sim.reach(OWNER, 200, Event::ClaimResult { link, result: Err(refusal) });
                    }
                    _ => {}
                }
            }
            ClaimEvent::Resumed => {
                if self.nodes[node].requests.values().any(|request| request.sent) {
                    self.nodes[node].aborting = true;
                    self.san.ask(&mut self.sim, node, Purpose::Aborted, SessionRequest::Abort);
                }
            }
            ClaimEvent::Lost(loss) => {
                let cause = Cause::ClaimLost(loss.to_string());
                for (id, request) in std::mem::take(&mut self.nodes[node].requests) {
                    let error = IoError { request: "write", outcome: Outcome::Unknown, cause: cause.clone() };
                    self.reply(node, id, request.way, Err(error));
                }
                match &mut self.owner {
                    Some(owner) if node == OWNER => owner.preempted(&loss.to_string()),
                    _ if helps => {
                        let link = self.nodes[node].link;
                        self.sim.reach(OWNER, 300, Event::Broken { link });
                    }
                    _ => {}
                }
            }
            ClaimEvent::Drain => self.nodes[node].machine.drained(),
            ClaimEvent::Suspended
            | ClaimEvent::StillOurs
            | ClaimEvent::Parked { .. }
            | ClaimEvent::NotParked { .. }
            | ClaimEvent::Fenced { .. } => {}
        }
    }

    /// Delivers a request's result to the owner.
    fn reply(&mut self, node: usize, id: RequestId, way: RouteId, answer: Answer) {
        let now = self.time();
        if node == OWNER {
            self.owner.as_mut().unwrap().answered(way, id, answer, now);
        } else {
            let link = self.nodes[node].link;
            self.sim.reach(OWNER, 50..350, Event::Replied { link, id, way, answer });
        }
    }

    fn on_response(&mut self, node: usize, what: Purpose, answer: Option<Completion>) {
        match (what, answer.map(completion)) {
            (Purpose::Claim(id, command), answer) => {
                let answer = match answer {
                    Some(completion) => wire::answer(&command, completion),
                    None => lunkeep_initiator::cluster::claim::Answer::Good,
                };
                self.nodes[node].machine.answer(id, answer);
            }
            (Purpose::Write(id, way), Some(completion)) => {
                let this = &mut self.nodes[node];
                let Some(request) = this.requests.get_mut(&id).filter(|request| request.way == way) else {
                    return;
                };
                match io_outcome(&completion) {
                    IoOutcome::Done => {
                        this.requests.remove(&id);
                        self.reply(node, id, way, Ok(Bytes::new()));
                    }
                    IoOutcome::Conflict => {
                        request.sent = false;
                        this.machine.conflict();
                    }
                    IoOutcome::Attention(asc) => {
                        request.sent = false;
                        this.machine.attention(asc);
                    }
                    IoOutcome::Failed => request.sent = false,
                }
            }
            (Purpose::Aborted, _) => {
                let this = &mut self.nodes[node];
                this.aborting = false;
                self.san.ports[node].outstanding.retain(|_, what| !matches!(what, Purpose::Write(..)));
                this.requests.values_mut().for_each(|request| request.sent = false);
            }
            (Purpose::Write(..), None) => {}
        }
    }

    /// The oracle: checks a write that reaches the medium.
    fn check_write(&mut self, block: u64, data: &Bytes) {
        if block >= DATA_BLOCKS {
            return;
        }
        let tag = Tag::decode(data);
        if self.taken {
            self.sim
                .wrong(format!("P1: {tag:?} lands in block {block} after another node has taken the unit"));
        }
        let acknowledged = self.acknowledged.get(&block).copied().unwrap_or_default();
        if tag < acknowledged {
            self.sim
                .wrong(format!("P2: {tag:?} lands in block {block} after {acknowledged:?} was acknowledged"));
        }
    }
}

#[test]
fn redirected_io_causes_no_io_errors() {
    let total =
        check_invariants("redirected requests", "without a takeover", [20, 15_000], |seed| run(PLAN, seed));
    assert!(["redirected", "returned", "acknowledged"].into_iter().all(|what| total[what] > 0), "{total}");
}

#[test]
fn takeover_fences_owner_and_helpers() {
    let plan = Plan { rival: true, ..PLAN };
    let total =
        check_invariants("redirected requests", "with a takeover", [20, 15_000], |seed| run(plan, seed));
    assert!(total["refused"] > 0, "{total}");
}

#[test]
fn disabling_a_safeguard_violates_redirection_invariants() {
    let title = "redirected requests: runs until the oracle misses a safeguard";
    let no_fence = Plan { sabotage: Sabotage { no_drain: true, no_reset: true, ..NONE }, ..PLAN };
    expect_violation(title, "a helper does not fence the owner's in-flight I/O", "P2", |seed| {
        run(no_fence, seed)
    });
    // Also disable the check of which node parked the LUN (`any_parked`). That check would detect the rival
    // too, and so hide the effect of disabling the epoch check.
    let trusting = Plan { rival: true, trusts_any_epoch: true, any_parked: true, ..PLAN };
    expect_violation(title, "the owner resumes after another node held the LUN", "P1", |seed| {
        run(trusting, seed)
    });
    let hasty = Plan { asks_once: true, ..PLAN };
    expect_violation(title, "the owner does not retry after a lost response", "P3", |seed| run(hasty, seed));
}
