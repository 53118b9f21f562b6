//! The task that owns the paths.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lunkeep_common::name::{InitiatorPort, PortalGroupTag};
use lunkeep_common::scsi::Asc;
use parking_lot::Mutex;
use tokio::sync::{broadcast, mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

use super::super::{BlockDevice, Event, Io, IoError, Lun, LunConfig, OpenError};
use super::access::access;
use super::config::{MultipathError, MultipathSettings, PathConfig};
use super::core::{Access, Action, Core, PathId, RequestId};
use super::opening::{PathError, Probe, TargetPortal, group_of, groups, open_path, portals_at};
use super::{PathInfo, Shared};
use crate::block::io::is_restart;
use crate::limits::REQUESTS_MAX;
use crate::tasks;

/// A message from a `Multipath` handle to the task.
pub(super) enum Message {
    Io(Io, oneshot::Sender<Result<Bytes, IoError>>),
    Close(oneshot::Sender<()>),
}

/// The result of a background task.
enum Done {
    Answer(PathId, RequestId, Result<Bytes, IoError>),
    Opened(PathId, Option<PortalGroupTag>, Result<Lun, PathError>),
    Access(PathId, Access),
}

struct Path {
    config: PathConfig,
    /// The portal group, known after the first login.
    group: Option<PortalGroupTag>,
    lun: Option<Lun>,
    events: Option<broadcast::Receiver<Event>>,
    /// The value of [`Lun::unproven_restarts`] last reported to the routing state machine, `Core`.
    restarts: u64,
    up: bool,
    access: Access,
}

pub(super) struct Driver {
    settings: MultipathSettings,
    core: Core,
    paths: Vec<Path>,
    identity: String,
    inbox: mpsc::Receiver<Message>,
    accepting: bool,
    closing: Vec<oneshot::Sender<()>>,
    replies: HashMap<RequestId, oneshot::Sender<Result<Bytes, IoError>>>,
    next: RequestId,
    /// The latest internal flush that checks whether the paths' sessions survived a device restart.
    verification: Option<RequestId>,
    done: JoinSet<Done>,
    in_flight: HashMap<(PathId, RequestId), AbortHandle>,
    event_forwarders: JoinSet<()>,
    next_poll: Instant,
    shared: Arc<Shared>,
}

/// Polling interval for the access state of unusable paths.
const ACCESS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The unit attention for a changed access state (SPC-4 §5.16.2.1).
const ACCESS_STATE_CHANGED: Asc = Asc { code: 0x2a, qualifier: 0x06 };

impl Driver {
    pub(super) async fn open(
        configs: Vec<PathConfig>,
        settings: MultipathSettings,
        inbox: mpsc::Receiver<Message>,
        events: broadcast::Sender<Event>,
    ) -> Result<(Self, Arc<Shared>), MultipathError> {
        check_ports(&configs)?;
        let groups = groups(&configs).await;
        let mut paths: Vec<Path> = configs
            .into_iter()
            .zip(&groups)
            .map(|(config, probe)| {
                let access = Access::Optimized;
                let group = if let Probe::Group(group) = probe { *group } else { None };
                Path { config, group, lun: None, events: None, restarts: 0, up: false, access }
            })
            .collect();
        let (mut identity, mut geometry, mut last) = (None, None, None);
        let mut reasons = vec![None; paths.len()];
        let (ours, portals, several) = (ports(&paths), portals(&paths), paths.len() > 1);
        // Sort the paths so that those whose portal has not responded yet are opened last.
        let mut order: Vec<_> = paths.iter_mut().zip(&mut reasons).zip(&groups).collect();
        order.sort_by_key(|(_, probe)| **probe == Probe::Pending);
        for ((path, reason), probe) in order {
            if *probe == Probe::Pending && identity.is_some() {
                // Open the path in the background, so that it does not delay startup.
                warn!(path = %path.name(), "path not usable yet: no response");
                *reason = Some("no response".to_owned());
                continue;
            }
            let mut config = path.lun_config(&settings, identity.clone());
            config.portals = portals_at(&path.place(), path.group, &portals);
            match open_path(config, &path.port(), &ours, settings).await {
                Ok(lun) => {
                    let found = lun.geometry();
                    if found.identity.is_empty() && several {
                        return Err(MultipathError::Unnamed);
                    }
                    identity.get_or_insert_with(|| lun.designator().to_owned());
                    geometry.get_or_insert(found);
                    path.lun = Some(lun);
                }
                Err(PathError::Open(error)) if matches!(*error, OpenError::Identity { .. }) => {
                    return Err(MultipathError::Identity(error));
                }
                Err(trouble) => {
                    *reason = Some(trouble.to_string());
                    warn!(path = %path.name(), %trouble, "path not usable yet");
                    if let PathError::Open(error) = trouble {
                        last = Some(error);
                    }
                }
            }
        }
        let (Some(identity), Some(geometry)) = (identity, geometry) else {
            return Err(last.map_or(MultipathError::NoPath, MultipathError::NoneOpen));
        };
        let infos = paths.iter().zip(reasons).map(|(path, reason)| path.info(reason)).collect();
        let core = Core::new(settings.policy, paths.len(), settings.limits.path);
        let (geometry, infos, best) = (Mutex::new(geometry), Mutex::new(infos), Mutex::new(None));
        let shared = Arc::new(Shared { geometry, paths: infos, best, events, wakeup: Arc::default() });
        let mut driver = Self {
            settings,
            core,
            paths,
            identity,
            inbox,
            accepting: true,
            closing: Vec::new(),
            replies: HashMap::new(),
            next: 1,
            verification: None,
            done: JoinSet::new(),
            in_flight: HashMap::new(),
            event_forwarders: JoinSet::new(),
            next_poll: Instant::now() + ACCESS_POLL_INTERVAL,
            shared: shared.clone(),
        };
        for path in 0..driver.paths.len() {
            match driver.paths.get_mut(path).and_then(|path| path.lun.take()) {
                Some(lun) => driver.adopt(path, lun),
                None => driver.open_later(path),
            }
        }
        driver.publish();
        Ok((driver, shared))
    }

    /// Not `async`, so that the task is compiled in this crate, which is optimised for speed.
    pub(super) fn start(self) {
        tokio::spawn(self.run());
    }

    async fn run(mut self) {
        loop {
            self.take_events();
            self.act();
            self.core.handle_time(Instant::now().into_std());
            self.act();
            if !self.accepting {
                if let Some(verification) = self.verification.take() {
                    self.core.abandon(verification);
                    self.act();
                }
                if self.core.len() == 0 {
                    return self.close().await;
                }
            }
            let wake = self.core.poll_time().map(Instant::from_std);
            let polling = self.paths.iter().any(|path| path.up && path.access == Access::Unusable);
            let room = self.accepting && self.core.len() < REQUESTS_MAX;
            tokio::select! {
                message = self.inbox.recv(), if room => match message {
                    // Skip a request that its caller has already dropped.
                    Some(Message::Io(_, reply)) if reply.is_closed() => {}
                    Some(Message::Io(io, reply)) => {
                        let id = self.next_id();
                        self.core.submit(id, io, Instant::now().into_std());
                        self.replies.insert(id, reply);
                    }
                    Some(Message::Close(done)) => {
                        self.closing.push(done);
                        self.accepting = false;
                        self.inbox.close();
                    }
                    None => self.accepting = false,
                },
                Some(joined) = self.done.join_next() => {
                    // Handle the paths' pending events first, because they may have happened before this
                    // result.
                    self.take_events();
                    // Ignore a join error: `Action::Recall` aborts the request's task, which then has no
                    // result.
                    if let Ok(done) = joined {
                        self.handle_done(done);
                    }
                }
                () = self.shared.wakeup.notified() => self.abandon(),
                () = sleep_until(wake.unwrap_or_else(Instant::now)), if wake.is_some() => {}
                () = sleep_until(self.next_poll), if polling => self.poll_access(),
            }
        }
    }

    async fn close(mut self) {
        self.done.abort_all();
        let mut leaving = JoinSet::new();
        for lun in self.paths.iter_mut().filter_map(|path| path.lun.take()) {
            leaving.spawn(tasks::boxed(async move { lun.close().await }));
        }
        while leaving.join_next().await.is_some() {}
        for done in self.closing {
            // Ignore a send error, because the caller may have stopped waiting.
            let _ = done.send(());
        }
    }

    const fn next_id(&mut self) -> RequestId {
        let id = self.next;
        self.next += 1;
        id
    }

    /// Executes the pending actions of the routing state machine, `Core`.
    fn act(&mut self) {
        while let Some(action) = self.core.poll_action() {
            match action {
                Action::Send { path, id, io } => {
                    let Some(lun) = self.paths.get(path).and_then(|path| path.lun.clone()) else { continue };
                    // Submit outside the spawned task, to preserve request order on the path.
                    let answer = lun.submit(io);
                    let handle = self.done.spawn(async move { Done::Answer(path, id, answer.await) });
                    self.in_flight.insert((path, id), handle);
                }
                Action::Recall { path, id } => {
                    if let Some(handle) = self.in_flight.remove(&(path, id)) {
                        handle.abort();
                    }
                }
                Action::Answer { id, result } => {
                    let delivered = match self.replies.remove(&id) {
                        Some(reply) => reply.send(result),
                        None => Err(result),
                    };
                    if let Err(Err(error)) = delivered {
                        self.core.handle_undelivered(&error);
                    }
                }
            }
        }
    }

    /// Cancels the requests that their callers have dropped, except for writes already sent on a path.
    fn abandon(&mut self) {
        let gone = self.replies.extract_if(|_, reply| reply.is_closed()).map(|(id, _)| id);
        let mut gone: Vec<_> = gone.collect();
        gone.sort_unstable();
        gone.into_iter().for_each(|id| self.core.abandon(id));
    }

    fn handle_done(&mut self, done: Done) {
        match done {
            Done::Answer(path, id, result) => {
                self.in_flight.remove(&(path, id));
                self.core.handle_answer(path, id, result);
                self.learn_access(path);
            }
            Done::Opened(path, group, opened) => {
                if let Some(own) = self.paths.get_mut(path) {
                    own.group = own.group.or(group);
                }
                match opened {
                    Ok(lun) => self.adopt_late(path, lun),
                    Err(error) => {
                        self.set_reason(path, Some(error.to_string()));
                        self.open_later(path);
                    }
                }
            }
            Done::Access(path, access) => {
                if let Some(path) = self.paths.get_mut(path) {
                    path.access = access;
                }
                self.core.handle_access(path, access);
                self.publish();
            }
        }
    }

    /// Starts using an opened path.
    fn adopt(&mut self, path: PathId, lun: Lun) {
        let restarts = lun.unproven_restarts();
        let (events, mut wakeups) = (lun.events(), lun.events());
        let wakeup = self.shared.wakeup.clone();
        self.event_forwarders.spawn(tasks::boxed(async move {
            while !matches!(wakeups.recv().await, Err(broadcast::error::RecvError::Closed)) {
                wakeup.notify_one();
            }
            wakeup.notify_one();
        }));
        // We may have missed a `PathLost` event before subscribing. That is harmless, because the first
        // request on the path then reports the lost session.
        let up = lun.session().is_some();
        if lun.geometry().volatile_cache {
            self.core.handle_volatile_cache();
        }
        let Some(own) = self.paths.get_mut(path) else { return };
        (own.lun, own.events, own.restarts, own.up) = (Some(lun), Some(events), restarts, up);
        let access = own.access;
        if up {
            self.core.handle_up(path, access);
        }
        self.set_reason(path, None);
        self.query_access(path);
    }

    /// Starts using a path that was opened in the background, possibly after writes were sent on other paths.
    ///
    /// Opening the path, or an earlier attempt to, consumed any unit attention for a device restart. Each
    /// initiator port gets that unit attention only once, and it does not say when the restart happened. So
    /// assume a restart, and test now whether the other paths' sessions are still alive. A disconnected path
    /// is tested when it reconnects.
    fn adopt_late(&mut self, path: PathId, lun: Lun) {
        self.adopt(path, lun);
        self.core.handle_restart(path);
        let verification = self.next_id();
        self.core.verify_sessions(verification);
        if let Some(older) = self.verification.replace(verification) {
            self.core.abandon(older);
        }
    }

    fn open_later(&mut self, path: PathId) {
        let Some(own) = self.paths.get(path) else { return };
        let mut config = own.lun_config(&self.settings, Some(self.identity.clone()));
        let (port, ours, settings) = (own.port(), ports(&self.paths), self.settings);
        let (place, engine, known) = (own.place(), own.config.engine.clone(), own.group);
        let portals = portals(&self.paths);
        self.done.spawn(async move {
            sleep(settings.retry).await;
            let group = match known {
                Some(group) => Some(group),
                None => group_of(engine, &place).await,
            };
            config.portals = portals_at(&place, group, &portals);
            let opened = open_path(config, &port, &ours, settings).await;
            Done::Opened(path, group, opened)
        });
    }

    /// Copies the path's ALUA state from `Core`, which may have inferred a new state from a command's result.
    /// If the path has become unusable, `poll_access` then starts polling it.
    fn learn_access(&mut self, path: PathId) {
        let (Some(own), Some(access)) = (self.paths.get_mut(path), self.core.access(path)) else { return };
        if std::mem::replace(&mut own.access, access) != access {
            warn!(path = %own.name(), access = access.name(), "path state changed");
            self.publish();
        }
    }

    fn query_access(&mut self, path: PathId) {
        let Some(lun) = self.paths.get(path).and_then(|path| path.lun.clone()) else { return };
        self.done.spawn(async move { Done::Access(path, access(&lun).await) });
    }

    /// Polls the access state of unusable paths.
    fn poll_access(&mut self) {
        self.next_poll = Instant::now() + ACCESS_POLL_INTERVAL;
        for path in 0..self.paths.len() {
            if self.paths.get(path).is_some_and(|path| path.up && path.access == Access::Unusable) {
                self.query_access(path);
            }
        }
    }

    /// Drains the events of all paths.
    fn take_events(&mut self) {
        for path in 0..self.paths.len() {
            while let Some(events) = self.paths.get_mut(path).and_then(|path| path.events.as_mut()) {
                match events.try_recv() {
                    Ok(event) => self.handle_event(path, event),
                    // Events were missed. Assume that they included a device restart.
                    Err(broadcast::error::TryRecvError::Lagged(_)) => self.core.handle_restart(path),
                    Err(_) => break,
                }
            }
        }
    }

    fn handle_event(&mut self, path: PathId, event: Event) {
        let Some(own) = self.paths.get_mut(path) else { return };
        match &event {
            Event::PathLost { reason, .. } => {
                own.up = false;
                self.core.handle_down(path, reason.clone());
                self.set_reason(path, Some(reason.clone()));
            }
            Event::PathUp { .. } => {
                own.up = true;
                let access = own.access;
                self.core.handle_up(path, access);
                self.set_reason(path, None);
                self.query_access(path);
            }
            Event::Dead { reason } => {
                own.up = false;
                warn!(path = %own.name(), %reason, "path failed permanently");
                self.core.handle_dead(path, reason.clone());
                self.set_reason(path, Some(reason.clone()));
                // Do not forward the event to subscribers, because only this path has failed.
                return;
            }
            // This path now leads to a different logical unit. Do not notify subscribers, because the other
            // paths may still lead to the original logical unit.
            Event::Replaced { reason } => return self.set_reason(path, Some(reason.clone())),
            Event::UnitAttention { asc } if is_restart(*asc) => {
                // Report the restart only if it may have lost writes. `unproven_restarts` does not count
                // restarts that the device's write cache is known to have survived.
                let restarts = own.lun.as_ref().map_or(0, Lun::unproven_restarts);
                if std::mem::replace(&mut own.restarts, restarts) != restarts {
                    self.core.handle_restart(path);
                }
            }
            Event::WriteLost { .. } | Event::FlushFailed => self.core.handle_write_lost(),
            Event::UnitAttention { asc } if *asc == ACCESS_STATE_CHANGED => self.query_access(path),
            Event::UnitAttention { .. } => {}
            // Do not forward the event, because it covers only one path's writes.
            Event::Flushed => return self.core.handle_path_flushed(path),
            Event::Absent => return self.core.handle_login(path),
            Event::Geometry => {
                if let Some(found) = own.lun.as_ref().map(BlockDevice::geometry) {
                    if found.volatile_cache {
                        self.core.handle_volatile_cache();
                    }
                    self.shared.update_geometry(found);
                }
                return;
            }
        }
        drop(self.shared.events.send(event));
    }

    fn set_reason(&self, path: PathId, reason: Option<String>) {
        if let Some(info) = self.shared.paths.lock().get_mut(path) {
            info.reason = reason;
        }
        self.publish();
    }

    /// Makes the status of each path, and the best usable path, visible to the `Multipath` handles.
    fn publish(&self) {
        let mut infos = self.shared.paths.lock();
        for (info, path) in infos.iter_mut().zip(&self.paths) {
            let reason = info.reason.take();
            *info = path.info(reason);
        }
        let usable = |path: &&Path| path.up && path.access != Access::Unusable;
        let best = self.paths.iter().filter(usable).min_by_key(|path| path.access);
        *self.shared.best.lock() = best.and_then(|path| path.lun.clone());
    }
}

impl Path {
    fn name(&self) -> String {
        format!("{} {}", self.config.portal, self.config.target)
    }

    fn place(&self) -> TargetPortal {
        (self.config.target.clone(), self.config.portal.clone())
    }

    fn port(&self) -> InitiatorPort {
        let identity = &self.config.engine.identity;
        InitiatorPort { name: identity.name.clone(), isid: identity.isid }
    }

    fn lun_config(&self, settings: &MultipathSettings, identity: Option<String>) -> LunConfig {
        let PathConfig { engine, portal, target, lun, .. } = &self.config;
        LunConfig {
            identity,
            limits: settings.limits,
            reconnect: settings.reconnect,
            ..LunConfig::new(engine.clone(), portal.clone(), target.clone(), *lun)
        }
    }

    fn info(&self, reason: Option<String>) -> PathInfo {
        let group = self.group.map(|PortalGroupTag(tag)| tag);
        PathInfo { name: self.name(), group, up: self.up, access: self.access, reason }
    }
}

fn ports(paths: &[Path]) -> Vec<InitiatorPort> {
    paths.iter().map(Path::port).collect()
}

/// Fails if two paths use the same initiator port for the same target, because each login could then
/// terminate the other path's session (session reinstatement).
fn check_ports(configs: &[PathConfig]) -> Result<(), MultipathError> {
    for (index, config) in configs.iter().enumerate() {
        let same = |other: &PathConfig| {
            other.target == config.target && other.engine.identity == config.engine.identity
        };
        if configs.iter().skip(index + 1).any(same) {
            return Err(MultipathError::SamePort { target: config.target.clone() });
        }
    }
    Ok(())
}

/// The portals of all paths, with their groups where known.
fn portals(paths: &[Path]) -> Vec<(TargetPortal, Option<PortalGroupTag>)> {
    paths.iter().map(|path| (path.place(), path.group)).collect()
}
