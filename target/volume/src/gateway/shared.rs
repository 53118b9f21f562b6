//! State shared by the threads of one LUN on one gateway.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use lunkeep_common::scsi::target_port_groups::AccessState;
use parking_lot::Mutex;

use super::config::{LunConfig, portal_group};
use super::error::{GatewayError, Result};
use super::gate::Gate;
use super::link::Link;
use super::protocol::{Activity, Local};
use super::state::State;
use super::sync::Wakeup;
use crate::backend::pool::Pool;
use crate::ceph::{DataPool, Shutdown, Watch};
use crate::image::Storage;
use crate::store::{Follower, GatewayUnit};

/// How long writes can still reach an OSD after their client has shut down. The kernel may deliver data from
/// a closed socket until the OSD drops the connection, after 15 idle minutes (`ms_connection_idle_timeout`).
pub(super) const WRITE_LINGER: Duration = Duration::from_mins(20);

/// A RADOS client that this gateway used before it lost or gave up its membership in the LUN's gateway group.
pub(super) struct FormerClient {
    shutdown: Shutdown,
    /// How long after shutdown the client's writes can still reach an OSD.
    linger: Duration,
    closed_at: Option<Instant>,
    /// Whether requests were still in flight when the membership was lost.
    had_requests: bool,
}

impl FormerClient {
    pub(super) fn of(link: &Link) -> Self {
        let linger = if link.has_owned.load(Ordering::SeqCst) { WRITE_LINGER } else { Duration::ZERO };
        Self {
            shutdown: link.object.client.shutdown(),
            linger,
            closed_at: None,
            had_requests: link.may_write.load(Ordering::SeqCst),
        }
    }

    pub(super) fn may_write(&self) -> bool {
        self.had_requests && !self.shutdown.is_finished()
    }

    /// The remaining time in which the client's writes can reach an OSD, or `None` until it has shut down.
    pub(super) fn linger(&mut self) -> Option<Duration> {
        let left = || self.linger.saturating_sub(self.closed_at.get_or_insert_with(Instant::now).elapsed());
        self.shutdown.is_finished().then(left)
    }
}

pub(super) struct Shared {
    pub(super) config: LunConfig,
    pub(super) image_id: String,
    pub(super) data_pool: DataPool,
    pub(super) gate: Arc<Gate>,
    pub(super) link: Mutex<Option<Arc<Link>>>,
    /// The coordinator's latest copy of the LUN state that gateways share in Ceph.
    pub(super) state: Mutex<Arc<State>>,
    pub(super) local: Local,
    pub(super) follower: Mutex<Option<Arc<dyn Follower>>>,
    /// The number of resets already passed to the local logical unit. This mutex is held while incrementing
    /// the reset counter in Ceph, so that this gateway does not mistake its own reset for another gateway's.
    pub(super) aborts_seen: Mutex<u64>,
    pub(super) unit: Mutex<Option<Arc<dyn GatewayUnit>>>,
    pub(super) portals: Mutex<Vec<String>>,
    pub(super) trouble: Mutex<Option<String>>,
    pub(super) events: Mutex<Vec<String>>,
    pub(super) coordinator: Wakeup,
    pub(super) heartbeat: Wakeup,
    /// The current RADOS client's watch on the shared state object.
    pub(super) watch: Mutex<Option<Watch>>,
    /// Receives the result of the background check that this gateway is able to take over the image.
    pub(super) check: Mutex<Option<mpsc::Receiver<Result<()>>>>,
    /// The RADOS clients that this gateway no longer uses, by address. Each is tracked while its writes can
    /// still reach an OSD.
    pub(super) former_clients: Mutex<BTreeMap<String, FormerClient>>,
    /// When the process of each evicted owner was first found to have exited, by its client's address.
    pub(super) exits: Mutex<BTreeMap<String, Instant>>,
    /// Threads for the blocking calls that check whether the local reservation record is current; see
    /// [`Ownership::confirmation`](crate::store::Ownership::confirmation).
    pub(super) threads: Pool,
    /// Ensures that only one `Ownership::confirmation` at a time waits for the other gateways.
    pub(super) waiting: Arc<tokio::sync::Mutex<()>>,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GatewayLun").field("image", &self.config.image).finish_non_exhaustive()
    }
}

impl Shared {
    pub(super) fn new(
        config: LunConfig,
        image_id: String,
        data_pool: DataPool,
        gate: Gate,
        state: State,
    ) -> Self {
        let (link, local, follower, aborts_seen, unit, trouble, events) = Default::default();
        let (coordinator, heartbeat, watch, check, former_clients) = Default::default();
        Self {
            portals: Mutex::new(config.portals.clone()),
            config,
            image_id,
            data_pool,
            gate: Arc::new(gate),
            link,
            state: Mutex::new(Arc::new(state)),
            local,
            follower,
            aborts_seen,
            unit,
            trouble,
            events,
            coordinator,
            heartbeat,
            watch,
            check,
            former_clients,
            exits: Mutex::default(),
            waiting: Arc::default(),
            threads: Pool::for_state(Storage::default()),
        }
    }

    pub(super) const fn wakeup(&self, activity: Activity) -> &Wakeup {
        match activity {
            Activity::Coordinator => &self.coordinator,
            Activity::Heartbeat => &self.heartbeat,
        }
    }

    /// Returns the handle for this gateway's membership in the LUN's gateway group, or `NotMember`.
    pub(super) fn link(&self) -> Result<Arc<Link>> {
        self.link.lock().clone().filter(|link| !link.lost.is_cancelled()).ok_or(GatewayError::NotMember)
    }

    pub(super) fn state(&self) -> Arc<State> {
        self.state.lock().clone()
    }

    pub(super) fn unit(&self) -> Option<Arc<dyn GatewayUnit>> {
        self.unit.lock().clone()
    }

    /// Passes the ALUA states to the logical unit. A gateway that has lost its membership reports its own
    /// port group as unavailable, and the other groups in their last known states.
    pub(super) fn announce_ports(&self) {
        let (unit, Some(name)) = (self.unit.lock(), &self.config.gateway) else { return };
        let (own, mut groups) = (portal_group(name).0, self.state().port_groups());
        if self.link().is_err() {
            groups
                .iter_mut()
                .filter(|group| group.id == own)
                .for_each(|group| group.state = AccessState::Unavailable);
        }
        if let Some(unit) = &*unit {
            unit.set_port_groups(own, groups);
        }
    }

    /// Logs an event, and keeps it for the health monitor, which collects events once a second.
    pub(super) fn report(&self, text: String) {
        tracing::info!(image = %self.config.image, "{text}");
        self.events.lock().push(text);
    }

    /// Records an error as the LUN's current problem, and logs it unless it is a repetition.
    pub(super) fn record_problem(&self, error: &GatewayError) {
        let text = error.to_string();
        if self.trouble.lock().replace(text.clone()).as_ref() != Some(&text) {
            tracing::error!(image = %self.config.image, "{text}");
        }
    }
}
