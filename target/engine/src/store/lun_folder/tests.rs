//! Tests of persisting, moving, copying, damaging and locking a LUN's state directory.

use super::*;
use crate::store::Naa;

mod migration;
mod power;
mod readers;

const ONE: [u8; 8] = [0x11; 8];
const TWO: [u8; 8] = [0x22; 8];

impl LunFolder {
    /// Runs both `settle` and `begin`.
    fn open(
        location: &StateLocation,
        image: &Path,
        access: Access,
        random: [u8; 8],
    ) -> Result<Self, StoreError> {
        Self::open_in(&HostFiles, location, image, access, random)
    }

    fn open_in(
        files: &impl Files,
        location: &StateLocation,
        image: &Path,
        access: Access,
        random: [u8; 8],
    ) -> Result<Self, StoreError> {
        let settled = Self::settle_in(files, location, image, access, None, random)?;
        settled.store(files).map(|()| settled.folder)
    }
}

fn image(folder: &Path, name: &str) -> PathBuf {
    let path = folder.join(name);
    std::fs::write(&path, name).unwrap();
    path
}

/// Copies `file` from the state directory of image `from` into a new one for image `to`.
fn copy_beside(dir: &Path, file: &str, [from, to]: [&str; 2]) {
    let path = |image: &str| dir.join(format!("{image}.lunkeep")).join(file);
    std::fs::create_dir(path(to).parent().unwrap()).unwrap();
    std::fs::copy(path(from), path(to)).unwrap();
}

fn open(location: &StateLocation, image: &Path, random: [u8; 8]) -> Result<LunFolder, StoreError> {
    LunFolder::open(location, image, Access::ReadWrite, random)
}

fn peek(location: &StateLocation, image: &Path) -> Result<Option<LunIdentity>, StoreError> {
    LunFolder::peek(location, image, Access::ReadWrite)
}

fn naa(location: &StateLocation, image: &Path, random: [u8; 8]) -> Naa {
    open(location, image, random).unwrap().identity().naa
}

#[test]
fn identity_survives_reopening_the_image() {
    let dir = tempfile::tempdir().unwrap();
    for location in [StateLocation::BesideImage, StateLocation::Folder(dir.path().join("a/state"))] {
        let image = image(dir.path(), "disk.raw");
        let _ = std::fs::remove_dir_all(dir.path().join("disk.raw.lunkeep"));
        assert_eq!(peek(&location, &image).unwrap(), None);
        let first = naa(&location, &image, ONE);
        assert_eq!(first, Naa::generate(ONE));
        assert_eq!(naa(&location, &image, TWO), first);
        assert_eq!(peek(&location, &image).unwrap().unwrap().naa, first);
        std::fs::write(&image, "replaced by another file's content").unwrap();
        assert_eq!(naa(&location, &image, TWO), first);
    }
}

#[test]
fn lun_keeps_identity_when_image_file_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let path = image(dir.path(), "disk.raw");
    let first = naa(&StateLocation::BesideImage, &path, ONE);
    let other = image(dir.path(), "converted.raw");
    std::fs::rename(other, &path).unwrap();
    assert_eq!(naa(&StateLocation::BesideImage, &path, TWO), first);
}

#[test]
fn images_with_same_file_name_get_distinct_identities() {
    let dir = tempfile::tempdir().unwrap();
    let location = StateLocation::Folder(dir.path().join("state"));
    for name in ["a", "b"] {
        std::fs::create_dir(dir.path().join(name)).unwrap();
    }
    let a = naa(&location, &image(&dir.path().join("a"), "disk.raw"), ONE);
    let b = naa(&location, &image(&dir.path().join("b"), "disk.raw"), TWO);
    assert_ne!(a, b);
}

#[test]
fn identity_moves_with_image() {
    let dir = tempfile::tempdir().unwrap();
    let old = image(dir.path(), "old.raw");
    let first = naa(&StateLocation::BesideImage, &old, ONE);
    let new = dir.path().join("new.raw");
    std::fs::rename(&old, &new).unwrap();
    std::fs::rename(dir.path().join("old.raw.lunkeep"), dir.path().join("new.raw.lunkeep")).unwrap();
    image(dir.path(), "old.raw");
    let folder = open(&StateLocation::BesideImage, &new, TWO).unwrap();
    assert_eq!(folder.identity().naa, first);
    assert_eq!(folder.identity().image, new.canonicalize().unwrap().to_str().unwrap());
}

#[test]
fn hard_link_to_image_may_share_its_identity() {
    let dir = tempfile::tempdir().unwrap();
    let (one, two) = (image(dir.path(), "one.raw"), dir.path().join("two.raw"));
    naa(&StateLocation::BesideImage, &one, ONE);
    std::fs::hard_link(&one, &two).unwrap();
    copy_beside(dir.path(), "identity.json", ["one.raw", "two.raw"]);
    assert_eq!(naa(&StateLocation::BesideImage, &two, TWO), Naa::generate(ONE));
}

#[test]
fn state_lookup_ignores_similarly_named_files_and_directories() {
    let dir = tempfile::tempdir().unwrap();
    let path = image(dir.path(), "disk.img");
    image(dir.path(), "disk.img-backup");
    naa(&StateLocation::BesideImage, &path, ONE);
    // With the state renamed, the image at this path is a new disk.
    std::fs::rename(dir.path().join("disk.img.lunkeep"), dir.path().join("disk.img-old.lunkeep")).unwrap();
    assert_eq!(naa(&StateLocation::BesideImage, &path, TWO), Naa::generate(TWO));
    assert!(dir.path().join("disk.img-old.lunkeep/identity.json").exists());

    let state = dir.path().join("state");
    std::fs::create_dir_all(state.join("luns")).unwrap();
    let other = image(dir.path(), "other.img");
    image(&state.join("luns"), "other.img-notes");
    assert_eq!(naa(&StateLocation::Folder(state), &other, ONE), Naa::generate(ONE));
}

#[test]
fn new_image_at_path_of_moved_image_gets_new_identity() {
    let dir = tempfile::tempdir().unwrap();
    let (old, new) = (image(dir.path(), "old.raw"), dir.path().join("new.raw"));
    let state = StateLocation::Folder(dir.path().join("state"));
    naa(&state, &old, ONE);
    std::fs::rename(&old, &new).unwrap();
    std::fs::rename(dir.path().join("old.raw.lunkeep"), dir.path().join("new.raw.lunkeep")).unwrap();
    assert_eq!(naa(&state, &new, TWO), Naa::generate(ONE));
    image(dir.path(), "old.raw");
    assert_eq!(naa(&state, &old, TWO), Naa::generate(TWO));
    assert_eq!(naa(&state, &new, TWO), Naa::generate(ONE));
}

/// Moves an image and its `IMAGE.lunkeep`. With `by_copy` the image is copied and removed, as between file
/// systems.
fn move_image(from: &Path, to: &Path, by_copy: bool) {
    std::fs::rename(with_suffix(from, ".lunkeep"), with_suffix(to, ".lunkeep")).unwrap();
    if by_copy {
        std::fs::copy(from, to).unwrap();
        std::fs::remove_file(from).unwrap();
    } else {
        std::fs::rename(from, to).unwrap();
    }
}

fn identity_and_record(location: &StateLocation, image: &Path, access: Access) -> (Naa, String) {
    let folder = LunFolder::open(location, image, access, [0x44; 8]).unwrap();
    let record = std::fs::read_to_string(folder.path().join("reservations.json"));
    (folder.identity().naa, record.unwrap_or_default())
}

#[test]
fn images_that_swap_paths_keep_identity_and_reservations() {
    for (first, access) in [(0, Access::ReadWrite), (1, Access::ReadWrite), (0, Access::ReadOnly)] {
        let dir = tempfile::tempdir().unwrap();
        let state = StateLocation::Folder(dir.path().join("state"));
        let images = ["a.raw", "b.raw"].map(|name| image(dir.path(), name));
        for (image, random) in images.iter().zip([ONE, TWO]) {
            let folder = open(&state, image, random).unwrap();
            std::fs::write(folder.path().join("reservations.json"), format!("of {random:?}")).unwrap();
        }
        let between = dir.path().join("c.raw");
        move_image(&images[0], &between, false);
        move_image(&images[1], &images[0], false);
        move_image(&between, &images[1], false);
        let now = [TWO, ONE].map(|random| (Naa::generate(random), format!("of {random:?}")));
        for at in [first, 1 - first, first, 1 - first] {
            assert_eq!(
                identity_and_record(&state, &images[at], access),
                now[at],
                "{first}, {access:?}, {at}"
            );
        }
        for at in [first, 1 - first] {
            assert_eq!(
                identity_and_record(&StateLocation::BesideImage, &images[at], Access::ReadWrite),
                now[at],
                "{first}"
            );
        }
    }
}

#[test]
fn image_moved_by_copy_and_delete_keeps_identity() {
    for in_folder in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (old, new) = (image(dir.path(), "old.raw"), dir.path().join("new.raw"));
        let folder = StateLocation::Folder(dir.path().join("state"));
        let state = if in_folder { folder } else { StateLocation::BesideImage };
        naa(&state, &old, ONE);
        move_image(&old, &new, true);
        image(dir.path(), "old.raw");
        assert_eq!(naa(&state, &new, TWO), Naa::generate(ONE));
        assert_eq!(naa(&state, &old, TWO), Naa::generate(TWO));
    }
}

#[test]
fn read_only_lun_keeps_identity_when_image_file_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let path = image(dir.path(), "disk.raw");
    let state = StateLocation::Folder(dir.path().join("state"));
    let read = |random| LunFolder::open(&state, &path, Access::ReadOnly, random).unwrap().identity().naa;
    let first = read(ONE);
    std::fs::rename(image(dir.path(), "newer.raw"), &path).unwrap();
    assert_eq!(read(TWO), first);
}

#[test]
fn identity_survives_moving_images_and_state_together() {
    let dir = tempfile::tempdir().unwrap();
    let (old, new) = (dir.path().join("old"), dir.path().join("new"));
    std::fs::create_dir(&old).unwrap();
    let outside = image(dir.path(), "disk.raw");
    for image in [image(&old, "disk.raw"), outside.clone()] {
        naa(&StateLocation::Folder(old.join("state")), &image, ONE);
    }
    std::fs::rename(&old, &new).unwrap();
    for image in [new.join("disk.raw"), outside] {
        assert_eq!(naa(&StateLocation::Folder(new.join("state")), &image, TWO), Naa::generate(ONE));
    }
}

#[test]
fn damaged_identity_file_is_reported_and_not_overwritten() {
    let dir = tempfile::tempdir().unwrap();
    let image = image(dir.path(), "disk.raw");
    naa(&StateLocation::BesideImage, &image, ONE);
    let file = dir.path().join("disk.raw.lunkeep/identity.json");
    let text = std::fs::read_to_string(&file).unwrap();
    for bad in [String::new(), text[..text.len() / 2].to_owned(), text.replace("5121", "5122")] {
        std::fs::write(&file, &bad).unwrap();
        let error = open(&StateLocation::BesideImage, &image, TWO).unwrap_err();
        assert!(matches!(error, StoreError::Damaged { .. }), "{error}");
        assert!(error.to_string().contains("identity.json"), "{error}");
        assert_eq!(std::fs::read_to_string(&file).unwrap(), bad, "the damaged file was modified");
    }
}

#[test]
fn state_directory_is_locked_exclusively() {
    let dir = tempfile::tempdir().unwrap();
    let image = image(dir.path(), "disk.raw");
    let held = open(&StateLocation::BesideImage, &image, ONE).unwrap();
    let error = open(&StateLocation::BesideImage, &image, ONE).unwrap_err();
    assert!(matches!(error, StoreError::InUse { .. }), "{error}");
    drop(held);
    naa(&StateLocation::BesideImage, &image, ONE);
}

#[test]
fn device_node_is_refused_unless_state_directory_is_configured() {
    let error = open(&StateLocation::BesideImage, Path::new("/dev/null"), ONE).unwrap_err();
    assert!(matches!(error, StoreError::NeedsStateFolder { .. }), "{error}");
}

#[test]
fn identity_follows_symlink_when_devices_are_renumbered() {
    use std::os::unix::fs::symlink;
    let dir = tempfile::tempdir().unwrap();
    let state = StateLocation::Folder(dir.path().join("state"));
    let [a, b, c] = ["a", "b", "c"].map(|name| dir.path().join(name));
    // Swap the device nodes, as a reboot can.
    for devices in [["/dev/null", "/dev/zero"], ["/dev/zero", "/dev/null"]] {
        for (name, device) in [&a, &b].into_iter().zip(devices) {
            let _ = std::fs::remove_file(name);
            symlink(device, name).unwrap();
        }
        assert_eq!(naa(&state, &a, ONE), Naa::generate(ONE), "{devices:?}");
        assert_eq!(naa(&state, &b, TWO), Naa::generate(TWO), "{devices:?}");
    }
    symlink("/dev/zero", &c).unwrap();
    assert_eq!(naa(&state, &c, [0x33; 8]), Naa::generate(ONE));
    assert_eq!(naa(&state, Path::new("/dev/null"), [0x33; 8]), Naa::generate(TWO));
    assert_eq!(naa(&state, Path::new("/dev/full"), [0x33; 8]), Naa::generate([0x33; 8]));
}

#[test]
fn stored_target_name_is_not_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let image = image(dir.path(), "disk.raw");
    let folder = open(&StateLocation::BesideImage, &image, ONE).unwrap();
    assert_eq!(folder.target_name("iqn.2026-11.org.lunkeep:one").unwrap(), "iqn.2026-11.org.lunkeep:one");
    assert_eq!(folder.target_name("iqn.2026-11.org.lunkeep:two").unwrap(), "iqn.2026-11.org.lunkeep:one");
}

#[test]
fn state_is_beside_the_image_whatever_the_state_directory() {
    let dir = tempfile::tempdir().unwrap();
    let image = image(dir.path(), "disk.raw").canonicalize().unwrap();
    for name in ["one", "two"] {
        let folder = open(&StateLocation::Folder(dir.path().join(name)), &image, ONE).unwrap();
        assert_eq!(folder.path(), beside(&image));
        assert!(!dir.path().join(name).exists());
    }
}

#[test]
fn lock_ends_although_a_starting_child_has_a_copy_of_its_descriptor() {
    let dir = tempfile::tempdir().unwrap();
    let image = image(dir.path(), "disk.raw");
    let folder = open(&StateLocation::BesideImage, &image, ONE).unwrap();
    let _copy = folder.locks.lock()[0].try_clone().unwrap();
    assert!(open(&StateLocation::BesideImage, &image, ONE).is_err());
    drop(folder);
    open(&StateLocation::BesideImage, &image, ONE).unwrap();
}

#[test]
fn device_opens_despite_damaged_state_of_another_lun() {
    let dir = tempfile::tempdir().unwrap();
    let state = StateLocation::Folder(dir.path().join("state"));
    let device = dir.path().join("volume");
    std::os::unix::fs::symlink("/dev/null", &device).unwrap();
    for (damaged, is_other) in [(Path::new("/dev/zero"), true), (Path::new("/dev/null"), false)] {
        naa(&state, damaged, ONE);
        std::fs::write(state.folder_of(damaged).join("identity.json"), "damaged").unwrap();
        let result = peek(&state, &device);
        assert_eq!(result.is_ok(), is_other, "{result:?}");
    }
}
