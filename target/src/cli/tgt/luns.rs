//! tgt's logical units, as LUNs of the control API.

use std::fmt::Display;
use std::fs::Metadata;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use lunkeep_common::scsi::Lun as WireLun;
use rustix::fs::Access;
use serde_json::json;

use super::api::Api;
use super::args::{Backing, Update};
use super::error::{Error, Result};
use super::local::Local;
use super::local::Served;
use super::paths::StateDirectory;
use super::store::Store;
use crate::import::tgt::parameters::{Parameters, ignored_words, pairs};
use crate::import::tgt::table::{self, Kind};
use crate::manager::model::{AddLun, NewLun, Options, UpdateLun};
use crate::settings::identity::TgtIdentity;
use crate::settings::lun::LunSettings;

/// A LUN that `tgtadm` has made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Unit {
    pub(super) number: u16,
    /// The options exactly as given to `tgtadm`, because scripts look for them in the output of `show`.
    pub(super) backing: Backing,
    pub(super) parameters: Parameters,
    /// The path of the current medium as the server reports it.
    real_path: PathBuf,
    pub(super) store: Store,
    /// Identifies the backing store under any of its names.
    pub(super) file: (u64, u64),
    /// Whether `--op update` has succeeded.
    pub(super) is_updated: bool,
}

impl Unit {
    /// `path` is that of the backing store, or of the placeholder of an empty drive.
    pub(super) fn new(
        tid: u32,
        lun: u64,
        backing: Backing,
        path: PathBuf,
        state: &StateDirectory,
    ) -> Result<Self> {
        let number = u16::try_from(lun).ok().filter(|number| *number <= WireLun::NUMBER_MAX);
        let number =
            number.ok_or_else(|| Error::invalid(format_args!("LUNs go up to {}", WireLun::NUMBER_MAX)))?;
        let mut parameters = Parameters::new(tid, number, &path);
        let flags =
            backing.flags.iter().flat_map(|flags| flags.split(':')).map(|flag| ("bsoflags", Some(flag)));
        let options = [
            ("device-type", &backing.device_type),
            ("blocksize", &backing.block_size),
            ("bstype", &backing.kind),
            ("bsopts", &backing.options),
        ];
        for (name, value) in options.map(|(name, value)| (name, value.as_deref())).into_iter().chain(flags) {
            value.map(|value| parameters.option(name, value)).transpose()?;
        }
        let failed = |error| Error::invalid(format_args!("{}: {error}", path.display()));
        let found = path.metadata().map_err(failed)?;
        if !found.is_file() && !found.file_type().is_block_device() {
            return Err(Error::invalid(format_args!("{} is not a file or block device", path.display())));
        }
        // Like tgt, serve a backing store that is not writable as read-only.
        let settings = &mut parameters.settings;
        settings.removable |= backing.path.is_none();
        settings.read_only |= backing.read_only || rustix::fs::access(&path, Access::WRITE_OK).is_err();
        let store = Store::find(state, &path, !settings.read_only).map_err(failed)?;
        let real_path =
            if store.is_device() { &path } else { &store.opened_as }.canonicalize().map_err(failed)?;
        let file = file_of(&found);
        Ok(Self { number, backing, parameters, real_path, store, file, is_updated: false })
    }

    /// Makes this LUN another path to the disk of `other`, with its parameters and medium. It stays as
    /// writable as it is.
    pub(super) fn follow(&mut self, other: &Self) {
        let mut backing = self.backing.clone();
        if self.file != other.file {
            backing.path.clone_from(&other.backing.path);
        }
        let mut parameters = other.parameters.clone();
        parameters.settings.read_only = self.parameters.settings.read_only;
        *self =
            Self { number: self.number, backing, parameters, is_updated: self.is_updated, ..other.clone() };
    }

    /// Takes the default identifiers of the LUN `origin` instead of its own.
    pub(super) fn name_after(&mut self, (tid, lun): (u32, u16)) {
        let product = std::mem::replace(&mut self.parameters.identity, TgtIdentity::new(tid, lun)).product_id;
        self.parameters.identity.product_id = product;
    }

    /// Adds the LUN to `target` as another path to the LUN `same_as`.
    pub(super) fn add_as(&self, api: &Api, target: &str, same_as: String) -> Result<()> {
        let options =
            (&LunSettings { read_only: self.parameters.settings.read_only, ..LunSettings::default() }).into();
        let lun = NewLun { number: Some(self.number), path: None, same_as: Some(same_as), options };
        api.post("/v1/luns", &AddLun { target: Some(target.into()), force: self.backing.force, lun })
    }

    /// Whether the served LUN with this number and image is this LUN.
    pub(super) fn is(&self, number: u16, path: &Path) -> bool {
        number == self.number && path == self.real_path
    }

    pub(super) fn path(&self) -> &Path {
        &self.parameters.settings.path
    }

    /// The LUN's settings with its identity applied.
    fn options(&self) -> Result<LunSettings> {
        self.parameters.complete().map_err(Error::invalid)
    }

    fn failed(&self, error: impl Display) -> Error {
        Error::invalid(format_args!("{}: {error}", self.path().display()))
    }

    /// Shows the path that the user gave in place of the link through which the server opens a device.
    fn with_given_path(&self, mut error: Error) -> Error {
        if let Error::Refused(refusal) = &mut error
            && self.store.is_device()
        {
            refusal.cause = refusal
                .cause
                .replace(&*self.store.opened_as.to_string_lossy(), &self.path().to_string_lossy());
        }
        error
    }

    /// Adds the LUN to `target`. Returns whether the disk keeps earlier persistent reservations.
    pub(super) fn add(&self, api: &Api, target: &str) -> Result<bool> {
        let (number, path) = (Some(self.number), Some(self.store.opened_as.clone()));
        let lun = NewLun { number, path, same_as: None, options: (&self.options()?).into() };
        let prepare = || {
            self.store.link_device()?;
            Ok(!self.parameters.settings.read_only && self.store.keeps_registrations()?)
        };
        let is_registered = prepare().map_err(|error: std::io::Error| self.failed(error))?;
        api.post("/v1/luns", &AddLun { target: Some(target.into()), force: self.backing.force, lun })
            .map_err(|error| self.with_given_path(error))?;
        Ok(is_registered)
    }

    /// Applies the comma-separated `params` to the running LUN, whose current state is `served`. Returns the
    /// notes on hints. A relative `path` is resolved against `directory`.
    pub(super) fn update(
        &mut self,
        (api, local): (&Api, &Local),
        (target, served, is_shared): (&str, &Served, bool),
        Update { params, force }: &Update,
        directory: Option<&Path>,
    ) -> Result<Vec<String>> {
        let mut new = self.parameters.clone();
        new.online = served.has_medium && !served.is_offline;
        let (mut notes, mut medium) = (Vec::from_iter(ignored_words(params)), None);
        for (key, value) in pairs(params) {
            notes.extend(new.set(key, value)?);
            if key == "path" && std::mem::replace(&mut new.online, true) {
                return Err(Error::invalid(
                    "the LUN has a backing store; take it offline first, with online=0",
                ));
            }
            medium = medium.or((key == "path").then_some(value));
        }
        if medium.is_some() && is_shared {
            return Err(Error::invalid(
                "another LUN has the same disk, and would get the new backing store too; delete this LUN and add it again",
            ));
        }
        if new.online && medium.is_none() && self.backing.path.is_none() {
            new.online = false;
            notes.push(table::ignored("online", "the drive is empty; load it with path=FILE"));
        }
        let (before, after) = (self.options()?, new.complete().map_err(Error::invalid)?);
        let lun = format!("{target}/{}", self.number);
        if new.online && !served.has_medium && medium.is_none() {
            // The server cannot tell whether a device is unchanged, but it has held it meanwhile.
            let force = *force || self.store.is_device();
            api.post("/v1/luns/insert", &json!({ "lun": lun, "force": force }))?;
        }
        if before != after {
            api.post(
                "/v1/luns/update",
                &UpdateLun { lun: lun.clone(), force: *force, options: Options::between(&before, &after) },
            )?;
        }
        self.parameters = new;
        // The other LUNs of a shared disk keep its medium.
        let is_alone = !is_shared && !served.is_offline;
        if served.has_medium && (medium.is_some() || is_alone && !self.parameters.online) {
            api.post("/v1/luns/eject", &json!({ "lun": lun, "force": force }))?;
        }
        if let Some(given) = medium {
            self.load(api, &lun, given, directory, *force)?;
        }
        if !is_alone && self.parameters.online == served.is_offline {
            local.set_online(&lun, self.parameters.online)?;
        }
        self.is_updated = true;
        Ok(notes)
    }

    /// Inserts the backing store `given` into the offline `lun`.
    fn load(
        &mut self,
        api: &Api,
        lun: &str,
        given: &str,
        directory: Option<&Path>,
        force: bool,
    ) -> Result<()> {
        let failed = |error| Error::invalid(format_args!("{given}: {error}"));
        let path = directory.unwrap_or(Path::new("")).join(given).canonicalize().map_err(failed)?;
        let found = path.metadata().map_err(failed)?;
        let read_only = rustix::fs::access(&path, Access::WRITE_OK).is_err();
        let block_size = self.parameters.settings.block_size;
        let medium = json!({ "lun": lun, "path": path, "format": "raw", "block_size": block_size, "read_only": read_only, "force": force });
        api.post("/v1/luns/insert", &medium)?;
        (self.real_path, self.backing.path, self.file) = (path, Some(given.into()), file_of(&found));
        Ok(())
    }
}

/// The file system and inode of a file, or the number of a block device.
fn file_of(found: &Metadata) -> (u64, u64) {
    if found.is_file() { (found.dev(), found.ino()) } else { (found.rdev(), 0) }
}

/// Takes `params` for tgt's controller at LUN 0, which has no data, as a hint. Returns the note.
pub(super) fn update_controller(params: &str) -> Result<String> {
    for (key, value) in pairs(params) {
        table::check(Kind::Lun, key, value)?;
        if key == "path" {
            return Err(Error::invalid(
                "LUN 0 is reserved for the controller; serve the file as another LUN",
            ));
        }
    }
    Ok(table::ignored("--params", "LUN 0 is tgt's controller, which is not served"))
}

pub(super) fn remove(api: &Api, target: &str, number: u16, force: bool) -> Result<()> {
    api.post("/v1/luns/remove", &json!({ "lun": format!("{target}/{number}"), "force": force }))
}
