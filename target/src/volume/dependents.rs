//! Finds the images that depend on an image, and refuses changes that would break them.
//!
//! Only a child stores the link, so children are found by reading the files in the parent's directory and in
//! the directories that its [records](ChildRecord) name. Children that are open also hold a lock on the parent.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use uuid::Uuid;

use crate::backend::file::{HostEnvironment, HostFile, HostFileError, host_children, host_parents};
use crate::image::advice::shell;
use crate::image::{BlockFile, Environment, Format, Link};
use crate::settings::paths::{folder_of, real_name, relative};
use crate::store::children::ChildRecord;
use crate::store::replace::{file_at, leads_to};
use crate::store::{StoreError, snapshots};

/// How many children an error names.
const NAMED_MAX: usize = 5;

/// Why an image may not be changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DependentsError {
    #[error("{} based on it", subject(.0))]
    Children(Vec<PathBuf>),
    #[error(
        "{} recorded as based on it and cannot be found; after a deletion, run `lunkeep-target image forget {}`",
        subject(children), shell(&parent.to_string_lossy())
    )]
    Missing { parent: PathBuf, children: Vec<PathBuf> },
    #[error("it is snapshot {name} of {}", image.display())]
    Snapshot { name: String, image: PathBuf },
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
    /// The refusal to serve `image` writable.
    pub(crate) fn of_lun(&self, image: &Path) -> HostFileError {
        let source = io::Error::other(format!(
            "cannot be served writable: {self}. Serve it read-only (`ro`) or serve a clone (`from=`). The option \
             `break_children` overrides this, and makes the images that are based on it unusable"
        ));
        HostFileError::Io { path: image.into(), source }
    }
}

/// The directories that one operation has read, so that it reads each once for all its LUNs.
#[derive(Default)]
pub(crate) struct Dependents {
    folders: HashMap<(PathBuf, &'static str), Vec<(PathBuf, Link)>>,
}

impl Dependents {
    /// Checks that the content of the locked `file` may change.
    pub(crate) fn protect(&mut self, file: &Arc<HostFile>, format: Format) -> Result<(), DependentsError> {
        let content: Arc<dyn BlockFile> = file.clone();
        // No child accepts a file without an identity.
        let Ok(id) = format.identity(&content) else { return Ok(()) };
        self.protect_children(file.path(), format, id, &[])?;
        protect_snapshot(file.path(), id, |_| false)
    }

    /// Checks that `child` may be merged into `parent`, whose identity is `id`.
    pub(crate) fn protect_merge(
        &mut self,
        parent: &Path,
        format: Format,
        id: Uuid,
        child: &Path,
    ) -> Result<(), DependentsError> {
        let child = real_name(child);
        self.protect_children(parent, format, id, std::slice::from_ref(&child))?;
        // Within one image's history a merge is how a snapshot is deleted offline.
        protect_snapshot(parent, id, |image| image == child || snapshots::name_of(image, &child).is_some())
    }

    /// Checks that the image `parent`, whose identity is `id`, has no children other than `known`.
    pub(crate) fn protect_children(
        &mut self,
        parent: &Path,
        format: Format,
        id: Uuid,
        known: &[PathBuf],
    ) -> Result<(), DependentsError> {
        let parent = parent.canonicalize()?;
        let mut children = self.children(&parent, format, id)?;
        children.retain(|child| !known.contains(child));
        if !children.is_empty() {
            return Err(DependentsError::Children(children));
        }
        let missing = records(&parent, id)?.into_iter().filter(|record| record.is_missing());
        let children: Vec<_> = missing.map(|record| record.places[1].clone()).collect();
        if children.is_empty() { Ok(()) } else { Err(DependentsError::Missing { parent, children }) }
    }

    /// The canonical paths of the children that can be found.
    pub(crate) fn children(
        &mut self,
        parent: &Path,
        format: Format,
        id: Uuid,
    ) -> Result<Vec<PathBuf>, DependentsError> {
        let parent = parent.canonicalize()?;
        let places = records(&parent, id)?.into_iter().flat_map(|record| record.places);
        let folders = places.chain([parent.clone()]).map(|place| folder_of(&place).to_owned());
        let folders = folders.chain(host_children::noted_folders(&parent)?);
        let folders: BTreeSet<_> = folders.filter_map(|folder| folder.canonicalize().ok()).collect();
        let (key, mut children) = (file_at(&parent)?, BTreeSet::new());
        for folder in folders {
            let disks = match self.folders.entry((folder.clone(), format.name())) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(host_children::differencing_disks(&folder, format)?),
            };
            for (path, link) in disks.iter().filter(|(_, link)| link.ids.contains(&id)) {
                let child = real_name(path);
                // A copy has the same identity, but is not the file that the child opens. A child that finds
                // no parent was separated from it by a rename.
                let is_own = parent_of(&child, link).is_none_or(|opened| leads_to(&opened, key));
                // During a merge the parent has the identity of its child.
                if is_own && !leads_to(&child, key) {
                    children.insert(child);
                }
            }
        }
        Ok(children.into_iter().collect())
    }
}

/// Checks that `file` is not a snapshot, except of an image that the command has named.
fn protect_snapshot(file: &Path, id: Uuid, is_named: impl Fn(&Path) -> bool) -> Result<(), DependentsError> {
    let is_it = |(image, catalog, name): &(PathBuf, snapshots::Catalog, String)| {
        image.exists()
            && !is_named(image)
            && catalog.entry(name).is_some_and(|entry| entry.identity == id.to_string())
    };
    match snapshots::owners(file)?.into_iter().find(is_it) {
        Some((image, _, name)) => Err(DependentsError::Snapshot { name, image }),
        None => Ok(()),
    }
}

/// The file that `child` would open as its parent.
fn parent_of(child: &Path, link: &Link) -> Option<PathBuf> {
    let mut files = link.names.iter().flat_map(|name| host_parents::candidates(folder_of(child), &[], name));
    files.find(|file| host_children::identity_at(file, link.format).is_ok_and(|id| link.ids.contains(&id)))
}

/// A record, and the paths at which its child may be.
struct Recorded {
    file: PathBuf,
    places: [PathBuf; 2],
}

impl Recorded {
    fn is_missing(&self) -> bool {
        !self.places.iter().any(|place| place.exists() && folder_of(place).read_dir().is_ok())
    }
}

fn records(parent: &Path, id: Uuid) -> Result<Vec<Recorded>, StoreError> {
    let (folder, mut records) = (folder_of(parent), Vec::new());
    for file in ChildRecord::files(folder, id)? {
        if let Some(ChildRecord { relative, absolute }) = ChildRecord::load(&file)? {
            records.push(Recorded { file, places: [folder.join(relative), absolute] });
        }
    }
    Ok(records)
}

fn record_of(parent: &Path, child: &Path) -> (PathBuf, ChildRecord) {
    let (folder, absolute) = (folder_of(&real_name(parent)).to_owned(), real_name(child));
    let relative = relative(&absolute, &folder);
    (folder, ChildRecord { relative, absolute })
}

/// Records that `child` is about to be based on `parent`, whose identity is `id`.
pub(crate) fn record(parent: &Path, id: Uuid, child: &Path) -> Result<(), StoreError> {
    host_children::note_folder(parent, folder_of(&real_name(child)));
    let (folder, record) = record_of(parent, child);
    match record.save(&folder, id) {
        // Golden images are often in a directory that their users cannot write.
        Err(StoreError::Host { source, .. })
            if matches!(source.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) =>
        {
            tracing::info!(%source, "cannot record {} next to its parent", child.display());
            Ok(())
        }
        saved => saved,
    }
}

/// Removes the record of a `child` that is no longer based on `parent`. A leftover only causes a refusal.
pub(crate) fn unrecord(parent: &Path, id: Uuid, child: &Path) {
    let (folder, record) = record_of(parent, child);
    drop(ChildRecord::remove(&record.file(&folder, id)));
}

/// Removes the records of children that cannot be found, and returns where those were.
pub(crate) fn forget_missing(parent: &Path, id: Uuid) -> Result<Vec<PathBuf>, StoreError> {
    let missing = records(&real_name(parent), id)?.into_iter().filter(Recorded::is_missing);
    missing.map(|Recorded { file, places: [_, path] }| ChildRecord::remove(&file).map(|()| path)).collect()
}

/// Gives the recovered image in `file` a new identity, so that its children refuse it. Writes to a VHD would
/// not do that.
pub(crate) fn break_children(file: &Arc<HostFile>, format: Format) -> io::Result<()> {
    let (content, environment): (Arc<dyn BlockFile>, Arc<dyn Environment>) =
        (file.clone(), Arc::new(HostEnvironment));
    format.set_identity(&content, environment.random_guid()?, &environment).map_err(io::Error::other)
}
