//! Decodes text files saved on Windows. Notepad may write a byte order mark, and `>` in PowerShell 5 writes
//! UTF-16.

use std::io::Read;

/// Reads and [`decode`]s `file`. Stops after `limit` bytes, because a device or a pipe reports no length.
///
/// # Errors
/// Fails if `file` cannot be read or decoded, or is longer than `limit`.
pub fn read(file: impl Read, limit: u64) -> Result<String, String> {
    let mut bytes = Vec::new();
    file.take(limit.saturating_add(1)).read_to_end(&mut bytes).map_err(|error| error.to_string())?;
    if bytes.len() as u64 > limit {
        return Err(format!("it exceeds the limit of {limit} bytes"));
    }
    decode(&bytes)
}

/// Decodes UTF-8 or UTF-16, with or without a byte order mark. The result is never reallocated, so wiping it
/// leaves no copy of a decoded secret in memory.
///
/// # Errors
/// Fails on any other encoding, with a message that gives the remedy and quotes nothing from the file.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => Err("it is UTF-32; save it as UTF-8".into()),
        [0xef, 0xbb, 0xbf, rest @ ..] => utf8(rest),
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        // Without a byte order mark, detect UTF-16 by the zero bytes in its first two characters.
        [1..=0x7f, 0, 1..=0x7f, 0, ..] => utf16(bytes, u16::from_le_bytes),
        [0, 1..=0x7f, 0, 1..=0x7f, ..] => utf16(bytes, u16::from_be_bytes),
        _ => utf8(bytes),
    }
}

fn utf8(bytes: &[u8]) -> Result<String, String> {
    str::from_utf8(bytes).map(str::to_owned).map_err(|error| {
        let line = bytes.iter().take(error.valid_up_to()).filter(|byte| **byte == b'\n').count() + 1;
        format!("line {line} is not UTF-8; if the file uses a Windows code page (ANSI), save it as UTF-8")
    })
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, String> {
    let (units, rest) = bytes.as_chunks();
    let chars = || char::decode_utf16(units.iter().copied().map(unit));
    if !rest.is_empty() || chars().any(|c| c.is_err()) {
        return Err("it starts as UTF-16 but is not valid UTF-16; save it as UTF-8".into());
    }
    let mut text = String::with_capacity(3 * units.len());
    text.extend(chars().flatten());
    Ok(text)
}

/// `text` in each encoding that [`decode`] accepts.
#[cfg(test)]
pub(super) fn encodings(text: &str) -> Vec<Vec<u8>> {
    let all = [text.to_owned(), format!("\u{feff}{text}")].map(|text| {
        let utf16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect();
        [text.as_bytes().to_vec(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
    });
    all.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_encodings_are_reported() {
        for (bytes, cause) in [
            (&b"a = 1\n# B\xfcro\n"[..], "line 2 is not UTF-8"),
            (b"\xff\xfe\0\0a\0\0\0", "UTF-32"),
            (b"\xff\xfea\0\n", "not valid UTF-16"),
            (b"\xff\xfe\x00\xd8a\0", "not valid UTF-16"),
        ] {
            assert!(decode(bytes).unwrap_err().contains(cause), "{bytes:?}");
        }
    }

    #[test]
    fn reading_stops_at_the_limit() {
        assert_eq!(read(&b"a = 1"[..], 5).unwrap(), "a = 1");
        let mut long = &b"a = 1234"[..];
        assert_eq!(read(&mut long, 5).unwrap_err(), "it exceeds the limit of 5 bytes");
        assert_eq!(long, b"34");
    }

    proptest::proptest! {
        #![proptest_config(crate::config::seeded::config())]

        #[test]
        fn all_encodings_round_trip(text in r"[ -~\n]{2}(\PC|\r\n){0,40}") {
            for bytes in encodings(&text) {
                assert_eq!(decode(&bytes).as_ref(), Ok(&text));
            }
        }
    }
}
