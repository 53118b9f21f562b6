//! The stable codes of refusals. docs/reference/refusals.md lists them.

use serde::{Deserialize, Serialize};

/// Why something was refused. Programs may depend on the names, so none is ever renamed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Code {
    // The request itself.
    InvalidRequest,
    Unauthorized,
    Forbidden,
    NotFound,
    MethodNotAllowed,
    TooLarge,
    Ambiguous,
    Exists,
    LimitReached,
    Unsupported,

    // The server's present state.
    Busy,
    Stopping,
    Changed,
    NotServed,
    NotRunning,
    NoResponse,
    Unhealthy,

    // What `force` overrides.
    OnlyCopy,
    HostsCutOff,
    Written,
    Reserved,
    MediumLocked,
    LunNumberKnown,
    AccessWidened,
    NotRecorded,
    NotFailed,

    // The configuration.
    InvalidFile,
    InvalidConfiguration,
    NeedsRestart,
    NeedsRule,
    NoFile,
    CannotSave,
    FileEdited,
    Temporary,
    GroupOutdated,

    // Disks and their files.
    ImageMissing,
    InvalidImage,
    ImageInUse,
    ImageReplaced,
    ReservedName,
    ReadOnly,
    SameImage,
    SameIdentity,
    StateConflict,
    HasDependents,
    HasSnapshots,
    PartialSnapshot,
    NoSpace,
    MediumState,
    Storage,

    /// An operation failed after it had begun.
    Failed,
    /// A code of a later release.
    #[serde(other)]
    Other,
}
