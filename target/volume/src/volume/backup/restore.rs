//! Restores a backup as images, state directories and a configuration file.
//!
//! An image gets its final name only after its state exists, and `lab.toml` is written last. An interrupted
//! restore therefore leaves no image that can be served without the state that keeps fenced nodes out.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::io::IoSlice;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use data_encoding::BASE64;
use lunkeep_common::claim_format::ClaimRecord;
use serde::Serialize;
use toml_edit::DocumentMut;

use super::batches::batches;
use super::directory::{Directory, random_tag};
use super::error::{BackupError, at, damaged};
use super::files::{make_private, names_in, partial, rename, write_private};
use super::image::{self, PartialImage};
use super::manifest::{Image, Manifest, SavedLun};
use super::model::SavedDisk;
use super::verify::Checker;
use super::{Observer, config, coordinator, names};
use crate::backend::file::host_file::mark;
use crate::backend::file::{HostEnvironment, HostFile};
use crate::image::{Disk, DiskError, Environment as _};
use crate::store::lun_folder::saved::RestoredState;
use crate::store::{LunFolder, Naa, StateLocation};
use crate::volume::images::OpenImage;
use crate::volume::open::recovery::claim_block;
use crate::volume::owner::Owner;
use crate::volume::parallel::parallel_map;

/// How much a restore adds to the epoch in a LUN's claim record, on top of one per second since the backup.
/// This skips the epochs that cluster nodes may have used on the original LUN in the meantime.
const EPOCH_GAP: u64 = 1 << 20;

/// The identities and reservations of the restored LUNs.
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Fencing {
    /// The original identities. Each LUN refuses I/O until an initiator sends REPLACE LOST RESERVATION.
    ReservationsLost,
    /// The original identities, without reservations.
    ReservationsCleared,
    /// New LUN identities and target names, which no initiator has seen before.
    NewIdentities,
}

pub struct Options {
    /// The backup to restore, or `None` for the newest.
    pub number: Option<u64>,
    /// The targets and LUNs to restore. An empty list selects all.
    pub only: Vec<String>,
    pub fencing: Fencing,
    pub listen: Option<SocketAddr>,
    /// Restore the original identities even if LUNs with those identities are being served.
    pub force: bool,
}

/// The result of `backup restore`.
#[derive(Serialize)]
pub struct Restored {
    pub number: u64,
    pub created: u64,
    pub config: PathBuf,
    pub(crate) fencing: Fencing,
    pub(crate) images: Vec<PathBuf>,
    /// The LUNs that are in other backups, but not in the restored backup.
    pub omitted: BTreeSet<String>,
    /// The targets that admit anyone because an earlier release backed them up without an access rule.
    #[serde(skip)]
    pub open: Vec<String>,
}

/// Restores into the new or empty directory `to`, which a failure leaves empty.
pub fn restore(
    directory: &Directory,
    to: &Path,
    options: &Options,
    observer: Observer<'_>,
) -> Result<Restored, BackupError> {
    let (backup, luns) = select(directory, options)?;
    let number = backup.number;
    if options.fencing != Fencing::NewIdentities
        && !options.force
        && let Some(lun) = luns.iter().find(|lun| lun.disk.is_served())
    {
        return Err(BackupError::StillServed(lun.disk.lun.clone()));
    }
    if !to.exists() {
        make_private(to)?;
        // What root restores from a user's backups is that user's.
        Owner::of(&directory.path).give(to);
    }
    let to = to.canonicalize().map_err(at(to))?;
    if !names_in(&to)?.is_empty() {
        return Err(BackupError::NotEmpty(to));
    }
    // Creating this file also keeps a second restore out of the directory.
    let file = to.join(config::FILE);
    let (text, open) = text(backup, &luns, options).map_err(at(&file))?;
    write_private(&partial(&file), text.as_bytes())?;
    let images: Vec<_> = luns.iter().map(|lun| to.join(format!("{}.vhdx", lun.disk.name))).collect();
    let goldens = backup.goldens_of(luns.iter().filter_map(|lun| Some(&backup.origin_of(lun)?.id)));
    let golden_paths = name_goldens(&to, &luns, goldens.iter().map(|golden| &golden.id));
    let copy = |image: Image<'_>, golden: Option<&String>, path: &Path| {
        let golden = golden.and_then(|id| Some((id.as_str(), golden_paths.get(id)?.as_path())));
        copy(directory, backup, image, (path, golden), observer)
    };
    let write = || {
        let mut checker = Checker::new(observer);
        luns.iter().try_for_each(|lun| checker.lun(directory, backup, lun)).map_err(unusable(number))?;
        for golden in &goldens {
            let path = &golden_paths[&golden.id];
            copy(Image::Golden(golden), golden.golden.as_ref(), path)?.0.commit()?;
        }
        let gap = epoch_gap(directory, backup)?;
        let restore_lun = |(&lun, path): (&&SavedLun, &PathBuf)| {
            let (new, saved) = copy(Image::Lun(lun), backup.origin_of(lun).map(|golden| &golden.id), path)?;
            let file = new.image.file();
            revive(&lun.disk, &saved, (&file, file.path(), &|| new.open()), path, (options.fencing, gap))?;
            Owner::of(&to).give_folder(&StateLocation::BesideImage.folder_of(path));
            new.commit()
        };
        for batch in batches(directory, backup, luns.iter().zip(&images), |(lun, _)| Image::Lun(lun))? {
            parallel_map(batch, restore_lun).into_iter().collect::<Result<(), _>>()?;
        }
        for (number, secret) in (1u32..).zip(&backup.config.secrets) {
            let path = to.join(config::SECRETS).join(number.to_string());
            make_private(&to.join(config::SECRETS))?;
            Owner::of(&to).give(&to.join(config::SECRETS));
            write_private(&path, &BASE64.decode(secret.as_bytes()).map_err(|error| damaged(&path, error))?)?;
        }
        rename(&partial(&file), &file)
    };
    write().inspect_err(|_| {
        for image in images.iter().chain(golden_paths.values()) {
            drop(fs::remove_file(partial(image)));
            if fs::remove_file(image).is_ok() || !image.exists() {
                drop(fs::remove_dir_all(StateLocation::BesideImage.folder_of(image)));
            }
        }
        drop((fs::remove_dir_all(to.join(config::SECRETS)), fs::remove_file(partial(&file))));
    })?;
    let others = directory.intact().flat_map(|other| &other.luns).map(|lun| &lun.disk);
    // A disk that had been deleted by then is not missed.
    let was_deleted =
        |disk: &SavedDisk| directory.history.deleted.get(&disk.state.naa).is_some_and(|last| *last < number);
    let is_omitted = |disk: &&SavedDisk| {
        options.only.is_empty() && backup.lun(&disk.state.naa).is_none() && !was_deleted(disk)
    };
    let omitted = others.filter(is_omitted).map(|disk| disk.lun.clone()).collect();
    Ok(Restored {
        number,
        created: backup.created,
        config: file,
        fencing: options.fencing,
        images,
        omitted,
        open,
    })
}

impl SavedDisk {
    pub(super) fn is_served(&self) -> bool {
        self.state.naa.parse().is_ok_and(|naa| LunFolder::is_serving(&self.state_directory, naa))
    }
}

pub(super) fn unusable(number: u64) -> impl FnOnce(BackupError) -> BackupError {
    move |error| match error {
        BackupError::Interrupted | BackupError::Absent { .. } => error,
        error => BackupError::Unusable { number, source: Box::new(error) },
    }
}

/// Backup `number`, or else all from the newest on. A damaged one is not skipped, as it may have a newer state.
pub(super) fn candidates(
    directory: &Directory,
    number: Option<u64>,
) -> impl Iterator<Item = Result<&Manifest, BackupError>> {
    let numbers = directory.backups().rev().map(|(own, _)| own);
    let chosen = numbers.filter(move |own| number.is_none_or(|number| number == *own));
    chosen.map(|number| directory.backup(number).map_err(unusable(number)))
}

pub(super) fn no_lun(directory: &Directory, number: Option<u64>, name: &str) -> BackupError {
    let place = number.map_or_else(|| directory.path.display().to_string(), |it| format!("backup {it}"));
    BackupError::NoLun { place, name: name.into() }
}

/// The backup that `options` name, or else the newest that has all of `only`, and the LUNs to restore.
fn select<'a>(
    directory: &'a Directory,
    options: &Options,
) -> Result<(&'a Manifest, Vec<&'a SavedLun>), BackupError> {
    let mut error = BackupError::Absent { path: directory.path.clone(), number: options.number };
    'backups: for backup in candidates(directory, options.number) {
        let backup = backup?;
        let mut chosen = BTreeSet::new();
        for name in &options.only {
            let is_of_target = |lun: &&SavedLun| {
                lun.disk.lun.rsplit_once('/').is_some_and(|it| names::is_target(name, it.0))
            };
            let luns = match backup.named(name)? {
                Some(lun) => vec![lun],
                None => backup.luns.iter().filter(is_of_target).collect(),
            };
            if luns.is_empty() {
                error = no_lun(directory, options.number, name);
                continue 'backups;
            }
            chosen.extend(luns.into_iter().map(|lun| &lun.disk.name));
        }
        let is_chosen = |lun: &&SavedLun| options.only.is_empty() || chosen.contains(&lun.disk.name);
        return Ok((backup, backup.luns.iter().filter(is_chosen).collect()));
    }
    Err(error)
}

/// The path in `to` of each golden image. It keeps its tag only if its name is taken.
fn name_goldens<'a>(
    to: &Path,
    luns: &[&SavedLun],
    ids: impl Iterator<Item = &'a String>,
) -> HashMap<&'a String, PathBuf> {
    let mut taken: BTreeSet<_> = luns.iter().map(|lun| lun.disk.name.to_lowercase()).collect();
    let path = |id: &'a String| {
        let name = id.split_once('-').map(|it| it.1).filter(|name| taken.insert(name.to_lowercase()));
        (id, to.join(format!("{}.vhdx", name.unwrap_or(id))))
    };
    ids.map(path).collect()
}

/// How far to raise the epochs of claims. Each newer backup adds `EPOCH_GAP`, because it may come from a LUN whose
/// epoch an earlier restore had already raised.
pub(super) fn epoch_gap(directory: &Directory, backup: &Manifest) -> Result<u64, BackupError> {
    let backups = directory.next_number()?.saturating_sub(backup.number);
    let age = HostEnvironment.unix_time().saturating_sub(backup.created);
    Ok(EPOCH_GAP.saturating_mul(backups.min(u32::MAX.into())) + age)
}

fn text(backup: &Manifest, luns: &[&SavedLun], options: &Options) -> std::io::Result<(String, Vec<String>)> {
    let mut document: DocumentMut = backup.config.text.parse().map_err(std::io::Error::other)?;
    if !options.only.is_empty() {
        config::keep_only(&mut document, &Vec::from_iter(luns.iter().map(|lun| &lun.disk)));
    }
    let open = config::restore_access(&mut document);
    if let Some(address) = options.listen {
        config::listen_on(&mut document, address);
    }
    if options.fencing == Fencing::NewIdentities {
        config::make_copy(&mut document, &random_tag()?);
    }
    Ok((document.to_string(), open))
}

/// Writes `image` to the `.partial` file of `path`, as a child of `golden`, which is the `id` and restored
/// path of an ancestor. Also returns the image in the backup.
fn copy(
    directory: &Directory,
    backup: &Manifest,
    image: Image<'_>,
    (path, golden): (&Path, Option<(&str, &Path)>),
    observer: Observer<'_>,
) -> Result<(PartialImage, OpenImage), BackupError> {
    let (saved, size) = (image::open(&directory.path_of(backup, image))?, image.shape().size);
    let chain = directory.chain(backup, image)?;
    let layers = golden.map(|(id, _)| image::layers_above(&chain, &directory.golden_path(id))).transpose()?;
    let parent = golden.map(|(_, restored)| image::open(restored)).transpose()?;
    let new = PartialImage::restored(path, image.shape(), parent.as_ref())?;
    new.fill(parent.as_ref(), observer, &mut |copier| match &layers {
        Some(layers) => Ok(copier.copy_held(&*saved.disk, layers, 0..size)?),
        None => Ok(copier.copy(&*saved.disk, 0..size)?),
    })?;
    Ok((new, saved))
}

/// A restored image that is not in its place yet: its file, its present path, and a way to open it for writing.
pub(super) type Unplaced<'a> = (&'a HostFile, &'a Path, &'a dyn Fn() -> Result<Arc<dyn Disk>, BackupError>);

/// Creates the state of the disk that is about to get the name `path`, and adapts its claims to `fencing`.
pub(super) fn revive(
    disk: &SavedDisk,
    saved: &OpenImage,
    (file, temporary, open): Unplaced<'_>,
    path: &Path,
    (fencing, gap): (Fencing, u64),
) -> Result<(), BackupError> {
    let source = saved.file.path();
    let is_coordinator = coordinator::is_coordinator(&*saved.disk).map_err(at(source))?;
    let mut area = disk.state.area().ok_or("its metadata area is not valid").map_err(at(source))?;
    let (naa, serial) = if fencing == Fencing::NewIdentities {
        if is_coordinator {
            coordinator::clear(&*open()?).map_err(at(path))?;
        }
        let random = getrandom::u64().map_err(|error| error.to_string()).map_err(at(path))?;
        let naa = Naa::generate(random.to_be_bytes());
        (naa, naa.to_string())
    } else {
        if is_coordinator {
            coordinator::clear_owners(&*open()?).map_err(at(path))?;
        }
        // Raise the epoch of the LUN's claim record, which is either in the metadata area or in the disk's
        // last MiB. If the metadata area has the record, leave the last MiB alone, because it then holds user
        // data.
        if !skip_epochs(area.get_mut(..512).unwrap_or_default(), gap) {
            skip_epochs_in_last_mib(&*open()?, gap).map_err(at(path))?;
        }
        (disk.state.naa.parse().map_err(at(source))?, disk.state.serial.clone())
    };
    let parameters = disk.state.parameters.as_deref();
    let is_lost = fencing == Fencing::ReservationsLost && disk.fenceable && !is_coordinator;
    let is_new = fencing == Fencing::NewIdentities;
    let state = RestoredState { naa, serial, is_new, parameters, area, is_lost };
    LunFolder::restore(path, file.id().unwrap_or_default(), state)?;
    if is_lost {
        mark::initialize(temporary, naa, path).map_err(at(path))?;
    }
    Ok(())
}

/// Whether the disk's claim record is in its metadata area, so that its last MiB holds user data.
pub(super) fn has_record_in_area(disk: &SavedDisk) -> bool {
    disk.state.area().is_some_and(|mut area| skip_epochs(area.get_mut(..512).unwrap_or_default(), 0))
}

/// If `block` holds a cluster node's claim record, raises the record's epoch by up to `gap` and returns true.
fn skip_epochs(block: &mut [u8], gap: u64) -> bool {
    let (Ok(Some(ClaimRecord { key, epoch })), Ok(len)) =
        (ClaimRecord::decode(block), block.len().try_into())
    else {
        return false;
    };
    // Use at most half of the range left below `u32::MAX`, so that a wrong clock cannot exhaust the epochs.
    let epoch = epoch + u32::try_from(gap).unwrap_or(u32::MAX).min((u32::MAX - epoch) / 2);
    block.copy_from_slice(&ClaimRecord { key, epoch }.encode(len));
    true
}

pub(super) fn skip_epochs_in_last_mib(disk: &dyn Disk, gap: u64) -> Result<(), DiskError> {
    if let Some((at, mut block)) = claim_block(disk)?
        && skip_epochs(&mut block, gap)
    {
        disk.write_at(&[IoSlice::new(&block)], at)?;
    }
    disk.close()
}
