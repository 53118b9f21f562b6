//! The settings of an image-backed LUN. Flags, the configuration file, the control API and `ctl save` all
//! access them through one table, `OPTIONS`.

use std::error::Error;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use lunkeep_common::config::size;

use super::ceph::snapshot_of;
use super::error::SettingError;
use super::io::{self, Cache, LunIo};
use super::paths::{is_nbd, is_rbd, is_remote};
use super::spec::{CreateSpec, LunSpec, Serial};
use crate::backend::nbd::NbdUrl;
use crate::device::DeviceType;
use crate::device::identity::{Ascii, ChosenIdentity, NaaDesignator};
use crate::image::{Allocation, DiskFormat, Format, QemuFormat};
use crate::limits::SERIAL_LEN_MAX;
use crate::server::config::IoLimits;

/// A LUN's image and options. Each option has a line in [`OPTIONS`], which describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LunSettings {
    pub path: PathBuf,
    /// Set it with [`Self::set_type`].
    pub device_type: DeviceType,
    pub format: Option<DiskFormat>,
    pub driver: Option<Driver>,
    pub size: Option<u64>,
    pub fixed: bool,
    pub from: Option<PathBuf>,
    pub from_format: Option<DiskFormat>,
    pub block_size: Option<u32>,
    pub physical_block: Option<u32>,
    pub no_unmap: bool,
    pub read_only: bool,
    pub break_children: bool,
    pub allow_in_use: bool,
    pub removable: bool,
    pub optional: bool,
    pub medium: Option<PathBuf>,
    pub medium_format: Option<DiskFormat>,
    pub medium_block_size: Option<u32>,
    pub medium_read_only: bool,
    pub serial: Option<Serial>,
    pub identity: ChosenIdentity,
    pub write_through: bool,
    pub cache: Cache,
    pub iops: Option<NonZeroU64>,
    pub bandwidth: Option<NonZeroU64>,
    pub volatile_cache: Option<u64>,
}

/// An image driver that overrides the default driver for the image's format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Driver {
    Qemu,
}

impl FromStr for Driver {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        if text == "qemu" { Ok(Self::Qemu) } else { Err(SettingError::Driver(text.into())) }
    }
}

/// Defines an option by its field, whose name is also its key in TOML and JSON unless one is given.
macro_rules! option {
    ($field:ident $(in $group:ident)?, $($rest:tt)*) => {
        option!(stringify!($field) => $field $(in $group)?, $($rest)*)
    };
    ($key:expr => $field:ident $(in $group:ident)?, $flag:literal, $kind:ident, $effect:ident, $parse:expr, $about:literal) => {
        LunOption {
            key: $key,
            flag: $flag,
            kind: Kind::$kind,
            effect: Effect::$effect,
            #[cfg(any(test, feature = "cli"))]
            about: $about,
            set: |lun, text| {
                lun$(.$group)?.$field = $parse(text)?;
                lun.set_type(lun.device_type);
                Ok(())
            },
            get: |lun| lun$(.$group)?.$field.text(),
        }
    };
}

/// All LUN options. Each line is also a row of docs/reference/configuration.md, which adds the comment above
/// the line.
#[rustfmt::skip]
pub const OPTIONS: &[LunOption] = &[
    // See [detection](images.md#detection).
    option!(format, "format=vhdx", Text, Reopen, parsed, "`vhdx`, `vhd`, `raw`, `qcow2`, `vmdk` or `vdi`; a new image follows its extension, or is VHDX; absent: the format it was last served with, else detected from name and content"),
    option!(driver, "driver=qemu", Text, Reopen, parsed, "`qemu` serves the image through qemu-nbd; absent: only if the image needs that"),
    option!(size, "size=10G", Size, Create, size, "Create the image with this size if it is missing; an existing one keeps its size"),
    option!(fixed, "fixed", Flag, Create, flag, "Preallocate all blocks of a new image"),
    // See [clones](../operating/clones.md).
    option!(from, "from=GOLDEN", Path, Open, path, "Golden image from which a missing image is cloned; in JSON, an absolute path"),
    option!(from_format, "from_format=qcow2", Text, Open, parsed, "Format of the golden image; absent: detected from name and content"),
    // See [sector size](../operating/images.md#choose-the-sector-size).
    option!(block_size, "block=4096", Number, Reopen, block_size, "Logical block size, 512 or 4096; absent: the recorded one, or 512"),
    option!(physical_block, "physical_block=512", Number, Update, block_size, "Physical block size, 512 or 4096; absent: that of the image, or 4096 if it records none"),
    option!(no_unmap, "no_unmap", Flag, Update, flag, "Report full provisioning, so that initiators free no blocks"),
    option!(read_only, "ro", Flag, Update, flag, "Reject writes"),
    // See [parents](../concepts/chains.md#parents-do-not-change).
    option!(break_children, "break_children", Flag, Create, flag, "Serve the image writable although others are based on it, which makes them unusable"),
    option!(allow_in_use, "allow_in_use", Flag, Open, flag, "Serve a block device although it is mounted or held, at the risk of its data"),
    option!(removable, "removable", Flag, Update, flag, "The medium can be ejected and loaded"),
    // See [CD-ROM drives](../operating/luns.md#serve-a-cd-rom).
    option!("type" => device_type, "type=cd", Text, Reopen, value, "`disk`, or `cd` for a CD-ROM drive, which is read-only and removable; absent: `disk`"),
    // `ctl lun insert` [saves](../operating/luns.md#serve-a-cd-rom) these four.
    option!(medium, "medium=PATH", Path, Reopen, path, "The image that a removable LUN has loaded in place of its own; in JSON, an absolute path"),
    option!(medium_format, "medium_format=raw", Text, Reopen, parsed, "Format of `medium`; absent: detected from name and content"),
    option!(medium_block_size, "medium_block=4096", Number, Reopen, block_size, "Logical block size of `medium`, 512 or 4096"),
    option!(medium_read_only, "medium_ro", Flag, Reopen, flag, "Reject writes to `medium`"),
    option!(optional, "optional", Flag, Open, flag, "The server starts even if the image cannot be opened, and shows the LUN as failed"),
    option!(serial, "serial=TEXT", Text, Update, parsed, "Serial number of 1 to 64 ASCII characters; absent: the stored one"),
    option!(serial_width in identity, "serial_width=36", Number, Update, serial_width, "Right-align the serial number in this many bytes, 1 to 64"),
    option!(naa in identity, "naa=60014050123456789abcdef012345678", Text, Update, parsed, "NAA designator: 32 hexadecimal digits that start with 6, or 16 that start with 2, 3 or 5; absent: the stored one"),
    option!(second_naa in identity, "second_naa=3000000100000001", Text, Update, parsed, "A further NAA designator; requires `naa`"),
    option!(t10_id in identity, "t10_id=TEXT", Text, Update, parsed, "The whole T10 vendor ID designator; absent: vendor, product and serial number"),
    option!(vendor in identity, "vendor=TEXT", Text, Update, parsed, "Vendor identification, at most 8 characters; absent: `LUNKEEP`"),
    option!(product in identity, "product=TEXT", Text, Update, parsed, "Product identification, at most 16 characters; absent: `Virtual Disk`"),
    option!(revision in identity, "revision=TEXT", Text, Update, parsed, "Product revision level, at most 4 characters; absent: 0.1"),
    option!(write_through, "write_through", Flag, Update, flag, "Report no write cache, and make each write durable before it is acknowledged. Initiators cannot change this"),
    // See [tuning](../operating/tuning.md).
    option!(cache, "cache=none", Text, Online, value, "`writeback`, or `none` to bypass the host's page cache; absent: `writeback`"),
    option!(iops, "iops=1000", Limit, Online, io::iops, "Limit in requests per second; absent, or 0 in JSON: none"),
    option!(bandwidth, "bandwidth=100M", SizeLimit, Online, io::bandwidth, "Limit in bytes per second; absent, or 0 in JSON: none"),
    // See [lost writes](../operating/faults.md#lose-unflushed-writes).
    option!(volatile_cache, "volatile_cache=64M", Size, Reopen, cache_size, "For testing: simulate a write cache of this size, which `ctl fault power-cycle` loses"),
];

/// One option of a LUN. Its value is handled as text in the syntax of `--disk`.
#[derive(Debug)]
pub struct LunOption {
    pub key: &'static str,
    /// The option's syntax in `--disk`, with an example value.
    pub flag: &'static str,
    pub kind: Kind,
    pub effect: Effect,
    /// The option's description in `--help` and in the generated schemas.
    #[cfg(any(test, feature = "cli"))]
    pub about: &'static str,
    pub set: fn(&mut LunSettings, &str) -> Result<(), SettingError>,
    /// `None` if the option has its default value.
    pub get: fn(&LunSettings) -> Option<String>,
}

impl LunOption {
    pub fn with_key(key: &str) -> Option<&'static Self> {
        OPTIONS.iter().find(|option| option.key == key)
    }

    /// The option's name in `--disk`.
    pub fn flag_name(&self) -> &'static str {
        self.flag.split_once('=').map_or(self.flag, |(name, _)| name)
    }
}

/// The type of an option's value in TOML and JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A boolean. In `--disk` it has no value.
    Flag,
    Text,
    /// A path. In TOML it may be relative to the configuration file; in JSON it must be absolute.
    Path,
    Number,
    /// Bytes: a string such as `"10G"` in TOML, and a number in JSON.
    Size,
    /// Like `Number`, but 0 in JSON means no limit.
    Limit,
    /// Like `Size`, but 0 in JSON means no limit.
    SizeLimit,
}

/// When an option takes effect. This determines how a reload handles a change to the option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Applies once, when the image is created or first opened. The option is not saved to the configuration,
    /// so that a missing image causes an error instead of being recreated empty.
    Create,
    /// Applies when the image is next opened.
    Open,
    /// The LUN is removed and added again.
    Reopen,
    /// The LUN is updated in place if possible, and otherwise removed and added again.
    Update,
    /// Applies immediately to the running LUN.
    Online,
}

fn value<T: FromStr<Err: Into<Box<dyn Error + Send + Sync>>>>(text: &str) -> Result<T, SettingError> {
    text.parse().map_err(SettingError::value)
}

pub(super) fn parsed<T: FromStr<Err: Into<Box<dyn Error + Send + Sync>>>>(
    text: &str,
) -> Result<Option<T>, SettingError> {
    value(text).map(Some)
}

fn flag(text: &str) -> Result<bool, SettingError> {
    text.parse().map_err(|_| SettingError::Flag(text.into()))
}

fn path(text: &str) -> Result<Option<PathBuf>, SettingError> {
    if text.is_empty() { Err(SettingError::EmptyPath) } else { Ok(Some(text.into())) }
}

fn size(text: &str) -> Result<Option<u64>, SettingError> {
    size::parse(text).map(Some).map_err(SettingError::value)
}

pub fn block_size(text: &str) -> Result<Option<u32>, SettingError> {
    text.parse().ok().filter(|bytes| matches!(bytes, 512 | 4096)).map(Some).ok_or(SettingError::BlockSize)
}

fn cache_size(text: &str) -> Result<Option<u64>, SettingError> {
    size(text)?.filter(|bytes| *bytes >= 4096).map(Some).ok_or(SettingError::CacheSize)
}

fn serial_width(text: &str) -> Result<Option<u32>, SettingError> {
    let valid = text.parse().ok().filter(|width| (1..=SERIAL_LEN_MAX).contains(&(*width as usize)));
    valid.map(Some).ok_or(SettingError::SerialWidth)
}

/// Converts a field back to the text that [`LunOption::set`] takes.
trait Field {
    fn text(&self) -> Option<String>;
}

macro_rules! fields {
    ($($type:ty: |$value:ident| $text:expr;)*) => {
        $(impl Field for $type {
            fn text(&self) -> Option<String> {
                let $value = self;
                $text
            }
        })*
    };
}

fields! {
    bool: |set| set.then(|| "true".into());
    Cache: |mode| (*mode != Cache::default()).then(|| mode.name().into());
    DeviceType: |kind| (*kind != DeviceType::default()).then(|| kind.name().into());
    Option<u32>: |number| number.map(|number| number.to_string());
    Option<u64>: |number| number.map(|number| number.to_string());
    Option<NonZeroU64>: |number| number.map(|number| number.to_string());
    Option<DiskFormat>: |format| format.map(|format| format.name().into());
    Option<Driver>: |driver| driver.map(|Driver::Qemu| "qemu".into());
    Option<PathBuf>: |path| path.as_ref().map(|path| path.to_string_lossy().into());
    Option<Serial>: |serial| serial.as_ref().map(|serial| serial.as_str().into());
    Option<NaaDesignator>: |naa| naa.as_ref().map(ToString::to_string);
}

impl<const MAX: usize> Field for Option<Ascii<MAX>> {
    fn text(&self) -> Option<String> {
        self.as_ref().map(ToString::to_string)
    }
}

/// The image that a LUN is cloned from, as given by the `from` option.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Golden {
    pub(crate) path: PathBuf,
    /// `None`: detected from name and content.
    pub(crate) format: Option<DiskFormat>,
}

impl LunSettings {
    pub fn of(path: impl AsRef<Path>) -> Self {
        Self { path: path.as_ref().into(), ..Self::default() }
    }

    /// Sets the device type, and the options that it implies.
    pub fn set_type(&mut self, device_type: DeviceType) {
        self.device_type = device_type;
        if device_type == DeviceType::Cd {
            (self.read_only, self.removable) = (true, true);
        }
    }

    /// Whether the device type sets the option with this key.
    pub fn implies(&self, key: &str) -> bool {
        self.device_type == DeviceType::Cd && matches!(key, "read_only" | "removable")
    }

    /// Checks the combination of options. On failure, returns the offending key and a message.
    pub fn validate(&self) -> Result<(), (&'static str, &'static str)> {
        let ChosenIdentity { naa, second_naa, .. } = &self.identity;
        if self.device_type == DeviceType::Cd && is_remote(&self.path) {
            return Err(("type", "an RBD image or NBD export cannot be a CD-ROM; copy it to a file"));
        }
        if is_nbd(&self.path) {
            self.validate_nbd()?;
        }
        self.validate_medium()?;
        match &self.from {
            _ if self.driver.is_some() && self.qemu_format().is_none() => Err((
                "driver",
                "`driver` applies to a file named .qcow2, .vmdk or .vdi, or to one with such a `format`",
            )),
            Some(from) if is_nbd(from) => {
                Err(("from", "an NBD export cannot be cloned; copy it with `qemu-img convert`"))
            }
            _ if second_naa.is_some() && (naa.is_none() || naa == second_naa) => {
                Err(("second_naa", "`second_naa` requires a different `naa`"))
            }
            _ if self.fixed && self.size.is_none() => {
                Err(("fixed", "`fixed` applies only when an image is created: add a size"))
            }
            _ if self.physical_block.is_some_and(|physical| self.block_size > Some(physical)) => {
                Err(("physical_block", "the physical block size must be at least the logical one"))
            }
            _ if self.write_through && is_rbd(&self.path) => {
                Err(("write_through", "an RBD LUN has no write cache; remove `write_through`"))
            }
            _ if self.no_unmap && is_rbd(&self.path) => {
                Err(("no_unmap", "an RBD LUN is always thin; remove `no_unmap`"))
            }
            _ if self.volatile_cache.is_some() && is_rbd(&self.path) => {
                Err(("volatile_cache", "an RBD LUN has no write cache; remove `volatile_cache`"))
            }
            None if self.from_format.is_some() => Err(("from_format", "`from_format` requires `from`")),
            Some(from) if is_rbd(from) != is_rbd(&self.path) => Err((
                "from",
                "a clone and its golden image must both be files or both RBD images; use `lunkeep-target image convert`",
            )),
            Some(from) if is_rbd(from) && snapshot_of(from).is_none() => {
                Err(("from", "an RBD image is cloned from a snapshot: write rbd:POOL/IMAGE@SNAPSHOT"))
            }
            Some(from) if is_rbd(from) && self.size.is_some() => {
                Err(("size", "an RBD clone has the size of its snapshot; use `lun grow` afterwards"))
            }
            _ => Ok(()),
        }
    }

    fn validate_medium(&self) -> Result<(), (&'static str, &'static str)> {
        let has_options =
            self.medium_format.is_some() || self.medium_block_size.is_some() || self.medium_read_only;
        match &self.medium {
            None if has_options => Err(("medium", "the options of a medium require `medium`")),
            Some(_) if !self.removable => Err(("medium", "`medium` requires `removable`")),
            Some(medium) if is_remote(medium) || is_remote(&self.path) => {
                Err(("medium", "an RBD image or NBD export cannot be a removable medium, nor hold one"))
            }
            _ => Ok(()),
        }
    }

    fn validate_nbd(&self) -> Result<(), (&'static str, &'static str)> {
        NbdUrl::parse(&self.path.to_string_lossy(), Path::new("")).map_err(|reason| ("path", reason))?;
        let for_files = ["format", "driver", "size", "from", "break_children", "removable", "cache"];
        match self.options().find(|(option, _)| for_files.contains(&option.key)) {
            Some((option, _)) => Err((
                option.key,
                "`format`, `driver`, `size`, `from`, `break_children`, `removable` and `cache` do not apply to an NBD export",
            )),
            None => Ok(()),
        }
    }

    /// The image's format for the QEMU driver, from the `format` option or else the file extension.
    fn qemu_format(&self) -> Option<QemuFormat> {
        match self.format {
            Some(format) => QemuFormat::named(format.name()),
            None => QemuFormat::of_extension(&self.path).filter(|_| !is_rbd(&self.path)),
        }
    }

    /// The options that are set, with their values. Omits those that the device type implies.
    pub fn options(&self) -> impl Iterator<Item = (&'static LunOption, String)> {
        OPTIONS
            .iter()
            .filter(|option| !self.implies(option.key))
            .filter_map(|option| Some((option, (option.get)(self)?)))
    }

    /// Whether a LUN with these settings must be removed and added again to get the `new` ones.
    pub(crate) fn needs_reopen(&self, new: &Self) -> bool {
        self.path != new.path || self.differences(new).any(|option| option.effect == Effect::Reopen)
    }

    /// Whether applying the `new` settings requires reopening the LUN or updating it in place.
    pub fn needs_update(&self, new: &Self) -> bool {
        self.needs_reopen(new) || self.differences(new).any(|option| option.effect == Effect::Update)
    }

    /// The options whose values differ between `self` and `new`.
    pub fn differences(&self, new: &Self) -> impl Iterator<Item = &'static LunOption> {
        OPTIONS.iter().filter(move |option| (option.get)(self) != (option.get)(new))
    }

    /// These settings, with the `chosen` options as in `other`.
    #[must_use]
    pub fn with_options(&self, other: &Self, chosen: impl Fn(&LunOption) -> bool) -> Self {
        let mut new = Self::of(&self.path);
        for option in OPTIONS {
            let text = (option.get)(if chosen(option) { other } else { self });
            // An option accepts the text that it has produced.
            text.iter().for_each(|text| drop((option.set)(&mut new, text)));
        }
        new
    }

    /// Formats the configured identifiers that must be unique among all LUNs, such as the serial number.
    pub fn identifiers(&self) -> Vec<String> {
        self.identity.unique(self.serial.as_ref().map(Serial::as_str))
    }

    /// Whether the LUN may have the same image as others of which this is true: the image is raw and
    /// read-only, and initiators do not see its stored designator.
    pub fn may_share_image(&self) -> bool {
        self.identity.naa.is_some() && self.format == Some(Format::Raw.into()) && self.image().read_only
    }

    /// How to create and open the image.
    pub fn image(&self) -> LunSpec {
        let allocation = if self.fixed { Allocation::Fixed } else { Allocation::Dynamic };
        LunSpec {
            path: self.path.clone(),
            format: self.driver.and(self.qemu_format()).map(DiskFormat::Qemu).or(self.format),
            create: self.size.map(|size| CreateSpec { size, allocation }),
            logical_block: self.block_size,
            read_only: self.read_only,
            removable: self.removable,
            serial: self.serial.clone(),
            device_type: self.device_type,
            allow_in_use: self.allow_in_use,
        }
    }

    /// How to open the medium that is loaded in place of the image.
    pub fn loaded_medium(&self) -> Option<LunSpec> {
        Some(LunSpec {
            path: self.medium.clone()?,
            format: self.medium_format,
            create: None,
            logical_block: self.medium_block_size,
            read_only: self.read_only || self.medium_read_only,
            serial: None,
            allow_in_use: false,
            ..self.image()
        })
    }

    /// Sets the options from which [`Self::loaded_medium`] gives `medium`.
    pub fn set_medium(&mut self, medium: Option<&LunSpec>) {
        self.medium = medium.map(|medium| medium.path.clone());
        self.medium_format = medium.and_then(|medium| medium.format?.name().parse().ok());
        self.medium_block_size = medium.and_then(|medium| medium.logical_block);
        self.medium_read_only = !self.read_only && medium.is_some_and(|medium| medium.read_only);
    }

    pub(crate) fn golden(&self) -> Option<Golden> {
        self.from.clone().map(|path| Golden { path, format: self.from_format })
    }

    pub fn io(&self) -> LunIo {
        let mut limits = IoLimits::default();
        limits.iops = self.iops;
        limits.bandwidth = self.bandwidth;
        LunIo { cache: self.cache, limits }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_option_survives_a_round_trip() {
        for option in OPTIONS {
            let (mut lun, mut again) = (LunSettings::default(), LunSettings::default());
            assert_eq!((option.get)(&lun), None, "{}", option.key);
            (option.set)(&mut lun, option.flag.split_once('=').map_or("true", |(_, example)| example))
                .unwrap();
            (option.set)(&mut again, &(option.get)(&lun).unwrap()).unwrap();
            assert_eq!((lun.options().count(), &lun), (1, &again), "{}", option.key);
        }
    }
}
