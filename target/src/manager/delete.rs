//! `ctl lun delete`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::changes::Scope;
use super::inventory::Named;
use super::refusal::ApiError;
use super::save::Saving;
use super::state::Manager;
use crate::store::LunFolder;
use crate::telemetry::events::EventKind;
use crate::volume::change::delete::Delete;

/// Stops serving a LUN, and deletes its image with its snapshots and state.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct DeleteLun {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub(crate) lun: String,
    /// Only check, and list what would be removed.
    #[serde(default)]
    pub(crate) dry_run: bool,
    /// Delete it even if it has registrations, or an initiator that has written to it is logged in.
    #[serde(default)]
    pub(crate) force: bool,
    /// The `fingerprint` from `/v1/users`. The request is refused if that answer has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) fingerprint: Option<String>,
}

/// The result of deleting a LUN.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LunDeleted {
    /// `TARGET/NUMBER`.
    pub(crate) lun: String,
    /// The files and directories that were removed, or would be. The first is the image.
    pub(crate) removed: Vec<PathBuf>,
}

impl Manager {
    pub(crate) async fn delete_lun(
        &self,
        request: DeleteLun,
        saving: &Saving,
    ) -> Result<LunDeleted, ApiError> {
        let (named, _under_way) = self.begin(&request.lun)?;
        named.refuse_rbd("remove the LUN, and use `rbd rm`")?;
        let lun = named.name();
        let refused = |reason: ApiError| ApiError::conflict(format!("cannot delete LUN {lun}: {reason}"));
        let _image = self.changes.begin(vec![Scope::Image(named.lun.path.clone())])?;
        let (_, settings) = self.entry_of(&named)?;
        let delete = Delete::plan((&named.lun, &settings), &self.inventory.served(), &self.parents);
        let delete = delete.map_err(|error| refused(error.into()))?;
        let removed = delete.paths();
        let has_registrations = self.server.has_registrations(&named.lun.naa.to_bytes())
            || LunFolder::registered_in(&named.lun.folder.current_path()).is_some();
        self.refuse_other_names(&named, &settings.path).map_err(refused)?;
        self.refuse_unseen(std::slice::from_ref(&named), request.fingerprint.as_deref())?;
        if !request.force {
            self.refuse_users(&named, has_registrations).map_err(refused)?;
        }
        if !request.dry_run {
            let event = format!("LUN deleted, with its image {}", named.lun.path.display());
            self.remove_served(named, saving).await?;
            delete.run(has_registrations).map_err(|error| {
                ApiError::failed(format!("LUN {lun} is no longer served, but files of it remain: {error}"))
            })?;
            self.configuration.additions().leave(&settings.path, None);
            self.server.events().record(EventKind::Configuration, &lun, "", event);
        }
        Ok(LunDeleted { lun, removed })
    }

    /// Fails if the disk is another LUN too, or its configured `path` is only a link to it.
    fn refuse_other_names(&self, named: &Named, path: &Path) -> Result<(), ApiError> {
        let mut exports = self.inventory.luns().into_iter().filter(|(_, lun)| Arc::ptr_eq(lun, &named.lun));
        if let Some((other, _)) = exports.find(|(address, _)| *address != named.address()) {
            return Err(ApiError::conflict(format!("it is also LUN {other}; remove that with `lun remove`")));
        }
        if path.is_symlink() {
            return Err(ApiError::conflict(format!(
                "{} is a symbolic link to {}; use `lun remove`, and then delete the one that you mean",
                path.display(),
                named.lun.path.display()
            )));
        }
        Ok(())
    }

    fn refuse_users(&self, named: &Named, has_registrations: bool) -> Result<(), ApiError> {
        self.server.refuse_writers(&named.target, named.number)?;
        if has_registrations {
            return Err(ApiError::conflict(
                "it has persistent reservations, so a cluster may use it; --force deletes it",
            ));
        }
        Ok(())
    }
}
