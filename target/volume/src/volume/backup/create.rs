//! Copies the frozen LUNs of a server into a new backup.

use std::collections::BTreeMap;
use std::io;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use serde::Serialize;

use super::Observer;
use super::directory::{Directory, partial};
use super::error::{BackupError, at, named};
use super::image::{self, NewImage, OpenImage, Scope};
use super::manifest::{Manifest, SavedLun};
use super::model::{BackupRequest, Frozen, FrozenLun, Layer};
use super::verify::check_base;
use crate::backend::file::stamps::Stamps;
use crate::backend::file::{HostFileError, ParentFolders};
use crate::image::{BlockFile, Disk, Format, OpenErrorKind, chain};
use crate::limits::MAX_CHAIN_DEPTH;
use crate::volume::host;
use crate::volume::images::ImageError;

/// How long to wait for a merge that has locked a file of a snapshot's chain, and the polling interval.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);
const LOCK_INTERVAL: Duration = Duration::from_millis(100);

/// The result of `backup create`.
#[derive(Serialize)]
pub struct Created {
    pub number: u64,
    pub created: u64,
    pub luns: Vec<Copied>,
    pub notes: Vec<String>,
}

#[derive(Serialize)]
pub struct Copied {
    pub lun: String,
    pub(crate) file: PathBuf,
    /// `full`, `incremental`, or `compared` if the whole LUN was read and its differences were stored.
    pub mode: &'static str,
    /// Why the mode is `full`.
    pub reason: Option<String>,
    pub(crate) size: u64,
    pub read: u64,
    pub stored: u64,
}

/// Builds the backup request. For each LUN, it asks the server to keep the snapshot from which the newest
/// backup was copied.
pub fn request(
    directory: &Directory,
    only: &[String],
    exclude: &[String],
) -> Result<BackupRequest, BackupError> {
    let mut newest = BTreeMap::new();
    for lun in directory.intact().flat_map(|backup| &backup.luns) {
        newest.entry(&lun.disk.state.naa).or_insert(&lun.layer);
    }
    let keep =
        newest.into_iter().filter_map(|(naa, layer)| Some(format!("{naa}/{}", layer.as_ref()?.snapshot)));
    let series = directory.ensure_series()?;
    Ok(BackupRequest { series, only: only.into(), exclude: exclude.into(), keep: keep.collect() })
}

/// Adds a backup of the `frozen` LUNs to `directory`. With `full`, no image is based on an earlier backup. A
/// failure leaves the directory unchanged.
pub fn create(
    directory: &mut Directory,
    frozen: Frozen,
    full: bool,
    observer: Observer<'_>,
) -> Result<Created, BackupError> {
    let Frozen { created, config, luns, notes } = frozen;
    let add = || -> Result<_, BackupError> {
        // Open all sources before copying any, so that their file locks keep the snapshots from being
        // deleted.
        // LUNs with the same oldest ancestor share their open parents, as they do in the server.
        let mut families = BTreeMap::<_, Arc<ParentFolders>>::new();
        let sources = luns.iter().map(|lun| {
            let parents = families.entry(lun.parents.last().unwrap_or(&lun.path)).or_default();
            Source::open(lun, parents.clone(), observer)
        });
        let sources: Vec<_> = sources.collect::<Result<_, _>>()?;
        let number = directory.next_number()?;
        let copies = sources.into_iter().map(|source| source.copy(directory, number, full, observer));
        let (saved, luns) = copies.collect::<Result<(Vec<_>, Vec<_>), _>>()?;
        directory.add(Manifest { number, created, config, luns: saved })?;
        Ok(Created { number, created, luns, notes })
    };
    add().inspect_err(|_| drop(directory.remove_garbage())).map_err(|error| match lacks_files(&error) {
        true => BackupError::OpenFiles(error.into()),
        false => error,
    })
}

/// Whether `error` is a lack of file descriptors. The search for a parent keeps only the text of its errors.
fn lacks_files(error: &dyn ToString) -> bool {
    let text = error.to_string();
    [Errno::MFILE, Errno::NFILE].iter().any(|errno| text.contains(&errno.to_string()))
}

/// A `FrozenLun` whose image is open for copying.
struct Source<'a> {
    lun: &'a FrozenLun,
    image: OpenImage,
    parents: Arc<ParentFolders>,
    stamps: Stamps,
}

/// An image of an earlier backup that can be the parent of the new image.
struct Base {
    number: u64,
    image: OpenImage,
    /// The files of the source's chain that are newer than this base. If `None`, changes must be found by
    /// comparing the source's data with `image`.
    layers: Option<Vec<Arc<dyn Disk>>>,
}

impl<'a> Source<'a> {
    fn open(
        lun: &'a FrozenLun,
        parents: Arc<ParentFolders>,
        observer: Observer<'_>,
    ) -> Result<Self, BackupError> {
        let path = &lun.path;
        lun.parents.iter().for_each(|parent| parents.allow_golden(parent));
        let format: Format = lun.format.parse().map_err(at(path))?;
        let is_locked = |error: &ImageError| match error {
            ImageError::File(HostFileError::InUse { .. } | HostFileError::Replaced { .. }) => true,
            ImageError::Open { source, .. } => {
                source.kind() == OpenErrorKind::ParentNeeded && !lacks_files(source)
            }
            _ => false,
        };
        let deadline = Instant::now() + LOCK_TIMEOUT;
        let image = loop {
            match image::open(path, format, Some(lun.disk.logical_block), &parents) {
                Err(error) if lun.layer.is_some() && is_locked(&error) && Instant::now() < deadline => {}
                opened => break opened.map_err(named)?,
            }
            if observer("Waiting for a merge", 0, 1).is_break() {
                return Err(BackupError::Interrupted);
            }
            std::thread::sleep(LOCK_INTERVAL);
        };
        let content: Arc<dyn BlockFile> = image.file.clone();
        let is_same = match &lun.layer {
            // Compare identities, not inodes: a merge may have replaced the snapshot with another file that
            // has the same identity and content.
            Some(layer) => format.identity(&content).is_ok_and(|id| id.to_string() == layer.identity),
            None => image.file.key().is_ok_and(|key| key.inode == lun.inode),
        };
        // For qcow2, also compare the backing files' paths, because the format identifies them only by name.
        let files = parents.files.chain(&image.file, image.disk.chain_depth());
        let backing = files.iter().skip(1).map(|file| file.path().to_owned());
        let is_same = is_same && (format != Format::Qcow2 || backing.eq(lun.parents.iter().cloned()));
        if !is_same || image.disk.geometry().size != lun.disk.size {
            return Err(BackupError::SourceChanged(path.clone()));
        }
        if lun.temporary {
            // Unlink the temporary copy now, so that a kill leaves nothing behind; the open file stays
            // readable. If this fails, the server removes it.
            drop(std::fs::remove_file(path));
        }
        Ok(Self { lun, image, parents, stamps: Stamps::of(files) })
    }

    fn copy(
        self,
        directory: &Directory,
        number: u64,
        full: bool,
        observer: Observer<'_>,
    ) -> Result<(SavedLun, Copied), BackupError> {
        let FrozenLun { disk, layer, .. } = self.lun;
        let base = if full { Err("--full was given".into()) } else { self.base(directory, observer) };
        let path = directory.image_path(number, &disk.name);
        // A lack of descriptors says nothing about the earlier backup, and is no reason for a full one.
        if let Err(reason) = &base
            && lacks_files(reason)
        {
            return Err(at(&path)(io::Error::from(Errno::MFILE)));
        }
        let new = NewImage::begin(&path)?;
        new.format(disk, base.as_ref().ok().map(|base| &base.image))?;
        let (mode, scope) = match &base {
            Ok(Base { layers: Some(layers), .. }) => ("incremental", Scope::HeldBy(layers)),
            Ok(_) => ("compared", Scope::Differences),
            Err(_) => ("full", Scope::Differences),
        };
        let read = new.fill(&self.image, scope, observer)?;
        self.stamps.check().map_err(at(&path))?;
        let (file, stored) = (new.finish(observer)?, host::disk_usage(&partial(&path)).unwrap_or(0));
        let (base, reason) =
            base.map_or_else(|reason| (None, Some(reason)), |base| (Some(base.number), None));
        Ok((
            SavedLun { disk: disk.clone(), layer: layer.clone(), base, file, replacement: None },
            Copied { lun: disk.lun.clone(), file: path, mode, reason, size: disk.size, read, stored },
        ))
    }

    /// Opens the LUN's newest backup as the base for an incremental backup. The error says why a full backup
    /// is needed.
    fn base(&self, directory: &Directory, observer: Observer<'_>) -> Result<Base, String> {
        let disk = &self.lun.disk;
        let mut earlier =
            directory.intact().filter_map(|backup| Some((backup.number, backup.lun(&disk.state.naa)?)));
        let (number, old) = earlier.next().ok_or("it has no earlier backup")?;
        if (old.disk.logical_block, old.disk.physical_block) != (disk.logical_block, disk.physical_block)
            || old.disk.size > disk.size
        {
            return Err(format!("it has another block size than in backup {number}, or has shrunk"));
        }
        let unusable = |error: BackupError| format!("backup {number} is not intact: {error}");
        let chain = directory.chain(number, old).map_err(unusable)?;
        if chain.len() >= MAX_CHAIN_DEPTH {
            return Err(format!("the chain of backup {number} has reached {MAX_CHAIN_DEPTH} files"));
        }
        let layers = self.lun.layer.as_ref().map(|_| {
            let layers = old.layer.as_ref().map_or(Ok(None), |layer| self.layers_above(layer))?;
            layers.ok_or_else(|| format!("it is no longer based on the snapshot of backup {number}"))
        });
        let layers = layers.transpose()?;
        chain.iter().try_for_each(|link| check_base(directory, link, observer)).map_err(unusable)?;
        let image = image::open_saved(&directory.image_path(number, &old.disk.name)).map_err(unusable)?;
        Ok(Base { number, image, layers })
    }

    /// Opens the files of the source's chain that are newer than `base`, starting with the source itself.
    /// `None` if `base` is not in the chain.
    fn layers_above(&self, base: &Layer) -> Result<Option<Vec<Arc<dyn Disk>>>, String> {
        let OpenImage { format, disk, file } = &self.image;
        let content: Arc<dyn BlockFile> = file.clone();
        let unreadable = |error: &dyn ToString| format!("its chain cannot be read: {}", error.to_string());
        let lineage = self.parents.lineage(file).map_err(|error| unreadable(&error))?;
        let (ancestors, broken) = chain::ancestors(*format, &content, &lineage);
        // Match the snapshot's name as well as its UUID. A modified copy of a VHD or a partly merged parent
        // can have the same UUID as `base`, but not the same name.
        let is_base = |member: &chain::Member| {
            format.identity(&member.file).is_ok_and(|id| id.to_string() == base.identity)
                && Path::new(&member.label)
                    .file_name()
                    .is_some_and(|name| name.to_string_lossy().split('.').any(|part| part == base.snapshot))
        };
        let Some(depth) = ancestors.iter().position(is_base) else {
            return broken.map_or(Ok(None), |error| Err(unreadable(&error)));
        };
        let open = |member: &chain::Member| {
            let opened = image::open(member.label.as_ref(), *format, None, &self.parents);
            opened.map(|open| open.disk).map_err(|error| unreadable(&error))
        };
        let between = ancestors.iter().take(depth).map(open);
        std::iter::once(Ok(disk.clone())).chain(between).collect::<Result<_, _>>().map(Some)
    }
}

/// The bytes that a file takes on its file system.
pub fn disk_usage(path: &Path) -> u64 {
    host::disk_usage(path).unwrap_or(0)
}
