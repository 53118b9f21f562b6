//! Requests and responses of the backup routes.

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::golden::FrozenGolden;
use crate::store::lun_folder::saved::SavedState;

/// Selects the LUNs to back up.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schemas", derive(schemars::JsonSchema))]
pub struct CaptureRequest {
    /// Eight hexadecimal digits that identify the backup directory.
    pub series: String,
    /// Targets and LUNs to include. An empty list includes all.
    #[serde(default)]
    pub only: Vec<String>,
    /// Targets and LUNs to leave out.
    #[serde(default)]
    pub exclude: Vec<String>,
    /// The token of each LUN's newest backup in the directory. The server forgets the directory's other
    /// tokens.
    #[serde(default)]
    pub tokens: Vec<String>,
    /// The absolute path of a directory on the server for the scratch file. Default: the state directory with
    /// the most free space.
    #[serde(default)]
    pub scratch: Option<PathBuf>,
    /// The most bytes in the scratch file. It never takes more than half of the free space.
    #[serde(default)]
    pub scratch_size: Option<u64>,
}

/// The selected LUNs at one instant.
#[derive(Serialize, Deserialize)]
pub struct Captured {
    /// Seconds since 1970.
    pub created: u64,
    /// Names this instant in a later [`Scope::Since`].
    pub token: String,
    pub config: SavedConfig,
    /// One entry for each disk, even if several targets export it.
    pub luns: Vec<CapturedLun>,
    pub goldens: Vec<FrozenGolden>,
    /// Remarks for the user.
    pub notes: Vec<String>,
    /// For each selected LUN that has data and is missing from `luns`, why.
    pub skipped: Vec<String>,
    pub lab: Lab,
}

/// All that the server has, whatever is selected. It shows which disks of earlier backups have been deleted.
#[derive(Serialize, Deserialize)]
pub struct Lab {
    pub targets: BTreeSet<String>,
    /// The stored NAA designators of the served disks.
    pub served: BTreeSet<String>,
    /// The LUNs that are configured but could not be opened, as `TARGET/NUMBER`.
    pub failed: BTreeSet<String>,
}

#[derive(Serialize, Deserialize)]
pub struct CapturedLun {
    pub disk: SavedDisk,
    /// The LUN's own image.
    pub path: PathBuf,
    /// Its format, if it is a file that a restore can create.
    pub format: Option<crate::image::Format>,
    /// The tokens since which the server knows the LUN's changes.
    pub since: Vec<String>,
    /// For a clone, an index into [`Captured::goldens`].
    pub golden: Option<usize>,
}

/// The part of a captured LUN that a backup needs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Scope {
    All,
    /// At least what has changed since the capture with this token, including any range added by growth.
    Since(String),
    /// At least where a clone differs from its golden image.
    Own,
}

/// What to read.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Source {
    /// The selected scope of one of [`Captured::luns`]. It can be read once.
    Lun(usize),
    /// The whole of one of [`Captured::goldens`].
    Golden(usize),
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
