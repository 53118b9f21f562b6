//! Tests of persisting, moving, copying, damaging and locking a LUN's state directory.

use super::*;
use crate::store::Naa;

mod copies;
mod power;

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
        Self::settle_in(files, location, image, access, random)?.begin_in(files)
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
fn state_moves_to_newly_configured_directory() {
    let dir = tempfile::tempdir().unwrap();
    let image = image(dir.path(), "disk.raw");
    let at = |name: &str| StateLocation::Folder(dir.path().join(name));
    let name = |location: &StateLocation, proposal: &str| {
        let folder = open(location, &image, TWO).unwrap();
        assert_eq!(folder.identity().naa, Naa::generate(ONE), "{location:?}");
        folder.target_name(proposal).unwrap()
    };
    naa(&StateLocation::BesideImage, &image, ONE);
    name(&StateLocation::BesideImage, "one");
    // `IMAGE.lunkeep` can itself be configured as the state directory.
    for location in
        [at("state"), StateLocation::BesideImage, at("other"), at("disk.raw.lunkeep"), at("state")]
    {
        assert_eq!(peek(&location, &image).unwrap().unwrap().naa, Naa::generate(ONE));
        assert_eq!(name(&location, "two"), "one", "{location:?}");
        assert_eq!(name(&location, "two"), "one", "{location:?}");
    }
    std::fs::rename(dir.path().join("state"), dir.path().join("renamed")).unwrap();
    assert_eq!(name(&at("renamed"), "two"), "one");
}

#[test]
fn switching_state_directories_keeps_latest_reservations() {
    let dir = tempfile::tempdir().unwrap();
    let image = image(dir.path(), "disk.raw");
    let at = |name: &str| StateLocation::Folder(dir.path().join(name));
    let record = |location: &StateLocation| {
        location.folder_of(&image.canonicalize().unwrap()).join("reservations.json")
    };
    let places = [at("one"), at("two"), StateLocation::BesideImage, at("one"), at("two"), at("one")];
    naa(&places[0], &image, ONE);
    for (now, (place, next)) in places.iter().zip(&places[1..]).enumerate() {
        std::fs::write(record(place), now.to_string()).unwrap();
        assert_eq!(naa(next, &image, TWO), Naa::generate(ONE), "{next:?}");
        assert_eq!(std::fs::read_to_string(record(next)).unwrap(), now.to_string(), "{next:?}");
    }
}

#[test]
fn copy_does_not_take_the_moved_state_of_its_original() {
    let dir = tempfile::tempdir().unwrap();
    let original = image(dir.path(), "one.raw");
    naa(&StateLocation::Folder(dir.path().join("state")), &original, ONE);
    let copy = image(dir.path(), "two.raw");
    copy_beside(dir.path(), MOVED, ["one.raw", "two.raw"]);
    std::fs::rename(dir.path().join("state"), dir.path().join("moved")).unwrap();
    let moved = StateLocation::Folder(dir.path().join("moved"));
    assert!(matches!(open(&moved, &copy, TWO), Err(StoreError::Away { .. })));
    assert_eq!(naa(&moved, &original, TWO), Naa::generate(ONE));
}

#[test]
fn identity_survives_moving_only_the_state_directory() {
    let dir = tempfile::tempdir().unwrap();
    let (lab, elsewhere) = (dir.path().join("lab"), dir.path().join("elsewhere/state"));
    std::fs::create_dir_all(elsewhere.parent().unwrap()).unwrap();
    std::fs::create_dir(&lab).unwrap();
    let image = image(&lab, "disk.raw");
    naa(&StateLocation::Folder(lab.join("state")), &image, ONE);
    std::fs::rename(lab.join("state"), &elsewhere).unwrap();
    assert_eq!(naa(&StateLocation::Folder(elsewhere), &image, TWO), Naa::generate(ONE));
}

#[test]
fn identity_survives_moving_image_and_state_separately() {
    let dir = tempfile::tempdir().unwrap();
    let [lab, images, states] = ["lab", "images", "states"].map(|name| dir.path().join(name));
    for folder in [&lab, &images, &states] {
        std::fs::create_dir(folder).unwrap();
    }
    naa(&StateLocation::Folder(lab.join("state")), &image(&lab, "disk.raw"), ONE);
    for name in ["disk.raw", "disk.raw.lunkeep"] {
        std::fs::rename(lab.join(name), images.join(name)).unwrap();
    }
    std::fs::rename(lab.join("state"), states.join("state")).unwrap();
    let location = StateLocation::Folder(states.join("state"));
    assert_eq!(naa(&location, &images.join("disk.raw"), TWO), Naa::generate(ONE));
}

#[test]
fn read_only_open_copies_state_without_moving_it() {
    let dir = tempfile::tempdir().unwrap();
    let (image, elsewhere) = (image(dir.path(), "disk.raw"), StateLocation::Folder(dir.path().join("state")));
    let read = || LunFolder::open(&elsewhere, &image, Access::ReadOnly, TWO).unwrap();
    let first = open(&StateLocation::BesideImage, &image, ONE).unwrap();
    let record = |folder: &LunFolder| folder.path().join("reservations.json");
    std::fs::write(record(&first), "at first").unwrap();
    let second = read();
    assert_eq!(second.identity().naa, first.identity().naa);
    std::fs::write(record(&second), "of who reads").unwrap();
    drop(second);
    assert_eq!(std::fs::read_to_string(record(&read())).unwrap(), "of who reads");
    let refused = open(&elsewhere, &image, TWO).unwrap_err();
    assert!(matches!(refused, StoreError::InUse { .. }), "{refused}");

    std::fs::write(record(&first), "of the image").unwrap();
    drop(first);
    assert_eq!(naa(&StateLocation::BesideImage, &image, TWO), Naa::generate(ONE));
    let alone = open(&elsewhere, &image, TWO).unwrap();
    assert_eq!(std::fs::read_to_string(record(&alone)).unwrap(), "of the image");
}

#[test]
fn writable_lun_state_takes_precedence_over_read_only_lun_state() {
    let dir = tempfile::tempdir().unwrap();
    let image = image(dir.path(), "disk.raw");
    let at = |name: &str| StateLocation::Folder(dir.path().join(name));
    let reads = |location: &StateLocation| LunFolder::open(location, &image, Access::ReadOnly, TWO).unwrap();
    // While the writable LUN's state directory is unmounted, a read-only open creates separate state. Once
    // remounted, the original state takes precedence.
    naa(&at("state"), &image, ONE);
    std::fs::rename(dir.path().join("state"), dir.path().join("unmounted")).unwrap();
    assert_eq!(reads(&at("reader")).identity().naa, Naa::generate(TWO));
    std::fs::rename(dir.path().join("unmounted"), dir.path().join("state")).unwrap();
    assert_eq!(naa(&StateLocation::BesideImage, &image, TWO), Naa::generate(ONE));
    assert_eq!(naa(&at("reader"), &image, TWO), Naa::generate(ONE));
    // A read-only open does not move the writable LUN's state, even while that LUN is stopped.
    assert_eq!(reads(&at("other")).identity().naa, Naa::generate(ONE));
    std::fs::remove_dir_all(dir.path().join("other")).unwrap();
    assert_eq!(naa(&at("reader"), &image, TWO), Naa::generate(ONE));
    // State in `IMAGE.lunkeep` takes precedence over older state in the server's state directory, even if the
    // older state has no `moved.json`.
    std::fs::remove_dir_all(dir.path().join("disk.raw.lunkeep")).unwrap();
    assert_eq!(naa(&StateLocation::BesideImage, &image, [0x33; 8]), Naa::generate([0x33; 8]));
    assert_eq!(naa(&at("reader"), &image, TWO), Naa::generate([0x33; 8]));
    std::fs::remove_dir_all(dir.path().join("reader")).unwrap();
    std::fs::remove_dir_all(dir.path().join("disk.raw.lunkeep")).unwrap();
    assert_eq!(naa(&at("reader"), &image, ONE), Naa::generate(ONE));
    // Without a pointer to the writable LUN's state, a read-only open creates its own state in
    // `IMAGE.lunkeep`.
    std::fs::remove_dir_all(dir.path().join("disk.raw.lunkeep")).unwrap();
    assert_eq!(reads(&StateLocation::BesideImage).identity().naa, Naa::generate(TWO));
    assert_eq!(naa(&at("reader"), &image, TWO), Naa::generate(ONE));
    assert_eq!(naa(&StateLocation::BesideImage, &image, TWO), Naa::generate(ONE));
}

#[test]
fn writable_open_fails_while_state_directory_is_missing() {
    let dir = tempfile::tempdir().unwrap();
    let image = image(dir.path(), "disk.raw");
    let at = |name: &str| StateLocation::Folder(dir.path().join(name));
    // Create older state for the same image path, to check that opening does not fall back to it.
    naa(&at("old"), &image, TWO);
    std::fs::remove_dir_all(dir.path().join("disk.raw.lunkeep")).unwrap();
    naa(&at("state"), &image, ONE);
    let (here, away) = (dir.path().join("state"), dir.path().join("unmounted"));
    std::fs::rename(&here, &away).unwrap();
    std::fs::create_dir(&here).unwrap();
    for location in [at("state"), at("old"), at("new"), StateLocation::BesideImage] {
        for error in [peek(&location, &image).unwrap_err(), open(&location, &image, TWO).unwrap_err()] {
            assert!(matches!(error, StoreError::Away { .. }), "{location:?}: {error}");
        }
        LunFolder::open(&location, &image, Access::ReadOnly, TWO).expect("the read-only open failed");
        assert!(open(&location, &image, TWO).is_err(), "{location:?}: a writable open must still fail");
    }
    std::fs::remove_dir_all(&here).unwrap();
    std::fs::rename(&away, &here).unwrap();
    assert_eq!(naa(&at("new"), &image, TWO), Naa::generate(ONE));

    for name in ["new", "disk.raw.lunkeep"] {
        std::fs::remove_dir_all(dir.path().join(name)).unwrap();
    }
    assert_eq!(naa(&at("new"), &image, [0x33; 8]), Naa::generate([0x33; 8]), "expected a new identity");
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
fn identity_survives_renaming_image_and_state_directory() {
    let dir = tempfile::tempdir().unwrap();
    let (old, new) = (image(dir.path(), "old.raw"), dir.path().join("new.raw"));
    naa(&StateLocation::Folder(dir.path().join("state")), &old, ONE);
    move_image(&old, &new, false);
    std::fs::rename(dir.path().join("state"), dir.path().join("moved")).unwrap();
    assert_eq!(naa(&StateLocation::Folder(dir.path().join("moved")), &new, TWO), Naa::generate(ONE));
}

#[test]
fn image_path_is_reusable_after_renaming_its_state_directory() {
    let dir = tempfile::tempdir().unwrap();
    let old = image(dir.path(), "old.raw");
    let state = StateLocation::Folder(dir.path().join("state"));
    let moved = [(ONE, "one.raw"), (TWO, "two.raw")].map(|(random, name)| {
        image(dir.path(), "old.raw");
        assert_eq!(naa(&state, &old, random), Naa::generate(random));
        move_image(&old, &dir.path().join(name), false);
        let folder = LunFolder::of_missing(&state, &old).unwrap().unwrap();
        std::fs::rename(&folder, aside_of(&folder)).unwrap();
        assert_eq!(LunFolder::of_missing(&state, &old).unwrap(), None);
        (random, dir.path().join(name))
    });
    for (random, image) in moved {
        assert_eq!(naa(&state, &image, [0x33; 8]), Naa::generate(random));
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

/// Copies all LUN directories from one state directory to another, like `cp -r`.
fn copy_state(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    for lun in folders_in(&from.join("luns"), "").unwrap() {
        let copy = to.join("luns").join(lun.file_name().unwrap());
        std::fs::create_dir_all(&copy).unwrap();
        for file in lun.read_dir().unwrap().flatten() {
            std::fs::copy(file.path(), copy.join(file.file_name())).unwrap();
        }
    }
}

/// The restored `IMAGE.lunkeep/moved.json` has an older generation counter than the state that it points to.
#[test]
fn identity_survives_restoring_an_old_moved_json_file() {
    let dir = tempfile::tempdir().unwrap();
    let image = image(dir.path(), "disk.raw");
    let state = StateLocation::Folder(dir.path().join("state"));
    let one = naa(&state, &image, ONE);
    let word = dir.path().join("disk.raw.lunkeep/moved.json");
    let backup = std::fs::read(&word).unwrap();
    for _ in 0..3 {
        assert_eq!(naa(&state, &image, TWO), one);
    }
    std::fs::write(word, backup).unwrap();
    assert_eq!(naa(&state, &image, TWO), one);
}

#[test]
fn open_fails_if_state_location_cannot_be_recorded() {
    let dir = tempfile::tempdir().unwrap();
    let image = image(dir.path(), "disk.raw");
    let state = StateLocation::Folder(dir.path().join("state"));
    let one = naa(&state, &image, ONE);
    let in_the_way = dir.path().join("disk.raw.lunkeep/moved.json.new");
    std::fs::create_dir(&in_the_way).unwrap();
    let error = open(&state, &image, TWO).unwrap_err();
    assert!(error.to_string().contains("disk.raw.lunkeep/moved.json"), "{error}");
    std::fs::remove_dir(in_the_way).unwrap();
    assert_eq!(naa(&state, &image, TWO), one);
}

#[test]
fn older_record_versions_are_read() {
    let dir = tempfile::tempdir().unwrap();
    let image = image(dir.path(), "disk.raw").canonicalize().unwrap();
    let (state, beside) = (StateLocation::Folder(dir.path().join("state")), with_suffix(&image, ".lunkeep"));
    naa(&state, &image, ONE);
    let folder = state.folder_of(&image);
    let keep = |path: PathBuf, kind: &str, version: u32, body: String| {
        let sha256 = hex(&Sha256::digest(&body));
        let header = format!(r#"{{"kind":"{kind}","version":{version},"sha256":"{sha256}"}}"#);
        std::fs::write(path, format!("{header}\n{body}")).unwrap();
    };
    let naa_of_two = Naa::generate(TWO);
    let identity = format!(r#"{{"naa":"{naa_of_two}","serial":"old","image":{image:?},"inode":1}}"#);
    keep(folder.join("identity.json"), "lun identity", 1, identity);
    for (version, naa_in_word) in [(1, String::new()), (2, format!(r#","naa":"{naa_of_two}""#))] {
        let word = format!(r#"{{"to":{folder:?}{naa_in_word}}}"#);
        keep(beside.join("moved.json"), "moved state", version, word);
        assert_eq!(peek(&state, &image).unwrap().unwrap().naa, naa_of_two);
    }
    assert_eq!(open(&state, &image, ONE).unwrap().identity().serial, "old");
}

#[test]
fn device_opens_despite_damaged_state_of_another_lun() {
    let dir = tempfile::tempdir().unwrap();
    let state = StateLocation::Folder(dir.path().join("state"));
    let device = dir.path().join("volume");
    std::os::unix::fs::symlink("/dev/null", &device).unwrap();
    for (damaged, is_other) in [(image(dir.path(), "disk.raw"), true), ("/dev/null".into(), false)] {
        naa(&state, &damaged, ONE);
        std::fs::write(state.folder_of(&damaged).join("identity.json"), "damaged").unwrap();
        let result = open(&state, &device, TWO);
        assert_eq!(result.is_ok(), is_other, "{result:?}");
        drop(result);
        std::fs::remove_dir_all(state.folder_of(&std::path::absolute(&device).unwrap())).unwrap();
    }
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
