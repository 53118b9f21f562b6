//! Requests and responses of the snapshot routes.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Which snapshots to list.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct SnapshotsQuery {
    /// List only this target's snapshots.
    pub(crate) target: Option<String>,
}

/// Takes a snapshot of all writable LUNs of a target.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct CreateSnapshot {
    /// The target; optional if only one is served.
    pub(crate) target: Option<String>,
    /// Snapshot name. Defaults to the lowest unused number.
    pub(crate) name: Option<String>,
}

/// Reverts a target's LUNs to a snapshot.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct RevertSnapshot {
    /// The target; optional if only one is served.
    pub(crate) target: Option<String>,
    /// Snapshot name. Defaults to the current snapshot, which is the parent of the served images.
    pub(crate) name: Option<String>,
    /// Revert even if a LUN is reserved, or a logged-in initiator has written to it.
    #[serde(default)]
    pub(crate) force: bool,
    /// Allow a snapshot whose state is `partial`, and revert only the LUNs that it covers.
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
    /// Snapshot name.
    pub(crate) name: String,
}

/// The result of a snapshot operation: create, revert, delete or cancel.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct SnapshotChanged {
    /// The target.
    pub(crate) target: String,
    /// The snapshot.
    pub(crate) name: String,
    /// The numbers of the affected LUNs.
    pub(crate) luns: Vec<u16>,
}

/// The snapshots of targets.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TargetSnapshots {
    /// The snapshots, grouped by target, oldest first.
    pub(crate) snapshots: Vec<TargetSnapshot>,
}

/// A snapshot of a target.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TargetSnapshot {
    /// The target.
    pub(crate) target: String,
    /// Snapshot name.
    pub(crate) name: String,
    /// Creation time, in seconds since 1970.
    pub(crate) created: u64,
    /// Name of the parent snapshot.
    #[serde(default)]
    pub(crate) parent: Option<String>,
    /// `complete`, `deleting`, `partial` or `foreign`. A partial snapshot does not capture exactly the
    /// target's writable LUNs at one instant. A foreign snapshot belongs to a different disk that had the
    /// same file name.
    pub(crate) state: String,
    /// Whether this snapshot is the parent of the served images.
    pub(crate) current: bool,
    /// Progress of the merge while the snapshot is being deleted, from 0 to 1.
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
    /// Host disk space used by the file, in bytes.
    pub(crate) disk_usage: u64,
}
