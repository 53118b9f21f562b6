//! The `tracing` log on standard error. Values come from peers and file names, so each event is escaped to
//! one line.
//!
//! Warnings and errors that repeat are limited. Audit records have the level INFO, which is never limited.

use std::fmt::{self, Debug};
use std::io::{self, IsTerminal as _};
use std::time::Instant;

use lunkeep_common::text::{escape, redact};
use parking_lot::Mutex;
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::{Level, Metadata};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::MakeExt as _;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::{Writer, debug_fn};
use tracing_subscriber::util::{SubscriberInitExt as _, TryInitError};

use crate::Stream;
use crate::repeats::Repeats;

/// Completes a user's `filter`. Directives for the modules of `program` also apply in its internal crates, so
/// that `lunkeep_target::iscsi=debug` works whichever crate has `iscsi`. A mistyped level, which `EnvFilter`
/// would take for the name of the only module to log, is reported and hides no warnings.
#[must_use]
pub fn complete_filter(filter: &str, program: &str, crates: &[&str]) -> String {
    let mut extended = filter.to_owned();
    let is_word = filter.chars().all(char::is_alphanumeric) && !filter.starts_with("lunkeep");
    if is_word && filter.parse::<LevelFilter>().is_err() {
        crate::stderr(&format!(
            "warning: {filter:?} is no log level; write error, warn, info, debug or trace"
        ));
        extended.push_str(",warn");
    }
    for directive in filter.split(',') {
        if let Some(module) = directive.strip_prefix(program).filter(|rest| rest.starts_with("::")) {
            extended.extend(crates.iter().map(|name| format!(",{program}_{name}{module}")));
        }
    }
    extended
}

/// Logs the events that pass `filter`, with the name of their module if `with_target` is set.
///
/// # Errors
/// Fails if the process already has a logger.
pub fn start(filter: EnvFilter, with_target: bool) -> Result<(), TryInitError> {
    tracing_subscriber::fmt()
        .fmt_fields(debug_fn(write_field).delimited(" "))
        .with_env_filter(filter)
        .with_writer(Log::default())
        .with_target(with_target)
        .with_ansi(io::stderr().is_terminal())
        // Do not log the subscriber's own errors: that would bypass the queue, and panic if the write fails.
        .log_internal_errors(false)
        .finish()
        .try_init()
}

fn write_field(writer: &mut Writer<'_>, field: &Field, value: &dyn Debug) -> fmt::Result {
    if field.name() != "message" {
        write!(writer, "{field}=")?;
    }
    let text = redact(&escape(format_args!("{value:?}")));
    // Quote the initiator name, because the peer chooses it and could use it to forge log fields.
    if field.name() == "initiator" && text.contains([' ', '"', '=', '\\']) {
        return write!(writer, "{text:?}");
    }
    writer.write_str(&text)
}

#[derive(Default)]
struct Log(Mutex<Repeats>);

impl Log {
    fn writer(&self, level: Level) -> Events<'_> {
        Events { repeats: matches!(level, Level::WARN | Level::ERROR).then_some(&self.0) }
    }
}

impl<'a> MakeWriter<'a> for Log {
    type Writer = Events<'a>;

    fn make_writer(&'a self) -> Events<'a> {
        Events { repeats: None }
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> Events<'a> {
        self.writer(*event.level())
    }
}

/// The writer for the `tracing` subscriber, which passes one whole event per `write` call.
struct Events<'a> {
    /// `None` if the event is not limited.
    repeats: Option<&'a Mutex<Repeats>>,
}

impl Events<'_> {
    /// The text to write for `line`, unless the line has appeared too often.
    fn admit(&self, line: &str, now: Instant) -> Option<String> {
        let Some(repeats) = self.repeats else { return Some(line.into()) };
        let (_timestamp, text) = line.split_once(' ').unwrap_or(("", line));
        let left_out = repeats.lock().admit(text, now)?;
        Some(if left_out == 0 { line.into() } else { format!("{} repeats={left_out}\n", line.trim_end()) })
    }
}

impl io::Write for Events<'_> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        if let Some(line) = self.admit(&String::from_utf8_lossy(event), Instant::now()) {
            Stream::Err.send(line);
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn only_warnings_and_errors_are_limited() {
    let start = Instant::now();
    let later = start + std::time::Duration::from_secs(60);
    for (level, lines, next) in [
        (Level::ERROR, 10, "100 text repeats=90\n"),
        (Level::WARN, 10, "100 text repeats=90\n"),
        (Level::INFO, 100, "100 text\n"),
    ] {
        let log = Log::default();
        let admit = |timestamp, now| log.writer(level).admit(&format!("{timestamp} text\n"), now);
        assert_eq!((0..100).filter_map(|timestamp| admit(timestamp, start)).count(), lines, "{level}");
        assert_eq!(admit(100, later).unwrap(), next);
    }
}

#[test]
fn module_directives_reach_internal_crates() {
    let extend = |filter| complete_filter(filter, "a", &["x", "y"]);
    assert_eq!(extend("warn,a::m=debug"), "warn,a::m=debug,a_x::m=debug,a_y::m=debug");
    // A directive matches every name that begins with it, so this one needs no help.
    assert_eq!(extend("a=debug,ab::m=off"), "a=debug,ab::m=off");
}

#[test]
fn mistyped_level_keeps_warnings() {
    assert_eq!(complete_filter("warning", "a", &[]), "warning,warn");
    for correct in ["", "off", "ERROR", "3", "lunkeep", "lunkeep_target"] {
        assert_eq!(complete_filter(correct, "a", &[]), correct);
    }
}
