//! Backward-compatible functions for differencing disks, which return errors as strings.
#![expect(
    clippy::missing_errors_doc,
    missing_docs,
    reason = "hidden, and documented in `volume::create::child`"
)]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::backend::file::new_file::Existing;
use crate::backend::file::{HostFile, ParentFolders};
use crate::image::Format;
use crate::volume::create::child;
pub use crate::volume::create::child::parent_has_moved;
use crate::volume::error::VolumeError;

pub fn may_have_child(image: &Path, format: Format, depth: usize) -> Result<(), String> {
    Ok(child::may_have_child(image, format, depth)?)
}

pub fn make_whole(parent: &Path) -> Result<(), String> {
    Ok(child::recover_parent(parent)?)
}

pub fn create(
    path: &Path,
    format: Format,
    parent: &Path,
    like: (Option<u64>, Option<u64>),
    parents: &Arc<ParentFolders>,
    existing: Existing,
    proceed: impl FnOnce() -> Result<(), String>,
) -> Result<(u64, Arc<HostFile>), String> {
    let proceed = || proceed().map_err(VolumeError::Reported);
    Ok(child::create(path, format, parent, like, parents, existing, (&|| false, proceed))?)
}

pub fn snapshot_path(image: &Path, name: Option<&str>) -> Result<PathBuf, String> {
    Ok(child::snapshot_path(image, name)?)
}
