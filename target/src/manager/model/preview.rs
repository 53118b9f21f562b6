//! The fields that all changes have, and the answer to a dry run.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// How to make a change.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Mode {
    /// `None` saves the change if the server has a place for it, and `false` insists.
    pub(crate) temporary: Option<bool>,
    /// Make all checks, and change nothing.
    pub(crate) dry_run: bool,
}

/// The answer to a change.
#[derive(Serialize)]
#[serde(untagged)]
pub(crate) enum Outcome<T> {
    Done(T),
    DryRun(Box<Preview>),
}

impl<T> Outcome<T> {
    pub(crate) fn map<U>(self, convert: impl FnOnce(T) -> U) -> Outcome<U> {
        match self {
            Self::Done(done) => Outcome::Done(convert(done)),
            Self::DryRun(preview) => Outcome::DryRun(preview),
        }
    }
}

impl<T> From<Preview> for Outcome<T> {
    fn from(preview: Preview) -> Self {
        Self::DryRun(Box::new(Preview { dry_run: true, ..preview }))
    }
}

/// What a change would do. A change that would be refused gets its usual error instead.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Preview {
    /// Always true.
    pub(crate) dry_run: bool,
    /// The changes that concern no single disk, in words.
    pub(crate) changes: Vec<String>,
    /// The LUNs that it would affect.
    pub(crate) disks: Vec<AffectedDisk>,
    /// The files that it would create.
    pub(crate) created: Vec<PathBuf>,
    /// The files that it would rewrite.
    pub(crate) modified: Vec<PathBuf>,
    /// The files and directories that it would remove.
    pub(crate) removed: Vec<PathBuf>,
    /// The logged-in initiators that it would affect.
    pub(crate) hosts: Vec<AffectedHost>,
    /// Warnings.
    pub(crate) notes: Vec<String>,
    /// For a deletion, its LUN.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) lun: Option<String>,
}

/// A LUN that a change would affect.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct AffectedDisk {
    /// `TARGET/NUMBER`.
    pub(crate) lun: String,
    /// The image.
    pub(crate) path: PathBuf,
    /// What would happen to it, in words.
    pub(crate) effect: String,
}

/// A logged-in initiator that a change would affect.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct AffectedHost {
    /// Its iSCSI name.
    pub(crate) initiator: String,
    /// Its node name, if it has sent one.
    pub(crate) node: Option<String>,
    /// The affected LUNs that it sees, or would see.
    pub(crate) luns: Vec<String>,
    /// Whether it has written to one of them.
    pub(crate) has_written: bool,
    /// Whether its sessions would be ended.
    pub(crate) logged_out: bool,
}
