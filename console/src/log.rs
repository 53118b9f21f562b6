//! The `tracing` log on standard error. Values come from peers and file names, so each event is escaped to
//! one line.

use std::fmt::{self, Debug};
use std::io::{self, IsTerminal as _};

use lunkeep_common::text::{escape, redact};
use tracing::field::Field;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::MakeExt as _;
use tracing_subscriber::fmt::format::{Writer, debug_fn};

use crate::Stream;

/// Logs the events that pass `filter`, with the name of their module if `with_target` is set.
///
/// # Errors
/// Fails if the process already has a logger.
pub fn start(filter: EnvFilter, with_target: bool) -> Result<(), String> {
    tracing_subscriber::fmt()
        .fmt_fields(debug_fn(write_field).delimited(" "))
        .with_env_filter(filter)
        .with_writer(|| Events)
        .with_target(with_target)
        .with_ansi(io::stderr().is_terminal())
        // Do not log the subscriber's own errors: that would bypass the queue, and panic if the write fails.
        .log_internal_errors(false)
        .try_init()
        .map_err(|error| error.to_string())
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

/// The writer for the `tracing` subscriber, which passes one whole event per `write` call.
struct Events;

impl io::Write for Events {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        Stream::Err.send(String::from_utf8_lossy(event).into_owned());
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
