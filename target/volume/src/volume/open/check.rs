//! A dry run of opening LUNs, which creates and changes nothing. Images are locked for its duration.

use std::path::PathBuf;
use std::sync::Arc;

use lunkeep_common::name::IscsiName;

use super::Opener;
use super::duplicates::Seen;
use super::inspect::Locks;
use super::start::Slot;
use super::{nbd, sector_size};
use crate::backend::file::ParentFolders;
use crate::settings::ceph;
use crate::settings::control_socket::{self, ControlError};
use crate::settings::lun::LunSettings;
use crate::settings::model::{LunSource, ServeSpec, TargetSpec};
use crate::settings::paths::{absolute, folder_of, is_nbd, is_rbd};
use crate::settings::spec::{LunSpec, Serial};
use crate::store::StateLocation;
use crate::store::lun_folder::beside;
use crate::store::lun_folder::relocation::is_arriving;
use crate::volume::error::{LunError, PrepareError};
use crate::volume::images::{self, ImageError};
use crate::volume::rules::backing::refuse_changed;
use crate::volume::source::Source;

/// Checks that `spec` could be served, and returns all errors. Errors of optional LUNs go to `notes` instead.
pub fn check(spec: &ServeSpec, notes: &mut Vec<String>) -> Result<(), Vec<LunError>> {
    let parents = parents_of(spec).map_err(|error| vec![error.into()])?;
    let images = images_of(spec).map(|(slot, lun)| (place_of(&spec.targets[slot.target], slot.number), lun));
    let mut errors = Vec::new();
    for (lun, error) in check_images(images, Opener::new(&spec.state, &parents, Seen::default())) {
        if lun.optional {
            notes.push(format!("an optional LUN would not be served: {error}"));
        } else {
            errors.push(error);
        }
    }
    let names: Vec<_> = spec.targets.iter().map(|target| target.name.clone()).collect();
    errors.extend(same_as_of(spec, &names).filter_map(Result::err).map(LunError::from));
    errors.extend(check_control(spec).err().map(LunError::from));
    if errors.is_empty() { Ok(()) } else { Err(errors) }
}

/// A dry run of opening `images`, which are pairs of LUN name and settings. The refusals
/// of all LUNs that are not optional form one error.
pub fn check_images<'a>(
    images: impl IntoIterator<Item = (String, &'a LunSettings)>,
    mut opener: Opener<'_>,
) -> Vec<(&'a LunSettings, LunError)> {
    let mut held = Vec::new();
    let mut errors: Vec<(&LunSettings, LunError)> = Vec::new();
    for (place, lun) in images {
        let first =
            errors.iter_mut().find(|(it, error)| !it.optional && matches!(error, LunError::Refused(_)));
        match (opener.check(lun, &place), first) {
            (Ok(locks), _) => held.push(locks),
            (Err(LunError::Refused(more)), Some((_, LunError::Refused(first)))) if !lun.optional => {
                first.extend(more)
            }
            (Err(error), _) => errors.push((lun, error)),
        }
    }
    errors
}

impl Opener<'_> {
    /// Checks one LUN. Returns the locks that serving it would take, and its golden image.
    pub(super) fn check(
        &mut self,
        settings: &LunSettings,
        place: &str,
    ) -> Result<(Locks, Option<Source>), LunError> {
        let lun = &sector_size::of_new(settings, self.state);
        let serial = lun.serial.as_ref().map(Serial::as_str);
        if is_rbd(&lun.path) {
            ceph::image_of(lun)?;
            self.seen.new_image(place, &lun.path)?;
            self.seen.identity(place, &settings.identity, serial)?;
            return Ok(Default::default());
        }
        if is_nbd(&lun.path) {
            nbd::check(settings, self.state, place, &mut self.seen)?;
            return Ok(Default::default());
        }
        // Opening the LUN first puts its files in place.
        if is_arriving(&lun.path) {
            return Ok(Default::default());
        }
        let (plan, locks) = self.plan(settings, place)?;
        let Some(file) = &locks.file else {
            return Ok((locks, self.check_new(settings, place, images::how_to_create)?));
        };
        let parents = &self.parents;
        settings.golden().iter().for_each(|golden| parents.allow_golden(&golden.path));
        let stored = plan.stored.as_deref();
        let lun = &sector_size::resolve(lun, stored);
        let image = images::check_file(lun, file.clone(), stored.and_then(|it| it.image.as_ref()), parents)?;
        sector_size::check_physical(settings, image.disk.geometry())?;
        refuse_changed((&image.file, image.format, &*image.disk), parents).map_err(ImageError::from)?;
        let lun = LunSpec { format: Some(image.format), ..lun.clone() };
        images::admit(&lun, &image.file, &mut self.seen.dependents, settings.break_children)?;
        if lun.read_only {
            images::verify(&image, parents)?;
        }
        match stored {
            Some(stored) => drop(self.reserve_identity(settings, place, &plan, &stored.identity)?),
            None => self.seen.identity(place, &settings.identity, serial)?,
        }
        Ok((locks, None))
    }

    /// Checks that a missing image can be created, with `check_empty` unless it is a clone. Returns its golden image.
    pub(super) fn check_new<T>(
        &mut self,
        settings: &LunSettings,
        place: &str,
        check_empty: fn(&LunSpec) -> Result<T, ImageError>,
    ) -> Result<Option<Source>, LunError> {
        let lun = &sector_size::of_new(settings, self.state);
        let source = match settings.golden() {
            Some(golden) => {
                self.parents.allow_golden(&golden.path);
                golden.check(lun, &self.parents)?
            }
            None => check_empty(lun).map(|_| None)?,
        };
        self.seen.new_image(place, &lun.path)?;
        self.seen.identity(place, &settings.identity, lun.serial.as_ref().map(Serial::as_str))?;
        Ok(source)
    }
}

/// Checks the control socket's path. Its directory may be missing if the server creates it at startup as a
/// state directory, or if it is below /run, where the service manager creates it.
fn check_control(spec: &ServeSpec) -> Result<(), PrepareError> {
    let states = spec.images().map(|lun| beside(&absolute(&lun.path)));
    let mut states: Vec<PathBuf> = states.collect();
    // A read-only LUN may get private state, which is always a good place.
    let first = states.first().filter(|_| spec.images().next().is_some_and(|lun| !lun.read_only));
    let Some(path) = spec.control_path(first.map(PathBuf::as_path)) else { return Ok(()) };
    if let StateLocation::Folder(state) = &spec.state {
        states.push(absolute(state));
    }
    let folder = folder_of(&path);
    let comes = folder.starts_with("/run") || states.iter().any(|state| state.starts_with(folder));
    match control_socket::check(&path) {
        Err(ControlError::NoFolder(_)) if comes => Ok(()),
        checked => Ok(checked.map(drop)?),
    }
}

/// The directories in which the LUNs of `spec` may have their parents.
pub(super) fn parents_of(spec: &ServeSpec) -> Result<Arc<ParentFolders>, PrepareError> {
    let parents = ParentFolders::new(&spec.parent_dirs).map_err(PrepareError::ParentFolder)?;
    spec.images().filter_map(|lun| lun.from.as_ref()).for_each(|golden| parents.allow_golden(golden));
    Ok(parents)
}

fn sources_of(spec: &ServeSpec) -> impl Iterator<Item = (Slot, &LunSource)> {
    let targets = spec.targets.iter().enumerate();
    targets.flat_map(|(target, own)| own.luns.iter().map(move |(&number, it)| (Slot { target, number }, it)))
}

pub(super) fn images_of(spec: &ServeSpec) -> impl Iterator<Item = (Slot, &LunSettings)> {
    sources_of(spec).filter_map(|(slot, source)| match source {
        LunSource::Image(lun) => Some((slot, lun)),
        LunSource::SameAs(_) => None,
    })
}

/// Pairs each `same_as` LUN with the LUN that has its image. `names` are those of the targets.
pub(super) fn same_as_of(
    spec: &ServeSpec,
    names: &[Option<IscsiName>],
) -> impl Iterator<Item = Result<(Slot, Slot), PrepareError>> {
    sources_of(spec).filter_map(move |(slot, source)| {
        let LunSource::SameAs(address) = source else { return None };
        let number = address.number;
        let origin = names.iter().position(|name| name.as_ref() == Some(&address.target));
        let origin =
            origin.filter(|&at| matches!(spec.targets[at].luns.get(&number), Some(LunSource::Image(_))));
        Some(origin.map(|target| (slot, Slot { target, number })).ok_or_else(|| PrepareError::SameAs {
            place: place_of(&spec.targets[slot.target], slot.number),
            named: address.clone(),
        }))
    })
}

pub(super) fn place_of(target: &TargetSpec, number: u16) -> String {
    match &target.name {
        Some(name) => format!("LUN {number} of {name}"),
        None => format!("LUN {number}"),
    }
}
