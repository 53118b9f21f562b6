//! `ctl lun convert` and `ctl lun detach`, which copy a LUN to a new file while it is served.

use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::backend::file::ParentFolders;
use crate::device::MediumChange;
use crate::manager::inventory::Named;
use crate::manager::locks::{Job, Lock, Scope};
use crate::manager::luns::relocate::Relocation;
use crate::manager::luns::relocate::Work;
use crate::manager::model::LunChanged;
use crate::manager::model::{Mode, Outcome, Preview};
use crate::manager::refusal::ApiError;
use crate::manager::requests::parsed;
use crate::manager::state::Manager;
use crate::refusal::Code;
use crate::settings::model::ServeSpec;
use crate::store::snapshots::is_backup;
use crate::volume::change::convert::{self, Conversion};
use crate::volume::change::online;
use crate::volume::change::snapshots::Volume;
use crate::volume::error::VolumeError;
use crate::volume::lun::PreparedLun;
use crate::volume::open::recovery::settle;

/// Moves a LUN to a new file.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ConvertLun {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub(crate) lun: String,
    /// The absolute path of the new file, which must not exist. Required unless `cancel` is set.
    pub(crate) path: Option<PathBuf>,
    /// `vhdx`, `vhd`, `raw` or `qcow2`; absent: that of the extension.
    pub(crate) format: Option<String>,
    /// Convert a LUN that has snapshots. They stay with the original, and the new file has none.
    #[serde(default)]
    pub(crate) leave_snapshots: bool,
    /// Stop a conversion that is running.
    #[serde(default)]
    pub(crate) cancel: bool,
}

/// A LUN after a conversion.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LunConverted {
    /// `TARGET/NUMBER`.
    pub(crate) lun: String,
    /// The image that is served now.
    pub(crate) path: PathBuf,
    /// The LUN's size in bytes.
    pub(crate) size: u64,
    /// The former image, device or NBD export, which is kept; null after `cancel`.
    pub(crate) original: Option<PathBuf>,
    /// The files to remove once the original is no longer wanted. Empty if it is not a file, or has snapshots or
    /// clones.
    pub(crate) leftovers: Vec<PathBuf>,
    /// Whether the former image had been moved, replaced or deleted. A file at `original` is then another one.
    #[serde(default)]
    pub(crate) rescued: bool,
    /// The value of `--disk` for the next start; null if the change was saved.
    pub(crate) disk: Option<String>,
}

/// Makes a cloned LUN independent of its golden image.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct DetachLun {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub(crate) lun: String,
    /// Stop a detach that is running.
    #[serde(default)]
    pub(crate) cancel: bool,
}

impl Manager {
    pub(crate) async fn convert_lun(
        &self,
        request: ConvertLun,
        mode: Mode,
    ) -> Result<Outcome<LunConverted>, ApiError> {
        let converted = |LunChanged { lun, path, size }| LunConverted {
            lun,
            path,
            size,
            original: None,
            leftovers: Vec::new(),
            rescued: false,
            disk: None,
        };
        if request.cancel {
            return Ok(self.cancel_copy(&request.lun, "converted", mode).await?.map(converted));
        }
        let path = request.path.filter(|path| path.is_absolute());
        let path = path.ok_or_else(|| ApiError::malformed("`path` must be the absolute path of a file"))?;
        let format = request.format.as_deref().map(parsed).transpose()?;
        let (named, lock) = self.begin(&request.lun)?;
        named.refuse_rbd("stop serving it, and use `image convert`")?;
        let refused = |error| unchanged(&named, error);
        let mut conversion = Conversion::plan(&named.lun, &self.parents, &path, format).map_err(refused)?;
        let _destination = self.locks.begin(vec![Scope::Image(conversion.path.clone())])?;
        let mut volume = None;
        if let Ok((image, _)) = online::writable(&named.lun) {
            settle(&image.spec.path)?;
            volume = Some(Volume::load(&named.lun, &self.parents)?);
        }
        let mut snapshots = volume.iter().flat_map(|volume| &volume.catalog.snapshots);
        let mut leftovers = std::mem::take(&mut conversion.leftovers);
        if let Some(entry) = snapshots.find(|entry| !is_backup(&entry.name)) {
            if !request.leave_snapshots {
                return Err(refused(VolumeError::SnapshotsStay(entry.name.clone())));
            }
            leftovers.clear();
            volume = None;
        }
        if conversion.internal_snapshots > 0 {
            if !request.leave_snapshots {
                return Err(refused(VolumeError::InternalSnapshotsStay(conversion.internal_snapshots)));
            }
            leftovers.clear();
        }
        let rescued = online::refuse_displaced(&named.lun).is_err();
        if rescued {
            leftovers.clear();
        }
        let relocation = Relocation::new(
            &named,
            self.inventory.settings_of(&named)?,
            &conversion.path,
            conversion.adjust(),
        );
        let edit = |spec: &mut ServeSpec| relocation.apply(spec);
        let change = self.prepare_relocation(lock, &relocation, &edit, mode).await?;
        let event = format!("converted to {}", conversion.path.display());
        if mode.dry_run {
            return Ok(self.preview_relocation(&named, &change, &relocation, &event).into());
        }
        if let Some(volume) = &volume {
            self.delete_backup_snapshots(&named, &change.lock, volume).await?;
        }
        let original = named.lun.path.clone();
        let progress = change.lock.report_progress(Job::Copy(named.lun.naa));
        let work: Box<Work> =
            Box::new(move |lun, parents, save| conversion.run(lun, parents, save, &progress));
        self.relocate(&named, &change, &relocation, &event, work).await?;
        let unsaved = self.inventory.settings_of(&named).ok().filter(|_| !self.writes_file(mode));
        let disk = unsaved.map(|settings| settings.to_flag());
        Ok(Outcome::Done(LunConverted {
            original: Some(original),
            leftovers,
            rescued,
            disk,
            ..converted(named.changed())
        }))
    }

    pub(crate) async fn detach_lun(
        &self,
        request: DetachLun,
        mode: Mode,
    ) -> Result<Outcome<LunChanged>, ApiError> {
        if request.cancel {
            return self.cancel_copy(&request.lun, "detached", mode).await;
        }
        let (named, lock) = self.begin(&request.lun)?;
        named.refuse_rbd("use `rbd flatten`")?;
        let (image, _) = online::writable(&named.lun).map_err(|error| named.refusal(error))?;
        settle(&image.spec.path)?;
        let volume = Volume::load(&named.lun, &self.parents)?;
        convert::may_detach(&named.lun, &self.parents, &volume).map_err(|error| unchanged(&named, error))?;
        let event = "detached from its parent";
        if mode.dry_run {
            return Ok(Preview {
                modified: vec![image.spec.path],
                ..Preview::of_disks(&self.inventory, [&named], event)
            }
            .into());
        }
        self.delete_backup_snapshots(&named, &lock, &volume).await?;
        let progress = lock.report_progress(Job::Copy(named.lun.naa));
        let work =
            move |lun: &PreparedLun, parents: &Arc<ParentFolders>| convert::detach(lun, parents, &progress);
        self.maintenance.change(&named, MediumChange::Same, event, work).await?;
        Ok(Outcome::Done(named.changed()))
    }

    /// Stops the copying of `lun`, which would make it `done`.
    async fn cancel_copy(&self, lun: &str, done: &str, mode: Mode) -> Result<Outcome<LunChanged>, ApiError> {
        let named = self.inventory.named(lun)?;
        let job = Job::Copy(named.lun.naa);
        if mode.dry_run && self.locks.progress(&job).is_some() {
            return Ok(Preview::of_disks(&self.inventory, [&named], &format!("not {done} after all")).into());
        }
        let file = || named.lun.image().file.as_ref().map(Arc::downgrade).unwrap_or_default();
        let before = file();
        if mode.dry_run || !self.locks.cancel_job(&job).await {
            return Err(ApiError::conflict(
                Code::NotRunning,
                format!("LUN {} is not being {done}", named.name()),
            ));
        }
        if !before.ptr_eq(&file()) {
            return Err(ApiError::conflict(
                Code::NotRunning,
                format!("LUN {} has been {done} already", named.name()),
            ));
        }
        Ok(Outcome::Done(named.changed()))
    }

    /// Deletes the snapshots that backups have taken, because the new file will not be based on them.
    async fn delete_backup_snapshots(
        &self,
        named: &Named,
        change: &Lock<'_>,
        volume: &Volume,
    ) -> Result<(), ApiError> {
        for entry in volume.catalog.snapshots.iter().rev().filter(|entry| is_backup(&entry.name)) {
            self.delete_own_snapshot(named.clone(), change, &entry.name).await?;
        }
        Ok(())
    }
}

fn unchanged(named: &Named, error: VolumeError) -> ApiError {
    named.refused(error).about(format_args!("LUN {}", named.name())).and("nothing was changed")
}
