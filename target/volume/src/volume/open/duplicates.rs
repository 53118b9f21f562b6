//! Rejects LUNs that share an image, a designator or a serial number.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::device::{ChosenIdentity, Properties};
use crate::image::Format;
use crate::settings::lun::LunSettings;
use crate::settings::paths::real_name;
use crate::store::Naa;
use crate::volume::error::PrepareError;
use crate::volume::lun::{PreparedLun, describe};
use crate::volume::rules::Twin;
use crate::volume::rules::dependents::Dependents;

/// The images and identifiers in use, each with its LUN's name.
#[derive(Default)]
pub struct Seen {
    /// These are searched rather than copied into the maps, which would cost more than a new LUN's few lookups.
    served: Vec<(String, Arc<PreparedLun>)>,
    /// Also whether the LUN [may share](LunSettings::may_share_image) the image.
    images: BTreeMap<(u64, u64), (String, bool)>,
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
                self.images.insert(key, (place.clone(), lun.may_share_image()));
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
    pub fn of(served: Vec<(String, Arc<PreparedLun>)>) -> Self {
        let mut dependents = Dependents::default();
        let raw = served.iter().filter_map(|(_, lun)| {
            let image = lun.image();
            (image.format == Format::Raw && image.file.is_some()).then(|| image.spec.path.clone().into())
        });
        dependents.raw_luns = raw.collect();
        Self { served, dependents, ..Self::default() }
    }

    /// Marks the image of a LUN as in use. Returns whether another LUN shares it.
    pub(crate) fn image(&mut self, place: &str, lun: &LunSettings) -> Result<bool, PrepareError> {
        // If the file was removed meanwhile, opening it reports the error.
        let Ok(metadata) = lun.path.metadata() else { return Ok(false) };
        self.add_image((metadata.dev(), metadata.ino()), place, &lun.path, lun.may_share_image())
    }

    fn add_image(
        &mut self,
        key: (u64, u64),
        place: &str,
        path: &Path,
        may_share: bool,
    ) -> Result<bool, PrepareError> {
        let served = self.served.iter().find(|(_, lun)| lun.key() == Some(key));
        let served = served.map(|(first, lun)| (first.clone(), lun.may_share_image()));
        let is_served = served.is_some();
        match self.images.insert(key, (place.into(), may_share)).or(served) {
            Some((_, true)) if may_share => Ok(true),
            Some((lun, _)) if is_served => Err(PrepareError::ServedImage { path: path.into(), lun }),
            first => same_image(first.map(|(first, _)| first), place, path).map(|()| false),
        }
    }

    /// Marks the image and the identifiers of an open `lun` as in use.
    pub fn lun(&mut self, place: &str, lun: &PreparedLun) -> Result<(), PrepareError> {
        if let Some(key) = lun.key() {
            self.add_image(key, place, &lun.path, lun.may_share_image())?;
        }
        self.naa(place, lun.naa)?;
        self.properties(place, &lun.properties())
    }

    pub(crate) fn new_image(&mut self, place: &str, path: &Path) -> Result<(), PrepareError> {
        same_image(self.new_images.insert(real_name(path), place.into()), place, path)
    }

    /// The LUN that has the designator `naa`.
    pub(crate) fn twin(&self, naa: Naa) -> Option<Twin> {
        let place = self.owner(&describe(naa))?.clone();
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

    /// The LUN that has the identifier `what`.
    fn owner(&self, what: &str) -> Option<&String> {
        let served = || self.served.iter().find(|(_, lun)| lun.has_identifier(what));
        self.identifiers.get(what).or_else(|| Some(&served()?.0))
    }

    fn identifier(&mut self, place: &str, what: String) -> Result<(), PrepareError> {
        // Allow a duplicate within one LUN, whose configured designator may equal its stored designator.
        let first = self.owner(&what).filter(|first| *first != place).cloned();
        self.identifiers.insert(what.clone(), place.into());
        first.map_or(Ok(()), |first| Err(PrepareError::SameIdentity { first, second: place.into(), what }))
    }
}

fn same_image(first: Option<String>, second: &str, path: &Path) -> Result<(), PrepareError> {
    match first {
        None => Ok(()),
        Some(first) => Err(PrepareError::SameImage { path: path.into(), first, second: second.into() }),
    }
}
