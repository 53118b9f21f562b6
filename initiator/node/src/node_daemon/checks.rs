//! Keeps checking the coordinators and programs that this node would need for a takeover, and its addresses.
//! `storage` does the same for the groups' LUNs. No check changes anything.

mod coordinator;
mod resources;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

use self::coordinator::Coordinator;
use super::settings::ClusterSettings;
use crate::cluster::keys::NodeId;
use crate::cluster::membership::driver::addresses::Presence;
use crate::cluster::membership::driver::{CoordinatorUnit, Identities};
use crate::tasks;

/// The pause between two checks. With [`CHECK_LIMIT`], a fault shows within 10 s.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The timeout of one check of a LUN.
pub(super) const CHECK_LIMIT: Duration = Duration::from_secs(4);

#[derive(Default)]
struct Findings {
    /// By index, for the coordinators that have been checked.
    coordinators: BTreeMap<usize, Option<String>>,
    /// By group: the first resource that could not start.
    resources: Option<BTreeMap<String, String>>,
    missing_addresses: Vec<SocketAddr>,
}

/// The running checks. They end when this is dropped.
pub(super) struct Checks {
    cluster: watch::Sender<Arc<ClusterSettings>>,
    findings: watch::Receiver<Findings>,
    _tasks: JoinSet<()>,
}

impl Checks {
    /// `units` are the coordinators, with initiator ports that nothing else uses.
    pub(super) fn start(
        cluster: &Arc<ClusterSettings>,
        me: NodeId,
        units: Vec<CoordinatorUnit>,
        identities: &Identities,
    ) -> Self {
        let (found, findings) = watch::channel(Findings::default());
        let mut tasks = JoinSet::new();
        for (index, (unit, spec)) in units.into_iter().zip(&cluster.coordinators).enumerate() {
            let mut coordinator =
                Coordinator::new(Arc::clone(cluster), me, spec.clone(), unit, (index, identities.clone()));
            let found = found.clone();
            tasks.spawn(tasks::boxed(async move {
                loop {
                    let problem = coordinator.check().await;
                    found.send_modify(|findings| drop(findings.coordinators.insert(index, problem)));
                    sleep(coordinator.pause()).await;
                }
            }));
        }
        tasks.spawn(tasks::boxed(watch_addresses(Arc::clone(cluster), me, found.clone())));
        let (cluster, mut settings) = watch::channel(Arc::clone(cluster));
        tasks.spawn(tasks::boxed(async move {
            loop {
                let cluster = Arc::clone(&settings.borrow_and_update());
                let resources = spawn_blocking(move || resources::check(&cluster, me)).await.ok();
                found.send_modify(|findings| findings.resources = resources);
                tokio::select! {
                    () = sleep(CHECK_INTERVAL) => {}
                    Ok(()) = settings.changed() => {}
                }
            }
        }));
        Self { cluster, findings, _tasks: tasks }
    }

    /// Checks the groups of `cluster` from now on.
    pub(super) fn follow(&self, cluster: &Arc<ClusterSettings>) {
        self.cluster.send_replace(Arc::clone(cluster));
    }

    /// For each coordinator, why this node cannot use it. `None` until every check has run once.
    pub(super) fn coordinators(&self) -> Option<Vec<Option<String>>> {
        let findings = self.findings.borrow();
        let is_complete = findings.resources.is_some()
            && findings.coordinators.len() == self.cluster.borrow().coordinators.len();
        is_complete.then(|| findings.coordinators.values().cloned().collect())
    }

    /// Why a resource of the group could not start on this node.
    pub(super) fn obstacle(&self, group: &str) -> Option<String> {
        self.findings.borrow().resources.as_ref()?.get(group).cloned()
    }

    /// The latest result of [`missing_addresses`].
    pub(super) fn missing_addresses(&self) -> Vec<SocketAddr> {
        self.findings.borrow().missing_addresses.clone()
    }
}

/// The addresses of `node`, for heartbeats and metrics, that this host is known to be unable to use now.
pub(super) fn missing_addresses(cluster: &ClusterSettings, node: NodeId) -> Vec<SocketAddr> {
    let mut addresses = cluster.addresses(node).to_vec();
    addresses.extend(cluster.metrics(node));
    addresses.retain(|address| Presence::of(address.ip()).is_ok_and(|found| found != Presence::Usable));
    addresses
}

/// Keeps [`Findings::missing_addresses`] current. A reload cannot change the addresses.
async fn watch_addresses(cluster: Arc<ClusterSettings>, me: NodeId, found: watch::Sender<Findings>) {
    loop {
        let missing = missing_addresses(&cluster, me);
        found.send_modify(|findings| findings.missing_addresses = missing);
        sleep(CHECK_INTERVAL).await;
    }
}
