//! State that a release up to 0.1.3 has moved into `--state`. The suite `compat` has what they really wrote.

use std::fs;

use sha2::{Digest as _, Sha256};

use super::super::migration::Pointer;
use super::*;

/// Moves the state of `image` into `location`, and starts it once.
pub(super) fn move_as_released(image: &Path, location: &StateLocation) {
    let StateLocation::Folder(state) = location else { panic!("{location:?}") };
    fs::create_dir_all(state.join(LUNS)).unwrap();
    fs::rename(beside(image), location.folder_of(image)).unwrap();
    fs::create_dir(beside(image)).unwrap();
    start_as_released(image, &location.folder_of(image), 10);
}

/// Serves `image` with the state in `folder`, under the start number `start`.
fn start_as_released(image: &Path, folder: &Path, start: u64) {
    let old = Found::read(&HostFiles, folder).unwrap().unwrap().identity;
    let place = StatePaths::find(&StateLocation::BesideImage, image, Access::ReadWrite).unwrap();
    let identity = place.bind(LunIdentity { starts: [old.starts[1], start], ..old });
    record::save(&HostFiles, &folder.join(IDENTITY), &identity).unwrap();
    let pointer = Pointer { to: folder.into(), naa: Some(identity.naa), start };
    record::save(&HostFiles, &beside(image).join(MOVED), &pointer).unwrap();
}

pub(super) struct Lab {
    pub(super) root: PathBuf,
    pub(super) state: StateLocation,
    _dir: tempfile::TempDir,
}

impl Lab {
    /// `lab/disk.raw`, whose state has been moved to `state` and has the record "first".
    pub(super) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let lab = Self { state: StateLocation::Folder(root.join("state")), root, _dir: dir };
        fs::create_dir(lab.root.join("lab")).unwrap();
        let image = image(&lab.root.join("lab"), "disk.raw");
        fs::write(open(&lab.state, &image, ONE).unwrap().path().join("reservations.json"), "first").unwrap();
        move_as_released(&image, &lab.state);
        lab
    }

    pub(super) fn image(&self, lab: &str) -> PathBuf {
        self.root.join(lab).join("disk.raw")
    }

    pub(super) fn shell(&self, script: &str) {
        let status = std::process::Command::new("sh").args(["-ec", script]).current_dir(&self.root).status();
        assert!(status.unwrap().success(), "{script}");
    }

    /// Serves the copy `lab` of the lab `from` for the first time, and gives it the record `text`.
    fn diverge(&self, [from, lab]: [&str; 2], start: u64, text: &str) {
        let [from, to] = [from, lab].map(|lab| self.state.folder_of(&self.image(lab)));
        self.shell(&format!("cp -a {} {}", from.display(), to.display()));
        start_as_released(&self.image(lab), &to, start);
        fs::write(to.join("reservations.json"), text).unwrap();
    }

    pub(super) fn record(&self, lab: &str) -> String {
        let (naa, record) = identity_and_record(&self.state, &self.image(lab), Access::ReadWrite);
        assert_eq!(naa, Naa::generate(ONE));
        record
    }
}

#[test]
fn state_comes_back_and_the_pointer_goes() {
    for has_flag in [true, false] {
        let lab = Lab::new();
        let image = lab.image("lab");
        let location = if has_flag { &lab.state } else { &StateLocation::BesideImage };
        assert_eq!(open(location, &image, TWO).unwrap().path(), beside(&image));
        assert!(!beside(&image).join(MOVED).exists() && !lab.state.folder_of(&image).exists());
        lab.shell("rm -r state");
        assert_eq!(lab.record("lab"), "first");
    }
}

#[test]
fn copy_finds_the_state_that_its_original_has_left() {
    for order in [["lab", "copy"], ["copy", "lab"]] {
        let lab = Lab::new();
        lab.shell("cp -a lab copy");
        for name in order {
            assert_eq!(lab.record(name), "first", "{order:?}");
            fs::write(beside(&lab.image(name)).join("reservations.json"), name).unwrap();
        }
        assert_eq!(order.map(|name| lab.record(name)), order);
    }
}

#[test]
fn copy_does_not_get_the_state_of_a_later_lab_with_the_same_name() {
    let lab = Lab::new();
    lab.shell("cp -a lab job");
    lab.diverge(["lab", "job"], 20, "fenced");
    lab.shell("cp -a job archive");
    let folder = lab.state.folder_of(&lab.image("job"));
    start_as_released(&lab.image("job"), &folder, 30);
    start_as_released(&lab.image("lab"), &lab.state.folder_of(&lab.image("lab")), 25);
    fs::rename(&folder, &aside_places(&folder, Naa::generate(ONE))[0]).unwrap();
    lab.shell("rm -r job; cp -a lab job");
    lab.diverge(["lab", "job"], 40, "later");
    assert_eq!(["archive", "job", "lab"].map(|name| lab.record(name)), ["fenced", "later", "first"]);
}

#[test]
fn state_inside_a_renamed_lab_is_found_without_the_flag() {
    let mut lab = Lab::new();
    lab.shell("mv state lab; mv lab renamed");
    lab.state = StateLocation::BesideImage;
    assert_eq!(lab.record("renamed"), "first");
}

#[test]
fn missing_or_outdated_state_is_refused() {
    let lab = Lab::new();
    let image = lab.image("lab");
    lab.shell("cp -a state older");
    start_as_released(&image, &lab.state.folder_of(&image), 20);
    lab.shell("mv state newest");
    assert!(matches!(open(&lab.state, &image, TWO), Err(StoreError::Away { .. })));
    let older = StateLocation::Folder(lab.root.join("older"));
    assert!(matches!(open(&older, &image, TWO), Err(StoreError::Outdated { .. })));
    // A reader changes neither.
    assert_ne!(
        LunFolder::open(&older, &image, Access::ReadOnly, TWO).unwrap().identity().naa,
        Naa::generate(ONE)
    );
    assert!(matches!(open(&older, &image, TWO), Err(StoreError::Outdated { .. })));
    assert_eq!(naa(&StateLocation::Folder(lab.root.join("newest")), &image, TWO), Naa::generate(ONE));
}

#[test]
fn older_record_versions_are_read() {
    let naa_of_two = Naa::generate(TWO);
    for (version, naa_field) in [(1, String::new()), (2, format!(r#","naa":"{naa_of_two}""#))] {
        let lab = Lab::new();
        let image = lab.image("lab");
        let folder = lab.state.folder_of(&image);
        let keep = |path: PathBuf, kind: &str, version: u32, body: String| {
            let sha256 = record::hex(&Sha256::digest(&body));
            let header = format!(r#"{{"kind":"{kind}","version":{version},"sha256":"{sha256}"}}"#);
            fs::write(path, format!("{header}\n{body}")).unwrap();
        };
        let identity = format!(r#"{{"naa":"{naa_of_two}","serial":"old","image":{image:?},"inode":1}}"#);
        keep(folder.join(IDENTITY), "lun identity", 1, identity);
        keep(
            beside(&image).join(MOVED),
            "moved state",
            version,
            format!(r#"{{"to":{folder:?}{naa_field}}}"#),
        );
        assert_eq!(open(&StateLocation::BesideImage, &image, ONE).unwrap().identity().serial, "old");
    }
}
