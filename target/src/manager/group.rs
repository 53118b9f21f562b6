//! One configuration for a group of gateways.
//!
//! A change is checked here, stored in Ceph, and then applied by every gateway as a reload. Each applies the
//! access rules and removals first, so that an image which it cannot open does not delay a revocation.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lunkeep_common::name::IscsiName;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::changes::{self, Scope};
use super::membership::{
    Group, POLL, blocking, lock, luns_of, refuse_no_targets, require_configured, settings_of, stored_of,
};
use super::model;
use super::refusal::ApiError;
use super::state::Manager;
use super::temporary::Temporary;
use crate::gateway::group::{GroupStore, Head, LunPlace, Report, Revision};
use crate::gateway::{GatewayError, GatewayLun, offline};
use crate::settings::access::AccessRules;
use crate::settings::group::{Stored, VERSION_LINE};
use crate::settings::lun::LunSettings;
use crate::settings::model::{LunSource, ServeSpec};
use crate::settings::spec::LunAddress;
use crate::volume::lun::{PreparedLun, gateway_of};
use crate::volume::parallel::parallel_map;

/// Part of the error message for a change that is stored, but not in force on all gateways. Callers match on
/// this text.
pub(crate) const STORED: &str = "is stored, and the gateways keep trying to apply it";
/// Appended to the error message when a change could neither be stored for the group nor undone locally.
pub(super) const LOCAL: &str = "the change is in force on this gateway only; repeat it with `ctl save`";
pub(super) const UNDONE: &str = "the change was undone";
/// A gateway counts as running if it writes a progress report within this time.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a change waits for the other gateways.
const APPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of retries that each gateway gets to apply a configuration change before the change is reported as
/// failed. Retries are needed because a replaced LUN can be opened only after the other gateways have closed
/// it.
const RETRIES: u32 = 2;
/// Number of one-second retries after failing to apply a configuration version. Later retries are further
/// apart.
const QUICK_RETRIES_MAX: u32 = 60;
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(30);

/// The configuration that a group of gateways shares.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct GroupConfiguration {
    /// Configuration version, which increases with each change; 0 if no configuration is stored yet.
    pub(crate) version: u64,
    /// The configuration as TOML, without secrets.
    pub(crate) text: String,
    /// The gateways that have reported their progress in applying the configuration, sorted by name.
    pub(crate) gateways: Vec<GroupMember>,
}

/// A gateway's last reported progress in applying the group's configuration.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct GroupMember {
    /// Gateway name.
    pub(crate) name: String,
    /// The latest configuration version that the gateway has fully applied.
    pub(crate) version: u64,
    /// The error, if the gateway's last attempt to apply the configuration failed.
    pub(crate) error: Option<String>,
}

/// A new configuration for the group.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ApplyGroup {
    /// Absolute path of a configuration file on the server. Its targets, `[discovery]` and `single_path` are used.
    pub(crate) file: PathBuf,
    /// Only show what would change.
    #[serde(default)]
    pub(crate) check: bool,
    /// Allow reusing LUN numbers for different disks, and removing LUNs whose gateways cannot be checked.
    #[serde(default)]
    pub(crate) force: bool,
}

/// Progress in blocklisting the gateways that have an outdated configuration, ordered from best to worst.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Fencing {
    Done,
    Pending,
    /// Retrying will not help, for the given reason.
    Impossible(String),
}

impl Manager {
    fn own_group(&self) -> Result<&Group, ApiError> {
        let none = || ApiError::conflict("this server has its own configuration; set `group` to share one");
        self.configuration.group.as_deref().ok_or_else(none)
    }

    /// Whether this gateway has failed to apply its group's configuration. `None` without a group.
    pub(super) fn is_behind_group(&self) -> Option<bool> {
        self.configuration.group.as_ref().map(|group| lock(&group.report).error.is_some())
    }

    pub(crate) fn in_group(mut self, group: Option<Group>) -> Self {
        self.configuration.group = group.map(Arc::new);
        self
    }

    /// Applies each new version of the group's configuration.
    pub(crate) async fn follow_group(self: Arc<Self>) {
        let Some(group) = self.configuration.group.clone() else { return };
        let Report { applied, id, .. } = lock(&group.report).clone();
        let (sender, mut versions) = watch::channel(Head { version: applied, id });
        let following = async {
            loop {
                let (Head { version, id }, report) =
                    (*versions.borrow_and_update(), lock(&group.report).clone());
                let mut pause = RETRY_PAUSE_MAX;
                // Read the whole configuration object from Ceph to detect damage, since polling reads only
                // its attributes. If the object is damaged, `apply_revision` reports the error.
                let is_damaged = group
                    .call(|store| Ok(matches!(store.read_without_secrets(), Err(GatewayError::Refused(_)))));
                if id != report.id || report.error.is_some() || is_damaged.await.unwrap_or(false) {
                    let result = changes::make(self.apply_revision(&group)).await;
                    let failures =
                        if report.tried == version { report.failures.saturating_add(1) } else { 1 };
                    *lock(&group.report) = match result {
                        Ok(applied) => Report::of_applied(applied),
                        Err(ApiError { reason, .. }) => {
                            let reason = reason.trim_end_matches("\nnothing was changed").replace('\n', " ");
                            if report.error.as_ref() != Some(&reason) {
                                tracing::error!(version, %reason, "the group's configuration was not fully applied");
                            }
                            if failures < QUICK_RETRIES_MAX {
                                pause = Duration::from_secs(1);
                            }
                            Report { tried: version, failures, error: Some(reason), ..report }
                        }
                    };
                }
                drop(timeout(pause, versions.changed()).await);
            }
        };
        // Watch in a separate task, since applying a change may block.
        tokio::spawn(group.clone().watch(sender));
        following.await
    }

    async fn apply_revision(self: &Arc<Self>, group: &Group) -> Result<Head, ApiError> {
        let mut active = self.configuration.current();
        let (revision, unreadable) = match group.call(GroupStore::read).await {
            Ok(revision) => (revision, None),
            Err(refusal) => (group.call(GroupStore::read_without_secrets).await?, Some(refusal)),
        };
        let revision = require_configured(revision)?;
        let stored = match unreadable {
            None => stored_of(&revision)?,
            Some(_) => Stored::of(&active)
                .and_then(|own| own.with_text(&revision.text))
                .map_err(ApiError::conflict)?,
        };
        let new = settings_of(&stored, revision.version, active.clone())?;
        self.follow_renames(&mut active, &new).await?;
        // Apply the access rules and removals first. `force` allows LUN numbers to be reused. That is safe
        // here, because a session whose LUN mask changes is closed, and its initiator must then rescan.
        let restricted = active.without_additions(new.clone());
        self.reload_shared(&restricted, model::Reload { check: false, force: true }).await?;
        // Mark this version's access rules as enforced only if its CHAP secrets were read successfully. If
        // they were not, initiators can still log in with the old secrets.
        if unreadable.is_none() {
            new.ceph.rules.set(revision.head().id);
        }
        self.refuse_abandoned_writes()?;
        unreadable.map_or(Ok(()), Err)?;
        self.reload_shared(&new, model::Reload { check: false, force: revision.force }).await?;
        if new.ceph.has_changed {
            // Allow only this group's gateways to serve the LUNs. The gateway that changed the configuration
            // has done so only for the LUNs that it had open.
            self.restrict_luns(group).await?;
        }
        Ok(revision.head())
    }

    /// Fails while I/O is still outstanding on a removed LUN, or writes are outstanding on a LUN that this
    /// gateway has stopped serving. A new configuration version counts as applied only after that I/O has
    /// ended.
    fn refuse_abandoned_writes(&self) -> Result<(), ApiError> {
        let served = self.inventoried().into_iter().map(|(_, lun)| lun);
        let served = served.filter(|lun| gateway_of(lun).is_some_and(GatewayLun::has_abandoned_writes));
        match served.chain(self.leaving.wait(Instant::now())).next() {
            Some(lun) => {
                Err(ApiError::failed(format!("earlier I/O to {} has not completed", lun.path.display())))
            }
            None => Ok(()),
        }
    }

    /// The gateways that are currently a member of at least one LUN's gateway group.
    fn gateways_up(&self) -> BTreeSet<String> {
        let luns = self.inventoried();
        let all = luns.iter().filter_map(|(_, lun)| gateway_of(lun)).flat_map(|lun| lun.status().gateways);
        all.filter(|gateway| gateway.up).map(|gateway| gateway.name).collect()
    }

    /// Marks this server's LUNs so that only gateways in `group` may serve them. Fails while a gateway
    /// outside the group is serving one of them.
    async fn restrict_luns(&self, group: &Group) -> Result<(), ApiError> {
        let mut luns = self.inventoried();
        luns.retain(|(_, lun)| gateway_of(lun).is_some_and(|lun| !lun.is_restricted()));
        if luns.is_empty() {
            return Ok(());
        }
        let ((_, first), since) = (group.call(GroupStore::poll).await?, Instant::now());
        let mut members = BTreeSet::from([group.gateway.clone()]);
        while !self.gateways_up().is_subset(&members) && since.elapsed() < REPORT_TIMEOUT {
            sleep(POLL / 2).await;
            let (_, reports) = group.call(GroupStore::poll).await?;
            members.extend(reports.keys().filter(|name| has_reported(name, &first, &reports)).cloned());
        }
        blocking(move || {
            let results = parallel_map(luns, |(at, lun)| {
                let restricted = gateway_of(&lun)?.restrict_to_group(&members);
                Some(restricted.map_err(|error| GatewayError::Refused(format!("LUN {at}: {error}"))))
            });
            results.into_iter().flatten().collect()
        })
        .await
    }

    pub(crate) async fn show_group(
        self: Arc<Self>,
        _: model::Nothing,
    ) -> Result<GroupConfiguration, ApiError> {
        let (revision, (_, reports)) =
            self.own_group()?.call(|store| Ok((store.read()?, store.poll()?))).await?;
        let member = |(name, report): (String, Report)| GroupMember {
            name,
            version: report.applied,
            error: report.error,
        };
        let gateways = reports.into_iter().map(member).collect();
        Ok(GroupConfiguration { version: revision.version, text: revision.text, gateways })
    }

    /// Replaces the group's configuration with the shared settings from a configuration file.
    pub(crate) async fn apply_group(
        self: Arc<Self>,
        request: ApplyGroup,
    ) -> Result<model::Reloaded, ApiError> {
        let (group, ApplyGroup { file, check, force }) = (self.own_group()?, request);
        if !file.is_absolute() {
            return Err(ApiError::malformed(format!("{} is not an absolute path", file.display())));
        }
        let current = group.call(GroupStore::read).await?;
        let (active, stored) = (self.configuration.current(), stored_of(&current)?);
        if !file.is_file() {
            return Err(ApiError::conflict(format!(
                "{} is not a regular file that the server can read",
                file.display()
            )));
        }
        let loaded = stored.load(&file, active.allow_short_secrets).map_err(ApiError::conflict)?;
        if let Some(other) = loaded.ceph.group.as_ref().filter(|_| loaded.ceph.group != active.ceph.group) {
            return Err(ApiError::conflict(format!("{} is for another group, {other}", file.display())));
        }
        if let Some(base) = base_version(&file).filter(|base| *base != current.version) {
            return Err(ApiError::conflict(format!(
                "{} was made from version {base}, but the group has version {}; repeat the edit on `ctl group show`",
                file.display(),
                current.version
            )));
        }
        refuse_no_targets(&file, &loaded, force || active.targets.is_empty()).map_err(ApiError::conflict)?;
        let new = active.with_shared(&loaded);
        new.check_rbd().map_err(ApiError::conflict)?;
        let shared = Stored::of(&new).map_err(ApiError::conflict)?;
        let mut report = self.reload_shared(&new, model::Reload { check: true, force }).await?;
        report.notes = loaded.notes;
        if !check {
            let version = if shared == stored && force == current.force {
                current.version
            } else {
                self.publish(group, current, &shared, force).await?
            };
            lock(&group.own)[1] = shared;
            report.notes.extend(self.await_gateways(group, version, force).await?);
            report.done = true;
        }
        Ok(report)
    }

    async fn publish(
        &self,
        group: &Group,
        current: Revision,
        new: &Stored,
        force: bool,
    ) -> Result<u64, ApiError> {
        // Parse the new configuration first, since every gateway must be able to start with it.
        new.parse().map_err(ApiError::conflict)?;
        self.restrict_luns(group).await?;
        let version = group.publish(current, new, force).await?.map(|head| head.version);
        version
            .ok_or_else(|| ApiError::conflict("another change to the group came first; nothing was changed"))
    }

    /// Blocklists every gateway that could still write under a configuration older than `version`. For a LUN
    /// that this gateway serves, the LUN's coordinator does the blocklisting.
    ///
    /// `force` skips removed LUNs whose state cannot be read, once all gateways of the group have closed them.
    async fn fence_outdated(
        &self,
        reports: &BTreeMap<String, Report>,
        version: u64,
        force: bool,
    ) -> Result<Fencing, ApiError> {
        let updated = reports.iter().filter(|(_, report)| report.applied >= version);
        let updated: BTreeSet<_> = updated.map(|(name, _)| name.clone()).collect();
        let outdated = reports.keys().find(|name| !updated.contains(*name)).cloned();
        let group = self.own_group()?;
        let mut lists = group.call(GroupStore::lun_lists).await?;
        lists.retain(|(own, _), _| *own <= version);
        let listed: BTreeSet<_> = lists.values().flat_map(|list| &list.luns).cloned().collect();
        let current = luns_of(&self.configuration.current());
        // Check every LUN even if all gateways have reported the new version. A server outside the group
        // could also be serving a LUN, and would not appear in `reports`.
        let mut luns = &listed | &current;
        let (served, members) = (self.inventoried(), updated.clone());
        let check = move |(at, lun): (LunAddress, Arc<PreparedLun>)| {
            let place = (at.target.to_string(), at.number, lun.path.to_string_lossy().into());
            (place, gateway_of(&lun).map_or(Ok(true), |lun| lun.is_limited_to(&members)))
        };
        for (place, is_limited) in blocking(move || Ok(parallel_map(served, check))).await? {
            match is_limited {
                Ok(false) => return Ok(Fencing::Pending),
                Ok(true) => drop(luns.remove(&place)),
                // This gateway is not currently among the LUN's member gateways. Keep the LUN in `luns`, so
                // that `offline::shut_out` blocklists the outdated gateways below.
                Err(_) => {}
            }
        }
        let client = self.configuration.active().ceph.client.clone();
        let name =
            self.configuration.active().ceph.group.as_ref().filter(|_| version > 1).map(ToString::to_string);
        let shut_out = move |lun: LunPlace| {
            let (Ok(target), Ok(place)) = (IscsiName::foreign(&lun.0), lun.2.parse()) else {
                return Ok(Fencing::Done);
            };
            match offline::shut_out(&client, &place, (&target, lun.1), &updated, name.as_deref()) {
                Err(error) if error.is_permanent() => {
                    let advice = match &outdated {
                        Some(name) => format!("start gateway {name}"),
                        None if force && !current.contains(&lun) => return Ok(Fencing::Done),
                        None => {
                            "stop all servers of this image and remove the LUN with `ctl group apply --force`"
                                .into()
                        }
                    };
                    Ok(Fencing::Impossible(format!(
                        "cannot check which gateways serve {place}: {error}. Repeat the command through a \
                         gateway that can open it, or {advice}"
                    )))
                }
                result => result.map(|is_done| if is_done { Fencing::Done } else { Fencing::Pending }),
            }
        };
        group
            .call(move |store| {
                let mut results = parallel_map(luns.into_iter().collect(), shut_out).into_iter();
                let worst =
                    results.try_fold(Fencing::Done, |worst, result| result.map(|it| worst.max(it)))?;
                let earlier = lists.keys().filter(|(own, _)| worst == Fencing::Done && *own < version);
                earlier.for_each(|(_, attribute)| store.remove_lun_list(attribute));
                Ok(worst)
            })
            .await
    }

    /// Waits until all running gateways have applied `version`. Returns a warning for each gateway that is
    /// down or paused and has not applied it. `force` is passed to [`Self::fence_outdated`].
    async fn await_gateways(
        &self,
        group: &Group,
        version: u64,
        force: bool,
    ) -> Result<Vec<String>, ApiError> {
        let incomplete = |causes: String| ApiError::failed(format!("version {version} {STORED}: {causes}"));
        let poll = async || group.call(GroupStore::poll).await.map_err(|refusal| incomplete(refusal.reason));
        let ((_, mut last), since) = (poll().await?, Instant::now());
        let (mut failures_before, mut reported_at) = (BTreeMap::new(), BTreeMap::new());
        loop {
            sleep(POLL / 2).await;
            let ((_, mut reports), up) = (poll().await?, self.gateways_up());
            let changed = reports.keys().filter(|name| has_reported(name, &last, &reports));
            reported_at.extend(changed.map(|name| (name.clone(), Instant::now())));
            last.clone_from(&reports);
            up.iter().chain([&group.gateway]).for_each(|name| _ = reports.entry(name.clone()).or_default());
            let is_up = |name: &String| {
                let is_reporting = reported_at.get(name).is_some_and(|at| at.elapsed() < REPORT_TIMEOUT);
                *name == group.gateway || up.contains(name) || is_reporting
            };
            let behind = reports.iter().filter(|(_, report)| report.applied < version);
            let (waiting, down): (Vec<_>, Vec<_>) = behind.partition(|(name, _)| is_up(name));
            // Wait a few polls before treating a gateway as down. A running gateway with no open LUN can be
            // detected only by its progress reports.
            if waiting.is_empty() && (down.is_empty() && version > 1 || since.elapsed() > POLL * 4) {
                // A paused gateway keeps its old rules and LUNs, so it must be blocklisted before the change
                // is reported as complete.
                match self.fence_outdated(&reports, version, force).await {
                    Ok(Fencing::Done) => {}
                    Ok(Fencing::Impossible(cause)) => return Err(incomplete(cause)),
                    _ if since.elapsed() <= APPLY_TIMEOUT => continue,
                    result => {
                        let cause =
                            result.err().map(|error| format!(": {}", error.reason)).unwrap_or_default();
                        return Err(incomplete(format!(
                            "a gateway that does not respond, or lacks `group`, is not blocklisted{cause}"
                        )));
                    }
                }
                let note = |(name, _): (&String, _)| {
                    format!("gateway {name} is down or paused; it applies the change when it returns")
                };
                return Ok(down.into_iter().map(note).collect());
            }
            if waiting.iter().any(|(_, it)| it.tried < version) {
                failures_before.clear();
            }
            let stuck = waiting.iter().filter(|(name, it)| {
                it.tried >= version
                    && it.failures >= *failures_before.entry((*name).clone()).or_insert(it.failures) + RETRIES
            });
            if !waiting.is_empty() && (stuck.count() == waiting.len() || since.elapsed() > APPLY_TIMEOUT) {
                let line = |(name, report): &(&String, &Report)| {
                    let error = report.error.as_deref().unwrap_or("no answer");
                    lunkeep_common::text::escape(format!("gateway {name}: {error}"))
                };
                let silent = down.iter().map(|(name, _)| {
                    format!("gateway {name} is down or paused, and may still write under the old rules")
                });
                return Err(incomplete(
                    waiting.iter().map(line).chain(silent).collect::<Vec<_>>().join("; "),
                ));
            }
        }
    }

    /// Stores unsaved `ctl` changes in the group's configuration. With `check`, stores nothing. Returns the
    /// changes, and notes on gateways that have not applied them.
    pub(super) async fn save_to_group(
        &self,
        changes: Vec<Temporary>,
        check: bool,
    ) -> Result<(Vec<String>, Vec<String>), ApiError> {
        let group = self.own_group()?;
        let current = group.call(GroupStore::read).await?;
        if check || changes.is_empty() {
            return Ok((Vec::new(), Vec::new()));
        }
        let under_way = self
            .changes
            .begin(changes.iter().map(Temporary::scope).chain([Scope::Configuration]).collect())?;
        refuse_outdated(group, &current)?;
        let mut new = self.configuration.current();
        changes.iter().try_for_each(|change| self.record(change, &mut new))?;
        let version =
            self.publish(group, current, &Stored::of(&new).map_err(ApiError::conflict)?, false).await?;
        changes.iter().for_each(|change| self.adopt(change, &new));
        drop(under_way);
        let notes = self.await_gateways(group, version, false).await?;
        Ok((changes.iter().map(ToString::to_string).collect(), notes))
    }

    /// If this server belongs to a gateway group, saves `change` to the group's configuration in Ceph. Used
    /// for changes that expose new disks, since a redirected initiator must find the same disks on every
    /// gateway. If the change cannot be saved, runs `undo` and appends its result to the error message.
    pub(super) async fn share(
        &self,
        change: Temporary,
        undo: impl Future<Output = &'static str>,
    ) -> Result<Vec<String>, ApiError> {
        if self.configuration.group.is_none() || !self.temporary().contains(&change) {
            return Ok(Vec::new());
        }
        match self.save_to_group(vec![change], false).await {
            Err(refusal) if !refusal.reason.contains(STORED) => {
                Err(ApiError { reason: format!("{}; {}", refusal.reason, undo.await), ..refusal })
            }
            saved => saved.map(|(_, notes)| notes),
        }
    }

    /// Saves a target's access rules to the group's configuration, and waits until every gateway has applied
    /// them. The local gateway also applies them only after the save, so a refused change has no effect.
    /// `locks` are released once the rules are saved.
    pub(super) async fn share_access(
        &self,
        name: &IscsiName,
        access: AccessRules,
        locks: impl Sized,
    ) -> Result<Vec<String>, ApiError> {
        let group = self.own_group()?;
        let current = group.call(GroupStore::read).await?;
        let (own, mut version) = (self.configuration.current(), current.version);
        // Start from the configuration stored in Ceph rather than the active one, so that revoking access
        // works even if this gateway could not apply the stored configuration, for example because a LUN
        // failed to open.
        let mut new = settings_of(&stored_of(&current)?, version, own.clone())?;
        let old = new.access(Some(name));
        if old != own.access(Some(name)) {
            refuse_outdated(group, &current)?;
        }
        let old =
            old.ok_or_else(|| ApiError::conflict(format!("the group has no target {name}; see `ctl save`")))?;
        if old != access {
            new.set_access(Some(name), access);
            version =
                self.publish(group, current, &Stored::of(&new).map_err(ApiError::conflict)?, false).await?;
        }
        drop(locks);
        self.await_gateways(group, version, false).await
    }

    /// Fails unless the group's latest version is in force on every gateway.
    pub(super) async fn await_group(&self) -> Result<(), ApiError> {
        let Some(group) = &self.configuration.group else { return Ok(()) };
        let current = group.call(GroupStore::read).await?;
        self.await_gateways(group, current.version, false).await.map(drop)
    }

    /// Applies an unsaved `ctl` change to `spec`.
    fn record(&self, change: &Temporary, spec: &mut ServeSpec) -> Result<(), ApiError> {
        match change {
            Temporary::TargetAdded(name) | Temporary::TargetRemoved(name) => {
                spec.targets.retain(|target| target.name.as_ref() != Some(name));
                spec.targets.extend(self.target_spec(name).ok());
                for (lun, _) in self.inventoried().into_iter().filter(|(lun, _)| lun.target == *name) {
                    self.record(&Temporary::LunAdded(lun), spec)?;
                }
            }
            Temporary::Redirect(name) => {
                let redirect = self.inventory().get(name).and_then(|own| own.redirect.clone());
                let named = spec.targets.iter_mut().filter(|target| target.name.as_ref() == Some(name));
                named.for_each(|target| target.redirect.clone_from(&redirect));
            }
            Temporary::Access(target) => spec.set_access(target.as_ref(), self.access(target.as_ref())?),
            Temporary::Login(name) => {
                let keys = self.target_spec(name)?.login;
                spec.target_mut(name).into_iter().for_each(|target| target.login = keys.clone());
            }
            Temporary::LunAdded(lun) => {
                let served = self.named(&lun.to_string())?.lun;
                let added = self.configuration.additions().lun(lun, &served).flatten().cloned();
                let added =
                    added.ok_or_else(|| ApiError::conflict(format!("a group cannot share LUN {lun}")))?;
                // Omit the creation options, so that a missing image is an error and is not created again.
                spec.put_lun(
                    lun,
                    Some(
                        self.limited(
                            lun,
                            LunSettings { size: None, from: None, from_format: None, ..added },
                        )?,
                    ),
                );
            }
            Temporary::Limits(lun) => {
                let limited = spec.image(lun).cloned().map(|image| self.limited(lun, image));
                spec.put_lun(lun, limited.transpose()?);
            }
            Temporary::LunRemoved(lun) => spec.put_lun(lun, None),
            Temporary::Medium(_) => {}
        }
        Ok(())
    }

    fn limited(&self, lun: &LunAddress, image: LunSettings) -> Result<LunSource, ApiError> {
        let limits = self.server.io_status(&lun.target, lun.number)?.limits;
        Ok(LunSource::Image(LunSettings { iops: limits.iops, bandwidth: limits.bandwidth, ..image }))
    }
}

fn refuse_outdated(group: &Group, current: &Revision) -> Result<(), ApiError> {
    if lock(&group.report).id == current.head().id {
        return Ok(());
    }
    Err(ApiError::conflict("this gateway has not applied the group's latest version; see `ctl group show`"))
}

fn has_reported(name: &str, before: &BTreeMap<String, Report>, now: &BTreeMap<String, Report>) -> bool {
    before.get(name).map(|report| report.count) != now.get(name).map(|report| report.count)
}

/// Reads the configuration version from the first line of `file`, where `ctl group show` prints it.
fn base_version(file: &Path) -> Option<u64> {
    let mut line = String::new();
    std::io::BufReader::new(std::fs::File::open(file).ok()?.take(100)).read_line(&mut line).ok()?;
    line.trim_start_matches('\u{feff}').strip_prefix(VERSION_LINE)?.trim().parse().ok()
}
