//! The daemon's interface to an RBD LUN.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lunkeep_common::name::PortalGroupTag;

use super::config::LunConfig;
use super::error::{GatewayError, MaintenanceError, Result};
use super::gate::Gate;
use super::link::StateObject;
use super::metadata::Metadata;
use super::protocol::{self, Coordinator};
use super::reservations::Store;
use super::shared::{FormerClient, Shared};
use super::state::State;
use super::sync::{bounded, run_blocking, spawn, wait_until};
use super::{group, join, numbers, origin, recovery, watchdog};
use crate::backend::{Backend as _, into_disk};
use crate::ceph::{CephError, Client, ClientConfig, Image, ImageName};
use crate::device::AccessState;
use crate::image::{Disk, Geometry};
use crate::store::{Confirmation, GatewayUnit, LunStateStore, Naa, Ownership, ParameterStore};
use crate::tasks;

const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for moving the LUN, draining a gateway and leaving the group.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// This server's membership in the group of one RBD LUN. It leaves when dropped.
#[derive(Debug)]
pub struct GatewayLun {
    pub(super) shared: Arc<Shared>,
    created: bool,
}

#[derive(Clone, Debug)]
pub struct LunStatus {
    /// The gateway that serves the LUN; `None` during a change of owner, while this server is not a member,
    /// or without `--gateway`.
    pub owner: Option<String>,
    pub access: AccessState,
    pub trouble: Option<String>,
    /// Number of times this gateway has taken over the LUN by fencing another gateway.
    pub takeovers: u64,
    /// The status of each of the LUN's gateways. Empty if the server runs without `--gateway`.
    pub gateways: Vec<GatewayStatus>,
}

#[derive(Clone, Debug)]
pub struct GatewayStatus {
    pub name: String,
    pub portal_group: u16,
    pub portals: Vec<String>,
    pub up: bool,
    pub drained: bool,
}

impl GatewayLun {
    /// Joins the LUN's group, and opens the image if no other gateway has it. This call blocks.
    pub(crate) fn join(config: LunConfig) -> Result<Arc<Self>> {
        bounded(JOIN_TIMEOUT, move || Self::start(config).map(Arc::new))
    }

    fn start(config: LunConfig) -> Result<Self> {
        let client = Client::connect(&config.client, &config.image)?;
        group::check_config_is_current(&client, &config)?;
        let block_len = config.block_len.unwrap_or(512);
        let (image, created) = origin::open(&client, &config, block_len)?;
        let image_id = image.id();
        let object = StateObject::of(client, &image_id);
        join::create_state(&object, &image_id, image.geometry().size, block_len)?;
        let stored = object.read()?.ok_or_else(|| object.missing())?;
        // Fail if the LUN is restricted to this gateway group but the group has no stored configuration. The
        // configuration must then have been lost, and this server's local configuration must not replace it.
        if config.is_restricted_to_own_group(&stored) && config.rules.get() == 0 {
            return Err(group::lost());
        }
        let logical_block = config.block_len.unwrap_or(stored.block_len);
        let size = image.exact_size() - image.exact_size().checked_rem(logical_block.into()).unwrap_or(0);
        let geometry = Geometry { size, logical_block, read_only: config.read_only, ..image.geometry() };
        let (unmap_zeroes, data_pool) = (image.unmap_zeroes(), image.data_pool());
        drop(image);
        let runtime = watchdog::runtime()?;

        let (link, state) = join::join(object.clone(), &config, &config.portals, None, data_pool)?;
        if state.group.is_some() {
            recovery::record_group(&object.client, &image_id, state.group.as_deref())?;
        }
        let gate = Gate::new(geometry, unmap_zeroes, runtime.clone());
        let shared = Arc::new(Shared::new(config, image_id, data_pool, gate, state.clone()));
        let mut coordinator = Coordinator::new(shared.clone(), link, state);
        runtime.spawn(tasks::boxed(watchdog::watch(Arc::downgrade(&shared))));
        let for_heartbeat = shared.clone();
        spawn("gateway-heartbeat", move || run_blocking(protocol::send_heartbeats(&for_heartbeat)))
            .and_then(|()| run_blocking(coordinator.start()))
            .and_then(|()| spawn("gateway", move || run_blocking(coordinator.run())))
            .inspect_err(|_| shared.local.left.store(true, Ordering::SeqCst))?;
        let lun = Self { shared, created };
        numbers::claim(&object, &lun.shared.config, &lun.shared.image_id)?;
        // Check the group's configuration version again, now that this gateway is a member. Any later
        // configuration change will wait for this gateway.
        group::check_config_is_current(&object.client, &lun.shared.config)?;
        Ok(lun)
    }

    pub(crate) fn naa(&self) -> Naa {
        self.shared.state().naa
    }

    pub(crate) fn serial(&self) -> String {
        self.shared.config.serial.clone().unwrap_or_else(|| self.naa().to_string())
    }

    /// Returns the NAA designator stored for the image `name`, if it has been served before. This call
    /// blocks.
    pub(crate) fn peek(config: ClientConfig, name: ImageName) -> Result<Option<Naa>> {
        bounded(CHANGE_TIMEOUT, move || {
            let client = Client::connect(&config, &name)?;
            let id = client.open_image(&name.image, 512, true)?.id();
            Ok(StateObject::of(client, &id).read()?.map(|state| state.naa))
        })
    }

    /// Whether the LUN's image has this name now. This call blocks.
    pub fn is_named(&self, name: ImageName) -> Result<bool> {
        let shared = self.shared.clone();
        if name != (ImageName { image: name.image.clone(), ..shared.config.image.clone() }) {
            return Ok(false);
        }
        bounded(CHANGE_TIMEOUT, move || {
            match Client::connect(&shared.config.client, &name)?.open_image(&name.image, 512, true) {
                Err(error) if error.is_not_found() => Ok(false),
                image => Ok(image?.id() == shared.image_id),
            }
        })
    }

    /// Records the new name of the LUN's image, so that the old name can be reused. This call blocks.
    pub fn record_name(&self, name: ImageName) -> Result<()> {
        let shared = self.shared.clone();
        bounded(CHANGE_TIMEOUT, move || match shared.config.gateway {
            Some(_) => {
                numbers::record_name(&shared.link()?.object.client, &shared.config, &shared.image_id, &name)
            }
            None => Ok(()),
        })
    }

    /// Whether any gateway has a logged-in initiator. A gateway that is down counts if it had one when it
    /// went down.
    pub fn has_initiators(&self) -> bool {
        self.shared.local.has_initiators.load(Ordering::Relaxed)
    }

    /// Whether a write that this gateway abandoned may still reach the image. Writes are abandoned when the
    /// gateway loses its membership or leaves the LUN's group.
    pub fn has_abandoned_writes(&self) -> bool {
        let is_leaving = self.shared.local.leaving.load(Ordering::SeqCst);
        let is_ending = self.shared.link.lock().as_ref().is_some_and(|link| {
            link.may_write.load(Ordering::SeqCst) && (is_leaving || link.lost.is_cancelled())
        });
        // Of this gateway's former RADOS clients, check only those still listed as members or in
        // `to_blocklist`. The rest are already blocklisted.
        let (state, former) = (self.shared.state(), self.shared.former_clients.lock());
        let listed = state.instances().map(|(_, instance)| &instance.address).chain(&state.to_blocklist);
        is_ending || listed.filter_map(|address| former.get(address)).any(FormerClient::may_write)
    }

    /// Whether this server has just created the image.
    pub(crate) const fn created(&self) -> bool {
        self.created
    }

    pub(crate) fn disk(&self) -> Arc<dyn Disk> {
        into_disk(self.shared.gate.clone())
    }

    pub(crate) fn store(&self) -> Arc<dyn LunStateStore> {
        Arc::new(Store { shared: self.shared.clone(), claims: Box::new(Metadata(self.shared.clone())) })
    }

    pub(crate) fn parameters(&self) -> Arc<dyn ParameterStore> {
        Arc::new(Metadata(self.shared.clone()))
    }

    pub fn set_portals(&self, portals: Vec<String>) {
        *self.shared.portals.lock() = portals;
        self.shared.coordinator.wake();
    }

    /// Drains this gateway for all of its `luns` if it is drained for one, so that a drain covers LUNs that are
    /// added later. Does not block.
    pub fn inherit_drain(luns: &[&Self]) {
        let is_drained = |lun: &Self| {
            lun.shared.state().gateways.get(lun.shared.config.member()).is_some_and(|own| own.drained)
        };
        let (drained, others): (Vec<&Self>, Vec<_>) = luns.iter().partition(|lun| is_drained(lun));
        for lun in others.iter().filter(|_| !drained.is_empty()) {
            lun.shared.local.inherits_drain.store(true, Ordering::SeqCst);
            lun.shared.coordinator.wake();
        }
    }

    /// The group's events since the last call.
    pub fn take_events(&self) -> Vec<String> {
        std::mem::take(&mut self.shared.events.lock())
    }

    /// Returns the LUN's status, based on the cached copy of the shared state. Does not block.
    pub fn status(&self) -> LunStatus {
        let (state, in_group) = (self.shared.state(), self.shared.config.gateway.is_some());
        let is_member = self.shared.link().is_ok();
        let gateways = state.gateways.iter().filter(|_| in_group).map(|(name, gateway)| GatewayStatus {
            name: name.clone(),
            portal_group: gateway.portal_group,
            portals: gateway.portals.clone(),
            up: gateway.instance.is_some() && (is_member || name != self.shared.config.member()),
            drained: gateway.drained,
        });
        let unfinished = |name| {
            format!(
                "the revert to snapshot {name} has not ended; if it was interrupted, repeat `ctl snapshot revert {name}`"
            )
        };
        LunStatus {
            owner: state.active().filter(|_| in_group && is_member).map(str::to_owned),
            access: self.access(),
            trouble: self.shared.trouble.lock().clone().or_else(|| state.reverting.as_ref().map(unfinished)),
            takeovers: self.shared.local.takeovers.load(Ordering::Relaxed),
            gateways: gateways.collect(),
        }
    }

    /// Applies `change` to the shared state, then waits for a state that satisfies `done` and returns it.
    pub(super) fn request(
        &self,
        change: impl FnMut(&mut State) -> Result<()> + Send + 'static,
        done: impl Fn(&State) -> bool,
    ) -> std::result::Result<Arc<State>, MaintenanceError> {
        let link = self.shared.link()?;
        let version = bounded(CHANGE_TIMEOUT, move || link.update(change))?.version;
        self.shared.coordinator.wake();
        let mut finished = None;
        wait_until(CHANGE_TIMEOUT, || {
            finished = Some(self.shared.state()).filter(|it| it.version >= version && done(it));
            finished.is_some()
        });
        finished.ok_or(MaintenanceError::NotMoved)
    }

    /// Waits until every gateway that responds shows the current state. The change that the caller has made stands
    /// even if one does not, so that is only logged. This call blocks.
    pub fn wait_until_shown(&self) {
        let shown = self.shared.link().and_then(|link| {
            bounded(CHANGE_TIMEOUT, move || {
                run_blocking(protocol::wait_until_shown(&*link, link.read()?.version))
            })
        });
        if let Err(error) = shown {
            tracing::warn!(image = %self.shared.config.image, %error, "not all gateways show the last change yet");
        }
    }

    /// Waits until the owner has shared the image's new `size`, and the gateways show it. This call blocks.
    pub fn wait_for_size(&self, size: u64) {
        self.shared.coordinator.wake();
        wait_until(CHANGE_TIMEOUT, || self.shared.state().size == size);
        self.wait_until_shown();
    }

    /// Makes `gateway` the LUN's owner. It stays the owner for as long as initiators can reach it.
    pub fn move_to(&self, gateway: &str) -> std::result::Result<(), MaintenanceError> {
        let name = gateway.to_owned();
        let change = move |state: &mut State| state.request_move(&name);
        // Also stop waiting if the move request is cleared, as happens when `gateway` fails to open the
        // image.
        let has_ended =
            |state: &State| state.active().is_some_and(|it| it == gateway || !state.move_requested);
        match self.request(change, has_ended)?.active() {
            Some(owner) if owner != gateway => {
                Err(MaintenanceError::NotTaken { wanted: gateway.into(), owner: owner.into() })
            }
            _ => Ok(()),
        }
    }

    /// If `drained` is true, moves the LUN off `gateway` and keeps it off. Otherwise allows `gateway` to own
    /// the LUN again.
    pub fn drain(&self, gateway: &str, drained: bool) -> std::result::Result<(), MaintenanceError> {
        let name = gateway.to_owned();
        let change = move |state: &mut State| state.set_drained(&name, drained);
        self.request(change, |state| !drained || state.active().is_some_and(|owner| owner != gateway))
            .map(drop)
    }

    /// Runs `work` on the image, which is open on the owner only. This call blocks.
    pub(crate) fn with_image<T>(
        &self,
        work: impl FnOnce(&Image) -> std::result::Result<T, CephError>,
    ) -> std::result::Result<T, MaintenanceError> {
        let not_owner = || self.status().owner.map_or(MaintenanceError::NoOwner, MaintenanceError::TakenBy);
        let (open, _token) = self.shared.gate.enter().ok_or_else(not_owner)?;
        Ok(work(&open.image)?)
    }

    /// Moves the LUN to another gateway, if one can take it, before this server stops. This call blocks.
    pub(crate) fn hand_over(&self) {
        self.shared.local.retiring.store(true, Ordering::SeqCst);
        self.shared.heartbeat.wake();
        let own = self.shared.config.member();
        wait_until(CHANGE_TIMEOUT, || {
            self.shared.coordinator.wake();
            let state = self.shared.state();
            !state.has_alternative_to(own)
                || self.shared.link().is_err()
                || state.active().is_some_and(|owner| owner != own)
        });
    }

    /// Closes the image and leaves the group. This call blocks.
    pub(crate) fn leave(&self) {
        self.shared.local.leaving.store(true, Ordering::SeqCst);
        self.shared.coordinator.wake();
        wait_until(CHANGE_TIMEOUT, || {
            self.shared.local.left.load(Ordering::SeqCst) || self.shared.link.lock().is_none()
        });
    }
}

impl Drop for GatewayLun {
    fn drop(&mut self) {
        self.leave();
    }
}

impl Ownership for GatewayLun {
    fn access(&self) -> AccessState {
        self.shared.gate.access.get()
    }

    fn confirmation(&self) -> Option<Confirmation> {
        let Ok(link) = self.shared.link() else { return Some(Box::pin(std::future::ready(false))) };
        let (lost, shared) = (link.lost.clone(), self.shared.clone());
        let (own, waiting) = (link.clone(), self.shared.waiting.clone());
        let membership = self.shared.threads.run(move || {
            let result = run_blocking(protocol::confirm_membership(&*own));
            if result.as_ref().is_err_and(GatewayError::is_fatal) {
                shared.gate.access.lose(&own);
            }
            Ok(result)
        });
        let confirmed = async move {
            let Some(pending) = membership.await.ok()?.ok()? else { return Some(()) };
            // Use a separate thread to wait until the other gateways enforce the reservations. The threads
            // that access the shared state must stay free to apply changes that other gateways may be waiting
            // for.
            let guard = waiting.lock_owned().await;
            let wait = move || {
                let _guard = guard;
                run_blocking(protocol::wait_for_record(&*link, pending)).ok()
            };
            tasks::spawn_blocking(wait).await.ok()?
        };
        Some(Box::pin(async move { lost.run_until_cancelled(confirmed).await.flatten().is_some() }))
    }

    fn owner_portals(&self, own: PortalGroupTag) -> Option<Vec<String>> {
        let LunStatus { access, owner, gateways, .. } = self.status();
        if access == AccessState::Active || gateways.is_empty() {
            return None;
        }
        let owner =
            gateways.into_iter().find(|it| owner.as_ref() == Some(&it.name) && it.portal_group != own.0);
        // The portal list may be empty if the owning gateway has just started and not published it yet.
        Some(owner.map(|owner| owner.portals).unwrap_or_default())
    }

    fn attach(&self, unit: Arc<dyn GatewayUnit>) {
        *self.shared.unit.lock() = Some(unit);
        self.shared.announce_ports();
        self.shared.heartbeat.wake();
        self.shared.coordinator.wake();
    }

    fn remote_portals(&self) -> Vec<(PortalGroupTag, String)> {
        let state = self.shared.state();
        let others = state.gateways.iter().filter(|(name, _)| *name != self.shared.config.member());
        let portals = others.flat_map(|(_, it)| {
            it.portals.iter().map(|portal| (PortalGroupTag(it.portal_group), portal.clone()))
        });
        portals.collect()
    }
}
