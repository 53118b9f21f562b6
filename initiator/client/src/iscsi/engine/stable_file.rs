//! Atomic file replacement: after a power failure or an error, a file has either its old or its new content.
//!
//! A failed rename on SMB may have unlinked its destination (`cifs_rename2` in Linux), and a missing file
//! would look as if nothing had ever been stored. The old content is therefore kept as `NAME.lunkeep-old`
//! during the rename, and read from there while `NAME` is missing.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

/// Durably replaces a file's content.
///
/// # Errors
/// Fails on any I/O error. [`read`] then returns either the old or the new content.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    replace_by(path, content, |temporary| Ok(temporary.persist(path).map(drop)?))
}

fn replace_by(
    path: &Path,
    content: &[u8],
    rename: impl FnOnce(NamedTempFile) -> io::Result<()>,
) -> io::Result<()> {
    let (folder, backup) = (folder(path), backup(path));
    let mut temporary = NamedTempFile::new_in(folder)?;
    temporary.write_all(content)?;
    temporary.as_file().sync_all()?;
    // Test for existence with `open`, which, unlike `stat`, revalidates with the server of a network file
    // system.
    match File::open(path).map(drop) {
        Ok(()) => {
            remove_if_present(&backup)?;
            // Fall back to a rename, because not every file system has hard links.
            fs::hard_link(path, &backup).or_else(|_| fs::rename(path, &backup))?;
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    rename(temporary)?;
    // Ignore errors: a leftover backup is harmless, because the new file takes precedence.
    drop(fs::remove_file(&backup));
    File::open(folder)?.sync_all()
}

/// Reads the content that [`replace`] has stored.
///
/// # Errors
/// `NotFound` if nothing is stored, or any other I/O error.
pub fn read(path: &Path) -> io::Result<String> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => fs::read_to_string(backup(path)),
        read => read,
    }
}

/// Removes the file and its backup, if they exist.
///
/// # Errors
/// Fails if either exists and cannot be removed.
pub fn remove(path: &Path) -> io::Result<()> {
    remove_if_present(&backup(path))?;
    remove_if_present(path)
}

/// The directory that contains `path`.
pub(crate) fn folder(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn backup(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".lunkeep-old");
    name.into()
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    fs::remove_file(path)
        .or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The simulated rename deletes its destination before it fails, as can happen on SMB.
    #[test]
    fn old_content_survives_a_failed_rename() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("state");
        replace(&path, b"old").unwrap();
        for _ in 0..2 {
            let as_on_smb = |_| remove_if_present(&path).and(Err(ErrorKind::PermissionDenied.into()));
            replace_by(&path, b"lost", as_on_smb).unwrap_err();
            assert_eq!(read(&path).unwrap(), "old");
        }
        for content in ["new", "newer"] {
            replace(&path, content.as_bytes()).unwrap();
            assert_eq!(read(&path).unwrap(), content);
            assert_eq!(folder.path().read_dir().unwrap().count(), 1);
        }
        fs::write(backup(&path), "old").unwrap();
        remove(&path).unwrap();
        assert_eq!(read(&path).unwrap_err().kind(), ErrorKind::NotFound);
    }
}
