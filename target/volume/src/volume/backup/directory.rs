//! The layout of a backup directory, and its locks.
//!
//! | Name | Content |
//! |---|---|
//! | `lunkeep-backups.json` | The series, by which the server tells this directory's backups from others |
//! | `backup-N.json` | The manifest of backup N |
//! | `N-NAME.vhdx` | One of its images |
//! | `golden-ID.vhdx` | A golden image |
//! | `history.json` | What the manifests cannot show: the numbers of removed backups, and the disks that were deleted |
//! | `.lunkeep-reserve` | Space that `prune` gives up in order to work on a full file system |
//! | `backup-N.damaged`, `golden-ID.damaged` | `verify` has found damage, so `create` checks these images before it builds on them |
//! | `golden-ID.unlisted` | Marks a new golden image as garbage, unless a manifest lists it by now |
//! | `*.partial` | Incomplete. Without `backup-N.json`, `backup-N.json.partial` lists images that are garbage. |
//!
//! No other file is ever removed, whatever its name.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::error::{BackupError, at, damaged};
use super::files::{
    PARTIAL, make_private, names_in, open_or_create, partial, remove, remove_image, rename, replace_record,
    write_record,
};
use super::manifest::{self, Image, Manifest, SavedLun};
use crate::backend::file::{HostFile, host_children};
use crate::image::Format;
use crate::store::record::Record;
use crate::volume::owner::Owner;
use crate::volume::space;

const SERIES: &str = "lunkeep-backups.json";
const HISTORY: &str = "history.json";
const RESERVE: &str = ".lunkeep-reserve";
/// Room for the metadata that a merge writes. The reserve also has room for two manifests.
const RESERVE_LEN: u64 = 512 << 10;
const GOLDEN: &str = "golden-";
pub(super) const UNLISTED: &str = "unlisted";
/// Held by `create` and `prune`.
const WRITE_LOCK: &str = "write.lock";
/// The lock file that `verify` and `restore` lock shared, and `prune` locks exclusively.
const READ_LOCK: &str = "read.lock";

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Series {
    series: String,
}

impl Record for Series {
    const KIND: &'static str = "backup directory";
    const VERSION: u32 = 1;
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct History {
    /// No new backup gets this number or a lower one, though its manifest may be gone.
    last_number: u64,
    /// The designators of the disks that their lab no longer has, each with the number of its last backup.
    pub(super) deleted: BTreeMap<String, u64>,
}

impl Record for History {
    const KIND: &'static str = "backup history";
    const VERSION: u32 = 1;
}

/// The purpose for which a command opens the backup directory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    List,
    Read,
    /// The directory is created if necessary.
    Add,
    Remove,
}

pub struct Directory {
    /// The canonical path of the backup directory.
    pub(crate) path: PathBuf,
    /// Each manifest, or why it cannot be read.
    pub(super) manifests: BTreeMap<u64, Result<Manifest, String>>,
    pub(super) history: History,
    _locks: Vec<File>,
}

/// One file of a chain.
pub(super) struct Link<'a> {
    /// The backup whose manifest describes it.
    pub(super) number: u64,
    pub(super) path: PathBuf,
    pub(super) image: Image<'a>,
    /// Whether it is a layer below an image that is being merged. That image's digest then covers it, and its
    /// file may be gone.
    pub(super) is_being_merged: bool,
    /// The file that marks it as damaged.
    pub(super) marker: PathBuf,
}

impl Directory {
    pub fn open(named: &Path, purpose: Purpose) -> Result<Self, BackupError> {
        if purpose == Purpose::Add {
            make_private(named)?;
        } else if named.try_exists().is_ok_and(|exists| !exists) {
            return Err(BackupError::NotFound(named.into()));
        }
        let path = named.canonicalize().map_err(at(named))?;
        let names = names_in(&path)?;
        if !has_backups(&names) {
            let is_ours =
                |name: &String| name.starts_with(SERIES) || [WRITE_LOCK, READ_LOCK].contains(&&**name);
            match purpose {
                Purpose::Add if names.iter().all(is_ours) => {}
                Purpose::Add => return Err(BackupError::NotEmpty(named.into())),
                _ => return Err(BackupError::NoDirectory(named.into())),
            }
        }
        let locks = lock(&path, purpose)?;
        // Without it, `prune` only keeps the backups of deleted disks for longer.
        let history = manifest::load(&path.join(HISTORY)).unwrap_or_default();
        let mut directory = Self { path, manifests: BTreeMap::new(), history, _locks: locks };
        for number in names_in(&directory.path)?.iter().filter_map(|name| manifest_number(name)) {
            let manifest = Manifest::load(&directory.manifest_path(number), number);
            let manifest = manifest.map(|manifest| directory.without_replacements(manifest));
            directory.manifests.insert(number, manifest.map_err(|error| error.to_string()));
        }
        if matches!(purpose, Purpose::Add | Purpose::Remove) {
            directory.remove_garbage()?;
        }
        Ok(directory)
    }

    /// Whether `path` is missing, or has no sign of a backup directory.
    pub(super) fn is_absent(path: &Path) -> bool {
        !path.exists() || names_in(path).is_ok_and(|names| !has_backups(&names))
    }

    /// Settles the replacements that an interrupted `prune` of 0.2.0 has left: each file is the old or the new one.
    fn without_replacements(&self, mut manifest: Manifest) -> Manifest {
        for lun in &mut manifest.luns {
            let path = self.image_path(manifest.number, &lun.disk.name);
            if let Some(file) =
                lun.replacement.take().filter(|_| self.is_replaced(&path, lun.golden.as_ref()))
            {
                lun.file = file;
                lun.base = None;
            }
        }
        for own in &mut manifest.goldens {
            let path = self.golden_path(&own.id);
            if let Some(file) =
                own.replacement.take().filter(|_| self.is_replaced(&path, own.golden.as_ref()))
            {
                own.file = file;
                own.base = None;
            }
        }
        manifest
    }

    pub(super) fn series(&self) -> Result<String, BackupError> {
        manifest::load(&self.path.join(SERIES)).map(|Series { series }| series)
    }

    /// The identifier of this directory. A new one replaces one that is missing or damaged.
    pub fn ensure_series(&self) -> Result<String, BackupError> {
        let path = self.path.join(SERIES);
        match self.series() {
            Err(BackupError::Damaged { .. }) => {}
            Err(_) if !path.exists() => {}
            found => return found,
        }
        let series = random_tag().map_err(at(&path))?;
        replace_record(&path, &Series { series: series.clone() }).map(|()| series)
    }

    /// Each backup, or why its manifest cannot be read, the oldest first.
    pub fn backups(&self) -> impl DoubleEndedIterator<Item = (u64, &Result<Manifest, String>)> {
        let all = self.manifests.iter().map(|(number, manifest)| (*number, manifest));
        all.filter(|(_, manifest)| manifest.as_ref().map_or(true, Manifest::is_backup))
    }

    /// The manifests that can be read, the newest first. Some may have only layers.
    pub(super) fn intact(&self) -> impl Iterator<Item = &Manifest> {
        self.manifests.values().rev().flatten()
    }

    /// The files that belong to no backup any more, but that later backups may read.
    pub fn layers(&self) -> BTreeSet<PathBuf> {
        let mut layers = BTreeSet::new();
        for manifest in self.intact() {
            layers.extend(manifest.layers.iter().map(|lun| self.path_of(manifest, Image::Lun(lun))));
            layers.extend(manifest.goldens.iter().map(|golden| self.golden_path(&golden.id)));
        }
        for golden in self.intact().flat_map(Manifest::goldens_of_luns) {
            layers.remove(&self.golden_path(&golden.id));
        }
        layers
    }

    /// The newest readable backup of the LUN `naa`.
    pub(super) fn newest_with(&self, naa: &str) -> Option<(&Manifest, &SavedLun)> {
        self.intact().find_map(|backup| Some((backup, backup.lun(naa)?)))
    }

    pub(super) fn backup(&self, number: u64) -> Result<&Manifest, BackupError> {
        match self.manifests.get(&number) {
            Some(found) => found.as_ref().map_err(|reason| BackupError::Named(reason.clone().into())),
            None => Err(BackupError::Absent { path: self.path.clone(), number: Some(number) }),
        }
    }

    /// The next backup number. It skips those of images whose manifest was lost, so that they are not overwritten.
    pub(super) fn next_number(&self) -> Result<u64, BackupError> {
        let taken = Vec::from_iter(names_in(&self.path)?.iter().filter_map(|name| image_number(name)));
        let mut number = self.last_number().saturating_add(1);
        while number < u64::MAX && taken.contains(&number) {
            number += 1;
        }
        Ok(number)
    }

    fn last_number(&self) -> u64 {
        self.manifests.keys().copied().next_back().unwrap_or(0).max(self.history.last_number)
    }

    pub(super) fn save_history(&mut self, history: History) -> Result<(), BackupError> {
        if history != self.history {
            replace_record(&self.path.join(HISTORY), &history)?;
            self.history = history;
        }
        Ok(())
    }

    fn manifest_path(&self, number: u64) -> PathBuf {
        self.path.join(format!("backup-{number}.json"))
    }

    pub(super) fn damage_marker(&self, number: u64) -> PathBuf {
        self.path.join(format!("backup-{number}.damaged"))
    }

    pub fn image_path(&self, number: u64, name: &str) -> PathBuf {
        self.path.join(format!("{number}-{name}.vhdx"))
    }

    pub fn golden_path(&self, id: &str) -> PathBuf {
        self.path.join(format!("{GOLDEN}{id}.vhdx"))
    }

    pub(super) fn path_of(&self, backup: &Manifest, image: Image<'_>) -> PathBuf {
        match image {
            Image::Lun(lun) => self.image_path(backup.number, &lun.disk.name),
            Image::Golden(golden) => self.golden_path(&golden.id),
        }
    }

    /// The file of `image`, which is in `backup`, followed by its parents.
    pub(super) fn chain<'a>(
        &'a self,
        backup: &'a Manifest,
        image: Image<'a>,
    ) -> Result<Vec<Link<'a>>, BackupError> {
        self.links(backup, image).collect()
    }

    /// The [chain](Self::chain) of `image`. It ends with an error if a manifest is missing or damaged.
    pub(super) fn links<'a>(
        &'a self,
        backup: &'a Manifest,
        image: Image<'a>,
    ) -> impl Iterator<Item = Result<Link<'a>, BackupError>> {
        let mut next = Some(Ok((backup, image)));
        // How many of the next images take part in a merge.
        let mut depth = 0_usize;
        std::iter::from_fn(move || {
            let (backup, image) = match next.take()? {
                Ok(found) => found,
                Err(error) => return Some(Err(error)),
            };
            let path = self.path_of(backup, image);
            let marker = match image {
                Image::Lun(_) => self.damage_marker(backup.number),
                Image::Golden(_) => path.with_extension("damaged"),
            };
            let link = Link { number: backup.number, path, image, is_being_merged: depth > 0, marker };
            depth = match image.merge() {
                Some(merge) if depth == 0 => merge.depth,
                _ => depth.saturating_sub(1),
            };
            next = self.parent(backup, image).transpose();
            Some(Ok(link))
        })
    }

    /// The parent of `image`, with the manifest that lists it.
    pub(super) fn parent<'a>(
        &'a self,
        backup: &'a Manifest,
        image: Image<'a>,
    ) -> Result<Option<(&'a Manifest, Image<'a>)>, BackupError> {
        let Some((number, naa)) = image.base() else {
            let golden = image.golden().and_then(|id| backup.golden(id));
            return Ok(golden.map(|golden| (backup, Image::Golden(golden))));
        };
        let base = self.backup(number)?;
        let lacks = || damaged(&self.manifest_path(number), format_args!("it lacks the LUN {naa}"));
        Ok(Some((base, Image::Lun(base.image_of(naa).ok_or_else(lacks)?))))
    }

    /// Whether the file at `path` has no parent other than the golden image `golden`.
    fn is_replaced(&self, path: &Path, golden: Option<&String>) -> bool {
        let golden = golden.map(|id| host_children::identity_at(&self.golden_path(id), Format::Vhdx));
        match (host_children::link_at(path, Format::Vhdx), golden) {
            (Ok(Some(link)), Some(Ok(golden))) => link.ids.contains(&golden),
            (link, _) => link.is_ok_and(|link| link.is_none()),
        }
    }

    /// Commits a new backup: renames its images to their final names, and its manifest last.
    pub(super) fn add(&mut self, manifest: Manifest) -> Result<(), BackupError> {
        let path = self.manifest_path(manifest.number);
        write_record(&partial(&path), &manifest)?;
        for lun in &manifest.luns {
            let image = self.image_path(manifest.number, &lun.disk.name);
            fs::rename(partial(&image), &image).map_err(at(&image))?;
        }
        self.sync()?;
        let renamed = rename(&partial(&path), &path);
        // If the rename succeeded and only its sync failed, the backup exists. Add it to `manifests`, so that
        // its golden images are kept.
        if path.exists() {
            self.manifests.insert(manifest.number, Ok(manifest));
        }
        renamed
    }

    pub(super) fn update(&mut self, manifest: Manifest) -> Result<(), BackupError> {
        replace_record(&self.manifest_path(manifest.number), &manifest)?;
        self.manifests.insert(manifest.number, Ok(manifest));
        Ok(())
    }

    /// Removes manifests with their images, in an order that a power cut keeps. That needs no free space.
    pub(super) fn remove(&mut self, numbers: &[u64]) -> Result<(), BackupError> {
        for number in numbers {
            let path = self.manifest_path(*number);
            rename(&path, &partial(&path))?;
            self.manifests.remove(number);
        }
        self.remove_garbage()
    }

    pub(super) fn keep_reserve(&self) {
        let path = self.path.join(RESERVE);
        let newest = self.manifest_path(self.last_number()).metadata();
        space::allocate_up_to(&path, RESERVE_LEN + 2 * newest.map_or(0, |found| found.len()));
        Owner::of(&self.path).give(&path);
    }

    pub(super) fn use_reserve(&self) {
        space::use_if_short(&self.path.join(RESERVE));
    }

    /// Makes all changes of names durable.
    pub(super) fn sync(&self) -> Result<(), BackupError> {
        HostFile::sync_folder_of(&self.path.join(SERIES)).map_err(at(&self.path))
    }

    /// Removes the incomplete files of failed or killed commands. The caller holds the write lock.
    pub(super) fn remove_garbage(&mut self) -> Result<(), BackupError> {
        let names = names_in(&self.path)?;
        let incomplete = Vec::from_iter(names.iter().filter_map(|name| name.strip_suffix(PARTIAL)));
        let mut removed = Vec::new();
        for name in &incomplete {
            match manifest_number(name) {
                Some(number) if !self.manifests.contains_key(&number) => removed.push(number),
                _ if is_written_in_steps(name) => remove(&partial(&self.path.join(name)))?,
                _ => {}
            }
        }
        for number in &removed {
            self.remove_images_of(*number)?;
        }
        if let Some(&highest) = removed.iter().max() {
            self.sync()?;
            if highest > self.last_number() {
                self.save_history(History { last_number: highest, ..self.history.clone() })?;
            }
        }
        for number in removed {
            remove(&partial(&self.manifest_path(number)))?;
        }
        for name in names.iter().filter(|name| Path::new(name).extension() == Some(UNLISTED.as_ref())) {
            if let Some(id) = golden_id(name) {
                self.remove_golden(id, None)?;
                remove(&self.path.join(name))?;
            }
        }
        Ok(())
    }

    /// Removes the images that the `.partial` manifest of `number` lists.
    fn remove_images_of(&self, number: u64) -> Result<(), BackupError> {
        remove(&self.damage_marker(number))?;
        let manifest = match Manifest::load(&partial(&self.manifest_path(number)), number) {
            // A kill has cut it short before any image got its final name, or the user has removed a damaged backup.
            Err(BackupError::Damaged { .. } | BackupError::Store(_)) => return Ok(()),
            loaded => loaded?,
        };
        for image in manifest.images() {
            match image {
                Image::Lun(_) => remove_image(&self.path_of(&manifest, image))?,
                Image::Golden(golden) => self.remove_golden(&golden.id, None)?,
            }
        }
        Ok(())
    }

    /// Removes a golden image, unless a manifest other than that of `except` lists it. One that cannot be read may
    /// list any.
    pub(super) fn remove_golden(&self, id: &str, except: Option<u64>) -> Result<(), BackupError> {
        for (number, manifest) in &self.manifests {
            if Some(*number) != except && manifest.as_ref().map_or(true, |it| it.golden(id).is_some()) {
                return Ok(());
            }
        }
        let path = self.golden_path(id);
        remove(&path)?;
        remove(&path.with_extension("damaged"))
    }
}

/// Recognizes a backup directory by any manifest too, so that a restore works if the series is lost.
fn has_backups(names: &[String]) -> bool {
    names.iter().any(|name| name == SERIES || manifest_number(name).is_some())
}

fn lock(directory: &Path, purpose: Purpose) -> Result<Vec<File>, BackupError> {
    let checked = |file: File, path: &Path, locked| match locked {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(BackupError::Busy(directory.into())),
        Err(TryLockError::Error(error)) => Err(at(path)(error)),
    };
    let exclusive = |name| {
        let path = directory.join(name);
        let file = open_or_create(&path).map_err(at(&path))?;
        let locked = file.try_lock();
        checked(file, &path, locked)
    };
    match purpose {
        Purpose::List => Ok(Vec::new()),
        Purpose::Add => {
            // Otherwise a later reader with other permissions might be unable to create it.
            drop(open_or_create(&directory.join(READ_LOCK)));
            Ok(vec![exclusive(WRITE_LOCK)?])
        }
        Purpose::Remove => Ok(vec![exclusive(WRITE_LOCK)?, exclusive(READ_LOCK)?]),
        Purpose::Read => {
            let path = directory.join(READ_LOCK);
            // Read-only media need no lock.
            let Ok(file) = open_or_create(&path).or_else(|_| File::open(&path)) else {
                return Ok(Vec::new());
            };
            let locked = file.try_lock_shared();
            Ok(vec![checked(file, &path, locked)?])
        }
    }
}

/// Whether a command writes the file `name` under a `.partial` name first.
fn is_written_in_steps(name: &str) -> bool {
    manifest_number(name).or_else(|| image_number(name)).is_some()
        || golden_id(name).is_some()
        || [SERIES, HISTORY].contains(&name)
}

fn number(digits: &str) -> Option<u64> {
    digits.parse().ok().filter(|number: &u64| number.to_string() == digits)
}

fn manifest_number(name: &str) -> Option<u64> {
    number(name.strip_prefix("backup-")?.strip_suffix(".json")?)
}

fn image_number(name: &str) -> Option<u64> {
    number(name.strip_suffix(".vhdx")?.split_once('-')?.0)
}

/// The golden image to which the file `name` belongs.
fn golden_id(name: &str) -> Option<&str> {
    let (id, extension) = name.strip_prefix(GOLDEN)?.split_once('.')?;
    let is_tag = |tag: &str| tag.len() == 8 && tag.bytes().all(|digit| digit.is_ascii_hexdigit());
    (is_tag(id.split_once('-')?.0) && matches!(extension, "vhdx" | UNLISTED)).then_some(id)
}

/// Eight random hexadecimal digits.
pub fn random_tag() -> io::Result<String> {
    getrandom::u32()
        .map(|number| format!("{number:08x}"))
        .map_err(|error| io::Error::other(error.to_string()))
}
