//! Ejects and inserts removable media.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::runtime::Handle;

use crate::backend::ejected::SinceEject;
use crate::backend::file::ParentFolders;
use crate::device::MediumChange;
use crate::lun::health::Block;
use crate::manager::change::{Proposal, Recorder};
use crate::manager::file_system::is_local;
use crate::manager::inventory::Named;
use crate::manager::locks::Scope;
use crate::manager::model::{ForceLun, InsertMedium, LunChanged, Mode, Outcome, Preview};
use crate::manager::refusal::ApiError;
use crate::manager::requests::medium_spec;
use crate::manager::state::Manager;
use crate::refusal::{Code, Remedy};
use crate::settings::lun::LunSettings;
use crate::settings::model::ServeSpec;
use crate::settings::paths::real_name;
use crate::settings::spec::{LunAddress, LunSpec};
use crate::tasks;
use crate::volume::change::online;
use crate::volume::change::online::Loadable;
use crate::volume::error::{VolumeError, at};
use crate::volume::lun::PreparedLun;

impl Manager {
    pub(crate) async fn eject_medium(
        &self,
        request: ForceLun,
        mode: Mode,
    ) -> Result<Outcome<LunChanged>, ApiError> {
        let (named, _lock) = self.begin(&request.lun)?;
        // After an eject, the medium may be deleted and replaced without asking.
        if !request.force {
            self.refuse_only_copies(std::slice::from_ref(&named))?;
        }
        if mode.dry_run {
            self.server.may_eject(&named.target, named.number, request.force)?;
            return Ok(Preview::of_disks(&self.inventory, [&named], "ejected").into());
        }
        let loads = self.server.loads(&named.target, named.number);
        self.server.eject(&named.target, named.number, request.force).await?;
        if self.server.loads(&named.target, named.number) > loads {
            return Err(ApiError::conflict(Code::Changed, "an initiator has loaded the medium again")
                .about(named.name()));
        }
        Ok(Outcome::Done(named.changed()))
    }

    pub(crate) async fn insert_medium(
        self: Arc<Self>,
        request: InsertMedium,
        mode: Mode,
    ) -> Result<Outcome<LunChanged>, ApiError> {
        let (named, lock) = self.begin(&request.lun)?;
        self.server.may_load(&named.target, named.number)?;
        let wanted = request.path.as_deref().map(|path| medium_spec(path, &request)).transpose()?;
        let written = wanted.iter().filter(|wanted| !wanted.read_only);
        lock.extend(written.map(|wanted| Scope::image(&wanted.path)).collect())?;
        let drive = Drive { address: named.address(), entry: self.inventory.settings_of(&named)? };
        let edit = |spec: &mut ServeSpec| {
            if let Some(wanted) = &wanted {
                let path = real_name(&wanted.path);
                let now = named.lun.image().spec.clone();
                // The ejected medium keeps the options with which it was found.
                let medium = if path == now.path {
                    LunSpec {
                        read_only: wanted.read_only || named.lun.read_only.load(Ordering::Relaxed),
                        ..now
                    }
                } else {
                    wanted.clone()
                };
                drive.load(spec, (path != *named.lun.path).then_some(&medium));
            }
        };
        let change =
            self.prepare(lock, Proposal { restate: Some(&edit), ..Proposal::new(&edit, mode) }).await?;
        let find = {
            let manager = self.clone();
            let named = named.clone();
            let wanted = wanted.clone();
            move || manager.find_medium(&named, wanted, request.force, mode)
        };
        let Some(found) = tasks::spawn_blocking(find).await?.map_err(|error| named.refused(error))? else {
            let effect = wanted
                .as_ref()
                .map_or("loaded again".into(), |wanted| format!("loaded with {}", wanted.path.display()));
            let preview = Preview::of_disks(&self.inventory, [&named], &effect);
            return Ok(Preview { modified: Vec::from_iter(change.changed_file()), ..preview }.into());
        };
        let health = self.inventory.health_of(&named)?;
        let server = self.server.clone();
        let recorder = change.recorder();
        let drive = drive.clone();
        let path = wanted.as_ref().map(|wanted| real_name(&wanted.path));
        let work = move |lun: &PreparedLun, parents: &Arc<ParentFolders>| {
            let ejected = lun.disk.medium_id();
            let load = |found| {
                if lun.disk.ejected.is_stale() {
                    // Otherwise the monitor could detach the new disk in place of the discarded one.
                    health.reset();
                }
                online::load(lun, parents, found)
            };
            match path {
                None => load(found)?,
                Some(path) => drive.record(&recorder, medium_of(lun, &found, path), || load(found))?,
            }
            // Save this before an initiator can use the medium, in case the server is killed.
            Handle::current().block_on(server.record_medium(
                &drive.address.target,
                drive.address.number,
                ejected,
            ));
            Ok(())
        };
        self.maintenance.change(&named, MediumChange::Loaded, "medium changed", work).await?;
        // The first comparison after the load ends the tracking.
        let disk = named.lun.disk.clone();
        tasks::spawn_blocking(move || disk.ejected.check()).await?.map_err(ApiError::storage)?;
        Ok(Outcome::Done(named.changed()))
    }

    /// Checks and opens the `wanted` medium, or else the ejected one. Returns `None` after a dry run. Blocks.
    fn find_medium(
        &self,
        named: &Named,
        wanted: Option<LunSpec>,
        force: bool,
        mode: Mode,
    ) -> Result<Option<Loadable>, ApiError> {
        let lun = &named.lun;
        wanted.iter().try_for_each(|wanted| self.leaving.refuse(&wanted.path))?;
        let finding = self.inventory.health_of(named)?.finding();
        if finding.block != Block::Everything && is_damaged(lun) {
            lun.disk.ejected.set_stale();
        }
        let since = since_eject(lun);
        if finding.block == Block::Everything && since != SinceEject::Overwritten {
            return Err(ApiError::conflict(Code::Unhealthy, finding.reason).or(Remedy::on_lun(
                "reopen it first",
                "reopen",
                &[],
            )));
        }
        // An eject that needed no `force`, such as another initiator's, can leave writers behind.
        if !force && (wanted.is_some() || since != SinceEject::Unchanged) {
            self.server.refuse_writers(&named.target, named.number)?;
        }
        let path =
            wanted.as_ref().map_or_else(|| lun.image().spec.path.clone(), |wanted| wanted.path.clone());
        let context = self.context(&path);
        if mode.dry_run {
            wanted.map(|wanted| online::may_insert(lun, &self.parents, wanted, &context)).transpose()?;
            return Ok(None);
        }
        Ok(Some(online::find(lun, &self.parents, wanted, since, &context)?))
    }
}

/// The entry of a removable LUN in the configuration.
#[derive(Clone)]
struct Drive {
    address: LunAddress,
    entry: LunSettings,
}

impl Drive {
    fn load(&self, spec: &mut ServeSpec, medium: Option<&LunSpec>) {
        if let Some(image) = spec.image_mut(&self.address, &self.entry.path) {
            image.set_medium(medium);
        }
    }

    /// Records `medium`, and takes that back unless `load` succeeds. Blocks.
    fn record(
        &self,
        recorder: &Recorder,
        medium: Option<LunSpec>,
        load: impl FnOnce() -> Result<(), VolumeError>,
    ) -> Result<(), VolumeError> {
        let _locked = recorder.lock().map_err(at(&self.entry.path))?;
        let saved = recorder.saved().image(&self.address).and_then(LunSettings::loaded_medium);
        let edit = |spec: &mut ServeSpec| self.load(spec, medium.as_ref());
        recorder.record(&edit, &edit).map_err(at(&self.entry.path))?;
        let loaded = load();
        if loaded.is_err() {
            let serve = |spec: &mut ServeSpec| self.load(spec, self.entry.loaded_medium().as_ref());
            if let Err(error) = recorder.take_back(&serve, &|spec| self.load(spec, saved.as_ref())) {
                tracing::warn!(lun = %self.address, %error, "a restart would load the medium that could not be inserted");
            }
        }
        loaded
    }
}

/// How a restart opens the medium that was `found` at `path`; `None` for the LUN's own image.
fn medium_of(lun: &PreparedLun, found: &Loadable, path: PathBuf) -> Option<LunSpec> {
    let is_own = path == *lun.path || found.spec().is_none() && lun.disk.medium_id() == 0;
    let spec = found.spec().cloned().unwrap_or_else(|| lun.image().spec.clone());
    (!is_own).then_some(LunSpec { path, ..spec })
}

/// Compares the ejected files. A device or a remote file can be written without a trace. Blocks.
fn since_eject(lun: &PreparedLun) -> SinceEject {
    let file = lun.image().file.clone();
    let mut files = file.into_iter().chain(lun.extents()).filter_map(|file| file.descriptor().upgrade());
    match lun.disk.ejected.compare() {
        SinceEject::Unchanged if !files.all(|file| is_local(&file)) => SinceEject::Unknown,
        since => since,
    }
}

/// Whether the image's own checks find an overwrite, which the monitor may not have seen yet. Blocks.
fn is_damaged(lun: &PreparedLun) -> bool {
    let file = lun.image().file.clone();
    file.is_some_and(|file| file.try_check_header().and_then(|()| file.check_unchanged()).is_err())
        || lun.disk.with_nbd(|it| it.check_files().is_err()) == Some(true)
}
