//! Applies what the [table](super::table) takes, for `tgtadm` and `import` alike.

use std::path::Path;

use serde_json::{Value, json};

use super::table::{self, Kind, Refusal, ignored, number};
use crate::device::DeviceType;
use crate::image::Format;
use crate::import::login::{self, Offer};
use crate::settings::error::SettingError;
use crate::settings::identity::TgtIdentity;
use crate::settings::io::Cache;
use crate::settings::login::LoginKeys;
use crate::settings::lun::LunSettings;

/// The write cache bit (WCE) in the first byte of the caching mode page.
const WRITE_CACHE: u8 = 0x04;

/// The directive, and the `--bsopts`, with which a device that is in use is served.
pub(crate) const ALLOW_IN_USE: &str = "allow-in-use";

/// The parameters that tgt reads with atoi(3), which stops at a space.
const NUMBERS: [&str; 10] = [
    "readonly",
    "removable",
    "online",
    "thin_provisioning",
    "sense_format",
    "lbppbe",
    "la_lba",
    "optimal_xfer_gran",
    "optimal_xfer_len",
    "rotation_rate",
];

/// The note for the user, if an option was taken only as a hint.
pub(crate) type Taken = Result<Option<String>, Refusal>;

/// The options and parameters of a LUN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Parameters {
    pub(crate) identity: TgtIdentity,
    /// Excludes `identity`.
    pub(crate) settings: LunSettings,
    /// Whether the medium is loaded.
    pub(crate) online: bool,
    /// With the open flag `sync`, the write cache stays off.
    is_synchronous: bool,
}

impl Parameters {
    pub(crate) fn new(tid: u32, lun: u16, path: &Path) -> Self {
        // Default to 512-byte blocks, even for a device with larger sectors or a file previously served with
        // larger blocks.
        let settings =
            LunSettings { format: Some(Format::Raw.into()), block_size: Some(512), ..LunSettings::of(path) };
        Self { identity: TgtIdentity::new(tid, lun), settings, online: true, is_synchronous: false }
    }

    pub(crate) fn is_cd(&self) -> bool {
        self.settings.device_type == DeviceType::Cd
    }

    /// Applies an option of a new LUN. `bsoflags` takes one flag, and `device-type` must precede `blocksize`.
    pub(crate) fn option(&mut self, name: &str, value: &str) -> Taken {
        let note = table::check(Kind::Option, name, value)?;
        match (name, value) {
            ("device-type", "cd") => {
                self.settings.set_type(DeviceType::Cd);
                self.settings.block_size = None;
                self.identity.set("product_id", "VIRTUAL-CDROM");
            }
            ("blocksize", _) if self.is_cd() && number(value) == Some(2048) => {}
            ("blocksize", _) if self.is_cd() => {
                return Ok(Some(ignored(name, "a CD has blocks of 2048 bytes")));
            }
            ("blocksize", _) if number(value) == Some(2048) => {
                return Err(Refusal::Unsupported(format!("{name} {value}: {}", table::BLOCK_SIZES)));
            }
            ("blocksize", _) => self.settings.block_size = number(value),
            ("bsopts", ALLOW_IN_USE) => self.settings.allow_in_use = true,
            ("bstype", "aio") | ("bsoflags", "direct") => self.settings.cache = Cache::None,
            ("bsoflags", "sync") => (self.is_synchronous, self.settings.write_through) = (true, true),
            _ => {}
        }
        Ok(note)
    }

    /// Applies a parameter. `path` is left to the caller.
    pub(crate) fn set(&mut self, key: &str, value: &str) -> Taken {
        if let Some(note) = table::check(Kind::Lun, key, value)? {
            return Ok(Some(note));
        }
        let is_set = number::<u32>(value) != Some(0);
        match key {
            "readonly" | "removable" if self.is_cd() && is_set => {}
            "readonly" | "removable" | "thin_provisioning" | "mode_page" | "lbppbe" if self.is_cd() => {
                return Ok(Some(ignored(key, "the LUN is a CD")));
            }
            "readonly" => self.settings.read_only = is_set,
            "removable" => self.settings.removable = is_set,
            "online" => self.online = is_set,
            "thin_provisioning" => self.settings.no_unmap = !is_set,
            "mode_page" => {
                let first: u8 = value.split(':').nth(3).and_then(number).unwrap_or(0);
                self.settings.write_through = self.is_synchronous || first & WRITE_CACHE == 0;
            }
            "lbppbe" => {
                let wanted = self.settings.block_size.unwrap_or(512) << number::<u32>(value).unwrap_or(0);
                let reported = if wanted == 512 { 512 } else { 4096 };
                self.settings.physical_block = Some(reported);
                let note = || format!("lbppbe={value} is reported as physical blocks of {reported} bytes");
                return Ok((wanted != reported).then(note));
            }
            // A disk behind `direct-store` may have a blank field.
            _ if value.trim().is_empty() => return Ok(Some(ignored(key, "it is blank"))),
            _ => drop(self.identity.set(key, value)),
        }
        Ok(None)
    }

    /// The LUN's settings with `identity` applied.
    pub(crate) fn complete(&self) -> Result<LunSettings, SettingError> {
        let mut settings = self.settings.clone();
        self.identity.apply(&mut settings)?;
        Ok(settings)
    }
}

/// Splits the value of `--params` into keys, values, and the words that tgt ignores after a number.
fn split(params: &str) -> impl Iterator<Item = (&str, &str, &str)> {
    params.split(',').filter(|pair| !pair.is_empty()).map(|pair| {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        if !NUMBERS.contains(&key) {
            return (key, value, "");
        }
        let value = value.trim();
        let (value, rest) = value.split_once(char::is_whitespace).unwrap_or((value, ""));
        (key, value, rest.trim_start())
    })
}

/// Splits the value of `--params` into keys and values.
pub(crate) fn pairs(params: &str) -> impl Iterator<Item = (&str, &str)> {
    split(params).map(|(key, value, _)| (key, value))
}

/// The notes on the words of `params` that [`pairs`] leaves out.
pub(crate) fn ignored_words(params: &str) -> impl Iterator<Item = String> {
    let rests = split(params).map(|(.., rest)| rest).filter(|rest| !rest.is_empty());
    rests.map(|rest| ignored(&format!("{rest:?}"), "as in tgt, only a comma starts the next parameter"))
}

/// Adds a parameter of a target to its login `keys`, if it is a login key that Lunkeep varies.
pub(crate) fn login_key(keys: &mut login::LoginKeys, name: &str, value: &str) -> Taken {
    if let Some(note) = table::check(Kind::Target, name, value)? {
        return Ok(Some(note));
    }
    let name = table::rows(Kind::Target, name).find_map(|entry| entry.name(name)).unwrap_or_default();
    let value = match number::<u32>(value) {
        Some(number) => number.to_string(),
        // tgt never requires a digest.
        None if value.eq_ignore_ascii_case("CRC32C") => "CRC32C,None".into(),
        None => value.into(),
    };
    let mut new = login::LoginKeys::new();
    login::set(&mut new, name, &value).map_err(|error| Refusal::Invalid(error.to_string()))?;
    let offer = serde_json::from_value::<LoginKeys>(login_object(&new));
    if !offer.is_ok_and(|offer| offer.check().is_ok()) {
        return Ok(Some(ignored(name, &format!("Lunkeep cannot offer {value}"))));
    }
    keys.extend(new);
    Ok(None)
}

/// Login keys as the control API takes them.
pub(crate) fn login_object(keys: &login::LoginKeys) -> Value {
    let members = keys.iter().map(|(key, offer)| match offer {
        Offer::Digest(text) => (*key, json!(text)),
        Offer::Flag(set) => (*key, json!(set)),
        Offer::Number(number) => (*key, json!(number)),
    });
    members.collect()
}
