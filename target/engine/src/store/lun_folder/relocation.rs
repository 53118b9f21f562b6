//! Moves a LUN's state to another image name, together with the image and the configuration.
//!
//! | Step | After a crash, opening the old name | Opening the new name |
//! |---|---|---|
//! | 1. The new directory gets an [`Arrival`] | serves it | removes that directory |
//! | 2. The old one gets a [`Departure`] | undoes the move | completes the move |
//! | 3. The caller saves the configuration, and the state is copied | undoes the move | completes the move |
//! | 4. The departure is committed | completes the move, and is refused | completes the move |
//! | 5. The caller renames the files; the old state and the arrival are removed | is refused | serves it |
//!
//! So both configurations work while either can be the saved one. The departure stays, and keeps the old name
//! from being served or created by mistake. Both records have paths relative to their directory, so that a copy
//! of a lab never acts on its original.

use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::aside::{Keep, vacate};
use super::copy::{copy_state, discard, remove, sync};
use super::location::{StateLocation, beside, names_of};
use super::place::{Found, is_same};
use super::{ARRIVAL, DEPARTURE, IDENTITY, IMAGE, LOCK, LUNS, LunFolder, lock, make_folder};
use crate::store::claims::{FileClaims, ImageId};
use crate::store::error::StoreError;
use crate::store::files::HostFiles;
use crate::store::files::followed::FollowedFiles;
use crate::store::folder_lock::FolderLock;
use crate::store::identity::{LunIdentity, Naa, ServedImage};
use crate::store::identity_lock::{IdentityLock, Key};
use crate::store::record::{self, Record};
use crate::store::stat;

/// How many successive moves are followed to find a disk's present name.
const MOVES_MAX: usize = 64;

/// Says where the disk of a state directory has gone.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Departure {
    /// The new image. `None` if the disk was deleted.
    to: Option<PathBuf>,
    /// Distinguishes this disk from a later one at `to`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    naa: Option<Naa>,
    is_committed: bool,
    /// The outdated disk, if it may still have the old name.
    original: Option<Original>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Original {
    file: ImageId,
    /// The directory's lock file. If that differs too, the lab was copied, and `file` says nothing.
    lock: ImageId,
}

impl Record for Departure {
    const KIND: &'static str = "disk departure";
    const VERSION: u32 = 1;
}

/// Marks a state directory whose move has not finished.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Arrival {
    naa: Naa,
    /// The old state directory.
    from: PathBuf,
    /// The file that gets the new name.
    file: ImageId,
    kind: Kind,
}

impl Record for Arrival {
    const KIND: &'static str = "disk arrival";
    const VERSION: u32 = 1;
}

/// How the new name gets its file.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub enum Kind {
    Rename(Renaming),
    /// A complete copy gets the name before the configuration is saved.
    Copy {
        image: Option<ServedImage>,
    },
}

/// What a rename does to the files. Paths are relative to the directory of the new image.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Renaming {
    pub from: PathBuf,
    pub snapshots: Vec<String>,
    /// The new names of each file whose locator changes, and of its parent. Parents come first.
    pub links: Vec<[PathBuf; 2]>,
    /// The image of which the disk is a clone, and the key of that image's records.
    pub golden: Option<(PathBuf, String)>,
}

/// Why a disk may no longer be served under a name.
#[derive(Debug)]
pub enum Gone {
    /// It was renamed or converted, and is now this image.
    To(PathBuf),
    /// It became this image, which is missing or another disk by now.
    Lost(PathBuf),
    Deleted,
}

/// Follows the old name in a refusal.
impl fmt::Display for Gone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::To(image) => write!(f, "is now {}. Serve that instead", image.display()),
            Self::Lost(image) => write!(
                f,
                "became {}, but that disk was deleted or is no longer there. Remove it from the configuration",
                image.display()
            ),
            Self::Deleted => {
                f.write_str("was deleted with its reservations. Remove it from the configuration")
            }
        }
    }
}

/// A failed step.
pub struct Failure {
    pub error: StoreError,
    /// Whether the next start may complete the move. Nothing may then be written under the old name.
    pub is_in_doubt: bool,
}

fn id_of(path: &Path) -> Option<ImageId> {
    path.metadata().ok().map(|found| ImageId::of(&found))
}

fn relative(path: &Path, folder: &Path) -> PathBuf {
    pathdiff::diff_paths(path, folder).unwrap_or_else(|| path.into())
}

/// The inverse of [`relative`]. The path need not exist.
fn resolved(path: &Path, folder: &Path) -> PathBuf {
    let mut whole = folder.canonicalize().unwrap_or_else(|_| folder.into());
    for part in path {
        if part == ".." {
            whole.pop();
        } else {
            whole.push(part);
        }
    }
    whole
}

/// Loads a record from a directory that may be another user's.
fn load<R: Record>(folder: &Path, name: &str) -> Result<Option<R>, StoreError> {
    match record::load(&HostFiles, &folder.join(name)) {
        Err(StoreError::Host { source, .. }) if !stat::is_failure(&source) => Ok(None),
        loaded => loaded,
    }
}

impl Departure {
    /// The record at one of the names of `image`, with its directory.
    fn find(location: &StateLocation, image: &Path) -> Result<Option<(PathBuf, Self)>, StoreError> {
        let names = names_of(image).map_err(StoreError::host("find", image))?;
        for folder in location.starts(&names) {
            if let Some(departure) = load(&folder, DEPARTURE)? {
                return Ok(Some((folder, departure)));
            }
        }
        Ok(None)
    }

    fn to(&self, folder: &Path) -> Option<PathBuf> {
        self.to.as_ref().map(|to| resolved(to, folder))
    }

    fn save(&self, folder: &Path) -> Result<(), StoreError> {
        record::save(&HostFiles, &folder.join(DEPARTURE), self)
    }

    /// False once the user has put another file at the name `image`.
    fn applies(&self, folder: &Path, image: &Path) -> bool {
        let Some(file) = id_of(image) else { return true };
        let may_be_file = |it: &Original| it.file == file || Some(it.lock) != id_of(&folder.join(LOCK));
        folder.join(IDENTITY).exists() || self.original.as_ref().is_some_and(may_be_file)
    }
}

/// Whether the disk that had the name `image` has left it, and nothing has taken its place.
/// [`Gone::To`] is its last known name, whatever is there now.
pub fn gone(location: &StateLocation, image: &Path) -> Result<Option<Gone>, StoreError> {
    let (mut name, mut gone) = (image.to_owned(), None);
    for _ in 0..MOVES_MAX {
        let found = Departure::find(location, &name)?;
        let Some((folder, departure)) = found.filter(|(at, it)| it.is_committed && it.applies(at, &name))
        else {
            break;
        };
        let Some(to) = departure.to(&folder) else { return Ok(Some(Gone::Deleted)) };
        name.clone_from(&to);
        gone = Some(Gone::To(to));
    }
    Ok(gone)
}

/// Like [`gone`], but [`Gone::Lost`] if the disk is no longer at its last known name.
pub fn whereabouts(location: &StateLocation, image: &Path) -> Result<Option<Gone>, StoreError> {
    let to = match gone(location, image)? {
        Some(Gone::To(to)) => to,
        other => return Ok(other),
    };
    let naa = Departure::find(location, image)?.and_then(|(_, departure)| departure.naa);
    let folders = location.starts(&names_of(&to).map_err(StoreError::host("find", &to))?);
    let present = folders.iter().find_map(|folder| Found::read(&HostFiles, folder).ok().flatten());
    let is_other = present.zip(naa).is_some_and(|(present, naa)| present.identity.naa != naa);
    let is_missing = matches!(stat::metadata(&to), Ok(None)) && !is_arriving(&to);
    Ok(Some(if is_other || is_missing { Gone::Lost(to) } else { Gone::To(to) }))
}

/// Frees the name of the missing `image` for a new disk, if another disk has left it.
pub fn release_name(location: &StateLocation, image: &Path) -> Result<(), StoreError> {
    left_behind(location, image)?.map_or(Ok(()), |folder| forget_departure(&folder))
}

/// The directory whose record [`release_name`] would remove.
pub fn left_behind(location: &StateLocation, image: &Path) -> Result<Option<PathBuf>, StoreError> {
    let folder = Departure::find(location, image)?.map(|(folder, _)| folder);
    // State that is still there belongs to a move that has not finished.
    Ok(folder.filter(|folder| !image.exists() && !folder.join(IDENTITY).exists()))
}

fn forget_departure(folder: &Path) -> Result<(), StoreError> {
    if load::<Departure>(folder, DEPARTURE)?.is_none() {
        return Ok(());
    }
    remove(&HostFiles, &folder.join(DEPARTURE)).and_then(|()| sync(&HostFiles, folder))
}

/// Removes the state of the deleted `image` from `folder`, unless it is another disk's by now. With
/// `keeps_name`, that name is refused from now on.
pub fn remove_state(folder: &Path, (image, naa): (&Path, Naa), keeps_name: bool) -> Result<(), StoreError> {
    if !folder.is_dir() {
        return Ok(());
    }
    let _held = lock(folder, image)?;
    if image.exists() || Found::read(&HostFiles, folder)?.is_some_and(|it| it.identity.naa != naa) {
        return Ok(());
    }
    if keeps_name {
        Departure { to: None, naa: None, is_committed: true, original: None }.save(folder)?;
    }
    discard(&HostFiles, folder)
}

/// The state directories beside `image` that only say that a missing image has become `image`.
pub fn former_names(image: &Path) -> Vec<PathBuf> {
    let entries = stat::entries(image.parent().unwrap_or(image)).unwrap_or_default();
    let folders = entries.into_iter().filter(|it| it.file_type().is_ok_and(|kind| kind.is_dir()));
    let is_former = |folder: &PathBuf| {
        let name = folder.with_extension("");
        *folder == beside(&name)
            && !name.exists()
            && matches!(gone(&StateLocation::BesideImage, &name), Ok(Some(Gone::To(to))) if to == image)
    };
    folders.map(|entry| entry.path()).filter(is_former).collect()
}

/// Removes one of the [`former_names`].
pub fn remove_former_name(folder: &Path) -> Result<(), StoreError> {
    let _held = lock(folder, folder)?;
    if folder.join(IDENTITY).exists() {
        return Ok(());
    }
    forget_departure(folder).and_then(|()| discard(&HostFiles, folder))
}

/// Whether a move to `image` was interrupted, so that its files may not be in place yet.
pub fn is_arriving(image: &Path) -> bool {
    names_of(image).is_ok_and(|names| beside(&names[0]).join(ARRIVAL).exists())
}

/// Performs the [`Renaming`] to a new image. It must be safe to repeat.
pub type Rename<'a> = &'a dyn Fn(&Path, &Renaming) -> io::Result<()>;

/// Completes or undoes an interrupted move from or to `image`. Returns whether files may have changed.
pub fn recover(location: &StateLocation, image: &Path, rename: Rename<'_>) -> Result<bool, StoreError> {
    let names = names_of(image).map_err(StoreError::host("find", image))?;
    if let Some(relocation) = Relocation::load(&names[0])? {
        return relocation.resume(rename).map(|()| true);
    }
    let Some((folder, departure)) = Departure::find(location, image)? else { return Ok(false) };
    let Some(to) = departure.to(&folder) else { return Ok(false) };
    if departure.is_committed {
        // The old name is refused in any case.
        let resumed = Relocation::load(&to).and_then(|it| it.map(|it| it.resume(rename)).transpose());
        return Ok(resumed.is_ok_and(|it| it.is_some()));
    }
    let _held = lock(&folder, image)?;
    if load(&folder, DEPARTURE)? != Some(departure) {
        return Err(StoreError::InUse { image: image.into(), lock: folder.join(LOCK) });
    }
    tracing::warn!(image = %image.display(), "undoing its interrupted move to {}", to.display());
    match Relocation::load(&to) {
        Ok(Some(relocation)) if is_same(&relocation.old, &folder) => relocation.undo(),
        _ => forget_departure(&folder),
    }
    .map(|()| true)
}

/// A move that has begun. The new directory is locked.
pub struct Relocation {
    /// The canonical path of the new image.
    image: PathBuf,
    old: PathBuf,
    new: PathBuf,
    arrival: Arrival,
    lock: Arc<FolderLock>,
}

impl Relocation {
    /// Records that the LUN of `state` moves to the canonical path `image`, which `file` will get. From here on,
    /// that file must have all flushed writes.
    pub fn plan(state: &LunFolder, image: &Path, file: ImageId, kind: Kind) -> Result<Self, Failure> {
        let (old, new) = (state.current_path(), beside(image));
        let prepare = || {
            make_folder(&HostFiles, &new)?;
            let lock = Arc::new(lock(&new, image)?);
            vacate(&new, image, Keep::Always)?;
            Ok(lock)
        };
        let lock = prepare().map_err(|error| Failure { error, is_in_doubt: false })?;
        let from = relative(&old, &new.canonicalize().unwrap_or_else(|_| new.clone()));
        let original = id_of(state.identity.image.as_ref()).zip(id_of(&old.join(LOCK)));
        let original = original.filter(|_| matches!(kind, Kind::Copy { .. }));
        let departure = Departure {
            to: Some(relative(image, &old)),
            naa: Some(state.identity.naa),
            is_committed: false,
            original: original.map(|(file, lock)| Original { file, lock }),
        };
        let arrival = Arrival { naa: state.identity.naa, from, file, kind };
        let planned = Self { image: image.into(), old, new, arrival, lock };
        let saved = record::save(&HostFiles, &planned.new.join(ARRIVAL), &planned.arrival);
        match saved.and_then(|()| departure.save(&planned.old)) {
            Ok(()) => Ok(planned),
            Err(error) => Err(Failure { error, is_in_doubt: planned.undo().is_err() }),
        }
    }

    fn load(image: &Path) -> Result<Option<Self>, StoreError> {
        let new = beside(image);
        if load::<Arrival>(&new, ARRIVAL)?.is_none() {
            return Ok(None);
        }
        let lock = Arc::new(lock(&new, image)?);
        let Some(arrival) = load::<Arrival>(&new, ARRIVAL)? else { return Ok(None) };
        Ok(Some(Self { image: image.into(), old: resolved(&arrival.from, &new), new, arrival, lock }))
    }

    /// The old directory's record of this move.
    fn departure(&self) -> Result<Option<Departure>, StoreError> {
        let found = record::load::<Departure>(&HostFiles, &self.old.join(DEPARTURE))?;
        Ok(found.filter(|it| it.to(&self.old).is_some_and(|to| is_same(&beside(&to), &self.new))))
    }

    fn resume(self, rename: Rename<'_>) -> Result<(), StoreError> {
        if !self.old.is_dir() {
            let reason = format!("it was moved from {}, which is missing; mount that", self.old.display());
            return Err(StoreError::host("open", &self.image)(io::Error::other(reason)));
        }
        if self.departure()?.is_none() {
            let has_stayed =
                Found::read(&HostFiles, &self.old)?.is_some_and(|it| it.identity.naa == self.arrival.naa);
            return if has_stayed || !self.new.join(IDENTITY).exists() {
                self.discard()
            } else {
                self.arrive()
            };
        }
        let _held = lock(&self.old, &self.image)?;
        // Another server may have undone the move before the lock was taken.
        let Some(departure) = self.departure()? else { return self.discard() };
        tracing::warn!(image = %self.image.display(), "recovering from an interrupted move");
        match &self.arrival.kind {
            Kind::Copy { .. } if !departure.is_committed && !self.image.exists() => return self.undo(),
            _ if departure.is_committed => sync(&HostFiles, &self.old)?,
            _ => self.copy().and_then(|_| self.set_committed(true))?,
        }
        if let Kind::Rename(renaming) = &self.arrival.kind {
            rename(&self.image, renaming).map_err(StoreError::host("finish the rename to", &self.image))?;
        }
        self.finish()
    }

    /// Copies the state, which must not change meanwhile. Returns the identity as it names the new image.
    fn copy(&self) -> Result<LunIdentity, StoreError> {
        let missing = || StoreError::host("read", self.old.join(IDENTITY))(io::ErrorKind::NotFound.into());
        let found = Found::read(&HostFiles, &self.old)?.ok_or_else(missing)?;
        let ImageId { inode, born } = self.arrival.file;
        let identity =
            LunIdentity { image: self.image.to_string_lossy().into(), inode, born, ..found.identity };
        let folders = [&*self.old, &*self.new];
        let Kind::Copy { image } = &self.arrival.kind else {
            return copy_state(&HostFiles, folders, &identity, found.is_reader, &[]).map(|()| identity);
        };
        copy_state(&HostFiles, folders, &identity, found.is_reader, &[IMAGE])?;
        image.iter().try_for_each(|image| record::save(&HostFiles, &self.new.join(IMAGE), image))?;
        FileClaims::new(FollowedFiles::FIXED, &self.new, identity.naa).bind(Some(self.arrival.file));
        Ok(identity)
    }

    fn set_committed(&self, is_committed: bool) -> Result<(), StoreError> {
        let missing = || StoreError::host("read", self.old.join(DEPARTURE))(io::ErrorKind::NotFound.into());
        Departure { is_committed, ..self.departure()?.ok_or_else(missing)? }.save(&self.old)
    }

    /// Commits the move, and makes `state` use the new directory. Changes to the state wait meanwhile. `first`
    /// is the last step that may fail without effect; [undo](Self::undo) the move then, unless it is in doubt.
    pub fn commit(&self, state: &LunFolder, first: impl FnOnce() -> io::Result<()>) -> Result<(), Failure> {
        let certain = |error| Failure { error, is_in_doubt: false };
        let mut frozen =
            state.files.freeze().map_err(StoreError::host("move", &self.old)).map_err(certain)?;
        let identity = self.copy().map_err(certain)?;
        let first = |()| first().map_err(StoreError::host("create", &self.image));
        if let Err(error) = self.set_committed(true).and_then(first) {
            // On a full file system the commit has failed early, and could not be taken back either.
            let is_unchanged = matches!(self.departure(), Ok(Some(Departure { is_committed: false, .. })));
            let is_in_doubt = !is_unchanged && self.set_committed(false).is_err();
            if is_in_doubt {
                frozen.close();
            }
            return Err(Failure { error, is_in_doubt });
        }
        frozen.switch(&self.new, &self.lock);
        state.path.set(self.new.clone());
        state.identity.set(identity);
        state.locks.lock().push(self.lock.clone());
        let copies = Key::Copies(self.arrival.naa, &self.image);
        state
            .identity_locks
            .lock()
            .extend(IdentityLock::take(copies, true).filter(|_| state.is_authoritative()));
        Ok(())
    }

    /// Removes the old state of a committed move, once the files have their new names.
    pub fn finish(self) -> Result<(), StoreError> {
        // `ctl --image` looks for the control socket in the state directory.
        for entry in stat::entries(&self.old).unwrap_or_default() {
            if entry.file_type().is_ok_and(|kind| kind.is_socket()) {
                drop(fs::hard_link(entry.path(), self.new.join(entry.file_name())));
            }
        }
        discard(&HostFiles, &self.old).and_then(|()| self.arrive())
    }

    fn arrive(&self) -> Result<(), StoreError> {
        remove(&HostFiles, &self.new.join(ARRIVAL)).and_then(|()| sync(&HostFiles, &self.new))
    }

    /// Takes back a move that is not committed. After an error, the next start may still complete it.
    pub fn undo(self) -> Result<(), StoreError> {
        let removed = self.remove_copy();
        forget_departure(&self.old)?;
        // The arrival lets the next use of the new name try again.
        if let Err(error) = removed.and_then(|()| self.discard()) {
            tracing::warn!(%error, "{} remains of a move that was undone", self.new.display());
        }
        Ok(())
    }

    fn remove_copy(&self) -> Result<(), StoreError> {
        if !matches!(self.arrival.kind, Kind::Copy { .. }) || id_of(&self.image) != Some(self.arrival.file) {
            return Ok(());
        }
        fs::remove_file(&self.image).map_err(StoreError::host("remove", &self.image))?;
        record::sync_folder_of(&HostFiles, &self.image)
    }

    fn discard(&self) -> Result<(), StoreError> {
        self.remove_copy()?;
        remove(&HostFiles, &self.new.join(IDENTITY))?;
        sync(&HostFiles, &self.new)?;
        self.arrive().and_then(|()| discard(&HostFiles, &self.new))
    }
}

impl LunFolder {
    /// Whether this is the image's state directory, rather than the private one of a further reader.
    #[doc(hidden)]
    pub fn is_at_name(&self) -> bool {
        let path = self.current_path();
        let is_private = path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("reader-"));
        self.is_authoritative()
            || is_same(&path, &beside(self.identity.image.as_ref()))
            || path.parent().is_some_and(|above| above.ends_with(LUNS)) && !is_private
    }

    /// Unlocks the directories that the state has left.
    #[doc(hidden)]
    pub fn release_former(&self) {
        let mut locks = self.locks.lock();
        let former = locks.len().saturating_sub(1);
        locks.drain(..former).for_each(|lock| drop(lock.unlock()));
    }
}
