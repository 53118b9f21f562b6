//! Finds the commit that the programs report with their version.
//!
//! The commit comes from `LUNKEEP_COMMIT`, where an empty value means no commit. If the variable is unset, it
//! is `HEAD` of the repository whose root is this workspace. A packaged or vendored crate has no commit.

#![allow(clippy::print_stdout, reason = "a build script talks to Cargo on standard output")]

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-env-changed=LUNKEEP_COMMIT");
    let commit = match env::var_os("LUNKEEP_COMMIT") {
        Some(given) => given.to_string_lossy().into_owned(),
        None => checked_out_commit().unwrap_or_default(),
    };
    if !commit.chars().all(|c| c.is_ascii_alphanumeric() || "-_.+~".contains(c)) {
        return println!("cargo::error=LUNKEEP_COMMIT may contain only letters, digits and - _ . + ~");
    }
    let suffix = if commit.is_empty() { String::new() } else { format!(" ({commit})") };
    println!("cargo::rustc-env=BUILD_COMMIT={commit}");
    println!("cargo::rustc-env=BUILD_SUFFIX={suffix}");
}

fn checked_out_commit() -> Option<String> {
    // Query git only if this directory is named `console`, as in the workspace. Packaged and vendored copies
    // are in a directory named after the crate.
    let package = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR")?);
    let repository = package.parent().filter(|_| package.ends_with("console"))?.join(".git");
    // With `--git-dir`, git does not search the parent directories for an unrelated repository.
    let rev_parse = |arguments: &[&str]| {
        let mut git = Command::new("git");
        let output = git.arg("--git-dir").arg(&repository).arg("rev-parse").args(arguments).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
    };
    let commit = rev_parse(&["--short=10", "HEAD"])?;
    let branch = rev_parse(&["--symbolic-full-name", "HEAD"])?;
    // Watch the reflog too, since a branch in `packed-refs` may have no file of its own. Skip missing paths,
    // which would make Cargo rerun this script on every build.
    for name in ["HEAD", "logs/HEAD", "reftable", &branch] {
        if let Some(path) = rev_parse(&["--git-path", name]).filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    Some(commit)
}
