//! A simulated cluster that runs the real `policy` and `ClaimSet` against models of everything else: LUNs,
//! majority views, delayed reports, slow or failing resources, and killed or stopped daemons.

mod checks;
mod claims;
mod file;
mod luns;
mod views;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use lunkeep_initiator::cluster::keys::NodeId;
use lunkeep_initiator_node::node_daemon::outcome::{Exit, ResourceError};
use lunkeep_initiator_node::node_daemon::policy::{
    Action, Block, Cleaned, Consequence, DesiredState, Group, Lease, Phase, Report, Share, Situation,
    note_configurations,
};
use lunkeep_initiator_node::node_daemon::settings::{ClusterSettings, Isolated};
use lunkeep_tests::random::Random;
use lunkeep_tests::simulation::{MS, Simulation};

use self::claims::Attempt;
use self::file::{File, LUNS_PER_GROUP};
use self::luns::Luns;
use self::views::View;

/// The highest node number.
const NODES_MAX: usize = 16;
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
    /// A node that has taken one LUN fences the holder of the next without asking whether it still has the first.
    Confirmation,
    /// Nodes take no notice of each other's configurations, so every quorum renews leases and permits takeovers.
    Outsiders,
    /// A successor waits for a lease of its own length.
    RecordedLease,
    /// Nodes do not remember a group's last claim.
    LastClaim,
}

pub(crate) enum Event {
    /// The periodic policy evaluation on all nodes.
    Tick,
    /// An operation that a node started for a group completes.
    Completion { id: NodeId, group: usize, completion: Completion },
    /// A paused daemon continues.
    Recover { id: NodeId },
}

/// Delayed completions and notifications.
#[derive(Clone, Debug)]
pub(crate) enum Completion {
    /// The next command of a claim takes effect.
    Command,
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
#[derive(Default)]
struct Instance {
    attempt: Option<Attempt>,
    /// The epoch that the resources are given.
    epoch: u32,
    /// The node has been running, with quorum and a path, ever since its claim.
    is_steady: bool,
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
    /// The file with which the daemon was started, and its quorum checksum.
    spec: ClusterSettings,
    configuration: u32,
    last_reports: BTreeMap<NodeId, Report>,
    groups: Vec<Group>,
    instances: Vec<Instance>,
    wishes: DesiredState,
    partition: u64,
    /// When the node last started, failed or changed partition.
    since: u64,
}

pub(crate) struct World {
    file: File,
    /// The present file. A node uses it from its next start.
    pub(crate) spec: ClusterSettings,
    pub(crate) sim: Simulation<Event>,
    nodes: BTreeMap<NodeId, Node>,
    luns: Luns,
    views: Vec<View>,
    /// The highest epoch under which a resource of each group has started.
    epochs: Vec<u32>,
    /// Whether a node that has just won one of several LUNs is often paused.
    pub(crate) pauses_between_luns: bool,
    /// Whether a restarted daemon always finds its stored state.
    pub(crate) keeps_state: bool,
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

/// A node's host index in the simulation.
fn host(node: NodeId) -> usize {
    node.number().into()
}

impl World {
    pub(crate) fn new(seed: u64, nodes: usize, groups: usize, without: Without) -> Self {
        let mut sim = Simulation::new(seed, NODES_MAX + 1);
        sim.at(STEP, Event::Tick);
        let file = File::random(nodes, groups, &mut sim.random);
        let mut spec = file.parse();
        if without == Without::TakeoverWait {
            // Use the isolation policy under which a new owner does not wait for the old owner to stop the
            // group.
            spec.groups.iter_mut().for_each(|group| group.isolated = Isolated::Run);
        }
        let mut world = Self {
            file,
            sim,
            nodes: BTreeMap::new(),
            luns: Luns::new(groups * LUNS_PER_GROUP),
            views: Vec::new(),
            epochs: vec![0; groups],
            pauses_between_luns: false,
            keeps_state: false,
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

    /// Changes the file on all hosts. The running daemons keep theirs.
    pub(crate) fn edit_file(&mut self, edit: impl FnOnce(&mut File, &mut Random)) {
        edit(&mut self.file, &mut self.sim.random);
        self.spec = self.file.parse();
    }

    /// Starts a node with the present file, in the partition that it was in. A node that was removed stays off.
    pub(crate) fn restart(&mut self, id: NodeId) {
        if self.nodes.contains_key(&id) {
            self.recover_daemon(id);
            self.fail_daemon(id, true);
        }
        if self.spec.nodes.contains_key(&id) {
            self.start(id);
        }
    }

    /// Starts a new daemon on a node, which first kills any processes left by the previous one.
    fn start(&mut self, id: NodeId) {
        self.sim.start(host(id));
        let groups = self.spec.groups.iter().map(|group| Group::new(&self.spec, Arc::new(group.clone()), id));
        // Normally discard the node's stored desired state (`wishes`), to test that the node copes with
        // losing it. Keep it if a resource has failed to stop, because it records that the resource's group
        // must not start elsewhere.
        let stored = self.nodes.get(&id).filter(|_| self.keeps_state || !self.leftovers.is_empty());
        let node = Node {
            spec: self.spec.clone(),
            configuration: self.spec.quorum_checksum(),
            last_reports: BTreeMap::new(),
            groups: groups.collect(),
            instances: self.spec.groups.iter().map(|_| Instance::default()).collect(),
            wishes: stored.map(|node| node.wishes.clone()).unwrap_or_default(),
            partition: self.nodes.get(&id).map_or(0, |node| node.partition),
            since: self.sim.now,
        };
        self.nodes.insert(id, node);
        self.reports.remove(&id);
        self.update_views();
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

    pub(crate) fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    fn group(&mut self, id: NodeId, number: usize) -> &mut Group {
        &mut self.nodes.get_mut(&id).unwrap().groups[number]
    }

    fn instance(&mut self, id: NodeId, number: usize) -> &mut Instance {
        &mut self.nodes.get_mut(&id).unwrap().instances[number]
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
            if self.spec.nodes.contains_key(&id) {
                self.start(id);
            }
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

    fn tick(&mut self) {
        self.update_views();
        let groups = self.spec.groups.len();
        for id in self.ids() {
            if self.is_healthy(id) {
                self.decide(id);
            }
            for group in 0..groups {
                self.run_watchdog(id, group);
                self.check_invariants(id, group);
            }
        }
        for group in 0..groups {
            self.check_lease(group);
        }
        self.sim.at(STEP, Event::Tick);
    }

    /// One round of a daemon.
    fn decide(&mut self, id: NodeId) {
        self.publish_report(id);
        let situation = self.situation(id);
        for group in 0..self.spec.groups.len() {
            self.plan(id, group, &situation);
        }
        let node = self.nodes.get_mut(&id).unwrap();
        node.wishes.merge(&situation.wishes);
        if self.without != Without::Outsiders {
            note_configurations(&mut node.wishes, &situation, id, node.configuration);
        }
        for group in &node.groups {
            if self.without != Without::Block {
                group.publish_block(&mut node.wishes);
            }
            if self.without != Without::LastClaim {
                group.publish_claim(&mut node.wishes);
            }
        }
        for ((node, _), (_, heard)) in &mut self.leftovers {
            if *node == id && situation.quorate {
                *heard += STEP;
            }
        }
    }

    fn plan(&mut self, id: NodeId, number: usize, situation: &Situation) {
        let now = self.sim.clock(host(id));
        let reaches = self.can_reach(id, number);
        let holds = self.holds(id, number);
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
            self.act(id, number, action, situation);
        }
        while self.nodes.get_mut(&id).unwrap().groups[number].poll_event().is_some() {}
        // Fail the resource last, because the actions above were decided without knowledge of the failure.
        let instance = &mut self.nodes.get_mut(&id).unwrap().instances[number];
        if break_now && let Some(resource) = instance.running.pop_first() {
            let completion = Completion::Failed { resource, generation: instance.generation };
            self.sim.own(host(id), 0, Event::Completion { id, group: number, completion });
        }
    }

    fn act(&mut self, id: NodeId, number: usize, action: Action, situation: &Situation) {
        let start_fails = self.failing_starts.contains(&(id, number));
        let needs = |resource: usize| self.spec.groups[number].resources[resource].after.clone();
        let users = |resource: usize| {
            let specs = &self.spec.groups[number].resources;
            (0..specs.len()).filter(|user| specs[*user].after.contains(&resource)).collect::<Vec<_>>()
        };
        let instance = &mut self.nodes.get_mut(&id).unwrap().instances[number];
        let generation = instance.generation;
        let completion = match action {
            Action::Claim { over } => {
                self.check_claim(id, number);
                let request = self.group(id, number).claim_request(over, situation);
                return self.begin_claim(id, number, request);
            }
            Action::Start { resource } => {
                if !needs(resource).iter().all(|need| instance.running.contains(need)) {
                    self.sim.wrong(format!("{id}: g{number} starts r{resource} too early"));
                }
                instance.starting.insert(resource);
                self.epochs[number] = self.epochs[number].max(instance.epoch);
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
            Action::Migrate(step) => {
                return self.sim.wrong(format!("{id}: g{number} cannot migrate: {step:?}"));
            }
            Action::Recall => return self.recall(id, number),
            Action::Fence { node } => return self.fence(id, number, node),
        };
        self.sim.own(host(id), 0..5 * STEP, Event::Completion { id, group: number, completion });
    }

    fn complete(&mut self, id: NodeId, number: usize, completion: &Completion) {
        let now = self.sim.clock(host(id));
        let node = self.nodes.get_mut(&id).unwrap();
        let group = &mut node.groups[number];
        let instance = &mut node.instances[number];
        match completion {
            Completion::Command => self.continue_claim(id, number),
            Completion::Redirect { helper } => self.redirect(id, number, *helper),
            Completion::Cleaned { abandon } => self.clean_up(id, number, abandon),
            Completion::Killed => self.clean_up(id, number, &BTreeSet::new()),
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
            Completion::Released => self.release(id, number),
            Completion::Lost => {
                instance.loss_pending = false;
                group.lost(now, "taken");
            }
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
                Some(Event::Recover { id }) => self.recover_daemon(id),
                None => return,
            }
        }
    }

    pub(crate) fn state(&self, number: usize) -> String {
        let mut state = format!("{:?}", &self.luns.lock()[number * LUNS_PER_GROUP..][..LUNS_PER_GROUP]);
        for (&id, node) in &self.nodes {
            let luns = self.luns_of(id, number);
            let view = self.view_of(id);
            let share = self.share(id, number);
            state +=
                &format!("\n{id}: file {:x}, LUNs {luns:?}, view {view:?}, {share:?}", node.configuration);
        }
        state
    }
}
