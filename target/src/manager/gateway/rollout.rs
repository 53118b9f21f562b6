//! Stores a version of the group's configuration, and waits until it is in force on every gateway.
//!
//! A gateway that does not apply it is blocklisted, since it could still write under the old rules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lunkeep_common::name::IscsiName;
use tokio::time::sleep;

use super::config_store::{ConfigStore, POLL, call_ceph, luns_of, settings_of, stored_of};
use crate::gateway::group::{GroupStore, LunPlace, Report, Revision};
use crate::gateway::{GatewayError, offline};
use crate::manager::configuration::Configuration;
use crate::manager::inventory::Inventory;
use crate::manager::refusal::ApiError;
use crate::refusal::{Code, Remedy};
use crate::settings::access::AccessRules;
use crate::settings::group::Stored;
use crate::settings::model::ServeSpec;
use crate::settings::spec::LunAddress;
use crate::volume::lun::PreparedLun;
use crate::volume::parallel::parallel_map;

/// A gateway counts as running if it writes a progress report within this time.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a change waits for the other gateways.
const APPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of retries that each gateway gets to apply a configuration change before the change is reported as
/// failed. Retries are needed because a replaced LUN can be opened only after the other gateways have closed
/// it.
const RETRIES: u32 = 2;

/// Progress in blocklisting the gateways that have an outdated configuration, ordered from best to worst.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Fencing {
    Done,
    Pending,
    /// Retrying will not help, for the given reason.
    Impossible(String),
}

/// This gateway's part in changing the configuration of its group.
#[derive(Debug)]
pub(crate) struct Rollout {
    pub(crate) store: Arc<ConfigStore>,
    pub(crate) inventory: Arc<Inventory>,
    pub(crate) configuration: Arc<Configuration>,
}

impl Rollout {
    /// Whether this gateway has failed to apply its group's configuration.
    pub(crate) fn is_behind(&self) -> bool {
        self.store.report.lock().error.is_some()
    }

    pub(crate) fn refuse_outdated(&self, current: &Revision) -> Result<(), ApiError> {
        if self.store.report.lock().id == current.head().id {
            return Ok(());
        }
        Err(ApiError::conflict(
            Code::GroupOutdated,
            "this gateway has not applied the group's latest version",
        )
        .or(Remedy::control("see why", &["group", "show"])))
    }

    /// The gateways that are currently a member of at least one LUN's gateway group.
    fn gateways_up(&self) -> BTreeSet<String> {
        let luns = self.inventory.luns();
        let all = luns.iter().filter_map(|(_, lun)| lun.gateway()).flat_map(|lun| lun.status().gateways);
        all.filter(|gateway| gateway.up).map(|gateway| gateway.name).collect()
    }

    /// Marks this server's LUNs so that only gateways in the group may serve them. Fails while a gateway
    /// outside the group is serving one of them.
    pub(crate) async fn restrict_luns(&self) -> Result<(), ApiError> {
        let mut luns = self.inventory.luns();
        luns.retain(|(_, lun)| lun.gateway().is_some_and(|lun| !lun.is_restricted()));
        if luns.is_empty() {
            return Ok(());
        }
        let ((_, first), since) = (self.store.call(GroupStore::poll).await?, Instant::now());
        let mut members = BTreeSet::from([self.store.gateway.clone()]);
        while !self.gateways_up().is_subset(&members) && since.elapsed() < REPORT_TIMEOUT {
            sleep(POLL / 2).await;
            let (_, reports) = self.store.call(GroupStore::poll).await?;
            members.extend(reports.keys().filter(|name| has_reported(name, &first, &reports)).cloned());
        }
        call_ceph(move || {
            let results = parallel_map(luns, |(at, lun)| {
                let restricted = lun.gateway()?.restrict_to_group(&members);
                Some(restricted.map_err(|error| GatewayError::Refused(format!("LUN {at}: {error}"))))
            });
            results.into_iter().flatten().collect()
        })
        .await
    }

    pub(crate) async fn publish(
        &self,
        current: Revision,
        new: &Stored,
        force: bool,
    ) -> Result<u64, ApiError> {
        // Parse the new configuration first, since every gateway must be able to start with it.
        new.parse().map_err(ApiError::invalid)?;
        self.restrict_luns().await?;
        let version = self.store.publish(current, new, force).await?.map(|head| head.version);
        version.ok_or_else(|| {
            ApiError::conflict(Code::Changed, "another change to the group came first; nothing was changed")
        })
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
        let mut lists = self.store.call(GroupStore::lun_lists).await?;
        lists.retain(|(own, _), _| *own <= version);
        let listed: BTreeSet<_> = lists.values().flat_map(|list| &list.luns).cloned().collect();
        let current = luns_of(&self.configuration.saved());
        // Check every LUN even if all gateways have reported the new version. A server outside the group
        // could also be serving a LUN, and would not appear in `reports`.
        let mut luns = &listed | &current;
        let (served, members) = (self.inventory.luns(), updated.clone());
        let check = move |(at, lun): (LunAddress, Arc<PreparedLun>)| {
            let place = (at.target.to_string(), at.number, lun.path.to_string_lossy().into());
            (place, lun.gateway().map_or(Ok(true), |lun| lun.is_limited_to(&members)))
        };
        for (place, is_limited) in call_ceph(move || Ok(parallel_map(served, check))).await? {
            match is_limited {
                Ok(false) => return Ok(Fencing::Pending),
                Ok(true) => drop(luns.remove(&place)),
                // This gateway is not currently among the LUN's member gateways. Keep the LUN in `luns`, so
                // that `offline::shut_out` blocklists the outdated gateways below.
                Err(_) => {}
            }
        }
        let ceph = self.configuration.running().ceph.clone();
        let name = ceph.group.as_ref().filter(|_| version > 1).map(ToString::to_string);
        let shut_out = move |lun: LunPlace| {
            let (Ok(target), Ok(place)) = (IscsiName::foreign(&lun.0), lun.2.parse()) else {
                return Ok(Fencing::Done);
            };
            match offline::shut_out(&ceph.client, &place, (&target, lun.1), &updated, name.as_deref()) {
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
        self.store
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
    pub(crate) async fn await_gateways(&self, version: u64, force: bool) -> Result<Vec<String>, ApiError> {
        let incomplete = |causes: String| {
            ApiError::failed(format!(
                "version {version} is stored, and the gateways keep trying to apply it: {causes}"
            ))
        };
        let poll = async || {
            self.store.call(GroupStore::poll).await.map_err(|refusal| incomplete(refusal.to_string()))
        };
        let ((_, mut last), since) = (poll().await?, Instant::now());
        let (mut failures_before, mut reported_at) = (BTreeMap::new(), BTreeMap::new());
        loop {
            sleep(POLL / 2).await;
            let ((_, mut reports), up) = (poll().await?, self.gateways_up());
            let changed = reports.keys().filter(|name| has_reported(name, &last, &reports));
            reported_at.extend(changed.map(|name| (name.clone(), Instant::now())));
            last.clone_from(&reports);
            up.iter()
                .chain([&self.store.gateway])
                .for_each(|name| _ = reports.entry(name.clone()).or_default());
            let is_up = |name: &String| {
                let is_reporting = reported_at.get(name).is_some_and(|at| at.elapsed() < REPORT_TIMEOUT);
                *name == self.store.gateway || up.contains(name) || is_reporting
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
                        let cause = result.err().map(|error| format!(": {error}")).unwrap_or_default();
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

    /// Saves a target's access rules to the group's configuration, and waits until every gateway has applied
    /// them. The local gateway also applies them only after the save, so a refused change has no effect.
    /// `locks` are released once the rules are saved.
    pub(crate) async fn share_access(
        &self,
        name: &IscsiName,
        access: AccessRules,
        ends_sessions: bool,
        locks: impl Sized,
    ) -> Result<Vec<String>, ApiError> {
        let mut current = self.store.call(GroupStore::read).await?;
        let own = self.configuration.saved();
        let mut version = current.version;
        // Start from the configuration stored in Ceph rather than the active one, so that revoking access
        // works even if this gateway could not apply the stored configuration, for example because a LUN
        // failed to open.
        let mut new = settings_of(&stored_of(&current)?, version, ServeSpec::clone(&own))?;
        let old = new.access(Some(name));
        if old != own.access(Some(name)) {
            self.refuse_outdated(&current)?;
        }
        let old = old.ok_or_else(|| {
            ApiError::conflict(Code::Temporary, format!("the group has no target {name}"))
                .or(Remedy::control("save it", &["save"]))
        })?;
        if old != access || ends_sessions {
            current.ends_sessions.extend(ends_sessions.then(|| (name.to_string(), version + 1)));
            new.set_access(Some(name), access);
            version = self.publish(current, &Stored::of(&new).map_err(ApiError::invalid)?, false).await?;
        }
        drop(locks);
        self.await_gateways(version, false).await
    }

    /// Fails unless the group's latest version is in force on every gateway.
    pub(crate) async fn await_latest(&self) -> Result<(), ApiError> {
        let current = self.store.call(GroupStore::read).await?;
        self.await_gateways(current.version, false).await.map(drop)
    }
}

fn has_reported(name: &str, before: &BTreeMap<String, Report>, now: &BTreeMap<String, Report>) -> bool {
    before.get(name).map(|report| report.count) != now.get(name).map(|report| report.count)
}
