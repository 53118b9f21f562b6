//! External programs: QEMU, libiscsi's tools, tgt. `tests/run --system` installs them; if one is missing, the
//! test is reported as skipped.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::process::{TIMEOUT, run};
use super::report;

/// The root of the repository.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ has a parent")
}

/// The programs that tests of the default tier may ask for. Every Debian system has them.
const ESSENTIAL: [&str; 8] = ["bash", "gzip", "prlimit", "script", "setpriv", "sh", "stdbuf", "tar"];

/// Finds `program` among the tools that `tests/run` unpacked, in `PATH`, or in an sbin directory.
///
/// The default tier finds only essential programs, so that its tests do on this machine what they do on any other.
pub fn find(program: &str) -> Option<PathBuf> {
    if report::is_tier("default") && !ESSENTIAL.contains(&program) {
        return None;
    }
    std::env::split_paths(&path())
        .chain(["/usr/sbin".into(), "/sbin".into()])
        .map(|folder| folder.join(program))
        .find(|candidate| candidate.is_file())
}

/// `PATH` for a program that starts others: with the tools that `tests/run` unpacked.
pub fn path() -> OsString {
    let mut path = std::env::var_os("LUNKEEP_CEPH_TOOLS").unwrap_or_default();
    if !path.is_empty() {
        path.push("/bin:");
    }
    path.push(root().join(".build/tools/bin:"));
    path.push(std::env::var_os("PATH").unwrap_or_default());
    path
}

/// Whether all `programs` are installed; if not, the running test is reported as skipped.
pub fn available(programs: &[&str]) -> bool {
    available_for("", programs)
}

/// Like `available`, but reports only the part `what` of the running test as skipped.
pub fn available_for(what: &str, programs: &[&str]) -> bool {
    let missing: Vec<&str> = programs.iter().copied().filter(|program| find(program).is_none()).collect();
    if !missing.is_empty() {
        report::skip(what, &format!("{} not found; tests/run --system installs it", missing.join(", ")));
        return false;
    }
    if programs.iter().any(|program| matches!(*program, "qemu-img" | "qemu-io")) && !qemu_has_iscsi() {
        report::skip(what, "this QEMU lacks the iSCSI driver; tests/run --system installs one that has it");
        return false;
    }
    true
}

/// Distributions put the driver into a package of its own. Only the driver itself asks for a portal.
fn qemu_has_iscsi() -> bool {
    run(command("qemu-img").args(["info", "--image-opts", "driver=iscsi"]), TIMEOUT).stderr.contains("portal")
}

/// A command that runs `program`.
///
/// # Panics
/// If the program is missing: check with [`available`] first.
pub fn command(program: &str) -> Command {
    Command::new(find(program).unwrap_or_else(|| panic!("{program} not found")))
}
