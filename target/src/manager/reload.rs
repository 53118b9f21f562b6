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
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::name::IscsiName;
use lunkeep_common::text::escape;

use super::changes::{self, BeginChangeError, Scope};
use super::model;
use super::refusal::ApiError;
use super::state::{Manager, ServedTarget};
use super::targets::all_ended;
use crate::settings::access::AccessRules;
use crate::settings::lun::LunSettings;
use crate::settings::model::{LunSource, ServeSpec, TargetSpec};
use crate::settings::paths::{is_rbd, is_remote, real_name};
use crate::settings::plan::IoChange;
use crate::settings::plan::{Plan, changed_access_settings};
use crate::settings::spec::LunAddress;
use crate::volume::error::PrepareError;
use crate::volume::lun::{FailedLun, FailedLuns, PreparedLun};
use crate::volume::prepare::OpenLun;
use crate::volume::probe;
use crate::volume::rbd::Logins;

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
type Opened = BTreeMap<IscsiName, BTreeMap<u16, OpenLun>>;

/// Joins the reasons, one per line. They are escaped, since file names can contain line breaks.
fn lines(reasons: &[String]) -> String {
    reasons.iter().map(escape).collect::<Vec<_>>().join("\n")
}

impl Manager {
    /// Rereads and applies the configuration.
    pub(crate) async fn reload(self: Arc<Self>, request: model::Reload) -> Result<model::Reloaded, ApiError> {
        self.try_reload(request, None).await?
    }

    /// Reloads only the settings that gateways share, taking them from `group`. The configuration file is not
    /// read.
    pub(super) async fn reload_shared(
        self: &Arc<Self>,
        group: &ServeSpec,
        request: model::Reload,
    ) -> Result<model::Reloaded, ApiError> {
        self.clone().try_reload(request, Some(group)).await?
    }

    /// As [`Self::reload`], but waits for conflicting changes: the sender of a signal cannot be asked to
    /// retry.
    pub(crate) async fn reload_when_possible(self: Arc<Self>) -> Result<model::Reloaded, ApiError> {
        let reload = async {
            loop {
                match self.clone().try_reload(model::Reload::default(), None).await {
                    Err(BeginChangeError::UnderWay(other)) => self.changes.over(&other).await,
                    done => return done?,
                }
            }
        };
        changes::make(reload).await
    }

    async fn try_reload(
        self: Arc<Self>,
        request: model::Reload,
        group: Option<&ServeSpec>,
    ) -> Result<Result<model::Reloaded, ApiError>, BeginChangeError> {
        let _alone = self.changes.begin(vec![Scope::Configuration])?;
        let mut renamed = Vec::new();
        let reading = async {
            let read = self.read_again(group, &mut renamed).await?;
            let images = self.images_touched_by(&read.2).await?;
            Ok((read, images))
        };
        let ((old, new, plan), mut touched) = match reading.await {
            Ok(read) => read,
            Err(refusal) => return Ok(Err(refusal)),
        };
        touched.extend(self.touched_by(&plan));
        let under_way = self.changes.begin(touched)?;
        let mut reloaded = self.put_in_force(request, &old, new, plan).await;
        drop(under_way);
        if let (Ok(report), false) = (&mut reloaded, request.check) {
            if group.is_none() && self.is_behind_group() == Some(true) {
                report
                    .notes
                    .push("the group's configuration is not fully applied here; see `ctl group show`".into());
            }
            let is_renamed = !renamed.is_empty();
            self.show_renames(renamed).await;
            // Record the new names of renamed RBD images in the LUN number history. This also recreates the
            // history if it was deleted.
            if (is_renamed || group.is_none())
                && let Err(refusal) = self.record_all(&self.configuration.active()).await
            {
                report.notes.push(refusal.reason);
            }
            for address in self.failed_origins_first() {
                match self.open_failed(&address).await {
                    Ok(_) => report.added.push(address.to_string()),
                    Err(refusal) => {
                        report.notes.push(format!("LUN {address} is not served: {}", refusal.reason))
                    }
                }
            }
        }
        Ok(reloaded)
    }

    fn failed_origins_first(&self) -> Vec<LunAddress> {
        let (config, mut failed) =
            (self.configuration.current(), Vec::from_iter(self.failed_luns().into_keys()));
        failed.sort_by_key(|address| matches!(config.lun(address), Some(LunSource::SameAs(_))));
        failed
    }

    /// Serves a configured LUN that could not be opened before.
    pub(super) async fn open_failed(&self, address: &LunAddress) -> Result<model::LunChanged, ApiError> {
        let config = self.configuration.current();
        if let Some(image) = config.image(address).filter(|image| !is_remote(&image.path)) {
            probe::check(image, &self.state).map_err(|error| ApiError::conflict(error.to_string()))?;
        }
        let image = config.image(address).map(|image| Scope::image(&image.path));
        let _under_way =
            self.changes.begin([Scope::Lun(address.clone())].into_iter().chain(image).collect())?;
        let serving = async {
            let opened = self.open_configured(address, &config).await?;
            let Some(opened) = opened else { return Ok(()) };
            if let Err(refusal) = self.check_configured(address, opened.lun()).await {
                opened.give_up();
                return Err(refusal);
            }
            self.put(address, &config, Some(opened)).await
        };
        if let Err(refusal) = serving.await {
            self.failed().entry(address.clone()).and_modify(|lun| lun.reason.clone_from(&refusal.reason));
            return Err(refusal);
        }
        self.failed().remove(address);
        if let Some(LunSource::Image(image)) = config.lun(address) {
            self.limit_new(&address.target, address.number, image.io())?;
        }
        Ok(self.named(&address.to_string())?.changed())
    }

    /// The images that the reload `plan` will open, as `Scope`s to lock against concurrent changes.
    async fn images_touched_by(&self, plan: &Plan) -> Result<Vec<Scope>, ApiError> {
        let paths: Vec<_> = images_of(plan).map(|(.., image)| image.path.clone()).collect();
        let finding =
            tokio::task::spawn_blocking(move || paths.iter().map(|path| Scope::image(path)).collect());
        match tokio::time::timeout(CHECK_TIMEOUT, finding).await {
            Ok(found) => found.map_err(|error| ApiError::failed(error.to_string())),
            Err(_) => Err(unchanged(NO_ANSWER.into())),
        }
    }

    /// The targets and LUNs that the reload `plan` affects, as `Scope`s to lock against concurrent changes.
    /// `images_touched_by` does the same for images.
    fn touched_by(&self, plan: &Plan) -> Vec<Scope> {
        let targets = plan.removed_targets.iter().flat_map(|name| self.touched(name));
        let added = plan.added_targets.iter().map(|(name, _)| Scope::Target(name.clone()));
        let changed = plan.changed_targets.iter().map(|(name, _)| Scope::Settings(name.clone()));
        let origins = plan.added_luns.iter().filter_map(|(_, source)| match source {
            LunSource::SameAs(origin) => Some(self.named(&origin.to_string()).ok()?.unit()),
            LunSource::Image(_) => None,
        });
        let luns = plan.removed_luns.iter().chain(plan.added_luns.iter().map(|(lun, _)| lun));
        let luns = luns.chain(plan.updated_luns.iter().map(|(lun, _)| lun));
        let luns = luns.chain(plan.io.iter().filter(|change| change.old.is_some()).map(|change| &change.lun));
        let luns = luns.flat_map(|lun| match self.named(&lun.to_string()) {
            Ok(named) => named.touched(),
            Err(_) => vec![Scope::Lun(lun.clone())],
        });
        targets.chain(added).chain(changed).chain(origins).chain(luns).collect()
    }

    /// Rereads the configuration. Returns the active configuration, the new one and the plan of changes. Sets
    /// `renamed` to the LUNs whose RBD images were renamed.
    async fn read_again(
        self: &Arc<Self>,
        group: Option<&ServeSpec>,
        renamed: &mut Vec<(LunAddress, PathBuf)>,
    ) -> Result<(ServeSpec, ServeSpec, Plan), ApiError> {
        let mut old = self.configuration.current();
        let new = match group {
            Some(group) => old.clone().with_shared(group),
            None => self.read_file(&old).await?,
        };
        *renamed = self.follow_renames(&mut old, &new).await.map_err(|refusal| unchanged(refusal.reason))?;
        let may_update = |lun: &LunAddress, settings: &LunSettings| {
            self.named(&lun.to_string()).is_ok_and(|named| {
                // If the configured LUN was replaced through `ctl`, do not update the replacement in place.
                let is_configured = self.configuration.additions().lun(lun, &named.lun).is_none();
                is_configured && self.may_update(&named, settings).is_ok()
            })
        };
        let mut plan = Plan::between(&old, &new, &may_update).map_err(|restart| {
            unchanged(format!("changing {} requires a restart of the server", restart.join(", ")))
        })?;
        for name in self.configuration.unsettled().iter() {
            let is_changed = plan.changed_targets.iter().any(|(changed, _)| changed == name);
            if let (false, Some(_), Some(spec)) = (is_changed, old.target(name), new.target(name)) {
                plan.changed_targets.push((name.clone(), spec.clone()));
            }
        }
        Ok((old, new, plan))
    }

    async fn read_file(self: &Arc<Self>, active: &ServeSpec) -> Result<ServeSpec, ApiError> {
        let reader = self.clone();
        let reading = tokio::task::spawn_blocking(move || (reader.configuration.read)());
        let read = reading.await.map_err(|error| ApiError::failed(error.to_string()))?;
        let file = self.configuration.named(read.map_err(unchanged)?);
        match &self.configuration.group {
            Some(group) if file.ceph.group == active.ceph.group => {
                group.overlay(file, active).map_err(unchanged)
            }
            _ => Ok(file),
        }
    }

    async fn put_in_force(
        self: &Arc<Self>,
        request: model::Reload,
        old: &ServeSpec,
        mut new: ServeSpec,
        mut plan: Plan,
    ) -> Result<model::Reloaded, ApiError> {
        self.carry_over_unsaved(&mut plan, old);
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
                let numbers = manager.refuse_renumbering(&plan, &new).await;
                numbers.map(|()| broken).map_err(|refusal| ApiError::conflict(escape(refusal.reason)))
            })
        };
        // Spawned so that the timeout fires even if the check blocks on a file.
        let looked = match tokio::time::timeout(CHECK_TIMEOUT, tokio::spawn(looking)).await {
            Ok(looked) => looked.map_err(|error| ApiError::failed(error.to_string()))?,
            Err(_) => Err(ApiError::conflict(NO_ANSWER)),
        };
        let mut broken = leave_out(&mut plan, looked.map_err(|refusal| unchanged(refusal.reason))?);
        let users = plan.changed_targets.iter().chain(&plan.added_targets);
        // Also check these CHAP secrets against the running server's, because targets added by `ctl` survive
        // the reload but are not in the file.
        let users: Vec<_> = users.map(|(name, spec)| (Some(name), &spec.access)).collect();
        let discovery = self.discovery().updated(&old.discovery_access(), &new.discovery_access());
        // Take the `users` lock only if CHAP users may change, because it stays held across the disk I/O
        // below.
        let are_same = users.is_empty() && old.discovery == new.discovery;
        let _users = if are_same { None } else { Some(self.users.lock().await) };
        self.check_own_secrets(users.into_iter().chain([(None, &discovery)]), &plan.removed_targets)
            .map_err(|refusal| unchanged(refusal.reason))?;
        if request.check {
            let mut report = report(&plan, old, &new);
            let note =
                |(lun, failed): (_, FailedLun)| format!("LUN {lun} would not be served: {}", failed.reason);
            report.notes.extend(broken.into_iter().map(note));
            return Ok(report);
        }
        if old.single_path != new.single_path {
            self.record_all(&new).await.map_err(|refusal| unchanged(refusal.reason))?;
        }
        let (opened, failed) = self.open_all(&plan).await.map_err(|mut refusal| {
            refusal.reason.push_str("\nnothing was changed");
            refusal
        })?;
        broken.extend(leave_out(&mut plan, failed));
        let report = model::Reloaded { done: true, ..report(&plan, old, &new) };
        self.apply_server_access(&new, discovery);
        self.configuration.additions().adopt(&plan);
        let applied = self.apply(plan, opened, old, &mut new).await;
        broken.retain(|lun, _| new.lun(lun).is_some());
        self.failed().extend(broken);
        self.configuration.activate(new);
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
        self.set_discovery(discovery);
        self.server.set_single_path(new.single_path.clone());
        let ServeSpec { discovery, discovery_sources, single_path, web, .. } = new.clone();
        self.configuration.activate(ServeSpec {
            discovery,
            discovery_sources,
            single_path,
            web,
            ..self.configuration.current()
        });
    }

    /// Whether `lun` may be added as failed. A working LUN is never replaced by an image that fails to open.
    fn may_fail(&self, lun: &LunAddress, image: &LunSettings) -> bool {
        image.optional && self.named(&lun.to_string()).is_err()
    }

    /// Opens the images of the LUNs that the reload adds, except images that a served LUN still uses. Also
    /// returns the optional LUNs that failed.
    async fn open_all(&self, plan: &Plan) -> Result<(Opened, FailedLuns), ApiError> {
        let mut opened = Opened::new();
        match self.open_into(plan, &mut opened).await {
            Ok(failed) => Ok((opened, failed)),
            Err(refusal) => {
                give_up(opened);
                Err(refusal)
            }
        }
    }

    async fn open_into(&self, plan: &Plan, opened: &mut Opened) -> Result<FailedLuns, ApiError> {
        let mut failed = FailedLuns::new();
        for (name, number, image) in images_of(plan) {
            if self.in_use(image, plan, (name, number))?.is_some() {
                continue;
            }
            let mut served = self.served_where(|own| plan.keeps(own));
            served.extend(opened.iter().flat_map(|(target, luns)| {
                luns.iter().map(move |(number, lun)| (format!("{target}/{number}"), lun.lun().clone()))
            }));
            let mut targets = plan.added_targets.iter().chain(&plan.changed_targets);
            let logins = match targets.find(|(target, _)| target == name) {
                Some((_, spec)) => Logins::new(&spec.access),
                None => self.logins(name)?,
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
        let inventory = self.inventory();
        let luns_of = |(name, target): (&IscsiName, &ServedTarget)| {
            let own = |number: &u16| LunAddress { target: name.clone(), number: *number };
            target.luns.iter().map(|(number, lun)| (own(number), lun.clone())).collect::<Vec<_>>()
        };
        let to = LunAddress { target: to.0.clone(), number: to.1 };
        let mut luns: Vec<_> = inventory.iter().flat_map(luns_of).collect();
        // Check the LUN at `to` first, because it may already serve the image and share it with other
        // targets.
        luns.sort_by_key(|(own, _)| *own != to);
        let mut user = None;
        for (own, lun) in luns {
            let image = lun.image();
            let is_in = image.spec.path == path;
            // Skip LUNs that do not use this image. For an RBD LUN, ignore the original path, because the
            // image may have been renamed.
            if !is_in && (lun.path != path || is_rbd(&path)) {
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
        let (Ok(named), Some(wanted)) = (self.named(&lun.to_string()), config.image(lun)) else {
            return false;
        };
        let path = real_name(&wanted.path);
        named.lun.path == path || named.lun.image().spec.path == path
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
            self.failed().remove(lun);
            // `ctl` may already have removed the LUN.
            let Ok(named) = self.named(&lun.to_string()) else { continue };
            let (was, comes_again) = (self.has(lun, old), self.has(lun, &wanted));
            if fails(lun, self.end_lun(named).await.map(drop)) {
                let stays = self.named(&lun.to_string()).is_ok();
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
            let is_there = || self.inventory().contains_key(name);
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
            if fails(lun, async { self.update(&self.named(&lun.to_string())?, image).await }.await) {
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
                    fails(
                        lun,
                        self.change_io(&IoChange { lun: lun.clone(), old: None, new: before.io() }).await,
                    );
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
                && let (Ok(named), Some(image)) =
                    (self.named(&change.lun.to_string()), new.image(&change.lun))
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
    fn carry_over_unsaved(&self, plan: &mut Plan, old: &ServeSpec) {
        let inventory = self.inventory();
        if old.ceph.group.is_some() {
            // Skip changes to targets that were removed only on this gateway, so that the rest of the group's
            // configuration can still be applied.
            let is_removed = |name: &IscsiName| old.target(name).is_some() && !inventory.contains_key(name);
            plan.changed_targets.retain(|(name, _)| !is_removed(name));
            plan.added_luns.retain(|(lun, _)| !is_removed(&lun.target));
        }
        for (name, new) in &mut plan.changed_targets {
            let (Some(own), Some(old)) = (inventory.get(name), old.target(name)) else { continue };
            new.access = own.access.updated(&old.access, &new.access);
            if old.redirect == new.redirect {
                new.redirect.clone_from(&own.redirect);
            }
            if old.login == new.login {
                new.login.clone_from(&own.login);
            }
        }
    }

    async fn set(&self, name: &IscsiName, spec: &TargetSpec) -> Result<(), ApiError> {
        let is_unsettled = self.configuration.unsettled().contains(name);
        let excluded = self.set_target(name, spec.clone(), is_unsettled).await?;
        all_ended(self.server.end_excluded(excluded, None).await).map(drop)
    }

    async fn add(
        &self,
        name: &IscsiName,
        spec: &TargetSpec,
        mut luns: BTreeMap<u16, OpenLun>,
    ) -> Result<(), ApiError> {
        let logins = Logins::new(&spec.access);
        for (number, source) in &spec.luns {
            if let (LunSource::Image(image), false) = (source, luns.contains_key(number)) {
                match self.open_image((name, &logins), *number, image.clone(), &luns).await {
                    Ok(lun) => drop(luns.insert(*number, lun)),
                    Err(refusal) => {
                        luns.into_values().for_each(OpenLun::give_up);
                        return Err(refusal);
                    }
                }
            }
        }
        let target = ServedTarget::new(name.clone(), spec.clone());
        if let Err(refusal) = self.keep_ports(name, &target.portal_groups, luns.values().map(OpenLun::lun)) {
            luns.into_values().for_each(OpenLun::give_up);
            return Err(refusal);
        }
        self.serve_target(target, luns, None).await
    }

    /// Adds a LUN to an existing target as `config` describes it, using `early` if it is already open.
    async fn put(
        &self,
        lun: &LunAddress,
        config: &ServeSpec,
        early: Option<OpenLun>,
    ) -> Result<(), ApiError> {
        let open = match early {
            None => self.open_configured(lun, config).await?,
            early => early,
        };
        let Some(open) = open else { return Ok(()) };
        self.serve_lun(&lun.target, lun.number, open, None).await.map(drop)
    }

    /// Opens `lun` as `config` describes it. Returns `None` if `ctl` has already added an identical LUN.
    async fn open_configured(
        &self,
        lun: &LunAddress,
        config: &ServeSpec,
    ) -> Result<Option<OpenLun>, ApiError> {
        let (target, others) = (&lun.target, BTreeMap::new());
        Ok(Some(match config.lun(lun) {
            _ if self.named(&lun.to_string()).is_ok() => return Ok(None),
            Some(LunSource::Image(image)) => {
                self.open_image((target, &self.logins(target)?), lun.number, image.clone(), &others).await?
            }
            Some(LunSource::SameAs(origin)) if self.has(origin, config) => {
                self.open_same(target, &origin.to_string(), &others)?
            }
            _ => {
                return Err(ApiError::conflict(
                    "the LUN named in `same_as` is not served or has a different image",
                ));
            }
        }))
    }
}

fn unchanged(reason: String) -> ApiError {
    ApiError::conflict(format!("{reason}\nnothing was changed"))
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
    opened.into_values().flat_map(BTreeMap::into_values).for_each(OpenLun::give_up);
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
