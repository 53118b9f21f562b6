//! Reports skipped tests and result tables to `tests/run`.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::PathBuf;

/// Name of the running test: libtest names the thread after it.
pub fn test_name() -> String {
    std::thread::current().name().unwrap_or("main").to_owned()
}

/// Reports that the running test, or its part `what`, is skipped. `tests/run` lists these; a test that
/// returned early without this call would count as passed.
pub fn skip(what: &str, reason: &str) {
    let name = if what.is_empty() { test_name() } else { format!("{} ({what})", test_name()) };
    println!("SKIPPED {name}: {reason}");
    append("LUNKEEP_SKIPS", "", &format!("{name}\t{reason}\n"));
}

/// Prints `text` and leaves it for the summary of `tests/run` under `name`.
pub fn table(name: &str, text: &str) {
    println!("{text}");
    append("LUNKEEP_REPORTS", name, &format!("{}\n", text.trim_end()));
}

/// Whether the long variants of the suites are enabled (`tests/run --full`).
pub fn full() -> bool {
    std::env::var_os("LUNKEEP_FULL").is_some()
}

/// As [`full`], and otherwise reports the running test as skipped.
#[must_use]
pub fn full_only() -> bool {
    if !full() {
        skip("", "a long test: tests/run --full");
    }
    full()
}

/// Yields all `cases` with `--full`, and otherwise one in `stride`. Consecutive values of `phase` select
/// different cases, so that an outer loop can cover them all.
pub fn sample<I: IntoIterator>(cases: I, stride: usize, phase: usize) -> impl Iterator<Item = I::Item> {
    let stride = if full() { 1 } else { stride };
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
