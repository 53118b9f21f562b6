//! The only module that prints. Results go to standard output, errors and progress to standard error.
//!
//! A closed pipe (`lunkeep-initiator ... | head`) is not an error, and further output is dropped. Control
//! characters are escaped, and secrets in URLs are redacted on standard error.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;

use indicatif::{ProgressBar, ProgressStyle};
use lunkeep_common::text::escape;
use serde::Serialize;

/// Unbuffered standard output for binary data. The standard library's line buffering would split blocks.
///
/// # Errors
/// Fails if standard output is closed.
pub(super) fn bytes() -> io::Result<File> {
    Ok(File::from(io::stdout().as_fd().try_clone_to_owned()?))
}

/// Whether a write failed because the reader closed the pipe.
pub(super) fn reader_left(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::BrokenPipe
}

/// Whether output was lost for a reason other than a closed pipe.
pub(super) fn is_lost() -> bool {
    lunkeep_console::stdout_failed()
}

/// Prints `text` as one line to standard output.
pub(super) fn line(text: impl Display) {
    lines(escape(text));
}

/// Prints several lines to standard output. The caller must [`escape`] any names and text from peers.
pub(super) fn lines(text: impl Display) {
    lunkeep_console::stdout(&text.to_string());
}

/// Prints a JSON document to standard output.
pub(super) fn json(document: &impl Serialize) {
    match serde_json::to_string_pretty(document) {
        Ok(text) => lines(text),
        Err(problem) => error(problem),
    }
}

/// Prints a line to standard error.
pub(super) fn note(text: impl Display) {
    lunkeep_console::stderr(&escape(text));
}

/// Prints `error: text` to standard error.
pub(super) fn error(text: impl Display) {
    note(format_args!("error: {text}"));
}

/// Like [`error`], for several lines that are already escaped.
pub(super) fn error_lines(text: impl Display) {
    lunkeep_console::stderr(&format!("error: {text}"));
}

/// A progress bar that counts to `total`. Hidden unless `wanted` is set and standard error is a terminal.
pub(super) fn progress_of(total: usize, wanted: bool) -> ProgressBar {
    if !wanted || !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::new(u64::try_from(total).unwrap_or(u64::MAX));
    match ProgressStyle::with_template("{bar:40} {pos}/{len} {eta}") {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}

/// A progress bar for `total` bytes, or a spinner if that is unknown. Hidden unless standard error is a
/// terminal.
pub(super) fn progress(total: Option<u64>) -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let template = match total {
        Some(_) => "{bar:40} {bytes}/{total_bytes} {bytes_per_sec} {eta}",
        None => "{spinner} {bytes} {bytes_per_sec}",
    };
    let bar = total.map_or_else(ProgressBar::new_spinner, ProgressBar::new);
    match ProgressStyle::with_template(template) {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}
