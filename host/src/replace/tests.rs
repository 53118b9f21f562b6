//! Rollback from each state that a failed call can leave. The suite `storage` makes the calls themselves
//! fail.

use super::*;

struct Folder(tempfile::TempDir);

impl Folder {
    fn with(files: &[(&str, &str)]) -> Self {
        let folder = Self(tempfile::tempdir().unwrap());
        files.iter().for_each(|(name, content)| fs::write(folder.path(name), content).unwrap());
        folder
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// `NAME=CONTENT` of every file.
    fn listing(&self) -> String {
        let line = |entry: fs::DirEntry| {
            format!("{}={}", entry.file_name().display(), fs::read_to_string(entry.path()).unwrap())
        };
        let mut lines: Vec<_> = self.0.path().read_dir().unwrap().map(|entry| line(entry.unwrap())).collect();
        lines.sort();
        lines.join(" ")
    }
}

fn backed_up() -> (Folder, Replacement) {
    let folder = Folder::with(&[("a", "old"), ("n", "new")]);
    let path = folder.path("a");
    let mut replacement = Replacement::new(&path, file_at(&path).unwrap(), folder.path("b"));
    replacement.back_up().unwrap();
    (folder, replacement)
}

#[test]
fn rollback_restores_names_of_old_and_new_file() {
    let steps: [fn(&Folder, &mut Replacement); 3] = [
        |_, _| {},
        |folder, _| fs::remove_file(folder.path("a")).unwrap(),
        |folder, replacement| replacement.install(&folder.path("n")).unwrap(),
    ];
    for step in steps {
        let (folder, mut replacement) = backed_up();
        step(&folder, &mut replacement);
        replacement.roll_back().unwrap();
        assert_eq!(folder.listing(), "a=old n=new");
    }
}

/// If an unrelated file has taken the path, the rollback fails and keeps the backup of the old file.
#[test]
fn rollback_does_not_overwrite_unrelated_file() {
    let (folder, mut replacement) = backed_up();
    replacement.install(&folder.path("n")).unwrap();
    fs::rename(folder.path("a"), folder.path("moved")).unwrap();
    fs::write(folder.path("a"), "other").unwrap();
    replacement.discard_backup().unwrap_err();
    let error = replacement.roll_back().unwrap_err().to_string();
    assert!(error.contains("/b, which could not be renamed back"), "{error}");
    assert_eq!(folder.listing(), "a=other b=old moved=new");
}

#[test]
fn existing_backup_is_not_overwritten() {
    let folder = Folder::with(&[("a", "old"), ("b", "other")]);
    let path = folder.path("a");
    let mut replacement = Replacement::new(&path, file_at(&path).unwrap(), folder.path("b"));
    assert_eq!(replacement.back_up().unwrap_err().kind(), ErrorKind::AlreadyExists);
    replacement.roll_back().unwrap();
    assert_eq!(folder.listing(), "a=old b=other");
}

#[test]
fn missing_file_is_read_from_backup() {
    let backup = Backup::with_suffix(".old");
    let files = [("r.old", "old"), ("r.new", "new")];
    let folder = Folder::with(&files);
    assert_eq!(io::read_to_string(backup.open(&folder.path("r")).unwrap()).unwrap(), "old");
    backup.rename(&folder.path("r.new"), &folder.path("r")).unwrap();
    assert_eq!(folder.listing(), "r=new");
    let folder = Folder::with(&files);
    backup.remove(&folder.path("r")).unwrap();
    assert_eq!(folder.listing(), "r.new=new");
}
