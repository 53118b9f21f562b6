//! Keeps secrets in arguments out of error messages.

use std::ffi::OsStr;

use clap::builder::TypedValueParser;
use clap::error::{ContextValue, ErrorKind};
use clap::{Arg, Command, Error};
use lunkeep_common::text::{escape, redact_argument};

/// A value parser for arguments that may be URLs. Unlike clap's function parser, it redacts secrets from
/// errors.
#[derive(Clone, Copy, Debug)]
pub(super) struct RedactingParser<T>(pub(super) fn(&str) -> Result<T, String>);

impl<T: Clone + Send + Sync + 'static> TypedValueParser for RedactingParser<T> {
    type Value = T;

    fn parse_ref(&self, command: &Command, argument: Option<&Arg>, value: &OsStr) -> Result<T, Error> {
        let text = value.to_string_lossy();
        (self.0)(&text).map_err(|reason| {
            let shown = shown(&text);
            let argument = argument.map(ToString::to_string).unwrap_or_default();
            let message = format!("invalid value '{shown}' for '{argument}': {reason}\n");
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
