//! Server start-up, the accept loop and shutdown.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::name::PortalGroupTag;
use lunkeep_host::descriptors;
use tokio::net::TcpListener;

use super::config::{IoConfig, PortalConfig, ServerConfig};
use super::handle::ServerHandle;
use super::listener;
use crate::budget::Budget;
use crate::iscsi::connection;
use crate::iscsi::sessions::Sessions;
use crate::iscsi::shared::{BoundPortal, Shared};
use crate::limits::MEMORY_BUDGET_MIN;
use crate::limits::TASKS_NEEDED;
use crate::lun::context::Context;
use crate::lun::gateway;
use crate::tasks;
use crate::topology::Topology;
use crate::topology::error::StartError;

/// Delay before retrying a failed accept, for example when descriptors or memory are exhausted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A running server. Dropping it without [`Server::shutdown`] leaves its tasks running.
#[derive(Debug)]
pub struct Server {
    shared: Arc<Shared>,
}

/// The result of a shutdown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShutdownReport {
    /// Sessions that were open.
    pub sessions: usize,
    /// Whether all tasks ended within the grace period. If not, I/O may still be running.
    pub complete: bool,
}

impl Server {
    /// Binds every portal and starts serving. Call it inside a tokio runtime.
    ///
    /// # Errors
    /// Fails if the configuration is invalid, a LUN's state cannot be loaded, or a portal cannot be bound. No
    /// socket stays bound.
    pub async fn start(config: ServerConfig) -> Result<Self, StartError> {
        Self::start_with(config, IoConfig::default()).await
    }

    /// As [`Server::start`], with a choice of I/O engine and memory budget.
    ///
    /// # Errors
    /// Fails in the same cases as [`Server::start`].
    pub async fn start_with(config: ServerConfig, io: IoConfig) -> Result<Self, StartError> {
        let ServerConfig { discovery_sources, single_path, chap_algorithms, known, .. } = config;
        let groups: BTreeSet<_> = config.portals.iter().map(|portal| portal.group).collect();
        let context = Context::new(config.settings.drain_timeout, io.engine, config.tracks_ejected);
        let context = Arc::new(context.map_err(|error| cannot_start_threads(&config.portals, &error))?);
        let sessions = Arc::new(Sessions::new(config.settings.sessions_max, known));
        let transport = Arc::downgrade(&sessions);
        let mut topology =
            Topology::new(groups.into_iter().collect(), config.port_numbers, context.clone(), transport);
        let stored = topology.plan_targets(&config.targets)?.load().await?;
        topology.add_targets(config.targets, &config.settings, stored)?;
        let offer = config.settings.offer.clone().validate()?;
        descriptors::reserve();
        let listeners = bind_all(&config.portals)?;
        let mut portals = Vec::new();
        for (portal, listener) in config.portals.into_iter().zip(&listeners) {
            let bound = listener
                .local_addr()
                .map_err(|source| StartError::Bind { address: portal.listen, source })?;
            portals.push(BoundPortal::new(portal, bound));
        }
        let budget = Budget::new(io.memory_budget.max(MEMORY_BUDGET_MIN), config.settings.sessions_max);
        let rules = (config.settings, offer, config.discovery_authentication);
        let shared =
            Arc::new(Shared::new(portals, topology, rules, chap_algorithms, sessions, budget, &context));
        ServerHandle::new(shared.clone()).set_discovery_sources(discovery_sources);
        ServerHandle::new(shared.clone()).set_single_path(single_path);
        shared.topology().units().for_each(gateway::join);
        for (portal, listener) in shared.portals().into_iter().zip(listeners) {
            start_accepting(&shared, portal, listener);
        }
        Ok(Self { shared })
    }

    /// A handle to inspect and reconfigure the server.
    #[must_use]
    pub fn handle(&self) -> ServerHandle {
        ServerHandle::new(self.shared.clone())
    }

    /// The addresses that were bound, in the order of the portals.
    #[must_use]
    pub fn portals(&self) -> Vec<SocketAddr> {
        self.handle().portals()
    }

    /// Stops accepting connections, notifies the initiators, closes their sessions, and waits up to `grace`
    /// for I/O to drain.
    pub async fn shutdown(self, grace: Duration) -> ShutdownReport {
        let sessions = self.shared.sessions.all().len();
        self.shared.stop.cancel();
        self.shared.topology().units().for_each(|unit| unit.lock().stop_erase());
        self.shared.tasks.close();
        let complete = tokio::time::timeout(grace, self.shared.tasks.wait()).await.is_ok();
        ShutdownReport { sessions, complete }
    }
}

impl ServerHandle {
    /// The addresses at which the server listens.
    #[doc(hidden)]
    pub fn portals(&self) -> Vec<SocketAddr> {
        self.shared.portals().iter().map(|portal| portal.bound).collect()
    }

    /// Listens at one more portal, whose group the server already has. Call it inside a tokio runtime.
    #[doc(hidden)]
    pub fn add_portal(&self, config: PortalConfig) -> std::io::Result<()> {
        let listener = listener::bind(config.listen)?;
        let portal = BoundPortal::new(config, listener.local_addr()?);
        self.shared.portals_mut().push(portal.clone());
        start_accepting(&self.shared, portal, listener);
        Ok(())
    }

    /// Moves the loopback portals to all addresses of their family. One that cannot be moved stays where it is.
    #[doc(hidden)]
    pub async fn listen_on_all_addresses(&self) {
        for BoundPortal { config, bound, .. } in self.shared.portals() {
            // Linux does not let a wildcard listen beside another address with the same port.
            if !bound.ip().is_loopback() || !self.remove_portal(bound).await {
                continue;
            }
            let any: IpAddr =
                if bound.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
            let listen = SocketAddr::new(any, bound.port());
            if let Err(error) = self.add_portal(PortalConfig { listen, ..config.clone() }) {
                let is_kept = self.add_portal(config).is_ok();
                tracing::error!(%listen, %error, is_kept, "cannot move the portal {bound}, so other hosts cannot log in");
            }
        }
    }

    /// Makes the log of a refused login name the `command` (`lunkeep-target ctl ...`) that would admit it.
    #[doc(hidden)]
    pub fn set_control_command(&self, command: String) {
        drop(self.shared.control_command.set(command));
    }

    /// Closes the portal at `address`, and returns whether there was one. Its sessions go on.
    #[doc(hidden)]
    pub async fn remove_portal(&self, address: SocketAddr) -> bool {
        let removed = self.shared.portals_mut().extract_if(.., |portal| portal.bound == address).next();
        let Some(portal) = removed else { return false };
        portal.removed.cancel();
        portal.closed.cancelled().await;
        true
    }
}

/// Reports a failure to start threads as a bind error. [`StartError`] is public and exhaustive, so adding a
/// variant would break the API.
fn cannot_start_threads(portals: &[PortalConfig], error: &std::io::Error) -> StartError {
    let reason = format!(
        "cannot start the server's threads: {error}; allow {TASKS_NEEDED} tasks (TasksMax, --pids-limit, ulimit -u)"
    );
    let source = std::io::Error::new(error.kind(), reason);
    portals.first().map_or(StartError::NoPortal, |portal| StartError::Bind { address: portal.listen, source })
}

fn bind_all(portals: &[PortalConfig]) -> Result<Vec<TcpListener>, StartError> {
    if portals.is_empty() {
        return Err(StartError::NoPortal);
    }
    let bind = |portal: &PortalConfig| {
        listener::bind(portal.listen).map_err(|source| StartError::Bind { address: portal.listen, source })
    };
    portals.iter().map(bind).collect()
}

/// Evicts the oldest unfinished login, or else the oldest discovery session. Returns false if there is
/// neither.
fn displace_oldest(shared: &Shared) -> bool {
    shared.logins.displace_oldest() || shared.discoveries.displace_oldest()
}

/// Not `async`, so that the connections are compiled in this crate, which is optimised for speed.
fn start_accepting(shared: &Arc<Shared>, portal: BoundPortal, listener: TcpListener) {
    let accepting = accept(shared.clone(), portal.config.group, listener);
    shared.tasks.spawn(tasks::boxed(async move {
        let _closed = portal.closed.drop_guard();
        portal.removed.run_until_cancelled(accepting).await;
    }));
}

async fn accept(shared: Arc<Shared>, portal: PortalGroupTag, listener: TcpListener) {
    let mut failing = false;
    loop {
        let accepted = tokio::select! {
            () = shared.stop.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, peer)) => {
                let Some(stream) = listener::admit(stream, || displace_oldest(&shared)).await else {
                    if !std::mem::replace(&mut failing, true) {
                        tracing::warn!(
                            "refusing connections: too few file descriptors are left; raise the limit (LimitNOFILE, ulimit -n)"
                        );
                    }
                    continue;
                };
                failing = false;
                // Take the login slot before spawning, so that pending logins are ordered by arrival.
                let place = shared.logins.enter();
                shared.tasks.spawn(tasks::boxed(connection::serve(
                    shared.clone(),
                    portal,
                    stream,
                    peer,
                    place,
                )));
            }
            Err(error) => {
                if !std::mem::replace(&mut failing, true) {
                    tracing::warn!(%error, "cannot accept connections");
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}
