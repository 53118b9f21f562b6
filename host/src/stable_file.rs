//! A small file of a program's own state. After a power failure or an error, it has either its old or its new
//! content.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use tempfile::NamedTempFile;

use crate::replace::{Backup, folder_of};

const BACKUP: Backup = Backup::with_suffix(".lunkeep-old");

/// Durably replaces a file's content.
///
/// # Errors
/// Fails on any I/O error. [`read`] then returns either the old or the new content.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let folder = folder_of(path);
    let mut temporary = NamedTempFile::new_in(folder)?;
    temporary.write_all(content)?;
    temporary.as_file().sync_all()?;
    let mut temporary = temporary.into_temp_path();
    BACKUP.rename(&temporary, path)?;
    temporary.disable_cleanup(true);
    File::open(folder)?.sync_all()
}

/// Reads the content that [`replace`] has stored.
///
/// # Errors
/// `NotFound` if nothing is stored, or any other I/O error.
pub fn read(path: &Path) -> io::Result<String> {
    io::read_to_string(BACKUP.open(path)?)
}

/// Removes the file and its backup, if they exist.
///
/// # Errors
/// Fails if either exists and cannot be removed.
pub fn remove(path: &Path) -> io::Result<()> {
    BACKUP.remove(path)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// A failed rename on SMB can leave only the backup.
    #[test]
    fn old_content_survives_a_failed_rename() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("state");
        let backup = folder.path().join("state.lunkeep-old");
        fs::write(&backup, "old").unwrap();
        assert_eq!(read(&path).unwrap(), "old");
        for content in ["new", "newer"] {
            replace(&path, content.as_bytes()).unwrap();
            assert_eq!(read(&path).unwrap(), content);
            assert_eq!(folder.path().read_dir().unwrap().count(), 1);
        }
        fs::write(&backup, "old").unwrap();
        remove(&path).unwrap();
        assert_eq!(read(&path).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
