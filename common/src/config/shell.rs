//! Quotes the words of the commands that messages suggest.

/// Quotes a word for a POSIX shell.
#[must_use]
pub fn shell(word: &str) -> String {
    // A NUL is the only cause of an error.
    shlex::Quoter::new().allow_nul(true).quote(word).unwrap_or_default().into_owned()
}
