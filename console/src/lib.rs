//! Standard output, standard error, the log, the metrics format and the output files of both Lunkeep programs.
//!
//! This crate is internal: any release may change it.
//!
//! A one-shot command writes directly and blocks if the reader of its output is slow. A service calls
//! [`detach`]; from then on its output goes through bounded queues, so that a stalled pipe, terminal or file
//! cannot block the service.
//!
//! Every function that prints escapes control characters. The functions that write to standard error also redact the
//! secrets of iSCSI URLs.

#![forbid(unsafe_code)]

pub mod log;
pub mod metrics;

mod queue;
mod repeats;

use std::io::{self, Write};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::error::ContextValue;
use lunkeep_common::text::{escape, escape_lines, redact};

pub use queue::{Queue, Sink};

/// The commit that the programs were built from, if it is known.
pub const COMMIT: Option<&str> =
    if env!("BUILD_COMMIT").is_empty() { None } else { Some(env!("BUILD_COMMIT")) };

/// What `--version` prints after the program's name: `VERSION` or `VERSION (COMMIT)`.
pub const LONG_VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), env!("BUILD_SUFFIX"));

/// Queue capacity of each stream, in bytes.
const CAPACITY: usize = 1 << 20;

/// How long a caller waits for its message to be written. Waiting preserves the order of standard output,
/// standard error and the output of child processes.
const ORDERING_WAIT: Duration = Duration::from_millis(50);

/// The delay before retrying a write that would block, which can happen if the parent process made the stream
/// non-blocking.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

static DETACHED: AtomicBool = AtomicBool::new(false);
static STDOUT_FAILED: AtomicBool = AtomicBool::new(false);
static STDOUT: LazyLock<Queue<Stream>> = LazyLock::new(|| Queue::new(Stream::Out, CAPACITY));
static STDERR: LazyLock<Queue<Stream>> = LazyLock::new(|| Queue::new(Stream::Err, CAPACITY));

/// A guard that flushes the queued standard output and standard error when dropped. It does not wait for a
/// stream that has stalled.
#[derive(Debug)]
#[must_use]
pub struct Detached(());

impl Drop for Detached {
    fn drop(&mut self) {
        STDOUT.flush();
        STDERR.flush();
    }
}

/// Makes all further output non-blocking, panic messages included. Keep the returned guard until the process
/// ends.
pub fn detach() -> Detached {
    DETACHED.store(true, Ordering::Relaxed);
    std::panic::set_hook(Box::new(|panic| {
        let backtrace = std::backtrace::Backtrace::capture();
        let thread = std::thread::current();
        stderr(&format!("thread '{}' {panic}", thread.name().unwrap_or("<unnamed>")));
        if backtrace.status() == std::backtrace::BacktraceStatus::Captured {
            stderr(&backtrace.to_string());
        }
    }));
    Detached(())
}

/// The number of log lines and other messages dropped from standard error.
#[must_use]
pub fn dropped_lines() -> u64 {
    STDERR.dropped()
}

/// Whether standard output failed for a reason other than a closed pipe.
#[must_use]
pub fn stdout_failed() -> bool {
    STDOUT_FAILED.load(Ordering::Relaxed)
}

/// Prints `text` and a newline to standard output. Newlines within `text` are kept.
pub fn stdout(text: &str) {
    Stream::Out.print(format!("{}\n", escape_lines(text)));
}

/// Prints `text` and a newline to standard error. Newlines within `text` are kept.
pub fn stderr(text: &str) {
    Stream::Err.print(format!("{}\n", escape_lines(redact(text))));
}

/// Like [`stdout`], but first clears the screen if it is a terminal.
pub fn screen(text: &str) {
    // Move the cursor to the top left and erase the display (ECMA-48 §8.3.21, §8.3.39).
    let clear = if io::IsTerminal::is_terminal(&io::stdout()) { "\u{1b}[H\u{1b}[2J" } else { "" };
    Stream::Out.print(format!("{clear}{}\n", escape_lines(text)));
}

/// Prints help, the version or a command line error. Arguments quoted in an error are escaped, and their URL
/// secrets are redacted.
pub fn usage(mut error: clap::Error) {
    let arguments: Vec<String> = std::env::args_os().map(|word| word.to_string_lossy().into()).collect();
    let is_plain = |word: &String| escape(word) == *word && redact(word) == *word;
    if !error.use_stderr() || arguments.iter().all(is_plain) {
        return drop(error.print());
    }
    let context: Vec<_> = error.context().map(|(kind, value)| (kind, value.clone())).collect();
    for (kind, value) in context {
        if let ContextValue::String(text) = value {
            error.insert(kind, ContextValue::String(escape(&text)));
        }
    }
    // Escape the command line arguments in the final message too. A value parser may quote an argument in its
    // own error text, which the loop above does not escape.
    let quoted = arguments.iter().filter(|word| !word.trim().is_empty());
    stderr(quoted.fold(error.to_string(), |text, word| text.replace(word, &escape(word))).trim_end());
}

#[derive(Clone, Copy, Debug)]
enum Stream {
    Out,
    Err,
}

impl Stream {
    fn send(mut self, text: String) {
        let size = text.len();
        match self {
            _ if !DETACHED.load(Ordering::Relaxed) => drop(self.write(text)),
            Self::Out => STDOUT.push(text, size),
            Self::Err => STDERR.push(text, size),
        }
    }

    fn print(self, text: String) {
        self.send(text);
        match self {
            Self::Out => STDOUT.settle(ORDERING_WAIT),
            Self::Err => STDERR.settle(ORDERING_WAIT),
        }
    }
}

impl Sink for Stream {
    type Item = String;

    fn write(&mut self, text: String) -> bool {
        if matches!(self, Self::Err) {
            return write_all(&mut io::stderr().lock(), text.as_bytes()).is_ok();
        }
        let written = write_all(&mut io::stdout().lock(), text.as_bytes());
        if let Err(error) = written
            && error.kind() != io::ErrorKind::BrokenPipe
            && !STDOUT_FAILED.swap(true, Ordering::Relaxed)
        {
            stderr(&format!("error: standard output: {error}"));
        }
        true
    }

    fn report_dropped(&mut self, count: u64) -> bool {
        if matches!(self, Self::Err) {
            return self
                .write(format!("warning: {count} log lines were dropped: standard error was blocked\n"));
        }
        // Warn on standard error, because standard output may be JSON.
        STDOUT_FAILED.store(true, Ordering::Relaxed);
        stderr(&format!("warning: {count} lines were dropped: standard output was blocked"));
        true
    }
}

fn write_all(stream: &mut impl Write, mut bytes: &[u8]) -> io::Result<()> {
    loop {
        let step = if bytes.is_empty() { stream.flush().map(|()| 0) } else { stream.write(bytes) };
        match step {
            Ok(0) if bytes.is_empty() => return Ok(()),
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(len) => bytes = &bytes[len..],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => std::thread::sleep(RETRY_PAUSE),
            Err(error) => return Err(error),
        }
    }
}
