//! Moves the state of an image into its directory, or creates it there.
//!
//! Each step of a move is durable before the next begins. A power cut leaves either the old directory
//! authoritative, or two directories that point to each other. Those hold the same state, since nothing is
//! served before the last step.
//!
//! An image can always be served read-only, with separate state if necessary: another server may be reading
//! it and hold its state, or it may be on storage that several hosts share. Such *reader state* is marked,
//! and any other state of the image takes precedence.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::aside::{free_name, lasting_place};
use super::place::{Choice, Found, Origin, StatePaths, is_reader_state, is_same};
use super::{
    BACKING, IDENTITY, IMAGE, LOCK, MOVED, NUMBERS, ORIGINAL, PARAMETERS, PORTS, READER, RESTORED,
    SECTOR_SIZE, StateLocation, TARGET, TRANSFERRED, has_registrations, lock, make_folder, reservations,
};
use crate::image::Access;
use crate::store::claims::{AREA, CONTENT};
use crate::store::error::StoreError;
use crate::store::files::Files;
use crate::store::identity::{LunIdentity, Moved, Naa};
use crate::store::record;
use crate::store::replace::RECORD_BACKUP;
use crate::store::unflushed;

/// Maximum attempts to copy a state file that a running server keeps rewriting.
const COPIES_MAX: usize = 5;

impl StatePaths<'_> {
    /// Moves the image's state into `self.folder`, or creates new state there. Returns the directory's lock,
    /// the LUN's identity, and whether the caller can skip [`begin`](Self::begin).
    pub(super) fn settle(
        &mut self,
        files: &impl Files,
        access: Access,
        random: [u8; 8],
    ) -> Result<(File, LunIdentity, bool), StoreError> {
        let reads = access == Access::ReadOnly;
        let held = self.lock_folder(files)?;
        let choice = match self.load(files) {
            Err(error) if reads && error.is_unavailable() => {
                tracing::warn!("{error}. The image is read-only and is served with separate state");
                let held = self.use_reader_folder(files, held)?;
                mark(files, &self.folder, READER)?;
                return Ok((held, self.keep(files, self.own(files)?, random)?, true));
            }
            choice => choice?,
        };
        let origin = choice.as_ref().map_or(Origin::Own, |it| it.origin);
        let found = choice.map(|it| it.found);
        let original = found.as_ref().map_or(Ok(None), |found| self.original(files, found))?;
        let held = self.move_foreign_state_aside(files, found.as_ref(), held)?;
        let is_new = found.is_none();
        let identity = match found {
            Some(found) if origin != Origin::Own => {
                let (identity, _) = self.copy_from(files, &found, random)?;
                self.record_original(files, original);
                if origin == Origin::Absent && !reads {
                    free_name(files, &found);
                }
                identity
            }
            // A read-only LUN copies the state instead of moving it, even if no server is using the original.
            Some(found) if !is_same(&found.folder, &self.folder) && reads => {
                let held = self.use_reader_folder(files, held)?;
                return Ok((held, self.copy(files, &found, random)?, true));
            }
            Some(found) if !is_same(&found.folder, &self.folder) => {
                let identity = self.take(files, &found, random)?;
                self.record_original(files, original);
                return Ok((held, identity, true));
            }
            Some(Found { identity: kept, .. }) => {
                self.record_original(files, original);
                match self.keep(files, Some(kept.clone()), random) {
                    // Tolerate a full file system, because the existing identity record is still valid.
                    Err(error) if error.is_full() => {
                        tracing::warn!("{error}. The image is served with the existing state");
                        kept
                    }
                    identity => identity?,
                }
            }
            None => {
                if reads {
                    mark(files, &self.folder, READER)?;
                }
                self.identity(None, random)?
            }
        };
        if !reads {
            unmark_reader(files, &self.folder)?;
        }
        remove_pointer(files, &self.folder)?;
        let beside = StateLocation::BesideImage.folder_of(&self.image);
        // Normally the caller runs `begin` later, after opening other LUNs. Run it now if `IMAGE.lunkeep`
        // would be outdated or empty until then, because opening those LUNs may inspect that directory.
        let is_plain = if is_new {
            !beside.exists()
        } else {
            is_same(&beside, &self.folder) || self.pointer(files, identity.naa)?.is_some()
        };
        let can_wait = (reads || is_plain) && origin == Origin::Own;
        if !can_wait {
            self.begin(files, &identity, access, random)?;
        }
        Ok((held, identity, !can_wait))
    }

    /// Prepares the LUN's state for serving by making it durable. For a writable LUN, also updates
    /// `IMAGE.lunkeep/moved.json` if needed, so that older copies of the state are detected as stale.
    pub(super) fn begin(
        &self,
        files: &impl Files,
        identity: &LunIdentity,
        access: Access,
        random: [u8; 8],
    ) -> Result<(), StoreError> {
        write(files, &self.folder, identity)?;
        files.sync_folder(&self.folder).map_err(StoreError::host("sync", &self.folder))?;
        if access == Access::ReadWrite {
            self.write_adjacent_pointer(files, identity, random)?;
        }
        Ok(())
    }

    /// Remembers the `original` of a copy, which the identity ceases to name. Without the record, serving both
    /// causes only a warning.
    fn record_original(&self, files: &impl Files, original: Option<PathBuf>) {
        let Some(original) = original else { return };
        let path = self.folder.join(ORIGINAL);
        let text = original.as_os_str().as_encoded_bytes();
        if files.read(&path).is_ok_and(|recorded| recorded.as_deref() != Some(text)) {
            drop(files.write(&path, text));
        }
    }

    /// Renames `self.folder` out of the way if it holds the state of another LUN, whose image used to be at
    /// this image's path. That state can still be found by its NAA designator. Returns the lock on
    /// `self.folder`, which is recreated after a rename.
    fn move_foreign_state_aside(
        &self,
        files: &impl Files,
        found: Option<&Found>,
        held: File,
    ) -> Result<File, StoreError> {
        let is_other = |own: &LunIdentity| match found {
            // The fences of another copy of this disk are needed if that copy was renamed.
            Some(found) if found.identity.naa == own.naa => {
                self.is_file
                    && !self.is_file_of(own)
                    && !is_same(&found.folder, &self.folder)
                    && has_registrations(&self.folder, own.naa)
            }
            _ => true,
        };
        let Some(other) = self.active_identity(files)?.filter(is_other) else { return Ok(held) };
        let aside = lasting_place(&self.folder, Some(other.naa));
        files.rename(&self.folder, &aside).map_err(StoreError::host("rename", &self.folder))?;
        self.lock_folder(files)
    }

    /// Leaves `self.folder` if it holds a writable LUN's state, which may be the newest copy. Returns the
    /// lock that replaces `held`.
    fn use_reader_folder(&mut self, files: &impl Files, held: File) -> Result<File, StoreError> {
        let folder = self.reader_folder(files)?;
        if folder == self.folder {
            return Ok(held);
        }
        self.folder = folder;
        self.lock_folder(files)
    }

    /// Locks `self.folder` as the separate state of a read-only LUN.
    pub(super) fn settle_reader(
        &self,
        files: &impl Files,
        random: [u8; 8],
    ) -> Result<(File, LunIdentity), StoreError> {
        let held = self.lock_folder(files)?;
        mark(files, &self.folder, READER)?;
        Ok((held, self.keep(files, self.own(files)?, random)?))
    }

    fn lock_folder(&self, files: &impl Files) -> Result<File, StoreError> {
        make_folder(files, &self.folder)?;
        lock(&self.folder, &self.image)
    }

    /// Saves the identity `kept` for this image, or a new identity if it is `None`.
    fn keep(
        &self,
        files: &impl Files,
        kept: Option<LunIdentity>,
        random: [u8; 8],
    ) -> Result<LunIdentity, StoreError> {
        let identity = self.identity(kept, random)?;
        write(files, &self.folder, &identity)?;
        Ok(identity)
    }

    fn identity(&self, kept: Option<LunIdentity>, random: [u8; 8]) -> Result<LunIdentity, StoreError> {
        let naa = Naa::generate(random);
        let new = || LunIdentity {
            naa,
            serial: naa.to_string(),
            image: String::new(),
            inode: 0,
            born: None,
            starts: [0; 2],
        };
        self.bind_to_image(kept.unwrap_or_else(new))
    }

    /// `identity`, updated to refer to this image file.
    pub(super) fn bind_to_image(&self, identity: LunIdentity) -> Result<LunIdentity, StoreError> {
        Ok(LunIdentity { image: self.text()?.into(), inode: self.inode, born: self.born, ..identity })
    }

    /// Copies the state `found` for a read-only LUN. The original stays in place and remains authoritative.
    /// If a copy already exists, it is reused with any changes made to it.
    fn copy(&self, files: &impl Files, found: &Found, random: [u8; 8]) -> Result<LunIdentity, StoreError> {
        match self.own(files)?.filter(|own| own.naa == found.identity.naa) {
            None => Ok(self.copy_from(files, found, random)?.0),
            own => {
                save_pointer(files, &self.folder, found)?;
                self.keep(files, own, random)
            }
        }
    }

    /// Moves the authoritative state `found` into this directory.
    fn take(&self, files: &impl Files, found: &Found, random: [u8; 8]) -> Result<LunIdentity, StoreError> {
        let _held = lock(&found.folder, &self.image)?;
        if self.load(files)? != Some(Choice { found: found.clone(), origin: Origin::Own }) {
            // Another process moved the state before we locked it.
            return Err(StoreError::InUse { image: self.image.clone(), lock: found.folder.join(LOCK) });
        }
        // Remove any `moved.json` that an interrupted move left in the source directory.
        remove_pointer_durably(files, &found.folder)?;
        // Before copying, store the image's stable name in the source directory's identity file, because
        // devices may be renumbered after a power cut. Also advance the generation counter (`starts`), which
        // makes older copies of the state stale.
        let identity = advance(self.bind_to_image(found.identity.clone())?, random);
        write(files, &found.folder, &identity)?;
        let found = &Found { folder: found.folder.clone(), identity };
        let (identity, copied) = self.copy_from(files, found, random)?;
        let new = Found { folder: self.folder.clone(), identity };
        save_pointer(files, &found.folder, &new)?;
        unmark_reader(files, &self.folder)?;
        remove_pointer_durably(files, &self.folder)?;
        // Removing `moved.json` from the old directory frees that directory for another LUN. Do so only if
        // `IMAGE.lunkeep` now leads directly to the new directory.
        let beside = StateLocation::BesideImage.folder_of(&self.image);
        // The old directory may belong to another hard link of the image, which must still find the state.
        // Go by its name, because an interrupted move has already changed the path in its identity.
        let is_of_link = found.folder.with_extension("").is_file();
        if is_of_link && is_same(&found.folder.with_extension(""), &self.image) {
            mark(files, &found.folder, TRANSFERRED)?;
        }
        let drop_pointer = self.write_adjacent_pointer(files, &new.identity, random)?
            && !is_same(&beside, &found.folder)
            && !is_of_link;
        if let Err(error) = clear(files, &found.folder, &copied, drop_pointer) {
            tracing::warn!(%error, "{} is out of date, and cannot be emptied", found.folder.display());
        }
        Ok(new.identity)
    }

    /// Copies the state files from `found.folder` to `self.folder`. First writes a `moved.json` that points
    /// back to the source, so that a partial copy is never used. Returns the identity and the paths that were
    /// copied.
    fn copy_from(
        &self,
        files: &impl Files,
        found: &Found,
        random: [u8; 8],
    ) -> Result<(LunIdentity, Vec<PathBuf>), StoreError> {
        save_pointer(files, &self.folder, found)?;
        let records = [
            AREA,
            CONTENT,
            IDENTITY,
            IMAGE,
            reservations::MARKER,
            NUMBERS,
            ORIGINAL,
            PARAMETERS,
            PORTS,
            RESTORED,
            SECTOR_SIZE,
            TARGET,
            unflushed::FILES[0],
            unflushed::FILES[1],
        ]
        .map(|name| self.folder.join(name));
        for old in records.into_iter().chain([reservations::file_in(&self.folder)]) {
            files.remove(&old).map_err(StoreError::host("remove", &old))?;
        }
        let from = &found.folder;
        let mut copied = Vec::new();
        for entry in from.read_dir().map_err(StoreError::host("read", from))? {
            let entry = entry.map_err(StoreError::host("read", from))?;
            let is_file = entry.file_type().is_ok_and(|kind| kind.is_file());
            let name = entry.file_name();
            let name = name.to_string_lossy();
            if is_file
                && ![BACKING, IDENTITY, LOCK, MOVED, READER, TRANSFERRED]
                    .contains(&name.trim_end_matches(RECORD_BACKUP))
            {
                let copy = self.folder.join(entry.file_name());
                if copy_file(files, &entry.path(), &copy)? {
                    files.sync_file(&copy).map_err(StoreError::host("sync", &copy))?;
                    copied.push(entry.path());
                }
            }
        }
        files.sync_folder(&self.folder).map_err(StoreError::host("sync", &self.folder))?;
        Ok((self.keep(files, Some(found.identity.clone()), random)?, copied))
    }

    /// Makes `IMAGE.lunkeep/moved.json` point to `self.folder`, and returns whether the state can be found
    /// through `IMAGE.lunkeep`. Advances the generation counter in both `moved.json` and `identity.json`, so
    /// that older copies of the state can be detected.
    fn write_adjacent_pointer(
        &self,
        files: &impl Files,
        identity: &LunIdentity,
        random: [u8; 8],
    ) -> Result<bool, StoreError> {
        let beside = StateLocation::BesideImage.folder_of(&self.image);
        // This image has the state again. A marker that remains can only cause a needless refusal.
        for marker in [&beside, &self.folder].map(|folder| folder.join(TRANSFERRED)) {
            if marker.exists() {
                drop(files.remove(&marker));
            }
        }
        if !self.is_file || is_same(&beside, &self.folder) {
            return Ok(self.is_file);
        }
        let old = self.pointer(files, identity.naa)?;
        let before = old.as_ref().map_or(0, |pointer| pointer.start);
        let start = next_start(before.max(identity.starts[1]), random);
        let identity = LunIdentity { starts: [before, start], ..identity.clone() };
        let pointer = pointer_to(&self.folder, &identity);
        let leave = || {
            // Lock `IMAGE.lunkeep` only if it has no `moved.json` yet. Once that file exists, only a
            // read-only LUN can be using the state in that directory.
            let _lock = if old.is_none() {
                make_folder(files, &beside)?;
                Some(lock(&beside, &self.image)?)
            } else {
                None
            };
            // Write `identity.json` before `moved.json`. It holds both the old and the new generation
            // counter, so a power cut between the two writes is harmless.
            write(files, &self.folder, &identity)?;
            record::save(files, &beside.join(MOVED), &pointer)
        };
        match leave() {
            Ok(()) => Ok(true),
            // Fail if `moved.json` keeps its old generation counter, because a stale copy of the state with
            // that counter would still be accepted. On a full file system, only warn.
            Err(error) if before != 0 && !error.is_full() => {
                Err(StoreError::Unnumbered { folder: beside, source: Box::new(error) })
            }
            Err(error) => {
                tracing::warn!(
                    "{error}. With another state directory, the image could appear as a different disk or have outdated reservations"
                );
                Ok(false)
            }
        }
    }
}

/// Copies a state file that a running server may be renaming or overwriting, and retries if the copy is torn.
/// Returns `Ok(false)` if the file no longer exists.
fn copy_file(files: &impl Files, from: &Path, to: &Path) -> Result<bool, StoreError> {
    let is_record = from.extension().is_some_and(|extension| extension == "json");
    for _ in 0..COPIES_MAX {
        match std::fs::copy(from, to) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                files.remove(to).map_err(StoreError::host("remove", to))?;
                return Ok(false);
            }
            copied => copied.map_err(StoreError::host("write", to))?,
        };
        if !is_record || record::is_whole(files, to)? {
            break;
        }
    }
    Ok(true)
}

/// The next value of the state's generation counter. The increment is random, so that two hosts that both
/// advance from `last` are unlikely to get the same value.
fn next_start(last: u64, random: [u8; 8]) -> u64 {
    last.saturating_add((u64::from_be_bytes(random) >> 32) + 1)
}

/// `identity` with a new start number.
fn advance(identity: LunIdentity, random: [u8; 8]) -> LunIdentity {
    let last = identity.starts[1];
    LunIdentity { starts: [last, next_start(last, random)], ..identity }
}

pub(super) fn write(files: &impl Files, folder: &Path, identity: &LunIdentity) -> Result<(), StoreError> {
    let path = folder.join(IDENTITY);
    if record::load(files, &path)?.as_ref() == Some(identity) {
        return Ok(());
    }
    record::save(files, &path, identity)
}

fn pointer_to(folder: &Path, identity: &LunIdentity) -> Moved {
    Moved { to: folder.to_string_lossy().into(), naa: Some(identity.naa), start: identity.starts[1] }
}

/// Writes a `moved.json` into `folder` that points to `state.folder`. Any LUN state in `folder` is then
/// ignored.
pub(super) fn save_pointer(files: &impl Files, folder: &Path, state: &Found) -> Result<(), StoreError> {
    record::save(files, &folder.join(MOVED), &pointer_to(&state.folder, &state.identity))
}

/// Durably creates the empty marker file `name` in `folder`.
pub(super) fn mark(files: &impl Files, folder: &Path, name: &str) -> Result<(), StoreError> {
    let path = folder.join(name);
    files.write(&path, b"").map_err(StoreError::host("write", &path))?;
    files.sync_folder(folder).map_err(StoreError::host("sync", folder))
}

fn unmark_reader(files: &impl Files, folder: &Path) -> Result<(), StoreError> {
    if !is_reader_state(files, folder)? {
        return Ok(());
    }
    let path = folder.join(READER);
    files.remove(&path).map_err(StoreError::host("remove", &path))?;
    files.sync_folder(folder).map_err(StoreError::host("sync", folder))
}

/// Durably removes `moved.json` from `folder`, so that the LUN state in `folder` itself is used.
fn remove_pointer_durably(files: &impl Files, folder: &Path) -> Result<(), StoreError> {
    remove_pointer(files, folder)?;
    files.sync_folder(folder).map_err(StoreError::host("sync", folder))
}

/// Like [`remove_pointer_durably`], without the sync.
fn remove_pointer(files: &impl Files, folder: &Path) -> Result<(), StoreError> {
    let path = folder.join(MOVED);
    files.remove(&path).map_err(StoreError::host("remove", &path))
}

/// Removes the identity file and the `copied` files from `folder`. With `drop_pointer`, also removes
/// `moved.json`.
fn clear(
    files: &impl Files,
    folder: &Path,
    copied: &[PathBuf],
    drop_pointer: bool,
) -> Result<(), StoreError> {
    for path in copied.iter().chain([&folder.join(IDENTITY)]) {
        files.remove(path).map_err(StoreError::host("remove", path))?;
    }
    files.sync_folder(folder).map_err(StoreError::host("sync", folder))?;
    if drop_pointer { remove_pointer_durably(files, folder) } else { Ok(()) }
}
