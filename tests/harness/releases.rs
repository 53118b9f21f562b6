//! The programs of earlier releases, for tests that mix them with the current ones.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::foreign;
use crate::process::{TIMEOUT, run};
use crate::report::skip;
use crate::target::Programs;

const COMMITS: [(&str, &str); 2] = [("0.1.3", "2abb9d31"), ("0.2.0", "97e05f2c")];

/// Finds the programs in `$LUNKEEP_RELEASED/RELEASE`, or builds them from git. Returns `None` if the test must
/// be skipped.
pub fn programs(release: &str) -> Option<Programs> {
    let given = std::env::var_os("LUNKEEP_RELEASED").map(|directory| PathBuf::from(directory).join(release));
    let directory = match given.filter(|directory| directory.exists()) {
        Some(directory) => directory,
        None => build(release)?,
    };
    let program = |name| -> &'static str { directory.join(name).to_str().unwrap().to_owned().leak() };
    Some(Programs { target: program("lunkeep-target"), initiator: program("lunkeep-initiator") })
}

/// Puts the sources of `release` into the directory `source`. Returns `false` if the test must be skipped.
pub fn extract(release: &str, source: &Path) -> bool {
    let (_, commit) = COMMITS.iter().find(|(name, _)| *name == release).expect("a release");
    let archive = source.join("source.tar");
    let mut git = Command::new("git");
    git.current_dir(foreign::root()).args(["archive", commit, "--output"]).arg(&archive);
    if foreign::find("git").is_none() || !run(&mut git, TIMEOUT).success() {
        skip("", &format!("needs a git checkout that has commit {commit}"));
        return false;
    }
    run(Command::new("tar").current_dir(source).arg("-xf").arg(&archive), TIMEOUT).expect_success();
    true
}

fn build(release: &str) -> Option<PathBuf> {
    let source = foreign::root().join(".build/released").join(release);
    std::fs::create_dir_all(&source).unwrap();
    // Lock the build directory, because several tests may build the same release at once.
    let lock = std::fs::File::create(source.join("build.lock")).unwrap();
    lock.lock().unwrap();
    extract(release, &source).then_some(())?;
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(&source).args(["build", "--locked", "--bins", "--target-dir", ".build"]);
    run(&mut cargo, Duration::from_secs(3600)).expect_success();
    Some(source.join(".build/debug"))
}
