//! Finds the state of an image.
//!
//! State may exist in `IMAGE.lunkeep` and in every state directory that was ever configured for the image.
//! One copy is authoritative:
//!
//! * A `moved.json` file is a *pointer*. It overrides the state in its own directory, in favour of the
//!   directory that it names.
//! * If the state is not in `IMAGE.lunkeep`, a pointer there leads to it, whichever state directory is
//!   configured.
//! * `IMAGE.lunkeep` is expected to move with the image, so it identifies the LUN. The image's path does so
//!   only where that directory cannot exist.
//! * State that is missing from its recorded location is [`StoreError::Away`]. Creating new state instead
//!   would let fenced initiators write.
//!
//! This module gathers the evidence, [`verdict`](super::verdict) decides, and [`moves`](super::moves) moves
//! the state into its directory.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use super::verdict::{Finding, Owner, Verdict, decide};
use super::{IDENTITY, IMAGE, LunFolder, MOVED, ORIGINAL, READER, StateLocation};
use crate::image::Access;
use crate::store::error::StoreError;
use crate::store::files::Files;
use crate::store::identity::{LunIdentity, Moved, Naa, ServedImage};
use crate::store::record;

/// Maximum length of a chain of `moved.json` pointers.
const MOVES_MAX: usize = 64;

/// The locations of an image and its state.
pub(super) struct StatePaths<'a> {
    pub(super) location: &'a StateLocation,
    /// Canonical path of the image. A device keeps the name that the user gave, because the node that it
    /// resolves to (`/dev/dm-3`, `/dev/sdb`) may be another disk after a reboot.
    pub(super) image: PathBuf,
    /// Device number of the image's file system.
    pub(super) device: u64,
    pub(super) inode: u64,
    /// Creation time of the inode, if the file system records it.
    pub(super) born: Option<u64>,
    /// Whether the image is a regular file, and so can have `IMAGE.lunkeep`.
    pub(super) is_file: bool,
    /// Absolute path of the state directory.
    pub(super) folder: PathBuf,
}

/// An identity, and the directory in which it was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Found {
    pub(super) folder: PathBuf,
    pub(super) identity: LunIdentity,
}

/// The state with which an image is to be served.
#[derive(PartialEq, Eq)]
pub(super) struct Choice {
    pub(super) found: Found,
    pub(super) origin: Origin,
}

/// Whose state a [`Choice`] is. Only the image's own is moved; any other is copied.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Own,
    Original,
    /// Another file that has left its name. This image is either a copy of it, or was moved from another file
    /// system.
    Absent,
}

/// The result of looking for a LUN's state by following `moved.json` pointers from the directory `start`.
#[derive(Clone)]
pub(super) struct Lookup {
    start: PathBuf,
    /// Where the state is, or should be.
    pub(super) folder: PathBuf,
    /// The LUN's NAA designator, from its identity record or from the file that points to its moved state.
    pub(super) naa: Option<Naa>,
    /// `None` if the state is missing.
    pub(super) identity: Option<LunIdentity>,
}

impl<'a> StatePaths<'a> {
    pub(super) fn find(location: &'a StateLocation, image: &Path) -> Result<Self, StoreError> {
        let metadata = image.metadata().map_err(StoreError::host("look at", image))?;
        let is_file = metadata.is_file();
        let image = if is_file { image.canonicalize() } else { std::path::absolute(image) }
            .map_err(StoreError::host("find", image))?;
        if *location == StateLocation::BesideImage && !is_file {
            return Err(StoreError::NeedsStateFolder { image });
        }
        let folder = location.folder_of(&image);
        let folder = std::path::absolute(&folder).map_err(StoreError::host("find", &folder))?;
        let born = metadata.created().ok().and_then(|born| born.duration_since(UNIX_EPOCH).ok());
        let born = born.and_then(|born| born.as_nanos().try_into().ok());
        let (device, inode) = (metadata.dev(), metadata.ino());
        let place = Self { location, image, device, inode, born, is_file, folder };
        place.text()?;
        Ok(place)
    }

    pub(super) fn text(&self) -> Result<&str, StoreError> {
        self.image.to_str().ok_or_else(|| StoreError::NotUtf8 { path: self.image.clone() })
    }

    /// Finds the existing LUN state that [`StatePaths::settle`] would use, without changing anything.
    pub(super) fn look(&self, files: &impl Files, access: Access) -> Result<Option<Found>, StoreError> {
        match self.load(files) {
            Err(error) if access == Access::ReadOnly && error.is_unavailable() => {
                let folder = self.reader_folder(files)?;
                let own = record::load(files, &folder.join(IDENTITY))?;
                Ok(own.map(|identity| Found { folder, identity }))
            }
            choice => Ok(choice?.map(|it| it.found)),
        }
    }

    /// The identity stored in this directory, whether or not it is authoritative.
    pub(super) fn own(&self, files: &impl Files) -> Result<Option<LunIdentity>, StoreError> {
        record::load(files, &self.folder.join(IDENTITY))
    }

    /// The identity stored in `self.folder`, unless it was created for a read-only LUN or a `moved.json`
    /// there points elsewhere.
    pub(super) fn active_identity(&self, files: &impl Files) -> Result<Option<LunIdentity>, StoreError> {
        let has_pointer = record::load::<Moved>(files, &self.folder.join(MOVED))?.is_some();
        Ok(if has_pointer || is_reader_state(files, &self.folder)? { None } else { self.own(files)? })
    }

    /// The directory in which a read-only LUN keeps separate state. This is `self.folder`, or a sibling named
    /// `reader-NAME` if `self.folder` holds a writable LUN's state.
    pub(super) fn reader_folder(&self, files: &impl Files) -> Result<PathBuf, StoreError> {
        Ok(if self.active_identity(files)?.is_some() {
            reader_sibling(&self.folder)
        } else {
            self.folder.clone()
        })
    }

    /// Searches all candidate directories for the authoritative copy of the image's state. `None` if the
    /// image has no state yet.
    pub(super) fn load(&self, files: &impl Files) -> Result<Option<Choice>, StoreError> {
        let starts = self.location.starts(&self.image);
        let mut lookups = Vec::new();
        for start in &starts {
            lookups.extend(follow(files, start)?);
        }
        if let Some(own) = self.own_copy(files, &lookups)? {
            lookups = vec![own];
        }
        let others = match self.decide(files, &lookups)? {
            Verdict::New => self.search(files, None)?,
            Verdict::Away(lookup) | Verdict::Outdated(lookup) => self.search(files, Some(lookup))?,
            _ => Vec::new(),
        };
        lookups.extend(others);
        let choose = |lookup: &Lookup, origin| Ok(lookup.found().map(|found| Choice { found, origin }));
        let is_of_other_file = |lookup: &Lookup| {
            self.is_file
                && lookup.image() != self.image
                && lookup.identity.as_ref().is_some_and(|it| !self.is_file_of(it))
                && !starts.iter().any(|start| is_same(start, &lookup.folder))
        };
        match self.decide(files, &lookups)? {
            Verdict::New => Ok(None),
            Verdict::Use(lookup) if is_of_other_file(lookup) => choose(lookup, Origin::Absent),
            Verdict::Use(lookup) => choose(lookup, Origin::Own),
            Verdict::Copy(lookup) if self.is_file && !is_same(&lookup.folder, &self.folder) => {
                choose(lookup, Origin::Original)
            }
            Verdict::Copy(lookup) | Verdict::Transferred(lookup) => Err(StoreError::Copied {
                folder: lookup.start.clone(),
                aside: aside_of(&lookup.start),
                original: lookup.image(),
                image: self.image.clone(),
            }),
            Verdict::Away(lookup) => Err(StoreError::Away {
                image: self.image.clone(),
                folder: lookup.folder.clone(),
                word: lookup.start.join(MOVED),
            }),
            Verdict::Outdated(lookup) => Err(StoreError::Outdated {
                image: self.image.clone(),
                folder: lookup.folder.clone(),
                beside: StateLocation::BesideImage.folder_of(&self.image),
            }),
        }
    }

    /// Copies of a disk share its designator, so the image's pointer may lead to the state of another of them.
    /// In that case, returns the state that is this file's or has the pointer's start number, and otherwise
    /// the pointer's. What earlier disks have left at the image's name does not count.
    fn own_copy(&self, files: &impl Files, lookups: &[Lookup]) -> Result<Option<Lookup>, StoreError> {
        let [first, configured @ ..] = lookups else { return Ok(None) };
        let Some(identity) = first.identity.as_ref().filter(|it| !self.is_file_of(it)) else {
            return Ok(None);
        };
        let Some(pointer) = self.pointer(files, identity.naa)? else { return Ok(None) };
        if first.image() == self.image && identity.starts[1] == pointer.start
            || LunFolder::is_transferred(&first.start)
        {
            return Ok(None);
        }
        let is_own = |lookup: &Lookup| {
            let is_it = |it: &LunIdentity| it.starts[1] == pointer.start || self.is_file_of(it);
            lookup.folder != first.folder
                && lookup.identity.as_ref().is_some_and(|it| it.naa == identity.naa && is_it(it))
        };
        Ok(Some(match configured.iter().find(|it| is_own(it)) {
            Some(own) => own.clone(),
            None => {
                self.search(files, Some(first))?.into_iter().find(is_own).unwrap_or_else(|| first.clone())
            }
        }))
    }

    /// Searches the per-LUN state directories for the image's state. `away` is an earlier lookup that found
    /// the state missing or stale. Matches by that lookup's NAA designator if known, and otherwise by the
    /// image's path.
    fn search(&self, files: &impl Files, away: Option<&Lookup>) -> Result<Vec<Lookup>, StoreError> {
        let naa = away.and_then(|away| away.naa);
        let folders = match away.filter(|_| naa.is_some()) {
            Some(away) => self.location.all(&away.folder),
            None => self.location.renamed(&self.image),
        }?;
        let node = self.image.canonicalize().map_err(StoreError::host("find", &self.image))?;
        let name = format!("{}-", node.file_name().unwrap_or_default().to_string_lossy());
        let is_named =
            |folder: &Path| folder.file_name().is_some_and(|it| it.to_string_lossy().starts_with(&name));
        let mut found = Vec::new();
        for start in folders {
            let lookup = match follow(files, &start) {
                // This may be a device's state under another name, which new state must not replace.
                Err(error)
                    if naa.is_none() && error.failed_path().is_some_and(|it| it.starts_with(&start)) =>
                {
                    return Err(error);
                }
                // Skipping this unreadable directory is safe. A search by NAA designator that finds nothing
                // ends in an error anyway. In a search by path, the directory's name shows that it belongs to
                // another LUN.
                Err(error) if naa.is_some() || !is_named(&start) => {
                    tracing::warn!(
                        "{error}. Skipping it in the search for the state of {}",
                        self.image.display()
                    );
                    continue;
                }
                lookup => lookup?,
            };
            let is_it = |identity: &LunIdentity| match naa {
                Some(naa) => identity.naa == naa,
                None if self.is_file => Path::new(&identity.image) == self.image,
                None => is_same(Path::new(&identity.image), &self.image),
            };
            let lookup = lookup.filter(|lookup| lookup.identity.as_ref().is_some_and(is_it));
            // Report the match as reached from the directory where the failed lookup `away` began, if any.
            let start = away.map_or(start, |away| away.start.clone());
            if let Some(lookup) = lookup
                && !self.is_foreign(files, &lookup)
            {
                found.push(Lookup { start, ..lookup });
            }
        }
        // Copies of a disk share its designator. The pointer's start number shows which state is this one's.
        let start = naa.map_or(Ok(None), |naa| self.pointer(files, naa))?.map(|pointer| pointer.start);
        found.sort_by_key(|lookup| lookup.identity.as_ref().map(|it| it.starts[1]) != start);
        Ok(found)
    }

    fn decide<'t>(
        &self,
        files: &impl Files,
        lookups: &'t [Lookup],
    ) -> Result<Verdict<&'t Lookup>, StoreError> {
        let mut findings = Vec::new();
        for lookup in lookups {
            let finding = match &lookup.identity {
                None => Finding::Away(lookup.naa),
                Some(identity) => Finding::State(identity.naa, self.owner(files, lookup, identity)?),
            };
            findings.push((lookup, finding));
        }
        Ok(decide(findings))
    }

    /// Determines which image the state `found`, which `lookup` has led to, belongs to.
    fn owner(&self, files: &impl Files, lookup: &Lookup, found: &LunIdentity) -> Result<Owner, StoreError> {
        let (served, is_readers) = (Path::new(&found.image), is_reader_state(files, &lookup.folder)?);
        // After a transfer the old image is outdated, even while the new one is absent.
        let is_transferred = served != self.image && LunFolder::is_transferred(&lookup.start);
        // A snapshot or a detach replaces the file while it is served, and updates only `image.json`.
        let is_replaced = || {
            let last = record::load::<ServedImage>(files, &lookup.folder.join(IMAGE));
            last.is_ok_and(|last| last.is_some_and(|last| last.inode != self.inode))
        };
        Ok(if is_transferred && (!self.is_file_of(found) || is_replaced()) {
            Owner::Transferred
        } else if self.is_foreign(files, lookup) {
            Owner::Original
        } else if self.is_stale(files, found)? {
            Owner::Stale
        } else if is_readers {
            Owner::Reader
        } else {
            Owner::Image
        })
    }

    /// Whether `path` leads to another file or device than this image.
    fn is_other_disk(&self, path: &Path) -> bool {
        path != self.image
            && path.metadata().is_ok_and(|it| (it.dev(), it.ino()) != (self.device, self.inode))
    }

    /// Whether `lookup` has led to the state that another existing image uses.
    fn is_foreign(&self, files: &impl Files, lookup: &Lookup) -> bool {
        let served = lookup.image();
        self.is_other_disk(&served)
            && match follow(files, &StateLocation::BesideImage.folder_of(&served)) {
                // The state directory has been moved, and that image has not been served since.
                Ok(Some(its_own)) if its_own.identity.is_none() => {
                    its_own.naa == lookup.naa && !is_same(&lookup.folder, &self.folder)
                }
                Ok(Some(its_own)) => is_same(&its_own.folder, &lookup.folder),
                // A file that has taken the path of a moved image has no `IMAGE.lunkeep` yet.
                _ if served.is_file() && StateLocation::BesideImage.check(&served).is_ok() => false,
                _ => lookup.folder != lookup.start,
            }
    }

    /// The disk of which this image is a copy, if `found` is its state.
    pub(super) fn original(&self, files: &impl Files, found: &Found) -> Result<Option<PathBuf>, StoreError> {
        let served = Path::new(&found.identity.image);
        let has_identity = || {
            let its_own = follow(files, &StateLocation::BesideImage.folder_of(served));
            its_own.is_ok_and(|it| it.is_some_and(|it| it.naa == Some(found.identity.naa)))
        };
        if !self.is_file_of(&found.identity) && self.is_other_disk(served) && has_identity() {
            return Ok(Some(served.into()));
        }
        let path = found.folder.join(ORIGINAL);
        let recorded = files.read(&path).map_err(StoreError::host("read", &path))?;
        let recorded = recorded.and_then(|bytes| String::from_utf8(bytes).ok()).map(PathBuf::from);
        Ok(recorded.filter(|original| *original != self.image))
    }

    /// Whether `found` comes from an outdated copy of the LUN's state, judging by the generation counter in
    /// `IMAGE.lunkeep/moved.json`. An older counter in that file is accepted, since the file may have been
    /// restored from a backup with the image.
    pub(super) fn is_stale(&self, files: &impl Files, found: &LunIdentity) -> Result<bool, StoreError> {
        Ok(self.pointer(files, found.naa)?.is_some_and(|pointer| is_later(&pointer, found)))
    }

    /// Loads `IMAGE.lunkeep/moved.json`, if it exists and belongs to LUN `naa`.
    pub(super) fn pointer(&self, files: &impl Files, naa: Naa) -> Result<Option<Moved>, StoreError> {
        let pointer = StateLocation::BesideImage.folder_of(&self.image).join(MOVED);
        Ok(record::load::<Moved>(files, &pointer)?.filter(|pointer| pointer.naa == Some(naa)))
    }

    /// Whether `found` was recorded for this same inode.
    pub(super) fn is_file_of(&self, found: &LunIdentity) -> bool {
        found.inode == self.inode && found.born.zip(self.born).is_none_or(|(then, now)| then == now)
    }
}

impl Lookup {
    pub(super) fn found(&self) -> Option<Found> {
        let identity = self.identity.clone()?;
        Some(Found { folder: self.folder.clone(), identity })
    }

    /// The image path recorded in the identity.
    pub(super) fn image(&self) -> PathBuf {
        self.identity.as_ref().map(|identity| PathBuf::from(&identity.image)).unwrap_or_default()
    }
}

/// Follows `moved.json` pointers from the directory `start` to a LUN's state. Returns `None` if `start`
/// contains neither LUN state nor a `moved.json`.
pub(super) fn follow(files: &impl Files, start: &Path) -> Result<Option<Lookup>, StoreError> {
    let (mut folder, mut before, mut naa) = (start.to_owned(), None, None);
    let is_meant = |naa: Option<Naa>, other: Naa| naa.is_none_or(|naa| naa == other);
    for _ in 0..MOVES_MAX {
        let moved: Option<Moved> = record::load(files, &folder.join(MOVED))?;
        // Ignore a pointer back to the previous directory. An interrupted move can leave two directories that
        // point to each other, and both hold the same state.
        let moved = moved.filter(|moved| before.as_deref() != Some(Path::new(&moved.to)));
        let Some(moved) = moved else {
            let identity: Option<LunIdentity> = record::load(files, &folder.join(IDENTITY))?;
            let identity = identity.filter(|identity| is_meant(naa, identity.naa));
            let has_any = identity.is_some() || before.is_some();
            let naa = naa.or(identity.as_ref().map(|identity| identity.naa));
            return Ok(has_any.then(|| Lookup { start: start.into(), folder, naa, identity }));
        };
        if moved.naa.is_some_and(|other| !is_meant(naa, other)) {
            // Report the state as missing, because this directory now belongs to another LUN.
            break;
        }
        naa = naa.or(moved.naa);
        before = Some(std::mem::replace(&mut folder, PathBuf::from(&moved.to)));
    }
    Ok(Some(Lookup { start: start.into(), folder, naa, identity: None }))
}

/// Whether `pointer` was written at a start that the state `found` has not seen.
pub(super) fn is_later(pointer: &Moved, found: &LunIdentity) -> bool {
    let [before, last] = found.starts;
    pointer.start > before && pointer.start != last
}

pub(super) fn reader_sibling(folder: &Path) -> PathBuf {
    folder.with_file_name(format!("reader-{}", folder.file_name().unwrap_or_default().display()))
}

/// An unused name to which `folder` can be renamed. After the rename, its state is still found by NAA
/// designator, but no longer by the image's path.
#[must_use]
pub fn aside_of(folder: &Path) -> PathBuf {
    let mut aside = folder.to_owned();
    loop {
        let name = aside.file_name().unwrap_or_default().to_string_lossy();
        aside = folder.with_file_name(format!("old-{name}"));
        if !aside.exists() {
            return aside;
        }
    }
}

pub(super) fn is_reader_state(files: &impl Files, folder: &Path) -> Result<bool, StoreError> {
    let path = folder.join(READER);
    Ok(files.read(&path).map_err(StoreError::host("read", &path))?.is_some())
}

/// Whether two paths refer to the same file or directory.
pub(super) fn is_same(one: &Path, other: &Path) -> bool {
    let key = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    one == other || key(one).is_some_and(|found| key(other) == Some(found))
}
