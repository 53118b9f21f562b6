//! Detection of stale and duplicated copies of a LUN's state.

use std::io;

use super::*;

#[test]
fn stale_state_copy_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let image = image(dir.path(), "disk.raw");
    let (path, other) = (dir.path().join("state"), dir.path().join("copy"));
    let state = StateLocation::Folder(path.clone());
    // Swap the state directory with its copy. This simulates a mount over the directory, or two hosts that
    // each have their own copy.
    let change = || {
        let between = dir.path().join("between");
        for (from, to) in [(&path, &between), (&other, &path), (&between, &other)] {
            std::fs::rename(from, to).unwrap();
        }
    };
    let one = naa(&state, &image, ONE);
    copy_state(&path, &other);
    assert_eq!(naa(&state, &image, TWO), one);
    change();
    for _ in 0..2 {
        let error = open(&state, &image, [0x33; 8]).unwrap_err();
        assert!(matches!(error, StoreError::Outdated { .. }), "{error}");
    }
    // Try both remedies from the error message.
    copy_state(&other, &path);
    assert_eq!(naa(&state, &image, [0x44; 8]), one);
    change();
    let renamed = dir.path().join("renamed.raw");
    move_image(&image, &renamed, true);
    let error = open(&state, &renamed, [0x55; 8]).unwrap_err();
    let StoreError::Outdated { folder, beside, .. } = error else { panic!("{error}") };
    std::fs::remove_dir_all(&beside).unwrap();
    std::fs::rename(folder, beside).unwrap();
    assert_eq!(naa(&state, &renamed, [0x55; 8]), one);
}

#[test]
fn read_only_open_does_not_disable_stale_state_detection() {
    let dir = tempfile::tempdir().unwrap();
    let image = image(dir.path(), "disk.raw");
    let (path, other) = (dir.path().join("state"), dir.path().join("copy"));
    let state = StateLocation::Folder(path.clone());
    let one = naa(&state, &image, ONE);
    copy_state(&path, &other);
    assert_eq!(naa(&state, &image, TWO), one);
    let reader = LunFolder::open(&StateLocation::BesideImage, &image, Access::ReadOnly, TWO).unwrap();
    assert_eq!(reader.identity().naa, one);
    for state in [&state, &StateLocation::Folder(dir.path().join("next")), &state] {
        assert_eq!(naa(state, &image, TWO), one, "the identity changed during a read-only open");
    }
    drop(reader);
    copy_state(&other, &path);
    assert!(matches!(open(&state, &image, TWO), Err(StoreError::Outdated { .. })));
}

/// The real file system, with a hook on each read and sync. Tests use the hook to simulate concurrent changes
/// to the LUN's state.
struct HookedFiles<F>(F);

impl<F: Fn(&Path)> Files for HookedFiles<F> {
    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        let read = HostFiles.read(path);
        (self.0)(path);
        read
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        HostFiles.write(path, bytes)
    }

    fn overwrite(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        HostFiles.overwrite(path, bytes)
    }

    fn sync_file(&self, path: &Path) -> io::Result<()> {
        (self.0)(path);
        HostFiles.sync_file(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        HostFiles.rename(from, to)
    }

    fn exchange(&self, one: &Path, other: &Path) -> io::Result<()> {
        HostFiles.exchange(one, other)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        HostFiles.remove(path)
    }

    fn sync_folder(&self, path: &Path) -> io::Result<()> {
        HostFiles.sync_folder(path)
    }
}

#[test]
fn read_only_open_succeeds_while_state_is_being_written() {
    let dir = tempfile::tempdir().unwrap();
    let image = image(dir.path(), "disk.raw");
    let owner = open(&StateLocation::Folder(dir.path().join("state")), &image, ONE).unwrap();
    let (kept, passing) = (owner.path().join(PORTS), ["a", "b", "c"].map(|name| owner.path().join(name)));
    owner.keep_port_numbers(&PortNumbers::default()).unwrap();
    let whole = std::fs::read(&kept).unwrap();
    std::fs::write(&kept, &whole[..whole.len() - 1]).unwrap();
    passing.iter().for_each(|path| std::fs::write(path, "").unwrap());
    let own = dir.path().join("other");
    let goes_on = HookedFiles(|path: &Path| {
        // Once the read-only open has begun to copy the state, simulate the writable LUN finishing its write
        // and deleting its temporary files.
        if path.starts_with(&own) && path.parent().is_some_and(|folder| folder.join(MOVED).exists()) {
            std::fs::write(&kept, &whole).unwrap();
            passing.iter().for_each(|path| drop(std::fs::remove_file(path)));
        }
    });
    let state = StateLocation::Folder(own.clone());
    let reader = LunFolder::open_in(&goes_on, &state, &image, Access::ReadOnly, TWO).unwrap();
    assert_eq!(reader.identity().naa, owner.identity().naa);
    assert_eq!(reader.port_numbers().unwrap(), PortNumbers::default());
}

#[test]
fn read_only_open_leaves_stale_or_unreadable_state_untouched() {
    let dir = tempfile::tempdir().unwrap();
    let image = image(dir.path(), "disk.raw");
    let (path, other) = (dir.path().join("state"), dir.path().join("copy"));
    let state = StateLocation::Folder(path.clone());
    let beside = dir.path().join("disk.raw.lunkeep");
    let reads_alone = || {
        for random in [TWO, [0x33; 8]] {
            let reader = LunFolder::open(&state, &image, Access::ReadOnly, random).unwrap();
            assert_eq!(reader.identity().naa, Naa::generate(TWO));
            let peeked = LunFolder::peek(&state, &image, Access::ReadOnly).unwrap();
            assert_eq!(peeked.unwrap().naa, Naa::generate(TWO));
        }
    };
    naa(&state, &image, ONE);
    copy_state(&path, &other);
    naa(&state, &image, ONE);
    copy_state(&other, &path);
    reads_alone();
    assert!(matches!(open(&state, &image, TWO), Err(StoreError::Outdated { .. })));
    std::fs::remove_dir_all(&beside).unwrap();
    assert_eq!(naa(&state, &image, TWO), Naa::generate(ONE));
    // Make the pointer to the state directory unreadable, by replacing it with a directory.
    std::fs::remove_file(beside.join("moved.json")).unwrap();
    std::fs::create_dir(beside.join("moved.json")).unwrap();
    reads_alone();
    std::fs::remove_dir(beside.join("moved.json")).unwrap();
    assert_eq!(naa(&state, &image, TWO), Naa::generate(ONE));
}

#[test]
fn newest_state_is_preferred_to_older_copy() {
    let dir = tempfile::tempdir().unwrap();
    let image = image(dir.path(), "disk.raw");
    let (path, other) = (dir.path().join("state"), dir.path().join("copy"));
    let state = StateLocation::Folder(path.clone());
    naa(&state, &image, ONE);
    copy_state(&path, &other);
    let newest = open(&state, &image, TWO).unwrap();
    std::fs::write(newest.path().join("reservations.json"), "newest").unwrap();
    let folder = newest.path().to_owned();
    drop(newest);
    std::fs::rename(&folder, aside_of(&folder)).unwrap();
    std::fs::rename(other.join("luns").join(folder.file_name().unwrap()), &folder).unwrap();
    assert_eq!(identity_and_record(&state, &image, Access::ReadWrite), (Naa::generate(ONE), "newest".into()));
}

#[test]
fn moved_image_keeps_identity_when_new_image_takes_its_path() {
    let dir = tempfile::tempdir().unwrap();
    let (state, path) = (StateLocation::BesideImage, image(dir.path(), "disk.raw"));
    let before = naa(&state, &path, ONE);
    let old = dir.path().join("old.raw");
    move_image(&path, &old, true);
    let new = image(dir.path(), "disk.raw");
    // Lock the state directories of both LUNs before calling `begin` on either.
    let new = LunFolder::settle(&state, &new, Access::ReadWrite, TWO).unwrap();
    let old = LunFolder::settle(&state, &old, Access::ReadWrite, TWO).unwrap();
    assert_eq!((new.identity().naa, old.identity().naa), (Naa::generate(TWO), before));
    new.begin().unwrap();
    old.begin().unwrap();
}
