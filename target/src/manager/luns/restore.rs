//! The server's part of `backup restore --in-place`.

use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::backend::file::ParentFolders;
use crate::device::MediumChange;
use crate::image::{Disk as _, Format};
use crate::manager::model::{LunChanged, Nothing};
use crate::manager::refusal::ApiError;
use crate::manager::state::Manager;
use crate::refusal::{Code, Remedy};
use crate::tasks;
use crate::volume::backup::in_place::{self, ServedDisk};
use crate::volume::backup::rebuild::Layout;
use crate::volume::lun::PreparedLun;
use crate::volume::open::recovery::settle;

/// The disks that a backup can be restored to.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ServedDisks {
    /// One entry for each disk, even if several targets export it.
    pub(crate) disks: Vec<ServedDisk>,
}

/// Replaces the image of a LUN, and keeps its identity and reservations.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct RestoreLun {
    /// The disk, as `/v1/backups/disks` has described it.
    pub(crate) disk: ServedDisk,
    /// The temporary file beside the image that takes its place. Absent: only check that this is possible.
    pub(crate) file: Option<PathBuf>,
    /// Replace it even if it is reserved or in use.
    #[serde(default)]
    pub(crate) force: bool,
}

impl Manager {
    pub(crate) async fn served_disks(&self, _: Nothing) -> Result<ServedDisks, ApiError> {
        let mut disks: Vec<ServedDisk> = Vec::new();
        for (address, lun) in self.inventory.luns() {
            let naa = lun.naa.to_string();
            if disks.iter().all(|disk| disk.naa != naa) {
                let layout = Layout::of_lun(&lun, &self.parents);
                disks.push(ServedDisk { lun: address.to_string(), naa, path: lun.path.clone(), layout });
            }
        }
        Ok(ServedDisks { disks })
    }

    pub(crate) async fn restore_lun(&self, request: RestoreLun) -> Result<LunChanged, ApiError> {
        let RestoreLun { disk, file, force } = request;
        let (named, _under_way) = self.begin(&disk.lun)?;
        let refused = |code, cause| ApiError::conflict(code, format!("LUN {} {cause}", named.name()));
        if named.lun.disk.geometry().read_only {
            let remove = Remedy::on_lun("remove it, and add it again after the restore", "remove", &[]);
            return Err(named.refused(refused(Code::ReadOnly, "is read-only").or(remove)));
        }
        let layout = Layout::of_lun(&named.lun, &self.parents);
        if (named.lun.naa.to_string(), &*named.lun.path, &layout) != (disk.naa, &disk.path, &disk.layout) {
            return Err(refused(Code::Changed, "has been changed during the restore, and keeps its content")
                .advise("retry"));
        }
        self.server.may_replace_content(&named.target, named.number, force)?;
        if file.is_none() && layout.as_ref().is_some_and(|layout| layout.format == Format::Qcow2) {
            // The client may copy the file, which then has all of QEMU's tables. A failed disk is restored too.
            let lun = named.lun.clone();
            drop(tasks::spawn_blocking(move || lun.disk.flush()).await);
        }
        if let (Some(file), Some(layout)) = (file, layout) {
            settle(&named.lun.path)?;
            let work = move |lun: &PreparedLun, parents: &Arc<ParentFolders>| {
                in_place::install(lun, parents, &file, &layout)
            };
            self.maintenance
                .change(&named, MediumChange::Replaced { force }, "restored from a backup", work)
                .await?;
        }
        Ok(named.changed())
    }
}
