//! Reads secrets from files.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use lunkeep_common::config::secret::{first_line, typed, verbatim};
use lunkeep_common::login::ChapSecret;
use zeroize::Zeroizing;

use crate::limits::SECRET_FILE_LEN_MAX;

/// Reads a CHAP secret: the file's first line, decoded if the file is UTF-16 or has a byte order mark.
///
/// # Errors
/// Fails if the file is unreadable or too large, or its first line is empty. The message names the file.
pub fn chap(path: &Path) -> Result<ChapSecret, String> {
    let bytes = read(path)?;
    let text = typed(&bytes);
    match first_line(text.as_ref().map_or(&bytes[..], |text| text.as_bytes())) {
        [] => Err(format!("{}: the first line, which is the secret, is empty", path.display())),
        line => Ok(ChapSecret::new(line).or_verbatim(first_line(&bytes))),
    }
}

/// Reads a whole file and strips one trailing line ending. The text encoding is not converted, because nodes
/// of every version must derive the same key from the same file content.
///
/// # Errors
/// Fails if the file is unreadable or too large. The message names the file.
pub fn whole(path: &Path) -> Result<Zeroizing<Vec<u8>>, String> {
    let mut bytes = read(path)?;
    let len = verbatim(&bytes).len();
    bytes.truncate(len);
    Ok(bytes)
}

fn read(path: &Path) -> Result<Zeroizing<Vec<u8>>, String> {
    let name = path.display();
    let unreadable = |error| format!("cannot read the secret file {name}: {error}");
    let file = File::open(path).map_err(unreadable)?;
    // Preallocate, so that growing the vector leaves no copy of the secret behind.
    let mut bytes = Zeroizing::new(Vec::with_capacity(SECRET_FILE_LEN_MAX + 1));
    file.take(SECRET_FILE_LEN_MAX as u64 + 1).read_to_end(&mut bytes).map_err(unreadable)?;
    if bytes.len() > SECRET_FILE_LEN_MAX {
        return Err(format!("the secret file {name} is larger than {SECRET_FILE_LEN_MAX} bytes"));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_a_secret_file_strips_only_one_line_ending() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("secret");
        for (content, all, first) in [
            (&b"secret"[..], &b"secret"[..], &b"secret"[..]),
            (b"secret\n", b"secret", b"secret"),
            (b"secret\r\n", b"secret", b"secret"),
            (b"secret\n\n", b"secret\n", b"secret"),
            (b"secret\nnote\n", b"secret\nnote", b"secret"),
            (b"\x00\xff\x01 binary", b"\x00\xff\x01 binary", b"\x00\xff\x01 binary"),
        ] {
            std::fs::write(&path, content).unwrap();
            assert_eq!(whole(&path).unwrap().as_slice(), all);
            assert!(chap(&path).unwrap() == ChapSecret::new(first));
        }
        std::fs::write(&path, "\u{feff}secret\r\n").unwrap();
        assert!(chap(&path).unwrap() == ChapSecret::new("secret").or_verbatim("\u{feff}secret".as_bytes()));
        assert_eq!(whole(&path).unwrap().as_slice(), "\u{feff}secret".as_bytes());
        std::fs::write(&path, "\nsecret").unwrap();
        assert!(chap(&path).err().unwrap().contains("is empty"));
        std::fs::write(&path, vec![b'x'; SECRET_FILE_LEN_MAX + 1]).unwrap();
        assert!(whole(&path).unwrap_err().contains("is larger than"));
        assert!(chap(&folder.path().join("none")).err().unwrap().contains("none: No such file"));
    }
}
