//! Snapshots of served LUNs.
//!
//! The snapshot NAME of a LUN is the file IMAGE.NAME.EXTENSION, and a [`Catalog`] records which were taken
//! together. [`transaction`] applies a change to all LUNs or none, [`replace`] and [`delete`] change one LUN,
//! and [`recovery`](crate::volume::open::recovery) resolves interrupted transactions.

mod checksums;
pub mod delete;
pub mod replace;
pub mod transaction;
pub mod tree;

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use crate::backend::MergingDisk;
use crate::backend::file::host_file::mark;
use crate::backend::file::{ParentFolders, host_children};
use crate::image::{Disk as _, Format};
use crate::store::Naa;
use crate::store::snapshots::{Action, Catalog, Entry, Pending, file_of, name_of};
use crate::volume::error::VolumeError;
use crate::volume::lun::{LunImage, PreparedLun};
use crate::volume::rules::dependents;

/// A served image with its parents and snapshots.
pub struct Volume {
    pub image: PathBuf,
    pub format: Format,
    /// The image's parents, the nearest first.
    pub(crate) chain: Vec<PathBuf>,
    /// The number of files that the disk reads from. During a merge, some of these files are missing from
    /// `chain`.
    depth: usize,
    pub catalog: Catalog,
    naa: Naa,
}

impl Volume {
    /// Reads the catalog and reconciles it with the files, which the `image` commands
    /// change without updating it.
    pub fn load(lun: &PreparedLun, parents: &ParentFolders) -> Result<Self, VolumeError> {
        let LunImage { spec, format, .. } = lun.image().builtin()?;
        // Read the catalog before the chain, which is complete again when a merge leaves the catalog.
        let image = spec.path;
        let mut catalog = Catalog::load(&image)?.unwrap_or_default();
        let depth = lun.disk.chain_depth();
        let chain: Vec<_> = lun.files(parents).iter().skip(1).map(|file| file.path().to_owned()).collect();
        // The files of a snapshot and its child are renamed at the end of a merge.
        let is_renaming = matches!(catalog.pending, Some(Pending { action: Action::Remove { .. }, .. }));
        catalog.snapshots.retain(|entry| {
            match host_children::identity_at(&file_of(&image, &entry.name), format) {
                _ if is_renaming => true,
                Ok(identity) => entry.deleting || identity.to_string() == entry.identity,
                Err(error) => error.kind() != ErrorKind::NotFound,
            }
        });
        // A golden image may be named like a snapshot of its clone. Only a clone has a record at its parent.
        let is_golden = |file: &PathBuf| {
            let is_recorded = |id| dependents::record_file(file, id, &image).exists();
            let is_taken =
                |name: String| catalog.entry(&name).is_some_and(|entry| entry.set != 0 || entry.deleting);
            name_of(&image, file).is_some_and(|name| !is_taken(name))
                && host_children::identity_at(file, format).is_ok_and(is_recorded)
        };
        let (own, shared) = chain.split_at(chain.iter().position(is_golden).unwrap_or(chain.len()));
        catalog.snapshots.retain(|entry| entry.set != 0 || !shared.contains(&file_of(&image, &entry.name)));
        // Earlier releases took snapshots without a catalog. See `is_recorded`.
        for file in own.iter().rev() {
            let Some(name) = name_of(&image, file).filter(|name| catalog.entry(name).is_none()) else {
                continue;
            };
            let (Ok(identity), Ok(found)) = (host_children::identity_at(file, format), file.metadata())
            else {
                continue;
            };
            let (identity, created) = (identity.to_string(), found.mtime().try_into().unwrap_or(0));
            catalog.snapshots.push(Entry { name, set: 0, luns: 1, created, identity, deleting: false });
        }
        Ok(Self { image, format, chain, depth, catalog, naa: lun.folder.identity().naa })
    }

    /// Whether a record, and not only its name, shows that the file of the snapshot `name` belongs to this disk.
    /// No other file is deleted or merged without `force`. Blocks.
    pub fn is_recorded(&self, name: &str) -> bool {
        let mark = || mark::read(&file_of(&self.image, name)).ok().flatten();
        self.catalog.entry(name).is_some_and(|entry| entry.set != 0 || entry.deleting)
            || mark().is_some_and(|mark| mark.naa == self.naa)
    }

    /// The file that a reset returns to.
    pub fn base(&self) -> Option<&PathBuf> {
        self.chain.iter().find(|file| !self.catalog.is_implicit(&self.image, file))
    }

    /// The snapshot to revert to if the user does not name one.
    pub fn current(&self) -> Option<String> {
        name_of(&self.image, self.base()?).filter(|name| self.catalog.entry(name).is_some())
    }
}

/// Progress and cancellation flag of a long-running change.
#[derive(Debug, Default)]
pub struct Progress {
    done: AtomicU64,
    total: AtomicU64,
    cancelled: AtomicBool,
}

impl Progress {
    /// Runs the merge of `disk` until all data is copied, updating the progress and checking for
    /// cancellation.
    pub(crate) fn copy(&self, disk: &MergingDisk) -> Result<(), VolumeError> {
        let (size, mut done) = (disk.geometry().size, 0);
        self.total.fetch_add(size, Relaxed);
        while done < size {
            if self.cancelled.load(Relaxed) {
                return Err(VolumeError::Interrupted);
            }
            let before = std::mem::replace(&mut done, disk.step()?);
            self.done.fetch_add(done - before, Relaxed);
        }
        // Flush twice, to shorten the I/O pause at the end of the merge. The second flush covers the writes
        // that arrived during the first.
        (0..2).try_for_each(|_| disk.flush_parent()).map_err(VolumeError::from)
    }

    /// Reports that `done` of `total` bytes are copied. Fails if the change was cancelled.
    pub(crate) fn reach(&self, done: u64, total: u64) -> Result<(), VolumeError> {
        self.total.store(total, Relaxed);
        self.done.store(done, Relaxed);
        if self.cancelled.load(Relaxed) { Err(VolumeError::Interrupted) } else { Ok(()) }
    }

    /// The completed fraction of the work, from 0 to 1.
    pub fn fraction(&self) -> f64 {
        self.done.load(Relaxed) as f64 / self.total.load(Relaxed).max(1) as f64
    }

    pub fn cancel(&self) {
        self.cancelled.store(true, Relaxed);
    }
}
