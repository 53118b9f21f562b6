//! `ctl lun rename`, and what it shares with `ctl lun convert`: a change of the path that a LUN is served from.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};
use tokio::sync::MutexGuard;

use crate::backend::file::ParentFolders;
use crate::device::MediumChange;
use crate::manager::change::{Change, Proposal, Recorder};
use crate::manager::configuration::Edit;
use crate::manager::inventory::Named;
use crate::manager::locks::Lock;
use crate::manager::locks::Scope;
use crate::manager::model::LunChanged;
use crate::manager::model::{Mode, Outcome, Preview};
use crate::manager::refusal::ApiError;
use crate::manager::state::Manager;
use crate::refusal::Code;
use crate::settings::lun::LunSettings;
use crate::settings::model::ServeSpec;
use crate::settings::spec::LunAddress;
use crate::volume::change::relocate::{Save, refuse_unmounted};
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
pub(in crate::manager) type Work =
    dyn FnOnce(&PreparedLun, &Arc<ParentFolders>, &mut dyn Save) -> Result<(), VolumeError> + Send;

impl Manager {
    pub(crate) async fn rename_lun(
        &self,
        request: RenameLun,
        mode: Mode,
    ) -> Result<Outcome<LunChanged>, ApiError> {
        if !request.path.is_absolute() {
            return Err(ApiError::malformed("`path` must be the absolute path of a file"));
        }
        let (named, lock) = self.begin(&request.lun)?;
        named.refuse_rbd("use `rbd rename`")?;
        let old = self.inventory.settings_of(&named)?;
        let rename = Rename::plan((&named.lun, &old), &request.path, &self.inventory.served(), &self.parents)
            .map_err(|error| {
                named.refused(error).about(format_args!("cannot rename LUN {}", named.name()))
            })?;
        lock.extend(vec![Scope::Image(named.lun.path.clone()), Scope::Image(rename.to.clone())])?;
        let golden = rename.golden.clone();
        let adjust =
            move |image: LunSettings| LunSettings { from: image.from.or_else(|| golden.clone()), ..image };
        let relocation = Relocation::new(&named, old, &rename.to, adjust);
        let edit = |spec: &mut ServeSpec| relocation.apply(spec);
        let change = self.prepare_relocation(lock, &relocation, &edit, mode).await?;
        let event = format!("renamed from {} to {}", named.lun.path.display(), rename.to.display());
        if mode.dry_run {
            let preview = self.preview_relocation(&named, &change, &relocation, &event);
            return Ok(Preview { removed: vec![named.lun.path.clone()], ..preview }.into());
        }
        let work: Box<Work> = Box::new(move |lun, parents, save| rename.run(lun, parents, save));
        self.relocate(&named, &change, &relocation, &event, work).await?;
        Ok(Outcome::Done(named.changed()))
    }

    /// Checks that `relocation`, which `edit` applies, can be recorded.
    pub(super) async fn prepare_relocation<'a>(
        &'a self,
        lock: Lock<'a>,
        relocation: &Relocation,
        edit: &'a Edit<'a>,
        mode: Mode,
    ) -> Result<Change<'a>, ApiError> {
        refuse_unmounted(&relocation.to, &self.context(&relocation.to).state)?;
        // The old name stops working, so the other host must get both the new name and its file.
        if let Some(replicated) = &self.configuration.running().replicated {
            replicated.check(&[("image", relocation.to.clone())]).map_err(ApiError::invalid)?;
            if !self.writes_file(mode) {
                let cause = "the other host would not find the disk after a temporary change";
                return Err(ApiError::conflict(Code::Temporary, cause).advise("let the change be saved"));
            }
        }
        self.prepare(lock, Proposal { restate: Some(edit), ..Proposal::new(edit, mode) }).await
    }

    pub(super) fn preview_relocation(
        &self,
        named: &Named,
        change: &Change<'_>,
        relocation: &Relocation,
        effect: &str,
    ) -> Preview {
        Preview {
            created: vec![relocation.to.clone()],
            modified: Vec::from_iter(change.changed_file()),
            ..Preview::of_disks(&self.inventory, [named], effect)
        }
    }

    /// Runs `work`, which gives the LUN its new image.
    pub(super) async fn relocate(
        &self,
        named: &Named,
        change: &Change<'_>,
        relocation: &Relocation,
        event: &str,
        work: Box<Work>,
    ) -> Result<(), ApiError> {
        let recorder = change.recorder();
        let own = relocation.clone();
        let work = move |lun: &PreparedLun, parents: &Arc<ParentFolders>| {
            work(lun, parents, &mut Writer { relocation: &own, recorder: &recorder, locked: None })
        };
        self.maintenance.change(named, MediumChange::Same, event, work).await?;
        self.configuration.note_departure(&relocation.old.path, Some(&relocation.to));
        named.lun.is_linked.store(false, Ordering::Relaxed);
        Ok(())
    }
}

/// What becomes of a LUN's entry in the configuration when it gets another image.
#[derive(Clone)]
pub(super) struct Relocation {
    address: LunAddress,
    /// The options with which it is served, which may differ from the saved ones.
    old: LunSettings,
    to: PathBuf,
    /// Changes the other options to match the new image.
    adjust: Arc<dyn Fn(LunSettings) -> LunSettings + Send + Sync>,
}

impl Relocation {
    pub(super) fn new(
        named: &Named,
        old: LunSettings,
        to: &Path,
        adjust: impl Fn(LunSettings) -> LunSettings + Send + Sync + 'static,
    ) -> Self {
        Self { address: named.address(), old, to: to.to_owned(), adjust: Arc::new(adjust) }
    }

    pub(super) fn apply(&self, spec: &mut ServeSpec) {
        if let Some(image) = spec.image_mut(&self.address, &self.old.path) {
            *image = LunSettings { path: self.to.clone(), ..(self.adjust)(image.clone()) };
        }
    }

    fn undo(&self, spec: &mut ServeSpec, before: Option<&LunSettings>) {
        if let (Some(image), Some(before)) = (spec.image_mut(&self.address, &self.to), before) {
            image.clone_from(before);
        }
    }
}

struct Writer<'a> {
    relocation: &'a Relocation,
    recorder: &'a Recorder,
    /// The lock, and the saved options when it was taken.
    locked: Option<(MutexGuard<'a, ()>, Option<LunSettings>)>,
}

impl Save for Writer<'_> {
    fn lock(&mut self) -> io::Result<()> {
        let guard = self.recorder.lock()?;
        self.locked = Some((guard, self.recorder.saved().image(&self.relocation.address).cloned()));
        Ok(())
    }

    fn write(&self, is_moved: bool) -> io::Result<()> {
        let relocation = self.relocation;
        if is_moved {
            let edit = |spec: &mut ServeSpec| relocation.apply(spec);
            return self.recorder.record(&edit, &edit);
        }
        let saved = self.locked.as_ref().and_then(|(_, saved)| saved.as_ref());
        self.recorder.take_back(&|spec| relocation.undo(spec, Some(&relocation.old)), &|spec| {
            relocation.undo(spec, saved)
        })
    }
}
