//! The state shared by all connections and sessions of a server.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};

use lunkeep_common::deviation::{Logged, Note};
use lunkeep_common::login::chap::ChapAlgorithm;
use lunkeep_common::login::offer::ValidOffer;
use lunkeep_common::login::target_side::Authentication;
use lunkeep_common::name::IscsiName;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::busy_poll::Activity;
use super::duplicates::Duplicates;
use super::logins::Logins;
use super::refused_logins::RefusedLogins;
use super::sessions::Sessions;
use super::single_path::NamePattern;
use super::trace::Traces;
use crate::budget::Budget;
use crate::faults::Faults;
use crate::limits::DISCOVERY_SESSIONS_MAX;
use crate::lun::context::Context;
use crate::lun::unit::Transport;
use crate::reactor::Reactors;
use crate::session::TaskNumbers;
use crate::telemetry::counters::Counters;
use crate::telemetry::events::Events;
use crate::telemetry::log_limit::LogLimit;
use crate::topology::Topology;
use crate::topology::config::{PortalConfig, Settings};
use crate::topology::sources::Sources;

#[derive(Debug)]
pub(crate) struct Shared {
    portals: RwLock<Vec<BoundPortal>>,
    /// The current targets and LUNs.
    pub(crate) topology: RwLock<Topology>,
    /// Held while the topology changes, but not while waiting for storage or for sessions to end.
    pub(crate) changes: tokio::sync::Mutex<()>,
    pub(crate) discovery_authentication: RwLock<Authentication>,
    pub(crate) discovery_sources: RwLock<Sources>,
    /// The initiators whose logins are redirected to the gateway that owns their LUNs.
    pub(crate) single_path: RwLock<Vec<NamePattern>>,
    /// The start of a `ctl` command for this server, for advice in the log.
    pub(crate) control_command: OnceLock<String>,
    /// The CHAP algorithms that logins may use.
    pub(super) chap_algorithms: BTreeSet<ChapAlgorithm>,
    pub(crate) settings: Settings,
    pub(crate) offer: ValidOffer,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) budget: Arc<Budget>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) events: Arc<Events>,
    pub(crate) faults: Arc<Faults>,
    /// Rate-limits the log of failed connections.
    pub(crate) failures: LogLimit,
    pub(crate) duplicates: Duplicates,
    pub(crate) refused_logins: RefusedLogins,
    deviations: parking_lot::Mutex<Logged>,
    pub(crate) traces: Arc<Traces>,
    pub(crate) logins: Arc<Logins>,
    /// Discovery sessions.
    pub(crate) discoveries: Arc<Logins>,
    pub(super) reactors: Arc<Reactors>,
    pub(super) activity: Activity,
    pub(crate) numbers: TaskNumbers,
    /// All of the server's tasks. Shutdown waits for them.
    pub(crate) tasks: TaskTracker,
    pub(crate) stop: CancellationToken,
    /// One permit for each backup that may run.
    pub(crate) captures: Arc<tokio::sync::Semaphore>,
    /// New sessions are refused.
    pub(crate) draining: AtomicBool,
}

/// A portal and the address it was bound to.
#[derive(Clone, Debug)]
pub(crate) struct BoundPortal {
    pub(crate) config: PortalConfig,
    pub(crate) bound: SocketAddr,
    /// Cancelled to stop listening.
    pub(crate) removed: CancellationToken,
    /// Cancelled once the socket is closed.
    pub(crate) closed: CancellationToken,
}

impl BoundPortal {
    pub(crate) fn new(config: PortalConfig, bound: SocketAddr) -> Self {
        Self { config, bound, removed: CancellationToken::new(), closed: CancellationToken::new() }
    }
}

impl Shared {
    pub(crate) fn portals(&self) -> Vec<BoundPortal> {
        self.portals.read().clone()
    }

    pub(crate) fn portals_mut(&self) -> RwLockWriteGuard<'_, Vec<BoundPortal>> {
        self.portals.write()
    }

    pub(crate) fn new(
        portals: Vec<BoundPortal>,
        topology: Topology,
        (settings, offer, discovery_authentication): (Settings, ValidOffer, Authentication),
        chap_algorithms: BTreeSet<ChapAlgorithm>,
        sessions: Arc<Sessions>,
        budget: Arc<Budget>,
        context: &Context,
    ) -> Self {
        Self {
            portals: RwLock::new(portals),
            topology: RwLock::new(topology),
            changes: tokio::sync::Mutex::new(()),
            discovery_authentication: RwLock::new(discovery_authentication),
            discovery_sources: RwLock::default(),
            single_path: RwLock::default(),
            control_command: OnceLock::new(),
            chap_algorithms,
            sessions,
            budget,
            counters: context.counters.clone(),
            events: context.events.clone(),
            faults: Arc::default(),
            failures: LogLimit::default(),
            duplicates: Duplicates::default(),
            refused_logins: RefusedLogins::default(),
            deviations: parking_lot::Mutex::default(),
            traces: Arc::default(),
            logins: Arc::new(Logins::new(settings.logins_max)),
            discoveries: Arc::new(Logins::new(DISCOVERY_SESSIONS_MAX)),
            reactors: context.reactors.clone(),
            activity: Activity::new(context.reactors.most()),
            settings,
            offer,
            numbers: TaskNumbers::default(),
            tasks: context.tasks.clone(),
            stop: CancellationToken::new(),
            captures: Arc::new(tokio::sync::Semaphore::new(crate::limits::CAPTURES_MAX)),
            draining: AtomicBool::new(false),
        }
    }

    pub(super) fn admits_discovery(&self, peer: IpAddr) -> bool {
        self.discovery_sources.read().admits(peer)
    }

    /// The offer for discovery sessions, which are strict if all targets are. Pass the locked topology.
    pub(super) fn discovery_offer(&self, topology: &Topology) -> ValidOffer {
        let mut offers = topology.targets.values().map(|target| target.logins.offer.as_ref());
        let mut offer = self.offer.clone();
        offer.is_strict = offers.len() > 0 && offers.all(|own| own.is_some_and(|own| own.is_strict));
        offer
    }

    /// Logs each kind of deviation once for an initiator name.
    pub(super) fn log_deviations(&self, initiator: &IscsiName, notes: Vec<Note>) {
        for note in notes {
            if self.deviations.lock().is_first(initiator.as_str(), note.kind) {
                tracing::warn!(%initiator, deviation = %note, "accepted a deviation from RFC 7143");
            }
        }
    }

    pub(super) fn is_single_path(&self, initiator: &IscsiName) -> bool {
        self.single_path.read().iter().any(|it| it.matches(initiator))
    }

    pub(super) fn transport(&self) -> Weak<dyn Transport> {
        Arc::<Sessions>::downgrade(&self.sessions)
    }

    /// Locks the topology for reading. The lock order is session, then topology, so do not lock a session
    /// while holding this guard.
    pub(crate) fn topology(&self) -> RwLockReadGuard<'_, Topology> {
        self.topology.read()
    }

    /// Locks the topology for writing. Do not lock a session while holding the guard.
    pub(crate) fn topology_mut(&self) -> RwLockWriteGuard<'_, Topology> {
        self.topology.write()
    }
}
