//! Finds the images that depend on an image, and refuses changes that would break them.
//!
//! Only a child stores the link, so children are found by reading the files in the parent's directory and in
//! the directories that its [records](ChildRecord) name. Children that are open also hold a lock on the parent.

mod records;

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{Access, access};
use uuid::Uuid;

use self::records::{Recorded, recorded_directories, records};
pub(crate) use self::records::{
    record, record_ancestors, record_chain, record_directory, record_file, record_new, unrecord,
};
use crate::backend::file::{HostEnvironment, HostFile, HostFileError, bounded, host_children, host_parents};
use crate::image::advice::shell;
use crate::image::{BlockFile, Environment, Format, Link, OpenErrorKind, QemuFormat, vhd};
use crate::settings::paths::{folder_of, real_name};
use crate::store::children::{self, ChildRecord};
use crate::store::replace::{file_at, leads_to};
use crate::store::{LunFolder, StateLocation, StoreError, snapshots};

/// How many children an error names.
const NAMED_MAX: usize = 5;

/// Why an image may not be changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DependentsError {
    #[error("{} based on it", subject(.0))]
    Children(Vec<PathBuf>),
    #[error(
        "{} recorded as based on it and cannot be found or read as its child. If a child or its parent \
         has moved, first link and serve the child again. Then run `lunkeep-target image forget {}`",
        subject(children), shell(&parent.to_string_lossy())
    )]
    Missing { parent: PathBuf, children: Vec<PathBuf> },
    #[error("{} recorded as based on it, and this user lacks the permission to check that", subject(.0))]
    Denied(Vec<PathBuf>),
    #[error("its child has no checksum of it, and would refuse the changed file. First run `lunkeep-target image rebase --parent {} {}`", shell(&parent.to_string_lossy()), shell(&child.to_string_lossy()))]
    NoChecksum { parent: PathBuf, child: PathBuf },
    #[error("it is snapshot {name} of {}", image.display())]
    Snapshot { name: String, image: PathBuf },
    #[error("{} has the same extent files, and would change too", .0.display())]
    SharedExtent(PathBuf),
    #[error(
        "it shares its data with {0}, which has its own reservations in {0}.lunkeep and should be used instead"
    )]
    OtherLun(PathBuf),
    #[error("it is part of a backup, of which `backup restore` makes a writable copy")]
    Backup,
    #[error("it has other hard links, whose content would change too")]
    HardLinked,
    #[error("cannot look for images that are based on it: {0}")]
    Search(#[from] io::Error),
    #[error("cannot read the records of images that are based on it: {0}")]
    Record(#[from] StoreError),
}

fn subject(paths: &[PathBuf]) -> String {
    let names: Vec<_> = paths.iter().take(NAMED_MAX).map(|path| path.to_string_lossy()).collect();
    match (paths.len(), names.join(", ")) {
        (1, name) => format!("{name} is"),
        (..=NAMED_MAX, names) => format!("{names} are"),
        (all, names) => format!("{names} and {} more are", all - NAMED_MAX),
    }
}

impl DependentsError {
    /// Advice to append to the error message when dependent images prevent a deletion.
    pub(crate) const fn advice(&self) -> &'static str {
        match self {
            Self::Children(_) => {
                ". Remove such images, unless other images are based on them, or detach them with `ctl lun detach` or \
                 `image convert`"
            }
            _ => "",
        }
    }

    /// Describes the consequence of overriding this error with `break_children`.
    pub(crate) const fn loss(&self) -> &'static str {
        match self {
            Self::Snapshot { .. } => "destroys that snapshot",
            _ => "makes the images that are based on it unusable",
        }
    }

    /// Converts this error into the error for serving `image` as a writable LUN.
    pub(crate) fn of_lun(&self, image: &Path) -> HostFileError {
        let source = io::Error::other(format!(
            "cannot be served writable: {self}. Serve it read-only (`ro`) or serve a clone (`from=`). The option \
             `break_children` overrides this, and {}",
            self.loss()
        ));
        HostFileError::Io { path: image.into(), source }
    }
}

/// Finds dependent images. Caches its directory scans, so that an operation on many LUNs reads each directory
/// once.
#[derive(Default)]
pub(crate) struct Dependents {
    folders: HashMap<(PathBuf, &'static str), Vec<(PathBuf, Link)>>,
    /// Cached directory scans: the overlay images in each directory, each paired with its backing file.
    overlays: HashMap<(PathBuf, bool), Vec<(PathBuf, PathBuf)>>,
}

impl Dependents {
    /// Checks that the locked `file` can be modified without breaking another image, a snapshot or a backup.
    pub(crate) fn protect(&mut self, file: &Arc<HostFile>, format: Format) -> Result<(), DependentsError> {
        protect_vmdk_state(file.path())?;
        let Some((format, id)) = identity(file, format)? else { return self.protect_overlays(file.path()) };
        self.protect_children(file.path(), format, id, &[])?;
        protect_backup(file.path())?;
        protect_snapshot(file.path(), id, |image| !image.exists())
    }

    /// Checks that the known children of `parent` stay valid if its file changes but its content does not.
    /// On SMB, only the `file` that holds a write lock can be read.
    pub(crate) fn protect_rewrite(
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
    pub(crate) fn protect_merge(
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
        self.protect_overlays(parent)?;
        let mut search = self.find(parent, format, id)?;
        search.children.retain(|child| !known.contains(child));
        search.require_none(parent)
    }

    /// Checks that QEMU can write to `image` without breaking another image that is based on it or shares its
    /// extent files.
    pub(crate) fn protect_for_qemu(&mut self, image: &Path) -> Result<(), DependentsError> {
        let image = image.canonicalize()?;
        let mut descriptors = host_children::descriptors(folder_of(&image))?;
        let own = descriptors.extract_if(.., |(descriptor, _)| real_name(descriptor) == image);
        let extents: Vec<_> = own.flat_map(|(_, extents)| extents).collect();
        let shares = |(_, others): &(_, Vec<PathBuf>)| others.iter().any(|other| extents.contains(other));
        if let Some((other, _)) = descriptors.into_iter().find(shares) {
            return Err(DependentsError::SharedExtent(other));
        }
        protect_vmdk_state(&image)?;
        self.protect_overlays(&image)?;
        let mut overlays = Vec::new();
        for file in extents.iter().chain([&image]) {
            overlays.extend(self.overlays(file, true)?);
        }
        if overlays.is_empty() { Ok(()) } else { Err(DependentsError::Children(overlays)) }
    }

    fn protect_overlays(&mut self, image: &Path) -> Result<(), DependentsError> {
        let image = real_name(image);
        let mut names = vec![image.clone()];
        if QemuFormat::of_extension(&image) == Some(QemuFormat::Vmdk) {
            let descriptors = host_children::descriptors(folder_of(&image))?.into_iter();
            let own = descriptors.filter(|(_, extents)| extents.contains(&image));
            names.extend(own.map(|(descriptor, _)| real_name(&descriptor)));
        }
        for name in names {
            let overlays = self.overlays(&name, false)?;
            if !overlays.is_empty() {
                return Err(DependentsError::Children(overlays));
            }
            self.recorded_overlays(&name)?.require_none(&name)?;
        }
        Ok(())
    }

    /// The overlays in `folder`, each with its backing file. See [`host_children::overlays`].
    fn overlays_in(&mut self, folder: &Path, any_name: bool) -> io::Result<&[(PathBuf, PathBuf)]> {
        Ok(match self.overlays.entry((folder.into(), any_name)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(host_children::overlays(folder, any_name)?),
        })
    }

    /// Looks for the overlays that have been served with the canonical path `image` as their backing file.
    fn recorded_overlays(&mut self, image: &Path) -> Result<ChildSearch, DependentsError> {
        let (mut children, mut missing) = (BTreeSet::new(), Vec::new());
        let (names, mut all) = (backing_names(image)?, Vec::new());
        for name in &names {
            all.extend(records(name, children::overlay_key(name))?);
        }
        for record in all {
            let folders = record.places.iter().map(|place| folder_of(place).to_owned()).collect();
            let mut backing = HashMap::new();
            for folder in responding(&folders, folder_of(image))? {
                backing.extend(self.overlays_in(&folder, true)?.iter().cloned());
            }
            let places = record.places.each_ref().map(|place| real_name(place));
            // In a copied tree, an overlay with an absolute link still uses the original backing file.
            let uses_copy = backing.get(&places[0]).is_some_and(|file| file.file_name() == image.file_name());
            match places.into_iter().find(|place| backing.get(place).is_some_and(|file| names.contains(file)))
            {
                Some(child) => drop(children.insert(child)),
                None if uses_copy => {}
                None => missing.push(record),
            }
        }
        Ok(ChildSearch { children: children.into_iter().collect(), missing })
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
    pub(crate) fn children(
        &mut self,
        file: &Arc<HostFile>,
        format: Format,
    ) -> Result<Vec<PathBuf>, DependentsError> {
        let family = identity(file, format)?.map(|(format, id)| self.find(file.path(), format, id));
        let children = family.transpose()?.into_iter().flat_map(|family| family.children);
        Ok(children.chain(self.overlays(file.path(), false)?).collect())
    }

    pub(crate) fn find(
        &mut self,
        parent: &Path,
        format: Format,
        id: Uuid,
    ) -> Result<ChildSearch, DependentsError> {
        let parent = parent.canonicalize()?;
        let mut missing = records(&parent, id)?;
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
        linked.retain(|child, link| {
            parent_of(child, link).is_none_or(|opened| leads_to(&opened, key)) && !leads_to(child, key)
        });
        // In a copied tree, the absolute path leads to the original's child, which says nothing about where
        // the copy's child is.
        missing.retain(|Recorded { places: [_, absolute], .. }| !is_among(&linked, absolute));
        Ok(ChildSearch { children: linked.into_keys().collect(), missing })
    }
}

/// The paths under which the overlays of `image` may be recorded: its own, and those that it had before a
/// rename. A former path that now leads to another file is left out, since `image` may be a copy of that file.
fn backing_names(image: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let mut names = BTreeSet::from([image.to_owned()]);
    let Ok(key) = file_at(image) else { return Ok(names) };
    for former in host_children::backing_paths(image)? {
        let name = former.file_name().unwrap_or_default();
        let folders = responding(&[folder_of(&former).to_owned()].into(), folder_of(image))?;
        let paths = folders.into_iter().map(|folder| folder.join(name));
        names.extend(
            paths.filter(|path| path.try_exists().is_ok_and(|exists| !exists) || leads_to(path, key)),
        );
    }
    Ok(names)
}

/// Fails if `image` is a VMDK extent whose descriptor has been served as a LUN, or a descriptor with an
/// extent that has been. Initiators fenced from that LUN could otherwise reach the same data through `image`.
fn protect_vmdk_state(image: &Path) -> Result<(), DependentsError> {
    let image = real_name(image);
    if QemuFormat::of_extension(&image) != Some(QemuFormat::Vmdk) {
        return Ok(());
    }
    let descriptors = host_children::descriptors(folder_of(&image))?.into_iter();
    let mut others = descriptors.flat_map(|(descriptor, extents)| match real_name(&descriptor) {
        own if own == image => extents,
        other => Vec::from_iter(extents.contains(&image).then_some(other)),
    });
    let other = others.find(|other| *other != image && StateLocation::BesideImage.folder_of(other).exists());
    other.map_or(Ok(()), |other| Err(DependentsError::OtherLun(other)))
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
pub(crate) struct ChildSearch {
    /// Canonical paths.
    pub(crate) children: Vec<PathBuf>,
    /// The `ChildRecord`s whose child is missing, is unreadable, or was replaced by another image.
    missing: Vec<Recorded>,
}

impl ChildSearch {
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
            Err(DependentsError::Missing { parent: parent.into(), children })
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
        !is_exempt(image) && catalog.entry(name).is_some_and(|entry| entry.identity == id.to_string())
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
pub(crate) fn forget_missing(
    parent: &Path,
    identity: Option<(Format, Uuid)>,
) -> Result<Vec<PathBuf>, DependentsError> {
    let mut dependents = Dependents::default();
    let mut missing = dependents.recorded_overlays(&real_name(parent))?.missing;
    if let Some((format, id)) = identity {
        missing.extend(dependents.find(parent, format, id)?.missing);
    }
    let missing = missing.into_iter().filter(|record| !record.places.iter().any(|place| is_denied(place)));
    missing.map(|record| Ok(ChildRecord::remove(&record.file).map(|()| record.expected_path())?)).collect()
}

fn is_denied(path: &Path) -> bool {
    access(path, Access::READ_OK).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
}

/// Gives the recovered image in `file` a new identity, so that its children refuse to open. Writes alone do
/// not change a VHD's identity.
pub(crate) fn break_children(file: &Arc<HostFile>, format: Format) -> io::Result<()> {
    let (content, environment): (Arc<dyn BlockFile>, Arc<dyn Environment>) =
        (file.clone(), Arc::new(HostEnvironment));
    let Some((format, _)) = identity(file, format)? else { return Ok(()) };
    format.set_identity(&content, environment.random_guid()?, &environment).map_err(io::Error::other)
}
