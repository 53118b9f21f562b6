//! The layout of a backup directory, and its locks.
//!
//! | Name | Content |
//! |---|---|
//! | `lunkeep-backups.json` | The series, by which the server tells this directory's backups from others |
//! | `backup-N.json` | The manifest of backup N |
//! | `N-NAME.vhdx` | One of its images |
//! | `golden-ID.vhdx` | A golden image, which is garbage unless a manifest lists it |
//! | `backup-N.damaged`, `golden-ID.damaged` | `verify` has found damage, so `create` checks these images before it builds on them |
//! | `*.partial` | Incomplete. Without `backup-N.json`, `backup-N.json.partial` also marks the images of N as garbage. |

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::error::{BackupError, at, damaged};
use super::manifest::{self, Checksum, Image, Manifest, SavedLun};
use crate::backend::file::{HostFile, host_children};
use crate::image::Format;
use crate::limits::BACKUP_MANIFEST_LEN_MAX;
use crate::store::record::{self, Record};

const SERIES: &str = "lunkeep-backups.json";
const GOLDEN: &str = "golden-";
const PARTIAL: &str = ".partial";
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
    /// Each backup, or why its manifest cannot be read.
    pub backups: BTreeMap<u64, Result<Manifest, String>>,
    _locks: Vec<File>,
}

/// One file of a chain.
pub(super) struct Link<'a> {
    /// The backup whose manifest describes it.
    pub(super) number: u64,
    pub(super) path: PathBuf,
    pub(super) checksum: &'a Checksum,
    /// The file that marks it as damaged.
    pub(super) marker: PathBuf,
}

impl Directory {
    pub fn open(named: &Path, purpose: Purpose) -> Result<Self, BackupError> {
        if purpose == Purpose::Add {
            make_private(named)?;
        }
        let path = named.canonicalize().map_err(at(named))?;
        let names = names_in(&path)?;
        // Recognize a backup directory by its `SERIES` file or by any manifest, so that a restore still works
        // if the `SERIES` file is lost.
        if !names.iter().any(|name| name == SERIES || manifest_number(name).is_some()) {
            let is_ours =
                |name: &String| name.starts_with(SERIES) || [WRITE_LOCK, READ_LOCK].contains(&&**name);
            match purpose {
                Purpose::Add if names.iter().all(is_ours) => {}
                Purpose::Add => return Err(BackupError::NotEmpty(named.into())),
                _ => return Err(BackupError::NoDirectory(named.into())),
            }
        }
        let locks = lock(&path, purpose)?;
        let mut directory = Self { path, backups: BTreeMap::new(), _locks: locks };
        for number in names_in(&directory.path)?.iter().filter_map(|name| manifest_number(name)) {
            let manifest = Manifest::load(&directory.manifest_path(number), number);
            directory.backups.insert(number, manifest.map_err(|error| error.to_string()));
        }
        if matches!(purpose, Purpose::Add | Purpose::Remove) {
            directory.remove_garbage()?;
        }
        Ok(directory)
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
        write_record(&partial(&path), &Series { series: series.clone() })?;
        rename(&partial(&path), &path).map(|()| series)
    }

    /// The backups whose manifests can be read, the newest first.
    pub(super) fn intact(&self) -> impl Iterator<Item = &Manifest> {
        self.backups.values().rev().flatten()
    }

    /// The newest readable backup of the LUN `naa`.
    pub(super) fn newest_with(&self, naa: &str) -> Option<(&Manifest, &SavedLun)> {
        self.intact().find_map(|backup| Some((backup, backup.lun(naa)?)))
    }

    pub(super) fn backup(&self, number: u64) -> Result<&Manifest, BackupError> {
        match self.backups.get(&number) {
            Some(found) => found.as_ref().map_err(|reason| BackupError::Named(reason.clone().into())),
            None => Err(BackupError::Absent { path: self.path.clone(), number: Some(number) }),
        }
    }

    /// The next backup number. Image file names count too, so that images whose manifest was lost are not
    /// overwritten.
    pub(super) fn next_number(&self) -> Result<u64, BackupError> {
        let names = names_in(&self.path)?;
        let numbers = names.iter().filter_map(|name| manifest_number(name).or_else(|| image_number(name)));
        Ok(numbers.max().unwrap_or(0).saturating_add(1))
    }

    /// Lists every image file with its backup number, even if that backup's manifest is unreadable.
    pub(super) fn images(&self) -> Result<Vec<(u64, PathBuf)>, BackupError> {
        let names = names_in(&self.path)?.into_iter();
        Ok(names.filter_map(|name| Some((image_number(&name)?, self.path.join(name)))).collect())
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
        mut backup: &'a Manifest,
        mut image: Image<'a>,
    ) -> Result<Vec<Link<'a>>, BackupError> {
        let mut chain = Vec::new();
        loop {
            let (number, path) = (backup.number, self.path_of(backup, image));
            let marker = match image {
                Image::Lun(_) => self.damage_marker(number),
                Image::Golden(_) => path.with_extension("damaged"),
            };
            let (checksum, base) = match image.checksums() {
                (_, Some(replacement)) if self.is_replaced(&path, image) => (replacement, None),
                (file, _) => (file, image.base()),
            };
            chain.push(Link { number, path, checksum, marker });
            image = match (base, image.golden().and_then(|id| backup.golden(id))) {
                (Some((base, naa)), _) => {
                    backup = self.backup(base)?;
                    let lacks = || damaged(&self.manifest_path(base), format_args!("it lacks the LUN {naa}"));
                    Image::Lun(backup.lun(naa).ok_or_else(lacks)?)
                }
                (None, Some(golden)) => Image::Golden(golden),
                (None, None) => return Ok(chain),
            };
        }
    }

    /// Whether the file of `image` has no parent other than its golden image.
    fn is_replaced(&self, path: &Path, image: Image<'_>) -> bool {
        let golden = image.golden().map(|id| host_children::identity_at(&self.golden_path(id), Format::Vhdx));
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
        // If the rename succeeded and only its sync failed, the backup exists. Add it to `backups`, so that
        // its golden images are kept.
        if path.exists() {
            self.backups.insert(manifest.number, Ok(manifest));
        }
        renamed
    }

    pub(super) fn update(&mut self, manifest: Manifest) -> Result<(), BackupError> {
        let path = self.manifest_path(manifest.number);
        write_record(&partial(&path), &manifest)?;
        rename(&partial(&path), &path)?;
        self.backups.insert(manifest.number, Ok(manifest));
        Ok(())
    }

    /// Removes backups, in an order that a power cut keeps.
    pub(super) fn remove(&mut self, numbers: &[u64]) -> Result<(), BackupError> {
        for number in numbers {
            let path = self.manifest_path(*number);
            rename(&path, &partial(&path))?;
            self.backups.remove(number);
        }
        self.remove_garbage()
    }

    /// Makes all changes of names durable.
    pub(super) fn sync(&self) -> Result<(), BackupError> {
        HostFile::sync_folder_of(&self.path.join(SERIES)).map_err(at(&self.path))
    }

    /// Removes the incomplete files of failed or killed commands. The caller holds the write lock.
    pub(super) fn remove_garbage(&self) -> Result<(), BackupError> {
        let names = names_in(&self.path)?;
        let remove = |name: &String| {
            let path = self.path.join(name);
            fs::remove_file(&path).map_err(at(&path))
        };
        let partials = || names.iter().filter_map(|name| Some((name, name.strip_suffix(PARTIAL)?)));
        let unfinished = partials().filter(|(_, whole)| !names.iter().any(|name| name == whole));
        let numbers = BTreeSet::from_iter(unfinished.filter_map(|(_, whole)| manifest_number(whole)));
        if !numbers.is_empty() {
            let is_garbage = |name: &&String| image_number(name).is_some_and(|it| numbers.contains(&it));
            names.iter().filter(is_garbage).try_for_each(remove)?;
            numbers.iter().for_each(|number| drop(fs::remove_file(self.damage_marker(*number))));
            self.sync()?;
        }
        let is_ours = |whole| {
            manifest_number(whole).or_else(|| image_number(whole)).is_some()
                || golden_id(whole).is_some()
                || whole == SERIES
        };
        partials().filter(|(_, whole)| is_ours(whole)).try_for_each(|(name, _)| remove(name))?;
        // An image whose manifest is lost or unreadable may need any golden image.
        if self.images()?.iter().any(|(number, _)| self.backup(*number).is_err()) {
            return Ok(());
        }
        let is_unlisted = |id| self.intact().all(|backup| backup.golden(id).is_none());
        names.iter().filter(|name| golden_id(name).is_some_and(is_unlisted)).try_for_each(remove)
    }
}

fn lock(directory: &Path, purpose: Purpose) -> Result<Vec<File>, BackupError> {
    let checked = |file: File, path: &Path, locked| match locked {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(BackupError::Busy(directory.into())),
        Err(TryLockError::Error(error)) => Err(at(path)(error)),
    };
    let open = |path: &Path| OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(path);
    let exclusive = |name| {
        let path = directory.join(name);
        let file = open(&path).map_err(at(&path))?;
        let locked = file.try_lock();
        checked(file, &path, locked)
    };
    match purpose {
        Purpose::List => Ok(Vec::new()),
        Purpose::Add => {
            // Create the read lock file now. Otherwise a later reader with other permissions would create and
            // own it.
            drop(open(&directory.join(READ_LOCK)));
            Ok(vec![exclusive(WRITE_LOCK)?])
        }
        Purpose::Remove => Ok(vec![exclusive(WRITE_LOCK)?, exclusive(READ_LOCK)?]),
        Purpose::Read => {
            let path = directory.join(READ_LOCK);
            // Read-only media need no lock.
            let Ok(file) = open(&path).or_else(|_| File::open(&path)) else { return Ok(Vec::new()) };
            let locked = file.try_lock_shared();
            Ok(vec![checked(file, &path, locked)?])
        }
    }
}

/// The names in a directory, except `lost+found`, which even an empty ext4 file system has.
pub(super) fn names_in(directory: &Path) -> Result<Vec<String>, BackupError> {
    let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
    let names: io::Result<Vec<_>> = directory.read_dir().and_then(|entries| entries.map(name).collect());
    Ok(names.map_err(at(directory))?.into_iter().filter(|name| name != "lost+found").collect())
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
    (is_tag(id.split_once('-')?.0) && matches!(extension, "vhdx" | "damaged")).then_some(id)
}

pub(super) fn partial(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(PARTIAL);
    name.into()
}

/// Eight random hexadecimal digits.
pub fn random_tag() -> io::Result<String> {
    getrandom::u32()
        .map(|number| format!("{number:08x}"))
        .map_err(|error| io::Error::other(error.to_string()))
}

/// Creates a directory with mode 0700, unless it exists. A missing parent is not created, since it may be on
/// an unmounted file system.
pub(super) fn make_private(path: &Path) -> Result<(), BackupError> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        made => made.and_then(|()| File::open(path.join(".."))?.sync_all()).map_err(at(path)),
    }
}

/// Creates a file that only its owner can read.
pub(super) fn create_private(path: &Path) -> Result<File, BackupError> {
    OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path).map_err(at(path))
}

/// Creates a file with [`create_private`], writes `bytes` to it, and syncs the file and its directory.
pub(super) fn write_private(path: &Path, bytes: &[u8]) -> Result<(), BackupError> {
    let mut file = create_private(path)?;
    let written = file.write_all(bytes).and_then(|()| file.sync_all());
    let written = written.and_then(|()| HostFile::sync_folder_of(path));
    written.inspect_err(|_| drop(fs::remove_file(path))).map_err(at(path))
}

fn write_record(path: &Path, record: &impl Record) -> Result<(), BackupError> {
    let bytes = record::encode(record, 0).map_err(at(path))?;
    if bytes.len() as u64 > BACKUP_MANIFEST_LEN_MAX {
        return Err(at(path)(io::Error::from(io::ErrorKind::FileTooLarge)));
    }
    write_private(path, &bytes)
}

pub(super) fn rename(from: &Path, to: &Path) -> Result<(), BackupError> {
    fs::rename(from, to).and_then(|()| HostFile::sync_folder_of(to)).map_err(at(to))
}
