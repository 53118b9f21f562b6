//! tgt's logical units, as LUNs of the control API.

use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use lunkeep_common::scsi::Lun as WireLun;
use rustix::fs::Access;
use serde_json::json;

use super::api::Api;
use super::args::{Backing, number};
use super::error::{Error, Result};
use crate::image::Format;
use crate::manager::model::{AddLun, NewLun};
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
    /// As it was given: callers look for it in `show`.
    pub(super) backing: Backing,
    pub(super) identity: TgtIdentity,
    /// All but the identity.
    pub(super) settings: LunSettings,
    /// The path under which the server lists it.
    real_path: PathBuf,
    /// Device and inode of the backing store.
    file: (u64, u64),
}

impl Unit {
    /// `directory` is where a relative path starts.
    pub(super) fn new(tid: u32, lun: u64, backing: Backing, directory: Option<&Path>) -> Result<Self> {
        let number = u16::try_from(lun).ok().filter(|number| *number <= WireLun::NUMBER_MAX);
        let number =
            number.ok_or_else(|| Error::invalid(format_args!("LUNs go up to {}", WireLun::NUMBER_MAX)))?;
        let path = directory.unwrap_or(Path::new("")).join(&backing.path);
        let mut settings = LunSettings { format: Some(Format::Raw), ..LunSettings::of(&path) };
        settings.block_size = match &backing.block_size {
            Some(text) => lun::block_size(&self::number::<u32>(text).unwrap_or(0).to_string())
                .map_err(Error::unsupported)?,
            // Also for a device with larger sectors, or a file that had them before.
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
        // tgt serves what it cannot write as read-only.
        settings.read_only = rustix::fs::access(&path, Access::WRITE_OK).is_err();
        let (real_path, identity) = (path.canonicalize().map_err(failed)?, TgtIdentity::new(tid, number));
        Ok(Self { number, backing, identity, settings, real_path, file: (found.dev(), found.ino()) })
    }

    /// Whether `served` is this LUN.
    pub(super) fn is(&self, served: &model::Lun) -> bool {
        served.number == self.number && served.path == self.real_path
    }

    /// This LUN with the comma-separated `params`. `served` is its present state.
    pub(super) fn with(&self, params: &str, served: &health::Lun) -> Result<Self> {
        let mut new = self.clone();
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
                "mode_page" if caching == Some("0x10") => new.settings.write_through = true,
                "mode_page" if caching == Some("0x14") => new.settings.write_through = self.is_synchronous(),
                // These can only be confirmed.
                "thin_provisioning" if flag()? == served.lun.thin => {}
                "online" if flag()? == served.lun.medium => {}
                "sense_format" | "la_lba" if !flag()? => {}
                "thin_provisioning" => {
                    return Err(Error::unsupported(
                        "a LUN is thin exactly if its backing store can free blocks",
                    ));
                }
                _ => return Err(Error::Invalid(format!("the LUN parameter {param} is not supported"))),
            }
        }
        new.identity.apply(&mut LunSettings::default()).map_err(Error::Invalid)?;
        Ok(new)
    }

    fn is_synchronous(&self) -> bool {
        self.backing.flags.as_ref().is_some_and(|flags| flags.contains("sync"))
    }

    pub(super) fn add(&self, api: &Api, target: &str) -> Result<()> {
        let mut settings = self.settings.clone();
        self.identity.apply(&mut settings).map_err(Error::Invalid)?;
        let (number, path) = (Some(self.number), Some(settings.path.clone()));
        let lun = NewLun { number, path, same_as: None, options: (&settings).into() };
        api.post("/v1/luns", &AddLun { target: Some(target.into()), force: false, lun })
    }

    /// Serves `new` in place of this LUN, which takes closing and opening its backing store. On failure this
    /// LUN is served again.
    pub(super) fn replace(&self, api: &Api, target: &str, new: &Self, served: &health::Lun) -> Result<()> {
        if served.lun.reserved && served.lun.holder.is_none() {
            return Err(Error::LunActive("the update would end its RESERVE(6) reservation"));
        }
        let path = &self.settings.path;
        if !path.metadata().is_ok_and(|found| (found.dev(), found.ino()) == self.file) {
            return Err(Error::invalid(format_args!("{} was deleted or replaced", path.display())));
        }
        // Keep the limits that `ctl` has set.
        let limited = |unit: &Self| {
            let mut unit = unit.clone();
            if let Some(io) = &served.io {
                unit.settings.iops = io.iops.and_then(|limit| limit.try_into().ok());
                unit.settings.bandwidth = io.bandwidth.and_then(|limit| limit.try_into().ok());
            }
            unit
        };
        remove(api, target, self.number)?;
        limited(new).add(api, target).map_err(|error| match limited(self).add(api, target) {
            Ok(()) => error,
            Err(again) => Error::invalid(format_args!("the LUN is no longer served: {error}; {again}")),
        })
    }
}

pub(super) fn remove(api: &Api, target: &str, number: u16) -> Result<()> {
    api.post("/v1/luns/remove", &json!({ "lun": format!("{target}/{number}") }))
}
