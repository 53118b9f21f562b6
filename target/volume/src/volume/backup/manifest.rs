//! The manifest of one backup: a [record] that lists its images with their checksums.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::error::{BackupError, at, damaged};
use super::model::{Layer, SavedConfig, SavedDisk};
use crate::limits::BACKUP_MANIFEST_LEN_MAX;
use crate::store::StoreError;
use crate::store::record::{self, Fault, Record};

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    pub(crate) number: u64,
    /// Seconds since 1970.
    pub created: u64,
    pub(super) config: SavedConfig,
    pub luns: Vec<SavedLun>,
}

impl Record for Manifest {
    const KIND: &'static str = "backup";
    const VERSION: u32 = 1;
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedLun {
    pub disk: SavedDisk,
    /// The snapshot from which the LUN was copied.
    pub(super) layer: Option<Layer>,
    /// The number of the backup that contains this image's parent.
    pub base: Option<u64>,
    pub(super) file: Checksum,
    /// The checksum of the flattened image with which `prune` is replacing `file`.
    pub(super) replacement: Option<Checksum>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Checksum {
    pub(super) length: u64,
    /// The [digest](crate::image::tools::digest) of the file's bytes, which skips holes.
    pub(super) digest: String,
    /// The modification time in nanoseconds since 1970. While it is unchanged, `create` does not check the
    /// digest.
    pub(super) modified: u64,
}

impl Manifest {
    pub(super) fn lun(&self, naa: &str) -> Option<&SavedLun> {
        self.luns.iter().find(|lun| lun.disk.state.naa == naa)
    }

    pub(super) fn load(path: &Path, number: u64) -> Result<Self, BackupError> {
        let manifest: Self = load(path)?;
        if manifest.number != number {
            return Err(damaged(path, format_args!("it belongs to backup {}", manifest.number)));
        }
        for SavedLun { disk, base, .. } in &manifest.luns {
            if !is_name(&disk.name) || base.is_some_and(|base| base >= number) {
                return Err(damaged(path, format_args!("its entry for LUN {} is not valid", disk.lun)));
            }
        }
        Ok(manifest)
    }
}

/// Whether `text` is safe in a file name. Dots are excluded, so that the file cannot be mistaken for a
/// snapshot.
fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(is_name_character)
}

pub const fn is_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '-' | '_')
}

/// Loads a record, which may be larger than a state file.
pub(super) fn load<R: Record>(path: &Path) -> Result<R, BackupError> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(BACKUP_MANIFEST_LEN_MAX).read_to_end(&mut bytes));
    read.map_err(at(path))?;
    match record::decode(&bytes) {
        // Check the header line here: the checksum does not cover it, and `decode` accepts any lower version.
        Ok(_) if !bytes.starts_with(format!(r#"{{"kind":"{}","version":1,"#, R::KIND).as_bytes()) => {
            Err(damaged(path, "its header line is not valid"))
        }
        Ok(record) => Ok(record),
        Err(Fault::Damaged(reason)) => Err(damaged(path, reason)),
        Err(Fault::Version(found)) => {
            Err(StoreError::NewerVersion { path: path.into(), found, known: R::VERSION }.into())
        }
    }
}
