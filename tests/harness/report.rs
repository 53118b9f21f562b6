//! What a test and `tests/run` tell each other: the tier of the run, skipped tests and tables of results.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::PathBuf;

/// Name of the running test: libtest names the thread after it.
pub fn test_name() -> String {
    std::thread::current().name().unwrap_or("main").to_owned()
}

/// Reports that the running test, or its part `what`, cannot run on this machine. `tests/run --system` and
/// `--long` count it as skipped.
///
/// # Panics
/// In any other run, because Cargo would count a test that returns early as passed.
#[track_caller]
pub fn skip(what: &str, reason: &str) {
    assert!(
        std::env::var_os("LUNKEEP_SKIPS").is_some(),
        "this test cannot run here: {reason}. `tests/run --system` installs tools, and skips the tests that still \
         cannot run. Such a test must be marked `#[ignore = \"system tier\"]`."
    );
    let name = if what.is_empty() { test_name() } else { format!("{} ({what})", test_name()) };
    // The list of skipped tests has one line for each.
    let reason = reason.replace('\n', " ");
    println!("SKIPPED {name}: {reason}");
    append("LUNKEEP_SKIPS", "", &format!("{name}\t{reason}\n"));
}

/// Prints `text` and leaves it for the summary of `tests/run` under `name`.
pub fn table(name: &str, text: &str) {
    println!("{text}");
    append("LUNKEEP_REPORTS", name, &format!("{}\n", text.trim_end()));
}

/// Whether this is a run of the long tier, in which tests take larger samples and new seeds.
pub fn long_tier() -> bool {
    is_tier("long")
}

/// Whether `tests/run` runs the tier `name`. Plain Cargo commands name no tier.
pub(crate) fn is_tier(name: &str) -> bool {
    std::env::var_os("LUNKEEP_TIER").is_some_and(|tier| tier == name)
}

/// Yields all `cases` in the long tier, and otherwise one in `stride`. Consecutive values of `phase` select
/// different cases, so that an outer loop can cover them all.
pub fn sample<I: IntoIterator>(cases: I, stride: usize, phase: usize) -> impl Iterator<Item = I::Item> {
    let stride = if long_tier() { 1 } else { stride };
    cases.into_iter().skip(phase % stride).step_by(stride)
}

fn append(variable: &str, file: &str, text: &str) {
    let Some(path) = std::env::var_os(variable) else { return };
    let mut path = PathBuf::from(path);
    if !file.is_empty() {
        path.push(file);
    }
    // One write call, so that the lines of concurrent tests do not mix.
    OpenOptions::new()
        .create(true)
        .append(true)
        .open(&path)
        .and_then(|mut file| file.write_all(text.as_bytes()))
        .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
}
