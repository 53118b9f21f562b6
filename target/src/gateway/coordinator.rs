//! The thread that follows a LUN's shared state: it evicts silent gateways, takes and hands over the LUN, and
//! rejoins after a fence.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::backoff::Backoff;
use super::error::{GatewayError, Result};
use super::join::join;
use super::link::{Attributes, Link, StateObject};
use super::placement::{Candidate, FailureDetector, Placement};
use super::shared::{PERIOD, SILENCE_MAX, Shared};
use super::state::State;
use super::sync::lock;
use super::{numbers, origin, reservations, resets};
use crate::ceph::{Client, Image, Probe, Watch};
use crate::device::AccessState;

/// Periods of silence after which a standby is evicted even though no fence waits for it.
const STANDBY_SILENCE_MAX: u64 = 20;
/// Periods for which another gateway must be the better owner before the LUN moves there.
const MOVE_DELAY: u64 = 4;
/// How long a planned move may hold requests back.
const HOLD_MAX: Duration = Duration::from_secs(3);

/// The coordinator of one instance.
pub(super) struct Coordinator {
    shared: Arc<Shared>,
    link: Arc<Link>,
    state: State,
    detector: FailureDetector,
    watch: Option<Watch>,
    /// A better owner, and our heartbeat count when it became that.
    better: Option<(String, u64)>,
    /// Requests are held for a planned move.
    holding_since: Option<Instant>,
    /// The reservation record at the time of joining, for which no fence has waited.
    joined_sequence: u64,
    /// Delays the next check of an [unfit](Shared::unfit) gateway.
    recovery: Backoff,
    /// Delays a planned move after the monitors did not answer.
    next_move: Backoff,
}

/// Runs until the gateway leaves.
pub(super) fn run(first: Coordinator) {
    let shared = first.shared.clone();
    let mut previous = first.serve();
    while !shared.leaving.load(Ordering::SeqCst) {
        let joined = Client::connect(&shared.config.client, &shared.config.image)
            .map_err(Into::into)
            .and_then(|client| {
                let portals = lock(&shared.portals).clone();
                let object = StateObject::of(client, &shared.image_id);
                numbers::check(&object.client, &shared.config, Some(&object))?;
                join(object, &shared.config, &portals, Some(previous))
            });
        match joined {
            Ok((link, state)) => {
                let coordinator = Coordinator::new(shared.clone(), link, state);
                shared.report(format!("gateway {} has joined again", coordinator.link.name));
                previous = coordinator.serve();
            }
            Err(error) => {
                shared.complain(&error);
                shared.coordinator.wait(PERIOD * 4);
            }
        }
    }
    shared.left.store(true, Ordering::SeqCst);
}

impl Coordinator {
    pub(super) fn new(shared: Arc<Shared>, link: Link, state: State) -> Self {
        let link = Arc::new(link);
        shared.heartbeat_stall.store(0, Ordering::SeqCst);
        shared.coordinator_stall.store(0, Ordering::SeqCst);
        resets::start_at(&shared, &state);
        *lock(&shared.link) = Some(link.clone());
        shared.gate.access.set(&link, AccessState::Standby);
        shared.heartbeat.wake();
        let (detector, joined_sequence) = (FailureDetector::default(), state.sequence());
        Self {
            shared,
            link,
            state,
            detector,
            watch: None,
            better: None,
            holding_since: None,
            joined_sequence,
            recovery: Backoff::default(),
            next_move: Backoff::default(),
        }
    }

    /// Opens the image before the LUN is served, if this is its first gateway. On failure the group is left
    /// again.
    pub(super) fn start(&mut self) -> Result<()> {
        let started = if self.state.is_owner(&self.link.name) { self.activate() } else { Ok(()) };
        if started.is_err() {
            drop(self.leave());
        }
        self.publish_state();
        started
    }

    /// Runs until this instance has left or is lost, and returns its identifier.
    fn serve(mut self) -> u64 {
        loop {
            let leaving = self.shared.leaving.load(Ordering::SeqCst);
            let result = if leaving { self.leave() } else { self.step() };
            self.shared.coordinator_stall.store(0, Ordering::SeqCst);
            match &result {
                Ok(()) if self.shared.unfit.load(Ordering::SeqCst) => {}
                Ok(()) => *lock(&self.shared.trouble) = None,
                Err(error) => self.shared.complain(error),
            }
            if leaving || result.is_err_and(|error| error.is_fatal()) {
                break;
            }
            self.shared.coordinator.wait(PERIOD / 2);
        }
        self.shared.gate.access.lose(&self.link);
        self.publish_state();
        drop(self.shared.gate.close());
        *lock(&self.shared.link) = None;
        self.link.id
    }

    fn step(&mut self) -> Result<()> {
        if self.watch.as_ref().is_none_or(Watch::is_broken) {
            let shared = Arc::downgrade(&self.shared);
            let wake = move || shared.upgrade().iter().for_each(|shared| shared.coordinator.wake());
            // Without a watch, changes are only noticed later.
            self.watch = self.link.object.client.watch(&self.link.object.name, wake).ok();
        }
        let attributes = self.link.poll(&mut self.state)?;
        self.detector.observe(self.link.id, &self.state, &attributes.heartbeats);
        reservations::follow(&self.shared, &self.link, &self.state)?;
        resets::follow(&self.shared, &self.state);
        self.finish_hand_over()?;
        self.publish_state();
        let result = self.evict_silent(&attributes).and_then(|()| self.own(&attributes));
        self.publish_state();
        result.and_then(|()| self.share_local_changes()).and_then(|()| self.recover())
    }

    /// Publishes the state to the logical unit and to status requests.
    fn publish_state(&self) {
        let before = std::mem::replace(&mut *lock(&self.shared.state), Arc::new(self.state.clone()));
        self.shared.gate.set_size(self.state.size);
        self.shared.unit().iter().for_each(|unit| unit.refresh_size());
        self.shared.announce_ports();
        if self.shared.config.gateway.is_none() {
            return;
        }
        for (name, gateway) in &self.state.gateways {
            let was_up = before.gateways.get(name).is_some_and(|gateway| gateway.instance.is_some());
            if was_up != gateway.instance.is_some() {
                self.shared.report(format!("gateway {name} is {}", if was_up { "down" } else { "up" }));
            }
        }
        if let Some(owner) = self.state.active().filter(|owner| before.active() != Some(owner)) {
            self.shared.report(format!("gateway {owner} now owns the LUN"));
        }
    }

    fn placement<'a>(&'a self, attributes: &'a Attributes) -> Placement<'a> {
        let candidates = self.state.gateways.iter().filter_map(|(name, gateway)| {
            let id = gateway.instance.as_ref()?.id;
            let beat = attributes.heartbeats.get(&id)?;
            let eligible = beat.ready && !gateway.drained && self.detector.silence(id) < SILENCE_MAX - 1;
            eligible.then_some(Candidate {
                name,
                eligible_since: gateway.eligible_since,
                initiators: &beat.initiators,
            })
        });
        let config = &self.shared.config;
        let ordinal = usize::from(config.number) + crc32c::crc32c(config.target.as_str().as_bytes()) as usize;
        Placement { candidates: candidates.collect(), preferred: self.state.preferred.as_deref(), ordinal }
    }

    /// Evicts silent gateways, and finds an owner for a LUN that has none.
    fn evict_silent(&mut self, attributes: &Attributes) -> Result<()> {
        let silent = self.state.instances().filter(|(name, instance)| {
            let limit = if self.state.is_owner(name) { SILENCE_MAX } else { STANDBY_SILENCE_MAX };
            self.detector.silence(instance.id) >= limit && self.shared.grace.load(Ordering::SeqCst) == 0
        });
        let silent: Vec<u64> = silent.map(|(_, instance)| instance.id).collect();
        if silent.is_empty() && self.state.owner.is_some() {
            return Ok(());
        }
        // A drained gateway is better than none.
        let successor = self.placement(attributes).successor().unwrap_or(&self.link.name).to_owned();
        self.state = self.link.update(|state| {
            silent.iter().for_each(|id| state.evict(*id));
            if state.owner.is_none() {
                state.assign(Some(&successor));
            }
            Ok(())
        })?;
        self.publish_state();
        Ok(())
    }

    /// If this gateway is the owner: activates the LUN, hands it over, or blocklists evicted clients.
    fn own(&mut self, attributes: &Attributes) -> Result<()> {
        if !self.state.is_owner(&self.link.name) || self.holding_since.is_some() {
            return Ok(());
        }
        if self.state.active().is_none() || self.shared.gate.access.get() != AccessState::Active {
            let ready =
                self.shared.unit().is_some() && lock(&self.shared.following).applied >= self.joined_sequence;
            return match ready.then(|| self.activate()) {
                Some(Err(error)) if !error.is_fatal() => self.pass_on(attributes).and(Err(error)),
                result => result.unwrap_or(Ok(())),
            };
        }
        let retiring = self.shared.retiring.load(Ordering::SeqCst);
        if let Some(successor) = self.next_owner(attributes).filter(|_| retiring || self.next_move.is_over())
        {
            // Without the monitors no gateway could open the image again.
            if !retiring {
                self.link.object.client.wait_for_latest_osdmap().inspect_err(|_| self.next_move.extend())?;
                self.next_move = Backoff::default();
            }
            return self.hand_over(&successor);
        }
        self.link.blocklist_evicted(&mut self.state)
    }

    /// Gives a LUN that could not be activated to another gateway, if there is one that can take it.
    fn pass_on(&mut self, attributes: &Attributes) -> Result<()> {
        if !self.shared.unfit.swap(true, Ordering::SeqCst) {
            self.recovery.extend();
            self.shared.heartbeat.wake();
        }
        let own = &self.link.name;
        let mut placement = self.placement(attributes);
        placement.candidates.retain(|candidate| candidate.name != own);
        // A drained gateway is better than none.
        let ready = self.state.instances().find(|(name, instance)| {
            name != own && attributes.heartbeats.get(&instance.id).is_some_and(|beat| beat.ready)
        });
        let Some(successor) = placement.successor().or(ready.map(|(name, _)| name)).map(str::to_owned) else {
            return Ok(());
        };
        self.shared.gate.access.set(&self.link, AccessState::Standby);
        self.close_image()?;
        self.state = self.link.update(|state| {
            state.assign(Some(&successor));
            state.move_requested &= state.preferred.as_ref() != Some(own);
            Ok(())
        })?;
        Ok(())
    }

    /// Makes an unfit standby eligible again once it reaches the monitors and can open the image.
    fn recover(&mut self) -> Result<()> {
        let is_due = self.shared.unfit.load(Ordering::SeqCst) && self.recovery.is_over();
        if !is_due || self.state.is_owner(&self.link.name) {
            return Ok(());
        }
        let (config, client) = (&self.shared.config, &self.link.object.client);
        let open = |()| client.attach_image(&self.shared.image_id, self.state.block_len, config.read_only);
        client.wait_for_latest_osdmap().and_then(open).inspect_err(|_| self.recovery.extend())?;
        self.shared.unfit.store(false, Ordering::SeqCst);
        Ok(())
    }

    fn next_owner(&mut self, attributes: &Attributes) -> Option<String> {
        let placement = self.placement(attributes);
        let requested = placement.preferred.filter(|_| self.state.move_requested);
        if let Some(requested) =
            requested.filter(|name| *name != self.link.name && placement.find(name).is_some())
        {
            return Some(requested.to_owned());
        }
        let Some(own) = placement.find(&self.link.name) else {
            let drained = self.state.gateways.get(&self.link.name).is_some_and(|gateway| gateway.drained);
            let must_go = drained || self.shared.retiring.load(Ordering::SeqCst);
            return placement.successor().filter(|_| must_go).map(str::to_owned);
        };
        let better = placement.better_than(own, self.state.owner.as_ref()?.since).map(str::to_owned);
        let now = attributes.heartbeats.get(&self.link.id)?.count;
        let since = self
            .better
            .take()
            .filter(|(name, _)| Some(name) == better.as_ref())
            .map_or(now, |(_, since)| since);
        self.better = better.map(|name| (name, since));
        self.better.clone().filter(|_| now >= since + MOVE_DELAY).map(|(name, _)| name)
    }

    /// Fences the previous owner if it did not leave, and starts serving.
    fn activate(&mut self) -> Result<()> {
        let fences = !self.state.to_blocklist.is_empty();
        if self.shared.gate.enter().is_none() {
            self.open_image()?;
        }
        if let Some(unit) = self.shared.unit() {
            unit.reload().map_err(GatewayError::Refused)?;
        }
        let (name, address) = (&self.link.name, self.link.object.client.address());
        self.shared.gate.access.set(&self.link, AccessState::Active);
        self.state = self.link.update(|state| {
            state.owner.iter_mut().filter(|owner| owner.name == *name).for_each(|owner| owner.serving = true);
            state.lock_holders = [address.clone()].into();
            state.move_requested &= state.preferred.as_ref() != Some(name);
            Ok(())
        })?;
        self.shared.unfit.store(false, Ordering::SeqCst);
        self.recovery = Backoff::default();
        self.shared.takeovers.fetch_add(fences.into(), Ordering::Relaxed);
        Ok(())
    }

    fn open_image(&mut self) -> Result<()> {
        let (config, client) = (&self.shared.config, &self.link.object.client);
        self.link.blocklist_evicted(&mut self.state)?;
        // Another gateway may have done the blocklisting. With the latest map, our requests make each OSD
        // catch up before it serves them.
        client.wait_for_latest_osdmap()?;
        let image = client.attach_image(&self.shared.image_id, self.state.block_len, config.read_only)?;
        let locked = image.has_exclusive_lock() && !config.read_only;
        let lock_is_free = match self.break_own_locks(&image) {
            Ok(()) if locked => Ok(image.acquire_lock()?),
            Err(error) if locked => return Err(error),
            other => other,
        };
        if !origin::is_recorded(config, &image)? {
            // Neither a full pool nor a read-only LUN whose image cannot be changed is a reason not to serve.
            if let Err(error) = lock_is_free.and_then(|()| origin::record(config, &image)) {
                tracing::warn!(image = %config.image, %error, "cannot mark the image as served; a migration would go unnoticed");
            }
            if !locked {
                drop(image.release_lock());
            }
        }
        let probe = Probe::new(client.clone(), &image, locked);
        self.shared.gate.open(image, probe, self.link.clone());
        Ok(())
    }

    /// Breaks the lock of a former owner, which has left or is blocklisted. Fails if another client has it.
    fn break_own_locks(&self, image: &Image) -> Result<()> {
        if !image.has_exclusive_lock() {
            return Ok(());
        }
        for holder in image.lock_owners()? {
            if !self.state.lock_holders.contains(&holder) {
                return Err(GatewayError::Refused(format!(
                    "{} is locked by the RBD client at {holder}; stop it, or remove a stale lock with `rbd lock rm`",
                    self.shared.config.image
                )));
            }
            image.break_lock(&holder)?;
        }
        Ok(())
    }

    /// Drains and closes the image. Fails if requests were abandoned instead; this instance will then be
    /// blocklisted.
    fn close_image(&self) -> Result<()> {
        if let Some(image) = self.shared.gate.close()
            && image.has_exclusive_lock()
            && !self.shared.config.read_only
            && !self.link.lost.is_cancelled()
        {
            // The next owner breaks a lock that stays.
            drop(image.release_lock());
        }
        if self.link.lost.is_cancelled() { Err(GatewayError::NotMember) } else { Ok(()) }
    }

    fn hand_over(&mut self, successor: &str) -> Result<()> {
        self.better = None;
        self.shared.gate.hold(&self.link);
        self.holding_since = Some(Instant::now());
        self.close_image()?;
        self.state = self.link.update(|state| {
            state.assign(Some(successor));
            state.owner.iter_mut().for_each(|owner| owner.from = Some(self.link.name.clone()));
            Ok(())
        })?;
        Ok(())
    }

    /// Ends the hold on requests once the new owner serves, or reports the transitioning state if that takes
    /// too long.
    fn finish_hand_over(&mut self) -> Result<()> {
        let Some(since) = self.holding_since else { return Ok(()) };
        let mut result = Ok(());
        if self.state.moving_from() == Some(&self.link.name) {
            if since.elapsed() < HOLD_MAX {
                return Ok(());
            }
            let updated = self.link.update(|state| {
                state
                    .owner
                    .iter_mut()
                    .for_each(|owner| drop(owner.from.take_if(|from| *from == self.link.name)));
                Ok(())
            });
            result = updated.map(|state| self.state = state);
        }
        self.holding_since = None;
        self.shared.gate.access.set(&self.link, AccessState::Standby);
        self.publish_state();
        self.shared.gate.release();
        result
    }

    /// Stores this gateway's portals, and the size of the image if it is open here.
    fn share_local_changes(&mut self) -> Result<()> {
        let size = self.shared.gate.enter().map(|(open, _token)| open.image.size()).transpose()?;
        let (name, portals) = (&self.link.name, lock(&self.shared.portals).clone());
        let apply = |state: &mut State| {
            let own =
                state.gateways.get_mut(name).filter(|own| !portals.is_empty() && own.portals != portals);
            let moved = own.map(|own| own.portals.clone_from(&portals)).is_some();
            let resized = size.filter(|size| *size != state.size).map(|size| state.size = size).is_some();
            moved || resized
        };
        if apply(&mut self.state.clone()) {
            self.state = self.link.update(|state| {
                apply(state);
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Leaves without being blocklisted, since nothing is in flight.
    fn leave(&mut self) -> Result<()> {
        self.shared.gate.access.set(&self.link, AccessState::Standby);
        self.shared.gate.release();
        self.close_image()?;
        self.state = self.link.update(|state| {
            state.remove(self.link.id);
            state.gateways.retain(|name, gateway| *name != self.link.name || !gateway.drained);
            Ok(())
        })?;
        Ok(())
    }
}
