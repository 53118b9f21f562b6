//! The snapshot catalog of one image: `IMAGE.lunkeep-snapshots`.
//!
//! The catalog is stored next to the image, not in the state directory, because the snapshot files are too,
//! and because it is needed when a crash has left no file under the image's name.

use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::{Path, PathBuf};

use rustix::process::geteuid;
use serde::{Deserialize, Serialize};

use lunkeep_common::text::shell;

use super::error::StoreError;
use super::files::HostFiles;
use super::record::{self, Record};
use crate::image::Format;

const SUFFIX: &str = ".lunkeep-snapshots";

/// The lowest transaction ID. Release 0.1.2 stores smaller numbers in `Catalog::committed` for another purpose.
pub const FIRST_TRANSACTION: u64 = 1 << 32;

/// The [`Entry::set`] of a snapshot that `image snapshot` took. It belongs to no transaction, and the `image` commands
/// may merge into it.
pub const OFFLINE: u64 = FIRST_TRANSACTION - 1;

/// The [`Entry::luns`] of a snapshot that `ctl lun clone` took of its source. Its name cannot tell, because users may
/// choose the same.
pub const FOR_CLONES: usize = 0;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Catalog {
    /// Oldest first.
    pub snapshots: Vec<Entry>,
    pub pending: Option<Pending>,
    /// The IDs of committed snapshot transactions for which this image is the coordinator. Other images'
    /// catalogs may still list them as pending. A transaction that is not listed here counts as aborted.
    pub committed: Vec<u64>,
}

impl Record for Catalog {
    const KIND: &'static str = "image snapshots";
    const VERSION: u32 = 1;
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Entry {
    pub name: String,
    /// The ID of the transaction that created the snapshot; 0 for a file that was only found under a snapshot's name.
    pub set: u64,
    /// The number of LUNs that were snapshotted together, or [`FOR_CLONES`].
    pub luns: usize,
    /// Seconds since 1970.
    pub created: u64,
    /// The identifier in the file's image metadata, which distinguishes it from another file with the same
    /// name.
    pub identity: String,
    /// Whether the snapshot is being deleted. Its file may be partly merged, and is then valid only when read
    /// through its child.
    pub deleting: bool,
}

/// A transaction that may have changed the files of the image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pending {
    pub id: u64,
    /// The path of the image whose snapshot catalog records whether the transaction committed, relative to
    /// this image's directory.
    pub coordinator: PathBuf,
    pub format: Format,
    pub action: Action,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub enum Action {
    /// The image file becomes the snapshot file, and a new child of it is created at the image's path.
    Create { name: String, luns: usize, created: u64 },
    /// The image file is moved to a [temporary name](Pending::backup), and a new child of the snapshot takes
    /// its path.
    Revert,
    /// The snapshot's catalog entry is marked as `deleting`.
    Delete { name: String },
    /// The snapshot's file is deleted or, after `child` has been merged into it, renamed over `child`. The
    /// action counts as committed once the snapshot's file name no longer exists.
    Remove { name: String, child: Option<PathBuf> },
}

impl Pending {
    /// The name under which the replaced file is kept until the transaction ends.
    pub fn backup(&self, image: &Path) -> PathBuf {
        match &self.action {
            Action::Create { name, .. } => file_of(image, name),
            // This name fits the file name length limit, because it is at most as long as the catalog's
            // temporary name.
            _ => with_suffix(image, &format!(".lunkeep-old-{:08x}", self.id >> 32)),
        }
    }
}

impl Catalog {
    pub fn path(image: &Path) -> PathBuf {
        with_suffix(image, SUFFIX)
    }

    /// Loads the catalog, or returns `None` if the image has none.
    pub fn load(image: &Path) -> Result<Option<Self>, StoreError> {
        match record::load(&HostFiles, &Self::path(image)) {
            Err(StoreError::Host { source, .. })
                if matches!(source.kind(), ErrorKind::InvalidFilename | ErrorKind::NotADirectory)
                    || source.kind() == ErrorKind::PermissionDenied && !image.exists() =>
            {
                Ok(None)
            }
            loaded => loaded,
        }
    }

    pub fn save(&self, image: &Path) -> Result<(), StoreError> {
        let path = Self::path(image);
        record::save(&HostFiles, &path, self)?;
        // The image's owner must be able to serve it after root has taken a snapshot.
        if let Ok(found) = image.metadata()
            && geteuid().is_root()
            && found.uid() != 0
        {
            drop(lchown(&path, Some(found.uid()), Some(found.gid())));
        }
        Ok(())
    }

    /// Keeps the new disk `image` from taking over the snapshots of an earlier one. Their files stay. Returns
    /// the name that their catalog has now.
    pub fn set_aside(image: &Path) -> Result<Option<PathBuf>, StoreError> {
        let catalog = Self::load(image)?.unwrap_or_default();
        let mut files = catalog.snapshots.iter().map(|entry| file_of(image, &entry.name));
        let Some(file) = files.find(|file| file.exists()) else { return Ok(None) };
        let path = Self::path(image);
        let aside = with_suffix(&path, ".old");
        tracing::warn!(
            image = %image.display(),
            "this is a new disk; the snapshots of the earlier one, such as {}, are listed in {}",
            file.display(), aside.display()
        );
        std::fs::rename(&path, &aside).map_err(StoreError::host("rename", path))?;
        Ok(Some(aside))
    }

    /// Changes the stored catalog. The caller holds the lock on the image.
    pub fn update(image: &Path, change: impl FnOnce(&mut Self)) -> Result<(), StoreError> {
        let mut catalog = Self::load(image)?.unwrap_or_default();
        change(&mut catalog);
        catalog.save(image)
    }

    pub fn entry(&self, name: &str) -> Option<&Entry> {
        self.snapshots.iter().find(|entry| entry.name == name)
    }

    /// Whether `file` is a snapshot of `image` that Lunkeep took for a clone or a backup. A reset skips those, and so
    /// does a revert without a name.
    pub fn is_implicit(&self, image: &Path, file: &Path) -> bool {
        name_of(image, file)
            .is_some_and(|name| is_backup(&name) || self.entry(&name).is_some_and(|it| it.luns == FOR_CLONES))
    }

    fn is_deleting(&self, wanted: &str) -> bool {
        self.entry(wanted).is_some_and(|entry| entry.deleting)
            || matches!(&self.pending, Some(Pending { action: Action::Delete { name }, .. }) if name == wanted)
    }
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// The stem of a file name, and its extension with the dot.
fn split(path: &Path) -> (String, String) {
    let extension = path.extension().map(|e| format!(".{}", e.to_string_lossy())).unwrap_or_default();
    (path.file_stem().unwrap_or_default().to_string_lossy().into_owned(), extension)
}

/// The file of a snapshot: IMAGE.NAME.EXTENSION.
pub fn file_of(image: &Path, name: &str) -> PathBuf {
    let (stem, extension) = split(image);
    image.with_file_name(format!("{stem}.{name}{extension}"))
}

/// The inverse of [`file_of`].
pub fn name_of(image: &Path, file: &Path) -> Option<String> {
    let (stem, extension) = split(image);
    let name =
        file.file_name()?.to_str()?.strip_prefix(&stem)?.strip_prefix('.')?.strip_suffix(&extension)?;
    (!name.is_empty() && file.parent() == image.parent()).then(|| name.to_owned())
}

/// Whether a backup of release 0.1.3 or earlier took the snapshot `name`.
pub fn is_backup(name: &str) -> bool {
    let is_tag = |tag: &str| tag.len() == 8 && tag.bytes().all(|digit| digit.is_ascii_hexdigit());
    let tags = name.strip_prefix("backup-").and_then(|tags| tags.split_once('-'));
    tags.is_some_and(|(series, own)| is_tag(series) && is_tag(own))
}

/// The images of which `file` could be a snapshot, judging by its name, each with that snapshot's name.
pub fn possible_owners(file: &Path) -> Vec<(PathBuf, String)> {
    let Ok(file) = file.canonicalize() else { return Vec::new() };
    let (whole, (_, extension)) = (file.file_name().unwrap_or_default().to_string_lossy(), split(&file));
    let stems = whole.match_indices('.').map(|(at, _)| whole.split_at(at).0);
    let images = stems
        .flat_map(|stem| [format!("{stem}{extension}"), stem.into()])
        .map(|image| file.with_file_name(image));
    images.filter_map(|image| name_of(&image, &file).map(|name| (image, name))).collect()
}

/// The images whose catalog may list `file` as a snapshot, each with that catalog and the snapshot's name.
pub fn owners(file: &Path) -> Result<Vec<(PathBuf, Catalog, String)>, StoreError> {
    let mut owners = Vec::new();
    for (image, name) in possible_owners(file) {
        owners.extend(Catalog::load(&image)?.map(|catalog| (image, catalog, name)));
    }
    Ok(owners)
}

/// A snapshot operation that must finish before a file is used.
#[derive(Debug, thiserror::Error)]
pub enum Unfinished {
    #[error("{} is a deleted snapshot whose merge has not finished; while its image is served, \
         `lunkeep-target ctl --image {} snapshot delete {}` finishes it",
        file.display(), shell(&image.to_string_lossy()), shell(name))]
    Deletion { file: PathBuf, image: PathBuf, name: String },
    #[error("a snapshot operation on {} has not finished; if it was interrupted, serve that image once", .0.display())]
    Operation(PathBuf),
    #[error(transparent)]
    Unknown(#[from] StoreError),
}

/// Fails if `file` is a snapshot that is being deleted. A partly merged snapshot does not match the disk's
/// content at any point in time.
pub fn refuse_deleted(file: &Path) -> Result<(), Unfinished> {
    let owners = owners(file)?;
    match owners.into_iter().find(|(_, catalog, name)| catalog.is_deleting(name)) {
        Some((image, _, name)) => Err(Unfinished::Deletion { file: file.into(), image, name }),
        None => Ok(()),
    }
}

/// Fails if recovery from an interrupted snapshot or revert may still remove or rename `file`.
pub fn refuse_pending(file: &Path) -> Result<(), Unfinished> {
    let Ok(file) = file.canonicalize() else { return Ok(()) };
    let own = Catalog::load(&file).ok().flatten().map(|catalog| (file.clone(), catalog));
    let owners = owners(&file).into_iter().flatten().map(|(image, catalog, _)| (image, catalog));
    for (image, catalog) in own.into_iter().chain(owners) {
        if let Some(pending @ Pending { action: Action::Create { .. } | Action::Revert, .. }) =
            catalog.pending
            && (image == file || pending.backup(&image) == file)
        {
            return Err(Unfinished::Operation(image));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tests only `Action::Remove`, because the compatibility fixture covers the other actions.
    #[test]
    fn pending_snapshot_removal_is_parsed_from_version_1_json() {
        let text = r#"{"id": 81985529216486895, "coordinator": "a.vhd", "format": "vhd",
            "action": {"remove": {"name": "s", "child": "a.t.vhd"}}}"#;
        let pending: Pending = serde_json::from_str(text).unwrap();
        assert_eq!(pending.action, Action::Remove { name: "s".into(), child: Some("a.t.vhd".into()) });
        assert_eq!(pending.backup("/d/a.vhd".as_ref()), Path::new("/d/a.vhd.lunkeep-old-01234567"));
    }

    #[test]
    fn snapshot_file_names_round_trip() {
        for (image, name, file) in [
            ("/d/a.vhd", "1", "/d/a.1.vhd"),
            ("/d/a.b.vhd", "c.d", "/d/a.b.c.d.vhd"),
            ("/d/a", "x", "/d/a.x"),
        ] {
            assert_eq!(file_of(image.as_ref(), name), Path::new(file));
            assert_eq!(name_of(image.as_ref(), file.as_ref()).as_deref(), Some(name));
        }
        for other in ["/d/a.vhd", "/d/a..vhd", "/d/ab.1.vhd", "/e/a.1.vhd", "/d/a.1.vhdx"] {
            assert_eq!(name_of("/d/a.vhd".as_ref(), other.as_ref()), None, "{other}");
        }
    }
}
