//! The first step of opening a LUN: locks the disk and reads what the [rules](crate::volume::rules) need.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::Context;
use super::duplicates::Seen;
use crate::backend::file::host_file::mark::{self, Mark};
use crate::backend::file::{HostFile, HostFileError, bounded};
use crate::image::Access;
use crate::settings::lun::LunSettings;
use crate::settings::paths::{folder_of, real_name, state_name};
use crate::store::identity_lock::{IdentityLock, Key};
use crate::store::lun_folder::relocation::{left_behind, whereabouts};
use crate::store::lun_folder::{StoredState, aside_places, beside, is_same, stands_alone};
use crate::store::{LunFolder, StateLocation, StoreError};
use crate::volume::error::PrepareError;
use crate::volume::images::{self, ImageError};
use crate::volume::rules::{Found, State, Trace, Twin, index, mount_points};

/// Keeps what was inspected from changing.
#[derive(Default)]
pub(super) struct Locks {
    /// `None` if the image is missing.
    pub(super) file: Option<Arc<HostFile>>,
    pub(super) identity: Vec<IdentityLock>,
}

/// Inspects the disk of a LUN that is not served yet. `seen` has the server's other LUNs.
pub(super) fn lun(
    settings: &LunSettings,
    state: &StateLocation,
    seen: &Seen,
    reuses_name: bool,
) -> Result<(Found, Locks), PrepareError> {
    let path = &settings.path;
    let access = images::access_of(&settings.image());
    if access == Access::ReadWrite || !path.is_file() {
        state.check(path)?;
    }
    let failed = |source| ImageError::from(HostFileError::Io { path: path.clone(), source });
    let is_created = settings.size.is_some() || settings.from.is_some();
    let is_released = reuses_name && is_created && left_behind(state, path)?.is_some();
    let gone = if is_released { None } else { whereabouts(state, path)? };
    if gone.is_some() || !path.try_exists().map_err(failed)? {
        let trace = match gone {
            None if is_created => trace_of_missing(path, state)?,
            gone => gone.map(Trace::Gone),
        };
        let found =
            Found { name: real_name(path), state: State::None, has_registrations: false, trace, twin: None };
        return Ok((found, Locks::default()));
    }
    // Until the image is locked, another server can add a fence.
    let file = images::open_host_file(&settings.image(), access).map_err(ImageError::from)?;
    let mut found = disk(path, state, access)?;
    let mut locks =
        Locks { file: Some(images::still_named(file).map_err(ImageError::from)?), ..Locks::default() };
    if let State::Stored(stored) = &found.state {
        let elsewhere = lock_identity(settings, &found.name, stored, &mut locks.identity);
        found.twin = seen.twin(stored.identity.naa).or(elsewhere);
    }
    Ok((found, locks))
}

/// Reads the state of the existing disk at `path`, or looks for traces of state that it has left behind.
pub(super) fn disk(path: &Path, location: &StateLocation, access: Access) -> Result<Found, PrepareError> {
    let state = match LunFolder::inspect(location, path, access) {
        Ok(stored) => stored.map_or(State::None, |it| State::Stored(Box::new(it))),
        Err(StoreError::Away { folder, .. }) => State::Missing(folder),
        Err(StoreError::Outdated { folder, .. }) => State::Outdated(folder),
        Err(StoreError::Rival { link, folder }) => State::Rival { link, folder },
        Err(error) => return Err(error.into()),
    };
    let (name, gone) = (state_name(path), whereabouts(location, path)?);
    let trace = match &state {
        _ if gone.is_some() => gone.map(Trace::Gone),
        _ if access == Access::ReadOnly => None,
        State::Stored(stored) if !stored.is_reader => trace_of_swapped(&name, stored, location),
        State::None | State::Stored(_) => trace_of(&name, location),
        _ => None,
    };
    Ok(Found { name, state, has_registrations: false, trace, twin: None })
}

/// Inspects the image that a served LUN is about to write.
pub(super) fn medium(path: &Path, context: &Context) -> Result<Found, PrepareError> {
    let found = disk(path, &context.state, Access::ReadWrite)?;
    let has_registrations = matches!(&found.state, State::Stored(stored) 
        if stored.has_registrations() || context.server.as_ref().is_some_and(|server| server.has_registrations(&stored.identity.naa.to_bytes())));
    Ok(Found { has_registrations, ..found })
}

fn trace_of_missing(path: &Path, location: &StateLocation) -> Result<Option<Trace>, StoreError> {
    let name = real_name(path);
    if beside(&name).exists() {
        return Ok(None);
    }
    let unmounted = mount_points::unmounted(&name, location).map(Trace::UnmountedImage);
    Ok(unmounted.or(LunFolder::of_missing(location, &name)?.map(Trace::StateOnly)))
}

/// Follows the mark of a disk that has no state. It may lead to storage that fails or hangs.
pub(in crate::volume) fn trace_of(name: &Path, location: &StateLocation) -> Option<Trace> {
    let location = location.clone();
    let follow = move |name: &Path| -> io::Result<_> {
        let marked = if name.is_file() { mark::read(name)? } else { None };
        let trace = match marked.as_ref().and_then(|mark| follow_mark(name, mark, &location)) {
            None => index::trace(name, &location)?,
            trace => trace,
        };
        Ok(trace.or_else(|| dead_end(name, &marked?)))
    };
    bounded::call(name, follow).flatten().unwrap_or_else(|error| {
        tracing::warn!(image = %name.display(), %error, "cannot check whether it has had other state");
        None
    })
}

fn follow_mark(name: &Path, mark: &Mark, location: &StateLocation) -> Option<Trace> {
    // The image's directory may have been renamed too.
    let former_names = [mark.path.clone(), folder_of(name).join(mark.path.file_name()?)];
    let starts = former_names.iter().flat_map(|it| [beside(it), location.folder_of(it)]);
    let places = starts.flat_map(|start| [start.clone()].into_iter().chain(aside_places(&start, mark.naa)));
    let mut states = places.filter_map(|place| StoredState::at(&place));
    let state = states.find(|it| it.identity.naa == mark.naa);
    let state = state.or_else(|| LunFolder::with_designator(location, mark.naa))?;
    // What was set aside is older than the state that a container cannot see.
    if stands_alone(name) && state.folder.file_name()?.to_string_lossy().starts_with("old-") {
        return None;
    }
    let original = Path::new(&state.identity.image);
    let is_copy = mark.is_copy && original.exists() && !is_same(original, name);
    Some(Trace::Marked { is_copy, has_registrations: state.has_registrations(), state: Box::new(state) })
}

/// Judges a `mark` that leads to no state. That may have been deleted, or may only be out of sight.
fn dead_end(name: &Path, mark: &Mark) -> Option<Trace> {
    if !mark.is_copy && (mark.is_elsewhere || stands_alone(name)) {
        return Some(Trace::Hidden((!mark.is_elsewhere).then(|| beside(&mark.path))));
    }
    if mark.path == name {
        tracing::warn!(image = %name.display(), "its state is gone, so it gets a new identity and no reservations");
    }
    None
}

/// Warns if the file at `name` was last served with other state. State in `--state` stays behind when its image
/// is deleted, so there the file's mark is followed too.
fn trace_of_swapped(name: &Path, stored: &StoredState, location: &StateLocation) -> Option<Trace> {
    let mark = mark::read(name).ok()?.filter(|mark| !mark.is_copy && mark.naa != stored.identity.naa)?;
    tracing::warn!(
        image = %name.display(),
        "it was last served as {}, and takes over the identity and reservations in {}",
        mark.path.display(), stored.folder.display()
    );
    let is_left_over = !is_same(&stored.folder, &beside(name));
    is_left_over.then(|| trace_of(name, location))?.filter(|it| matches!(it, Trace::Marked { .. }))
}

/// Takes the locks through which the user's other servers see this identity, and reports a conflict.
fn lock_identity(
    settings: &LunSettings,
    name: &Path,
    stored: &StoredState,
    locks: &mut Vec<IdentityLock>,
) -> Option<Twin> {
    let naa = stored.identity.naa;
    let is_writable = !settings.read_only;
    let mut take =
        |key, is_exclusive| IdentityLock::take(key, is_exclusive).map(|it| locks.push(it)).is_some();
    // A read-only LUN or a copy has merely copied the marker of a restore.
    if !take(Key::Lun(naa), stored.is_restored && is_writable && stored.original.is_none()) {
        return Some(Twin::Restored);
    }
    if let Some(original) = &stored.original
        && (!take(Key::Copies(naa, original), false) || is_served(original, stored))
    {
        return Some(Twin::Original(original.clone()));
    }
    let copies = Key::Copies(naa, name);
    if is_writable && !take(copies, true) && copies.is_shared_elsewhere() {
        return Some(Twin::Copy);
    }
    let may_have_siblings = stored.original.is_some() || Path::new(&stored.identity.image) != name;
    if is_writable
        && may_have_siblings
        && settings.identity.naa.is_none()
        && Key::Lun(naa).is_held_elsewhere()
    {
        tracing::warn!(
            image = %name.display(),
            "another server has a disk with the same identity, so an initiator must not use both; `image state reset` gives it a new one"
        );
    }
    None
}

/// Whether any server has `original` open with the identity of `copy`.
fn is_served(original: &Path, copy: &StoredState) -> bool {
    StoredState::at(&beside(original)).is_some_and(|it| {
        it.identity.naa == copy.identity.naa
            && Path::new(&it.identity.image) == original
            && LunFolder::is_in_use(&it.folder)
    })
}
