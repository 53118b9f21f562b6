//! `ctl gateway` and `ctl group`, and the task that applies the configuration of a group of gateways.
//!
//! A change is checked here, stored in Ceph, and then applied by every gateway as a reload. Each applies the
//! access rules and removals first, so that an image which it cannot open does not delay a revocation.

use std::io::{BufRead as _, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::timeout;

use super::connections::all_ended;
use super::gateway::config_store::{refuse_no_targets, require_configured, settings_of, stored_of};
use super::gateway::renames;
use super::gateway::rollout::Rollout;
use super::gateway::status::{self, DrainGateway, Gateways, MoveLun};
use super::locks;
use super::model;
use super::model::{Mode, Outcome, Preview};
use super::refusal::ApiError;
use super::reload::{Source, assure_unchanged};
use super::requests::absolute;
use super::state::Manager;
use crate::gateway::group::{GroupStore, Head, Report};
use crate::gateway::{GatewayError, GatewayLun, LunStatus};
use crate::refusal::{Code, Remedy};
use crate::server::SessionPolicy;
use crate::settings::group::{Stored, VERSION_LINE, explicit};
use crate::settings::model::RULE_KEYS;
use crate::settings::model::ServeSpec;
use crate::tasks;
use crate::telemetry::events::on_behalf_of;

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
    /// Allow reusing LUN numbers for different disks, cutting off initiators that write through this gateway, and
    /// removing LUNs whose gateways cannot be checked.
    #[serde(default)]
    pub(crate) force: bool,
}

impl Manager {
    pub(crate) async fn gateways(&self, _: model::Nothing) -> Result<Gateways, ApiError> {
        Ok(Gateways::of(&self.inventory))
    }

    pub(crate) async fn move_lun(&self, request: MoveLun, mode: Mode) -> Result<Outcome<Gateways>, ApiError> {
        let named = self.inventory.named(&request.lun)?;
        if status::group_status(&named.lun).is_none() {
            return Err(ApiError::conflict(
                Code::Unsupported,
                format!("LUN {} is not in a gateway group", named.name()),
            ));
        }
        if mode.dry_run {
            let is_known =
                |status: LunStatus| status.gateways.iter().any(|gateway| gateway.name == request.gateway);
            if !status::group_status(&named.lun).is_some_and(is_known) {
                return Err(ApiError::absent(format!("there is no gateway {}", request.gateway)));
            }
            return Ok(Preview::of_disks(
                &self.inventory,
                [&named],
                &format!("moved to {}", request.gateway),
            )
            .into());
        }
        let luns = vec![(named.address(), named.lun)];
        status::change_all(&self.inventory, luns, move |lun| lun.move_to(&request.gateway))
            .await
            .map(Outcome::Done)
    }

    pub(crate) async fn drain_gateway(
        &self,
        request: DrainGateway,
        mode: Mode,
    ) -> Result<Outcome<Gateways>, ApiError> {
        let knows = |status: LunStatus| status.gateways.iter().any(|it| it.name == request.gateway);
        let mut luns = self.inventory.luns();
        luns.retain(|(_, lun)| status::group_status(lun).is_some_and(knows));
        let DrainGateway { gateway, off } = request;
        let mut group = self.rollout.as_ref().map(|rollout| &rollout.store);
        if let Some(store) = group {
            let (_, reports) = store.call(GroupStore::poll).await?;
            group = group.filter(|_| reports.contains_key(&gateway));
        }
        if luns.is_empty() && group.is_none() {
            return Err(ApiError::absent(format!("there is no gateway {gateway}")));
        }
        if mode.dry_run {
            let named: Vec<_> = luns.iter().filter_map(|(lun, _)| self.inventory.at(lun).ok()).collect();
            let effect = if off { format!("allowed on {gateway}") } else { format!("kept off {gateway}") };
            return Ok(Preview::of_disks(&self.inventory, &named, &effect).into());
        }
        let name = gateway.clone();
        let left = status::change_all(&self.inventory, luns, move |lun| lun.drain(&name, !off)).await?;
        if let Some(store) = group.filter(|_| !off && left.gateways.iter().all(|it| it.name != gateway)) {
            store.call(move |store| store.remove_report(&gateway)).await?;
        }
        Ok(Outcome::Done(left))
    }

    /// Applies each new version of the group's configuration.
    pub(crate) async fn follow_group(self: Arc<Self>) {
        let Some(rollout) = &self.rollout else { return };
        let group = &rollout.store;
        let Report { applied, id, .. } = group.report.lock().clone();
        let (sender, mut versions) = watch::channel(Head { version: applied, id });
        // Watch in a separate task, since applying a change may block.
        tasks::spawn(group.clone().watch(sender));
        loop {
            let (Head { version, id }, report) = (*versions.borrow_and_update(), group.report.lock().clone());
            let mut pause = RETRY_PAUSE_MAX;
            // Read the whole configuration object from Ceph to detect damage, since polling reads only
            // its attributes. If the object is damaged, `apply_revision` reports the error.
            let is_damaged =
                group.call(|store| Ok(matches!(store.read_without_secrets(), Err(GatewayError::Refused(_)))));
            if id != report.id || report.error.is_some() || is_damaged.await.unwrap_or(false) {
                let applying = locks::make(self.apply_revision(rollout));
                let result = on_behalf_of("the gateway group".into(), applying).await;
                let failures = if report.tried == version { report.failures.saturating_add(1) } else { 1 };
                *group.report.lock() = match result {
                    Ok(applied) => Report::of_applied(applied),
                    Err(error) => {
                        let reason = error.to_string().replace('\n', "; ");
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
    }

    async fn apply_revision(self: &Arc<Self>, rollout: &Rollout) -> Result<Head, ApiError> {
        let group = &rollout.store;
        let mut active = ServeSpec::clone(&self.configuration.saved());
        let (revision, unreadable) = match group.call(GroupStore::read).await {
            Ok(revision) => (revision, None),
            Err(refusal) => (group.call(GroupStore::read_without_secrets).await?, Some(refusal)),
        };
        let revision = require_configured(revision)?;
        let stored = match unreadable {
            None => stored_of(&revision)?,
            Some(_) => Stored::of(&active)
                .and_then(|own| own.with_text(&revision.text))
                .map_err(ApiError::invalid)?,
        };
        let new = settings_of(&stored, revision.version, active.clone())?;
        renames::follow(&self.inventory, &mut active, &new).await?;
        // Apply the access rules and removals first. `force` allows LUN numbers to be reused. That is safe
        // here, because an initiator must rescan a shared LUN whose number leads to another disk.
        let restricted = active.without_additions(new.clone());
        self.reload_from(
            Source::Group(&restricted),
            model::Reload { check: false, force: true },
            Mode::default(),
        )
        .await?;
        let applied = group.report.lock().applied;
        for name in restricted.targets.iter().filter_map(|target| target.name.as_ref()) {
            let is_asked =
                revision.ends_sessions.get(name.as_str()).is_some_and(|version| *version > applied);
            if is_asked && self.inventory.has_target(name) {
                let excluded = self.follow_up(name, SessionPolicy::End { again: false }, |_| ()).await?;
                all_ended(self.server.end_excluded(excluded, None).await)?;
            }
        }
        // Mark this version's access rules as enforced only if its CHAP secrets were read successfully. If
        // they were not, initiators can still log in with the old secrets.
        if unreadable.is_none() {
            new.ceph.rules.set(revision.head().id);
        }
        self.refuse_abandoned_writes()?;
        unreadable.map_or(Ok(()), Err)?;
        self.reload_from(
            Source::Group(&new),
            model::Reload { check: false, force: revision.force },
            Mode::default(),
        )
        .await?;
        if new.ceph.has_changed {
            // Allow only this group's gateways to serve the LUNs. The gateway that changed the configuration
            // has done so only for the LUNs that it had open.
            rollout.restrict_luns().await?;
        }
        Ok(revision.head())
    }

    /// Fails while I/O is still outstanding on a removed LUN, or writes are outstanding on a LUN that this
    /// gateway has stopped serving. A new configuration version counts as applied only after that I/O has
    /// ended.
    fn refuse_abandoned_writes(&self) -> Result<(), ApiError> {
        let served = self.inventory.luns().into_iter().map(|(_, lun)| lun);
        let served = served.filter(|lun| lun.gateway().is_some_and(GatewayLun::has_abandoned_writes));
        let Some(lun) = served.chain(self.leaving.wait(Instant::now())).next() else { return Ok(()) };
        Err(ApiError::failed(format!("earlier I/O to {} has not completed", lun.path.display())))
    }

    pub(crate) async fn show_group(&self, _: model::Nothing) -> Result<GroupConfiguration, ApiError> {
        let (revision, (_, reports)) =
            self.own_group()?.store.call(|store| Ok((store.read()?, store.poll()?))).await?;
        let member = |(name, report): (String, Report)| GroupMember {
            name,
            version: report.applied,
            error: report.error,
        };
        let gateways = reports.into_iter().map(member).collect();
        Ok(GroupConfiguration { version: revision.version, text: explicit(&revision.text), gateways })
    }

    /// Replaces the group's configuration with the shared settings from a configuration file.
    pub(crate) async fn apply_group(
        self: Arc<Self>,
        request: ApplyGroup,
        mode: Mode,
    ) -> Result<Outcome<model::Reloaded>, ApiError> {
        let rollout = self.own_group()?;
        let ApplyGroup { file, check, force } = request;
        absolute(&file)?;
        let current = rollout.store.call(GroupStore::read).await?;
        let active = ServeSpec::clone(&self.configuration.saved());
        let stored = stored_of(&current)?;
        if !file.is_file() {
            return Err(ApiError::invalid(format!(
                "{} is not a regular file that the server can read",
                file.display()
            )));
        }
        let loaded = stored
            .load(&file, active.allow_short_secrets)
            .map_err(|error| ApiError::conflict(Code::InvalidFile, error))?;
        if let Some(other) = loaded.ceph.group.as_ref().filter(|_| loaded.ceph.group != active.ceph.group) {
            return Err(ApiError::invalid(format!("{} is for another group, {other}", file.display())));
        }
        if let Some(base) = base_version(&file).filter(|base| *base != current.version) {
            let cause = format!(
                "{} was made from version {base}, but the group has version {}",
                file.display(),
                current.version
            );
            return Err(ApiError::conflict(Code::GroupOutdated, cause)
                .or(Remedy::control("repeat the edit on the latest", &["group", "show"])));
        }
        refuse_no_targets(&file, &loaded, force || active.targets.is_empty()).map_err(ApiError::invalid)?;
        let new = active.with_shared(&loaded);
        new.check_rbd().map_err(ApiError::invalid)?;
        new.check_rules(RULE_KEYS).map_err(ApiError::invalid)?;
        let shared = Stored::of(&new).map_err(ApiError::invalid)?;
        let checked =
            self.reload_from(Source::ForGroup(&new), model::Reload { check: true, force }, mode).await;
        let mut report = match checked.map_err(assure_unchanged)? {
            Outcome::Done(report) => report,
            preview @ Outcome::DryRun(_) => return Ok(preview),
        };
        report.notes = loaded.notes;
        if !check {
            let version = if shared == stored && force == current.force {
                current.version
            } else {
                rollout.publish(current, &shared, force).await?
            };
            rollout.store.own.lock()[1] = shared;
            report.notes.extend(rollout.await_gateways(version, force).await?);
            report.done = true;
        }
        Ok(Outcome::Done(report))
    }
}

/// Reads the configuration version from the first line of `file`, where `ctl group show` prints it.
fn base_version(file: &Path) -> Option<u64> {
    let mut line = String::new();
    std::io::BufReader::new(std::fs::File::open(file).ok()?.take(100)).read_line(&mut line).ok()?;
    line.trim_start_matches('\u{feff}').strip_prefix(VERSION_LINE)?.trim().parse().ok()
}
