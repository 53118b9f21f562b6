//! Simulates a reload that reaches three nodes at different times, while reports are delayed and a node is
//! cut off. The real `Group` runs against models of the target, membership and the guard process.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lunkeep_common::scsi::persistent::Key;

use super::*;
use crate::cluster::keys::{ClaimKey, KeyKind};
use crate::limits::TICK;

/// Delays in ticks. A node that is cut off loses its view before the others drop it.
const REPORT_DELAY: u32 = 2;
const VIEW_LEASE: u32 = 8;
const DETECTION: u32 = 10;

const TEXT: &str = r#"cluster = "lab"
    join_wait = "0s"
    node = [
        { name = "a", addresses = ["127.0.0.1:1"] },
        { name = "b", addresses = ["127.0.0.1:2"] },
        { name = "c", addresses = ["127.0.0.1:3"] },
    ]
    [[group]]
    name = "g"
    nodes = ["a", "b", "c"]
    isolated = "run"
    lun = [{ url = "iscsi://127.0.0.1/iqn.2026-11.org.example:lab/0" }]
    resource = [{ name = "kept", run = "x" }, { name = "other", run = "y", after = ["kept"] }]"#;

/// The edits, each with whether the resource `kept` runs through it.
const EDITS: [(&str, &str, bool); 8] = [
    ("lab/0", "lab/1", false),
    (r#"lab/0" }"#, r#"lab/0" }, { url = "iscsi://127.0.0.1/iqn.2026-11.org.example:lab/1" }"#, false),
    (r#"name = "g""#, r#"name = "h""#, false),
    (r#"["a", "b", "c"]"#, r#"["c", "b"]"#, false),
    (r#"["a", "b", "c"]"#, r#"["c", "b", "a"]"#, true),
    ("resource = [", r#"resource = [{ name = "new", run = "z" }, "#, true),
    (r#"run = "y""#, r#"run = "z""#, true),
    (r#", { name = "other", run = "y", after = ["kept"] }"#, "", true),
];

/// One group on one node.
struct Instance {
    group: Group,
    /// The key with which it has claimed its first LUN.
    key: Option<Key>,
    running: BTreeSet<String>,
    /// Each action in progress with its due time, and the name of its resource.
    actions: VecDeque<(u32, Action, String)>,
}

struct Node {
    cluster: ClusterSettings,
    instances: Vec<Instance>,
    /// The reports that it has published, one per tick.
    published: Vec<Report>,
    heard: BTreeMap<NodeId, Report>,
}

#[derive(Default)]
struct Lun {
    holder: Option<Key>,
    epoch: u32,
}

struct World {
    tick: u32,
    random: u64,
    luns: BTreeMap<u32, Lun>,
    /// The node that is cut off from the others, and when.
    cut: Option<(NodeId, std::ops::Range<u32>)>,
    /// How often `kept` has started.
    starts: u32,
}

impl World {
    fn below(&mut self, limit: u32) -> u32 {
        self.random =
            self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        u32::try_from(self.random >> 33).unwrap() % limit
    }

    /// Whether the node has been cut off for at least `delay` ticks, or was until less than `linger` ago.
    fn is_cut(&self, id: NodeId, delay: u32, linger: u32) -> bool {
        let has = |time: &std::ops::Range<u32>| (time.start + delay..time.end + linger).contains(&self.tick);
        self.cut.as_ref().is_some_and(|(node, time)| *node == id && has(time))
    }

    fn situation(&self, id: NodeId, own: &Node) -> Situation {
        let quorate = !self.is_cut(id, VIEW_LEASE, DETECTION);
        let is_member = |other: NodeId| quorate && !self.is_cut(other, DETECTION, DETECTION);
        let (mut members, departed): (BTreeMap<_, _>, _) =
            own.heard.clone().into_iter().partition(|(other, _)| is_member(*other));
        members.insert(id, self.report(id, own));
        let here = own.instances.iter().filter(|instance| !instance.group.is_away());
        let in_use = here.map(Instance::lun).collect();
        Situation {
            quorate,
            complete: own.heard.len() == 2,
            members,
            departed,
            in_use,
            ..Situation::default()
        }
    }

    fn report(&self, id: NodeId, own: &Node) -> Report {
        let groups = own.instances.iter().map(|instance| &instance.group);
        let shares = groups.map(|group| (group.spec(), group.share(TICK * self.tick)));
        let shares = shares.filter(|(spec, share)| spec.nodes.contains(&id) || share.disowns.is_some());
        Report {
            groups: shares.map(|(spec, share)| (spec.name.clone(), share)).collect(),
            ..Report::default()
        }
    }

    /// What the daemon does after each event.
    fn decide(&mut self, id: NodeId, own: &mut Node) {
        own.instances.retain(|instance| !instance.group.is_retired());
        for spec in &own.cluster.groups {
            if !own.instances.iter().any(|instance| instance.group.spec().name == spec.name) {
                let mut group = Group::new(&own.cluster, Arc::new(spec.clone()), id);
                group.path(Ok(()));
                own.instances.push(Instance {
                    group,
                    key: None,
                    running: BTreeSet::new(),
                    actions: VecDeque::new(),
                });
            }
        }
        let situation = self.situation(id, own);
        for instance in &mut own.instances {
            if !instance.group.spec().nodes.contains(&id) {
                instance.group.answer(&situation);
                continue;
            }
            self.complete(id, own.cluster.tag, instance);
            instance.group.plan(TICK * self.tick, &situation);
            while instance.group.poll_event().is_some() {}
            while let Some(action) = instance.group.poll_action() {
                let name = match action {
                    Action::Start { resource } | Action::Stop { resource } => {
                        instance.group.spec().resources[resource].name.clone()
                    }
                    Action::Kill { .. } => {
                        instance.running.clear();
                        instance.actions.clear();
                        String::new()
                    }
                    _ => String::new(),
                };
                instance.actions.push_back((self.tick + 1 + self.below(5), action, name));
            }
        }
        own.published.push(self.report(id, own));
    }

    /// Reports the state of the claim, and the actions that have ended.
    fn complete(&mut self, id: NodeId, cluster: std::num::NonZeroU16, instance: &mut Instance) {
        let now = TICK * self.tick;
        let disk = instance.lun();
        let lun = self.luns.entry(disk).or_default();
        let Instance { group, key, running, actions } = instance;
        if key.is_some() && *key == lun.holder {
            group.confirmed(now);
        } else if key.take().is_some() {
            group.lost(now, "taken");
        }
        while actions.front().is_some_and(|(due, ..)| *due <= self.tick) {
            let (_, action, name) = actions.pop_front().unwrap();
            let index = group.spec().position(&name);
            match action {
                Action::Claim { over } => match lun.holder.filter(|holder| Some(*holder) != over) {
                    Some(holder) => group.refused(now, &Refusal::Held(Held { key: holder.0, disk })),
                    None => {
                        lun.epoch += 1;
                        *key = Some(
                            ClaimKey { cluster, node: id, kind: KeyKind::Exclusive, epoch: lun.epoch }.key(),
                        );
                        lun.holder = *key;
                        group.claimed(now, lun.epoch, true);
                    }
                },
                Action::Start { .. } => {
                    self.starts += u32::from(name == "kept");
                    running.insert(name);
                    group.started(now, index.unwrap());
                }
                Action::Stop { .. } => {
                    running.remove(&name);
                    group.stopped(now, index.unwrap(), Ok(()));
                }
                Action::Kill { .. } => group.killed(now),
                Action::Release => {
                    let own = key.take();
                    lun.holder.take_if(|holder| Some(*holder) == own);
                    group.released(now, "");
                }
                other => panic!("{other:?}"),
            }
        }
    }
}

impl Instance {
    fn lun(&self) -> u32 {
        self.group.spec().luns[0].checksum()
    }
}

/// Runs one seed. Unless `reports_luns`, the nodes do not learn each other's LUNs.
fn simulate(seed: u32, reports_luns: bool) -> Result<(), String> {
    let mut world = World { tick: 0, random: seed.into(), luns: BTreeMap::new(), cut: None, starts: 0 };
    let (from, to, keeps_running) = EDITS[seed as usize % EDITS.len()];
    let stops_when_isolated = world.below(2) == 0;
    let text = if stops_when_isolated { TEXT.replace(r#"= "run""#, r#"= "stop""#) } else { TEXT.to_owned() };
    let [before, after] =
        [text.clone(), text.replace(from, to)].map(|text| settings::parse("x", &text).unwrap());
    let ids = [1, 2, 3].map(node);
    let reloads = ids.map(|_| 50 + world.below(100));
    if world.below(4) > 0 {
        let start = 40 + world.below(120);
        world.cut = Some((ids[world.below(3) as usize], start..start + 20 + world.below(100)));
    }
    let mut nodes = ids.map(|_| Node {
        cluster: before.clone(),
        instances: Vec::new(),
        published: Vec::new(),
        heard: BTreeMap::new(),
    });
    for tick in 0..400 {
        world.tick = tick;
        for (index, id) in ids.into_iter().enumerate() {
            for (other, sender) in ids.into_iter().enumerate().filter(|(other, _)| *other != index) {
                let is_linked = !world.is_cut(id, 0, 0) && !world.is_cut(sender, 0, 0);
                if let Some(sent) = tick.checked_sub(REPORT_DELAY).filter(|_| is_linked) {
                    let mut report = nodes[other].published[sent as usize].clone();
                    report.groups.values_mut().filter(|_| !reports_luns).for_each(|share| share.luns.clear());
                    nodes[index].heard.insert(sender, report);
                }
            }
            let own = &mut nodes[index];
            if tick == reloads[index] {
                own.cluster = after.clone();
                for Instance { group, .. } in &mut own.instances {
                    group.reload(after.group(&group.spec().name));
                }
            }
            world.decide(id, own);
        }
        // With `isolated = "run"`, a fenced node runs the group until it notices.
        let is_unfenced = |instance: &&Instance| {
            stops_when_isolated
                || instance.key.is_some_and(|key| world.luns[&instance.lun()].holder == Some(key))
        };
        let active =
            nodes.iter().flat_map(|node| &node.instances).filter(|instance| !instance.running.is_empty());
        if active.filter(is_unfenced).count() > 1 {
            return Err(format!("it runs twice at tick {tick}, after the edit `{to}`"));
        }
    }
    let wanted: BTreeSet<_> =
        after.groups[0].resources.iter().map(|resource| resource.name.clone()).collect();
    let instances = || nodes.iter().flat_map(|node| &node.instances);
    let active: Vec<_> =
        instances().map(|instance| &instance.running).filter(|running| !running.is_empty()).collect();
    if active != [&wanted] || !instances().all(|instance| **instance.group.spec() == after.groups[0]) {
        return Err(format!("the edit `{to}` has not taken effect: {active:?}"));
    }
    if keeps_running && world.cut.is_none() && world.starts != 1 {
        return Err(format!("the edit `{to}` has restarted an unchanged resource"));
    }
    Ok(())
}

const SEEDS: u32 = 96;

#[test]
fn staggered_reload_takes_effect_and_never_runs_a_group_twice() {
    for seed in 0..SEEDS {
        assert_eq!(simulate(seed, true), Ok(()), "seed {seed}");
    }
}

#[test]
fn negative_control_group_runs_twice_if_nodes_do_not_compare_their_luns() {
    assert!((0..SEEDS).any(|seed| simulate(seed, false).is_err_and(|error| error.contains("twice"))));
}
