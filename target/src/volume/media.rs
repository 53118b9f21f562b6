//! Changes to the image of a served LUN: grow, snapshot, reset and media change.
//!
//! Each runs with I/O drained ([`SwappableDisk::exchange`](crate::backend::SwappableDisk::exchange)): the
//! disk is flushed and closed, its file is changed as by the offline tools, and it is reopened. On failure
//! the previous image is served again.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::child::{self, Current, NotReplaced};
use super::dependents::Dependents;
use super::images::{self, ImageError, OpenImage};
use super::lun::{LunImage, PreparedLun};
use super::recovery::recover;
use crate::backend::file::{HostEnvironment, HostFile, ParentFolders};
use crate::backend::{ExchangeError, Exchanged};
use crate::image::chain::{self, Member};
use crate::image::{Access, BlockFile, Disk, Environment, Format};
use crate::server::ServerHandle;
use crate::settings::spec::LunSpec;
use crate::store::{LunFolder, StateLocation};

/// How long a change waits for I/O to drain. New I/O is held meanwhile.
const PATIENCE: Duration = Duration::from_secs(10);

/// Returns the LUN's image and file, or an error if it is read-only or closed.
pub(crate) fn writable(lun: &PreparedLun) -> Result<(LunImage, Arc<HostFile>), String> {
    let image = lun.image().clone();
    if lun.disk.geometry().read_only {
        return Err(format!("{} is served read-only", image.spec.path.display()));
    }
    let file = image.file.clone().ok_or_else(|| format!("{} is closed", image.spec.path.display()))?;
    Ok((image, file))
}

/// Checks that the image's path still names `file`, before another file replaces it.
pub(crate) fn named(image: &LunImage, file: &HostFile) -> Result<(), String> {
    let path = &image.spec.path;
    if file.is_at(path) {
        return Ok(());
    }
    Err(format!(
        "{} was moved, replaced or removed while being served; nothing was changed. Move it back. If the initiators' \
         data is in an unlinked file, copy it from the LUN with `lunkeep-initiator copy` before the server stops",
        path.display()
    ))
}

fn text<E: std::fmt::Display>(error: ExchangeError<E>) -> String {
    error.to_string()
}

/// Exchanges the disk of a LUN by `work`, which must flush it. A first flush, while commands still run,
/// shortens the pause.
pub(crate) fn exchange<T>(
    lun: &PreparedLun,
    work: impl FnOnce(Arc<dyn Disk>) -> Exchanged<T, String>,
) -> Result<T, String> {
    // A failure recurs in `work`, which reports it.
    drop(lun.disk.flush());
    lun.disk.exchange(PATIENCE, work).map_err(text)
}

/// Reopens a disk that was closed for a change.
pub(crate) struct WayBack<'a> {
    pub(crate) image: &'a LunImage,
    pub(crate) file: &'a Arc<HostFile>,
    pub(crate) parents: &'a Arc<ParentFolders>,
}

impl WayBack<'_> {
    /// Checks that the disk could be reopened: an open disk still reads a parent that was moved or deleted,
    /// but would not find it again. Returns the parents, which are locked against writers while held.
    fn check(&self) -> Result<Vec<Member>, String> {
        let path = self.image.spec.path.display();
        let lineage = self.parents.lineage(self.file).map_err(|error| format!("{path}: {error}"))?;
        let content: Arc<dyn BlockFile> = self.file.clone();
        let (ancestors, broken) = chain::ancestors(self.image.format, &content, &lineage);
        broken.map_or(Ok(ancestors), |error| Err(format!("{path}: {error}; nothing was changed")))
    }

    pub(crate) fn open(&self) -> Result<Arc<dyn Disk>, String> {
        let path = self.image.spec.path.display();
        // A failed snapshot may have downgraded the lock to shared.
        self.file.own().map_err(|error| format!("{path}: {error}"))?;
        let open = images::open_file(&self.image.spec, self.file.clone(), Access::ReadWrite, self.parents);
        open.map(|open| open.disk).map_err(|error| error.to_string())
    }

    /// Flushes and closes the disk. Returns its parents, to be held until it is reopened. The error carries
    /// the disk to keep serving, if there is one.
    pub(crate) fn leave<T>(&self, disk: Arc<dyn Disk>) -> Result<Vec<Member>, Exchanged<T, String>> {
        let parents = match disk.flush().map_err(|error| error.to_string()).and_then(|()| self.check()) {
            Ok(parents) => parents,
            Err(error) => return Err((Some(disk), Err(error))),
        };
        let closed = disk.close();
        drop(disk);
        match closed {
            Ok(()) => Ok(parents),
            Err(error) => Err(self.after(error.to_string())),
        }
    }

    /// Reopens the disk after a failed change.
    pub(crate) fn after<T>(&self, error: String) -> Exchanged<T, String> {
        match self.open() {
            Ok(disk) => (Some(disk), Err(error)),
            Err(after) => (None, Err(format!("{error}; it is no longer served: {after}"))),
        }
    }
}

/// Grows the image to `size` bytes.
///
/// # Errors
/// Fails if the image cannot be drained, resized or reopened. It is then served with its old size, unless the
/// message says otherwise.
pub(crate) fn grow(lun: &PreparedLun, parents: &Arc<ParentFolders>, size: u64) -> Result<(), String> {
    let (image, file) = writable(lun)?;
    let way_back = WayBack { image: &image, file: &file, parents };
    let content: Arc<dyn BlockFile> = file.clone();
    let environment: Arc<dyn Environment> = Arc::new(HostEnvironment);
    let work = |disk: Arc<dyn Disk>| {
        let _parents = match way_back.leave(disk) {
            Ok(parents) => parents,
            Err(given_up) => return given_up,
        };
        if let Err(error) = image.format.resize(&content, size, &environment) {
            return way_back.after(error.to_string());
        }
        match way_back.open() {
            Ok(disk) => (Some(disk), Ok(())),
            Err(error) => (None, Err(format!("it is no longer served: {error}"))),
        }
    };
    let grown = exchange(lun, work);
    // Even a failed resize may have changed the file's length.
    lun.keep_image();
    grown
}

/// Checks that a LUN can be snapshotted, and returns the snapshot's path.
///
/// # Errors
/// Fails if the image is read-only or cannot have a child, or the name is invalid or taken.
pub(crate) fn may_snapshot(lun: &PreparedLun, name: Option<&str>) -> Result<PathBuf, String> {
    let (image, _) = writable(lun)?;
    let path = &image.spec.path;
    child::may_have_child(path, image.format, lun.disk.chain_depth())?;
    child::snapshot_path(path, name)
}

/// Opens the file that has taken the place of a served image.
pub(crate) type Open<'a> = &'a dyn Fn(Arc<HostFile>, u64) -> Result<OpenImage, String>;

/// Closes the image, has `change` put another file in its place, and serves that.
pub(crate) fn replace(
    lun: &PreparedLun,
    parents: &Arc<ParentFolders>,
    change: impl FnOnce(Current<'_>, Open<'_>) -> Result<OpenImage, NotReplaced>,
) -> Result<(), String> {
    let (image, file) = writable(lun)?;
    named(&image, &file)?;
    let way_back = WayBack { image: &image, file: &file, parents };
    let open = |new, _| {
        images::open_file(&image.spec, new, Access::ReadWrite, parents).map_err(|error| error.to_string())
    };
    let work = |disk: Arc<dyn Disk>| {
        let _parents = match way_back.leave(disk) {
            Ok(parents) => parents,
            Err(given_up) => return given_up,
        };
        match change(Current { path: &image.spec.path, format: image.format, file: &file, parents }, &open) {
            Ok(new) => (Some(new.disk), Ok(new.file)),
            Err(NotReplaced { message, restored: true }) => way_back.after(message),
            Err(NotReplaced { message, .. }) => (None, Err(format!("{message}; it is no longer served"))),
        }
    };
    let new = exchange(lun, work)?;
    lun.image().file = Some(new);
    lun.keep_image();
    Ok(())
}

/// Whether the image of a LUN is a differencing disk.
pub(crate) fn is_child(lun: &PreparedLun) -> bool {
    lun.disk.chain_depth() > 1
}

/// Checks that the LUN's image can be reopened with `spec`, as far as possible while it is in use.
///
/// # Errors
/// Fails if the image or a parent has moved, or its format or block size contradicts `spec`.
pub(crate) fn may_reopen(
    lun: &PreparedLun,
    parents: &Arc<ParentFolders>,
    spec: &LunSpec,
) -> Result<(), String> {
    let image = lun.image().clone();
    let Some(file) = &image.file else { return Ok(()) };
    let (path, geometry) = (&image.spec.path, lun.disk.geometry());
    if !geometry.read_only {
        named(&image, file)?;
    }
    WayBack { image: &image, file, parents }.check()?;
    let format = spec.format.unwrap_or(image.format);
    if !format.may_be_in(&**file).map_err(|error| format!("{}: {error}", path.display()))? {
        return Err(format!("{} is a {} image, not {format}", path.display(), image.format));
    }
    match spec.logical_block {
        // A raw image takes any block size.
        Some(wanted)
            if format == image.format && format != Format::Raw && wanted != geometry.logical_block =>
        {
            let found = geometry.logical_block;
            Err(ImageError::OtherBlockSize { path: path.clone(), found, wanted }.to_string())
        }
        _ => Ok(()),
    }
}

/// Locates the reservation state that an image has as a LUN of its own.
pub(crate) struct Fences {
    pub(crate) state: StateLocation,
    pub(crate) server: ServerHandle,
}

impl Fences {
    /// Checks that no initiator fenced from the image in `spec` could write to it as the medium of `lun`.
    /// Call with the image locked, so that no registration can be added.
    fn check(&self, lun: &PreparedLun, spec: &LunSpec) -> Result<(), String> {
        // The reservations of the LUN's own image are in force.
        if spec.read_only || spec.path == lun.path {
            return Ok(());
        }
        let kept = LunFolder::peek_reservations(&self.state, &spec.path);
        let Some((naa, record)) = kept.map_err(|error| error.to_string())? else { return Ok(()) };
        if record.registrations.is_empty() && !self.server.has_registrations(&naa.to_bytes()) {
            return Ok(());
        }
        Err(format!(
            "{} has registrations as a separate LUN, and fenced initiators could write to it here: serve it with `lun \
             add`, which enforces its reservations, or insert it with `--read-only`",
            spec.path.display()
        ))
    }
}

/// A medium that is ready to be loaded.
pub(crate) enum Loadable {
    /// The current image, unchanged.
    Same,
    /// The current image, to be reopened with other options.
    Again(LunSpec),
    /// Another image, already open.
    Other(LunSpec, OpenImage),
}

/// Finds the medium to load: `wanted`, or else the ejected image.
///
/// # Errors
/// Fails if the image cannot be opened, was replaced, or has registrations of its own. Nothing is changed.
pub(crate) fn find(
    lun: &PreparedLun,
    parents: &Arc<ParentFolders>,
    wanted: Option<LunSpec>,
    fences: &Fences,
) -> Result<Loadable, String> {
    let LunImage { spec: now, file, .. } = lun.image().clone();
    let is_there = file.is_none_or(|file| file.is_at(&now.path));
    let Some(wanted) = wanted else {
        return if is_there { Ok(Loadable::Same) } else { Err(replaced(&now.path)) };
    };
    let path = wanted.path.canonicalize().map_err(|error| format!("{}: {error}", wanted.path.display()))?;
    // A LUN that was opened read-only does not persist its reservations.
    let read_only = wanted.read_only || !lun.folder.counts();
    if path != now.path {
        return open_other(lun, parents, LunSpec { path, read_only, ..wanted }, fences);
    }
    // The same image keeps its options unless they are overridden.
    let format = wanted.format.or(now.format.filter(|_| is_there));
    let logical_block = wanted.logical_block.or(now.logical_block);
    let spec = LunSpec { format, logical_block, read_only, ..now.clone() };
    if !is_there {
        open_other(lun, parents, spec, fences)
    } else if spec == now {
        Ok(Loadable::Same)
    } else {
        may_reopen(lun, parents, &spec)?;
        fences.check(lun, &spec)?;
        Ok(Loadable::Again(spec))
    }
}

/// Loads a medium returned by [`find`].
///
/// # Errors
/// Fails if the disk cannot be exchanged. The old medium stays, unless the message says otherwise.
pub(crate) fn load(lun: &PreparedLun, parents: &Arc<ParentFolders>, found: Loadable) -> Result<(), String> {
    match found {
        Loadable::Same => Ok(()),
        Loadable::Again(spec) => reopen(lun, parents, spec),
        Loadable::Other(spec, open) => insert(lun, spec, open),
    }
}

fn replaced(path: &Path) -> String {
    format!(
        "{} was replaced or removed since it was inserted: give its path to insert the current file. The initiators' \
         earlier data is in an unlinked file, which they get if they load the medium themselves",
        path.display()
    )
}

/// Reopens the current image with `spec`.
///
/// # Errors
/// As [`load`].
fn reopen(lun: &PreparedLun, parents: &Arc<ParentFolders>, spec: LunSpec) -> Result<(), String> {
    let before = lun.image().spec.clone();
    let open = |spec: &LunSpec| {
        images::open_admitted(spec, None, parents, &mut Dependents::default(), false)
            .map_err(|error| error.to_string())
    };
    let work = |disk: Arc<dyn Disk>| {
        let closed = disk.close().map_err(|error| error.to_string());
        drop(disk);
        // Release the lock, whose mode matches the old access.
        let file = lun.image().file.take();
        drop(file);
        match closed.and_then(|()| open(&spec)) {
            Ok(new) => (Some(new.disk), Ok((new.format, new.file))),
            Err(error) => match open(&before) {
                Ok(old) => {
                    lun.image().file = Some(old.file);
                    (Some(old.disk), Err(error))
                }
                Err(after) => (None, Err(format!("{error}; it is no longer served: {after}"))),
            },
        }
    };
    let (format, file) = lun.disk.exchange(PATIENCE, work).map_err(text)?;
    lun.set_image(LunImage { spec: LunSpec { format: Some(format), ..spec }, format, file: Some(file) });
    lun.keep_image();
    Ok(())
}

/// Opens the image in `spec` to replace the current one.
fn open_other(
    lun: &PreparedLun,
    parents: &Arc<ParentFolders>,
    spec: LunSpec,
    fences: &Fences,
) -> Result<Loadable, String> {
    let (access, path) = (images::access_of(&spec), &spec.path);
    recover(path, parents).map_err(|error| error.to_string())?;
    let file = Arc::new(HostFile::open(path, access).map_err(|error| error.to_string())?);
    fences.check(lun, &spec)?;
    // Only the recorded format is needed: the LUN has its own state.
    let before = LunFolder::peek_image(&fences.state, path, Access::ReadOnly);
    let before = before.map_err(|error| error.to_string())?;
    let open = images::as_before(&spec, before.as_ref(), &file).and_then(|spec| {
        images::admit(&spec, &file, &mut Dependents::default(), false)?;
        images::open_file(&spec, file, access, parents)
    });
    let open = open.map_err(|error| error.to_string())?;
    Ok(Loadable::Other(LunSpec { format: Some(open.format), ..spec }, open))
}

/// Replaces the current image with `open`.
///
/// # Errors
/// Fails if I/O does not drain; the old image then stays.
fn insert(lun: &PreparedLun, spec: LunSpec, open: OpenImage) -> Result<(), String> {
    let (format, file) = (open.format, open.file);
    let work = |old: Arc<dyn Disk>| {
        if let Err(error) = old.close() {
            tracing::error!(%error, "cannot close the image that was ejected");
        }
        (Some(open.disk), Ok::<_, String>(()))
    };
    lun.disk.exchange(PATIENCE, work).map_err(text)?;
    lun.set_image(LunImage { spec, format, file: Some(file) });
    lun.keep_image();
    Ok(())
}

#[cfg(test)]
mod tests;
