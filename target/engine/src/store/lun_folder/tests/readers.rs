//! Several servers read one image.

use super::*;

fn read(location: &StateLocation, image: &Path) -> LunFolder {
    LunFolder::open(location, image, Access::ReadOnly, TWO).unwrap()
}

#[test]
fn second_reader_gets_a_copy_that_never_counts() {
    let dir = tempfile::tempdir().unwrap();
    let image = image(dir.path(), "disk.raw");
    let state = StateLocation::Folder(dir.path().join("state"));
    let record = |folder: &LunFolder| folder.path().join("reservations.json");
    std::fs::write(record(&open(&state, &image, ONE).unwrap()), "of the image").unwrap();
    let first = read(&state, &image);
    let second = read(&state, &image);
    assert_ne!(first.path(), second.path());
    assert_eq!([&first, &second].map(|it| it.identity().naa), [Naa::generate(ONE); 2]);
    assert_eq!(std::fs::read_to_string(record(&second)).unwrap(), "of the image");
    std::fs::write(record(&second), "private").unwrap();
    drop(second);
    assert_eq!(std::fs::read_to_string(record(&read(&state, &image))).unwrap(), "private");
    drop(first);
    assert_eq!(
        identity_and_record(&state, &image, Access::ReadWrite),
        (Naa::generate(ONE), "of the image".into())
    );
}

#[test]
fn state_of_a_writable_lun_overrides_that_of_a_reader() {
    let dir = tempfile::tempdir().unwrap();
    let image = image(dir.path(), "disk.raw").canonicalize().unwrap();
    let state = StateLocation::Folder(dir.path().join("state"));
    naa(&state, &image, ONE);
    migration::move_as_released(&image, &state);
    std::fs::remove_dir_all(beside(&image)).unwrap();
    assert_eq!(read(&StateLocation::BesideImage, &image).identity().naa, Naa::generate(TWO));
    assert_eq!(naa(&state, &image, TWO), Naa::generate(ONE));
    assert!(!beside(&image).join(READER).exists());
}
