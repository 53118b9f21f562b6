//! File systems that a test makes, and may fill or freeze. They need root; without it the test is skipped.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::process::{self, Outcome, TIMEOUT};
use crate::report;
use crate::target::Folder;

fn run(program: &str, arguments: &[&str]) -> Outcome {
    process::run(Command::new(program).args(arguments), TIMEOUT)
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
        process::run(crate::foreign::command("mkfs.ext4").args(options), TIMEOUT).expect_success();
        Self::new(folder.file("ext4"), &["-o", "loop,errors=continue", backing])
    }

    /// The mount point.
    #[must_use]
    pub fn path(&self) -> &str {
        self.0.to_str().unwrap()
    }

    /// The path of a file on the mounted file system.
    #[must_use]
    pub fn name(&self, file: &str) -> String {
        format!("{}/{file}", self.path())
    }

    /// Freezes the file system, so that every write hangs until the returned guard is dropped.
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

/// A directory in which every access hangs, reads and lookups included, until this is dropped. Files that
/// are already open keep working.
#[derive(Debug)]
pub struct Unresponsive {
    // Closing the device fails the waiting calls, and must precede the unmount.
    _device: fs::File,
    _mount: Mount,
}

impl Unresponsive {
    /// Covers the existing `folder` with a FUSE mount that has no server. `None`: the test is skipped.
    #[must_use]
    pub fn cover(folder: PathBuf) -> Option<Self> {
        let mount = || {
            let device = fs::File::options().read(true).write(true).open("/dev/fuse").ok()?;
            let mut command = Command::new("mount");
            command.args(["--internal-only", "--no-canonicalize", "-t", "fuse", "-o"]);
            command.args(["fd=0,rootmode=40000,user_id=0,group_id=0", "unresponsive"]).arg(&folder);
            command.stdin(device.try_clone().ok()?).output().ok()?.status.success().then_some(device)
        };
        let Some(device) = mount() else {
            report::skip("", "cannot mount a FUSE file system");
            return None;
        };
        Some(Self { _device: device, _mount: Mount(folder) })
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
