//! The state that every node stores and gossips: operators' commands, the nodes' initiator ports and
//! configurations, each group's last claim, and which groups are blocked by a failed stop. On a conflict, the entry
//! with the higher version wins. Unknown fields are ignored.

mod claims;
mod configurations;
mod moves;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub(super) use self::claims::LastClaim;
use crate::cluster::keys::{NodeId, Origin};
use crate::cluster::membership::round;
use crate::limits::{FORMER_ORIGINS_MAX, GROUPS_MAX, NODES_MAX};
use crate::node_daemon::settings::ClusterSettings;

/// A group's placement, as set by an operator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Place {
    /// The placement rule chooses the node.
    #[default]
    #[serde(rename = "a")]
    Anywhere,
    /// The group runs on the given node while that node is eligible.
    #[serde(rename = "o")]
    On(u16),
    /// An operator has stopped the group, so it runs on no node.
    #[serde(rename = "n")]
    Nowhere,
}

/// Whether a node's failure to stop a resource prevents other nodes from starting the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Block {
    #[serde(rename = "c")]
    Cleared,
    /// An operator has run `unblock`, so other nodes may start the group despite the failed stop. The failed
    /// node changes this to `Cleared` once its resources have stopped.
    #[serde(rename = "w")]
    Waived,
    #[serde(rename = "a")]
    Active,
}

/// The node and membership view in which an update of `DesiredState` is made.
#[derive(Clone, Copy, Debug)]
pub struct UpdateOrigin {
    pub node: NodeId,
    /// The epoch of the node's membership view, or 0 if it has no view.
    pub view: u64,
}

impl From<NodeId> for UpdateOrigin {
    fn from(node: NodeId) -> Self {
        Self { node, view: 0 }
    }
}

impl UpdateOrigin {
    /// The minimum version number for updates to the replicated state (`DesiredState`) in this membership
    /// view.
    ///
    /// The minimum rises by 1024 with each membership round. Operator commands in a new view thus override
    /// any commands that a newly isolated node has accepted in the old view.
    fn least_version(self) -> u32 {
        u32::try_from(round(self.view))
            .map_or(u32::MAX / 2, |round| round.saturating_mul(1024).min(u32::MAX / 2))
    }
}

/// The lowest `Versioned::by` of an amendment, above all node numbers. Each amendment raises it, and an odd one is
/// a trial.
const AMENDED: u16 = NodeId::MAX + 1;

/// A versioned value. The higher version wins, then the higher node number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Versioned<T> {
    #[serde(rename = "v")]
    version: u32,
    #[serde(rename = "b")]
    by: u16,
    #[serde(rename = "t")]
    value: T,
}

/// A versioned `Block`. Conflicts are resolved as for [`Versioned`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct BlockEntry {
    #[serde(rename = "v")]
    version: u32,
    #[serde(rename = "b")]
    by: u16,
    #[serde(rename = "t")]
    value: Block,
    /// Checksum of the node's boot ID when the stop failed, used to detect that the node has since rebooted.
    #[serde(rename = "i", default, skip_serializing_if = "Option::is_none")]
    boot: Option<u32>,
}

/// The state that all nodes replicate: operators' commands, initiator ports and blocked groups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DesiredState {
    #[serde(rename = "p", skip_serializing_if = "BTreeMap::is_empty")]
    places: BTreeMap<String, Versioned<Place>>,
    #[serde(rename = "d", skip_serializing_if = "BTreeMap::is_empty")]
    drained: BTreeMap<u16, Versioned<bool>>,
    /// The number of times that each group's failures have been cleared.
    #[serde(rename = "r", skip_serializing_if = "BTreeMap::is_empty")]
    pardons: BTreeMap<String, u32>,
    /// The initiator port from which each node claims LUNs.
    #[serde(rename = "o", skip_serializing_if = "BTreeMap::is_empty")]
    origins: BTreeMap<u16, Versioned<Origin>>,
    /// By group name and node number: whether a resource failed to stop on that node, which prevents other
    /// nodes from starting the group.
    #[serde(rename = "b", skip_serializing_if = "BTreeMap::is_empty")]
    blocks: BTreeMap<String, BTreeMap<u16, BlockEntry>>,
    /// By node number: the initiator ports that the node used before it was reinstalled, each with the
    /// version that it had in `origins`.
    #[serde(rename = "f", skip_serializing_if = "BTreeMap::is_empty")]
    former_origins: BTreeMap<u16, BTreeSet<(u32, Origin)>>,
    /// By node number: the quorum checksum of the configuration that the node last ran. `None` if it was heard
    /// with another configuration than its listener's.
    #[serde(rename = "c", skip_serializing_if = "BTreeMap::is_empty")]
    configurations: BTreeMap<u16, Versioned<Option<u32>>>,
    /// By group name.
    #[serde(rename = "e", skip_serializing_if = "BTreeMap::is_empty")]
    claims: BTreeMap<String, LastClaim>,
    /// By group name: the version in `places` that the latest cold move had.
    #[serde(rename = "m", skip_serializing_if = "BTreeMap::is_empty")]
    cold_moves: BTreeMap<String, u32>,
    /// By node number: the version in `drained` that the latest cold drain had.
    #[serde(rename = "k", skip_serializing_if = "BTreeMap::is_empty")]
    cold_drains: BTreeMap<u16, u32>,
}

impl DesiredState {
    /// The group's placement, as set by an operator.
    pub fn place(&self, group: &str) -> Place {
        self.places.get(group).map_or(Place::Anywhere, |entry| entry.value)
    }

    pub fn drained(&self, node: NodeId) -> bool {
        self.drained.get(&node.number()).is_some_and(|entry| entry.value)
    }

    /// The number of times that the group's failures have been cleared.
    pub(crate) fn pardons(&self, group: &str) -> u32 {
        self.pardons.get(group).copied().unwrap_or(0)
    }

    /// Lists each node with the fingerprint (`Origin`) of the initiator ports from which it claims LUNs.
    pub fn origins(&self) -> impl Iterator<Item = (NodeId, Origin)> {
        self.origins.iter().filter_map(|(node, entry)| Some((NodeId::new(*node)?, entry.value)))
    }

    /// The initiator ports that nodes used before they were reinstalled. These ports may still hold claims.
    pub(crate) fn former_origins(&self) -> impl Iterator<Item = (NodeId, Origin)> {
        let nodes = self.former_origins.iter().filter_map(|(node, all)| Some((NodeId::new(*node)?, all)));
        nodes.flat_map(|(node, all)| all.iter().map(move |&(_, origin)| (node, origin)))
    }

    /// Shortens a report that would not fit otherwise. Each node still stores the claims that it sees for itself.
    pub(super) fn shorten(&mut self) {
        self.former_origins.clear();
        self.claims.clear();
        self.cold_moves.clear();
    }

    /// Records the initiator port from which this node claims LUNs.
    pub(crate) fn set_origin(&mut self, node: NodeId, origin: Origin) {
        let before = self.origins.get(&node.number()).copied();
        if before.is_none_or(|entry| entry.value != origin) {
            update(&mut self.origins, node.number(), origin, node.into());
            self.add_former_origins(node.number(), before.map(|entry| (entry.version, entry.value)));
        }
    }

    /// Adds `more` to the node's former initiator ports, keeping only the newest and omitting the current
    /// port. Returns whether the set has changed.
    fn add_former_origins(&mut self, node: u16, more: impl IntoIterator<Item = (u32, Origin)>) -> bool {
        let before = self.former_origins.remove(&node).unwrap_or_default();
        let all: BTreeSet<_> = before.iter().copied().chain(more).collect();
        let mut seen: BTreeSet<_> = self.origins.get(&node).map(|entry| entry.value).into_iter().collect();
        let distinct = all.into_iter().rev().filter(|(_, origin)| seen.insert(*origin));
        let after: BTreeSet<_> = distinct.take(FORMER_ORIGINS_MAX).collect();
        let changed = after != before;
        self.former_origins.extend((!after.is_empty()).then_some((node, after)));
        changed
    }

    fn merge_origins(&mut self, other: &Self) -> bool {
        let mut changed = false;
        for (&node, &theirs) in &other.origins {
            let ours = self.origins.get(&node).copied();
            changed |= ours < Some(theirs);
            self.origins.insert(node, ours.map_or(theirs, |ours| ours.max(theirs)));
            let both = ours.into_iter().chain([theirs]).map(|entry| (entry.version, entry.value));
            let former = other.former_origins.get(&node).into_iter().flatten().copied();
            changed |= self.add_former_origins(node, both.chain(former));
        }
        changed
    }

    pub fn set_place(&mut self, group: &str, place: Place, by: impl Into<UpdateOrigin>) {
        update(&mut self.places, group.to_owned(), place, by.into());
    }

    /// Changes the group's placement on the cluster's own account, or as a trial of `cluster check --move`. The
    /// version stays, so that an operator's command wins even if it has not arrived here yet.
    pub fn amend_place(&mut self, group: &str, value: Place, is_trial: bool) {
        let (version, by) = self.places.get(group).map_or((0, 0), |entry| (entry.version, entry.by));
        let (version, by) = match (by.max(AMENDED) | 1).checked_add(1 + u16::from(is_trial)) {
            Some(by) => (version, by),
            None => (version.saturating_add(1), AMENDED + u16::from(is_trial)),
        };
        self.places.insert(group.to_owned(), Versioned { version, by, value });
    }

    /// A number that changes with each operator's command for the group's placement.
    pub(crate) fn revision(&self, group: &str) -> u32 {
        self.places.get(group).map_or(0, |entry| entry.version)
    }

    /// Whether `cluster check --move` has placed the group.
    pub(crate) fn is_on_trial(&self, group: &str) -> bool {
        self.places.get(group).is_some_and(|entry| entry.by > AMENDED && entry.by % 2 == 1)
    }

    pub fn set_drained(&mut self, node: NodeId, drained: bool, by: impl Into<UpdateOrigin>) {
        update(&mut self.drained, node.number(), drained, by.into());
    }

    /// Clears the failures of a group on all nodes.
    pub fn pardon(&mut self, group: &str) {
        let count = self.pardons.entry(group.to_owned()).or_default();
        *count = count.saturating_add(1);
    }

    pub fn block(&self, group: &str, node: NodeId) -> Block {
        self.block_entry(group, node).map_or(Block::Cleared, |entry| entry.value)
    }

    fn block_entry(&self, group: &str, node: NodeId) -> Option<&BlockEntry> {
        self.blocks.get(group)?.get(&node.number())
    }

    /// The nodes on which a resource failed to stop, and which therefore prevent the group from starting
    /// elsewhere.
    pub(crate) fn blockers(&self, group: &str) -> impl Iterator<Item = NodeId> {
        let entries = self.blocks.get(group).into_iter().flatten();
        entries.filter(|(_, entry)| entry.value == Block::Active).filter_map(|(node, _)| NodeId::new(*node))
    }

    /// Sets the group's `Block` entry for `node`, and returns whether it has changed. The entry's version is
    /// simply incremented, without applying `UpdateOrigin::least_version`, so that a delayed `unblock`
    /// command cannot override a later stop failure.
    pub fn set_block(&mut self, group: &str, node: NodeId, block: Block, by: NodeId) -> bool {
        self.write_block(group, node, block, by, None)
    }

    /// Records that a failed stop on node `me` blocks the group, along with the current boot. Returns whether
    /// the entry has changed.
    pub(crate) fn raise_block(&mut self, group: &str, me: NodeId, boot: u32) -> bool {
        self.write_block(group, me, Block::Active, me, Some(boot))
    }

    fn write_block(
        &mut self,
        group: &str,
        node: NodeId,
        value: Block,
        by: NodeId,
        boot: Option<u32>,
    ) -> bool {
        let differs = (self.block(group, node), self.block_boot(group, node)) != (value, boot);
        if differs {
            let version = self.block_entry(group, node).map_or(0, |entry| entry.version).saturating_add(1);
            let entry = BlockEntry { version, by: by.number(), value, boot };
            self.blocks.entry(group.to_owned()).or_default().insert(node.number(), entry);
        }
        differs
    }

    /// If a resource of the group failed to stop on `node`, the checksum of that node's boot ID at the time.
    pub(crate) fn block_boot(&self, group: &str, node: NodeId) -> Option<u32> {
        self.block_entry(group, node)?.boot
    }

    /// Finds a group that is blocked by a failed stop but is missing from the configuration. Returns its name
    /// and a node on which the stop failed.
    pub(crate) fn orphaned_block(&self, cluster: &ClusterSettings) -> Option<(&str, NodeId)> {
        let mut groups = self.blocks.keys().filter(|group| cluster.group(group).is_none());
        groups.find_map(|group| Some((group.as_str(), self.blockers(group).next()?)))
    }

    /// Whether the replica `other` is at least as up to date as `self` about `node`'s failed stops (`Block`
    /// entries).
    pub(crate) fn blocks_known_to(&self, other: &Self, node: NodeId) -> bool {
        self.blocks.keys().all(|group| other.block_entry(group, node) >= self.block_entry(group, node))
    }

    /// Shortens this node's report by dropping other nodes' `Block::Cleared` entries. No information is lost,
    /// because each node publishes its own entries.
    pub(crate) fn drop_cleared_blocks(&mut self, me: NodeId) {
        self.blocks.retain(|_, entries| {
            entries.retain(|node, entry| *node == me.number() || entry.value != Block::Cleared);
            !entries.is_empty()
        });
    }

    /// Whether both replicas have the same operator commands for the placement of `group` and the draining of
    /// `node`.
    pub(crate) fn agrees(&self, other: &Self, group: &str, node: NodeId) -> bool {
        let drained = |wishes: &Self| wishes.drained.get(&node.number()).copied();
        self.places.get(group) == other.places.get(group) && drained(self) == drained(other)
    }

    /// Takes the newer entries of `other`, and returns whether there were any.
    pub fn merge(&mut self, other: &Self) -> bool {
        let mut changed = merge_newer(&mut self.places, &other.places);
        changed |= merge_newer(&mut self.drained, &other.drained);
        for (group, entries) in &other.blocks {
            changed |= merge_newer(self.blocks.entry(group.clone()).or_default(), entries);
        }
        changed |= self.merge_origins(other);
        changed |= merge_newer(&mut self.configurations, &other.configurations);
        changed |= merge_newer(&mut self.claims, &other.claims);
        changed |= merge_newer(&mut self.cold_moves, &other.cold_moves);
        changed |= merge_newer(&mut self.cold_drains, &other.cold_drains);
        changed | merge_newer(&mut self.pardons, &other.pardons)
    }

    /// Drops the entries of groups and nodes that are not configured.
    pub(crate) fn prune(&mut self, cluster: &ClusterSettings) {
        self.places.retain(|group, _| cluster.group(group).is_some());
        self.pardons.retain(|group, _| cluster.group(group).is_some());
        self.cold_moves.retain(|group, _| cluster.group(group).is_some());
        self.blocks.retain(|group, entries| {
            let allowed = cluster.group(group).map_or(&[][..], |group| &group.nodes);
            entries.retain(|node, _| allowed.iter().any(|id| id.number() == *node));
            !entries.is_empty()
        });
        let known = |node: &u16| NodeId::new(*node).is_some_and(|node| cluster.nodes.contains_key(&node));
        self.drained.retain(|node, _| known(node));
        self.cold_drains.retain(|node, _| known(node));
        // Remember the initiator ports of removed nodes, because a removed node may still hold a LUN's
        // reservation. Drop them only if the map grows too large.
        if self.origins.len() > NODES_MAX {
            self.origins.retain(|node, _| known(node));
            self.former_origins.retain(|node, _| known(node));
        }
        if self.configurations.len() > NODES_MAX {
            self.configurations.retain(|node, _| known(node));
        }
        // A group that is removed and added again continues its epochs.
        if self.claims.len() > GROUPS_MAX {
            self.claims.retain(|group, _| cluster.group(group).is_some());
        }
    }
}

fn update<K: Ord, T>(map: &mut BTreeMap<K, Versioned<T>>, key: K, value: T, by: UpdateOrigin) {
    let next = map.get(&key).map_or(0, |entry| entry.version).saturating_add(1);
    map.insert(key, Versioned { version: next.max(by.least_version()), by: by.node.number(), value });
}

fn merge_newer<K: Ord + Clone, T: Ord + Clone>(ours: &mut BTreeMap<K, T>, theirs: &BTreeMap<K, T>) -> bool {
    let mut changed = false;
    for (key, value) in theirs {
        if ours.get(key).is_none_or(|known| known < value) {
            ours.insert(key.clone(), value.clone());
            changed = true;
        }
    }
    changed
}
