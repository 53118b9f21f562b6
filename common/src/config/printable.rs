//! Makes file names and text from peers safe to print.
//!
//! The escapes are those of JSON, so escaping a JSON document does not change its values. Escaping twice
//! changes nothing.

use std::fmt::{Display, Write as _};

/// `text` as one line that cannot control a terminal: control characters and bidirectional overrides become
/// `\n`, `\u001b` and so on.
pub fn escape(text: impl Display) -> String {
    escape_except(&text.to_string(), &[])
}

/// Like [`escape`], but keeps newlines and tabs. For formatted text whose untrusted parts are already
/// escaped.
pub fn escape_lines(text: impl Display) -> String {
    escape_except(&text.to_string(), &['\n', '\t'])
}

fn escape_except(text: &str, kept: &[char]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            _ if kept.contains(&c) || !is_unprintable(c) => escaped.push(c),
            '\n' => escaped.push_str("\\n"),
            '\r' => escaped.push_str("\\r"),
            '\t' => escaped.push_str("\\t"),
            _ => drop(write!(escaped, "\\u{:04x}", u32::from(c))),
        }
    }
    escaped
}

/// C0, DEL, C1, the line and paragraph separators, and Unicode's `Bidi_Control` characters (UAX #9 §2).
pub(crate) fn is_unprintable(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_control_and_bidi_characters() {
        let text = "é\\日\u{1b}[2J\r\n\t\0\u{7f}\u{9b}\u{202e}\u{2066}\u{2028}";
        assert_eq!(escape(text), r"é\日\u001b[2J\r\n\t\u0000\u007f\u009b\u202e\u2066\u2028");
        assert_eq!(escape(escape(text)), escape(text));
        assert_eq!(escape_lines("a\r\n\tb\u{1b}"), "a\\r\n\tb\\u001b");
    }
}
