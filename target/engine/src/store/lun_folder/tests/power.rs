//! Power cuts while a LUN starts, or while its state moves to another directory.

use std::cell::Cell;
use std::io;

use super::*;

/// Wraps the real file system, and fails after `left` changes to simulate a power cut. Syncs are skipped,
/// because only the order of the changes matters.
struct PowerCutFiles {
    left: Cell<usize>,
    /// Whether creating a file fails for lack of space.
    is_full: bool,
}

impl PowerCutFiles {
    fn after(changes: usize) -> Self {
        Self { left: Cell::new(changes), is_full: false }
    }

    fn step(&self, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        self.left.set(self.left.get().checked_sub(1).ok_or(io::ErrorKind::Interrupted)?);
        change()
    }
}

impl Files for PowerCutFiles {
    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        HostFiles.read(path)
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        if self.is_full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.step(|| HostFiles.write(path, bytes))
    }

    fn overwrite(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.step(|| HostFiles.overwrite(path, bytes))
    }

    fn sync_file(&self, path: &Path) -> io::Result<()> {
        self.step(|| path.metadata().map(drop))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.step(|| HostFiles.rename(from, to))
    }

    fn exchange(&self, one: &Path, other: &Path) -> io::Result<()> {
        self.step(|| HostFiles.exchange(one, other))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.step(|| HostFiles.remove(path))
    }

    fn sync_folder(&self, path: &Path) -> io::Result<()> {
        self.step(|| path.metadata().map(drop))
    }
}

#[test]
fn interrupted_state_directory_move_keeps_newest_state() {
    let locations = |dir: &Path| {
        [
            StateLocation::Folder(dir.join("one")),
            StateLocation::Folder(dir.join("two")),
            StateLocation::BesideImage,
        ]
    };
    let record = |folder: &LunFolder| folder.path().join("reservations.json");
    let open = |location: &StateLocation, image: &Path, power: &PowerCutFiles| {
        LunFolder::open_in(power, location, image, Access::ReadWrite, ONE)
    };
    let steady = PowerCutFiles::after(usize::MAX);
    let moves = [(0, 1), (0, 2), (2, 0)];
    for ((from, to), next) in moves.into_iter().flat_map(|way| (0..3).map(move |next| (way, next))) {
        let mut cut = 0;
        loop {
            let dir = tempfile::tempdir().unwrap();
            let (image, places) = (image(dir.path(), "disk.raw"), locations(dir.path()));
            // Use both locations first, so that there is stale state that could reappear.
            for (place, text) in [(to, "older"), (from, "newest")] {
                std::fs::write(record(&open(&places[place], &image, &steady).unwrap()), text).unwrap();
            }
            let power = PowerCutFiles::after(cut);
            let moved = open(&places[to], &image, &power).is_ok();
            let mut text = "newest".to_owned();
            for place in [next, to, from] {
                let folder = open(&places[place], &image, &steady).unwrap();
                let context = format!("{from} to {to}, cut after {cut}, then {next}, {place}");
                assert_eq!(std::fs::read_to_string(record(&folder)).unwrap(), text, "{context}");
                text = format!("changed in {place}");
                std::fs::write(record(&folder), &text).unwrap();
                drop(folder);
                let StateLocation::Folder(newest) = &places[place] else { continue };
                std::fs::rename(newest, dir.path().join("away")).unwrap();
                for other in places.iter().filter(|other| **other != places[place]) {
                    let older = open(other, &image, &steady);
                    assert!(matches!(older, Err(StoreError::Away { .. })), "{context}, and then {other:?}");
                }
                std::fs::rename(dir.path().join("away"), newest).unwrap();
            }
            if moved && power.left.get() > 0 {
                break;
            }
            cut += 1;
        }
        assert!(cut > 10, "{cut}");
    }
}

#[test]
fn hard_links_keep_one_identity_after_an_interrupted_move() {
    let beside = StateLocation::BesideImage;
    for order in [[0, 1, 0], [1, 0, 1]] {
        let cuts = (0..200).position(|cut| {
            let dir = tempfile::tempdir().unwrap();
            let links = [image(dir.path(), "a.raw"), dir.path().join("b.raw")];
            std::fs::hard_link(&links[0], &links[1]).unwrap();
            let first = naa(&beside, &links[0], ONE);
            transfer::transfer(&beside.folder_of(&links[0]), (&links[1], &beside), ONE).unwrap();
            let power = PowerCutFiles::after(cut);
            let _ = LunFolder::open_in(&power, &beside, &links[0], Access::ReadWrite, TWO);
            for link in order {
                assert_eq!(naa(&beside, &links[link], TWO), first, "cut after {cut}, then {order:?}");
            }
            power.left.get() > 0
        });
        assert!(cuts > Some(10), "{cuts:?}");
    }
}

#[test]
fn lun_identity_survives_power_cut_during_open() {
    for cut in 0.. {
        let dir = tempfile::tempdir().unwrap();
        let image = image(dir.path(), "disk.raw");
        let state = StateLocation::Folder(dir.path().join("state"));
        let (first, other) = (naa(&state, &image, ONE), dir.path().join("copy"));
        let power = PowerCutFiles::after(cut);
        copy_state(&dir.path().join("state"), &other);
        let _ = LunFolder::open_in(&power, &state, &image, Access::ReadWrite, TWO);
        copy_state(&dir.path().join("state"), &dir.path().join("cut"));
        for random in [ONE, TWO] {
            assert_eq!(naa(&state, &image, random), first, "cut after {cut}");
        }
        for older in [other, dir.path().join("cut")] {
            copy_state(&older, &dir.path().join("state"));
            let error = open(&state, &image, TWO).unwrap_err();
            assert!(matches!(error, StoreError::Outdated { .. }), "cut after {cut}: {error}");
        }
        if power.left.get() > 0 {
            assert!(cut > 7, "{cut}");
            break;
        }
    }
}

#[test]
fn existing_lun_can_be_opened_when_file_system_is_full() {
    let dir = tempfile::tempdir().unwrap();
    let (old, new) = (image(dir.path(), "old.raw"), dir.path().join("new.raw"));
    let full = PowerCutFiles { is_full: true, ..PowerCutFiles::after(usize::MAX) };
    for state in [StateLocation::BesideImage, StateLocation::Folder(dir.path().join("state"))] {
        let first = naa(&state, &old, ONE);
        // Replace the image, so that the identity record needs an update.
        std::fs::remove_file(&old).unwrap();
        image(dir.path(), "old.raw");
        let folder = LunFolder::open_in(&full, &state, &old, Access::ReadWrite, TWO).unwrap();
        assert_eq!(folder.identity().naa, first);
    }
    std::fs::write(&new, "new").unwrap();
    let refused = LunFolder::open_in(&full, &StateLocation::BesideImage, &new, Access::ReadWrite, TWO);
    assert!(refused.is_err_and(|error| error.is_full()));
}

/// The power fails while the device's state moves to another directory, and the device's symlink then
/// resolves to a different device node.
#[test]
fn device_identity_survives_power_cut_and_renumbering() {
    use std::os::unix::fs::symlink;
    let mut kept = Vec::new();
    loop {
        let dir = tempfile::tempdir().unwrap();
        let state = StateLocation::Folder(dir.path().join("state"));
        // Earlier versions recorded the device under its resolved name.
        naa(&state, Path::new("/dev/null"), ONE);
        let [a, b] = ["a", "b"].map(|name| dir.path().join(name));
        symlink("/dev/null", &a).unwrap();
        let power = PowerCutFiles::after(kept.len());
        let _ = LunFolder::open_in(&power, &state, &a, Access::ReadWrite, TWO);
        std::fs::remove_file(&a).unwrap();
        symlink("/dev/zero", &a).unwrap();
        symlink("/dev/null", &b).unwrap();
        kept.push(naa(&state, &a, TWO) == Naa::generate(ONE));
        if kept.last() == Some(&true) {
            assert_eq!(naa(&state, &b, [0x33; 8]), Naa::generate([0x33; 8]), "cut after {}", kept.len() - 1);
        }
        if power.left.get() > 0 {
            break;
        }
    }
    let begun = kept.iter().position(|kept| *kept).unwrap();
    assert!(begun < 8 && begun + 10 < kept.len() && !kept[begun..].contains(&false), "{kept:?}");
}
