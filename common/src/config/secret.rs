//! Parses the contents of secret files, which are text or binary.

use zeroize::Zeroizing;

/// A secret file that is probably meant as text, but that would be taken for a binary secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it looks like UTF-16 without a byte order mark; save it as UTF-8")]
pub struct UnmarkedUtf16;

/// Decodes a text file and strips trailing newlines and blank lines. Returns `None` for a binary file.
///
/// # Errors
/// Fails if the file starts like UTF-16 and has no byte order mark.
pub fn text(content: &[u8]) -> Result<Option<Zeroizing<String>>, UnmarkedUtf16> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(content);
    let mut text = Zeroizing::new(text.into_owned());
    // Trailing spaces on the last non-blank line are part of the secret.
    let end = text.trim_end().len();
    let line_end = text[end..].find(['\r', '\n']).map_or(text.len(), |at| end + at);
    text.truncate(line_end);
    if !is_malformed && !text.contains(|c: char| c.is_control() && !c.is_ascii_whitespace()) {
        return Ok(Some(text));
    }
    match content {
        [b' '..=b'~', 0, b' '..=b'~', 0, ..] | [0, b' '..=b'~', 0, b' '..=b'~', ..] => Err(UnmarkedUtf16),
        _ => Ok(None),
    }
}

/// The warning for a secret that is not [`text`].
pub const BINARY_NOTE: &str = "this is not text in UTF-8 or UTF-16, so its raw bytes are the secret";

/// Returns the file's bytes with at most one trailing newline removed, so that files written with `echo` and
/// with `printf` give the same secret.
#[must_use]
pub fn verbatim(content: &[u8]) -> &[u8] {
    content.strip_suffix(b"\r\n").or_else(|| content.strip_suffix(b"\n")).unwrap_or(content)
}

/// The first line, without its line end.
#[must_use]
pub fn first_line(content: &[u8]) -> &[u8] {
    let line = content.split(|byte| *byte == b'\n').next().unwrap_or_default();
    line.strip_suffix(b"\r").unwrap_or(line)
}

/// Describes a likely mistake in a text secret, such as quotes or stray spaces.
#[must_use]
pub fn surprise(text: &str) -> Option<&'static str> {
    let is_quoted = |quote| text.len() > 1 && text.starts_with(quote) && text.ends_with(quote);
    if text.contains('\n') {
        Some("has several lines, all of which are part of the secret")
    } else if text.trim() != text {
        // This mistake is easy to make: `echo secret > file` in cmd.exe writes a trailing space.
        Some("starts or ends with a space, which is part of the secret")
    } else if is_quoted('"') || is_quoted('\'') {
        Some("is in quotes, which are part of the secret")
    } else if !text.is_ascii() {
        Some("has characters outside ASCII, whose bytes in UTF-8 are the secret")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::encoding;

    #[test]
    fn binary_secrets_are_not_decoded_as_text() {
        for content in [
            &b"\x00\xff\x01 binary"[..],
            b"\x01\x02\x03\n\n",
            b"B\xfcro in Latin-1\n",
            b"\xef\xbb\xbf\x84\x99\x56",
            b"\xff\xfe\x12\x84\x99\x56\x31",
            b"\xff\xfe\x12\xd8\x99\x56",
            b"\xfe\xff\x00\x01\x99\x56",
        ] {
            assert_eq!(text(content), Ok(None), "{content:?}");
        }
        assert_eq!((verbatim(b"a\n\n"), verbatim(b"a\r\n")), (&b"a\n"[..], &b"a"[..]));
        assert_eq!(first_line(b"a\r\nb"), b"a");
    }

    #[test]
    fn utf16_without_a_byte_order_mark_is_refused() {
        assert_eq!(text(b"s\0e\0c\0\n\0"), Err(UnmarkedUtf16));
        assert_eq!(text(b"\0s\0e\0c\0\n"), Err(UnmarkedUtf16));
    }

    #[test]
    fn extra_lines_spaces_and_quotes_in_secret_are_reported() {
        for (text, word) in [("a\nb", "lines"), ("a ", "space"), ("\"a\"", "quotes"), ("\u{8412}", "ASCII")] {
            assert!(surprise(text).unwrap().contains(word));
        }
        assert_eq!(surprise("a \"b\""), None);
    }

    proptest::proptest! {
        #![proptest_config(crate::config::seeded::config())]

        #[test]
        fn text_secrets_round_trip(secret in "[!-~]{2}[ -~äß€]{0,6}[ -~]{0,8}", end in "((\r?\n) ?){0,3}") {
            for content in encoding::encodings(&format!("{secret}{end}")) {
                assert_eq!(*text(&content).unwrap().unwrap(), secret);
            }
        }
    }
}
