//! Changes to the configuration, and `ctl save`.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::CtlContext;
use super::client::Failure;
use crate::cli::output;
use crate::manager::save::{Save, Saved, Unsaved};

impl CtlContext {
    /// Changes a LUN, a target or access rules. The server saves the change unless it is temporary.
    pub(super) fn change<A: DeserializeOwned>(
        &self,
        path: &str,
        request: &impl Serialize,
        show: impl FnOnce(&A) -> String,
    ) -> Result<(), Failure> {
        let mut request = serde_json::to_value(request)?;
        if let Some(temporary) = self.temporary {
            request["temporary"] = temporary.into();
        }
        self.send(path, request, show)?;
        if !self.dry_run
            && self.client.get::<Unsaved>("/v1/save").is_ok_and(|unsaved| !unsaved.temporary.is_empty())
        {
            output::note(
                "the server has temporary changes, which last until it stops; `ctl status` lists them",
            );
        }
        Ok(())
    }

    /// Rejects `--save` and `--temporary`, for the commands that do not change the configuration.
    pub(super) fn refuse_save(&self) -> Result<(), Failure> {
        const USAGE: &str = "--temporary and --save work only with lun add, clone, rename, convert, remove, delete, limit, update and insert, target add, login, redirect and remove, and changes of access";
        self.temporary.map_or(Ok(()), |_| Err(Failure::Usage(USAGE.into())))
    }
}

pub(super) fn all(context: &CtlContext) -> Result<(), Failure> {
    context.post("/v1/save", &Save::default(), |Saved { file, saved, notes }| {
        notes.iter().for_each(output::note);
        match saved.as_slice() {
            [] => "no changes to save".into(),
            saved => format!("Saved in {}:\n  {}", file.display(), saved.join("\n  ")),
        }
    })
}
