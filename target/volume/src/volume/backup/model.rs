//! Requests and responses of the backup routes.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::store::lun_folder::saved::SavedState;

/// Selects the LUNs to back up, and the snapshots to keep from earlier backups.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schemas", derive(schemars::JsonSchema))]
pub struct BackupRequest {
    /// Eight hexadecimal digits that identify the backup directory.
    pub series: String,
    /// Targets and LUNs to include. An empty list includes all.
    #[serde(default)]
    pub only: Vec<String>,
    /// Targets and LUNs to leave out.
    #[serde(default)]
    pub exclude: Vec<String>,
    /// Snapshots to keep, each as `NAA/NAME`. Other snapshots of the selected LUNs that were taken for this
    /// backup directory are deleted.
    #[serde(default)]
    pub keep: Vec<String>,
}

/// A point-in-time capture of the selected LUNs, ready to be copied into a backup.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "schemas", derive(schemars::JsonSchema))]
pub struct Frozen {
    /// The time of the capture, in seconds since 1970.
    pub created: u64,
    /// The server's configuration.
    pub config: SavedConfig,
    /// One entry for each disk, even if several targets export it.
    pub luns: Vec<FrozenLun>,
    /// Remarks for the user.
    pub notes: Vec<String>,
}

/// The server configuration to use with the restored images.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schemas", derive(schemars::JsonSchema))]
pub struct SavedConfig {
    /// The text of `lab.toml`.
    pub(crate) text: String,
    /// The Base64-encoded contents of the files `lab.toml.secrets/1`, `lab.toml.secrets/2` and so on.
    pub(crate) secrets: Vec<String>,
}

/// An image file that holds a LUN's data at the time of the backup.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "schemas", derive(schemars::JsonSchema))]
pub struct FrozenLun {
    /// The LUN's metadata.
    pub disk: SavedDisk,
    /// The path of the image file.
    pub path: PathBuf,
    /// The image format.
    pub format: String,
    /// The image file's inode number.
    pub inode: u64,
    /// The paths of the parent images.
    pub parents: Vec<PathBuf>,
    /// Set if the file is a snapshot.
    pub layer: Option<Layer>,
    /// Whether the file is a temporary reflink copy that the client should delete.
    pub temporary: bool,
}

/// The metadata that a backup stores for a LUN.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schemas", derive(schemars::JsonSchema))]
pub struct SavedDisk {
    /// The file name of the restored image, without `.vhdx`.
    pub name: String,
    /// The LUN, as `TARGET/NUMBER`. If several targets export it, the first is given.
    pub lun: String,
    /// The LUN's size in bytes.
    pub size: u64,
    /// The logical block size in bytes.
    pub logical_block: u32,
    /// The physical block size in bytes.
    pub physical_block: u32,
    /// Whether the LUN is writable or has registered reservation keys, so that a node could be fenced from
    /// it.
    pub fenceable: bool,
    /// The LUN's identity and other persistent state.
    pub state: SavedState,
    /// The LUN's state directory on the server.
    pub state_directory: PathBuf,
}

/// A snapshot in the chain of a served image.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schemas", derive(schemars::JsonSchema))]
pub struct Layer {
    /// The snapshot's name, which is random.
    pub snapshot: String,
    /// The UUID in the snapshot's image metadata.
    pub identity: String,
}

/// The result of deleting the snapshots that a backup directory no longer needs.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "schemas", derive(schemars::JsonSchema))]
pub struct BackupReleased {
    /// Messages that explain why a snapshot could not be deleted.
    pub notes: Vec<String>,
}
