//! Decodes text files saved on Windows. Notepad may write a byte order mark, and `>` in PowerShell 5 writes
//! UTF-16.

use std::io::{self, Read};

use encoding_rs::UTF_8;

/// Why a file is not text. No message quotes the file.
#[derive(Debug, thiserror::Error)]
pub enum TextError {
    /// The file cannot be read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file has more than this number of bytes.
    #[error("it exceeds the limit of {0} bytes")]
    TooLong(u64),
    /// The file has a NUL character.
    #[error("it is not a text file, or it is UTF-32 or UTF-16 without a byte order mark; save it as UTF-8")]
    Nul,
    /// The bytes of a line are not valid in the file's encoding.
    #[error("line {line} is not {encoding}; if the file uses a Windows code page (ANSI), save it as UTF-8")]
    Malformed {
        /// The line's number.
        line: usize,
        /// The encoding's name.
        encoding: &'static str,
    },
}

/// Reads and [`decode`]s `file`, which may have at most `limit` bytes.
pub fn read(file: impl Read, limit: u64) -> Result<String, TextError> {
    decode(&read_bytes(file, limit)?)
}

/// Reads `file`. Stops after `limit` bytes, because a device or a pipe reports no length.
pub fn read_bytes(file: impl Read, limit: u64) -> Result<Vec<u8>, TextError> {
    let mut bytes = Vec::new();
    file.take(limit.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit { Err(TextError::TooLong(limit)) } else { Ok(bytes) }
}

/// Decodes UTF-8, or the encoding that a byte order mark names. Malformed bytes become U+FFFD.
pub fn decode_lossy(bytes: &[u8]) -> Result<String, TextError> {
    let (text, ..) = UTF_8.decode(bytes);
    if text.contains('\0') { Err(TextError::Nul) } else { Ok(text.into_owned()) }
}

/// Like [`decode_lossy`], but refuses malformed bytes.
pub fn decode(bytes: &[u8]) -> Result<String, TextError> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    if text.contains('\0') {
        return Err(TextError::Nul);
    }
    if is_malformed {
        let valid = text.chars().take_while(|c| *c != char::REPLACEMENT_CHARACTER);
        let line = 1 + valid.filter(|c| *c == '\n').count();
        return Err(TextError::Malformed { line, encoding: encoding.name() });
    }
    Ok(text.into_owned())
}

/// `text` in each encoding that [`decode`] accepts.
#[cfg(test)]
pub(super) fn encodings(text: &str) -> Vec<Vec<u8>> {
    let marked = format!("\u{feff}{text}");
    let utf16 = |unit: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(unit).collect();
    vec![text.into(), marked.clone().into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_encodings_are_reported() {
        for (bytes, cause) in [
            (&b"a = 1\n# B\xfcro\n"[..], "line 2 is not UTF-8"),
            (b"\xff\xfe\0\0a\0\0\0", "UTF-32"),
            (b"a\0=\0\xfc\0", "UTF-16 without a byte order mark"),
            (b"\0a\0=", "UTF-16 without a byte order mark"),
            (b"\xff\xfea\0\n", "line 1 is not UTF-16LE"),
            (b"\xff\xfe\n\0\x00\xd8a\0", "line 2 is not UTF-16LE"),
        ] {
            assert!(decode(bytes).unwrap_err().to_string().contains(cause), "{bytes:?}");
        }
    }

    #[test]
    fn reading_stops_at_the_limit() {
        assert_eq!(read(&b"a = 1"[..], 5).unwrap(), "a = 1");
        let mut long = &b"a = 1234"[..];
        assert_eq!(read(&mut long, 5).unwrap_err().to_string(), "it exceeds the limit of 5 bytes");
        assert_eq!(long, b"34");
    }

    proptest::proptest! {
        #![proptest_config(crate::config::seeded::config())]

        #[test]
        fn all_encodings_round_trip(text in r"[ -~\n]{2}(\PC|\r\n){0,40}") {
            for bytes in encodings(&text) {
                assert_eq!(decode(&bytes).unwrap(), text);
            }
        }
    }
}
