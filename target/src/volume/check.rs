//! A dry run of opening LUNs, which creates and changes nothing. Images are locked for its duration.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use super::backing::refuse_changed;
use super::designator;
use super::error::PrepareError;
use super::images::{self, ImageError, OpenImage};
use super::seen::Seen;
use super::source::Source;
use super::{nbd, renamed, sector_size, swapped};
use crate::backend::file::{HostFileError, ParentFolders};
use crate::settings::ceph;
use crate::settings::control_socket::{self, ControlError};
use crate::settings::lun::LunSettings;
use crate::settings::model::{LunSource, ServeSpec, TargetSpec};
use crate::settings::paths::{absolute, folder_of, is_nbd, is_rbd};
use crate::settings::spec::{LunSpec, Serial};
use crate::store::lun_folder::aside_of;
use crate::store::snapshots::{Catalog, file_of};
use crate::store::{LunFolder, StateLocation, stat};

/// Checks that `spec` could be served, and returns all errors. Errors of optional LUNs go to `notes` instead.
pub(crate) fn check(spec: &ServeSpec, notes: &mut Vec<String>) -> Result<(), Vec<PrepareError>> {
    let parents = match ParentFolders::new(&spec.parent_dirs) {
        Ok(parents) => parents,
        Err(error) => return Err(vec![PrepareError::ParentFolder(error)]),
    };
    spec.images().filter_map(|lun| lun.from.as_ref()).for_each(|golden| parents.allow_golden(golden));
    let images = spec.targets.iter().flat_map(sources).filter_map(|(target, number, source)| match source {
        LunSource::Image(lun) => Some((place_of(target, number), lun)),
        LunSource::SameAs(_) => None,
    });
    let mut errors = Vec::new();
    for (lun, error) in check_images(images, &spec.state, &parents, Seen::default()) {
        if lun.optional {
            notes.push(format!("an optional LUN would not be served: {error}"));
        } else {
            errors.push(error);
        }
    }
    let mut used = BTreeSet::new();
    for (target, number, source) in spec.targets.iter().flat_map(sources) {
        let LunSource::SameAs(address) = source else { continue };
        let origin = spec.targets.iter().find(|other| other.name.as_ref() == Some(&address.target));
        let image = origin.and_then(|origin| origin.luns.get(&address.number));
        let found =
            matches!(image, Some(LunSource::Image(_))) && target.name.as_ref() != Some(&address.target);
        if !found || !used.insert((&target.name, &address.target, address.number)) {
            errors.push(PrepareError::SameAs { place: place_of(target, number), named: address.clone() });
        }
    }
    errors.extend(check_control(spec).err());
    if errors.is_empty() { Ok(()) } else { Err(errors) }
}

/// A dry run of opening `images`, which are pairs of LUN name and settings. `seen` holds the identifiers that
/// other LUNs already use.
pub(crate) fn check_images<'a>(
    images: impl IntoIterator<Item = (String, &'a LunSettings)>,
    state: &StateLocation,
    parents: &Arc<ParentFolders>,
    mut seen: Seen,
) -> Vec<(&'a LunSettings, PrepareError)> {
    let (mut open, mut errors) = (Vec::new(), Vec::new());
    for (place, lun) in images {
        match check_lun(lun, (state, parents), &place, &mut seen) {
            Ok(image) => open.push(image),
            Err(error) => errors.push((lun, error)),
        }
    }
    errors
}

/// Checks one LUN. The returned images hold the same file locks that serving the LUN would take.
pub(super) fn check_lun(
    settings: &LunSettings,
    (state, parents): (&StateLocation, &Arc<ParentFolders>),
    place: &str,
    seen: &mut Seen,
) -> Result<(Option<OpenImage>, Option<Source>), PrepareError> {
    let (lun, golden) = (&sector_size::of_new(settings, state), settings.golden());
    let serial = lun.serial.as_ref().map(Serial::as_str);
    if is_rbd(&lun.path) {
        ceph::image_of(lun)?;
        seen.new_image(place, &lun.path)?;
        return seen.identity(place, &settings.identity, serial).map(|()| (None, None));
    }
    if is_nbd(&lun.path) {
        return nbd::check(settings, state, place, seen).map(|()| (None, None));
    }
    state.check(&lun.path)?;
    refuse_to_replace(settings, state)?;
    designator::refuse_fenced(settings, state, false)?;
    golden.iter().for_each(|golden| parents.allow_golden(&golden.path));
    if !lun.path.exists() {
        let locked = match golden {
            Some(golden) => (None, golden.check(lun, parents)?),
            None => (images::check(lun, None, parents)?, None),
        };
        seen.new_image(place, &lun.path)?;
        seen.identity(place, &settings.identity, serial)?;
        return Ok(locked);
    }
    let access = images::access_of(lun);
    seen.image(place, &lun.path)?;
    swapped::refuse(&lun.path, state, access)?;
    if !lun.read_only {
        renamed::refuse(&lun.path, state)?;
    }
    let before = LunFolder::peek_image(state, &lun.path, access)?;
    let lun = &sector_size::resolve(lun, before.as_ref(), state, access)?;
    let image = images::check(lun, before.as_ref(), parents)?;
    if let Some(image) = &image {
        sector_size::check_physical(settings, image.disk.geometry())?;
        refuse_changed((&image.file, image.format, &*image.disk), parents).map_err(ImageError::from)?;
        let lun = LunSpec { format: Some(image.format), ..lun.clone() };
        images::admit(&lun, &image.file, &mut seen.dependents, settings.break_children)?;
        if lun.read_only {
            images::verify(image, parents)?;
        }
    }
    let kept = LunFolder::peek(state, &lun.path, access)?;
    if let Some(kept) = &kept {
        seen.naa(place, kept.naa)?;
    }
    seen.identity(place, &settings.identity, serial.or(kept.as_ref().map(|kept| &*kept.serial)))?;
    Ok((image, None))
}

/// Refuses to recreate a previously served image. Initiators would mistake the empty disk for the old one,
/// and their writes would be lost when the real image returns.
pub(super) fn refuse_to_replace(lun: &LunSettings, state: &StateLocation) -> Result<(), PrepareError> {
    if lun.size.is_none() && lun.from.is_none() || lun.path.exists() {
        return Ok(());
    }
    let catalog = Catalog::load(&lun.path)?.unwrap_or_default();
    if let Some(snapshot) = catalog
        .snapshots
        .iter()
        .map(|entry| file_of(&lun.path, &entry.name))
        .find(|file| stat::exists(file).unwrap_or(true))
    {
        let source = io::Error::other(format!(
            "is missing, and a new disk would take over its snapshots, such as {}. Restore it, or delete {}",
            snapshot.display(),
            Catalog::path(&lun.path).display()
        ));
        return Err(ImageError::from(HostFileError::Io { path: lun.path.clone(), source }).into());
    }
    match LunFolder::of_missing(state, &lun.path)? {
        Some(folder) => {
            let (image, aside) = (lun.path.clone(), aside_of(&folder));
            Err(PrepareError::Vanished { image, folder, aside })
        }
        None => Ok(()),
    }
}

/// Checks the control socket's path. Its directory may be missing if the server creates it at startup as a
/// state directory, or if it is below /run, where the service manager creates it.
fn check_control(spec: &ServeSpec) -> Result<(), PrepareError> {
    let states = spec.targets.iter().flat_map(sources).filter_map(|(.., source)| match source {
        LunSource::Image(lun) => Some(absolute(&spec.state.folder_of(&absolute(&lun.path)))),
        LunSource::SameAs(_) => None,
    });
    let states: Vec<PathBuf> = states.collect();
    let Some(path) = spec.control_path(states.first().map(PathBuf::as_path)) else { return Ok(()) };
    let folder = folder_of(&path);
    let comes = folder.starts_with("/run") || states.iter().any(|state| state.starts_with(folder));
    match control_socket::check(&path) {
        Err(ControlError::NoFolder(_)) if comes => Ok(()),
        checked => Ok(checked.map(drop)?),
    }
}

pub(super) fn sources(target: &TargetSpec) -> impl Iterator<Item = (&TargetSpec, u16, &LunSource)> {
    target.luns.iter().map(move |(number, source)| (target, *number, source))
}

pub(super) fn place_of(target: &TargetSpec, number: u16) -> String {
    match &target.name {
        Some(name) => format!("LUN {number} of {name}"),
        None => format!("LUN {number}"),
    }
}
