//! Restores a backup as images, state directories and a configuration file.
//!
//! An image gets its final name only after its state exists, and `lab.toml` is written last. An interrupted
//! restore therefore leaves no image that can be served without the state that keeps fenced nodes out.

use std::collections::BTreeSet;
use std::fs;
use std::io::IoSlice;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use data_encoding::BASE64;
use lunkeep_common::claim_format::ClaimRecord;
use serde::Serialize;
use toml_edit::DocumentMut;

use super::directory::{Directory, make_private, names_in, partial, random_tag, rename, write_private};
use super::error::{BackupError, at, damaged};
use super::image::{self, NewImage, Scope};
use super::manifest::Manifest;
use super::model::SavedDisk;
use super::verify::Checker;
use super::{Observer, config, coordinator};
use crate::backend::file::HostEnvironment;
use crate::backend::file::host_file::mark;
use crate::image::{Disk, DiskError, Environment as _};
use crate::store::lun_folder::saved::RestoredState;
use crate::store::{LunFolder, Naa, StateLocation};
use crate::volume::open::recovery::claim_block;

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
    let number = options.number.or(directory.backups.keys().next_back().copied());
    let Some(number) = number.filter(|number| directory.backups.contains_key(number)) else {
        return Err(BackupError::Absent { path: directory.path.clone(), number });
    };
    let unusable = |error| match error {
        BackupError::Interrupted => error,
        error => BackupError::Unusable { number, source: Box::new(error) },
    };
    let backup = directory.backup(number).map_err(unusable)?;
    let is_served = |disk: &&SavedDisk| {
        disk.state.naa.parse().is_ok_and(|naa| LunFolder::is_serving(&disk.state_directory, naa))
    };
    if options.fencing != Fencing::NewIdentities
        && !options.force
        && let Some(disk) = backup.luns.iter().map(|lun| &lun.disk).find(is_served)
    {
        return Err(BackupError::StillServed(disk.lun.clone()));
    }
    make_private(to)?;
    let to = to.canonicalize().map_err(at(to))?;
    if !names_in(&to)?.is_empty() {
        return Err(BackupError::NotEmpty(to));
    }
    // Creating this file also keeps a second restore out of the directory.
    let file = to.join(config::FILE);
    let (text, open) = text(backup, options).map_err(at(&file))?;
    write_private(&partial(&file), text.as_bytes())?;
    let images: Vec<_> = backup.luns.iter().map(|lun| to.join(format!("{}.vhdx", lun.disk.name))).collect();
    let write = || {
        Checker::new(observer).backup(directory, number).map_err(unusable)?;
        // Raise the claim epoch by an extra `EPOCH_GAP` for each newer backup, because each may come from a
        // LUN whose epoch an earlier restore had already raised.
        let backups = directory.next_number()?.saturating_sub(number);
        let gap = EPOCH_GAP.saturating_mul(backups.min(u32::MAX.into()))
            + HostEnvironment.unix_time().saturating_sub(backup.created);
        for (lun, path) in backup.luns.iter().zip(&images) {
            let source = directory.image_path(number, &lun.disk.name);
            restore_lun(&source, &lun.disk, path, (options.fencing, gap), observer)?;
        }
        for (number, secret) in (1u32..).zip(&backup.config.secrets) {
            let path = to.join(config::SECRETS).join(number.to_string());
            make_private(&to.join(config::SECRETS))?;
            write_private(&path, &BASE64.decode(secret.as_bytes()).map_err(|error| damaged(&path, error))?)?;
        }
        rename(&partial(&file), &file)
    };
    write().inspect_err(|_| {
        for image in &images {
            drop(fs::remove_file(partial(image)));
            if fs::remove_file(image).is_ok() || !image.exists() {
                drop(fs::remove_dir_all(StateLocation::BesideImage.folder_of(image)));
            }
        }
        drop((fs::remove_dir_all(to.join(config::SECRETS)), fs::remove_file(partial(&file))));
    })?;
    let others = directory.intact().flat_map(|other| &other.luns).map(|lun| &lun.disk);
    let omitted =
        others.filter(|disk| backup.lun(&disk.state.naa).is_none()).map(|disk| disk.lun.clone()).collect();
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

fn text(backup: &Manifest, options: &Options) -> std::io::Result<(String, Vec<String>)> {
    let mut document: DocumentMut = backup.config.text.parse().map_err(std::io::Error::other)?;
    let open = config::restore_access(&mut document);
    if let Some(address) = options.listen {
        config::listen_on(&mut document, address);
    }
    if options.fencing == Fencing::NewIdentities {
        config::make_copy(&mut document, &random_tag()?);
    }
    Ok((document.to_string(), open))
}

fn restore_lun(
    source: &Path,
    disk: &SavedDisk,
    path: &Path,
    (fencing, gap): (Fencing, u64),
    observer: Observer<'_>,
) -> Result<(), BackupError> {
    let new = NewImage { leaves_margin: false, ..NewImage::begin(path)? };
    new.format(disk, None)?;
    let saved = image::open_saved(source)?;
    new.fill(&saved, Scope::Differences, observer)?;
    let is_coordinator = coordinator::is_coordinator(&*saved.disk).map_err(at(source))?;
    let mut area = disk.state.area().ok_or("its metadata area is not valid").map_err(at(source))?;
    let (naa, serial) = if fencing == Fencing::NewIdentities {
        if is_coordinator {
            coordinator::clear(&*new.open()?).map_err(at(path))?;
        }
        let random = getrandom::u64().map_err(|error| error.to_string()).map_err(at(path))?;
        let naa = Naa::generate(random.to_be_bytes());
        (naa, naa.to_string())
    } else {
        if is_coordinator {
            coordinator::clear_owners(&*new.open()?).map_err(at(path))?;
        }
        // Raise the epoch of the LUN's claim record, which is either in the metadata area or in the disk's
        // last MiB. If the metadata area has the record, leave the last MiB alone, because it then holds user
        // data.
        if !skip_epochs(area.get_mut(..512).unwrap_or_default(), gap) {
            skip_epochs_in_last_mib(&*new.open()?, gap).map_err(at(path))?;
        }
        (disk.state.naa.parse().map_err(at(source))?, disk.state.serial.clone())
    };
    let parameters = disk.state.parameters.as_deref();
    let is_lost = fencing == Fencing::ReservationsLost && disk.fenceable && !is_coordinator;
    let is_new = fencing == Fencing::NewIdentities;
    LunFolder::restore(path, new.id(), RestoredState { naa, serial, is_new, parameters, area, is_lost })?;
    if is_lost {
        mark::initialize(&new.path, naa, path).map_err(at(path))?;
    }
    rename(&new.path, path)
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

fn skip_epochs_in_last_mib(disk: &dyn Disk, gap: u64) -> Result<(), DiskError> {
    if let Some((at, mut block)) = claim_block(disk)?
        && skip_epochs(&mut block, gap)
    {
        disk.write_at(&[IoSlice::new(&block)], at)?;
    }
    disk.close()
}
