//! Requests and responses of the snapshot routes.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Which snapshots to list.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct SnapshotsAsked {
    /// Only those of this target.
    pub(crate) target: Option<String>,
}

/// A snapshot to take of all writable LUNs of a target.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct CreateSnapshot {
    /// The target; optional if only one is served.
    pub(crate) target: Option<String>,
    /// Default: the first free number.
    pub(crate) name: Option<String>,
}

/// A snapshot to return to.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct RevertSnapshot {
    /// The target; optional if only one is served.
    pub(crate) target: Option<String>,
    /// Default: the current snapshot.
    pub(crate) name: Option<String>,
    /// Revert even if a LUN is reserved.
    #[serde(default)]
    pub(crate) force: bool,
    /// Accept a partial snapshot, and revert the LUNs that have it.
    #[serde(default)]
    pub(crate) partial: bool,
}

/// A snapshot to delete.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct DeleteSnapshot {
    /// The target; optional if only one is served.
    pub(crate) target: Option<String>,
    /// Its name.
    pub(crate) name: String,
}

/// The result of a create, revert, delete or cancel.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct SnapshotChanged {
    /// The target.
    pub(crate) target: String,
    /// The snapshot.
    pub(crate) name: String,
    /// The numbers of the LUNs that took part.
    pub(crate) luns: Vec<u16>,
}

/// The snapshots of targets.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TargetSnapshots {
    /// By target, oldest first.
    pub(crate) snapshots: Vec<TargetSnapshot>,
}

/// A snapshot of a target.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TargetSnapshot {
    /// The target.
    pub(crate) target: String,
    /// Its name.
    pub(crate) name: String,
    /// When it was taken, in seconds since 1970.
    pub(crate) created: u64,
    /// The snapshot that it is based on.
    #[serde(default)]
    pub(crate) parent: Option<String>,
    /// `complete`; `deleting`; `partial` if it was not taken of exactly the target's writable LUNs at one instant; or `foreign` if it
    /// was taken of another disk that had an image's name.
    pub(crate) state: String,
    /// Whether it is the parent of the served images.
    pub(crate) current: bool,
    /// How far a running merge is, from 0 to 1.
    pub(crate) progress: Option<f64>,
    /// One file per LUN.
    pub(crate) files: Vec<SnapshotFile>,
}

/// The snapshot of one LUN.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct SnapshotFile {
    /// The LUN's number.
    pub(crate) number: u16,
    /// The file.
    pub(crate) path: PathBuf,
    /// Bytes that it takes on the host.
    pub(crate) disk_usage: u64,
}
