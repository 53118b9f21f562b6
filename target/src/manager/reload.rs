//! `ctl reload`: proposes the changes that were made to the file since it was last loaded or saved.
//!
//! Temporary changes stay, unless the file has changed the same thing. A temporary LUN or target is never replaced by
//! one that is new in the file: the operator must remove it first.

mod temporary;

use std::sync::Arc;
use std::time::Duration;

use super::change::{Origin, Proposal};
use super::gateway::renames;
use super::gateway::rollout::Rollout;
use super::locks::{self, Scope};
use super::model::{Mode, Outcome, Reload, Reloaded};
use super::refusal::ApiError;
use super::state::Manager;
use crate::refusal::Code;
use crate::settings::model::{LunSource, ServeSpec};
use crate::settings::plan::{Plan, changed_access_settings};
use crate::tasks;
use crate::telemetry::events::on_behalf_of;
use crate::topology::access::Others;

/// How long a reload that a signal has asked for waits before it tries again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// What is reloaded.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    File,
    /// Settings that this gateway is about to give its group.
    ForGroup(&'a ServeSpec),
    /// The settings that the group has.
    Group(&'a ServeSpec),
}

impl Manager {
    /// Rereads and applies the configuration.
    pub(crate) async fn reload(&self, request: Reload, mode: Mode) -> Result<Outcome<Reloaded>, ApiError> {
        self.reload_from(Source::File, request, mode).await.map_err(assure_unchanged)
    }

    /// As [`Self::reload`], but waits for conflicting changes: the sender of a signal cannot be asked to retry.
    pub(crate) async fn reload_when_possible(self: Arc<Self>) -> Result<Reloaded, ApiError> {
        let reload = async {
            loop {
                match self.reload(Reload::default(), Mode::default()).await {
                    Ok(Outcome::Done(report)) => return Ok(report),
                    Ok(Outcome::DryRun(_)) => return Ok(Reloaded::default()),
                    Err(error) if error.refusal.code == Code::Busy && error.status.is_client_error() => {
                        tokio::time::sleep(RETRY_PAUSE).await;
                    }
                    Err(error) => return Err(error),
                }
            }
        };
        on_behalf_of("SIGHUP".into(), locks::make(reload)).await
    }

    pub(super) async fn reload_from(
        &self,
        source: Source<'_>,
        request: Reload,
        mode: Mode,
    ) -> Result<Outcome<Reloaded>, ApiError> {
        let _alone = self.locks.begin(vec![Scope::Configuration])?;
        let file = self.configuration.file_lock.lock().await;
        let base = self.configuration.saved();
        let loaded = match source {
            Source::File => self.read_file(&base).await?,
            Source::ForGroup(shared) | Source::Group(shared) => ServeSpec::clone(&base).with_shared(shared),
        };
        drop(file);
        let renamed = renames::follow(&self.inventory, &mut ServeSpec::clone(&base), &loaded).await?;
        let lock = self.locks.begin(Vec::new())?;
        let adopted =
            temporary::adopted_luns(&self.inventory, &lock, &self.configuration.running(), &base, &loaded)
                .await?;
        let restate = |spec: &mut ServeSpec| {
            for (lun, source) in &adopted {
                spec.put_lun(lun, Some(source.clone()));
            }
            renames::restate(spec, &renamed);
        };
        let edit = |spec: &mut ServeSpec| {
            restate(spec);
            temporary::merge_into(spec, &base, &loaded);
        };
        let proposal = Proposal {
            restate: Some(&restate),
            origin: Origin::Reload {
                base: &base,
                loaded: &loaded,
                is_decided: matches!(source, Source::Group(_)),
            },
            force: request.force,
            ..Proposal::new(&edit, Mode { dry_run: mode.dry_run || request.check, ..mode })
        };
        let mut change = self.prepare(lock, proposal).await?;
        if mode.dry_run {
            let mut preview = change.preview();
            preview.notes.extend(loaded.notes.iter().cloned());
            return Ok(preview.into());
        }
        if request.check {
            let mut report = report(&change.plan, &base, &loaded);
            report.notes.extend(change.preview().notes);
            return Ok(Outcome::Done(report));
        }
        change.carry_out().await?;
        let mut report = Reloaded { done: true, ..report(&change.plan, &base, &loaded) };
        drop(change);
        tracing::info!(
            added = report.added.len(),
            removed = report.removed.len(),
            changed = report.changed.len(),
            "configuration reloaded"
        );
        self.keep_closed(&base).await?;
        let is_file = matches!(source, Source::File);
        if is_file && self.rollout.as_ref().is_some_and(Rollout::is_behind) {
            report
                .notes
                .push("the group's configuration is not fully applied here; see `ctl group show`".into());
        }
        renames::show(&self.inventory, renamed.clone()).await;
        // Record the new names of renamed RBD images in the LUN number history. This also recreates the history if
        // it was deleted.
        if (is_file || !renamed.is_empty())
            && let Err(error) = self.history.record_all(&self.configuration.running()).await
        {
            report.notes.push(error.to_string());
        }
        self.retry_failed_luns(&mut report).await;
        Ok(Outcome::Done(report))
    }

    async fn read_file(&self, saved: &ServeSpec) -> Result<ServeSpec, ApiError> {
        let configuration = self.configuration.clone();
        let read = tasks::spawn_blocking(move || configuration.read()).await?;
        let file = read.map_err(|error| ApiError::conflict(Code::InvalidFile, error))?;
        match &self.rollout {
            Some(Rollout { store, .. }) if file.ceph.group == saved.ceph.group => {
                store.overlay(file, saved).map_err(|error| ApiError::conflict(Code::InvalidFile, error))
            }
            _ => Ok(file),
        }
    }

    async fn retry_failed_luns(&self, report: &mut Reloaded) {
        let running = self.configuration.running();
        let mut failed = Vec::from_iter(self.inventory.failed_luns().into_keys());
        failed.sort_by_key(|lun| matches!(running.lun(lun), Some(LunSource::SameAs(_))));
        for lun in failed {
            match self.open_failed(&lun, Mode::default()).await {
                Ok(_) => report.added.push(lun.to_string()),
                Err(error) => report.notes.push(format!("LUN {lun} is not served: {error}")),
            }
        }
    }

    /// Writes `others = "deny"` for the targets whose last entry an edit of the file has deleted, because a reload
    /// keeps them closed, and a restart must too.
    async fn keep_closed(&self, base: &ServeSpec) -> Result<(), ApiError> {
        let saved = self.configuration.saved();
        let mut names = Vec::new();
        for target in &saved.targets {
            if let Some(name) = &target.name
                && target.access.entries.is_empty()
                && target.access.others == Others::Unset
                && base.target(name).is_some_and(|before| !before.access.entries.is_empty())
            {
                names.push(name);
            }
        }
        let Some(first) = names.first().filter(|_| self.writes_file(Mode::default())) else { return Ok(()) };
        let edit = |spec: &mut ServeSpec| {
            for name in &names {
                if let Some(target) = spec.target_mut(name) {
                    target.access.others = Others::Deny;
                }
            }
        };
        self.write_file(&edit).await.map_err(|error| {
            let cause = format!(
                "{first} has lost its last entry and is closed, but a restart would open it: {}",
                error.refusal.cause
            );
            ApiError::failed(cause).advise("add `others = \"deny\"`")
        })
    }
}

/// Says so if a reload was refused as a whole.
pub(super) fn assure_unchanged(mut error: ApiError) -> ApiError {
    if error.status.is_client_error() && error.refusal.code != Code::Busy {
        error.outcome = Some("nothing was changed".into());
    }
    error
}

fn report(plan: &Plan, base: &ServeSpec, loaded: &ServeSpec) -> Reloaded {
    let mut report = Reloaded { notes: loaded.notes.clone(), ..Reloaded::default() };
    report.removed.extend(plan.removed_targets.iter().map(ToString::to_string));
    report.removed.extend(plan.removed_luns.iter().map(ToString::to_string));
    report.changed.extend(plan.changed_targets.keys().map(ToString::to_string));
    report.changed.extend(plan.updated_luns.keys().map(ToString::to_string));
    report.changed.extend(changed_access_settings(base, loaded).map(String::from));
    report.added.extend(plan.added_targets.keys().map(ToString::to_string));
    let luns = plan.added_luns.keys().filter(|lun| !plan.added_targets.contains_key(&lun.target));
    report.added.extend(luns.map(ToString::to_string));
    report
}
