//! Requests and responses of the backup routes.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::store::lun_folder::saved::SavedState;

/// The LUNs of a backup, and the snapshots that its directory still needs.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct BackupRequest {
    /// Eight hexadecimal digits that identify the backup directory.
    pub(crate) series: String,
    /// Targets and LUNs to include; empty: all.
    #[serde(default)]
    pub(crate) only: Vec<String>,
    /// Targets and LUNs to leave out.
    #[serde(default)]
    pub(crate) exclude: Vec<String>,
    /// Snapshots of the series that stay, each as `NAA/NAME`. Its others are deleted.
    #[serde(default)]
    pub(crate) keep: Vec<String>,
}

/// The LUNs of a server at one instant.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Frozen {
    /// The instant, in seconds since 1970.
    pub(crate) created: u64,
    /// The server's configuration.
    pub(crate) config: SavedConfig,
    /// One entry for each disk, even if several targets export it.
    pub(crate) luns: Vec<FrozenLun>,
    /// Remarks for the user.
    pub(crate) notes: Vec<String>,
}

/// A configuration that serves the restored images.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct SavedConfig {
    /// The text of `lab.toml`.
    pub(crate) text: String,
    /// The contents of the files `lab.toml.secrets/1` and following, in Base64.
    pub(crate) secrets: Vec<String>,
}

/// A LUN's content in a file that does not change.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct FrozenLun {
    /// What a backup records of it.
    pub(crate) disk: SavedDisk,
    /// The file.
    pub(crate) path: PathBuf,
    /// Its format.
    pub(crate) format: String,
    /// Its inode number.
    pub(crate) inode: u64,
    /// Its parents.
    pub(crate) parents: Vec<PathBuf>,
    /// Set if the file is a snapshot.
    pub(crate) layer: Option<Layer>,
    /// Whether the file is a reflink copy, which the client removes.
    pub(crate) temporary: bool,
}

/// A LUN without its content.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct SavedDisk {
    /// The name of its restored image, without `.vhdx`.
    pub(crate) name: String,
    /// Its first address, as `TARGET/NUMBER`.
    pub(crate) lun: String,
    /// Its size in bytes.
    pub(crate) size: u64,
    /// Its logical block size.
    pub(crate) logical_block: u32,
    /// Its physical block size.
    pub(crate) physical_block: u32,
    /// Whether a node could be fenced from it: it is writable, or has registrations.
    pub(crate) fenceable: bool,
    /// Its identity and other state.
    pub(crate) state: SavedState,
    /// Where the server keeps that state.
    pub(crate) state_directory: PathBuf,
}

/// A snapshot in the chain of a served image.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Layer {
    /// The snapshot's name, which is random.
    pub(crate) snapshot: String,
    /// The identity in its file.
    pub(crate) identity: String,
}

/// The result of deleting the snapshots that a backup directory no longer needs.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct BackupReleased {
    /// Why some of them stay.
    pub(crate) notes: Vec<String>,
}
