//! Refuses two LUNs with one image, designator or serial number.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::dependents::Dependents;
use super::error::PrepareError;
use super::lun::PreparedLun;
use crate::settings::paths::real_name;
use crate::store::Naa;

/// Checks the newly opened `lun` against `served`, which may have changed since the open.
///
/// # Errors
/// [`PrepareError::SameImage`] or [`PrepareError::SameIdentity`] for a duplicate.
pub(crate) fn refuse_twin(
    lun: &PreparedLun,
    place: &str,
    served: &[(String, Arc<PreparedLun>)],
) -> Result<(), PrepareError> {
    let mut seen = Seen::of(served);
    if let Some(key) = lun.key() {
        same_image(seen.images.remove(&key), place, &lun.path)?;
    }
    seen.naa(place, lun.naa)?;
    seen.serial(place, Some(lun.serial.clone()))
}

/// The images and identifiers in use, each with its LUN's name.
#[derive(Default)]
pub(crate) struct Seen {
    images: BTreeMap<(u64, u64), String>,
    /// Images that do not exist yet, by canonical path.
    new_images: BTreeMap<PathBuf, String>,
    naas: BTreeMap<Naa, String>,
    serials: BTreeMap<String, String>,
    pub(super) dependents: Dependents,
}

impl Seen {
    /// As [`Self::of`], with the serial numbers that the LUNs will have after a reload.
    pub(crate) fn with_serials(
        served: &[(String, Arc<PreparedLun>)],
        serials: BTreeMap<String, String>,
    ) -> Self {
        Self { serials, ..Self::of(served) }
    }

    /// The images and identifiers of the served LUNs.
    pub(crate) fn of(served: &[(String, Arc<PreparedLun>)]) -> Self {
        let mut seen = Self::default();
        for (place, lun) in served {
            seen.naas.insert(lun.naa, place.clone());
            seen.serials.insert(lun.serial.clone(), place.clone());
            if let Some(key) = lun.key() {
                seen.images.insert(key, place.clone());
            }
        }
        seen
    }

    pub(crate) fn image(&mut self, place: &str, path: &Path) -> Result<(), PrepareError> {
        // If the file was removed meanwhile, opening it reports the error.
        let Ok(metadata) = path.metadata() else { return Ok(()) };
        same_image(self.images.insert((metadata.dev(), metadata.ino()), place.into()), place, path)
    }

    pub(crate) fn new_image(&mut self, place: &str, path: &Path) -> Result<(), PrepareError> {
        same_image(self.new_images.insert(real_name(path), place.into()), place, path)
    }

    pub(crate) fn naa(&mut self, place: &str, naa: Naa) -> Result<(), PrepareError> {
        same(self.naas.insert(naa, place.into()), place, || format!("NAA designator {naa}"))
    }

    pub(crate) fn serial(&mut self, place: &str, serial: Option<String>) -> Result<(), PrepareError> {
        let Some(serial) = serial else { return Ok(()) };
        let what = format!("serial number {serial:?}");
        same(self.serials.insert(serial, place.into()), place, || what)
    }
}

fn same_image(first: Option<String>, second: &str, path: &Path) -> Result<(), PrepareError> {
    match first {
        None => Ok(()),
        Some(first) => Err(PrepareError::SameImage { path: path.into(), first, second: second.into() }),
    }
}

fn same(first: Option<String>, second: &str, what: impl FnOnce() -> String) -> Result<(), PrepareError> {
    match first {
        None => Ok(()),
        Some(first) => Err(PrepareError::SameIdentity { first, second: second.into(), what: what() }),
    }
}
