//! Applies a plan to the server. Each step that succeeds updates the running configuration.

mod steps;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use lunkeep_common::name::IscsiName;

use super::open::Opened;
use super::{Applied, Change, Origin, describe};
use crate::manager::connections::all_ended;
use crate::manager::refusal::ApiError;
use crate::refusal::Code;
use crate::server::{Excluded, SessionPolicy};
use crate::settings::model::{LunSource, ServeSpec};
use crate::settings::paths::real_name;
use crate::settings::spec::LunAddress;
use crate::telemetry::events::EventKind;
use crate::volume::open::server_config::authentication;

/// What the steps have done so far.
#[derive(Default)]
pub(super) struct Progress {
    applied: Applied,
    /// The steps of a reload that have failed.
    failures: Vec<ApiError>,
    /// The sessions that new access rules exclude, by target.
    excluded: Vec<(IscsiName, Excluded)>,
    /// The LUNs whose removal has failed, and which therefore are not added again.
    blocked: BTreeSet<LunAddress>,
    /// The LUNs that were removed, and could be served as before if their replacement fails.
    removed: BTreeSet<LunAddress>,
}

impl Progress {
    pub(super) fn into_result(self) -> Result<Applied, ApiError> {
        match ApiError::refuse_all(self.failures) {
            Ok(()) => Ok(self.applied),
            Err(error) => {
                let outcome = "the configuration was applied except for that; fix it and reload again";
                Err(ApiError { outcome: Some(outcome.into()), ..error.after_start() })
            }
        }
    }
}

impl Change<'_> {
    /// Ends a request at a step that has failed. A reload goes on, and reports the step at the end.
    fn tolerate(
        &self,
        subject: &(dyn Display + Sync),
        step: Result<(), ApiError>,
        progress: &mut Progress,
    ) -> Result<(), ApiError> {
        match step {
            Err(error) if self.is_reload() => progress.failures.push(error.about(subject)),
            step => return step,
        }
        Ok(())
    }

    /// Takes away before it gives, so that an image or an identifier is free when its next user comes.
    pub(super) async fn apply(&self, opened: &mut Opened, progress: &mut Progress) -> Result<(), ApiError> {
        let manager = self.manager;
        self.apply_server_settings();
        for lun in &self.plan.removed_luns {
            let removed = self.remove_lun(lun, progress).await;
            self.tolerate(lun, removed, progress)?;
        }
        for name in &self.plan.removed_targets {
            let ended = manager.end_target(name, self.proposal.within).await;
            let ended = ended.map(|sessions| progress.applied.sessions = sessions);
            self.tolerate(name, ended, progress)?;
        }
        for (name, settings) in &self.plan.changed_targets {
            let excluded = manager.set_target(name, settings, self.proposal.sessions).await;
            let changed = excluded.map(|excluded| progress.excluded.push((name.clone(), excluded)));
            self.tolerate(name, changed, progress)?;
        }
        for (lun, source) in &self.plan.updated_luns {
            let updated = self.update_lun(lun, source).await;
            self.tolerate(lun, updated, progress)?;
        }
        self.add_luns(opened, progress).await?;
        for (lun, failed) in &self.broken {
            if manager.inventory.has_target(&lun.target) {
                manager.inventory.failed().insert(lun.clone(), failed.clone());
                manager
                    .configuration
                    .change_running(|running| running.put_lun(lun, self.wanted.lun(lun).cloned()));
            }
        }
        Ok(())
    }

    /// Applies the settings that belong to no target.
    fn apply_server_settings(&self) {
        let manager = self.manager;
        if let Some(restate) = self.proposal.restate {
            manager.configuration.change_running(restate);
        }
        let discovery = self.wanted.discovery_access();
        if discovery != self.old.discovery_access() || self.is_reload() {
            manager.server.set_discovery_sources(discovery.sources.clone());
            manager.server.set_discovery_authentication(authentication(&discovery.authentication));
            if let Some(text) = describe::discovery(&self.old.discovery_access(), &discovery) {
                manager.server.events().record(EventKind::Configuration, "", "", text);
            }
            manager.configuration.change_running(|running| running.set_access(None, discovery));
        }
        if self.is_reload() {
            manager.server.set_single_path(self.wanted.single_path.clone());
            manager.configuration.change_running(|running| {
                *running = ServeSpec { targets: std::mem::take(&mut running.targets), ..self.wanted.clone() };
            });
        }
    }

    async fn remove_lun(&self, lun: &LunAddress, progress: &mut Progress) -> Result<(), ApiError> {
        let manager = self.manager;
        let served = manager.inventory.at(lun).ok();
        let comes_again = served.as_ref().zip(self.wanted.image(lun));
        let comes_again = comes_again.is_some_and(|(named, new)| *named.lun.path == real_name(&new.path));
        let was_served = served.is_some();
        let ended = manager.end_lun(lun).await;
        let stays = manager.inventory.at(lun).is_ok();
        // The grants of a replaced LUN, and all new access rules, are as the plan has them.
        if !stays && self.wanted.lun(lun).is_none() && !self.plan.changed_targets.contains_key(&lun.target) {
            manager.remove_grants(lun).await?;
        }
        match ended {
            Ok(has_closed) => {
                progress.applied.has_closed = has_closed;
                progress.removed.extend(was_served.then(|| lun.clone()));
                Ok(())
            }
            Err(error) => {
                // An image that could not be closed is still open, or may lack the last writes.
                progress.blocked.extend((stays || comes_again).then(|| lun.clone()));
                Err(error)
            }
        }
    }

    /// Adds the new targets and LUNs. Each target gets all LUNs that are ready at once.
    async fn add_luns(&self, opened: &mut Opened, progress: &mut Progress) -> Result<(), ApiError> {
        let mut ready: BTreeMap<&IscsiName, Opened> = BTreeMap::new();
        let mut later = Vec::new();
        for (lun, source) in self.plan.added_luns.iter().filter(|(lun, _)| !progress.blocked.contains(*lun)) {
            let pending = match source {
                LunSource::SameAs(origin) if self.plan.added_luns.contains_key(origin) => None,
                LunSource::SameAs(origin) => self.manager.open_same(origin).ok(),
                LunSource::Image(_) => opened.0.remove(lun),
            };
            match pending {
                Some(pending) => drop(ready.entry(&lun.target).or_default().0.insert(lun.clone(), pending)),
                None => later.push((lun, source)),
            }
        }
        for (name, settings) in &self.plan.added_targets {
            let luns = ready.remove(name).unwrap_or_default();
            let added = self.manager.serve(name, Some(settings), luns, &self.wanted, &self.lock).await;
            self.tolerate(name, added, progress)?;
        }
        for (name, luns) in ready {
            let addresses: Vec<_> = luns.0.keys().cloned().collect();
            let mut added = self.manager.serve(name, None, luns, &self.wanted, &self.lock).await;
            for lun in &addresses {
                added = self.restore_after_failure(lun, added, progress).await;
            }
            self.tolerate(name, added, progress)?;
        }
        // An image that has moved between LUNs is free now. `same_as` LUNs come last, after what they name.
        later.sort_by_key(|(_, source)| source.image().is_none());
        for (lun, _) in later {
            let added = self.add_lun(lun, &self.wanted).await;
            let added = self.restore_after_failure(lun, added, progress).await;
            self.tolerate(lun, added, progress)?;
        }
        Ok(())
    }

    /// Opens and serves `lun` as `spec` describes it.
    async fn add_lun(&self, lun: &LunAddress, spec: &ServeSpec) -> Result<(), ApiError> {
        let manager = self.manager;
        let opened = match spec.lun(lun) {
            Some(LunSource::Image(image)) => {
                let mut image = image.clone();
                image.optional = false;
                self.open_images(vec![(lun.clone(), image)], manager.inventory.served()).await?.0
            }
            Some(LunSource::SameAs(origin)) if self.serves_as_in(origin, spec) => {
                Opened([(lun.clone(), manager.open_same(origin)?)].into())
            }
            _ => {
                let cause = "the LUN named in `same_as` is not served or has a different image";
                return Err(ApiError::conflict(Code::NotServed, cause));
            }
        };
        manager.serve(&lun.target, None, opened, spec, &self.lock).await
    }

    fn serves_as_in(&self, lun: &LunAddress, spec: &ServeSpec) -> bool {
        let running = self.manager.configuration.running();
        let is_same = running.image(lun).map(|image| &image.path) == spec.image(lun).map(|image| &image.path);
        is_same && self.manager.inventory.at(lun).is_ok()
    }

    /// Serves a replaced `lun` as before, if its replacement could not be `added`.
    async fn restore_after_failure(
        &self,
        lun: &LunAddress,
        added: Result<(), ApiError>,
        progress: &Progress,
    ) -> Result<(), ApiError> {
        let Err(error) = added else { return Ok(()) };
        let is_back = progress.removed.contains(lun) && self.add_lun(lun, &self.old).await.is_ok();
        Err(if is_back { error.and("it is served as before") } else { error })
    }

    /// Removes what the plan has added.
    pub(super) async fn undo_additions(&self) -> Result<(), ApiError> {
        for name in self.plan.added_targets.keys() {
            self.manager.end_target(name, Some(0)).await?;
        }
        for lun in
            self.plan.added_luns.keys().filter(|lun| !self.plan.added_targets.contains_key(&lun.target))
        {
            self.manager.end_lun(lun).await?;
        }
        Ok(())
    }

    /// Ends the sessions that the new access rules exclude, and waits for the writes that they forbid.
    pub(super) async fn end_sessions(&self, progress: &mut Progress) -> Result<(), ApiError> {
        let manager = self.manager;
        for (name, excluded) in std::mem::take(&mut progress.excluded) {
            let excluded = if self.proposal.sessions == SessionPolicy::Keep {
                progress.applied.kept += excluded.count();
                if !self.restricts_luns_of(&name) {
                    continue;
                }
                excluded.without_sessions()
            } else {
                excluded
            };
            let ended = all_ended(manager.server.end_excluded(excluded, self.proposal.within).await);
            if let Origin::Reload { .. } = self.proposal.origin {
                let mut unsettled = manager.configuration.unsettled();
                if ended.is_ok() {
                    unsettled.remove(&name)
                } else {
                    unsettled.insert(name.clone())
                };
            }
            let ended = ended.map(|sessions| progress.applied.sessions = sessions);
            self.tolerate(&name, ended, progress)?;
        }
        Ok(())
    }

    /// Whether a LUN of `target` becomes read-only or offline. That also applies to sessions that keep their access.
    fn restricts_luns_of(&self, target: &IscsiName) -> bool {
        self.old.target(target).zip(self.wanted.target(target)).is_some_and(|(old, new)| {
            !new.access.read_only_luns.is_subset(&old.access.read_only_luns)
                || !new.access.offline_luns.is_subset(&old.access.offline_luns)
        })
    }
}
