//! Reads and writes the configuration that a group of gateways keeps in Ceph.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::ceph::{ClientConfig, ImageName};
use crate::gateway::group::{GroupStore, Head, LunPlace, Report, Revision, lost};
use crate::gateway::{GatewayError, bounded};
use crate::manager::refusal::ApiError;
use crate::settings::ceph::CephSpec;
use crate::settings::config;
use crate::settings::error::SettingError;
use crate::settings::group::{Stored, first_without_rule};
use crate::settings::model::{RULE_KEYS, ServeSpec, TargetSpec};
use crate::store::rules_version::RulesVersion;
use crate::tasks;
use crate::volume::open::{numbers, rbd};

pub(crate) const POLL: Duration = Duration::from_millis(250);
/// Timeout for Ceph calls, since OSD requests have no timeout of their own.
const CEPH_TIMEOUT: Duration = Duration::from_secs(30);

/// This gateway's connection to its group's configuration.
#[derive(Debug)]
pub(crate) struct ConfigStore {
    store: GroupStore,
    pub(crate) gateway: String,
    /// The group-wide settings that this server's configuration file may contain without counting as edited:
    /// the settings at startup, and the settings last applied to the group through this server.
    pub(crate) own: Mutex<[Stored; 2]>,
    pub(crate) report: Mutex<Report>,
}

/// Why a gateway cannot join its group, or a file cannot become the group's configuration.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GroupError {
    #[error("{} has no key `group`", .0.display())]
    NoGroup(PathBuf),
    #[error("{} has no [[target]]; use --force to remove all targets", .0.display())]
    NoTargets(PathBuf),
    #[error("target {0} has no access rule, so no other host could log in\n{RULE_KEYS}")]
    NoRule(String),
    #[error("{0}\nthe group's stored secret is unavailable; put a `secret_file` in its place")]
    StoredSecret(SettingError),
    #[error("another change to the group came first")]
    Overtaken,
    #[error(
        "the targets, [discovery] and single_path belong to the group; change them with `ctl group apply FILE`"
    )]
    Edited,
    #[error("cannot read the configuration of group {0}: {1}")]
    Join(ImageName, Box<ApiError>),
    #[error("cannot {0}: {1}")]
    Call(&'static str, ApiError),
    #[error(transparent)]
    Setting(#[from] SettingError),
    #[error(transparent)]
    Gateway(#[from] GatewayError),
}

pub(crate) async fn call_ceph<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, GatewayError> + Send + 'static,
) -> Result<T, ApiError> {
    match timeout(CEPH_TIMEOUT, tasks::spawn_blocking(work)).await {
        Ok(done) => done?.map_err(ApiError::storage),
        Err(_) => Err(ApiError::failed(GatewayError::Timeout)),
    }
}

/// Fails if the group has no stored configuration (version 0). For callers that expect an existing group.
pub(crate) fn require_configured(revision: Revision) -> Result<Revision, ApiError> {
    if revision.version > 0 { Ok(revision) } else { Err(ApiError::storage(lost().to_string())) }
}

pub(crate) fn stored_of(revision: &Revision) -> Result<Stored, ApiError> {
    let secrets = revision.secrets.as_deref().map(String::as_str);
    Stored::decode(&revision.text, secrets).map_err(ApiError::invalid)
}

/// Combines this server's local settings from `own` with the gateway group's shared settings from `stored`.
pub(crate) fn settings_of(stored: &Stored, version: u64, own: ServeSpec) -> Result<ServeSpec, ApiError> {
    let mut spec = own.with_shared(&stored.parse().map_err(ApiError::invalid)?);
    spec.ceph.has_changed = version > 1;
    spec.check_rbd().map_err(ApiError::invalid)?;
    Ok(spec)
}

pub(crate) fn luns_of(spec: &ServeSpec) -> BTreeSet<LunPlace> {
    let mut luns = BTreeSet::new();
    for target in &spec.targets {
        let Some(name) = &target.name else { continue };
        for (number, image) in target.images() {
            luns.insert((name.to_string(), number, image.path.to_string_lossy().into()));
        }
    }
    luns
}

/// Refuses a `file` without targets, unless forced: the operator may have given a gateway's local
/// configuration file instead of the group's.
pub(crate) fn refuse_no_targets(file: &Path, loaded: &ServeSpec, force: bool) -> Result<(), GroupError> {
    if loaded.targets.is_empty() && !force {
        return Err(GroupError::NoTargets(file.into()));
    }
    Ok(())
}

fn has_shared_part(spec: &ServeSpec) -> bool {
    let empty = ServeSpec { ceph: spec.ceph.clone(), ..ServeSpec::default() };
    Stored::of(spec).ok() != Stored::of(&empty).ok()
}

/// Fails if a LUN of `target` would reuse a LUN number that belonged to a different disk. Blocks.
fn check_numbers(spec: &ServeSpec, target: &TargetSpec) -> Result<(), GatewayError> {
    let mut predecessors = numbers::predecessors(spec, target)?;
    for (number, image) in target.images() {
        let (Some(name), Some(old)) = (&target.name, predecessors.remove(&number)) else { continue };
        let naa = rbd::peek(&image.path, &spec.ceph);
        if let Some(old) = old.iter().find(|old| !old.is(naa, image.block_size)) {
            return Err(GatewayError::Refused(old.refusal(name, &image.path)));
        }
    }
    Ok(())
}

/// Writes `report` to Ceph, to publish which configuration version `gateway` has applied. Returns the group's
/// current configuration version. Blocks.
fn send_report(store: &GroupStore, gateway: &str, report: Report) -> Result<Head, GatewayError> {
    let (head, reports) = store.poll()?;
    let count = reports.get(gateway).map_or(0, |last| last.count.wrapping_add(1));
    if head.version > 0 {
        store.report(gateway, &Report { count, ..report })?;
    }
    Ok(head)
}

impl ConfigStore {
    /// Replaces the shared settings in `spec` with the group's stored configuration, if there is one. Changes
    /// nothing in Ceph. Blocks.
    pub(crate) fn join(spec: &mut ServeSpec) -> Result<Option<Self>, GroupError> {
        let (Some(name), Some(gateway)) = (spec.ceph.group.clone(), spec.ceph.gateway.clone()) else {
            return Ok(None);
        };
        let failed = |error| GroupError::Join(name.clone(), Box::new(error));
        let (client, place) = (spec.ceph.client.clone(), name.clone());
        let own = Stored::of(spec)?;

        let read = move || GroupStore::connect(&client, &place).and_then(|store| Ok((store.read()?, store)));
        let (revision, store) =
            bounded(CEPH_TIMEOUT, read).map_err(|error| failed(ApiError::storage(error)))?;
        let group =
            Self { store, gateway, own: Mutex::new([own.clone(), own.clone()]), report: Mutex::default() };
        if revision.version > 0 {
            let stored = stored_of(&revision).map_err(failed)?;
            let is_overridden = has_shared_part(spec) && own != stored;
            *spec = settings_of(&stored, revision.version, spec.clone()).map_err(failed)?;
            spec.notes.extend(is_overridden.then(|| {
                format!("the targets of group {name} are served, and not this server's own, which differ; see `ctl group show`")
            }));
            group.start_with(spec, revision.head());
        }
        Ok(Some(group))
    }

    /// Overwrites a gateway group's stored configuration with the group-wide settings in `file`, which also
    /// names the group. `flags` override the file's Ceph connection settings. Returns the new configuration
    /// version. Blocks.
    pub(crate) fn restore(
        file: &Path,
        flags: &ClientConfig,
        allow_short_secrets: bool,
        force: bool,
    ) -> Result<u64, GroupError> {
        let text = config::read(file).map_err(SettingError::from)?;
        // Load the file with placeholder secrets first, to get the group's name. The file may refer to stored
        // secrets, which can be read only once the group is known.
        let CephSpec { client, group, .. } =
            Stored::default().with_text(&text)?.load(file, allow_short_secrets)?.ceph;
        let name = group.ok_or_else(|| GroupError::NoGroup(file.into()))?;
        let client = flags.clone().or(client);
        let store = GroupStore::connect(&client, &name)?;
        let current = store.read().ok();
        let stored = current.as_ref().and_then(|revision| stored_of(revision).ok()).unwrap_or_default();
        // Attribute any error to a missing stored secret, because the file loaded successfully with
        // placeholder secrets above.
        let mut spec = stored.load(file, allow_short_secrets).map_err(GroupError::StoredSecret)?;
        refuse_no_targets(file, &spec, force)?;
        // The file may be the output of 0.1.3, where such a target admitted anyone.
        if let Some(name) = first_without_rule(&text).filter(|_| !force) {
            return Err(GroupError::NoRule(name));
        }
        spec.check_rbd()?;
        let new = Stored::of(&spec)?;
        new.parse()?;
        // Before storing the configuration, check that it assigns no LUN number to a different disk. Running
        // gateways would otherwise remove the old LUN, and then refuse to add its replacement.
        spec.ceph = CephSpec {
            client,
            gateway: Some(String::new()),
            group: Some(name),
            has_changed: true,
            ..CephSpec::default()
        };
        spec.targets.iter().try_for_each(|target| check_numbers(&spec, target))?;
        let version = store.restore(current, new.text.clone(), new.encoded_secrets(), luns_of(&spec));
        Ok(version?.ok_or(GroupError::Overtaken)?.version)
    }

    fn start_with(&self, spec: &ServeSpec, head: Head) {
        *self.report.lock() = Report::of_applied(head);
        spec.ceph.rules.set(head.id);
    }

    /// Whether the group has no stored configuration yet, so that this server's own targets are served.
    pub(crate) fn is_new(&self) -> bool {
        self.report.lock().applied == 0
    }

    /// If the group's configuration has changed since `spec` was read, returns the new settings with which to
    /// retry the start-up.
    pub(crate) async fn newer_settings(&self, spec: &ServeSpec) -> Result<Option<ServeSpec>, GroupError> {
        let reading = async {
            if self.call(GroupStore::read_without_secrets).await?.head().id == spec.ceph.rules.get() {
                return Ok(None);
            }
            let revision = require_configured(self.call(GroupStore::read).await?)?;
            // Give `new` its own `RulesVersion` instead of sharing that of `spec`. LUNs opened with `spec`
            // must keep the old configuration version until they are closed.
            let mut new = settings_of(&stored_of(&revision)?, revision.version, spec.clone())?;
            new.ceph.rules = RulesVersion::default();
            self.start_with(&new, revision.head());
            Ok(Some(new))
        };
        reading.await.map_err(|error| GroupError::Call("read the group's configuration", error))
    }

    /// Publishes which configuration version this gateway has applied, so that later configuration changes
    /// wait for this gateway. If the group is new, first stores this server's settings as version 1. Call it
    /// after the LUNs have opened successfully.
    pub(crate) async fn enrol(&self, spec: &ServeSpec) -> Result<(), GroupError> {
        if self.is_new() && !spec.targets.is_empty() {
            let stored = self.publish(Revision::default(), &Stored::of(spec)?, false).await;
            let version =
                stored.map_err(|error| GroupError::Call("store the group's configuration", error))?;
            self.start_with(spec, version.unwrap_or_default());
        }
        let (gateway, report) = (self.gateway.clone(), self.report.lock().clone());
        let sent = self.call(move |store| send_report(store, &gateway, report)).await;
        sent.map(drop).map_err(|error| GroupError::Call("report to the group", error))
    }

    pub(crate) async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&GroupStore) -> Result<T, GatewayError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let store = self.store.clone();
        call_ceph(move || work(&store)).await
    }

    pub(crate) async fn publish(
        &self,
        current: Revision,
        new: &Stored,
        force: bool,
    ) -> Result<Option<Head>, ApiError> {
        let current = if self.report.lock().applied > 0 { require_configured(current)? } else { current };
        let (text, secrets) = (new.text.clone(), new.encoded_secrets());
        let luns = luns_of(&new.parse().map_err(ApiError::invalid)?);
        self.call(move |store| store.publish(&current, text, secrets, luns, force)).await
    }

    /// Combines the local settings from the reloaded configuration `file` with the group-wide settings from
    /// `active`. Fails if the group-wide settings in the file were edited, rather than silently ignoring the
    /// edit.
    pub(crate) fn overlay(&self, mut file: ServeSpec, active: &ServeSpec) -> Result<ServeSpec, GroupError> {
        let shared = Stored::of(&file)?;
        if has_shared_part(&file) && !self.own.lock().contains(&shared) && shared != Stored::of(active)? {
            return Err(GroupError::Edited);
        }
        file.ceph.rules = active.ceph.rules.clone();
        Ok(file.with_shared(active))
    }

    /// Periodically publishes which configuration version this gateway has applied, and sends each new
    /// version of the group's configuration to `versions`. Never returns.
    pub(crate) async fn watch(self: Arc<Self>, versions: watch::Sender<Head>) {
        loop {
            let group = self.clone();
            // Wait without a timeout, because retrying a hung Ceph call would accumulate blocked threads.
            let round = tasks::spawn_blocking(move || {
                let report = group.report.lock().clone();
                send_report(&group.store, &group.gateway, report)
            });
            match round.await {
                Ok(Ok(version)) => {
                    versions.send_if_modified(|last| std::mem::replace(last, version) != version);
                }
                failed => tracing::debug!(?failed, "cannot poll the group's configuration"),
            }
            sleep(POLL).await;
        }
    }
}
