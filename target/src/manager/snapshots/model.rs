//! Requests and responses of the snapshot routes.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::manager::model::{LunChanged, Problem};

/// Which snapshots to list.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct SnapshotsQuery {
    /// List only this target's snapshots.
    pub(crate) target: Option<String>,
    /// Do not fail if the snapshots of some LUNs cannot be read, but list those LUNs in `unreadable`.
    #[serde(default)]
    pub(crate) partial: bool,
}

/// Takes a snapshot of all writable LUNs of one target, or of all targets.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct CreateSnapshot {
    /// The target; absent: all targets.
    pub(crate) target: Option<String>,
    /// Snapshot name. Defaults to the lowest unused number.
    pub(crate) name: Option<String>,
}

/// Reverts the LUNs that have a snapshot.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct RevertSnapshot {
    /// The target; absent: all targets.
    pub(crate) target: Option<String>,
    /// Revert only this LUN: `TARGET/NUMBER`, or `NUMBER` if `target` is given or only one is served.
    pub(crate) lun: Option<String>,
    /// Snapshot name. Defaults to the current snapshot, on which the served images are based.
    pub(crate) name: Option<String>,
    /// Revert even if a LUN is reserved, or a logged-in initiator has written to it.
    #[serde(default)]
    pub(crate) force: bool,
    /// Revert even if the LUNs got this name at different times, or a LUN that may have it is not open.
    #[serde(default)]
    pub(crate) partial: bool,
    /// The `fingerprint` from `/v1/users`. The request is refused if that answer has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) fingerprint: Option<String>,
}

/// A snapshot to delete.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct DeleteSnapshot {
    /// The target; absent: all targets.
    pub(crate) target: Option<String>,
    /// Snapshot name.
    pub(crate) name: String,
    /// Delete it even if Lunkeep has no record of taking it, so that only the name of its file says so.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) force: bool,
}

/// The result of a snapshot operation: create, revert, delete or cancel.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct SnapshotChanged {
    /// The target; null if the request covered several.
    pub(crate) target: Option<String>,
    /// The snapshot.
    pub(crate) name: String,
    /// The numbers of the affected LUNs; empty if `target` is null.
    pub(crate) luns: Vec<u16>,
    /// The affected LUNs, as `TARGET/NUMBER`.
    pub(crate) changed: Vec<String>,
    /// The other LUNs that the request covered. They lack the snapshot, or are read-only.
    pub(crate) unchanged: Vec<String>,
}

/// A LUN after a reset.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LunReset {
    #[serde(flatten)]
    pub(crate) changed: LunChanged,
    /// The golden image or snapshot whose content the LUN has again.
    pub(crate) parent: PathBuf,
}

/// The snapshots of targets.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TargetSnapshots {
    /// The snapshots, grouped by target, oldest first.
    pub(crate) snapshots: Vec<TargetSnapshot>,
    /// With `partial`, the LUNs whose snapshots are missing from the list.
    #[serde(default)]
    pub(crate) unreadable: Vec<Problem>,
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
    /// `complete`, `deleting`, `partial` or `foreign`. The LUNs of a partial snapshot got its name at different
    /// times. A foreign snapshot belongs to a different disk that had the same file name.
    pub(crate) state: String,
    /// Whether `reset` would return its LUNs to this snapshot.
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
