//! Power cuts while a LUN starts, or while its state moves to another directory.

use std::cell::Cell;
use std::io;

use super::migration::Lab;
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
fn move_survives_a_power_cut_at_each_step() {
    let situations = [
        ("a pointer", "true", "lab"),
        ("a pointer of a copy", "cp -a lab job", "job"),
        ("a renamed lab", "mv lab job", "job"),
        ("no pointer", "rm -r lab/disk.raw.lunkeep", "lab"),
        ("a pointer beside a symbolic link", "cp lab/disk.raw .; ln -sf ../disk.raw lab", "lab"),
        (
            "a symbolic link",
            "rm -r lab/*.lunkeep; mv state/luns/* lab/disk.raw.lunkeep; mv lab/disk.raw .; ln -s ../disk.raw lab",
            "lab",
        ),
    ];
    for (situation, script, name) in situations {
        let cuts = (0..200).position(|cut| {
            let lab = Lab::new();
            lab.shell(script);
            let image = lab.image(name);
            let has_pointer = beside(&image).join(MOVED).exists() && !image.is_symlink();
            let power = PowerCutFiles::after(cut);
            drop(LunFolder::open_in(&power, &lab.state, &image, Access::ReadWrite, TWO));
            if has_pointer {
                lab.shell(&format!("cp -a {name} copy"));
            }
            assert_eq!(lab.record(name), "first", "{situation}, cut after {cut}");
            let home = beside(&image.canonicalize().unwrap());
            std::fs::write(home.join("reservations.json"), "later").unwrap();
            assert_eq!(lab.record(name), "later", "{situation}, cut after {cut}");
            assert!(
                !lab.state.folder_of(&image).exists() && !home.join(MOVED).exists(),
                "{situation}, cut after {cut}"
            );
            if has_pointer {
                assert_eq!(lab.record("copy"), "first", "{situation}, cut after {cut}");
            }
            power.left.get() > 0
        });
        assert!(cuts > Some(10), "{situation}: {cuts:?}");
    }
}

#[test]
fn moved_state_is_used_in_place_while_the_image_has_no_room() {
    let lab = Lab::new();
    let full = PowerCutFiles { is_full: true, ..PowerCutFiles::after(usize::MAX) };
    let image = lab.image("lab");
    let folder = LunFolder::open_in(&full, &lab.state, &image, Access::ReadWrite, TWO).unwrap();
    assert_eq!(folder.path(), lab.state.folder_of(&image));
    std::fs::write(folder.path().join("reservations.json"), "meanwhile").unwrap();
    drop(folder);
    assert_eq!(lab.record("lab"), "meanwhile");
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
    assert!(begun < 8 && !kept[begun..].contains(&false), "{kept:?}");
}
