//! The output, the progress bar and the signals of a `backup` command.

use std::io::IsTerminal as _;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use signal_hook::consts::{SIGINT, SIGTERM, SIGXFSZ};

use crate::cli::ctl::client::Failure;
use crate::cli::output;

/// The output of one command.
pub(super) struct Console {
    json: bool,
    bar: ProgressBar,
    stop: Arc<AtomicBool>,
}

impl Console {
    pub(super) fn new(json: bool) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        // Handle SIGXFSZ, so that exceeding the file size limit fails the write instead of killing the
        // process.
        drop(signal_hook::flag::register(SIGXFSZ, Arc::default()));
        for signal in [SIGINT, SIGTERM] {
            // The first signal sets `stop`, and a second kills the process. Ignore registration errors: the
            // first signal then kills the process, which is safe at any step.
            drop(signal_hook::flag::register_conditional_default(signal, stop.clone()));
            drop(signal_hook::flag::register(signal, stop.clone()));
        }
        let bar = if std::io::stderr().is_terminal() { ProgressBar::new(1) } else { ProgressBar::hidden() };
        if let Ok(style) = ProgressStyle::with_template("{bar:40} {percent:>3}% {wide_msg}") {
            bar.set_style(style);
        }
        Self { json, bar, stop }
    }

    pub(super) fn progress(&self, step: &str, done: u64, total: u64) -> ControlFlow<()> {
        if !self.bar.is_hidden() {
            if self.bar.message() != step {
                self.bar.set_length(total);
                self.bar.set_message(step.to_owned());
            }
            self.bar.set_position(done);
        }
        if self.stop.load(Ordering::Relaxed) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    /// Removes the progress bar.
    pub(super) fn clear(&self) {
        self.bar.finish_and_clear();
    }

    pub(super) fn print(
        &self,
        result: &impl Serialize,
        lines: impl IntoIterator<Item = String>,
    ) -> Result<(), Failure> {
        self.clear();
        if self.json {
            output::line(serde_json::to_string(result).map_err(|error| Failure::Refused(error.to_string()))?);
        } else {
            lines.into_iter().for_each(output::row);
        }
        Ok(())
    }
}

pub(super) fn time(seconds: u64) -> String {
    // humantime formats only years of four digits.
    const LAST: u64 = 253_402_300_799;
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds.min(LAST))).to_string()
}
