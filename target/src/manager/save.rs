//! `ctl save`.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::model::{Mode, Nothing, Outcome, Preview};
use super::refusal::ApiError;
use super::state::Manager;
use crate::refusal::Code;
use crate::settings::config::edit::Editor;
use crate::settings::part::Part;
use crate::settings::paths::absolute;

/// Selects the temporary changes to write to the configuration file. The default is all changes.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Save {
    /// Save only the changes to this LUN: `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub(crate) lun: Option<String>,
    /// Save only the addition, removal or changed settings of this target.
    pub(crate) target: Option<String>,
    /// Save only the access rules for discovery sessions.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) discovery: bool,
    /// Only check that the file is valid and writable.
    pub(crate) check: bool,
}

/// The result of saving changes to the configuration file.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Saved {
    /// Path of the configuration file.
    pub(crate) file: PathBuf,
    /// The changes that were saved.
    pub(crate) saved: Vec<String>,
    /// Warnings about gateways of the group that have not applied the changes yet.
    pub(crate) notes: Vec<String>,
}

/// The changes that a restart would undo.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Unsaved {
    /// Whether the server has a configuration file to save them to.
    pub(crate) has_config_file: bool,
    /// The changes, in words.
    pub(crate) temporary: Vec<String>,
}

impl Manager {
    /// Saves temporary changes.
    pub(crate) async fn save(&self, request: Save, mode: Mode) -> Result<Outcome<Saved>, ApiError> {
        let running = self.configuration.running();
        let file = match &running.ceph.group {
            Some(group) => group.to_string().into(),
            None => absolute(self.configuration.required_file()?),
        };
        if request.check {
            if self.rollout.is_none() {
                let opened = Editor::open(&file, running.allow_short_secrets)
                    .and_then(|(editor, _)| editor.check_writable());
                opened.map_err(|error| ApiError::conflict(Code::CannotSave, error))?;
            }
            return Ok(Outcome::Done(Saved { file, saved: Vec::new(), notes: Vec::new() }));
        }
        let (saved, version) = self.store(&|| self.selected(&request), mode.dry_run).await?;
        if mode.dry_run {
            let modified = Vec::from_iter((!saved.is_empty()).then_some(file));
            return Ok(Preview { changes: saved, modified, ..Preview::default() }.into());
        }
        let mut notes = Vec::new();
        if let Some((rollout, version)) = self.rollout.as_ref().zip(version) {
            notes = rollout.await_gateways(version, false).await?;
        }
        Ok(Outcome::Done(Saved { file, saved, notes }))
    }

    pub(crate) async fn unsaved(&self, _: Nothing) -> Result<Unsaved, ApiError> {
        Ok(Unsaved {
            has_config_file: self.configuration.file.is_some(),
            temporary: self.configuration.describe_temporary(),
        })
    }

    fn selected(&self, request: &Save) -> Result<Vec<Part>, ApiError> {
        let mut parts = self.configuration.temporary_parts();
        match (&request.lun, &request.target, request.discovery) {
            (None, None, false) => {}
            (None, None, true) => parts.retain(|part| *part == Part::Access(None)),
            (None, Some(name), false) => {
                let name = self.inventory.full_name(name)?;
                parts.retain(|part| part.target() == Some(&name) && !matches!(part, Part::Lun(_)));
            }
            (Some(lun), None, false) => {
                let lun = self.inventory.address(lun)?;
                let running = self.configuration.running();
                // The options of a `same_as` LUN are those of its origin.
                let mut wanted =
                    vec![Part::Lun(running.origin(&lun).unwrap_or(&lun).clone()), Part::Lun(lun.clone())];
                // A restart must not serve a protected LUN writable.
                if running
                    .target(&lun.target)
                    .is_some_and(|target| target.access.read_only_luns.contains(&lun.number))
                {
                    wanted.push(Part::Access(Some(lun.target.clone())));
                }
                parts.retain(|part| wanted.iter().any(|own| own.overlaps(part)));
            }
            _ => return Err(ApiError::malformed("specify at most one of `lun`, `target` and `discovery`")),
        }
        Ok(parts)
    }
}
