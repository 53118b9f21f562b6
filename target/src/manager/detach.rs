//! `ctl lun detach`.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::changes::Job;
use super::model::LunChanged;
use super::refusal::ApiError;
use super::state::Manager;
use crate::backend::file::ParentFolders;
use crate::device::MediumChange;
use crate::store::snapshots::is_backup;
use crate::volume::change::snapshots::Volume;
use crate::volume::change::{detach, online};
use crate::volume::lun::PreparedLun;
use crate::volume::open::recovery::settle;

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
    pub(crate) async fn detach_lun(&self, request: DetachLun) -> Result<LunChanged, ApiError> {
        if request.cancel {
            let named = self.inventory.named(&request.lun)?;
            if !self.changes.cancel_job(&Job::Detach(named.lun.naa)).await {
                return Err(ApiError::conflict(format!("LUN {} is not being detached", named.name())));
            }
            if !online::is_child(&named.lun) {
                return Err(ApiError::conflict(format!("LUN {} has been detached already", named.name())));
            }
            return Ok(named.changed());
        }
        let (named, change) = self.begin(&request.lun)?;
        named.refuse_rbd("use `rbd flatten`")?;
        let (image, _) = online::writable(&named.lun)?;
        settle(&image.spec.path)?;
        let volume = Volume::load(&named.lun, &self.parents)?;
        detach::check(&named.lun, &volume).map_err(|error| {
            ApiError::conflict(format!("LUN {}: {error}; nothing was changed", named.name()))
        })?;
        // Delete the snapshots taken by backups, which would still depend on the golden image.
        for entry in volume.catalog.snapshots.iter().rev().filter(|entry| is_backup(&entry.name)) {
            self.delete_own_snapshot(named.clone(), &change, &entry.name).await?;
        }
        let progress = change.report_progress(Job::Detach(named.lun.naa));
        let work =
            move |lun: &PreparedLun, parents: &Arc<ParentFolders>| detach::run(lun, parents, &progress);
        self.maintenance.change(&named, MediumChange::Same, "detached from its parent", work).await?;
        Ok(named.changed())
    }
}
