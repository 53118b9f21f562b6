//! Creates a differencing disk from command-line arguments.

use std::path::Path;
use std::sync::atomic::AtomicBool;

use super::dependents::warn_if_unrecorded;
use super::open::ParentArgs;
use super::work;
use crate::backend::file::ParentFolders;
use crate::backend::file::new_file::Existing;
use crate::image::Format;
use crate::volume::create::child;

/// As [`child::create`]; `stop` cancels it until the file gets its final name.
///
/// # Errors
/// As [`child::create`], or if `stop` is set. No file is left behind.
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
    let (size, _) =
        child::create(path, format, parent, like, &folders, existing, (&|| proceed().is_err(), proceed))?;
    warn_if_unrecorded(parent, format, path);
    Ok(size)
}
