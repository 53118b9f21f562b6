//! The checksums of an image's VHD snapshots that no child verifies: `IMAGE.lunkeep-checksums`.
//!
//! They are not in the catalog, because that omits the snapshots of `image snapshot`, and earlier releases
//! must be able to read it. The catalog has a mark for each checksum, which reveals a lost or outdated file.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::error::StoreError;
use super::files::HostFiles;
use super::record::{self, Record};
use super::snapshots::{Catalog, load_beside, possible_owners, with_suffix};

const SUFFIX: &str = ".lunkeep-checksums";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SnapshotChecksums {
    /// By the snapshot's name.
    snapshots: BTreeMap<String, SnapshotChecksum>,
    /// The marks in the catalog whose checksum the file lacks.
    #[serde(skip)]
    lost: BTreeSet<u32>,
    #[serde(skip)]
    image: PathBuf,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SnapshotChecksum {
    /// The VHD's unique ID.
    pub(crate) identity: String,
    pub(crate) checksum: u64,
    /// The VHD's write ID when the checksum was taken.
    #[serde(default)]
    pub(crate) write_id: String,
}

impl Record for SnapshotChecksums {
    const KIND: &'static str = "snapshot checksums";
    const VERSION: u32 = 1;
}

fn mark(name: &str, identity: &str) -> u32 {
    crc32c::crc32c(format!("{name}/{identity}").as_bytes())
}

impl SnapshotChecksums {
    /// Loads the record, which is empty if the image has none.
    pub(crate) fn load(image: &Path) -> Result<Self, StoreError> {
        // Read the marks before and after, because the image's server may change the file meanwhile.
        let before = Catalog::marks(image)?;
        let found: Self = match load_beside(image, SUFFIX) {
            // The marks tell which snapshots are affected.
            Err(StoreError::Damaged { .. }) if !before.is_empty() => Self::default(),
            loaded => loaded?.unwrap_or_default(),
        };
        let lost = &(&before & &Catalog::marks(image)?) - &found.marks();
        Ok(Self { lost, image: image.into(), ..found })
    }

    fn marks(&self) -> BTreeSet<u32> {
        let known = self.snapshots.iter().map(|(name, known)| mark(name, &known.identity));
        known.chain(self.lost.iter().copied()).collect()
    }

    /// Changes the stored record, and removes the file if it becomes empty. The caller holds the lock on the
    /// image.
    pub(crate) fn update<E: From<StoreError>>(
        image: &Path,
        change: impl FnOnce(&mut Self) -> Result<(), E>,
    ) -> Result<(), E> {
        let old = Self::load(image)?;
        let mut new = old.clone();
        change(&mut new)?;
        let path = with_suffix(image, SUFFIX);
        // A crash between these steps must not leave a mark without its checksum.
        Catalog::set_marks(image, &(&Catalog::marks(image)? & &new.marks()))?;
        if new.snapshots.is_empty() && path.exists() {
            std::fs::remove_file(&path).map_err(StoreError::host("remove", &path))?;
        } else if new.snapshots != old.snapshots {
            record::save(&HostFiles, &path, &new)?;
        }
        Ok(Catalog::set_marks(image, &new.marks())?)
    }

    /// Empties the record, even if it is lost or damaged. Returns false if the image has none.
    pub(crate) fn forget(image: &Path) -> Result<bool, StoreError> {
        if Self::load(image).is_ok_and(|known| known.marks().is_empty()) {
            return Ok(false);
        }
        Catalog::set_marks(image, &BTreeSet::new())?;
        record::save(&HostFiles, &with_suffix(image, SUFFIX), &Self::default()).map(|()| true)
    }

    /// The checksum of a snapshot, if one was recorded. Fails if it has been lost.
    pub(crate) fn get(&self, name: &str, identity: &str) -> Result<Option<u64>, StoreError> {
        if self.lost.contains(&mark(name, identity)) {
            let source = io::Error::other(format!(
                "it is missing, damaged or older than snapshot {name}; restore it, or accept the snapshots' present content \
                 with `image forget --checksums {}`",
                self.image.display()
            ));
            return Err(StoreError::Host { action: "read", path: with_suffix(&self.image, SUFFIX), source });
        }
        Ok(self.snapshots.get(name).filter(|known| known.identity == identity).map(|known| known.checksum))
    }

    pub(crate) fn insert(&mut self, name: String, checksum: SnapshotChecksum) {
        self.snapshots.insert(name, checksum);
    }

    pub(crate) fn remove(&mut self, name: &str, identity: &str) {
        self.snapshots.remove(name);
        self.lost.remove(&mark(name, identity));
    }
}

/// The checksum that `file` must have, if it is a snapshot with a recorded one.
pub(crate) fn find(file: &Path, (id, write_id): (Uuid, Uuid)) -> Result<Option<u64>, StoreError> {
    let identity = id.to_string();
    for (image, name) in possible_owners(file) {
        let is_listed = |catalog: Catalog| image.exists() && catalog.entry(&name).is_some();
        let checksum = if write_id.is_nil() || Catalog::load(&image)?.is_some_and(is_listed) {
            SnapshotChecksums::load(&image)?.get(&name, &identity)?
        } else {
            // A former snapshot may have been served writable, which gives it a new write ID.
            let known = SnapshotChecksums::load(&image).ok().and_then(|mut all| all.snapshots.remove(&name));
            known
                .filter(|it| it.identity == identity && it.write_id == write_id.to_string())
                .map(|it| it.checksum)
        };
        if checksum.is_some() {
            return Ok(checksum);
        }
    }
    Ok(None)
}
