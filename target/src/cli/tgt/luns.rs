//! tgt's logical units, as LUNs of the control API.

use std::fmt::Display;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use lunkeep_common::scsi::Lun as WireLun;
use rustix::fs::Access;
use serde_json::json;

use super::api::Api;
use super::args::{Backing, number};
use super::error::{Error, Result};
use super::paths::StateDirectory;
use super::store::Store;
use crate::image::Format;
use crate::manager::model::{AddLun, NewLun, Options, UpdateLun};
use crate::manager::{health, model};
use crate::settings::identity::TgtIdentity;
use crate::settings::io::Cache;
use crate::settings::lun::{self, LunSettings};

/// The caching mode page as `tgt-admin` sets it for `write-cache off`, without its third byte.
const CACHING_PAGE: (&str, &str) = ("8:0:18:", ":0:0xff:0xff:0:0:0xff:0xff:0xff:0xff:0x80:0x14:0:0:0:0:0:0");

/// A LUN that `tgtadm` has made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Unit {
    pub(super) number: u16,
    /// The options exactly as given to `tgtadm`, because scripts look for them in the output of `show`.
    pub(super) backing: Backing,
    pub(super) identity: TgtIdentity,
    /// The LUN's settings, excluding `identity`.
    pub(super) settings: LunSettings,
    /// The backing store's path as the server reports it.
    real_path: PathBuf,
    pub(super) store: Store,
    /// Whether a removable medium is loaded.
    online: bool,
}

impl Unit {
    /// A relative backing store path is resolved against `directory`.
    pub(super) fn new(
        tid: u32,
        lun: u64,
        backing: Backing,
        directory: Option<&Path>,
        state: &StateDirectory,
    ) -> Result<Self> {
        let number = u16::try_from(lun).ok().filter(|number| *number <= WireLun::NUMBER_MAX);
        let number =
            number.ok_or_else(|| Error::invalid(format_args!("LUNs go up to {}", WireLun::NUMBER_MAX)))?;
        let path = directory.unwrap_or(Path::new("")).join(&backing.path);
        let mut settings = LunSettings { format: Some(Format::Raw.into()), ..LunSettings::of(&path) };
        settings.block_size = match &backing.block_size {
            Some(text) => lun::block_size(&self::number::<u32>(text).unwrap_or(0).to_string())
                .map_err(Error::unsupported)?,
            // Default to 512-byte blocks, even for a device with larger sectors or a file previously served
            // with larger blocks.
            None => Some(512),
        };
        match backing.kind.as_deref() {
            None | Some("rdwr") => {}
            Some("aio") => settings.cache = Cache::None,
            Some(kind) => {
                return Err(Error::unsupported(format_args!("bstype {kind}; there are rdwr and aio")));
            }
        }
        for flag in backing.flags.iter().flat_map(|flags| flags.split(':')) {
            match flag {
                "direct" => settings.cache = Cache::None,
                "sync" => settings.write_through = true,
                _ => return Err(Error::invalid(format_args!("bsoflags {flag}; there are sync and direct"))),
            }
        }
        let failed = |error| Error::invalid(format_args!("{}: {error}", path.display()));
        let found = path.metadata().map_err(failed)?;
        if !found.is_file() && !found.file_type().is_block_device() {
            return Err(Error::invalid(format_args!("{} is not a file or block device", path.display())));
        }
        // Like tgt, serve a backing store that is not writable as read-only.
        settings.read_only = backing.read_only || rustix::fs::access(&path, Access::WRITE_OK).is_err();
        let (real_path, identity) = (path.canonicalize().map_err(failed)?, TgtIdentity::new(tid, number));
        let store = Store::find(state, &path, !settings.read_only).map_err(failed)?;
        Ok(Self { number, backing, identity, settings, real_path, store, online: true })
    }

    /// Whether `served` is this LUN.
    pub(super) fn is(&self, served: &model::Lun) -> bool {
        served.number == self.number && served.path == self.real_path
    }

    /// Returns a copy with the comma-separated `params` applied. `served` is the LUN's current state.
    fn with(&self, params: &str, served: &health::Lun) -> Result<Self> {
        let mut new = Self { online: served.lun.medium, ..self.clone() };
        for param in params.split(',').filter(|param| !param.is_empty()) {
            let (key, value) = param.split_once('=').unwrap_or((param, ""));
            let flag = || {
                let flag = number::<u32>(value).map(|number| number != 0);
                flag.ok_or_else(|| Error::invalid(format_args!("{param}: the value must be 0 or 1")))
            };
            let caching =
                value.strip_prefix(CACHING_PAGE.0).and_then(|page| page.strip_suffix(CACHING_PAGE.1));
            match key {
                _ if new.identity.set(key, value) => {}
                "readonly" => new.settings.read_only = flag()?,
                "removable" => new.settings.removable = flag()?,
                "online" => new.online = flag()?,
                "mode_page" if caching == Some("0x10") => new.settings.write_through = true,
                "mode_page" if caching == Some("0x14") => new.settings.write_through = self.is_synchronous(),
                // These parameters cannot be changed, so only their current values are accepted.
                "thin_provisioning" if flag()? == served.lun.thin => {}
                "sense_format" | "la_lba" if !flag()? => {}
                "thin_provisioning" => {
                    return Err(Error::unsupported(
                        "a LUN is thin exactly if its backing store can free blocks",
                    ));
                }
                _ => return Err(Error::Invalid(format!("the LUN parameter {param} is not supported"))),
            }
        }
        if !new.online && !new.settings.removable {
            return Err(Error::unsupported("only a removable LUN can be offline"));
        }
        Ok(new)
    }

    fn is_synchronous(&self) -> bool {
        self.backing.flags.as_ref().is_some_and(|flags| flags.contains("sync"))
    }

    /// The LUN's settings with `identity` applied.
    fn options(&self) -> Result<LunSettings> {
        let mut settings = self.settings.clone();
        self.identity.apply(&mut settings).map_err(Error::Invalid)?;
        Ok(settings)
    }

    fn failed(&self, error: impl Display) -> Error {
        Error::invalid(format_args!("{}: {error}", self.settings.path.display()))
    }

    /// The server's errors start with the link through which it opens a device.
    fn with_given_path(&self, error: Error) -> Error {
        let Error::Invalid(text) = &error else { return error };
        let link = self.store.opened_as.display().to_string();
        let rest = text.strip_prefix(&link).filter(|rest| rest.starts_with([':', ' ']));
        rest.map(|rest| Error::invalid(format_args!("{}{rest}", self.settings.path.display())))
            .unwrap_or(error)
    }

    /// Adds the LUN to `target`. Returns whether the disk keeps earlier persistent reservations.
    pub(super) fn add(&self, api: &Api, target: &str) -> Result<bool> {
        let (number, path) = (Some(self.number), Some(self.store.opened_as.clone()));
        let lun = NewLun { number, path, same_as: None, options: (&self.options()?).into() };
        let prepare = || {
            self.store.link_device()?;
            self.store.refuse_image()?;
            Ok(!self.settings.read_only && self.store.keeps_registrations()?)
        };
        let is_registered = prepare().map_err(|error: std::io::Error| self.failed(error))?;
        api.post("/v1/luns", &AddLun { target: Some(target.into()), force: self.backing.force, lun })
            .map_err(|error| self.with_given_path(error))?;
        Ok(is_registered)
    }

    /// Applies the comma-separated `params` to the running LUN. `served` is the LUN's current state.
    pub(super) fn update(
        &mut self,
        api: &Api,
        target: &str,
        params: &str,
        served: &health::Lun,
    ) -> Result<()> {
        let new = self.with(params, served)?;
        let (before, after, lun) = (self.options()?, new.options()?, format!("{target}/{}", self.number));
        if new.online && !served.lun.medium {
            api.post("/v1/luns/insert", &json!({ "lun": lun }))?;
        }
        if before != after {
            api.post(
                "/v1/luns/update",
                &UpdateLun { lun: lun.clone(), options: Options::between(&before, &after) },
            )?;
        }
        *self = new;
        if !self.online && served.lun.medium {
            api.post("/v1/luns/eject", &json!({ "lun": lun }))?;
        }
        Ok(())
    }

    /// Removes the backing store's symbolic links from tgtd's state directory. Call this after the LUN has
    /// stopped being served.
    pub(super) fn forget(&self) {
        self.store.forget();
    }
}

pub(super) fn remove(api: &Api, target: &str, number: u16) -> Result<()> {
    api.post("/v1/luns/remove", &json!({ "lun": format!("{target}/{number}") }))
}
