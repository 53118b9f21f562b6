//! Arguments that may hold a secret: an error must not repeat it.

use std::ffi::OsStr;

use clap::builder::TypedValueParser;
use clap::error::{ContextValue, ErrorKind};
use clap::{Arg, Command, Error};
use lunkeep_common::text::{escape, redact_argument};

/// Reads a URL, or what may be one. In place of clap's own use of a function, whose errors repeat the whole argument.
#[derive(Clone, Copy, Debug)]
pub(super) struct Secretive<T>(pub(super) fn(&str) -> Result<T, String>);

impl<T: Clone + Send + Sync + 'static> TypedValueParser for Secretive<T> {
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

/// What clap says by itself, without secrets: it repeats arguments that it has no place for, or that are no portal.
pub(super) fn without_secrets(mut error: Error) -> Error {
    let told: Vec<_> = error.context().map(|(kind, value)| (kind, value.clone())).collect();
    for (kind, value) in told {
        if let ContextValue::String(text) = value {
            error.insert(kind, ContextValue::String(shown(&text)));
        }
    }
    error
}

/// An argument up to the secret that it may have.
fn shown(text: &str) -> String {
    escape(redact_argument(text))
}
