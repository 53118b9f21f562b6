//! Finds the state of a disk, without changing anything.
//!
//! Every directory at the disk's names is looked at, wherever the state belongs now, so that a change of
//! permissions or mounts hides none. State that was created for a read-only LUN counts last.

use std::path::{Path, PathBuf};

use super::location::beside;
use super::migration::{follow, resolve};
use super::place::{Found, StatePaths, is_same};
use super::{ORIGINAL, has_registrations};
use crate::image::Access;
use crate::store::error::StoreError;
use crate::store::files::Files;
use crate::store::reservations;

impl StatePaths<'_> {
    /// Like [`Self::load`], but a read-only LUN does without state that is unavailable.
    pub(super) fn look(&self, files: &impl Files) -> Result<Option<Found>, StoreError> {
        match self.load(files) {
            Err(error) if self.access == Access::ReadOnly && error.is_unavailable() => Ok(None),
            found => found,
        }
    }

    /// `None` if the disk has no state yet.
    pub(super) fn load(&self, files: &impl Files) -> Result<Option<Found>, StoreError> {
        let mut reader = None;
        for start in self.starts() {
            match resolve(files, self, &start)? {
                Some(state) if state.is_reader => reader = Some(state),
                Some(state) => return self.refuse_rivals(files, &state).map(|()| Some(state)),
                None => {}
            }
        }
        let renamed = self.search(files)?.into_iter().min_by_key(|it| it.is_reader);
        Ok(reader.into_iter().chain(renamed).min_by_key(|it| it.is_reader))
    }

    /// Fails if the disk has other registrations than those in `state`: at a symbolic link to it, or from a time
    /// when this same file was served with another identity.
    fn refuse_rivals(&self, files: &impl Files, state: &Found) -> Result<(), StoreError> {
        let record = |state: &Found| files.read(&reservations::file_in(&state.folder)).ok();
        for start in self.starts().iter().skip(1).filter(|_| self.access == Access::ReadWrite) {
            let rival = if self.names[1..].iter().any(|link| beside(link) == *start) {
                resolve(files, self, start)?
            } else {
                let is_own =
                    |it: &Found| it.identity.naa != state.identity.naa && self.is_file_of(&it.identity);
                follow(files, start).ok().flatten().filter(is_own)
            };
            if let Some(rival) = rival
                && !rival.is_reader
                && has_registrations(&rival.folder, rival.identity.naa)
                && record(&rival) != record(state)
            {
                let link = self.names.last().unwrap_or(&self.image).clone();
                return Err(StoreError::Rival { link, folder: rival.folder });
            }
        }
        Ok(())
    }

    /// Searches the server's state directory for state that names this disk.
    fn search(&self, files: &impl Files) -> Result<Vec<Found>, StoreError> {
        let node = self.image.canonicalize().map_err(StoreError::host("find", &self.image))?;
        let name = format!("{}-", node.file_name().unwrap_or_default().to_string_lossy());
        let is_named =
            |folder: &Path| folder.file_name().is_some_and(|it| it.to_string_lossy().starts_with(&name));
        let is_own = |it: &Found| {
            it.image() == self.image || !self.metadata.is_file() && self.is_file_of(&it.identity)
        };
        let mut found = Vec::new();
        for folder in self.location.renamed(&self.image)? {
            match follow(files, &folder) {
                // After an I/O error, this may yet be a device's state under another name.
                Err(error)
                    if !is_named(&folder)
                        && !error.failed_path().is_some_and(|it| it.starts_with(&folder)) =>
                {
                    tracing::warn!(
                        "{error}. Skipping it in the search for the state of {}",
                        self.image.display()
                    );
                }
                state => found.extend(state?.filter(is_own)),
            }
        }
        Ok(found)
    }

    /// The disk of which this image is a copy, if `found` is its state.
    pub(super) fn original(&self, files: &impl Files, found: &Found) -> Result<Option<PathBuf>, StoreError> {
        let served = found.image();
        let has_identity = || {
            follow(files, &beside(served))
                .is_ok_and(|it| it.is_some_and(|it| it.identity.naa == found.identity.naa))
        };
        if !self.is_file_of(&found.identity) && self.is_other_disk(served) && has_identity() {
            return Ok(Some(served.into()));
        }
        let path = found.folder.join(ORIGINAL);
        let recorded = files.read(&path).map_err(StoreError::host("read", &path))?;
        let recorded = recorded.and_then(|bytes| String::from_utf8(bytes).ok()).map(PathBuf::from);
        Ok(recorded.filter(|original| !is_same(original, &self.image)))
    }
}
