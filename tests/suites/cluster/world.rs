//! A simulated cluster that runs the real `policy` against models of everything else: claims, majority
//! views, delayed reports, slow or failing resources, and killed or stopped daemons.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::scsi::persistent::Key;
use lunkeep_initiator::cluster::keys::{ClaimKey, KeyKind, NodeId};
use lunkeep_initiator_node::node_daemon::outcome::{Exit, ResourceError};
use lunkeep_initiator_node::node_daemon::policy::{
    Action, Block, Cleaned, Consequence, DesiredState, Group, Held, Lease, Phase, Refusal, Report, Share,
    Situation, Standing,
};
use lunkeep_initiator_node::node_daemon::settings::{self, ClusterSettings, Isolated, OnExpiry};
use lunkeep_tests::random::Random;
use lunkeep_tests::simulation::{MS, Simulation};

/// Interval at which the nodes evaluate their policy.
const STEP: u64 = 100 * MS;
/// Time for membership to detect a change.
const DETECTION_DELAY: u64 = 1_000 * MS;
/// Time for an owner to notice that it lost its claim.
const CLAIM_LOSS_DELAY: u64 = 1_000 * MS;

/// The safeguard that a negative control disables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Without {
    Nothing,
    /// No watchdog kills resources when the lease expires.
    Watchdog,
    /// A node takes over a group without waiting for the previous owner's watchdog to stop the group.
    TakeoverWait,
    /// Nothing is suspended when the lease expires.
    Suspension,
    /// A successor takes every predecessor to have ended, and so does not wait for its lease.
    LeaseWait,
    /// A node that joins a shared claim does not check that it is still in the majority.
    MembershipCheck,
    /// A node that cannot stop a resource does not mark the group as blocked, so other nodes may start the
    /// group once this node's daemon is gone.
    Block,
}

pub(crate) enum Event {
    /// The periodic policy evaluation on all nodes.
    Tick,
    /// An operation that a node started for a group completes.
    Completion { id: NodeId, group: usize, completion: Completion },
}

/// Delayed completions and notifications.
#[derive(Clone, Debug)]
pub(crate) enum Completion {
    Claim {
        over: Option<Key>,
    },
    Started {
        resource: usize,
        generation: u32,
    },
    Failed {
        resource: usize,
        generation: u32,
    },
    Stopped {
        resource: usize,
        generation: u32,
    },
    Killed,
    /// A node has retried its failed resource stops. It skips the resources in `abandon`.
    Cleaned {
        abandon: BTreeSet<String>,
    },
    Released,
    Lost,
    Redirect {
        helper: NodeId,
    },
}

/// The actual state of a group on a node, which may differ from the daemon's view.
#[derive(Debug, Default)]
struct Instance {
    running: BTreeSet<usize>,
    /// Incremented when the group is killed, which invalidates pending completions.
    generation: u32,
    /// By the node's clock.
    lease: Option<Lease>,
    /// The epoch that the watchdog reports as ended if the daemon dies.
    farewell: Option<u32>,
    /// Resources that are starting. A stop cancels the start.
    starting: BTreeSet<usize>,
    /// A claim-lost notification is scheduled.
    loss_pending: bool,
    /// The time at which the group was first seen running on this node without the claim.
    stale_since: Option<u64>,
    /// The helper node that holds the claim on this node's behalf.
    helper: Option<NodeId>,
    /// If this node is a helper, the owner node on whose behalf it holds the claim.
    proxy_for: Option<NodeId>,
}

impl Instance {
    /// Kills all of the group's resources.
    fn kill(&mut self) {
        self.generation += 1;
        self.farewell = None;
        self.running.clear();
        self.starting.clear();
    }
}

struct Node {
    groups: Vec<Group>,
    instances: Vec<Instance>,
    wishes: DesiredState,
    partition: u64,
    /// When the node last started, failed or changed partition.
    since: u64,
}

/// The reservation state of a group's LUN.
#[derive(Clone, Copy, Debug)]
struct LunState {
    key: Option<Key>,
    /// The group's owner, if a helper node holds the reservation on its behalf.
    proxied_owner: Option<NodeId>,
    /// Bitmap of the nodes that hold a shared claim.
    sharers: u64,
    parked: bool,
    epoch: u32,
}

pub(crate) struct World {
    pub(crate) spec: ClusterSettings,
    pub(crate) sim: Simulation<Event>,
    nodes: BTreeMap<NodeId, Node>,
    luns: Vec<LunState>,
    /// Each node's recent status reports, oldest first. Other nodes see a report one heartbeat later.
    reports: BTreeMap<NodeId, Vec<(u64, Report)>>,
    /// The (node, group) pairs for which resources always fail to start.
    pub(crate) failing_starts: BTreeSet<(NodeId, usize)>,
    /// Failed paths: (node, group).
    pub(crate) failed_paths: BTreeSet<(NodeId, usize)>,
    /// The (node, group) pairs for which resources fail to stop.
    pub(crate) failing_stops: BTreeSet<(NodeId, usize)>,
    /// Resources that are still active after a failed stop, by (node, group). The `u64` measures how long the
    /// node has been able to report the failure: it advances only while the node is a member and its daemon
    /// runs.
    leftovers: BTreeMap<(NodeId, usize), (BTreeSet<String>, u64)>,
    /// Resources fail once in this many steps on average. 0 means never.
    pub(crate) steps_per_failure: u64,
    /// The number of times that each group was claimed.
    pub(crate) claims: Vec<u32>,
    /// See [`Situation::ended`].
    ended: BTreeSet<(String, u32)>,
    without: Without,
}

fn random_config(nodes: usize, groups: usize, random: &mut Random) -> String {
    let mut text = String::from("cluster = \"simulated\"\nself_fence = \"3s\"\n");
    text += "secret_file = \"secret\"\n";
    for number in 1..=nodes {
        text += &format!("[[node]]\nname = \"n{number}\"\naddresses = [\"127.0.0.1:{number}\"]\n");
    }
    for number in 0..groups {
        text += &format!("[[group]]\nname = \"g{number}\"\nretry_after = \"5s\"\n");
        let shared = random.one_in(4);
        let returns = if shared { 0 } else { random.index(3) };
        text += ["", "failback = \"immediate\"\n", "failback = \"10s\"\n"][returns];
        text += &if shared { format!("nodes_at_once = {}\n", 2 + random.index(2)) } else { String::new() };
        text += ["", "isolated = \"stop\"\n"][random.index(2)];
        text += ["path_lost = \"move\"\n", "path_wait = \"1s\"\n", "path_wait = \"1s\"\n"][random.index(3)];
        text += &format!("lun = [{{ url = \"iscsi://127.0.0.1/iqn.2026-11.org.example:lab/{number}\" }}]\n");
        for resource in 0..1 + random.index(4) {
            text += &format!("[[group.resource]]\nname = \"r{resource}\"\nstart = \"x\"\nafter = [");
            for other in 0..resource {
                text += &if random.one_in(2) { format!("\"r{other}\",") } else { String::new() };
            }
            text += "]\n";
            text += ["", "stop = \"x\"\n", "", "allow_overlap = true\n"][(number + resource) % 4];
        }
    }
    text
}

/// A node's host index in the simulation.
fn host(node: NodeId) -> usize {
    node.number().into()
}

fn bit(node: NodeId) -> u64 {
    1 << node.number()
}

impl World {
    pub(crate) fn new(seed: u64, nodes: usize, groups: usize, without: Without) -> Self {
        let mut sim = Simulation::new(seed, nodes + 1);
        sim.at(STEP, Event::Tick);
        let text = random_config(nodes, groups, &mut sim.random);
        let mut spec = settings::parse("simulated", &text).unwrap_or_else(|error| panic!("{error}"));
        if without == Without::TakeoverWait {
            // Use the isolation policy under which a new owner does not wait for the old owner to stop the
            // group.
            spec.groups.iter_mut().for_each(|group| group.isolated = Isolated::Run);
        }
        let lun = LunState { key: None, proxied_owner: None, sharers: 0, parked: false, epoch: 0 };
        let mut world = Self {
            sim,
            nodes: BTreeMap::new(),
            luns: vec![lun; groups],
            reports: BTreeMap::new(),
            failing_starts: BTreeSet::new(),
            failed_paths: BTreeSet::new(),
            failing_stops: BTreeSet::new(),
            leftovers: BTreeMap::new(),
            steps_per_failure: 0,
            claims: vec![0; groups],
            ended: BTreeSet::new(),
            without,
            spec,
        };
        for id in world.spec.nodes.keys().copied().collect::<Vec<_>>() {
            world.start(id);
        }
        world
    }

    /// Starts a new daemon on a node, which first kills any processes left by the previous one.
    fn start(&mut self, id: NodeId) {
        self.sim.start(host(id));
        let groups = self.spec.groups.iter().map(|group| Group::new(&self.spec, Arc::new(group.clone()), id));
        // Normally discard the node's stored desired state (`wishes`), to test that the node copes with
        // losing it. Keep it if a resource has failed to stop, because it records that the resource's group
        // must not start elsewhere.
        let stored = self.nodes.get(&id).filter(|_| !self.leftovers.is_empty());
        let node = Node {
            groups: groups.collect(),
            instances: self.spec.groups.iter().map(|_| Instance::default()).collect(),
            wishes: stored.map(|node| node.wishes.clone()).unwrap_or_default(),
            partition: self.nodes.get(&id).map_or(0, |node| node.partition),
            since: self.sim.now,
        };
        self.nodes.insert(id, node);
        for (_, number) in self.leftovers.keys().filter(|(node, _)| *node == id) {
            self.nodes.get_mut(&id).unwrap().groups[*number].clean();
        }
    }

    /// Resets a node's host, which kills the resources that the node could not stop.
    pub(crate) fn reset(&mut self, id: NodeId) {
        self.recover_daemon(id);
        self.fail_daemon(id, true);
        self.leftovers.retain(|(node, _), _| *node != id);
    }

    /// Models an operator who manually ends the resources that node `id` failed to stop, and then runs
    /// `cluster unblock` on node `via` so that other nodes may start the group.
    pub(crate) fn unblock(&mut self, id: NodeId, number: usize, via: NodeId) {
        let group = format!("g{number}");
        let wishes = &mut self.nodes.get_mut(&via).unwrap().wishes;
        if wishes.block(&group, id) == Block::Active && wishes.set_block(&group, id, Block::Waived, via) {
            self.leftovers.remove(&(id, number));
            self.sim.found.count("unblocked");
        }
    }

    /// Tries again to stop the group's resources that failed to stop, except those in `abandon`.
    fn clean_up(&mut self, id: NodeId, number: usize, abandon: &BTreeSet<String>) {
        let is_stuck = self.failing_stops.contains(&(id, number));
        let left = self.leftovers.get_mut(&(id, number)).map(|(names, _)| {
            names.retain(|name| is_stuck && !abandon.contains(name));
            names.clone()
        });
        self.leftovers.retain(|_, (names, _)| !names.is_empty());
        let now = self.sim.clock(host(id));
        let group = &mut self.nodes.get_mut(&id).unwrap().groups[number];
        let failure = |name| Cleaned {
            resource: Some(name),
            result: Err(ResourceError::Unkillable),
            consequence: Consequence::Block,
        };
        group.cleaned(now, &left.into_iter().flatten().map(failure).collect::<Vec<_>>());
        group.killed(now);
    }

    /// Checks that no node claims a group while another node has failed to stop one of its resources and has
    /// had time to report the failure.
    fn check_claim(&mut self, id: NodeId, number: usize) {
        let mut known = self
            .leftovers
            .iter()
            .filter(|((_, group), (_, heard))| *group == number && *heard > 3 * DETECTION_DELAY);
        if let Some(((other, _), _)) = known.next().filter(|_| !self.spec.groups[number].is_shared()) {
            let wrong = format!(
                "B: {id}: g{number} is claimed while it is still active on {other}\n{}",
                self.state(number)
            );
            self.sim.wrong(wrong);
        }
    }

    pub(crate) fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    fn is_healthy(&self, id: NodeId) -> bool {
        !self.sim.is_silent(host(id), 0)
    }

    /// Kills a node's daemon if `kill` is set, and otherwise freezes it. Only the node's own watchdog can
    /// distinguish the two cases.
    pub(crate) fn fail_daemon(&mut self, id: NodeId, kill: bool) {
        if self.is_healthy(id) {
            self.nodes.get_mut(&id).unwrap().since = self.sim.now;
            if kill { self.sim.kill(host(id)) } else { self.sim.pause(host(id), u64::MAX, false) }
        }
    }

    pub(crate) fn recover_daemon(&mut self, id: NodeId) {
        if !self.sim.is_alive(host(id)) {
            self.start(id);
        } else if !self.is_healthy(id) {
            self.sim.wake(host(id));
            self.nodes.get_mut(&id).unwrap().since = self.sim.now;
        }
    }

    /// Moves a node to `partition`. Nodes hear only their own partition.
    pub(crate) fn set_partition(&mut self, id: NodeId, partition: u64) {
        let now = self.sim.now;
        let node = self.nodes.get_mut(&id).unwrap();
        if node.partition != partition {
            (node.partition, node.since) = (partition, now);
        }
    }

    pub(crate) fn update_desired(&mut self, id: NodeId, update: impl FnOnce(&mut DesiredState)) {
        update(&mut self.nodes.get_mut(&id).unwrap().wishes);
    }

    /// The current majority view: the healthy nodes of one partition, after the detection delay. Empty if
    /// there is no majority.
    fn view(&self) -> BTreeSet<NodeId> {
        let mut partitions: BTreeMap<u64, BTreeSet<NodeId>> = BTreeMap::new();
        for (id, node) in &self.nodes {
            let settled = self.sim.now - node.since >= DETECTION_DELAY;
            // A failed node still counts as healthy, and a recovered node as failed, until `DETECTION_DELAY`
            // has elapsed.
            if settled == self.is_healthy(*id) {
                partitions.entry(node.partition).or_default().insert(*id);
            }
        }
        partitions.into_values().find(|partition| partition.len() * 2 > self.nodes.len()).unwrap_or_default()
    }

    fn situation(&self, id: NodeId, view: &BTreeSet<NodeId>) -> Situation {
        let quorate = view.contains(&id);
        let node = &self.nodes[&id];
        let here = (0..).zip(&node.groups).filter(|(_, group)| !group.is_away());
        let mut situation = Situation {
            quorate,
            wishes: node.wishes.clone(),
            in_use: here.map(|(disk, _)| disk).collect(),
            ended: self.ended.clone(),
            ..Situation::default()
        };
        if self.without == Without::LeaseWait {
            situation.ended =
                (0..).zip(&self.luns).map(|(number, lun)| (format!("g{number}"), lun.epoch)).collect();
        }
        let members = if quorate { view.clone() } else { [id].into() };
        for member in members {
            let heard = self.reports.get(&member).and_then(|reports| {
                reports
                    .iter()
                    .rev()
                    .find(|(at, _)| member == id || self.sim.now - *at >= STEP * 2)
                    .or(reports.first())
            });
            if let Some((_, report)) = heard {
                situation.wishes.merge(&report.wishes);
                situation.members.insert(member, report.clone());
            }
        }
        situation.complete = situation.members.len() == if quorate { view.len() } else { 1 };
        situation
    }

    fn tick(&mut self) {
        let view = self.view();
        for id in self.ids() {
            if self.is_healthy(id) {
                self.publish_report(id);
                let situation = self.situation(id, &view);
                for group in 0..self.luns.len() {
                    self.plan(id, group, &situation);
                }
                let node = self.nodes.get_mut(&id).unwrap();
                node.wishes = situation.wishes;
                for group in node.groups.iter().filter(|_| self.without != Without::Block) {
                    group.publish_block(&mut node.wishes);
                }
                let left =
                    self.leftovers.iter_mut().filter(|((node, _), _)| *node == id && view.contains(&id));
                left.for_each(|(_, (_, heard))| *heard += STEP);
            }
            for group in 0..self.luns.len() {
                self.run_watchdog(id, group);
                self.check_invariants(id, group, &view);
            }
        }
        (0..self.luns.len()).for_each(|group| self.check_lease(group));
        self.sim.at(STEP, Event::Tick);
    }

    fn publish_report(&mut self, id: NodeId) {
        let (clock, node) = (self.sim.clock(host(id)), &self.nodes[&id]);
        let shares = node.groups.iter().map(|group| (group.spec().name.clone(), group.share(clock)));
        let report = Report {
            standing: Standing::Ready,
            groups: shares.collect(),
            wishes: node.wishes.clone(),
            ..Report::default()
        };
        let reports = self.reports.entry(id).or_default();
        reports.push((self.sim.now, report));
        if reports.len() > 4 {
            reports.remove(0);
        }
    }

    fn plan(&mut self, id: NodeId, number: usize, situation: &Situation) {
        let now = self.sim.clock(host(id));
        let reaches = self.can_reach(id, number);
        let shared = self.spec.groups[number].is_shared();
        let holds = if shared { self.has_shared_claim(id, number) } else { self.owner(number) == Some(id) };
        let break_now = self.steps_per_failure > 0 && self.sim.random.one_in(self.steps_per_failure);
        let node = self.nodes.get_mut(&id).unwrap();
        let (group, instance) = (&mut node.groups[number], &mut node.instances[number]);
        if group.is_away() {
            group.path(if reaches { Ok(()) } else { Err("cut".into()) });
        } else if !reaches {
            group.suspended();
        } else if holds {
            group.confirmed(now);
        } else if (!instance.running.is_empty() || group.share(now).phase == Phase::Starting)
            && !std::mem::replace(&mut instance.loss_pending, true)
        {
            self.sim.own(
                host(id),
                CLAIM_LOSS_DELAY,
                Event::Completion { id, group: number, completion: Completion::Lost },
            );
        }
        group.plan(now, situation);
        if let Some(abandon) = group.poll_cleanup().map(|request| request.abandon) {
            self.sim.own(
                host(id),
                0..5 * STEP,
                Event::Completion { id, group: number, completion: Completion::Cleaned { abandon } },
            );
        }
        instance.lease = Some(group.lease());
        instance.farewell = group.sole_claim(now).or(instance.farewell);
        if group.overtakes(situation.wishes.place(&group.spec().name)) {
            let name = group.spec().name.clone();
            node.wishes.merge(&situation.wishes);
            node.wishes.set_place(&name, Default::default(), id);
        }
        while let Some(action) = self.nodes.get_mut(&id).unwrap().groups[number].poll_action() {
            self.act(id, number, action);
        }
        while self.nodes.get_mut(&id).unwrap().groups[number].poll_event().is_some() {}
        // Fail the resource last, because the actions above were decided without knowledge of the failure.
        let instance = &mut self.nodes.get_mut(&id).unwrap().instances[number];
        if break_now && let Some(resource) = instance.running.pop_first() {
            let completion = Completion::Failed { resource, generation: instance.generation };
            self.sim.own(host(id), 0, Event::Completion { id, group: number, completion });
        }
    }

    fn act(&mut self, id: NodeId, number: usize, action: Action) {
        if matches!(action, Action::Claim { .. }) {
            self.check_claim(id, number);
        }
        let start_fails = self.failing_starts.contains(&(id, number));
        let needs = |resource: usize| self.spec.groups[number].resources[resource].after.clone();
        let users = |resource: usize| {
            let specs = &self.spec.groups[number].resources;
            (0..specs.len()).filter(|user| specs[*user].after.contains(&resource)).collect::<Vec<_>>()
        };
        let instance = &mut self.nodes.get_mut(&id).unwrap().instances[number];
        let generation = instance.generation;
        let completion = match action {
            Action::Claim { over } => Completion::Claim { over },
            Action::Start { resource } => {
                if !needs(resource).iter().all(|need| instance.running.contains(need)) {
                    self.sim.wrong(format!("{id}: g{number} starts r{resource} too early"));
                }
                instance.starting.insert(resource);
                if start_fails {
                    Completion::Failed { resource, generation }
                } else {
                    Completion::Started { resource, generation }
                }
            }
            Action::Stop { resource } => {
                if users(resource).iter().any(|user| instance.running.contains(user)) {
                    self.sim.wrong(format!("{id}: g{number} stops r{resource} too early"));
                }
                // A stop cancels a start in progress.
                instance.starting.remove(&resource);
                Completion::Stopped { resource, generation }
            }
            Action::Kill { .. } => {
                instance.kill();
                Completion::Killed
            }
            Action::Release => Completion::Released,
            Action::Redirect { helper } => Completion::Redirect { helper },
            Action::Recall => return self.recall(id, number),
            Action::Fence { node } => {
                if self.failed_paths.contains(&(id, number)) {
                    self.nodes.get_mut(&id).unwrap().groups[number].not_fenced(node);
                } else {
                    self.luns[number].sharers &= !bit(node);
                }
                return;
            }
        };
        self.sim.own(host(id), 0..5 * STEP, Event::Completion { id, group: number, completion });
    }

    /// A node that has requested a shared claim for group `number` and does not hold it yet.
    pub(crate) fn joining(&self, number: usize) -> Option<NodeId> {
        let is_joining =
            |id: &NodeId| !self.nodes[id].groups[number].is_away() && !self.has_shared_claim(*id, number);
        self.ids().into_iter().find(is_joining).filter(|_| self.spec.groups[number].is_shared())
    }

    fn has_shared_claim(&self, id: NodeId, number: usize) -> bool {
        self.luns[number].sharers & bit(id) != 0
    }

    /// The node that owns a group's LUN, directly or through a helper.
    fn owner(&self, number: usize) -> Option<NodeId> {
        let LunState { key, proxied_owner, parked, .. } = self.luns[number];
        proxied_owner.or(key.and_then(ClaimKey::of).map(|key| key.node)).filter(|_| !parked)
    }

    /// Whether a node can reach a group's LUN, directly or through a helper. Switches back to the direct path
    /// when that works.
    fn can_reach(&mut self, id: NodeId, number: usize) -> bool {
        let directly = !self.failed_paths.contains(&(id, number));
        let Some(helper) = self.nodes[&id].instances[number].helper else { return directly };
        if directly && self.luns[number].proxied_owner == Some(id) {
            self.reserve(number, id, None);
            self.sim.found.count("returned");
            let epoch = self.luns[number].epoch;
            let node = self.nodes.get_mut(&id).unwrap();
            node.instances[number].helper = None;
            node.groups[number].redirected(None, Some(epoch));
            self.recall(helper, number);
            return true;
        }
        let there = &self.nodes[&helper];
        directly
            || self.is_healthy(helper)
                && !self.failed_paths.contains(&(helper, number))
                && there.instances[number].proxy_for == Some(id)
    }

    fn reserve(&mut self, number: usize, node: NodeId, proxied_owner: Option<NodeId>) {
        let lun = &mut self.luns[number];
        lun.epoch += 1;
        let key = ClaimKey { cluster: self.spec.tag, node, kind: KeyKind::Exclusive, epoch: lun.epoch };
        *lun = LunState { key: Some(key.key()), proxied_owner, parked: false, ..*lun };
    }

    /// If node `id` is a helper that forwards the owner's I/O for group `number`, makes it give up that role
    /// and its claim.
    fn recall(&mut self, id: NodeId, number: usize) {
        let ours = |key: Key| ClaimKey::of(key).is_some_and(|key| key.node == id);
        let node = self.nodes.get_mut(&id).unwrap();
        if node.instances[number].proxy_for.take().is_some() {
            node.groups[number].lent(None);
            let lun = &mut self.luns[number];
            lun.parked |= lun.proxied_owner.is_some() && lun.key.is_some_and(ours);
        }
    }

    fn redirect(&mut self, id: NodeId, number: usize, helper: NodeId) {
        let (now, there) = (self.sim.clock(host(id)), &self.nodes[&helper]);
        let free = there.groups[number].is_away() || there.instances[number].proxy_for == Some(id);
        let able = self.is_healthy(helper) && !self.failed_paths.contains(&(helper, number)) && free;
        let LunState { key, proxied_owner, .. } = self.luns[number];
        if !able || proxied_owner.or(key.and_then(ClaimKey::of).map(|key| key.node)) != Some(id) {
            return self.nodes.get_mut(&id).unwrap().groups[number].not_redirected(now, "no help");
        }
        if let Some(before) = self.nodes[&id].instances[number].helper {
            self.recall(before, number);
        }
        self.reserve(number, helper, Some(id));
        self.sim.found.count("redirected");
        let there = self.nodes.get_mut(&helper).unwrap();
        there.instances[number].proxy_for = Some(id);
        there.groups[number].lent(Some(id));
        let epoch = self.luns[number].epoch;
        let here = self.nodes.get_mut(&id).unwrap();
        here.instances[number].helper = Some(helper);
        here.groups[number].redirected(Some(helper), Some(epoch));
        here.groups[number].confirmed(now);
    }

    fn complete(&mut self, id: NodeId, number: usize, completion: &Completion) {
        match completion {
            Completion::Redirect { helper } => return self.redirect(id, number, *helper),
            Completion::Cleaned { abandon } => return self.clean_up(id, number, abandon),
            Completion::Killed => return self.clean_up(id, number, &BTreeSet::new()),
            _ => {}
        }
        let (now, reaches) = (self.sim.clock(host(id)), !self.failed_paths.contains(&(id, number)));
        let is_member = self.without == Without::MembershipCheck || self.view().contains(&id);
        let node = self.nodes.get_mut(&id).unwrap();
        let (group, instance) = (&mut node.groups[number], &mut node.instances[number]);
        let lun = &mut self.luns[number];
        let mine = |key: Key| ClaimKey::of(key).is_some_and(|key| key.node == id);
        match completion {
            Completion::Claim { .. } if !reaches => group.refused(now, &Refusal::Unreachable("cut".into())),
            Completion::Claim { .. } if self.spec.groups[number].is_shared() => {
                lun.sharers |= bit(id);
                self.claims[number] += 1;
                group.claimed(now, 1, is_member);
            }
            Completion::Claim { over } => {
                let free = lun.parked || lun.key.is_none_or(|key| Some(key) == *over || mine(key));
                if free {
                    self.reserve(number, id, None);
                    self.claims[number] += 1;
                    let epoch = self.luns[number].epoch;
                    self.nodes.get_mut(&id).unwrap().groups[number].claimed(now, epoch, is_member);
                } else {
                    let held = Held { key: lun.key.unwrap().0, disk: u32::try_from(number).unwrap() };
                    group.refused(now, &Refusal::Held(held));
                }
            }
            Completion::Started { resource, generation }
                if *generation == instance.generation && instance.starting.remove(resource) =>
            {
                instance.running.insert(*resource);
                group.started(now, *resource);
            }
            Completion::Failed { resource, generation } if *generation == instance.generation => {
                group.failed(now, *resource, &Exit::Code(1).into(), false)
            }
            Completion::Stopped { resource, generation } if *generation == instance.generation => {
                if self.failing_stops.contains(&(id, number)) {
                    self.leftovers.entry((id, number)).or_default().0.insert(format!("r{resource}"));
                    self.sim.found.count("failed stops");
                    return group.stopped(now, *resource, Err(ResourceError::Unkillable));
                }
                instance.running.remove(resource);
                group.stopped(now, *resource, Ok(()));
            }
            Completion::Started { .. } | Completion::Failed { .. } | Completion::Stopped { .. } => {}
            Completion::Released => {
                if reaches && lun.key.is_some_and(mine) {
                    lun.parked = true;
                }
                if reaches {
                    lun.sharers &= !bit(id);
                }
                group.released(now, "");
                if let Some(helper) = instance.helper.take() {
                    self.recall(helper, number);
                }
            }
            Completion::Lost => {
                instance.loss_pending = false;
                group.lost(now, "taken");
            }
            Completion::Redirect { .. } | Completion::Cleaned { .. } | Completion::Killed => {}
        }
    }

    /// Models the watchdog, which acts only on lease expiry and on the daemon's death.
    fn run_watchdog(&mut self, id: NodeId, number: usize) {
        let instance = &mut self.nodes.get_mut(&id).unwrap().instances[number];
        let is_dead = !self.sim.is_alive(host(id));
        let over = is_dead || instance.lease.is_some_and(|lease| self.sim.clock(host(id)) >= lease.kill_at);
        if over
            && !(instance.running.is_empty() && instance.starting.is_empty())
            && self.without != Without::Watchdog
        {
            self.ended
                .extend(instance.farewell.filter(|_| is_dead).map(|epoch| (format!("g{number}"), epoch)));
            instance.kill();
            self.sim.own(
                host(id),
                0,
                Event::Completion { id, group: number, completion: Completion::Killed },
            );
        }
    }

    /// Checks that no resource with a lease is active on two nodes.
    fn check_lease(&mut self, number: usize) {
        let group = &self.spec.groups[number];
        let is_active = |id: NodeId, resource: usize| {
            let instance = &self.nodes[&id].instances[number];
            let is_valid = instance.lease.is_some_and(|lease| self.sim.clock(host(id)) < lease.suspend_at);
            instance.running.contains(&resource)
                && match group.resources[resource].on_expiry() {
                    OnExpiry::Continue => false,
                    OnExpiry::Suspend => is_valid || self.without == Without::Suspension,
                    OnExpiry::Stop => true,
                }
        };
        // The watchdog's own control expects another violation.
        let is_checked = !group.is_shared() && self.without != Without::Watchdog;
        let is_twice =
            |resource: &usize| self.nodes.keys().filter(|id| is_active(**id, *resource)).count() > 1;
        if let Some(resource) = (0..group.resources.len()).find(is_twice).filter(|_| is_checked) {
            self.sim
                .wrong(format!("lease: r{resource} of g{number} is active twice\n{}", self.state(number)));
        }
    }

    /// Checks that no group runs for long without its claim, and that a group with `isolated = "stop"` never
    /// runs on two nodes.
    fn check_invariants(&mut self, id: NodeId, number: usize, view: &BTreeSet<NodeId>) {
        let owner = self.owner(number);
        let twice = owner.is_some_and(|owner| {
            owner != id
                && !self.nodes[&owner].instances[number].running.is_empty()
                && !self.nodes[&id].instances[number].running.is_empty()
        });
        let limit = u64::try_from(self.spec.self_fence.as_micros()).unwrap() + CLAIM_LOSS_DELAY + STEP * 10;
        let shared = self.spec.groups[number].is_shared();
        // Whether node `id` should get fenced from a shared LUN: it is outside the majority, and a node in
        // the majority uses the LUN and has a working path to it.
        let is_out = shared
            && !view.contains(&id)
            && view.iter().any(|other| {
                let uses = !self.nodes[other].instances[number].running.is_empty()
                    && self.has_shared_claim(*other, number);
                uses && !self.failed_paths.contains(&(*other, number))
            });
        let holds = if shared { !is_out && self.has_shared_claim(id, number) } else { owner == Some(id) };
        // A member without a path learns that its claim has ended only if a new owner in the same view
        // reports it. Until then its I/O is paused, and `path_wait` applies.
        let is_reported = owner.is_some_and(|owner| view.contains(&owner));
        let is_paused = !is_reported && view.contains(&id) && self.failed_paths.contains(&(id, number));
        let instance = &mut self.nodes.get_mut(&id).unwrap().instances[number];
        let stale = !holds && !is_paused && !instance.running.is_empty();
        instance.stale_since = if stale { instance.stale_since.or(Some(self.sim.now)) } else { None };
        if instance.stale_since.is_some_and(|since| self.sim.now - since > limit) {
            self.sim.wrong(format!("safety: {id}: g{number} runs without its claim"));
        }
        let alone =
            self.spec.groups[number].isolated == Isolated::Stop || self.without == Without::TakeoverWait;
        if twice && alone {
            let state = self.state(number);
            self.sim.wrong(format!("safety: {id}: g{number} runs here and on {owner:?}\n{state}"));
        }
    }

    /// The node that has claimed group `number`'s LUN on behalf of `owner`, and forwards the owner's I/O.
    pub(crate) fn helper(&self, owner: NodeId, number: usize) -> Option<NodeId> {
        self.nodes[&owner].instances[number].helper
    }

    /// The nodes that report a group as online.
    pub(crate) fn online(&self, number: usize) -> Vec<NodeId> {
        let there = |id: &NodeId| self.is_healthy(*id) && self.share(*id, number).phase == Phase::Online;
        self.nodes.keys().copied().filter(there).collect()
    }

    fn share(&self, id: NodeId, number: usize) -> Share {
        self.nodes[&id].groups[number].share(self.sim.clock(host(id)))
    }

    pub(crate) fn run(&mut self, time: Duration) {
        let end = self.sim.now + u64::try_from(time.as_micros()).unwrap();
        while self.sim.now < end {
            match self.sim.next() {
                Some(Event::Tick) => self.tick(),
                Some(Event::Completion { id, group, completion }) => self.complete(id, group, &completion),
                None => return,
            }
        }
    }

    pub(crate) fn state(&self, number: usize) -> String {
        let shares = self.nodes.keys().map(|id| format!("{id}: {:?}", self.share(*id, number)));
        format!("{:?}\n{}", self.luns[number], shares.collect::<Vec<_>>().join("\n"))
    }
}
