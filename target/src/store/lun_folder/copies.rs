//! Protects the fences in other copies of a LUN's state, when one copy is about to be served writable.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::place::{Found, follow, is_later, is_same, is_set_aside, reader_sibling};
use super::{LunFolder, MOVED, READER, RESTORED, StateLocation};
use crate::image::advice::shell;
use crate::store::error::StoreError;
use crate::store::files::HostFiles;
use crate::store::identity::{Moved, Naa};
use crate::store::record;
use crate::store::revisions::REVISIONS;

impl LunFolder {
    /// Checks that this open LUN would find its current reservations if it were opened again.
    pub(crate) fn check_in_place(&self) -> Result<(), StoreError> {
        let (live, naa) = (self.summary.get(), self.identity.naa);
        if !self.is_authoritative() || !live.has_registrations {
            return Ok(());
        }
        if Self::state_in(&self.path)?.is_some_and(|(_, stored)| stored.naa == naa)
            && (live.is_lost || Self::has_revision(&self.path, naa, live.revision)? != Some(false))
        {
            return Ok(());
        }
        Err(StoreError::host("reopen", &self.path)(io::Error::other(
            "the state was moved, deleted or replaced while being served, and lacks the LUN's persistent \
             reservations. Put it back; or to do without them, run `ctl lun remove` first",
        )))
    }

    /// Whether this open state was replaced by a copy in which another server has changed the reservations.
    pub(crate) fn is_superseded(&self) -> Result<bool, StoreError> {
        Ok(self.summary.is_foreign(Self::summary_in(&self.current_path(), self.identity.naa)?))
    }

    /// Whether `folder` is this open state, or a copy of it without later changes.
    pub(crate) fn includes(&self, folder: &Path) -> Result<bool, StoreError> {
        let own = self.current_path();
        if is_same(folder, &own) {
            return Ok(true);
        }
        // The LUN enforces the reservations in memory, even if their stored record has been damaged since.
        let (live, copy) = (self.summary.get(), Self::summary_in(folder, self.identity.naa)?);
        if live.is_lost || copy.is_lost {
            return Ok(false);
        }
        let list = own.join(REVISIONS);
        Ok(live.revision.follows(copy.revision, &list).map_err(StoreError::host("read", &list))?
            == Some(true))
    }

    /// Checks that no fence is lost if the state of LUN `naa` in `source` is served from `destination`.
    pub(crate) fn check_copies(
        source: &Path,
        destination: &Path,
        naa: Naa,
        image: &Path,
    ) -> Result<(), StoreError> {
        for copy in [destination, &reader_sibling(destination)] {
            if is_same(source, copy) || !exists(copy)? {
                continue;
            }
            let other = Self::summary_in(copy, naa)?;
            if !other.has_registrations || other.is_lost {
                continue;
            }
            let own = Self::summary_in(source, naa)?;
            let may_lose_fence = if exists(&copy.join(MOVED))? {
                // This is the copy of a read-only LUN, whose changes the image does not record.
                match own.is_lost {
                    true => Self::has_revision(copy, naa, own.revision)? == Some(true),
                    false => Self::has_revision(source, naa, other.revision)? != Some(true),
                }
            } else {
                own.is_lost && !exists(&source.join(RESTORED))?
            };
            if may_lose_fence {
                let is_diverged = own.has_registrations
                    && !own.is_lost
                    && Self::has_revision(copy, naa, own.revision)? != Some(true);
                return Err(refusal(source, copy, is_diverged.then_some(image)));
            }
        }
        Ok(())
    }

    /// Whether `copy` leads to an unused copy of the state in `folder` with no fence that could be lost, or to
    /// a place that this state has left.
    pub(crate) fn supersedes(folder: &Path, copy: &Path) -> Result<bool, StoreError> {
        let states = Self::state_in(folder)?.zip(follow(&HostFiles, copy)?);
        let Some(((folder, own), lookup)) = states else { return Ok(false) };
        let naa = own.naa;
        if lookup.naa != Some(naa) || Self::is_in_use(&lookup.folder) {
            return Ok(false);
        }
        let Some(Found { folder: copy, identity }) = lookup.found() else {
            let pointer = record::load::<Moved>(&HostFiles, &copy.join(MOVED))?;
            return Ok(!exists(&lookup.folder)? && pointer.is_some_and(|it| !is_later(&it, &own)));
        };
        let (own, other) = (Self::summary_in(&folder, naa)?.revision, Self::summary_in(&copy, naa)?.revision);
        // A copy from before a restore can still have been served after it, unless the restore replaced it.
        if own.history() > other.history() {
            return Ok(is_set_aside(&copy, &identity));
        }
        Ok(Self::has_revision(&folder, naa, other)? == Some(true))
    }

    /// Fails if `folder` leads to an identity or a pointer that cannot be read or is invalid.
    pub(crate) fn check_readable(folder: &Path) -> Result<(), StoreError> {
        follow(&HostFiles, folder).map(drop)
    }

    /// The directory to which `folder` leads, if it should hold state but has no usable identity.
    pub(crate) fn unavailable_in(folder: &Path) -> Option<PathBuf> {
        match follow(&HostFiles, folder) {
            Ok(Some(lookup)) => lookup.identity.is_none().then_some(lookup.folder),
            Ok(None) => Self::was_served_writable(folder).then(|| folder.into()),
            Err(_) => Some(Self::destination_of(folder).unwrap_or_else(|_| folder.into())),
        }
    }

    /// The directories in `location` that have registrations under another name than `device`, each with that
    /// name. Omits state that was moved, set aside or created for a read-only LUN, and unwanted names.
    ///
    /// # Errors
    /// Fails if the identity stored under the device node's name is unreadable. Other unreadable identities
    /// are omitted, so that one damaged state does not stop every device.
    pub(crate) fn others_registered(
        location: &StateLocation,
        device: &Path,
        is_wanted: impl Fn(&Path) -> bool,
    ) -> Result<Vec<(PathBuf, PathBuf)>, StoreError> {
        let node = device.canonicalize().map_err(StoreError::host("find", device))?;
        Self::check_readable(&location.folder_of(&node))?;
        let with_image = |folder: PathBuf| {
            let (_, identity) = Self::readable_state_in(&folder).filter(|(at, _)| *at == folder)?;
            let image = Some(PathBuf::from(identity.image)).filter(|image| is_wanted(image))?;
            let (name, _hash) = folder.file_name()?.to_str()?.rsplit_once('-')?;
            let is_active = image.ends_with(name) && !folder.join(READER).exists();
            Some((Self::registered_in(&folder).filter(|_| is_active && image != device)?, image))
        };
        Ok(location.all(Path::new(""))?.into_iter().filter_map(with_image).collect())
    }
}

fn exists(path: &Path) -> Result<bool, StoreError> {
    match path.try_exists() {
        Err(error) if error.kind() == ErrorKind::InvalidFilename => Ok(false),
        found => found.map_err(StoreError::host("look at", path)),
    }
}

/// `diverged` is the image, if it may have recorded changes that `copy` lacks.
fn refusal(source: &Path, copy: &Path, diverged: Option<&Path>) -> StoreError {
    let quoted = |path: &Path| shell(&path.to_string_lossy());
    let other = quoted(copy);
    // Earlier releases keep no list.
    let list = if copy.join(REVISIONS).exists() { format!(" {other}/{REVISIONS}") } else { String::new() };
    let forget = diverged.map(|image| format!(" and `{}`", forget_command(image))).unwrap_or_default();
    StoreError::host("use", source)(io::Error::other(format!(
        "the copy in {other} has other persistent reservations, for example from serving the image read-only. Stop \
         serving it, and choose one set: to use those of the copy, run `cp {other}/reservations.json{list} {}`\
         {forget}; to discard them, run `rm {other}/reservations.json`. An initiator that is fenced only in the \
         other set can then write",
        quoted(source)
    )))
}

/// The command after which `image` accepts any state.
pub(crate) fn forget_command(image: &Path) -> String {
    format!("lunkeep-target image forget --name --force {}", shell(&image.to_string_lossy()))
}
