//! Records of the child images created from a parent image, stored as `lunkeep-children/IDENTITY-HASH.json`
//! in the parent's directory.
//!
//! They are ordinary files named by the parent's identity, so they survive copies, archives and a rename of
//! the parent. Each child has its own file, because several processes may clone one parent at a time.
//!
//! Records under a [`directory_key`] name a directory to search, not a child that must exist.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use uuid::Uuid;

use super::error::StoreError;
use super::files::{Files, HostFiles};
use super::lun_folder::make_folder;
use super::record::{self, Record, hex};

pub const FOLDER: &str = "lunkeep-children";
const ASIDE: &str = ".earlier.json";

/// The key, in place of an identity, for the directories in which `parent` has had children. It derives from
/// the file name, because a merge changes an image's identity, and raw and qcow2 images have none.
pub fn directory_key(parent: &Path) -> Uuid {
    name_key("", parent)
}

/// The key for the qcow2 and VMDK overlays of `parent`, which refer to it only by name.
pub fn overlay_key(parent: &Path) -> Uuid {
    name_key("overlay/", parent)
}

fn name_key(prefix: &str, parent: &Path) -> Uuid {
    let name = parent.file_name().unwrap_or_default().as_encoded_bytes();
    let hash = Sha256::new_with_prefix(prefix).chain_update(name).finalize();
    Uuid::from_bytes(std::array::from_fn(|index| hash[index]))
}

/// Where a child was created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChildRecord {
    /// The child's path relative to the parent's directory, for when both are moved together.
    pub relative: PathBuf,
    pub absolute: PathBuf,
    /// The mount point of its file system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mount: Option<PathBuf>,
}

impl Record for ChildRecord {
    const KIND: &'static str = "child image";
    const VERSION: u32 = 1;
}

impl ChildRecord {
    /// The path of this record's file. `id` is the parent image's identity, and `folder` is its directory.
    pub fn file(&self, folder: &Path, id: Uuid) -> PathBuf {
        let hash = Sha256::digest(self.absolute.as_os_str().as_encoded_bytes());
        folder.join(FOLDER).join(format!("{id}-{}.json", hex(&hash[..8])))
    }

    pub fn save(&self, folder: &Path, id: Uuid) -> Result<(), StoreError> {
        make_folder(&HostFiles, &folder.join(FOLDER))?;
        record::save(&HostFiles, &self.file(folder, id), self)
    }

    /// Lists the record files of all parent images in `folder`.
    pub fn all_files(folder: &Path) -> Result<Vec<PathBuf>, StoreError> {
        let folder = folder.join(FOLDER);
        let names = match folder.read_dir() {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                return Ok(Vec::new());
            }
            entries => entries.and_then(|all| all.map(|entry| Ok(entry?.file_name())).collect()),
        };
        let mut names: Vec<_> = names.map_err(StoreError::host("read", &folder))?;
        names.retain(|name| name.to_str().is_some_and(|n| n.ends_with(".json")));
        names.sort();
        Ok(names.into_iter().map(|name| folder.join(name)).collect())
    }

    /// Whether the record `file` belongs to the parent with the identity or key `key`.
    pub fn has_key(file: &Path, key: Uuid) -> bool {
        let name = file.file_name().unwrap_or_default().as_encoded_bytes();
        name.starts_with(key.hyphenated().encode_lower(&mut Uuid::encode_buffer()).as_bytes())
    }

    /// Frees the name of the record `file` for another child at the same path. A rename keeps its hard links.
    pub fn set_aside(file: &Path, number: u64) -> Result<(), StoreError> {
        let aside = file.with_extension(format!("{number}{ASIDE}"));
        HostFiles.rename(file, &aside).map_err(StoreError::host("rename", file))
    }

    pub fn is_set_aside(file: &Path) -> bool {
        file.as_os_str().as_encoded_bytes().ends_with(ASIDE.as_bytes())
    }

    pub fn load(file: &Path) -> Result<Option<Self>, StoreError> {
        record::load(&HostFiles, file)
    }

    pub fn remove(file: &Path) -> Result<(), StoreError> {
        HostFiles.remove(file).map_err(StoreError::host("remove", file))
    }
}
