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

/// Makes the directives of `filter` for the modules of `program` also apply in its internal crates, so that
/// `lunkeep_target::iscsi=debug` works whichever crate has `iscsi`.
#[doc(hidden)]
#[must_use]
pub fn include_crates(filter: &str, program: &str, crates: &[&str]) -> String {
    let mut extended = filter.to_owned();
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

#[test]
fn module_directives_reach_internal_crates() {
    let extend = |filter| include_crates(filter, "a", &["x", "y"]);
    assert_eq!(extend("warn,a::m=debug"), "warn,a::m=debug,a_x::m=debug,a_y::m=debug");
    // A directive matches every name that begins with it, so this one needs no help.
    assert_eq!(extend("a=debug,ab::m=off"), "a=debug,ab::m=off");
}
