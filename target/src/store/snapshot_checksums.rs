//! The checksums of an image's VHD snapshots that no child verifies: `IMAGE.lunkeep-checksums`.
//!
//! They are not in the catalog, because that omits the snapshots of `image snapshot`, and earlier releases
//! must be able to read it.

use std::collections::BTreeMap;
use std::io;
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
    /// Loads the record, which is empty if the image has none. Fails if the file has been lost.
    pub(crate) fn load(image: &Path) -> Result<Self, StoreError> {
        let is_expected = || Ok::<_, StoreError>(Catalog::load(image)?.is_some_and(|it| it.has_checksums()));
        // Ask before and after, because the image's server may create or remove the file meanwhile.
        let was_expected = is_expected()?;
        match load_beside(image, SUFFIX)? {
            None if was_expected && is_expected()? => {
                let source = io::Error::other(format!(
                    "it is missing; restore it, or accept the snapshots' present content with `image forget \
                     --checksums {}`",
                    image.display()
                ));
                Err(StoreError::Host { action: "read", path: with_suffix(image, SUFFIX), source })
            }
            found => Ok(found.unwrap_or_default()),
        }
    }

    /// Replaces the stored record `old`, or removes the file if `self` is empty. The caller holds the lock on
    /// the image.
    pub(crate) fn replace(&self, old: &Self, image: &Path) -> Result<(), StoreError> {
        let (path, is_empty) = (with_suffix(image, SUFFIX), self.snapshots.is_empty());
        if !is_empty && self != old {
            record::save(&HostFiles, &path, self)?;
        }
        Catalog::set_has_checksums(image, !is_empty)?;
        if is_empty && path.exists() {
            std::fs::remove_file(&path).map_err(StoreError::host("remove", &path))?;
        }
        Ok(())
    }

    /// Empties the record, even if it is lost or damaged. Returns false if the image has none.
    pub(crate) fn forget(image: &Path) -> Result<bool, StoreError> {
        if Self::load(image).is_ok_and(|known| known.snapshots.is_empty()) {
            return Ok(false);
        }
        record::save(&HostFiles, &with_suffix(image, SUFFIX), &Self::default()).map(|()| true)
    }

    pub(crate) fn get(&self, name: &str, identity: &str) -> Option<&SnapshotChecksum> {
        self.snapshots.get(name).filter(|known| known.identity == identity)
    }
}

/// The checksum that `file` must have, if it is a snapshot with a recorded one.
pub(crate) fn find(file: &Path, identity: &str, has_write_id: bool) -> Result<Option<u64>, StoreError> {
    for (image, name) in possible_owners(file) {
        // A former snapshot may be served writable, which gives it a write ID.
        let is_listed = |catalog: Catalog| image.exists() && catalog.entry(&name).is_some();
        if (!has_write_id || Catalog::load(&image)?.is_some_and(is_listed))
            && let Some(known) = SnapshotChecksums::load(&image)?.get(&name, identity)
        {
            return Ok(Some(known.checksum));
        }
    }
    Ok(None)
}
