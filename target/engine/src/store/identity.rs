//! The identity of a LUN, and the other small records in its state directory.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::record::Record;
use crate::image::Format;

/// An eight-byte NAA designator (SPC-4 §7.8.6.6): NAA 5h for new LUNs, NAA 3h for LUNs created by Lunkeep
/// 0.1.0.
///
/// `scsi_id` prefers any NAA designator to a LUN's other names, while multipath and the udev rules of
/// sg3-utils rank NAA 3h below them, so only NAA 5h gives one WWID everywhere. NAA 5h begins with an IEEE
/// company identifier. Lunkeep has none, so it uses the locally administered range, which the IEEE never
/// assigns (first octet x2h, IEEE 802c). With the remaining 56 random bits, the chance of a collision among
/// ten thousand LUNs is below one in 10^9.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Naa(u64);

impl Naa {
    /// Generates the designator for a new LUN (NAA 5h) from random bytes.
    #[must_use]
    pub const fn generate(random: [u8; 8]) -> Self {
        Self(u64::from_be_bytes(random) & 0x0f0f_ffff_ffff_ffff | 0x5020 << 48)
    }

    /// Generates a locally assigned designator (NAA 3h) from random bytes.
    #[must_use]
    pub const fn from_random(random: [u8; 8]) -> Self {
        Self(u64::from_be_bytes(random) >> 4 | 0x3 << 60)
    }

    /// The designator's eight bytes, in wire order.
    #[must_use]
    pub const fn to_bytes(self) -> [u8; 8] {
        self.0.to_be_bytes()
    }
}

impl fmt::Display for Naa {
    /// Sixteen hexadecimal digits, as after `wwn-0x` in Linux's `/dev/disk/by-id`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for Naa {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Naa({self})")
    }
}

/// Text that is no [`Naa`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("NAA designator {0:?} is not a 3 or 5 followed by 15 hexadecimal digits")]
pub struct InvalidNaa(String);

impl FromStr for Naa {
    type Err = InvalidNaa;

    fn from_str(text: &str) -> Result<Self, InvalidNaa> {
        let wrong = || InvalidNaa(text.into());
        let digits = text.len() == 16 && text.bytes().all(|b| b.is_ascii_hexdigit());
        let value = u64::from_str_radix(text, 16).map_err(|_| wrong())?;
        if digits && matches!(value >> 60, 3 | 5) { Ok(Self(value)) } else { Err(wrong()) }
    }
}

impl Serialize for Naa {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Naa {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// The identity of one LUN, stored in `identity.json` in its state directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LunIdentity {
    /// NAA designator (VPD page 83h).
    pub naa: Naa,
    /// Unit serial number (VPD page 80h): the hexadecimal digits of `naa` at creation.
    pub serial: String,
    /// Canonical path of the image that it belongs to.
    pub image: String,
    /// The image's inode number when it was last opened, to detect that another file has taken its path.
    pub inode: u64,
    /// Creation time of that inode in nanoseconds since 1970, if the file system records it. Needed because
    /// inode numbers are reused. Absent in version 1.
    pub born: Option<u64>,
    /// The last two start numbers, by which releases up to 0.1.3 matched a pointer with its state. They grew by
    /// a random step at each start.
    #[serde(default)]
    pub starts: [u64; 2],
}

impl LunIdentity {
    pub(super) fn new(naa: Naa, image: &Path) -> Self {
        let image = image.to_string_lossy().into();
        Self { naa, serial: naa.to_string(), image, inode: 0, born: None, starts: [0; 2] }
    }
}

impl Record for LunIdentity {
    const KIND: &'static str = "lun identity";
    const VERSION: u32 = 2;
}

/// The format of the image when it was last served, stored in `image.json`. The next start trusts this over
/// signatures that initiators may have written since. It applies only to the same file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServedImage {
    /// The image's format.
    pub format: Format,
    /// The image's inode number. A later file with the same name may reuse it.
    pub inode: u64,
    /// Length in bytes of a raw image, which has no signature. Initiators cannot change it, so a different
    /// length means that another image was copied over the file.
    pub raw_length: Option<u64>,
}

impl Record for ServedImage {
    const KIND: &'static str = "served image";
    const VERSION: u32 = 1;
}

/// The sector size of a raw LUN, stored in `sector-size.json`. A LUN that has been served before but lacks
/// this file uses 512-byte sectors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SectorSize {
    pub(super) bytes: u32,
}

impl Record for SectorSize {
    const KIND: &'static str = "sector size";
    const VERSION: u32 = 1;
}

/// The LUN number under which each target last exported this logical unit, stored in `numbers.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LunNumbers {
    pub(super) targets: BTreeMap<String, u16>,
}

impl Record for LunNumbers {
    const KIND: &'static str = "lun numbers";
    const VERSION: u32 = 1;
}

/// The name generated for a target that has none configured. It is stored in `target.json` with the target's
/// first LUN, so that it survives a change of host name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TargetName {
    /// The iSCSI name.
    pub name: String,
}

impl Record for TargetName {
    const KIND: &'static str = "target name";
    const VERSION: u32 = 1;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn from_random_returns_naa_type_3_designator() {
        for random in [[0; 8], [0xff; 8], [0x60, 1, 2, 3, 4, 5, 6, 7]] {
            let naa = Naa::from_random(random);
            assert_eq!(naa.to_bytes()[0] >> 4, 3);
            assert_eq!(naa.to_string().parse::<Naa>().unwrap(), naa);
        }
        assert_eq!(Naa::from_random([0x60, 1, 2, 3, 4, 5, 6, 7]).to_string(), "3600102030405060");
    }

    #[test]
    fn generated_designator_is_locally_administered_naa_5() {
        for (random, text) in [([0; 8], "5020000000000000"), ([0xff; 8], "5f2fffffffffffff")] {
            assert_eq!(Naa::generate(random).to_string(), text);
            assert_eq!(text.parse(), Ok(Naa::generate(random)));
        }
    }

    #[test]
    fn invalid_designator_is_refused() {
        for text in ["", "3", "6600102030405060", "360010203040506", "36001020304050600", "+600102030405060"]
        {
            assert!(text.parse::<Naa>().is_err(), "{text}");
        }
    }
}
