//! Makes a change last: in the configuration file, or in the configuration of a group of gateways.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::MutexGuard;

use super::apply::Progress;
use super::open::{Opened, lasting_entry};
use super::{Change, Origin};
use crate::backend::file::ParentFolders;
use crate::gateway::group::GroupStore;
use crate::manager::configuration::file::FileWriter;
use crate::manager::configuration::{Configuration, Edit, SAVE_TIMEOUT};
use crate::manager::inventory::Inventory;
use crate::manager::locks::Scope;
use crate::manager::model::Mode;
use crate::manager::refusal::ApiError;
use crate::manager::state::Manager;
use crate::refusal::Remedy;
use crate::settings::group::Stored;
use crate::settings::lun::LunSettings;
use crate::settings::model::{LunSource, ServeSpec};
use crate::settings::part::{Part, merge};
use crate::settings::paths::{absolute, is_remote};
use crate::settings::restriction::is_within;

/// Selects the temporary changes to save.
type Select<'a> = dyn Fn() -> Result<Vec<Part>, ApiError> + Sync + 'a;

impl Manager {
    /// Whether a request's change is written to a file.
    pub(in crate::manager) fn writes_file(&self, mode: Mode) -> bool {
        mode.temporary != Some(true) && self.rollout.is_none() && self.configuration.file.is_some()
    }

    fn writer<'a>(&'a self, file: &'a Path, opened: &Opened) -> FileWriter<'a> {
        let new = opened.0.iter().map(|(address, pending)| (address.clone(), pending.lun().clone()));
        let open = self.inventory.luns().into_iter().chain(new).collect();
        FileWriter { file, configuration: &self.configuration, parents: &self.parents, open }
    }

    /// Applies `edit` to the file and to the saved configuration, when the server has made that change already.
    pub(in crate::manager) async fn write_file(&self, edit: &Edit<'_>) -> Result<(), ApiError> {
        let file = self.configuration.required_file()?;
        let _locked = self.configuration.lock_file().await?;
        let spelling = self.writer(file, &Opened::default()).write(edit)?;
        self.configuration.change_running(|running| spelling.apply(running));
        Ok(())
    }

    /// A dry run of [`Self::write_file`]. Returns whether the file would change.
    pub(in crate::manager) async fn check_file(&self, edit: &Edit<'_>) -> Result<bool, ApiError> {
        let file = self.configuration.required_file()?;
        let _locked = self.configuration.lock_file().await?;
        self.writer(file, &Opened::default()).check(edit)
    }

    /// Saves the parts that `select` returns as they are served. Returns their descriptions, and the group's new
    /// version.
    pub(in crate::manager) async fn store(
        &self,
        select: &Select<'_>,
        dry_run: bool,
    ) -> Result<(Vec<String>, Option<u64>), ApiError> {
        let deadline = tokio::time::Instant::now() + SAVE_TIMEOUT;
        let (parts, _lock) = loop {
            let parts = select()?;
            if parts.is_empty() {
                return Ok((Vec::new(), None));
            }
            match self.locks.begin(parts.iter().map(Scope::of).chain([Scope::Configuration]).collect()) {
                Ok(lock) if select()? == parts => break (parts, lock),
                Ok(_) => {}
                Err(busy) => self.locks.wait_out(busy, deadline).await?,
            }
        };
        let saved = self.configuration.saved();
        let running = self.configuration.running();
        let described = parts.iter().map(|part| part.describe(&saved, &running)).collect();
        let edit = |spec: &mut ServeSpec| {
            for part in &parts {
                part.copy(&running, spec);
            }
        };
        let Some(rollout) = &self.rollout else {
            if dry_run {
                self.check_file(&edit).await?;
            } else {
                self.write_file(&edit).await?;
            }
            return Ok((described, None));
        };

        let current = rollout.store.call(GroupStore::read).await?;
        rollout.refuse_outdated(&current)?;
        let mut new = ServeSpec::clone(&saved);
        edit(&mut new);
        let stored = Stored::of(&new).map_err(ApiError::invalid)?;
        if dry_run {
            return Ok((described, None));
        }
        let version = rollout.publish(current, &stored, false).await?;
        self.configuration.change_saved(|spec| merge(&saved, &new, spec));
        Ok((described, Some(version)))
    }
}

impl Change<'_> {
    /// The file to which the change is written.
    pub(super) fn file(&self) -> Option<&Path> {
        let is_written = matches!(self.proposal.origin, Origin::Request(_))
            && self.manager.writes_file(self.proposal.mode);
        self.manager.configuration.file.as_deref().filter(|_| is_written)
    }

    /// Whether the change only takes access away.
    fn is_restriction(&self) -> bool {
        let plan = &self.plan;
        let keeps_luns = plan.added_luns.is_empty() && plan.removed_luns.is_empty();
        let keeps_targets = plan.added_targets.is_empty() && plan.removed_targets.is_empty();
        let restricts = |part: &Part| match part {
            Part::Access(name) => match (self.wanted.access(name.as_ref()), self.old.access(name.as_ref())) {
                (Some(new), Some(old)) => is_within(&new, &old),
                _ => false,
            },
            Part::Lun(lun) => match (self.old.image(lun), self.wanted.image(lun)) {
                (Some(old), Some(new)) => {
                    new.read_only && old.differences(new).all(|option| option.key == "read_only")
                }
                _ => false,
            },
            Part::Target(_) | Part::Key(..) => false,
        };
        if !keeps_luns || !keeps_targets {
            return false;
        }
        let parts = Part::between(&self.old, &self.wanted);
        !parts.is_empty() && parts.iter().all(restricts)
    }

    /// Makes the request's change to a saved configuration. `are_open` says whether its images have their final entries.
    fn edit_saved(&self, spec: &mut ServeSpec, are_open: bool) {
        let Origin::Request(edit) = self.proposal.origin else { return };
        edit(spec);
        for (lun, image) in self.plan.added_images() {
            let entry = if are_open { image.clone() } else { lasting_entry(image) };
            spec.put_lun(lun, Some(LunSource::Image(entry)));
        }
    }

    /// Checks that the change can be saved.
    pub(super) async fn check_saving(&mut self) -> Result<(), ApiError> {
        let manager = self.manager;
        let mode = self.proposal.mode;
        if !matches!(self.proposal.origin, Origin::Request(_)) || mode.temporary == Some(true) {
            return Ok(());
        }
        if let Some(rollout) = &manager.rollout {
            // A group stores new access rules first, and checks its version then.
            if !self.is_restriction() && self.proposal.renewed.is_none() {
                rollout.refuse_outdated(&rollout.store.call(GroupStore::read).await?)?;
            }
            return Ok(());
        }
        if mode.temporary == Some(false) {
            manager.configuration.required_file()?;
        }
        // Writing the file is the check, unless something that is slow or leaves traces comes first. A new, empty
        // image is simply removed again.
        let leaves_traces = |image: &LunSettings| {
            image.from.is_some() || image.fixed || is_remote(&image.path) || image.path.exists()
        };
        let touches_images = self.proposal.restate.is_some()
            || self.plan.added_images().any(|(_, image)| leaves_traces(image));
        if self.file().is_some() && (mode.dry_run || touches_images) {
            let checked = manager.check_file(&|spec| self.edit_saved(spec, false)).await;
            self.changes_file = checked.map_err(|error| self.not_saved(error))?;
        }
        Ok(())
    }

    fn not_saved(&self, error: ApiError) -> ApiError {
        if self.is_restriction() {
            return error.and("the restriction would be in force, but a restart would lift it");
        }
        error.and("nothing was changed").or(Remedy::field("leave the change unsaved", "temporary"))
    }

    pub(super) async fn save_and_apply(
        &mut self,
        opened: &mut Opened,
        progress: &mut Progress,
    ) -> Result<(), ApiError> {
        if let Origin::Reload { base, loaded, .. } = self.proposal.origin {
            let applied = self.apply(opened, progress).await;
            self.adopt(base, loaded);
            return applied;
        }
        let Some(file) = self.file().map(Path::to_owned) else { return self.apply(opened, progress).await };
        if self.is_restriction() {
            return self.restrict_and_save(opened, progress).await;
        }

        let configuration = &self.manager.configuration;
        let locked = configuration.lock_file().await?;
        let before = configuration.saved();
        let written = self.manager.writer(&file, opened).write(&|spec| self.edit_saved(spec, true));
        let spelling = written.map_err(|error| self.not_saved(error))?;
        let after = configuration.saved();
        drop(locked);

        let applied = self.apply(opened, progress).await;
        let is_missing = applied.is_err() && !self.unapplied_parts().is_empty();
        configuration.change_running(|running| spelling.apply(running));
        let Err(failure) = applied else { return Ok(()) };
        if is_missing && let Err(error) = self.manager.write_file(&|spec| merge(&after, &before, spec)).await
        {
            return Err(failure
                .and(format_args!("a restart would make the change: {}", error.refusal.cause))
                .after_start());
        }
        Err(failure)
    }

    async fn restrict_and_save(
        &mut self,
        opened: &mut Opened,
        progress: &mut Progress,
    ) -> Result<(), ApiError> {
        let applied = self.apply(opened, progress).await;
        if applied.as_ref().is_err_and(|error| error.status.is_client_error()) {
            return applied;
        }
        let Err(error) = self.manager.write_file(&|spec| self.edit_saved(spec, true)).await else {
            return applied;
        };
        let mut error = error.about("the restriction is in force, but a restart would lift it").after_start();
        error.refusal.remedies = vec![Remedy::advice("fix that, and repeat the command")];
        error.others.extend(applied.err().map(|failure| failure.refusal));
        Err(error)
    }

    /// The parts of the change that are not in force.
    fn unapplied_parts(&self) -> Vec<Part> {
        let planned = Part::between(&self.old, &self.wanted);
        let is_planned = |part: &Part| match part {
            Part::Lun(lun) if self.plan.added_luns.contains_key(lun) => true,
            _ => planned.iter().any(|own| own.overlaps(part)),
        };
        let mut missing = Part::between(&self.manager.configuration.running(), &self.wanted);
        missing.retain(is_planned);
        missing
    }

    /// Takes `loaded` as the saved configuration. A part that is not in force stays as in `base`, so that the next
    /// reload tries it again.
    fn adopt(&self, base: &ServeSpec, loaded: &ServeSpec) {
        let configuration = &self.manager.configuration;
        let running = configuration.running();
        let mut adopted = loaded.clone();
        for part in self.unapplied_parts() {
            match &part {
                Part::Lun(lun) if running.lun(lun).is_none() => adopted.put_lun(lun, None),
                _ => part.copy(base, &mut adopted),
            }
        }
        configuration.change_saved(|saved| {
            // Keep what other requests have saved since the file was read.
            merge(base, saved, &mut adopted);
            *saved = adopted;
        });
    }

    /// In a group of gateways, stores a request's change. New disks are stored even if the request is temporary,
    /// since a redirected initiator must find the same disks on every gateway.
    pub(super) async fn share(&self) -> Result<(), ApiError> {
        let manager = self.manager;
        let (Some(rollout), Origin::Request(_)) = (&manager.rollout, self.proposal.origin) else {
            return Ok(());
        };
        let mut parts: Vec<Part> = self.plan.added_targets.keys().cloned().map(Part::Target).collect();
        parts.extend(self.plan.added_luns.keys().cloned().map(Part::Lun));
        let can_undo = !parts.is_empty();
        if self.proposal.mode.temporary != Some(true) {
            let saved = manager.configuration.saved();
            let mut edited = ServeSpec::clone(&saved);
            self.edit_saved(&mut edited, true);
            parts.extend(Part::between(&saved, &edited));
        }
        let select = || {
            Ok(manager
                .configuration
                .temporary_parts()
                .into_iter()
                .filter(|part| parts.contains(part))
                .collect())
        };
        let error = match manager.store(&select, false).await {
            Ok((_, Some(version))) => return rollout.await_gateways(version, false).await.map(drop),
            Ok((_, None)) => return Ok(()),
            Err(error) => error,
        };
        if can_undo && self.undo_additions().await.is_ok() {
            return Err(error.and("the change was undone"));
        }
        Err(error
            .and("the change is in force on this gateway only")
            .or(Remedy::control("repeat it", &["save"]))
            .after_start())
    }

    /// For a change whose own work gives a LUN another image, and records that at the right step.
    pub(in crate::manager) fn recorder(&self) -> Recorder {
        Recorder {
            inventory: self.manager.inventory.clone(),
            configuration: self.manager.configuration.clone(),
            parents: self.manager.parents.clone(),
            runtime: Handle::current(),
            file: self.file().map(Path::to_owned),
        }
    }

    /// The configuration file, if the change rewrites it.
    pub(in crate::manager) fn changed_file(&self) -> Option<PathBuf> {
        self.file().filter(|_| self.changes_file).map(absolute)
    }
}

/// Records a change from a blocking thread.
pub(in crate::manager) struct Recorder {
    inventory: Arc<Inventory>,
    configuration: Arc<Configuration>,
    parents: Arc<ParentFolders>,
    runtime: Handle,
    /// `None` if the change is temporary.
    file: Option<PathBuf>,
}

impl Recorder {
    pub(in crate::manager) fn lock(&self) -> io::Result<MutexGuard<'_, ()>> {
        self.runtime.block_on(self.configuration.lock_file()).map_err(|error| io::Error::other(error.refusal))
    }

    /// What is saved now.
    pub(in crate::manager) fn saved(&self) -> Arc<ServeSpec> {
        self.configuration.saved()
    }

    /// Takes back what [`Self::record`] has done. The edit `serve` stays even if the file cannot be written.
    pub(in crate::manager) fn take_back(&self, serve: &Edit<'_>, save: &Edit<'_>) -> io::Result<()> {
        self.configuration.change_running(serve);
        self.record(&|_| {}, save)
    }

    /// Makes the edit `serve` to the running configuration, and `save` to the file, which must be
    /// [locked](Self::lock). If that cannot be written, nothing changes.
    pub(in crate::manager) fn record(&self, serve: &Edit<'_>, save: &Edit<'_>) -> io::Result<()> {
        let before = self.configuration.running();
        let mut after = ServeSpec::clone(&before);
        serve(&mut after);
        // The checks of the file take the path of a LUN from what is running.
        self.configuration.change_running(serve);
        let Some(file) = &self.file else { return Ok(()) };
        let open = self.inventory.luns().into_iter().collect();
        let writer = FileWriter { file, configuration: &self.configuration, parents: &self.parents, open };
        match writer.write(save) {
            Ok(spelling) => {
                self.configuration.change_running(|running| spelling.apply(running));
                Ok(())
            }
            Err(error) => {
                self.configuration.change_running(|running| merge(&after, &before, running));
                Err(io::Error::other(error.refusal))
            }
        }
    }
}
