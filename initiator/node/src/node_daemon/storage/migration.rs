//! The LUNs' part in a live migration: the handover of the claims, and the tunnel for a QEMU guest's state.

use std::future::pending;
use std::path::PathBuf;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{StorageEvent, Task};
use crate::cluster::claim::driver::{ClaimError, ClaimSet};
use crate::cluster::keys::NodeId;
use crate::limits::CLAIM_LIMIT;
use crate::node_daemon::relay::{IncomingRequest, tunnel};
use crate::tasks;

/// How long a destination waits for an unreachable target. The group's policy usually gives up first.
const PATIENCE: Duration = Duration::from_mins(1);

/// The end of a step that runs beside the storage task.
pub(super) enum Ended {
    HandingOver(Result<(), ClaimError>),
    Succeeding(Result<u32, ClaimError>),
}

/// The migration that a group's storage takes part in. Dropping it ends all its tasks.
#[derive(Default)]
pub(super) struct Migrating {
    /// The node from which this one expects the LUNs.
    pub(super) source: Option<NodeId>,
    steps: JoinSet<Ended>,
    tunnels: JoinSet<()>,
}

impl Migrating {
    /// Waits for the next step to end. Cancel-safe.
    pub(super) async fn ended(&mut self) -> Ended {
        match self.steps.join_next().await {
            Some(Ok(ended)) => ended,
            _ => pending().await,
        }
    }

    /// Ends all tasks, and waits until they have let go of the LUNs.
    pub(super) async fn stop(&mut self) {
        self.source = None;
        self.tunnels.shutdown().await;
        self.steps.shutdown().await;
    }
}

/// The socket on which the source's QEMU or the destination's has its end of the tunnel.
pub(crate) fn tunnel_socket(directory: &std::path::Path, group: usize, is_source: bool) -> PathBuf {
    directory.join(format!("{group}-{}.sock", if is_source { 'o' } else { 'i' }))
}

impl Task {
    /// The group's LUNs, if each has a session.
    fn set(&self) -> Option<ClaimSet> {
        self.units.iter().map(|unit| unit.claimed.clone()).collect::<Option<_>>().map(ClaimSet::new)
    }

    pub(super) async fn admit(&self) {
        if let Some(set) = self.set() {
            set.admit_successors().await;
        }
    }

    pub(super) async fn dismiss(&mut self) {
        self.migrating.stop().await;
        if let Some(set) = self.set() {
            set.dismiss_successors().await;
        }
    }

    /// Carries whatever connects to `listener` to the node `to`.
    pub(super) fn open_tunnel(&mut self, listener: tokio::net::UnixListener, to: NodeId) {
        let addresses = self.context.cluster.addresses(to).to_vec();
        let secret = self.context.secret.clone();
        let request = tunnel::request(self.context.node, &self.name);
        self.migrating.tunnels.spawn(tasks::boxed(tunnel::forward(listener, addresses, secret, request)));
    }

    /// Connects the source's end of the tunnel to this node's QEMU.
    pub(super) fn accept_tunnel(&mut self, request: IncomingRequest) {
        let is_expected = self.migrating.source.is_some_and(|source| source.number() == request.plea.node);
        let socket = is_expected.then(|| tunnel_socket(&self.context.sockets, self.group, false));
        while self.migrating.tunnels.try_join_next().is_some() {}
        self.migrating.tunnels.spawn(tasks::boxed(tunnel::deliver(request.stream, socket)));
    }

    pub(super) fn hand_over(&mut self, to: NodeId) {
        let set = self.set();
        self.migrating.steps.spawn(tasks::boxed(async move {
            Ended::HandingOver(match set {
                Some(set) => set.hand_over(to).await,
                None => Err(ClaimError::Gone),
            })
        }));
    }

    pub(super) async fn expect(&mut self, from: NodeId) {
        match self.announce_and_serve().await {
            Ok(environment) => {
                self.migrating.source = Some(from);
                self.report(StorageEvent::Expecting(environment));
            }
            Err(reason) => self.report(StorageEvent::NotReceived(reason)),
        }
    }

    async fn announce_and_serve(&mut self) -> Result<Vec<(String, String)>, String> {
        let set = self.set().ok_or("there is no session to a LUN")?;
        let announced =
            timeout(CLAIM_LIMIT, set.announce()).await.map_err(|_| "the target does not answer")?;
        let succession = announced.map_err(|error| format!("cannot ask for the LUN: {error}"))?;
        self.serve().map_err(|error| error.to_string())?;
        self.migrating
            .steps
            .spawn(tasks::boxed(async { Ended::Succeeding(succession.complete(PATIENCE).await) }));
        Ok(self.environment())
    }

    pub(super) fn end_step(&mut self, ended: Ended) {
        match ended {
            Ended::HandingOver(result) => {
                self.holds &= result.is_err();
                self.report(StorageEvent::HandedOver(result.map_err(|error| error.to_string())));
            }
            Ended::Succeeding(Ok(epoch)) => {
                self.migrating.source = None;
                self.holds = true;
                self.units.iter_mut().for_each(super::Unit::adopt_claim);
                self.report(self.claimed_event(epoch, Duration::ZERO));
            }
            Ended::Succeeding(Err(error)) => {
                self.report(StorageEvent::NotReceived(format!("cannot claim the LUN: {error}")));
            }
        }
    }
}
