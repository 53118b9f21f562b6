//! The only place that prints. Results go to standard output, errors and progress to standard error.
//!
//! A reader that went away (`lunkeep-initiator ... | head`) is not an error: what it did not want is dropped.
//! Control characters are escaped here, and the secrets of URLs are hidden on standard error.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;

use indicatif::{ProgressBar, ProgressStyle};
use lunkeep_common::text::escape;
use serde::Serialize;

/// Standard output for data: without the library's buffer, which passes text on line by line and so cuts a block in two.
///
/// # Errors
/// Standard output is closed.
pub(super) fn bytes() -> io::Result<File> {
    Ok(File::from(io::stdout().as_fd().try_clone_to_owned()?))
}

/// Whether writing failed because nobody reads any more.
pub(super) fn reader_left(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::BrokenPipe
}

/// Whether a part of the result could not be written, though somebody wanted it.
pub(super) fn is_lost() -> bool {
    lunkeep_console::stdout_failed()
}

/// Prints `text` as one line to standard output.
pub(super) fn line(text: impl Display) {
    lines(escape(text));
}

/// Prints several lines to standard output. Names and text from peers in them must have been through [`escape`].
pub(super) fn lines(text: impl Display) {
    lunkeep_console::stdout(&text.to_string());
}

/// Prints a document to standard output.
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

/// As [`error`], for several lines whose names are escaped already.
pub(super) fn error_lines(text: impl Display) {
    lunkeep_console::stderr(&format!("error: {text}"));
}

/// A bar that counts to `total` on standard error when that is a terminal and `wanted`, else nothing.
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

/// A bar on standard error when that is a terminal, else nothing. `total` is in bytes; `None` when it is not known.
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
