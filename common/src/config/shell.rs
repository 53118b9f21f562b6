//! Quotes the words of the commands that messages suggest.

use std::fmt::Write as _;

use super::printable::escape;

/// Quotes a word for a POSIX shell.
#[must_use]
pub fn shell(word: &str) -> String {
    if escape(word) == word {
        // A NUL is the only cause of an error.
        return shlex::try_quote(word).unwrap_or_default().into_owned();
    }
    // A message shows control characters as escapes, which the shell would take literally.
    let mut format = String::new();
    for byte in word.bytes() {
        if byte.is_ascii_alphanumeric() || b"/._".contains(&byte) {
            format.push(byte.into());
        } else {
            let _ = write!(format, "\\{byte:03o}");
        }
    }
    format!("\"$(printf '{format}')\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_survive_in_a_printed_word() {
        assert_eq!(shell("a b"), "'a b'");
        assert_eq!(shell("/a\n%.raw"), r#""$(printf '/a\012\045.raw')""#);
    }
}
