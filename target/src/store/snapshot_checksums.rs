//! The checksums of an image's VHD snapshots that no child verifies: `IMAGE.lunkeep-checksums`.
//!
//! They are not in the catalog, because that omits the snapshots of `image snapshot`, and earlier releases
//! must be able to read it.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::error::StoreError;
use super::files::HostFiles;
use super::record::{self, Record};
use super::snapshots::{Catalog, load_beside, possible_owners, with_suffix};

const SUFFIX: &str = ".lunkeep-checksums";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SnapshotChecksums {
    /// By the snapshot's name.
    pub(crate) snapshots: BTreeMap<String, SnapshotChecksum>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SnapshotChecksum {
    /// The VHD's unique ID.
    pub(crate) identity: String,
    pub(crate) checksum: u64,
}

impl Record for SnapshotChecksums {
    const KIND: &'static str = "snapshot checksums";
    const VERSION: u32 = 1;
}

impl SnapshotChecksums {
    pub(crate) fn load(image: &Path) -> Result<Self, StoreError> {
        load_beside(image, SUFFIX).map(Option::unwrap_or_default)
    }

    /// Stores the record, or removes it if it is empty. The caller holds the lock on the image.
    pub(crate) fn save(&self, image: &Path) -> Result<(), StoreError> {
        let path = with_suffix(image, SUFFIX);
        if self.snapshots.is_empty() {
            std::fs::remove_file(&path).map_err(|source| StoreError::Host { action: "remove", path, source })
        } else {
            record::save(&HostFiles, &path, self)
        }
    }

    pub(crate) fn get(&self, name: &str, identity: &str) -> Option<&SnapshotChecksum> {
        self.snapshots.get(name).filter(|known| known.identity == identity)
    }
}

/// The checksum that `file` must have, if it is a snapshot with a recorded one.
pub(crate) fn find(file: &Path, identity: &str, has_write_id: bool) -> Result<Option<u64>, StoreError> {
    for (image, name) in possible_owners(file) {
        let checksums = SnapshotChecksums::load(&image)?;
        let Some(known) = checksums.get(&name, identity) else { continue };
        // A former snapshot may be served writable, which gives it a write ID.
        let is_listed = |catalog: Catalog| image.exists() && catalog.entry(&name).is_some();
        if !has_write_id || Catalog::load(&image)?.is_some_and(is_listed) {
            return Ok(Some(known.checksum));
        }
    }
    Ok(None)
}
