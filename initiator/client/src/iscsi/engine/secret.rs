//! Reads secrets from files.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use lunkeep_common::config::secret::{BINARY_NOTE, UnmarkedUtf16, first_line, text, verbatim};
use lunkeep_common::login::ChapSecret;
use zeroize::Zeroizing;

use crate::limits::SECRET_FILE_LEN_MAX;

/// Why a secret file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    #[error("cannot read the secret file {}: {error}", path.display())]
    Unreadable { path: PathBuf, error: io::Error },
    #[error("the secret file {} is larger than {SECRET_FILE_LEN_MAX} bytes", .0.display())]
    TooLarge(PathBuf),
    #[error("{}: the first line, which is the secret, is empty", .0.display())]
    Empty(PathBuf),
    #[error("{}: {error}", path.display())]
    Encoding { path: PathBuf, error: UnmarkedUtf16 },
}

pub fn chap(path: &Path) -> Result<ChapSecret, String> {
    read_chap(path).map_err(|error| error.to_string())
}

pub fn whole(path: &Path) -> Result<Zeroizing<Vec<u8>>, String> {
    read_whole(path).map_err(|error| error.to_string())
}

/// Reads a CHAP secret: the file's first line, decoded if the file has a byte order mark.
pub fn read_chap(path: &Path) -> Result<ChapSecret, SecretError> {
    let bytes = read(path)?;
    let text = text(&bytes).map_err(|error| SecretError::Encoding { path: path.into(), error })?;
    if text.is_none() {
        tracing::warn!("{}: {BINARY_NOTE}", path.display());
    }
    match first_line(text.as_ref().map_or(&bytes[..], |text| text.as_bytes())) {
        [] => Err(SecretError::Empty(path.into())),
        line => Ok(ChapSecret::new(line)),
    }
}

/// Reads a whole file and strips one trailing line ending. The text encoding is not converted, because nodes
/// of every version must derive the same key from the same file content.
pub fn read_whole(path: &Path) -> Result<Zeroizing<Vec<u8>>, SecretError> {
    let mut bytes = read(path)?;
    let len = verbatim(&bytes).len();
    bytes.truncate(len);
    Ok(bytes)
}

fn read(path: &Path) -> Result<Zeroizing<Vec<u8>>, SecretError> {
    let unreadable = |error| SecretError::Unreadable { path: path.into(), error };
    let file = File::open(path).map_err(unreadable)?;
    // Preallocate, so that growing the vector leaves no copy of the secret behind.
    let mut bytes = Zeroizing::new(Vec::with_capacity(SECRET_FILE_LEN_MAX + 1));
    file.take(SECRET_FILE_LEN_MAX as u64 + 1).read_to_end(&mut bytes).map_err(unreadable)?;
    if bytes.len() > SECRET_FILE_LEN_MAX {
        return Err(SecretError::TooLarge(path.into()));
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
            assert_eq!(read_whole(&path).unwrap().as_slice(), all);
            assert!(read_chap(&path).unwrap() == ChapSecret::new(first));
        }
        std::fs::write(&path, "\u{feff}secret\r\n").unwrap();
        assert!(read_chap(&path).unwrap() == ChapSecret::new("secret"));
        assert_eq!(read_whole(&path).unwrap().as_slice(), "\u{feff}secret".as_bytes());
        std::fs::write(&path, "\nsecret").unwrap();
        assert!(read_chap(&path).err().unwrap().to_string().contains("is empty"));
        std::fs::write(&path, vec![b'x'; SECRET_FILE_LEN_MAX + 1]).unwrap();
        assert!(read_whole(&path).unwrap_err().to_string().contains("is larger than"));
        assert!(
            read_chap(&folder.path().join("none")).err().unwrap().to_string().contains("none: No such file")
        );
    }
}
