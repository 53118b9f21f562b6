//! Long-running commands: progress bars, and cancellation by SIGINT or SIGTERM.

use std::io::IsTerminal;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use indicatif::{ProgressBar, ProgressStyle};
use signal_hook::consts::{SIGINT, SIGTERM, SIGXFSZ};

use super::error::Result;
use crate::volume::error::VolumeError;
use crate::volume::source::{Progress, Report};

/// Runs `work` with a flag that SIGINT and SIGTERM set.
pub(super) fn run(work: impl FnOnce(&AtomicBool) -> Result) -> Result {
    let stop = Arc::new(AtomicBool::new(false));
    // Let a second Ctrl-C kill the process, in case the work hangs. Do not do this for SIGTERM, which often
    // arrives twice, for example from timeout(1).
    signal_hook::flag::register_conditional_default(SIGINT, stop.clone())?;
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, stop.clone())?;
    }
    // Handle SIGXFSZ, so that exceeding the file size limit fails the write instead of killing the process.
    signal_hook::flag::register(SIGXFSZ, Arc::default())?;
    work(&stop)
}

/// Checks for cancellation one last time before `path` is created.
pub(super) fn unless_stopped(stop: &AtomicBool, path: &Path) -> Result<(), VolumeError> {
    if stop.load(Ordering::Relaxed) {
        return Err(VolumeError::Cancelled(path.into()));
    }
    Ok(())
}

/// A progress bar, hidden unless standard error is a terminal.
fn progress_bar(size: u64) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::new(size);
    if let Ok(style) =
        ProgressStyle::with_template("{bar:40} {percent:>3}% {binary_bytes_per_sec} {eta} {msg}")
    {
        bar.set_style(style);
    }
    bar
}

/// Runs `step`, passing it a progress callback. The callback updates a progress bar, and returns `Break` once
/// `stop` is set.
pub(super) fn with_progress<T>(
    size: u64,
    stop: &AtomicBool,
    step: impl FnOnce(&mut dyn FnMut(u64) -> ControlFlow<()>) -> T,
) -> T {
    let bar = progress_bar(size);
    let done = step(&mut |at| {
        bar.set_position(at);
        if stop.load(Ordering::Relaxed) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    bar.finish_and_clear();
    done
}

/// Like [`with_progress`], for a `step` with several phases. The progress bar restarts for each phase.
pub(super) fn with_activities<T>(stop: &AtomicBool, step: impl FnOnce(Report<'_>) -> T) -> T {
    let mut shown: Option<ProgressBar> = None;
    let result = step(&mut |Progress { activity, done, total }| {
        let bar = shown.get_or_insert_with(|| progress_bar(total));
        if bar.message() != activity || done < bar.position() {
            bar.reset();
            bar.set_message(activity);
        }
        bar.set_length(total);
        bar.set_position(done);
        if stop.load(Ordering::Relaxed) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    shown.iter().for_each(ProgressBar::finish_and_clear);
    result
}
