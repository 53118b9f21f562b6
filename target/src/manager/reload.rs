//! Rereads the configuration and applies the differences from the active one.
//!
//! New images are opened first, so that nothing is changed if one cannot be served, unless it is
//! optional. An image that moves between LUNs is opened once the old LUN has released it.
//!
//! Changes made by `ctl` stay, unless the configuration of the same LUN or target has changed too. A LUN or
//! target added by `ctl` is never replaced: the operator must remove it first.
//!
//! The reload locks the targets, LUNs and images that differ before it inspects them. Meanwhile `ctl` can
//! change all others.

mod check;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::name::IscsiName;
use lunkeep_common::text::escape;

use super::changes::{self, BeginChangeError, Scope};
use super::connections::all_ended;
use super::gateway::renames;
use super::gateway::rollout::Rollout;
use super::inventory::DiskId;
use super::model;
use super::refusal::ApiError;
use super::state::Manager;
use super::temporary;
use crate::server::SessionPolicy;
use crate::settings::access::AccessRules;
use crate::settings::lun::{Effect, LunSettings};
use crate::settings::model::{LunSource, ServeSpec, TargetSpec};
use crate::settings::paths::{is_rbd, is_remote, real_name};
use crate::settings::plan::{IoChange, Plan, changed_access_settings};
use crate::settings::spec::LunAddress;
use crate::tasks;
use crate::volume::error::PrepareError;
use crate::volume::lun::{FailedLun, FailedLuns, PreparedLun, PreparedTarget};
use crate::volume::open::PendingLun;
use crate::volume::open::probe;
use crate::volume::open::rbd::Logins;

/// Time allowed for checking the images of a new configuration: there may be many, and a disk may hang.
const CHECK_TIMEOUT: Duration = Duration::from_secs(120);

/// The error message when checking the images times out.
const NO_ANSWER: &str = "the storage of a new or changed image does not respond";

/// How an existing LUN uses an image that is to be served.
enum Use {
    /// The image is the LUN's loaded medium.
    Medium(Arc<PreparedLun>),
    /// The LUN was created with this image and still uses its state directory, but has another medium loaded.
    State(Arc<PreparedLun>),
}

/// LUNs that are open for the new configuration and not yet served.
type Opened = BTreeMap<IscsiName, BTreeMap<u16, PendingLun>>;

/// Joins the reasons, one per line. They are escaped, since file names can contain line breaks.
fn lines(reasons: &[String]) -> String {
    reasons.iter().map(escape).collect::<Vec<_>>().join("\n")
}

/// Why a reload failed.
pub(super) enum ReloadError {
    Busy(BeginChangeError),
    /// It was refused, and the message must say that nothing was changed.
    Unchanged(ApiError),
    Other(ApiError),
}

impl ReloadError {
    /// The error without the assurance that nothing was changed.
    pub(super) fn cause(self) -> ApiError {
        match self {
            Self::Busy(error) => error.into(),
            Self::Unchanged(error) | Self::Other(error) => error,
        }
    }
}

impl From<ApiError> for ReloadError {
    fn from(error: ApiError) -> Self {
        Self::Other(error)
    }
}

impl From<ReloadError> for ApiError {
    fn from(error: ReloadError) -> Self {
        let outcome = if matches!(error, ReloadError::Unchanged(_)) { "\nnothing was changed" } else { "" };
        let Self { status, reason } = error.cause();
        Self { status, reason: reason + outcome }
    }
}

impl Manager {
    /// Rereads and applies the configuration.
    pub(crate) async fn reload(self: Arc<Self>, request: model::Reload) -> Result<model::Reloaded, ApiError> {
        Ok(self.try_reload(None, request).await?)
    }

    /// As [`Self::reload`], but waits for conflicting changes: the sender of a signal cannot be asked to
    /// retry.
    pub(crate) async fn reload_when_possible(self: Arc<Self>) -> Result<model::Reloaded, ApiError> {
        let reload = async {
            loop {
                match self.try_reload(None, model::Reload::default()).await {
                    Err(ReloadError::Busy(BeginChangeError::UnderWay(other))) => {
                        self.changes.over(&other).await
                    }
                    done => return Ok(done?),
                }
            }
        };
        changes::make(reload).await
    }

    /// With `group`, reloads only the settings that gateways share, taking them from there instead of the file.
    pub(super) async fn try_reload(
        self: &Arc<Self>,
        group: Option<&ServeSpec>,
        request: model::Reload,
    ) -> Result<model::Reloaded, ReloadError> {
        let _alone = self.changes.begin(vec![Scope::Configuration]).map_err(ReloadError::Busy)?;
        let file = self.configuration.file.lock().await;
        let (active, mut old) = (self.configuration.active(), self.configuration.current());
        let new = match group {
            Some(group) => old.clone().with_shared(group),
            None => self.read_file(&old).await?,
        };
        drop(file);
        let renamed = renames::follow(&self.inventory, &mut old, &new).await.map_err(unchanged)?;
        let plan = self.plan(&old, &new)?;
        let mut touched = images_touched_by(&plan).await?;
        touched.extend(self.touched_by(&plan));
        let under_way = self.changes.begin(touched).map_err(ReloadError::Busy)?;
        let mut report = self.put_in_force(request, (&active, &old), new, plan).await?;
        drop(under_way);
        if request.check {
            return Ok(report);
        }
        self.keep_closed(&old).await?;
        if group.is_none() && self.rollout.as_ref().is_some_and(Rollout::is_behind) {
            let note = "the group's configuration is not fully applied here; see `ctl group show`";
            report.notes.push(note.into());
        }
        let is_renamed = !renamed.is_empty();
        renames::show(&self.inventory, renamed).await;
        // Record the new names of renamed RBD images in the LUN number history. This also recreates the
        // history if it was deleted.
        if (is_renamed || group.is_none())
            && let Err(refusal) = self.history.record_all(&self.configuration.active()).await
        {
            report.notes.push(refusal.reason);
        }
        let config = self.configuration.current();
        let mut failed = Vec::from_iter(self.inventory.failed_luns().into_keys());
        failed.sort_by_key(|address| matches!(config.lun(address), Some(LunSource::SameAs(_))));
        for address in failed {
            match self.open_failed(&address).await {
                Ok(_) => report.added.push(address.to_string()),
                Err(refusal) => report.notes.push(format!("LUN {address} is not served: {}", refusal.reason)),
            }
        }
        Ok(report)
    }

    /// Serves a configured LUN that could not be opened before.
    pub(super) async fn open_failed(&self, address: &LunAddress) -> Result<model::LunChanged, ApiError> {
        let config = self.configuration.current();
        if let Some(image) = config.image(address).filter(|image| !is_remote(&image.path)) {
            probe::check(image).map_err(ApiError::conflict)?;
        }
        let image = config.image(address).map(|image| Scope::image(&image.path));
        let _under_way =
            self.changes.begin([Scope::Lun(address.clone())].into_iter().chain(image).collect())?;
        let serving = async {
            let opened = self.open_configured(address, &config).await?;
            let Some(opened) = opened else { return Ok(()) };
            if let Err(refusal) = self.numbers.check_configured(address, DiskId::of(opened.lun())).await {
                opened.give_up();
                return Err(refusal);
            }
            self.put(address, &config, Some(opened)).await
        };
        if let Err(refusal) = serving.await {
            let mut failed = self.inventory.failed();
            failed.entry(address.clone()).and_modify(|lun| lun.reason.clone_from(&refusal.reason));
            return Err(refusal);
        }
        self.inventory.failed().remove(address);
        if let Some(LunSource::Image(image)) = config.lun(address) {
            self.inventory.limit_new(&address.target, address.number, image.io())?;
        }
        Ok(self.inventory.at(address)?.changed())
    }

    /// The targets and LUNs that the reload `plan` affects, as `Scope`s to lock against concurrent changes.
    /// `images_touched_by` does the same for images.
    fn touched_by(&self, plan: &Plan) -> Vec<Scope> {
        let targets = plan.removed_targets.iter().flat_map(|name| self.inventory.touched(name));
        let added = plan.added_targets.iter().map(|(name, _)| Scope::Target(name.clone()));
        let changed = plan.changed_targets.iter().map(|(name, _)| Scope::Settings(name.clone()));
        let origins = plan.added_luns.iter().filter_map(|(_, source)| match source {
            LunSource::SameAs(origin) => Some(self.inventory.at(origin).ok()?.unit()),
            LunSource::Image(_) => None,
        });
        let luns = plan.removed_luns.iter().chain(plan.added_luns.iter().map(|(lun, _)| lun));
        let luns = luns.chain(plan.updated_luns.iter().map(|(lun, _)| lun));
        let luns = luns.chain(plan.io.iter().filter(|change| change.old.is_some()).map(|change| &change.lun));
        let luns = luns.flat_map(|lun| match self.inventory.at(lun) {
            Ok(named) => named.touched(),
            Err(_) => vec![Scope::Lun(lun.clone())],
        });
        targets.chain(added).chain(changed).chain(origins).chain(luns).collect()
    }

    fn plan(&self, old: &ServeSpec, new: &ServeSpec) -> Result<Plan, ReloadError> {
        let may_update = |lun: &LunAddress, settings: &LunSettings| {
            self.inventory.at(lun).is_ok_and(|named| {
                // If the configured LUN was replaced through `ctl`, do not update the replacement in place.
                let is_configured = self.configuration.additions().lun(lun, &named.lun).is_none();
                is_configured && self.may_update(&named, settings).is_ok()
            })
        };
        let mut plan = Plan::between(old, new, &may_update).map_err(|restart| {
            unchanged(format!("changing {} requires a restart of the server", restart.join(", ")))
        })?;
        let mut unsettled = self.configuration.unsettled().clone();
        // The unsaved grants of a removed LUN go with it.
        let has_unsaved = |name: &IscsiName| self.inventory.access(Some(name)).ok() != old.access(Some(name));
        unsettled.extend(plan.removed_luns.iter().map(|lun| lun.target.clone()).filter(has_unsaved));
        for name in &unsettled {
            let is_changed = plan.changed_targets.iter().any(|(changed, _)| changed == name);
            if let (false, Some(_), Some(spec)) = (is_changed, old.target(name), new.target(name)) {
                plan.changed_targets.push((name.clone(), spec.clone()));
            }
        }
        Ok(plan)
    }

    async fn read_file(&self, active: &ServeSpec) -> Result<ServeSpec, ReloadError> {
        let configuration = self.configuration.clone();
        let read = tasks::spawn_blocking(move || (configuration.read)()).await.map_err(ApiError::from)?;
        let file = self.configuration.named(read.map_err(unchanged)?);
        match &self.rollout {
            Some(Rollout { store, .. }) if file.ceph.group == active.ceph.group => {
                store.overlay(file, active).map_err(unchanged)
            }
            _ => Ok(file),
        }
    }

    async fn put_in_force(
        self: &Arc<Self>,
        request: model::Reload,
        (active, old): (&ServeSpec, &ServeSpec),
        mut new: ServeSpec,
        mut plan: Plan,
    ) -> Result<model::Reloaded, ReloadError> {
        self.carry_over_unsaved(&mut plan, old, &new);
        plan.io.iter().try_for_each(|change| self.check_io(change)).map_err(unchanged)?;
        let looking = {
            let (manager, mut plan, new) = (self.clone(), plan.clone(), new.clone());
            changes::make(async move {
                let broken = manager.check_planned_images(&plan, &new).await?;
                if request.force {
                    return Ok(broken);
                }
                // In a gateway group, exclude LUNs that cannot be opened from the check for reused LUN
                // numbers, since their identity is unknown. `open_failed` checks them later.
                broken.keys().filter(|_| new.ceph.group.is_some()).for_each(|lun| drop(plan.leave_out(lun)));
                let numbers = manager.numbers.check_reload(&plan, &new).await;
                numbers.map(|()| broken).map_err(|refusal| ApiError::conflict(escape(refusal.reason)))
            })
        };
        // Spawned so that the timeout fires even if the check blocks on a file.
        let looked = match tokio::time::timeout(CHECK_TIMEOUT, tasks::spawn(looking)).await {
            Ok(looked) => looked.map_err(ApiError::from)?,
            Err(_) => Err(ApiError::conflict(NO_ANSWER)),
        };
        let mut broken = leave_out(&mut plan, looked.map_err(unchanged)?);
        let users = plan.changed_targets.iter().chain(&plan.added_targets);
        // Also check these CHAP secrets against the running server's, because targets added by `ctl` survive
        // the reload but are not in the file.
        let users: Vec<_> = users.map(|(name, spec)| (Some(name), &spec.access)).collect();
        let discovery = self.inventory.discovery().updated(&old.discovery_access(), &new.discovery_access());
        // Take the `users` lock only if CHAP users may change, because it stays held across the disk I/O
        // below.
        let are_same = users.is_empty() && old.discovery == new.discovery;
        let _users = if are_same { None } else { Some(self.users.lock().await) };
        self.inventory
            .check_own_secrets(users.into_iter().chain([(None, &discovery)]), &plan.removed_targets)
            .map_err(unchanged)?;
        if request.check {
            let mut report = report(&plan, old, &new);
            let note =
                |(lun, failed): (_, FailedLun)| format!("LUN {lun} would not be served: {}", failed.reason);
            report.notes.extend(broken.into_iter().map(note));
            return Ok(report);
        }
        if old.single_path != new.single_path {
            self.history.record_all(&new).await.map_err(unchanged)?;
        }
        let mut opened = Opened::new();
        let failed = match self.open_into(&plan, &mut opened).await {
            Ok(failed) => failed,
            Err(refusal) => {
                give_up(opened);
                return Err(ReloadError::Unchanged(refusal));
            }
        };
        broken.extend(leave_out(&mut plan, failed));
        let report = model::Reloaded { done: true, ..report(&plan, old, &new) };
        self.apply_server_access(&new, discovery);
        self.configuration.additions().adopt(&plan);
        let applied = self.apply(plan, opened, old, &mut new).await;
        broken.retain(|lun, _| new.lun(lun).is_some());
        self.inventory.failed().extend(broken);
        self.configuration.change(|now| {
            // Keep what other requests have saved since the file was read.
            temporary::merge(active, now, &mut new);
            *now = new;
        });
        applied?;
        tracing::info!(
            added = report.added.len(),
            removed = report.removed.len(),
            changed = report.changed.len(),
            "configuration reloaded"
        );
        Ok(report)
    }

    /// Applies the new discovery authentication, address lists and web token.
    fn apply_server_access(&self, new: &ServeSpec, discovery: AccessRules) {
        self.inventory.set_discovery(discovery);
        self.server.set_single_path(new.single_path.clone());
        let ServeSpec { discovery, discovery_sources, single_path, web, .. } = new.clone();
        self.configuration
            .change(|old| *old = ServeSpec { discovery, discovery_sources, single_path, web, ..old.clone() });
    }

    /// Whether `lun` may be added as failed. A working LUN is never replaced by an image that fails to open.
    fn may_fail(&self, lun: &LunAddress, image: &LunSettings) -> bool {
        image.optional && self.inventory.at(lun).is_err()
    }

    /// Opens the images of the LUNs that the reload adds, except images that a served LUN still uses. Returns
    /// the optional LUNs that failed.
    async fn open_into(&self, plan: &Plan, opened: &mut Opened) -> Result<FailedLuns, ApiError> {
        let mut failed = FailedLuns::new();
        for (name, number, image) in images_of(plan) {
            if self.in_use(image, plan, (name, number))?.is_some() {
                continue;
            }
            let mut served = self.inventory.served_where(|own| plan.keeps(own));
            served.extend(opened.iter().flat_map(|(target, luns)| {
                luns.iter().map(move |(number, lun)| (format!("{target}/{number}"), lun.lun().clone()))
            }));
            let mut targets = plan.added_targets.iter().chain(&plan.changed_targets);
            let logins = match targets.find(|(target, _)| target == name) {
                Some((_, spec)) => Logins::new(&spec.access),
                None => self.inventory.logins(name)?,
            };
            let address = LunAddress { target: name.clone(), number };
            match self.open_unique_image((name, &logins), number, image.clone(), served).await {
                Ok(lun) => drop(opened.entry(name.clone()).or_default().insert(number, lun)),
                Err(error) if self.may_fail(&address, image) => {
                    failed.insert(address, FailedLun::new(image, &error.reason));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(failed)
    }

    /// Finds out whether and how a served LUN already uses the image `wanted.path`, which the reload will
    /// serve at the address `to`. Only the LUN now at `to`, or a LUN that the reload removes, may be using
    /// the image.
    ///
    /// # Errors
    /// Fails if the image is used by another LUN that the plan keeps.
    fn in_use(
        &self,
        wanted: &LunSettings,
        plan: &Plan,
        to: (&IscsiName, u16),
    ) -> Result<Option<Use>, ApiError> {
        let path = real_name(&wanted.path);

        let to = LunAddress { target: to.0.clone(), number: to.1 };
        let mut luns = self.inventory.luns();
        // Check the LUN at `to` first, because it may already serve the image and share it with other
        // targets.
        luns.sort_by_key(|(own, _)| *own != to);
        let mut user = None;
        for (own, lun) in luns {
            if own != to && plan.keeps(&own) && wanted.may_share_image() && lun.may_share_image() {
                continue;
            }
            let image = lun.image();
            let is_in = image.spec.path == path;
            // Skip LUNs that do not use this image. For an RBD LUN, ignore the original path, because the
            // image may have been renamed.
            if !is_in && (*lun.path != path || is_rbd(&path)) {
                continue;
            }
            let found = if is_in { Use::Medium(lun.clone()) } else { Use::State(lun.clone()) };
            let (is_it, stays) = (own == to, plan.keeps(&own));
            if is_it && stays {
                return Ok(Some(found));
            }
            if is_in && image.file.is_none() && !is_remote(&lun.path) && !is_it {
                continue;
            }
            user = Some(found);
            if stays {
                let (first, second) = (own.to_string(), to.to_string());
                return Err(PrepareError::SameImage { path, first, second }.into());
            }
        }
        Ok(user)
    }

    /// Whether the served `lun` uses the image that `config` specifies for it, either as the image that it
    /// was created with or as its loaded medium.
    fn has(&self, lun: &LunAddress, config: &ServeSpec) -> bool {
        let (Ok(named), Some(wanted)) = (self.inventory.at(lun), config.image(lun)) else {
            return false;
        };
        let path = real_name(&wanted.path);
        *named.lun.path == path || named.lun.image().spec.path == path
    }

    /// Applies the plan, continuing after errors. Updates `new` to what was actually applied.
    async fn apply(
        &self,
        mut plan: Plan,
        mut opened: Opened,
        old: &ServeSpec,
        new: &mut ServeSpec,
    ) -> Result<(), ApiError> {
        let (wanted, mut gone) = (new.clone(), Vec::new());
        let mut failed = Vec::new();
        let mut fails = |what: &(dyn Display + Sync), done: Result<(), ApiError>| {
            let refusal = done.err();
            failed.extend(refusal.as_ref().map(|refusal| format!("{what}: {}", refusal.reason)));
            refusal.is_some()
        };
        for lun in &plan.removed_luns {
            self.inventory.failed().remove(lun);
            // `ctl` may already have removed the LUN.
            let Ok(named) = self.inventory.at(lun) else { continue };
            let (was, comes_again) = (self.has(lun, old), self.has(lun, &wanted));
            if fails(lun, self.end_lun(named).await.map(drop)) {
                let stays = self.inventory.at(lun).is_ok();
                // Removing the old LUN failed. Do not add its replacement if the old LUN is still served, or
                // if both use the same image, which is still open or may lack the last writes.
                if stays || comes_again {
                    plan.added_luns.retain(|(added, _)| added != lun);
                    new.put_lun(lun, old.lun(lun).filter(|_| stays).cloned());
                }
            } else if was {
                gone.push(lun);
            }
        }
        for name in &plan.removed_targets {
            let is_there = || self.inventory.has_target(name);
            if is_there() && fails(name, self.end_target(name, None).await.map(drop)) && is_there() {
                new.targets.extend(old.target(name).cloned());
            }
        }
        for (name, spec) in &plan.changed_targets {
            if fails(name, self.set(name, spec).await) {
                self.configuration.unsettled().insert(name.clone());
            } else {
                self.configuration.unsettled().remove(name);
            }
        }
        for (lun, image) in &plan.updated_luns {
            if fails(lun, async { self.update(&self.inventory.at(lun)?, image).await }.await) {
                new.put_lun(lun, old.lun(lun).cloned());
            }
        }
        for (name, spec) in &plan.added_targets {
            let luns = opened.remove(name).unwrap_or_default();
            if fails(name, self.add(name, spec, luns).await) {
                new.targets.retain(|target| target.name.as_ref() != Some(name));
            }
        }
        for (lun, _) in &plan.added_luns {
            let early = opened.get_mut(&lun.target).and_then(|luns| luns.remove(&lun.number));
            let Err(mut refusal) = self.put(lun, &wanted, early).await else { continue };
            let is_back = gone.contains(&lun) && self.put(lun, old, None).await.is_ok();
            if is_back {
                refusal.reason.push_str("; it is served as before");
                plan.io.retain(|change| change.lun != *lun);
                if let Some(LunSource::Image(before)) = old.lun(lun) {
                    let change = IoChange { lun: lun.clone(), old: None, new: before.io() };
                    fails(lun, self.change_io(&change).await);
                }
            }
            new.put_lun(lun, old.lun(lun).filter(|_| is_back).cloned());
            fails(lun, Err(refusal));
        }
        give_up(opened);
        for change in &plan.io {
            // Skip the change if the LUN could not be added, or `ctl` has removed or replaced it.
            if self.has(&change.lun, &wanted)
                && fails(&change.lun, self.change_io(change).await)
                && let (Ok(named), Some(image)) = (self.inventory.at(&change.lun), new.image(&change.lun))
            {
                // Record the cache mode actually in use, so that the next reload retries the change.
                let actual = LunSettings { cache: named.lun.cache(), ..image.clone() };
                new.put_lun(&change.lun, Some(LunSource::Image(actual)));
            }
        }
        if failed.is_empty() {
            return Ok(());
        }
        Err(ApiError::failed(format!(
            "the configuration was applied except for the following; fix it and reload again:\n{}",
            lines(&failed)
        )))
    }

    /// Adjusts the reload `plan` to preserve unsaved target settings made with `ctl`, except settings that
    /// the new configuration also changes.
    fn carry_over_unsaved(&self, plan: &mut Plan, old: &ServeSpec, new: &ServeSpec) {
        let gone: Vec<_> = plan.removed_luns.iter().filter(|lun| !self.has(lun, new)).collect();
        for (lun, new) in &mut plan.updated_luns {
            let (Ok(named), Some(old)) = (self.inventory.at(lun), old.image(lun)) else { continue };
            if let Some(own) = self.configuration.additions().options_of(&named.lun) {
                *new =
                    new.with_options(own, |it| it.effect == Effect::Update && (it.get)(old) == (it.get)(new));
            }
        }
        let inventory = self.inventory.targets();
        if old.ceph.group.is_some() {
            // Skip changes to targets that were removed only on this gateway, so that the rest of the group's
            // configuration can still be applied.
            let is_removed = |name: &IscsiName| old.target(name).is_some() && !inventory.contains_key(name);
            plan.changed_targets.retain(|(name, _)| !is_removed(name));
            plan.added_luns.retain(|(lun, _)| !is_removed(&lun.target));
        }
        for (name, new) in &mut plan.changed_targets {
            let (Some(own), Some(old)) = (inventory.get(name), old.target(name)) else { continue };
            let mut access = own.access.clone();
            let numbers = Vec::from_iter(gone.iter().filter(|lun| lun.target == *name).map(|lun| lun.number));
            access.remove_unsaved_grants(&old.access, &numbers, &Vec::from_iter(own.luns.keys().copied()));
            new.access = access.updated(&old.access, &new.access);
            if old.redirect == new.redirect {
                new.redirect.clone_from(&own.redirect);
            }
            if old.login == new.login {
                new.login.clone_from(&own.login);
            }
        }
    }

    async fn set(&self, name: &IscsiName, spec: &TargetSpec) -> Result<(), ApiError> {
        let excluded = self.set_target(name, spec.clone(), SessionPolicy::Update).await?;
        all_ended(self.server.end_excluded(excluded, None).await).map(drop)
    }

    async fn add(
        &self,
        name: &IscsiName,
        spec: &TargetSpec,
        mut luns: BTreeMap<u16, PendingLun>,
    ) -> Result<(), ApiError> {
        let logins = Logins::new(&spec.access);
        let opening = async {
            for (number, image) in spec.images() {
                if !luns.contains_key(&number) {
                    let lun = self.open_image((name, &logins), number, image.clone(), &luns).await?;
                    luns.insert(number, lun);
                }
            }
            self.keep_ports(name, &spec.portal_groups, luns.values().map(PendingLun::lun))
        };
        if let Err(refusal) = opening.await {
            luns.into_values().for_each(PendingLun::give_up);
            return Err(refusal);
        }
        self.serve_target(PreparedTarget::new(name.clone(), spec.clone()), luns, None).await
    }

    /// Adds a LUN to an existing target as `config` describes it, using `early` if it is already open.
    async fn put(
        &self,
        lun: &LunAddress,
        config: &ServeSpec,
        early: Option<PendingLun>,
    ) -> Result<(), ApiError> {
        let open = match early {
            None => self.open_configured(lun, config).await?,
            early => early,
        };
        let Some(open) = open else { return Ok(()) };
        self.serve_lun(&lun.target, lun.number, open).await
    }

    /// Opens `lun` as `config` describes it. Returns `None` if `ctl` has already added an identical LUN.
    async fn open_configured(
        &self,
        lun: &LunAddress,
        config: &ServeSpec,
    ) -> Result<Option<PendingLun>, ApiError> {
        let (target, others) = (&lun.target, BTreeMap::new());
        Ok(Some(match config.lun(lun) {
            _ if self.inventory.at(lun).is_ok() => return Ok(None),
            Some(LunSource::Image(image)) => {
                self.open_image((target, &self.inventory.logins(target)?), lun.number, image.clone(), &others)
                    .await?
            }
            Some(LunSource::SameAs(origin)) if self.has(origin, config) => {
                self.open_same(&origin.to_string())?
            }
            _ => {
                return Err(ApiError::conflict(
                    "the LUN named in `same_as` is not served or has a different image",
                ));
            }
        }))
    }
}

fn unchanged(reason: impl ToString) -> ReloadError {
    ReloadError::Unchanged(ApiError::conflict(reason))
}

/// The images that the reload `plan` will open, as `Scope`s to lock against concurrent changes.
async fn images_touched_by(plan: &Plan) -> Result<Vec<Scope>, ReloadError> {
    let paths: Vec<_> = images_of(plan).map(|(.., image)| image.path.clone()).collect();
    let finding = tasks::spawn_blocking(move || paths.iter().map(|path| Scope::image(path)).collect());
    match tokio::time::timeout(CHECK_TIMEOUT, finding).await {
        Ok(found) => Ok(found.map_err(ApiError::from)?),
        Err(_) => Err(unchanged(NO_ANSWER)),
    }
}

fn images_of(plan: &Plan) -> impl Iterator<Item = (&IscsiName, u16, &LunSettings)> {
    let of_targets = plan
        .added_targets
        .iter()
        .flat_map(|(name, spec)| spec.luns.iter().map(move |(number, source)| (name, *number, source)));
    let of_luns = plan.added_luns.iter().map(|(lun, source)| (&lun.target, lun.number, source));
    of_targets.chain(of_luns).filter_map(|(name, number, source)| match source {
        LunSource::Image(image) => Some((name, number, image)),
        LunSource::SameAs(_) => None,
    })
}

fn give_up(opened: Opened) {
    opened.into_values().flat_map(BTreeMap::into_values).for_each(PendingLun::give_up);
}

/// Drops the `failed` LUNs from `plan`. Returns them together with the LUNs that are `same_as` them.
fn leave_out(plan: &mut Plan, failed: FailedLuns) -> FailedLuns {
    let mut all = FailedLuns::new();
    for (lun, failed) in failed {
        all.extend(plan.leave_out(&lun).into_iter().map(|lun| (lun, failed.clone())));
    }
    all
}

fn report(plan: &Plan, old: &ServeSpec, new: &ServeSpec) -> model::Reloaded {
    let mut report = model::Reloaded { notes: new.notes.clone(), ..model::Reloaded::default() };
    report.removed.extend(plan.removed_targets.iter().map(ToString::to_string));
    report.removed.extend(plan.removed_luns.iter().map(ToString::to_string));
    report.changed.extend(plan.changed_targets.iter().map(|(name, _)| name.to_string()));
    let io = plan.io.iter().filter(|io| io.old.is_some()).map(|io| &io.lun);
    let luns: BTreeSet<_> = io.chain(plan.updated_luns.iter().map(|(lun, _)| lun)).collect();
    report.changed.extend(luns.iter().map(ToString::to_string));
    report.changed.extend(changed_access_settings(old, new).map(String::from));
    report.added.extend(plan.added_targets.iter().map(|(name, _)| name.to_string()));
    report.added.extend(plan.added_luns.iter().map(|(lun, _)| lun.to_string()));
    report
}
