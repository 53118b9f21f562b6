//! Tracks newly created images, so that they can be removed if their LUN is not served.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::backend::file::{HostFile, ParentFolders, host_children};
use crate::image::{Access, FileKey};
use crate::settings::lun::LunSettings;
use crate::settings::paths::real_name;
use crate::settings::spec::LunSpec;
use crate::store::lun_folder::{Keep, StoredState, Vacated, beside};
use crate::store::snapshots::Catalog;
use crate::store::{LunFolder, StateLocation, StoreError};
use crate::volume::formats;
use crate::volume::images::{self, ImageError};
use crate::volume::rules::dependents;
use crate::volume::space;

/// An image that was created for a LUN.
#[derive(Debug)]
pub struct CreatedImage {
    path: PathBuf,
    key: FileKey,
    golden: Option<PathBuf>,
    /// The location of its state.
    state: StateLocation,
    /// State directories that existed before the image was created, and so must not be removed with it.
    older: Vec<PathBuf>,
    /// The state and the snapshot catalog of an earlier disk of its name, which it has displaced.
    vacated: Vec<Vacated>,
    earlier_catalog: Option<PathBuf>,
}

impl CreatedImage {
    /// Creates the image of a LUN when it is missing.
    pub(crate) fn make(
        lun: &LunSpec,
        settings: &LunSettings,
        state: &StateLocation,
        parents: &Arc<ParentFolders>,
    ) -> Result<Option<Self>, ImageError> {
        let path = real_name(&lun.path);
        let mut older = states_of(&path, state);
        // Treat a directory that cannot be examined as already existing, so that `remove` never deletes it.
        older.retain(|folder| folder.try_exists().unwrap_or(true));
        let golden = settings.golden();
        let made = match &golden {
            Some(golden) => golden.clone_if_missing(lun, settings.physical_block, parents)?,
            None => images::create(lun, settings.physical_block)?,
        };
        let golden = golden.map(|golden| golden.path);
        Ok(made.map(|key| Self {
            path,
            key,
            golden,
            state: state.clone(),
            older,
            vacated: Vec::new(),
            earlier_catalog: None,
        }))
    }

    /// Whether nothing is at `path`, not even the state or snapshots of an earlier disk.
    pub(crate) fn is_vacant(path: &Path, state: &StateLocation) -> bool {
        let name = real_name(path);
        let mut places = states_of(&name, state).into_iter().chain([Catalog::path(&name), path.into()]);
        places.all(|place| place.try_exists().is_ok_and(|exists| !exists))
    }

    /// Sets aside what an earlier disk has left under the image's name.
    pub(crate) fn displace_earlier_disk(&mut self) -> Result<(), StoreError> {
        self.earlier_catalog = Catalog::set_aside(&self.path)?;
        let had_state = StoredState::at(&beside(&self.path)).is_some();
        self.vacated = LunFolder::vacate_names(&self.state, &self.path, Keep::Last)?;
        if had_state {
            let kept = self.vacated.iter().find_map(|vacated| vacated.kept.as_ref());
            let kept = kept.map(|folder| format!("; the earlier state is in {}", folder.display()));
            tracing::warn!(
                image = %self.path.display(),
                "it was missing, so this is a new disk with a new identity and no reservations{}",
                kept.unwrap_or_default()
            );
        }
        Ok(())
    }

    /// Deletes the unused image and the state directories created for it, and puts back what it has displaced.
    /// Does nothing if another process has
    /// opened the image.
    pub(crate) fn remove(&self) {
        let Ok(held) = HostFile::open(&self.path, Access::ReadWrite) else { return };
        if held.key().ok() != Some(self.key) {
            return;
        }
        let mut removed = std::fs::remove_file(&self.path);
        if let (Some(golden), Ok(())) = (&self.golden, &removed)
            && let Ok(format) = formats::presume(&held)
            && let Ok(id) = host_children::identity_at(golden, format)
        {
            dependents::unrecord(golden, id, &self.path);
        }
        for vacated in &self.vacated {
            removed = removed.and(vacated.undo(&self.path).map_err(io::Error::other));
        }
        if let Some(catalog) = &self.earlier_catalog {
            removed = removed.and(std::fs::rename(catalog, Catalog::path(&self.path)));
        }
        drop(std::fs::remove_file(space::reserve_of(&self.path)));
        for folder in states_of(&self.path, &self.state) {
            if folder.exists() && !self.older.contains(&folder) {
                removed = removed.and(std::fs::remove_dir_all(folder));
            }
        }
        if let Err(error) = removed {
            tracing::warn!(%error, "{} was created but is unused, and cannot be completely removed", self.path.display());
        }
    }
}

/// The directories that may hold the image's state or point to it.
fn states_of(image: &Path, state: &StateLocation) -> Vec<PathBuf> {
    vec![state.folder_of(image), StateLocation::BesideImage.folder_of(image)]
}
