//! The parts of one group on this node: creates them, and passes their events to the group's state machine.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::mpsc::UnboundedSender;

use super::Daemon;
use crate::cluster::keys::NodeId;
use crate::cluster::membership::driver::now;
use crate::node_daemon::guard::{Guards, Listener, Record};
use crate::node_daemon::journal::Journal;
use crate::node_daemon::policy::{Cleaned, EventKind, Group};
use crate::node_daemon::runner::{EventSender, ResourceEvent, ResourceRunner};
use crate::node_daemon::settings::{ClusterSettings, GroupSettings};
use crate::node_daemon::storage::{Storage, StorageContext, StorageEvent};

pub(super) struct Slot {
    /// Tags the events of `runner` and `storage`. It is never reused, so a replaced group's events are ignored.
    pub(super) id: usize,
    pub(super) group: Group,
    pub(super) runner: ResourceRunner,
    /// `None` if this node may not run the group.
    pub(super) storage: Option<Storage>,
    /// The slot numbers of the initiator ports for its LUNs.
    pub(super) ports: Range<u16>,
    /// The identity checksums of the group's disks, from [`StorageEvent::Disk`].
    pub(super) disks: BTreeSet<u32>,
    /// From [`StorageEvent::Obstacle`].
    pub(super) obstacle: Option<String>,
}

pub(super) struct SlotFactory {
    pub(super) context: StorageContext,
    /// The node's state directory.
    pub(super) folder: PathBuf,
    pub(super) guards: Guards,
    pub(super) journal: Arc<Journal>,
    pub(super) resource_events: EventSender,
    pub(super) storage_events: UnboundedSender<(usize, StorageEvent)>,
    pub(super) coordinator_ports: Range<u16>,
    pub(super) next_id: usize,
}

impl SlotFactory {
    /// Creates a group that is not running. If this node may run it, logs in from the initiator ports that
    /// begin at `port`, and looks for leftover resources.
    pub(super) fn open(&mut self, spec: &GroupSettings, port: u16) -> Slot {
        let id = self.next_id;
        self.next_id += 1;
        let spec = Arc::new(spec.clone());
        let StorageContext { cluster, node, .. } = &self.context;
        let mut group = Group::new(cluster, Arc::clone(&spec), *node).with_boot(&Record::this_boot());
        let storage = spec.nodes.contains(node).then(|| {
            group.clean();
            Storage::spawn(self.context.clone(), id, &spec, port, self.storage_events.clone())
        });
        let ports = port..port.saturating_add(u16::try_from(spec.luns.len()).unwrap_or(u16::MAX));
        let listener = output(&self.journal, &spec.name);
        let events = self.resource_events.clone();
        let runner = ResourceRunner::new(id, spec, &self.folder, self.guards.clone(), listener, events);
        Slot { id, group, runner, storage, ports, disks: BTreeSet::new(), obstacle: None }
    }
}

impl Daemon {
    pub(super) fn collect_cleanups(&mut self) {
        for Slot { group, runner, .. } in &mut self.slots {
            while let Some(outcome) = runner.poll_cleaned() {
                log_cleanup(&self.journal, &group.spec().name, &outcome);
                group.cleaned(now(), &outcome);
            }
        }
    }

    pub(super) fn on_resource_event(&mut self, slot: usize, life: u32, news: ResourceEvent) {
        self.collect_cleanups();
        let Some(Slot { group, runner, .. }) = self.slots.iter_mut().find(|known| known.id == slot) else {
            return;
        };
        if life != runner.life() {
            return;
        }
        let now = now();
        match news {
            ResourceEvent::Started(id) => {
                if let Some(resource) = runner.index(id) {
                    group.started(now, resource);
                }
            }
            ResourceEvent::Failed { id, error, permanent } => {
                if let Some(resource) = runner.index(id) {
                    group.failed(now, resource, &error, permanent);
                }
            }
            ResourceEvent::Stopped(id, result) => {
                if let Some(resource) = runner.index(id) {
                    group.stopped(now, resource, result);
                }
            }
            ResourceEvent::Receiving => group.receiving(),
            ResourceEvent::Sent(attempt, result) => group.sent(now, attempt, result),
            ResourceEvent::Killed if runner.has_records() => group.abandoned(now, "its watchdog has exited"),
            ResourceEvent::Killed => {
                drop(runner.end());
                group.killed(now);
            }
        }
    }

    pub(super) fn on_storage_event(&mut self, slot: usize, news: StorageEvent) {
        let slot = self.slots.iter_mut().find(|known| known.id == slot);
        let Some(Slot { group, runner, disks, obstacle, .. }) = slot else { return };
        let now = now();
        let mut supply = |mut environment: Vec<(String, String)>, group: &Group, epoch: u32| {
            environment.extend(names(&self.cluster, self.me, &group.spec().name));
            environment.push(("LUNKEEP_EPOCH".to_owned(), epoch.to_string()));
            runner.supply(environment);
        };
        match news {
            StorageEvent::Path(path) => group.path(path),
            StorageEvent::Disk(disk) => drop(disks.insert(disk)),
            StorageEvent::Parked(key) => group.found_parked(key),
            StorageEvent::Obstacle(found) => *obstacle = found,
            StorageEvent::Claimed { epoch, fenced_lease, environment, took } => {
                self.journal.record(EventKind::ClaimTook, Some(&group.spec().name), None, took);
                supply(environment, group, epoch);
                group.fenced_lease(fenced_lease);
                group.claimed(now, epoch, self.member.view().is_some());
            }
            StorageEvent::Expecting(environment) => {
                supply(environment, group, group.expected_epoch());
                group.expecting(now);
            }
            StorageEvent::NotReceived(reason) => group.not_received(reason),
            StorageEvent::HandedOver(result) => group.handed_over(result),
            StorageEvent::Refused(refusal) => group.refused(now, &refusal),
            StorageEvent::Suspended => group.suspended(),
            StorageEvent::Confirmed(sent) => group.confirmed(sent),
            StorageEvent::Lost(reason) => group.lost(now, &reason),
            StorageEvent::WritesLost(reason) => group.writes_lost(now, &reason),
            StorageEvent::Released(detail) => group.released(now, &detail),
            StorageEvent::Redirected { through, epoch } => group.redirected(through, epoch),
            StorageEvent::NotRedirected(reason) => group.not_redirected(now, &reason),
            StorageEvent::Lent(to) => group.lent(to),
            StorageEvent::NotFenced(node) => group.not_fenced(node),
        }
    }
}

/// The environment variables that identify a resource's cluster, node and group.
pub(super) fn names(cluster: &ClusterSettings, me: NodeId, group: &str) -> [(String, String); 5] {
    [
        ("LUNKEEP_CLUSTER", cluster.name.clone()),
        ("LUNKEEP_NODE", cluster.name_of(me)),
        ("LUNKEEP_GROUP", group.to_owned()),
        ("LUNKEEP_CLUSTER_TAG", format!("{:x}", cluster.tag)),
        ("LUNKEEP_NODE_ID", me.to_string()),
    ]
    .map(|(name, value)| (name.to_owned(), value))
}

/// Logs what the programs of a group write.
pub(super) fn output(journal: &Arc<Journal>, group: &str) -> Listener {
    let (journal, group) = (Arc::clone(journal), group.to_owned());
    Arc::new(move |program, line| journal.output(&group, program, line))
}

pub(super) fn log_cleanup(journal: &Journal, group: &str, outcome: &[Cleaned]) {
    for cleaned in outcome {
        let (kind, detail) = cleaned.event();
        journal.record(kind, Some(group), cleaned.resource.as_deref(), detail);
    }
}
