//! In-memory directories for tests that create many small images. On disk, each sync would wait for the
//! writes of everything else on the machine.

use std::path::Path;

/// A temporary directory in `/dev/shm` if possible, else on disk.
///
/// # Panics
/// If neither can be created.
#[must_use]
pub fn folder() -> tempfile::TempDir {
    let memory = Path::new("/dev/shm");
    let in_memory = memory.is_dir().then(|| tempfile::tempdir_in(memory).ok()).flatten();
    in_memory.unwrap_or_else(|| tempfile::tempdir().expect("a folder for temporary files"))
}
