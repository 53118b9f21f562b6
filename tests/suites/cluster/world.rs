//! A simulated cluster that runs the real `node::policy` against models of everything else: claims, majority
//! views, delayed reports, slow or failing resources, and killed or stopped daemons.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::scsi::persistent::Key;
use lunkeep_initiator::cluster::keys::{ClaimKey, KeyKind, NodeId};
use lunkeep_initiator::node::config;
use lunkeep_initiator::node::policy::{
    Action, Group, Held, Moment, Phase, Refusal, Report, Share, Situation, Standing, Wishes,
};
use lunkeep_initiator::node::spec::{ClusterSpec, Isolated};
use lunkeep_tests::random::Random;
use lunkeep_tests::simulation::{MS, Simulation};

/// Interval at which the nodes evaluate their policy.
const STEP: u64 = 100 * MS;
/// Time for membership to detect a change.
const DETECT: u64 = 1_000 * MS;
/// Time for an owner to notice that it lost its claim.
const WATCH: u64 = 1_000 * MS;

/// The safeguard that a negative control disables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Without {
    Nothing,
    /// No watchdog kills resources when the lease expires.
    Guard,
    /// A node takes over a group without waiting for the previous owner's watchdog to stop the group.
    Wait,
    /// A node that joins a shared claim does not check that it is still in the majority.
    Membership,
    /// A node that cannot stop a resource does not mark the group as blocked, so other nodes may start the
    /// group once this node's daemon is gone.
    Block,
}

pub(crate) enum Event {
    /// The periodic policy evaluation on all nodes.
    Look,
    /// An operation that a node started for a group completes.
    Due { id: NodeId, group: usize, due: Due },
}

/// Delayed completions and notifications.
#[derive(Clone, Debug)]
pub(crate) enum Due {
    Claim {
        over: Option<Key>,
    },
    Started {
        resource: usize,
        life: u32,
    },
    Broke {
        resource: usize,
        life: u32,
    },
    Stopped {
        resource: usize,
        life: u32,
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
struct Place {
    running: BTreeSet<usize>,
    /// Incremented when the group is killed, which invalidates pending completions.
    life: u32,
    /// Lease expiry, by the node's clock.
    lease: Moment,
    /// Resources that are starting. A stop cancels the start.
    starting: BTreeSet<usize>,
    /// A claim-lost notification is scheduled.
    losing: bool,
    /// The time at which the group was first seen running on this node without the claim.
    stale: Option<u64>,
    /// The helper node that holds the claim on this node's behalf.
    through: Option<NodeId>,
    /// If this node is a helper, the owner node on whose behalf it holds the claim.
    lent: Option<NodeId>,
}

impl Place {
    /// Kills all of the group's resources.
    fn die(&mut self) {
        self.life += 1;
        self.running.clear();
        self.starting.clear();
    }
}

struct Node {
    groups: Vec<Group>,
    places: Vec<Place>,
    wishes: Wishes,
    side: u64,
    /// When the node last started, failed or changed partition.
    since: u64,
}

/// The reservation state of a group's LUN.
#[derive(Clone, Copy, Debug)]
struct Unit {
    key: Option<Key>,
    /// The group's owner, if a helper node holds the reservation on its behalf.
    stead: Option<NodeId>,
    /// Bitmap of the nodes that hold a shared claim.
    sharers: u64,
    parked: bool,
    epoch: u32,
}

pub(crate) struct World {
    pub(crate) spec: ClusterSpec,
    pub(crate) sim: Simulation<Event>,
    nodes: BTreeMap<NodeId, Node>,
    units: Vec<Unit>,
    /// Each node's recent status reports, oldest first. Other nodes see a report one heartbeat later.
    said: BTreeMap<NodeId, Vec<(u64, Report)>>,
    /// The (node, group) pairs for which resources always fail to start.
    pub(crate) cursed: BTreeSet<(NodeId, usize)>,
    /// Failed paths: (node, group).
    pub(crate) cut: BTreeSet<(NodeId, usize)>,
    /// The (node, group) pairs for which resources fail to stop.
    pub(crate) stuck: BTreeSet<(NodeId, usize)>,
    /// Resources that are still active after a failed stop, by (node, group). The `u64` measures how long the
    /// node has been able to report the failure: it advances only while the node is a member and its daemon
    /// runs.
    leftovers: BTreeMap<(NodeId, usize), (BTreeSet<String>, u64)>,
    /// Resources fail once in this many steps on average. 0 means never.
    pub(crate) frailty: u64,
    /// The number of times that each group was claimed.
    pub(crate) claims: Vec<u32>,
    without: Without,
}

fn text(nodes: usize, groups: usize, random: &mut Random) -> String {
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
        sim.at(STEP, Event::Look);
        let text = text(nodes, groups, &mut sim.random);
        let mut spec =
            config::parse("simulated", &text, Path::new("")).unwrap_or_else(|error| panic!("{error}"));
        if without == Without::Wait {
            // Use the isolation policy under which a new owner does not wait for the old owner to stop the
            // group.
            spec.groups.iter_mut().for_each(|group| group.isolated = Isolated::Run);
        }
        let unit = Unit { key: None, stead: None, sharers: 0, parked: false, epoch: 0 };
        let mut world = Self {
            sim,
            nodes: BTreeMap::new(),
            units: vec![unit; groups],
            said: BTreeMap::new(),
            cursed: BTreeSet::new(),
            cut: BTreeSet::new(),
            stuck: BTreeSet::new(),
            leftovers: BTreeMap::new(),
            frailty: 0,
            claims: vec![0; groups],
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
        // Normally restart with an empty desired state (`wishes`), to test that the node copes with losing
        // it. Keep the state while any resource has failed to stop, because it marks that resource's group as
        // blocked.
        let stored = self.nodes.get(&id).filter(|_| !self.leftovers.is_empty());
        let node = Node {
            groups: groups.collect(),
            places: self.spec.groups.iter().map(|_| Place::default()).collect(),
            wishes: stored.map(|node| node.wishes.clone()).unwrap_or_default(),
            side: self.nodes.get(&id).map_or(0, |node| node.side),
            since: self.sim.now,
        };
        self.nodes.insert(id, node);
        for (_, number) in self.leftovers.keys().filter(|(node, _)| *node == id) {
            self.nodes.get_mut(&id).unwrap().groups[*number].clean();
        }
    }

    /// Resets a node's host, which kills the resources that the node could not stop.
    pub(crate) fn reset(&mut self, id: NodeId) {
        self.heal(id);
        self.hurt(id, true);
        self.leftovers.retain(|(node, _), _| *node != id);
    }

    /// Models an operator who manually ends the resources that node `id` failed to stop, and then runs
    /// `cluster unblock` on node `via` so that other nodes may start the group.
    pub(crate) fn unblock(&mut self, id: NodeId, number: usize, via: NodeId) {
        if self.nodes.get_mut(&via).unwrap().wishes.unblock(&format!("g{number}"), id, via) {
            self.leftovers.remove(&(id, number));
            self.sim.found.count("unblocked");
        }
    }

    /// Tries again to stop the group's resources that failed to stop, except those in `abandon`.
    fn clean_up(&mut self, id: NodeId, number: usize, abandon: &BTreeSet<String>) {
        let is_stuck = self.stuck.contains(&(id, number));
        let left = self.leftovers.get_mut(&(id, number)).map(|(names, _)| {
            names.retain(|name| is_stuck && !abandon.contains(name));
            names.clone()
        });
        self.leftovers.retain(|_, (names, _)| !names.is_empty());
        let now = self.sim.clock(host(id));
        let group = &mut self.nodes.get_mut(&id).unwrap().groups[number];
        group.cleaned(now, &left.unwrap_or_default());
        group.killed(now);
    }

    /// Checks that no node claims a group while another node has failed to stop one of its resources and has
    /// had time to report the failure.
    fn judge_claim(&mut self, id: NodeId, number: usize) {
        let mut known =
            self.leftovers.iter().filter(|((_, group), (_, heard))| *group == number && *heard > 3 * DETECT);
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

    fn is_well(&self, id: NodeId) -> bool {
        !self.sim.is_silent(host(id), 0)
    }

    /// Kills a node's daemon if `dies` is set, and otherwise freezes it. Only the node's own watchdog can
    /// distinguish the two cases.
    pub(crate) fn hurt(&mut self, id: NodeId, dies: bool) {
        if self.is_well(id) {
            self.nodes.get_mut(&id).unwrap().since = self.sim.now;
            if dies { self.sim.kill(host(id)) } else { self.sim.pause(host(id), u64::MAX, false) }
        }
    }

    pub(crate) fn heal(&mut self, id: NodeId) {
        if !self.sim.is_alive(host(id)) {
            self.start(id);
        } else if !self.is_well(id) {
            self.sim.wake(host(id));
            self.nodes.get_mut(&id).unwrap().since = self.sim.now;
        }
    }

    /// Moves a node to partition `side`. Nodes hear only their own partition.
    pub(crate) fn part(&mut self, id: NodeId, side: u64) {
        let now = self.sim.now;
        let node = self.nodes.get_mut(&id).unwrap();
        if node.side != side {
            (node.side, node.since) = (side, now);
        }
    }

    pub(crate) fn wish(&mut self, id: NodeId, wish: impl FnOnce(&mut Wishes)) {
        wish(&mut self.nodes.get_mut(&id).unwrap().wishes);
    }

    /// The current majority view: the healthy nodes of one partition, after the detection delay. Empty if
    /// there is no majority.
    fn view(&self) -> BTreeSet<NodeId> {
        let mut sides: BTreeMap<u64, BTreeSet<NodeId>> = BTreeMap::new();
        for (id, node) in &self.nodes {
            let settled = self.sim.now - node.since >= DETECT;
            // A failed node still counts as healthy, and a recovered node as failed, until `DETECT` has
            // elapsed.
            if settled == self.is_well(*id) {
                sides.entry(node.side).or_default().insert(*id);
            }
        }
        sides.into_values().find(|side| side.len() * 2 > self.nodes.len()).unwrap_or_default()
    }

    fn situation(&self, id: NodeId, view: &BTreeSet<NodeId>) -> Situation {
        let quorate = view.contains(&id);
        let node = &self.nodes[&id];
        let here = (0..).zip(&node.groups).filter(|(_, group)| !group.is_away());
        let mut situation = Situation {
            quorate,
            wishes: node.wishes.clone(),
            in_use: here.map(|(disk, _)| disk).collect(),
            ..Situation::default()
        };
        let members = if quorate { view.clone() } else { [id].into() };
        for member in members {
            let heard = self.said.get(&member).and_then(|said| {
                said.iter()
                    .rev()
                    .find(|(at, _)| member == id || self.sim.now - *at >= STEP * 2)
                    .or(said.first())
            });
            if let Some((_, report)) = heard {
                situation.wishes.merge(&report.wishes);
                situation.members.insert(member, report.clone());
            }
        }
        situation.complete = situation.members.len() == if quorate { view.len() } else { 1 };
        situation
    }

    fn look(&mut self) {
        let view = self.view();
        for id in self.ids() {
            if self.is_well(id) {
                self.speak(id);
                let situation = self.situation(id, &view);
                for group in 0..self.units.len() {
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
            for group in 0..self.units.len() {
                self.guard(id, group);
                self.judge(id, group, &view);
            }
        }
        self.sim.at(STEP, Event::Look);
    }

    fn speak(&mut self, id: NodeId) {
        let (clock, node) = (self.sim.clock(host(id)), &self.nodes[&id]);
        let shares = node.groups.iter().map(|group| (group.spec().name.clone(), group.share(clock)));
        let report = Report {
            standing: Standing::Ready,
            config: 0,
            cgroups: false,
            groups: shares.collect(),
            wishes: node.wishes.clone(),
        };
        let said = self.said.entry(id).or_default();
        said.push((self.sim.now, report));
        if said.len() > 4 {
            said.remove(0);
        }
    }

    fn plan(&mut self, id: NodeId, number: usize, situation: &Situation) {
        let now = self.sim.clock(host(id));
        let reaches = self.reaches(id, number);
        let shared = self.spec.groups[number].is_shared();
        let holds = if shared { self.shares(id, number) } else { self.owner(number) == Some(id) };
        let break_now = self.frailty > 0 && self.sim.random.one_in(self.frailty);
        let node = self.nodes.get_mut(&id).unwrap();
        let (group, place) = (&mut node.groups[number], &mut node.places[number]);
        if group.is_away() {
            group.path(if reaches { Ok(()) } else { Err("cut".into()) });
        } else if !reaches {
            group.suspended();
        } else if holds {
            group.confirmed(now);
        } else if !place.running.is_empty() && !std::mem::replace(&mut place.losing, true) {
            self.sim.own(host(id), WATCH, Event::Due { id, group: number, due: Due::Lost });
        }
        if break_now && let Some(&resource) = place.running.iter().next() {
            place.running.remove(&resource);
            let due = Due::Broke { resource, life: place.life };
            self.sim.own(host(id), 0, Event::Due { id, group: number, due });
        }
        group.plan(now, situation);
        if let Some(abandon) = group.poll_cleanup() {
            self.sim.own(
                host(id),
                0..5 * STEP,
                Event::Due { id, group: number, due: Due::Cleaned { abandon } },
            );
        }
        place.lease = group.lease();
        if group.overtakes(situation.wishes.place(&group.spec().name)) {
            let name = group.spec().name.clone();
            node.wishes.merge(&situation.wishes);
            node.wishes.set_place(&name, Default::default(), id);
        }
        while let Some(action) = self.nodes.get_mut(&id).unwrap().groups[number].poll_action() {
            self.act(id, number, action);
        }
        while self.nodes.get_mut(&id).unwrap().groups[number].poll_notice().is_some() {}
    }

    fn act(&mut self, id: NodeId, number: usize, action: Action) {
        if matches!(action, Action::Claim { .. }) {
            self.judge_claim(id, number);
        }
        let cursed = self.cursed.contains(&(id, number));
        let needs = |resource: usize| self.spec.groups[number].resources[resource].after.clone();
        let users = |resource: usize| {
            let specs = &self.spec.groups[number].resources;
            (0..specs.len()).filter(|user| specs[*user].after.contains(&resource)).collect::<Vec<_>>()
        };
        let place = &mut self.nodes.get_mut(&id).unwrap().places[number];
        let life = place.life;
        let due = match action {
            Action::Claim { over } => Due::Claim { over },
            Action::Start { resource } => {
                if !needs(resource).iter().all(|need| place.running.contains(need)) {
                    self.sim.wrong(format!("{id}: g{number} starts r{resource} too early"));
                }
                place.starting.insert(resource);
                if cursed { Due::Broke { resource, life } } else { Due::Started { resource, life } }
            }
            Action::Stop { resource } => {
                if users(resource).iter().any(|user| place.running.contains(user)) {
                    self.sim.wrong(format!("{id}: g{number} stops r{resource} too early"));
                }
                // A stop cancels a start in progress.
                place.starting.remove(&resource);
                Due::Stopped { resource, life }
            }
            Action::Kill { .. } => {
                place.die();
                Due::Killed
            }
            Action::Release => Due::Released,
            Action::Redirect { helper } => Due::Redirect { helper },
            Action::Recall => return self.recall(id, number),
            Action::Fence { node } => {
                if self.cut.contains(&(id, number)) {
                    self.nodes.get_mut(&id).unwrap().groups[number].not_fenced(node);
                } else {
                    self.units[number].sharers &= !bit(node);
                }
                return;
            }
        };
        self.sim.own(host(id), 0..5 * STEP, Event::Due { id, group: number, due });
    }

    fn shares(&self, id: NodeId, number: usize) -> bool {
        self.units[number].sharers & bit(id) != 0
    }

    /// The node that owns a group's LUN, directly or through a helper.
    fn owner(&self, number: usize) -> Option<NodeId> {
        let Unit { key, stead, parked, .. } = self.units[number];
        stead.or(key.and_then(ClaimKey::of).map(|key| key.node)).filter(|_| !parked)
    }

    /// Whether a node can reach a group's LUN, directly or through a helper. Switches back to the direct path
    /// when that works.
    fn reaches(&mut self, id: NodeId, number: usize) -> bool {
        let directly = !self.cut.contains(&(id, number));
        let Some(helper) = self.nodes[&id].places[number].through else { return directly };
        if directly && self.units[number].stead == Some(id) {
            self.hold(number, id, None);
            self.sim.found.count("returned");
            let epoch = self.units[number].epoch;
            let node = self.nodes.get_mut(&id).unwrap();
            node.places[number].through = None;
            node.groups[number].redirected(None, Some(epoch));
            self.recall(helper, number);
            return true;
        }
        let there = &self.nodes[&helper];
        directly
            || self.is_well(helper)
                && !self.cut.contains(&(helper, number))
                && there.places[number].lent == Some(id)
    }

    fn hold(&mut self, number: usize, node: NodeId, stead: Option<NodeId>) {
        let unit = &mut self.units[number];
        unit.epoch += 1;
        let key = ClaimKey { cluster: self.spec.tag, node, kind: KeyKind::Exclusive, epoch: unit.epoch };
        *unit = Unit { key: Some(key.key()), stead, parked: false, ..*unit };
    }

    /// Makes node `id` stop holding the claim of group `number` on the owner's behalf, if it does.
    fn recall(&mut self, id: NodeId, number: usize) {
        let ours = |key: Key| ClaimKey::of(key).is_some_and(|key| key.node == id);
        let node = self.nodes.get_mut(&id).unwrap();
        if node.places[number].lent.take().is_some() {
            node.groups[number].lent(None);
            let unit = &mut self.units[number];
            unit.parked |= unit.stead.is_some() && unit.key.is_some_and(ours);
        }
    }

    fn redirect(&mut self, id: NodeId, number: usize, helper: NodeId) {
        let (now, there) = (self.sim.clock(host(id)), &self.nodes[&helper]);
        let free = there.groups[number].is_away() || there.places[number].lent == Some(id);
        let able = self.is_well(helper) && !self.cut.contains(&(helper, number)) && free;
        let Unit { key, stead, .. } = self.units[number];
        if !able || stead.or(key.and_then(ClaimKey::of).map(|key| key.node)) != Some(id) {
            return self.nodes.get_mut(&id).unwrap().groups[number].not_redirected(now, "no help");
        }
        if let Some(before) = self.nodes[&id].places[number].through {
            self.recall(before, number);
        }
        self.hold(number, helper, Some(id));
        self.sim.found.count("redirected");
        let there = self.nodes.get_mut(&helper).unwrap();
        there.places[number].lent = Some(id);
        there.groups[number].lent(Some(id));
        let epoch = self.units[number].epoch;
        let here = self.nodes.get_mut(&id).unwrap();
        here.places[number].through = Some(helper);
        here.groups[number].redirected(Some(helper), Some(epoch));
        here.groups[number].confirmed(now);
    }

    fn happen(&mut self, id: NodeId, number: usize, due: &Due) {
        match due {
            Due::Redirect { helper } => return self.redirect(id, number, *helper),
            Due::Cleaned { abandon } => return self.clean_up(id, number, abandon),
            Due::Killed => return self.clean_up(id, number, &BTreeSet::new()),
            _ => {}
        }
        let (now, reaches) = (self.sim.clock(host(id)), !self.cut.contains(&(id, number)));
        let is_member = self.without == Without::Membership || self.view().contains(&id);
        let node = self.nodes.get_mut(&id).unwrap();
        let (group, place) = (&mut node.groups[number], &mut node.places[number]);
        let unit = &mut self.units[number];
        let mine = |key: Key| ClaimKey::of(key).is_some_and(|key| key.node == id);
        match due {
            Due::Claim { .. } if !reaches => group.refused(now, &Refusal::Unreachable("cut".into())),
            Due::Claim { .. } if self.spec.groups[number].is_shared() => {
                unit.sharers |= bit(id);
                self.claims[number] += 1;
                group.claimed(now, 1, is_member);
            }
            Due::Claim { over } => {
                let free = unit.parked || unit.key.is_none_or(|key| Some(key) == *over || mine(key));
                if free {
                    self.hold(number, id, None);
                    self.claims[number] += 1;
                    let epoch = self.units[number].epoch;
                    self.nodes.get_mut(&id).unwrap().groups[number].claimed(now, epoch, is_member);
                } else {
                    let held = Held { key: unit.key.unwrap().0, disk: u32::try_from(number).unwrap() };
                    group.refused(now, &Refusal::Held(held));
                }
            }
            Due::Started { resource, life } if *life == place.life && place.starting.remove(resource) => {
                place.running.insert(*resource);
                group.started(now, *resource, Ok(()));
            }
            Due::Broke { resource, life } if *life == place.life => group.broke(now, *resource, "it failed"),
            Due::Stopped { resource, life } if *life == place.life => {
                if self.stuck.contains(&(id, number)) {
                    self.leftovers.entry((id, number)).or_default().0.insert(format!("r{resource}"));
                    self.sim.found.count("failed stops");
                    return group.stopped(now, *resource, Err("it is busy".into()));
                }
                place.running.remove(resource);
                group.stopped(now, *resource, Ok(()));
            }
            Due::Started { .. } | Due::Broke { .. } | Due::Stopped { .. } => {}
            Due::Released => {
                if reaches && unit.key.is_some_and(mine) {
                    unit.parked = true;
                }
                if reaches {
                    unit.sharers &= !bit(id);
                }
                group.released(now, "");
                if let Some(helper) = place.through.take() {
                    self.recall(helper, number);
                }
            }
            Due::Lost => {
                place.losing = false;
                group.lost(now, "taken");
            }
            Due::Redirect { .. } | Due::Cleaned { .. } | Due::Killed => {}
        }
    }

    /// Models the watchdog, which acts only on lease expiry and on the daemon's death.
    fn guard(&mut self, id: NodeId, number: usize) {
        let place = &mut self.nodes.get_mut(&id).unwrap().places[number];
        let over = self.sim.clock(host(id)) >= place.lease || !self.sim.is_alive(host(id));
        if over && !place.running.is_empty() && self.without != Without::Guard {
            place.die();
            self.sim.own(host(id), 0, Event::Due { id, group: number, due: Due::Killed });
        }
    }

    /// Checks that no group runs for long without its claim, and that a group with `isolated = "stop"` never
    /// runs on two nodes.
    fn judge(&mut self, id: NodeId, number: usize, view: &BTreeSet<NodeId>) {
        let owner = self.owner(number);
        let twice = owner.is_some_and(|owner| {
            owner != id
                && !self.nodes[&owner].places[number].running.is_empty()
                && !self.nodes[&id].places[number].running.is_empty()
        });
        let limit = u64::try_from(self.spec.self_fence.as_micros()).unwrap() + WATCH + STEP * 10;
        let shared = self.spec.groups[number].is_shared();
        // Whether node `id` is outside the majority, while a node in the majority uses the shared LUN and can
        // fence `id`.
        let is_out = shared
            && !view.contains(&id)
            && view.iter().any(|other| {
                let uses =
                    !self.nodes[other].places[number].running.is_empty() && self.shares(*other, number);
                uses && !self.cut.contains(&(*other, number))
            });
        let holds = if shared { !is_out && self.shares(id, number) } else { owner == Some(id) };
        let place = &mut self.nodes.get_mut(&id).unwrap().places[number];
        let stale = !holds && !place.running.is_empty();
        place.stale = if stale { place.stale.or(Some(self.sim.now)) } else { None };
        if place.stale.is_some_and(|since| self.sim.now - since > limit) {
            self.sim.wrong(format!("{id}: g{number} runs on without its claim"));
        }
        let alone = self.spec.groups[number].isolated == Isolated::Stop || self.without == Without::Wait;
        if twice && alone {
            let state = self.state(number);
            self.sim.wrong(format!("{id}: g{number} runs here and on {owner:?}\n{state}"));
        }
    }

    /// The node that has claimed group `number`'s LUN on behalf of `owner`, and forwards the owner's I/O.
    pub(crate) fn helper(&self, owner: NodeId, number: usize) -> Option<NodeId> {
        self.nodes[&owner].places[number].through
    }

    /// The nodes that report a group as online.
    pub(crate) fn online(&self, number: usize) -> Vec<NodeId> {
        let there = |id: &NodeId| self.is_well(*id) && self.share(*id, number).phase == Phase::Online;
        self.nodes.keys().copied().filter(there).collect()
    }

    fn share(&self, id: NodeId, number: usize) -> Share {
        self.nodes[&id].groups[number].share(self.sim.clock(host(id)))
    }

    pub(crate) fn run(&mut self, time: Duration) {
        let end = self.sim.now + u64::try_from(time.as_micros()).unwrap();
        while self.sim.now < end {
            match self.sim.next() {
                Some(Event::Look) => self.look(),
                Some(Event::Due { id, group, due }) => self.happen(id, group, &due),
                None => return,
            }
        }
    }

    pub(crate) fn state(&self, number: usize) -> String {
        let shares = self.nodes.keys().map(|id| format!("{id}: {:?}", self.share(*id, number)));
        format!("{:?}\n{}", self.units[number], shares.collect::<Vec<_>>().join("\n"))
    }
}
