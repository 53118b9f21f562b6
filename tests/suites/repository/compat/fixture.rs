//! Reads the fixtures in `fixtures/compat/RELEASE/`, and creates them when the script
//! `fixtures/compat/record` runs the tests.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use lunkeep_tests::process::{self, TIMEOUT};
use lunkeep_tests::target::{Folder, Programs};

/// Each archive has a file of this name, which holds the path of the directory where the fixture was
/// generated.
const ORIGIN: &str = "origin";

pub(super) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../fixtures/compat")
}

/// The paths of fixture `name` in every release that has it. When the fixtures of a new release are being
/// generated, calls `write` first to create this fixture.
pub(super) fn files(name: &str, write: impl FnOnce(Programs, &Path)) -> Vec<PathBuf> {
    if let (Ok(release), Ok(programs)) =
        (std::env::var("LUNKEEP_COMPAT_RELEASE"), std::env::var("LUNKEEP_COMPAT_PROGRAMS"))
    {
        let path = root().join(release).join(name);
        let program = |name| &*format!("{programs}/lunkeep-{name}").leak();
        if !path.exists() {
            write(Programs { target: program("target"), initiator: program("initiator") }, &path);
        }
    }
    let releases = fs::read_dir(root()).unwrap().map(|release| release.unwrap().path().join(name));
    let found: Vec<_> = releases.filter(|path| path.exists()).collect();
    assert!(!found.is_empty(), "no release has the fixture {name}: see fixtures/compat/README.md");
    found
}

/// Returns the archive `name` of each release. When the fixtures of a new release are being generated,
/// `write` fills the directory to be archived. Tests must not share an archive, or they would race to create
/// it.
pub(super) fn archives(name: &str, write: impl FnOnce(Programs, &Folder)) -> Vec<Archive> {
    let found = files(&format!("{name}.tar.gz"), |programs, archive| {
        let folder = Folder::new();
        write(programs, &folder);
        folder.write(ORIGIN, folder.path().canonicalize().unwrap().to_str().unwrap());
        tar(&["-czSf"], archive, &folder, &["--owner=0", "--group=0", "--numeric-owner", "--sort=name", "."]);
    });
    found.into_iter().map(Archive).collect()
}

/// Returns the archive `name`, which another test records, of each release.
pub(super) fn recorded(name: &str) -> Vec<Archive> {
    files(&format!("{name}.tar.gz"), |_, _| {}).into_iter().map(Archive).collect()
}

pub(super) struct Archive(PathBuf);

impl Archive {
    /// Unpacks the archive into a new directory. Preserves extended attributes, and the modification times
    /// that VHD parent locators depend on.
    pub(super) fn unpack(&self) -> Folder {
        let folder = Folder::new();
        println!("unpacking {}", self.0.display());
        tar(&["-xzf"], &self.0, &folder, &["--no-same-owner"]);
        folder
    }
}

/// The path of the directory where the fixture now unpacked in `folder` was generated.
pub(super) fn origin(folder: &Folder) -> String {
    fs::read_to_string(folder.file(ORIGIN)).unwrap()
}

fn tar(mode: &[&str], archive: &Path, folder: &Folder, rest: &[&str]) {
    let mut command = Command::new("tar");
    command
        .args(["--xattrs", "--xattrs-include=user.*"])
        .args(mode)
        .arg(archive)
        .arg("-C")
        .arg(folder.path())
        .args(rest);
    process::run(&mut command, TIMEOUT).expect_success();
}
