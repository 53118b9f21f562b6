//! `ctl lun update`, and the settings that belong to one export of a disk.

use std::path::Path;

use crate::manager::change::Proposal;
use crate::manager::inventory::Named;
use crate::manager::model::{LunChanged, Mode, NewLun, Options, Outcome, UpdateLun};
use crate::manager::refusal::ApiError;
use crate::manager::requests::lun_settings;
use crate::manager::state::Manager;
use crate::refusal::Code;
use crate::server::SessionPolicy;
use crate::settings::lun::{Effect, LunOption, LunSettings, OPTIONS};
use crate::settings::model::ServeSpec;
use crate::settings::paths::{absolute, is_remote};
use crate::settings::spec::LunAddress;

impl Manager {
    pub(crate) async fn update_lun(
        &self,
        request: UpdateLun,
        mode: Mode,
    ) -> Result<Outcome<LunChanged>, ApiError> {
        let (named, lock) = self.begin(&request.lun)?;
        let refused = |cause: &str| ApiError::conflict(Code::Unsupported, cause).about(named.name());
        let old = self.inventory.settings_of(&named)?;
        let options = &request.options;
        let is_cleared = |key| options.contains(key) && options.values().all(|(option, _)| option.key != key);
        if OPTIONS.iter().any(|option| old.implies(option.key) && is_cleared(option.key)) {
            return Err(refused("a CD-ROM is always read-only and removable")
                .advise("add the image as a disk instead"));
        }
        let is_named = |option: &LunOption| options.contains(option.key);
        let mut new = old.with_options(&with_changes(&old, options)?, is_named);
        if let Some(option) = old.differences(&new).find(|option| option.effect != Effect::Update) {
            return Err(ApiError::malformed(format!("`{}` cannot be updated", option.key)));
        }
        let mut protections = Vec::new();
        if options.contains("read_only") {
            protections = self.protections(&named, &old, &mut new);
            if !old.read_only && !new.read_only && named.lun.image().spec.read_only {
                return Err(
                    refused("its medium was inserted read-only").advise("insert its path again, writable")
                );
            }
        }
        if old.needs_update(&new) {
            self.may_update(&named, &new).map_err(refused)?;
        }
        let edit = |spec: &mut ServeSpec| {
            if let Some(image) = spec.image_mut(&named.address(), &old.path) {
                *image = image.with_options(&new, is_named);
            }
            for (lun, is_protected) in &protections {
                let has_disk = spec.image_mut(lun, &old.path).is_some();
                let Some(target) = spec.target_mut(&lun.target).filter(|_| has_disk) else { continue };
                let numbers = &mut target.access.read_only_luns;
                if *is_protected {
                    numbers.insert(lun.number)
                } else {
                    numbers.remove(&lun.number)
                };
            }
        };
        let proposal =
            Proposal { force: request.force, sessions: self.export_policy(), ..Proposal::new(&edit, mode) };
        Ok(self.change(lock, proposal).await?.map(|_| named.changed()))
    }

    /// Limits the write protection in `new` to the LUN `named`. Returns the exports of its disk that get or lose a
    /// protection of their own for that, and leaves the protection of the disk in `new`.
    fn protections(
        &self,
        named: &Named,
        old: &LunSettings,
        new: &mut LunSettings,
    ) -> Vec<(LunAddress, bool)> {
        let mut others = self.inventory.exports_of(named);
        others.retain(|other| *other != named.address());

        let mut protections = Vec::new();
        if !new.read_only {
            protections.push((named.address(), false));
            protections.extend(others.into_iter().filter(|_| old.read_only).map(|other| (other, true)));
        } else if !others.is_empty() && !old.read_only {
            protections.push((named.address(), true));
            new.read_only = false;
        }
        protections
    }

    /// Takes one export of a shared disk offline, or brings it online again, as `tgtadm` does.
    pub(crate) async fn set_online(&self, lun: &str, is_online: bool) -> Result<(), ApiError> {
        let (named, lock) = self.begin(lun)?;

        let edit = |spec: &mut ServeSpec| {
            let Some(target) = spec.target_mut(&named.target) else { return };
            let numbers = &mut target.access.offline_luns;
            if is_online {
                numbers.remove(&named.number)
            } else {
                numbers.insert(named.number)
            };
        };
        let proposal = Proposal { sessions: self.export_policy(), ..Proposal::new(&edit, Mode::default()) };
        self.change(lock, proposal).await.map(drop)
    }

    /// In `tgtd`, a session keeps the access with which it has logged in.
    fn export_policy(&self) -> SessionPolicy {
        if self.configuration.running().is_tgtd { SessionPolicy::Keep } else { SessionPolicy::Update }
    }
}

/// Validates `old` with the `changes` of a request.
fn with_changes(old: &LunSettings, changes: &Options) -> Result<LunSettings, ApiError> {
    // A request has absolute paths, which a configuration need not have.
    let whole = |path: &Path| if is_remote(path) { path.into() } else { absolute(path) };
    let mut base = LunSettings { from: old.from.as_deref().map(whole), ..old.clone() };
    base.set_medium(None);
    let options = Options::from(&base).with(changes.clone());
    let new = NewLun { path: Some(whole(&old.path)), options, ..NewLun::default() };
    Ok(lun_settings(&new)?.unwrap_or_default())
}
