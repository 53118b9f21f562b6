//! Listens for redirected I/O and migrating guests on the heartbeat addresses, for the groups that may have either.

use std::collections::HashMap;
use std::net::TcpListener;
use std::sync::Arc;

use tokio::task::JoinSet;

use super::slot::Slot;
use crate::cluster::keys::NodeId;
use crate::cluster::membership::Secret;
use crate::cluster::membership::driver::addresses::listen_tcp;
use crate::node_daemon::error::ListenError;
use crate::node_daemon::relay;
use crate::node_daemon::settings::ClusterSettings;
use crate::tasks;

pub(super) struct Helper {
    secret: Secret,
    listeners: Vec<TcpListener>,
    /// The IDs of the slots that `tasks` serve.
    served: Vec<usize>,
    tasks: JoinSet<()>,
}

impl Helper {
    pub(super) fn new(secret: Secret) -> Self {
        Self { secret, listeners: Vec::new(), served: Vec::new(), tasks: JoinSet::new() }
    }

    /// Binds the ports, if a group of `cluster` needs them and they are not bound yet.
    pub(super) fn bind(&mut self, cluster: &ClusterSettings, me: NodeId) -> Result<(), ListenError> {
        if !self.listeners.is_empty() || !cluster.relays(me) {
            return Ok(());
        }
        let mut listeners = Vec::new();
        for &address in cluster.addresses(me) {
            listeners.push(listen_tcp(address).map_err(|error| ListenError::Relay(address, error))?);
        }
        self.listeners = listeners;
        Ok(())
    }

    /// Accepts requests for the eligible groups among `slots`. Established redirections are not affected.
    pub(super) fn serve(&mut self, slots: &[Slot]) {
        let eligible = slots
            .iter()
            .filter(|slot| slot.storage.is_some() && slot.group.spec().uses_relay() && slot.group.may_help());
        let ids: Vec<_> = eligible.clone().map(|slot| slot.id).collect();
        if ids == self.served {
            return;
        }
        let pleas = eligible
            .filter_map(|slot| Some((slot.group.spec().name.clone(), slot.storage.as_ref()?.pleas())));
        let pleas = Arc::new(pleas.collect::<HashMap<_, _>>());
        self.tasks = JoinSet::new();
        for listener in &self.listeners {
            // Without a free descriptor, the next call tries again.
            let Ok(listener) = listener.try_clone().and_then(tokio::net::TcpListener::from_std) else {
                return self.served.clear();
            };
            self.tasks.spawn(tasks::boxed(relay::listen(listener, self.secret.clone(), Arc::clone(&pleas))));
        }
        self.served = ids;
    }
}
