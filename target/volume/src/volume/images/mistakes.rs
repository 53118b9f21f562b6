//! Keeps a mistyped path or size from silently becoming an empty disk. Existing images are not checked.

use std::io;
use std::path::Path;

use lunkeep_common::config::{path, size};

use super::ImageError;
use crate::backend::file::HostFileError;
use crate::settings::paths::folder_of;
use crate::settings::spec::LunSpec;

/// The maximum number of directory entries to compare with the name of a new image.
const SIBLINGS_MAX: usize = 10_000;

/// Refuses a missing image whose path is plainly a mistake.
pub(crate) fn refuse(image: &Path) -> Result<(), ImageError> {
    let Some(reason) = path::mistake(image, Path::is_dir) else { return Ok(()) };
    let source =
        io::Error::new(io::ErrorKind::NotFound, format!("does not exist and is not created: {reason}"));
    Err(HostFileError::Io { path: image.into(), source }.into())
}

/// Warns if the new image of `lun` may not be what the user wants.
pub(crate) fn warn(lun: &LunSpec, bytes: u64) {
    let image = lun.path.display();
    if bytes < 1 << 20 {
        tracing::warn!(
            "the new image {image} has only {}; a size without a unit is in bytes",
            size::display(bytes)
        );
    }
    if lun.read_only {
        tracing::warn!("the read-only image {image} does not exist, so it is created empty");
    }
    let name = lun.path.file_name().unwrap_or_default();
    let entries = folder_of(&lun.path).read_dir().into_iter().flatten().take(SIBLINGS_MAX).flatten();
    let is_similar = |other: &Path| {
        let is_name =
            |part: Option<&std::ffi::OsStr>| part.is_some_and(|part| part.eq_ignore_ascii_case(name));
        // Match file stems too, because Windows Explorer hides extensions. Skip Lunkeep's own files.
        let is_own = other.extension().is_some_and(|end| end.to_string_lossy().starts_with("lunkeep"));
        (is_name(other.file_name()) || is_name(other.file_stem())) && !is_own && other.is_file()
    };
    if let Some(other) = entries.map(|entry| entry.path()).find(|other| is_similar(other)) {
        tracing::warn!("{image} does not exist, so it is created empty; did you mean {}?", other.display());
    }
}
