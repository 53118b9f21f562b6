//! Making a differencing disk, with the arguments of a command.

use std::path::Path;
use std::sync::atomic::AtomicBool;

use super::open::ParentArgs;
use super::work;
use crate::backend::file::ParentFolders;
use crate::backend::file::new_file::Existing;
use crate::daemon::child;
use crate::image::Format;

/// As [`child::create`]; until the name appears it can be stopped.
///
/// # Errors
/// A sentence that names the file; nothing is left behind then.
pub(super) fn create(
    path: &Path,
    format: Format,
    parent: &Path,
    like: (Option<u64>, Option<u64>),
    parents: &ParentArgs,
    (existing, stop): (Existing, &AtomicBool),
) -> Result<u64, String> {
    let folders = ParentFolders::new(&parents.parent_dir)?;
    let proceed = || work::unless_stopped(stop, path);
    child::create(path, format, parent, like, &folders, existing, proceed).map(|(size, _)| size)
}
