//! File systems that a test makes, and may fill or freeze. They need root; without it the test is skipped.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::process::{self, Outcome, PATIENCE};
use crate::report;
use crate::target::Folder;

fn run(program: &str, arguments: &[&str]) -> Outcome {
    process::run(Command::new(program).args(arguments), PATIENCE)
}

/// A file system that is unmounted when this is dropped.
#[derive(Debug)]
pub struct Mount(PathBuf);

impl Mount {
    /// Mounts on `point`, which it creates. `None`: the test is skipped.
    #[must_use]
    pub fn new(point: PathBuf, arguments: &[&str]) -> Option<Self> {
        fs::create_dir(&point).unwrap();
        let mounted = run("mount", &[arguments, &[point.to_str().unwrap()]].concat());
        if !mounted.success() {
            report::skip("", &format!("cannot mount: {}", mounted.stderr.trim()));
            return None;
        }
        Some(Self(point))
    }

    /// A tmpfs of `size`, such as `32M`.
    #[must_use]
    pub fn tmpfs(folder: &Folder, size: &str) -> Option<Self> {
        Self::new(folder.file("tmpfs"), &["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"])
    }

    /// ext4 of 256 MiB in the sparse file `backing`. It has no journal, so it survives write errors.
    #[must_use]
    pub fn ext4(folder: &Folder, backing: &str) -> Option<Self> {
        fs::File::create(backing).unwrap().set_len(256 << 20).unwrap();
        if !crate::foreign::available(&["mkfs.ext4"]) {
            return None;
        }
        let options = ["-q", "-b", "4096", "-O", "^has_journal", "-E", "lazy_itable_init=0", backing];
        process::run(crate::foreign::command("mkfs.ext4").args(options), PATIENCE).expect_success();
        Self::new(folder.file("ext4"), &["-o", "loop,errors=continue", backing])
    }

    /// The mount point.
    #[must_use]
    pub fn path(&self) -> &str {
        self.0.to_str().unwrap()
    }

    /// The path of a file on it.
    #[must_use]
    pub fn name(&self, file: &str) -> String {
        format!("{}/{file}", self.path())
    }

    /// Makes every write hang until the result is dropped.
    #[must_use]
    pub fn freeze(&self) -> Frozen<'_> {
        run("fsfreeze", &["--freeze", self.path()]).expect_success();
        Frozen(self)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        run("umount", &["--lazy", self.path()]);
    }
}

/// Thaws the file system when it is dropped.
#[derive(Debug)]
pub struct Frozen<'a>(&'a Mount);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        run("fsfreeze", &["--unfreeze", self.0.path()]);
    }
}
