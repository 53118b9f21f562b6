//! Brings the state of a disk into the directory where it belongs, or creates it there.
//!
//! That directory has precedence over all others. So a move is a copy, after which the source is retired.

use std::path::{Path, PathBuf};

use super::aside::retire;
use super::copy::{copy_state, remove, set_reader, sync, write};
use super::migration::resolve;
use super::place::{Found, StatePaths, is_same};
use super::{DEPARTURE, LOCK, LUNS, ORIGINAL, READER, lock, make_unsynced_folder};
use crate::image::Access;
use crate::store::error::StoreError;
use crate::store::files::Files;
use crate::store::folder_lock::FolderLock;
use crate::store::identity::LunIdentity;

/// A locked state directory. The identity of a writable LUN is not stored yet if it is new or has a new inode.
pub(super) struct Locked {
    pub(super) folder: PathBuf,
    pub(super) identity: LunIdentity,
    pub(super) lock: FolderLock,
}

impl StatePaths<'_> {
    pub(super) fn settle(&self, files: &impl Files, random: [u8; 8]) -> Result<Locked, StoreError> {
        let home = self.home()?;
        let locked = match self.load(files)? {
            // A read-only LUN keeps the separate state that it has.
            Some(found) if found.is_reader && self.access == Access::ReadOnly && self.is_at_name(&found) => {
                return self.open(files, &found.folder, random);
            }
            Some(found) if !is_same(&found.folder, home) => self.fetch(files, &found)?,
            _ => self.open(files, home, random)?,
        };
        // This drops the pointer beside a symbolic link, and a source that remained after a power cut.
        for start in
            self.starts().iter().filter(|start| is_same(&locked.folder, home) && !is_same(start, home))
        {
            if let Ok(Some(left)) = resolve(files, self, start)
                && left.identity.naa == locked.identity.naa
                && let Ok(_held) = lock(start, &self.image)
            {
                retire(files, &Found { folder: start.clone(), ..left });
            }
        }
        Ok(locked)
    }

    fn is_at_name(&self, found: &Found) -> bool {
        self.starts().iter().any(|start| is_same(start, &found.folder))
    }

    pub(super) fn lock_folder(&self, files: &impl Files, folder: &Path) -> Result<FolderLock, StoreError> {
        // Storing the identity syncs the name, which a start does for all its LUNs concurrently.
        make_unsynced_folder(files, folder)?;
        lock(folder, &self.image)
    }

    /// Locks `folder`, and uses the state in it. `seed` makes the identity if there is none.
    pub(super) fn open(
        &self,
        files: &impl Files,
        folder: &Path,
        seed: [u8; 8],
    ) -> Result<Locked, StoreError> {
        let lock = self.lock_folder(files, folder)?;
        let reads = self.access == Access::ReadOnly;
        let identity = match Found::read(files, folder)? {
            // At most the inode has changed, as by a snapshot.
            Some(found) if !reads && !found.is_reader && found.image() == self.image => {
                self.bind(found.identity)
            }
            Some(found) => self.adopt(files, &found)?,
            None => {
                let identity = self.new_identity(seed);
                if folder.join(DEPARTURE).exists() {
                    remove(files, &folder.join(DEPARTURE)).and_then(|()| sync(files, folder))?;
                }
                if reads {
                    set_reader(files, folder, true)?;
                    // Other readers wait for it.
                    write(files, folder, &identity)?;
                } else if folder.join(READER).exists() {
                    set_reader(files, folder, false)?;
                }
                identity
            }
        };
        Ok(Locked { folder: folder.into(), identity, lock })
    }

    /// Makes the locked state `found` name this disk.
    fn adopt(&self, files: &impl Files, found: &Found) -> Result<LunIdentity, StoreError> {
        if found.is_reader && self.access == Access::ReadWrite {
            set_reader(files, &found.folder, false)?;
        }
        // The identity ceases to name the original of a copy. Without this record, serving both causes only a warning.
        if let Some(original) = self.original(files, found)?.filter(|it| it == found.image()) {
            drop(files.write(&found.folder.join(ORIGINAL), original.as_os_str().as_encoded_bytes()));
        }
        let identity = self.bind(found.identity.clone());
        match write(files, &found.folder, &identity) {
            Err(error) if error.is_full() => {
                tracing::warn!("{error}. The image is served with the existing state");
                Ok(found.identity.clone())
            }
            written => written.map(|_| identity),
        }
    }

    /// Moves the state `found` to where it belongs. State that another disk may still need is copied instead.
    fn fetch(&self, files: &impl Files, found: &Found) -> Result<Locked, StoreError> {
        let home = self.home()?;
        let above = found.folder.parent().filter(|above| above.ends_with(LUNS));
        let is_left = above.is_some() && !self.is_other_disk(found.image());
        let is_own = self.is_file_of(&found.identity) || self.is_at_name(found);
        let source = (!found.is_reader && (is_own || is_left)).then(|| lock(&found.folder, &self.image));
        let source = match source {
            Some(Err(_)) if !is_own => None,
            source => source.transpose()?,
        };
        if self.load(files)?.as_ref() != Some(found) {
            return Err(StoreError::InUse { image: self.image.clone(), lock: found.folder.join(LOCK) });
        }
        let is_sibling = above.zip(home.parent()).is_some_and(|(one, other)| is_same(one, other));
        let source = match source {
            // A device has several names, under any of which a leftover of a copy could be found.
            Some(lock) if is_sibling && !self.metadata.is_file() && !home.exists() => {
                let identity = self.adopt(files, found)?;
                files.rename(&found.folder, home).map_err(StoreError::host("rename", &found.folder))?;
                sync(files, home.parent().unwrap_or(home))?;
                return Ok(Locked { folder: home.into(), identity, lock });
            }
            source => source,
        };
        match (self.copy_into(files, found, home, found.is_reader), source) {
            (Err(error), Some(lock))
                if error.is_full() && is_own && self.load(files)?.as_ref() == Some(found) =>
            {
                tracing::warn!("{error}. The state stays in {} until the next start", found.folder.display());
                Ok(Locked { folder: found.folder.clone(), identity: self.adopt(files, found)?, lock })
            }
            (Ok(locked), Some(_held)) => {
                tracing::info!("moved the state in {} to {}", found.folder.display(), home.display());
                retire(files, found);
                Ok(locked)
            }
            (copied, _) => copied,
        }
    }

    /// Locks `folder`, and gives it a copy of the state `found`.
    pub(super) fn copy_into(
        &self,
        files: &impl Files,
        found: &Found,
        folder: &Path,
        is_reader: bool,
    ) -> Result<Locked, StoreError> {
        let lock = self.lock_folder(files, folder)?;
        copy_state(files, [&found.folder, folder], &found.identity, is_reader, &[])?;
        let identity = self.adopt(files, &Found { folder: folder.into(), is_reader, ..found.clone() })?;
        Ok(Locked { folder: folder.into(), identity, lock })
    }
}
