//! Rejects LUNs that share an image, a designator or a serial number.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::device::{ChosenIdentity, Properties};
use crate::settings::paths::real_name;
use crate::store::Naa;
use crate::volume::error::PrepareError;
use crate::volume::lun::PreparedLun;
use crate::volume::rules::Twin;
use crate::volume::rules::dependents::Dependents;

/// Checks that the newly opened `lun` shares no image or identifier with the `served` LUNs, which may have
/// changed since `lun` was opened.
///
/// # Errors
/// [`PrepareError::SameImage`] or [`PrepareError::SameIdentity`] for a duplicate.
pub fn refuse_duplicate_identity(
    lun: &PreparedLun,
    place: &str,
    served: &[(String, Arc<PreparedLun>)],
) -> Result<(), PrepareError> {
    let mut seen = Seen::of(served);
    if let Some(key) = lun.key() {
        same_image(seen.images.remove(&key), place, &lun.path)?;
    }
    seen.naa(place, lun.naa)?;
    seen.properties(place, &lun.properties())
}

/// The images and identifiers in use, each with its LUN's name.
#[derive(Default)]
pub struct Seen {
    images: BTreeMap<(u64, u64), String>,
    /// Images that do not exist yet, by canonical path.
    new_images: BTreeMap<PathBuf, String>,
    /// Maps each designator or serial number, as described in error messages, to the name of its LUN.
    identifiers: BTreeMap<String, String>,
    /// The images that are copies of another disk, by their stored designator.
    pub(crate) copies: BTreeMap<Naa, PathBuf>,
    pub(crate) dependents: Dependents,
}

impl Seen {
    /// Marks the images and stored NAA designators of the `served` LUNs as in use. Leaves out serial numbers
    /// and configured identifiers, which a configuration reload can change.
    pub fn stored(mut self, served: &[(String, Arc<PreparedLun>)]) -> Self {
        for (place, lun) in served {
            self.identifiers.insert(describe(lun.naa), place.clone());
            if let Some(key) = lun.key() {
                self.images.insert(key, place.clone());
            }
        }
        self
    }

    /// Collects the serial numbers and configured identifiers of the `served` LUNs. Does not block.
    pub fn configured(served: &[(String, Arc<PreparedLun>)]) -> Self {
        let mut seen = Self::default();
        for (place, lun) in served {
            let Properties { identity, serial, .. } = lun.properties();
            let own = identity.unique(Some(&serial));
            seen.identifiers.extend(own.into_iter().map(|what| (what, place.clone())));
        }
        seen
    }

    /// The images and identifiers of the served LUNs.
    pub(crate) fn of(served: &[(String, Arc<PreparedLun>)]) -> Self {
        Self::configured(served).stored(served)
    }

    pub(crate) fn image(&mut self, place: &str, path: &Path) -> Result<(), PrepareError> {
        // If the file was removed meanwhile, opening it reports the error.
        let Ok(metadata) = path.metadata() else { return Ok(()) };
        same_image(self.images.insert((metadata.dev(), metadata.ino()), place.into()), place, path)
    }

    pub(crate) fn new_image(&mut self, place: &str, path: &Path) -> Result<(), PrepareError> {
        same_image(self.new_images.insert(real_name(path), place.into()), place, path)
    }

    /// The LUN that has the designator `naa`.
    pub(crate) fn twin(&self, naa: Naa) -> Option<Twin> {
        let place = self.identifiers.get(&describe(naa))?.clone();
        Some(Twin::Lun { place, copy: self.copies.get(&naa).cloned() })
    }

    pub fn naa(&mut self, place: &str, naa: Naa) -> Result<(), PrepareError> {
        self.identifier(place, describe(naa))
    }

    pub(crate) fn identity(
        &mut self,
        place: &str,
        chosen: &ChosenIdentity,
        serial: Option<&str>,
    ) -> Result<(), PrepareError> {
        chosen.unique(serial).into_iter().try_for_each(|what| self.identifier(place, what))
    }

    pub fn properties(&mut self, place: &str, properties: &Properties) -> Result<(), PrepareError> {
        self.identity(place, &properties.identity, Some(&properties.serial))
    }

    fn identifier(&mut self, place: &str, what: String) -> Result<(), PrepareError> {
        match self.identifiers.insert(what.clone(), place.into()) {
            // Allow a duplicate within one LUN, whose configured designator may equal its stored designator.
            Some(first) if first != place => {
                Err(PrepareError::SameIdentity { first, second: place.into(), what })
            }
            _ => Ok(()),
        }
    }
}

fn describe(naa: Naa) -> String {
    format!("NAA designator {naa}")
}

fn same_image(first: Option<String>, second: &str, path: &Path) -> Result<(), PrepareError> {
    match first {
        None => Ok(()),
        Some(first) => Err(PrepareError::SameImage { path: path.into(), first, second: second.into() }),
    }
}
