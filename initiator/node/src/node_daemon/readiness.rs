//! Predicts from the nodes' reports whether a group would survive the loss of its owner. It does no I/O.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::policy::{Eligibility, Moment, Place, Report, Share, Situation, Standing, unshared};
use super::settings::{ClusterSettings, GroupSettings, LunSettings};
use crate::cluster::keys::NodeId;

/// How long a prediction must last to be logged. Every start and move passes through `NotReady`.
const SETTLE: Duration = Duration::from_secs(3);

/// The least time between two warnings that differ only in their reasons.
const WARNING_PAUSE: Duration = Duration::from_secs(60);

/// Stands for a text that did not fit into a report.
const OMITTED: &str = "a check has failed; run `cluster status` on that node";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Readiness {
    Ready,
    /// An operator has stopped the group.
    Stopped,
    NotReady,
    #[serde(other)]
    Unknown,
}

/// What would happen to a group if its owner failed now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failover {
    pub state: Readiness,
    /// The nodes that could continue the group, the preferred first.
    pub successors: Vec<String>,
    /// Why it is not known to be ready, each with a remedy.
    pub reasons: Vec<String>,
}

impl Failover {
    const fn without_successor(state: Readiness, reasons: Vec<String>) -> Self {
        Self { state, successors: Vec::new(), reasons }
    }
}

impl fmt::Display for Failover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.state {
            Readiness::Ready => write!(f, "ready to fail over to {}", self.successors.join(" or ")),
            Readiness::Stopped => f.write_str("stopped until `cluster start`"),
            Readiness::NotReady => f.write_str("NOT ready to fail over"),
            Readiness::Unknown => f.write_str("not known to be ready to fail over"),
        }
    }
}

pub(super) fn predict(cluster: &ClusterSettings, group: &GroupSettings, situation: &Situation) -> Failover {
    let not_ready = |reason: String| Failover::without_successor(Readiness::NotReady, vec![reason]);
    if !situation.quorate {
        return Failover::without_successor(Readiness::Unknown, why_no_quorum(cluster, situation));
    }
    if situation.wishes.place(&group.name) == Place::Nowhere {
        return Failover::without_successor(Readiness::Stopped, Vec::new());
    }
    if let Some(node) = situation.wishes.blockers(&group.name).next() {
        return not_ready(format!(
            "a failed stop on {} blocks it; end the resource there",
            cluster.name_of(node)
        ));
    }
    let holds = |report: &Report| report.groups.get(&group.name).is_some_and(|share| share.phase.holds());
    let owners = situation.members.iter().filter(|(_, report)| holds(report));
    // A shared group has to survive the loss of any one of its nodes.
    let worst = owners
        .map(|(owner, _)| without(cluster, group, situation, *owner))
        .max_by_key(|failover| failover.state);
    worst.unwrap_or_else(|| {
        let obstacles = group.nodes.iter().filter_map(|node| obstacle(cluster, group, situation, *node));
        let mut failover = not_ready("it is not running; `cluster events` shows why".to_owned());
        failover.reasons.extend(obstacles);
        failover
    })
}

/// Why this node has no quorum.
fn why_no_quorum(cluster: &ClusterSettings, situation: &Situation) -> Vec<String> {
    if let Some(rival) = situation.rivals.first() {
        return vec![absence(cluster, situation, *rival)];
    }
    let mut reasons =
        vec!["this node has no quorum; let it reach more nodes, or ask one that has quorum".to_owned()];
    for &node in cluster.nodes.keys() {
        if is_known_absent(situation, node) {
            reasons.push(absence(cluster, situation, node));
        }
    }
    reasons
}

/// Whether to report `node` as absent. Without quorum, this node cannot tell which nodes are members, but it
/// knows which it cannot reach.
fn is_known_absent(situation: &Situation, node: NodeId) -> bool {
    !situation.members.contains_key(&node) && (situation.quorate || !situation.networks.is_linked(node))
}

/// The prediction for the loss of `owner`.
fn without(
    cluster: &ClusterSettings,
    group: &GroupSettings,
    situation: &Situation,
    owner: NodeId,
) -> Failover {
    let others = || group.nodes.iter().copied().filter(|node| *node != owner);
    let successors: Vec<_> =
        others().filter(|node| obstacle(cluster, group, situation, *node).is_none()).collect();
    let mut reasons = quorum_problems(cluster, situation, owner);
    if others().next().is_none() {
        reasons.push("no other node may run it; add one to its `nodes`".to_owned());
    } else if successors.is_empty() {
        let obstacles = others().filter_map(|node| obstacle(cluster, group, situation, node));
        reasons.extend(obstacles.filter(|obstacle| !reasons.contains(obstacle)).collect::<Vec<_>>());
    }
    if !reasons.is_empty() {
        return Failover::without_successor(Readiness::NotReady, reasons);
    }
    let has_checked =
        |node: &NodeId| situation.members.get(node).is_some_and(|report| report.coordinators.is_some());
    if !successors.iter().any(has_checked) {
        let unchecked = |node| {
            format!("{} has not finished its first checks; ask again in a few seconds", cluster.name_of(node))
        };
        return Failover::without_successor(
            Readiness::Unknown,
            successors.into_iter().map(unchecked).collect(),
        );
    }
    let successors = successors.into_iter().filter(has_checked).map(|node| cluster.name_of(node)).collect();
    Failover { state: Readiness::Ready, successors, reasons }
}

/// Why the other members would have no quorum without `owner`. Empty if they would.
fn quorum_problems(cluster: &ClusterSettings, situation: &Situation, owner: NodeId) -> Vec<String> {
    let votes = |node: &NodeId| cluster.nodes.get(node).map_or(0, |node| u32::from(node.votes));
    let survivors = || situation.members.iter().filter(|(node, _)| **node != owner);
    let left: u32 = survivors().map(|(node, _)| votes(node)).sum();
    let total: u32 = cluster.nodes.keys().map(votes).sum();
    let is_tie = 2 * left == total;
    let problems = |(node, _): (&NodeId, &Report)| coordinator_problems(cluster, situation, *node);
    let wins_tie = |survivor| 2 * problems(survivor).len() < cluster.coordinators.len();
    if 2 * left > total || (is_tie && survivors().any(wins_tie)) {
        return Vec::new();
    }
    let lost = format!("without {}, the other nodes would have no quorum", cluster.name_of(owner));
    if is_tie && !cluster.coordinators.is_empty() {
        let problems = survivors().flat_map(problems);
        return std::iter::once(lost).chain(problems).collect();
    }
    let missing =
        cluster.nodes.keys().filter(|node| votes(node) > 0 && !situation.members.contains_key(node));
    let missing: Vec<_> = missing.map(|node| absence(cluster, situation, *node)).collect();
    match () {
        () if !missing.is_empty() => std::iter::once(lost).chain(missing).collect(),
        () if is_tie => vec![format!("{lost}; add a `[[coordinator]]`")],
        () => vec![format!("{lost}; add a node, or spread the `votes` evenly")],
    }
}

/// Why `node` could not take the group over.
fn obstacle(
    cluster: &ClusterSettings,
    group: &GroupSettings,
    situation: &Situation,
    node: NodeId,
) -> Option<String> {
    let name = cluster.name_of(node);
    let Some(report) = situation.members.get(&node) else { return Some(absence(cluster, situation, node)) };
    let Some(share) = report.groups.get(&group.name) else {
        return Some(format!(
            "{name} lacks the group; give it the same file, and run `cluster reload` there"
        ));
    };
    match () {
        () if report.standing == Standing::Leaving => {
            Some(format!("{name} is shutting down; start it again"))
        }
        () if situation.wishes.drained(node) => {
            Some(format!("{name} is drained; run `cluster undrain {name}`"))
        }
        () => unfitness(&name, &group.name, share),
    }
}

/// Why the node called `node` could not run `group`, by its own report.
fn unfitness(node: &str, group: &str, share: &Share) -> Option<String> {
    let trouble = share.trouble.as_deref().unwrap_or(OMITTED);
    match (&share.obstacle, share.fitness) {
        (_, Eligibility::NoPath) => Some(format!("{node} cannot claim {group}: {trouble}")),
        (Some(obstacle), _) if obstacle.is_empty() => Some(format!("{node} cannot run {group}: {OMITTED}")),
        (Some(obstacle), _) => Some(format!("{node} cannot run {group}: {obstacle}")),
        (None, Eligibility::Failed) => Some(format!(
            "{group} has failed on {node} ({trouble}); repair that, and run `cluster start {group}`"
        )),
        (None, Eligibility::Able) => None,
    }
}

/// What is wrong with `node`, whether or not a group depends on it.
pub(super) fn problems(
    cluster: &ClusterSettings,
    situation: &Situation,
    me: NodeId,
    node: NodeId,
) -> Vec<String> {
    let Some(report) = situation.members.get(&node) else {
        return is_known_absent(situation, node)
            .then(|| absence(cluster, situation, node))
            .into_iter()
            .collect();
    };
    let name = cluster.name_of(node);
    let mut problems = coordinator_problems(cluster, situation, node);
    let unlisted = situation.excluded.iter().filter(|other| node == me && !cluster.nodes.contains_key(other));
    problems.extend(unlisted.map(|other| absence(cluster, situation, *other)));
    if situation.members.get(&me).is_some_and(|own| own.config != report.config) {
        problems.push(format!(
            "{name} has another configuration; give all nodes the same file, and reload or restart each"
        ));
    }
    for (group, share) in report.groups.iter().filter(|(_, share)| !share.phase.holds()) {
        problems.extend(unfitness(&name, group, share));
    }
    problems
}

/// One text for each coordinator on which member `node` could not win a tie.
fn coordinator_problems(cluster: &ClusterSettings, situation: &Situation, node: NodeId) -> Vec<String> {
    let name = cluster.name_of(node);
    let checks = situation.members.get(&node).and_then(|report| report.coordinators.as_ref());
    let unshared: BTreeMap<_, _> = unshared(cluster, situation, node).collect();
    let problem = |(index, spec): (usize, &LunSettings)| match checks
        .and_then(|all| all.get(index)?.as_deref())
    {
        Some("") => Some(format!("{name} cannot use a coordinator: {OMITTED}")),
        Some(problem) => Some(format!("{name} cannot use {problem}")),
        None => unshared.get(&index).map(|other| {
            let remedy = if situation.members.contains_key(other) {
                "give all nodes the same coordinators, and restart those whose file has changed"
            } else {
                "start that node with the same coordinators, or restart this one if that node is off for good"
            };
            let (address, other) = (spec.address(), cluster.name_of(*other));
            format!("{name} and {other} have different disks as coordinator {address}; {remedy}")
        }),
    };
    cluster.coordinators.iter().enumerate().filter_map(problem).collect()
}

fn absence(cluster: &ClusterSettings, situation: &Situation, node: NodeId) -> String {
    let name = cluster.name_of(node);
    if situation.excluded.contains(&node) {
        let quorum = if situation.rivals.contains(&node) { ", and has quorum with them" } else { "" };
        let remedy = if cluster.nodes.contains_key(&node) { "" } else { "stop it if it was removed, or " };
        format!(
            "{name} has another node list, or other votes, coordinators or timers{quorum}; {remedy}give all nodes the same file, and restart those whose file has changed"
        )
    } else {
        situation.networks.explain_absence(cluster, node)
    }
}

/// Decides when a changing prediction, or a change of the notes about the networks, is worth a line in the log.
pub(super) struct Announcer {
    groups: BTreeMap<String, Topic<Readiness>>,
    /// Its state is whether there are any notes.
    notes: Topic<bool>,
}

impl Default for Announcer {
    fn default() -> Self {
        // That there are no notes at the start is no news.
        let last = Announced { state: false, reasons: Vec::new(), at: Moment::ZERO };
        let notes = Topic { state: false, since: Moment::ZERO, last: Some(last) };
        Self { groups: BTreeMap::new(), notes }
    }
}

impl Announcer {
    /// Whether to log the group's present prediction now.
    pub(super) fn is_due(&mut self, now: Moment, group: &str, failover: &Failover) -> bool {
        let first = Topic { state: failover.state, since: now, last: None };
        let topic = self.groups.entry(group.to_owned()).or_insert(first);
        topic.is_due(now, failover.state, &failover.reasons)
    }

    /// Whether to log `notes`, or that there are none any more, now.
    pub(super) fn are_notes_due(&mut self, now: Moment, notes: &[String]) -> bool {
        self.notes.is_due(now, !notes.is_empty(), notes)
    }
}

/// Something whose lasting changes are logged.
struct Topic<State> {
    state: State,
    since: Moment,
    last: Option<Announced<State>>,
}

struct Announced<State> {
    state: State,
    reasons: Vec<String>,
    at: Moment,
}

impl<State: Copy + PartialEq> Topic<State> {
    fn is_due(&mut self, now: Moment, state: State, reasons: &[String]) -> bool {
        if std::mem::replace(&mut self.state, state) != state {
            self.since = now;
        }
        let is_news = self.last.as_ref().is_none_or(|last| {
            last.state != state || (last.reasons != reasons && now >= last.at + WARNING_PAUSE)
        });
        let is_due = is_news && now >= self.since + SETTLE;
        if is_due {
            self.last = Some(Announced { state, reasons: reasons.to_vec(), at: now });
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_changes_are_logged() {
        let ready = Failover::without_successor(Readiness::Ready, Vec::new());
        let [broken, worse] =
            ["x", "y"].map(|reason| Failover::without_successor(Readiness::NotReady, vec![reason.into()]));
        let mut announcer = Announcer::default();
        for (second, failover, is_due) in [
            (0, &broken, false),
            (1, &ready, false),
            (4, &ready, true),
            (5, &broken, false),
            (6, &ready, false),
            (10, &ready, false),
            (11, &broken, false),
            (14, &broken, true),
            (20, &worse, false),
            (74, &worse, true),
            (200, &worse, false),
        ] {
            assert_eq!(announcer.is_due(Duration::from_secs(second), "g", failover), is_due, "{second}");
        }
    }
}
