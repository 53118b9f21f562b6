//! `ctl lun delete`.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::manager::inventory::Named;
use crate::manager::locks::Scope;
use crate::manager::model::{Mode, Outcome, Preview};
use crate::manager::refusal::ApiError;
use crate::manager::state::Manager;
use crate::refusal::{Code, Remedy};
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
    /// The files and directories that were removed. The first is the image.
    pub(crate) removed: Vec<PathBuf>,
}

impl Manager {
    pub(crate) async fn delete_lun(
        &self,
        request: DeleteLun,
        mode: Mode,
    ) -> Result<Outcome<LunDeleted>, ApiError> {
        let (named, lock) = self.begin(&request.lun)?;
        named.refuse_rbd("remove the LUN, and use `rbd rm`")?;
        let lun = named.name();
        let refused = |error: ApiError| error.for_lun(&lun).about(format_args!("cannot delete LUN {lun}"));
        // This lock outlasts the removal of the LUN.
        let _image = self.locks.begin(vec![Scope::Image(named.lun.path.clone())])?;
        let settings = self.inventory.settings_of(&named)?;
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
        let event = format!("LUN deleted, with its image {}", named.lun.path.display());
        let address = named.address();
        // The image is closed only when nothing refers to the LUN.
        drop(named);
        if let Outcome::DryRun(preview) = self.remove_locked(lock, &address, request.force, mode).await? {
            return Ok(Preview { lun: Some(lun), removed, ..*preview }.into());
        }
        delete.run(has_registrations).map_err(|error| {
            ApiError::failed(format!("LUN {lun} is no longer served, but files of it remain: {error}"))
        })?;
        self.configuration.note_departure(&settings.path, None);
        self.server.events().record(EventKind::Configuration, &lun, "", event);
        Ok(Outcome::Done(LunDeleted { lun, removed }))
    }

    /// Fails if the disk is another LUN too, or its configured `path` is only a link to it.
    fn refuse_other_names(&self, named: &Named, path: &Path) -> Result<(), ApiError> {
        if let Some(other) =
            self.inventory.exports_of(named).into_iter().find(|other| *other != named.address())
        {
            return Err(ApiError::conflict(Code::HasDependents, format!("it is also LUN {other}"))
                .or(Remedy::control("remove that", &["lun", "remove", &other.to_string()])));
        }
        if path.is_symlink() {
            let cause = format!("{} is a symbolic link to {}", path.display(), named.lun.path.display());
            return Err(ApiError::conflict(Code::Ambiguous, cause).or(Remedy::on_lun(
                "remove the LUN, and then delete the one that you mean",
                "remove",
                &[],
            )));
        }
        Ok(())
    }

    fn refuse_users(&self, named: &Named, has_registrations: bool) -> Result<(), ApiError> {
        self.server.refuse_writers(&named.target, named.number)?;
        if has_registrations {
            let cause = "it has persistent reservations, so a cluster may use it";
            return Err(ApiError::conflict(Code::Reserved, cause).or(Remedy::force("delete it regardless")));
        }
        Ok(())
    }
}
