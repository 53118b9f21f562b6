//! Runs the [protocol](super::protocol) on the threads of a LUN, against Ceph and the logical unit.

use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use super::error::{GatewayError, Result};
use super::group;
use super::join::join;
use super::link::{Link, StateObject};
use super::protocol::{Activity, Fenced, Host, Local};
use super::shared::{FormerClient, Shared, WRITE_LINGER};
use super::state::State;
use super::sync::{self, spawn};
use super::{image, numbers, process, reservations, resets};
use crate::ceph::{Client, Watch};
use crate::device::AccessState;

impl Host for Arc<Shared> {
    type Member = Link;
    type Link = Arc<Link>;

    fn local(&self) -> &Local {
        &self.local
    }

    fn ordinal(&self) -> usize {
        usize::from(self.config.number) + crc32c::crc32c(self.config.target.as_str().as_bytes()) as usize
    }

    fn now(&self) -> Duration {
        sync::now()
    }

    async fn wait(&self, activity: Activity, limit: Duration) {
        self.wakeup(activity).wait(limit);
    }

    fn wake(&self, activity: Activity) {
        self.wakeup(activity).wake();
    }

    fn set_trouble(&self, trouble: Option<&GatewayError>) {
        match trouble {
            Some(error) => self.record_problem(error),
            None => *self.trouble.lock() = None,
        }
    }

    async fn rejoin(&self, previous: u64) -> Result<(Arc<Link>, State)> {
        let client = Client::connect(&self.config.client, &self.config.image)?;
        let object = StateObject::of(client, &self.image_id);
        if object.read()?.is_some_and(|state| state.naa != self.state().naa) {
            let reason = "the LUN's state was replaced by one with another identity; restart this gateway";
            return Err(GatewayError::Refused(reason.into()));
        }
        numbers::check(&object.client, &self.config, Some(&object))?;
        group::check_config_is_current(&object.client, &self.config)?;
        let (link, state) = join(object, &self.config, &self.portals(), Some(previous), self.data_pool)?;
        // Check again that this gateway has applied the group's latest configuration, which may have changed
        // during the join. The first check only avoids a needless join.
        group::check_config_is_current(&link.object.client, &self.config)?;
        self.report(format!("gateway {} has joined again", link.name));
        Ok((link, state))
    }

    fn begin(&self, link: &Arc<Link>, state: &State) {
        resets::start_at(self, state);
        *self.link.lock() = Some(link.clone());
    }

    fn current(&self) -> Option<Arc<Link>> {
        self.link().ok()
    }

    fn lose(&self, link: &Arc<Link>) {
        self.gate.access.lose(link);
        self.announce_ports();
    }

    async fn end(&self, link: Arc<Link>) {
        drop(self.gate.close());
        self.former_clients.lock().retain(|_, client| client.linger() != Some(Duration::ZERO));
        self.former_clients.lock().insert(link.object.client.address(), FormerClient::of(&link));
        *self.link.lock() = None;
        *self.check.lock() = None;
        let watch = self.watch.lock().take();
        drop(watch);
    }

    fn linger(&self, address: &str) -> Option<Duration> {
        self.former_clients.lock().get_mut(address).map_or(Some(Duration::ZERO), FormerClient::linger)
    }

    fn has_exited(&self, link: &Arc<Link>, address: &str, client: &Fenced) -> bool {
        let ip = |address: &str| address.rsplit_once(':').map(|(ip, _)| ip.to_owned());
        let is_same_host = ip(address) == ip(&link.object.client.address());
        let has_lingered =
            || self.exits.lock().entry(address.into()).or_insert_with(Instant::now).elapsed() >= WRITE_LINGER;
        client.process.as_ref().is_some_and(|earlier| process::has_exited(earlier, is_same_host))
            && (!client.was_owner || has_lingered())
    }

    async fn watch(&self, link: &Arc<Link>) {
        let mut watch = self.watch.lock();
        if watch.as_ref().is_none_or(Watch::is_broken) {
            let shared = Self::downgrade(self);
            let wake = move || shared.upgrade().iter().for_each(|shared| shared.coordinator.wake());
            // Ignore errors: without a watch, changes are still found by polling.
            *watch = link.object.client.watch(&link.object.name, wake).ok();
        }
    }

    fn publish(&self, state: &State) {
        let before = std::mem::replace(&mut *self.state.lock(), Arc::new(state.clone()));
        self.gate.set_size(state.size);
        self.unit().iter().for_each(|unit| unit.refresh_size());
        self.announce_ports();
        if self.config.gateway.is_none() {
            return;
        }
        for (name, gateway) in &state.gateways {
            let was_up = before.gateways.get(name).is_some_and(|gateway| gateway.instance.is_some());
            if was_up != gateway.instance.is_some() {
                self.report(format!("gateway {name} is {}", if was_up { "down" } else { "up" }));
            }
        }
        if let Some(owner) = state.active().filter(|owner| before.active() != Some(owner)) {
            self.report(format!("gateway {owner} now owns the LUN"));
        }
    }

    fn group_size(&self) -> usize {
        self.state().gateways.len()
    }

    fn has_unit(&self) -> bool {
        self.unit().is_some()
    }

    fn initiators(&self) -> Vec<u32> {
        let names = self.unit().map(|unit| unit.initiators()).unwrap_or_default();
        names.iter().map(|name| crc32c::crc32c(name.as_str().as_bytes())).collect()
    }

    fn portals(&self) -> Vec<String> {
        self.portals.lock().clone()
    }

    fn follow(&self, link: &Arc<Link>, state: &State) -> Result<()> {
        reservations::follow(self, link, state)?;
        resets::follow(self, state);
        Ok(())
    }

    async fn reload(&self) -> Result<()> {
        self.unit().map_or(Ok(()), |unit| unit.reload().map_err(GatewayError::Refused))
    }

    fn is_active(&self) -> bool {
        self.gate.access.get() == AccessState::Active
    }

    fn set_active(&self, link: &Arc<Link>, active: bool) {
        self.gate.access.set(link, if active { AccessState::Active } else { AccessState::Standby });
    }

    fn hold(&self, link: &Arc<Link>) {
        self.gate.hold(link);
    }

    fn release(&self) {
        self.gate.release();
    }

    fn check(&self, link: &Arc<Link>, state: &State) -> Option<Result<()>> {
        let mut running = self.check.lock();
        if let Some(receiver) = running.as_ref() {
            let result = match receiver.try_recv() {
                Err(mpsc::TryRecvError::Empty) => return None,
                result => result.ok(),
            };
            *running = None;
            return result;
        }
        let (sender, receiver) = mpsc::channel();
        let (shared, link, block_len) = (self.clone(), link.clone(), state.block_len);
        let started = spawn("gateway-check", move || {
            drop(sender.send(image::check(&shared, &link, block_len)));
            shared.coordinator.wake();
        });
        *running = started.is_ok().then_some(receiver);
        started.err().map(Err)
    }

    fn is_open(&self) -> bool {
        self.gate.enter().is_some()
    }

    async fn open_image(&self, link: &Arc<Link>, state: &State) -> Result<()> {
        image::open(self, link, state)
    }

    async fn close_image(&self, link: &Arc<Link>) {
        image::close(self, link);
        link.may_write.fetch_and(link.lost.is_cancelled(), Ordering::SeqCst);
    }

    async fn image_size(&self) -> Result<Option<u64>> {
        Ok(self.gate.enter().map(|(open, _token)| open.image.size()).transpose()?)
    }
}
