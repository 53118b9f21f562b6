//! Reads the configuration file again, and brings the groups in line with it. A file is accepted or refused
//! as a whole; each group then changes at its own pace (`policy::group::reload`).

use std::ops::Range;
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::task::{JoinError, spawn_blocking};
use zeroize::Zeroizing;

use super::Daemon;
use crate::cluster::keys::NodeId;
use crate::limits::SLOTS_MAX;
use crate::node_daemon::agent::Agent;
use crate::node_daemon::control::{Reloaded, Reply};
use crate::node_daemon::error::ListenError;
use crate::node_daemon::journal::LOG_TARGET;
use crate::node_daemon::ocf;
use crate::node_daemon::policy::{Block, EventKind, Standing};
use crate::node_daemon::preflight;
use crate::node_daemon::settings::secrets::{self, ClusterSecretError};
use crate::node_daemon::settings::{self, ClusterSettings, GroupSettings, LoadError};

/// Why a reload is refused.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReloadError {
    #[error("the guest of {group}: {problem}")]
    Guest { group: String, problem: String },
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Secret(#[from] ClusterSecretError),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error(transparent)]
    Task(#[from] JoinError),
    #[error("this node is shutting down")]
    ShuttingDown,
    #[error("a new cluster secret needs a restart of all nodes")]
    NewSecret,
    #[error("a change of {} needs a restart; undo it, or restart the nodes one at a time", .0.join(" and "))]
    NeedsRestart(Vec<&'static str>),
    #[error("a failed stop on {node} blocks {group}; keep it on that node until the block has ended")]
    Blocked { group: String, node: String },
    #[error("too few initiator ports are free for the new LUNs; restart the nodes one at a time")]
    NoPorts,
}

/// A configuration that was read again, and the client that waits for the result.
pub(super) type Loaded = (Result<ClusterSettings, ReloadError>, Option<Reloaded>);

/// Reads the file for each signal and request. It is a task of its own, because files and agents can hang.
pub(super) async fn load(
    cluster: Arc<ClusterSettings>,
    me: NodeId,
    secret: Zeroizing<Vec<u8>>,
    mut hangups: mpsc::Receiver<()>,
    mut requests: mpsc::Receiver<Reloaded>,
    loaded: mpsc::Sender<Loaded>,
) {
    loop {
        let client = tokio::select! {
            Some(()) = hangups.recv() => None,
            Some(client) = requests.recv() => Some(client),
            else => return,
        };
        let cluster = Arc::clone(&cluster);
        let secret = secret.clone();
        let result = spawn_blocking(move || read(&cluster, me, &secret)).await;
        drop(loaded.send((result.unwrap_or_else(|error| Err(error.into())), client)).await);
    }
}

fn read(cluster: &ClusterSettings, me: NodeId, known_secret: &[u8]) -> Result<ClusterSettings, ReloadError> {
    let (mut next, node) = settings::load(&cluster.file, Some(&cluster.name_of(me)))?;
    if next.secret_file == cluster.secret_file && *secrets::of_cluster(&next)? != known_secret {
        return Err(ReloadError::NewSecret);
    }
    ocf::load_timeouts(&mut next, node);
    // A guest would be shut down for a command line that cannot start.
    for group in next.groups_of(node) {
        for guest in group.resources.iter().filter(|resource| resource.agent == Agent::Qemu) {
            if let Some(problem) = preflight::guest_problem(guest) {
                return Err(ReloadError::Guest { group: group.name.clone(), problem });
            }
        }
    }
    Ok(next)
}

impl Daemon {
    pub(super) fn reload(&mut self, (next, client): Loaded) {
        let result = next.and_then(|next| self.accept(next));
        let result =
            result.map_err(|reason| format!("the reload was refused, and nothing has changed: {reason}"));
        if let Err(reason) = &result {
            tracing::warn!(target: LOG_TARGET, "{reason}");
        }
        // Let the client's next request see the new status.
        self.decide();
        if let Some(client) = client {
            drop(client.send(result.map_or_else(Reply::Refused, |()| Reply::Done)));
        }
    }

    fn accept(&mut self, next: ClusterSettings) -> Result<(), ReloadError> {
        if self.standing == Standing::Leaving {
            return Err(ReloadError::ShuttingDown);
        }
        let keys = self.loaded.keys_needing_restart(&next, self.me);
        if !keys.is_empty() {
            return Err(ReloadError::NeedsRestart(keys));
        }
        // Dropping a block would let the resource start elsewhere while it may still be active.
        for group in &self.cluster.groups {
            let remains =
                |node: &NodeId| next.group(&group.name).is_some_and(|group| group.nodes.contains(node));
            let blocks = |node: &NodeId| self.wishes.block(&group.name, *node) == Block::Active;
            if let Some(node) = group.nodes.iter().find(|node| blocks(node) && !remains(node)) {
                return Err(ReloadError::Blocked { group: group.name.clone(), node: next.name_of(*node) });
            }
        }
        if !self.has_ports_for(&next) {
            return Err(ReloadError::NoPorts);
        }
        self.helper.bind(&next, self.me)?;
        self.journal.record_node(EventKind::Wish, format!("reload {}", self.loaded.describe_changes(&next)));
        for slot in &mut self.slots {
            slot.group.reload(next.group(&slot.group.spec().name));
            slot.runner.follow(slot.group.spec());
        }
        self.checksum = next.checksum();
        self.loaded = Arc::new(next);
        self.factory.context.cluster = Arc::clone(&self.loaded);
        self.checks.follow(&self.loaded);
        Ok(())
    }

    /// Drops retired groups, opens new ones, and updates the settings in force.
    pub(super) fn follow_reload(&mut self) {
        if Arc::ptr_eq(&self.cluster, &self.loaded) {
            return;
        }
        for mut slot in self.slots.extract_if(.., |slot| slot.group.is_retired()) {
            // The block of a stop that has succeeded on a retry must not outlive the group.
            let block_has_changed = slot.storage.is_some() && slot.group.publish_block(&mut self.wishes);
            let claim_has_changed = slot.group.publish_claim(&mut self.wishes);
            if block_has_changed || claim_has_changed {
                self.keeper.keep(&self.wishes, None);
            }
            // Ends the idle guard process.
            drop(slot.runner.end());
        }
        let loaded = Arc::clone(&self.loaded);
        for spec in &loaded.groups {
            let used: Vec<_> = self.slots.iter().map(|slot| slot.ports.clone()).collect();
            if !self.slots.iter().any(|slot| slot.group.spec().name == spec.name)
                && let Some(ports) = self.free_ports(spec, &used)
            {
                let slot = self.factory.open(spec, ports.start);
                self.slots.push(slot);
            }
        }
        self.slots
            .sort_by_key(|slot| loaded.groups.iter().position(|group| group.name == slot.group.spec().name));
        let in_force = || self.slots.iter().map(|slot| &**slot.group.spec());
        let has_changed = !in_force().eq(&self.cluster.groups);
        if in_force().eq(&loaded.groups) {
            self.cluster = loaded;
        } else if has_changed {
            self.cluster =
                Arc::new(ClusterSettings { groups: in_force().cloned().collect(), ..(*loaded).clone() });
        }
        if has_changed {
            self.wishes.prune(&self.cluster);
            self.keeper.keep(&self.wishes, None);
            // Decode the reports again: commands for groups that were unknown have been pruned from them.
            self.reports.clear();
        }
    }

    /// Whether the new and replaced groups of `next` find initiator ports beside those that stay in use.
    fn has_ports_for(&self, next: &ClusterSettings) -> bool {
        let kept = |spec: &GroupSettings| {
            let slot = self.slots.iter().find(|slot| slot.group.spec().name == spec.name)?;
            slot.group.spec().has_same_storage(spec, self.me).then(|| slot.ports.clone())
        };
        let mut used: Vec<_> = next.groups.iter().filter_map(kept).collect();
        next.groups
            .iter()
            .filter(|spec| kept(spec).is_none())
            .all(|spec| self.free_ports(spec, &used).map(|ports| used.push(ports)).is_some())
    }

    /// Consecutive initiator ports for the group's LUNs, apart from `used` and those of the coordinators.
    fn free_ports(&self, spec: &GroupSettings, used: &[Range<u16>]) -> Option<Range<u16>> {
        let count = u16::try_from(spec.luns.len()).ok()?;
        let used = || used.iter().chain([&self.factory.coordinator_ports]);
        let mut candidates = (0..=SLOTS_MAX.checked_sub(count)?).map(|first| first..first + count);
        candidates.find(|ports| used().all(|used| used.end <= ports.start || ports.end <= used.start))
    }
}
