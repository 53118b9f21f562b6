//! Finds the images that depend on an image, and refuses changes that would break them.
//!
//! Only a child stores the link, so children are found by reading the files in the parent's directory and in
//! the directories that its [records](ChildRecord) name. Children that are open also hold a lock on the parent.
//!
//! A recorded child that is not found is *missing*. If it is also [gone](Recorded::is_gone), it does not keep the
//! user from writing the parent by name. Merges and deletions are refused for every missing child.

mod error;
mod gone;
mod records;

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lunkeep_host::replace::{file_at, leads_to};
use rustix::fs::{Access, access};
use uuid::Uuid;

pub use self::error::DependentsError;
use self::error::list;
use self::records::{Recorded, recorded_directories};
pub(crate) use self::records::{prune_records, record_ancestors, record_chain, record_new};
pub use self::records::{record, record_directory, record_file, unrecord};

use crate::backend::file::{HostFile, bounded, host_children, host_parents};
use crate::image::{BlockFile, Format, Link, OpenErrorKind, QemuFormat, vhd};
use crate::settings::paths::{folder_of, real_name};
use crate::store::children::{self, ChildRecord};
use crate::store::{LunFolder, StateLocation, snapshots};
use crate::volume::host::environment;

/// Finds dependent images. Caches its directory scans, so that an operation on many LUNs reads each directory
/// once.
#[derive(Default)]
pub struct Dependents {
    folders: HashMap<(PathBuf, &'static str), Vec<(PathBuf, Link)>>,
    /// Cached directory scans: the overlay images in each directory, each paired with its backing file.
    overlays: HashMap<(PathBuf, bool), Vec<(PathBuf, PathBuf)>>,
    /// The canonical paths of images that are being served as raw. They need not be read to rule them out.
    pub(crate) raw_luns: HashSet<OsString>,
    /// The image that last passed [`Self::protect`], and its children that are gone.
    gone: Option<(PathBuf, Vec<Recorded>)>,
}

impl Dependents {
    /// Checks that the user may write or replace the locked `file` without breaking another image, a snapshot or
    /// a backup. `format` is `None` if QEMU writes it. Changes nothing; see [`Self::forget_gone`].
    pub fn protect(&mut self, file: &Arc<HostFile>, format: Option<Format>) -> Result<(), DependentsError> {
        self.gone = None;
        let image = real_name(file.path());
        let mut search = self.find_overlays(&image, format.is_none())?;
        let identity = format.map(|format| identity(file, format)).transpose()?.flatten();
        if let Some((format, id)) = identity {
            search.extend(self.find(&image, format, id)?);
        }
        let gone = search.missing.extract_if(.., |record| record.is_gone()).collect();
        search.require_none(file.path())?;
        if let Some((_, id)) = identity {
            protect_backup(&image)?;
            protect_snapshot(&image, id, |owner| !owner.exists())?;
        }
        self.gone = Some((image, gone));
        Ok(())
    }

    /// Checks that `file` may lose its name together with `own`, the other files of its disk.
    pub(crate) fn protect_removal(
        &mut self,
        file: &Arc<HostFile>,
        format: Option<Format>,
        own: &[PathBuf],
    ) -> Result<(), DependentsError> {
        let image = real_name(file.path());
        let mut search = self.find_overlays(&image, format.is_none())?;
        if let Some((format, id)) = format.map(|format| identity(file, format)).transpose()?.flatten() {
            search.extend(self.find(&image, format, id)?);
            protect_backup(&image)?;
            protect_snapshot(&image, id, |owner| own.iter().any(|it| it == owner) || !owner.exists())?;
        }
        search.children.retain(|child| !own.contains(child));
        search.missing.retain(|record| !record.is_gone());
        search.require_none(&image)
    }

    /// Forgets the gone children of the image that has just passed [`Self::protect`], and is about to be
    /// written. Returns the warning for the user, if it had any.
    pub fn forget_gone(&mut self) -> Option<String> {
        let (parent, gone) = self.gone.take().filter(|(_, gone)| !gone.is_empty())?;
        let children: Vec<_> = gone.iter().map(Recorded::expected_path).collect();
        // A record that this user cannot remove only repeats the warning.
        gone.iter().for_each(|record| drop(ChildRecord::remove(&record.file)));
        gone::forget_directories(&parent);
        Some(format!(
            "forgot the children of {} that are gone: {}. If one returns, it will not open with the changed image",
            parent.display(),
            list(&children)
        ))
    }

    /// Checks that the known children of `parent` stay valid if its file changes but its content does not.
    /// On SMB, only the `file` that holds a write lock can be read.
    pub fn protect_rewrite(
        &mut self,
        parent: &Path,
        format: Format,
        file: &Arc<dyn BlockFile>,
    ) -> Result<(), DependentsError> {
        if format != Format::Vhd {
            return Ok(());
        }
        let id = format.identity(file).map_err(io::Error::other)?;
        let relies_on_time = |child: &PathBuf| {
            host_children::unlocked(child)
                .is_ok_and(|child| vhd::relies_on_time(&*child, &**file).unwrap_or(false))
        };
        // A child that is missed only refuses the parent, so a failed search is no obstacle.
        let child =
            self.find(parent, format, id).into_iter().flat_map(|found| found.children).find(relies_on_time);
        child.map_or(Ok(()), |child| Err(DependentsError::NoChecksum { parent: parent.into(), child }))
    }

    /// Checks that `child` may be merged into `parent`, whose identity is `id`.
    pub fn protect_merge(
        &mut self,
        parent: &Path,
        format: Format,
        id: Uuid,
        child: &Path,
        replaces: bool,
    ) -> Result<(), DependentsError> {
        let child = real_name(child);
        self.protect_children(parent, format, id, std::slice::from_ref(&child))?;
        protect_backup(parent)?;
        if parent.metadata()?.nlink() > 1 {
            return Err(DependentsError::HardLinked);
        }
        // If `parent` is a snapshot, allow the merge only if it amounts to deleting that snapshot. The merged
        // file must replace `child`, and `child` must be the snapshotted image or another of its snapshots.
        // If that image is missing, `child` may be the image under another name.
        protect_snapshot(parent, id, |image| {
            replaces && (!image.exists() || image == child || snapshots::name_of(image, &child).is_some())
        })
    }

    /// Checks that the image `parent`, whose identity is `id`, has no children other than `known`.
    pub(crate) fn protect_children(
        &mut self,
        parent: &Path,
        format: Format,
        id: Uuid,
        known: &[PathBuf],
    ) -> Result<(), DependentsError> {
        let mut search = self.find_overlays(&real_name(parent), false)?;
        search.extend(self.find(parent, format, id)?);
        search.children.retain(|child| !known.contains(child));
        search.require_none(parent)
    }

    /// Looks for the overlays of the canonical path `image`, or of another file of the same VMDK. For `any_name`,
    /// see [`host_children::overlays`].
    fn find_overlays(&mut self, image: &Path, any_name: bool) -> Result<ChildSearch, DependentsError> {
        let mut names = BTreeSet::from([image.to_owned()]);
        if QemuFormat::of_extension(image) == Some(QemuFormat::Vmdk) {
            for (descriptor, mut files) in host_children::descriptors(folder_of(image))? {
                files.push(real_name(&descriptor));
                if files.iter().any(|file| file == image) {
                    names.extend(files);
                }
            }
        }
        let mut search = ChildSearch::default();
        for name in names {
            search.extend(self.recorded_overlays(&name)?);
            search.extend(ChildSearch { children: self.overlays(&name, any_name)?, missing: Vec::new() });
        }
        Ok(search)
    }

    /// The overlays in `folder`, each with its backing file. See [`host_children::overlays`].
    fn overlays_in(&mut self, folder: &Path, any_name: bool) -> io::Result<&[(PathBuf, PathBuf)]> {
        Ok(match self.overlays.entry((folder.into(), any_name)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let is_raw = |path: &Path| self.raw_luns.contains(path.as_os_str());
                new.insert(host_children::overlays(folder, any_name, &is_raw)?)
            }
        })
    }

    /// Looks for the overlays that have been served with the canonical path `image` as their backing file.
    fn recorded_overlays(&mut self, image: &Path) -> Result<ChildSearch, DependentsError> {
        let mut search = ChildSearch::default();
        for mut record in Recorded::all(image, children::overlay_key(image))? {
            let folders = record.places.iter().map(|place| folder_of(place).to_owned()).collect();
            let mut backing = HashMap::new();
            for folder in responding(&folders, folder_of(image))? {
                backing.extend(self.overlays_in(&folder, true)?.iter().cloned());
            }
            let places = record.places.each_ref().map(|place| real_name(place));
            let [of_relative, of_absolute] = places.each_ref().map(|place| backing.get(place));
            let is_copy = |file: &PathBuf| file.file_name() == image.file_name();
            if let Some(child) =
                places.iter().find(|place| backing.get(*place).is_some_and(|file| file == image))
            {
                search.children.push(child.clone());
            // In a copied tree, an overlay with an absolute link still uses the original backing file.
            } else if !of_relative.is_some_and(is_copy) {
                if of_absolute.is_some_and(is_copy) {
                    record.ignore_absolute();
                }
                search.missing.push(record);
            }
        }
        Ok(search)
    }

    /// The qcow2, VMDK and VDI images that have `image` as their backing file, in its own directory or a
    /// recorded one.
    fn overlays(&mut self, image: &Path, any_name: bool) -> Result<Vec<PathBuf>, DependentsError> {
        let image = image.canonicalize()?;
        let mut own = Vec::new();
        for folder in responding(&recorded_directories(&image)?, folder_of(&image))? {
            let all = self.overlays_in(&folder, any_name)?;
            own.extend(
                all.iter().filter(|(_, backing)| *backing == image).map(|(overlay, _)| overlay.clone()),
            );
        }
        // Exclude raw LUNs, because an initiator could write a header that makes one look like an overlay.
        let is_overlay = |path: &PathBuf| {
            let served =
                LunFolder::peek_image(&StateLocation::BesideImage, path, crate::image::Access::ReadOnly);
            QemuFormat::of_extension(path).is_some()
                || served.ok().flatten().map_or(any_name, |served| served.format == Format::Qcow2)
        };
        Ok(own.into_iter().filter(is_overlay).collect())
    }

    /// All images that are known to be based on `file`.
    pub fn children(
        &mut self,
        file: &Arc<HostFile>,
        format: Format,
    ) -> Result<Vec<PathBuf>, DependentsError> {
        let family = identity(file, format)?.map(|(format, id)| self.find(file.path(), format, id));
        let children = family.transpose()?.into_iter().flat_map(|family| family.children);
        Ok(children.chain(self.overlays(file.path(), false)?).collect())
    }

    pub fn find(&mut self, parent: &Path, format: Format, id: Uuid) -> Result<ChildSearch, DependentsError> {
        let parent = parent.canonicalize()?;
        let mut missing = Recorded::all(&parent, id)?;
        let places = missing.iter().flat_map(|record| &record.places).chain([&parent]);
        let folders = places.map(|place| folder_of(place).to_owned()).chain(recorded_directories(&parent)?);
        let folders = responding(&folders.collect(), folder_of(&parent))?;
        let mut linked = BTreeMap::new();
        for folder in folders {
            let disks = match self.folders.entry((folder.clone(), format.name())) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(host_children::differencing_disks(&folder, format)?),
            };
            let disks = disks.iter().filter(|(_, link)| link.ids.contains(&id));
            linked.extend(disks.map(|(path, link)| (real_name(path), link.clone())));
        }
        // Examine the recorded paths directly, because the directory scan skips files with a raw image's
        // extension.
        for place in missing.iter().flat_map(|record| &record.places).map(|place| real_name(place)) {
            if !linked.contains_key(&place) && place.is_file() {
                let link = host_children::link_at(&place, format).ok().flatten();
                linked.extend(link.filter(|link| link.ids.contains(&id)).map(|link| (place, link)));
            }
        }
        // Once a child has been snapshotted, the file that refers to `parent` is the snapshot.
        let is_among = |linked: &BTreeMap<PathBuf, Link>, place: &Path| {
            let place = real_name(place);
            linked.contains_key(&place)
                || linked.keys().any(|file| snapshots::name_of(&place, file).is_some())
        };
        missing.retain(|Recorded { places: [relative, _], .. }| !is_among(&linked, relative));
        let key = file_at(&parent)?;
        // Drop images that open a copy of `parent`, which has the same UUID. Keep images that find no parent
        // at all, since a rename may have broken the link. Also drop `parent` itself, which has its child's
        // UUID during a merge.
        let (linked, others) = linked.into_iter().partition(|(child, link)| {
            parent_of(child, link).is_none_or(|opened| leads_to(&opened, key)) && !leads_to(child, key)
        });
        missing.retain(|Recorded { places: [_, absolute], .. }| !is_among(&linked, absolute));
        missing.iter_mut().filter(|it| is_among(&others, &it.places[1])).for_each(Recorded::ignore_absolute);
        Ok(ChildSearch { children: linked.into_keys().collect(), missing })
    }
}

/// Fails if `image` belongs to a backup: it is named `N-NAME.vhdx`, next to a manifest `backup-N.json`.
fn protect_backup(image: &Path) -> Result<(), DependentsError> {
    let image = real_name(image);
    let number = image.file_name().and_then(|name| name.to_str()?.split_once('-')?.0.parse::<u64>().ok());
    let is_saved =
        number.is_some_and(|number| image.with_file_name(format!("backup-{number}.json")).exists());
    if is_saved { Err(DependentsError::Backup) } else { Ok(()) }
}

/// Canonicalizes `folders`, skipping missing directories. Fails if a directory other than `own` does not
/// respond, since it may contain a child image.
fn responding(folders: &BTreeSet<PathBuf>, own: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let resolve = |folder: &Path| {
        bounded::ping(folder);
        folder.canonicalize().ok()
    };
    let others = folders.iter().filter(|folder| *folder != own);
    let others = others.filter_map(|folder| bounded::call(folder, resolve).transpose());
    others.chain([Ok(own.to_owned())]).collect()
}

/// The result of a search for an image's children.
#[derive(Default)]
pub struct ChildSearch {
    /// Canonical paths.
    pub children: Vec<PathBuf>,
    /// The `ChildRecord`s whose child is missing, is unreadable, or was replaced by another image.
    missing: Vec<Recorded>,
}

impl ChildSearch {
    fn extend(&mut self, other: Self) {
        self.children.extend(other.children);
        self.children.sort();
        self.children.dedup();
        self.missing.extend(other.missing);
    }

    /// Fails if `parent` has children, or may have.
    fn require_none(self, parent: &Path) -> Result<(), DependentsError> {
        if !self.children.is_empty() {
            return Err(DependentsError::Children(self.children));
        }
        let denied = self.missing.iter().filter_map(|record| record.places.iter().find(|at| is_denied(at)));
        let denied: Vec<_> = denied.cloned().collect();
        if !denied.is_empty() {
            return Err(DependentsError::Denied(denied));
        }
        let children: Vec<_> = self.missing.iter().map(Recorded::expected_path).collect();
        if children.is_empty() {
            Ok(())
        } else {
            Err(DependentsError::Missing { parent: real_name(parent), children })
        }
    }
}

/// The format and identity by which children refer to `file`, even if it is opened as a raw disk. `None` if
/// `file` cannot be the parent of a differencing disk.
fn identity(file: &Arc<HostFile>, format: Format) -> io::Result<Option<(Format, Uuid)>> {
    let format = match Format::of_extension(file.path()) {
        Some(named) if format == Format::Raw && named.may_be_in(&**file)? => named,
        _ => format,
    };
    let content: Arc<dyn BlockFile> = file.clone();
    match format.identity(&content) {
        Err(error) if error.kind() == OpenErrorKind::Io => Err(io::Error::other(error)),
        id => Ok(id.ok().map(|id| (format, id))),
    }
}

/// Fails if `file` is a snapshot of an image, unless `is_exempt` is true for that image.
fn protect_snapshot(file: &Path, id: Uuid, is_exempt: impl Fn(&Path) -> bool) -> Result<(), DependentsError> {
    let is_it = |(image, catalog, name): &(PathBuf, snapshots::Catalog, String)| {
        let entry = catalog.entry(name).filter(|entry| entry.set != snapshots::OFFLINE);
        !is_exempt(image) && entry.is_some_and(|entry| entry.identity == id.to_string())
    };
    match snapshots::owners(file)?.into_iter().find(is_it) {
        Some((image, _, name)) => Err(DependentsError::Snapshot { name, image }),
        None => Ok(()),
    }
}

/// The file that `child` would open as its parent.
fn parent_of(child: &Path, link: &Link) -> Option<PathBuf> {
    let files = link.names.iter().flat_map(|name| host_parents::candidates(folder_of(child), &[], name));
    let mut files = files.flatten();
    files.find(|file| host_children::identity_at(file, link.format).is_ok_and(|id| link.ids.contains(&id)))
}

/// Removes the records of children that cannot be found, and returns those children's paths.
/// `identity` is given for a VHD or VHDX. A record is kept if this user lacks permission to read the child.
pub fn forget_missing(
    parent: &Path,
    identity: Option<(Format, Uuid)>,
) -> Result<Vec<PathBuf>, DependentsError> {
    let mut dependents = Dependents::default();
    let parent = &real_name(parent);
    // The records of overlays outlive a deleted backing file.
    let overlays = if parent.exists() {
        dependents.find_overlays(parent, false)
    } else {
        dependents.recorded_overlays(parent)
    };
    let mut missing = overlays?.missing;
    if let Some((format, id)) = identity {
        missing.extend(dependents.find(parent, format, id)?.missing);
    }
    let missing = missing.into_iter().filter(|record| !record.places.iter().any(|place| is_denied(place)));
    let forget = |record: Recorded| Ok(ChildRecord::remove(&record.file).map(|()| record.expected_path())?);
    let forgotten = missing.map(forget).collect();
    gone::forget_directories(parent);
    forgotten
}

fn is_denied(path: &Path) -> bool {
    access(path, Access::READ_OK).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
}

/// Gives the recovered image in `file` a new identity, so that its children refuse to open. Writes alone do
/// not change a VHD's identity.
pub fn break_children(file: &Arc<HostFile>, format: Format) -> io::Result<()> {
    let content: Arc<dyn BlockFile> = file.clone();
    let Some((format, _)) = identity(file, format)? else { return Ok(()) };
    format.set_identity(&content, environment().random_guid()?, &environment()).map_err(io::Error::other)
}
