//! Derives the identifiers that tgt and LIO give a LUN, so that hosts recognise their disks after a migration
//! to Lunkeep.
//!
//! tgt's defaults are the same on every server, so they are never used unless asked for.

use std::error::Error;
use std::str::FromStr;

use super::error::SettingError;
use super::lun::{LunSettings, parsed};
use crate::device::identity::ChosenIdentity;

/// The length of tgt's `scsi_id` and `scsi_sn`.
const TGT_ID_LEN: u8 = 36;

/// The parameters from which tgt derives a LUN's identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TgtIdentity {
    /// The target id and the LUN from which the defaults derive.
    pub origin: (u32, u16),
    pub scsi_id: String,
    pub scsi_sn: String,
    pub(crate) vendor_id: String,
    pub product_id: String,
    pub(crate) product_rev: String,
}

impl TgtIdentity {
    pub fn new(tid: u32, lun: u16) -> Self {
        Self {
            origin: (tid, lun),
            scsi_id: format!("IET     {tid:04x}{lun:04x}"),
            scsi_sn: format!("beaf{tid}{lun}"),
            vendor_id: "IET".into(),
            product_id: "VIRTUAL-DISK".into(),
            product_rev: "0001".into(),
        }
    }

    /// Sets a parameter, truncated as by tgt. Returns false if `key` is not an identity parameter.
    pub fn set(&mut self, key: &str, value: &str) -> bool {
        let (field, len) = match key {
            "scsi_id" => (&mut self.scsi_id, TGT_ID_LEN),
            "scsi_sn" => (&mut self.scsi_sn, TGT_ID_LEN),
            "vendor_id" => (&mut self.vendor_id, 8),
            "product_id" => (&mut self.product_id, 16),
            "product_rev" => (&mut self.product_rev, 4),
            _ => return false,
        };
        *field = value.chars().take(len.into()).collect();
        true
    }

    /// Gives `lun` this identity. Fails if a text is empty or not printable ASCII.
    pub fn apply(&self, lun: &mut LunSettings) -> Result<(), SettingError> {
        // Derive the NAA designator by reading each character of `scsi_id` as a hex digit (0 if invalid).
        // Only the last 31 digits are kept.
        let digits = self.scsi_id.chars().map(|c| u128::from(c.to_digit(16).unwrap_or(0)));
        let naa = digits.fold(0, |value, digit| value << 4 | digit) & u128::MAX >> 4 | 6 << 124;
        // tgt has `tid << 32 | lun`, where the first digit of a large id spoils the NAA type. Here it moves behind the
        // others.
        let (tid, number) = self.origin;
        let local = format!("3{:07x}{:04x}{number:04x}", tid & 0x0fff_ffff, tid >> 28);
        lun.serial = field("scsi_sn", &self.scsi_sn)?;
        lun.identity = ChosenIdentity {
            naa: field("scsi_id", &format!("{naa:032x}"))?,
            second_naa: field("tid", &local)?,
            t10_id: field("scsi_id", &self.scsi_id)?,
            vendor: field("vendor_id", &self.vendor_id)?,
            product: field("product_id", &self.product_id)?,
            revision: field("product_rev", &self.product_rev)?,
            serial_width: Some(TGT_ID_LEN.into()),
        };
        Ok(())
    }
}

/// Gives `lun` the identity of a storage object of LIO. Fails if a text is too long or not printable ASCII.
pub fn apply_lio(wwn: &str, model: &str, lun: &mut LunSettings) -> Result<(), SettingError> {
    let digits: String = wwn.chars().filter(char::is_ascii_hexdigit).take(25).collect();
    let product: String = model.chars().take(15).collect();
    lun.serial = field("wwn", wwn)?;
    lun.identity = ChosenIdentity {
        naa: field("wwn", &format!("6001405{digits:0<25}"))?,
        vendor: field("vendor", "LIO-ORG")?,
        product: field("name", &product)?,
        revision: field("revision", "4.0")?,
        t10_id: field("wwn", &format!("LIO-ORG {product}:{}", wwn.trim()))?,
        ..ChosenIdentity::default()
    };
    Ok(())
}

fn field<T: FromStr<Err: Into<Box<dyn Error + Send + Sync>>>>(
    name: &str,
    text: &str,
) -> Result<Option<T>, SettingError> {
    parsed(text.trim()).map_err(|error| SettingError::at(name, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(identity: &TgtIdentity) -> Vec<String> {
        let mut lun = LunSettings::default();
        identity.apply(&mut lun).unwrap();
        lun.options().map(|(option, text)| format!("{}={text}", option.key)).collect()
    }

    #[test]
    fn default_identity_matches_tgt() {
        let expected = [
            "serial=beaf12",
            "serial_width=36",
            "naa=60000000000000000e00000000010002",
            "second_naa=3000000100000002",
            "t10_id=IET     00010002",
            "vendor=IET",
            "product=VIRTUAL-DISK",
            "revision=0001",
        ];
        assert_eq!(options(&TgtIdentity::new(1, 2)), expected);
    }

    #[test]
    fn largest_target_ids_have_designators_of_their_own() {
        let local = |tid| options(&TgtIdentity::new(tid, 2)).remove(3);
        assert_eq!(local(0x7fff_ffff), "second_naa=3fffffff00070002");
        assert_eq!(local(0x0fff_ffff), "second_naa=3fffffff00000002");
    }

    #[test]
    fn naa_is_derived_from_long_scsi_id_as_in_tgt() {
        let mut identity = TgtIdentity::new(1, 1);
        assert!(identity.set("scsi_id", "a19767d8-31bc-4396-a62f-3b35fd57185f-cut"));
        assert!(identity.set("vendor_id", "ABCDEFG HIJ") && !identity.set("removable", "1"));
        let options = options(&identity);
        assert_eq!((&*options[2], &*options[5]), ("naa=67d8031bc043960a62f03b35fd57185f", "vendor=ABCDEFG"));
    }
}
