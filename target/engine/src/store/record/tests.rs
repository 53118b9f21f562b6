//! Records under power cuts, bit flips and truncation.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use super::*;
use crate::store::files::HostFiles;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Note {
    text: String,
}

impl Record for Note {
    const KIND: &'static str = "note";
    const VERSION: u32 = 1;
}

fn note(text: &str) -> Note {
    Note { text: text.into() }
}

/// A simulated directory that loses unsynced changes in a power cut: names revert, and files are truncated to
/// half their length. The power fails just before operation number `cut`.
#[derive(Debug, Default)]
pub(in crate::store) struct VolatileFiles {
    state: RefCell<State>,
    cut: usize,
    /// The index of the one file operation that returns an error, if any.
    failure: Option<usize>,
    /// The file operation to skip, for negative control tests.
    without: Option<&'static str>,
}

#[derive(Clone, Debug, Default)]
struct State {
    names: BTreeMap<PathBuf, usize>,
    durable_names: BTreeMap<PathBuf, usize>,
    /// Bytes of each file, and whether they were synced.
    contents: Vec<(Vec<u8>, bool)>,
    done: usize,
}

impl VolatileFiles {
    /// Creates a file system that loses power before operation `cut`, fails operation `failure`, and ignores
    /// the operation named `without`.
    pub(in crate::store) fn with_cut(
        cut: usize,
        failure: Option<usize>,
        without: Option<&'static str>,
    ) -> Self {
        Self { cut, failure, without, ..Self::default() }
    }

    fn step(&self, name: &'static str, operation: impl FnOnce(&mut State)) -> io::Result<()> {
        let mut state = self.state.borrow_mut();
        if state.done == self.cut {
            return Err(io::Error::other("power cut"));
        }
        state.done += 1;
        if self.failure == Some(state.done) {
            return Err(io::Error::other("trouble"));
        }
        if self.without != Some(name) {
            operation(&mut state);
        }
        Ok(())
    }

    /// The state after power returns. `names_survived` selects whether unsynced renames reached the disk.
    pub(in crate::store) fn after_power_cut(self, names_survived: bool) -> Self {
        let mut state = self.state.into_inner();
        if !names_survived {
            state.names = state.durable_names.clone();
        }
        for (bytes, synced) in &mut state.contents {
            if !*synced {
                bytes.truncate(bytes.len() / 2);
            }
        }
        Self { state: RefCell::new(state), cut: usize::MAX, ..Self::default() }
    }
}

impl Files for VolatileFiles {
    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        let state = self.state.borrow();
        Ok(state.names.get(path).map(|&n| state.contents[n].0.clone()))
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.step("write", |state| {
            state.contents.push((bytes.to_vec(), false));
            state.names.insert(path.into(), state.contents.len() - 1);
        })
    }

    fn overwrite(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.step("overwrite", |state| {
            let n = state.names[path];
            assert!(state.contents[n].0.len() <= bytes.len());
            state.contents[n] = (bytes.to_vec(), false);
        })
    }

    fn exchange(&self, one: &Path, other: &Path) -> io::Result<()> {
        if !self.state.borrow().names.contains_key(other) {
            return Err(io::ErrorKind::NotFound.into());
        }
        self.step("exchange", |state| {
            let [first, second] = [one, other].map(|path| state.names[path]);
            state.names.extend([(one.into(), second), (other.into(), first)]);
        })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.step("remove", |state| {
            state.names.remove(path);
        })
    }

    fn sync_file(&self, path: &Path) -> io::Result<()> {
        self.step("sync_file", |state| {
            let n = state.names[path];
            state.contents[n].1 = true;
        })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.step("rename", |state| {
            let n = state.names.remove(from).unwrap();
            state.names.insert(to.into(), n);
        })
    }

    fn sync_folder(&self, _: &Path) -> io::Result<()> {
        self.step("sync_folder", |state| state.durable_names = state.names.clone())
    }
}

/// Replaces "old" with "new", cutting the power before each step and after the last. Returns the violations.
fn cut_everywhere(without: Option<&'static str>) -> Vec<String> {
    let path = Path::new("/s/note.json");
    let mut faults = Vec::new();
    for cut in 0..=4 {
        for names_survived in [false, true] {
            let files = VolatileFiles { cut: usize::MAX, ..Default::default() };
            save(&files, path, &note("old")).unwrap();
            let mut state = files.state.into_inner();
            state.done = 0;
            let files = VolatileFiles { state: RefCell::new(state), cut, without, ..Default::default() };
            let acknowledged = save(&files, path, &note("new")).is_ok();
            assert_eq!(acknowledged, cut == 4, "saving takes four steps");
            match load::<Note>(&files.after_power_cut(names_survived), path) {
                Ok(Some(found)) if found == note("new") => {}
                Ok(Some(found)) if found == note("old") && !acknowledged => {}
                other => faults.push(format!("cut {cut}, names survived {names_survived}: {other:?}")),
            }
        }
    }
    faults
}

#[test]
fn save_is_atomic_and_durable() {
    assert_eq!(cut_everywhere(None), Vec::<String>::new());
}

#[test]
fn negative_control_skipped_file_sync_tears_record() {
    assert!(cut_everywhere(Some("sync_file")).iter().any(|fault| fault.contains("Damaged")));
}

#[test]
fn negative_control_skipped_directory_sync_loses_record() {
    assert!(cut_everywhere(Some("sync_folder")).iter().any(|fault| fault.contains("cut 4")));
}

#[test]
fn save_leaves_no_temporary_file() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("note.json");
    assert_eq!(load::<Note>(&HostFiles, &path).unwrap(), None);
    save(&HostFiles, &path, &note("one")).unwrap();
    save(&HostFiles, &path, &note("two")).unwrap();
    assert_eq!(load::<Note>(&HostFiles, &path).unwrap(), Some(note("two")));
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
}

#[test]
fn bit_flips_and_truncation_are_detected() {
    let bytes = encode(&note("text"), 1).unwrap();
    assert!(decode::<Note>(&bytes).is_ok());
    for at in 0..bytes.len() {
        for bit in 0..8 {
            let mut bad = bytes.clone();
            bad[at] ^= 1 << bit;
            // Some flips do not change the meaning of the header's JSON. The record must then be unchanged.
            if let Ok(read) = decode::<Note>(&bad) {
                assert_eq!(read, note("text"), "byte {at}, bit {bit}");
            }
        }
        assert!(decode::<Note>(&bytes[..at]).is_err(), "cut to {at} bytes");
    }
}

#[test]
fn wrong_version_or_kind_is_reported() {
    let newer =
        String::from_utf8(encode(&note("x"), 1).unwrap()).unwrap().replace("\"version\":1", "\"version\":2");
    assert!(matches!(decode::<Note>(newer.as_bytes()), Err(Fault::Version(2))));
    let other = String::from_utf8(encode(&note("x"), 1).unwrap())
        .unwrap()
        .replace("\"kind\":\"note\"", "\"kind\":\"memo\"");
    assert!(
        matches!(decode::<Note>(other.as_bytes()), Err(Fault::Damaged(reason)) if reason.contains("memo"))
    );
}

#[test]
fn oversized_file_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("note.json");
    std::fs::File::create(&path).unwrap().set_len(1 << 40).unwrap();
    let error = load::<Note>(&HostFiles, &path).unwrap_err();
    assert!(error.to_string().contains("not a state file"), "{error}");
}
