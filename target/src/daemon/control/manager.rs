//! Executes control requests: opens and closes images, and adds them to or removes them from the server.
//!
//! Unrelated changes run concurrently, and none holds a lock while it waits for a file. The inventory lists
//! every served image; a removed one is in `leaving` until it is closed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lunkeep_common::name::{IscsiName, PortalGroupTag};

use super::changes::{Change, Changes, NotNow, Scope};
use super::claims::{self, Claims};
use super::configuration::IoReader;
pub use super::configuration::{Configuration, Reader};
use super::leaving::Leaving;
use super::monitor::Monitor;
use super::requests::{authentication, free_number, medium_spec, parsed, redirect};
use super::shutdown::BusyImages;
use super::{Refusal, health, io, media, model};
use crate::backend::file::ParentFolders;
use crate::daemon::io::IoSpec;
use crate::daemon::prepare::{CloseError, OpenLun, Prepared, PreparedLun, PreparedTarget, refuse_twin};
use crate::daemon::rbd::{Logins, gateway_of, hand_over};
use crate::daemon::server_config::target_config;
use crate::daemon::spec::{Access, Authentication, LunAddress, LunView, ServeSpec, alias};
use crate::device::MediumChange;
use crate::image::Disk;
use crate::iscsi::sources::Sources;
use crate::server::config::{LunConfig, PortalGroups};
use crate::server::{ChangeError, LoggedOut, Remaining, RemovedTarget, ServerHandle};
use crate::store::StateLocation;

mod open;
mod rbd;

/// The running server, its images, and what is needed to open more.
#[derive(Debug)]
pub struct Manager {
    pub(super) server: ServerHandle,
    pub(super) portals: Vec<SocketAddr>,
    pub(super) parents: Arc<ParentFolders>,
    pub(super) state: StateLocation,
    pub(super) changes: Changes,
    inventory: Mutex<BTreeMap<IscsiName, PreparedTarget>>,
    /// Serializes the duplicate-identity check with the addition of a LUN.
    additions: tokio::sync::Mutex<()>,
    /// Held while CHAP users change: no mutual CHAP secret may equal a user's secret.
    pub(super) users: tokio::sync::Mutex<()>,
    pub(super) leaving: Leaving,
    pub(super) busy: BusyImages,
    pub(super) monitor: Monitor,
    pub(super) claims: Arc<Claims>,
    /// The configuration, and how to read it again.
    pub(super) configuration: Configuration,
}

/// An existing LUN, resolved from its name in a request.
pub(super) struct Named {
    pub(super) target: IscsiName,
    pub(super) number: u16,
    pub(super) lun: Arc<PreparedLun>,
}

impl Named {
    fn address(&self) -> LunAddress {
        LunAddress { target: self.target.clone(), number: self.number }
    }

    pub(super) fn name(&self) -> String {
        self.address().to_string()
    }

    /// The scopes of a change to this LUN, including the unit, which other targets may export.
    pub(super) fn touched(&self) -> Vec<Scope> {
        vec![Scope::Lun(self.address()), self.unit()]
    }

    pub(super) fn unit(&self) -> Scope {
        Scope::Unit(self.lun.naa, self.address())
    }

    pub(super) fn changed(&self) -> model::LunChanged {
        let path = self.lun.image().spec.path.clone();
        model::LunChanged { lun: self.name(), path, size: self.lun.disk.geometry().size }
    }
}

/// How long a removal waits for the image to close. The disk may have much to flush, or may hang.
const CLOSE_PATIENCE: Duration = Duration::from_secs(120);

impl Manager {
    /// Takes ownership of the prepared targets, which `server` serves on `portals`.
    #[must_use]
    pub fn new(
        server: ServerHandle,
        portals: Vec<SocketAddr>,
        prepared: Prepared,
        spec: ServeSpec,
        read: Reader,
    ) -> Self {
        let read = Box::new(move || read().map(|spec| (spec, IoSpec::default())));
        Self::with_io(server, portals, prepared, (spec, IoSpec::default()), read)
    }

    pub(crate) fn with_io(
        server: ServerHandle,
        portals: Vec<SocketAddr>,
        prepared: Prepared,
        (spec, io): (ServeSpec, IoSpec),
        read: IoReader,
    ) -> Self {
        let state = spec.state.clone();
        let kept = prepared.targets.first().map(|target| target.name.clone());
        let configuration = Configuration::new((spec, io), read, kept);
        let targets = prepared.targets.into_iter().map(|target| (target.name.clone(), target));
        let claims = Arc::new(Claims::new(server.clone()));
        Self {
            server,
            portals,
            parents: prepared.parents,
            state,
            changes: Changes::default(),
            inventory: Mutex::new(targets.collect()),
            additions: tokio::sync::Mutex::default(),
            users: tokio::sync::Mutex::default(),
            leaving: Leaving::default(),
            busy: BusyImages::default(),
            monitor: Monitor::default(),
            claims,
            configuration,
        }
    }

    pub(super) fn inventory(&self) -> MutexGuard<'_, BTreeMap<IscsiName, PreparedTarget>> {
        self.inventory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Asks initiators to log out.
    pub(super) async fn logout(
        self: Arc<Self>,
        request: model::Logout,
    ) -> Result<model::SessionsEnded, Refusal> {
        let which = self.which(request.session, request.target.as_deref())?;
        all_ended(self.server.request_logout(&which, request.within).await)
    }

    /// Adds a target.
    pub(super) async fn add_target(
        self: Arc<Self>,
        request: io::AddTarget,
    ) -> Result<model::TargetChanged, Refusal> {
        let name = parsed::<IscsiName>(&request.name)?;
        let sources = request.luns.iter().filter_map(|new| self.source(&new.lun));
        let change =
            self.changes.begin([Scope::Target(name.clone())].into_iter().chain(sources).collect())?;
        if self.inventory().contains_key(&name) {
            return Err(Refusal::conflict(format!("target {name} exists already")));
        }
        let access = match request.initiators.as_slice() {
            [] => Access::Everyone,
            names => {
                let names =
                    names.iter().map(|name| Ok((super::requests::initiator_name(name)?, LunView::All)));
                Access::Only(names.collect::<Result<_, Refusal>>()?)
            }
        };
        let allowed = Sources(request.allow_from.iter().map(|text| parsed(text)).collect::<Result<_, _>>()?);
        let authentication = authentication(&request)?;
        let check = |target: &IscsiName, own: &Authentication| {
            let in_force = self.configuration.in_force.lock().unwrap_or_else(PoisonError::into_inner).clone();
            self.check_own_secrets([(target, own)], &[], &in_force.discovery)
        };
        check(&name, &authentication)?;
        let portal_groups = match request.portal_groups.as_slice() {
            [] => PortalGroups::All,
            groups => PortalGroups::Only(groups.iter().copied().map(PortalGroupTag).collect()),
        };
        let redirect = request.redirect.as_ref().map(redirect).transpose()?;
        let alias = request.alias.as_deref().map(alias).transpose().map_err(Refusal::malformed)?;
        let mut opened: BTreeMap<u16, OpenLun> = BTreeMap::new();
        let options = request.luns.iter().map(|new| new.io.of(&new.lun)).collect::<Result<Vec<_>, _>>()?;
        let (mut numbers, logins) = (Vec::new(), Logins::new(&authentication, &access));
        for io::NewLun { lun: new, io } in &request.luns {
            let number = free_number(new.number, |number| opened.contains_key(&number))?;
            if opened.contains_key(&number) {
                opened.into_values().for_each(OpenLun::give_up);
                return Err(Refusal::malformed(format!("LUN {number} appears twice")));
            }
            numbers.push(number);
            match self.open((&name, &logins), number, new, io, &opened).await {
                Ok(lun) => drop(opened.insert(number, lun)),
                Err(refusal) => {
                    opened.into_values().for_each(OpenLun::give_up);
                    return Err(refusal);
                }
            }
        }
        let target = PreparedTarget {
            name: name.clone(),
            alias,
            luns: BTreeMap::new(),
            authentication,
            access,
            portal_groups,
            redirect,
        };
        // Do file I/O before taking the `users` lock.
        let luns = opened.values().map(OpenLun::lun);
        let ports = self.keep_ports(&target.name, &target.portal_groups, luns);
        let _users = self.users.lock().await;
        // Check again: other users may have been added meanwhile.
        if let Err(refusal) = ports.and_then(|()| check(&target.name, &target.authentication)) {
            opened.into_values().for_each(OpenLun::give_up);
            return Err(refusal);
        }
        self.serve_target(target, allowed, opened, Some(&change)).await?;
        self.configuration.additions().targets.insert(name.clone(), request.chap_secret_file);
        numbers.into_iter().zip(options).try_for_each(|(number, io)| self.limit_new(&name, number, io))?;
        Ok(model::TargetChanged { name: request.name, sessions: model::SessionsEnded::default() })
    }

    /// Redirects logins to a target.
    pub(super) async fn redirect_target(
        self: Arc<Self>,
        request: model::RedirectTarget,
    ) -> Result<model::TargetRedirected, Refusal> {
        let name = self.target(Some(&request.name))?;
        let _under_way = self.changes.begin(vec![Scope::Settings(name.clone())])?;
        let redirect = request.redirect.as_ref().map(redirect).transpose()?;
        self.server.redirect(&name, redirect.clone()).await?;
        if let Some(target) = self.inventory().get_mut(&name) {
            target.redirect = redirect;
        }
        Ok(model::TargetRedirected { name: request.name, redirect: request.redirect })
    }

    /// Stops serving a target.
    pub(super) async fn remove_target(
        self: Arc<Self>,
        request: model::RemoveTarget,
    ) -> Result<model::TargetChanged, Refusal> {
        let name = self.target(Some(&request.name))?;
        let _under_way = self.changes.begin_removal(self.touched(&name), self.server.drain_timeout())?;
        let sessions = self.end_target(&name, request.within).await?;
        Ok(model::TargetChanged { name: request.name, sessions })
    }

    /// Adds a LUN.
    pub(super) async fn add_lun(self: Arc<Self>, request: io::AddLun) -> Result<model::LunChanged, Refusal> {
        let target = self.target(request.target.as_deref())?;
        let io = request.io.of(&request.lun)?;
        let (number, change) = self.begin_addition(&target, &request.lun)?;
        let logins = self.logins(&target)?;
        let opened =
            self.open((&target, &logins), number, &request.lun, &request.io, &BTreeMap::new()).await?;
        let lun = self.serve_lun(&target, number, opened, Some(&change)).await?;
        self.limit_new(&target, number, io)?;
        Ok(Named { target, number, lun }.changed())
    }

    /// Stops serving a LUN.
    pub(super) async fn remove_lun(
        self: Arc<Self>,
        request: model::LunName,
    ) -> Result<model::LunRemoved, Refusal> {
        let named = self.named(&request.lun)?;
        let _under_way = self.changes.begin_removal(named.touched(), self.server.drain_timeout())?;
        let named = self.still(named)?;
        let lun = named.name();
        Ok(model::LunRemoved { lun, closed: self.end_lun(named).await? })
    }

    /// Makes a LUN larger.
    pub(super) async fn grow_lun(
        self: Arc<Self>,
        request: model::GrowLun,
    ) -> Result<model::LunChanged, Refusal> {
        let (named, _under_way) = self.begin(&request.lun)?;
        let size = request.size;
        if gateway_of(&named.lun).is_some() {
            self.server.grow(&named.target, named.number, size).await?;
            return Ok(named.changed());
        }
        media::may_grow(&named.lun, size)?;
        let resizable = self.server.check_resize(&named.target, named.number, size);
        resizable.map_err(|reason| Refusal::conflict(format!("{}: {reason}", named.name())))?;
        let geometry = named.lun.disk.geometry();
        // Resizing would cut off a partial last block, which is not served.
        if named.lun.format == crate::image::Format::Raw && size == geometry.size && !geometry.read_only {
            return Ok(named.changed());
        }
        let work = move |lun: &PreparedLun, parents: &Arc<ParentFolders>| media::grow(lun, parents, size);
        self.change(&named, MediumChange::Same, work).await?;
        Ok(named.changed())
    }

    /// Snapshots a LUN.
    pub(super) async fn snapshot_lun(
        self: Arc<Self>,
        request: model::SnapshotLun,
    ) -> Result<model::Snapshot, Refusal> {
        let (named, _under_way) = self.begin(&request.lun)?;
        if gateway_of(&named.lun).is_some() {
            return rbd::snapshot(&named, request.name).await;
        }
        let base = media::may_snapshot(&named.lun, request.name.as_deref())?;
        let parent = base.clone();
        let work =
            move |lun: &PreparedLun, parents: &Arc<ParentFolders>| media::snapshot(lun, parents, &base);
        let children = self.change(&named, MediumChange::Same, work).await?;
        let model::LunChanged { lun, path, .. } = named.changed();
        Ok(model::Snapshot { lun, path, parent, children })
    }

    /// Discards a LUN's changes since its parent image.
    pub(super) async fn reset_lun(
        self: Arc<Self>,
        request: model::ForceLun,
    ) -> Result<model::LunChanged, Refusal> {
        let (named, _under_way) = self.begin(&request.lun)?;
        named.refuse_rbd("stop serving it, then use `rbd snap rollback`")?;
        if !media::is_child(&named.lun) {
            let path = named.lun.image().spec.path.clone();
            return Err(Refusal::conflict(format!(
                "{} is not a differencing disk, so it has no parent to reset to",
                path.display()
            )));
        }
        self.change(&named, MediumChange::Replaced { force: request.force }, media::reset).await?;
        Ok(named.changed())
    }

    /// Ejects the medium of a LUN.
    pub(super) async fn eject_medium(
        self: Arc<Self>,
        request: model::ForceLun,
    ) -> Result<model::LunChanged, Refusal> {
        let (named, _under_way) = self.begin(&request.lun)?;
        self.server.eject(&named.target, named.number, request.force).await?;
        Ok(named.changed())
    }

    /// Puts a medium into a LUN.
    pub(super) async fn insert_medium(
        self: Arc<Self>,
        request: model::InsertMedium,
    ) -> Result<model::LunChanged, Refusal> {
        let (named, _under_way) = self.begin(&request.lun)?;
        self.server.may_load(&named.target, named.number)?;
        let wanted = request.path.as_deref().map(|path| medium_spec(path, &request)).transpose()?;
        let written = wanted.iter().filter(|wanted| !wanted.read_only);
        let _opening = self.changes.begin(written.map(|wanted| Scope::image(&wanted.path)).collect())?;
        let fences = media::Fences { state: self.state.clone(), server: self.server.clone() };
        let (lun, parents, leaving) = (named.lun.clone(), self.parents.clone(), self.leaving.clone());
        let finding = tokio::task::spawn_blocking(move || {
            wanted.iter().try_for_each(|wanted| leaving.refuse(&wanted.path))?;
            media::find(&lun, &parents, wanted, &fences).map_err(Refusal::conflict)
        });
        let found = finding.await.map_err(|error| Refusal::failed(error.to_string()))??;
        let work = move |lun: &PreparedLun, parents: &Arc<ParentFolders>| media::load(lun, parents, found);
        self.change(&named, MediumChange::Loaded, work).await?;
        Ok(named.changed())
    }

    pub(super) async fn change<T: Send + 'static>(
        &self,
        named: &Named,
        change: MediumChange,
        work: impl FnOnce(&PreparedLun, &Arc<ParentFolders>) -> Result<T, String> + Send + 'static,
    ) -> Result<T, Refusal> {
        self.change_as(named, change, change != MediumChange::Same, work).await
    }

    /// As [`Self::change`]; `replaces_content` ends the claims on the LUN.
    pub(super) async fn change_as<T: Send + 'static>(
        &self,
        named: &Named,
        change: MediumChange,
        replaces_content: bool,
        work: impl FnOnce(&PreparedLun, &Arc<ParentFolders>) -> Result<T, String> + Send + 'static,
    ) -> Result<T, Refusal> {
        let (lun, parents, busy) = (named.lun.clone(), self.parents.clone(), self.busy.clone());
        let health = self.health_of(named)?;
        let (server, LunAddress { target, number }) = (self.server.clone(), named.address());
        let work = move |_: &dyn Disk| {
            let file = || lun.image().file.as_ref().map(Arc::downgrade).unwrap_or_default();
            let before = file();
            let done = busy.during(&lun, || work(&lun, &parents))?;
            if !before.ptr_eq(&file()) {
                server.reopened(&target, number, false);
                claims::bind_content(&lun);
            }
            Ok(done)
        };
        let changed =
            self.server.change_medium_as(&named.target, named.number, change, replaces_content, work).await;
        if let Err(ChangeError::Work { .. }) = changed {
            health::probe(named.lun.clone(), health);
        }
        self.monitor.wake();
        Ok(changed?)
    }

    /// Ends the sessions of a target and closes its images.
    pub(super) async fn end_target(
        &self,
        name: &IscsiName,
        within: Option<u16>,
    ) -> Result<model::SessionsEnded, Refusal> {
        hand_over(self.served_where(|lun| lun.target == *name).into_iter().map(|(_, lun)| lun).collect())
            .await;
        match self.server.remove_target(name, within).await {
            Ok(RemovedTarget { sessions, last }) => {
                self.close_all(self.take_out(name, &last)).await?;
                Ok(sessions_ended(sessions))
            }
            Err(error) => {
                if let ChangeError::SessionsRemain { last, remaining, .. } = &error {
                    let luns = self.take_out(name, last).into_iter();
                    luns.for_each(|lun| drop(self.leaving.close(lun, remaining.clone())));
                }
                Err(error.into())
            }
        }
    }

    /// Closes the images of removed LUNs, continuing after errors.
    async fn close_all(&self, luns: Vec<Arc<PreparedLun>>) -> Result<(), Refusal> {
        let until = tokio::time::Instant::now() + CLOSE_PATIENCE;
        let close = |lun: Arc<PreparedLun>| {
            let path = lun.image().spec.path.clone();
            (path, self.leaving.close(lun, Remaining::default()))
        };
        let mut failed = Vec::new();
        for (path, closing) in luns.into_iter().map(close).collect::<Vec<_>>() {
            let reason = match tokio::time::timeout_at(until, closing).await {
                Ok(Ok(Ok(()))) => continue,
                // The removal succeeds even if the image was deleted.
                Ok(Ok(Err(gone @ CloseError::Gone))) => {
                    tracing::error!("{}: {gone}", path.display());
                    continue;
                }
                Ok(Ok(Err(error))) => format!("could not be closed: {error}"),
                Ok(Err(error)) => format!("could not be closed: {error}"),
                Err(_) => "its storage does not respond: the image stays open until it does".into(),
            };
            failed.push(format!("{}: it is no longer served, but {reason}", path.display()));
        }
        if failed.is_empty() { Ok(()) } else { Err(Refusal::failed(failed.join("; "))) }
    }

    /// Removes a target from the inventory, and returns its LUNs with the given numbers.
    fn take_out(&self, name: &IscsiName, numbers: &[u16]) -> Vec<Arc<PreparedLun>> {
        let taken = self.inventory().remove(name);
        let luns = taken.into_iter().flat_map(|target| target.luns);
        luns.filter(|(number, _)| numbers.contains(number)).map(|(_, lun)| lun).collect()
    }

    /// Removes a LUN, and closes its image unless another target exports it. Returns whether it was closed.
    pub(super) async fn end_lun(&self, named: Named) -> Result<bool, Refusal> {
        hand_over(vec![named.lun.clone()]).await;
        let removed = self.server.remove_lun(&named.target, named.number).await;
        if matches!(removed, Ok(_) | Err(ChangeError::StillBusy { .. }))
            && let Some(target) = self.inventory().get_mut(&named.target)
        {
            target.luns.remove(&named.number);
        }
        match removed {
            Ok(removed) => {
                if removed.last {
                    self.close_all(vec![named.lun]).await?;
                }
                Ok(removed.last)
            }
            Err(error) => {
                if let ChangeError::StillBusy { last: true, remaining, .. } = &error {
                    drop(self.leaving.close(named.lun, remaining.clone()));
                }
                Err(error.into())
            }
        }
    }

    /// Begins a change of a LUN.
    pub(super) fn begin(&self, lun: &str) -> Result<(Named, Change<'_>), Refusal> {
        let named = self.named(lun)?;
        let change = self.changes.begin(named.touched())?;
        Ok((self.still(named)?, change))
    }

    /// Checks that the LUN was not replaced between its lookup and the start of the change.
    fn still(&self, before: Named) -> Result<Named, Refusal> {
        let now = self.named(&before.name())?;
        if Arc::ptr_eq(&now.lun, &before.lun) {
            return Ok(now);
        }
        Err(Refusal::conflict(format!("another LUN was just added as {}; nothing was changed", now.name())))
    }

    /// Begins the addition of a LUN, under the requested number or the lowest one not used or being added.
    fn begin_addition(&self, target: &IscsiName, new: &model::NewLun) -> Result<(u16, Change<'_>), Refusal> {
        let is_there =
            |number: u16| self.inventory().get(target).is_some_and(|own| own.luns.contains_key(&number));
        let mut passed = BTreeSet::new();
        loop {
            let number = free_number(new.number, |number| passed.contains(&number) || is_there(number))?;
            let lun = Scope::Lun(LunAddress { target: target.clone(), number });
            match self.changes.begin([lun].into_iter().chain(self.source(new)).collect()) {
                Ok(change) if !is_there(number) => return Ok((number, change)),
                Ok(_) | Err(NotNow::UnderWay(Scope::Lun(_))) if new.number.is_none() => {}
                Err(not_now) => return Err(not_now.into()),
                Ok(_) => {
                    return Err(Refusal::conflict(format!("target {target} has a LUN {number} already")));
                }
            }
            passed.insert(number);
        }
    }

    /// The scope of a new LUN's source: an image, which another change may be opening, or a served LUN.
    fn source(&self, new: &model::NewLun) -> Option<Scope> {
        match (&new.path, &new.same_as) {
            (Some(path), _) => Some(Scope::image(path)),
            (None, origin) => Some(self.named(origin.as_deref()?).ok()?.unit()),
        }
    }

    /// The scopes of a target's removal.
    pub(super) fn touched(&self, target: &IscsiName) -> Vec<Scope> {
        let inventory = self.inventory();
        let luns = inventory.get(target).into_iter().flat_map(|own| &own.luns);
        let named =
            luns.map(|(number, lun)| Named { target: target.clone(), number: *number, lun: lun.clone() });
        [Scope::Target(target.clone())].into_iter().chain(named.map(|named| named.unit())).collect()
    }

    /// Looks up a target by name; without a name, the only target.
    pub(super) fn target(&self, name: Option<&str>) -> Result<IscsiName, Refusal> {
        let inventory = self.inventory();
        match name {
            Some(name) => {
                let name = parsed::<IscsiName>(name)?;
                let there = inventory.contains_key(&name);
                if there { Ok(name) } else { Err(Refusal::absent(format!("there is no target {name}"))) }
            }
            None => {
                let mut names = inventory.keys();
                match (names.next(), names.next()) {
                    (Some(only), None) => Ok(only.clone()),
                    _ => Err(Refusal::malformed(format!(
                        "{} targets are served: specify one, as TARGET/NUMBER or by name",
                        inventory.len()
                    ))),
                }
            }
        }
    }

    pub(super) fn named(&self, text: &str) -> Result<Named, Refusal> {
        let (target, number) = match text.parse::<u16>() {
            Ok(number) => (self.target(None)?, number),
            Err(_) => {
                let address = parsed::<LunAddress>(text)?;
                (self.target(Some(address.target.as_str()))?, address.number)
            }
        };
        let lun = self.inventory().get(&target).and_then(|own| own.luns.get(&number)).cloned();
        let lun = lun.ok_or_else(|| Refusal::absent(format!("target {target} has no LUN {number}")))?;
        Ok(Named { target, number, lun })
    }

    /// Every LUN that is served, with its name.
    pub(super) fn served(&self) -> Vec<(String, Arc<PreparedLun>)> {
        self.served_where(|_| true)
    }

    /// The served LUNs whose address matches `wanted`.
    pub(super) fn served_where(
        &self,
        wanted: impl Fn(&LunAddress) -> bool,
    ) -> Vec<(String, Arc<PreparedLun>)> {
        let all = self.inventoried().into_iter();
        all.filter(|(own, _)| wanted(own)).map(|(own, lun)| (own.to_string(), lun)).collect()
    }

    /// Every LUN in the inventory.
    pub(super) fn inventoried(&self) -> Vec<(LunAddress, Arc<PreparedLun>)> {
        let inventory = self.inventory();
        let all = inventory.values().flat_map(|target| {
            let at = |number: &u16| LunAddress { target: target.name.clone(), number: *number };
            target.luns.iter().map(move |(number, lun)| (at(number), lun.clone()))
        });
        all.collect()
    }

    /// Checks that no mutual CHAP secret would equal a user's secret once the `new` targets are added or
    /// updated and those in `gone` are removed. `discovery` is the authentication of discovery sessions.
    pub(super) fn check_own_secrets<'a>(
        &self,
        new: impl IntoIterator<Item = (&'a IscsiName, &'a Authentication)>,
        gone: &[IscsiName],
        discovery: &Authentication,
    ) -> Result<(), Refusal> {
        let inventory = self.inventory();
        let mut targets: BTreeMap<_, _> =
            inventory.iter().map(|(name, target)| (name, &target.authentication)).collect();
        targets.retain(|name, _| !gone.contains(name));
        for (name, authentication) in new {
            targets.insert(name, authentication);
        }
        let all = || targets.values().copied().chain([discovery]);
        all().try_for_each(|one| one.check_own_secret(all())).map_err(Refusal::conflict)
    }

    /// Serves a new target with its opened LUNs, if `change` is still valid. [`Self::keep_ports`] must have
    /// been called. On failure the LUNs are closed.
    pub(super) async fn serve_target(
        &self,
        mut target: PreparedTarget,
        sources: Sources,
        opened: BTreeMap<u16, OpenLun>,
        change: Option<&Change<'_>>,
    ) -> Result<(), Refusal> {
        target.luns = opened.iter().map(|(number, lun)| (*number, lun.lun().clone())).collect();
        let name = target.name.clone();
        let adding = async {
            let _one_at_a_time = self.additions.lock().await;
            change.map_or(Ok(()), Change::stands)?;
            for (number, lun) in &opened {
                self.refuse_twin(&name, *number, lun)?;
            }
            self.server.add_restricted_target(target_config(&target), sources).await?;
            self.inventory().insert(name, target);
            self.monitor.wake();
            Ok::<_, Refusal>(())
        };
        let added = adding.await;
        if added.is_err() {
            opened.into_values().for_each(OpenLun::give_up);
        }
        added
    }

    /// Serves an opened LUN, if `change` is still valid. On failure the LUN is closed.
    pub(super) async fn serve_lun(
        &self,
        target: &IscsiName,
        number: u16,
        opened: OpenLun,
        change: Option<&Change<'_>>,
    ) -> Result<Arc<PreparedLun>, Refusal> {
        let lun = opened.lun().clone();
        let config = LunConfig { number, unit: lun.unit.clone() };
        let groups = self.inventory().get(target).map(|own| own.portal_groups.clone()).unwrap_or_default();
        let adding = async {
            self.keep_ports(target, &groups, [&lun])?;
            let _one_at_a_time = self.additions.lock().await;
            change.map_or(Ok(()), Change::stands)?;
            self.refuse_twin(target, number, &opened)?;
            self.server.add_lun(target, config).await?;
            if let Some(own) = self.inventory().get_mut(target) {
                own.luns.insert(number, lun.clone());
            }
            self.monitor.wake();
            Ok(())
        };
        match adding.await {
            Ok(()) => Ok(lun),
            Err(refusal) => {
                opened.give_up();
                Err(refusal)
            }
        }
    }

    /// Checks that `opened` shares no identifier with a LUN that is now served.
    fn refuse_twin(&self, target: &IscsiName, number: u16, opened: &OpenLun) -> Result<(), Refusal> {
        let place = LunAddress { target: target.clone(), number }.to_string();
        Ok(refuse_twin(opened, &place, &self.served())?)
    }

    /// Assigns relative port identifiers to a target's ports and stores them in each LUN's state. Must
    /// precede serving the LUNs.
    pub(super) fn keep_ports<'a>(
        &self,
        target: &IscsiName,
        groups: &PortalGroups,
        luns: impl IntoIterator<Item = &'a Arc<PreparedLun>>,
    ) -> Result<(), Refusal> {
        for lun in luns {
            let known = lun.folder.port_numbers()?;
            let served = self.server.ports_in(target, groups);
            let all = self.server.number_ports(served.clone(), &known)?;
            let mut ports: std::collections::BTreeSet<_> =
                known.iter().map(|(port, _)| port.clone()).collect();
            ports.extend(served);
            let own = all.only(&ports);
            if own != known {
                lun.folder.keep_port_numbers(&own)?;
            }
        }
        Ok(())
    }
}

/// Converts the result of a logout in which all sessions had to end.
///
/// # Errors
/// Fails if sessions remain: their I/O in flight can still reach a medium.
pub(super) fn all_ended(ended: LoggedOut) -> Result<model::SessionsEnded, Refusal> {
    match ended.remaining {
        0 => Ok(sessions_ended(ended)),
        remaining => {
            Err(Refusal::failed(format!("{remaining} sessions have not ended: they are waiting for I/O")))
        }
    }
}

pub(super) fn sessions_ended(ended: LoggedOut) -> model::SessionsEnded {
    let LoggedOut { obeyed, dropped, remaining } = ended;
    model::SessionsEnded { obeyed, dropped, remaining }
}
