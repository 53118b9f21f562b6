//! The identifiers that an operator chooses for a LUN in place of the generated ones, and the designators that
//! result.
//!
//! Chosen identifiers change only what initiators see. State, reservations and LUN numbers stay tied to
//! [`Identity::naa`], so another disk that is given the same identifiers is still known to be another disk.

use std::fmt;
use std::str::FromStr;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE, HEXUPPER};
use lunkeep_common::scsi::ascii_field;
use lunkeep_common::scsi::designator::{Association, Designation, Designator};

use super::config::Identity;

/// T10 vendor identification. It is not registered with T10, and collides with no registered one.
pub const VENDOR: &str = "LUNKEEP";
pub const PRODUCT: &str = "Virtual Disk";
/// The default product revision level. It does not follow the version, because Windows builds a disk's device
/// ID from it.
pub const REVISION: &str = "0.1";

/// An NAA designator: 16 bytes for NAA 6h, or 8 for 2h, 3h and 5h (SPC-4 §7.8.6.6).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NaaDesignator(Vec<u8>);

/// Text that cannot identify a logical unit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidIdentifier {
    /// Not an NAA designator.
    #[error("NAA designator {0:?} must be 32 hexadecimal digits that start with 6, or 16 that start with 2, 3 or 5{hint}", hint = wwid_hint(.0))]
    Naa(String),
    /// Not ASCII text of at most this length.
    #[error("{0:?} must be 1 to {1} printable ASCII characters without leading or trailing spaces")]
    Text(String, usize),
}

fn wwid_hint(text: &str) -> &'static str {
    let is_wwid = matches!(text.len(), 17 | 33) && text.starts_with('3');
    if is_wwid { "; omit the 3 that scsi_id and multipath put in front" } else { "" }
}

impl FromStr for NaaDesignator {
    type Err = InvalidIdentifier;

    fn from_str(text: &str) -> Result<Self, InvalidIdentifier> {
        let digits = text.strip_prefix("0x").or_else(|| text.strip_prefix("naa.")).unwrap_or(text);
        match HEXLOWER_PERMISSIVE.decode(digits.as_bytes()) {
            Ok(bytes)
                if matches!(
                    (bytes.len(), bytes.first().map(|byte| byte >> 4)),
                    (16, Some(6)) | (8, Some(2 | 3 | 5))
                ) =>
            {
                Ok(Self(bytes))
            }
            _ => Err(InvalidIdentifier::Naa(text.into())),
        }
    }
}

impl fmt::Display for NaaDesignator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

/// 1 to `MAX` printable ASCII characters. Leading and trailing spaces are not allowed, because SCSI fields
/// are padded with spaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ascii<const MAX: usize>(String);

impl<const MAX: usize> FromStr for Ascii<MAX> {
    type Err = InvalidIdentifier;

    fn from_str(text: &str) -> Result<Self, InvalidIdentifier> {
        let printable = text.bytes().all(|byte| (0x20..0x7f).contains(&byte));
        if text.is_empty() || text.len() > MAX || !printable || text.trim() != text {
            return Err(InvalidIdentifier::Text(text.into(), MAX));
        }
        Ok(Self(text.into()))
    }
}

impl<const MAX: usize> fmt::Display for Ascii<MAX> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Operator-chosen identifiers that override a LUN's generated identifiers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChosenIdentity {
    pub naa: Option<NaaDesignator>,
    pub second_naa: Option<NaaDesignator>,
    /// The whole T10 vendor ID based designator, whose first 8 characters are its vendor.
    pub t10_id: Option<Ascii<255>>,
    pub vendor: Option<Ascii<8>>,
    pub product: Option<Ascii<16>>,
    pub revision: Option<Ascii<4>>,
    /// Width in bytes to which the serial number is padded on the left.
    pub serial_width: Option<u32>,
}

impl ChosenIdentity {
    /// Overrides the vendor, product and revision in `identity`, and pads its serial number.
    pub(super) fn apply(&self, identity: &mut Identity) {
        self.vendor.iter().for_each(|text| identity.vendor.clone_from(&text.0));
        self.product.iter().for_each(|text| identity.product.clone_from(&text.0));
        self.revision.iter().for_each(|text| identity.revision.clone_from(&text.0));
        identity.serial = self.aligned(&identity.serial);
    }

    fn aligned(&self, serial: &str) -> String {
        let width = self.serial_width.and_then(|width| usize::try_from(width).ok()).unwrap_or(0);
        format!("{serial:>width$}")
    }

    fn t10(&self, vendor: &str, product: &str, serial: &str) -> Designator {
        if let Some(Ascii(text)) = &self.t10_id {
            let (vendor, rest) = text.split_at_checked(8).unwrap_or((text, ""));
            return Designator::T10VendorId { vendor: vendor.trim_end().into(), identifier: rest.into() };
        }
        // Prefix the serial number with the product name, so that the identifier is unique across a vendor's
        // products (SPC-4 §7.8.6.4).
        let identifier = [&ascii_field::<16>(product), serial.as_bytes()].concat();
        Designator::T10VendorId { vendor: vendor.into(), identifier }
    }

    /// The logical unit's designators, with the main NAA before the secondary one. [`Self::apply`] must have
    /// been called on `identity`.
    pub(super) fn designators(&self, identity: &Identity) -> Vec<Designation> {
        let mut all = vec![self.t10(&identity.vendor, &identity.product, &identity.serial)];
        if self.naa.is_some() {
            // Omit the SCSI name string. Linux prefers it to an NAA designator, so it would change the disk's
            // `wwid`.
            all.extend(self.naas().map(|naa| Designator::Naa(naa.0.clone())));
        } else {
            all.push(Designator::Naa(identity.naa.clone()));
            all.push(Designator::ScsiName(format!("naa.{}", HEXUPPER.encode(&identity.naa))));
        }
        let of_unit = |designator| Designation { association: Association::LogicalUnit, designator };
        all.into_iter().map(of_unit).collect()
    }

    fn naas(&self) -> impl Iterator<Item = &NaaDesignator> {
        self.naa.iter().chain(&self.second_naa)
    }

    /// Returns a description of each identifier that must be unique among LUNs. The stored NAA designator is
    /// not included. `serial` is `None` if the serial number is not known yet.
    pub fn unique(&self, serial: Option<&str>) -> Vec<String> {
        let mut all: Vec<_> = self.naas().map(|naa| format!("NAA designator {naa}")).collect();
        // Allow a duplicate serial number if the operator chose both the NAA and the T10 designator, since
        // neither is then derived from the serial number. Serial numbers imported from tgt are not unique.
        if self.naa.is_none() || self.t10_id.is_none() {
            all.extend(serial.map(|serial| format!("serial number {serial:?}")));
        }
        let vendor = self.vendor.as_ref().map_or(VENDOR, |text| &text.0);
        let product = self.product.as_ref().map_or(PRODUCT, |text| &text.0);
        if (self.t10_id.is_some() || serial.is_some())
            && let Designator::T10VendorId { vendor, identifier } =
                self.t10(vendor, product, &self.aligned(serial.unwrap_or_default()))
        {
            all.push(format!("T10 designator \"{vendor:8}{}\"", String::from_utf8_lossy(&identifier)));
        }
        all
    }
}
