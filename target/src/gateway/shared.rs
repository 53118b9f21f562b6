//! State shared by the threads of one LUN on one gateway.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lunkeep_common::scsi::target_port_groups::AccessState;

use super::config::{LunConfig, portal_group};
use super::error::{GatewayError, Result};
use super::gate::Gate;
use super::link::Link;
use super::state::State;
use super::sync::{Wakeup, lock};
use crate::store::{Follower, GatewayUnit};

/// The time between two heartbeats, and between two polls of the state.
pub(super) const PERIOD: Duration = Duration::from_millis(500);
/// Periods of silence after which an owner, or a gateway that holds up a fence, is evicted.
pub(super) const SILENCE_MAX: u64 = 4;

/// How far the local logical unit has followed the shared reservation record. The numbers are sequence
/// numbers of records.
#[derive(Debug, Default)]
pub(super) struct Following {
    pub(super) follower: Option<Arc<dyn Follower>>,
    /// The unit has begun to load a record. Before that it serves no commands, so every change can be
    /// acknowledged.
    pub(super) loaded: bool,
    pub(super) applied: u64,
    /// The unit is applying a change.
    pub(super) busy: bool,
    /// A local change after this record failed but may be stored, so the unit must be given the stored
    /// record.
    pub(super) diverged_after: Option<u64>,
}

/// How far the local logical unit has followed [`State::aborts`].
#[derive(Debug, Default)]
pub(super) struct Resets {
    /// Held while this gateway increments the count, so that it does not take its own reset for another's.
    pub(super) seen: Mutex<u64>,
    /// The tasks that were aborted up to this count have ended.
    pub(super) drained: AtomicU64,
}

pub(super) struct Shared {
    pub(super) config: LunConfig,
    pub(super) image_id: String,
    pub(super) gate: Arc<Gate>,
    pub(super) link: Mutex<Option<Arc<Link>>>,
    /// As the coordinator saw it last.
    pub(super) state: Mutex<Arc<State>>,
    pub(super) following: Mutex<Following>,
    pub(super) resets: Resets,
    pub(super) unit: Mutex<Option<Arc<dyn GatewayUnit>>>,
    pub(super) portals: Mutex<Vec<String>>,
    pub(super) trouble: Mutex<Option<String>>,
    pub(super) events: Mutex<Vec<String>>,
    pub(super) takeovers: AtomicU64,
    /// This gateway is shutting down, and must not be given the LUN.
    pub(super) retiring: AtomicBool,
    /// This gateway has failed to open the image, and must not be given the LUN until it has recovered.
    pub(super) unfit: AtomicBool,
    pub(super) leaving: AtomicBool,
    pub(super) left: AtomicBool,
    pub(super) coordinator: Wakeup,
    pub(super) heartbeat: Wakeup,
    /// Periods since the heartbeat thread and the coordinator last finished a round.
    pub(super) heartbeat_stall: AtomicU32,
    pub(super) coordinator_stall: AtomicU32,
    /// Periods for which silent gateways are not evicted, because the OSDs were slow.
    pub(super) grace: AtomicU32,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GatewayLun").field("image", &self.config.image).finish_non_exhaustive()
    }
}

impl Shared {
    pub(super) fn new(config: LunConfig, image_id: String, gate: Gate, state: State) -> Self {
        let (link, following, unit, trouble, events, takeovers) = Default::default();
        let (retiring, leaving, left, coordinator, heartbeat, heartbeat_stall, coordinator_stall) =
            Default::default();
        Self {
            portals: Mutex::new(config.portals.clone()),
            config,
            image_id,
            gate: Arc::new(gate),
            link,
            state: Mutex::new(Arc::new(state)),
            following,
            resets: Resets::default(),
            unit,
            trouble,
            events,
            takeovers,
            retiring,
            unfit: AtomicBool::new(false),
            leaving,
            left,
            coordinator,
            heartbeat,
            heartbeat_stall,
            coordinator_stall,
            grace: AtomicU32::new(0),
        }
    }

    /// The current instance.
    pub(super) fn link(&self) -> Result<Arc<Link>> {
        lock(&self.link).clone().filter(|link| !link.lost.is_cancelled()).ok_or(GatewayError::NotMember)
    }

    pub(super) fn state(&self) -> Arc<State> {
        lock(&self.state).clone()
    }

    pub(super) fn unit(&self) -> Option<Arc<dyn GatewayUnit>> {
        lock(&self.unit).clone()
    }

    /// Passes the ALUA states to the logical unit. A lost instance knows only that it is unavailable itself.
    pub(super) fn announce_ports(&self) {
        let (unit, Some(name)) = (lock(&self.unit), &self.config.gateway) else { return };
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
        lock(&self.events).push(text);
    }

    /// Records an error as the LUN's current problem, and logs it unless it is a repetition.
    pub(super) fn complain(&self, error: &GatewayError) {
        let text = error.to_string();
        if lock(&self.trouble).replace(text.clone()).as_ref() != Some(&text) {
            tracing::error!(image = %self.config.image, "{text}");
        }
    }
}
