//! Parsers of values that several commands take. Keeps secrets in arguments out of error messages.

use std::ffi::OsStr;
use std::fmt::Display;
use std::time::Duration;

use clap::builder::TypedValueParser;
use clap::error::{ContextValue, ErrorKind};
use clap::{Arg, Command, Error};
use lunkeep_common::scsi::Lun;
use lunkeep_common::text::{escape, redact_argument, url};

#[derive(Debug, thiserror::Error)]
pub(super) enum UrlArgumentError {
    #[error("the variable is not set to a URL")]
    Unset,
    #[error(transparent)]
    Invalid(#[from] url::UrlError),
}

/// Parses a URL, or `env:NAME` for the URL in that variable, which keeps its password out of process lists.
pub(super) fn url(text: &str) -> Result<url::Url, UrlArgumentError> {
    let Some(name) = text.strip_prefix("env:") else { return Ok(url::parse(text)?) };
    Ok(url::parse(&std::env::var(name).map_err(|_| UrlArgumentError::Unset)?)?)
}

pub(super) fn lun(text: &str) -> Result<Lun, &'static str> {
    url::lun(text).ok_or("not a number from 0 to 65535")
}

/// Parses a number of seconds, which may have a fraction.
pub(super) fn seconds(text: &str) -> Option<Duration> {
    Duration::try_from_secs_f64(text.parse().ok()?).ok()
}

/// A value parser for arguments that may be URLs. Unlike clap's function parser, it redacts secrets from
/// errors.
#[derive(Clone, Copy, Debug)]
pub(super) struct RedactingParser<F>(pub(super) F);

impl<F, T, E> TypedValueParser for RedactingParser<F>
where
    F: Fn(&str) -> Result<T, E> + Clone + Send + Sync + 'static,
    T: Clone + Send + Sync + 'static,
    E: Display,
{
    type Value = T;

    fn parse_ref(&self, command: &Command, argument: Option<&Arg>, value: &OsStr) -> Result<T, Error> {
        let text = value.to_string_lossy();
        (self.0)(&text).map_err(|reason| {
            let shown = shown(&text);
            let argument = argument.map(ToString::to_string).unwrap_or_default();
            // Standard error hides everything from a secret to the last `@` of its line, and the reason may have one.
            let separator = if shown.ends_with("...") { '\n' } else { ' ' };
            let message = format!("invalid value '{shown}' for '{argument}':{separator}{reason}\n");
            Error::raw(ErrorKind::ValueValidation, message).with_cmd(command)
        })
    }
}

/// Redacts secrets from clap's own errors, which quote unexpected or invalid arguments.
pub(super) fn without_secrets(mut error: Error) -> Error {
    let context: Vec<_> = error.context().map(|(kind, value)| (kind, value.clone())).collect();
    for (kind, value) in context {
        if let ContextValue::String(text) = value {
            error.insert(kind, ContextValue::String(shown(&text)));
        }
    }
    error
}

/// Redacts and escapes an argument for display.
fn shown(text: &str) -> String {
    escape(redact_argument(text))
}
