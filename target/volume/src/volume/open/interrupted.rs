//! The steps of a rename and of a deletion that the next start repeats if they were interrupted.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lunkeep_host::replace::{file_at, rename_new};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::backend::file::{HostFile, host_children};
use crate::image::{Access, BlockFile, Format};
use crate::settings::paths::{folder_of, real_name};
use crate::store::claims::ImageId;
use crate::store::lun_folder::relocation::{self, Renaming};
use crate::store::lun_folder::with_suffix;
use crate::store::record::{self, Record};
use crate::store::runtime::within;
use crate::store::snapshots::{Catalog, file_of};
use crate::store::{Files as _, HostFiles, Naa, StateLocation, StoreError, stat};
use crate::volume::create::child::set_parent_path;
use crate::volume::rules::dependents;
use crate::volume::space;

/// Follows an image's name in that of its [`Deletion`].
const DELETION: &str = ".lunkeep-deleting";

/// Resolves an interrupted move from or to `path`, and the interrupted deletions in its directory. Returns
/// whether files may have been renamed.
pub(crate) fn recover(path: &Path, location: &StateLocation) -> Result<bool, StoreError> {
    static VISITED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    let folder = folder_of(&real_name(path)).to_owned();
    let is_first = VISITED.lock().insert(folder.clone());
    if is_first {
        Deletion::resume_all(&folder);
    }
    relocation::recover(location, path, &|image, renaming| rename(image, renaming, None))
}

/// Gives a disk's files the names that belong to `image`, and points them at their parents. `locked` is the
/// image, if this process has it open; its disk must be closed if its locator changes.
pub(crate) fn rename(image: &Path, renaming: &Renaming, locked: Option<&Arc<HostFile>>) -> io::Result<()> {
    let whole = |path: &Path| real_name(&folder_of(image).join(path));
    let from = folder_of(&whole(&renaming.from)).join(renaming.from.file_name().unwrap_or_default());
    let snapshots = renaming.snapshots.iter().map(|name| (file_of(&from, name), file_of(image, name)));
    let others = [(from.clone(), image.into()), (Catalog::path(&from), Catalog::path(image))];
    for (old, new) in others.into_iter().chain(snapshots) {
        match (file_at(&old), file_at(&new)) {
            (Err(error), _) if error.kind() == ErrorKind::NotFound => {}
            // Some file systems rename with a hard link.
            (Ok(one), Ok(other)) if one == other => fs::remove_file(&old)?,
            _ => rename_new(&old, &new).map_err(|error| within(&new, &error))?,
        }
    }
    [image, &from].into_iter().try_for_each(HostFile::sync_folder_of)?;
    for [child, parent] in &renaming.links {
        let child = whole(child);
        let file = match locked.filter(|_| child == image) {
            Some(file) => file.clone(),
            None => Arc::new(HostFile::open(&child, Access::ReadWrite).map_err(io::Error::other)?),
        };
        relink(&file, &whole(parent)).map_err(|error| within(&child, &error))?;
    }
    if let Some((golden, key)) = &renaming.golden
        && let (golden, Ok(key)) = (whole(golden), key.parse())
        && dependents::record_file(&golden, key, &from).exists()
    {
        match dependents::record(&golden, key, image) {
            Ok(()) => dependents::unrecord(&golden, key, &from),
            Err(error) => tracing::warn!(%error, "cannot record the new name of a clone"),
        }
    }
    space::keep_reserve(&from, false);
    space::keep_reserve(image, false);
    Ok(())
}

fn relink(file: &Arc<HostFile>, parent: &Path) -> io::Result<()> {
    let format = if Format::Vhdx.may_be_in(&**file)? { Format::Vhdx } else { Format::Vhd };
    let open = file.host_file()?.ok_or(ErrorKind::NotFound)?;
    let modified = open.metadata()?.modified()?;
    let id = host_children::identity_at(parent, format)?;
    set_parent_path(&(file.clone() as _), format, (parent, id), folder_of(file.path()))?;
    // The disk's content is the same, so the checksums that are cached for this time stay valid.
    drop(open.set_modified(modified));
    open.sync_all()
}

/// What remains to be removed of a disk once its image is gone. It is stored beside the image, and its paths are
/// relative to that directory.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Deletion {
    /// The other files in the image's directory, by name.
    pub(crate) files: Vec<(String, ImageId)>,
    pub(crate) state: PathBuf,
    pub(crate) naa: Naa,
    /// Whether the name is refused afterwards.
    pub(crate) keeps_name: bool,
    /// The image of which the disk was a clone, and the key of that image's records.
    pub(crate) golden: Option<(PathBuf, String)>,
}

impl Record for Deletion {
    const KIND: &'static str = "disk deletion";
    const VERSION: u32 = 1;
}

impl Deletion {
    fn path(image: &Path) -> PathBuf {
        with_suffix(image, DELETION)
    }

    /// Removes the locked `image`, and then the rest. The image goes first, so that it is never left without
    /// its fences or parents.
    pub(crate) fn run(&self, image: &Path) -> io::Result<()> {
        let path = Self::path(image);
        // A full file system is a reason to delete a disk.
        if let Err(error) = record::save(&HostFiles, &path, self) {
            tracing::warn!(%error, "a crash during this deletion would leave files behind");
            drop(fs::remove_file(with_suffix(&path, ".new")));
        }
        fs::remove_file(image).inspect_err(|_| drop(HostFiles.remove(&path)))?;
        self.finish(image)
    }

    fn finish(&self, image: &Path) -> io::Result<()> {
        HostFile::sync_folder_of(image)?;
        for (name, id) in &self.files {
            let file = image.with_file_name(Path::new(name).file_name().unwrap_or_default());
            if file.symlink_metadata().is_ok_and(|it| it.is_file() && ImageId::of(&it) == *id) {
                fs::remove_file(file)?;
            }
        }
        if let Some((golden, Ok(key))) = self.golden.as_ref().map(|(golden, key)| (golden, key.parse())) {
            dependents::unrecord(&folder_of(image).join(golden), key, image);
        }
        for folder in relocation::former_names(image).iter().filter(|_| !self.keeps_name) {
            relocation::remove_former_name(folder).map_err(io::Error::other)?;
        }
        let state = folder_of(image).join(&self.state);
        relocation::remove_state(&state, (image, self.naa), self.keeps_name).map_err(io::Error::other)?;
        HostFile::sync_folder_of(image)?;
        HostFiles.remove(&Self::path(image))?;
        HostFile::sync_folder_of(image)
    }

    /// A failure is only logged, because it concerns no disk that is being opened.
    fn resume_all(folder: &Path) {
        for entry in stat::entries(folder).unwrap_or_default() {
            let name = entry.file_name();
            let name = name.to_string_lossy();
            let Some(image) = name.trim_end_matches(".new").strip_suffix(DELETION) else { continue };
            let image = folder.join(image);
            let resumed = match record::load::<Self>(&HostFiles, &Self::path(&image)) {
                Ok(Some(deletion)) if matches!(stat::metadata(&image), Ok(None)) => deletion.finish(&image),
                Ok(_) => HostFiles.remove(&entry.path()),
                Err(error) => Err(io::Error::other(error)),
            };
            if let Err(error) = resumed {
                tracing::warn!(image = %image.display(), %error, "cannot finish its interrupted deletion");
            }
        }
    }
}
