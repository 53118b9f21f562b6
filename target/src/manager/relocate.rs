//! `ctl lun rename`, and what it shares with `ctl lun convert`: a change of the path that a LUN is served from.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::MutexGuard;

use super::changes::Scope;
use super::configuration::Configuration;
use super::inventory::{Inventory, Named};
use super::model::LunChanged;
use super::refusal::ApiError;
use super::save::{Saving, lock_file, write_file};
use super::state::Manager;
use super::temporary::{change_options, origin};
use crate::backend::file::ParentFolders;
use crate::device::MediumChange;
use crate::settings::config::edit::Editor;
use crate::settings::lun::LunSettings;
use crate::settings::model::ServeSpec;
use crate::settings::spec::LunAddress;
use crate::volume::change::relocate::Save;
use crate::volume::change::rename::Rename;
use crate::volume::error::VolumeError;
use crate::volume::lun::PreparedLun;

/// Renames a LUN's image, with its state and snapshots.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct RenameLun {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub(crate) lun: String,
    /// The absolute path that the image gets, on the same file system. It must not exist.
    pub(crate) path: PathBuf,
}

/// Moves a LUN, and calls the [`Save`] at the right step.
pub(super) type Work =
    dyn FnOnce(&PreparedLun, &Arc<ParentFolders>, &mut dyn Save) -> Result<(), VolumeError> + Send;

impl Manager {
    pub(crate) async fn rename_lun(
        &self,
        request: RenameLun,
        saving: &Saving,
    ) -> Result<LunChanged, ApiError> {
        if !request.path.is_absolute() {
            return Err(ApiError::malformed("`path` must be the absolute path of a file"));
        }
        let (named, _under_way) = self.begin(&request.lun)?;
        named.refuse_rbd("use `rbd rename`")?;
        let (_, settings) = self.entry_of(&named)?;
        let rename =
            Rename::plan((&named.lun, &settings), &request.path, &self.inventory.served(), &self.parents)
                .map_err(|error| {
                    ApiError::conflict(format!("cannot rename LUN {}: {error}", named.name()))
                })?;
        let _images =
            self.changes.begin([&*named.lun.path, &rename.to].map(|it| Scope::Image(it.clone())).into())?;
        let (to, golden) = (rename.to.clone(), rename.golden.clone());
        let adjust = move |it: LunSettings| LunSettings { from: it.from.or_else(|| golden.clone()), ..it };
        let work: Box<Work> = Box::new(move |lun, parents, save| rename.run(lun, parents, save));
        let event = format!("renamed from {} to {}", named.lun.path.display(), to.display());
        self.relocate_lun(&named, saving, &to, adjust, &event, work).await?;
        Ok(named.changed())
    }

    /// The LUN of the configuration that names the image of `named`, and its options.
    pub(super) fn entry_of(&self, named: &Named) -> Result<(LunAddress, LunSettings), ApiError> {
        let unnamed = || ApiError::conflict(format!("the LUN that {} was `same_as` is gone", named.name()));
        origin(&self.inventory, &self.configuration, named).ok_or_else(unnamed)
    }

    /// Runs `work`, which gives the LUN the image `to`. `adjust` changes its other options to match.
    pub(super) async fn relocate_lun(
        &self,
        named: &Named,
        saving: &Saving,
        to: &Path,
        adjust: impl Fn(LunSettings) -> LunSettings + Send + Sync + 'static,
        event: &str,
        work: Box<Work>,
    ) -> Result<(), ApiError> {
        let (address, old) = self.entry_of(named)?;
        let is_saved = self.writes_file(saving) || saving.temporary == Some(false);
        // The old name stops working, so the other host must get both the new name and its file.
        if let Some(replicated) = &self.configuration.active().replicated {
            replicated.check(&[("image", to.into())]).map_err(ApiError::conflict)?;
            if !is_saved {
                return Err(ApiError::conflict("the other host would not find the disk; omit --temporary"));
            }
        }
        let file = is_saved.then(|| self.file().map(PathBuf::from)).transpose()?;
        if let Some(file) = &file {
            // Do not find that out after a long copy.
            Editor::open(file, self.configuration.active().allow_short_secrets).map_err(|error| {
                ApiError::conflict(format!("{error}; nothing was changed. Fix that, or use --temporary"))
            })?;
        }
        let (from, path) = (old.path.clone(), to.to_owned());
        let entry = Entry {
            inventory: self.inventory.clone(),
            configuration: self.configuration.clone(),
            parents: self.parents.clone(),
            runtime: Handle::current(),
            file,
            lun: named.lun.clone(),
            address,
            old,
            adjust: Box::new(move |it| LunSettings { path: path.clone(), ..adjust(it) }),
        };
        let work = move |lun: &PreparedLun, parents: &Arc<ParentFolders>| {
            work(lun, parents, &mut Writer { entry: &entry, locked: None })
        };
        self.maintenance.change(named, MediumChange::Same, event, work).await?;
        self.configuration.additions().leave(&from, Some(to));
        named.lun.is_linked.store(false, Ordering::Relaxed);
        Ok(())
    }
}

/// The entry of a LUN in the configuration.
struct Entry {
    inventory: Arc<Inventory>,
    configuration: Arc<Configuration>,
    parents: Arc<ParentFolders>,
    runtime: Handle,
    /// `None` if the change is temporary.
    file: Option<PathBuf>,
    lun: Arc<PreparedLun>,
    address: LunAddress,
    /// The options with which it is served, which may differ from the saved ones.
    old: LunSettings,
    adjust: Box<dyn Fn(LunSettings) -> LunSettings + Send + Sync>,
}

struct Writer<'a> {
    entry: &'a Entry,
    /// The lock, and the saved options when it was taken.
    locked: Option<(MutexGuard<'a, ()>, Option<LunSettings>)>,
}

impl Save for Writer<'_> {
    fn lock(&mut self) -> io::Result<()> {
        let Entry { configuration, runtime, address, .. } = self.entry;
        let guard = runtime.block_on(lock_file(configuration)).map_err(io::Error::other)?;
        self.locked = Some((guard, configuration.current().image(address).cloned()));
        Ok(())
    }

    fn write(&self, is_moved: bool) -> io::Result<()> {
        let Entry { inventory, configuration, parents, file, lun, address, old, adjust, .. } = self.entry;
        let new = adjust(old.clone());
        let (before, after) = if is_moved { (old, &new) } else { (&new, old) };
        let saved = self.locked.as_ref().and_then(|(_, saved)| saved.clone());
        let change = |it| if is_moved { adjust(it) } else { saved.clone().unwrap_or(it) };
        let edit = |spec: &mut ServeSpec| change_options(spec, &(address.clone(), before.clone()), change);
        let serve = |settings: &LunSettings| {
            let active = configuration.current();
            configuration.additions().add_lun(address, lun, Some(settings.clone()));
            configuration.additions().forget_saved(&active);
        };
        // The checks of the file take the path of a LUN from what is served.
        serve(after);
        let Some(file) = file else { return Ok(()) };
        let written = write_file((inventory, configuration, parents), file, &edit);
        written.inspect_err(|_| serve(old)).map_err(io::Error::other)
    }
}
