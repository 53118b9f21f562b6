//! Checks what this process may write.

use std::io;
use std::path::Path;

use rustix::fs::{Access, AtFlags, CWD, accessat};
use rustix::io::Errno;

use crate::answer::Answer;

/// Checks that the permissions of `folder` let this process create files in it.
///
/// # Errors
/// Fails if the directory is missing or not writable.
pub fn can_make_files_in(folder: &Path) -> io::Result<()> {
    Ok(accessat(CWD, folder, Access::WRITE_OK | Access::EXEC_OK, AtFlags::EACCESS)?)
}

/// Checks that this process can write to `file`.
///
/// # Errors
/// Fails if the file is missing or not writable.
pub fn can_write(file: &Path) -> io::Result<()> {
    Ok(accessat(CWD, file, Access::WRITE_OK, AtFlags::EACCESS)?)
}

/// Whether this process can create a directory in `folder`. It tries, because a FUSE file system, a file server or
/// a security module may refuse what the permissions allow.
pub fn can_make_folders_in(folder: &Path) -> Answer {
    let Err(error) = tempfile::Builder::new().prefix(".lunkeep-new").tempdir_in(folder) else {
        return Answer::Yes;
    };
    let refusals = [Errno::ACCESS, Errno::ROFS, Errno::NOSYS];
    // `tempfile` keeps only the kind of an error.
    if refusals.map(Errno::kind).contains(&error.kind()) { Answer::No } else { Answer::Unknown }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trial_leaves_nothing_and_only_a_refusal_is_a_no() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(can_make_folders_in(folder.path()), Answer::Yes);
        assert_eq!(folder.path().read_dir().unwrap().count(), 0);
        assert_eq!(can_make_folders_in(&folder.path().join("missing")), Answer::Unknown);
        assert_eq!(can_make_folders_in(Path::new("/sys")), Answer::No);
    }
}
