//! Errors from opening and creating images. Each names the format, the offending field or option and the
//! problem, and may suggest a remedy.

use std::borrow::Cow;
use std::fmt;
use std::io;

use super::Format;

/// The category of an [`OpenError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenErrorKind {
    /// An I/O error occurred.
    Io,
    /// The content is of no known format.
    NotRecognised,
    /// The image appears valid, but uses an unsupported feature.
    Unsupported,
    /// The file breaks the rules of its format.
    Damaged,
    /// Another file, the parent of a differencing disk, is needed.
    ParentNeeded,
    /// The file can be read, but not written in its present state.
    NotWritable,
}

/// An image could not be opened.
#[derive(Debug)]
pub struct OpenError {
    kind: OpenErrorKind,
    format: Option<Format>,
    field: Cow<'static, str>,
    detail: Cow<'static, str>,
    advice: Cow<'static, str>,
    source: Option<io::Error>,
}

impl OpenError {
    /// Creates an error about the file's `field`. `detail` gives its value and what is wrong with it.
    #[must_use]
    pub fn new(
        kind: OpenErrorKind,
        format: Option<Format>,
        field: impl Into<Cow<'static, str>>,
        detail: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self {
            kind,
            format,
            field: field.into(),
            detail: detail.into(),
            advice: Cow::Borrowed(""),
            source: None,
        }
    }

    /// The file breaks a rule of `format` in `field`.
    #[must_use]
    pub fn damaged(
        format: Format,
        field: impl Into<Cow<'static, str>>,
        detail: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self::new(OpenErrorKind::Damaged, Some(format), field, detail)
    }

    /// `field` requires an unsupported feature of `format`.
    #[must_use]
    pub fn unsupported(
        format: Format,
        field: impl Into<Cow<'static, str>>,
        detail: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self::new(OpenErrorKind::Unsupported, Some(format), field, detail)
    }

    /// An I/O error occurred while reading or writing `field`.
    #[must_use]
    pub fn io(format: Format, field: impl Into<Cow<'static, str>>, source: io::Error) -> Self {
        let mut error = Self::new(OpenErrorKind::Io, Some(format), field, source.to_string());
        error.source = Some(source);
        error
    }

    /// Adds a suggested remedy.
    #[must_use]
    pub fn advise(mut self, advice: impl Into<Cow<'static, str>>) -> Self {
        self.advice = advice.into();
        self
    }

    /// Appends a further remedy.
    #[doc(hidden)]
    pub fn advise_also(self, advice: &str) -> Self {
        let both = format!("{}; {advice}", self.advice);
        self.advise(both)
    }

    /// The error's category.
    #[must_use]
    pub fn kind(&self) -> OpenErrorKind {
        self.kind
    }

    /// The detected or requested format, if known.
    #[must_use]
    pub fn format(&self) -> Option<Format> {
        self.format
    }

    /// The part of the file that is at fault.
    #[must_use]
    pub fn field(&self) -> &str {
        &self.field
    }

    /// The message without its advice.
    #[doc(hidden)]
    pub fn cause(&self) -> String {
        match self.format {
            Some(format) => format!("{format} {}: {}", self.field, self.detail),
            None => format!("{}: {}", self.field, self.detail),
        }
    }

    /// The suggested remedy, which may be empty.
    #[doc(hidden)]
    pub fn advice(&self) -> &str {
        &self.advice
    }
}

impl fmt::Display for OpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.cause())?;
        if !self.advice.is_empty() {
            write!(f, "; {}", self.advice)?;
        }
        Ok(())
    }
}

impl std::error::Error for OpenError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.source.as_ref().map(|e| e as _)
    }
}

/// An image could not be created.
#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    /// The format does not allow this value of an option.
    #[error("{format} cannot be created with {option} {value}: {rule}")]
    Option {
        /// The requested format.
        format: Format,
        /// The option as a user writes it, such as `block size`.
        option: &'static str,
        /// The value that was given.
        value: String,
        /// What the format allows.
        rule: &'static str,
    },
    /// Writing the file failed.
    #[error("cannot write the new image: {0}")]
    Io(#[from] io::Error),
}

impl CreateError {
    /// Creates the error for a `value` of `option` that `format` does not allow. `rule` describes the allowed
    /// values.
    #[must_use]
    pub fn option(format: Format, option: &'static str, value: impl ToString, rule: &'static str) -> Self {
        Self::Option { format, option, value: value.to_string(), rule }
    }
}
