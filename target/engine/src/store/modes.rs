//! Keeps a disk's state from being more open than its image, whatever the umask. Whoever can write the state can
//! lift a fence.

use std::fs::{self, Metadata, OpenOptions, Permissions};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

const SET_GROUP_ID: u32 = 0o2000;

/// The mode for a new directory in `parent`. A group may write only where it shares the parent, as the
/// set-group-ID bit says.
pub(super) fn of_new_folder(parent: &Path) -> u32 {
    let is_shared = parent.metadata().is_ok_and(|found| found.mode() & SET_GROUP_ID != 0);
    if is_shared { 0o775 } else { 0o755 }
}

/// Options that create the file `path` no more open than its directory.
pub(super) fn creating(path: &Path) -> OpenOptions {
    let folder = path.parent().and_then(|folder| folder.metadata().ok());
    let mut options = OpenOptions::new();
    // The owner of the directory must be able to read what root writes there. The directory keeps others out.
    let own = folder
        .filter(|folder| folder.uid() == rustix::process::geteuid().as_raw() || folder.mode() & 0o020 != 0);
    options.create(true).mode(own.map_or(0o644, |folder| folder.mode() & 0o664 | 0o600));
    options
}

/// Takes those rights to the state directory `folder` and its files away that others lack for `image`. Only the
/// owner can do that, so failures are ignored.
pub(super) fn follow_image(folder: &Path, image: &Path) {
    let (Ok(directory), Ok(image)) = (folder.metadata(), image.metadata()) else { return };
    let excess = 0o077 & !allowed(&directory, &image);
    if directory.mode() & excess == 0 {
        return;
    }
    // The directory comes last, so that the next start finishes this after a crash.
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if let Ok(found) = entry.metadata()
            && !found.is_symlink()
        {
            let mode = found.mode() & 0o7777 & !excess;
            drop(fs::set_permissions(entry.path(), Permissions::from_mode(mode)));
        }
    }
    drop(fs::set_permissions(folder, Permissions::from_mode(directory.mode() & 0o7777 & !excess)));
}

/// The rights that the group of `directory` and all others may have to it.
fn allowed(directory: &Metadata, image: &Metadata) -> u32 {
    let others = image.mode() & 0o006;
    let group = if directory.gid() == image.gid() { (image.mode() >> 3) & 0o006 } else { others };
    let with_search = |rights: u32| if rights == 0 { 0 } else { rights | 0o001 };
    (with_search(group) << 3) | with_search(others)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_loses_the_rights_that_its_image_does_not_give() {
        for (image_mode, folder_mode, file_mode) in
            [(0o600, 0o700, 0o600), (0o644, 0o755, 0o644), (0o660, 0o770, 0o660), (0o666, 0o775, 0o664)]
        {
            let root = tempfile::tempdir().unwrap();
            let [image, folder, file] = ["a", "state", "state/old"].map(|name| root.path().join(name));
            fs::create_dir(&folder).unwrap();
            fs::write(&image, "").unwrap();
            fs::write(&file, "").unwrap();
            for (path, mode) in [(&image, image_mode), (&folder, 0o775), (&file, 0o664)] {
                fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
            }
            follow_image(&folder, &image);
            let new = folder.join("new");
            creating(&new).write(true).open(&new).unwrap();
            let mode = |path: &Path| path.metadata().unwrap().mode() & 0o777;
            assert_eq!([mode(&folder), mode(&file), mode(&new) & !file_mode], [folder_mode, file_mode, 0]);
        }
    }
}
