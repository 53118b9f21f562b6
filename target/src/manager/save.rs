//! Writes [temporary](super::temporary) changes to the configuration file.
//!
//! A save updates the active configuration only with the changes that it writes. Manual edits to the file
//! still need a reload.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::name::IscsiName;
use serde::{Deserialize, Serialize};
use toml_edit::{InlineTable, Value};

use super::changes::Scope;
use super::configuration::Configuration;
use super::gateway::rollout::Rollout;
use super::inventory::Inventory;
use super::refusal::ApiError;
use super::requests::{iscsi_name, parsed};
use super::state::Manager;
use super::temporary::Temporary;
use crate::backend::file::{ParentFolders, bounded};
use crate::gateway::group::{GroupStore, Revision};
use crate::image::Disk as _;
use crate::server::config::{PortalGroups, Redirect};
use crate::settings::config::edit::{EditError, Editor};
use crate::settings::config::secret_files::SecretFiles;
use crate::settings::config::write::{self, list, table};
use crate::settings::group::Stored;
use crate::settings::lun::{Effect, Kind, LunOption, LunSettings, OPTIONS};
use crate::settings::model::{LunSource, ServeSpec};
use crate::settings::name;
use crate::settings::paths::{absolute, real_name};
use crate::settings::spec::LunAddress;
use crate::volume::lun::PreparedLun;

/// How long a save waits for another save, a reload, or a running change to the same LUN or target.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Selects the unsaved run-time changes to write to the configuration file. The default is all changes.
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

/// Why changes were not saved.
#[derive(Debug, thiserror::Error)]
enum SaveError {
    #[error("{what} was edited in {} since it was loaded; reload first", file.display())]
    Edited { what: Scope, file: PathBuf },
    #[error("{} would become invalid: {source}", file.display())]
    Invalid { file: PathBuf, source: EditError },
    #[error("{} would become invalid: {source}. `ctl save` saves all temporary changes together", file.display())]
    Incomplete { file: PathBuf, source: Conflict },
    #[error("cannot check the images that the file names: {0}")]
    Unresolved(io::Error),
    #[error("the LUN that {0} exports was removed")]
    NoOrigin(LunAddress),
    #[error("{}", .0.reason)]
    Gone(ApiError),
    #[error(transparent)]
    Edit(#[from] EditError),
}

/// Why a change cannot be saved to the file unless another change is saved too.
#[derive(Debug, thiserror::Error)]
enum Conflict {
    #[error("{0} would export another image than it does now")]
    OtherImage(LunAddress),
    #[error("it would name {} twice", .0.display())]
    SameImage(PathBuf),
    #[error("it would have the {0} twice")]
    SameIdentifier(String),
    #[error("it would serve the golden image {} writable", .0.display())]
    WritableGolden(PathBuf),
    #[error("{} needs `from` or `parent_dirs` to reach its parent {}", clone.display(), parent.display())]
    ParentOutside { clone: PathBuf, parent: PathBuf },
}

impl From<SaveError> for ApiError {
    fn from(error: SaveError) -> Self {
        Self::conflict(error.to_string())
    }
}

impl Manager {
    pub(crate) async fn save(&self, request: Save) -> Result<Saved, ApiError> {
        if let Some(group) = self.configuration.current().ceph.group {
            let rollout = self.own_group()?;
            let changes = self.selected(&request)?;
            let current = rollout.store.call(GroupStore::read).await?;
            let mut saved = Saved { file: group.to_string().into(), saved: Vec::new(), notes: Vec::new() };
            if !request.check && !changes.is_empty() {
                let version = self.store_in_group(rollout, current, &changes).await?;
                saved.notes = rollout.await_gateways(version, false).await?;
                saved.saved = changes.iter().map(ToString::to_string).collect();
            }
            return Ok(saved);
        }
        let file = self.config_file.as_deref().ok_or_else(|| {
            ApiError::conflict(
                "the server was started without a configuration file, so changes cannot be saved",
            )
        })?;
        if request.check {
            Editor::open(file, self.configuration.active().allow_short_secrets).map_err(SaveError::from)?;
            return Ok(Saved { file: absolute(file), saved: Vec::new(), notes: Vec::new() });
        }
        let deadline = tokio::time::Instant::now() + WAIT_TIMEOUT;
        loop {
            let changes = self.selected(&request)?;
            let scopes = changes.iter().map(Temporary::scope).chain([Scope::Configuration]);
            match self.changes.begin(scopes.collect()) {
                Ok(_under_way) if self.selected(&request)? == changes => {
                    let Self { inventory, configuration, parents, .. } = self;
                    FileWriter { inventory, configuration, parents }.write(file, &changes)?;
                    let saved = changes.iter().map(ToString::to_string).collect();
                    return Ok(Saved { file: absolute(file), saved, notes: Vec::new() });
                }
                Ok(_) => {}
                Err(busy) => self.changes.wait_out(busy, deadline).await?,
            }
        }
    }

    /// Stores `changes` as the group's next version after `current`, and returns its number.
    async fn store_in_group(
        &self,
        rollout: &Rollout,
        current: Revision,
        changes: &[Temporary],
    ) -> Result<u64, ApiError> {
        let scopes = changes.iter().map(Temporary::scope).chain([Scope::Configuration]);
        let _under_way = self.changes.begin(scopes.collect())?;
        rollout.refuse_outdated(&current)?;
        let mut new = self.configuration.current();
        let added = self.configuration.additions().clone();
        changes.iter().try_for_each(|change| change.record(&self.inventory, &added, &mut new))?;
        let version = rollout.publish(current, &Stored::of(&new).map_err(ApiError::conflict)?, false).await?;
        changes.iter().for_each(|change| change.adopt(&self.configuration, &new));
        Ok(version)
    }

    /// In a group of gateways, saves a `change` that exposes new disks, since a redirected initiator must find
    /// the same disks on every gateway. Runs `undo` if the change cannot be stored.
    pub(super) async fn share<T>(
        &self,
        change: Temporary,
        undo: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<(), ApiError> {
        let Some(rollout) = &self.rollout else { return Ok(()) };
        if !Temporary::all(&self.inventory, &self.configuration).contains(&change) {
            return Ok(());
        }
        let storing = async {
            let current = rollout.store.call(GroupStore::read).await?;
            self.store_in_group(rollout, current, &[change]).await
        };
        let refusal = match storing.await {
            Ok(version) => return rollout.await_gateways(version, false).await.map(drop),
            Err(refusal) => refusal,
        };
        let outcome = match undo.await {
            Ok(_) => "the change was undone",
            Err(_) => "the change is in force on this gateway only; repeat it with `ctl save`",
        };
        Err(ApiError { reason: format!("{}; {outcome}", refusal.reason), ..refusal })
    }

    fn selected(&self, request: &Save) -> Result<Vec<Temporary>, ApiError> {
        let mut changes = Temporary::all(&self.inventory, &self.configuration);
        changes.retain(|change| !matches!(change, Temporary::Medium(_)));
        let added = self.configuration.additions().clone();
        for name in added.denials.difference(&added.targets).filter(|name| self.inventory.has_target(name)) {
            let change = Temporary::Access(Some(name.clone()));
            changes.extend((!changes.contains(&change)).then_some(change));
        }
        match (&request.lun, &request.target) {
            (None, None) => changes.retain(|change| !request.discovery || *change == Temporary::Access(None)),
            _ if request.discovery => {
                return Err(ApiError::malformed("`discovery` excludes `lun` and `target`"));
            }
            (None, Some(name)) => {
                let name = iscsi_name(name)?;
                changes.retain(|change| matches!(change.scope(), Scope::Target(own) | Scope::Settings(own) if own == name));
            }
            (Some(lun), None) => {
                let lun = match lun.parse() {
                    Ok(number) => LunAddress { target: self.inventory.target(None)?, number },
                    Err(_) => parsed(lun)?,
                };
                // Match I/O limit changes by logical unit, not by address, since several targets may export
                // the unit.
                let unit = |lun: &LunAddress| self.inventory.at(lun).ok().map(|named| named.lun.naa);
                changes.retain(|change| match change {
                    Temporary::TargetAdded(name) => *name == lun.target,
                    Temporary::Limits(own) => unit(own) == unit(&lun),
                    _ => change.scope() == Scope::Lun(lun.clone()),
                });
            }
            (Some(_), Some(_)) => {
                return Err(ApiError::malformed("specify at most one of `lun` and `target`"));
            }
        }
        Ok(changes)
    }
}

/// Writes what is served into the configuration file.
struct FileWriter<'a> {
    inventory: &'a Inventory,
    configuration: &'a Configuration,
    parents: &'a ParentFolders,
}

impl FileWriter<'_> {
    fn write(&self, file: &Path, changes: &[Temporary]) -> Result<(), SaveError> {
        if changes.is_empty() {
            return Ok(());
        }
        let in_force = self.configuration.current();
        let (mut editor, before) = Editor::open(file, in_force.allow_short_secrets)?;
        let mut secrets = SecretFiles::new(file, &before);
        for change in changes {
            if !is_unedited(change, &before, &in_force) {
                return Err(SaveError::Edited { what: change.scope(), file: file.into() });
            }
            self.edit(&mut editor, change, &before, &mut secrets)?;
        }
        secrets.write()?;
        let after = editor.parse().map_err(|source| SaveError::Invalid { file: file.into(), source })?;
        let is_setting = |change: &Temporary| {
            matches!(
                change,
                Temporary::Limits(_) | Temporary::Redirect(_) | Temporary::Access(_) | Temporary::Login(_)
            )
        };
        // Skip the image check if only settings change, since they do not depend on any image.
        if !changes.iter().all(is_setting) {
            let names = self.real_names(&after, &in_force).map_err(SaveError::Unresolved)?;
            self.check_images(changes, &after, &names)
                .map_err(|source| SaveError::Incomplete { file: file.into(), source })?;
        }
        if after.credentials().any(|credential| credential.note().is_some()) {
            editor.allow_short_secrets();
        }
        // Keep the new secret files even if the write below fails, since it may still have replaced the
        // configuration file.
        secrets.keep();
        editor.write()?;
        secrets.remove_unused(&after);
        changes.iter().for_each(|change| change.adopt(self.configuration, &after));
        tracing::info!(file = %file.display(), changes = changes.len(), "configuration saved");
        Ok(())
    }

    fn edit(
        &self,
        editor: &mut Editor,
        change: &Temporary,
        before: &ServeSpec,
        secrets: &mut SecretFiles<'_>,
    ) -> Result<(), SaveError> {
        match change {
            Temporary::TargetAdded(name) => {
                editor.remove_target(name);
                editor.add_target(self.target_keys(name, secrets)?);
                for (address, _) in self.inventory.luns().iter().filter(|(own, _)| own.target == *name) {
                    editor.add_lun(name, self.lun_keys(editor, address)?);
                }
            }
            Temporary::TargetRemoved(name) => editor.remove_target(name),
            Temporary::Redirect(name) => {
                let redirect = self.inventory.targets().get(name).and_then(|target| target.redirect.clone());
                editor.set_target_key(name, "redirect", redirect.as_ref().map(redirect_value));
            }
            Temporary::Access(target) => {
                let (old, new) = (before.access(target.as_ref()), self.inventory.access(target.as_ref()));
                let rules = (&old.unwrap_or_default(), &new.map_err(SaveError::Gone)?);
                editor.set_access(target.as_ref(), rules, &mut |_, credential| secrets.name(credential));
            }
            Temporary::Login(name) => {
                let keys = self.inventory.target_spec(name).map_err(SaveError::Gone)?.login;
                editor.set_target_key(name, "login", write::login(&keys));
            }
            Temporary::LunAdded(lun) => {
                editor.remove_lun(lun);
                editor.add_lun(&lun.target, self.lun_keys(editor, lun)?);
            }
            Temporary::LunRemoved(lun) => editor.remove_lun(lun),
            Temporary::Limits(lun) => {
                let limits =
                    self.inventory.with_limits(lun, LunSettings::default()).map_err(SaveError::Gone)?;
                for option in
                    OPTIONS.iter().filter(|option| matches!(option.kind, Kind::Limit | Kind::SizeLimit))
                {
                    let value = (option.get)(&limits).map(|text| option_value(editor, option, &text));
                    editor.set_lun_key(lun, option.key, value);
                }
            }
            Temporary::Medium(_) => {}
        }
        Ok(())
    }

    fn target_keys(&self, name: &IscsiName, secrets: &mut SecretFiles<'_>) -> Result<InlineTable, SaveError> {
        let target = self.inventory.target_spec(name).map_err(SaveError::Gone)?;
        let groups = match &target.portal_groups {
            PortalGroups::All => None,
            PortalGroups::Only(groups) => list(groups.iter().map(|group| i64::from(group.0))),
        };
        let first =
            [("name", Some(name::shown(name).into())), ("alias", target.alias.as_deref().map(Value::from))];
        let access = write::access(&target.access, &mut |_, credential| secrets.name(credential));
        Ok(table(first.into_iter().chain(access).chain([
            ("login", write::login(&target.login)),
            ("portal_groups", groups),
            ("redirect", target.redirect.as_ref().map(redirect_value)),
        ])))
    }

    /// Builds the TOML table for a LUN that was added at run time. Omits `size`, so that a missing image is
    /// an error instead of being recreated. If the image is a full copy of its source, omits `from` for the
    /// same reason.
    fn lun_keys(&self, editor: &Editor, address: &LunAddress) -> Result<InlineTable, SaveError> {
        let lun = self.inventory.at(address).map_err(SaveError::Gone)?.lun;
        let number = ("number", Some(i64::from(address.number).into()));
        let added = self.configuration.additions().lun(address, &lun).flatten().cloned();
        let Some(mut settings) = added else {
            let origin = self.origin(&lun).ok_or_else(|| SaveError::NoOrigin(address.clone()))?;
            return Ok(table([number, ("same_as", Some(origin.to_string().into()))]));
        };
        if lun.disk.chain_depth() > 1 || lun.image().spec.path != lun.path {
            // Fill in `from` if it is unset, as for a clone that was removed and added again. The clone needs
            // this option to open its parent image.
            settings.from = settings.from.or_else(|| self.parents.golden_of(lun.image().file.clone()));
        } else {
            (settings.from, settings.from_format) = (None, None);
        }
        let settings = self.inventory.with_limits(address, settings).map_err(SaveError::Gone)?;
        let saved = settings.options().filter(|(option, _)| option.effect != Effect::Create);
        let options = saved.map(|(option, text)| (option.key, Some(option_value(editor, option, &text))));
        Ok(table([number, ("path", Some(editor.path_value(&settings.path)))].into_iter().chain(options)))
    }

    /// The address of the LUN that defines `unit` by `path` rather than by `same_as`.
    fn origin(&self, unit: &Arc<PreparedLun>) -> Option<LunAddress> {
        let (config, added) = (self.configuration.current(), self.configuration.additions().clone());
        let exports = self.inventory.luns().into_iter().filter(|(_, lun)| Arc::ptr_eq(lun, unit));
        exports.map(|(address, _)| address).find(|address| match added.lun(address, unit) {
            Some(image) => image.is_some(),
            None => matches!(config.lun(address), Some(LunSource::Image(_))),
        })
    }

    /// The canonical path for each path in `spec`. Uses the known paths of open files, to avoid accessing a
    /// hung LUN's storage.
    fn real_names(&self, spec: &ServeSpec, in_force: &ServeSpec) -> io::Result<BTreeMap<PathBuf, PathBuf>> {
        let (mut names, added) = (BTreeMap::new(), self.configuration.additions().clone());
        for (address, lun) in self.inventory.luns() {
            let opened = added.lun(&address, &lun).unwrap_or_else(|| match in_force.lun(&address) {
                Some(LunSource::Image(image)) => Some(image),
                _ => None,
            });
            names.extend(opened.map(|image| (absolute(&image.path), lun.path.clone())));
            let ancestors = lun.files(self.parents).into_iter().skip(1);
            names.extend(ancestors.map(|file| (file.path().to_owned(), file.path().to_owned())));
        }
        let mut real = BTreeMap::new();
        for path in spec.images().flat_map(|image| image.from.iter().chain([&image.path])) {
            let known = names.get(&absolute(path)).cloned();
            real.insert(path.clone(), known.map_or_else(|| bounded::call(path, real_name), Ok)?);
        }
        Ok(real)
    }

    /// Refuses to save `changes` if they depend on another unsaved change, without which a restarted server
    /// would fail or serve a different disk.
    fn check_images(
        &self,
        changes: &[Temporary],
        spec: &ServeSpec,
        names: &BTreeMap<PathBuf, PathBuf>,
    ) -> Result<(), Conflict> {
        let real = |path: &Path| names.get(path).map_or(path, PathBuf::as_path).to_owned();
        let is_saved = |lun: &LunAddress| {
            changes.iter().any(|change| match change {
                Temporary::TargetAdded(name) => *name == lun.target,
                other => *other == Temporary::LunAdded(lun.clone()),
            })
        };
        let (mut files, mut written, mut identifiers) = (BTreeMap::new(), BTreeSet::new(), BTreeSet::new());
        let mut chains = Vec::new();
        for (name, target) in spec.targets.iter().filter_map(|target| Some((target.name.clone()?, target))) {
            for (&number, source) in &target.luns {
                let address = LunAddress { target: name.clone(), number };
                let served = self.inventory.at(&address).ok().map(|named| named.lun);
                let image = match source {
                    LunSource::Image(image) => image,
                    LunSource::SameAs(origin) => {
                        let path = spec.image(&address).map(|image| real(&image.path));
                        let differs = served.is_some_and(|lun| Some(&lun.path) != path.as_ref());
                        if differs && (is_saved(&address) || is_saved(origin)) {
                            return Err(Conflict::OtherImage(address));
                        }
                        continue;
                    }
                };
                let path = real(&image.path);
                let may_share = image.may_share_image();
                if files.insert(path.clone(), may_share).is_some_and(|other| !(other && may_share)) {
                    return Err(Conflict::SameImage(path));
                }
                let mut own =
                    image.identity.unique(image.serial.as_ref().map(|serial| serial.as_str())).into_iter();
                if let Some(twice) = own.find(|what| !identifiers.insert(what.clone())) {
                    return Err(Conflict::SameIdentifier(twice));
                }
                written.extend((!image.read_only).then_some(path));
                chains.extend(served);
            }
        }
        let named: BTreeSet<_> = spec.images().filter_map(|lun| lun.from.as_deref().map(real)).collect();
        for lun in chains {
            let clone = lun.image().spec.path.clone();
            // A parent image may be in the same directory as any file in `roots`.
            let mut roots = vec![clone.clone()];
            for parent in lun.files(self.parents).iter().skip(1).map(|file| file.path().to_owned()) {
                if written.contains(&parent) {
                    return Err(Conflict::WritableGolden(parent));
                }
                if named.contains(&parent) {
                    roots.push(parent);
                } else if !roots.iter().any(|root| self.parents.allows(root, &parent)) {
                    return Err(Conflict::ParentOutside { clone, parent });
                }
            }
        }
        Ok(())
    }
}

/// Whether the configuration `file` still matches the active configuration in the settings that saving
/// `change` would overwrite.
fn is_unedited(change: &Temporary, file: &ServeSpec, in_force: &ServeSpec) -> bool {
    match change {
        Temporary::TargetAdded(name) | Temporary::TargetRemoved(name) => {
            file.target(name).map(|own| &own.luns) == in_force.target(name).map(|own| &own.luns)
        }
        Temporary::Redirect(name) => {
            file.target(name).map(|own| &own.redirect) == in_force.target(name).map(|own| &own.redirect)
        }
        Temporary::Access(target) => file.access(target.as_ref()) == in_force.access(target.as_ref()),
        Temporary::Login(name) => {
            file.target(name).map(|own| &own.login) == in_force.target(name).map(|own| &own.login)
        }
        Temporary::LunAdded(lun)
        | Temporary::LunRemoved(lun)
        | Temporary::Limits(lun)
        | Temporary::Medium(lun) => file.target(&lun.target).is_some() && file.lun(lun) == in_force.lun(lun),
    }
}

fn redirect_value(redirect: &Redirect) -> Value {
    let permanent = redirect.permanent.then(|| true.into());
    table([("to", Some(redirect.to.to_string().into())), ("permanent", permanent)]).into()
}

fn option_value(editor: &Editor, option: &LunOption, text: &str) -> Value {
    match (option.kind, text.parse::<u64>()) {
        (Kind::Flag, _) => true.into(),
        (Kind::Path, _) => editor.path_value(&absolute(text.as_ref())),
        (Kind::Number | Kind::Limit, Ok(number)) => i64::try_from(number).unwrap_or(i64::MAX).into(),
        (Kind::Size | Kind::SizeLimit, Ok(bytes)) => size_value(bytes),
        _ => text.into(),
    }
}

/// Formats a size exactly, in the largest unit that divides it.
fn size_value(bytes: u64) -> Value {
    let units = [(30, "G"), (20, "M"), (10, "K")];
    let (shift, unit) =
        units.into_iter().find(|(shift, _)| bytes.trailing_zeros() >= *shift).unwrap_or((0, ""));
    format!("{}{unit}", bytes >> shift).into()
}
