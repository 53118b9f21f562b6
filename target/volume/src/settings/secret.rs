//! Secrets from files and environment variables.

use std::io::{self, Read};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt};
use std::path::Path;

use lunkeep_common::config::exposure::{self, Ids};
use lunkeep_common::config::secret;
use rustix::process::{getegid, geteuid};
use zeroize::Zeroizing;

use super::error::SettingError;
use super::paths::absolute;
use super::spec::{Origin, Secret};
use crate::limits::CHAP_SECRET_LEN_MAX;

/// Size limit for a secret file: enough for the longest secret in UTF-16, plus blank lines.
const FILE_LEN_MAX: usize = 4 * CHAP_SECRET_LEN_MAX;

/// Reads a CHAP secret from a file.
pub fn file(path: &Path, allow_short: bool) -> Result<Secret, SettingError> {
    Ok(checked(read(path)?, &path.display().to_string(), allow_short)?
        .read_from(Origin::File(absolute(path))))
}

/// Validates a secret given in a request. It may be saved to a file, so characters that might not be read
/// back unchanged are rejected.
pub fn text(text: &str, allow_short: bool) -> Result<Secret, SettingError> {
    if text.chars().any(|c| c.is_control() || c == '\u{feff}') {
        return Err(SettingError::SecretCharacter);
    }
    Secret::checked(Zeroizing::new(text.into()), allow_short)
}

/// Makes a CHAP secret of `value`, which is that of the environment variable `name`.
pub(super) fn environment(name: &str, value: String, allow_short: bool) -> Result<Secret, SettingError> {
    let value = Zeroizing::new(value.into_bytes());
    let source = format!("environment variable {name}");
    let secret = checked(decode(&value, &value, &source)?, &source, allow_short)?;
    Ok(secret.read_from(Origin::Variable(name.into())))
}

fn checked(bytes: Zeroizing<Vec<u8>>, source: &str, allow_short: bool) -> Result<Secret, SettingError> {
    Secret::checked(bytes, allow_short).map_err(|error| SettingError::at(source, error))
}

/// Reads a secret file: the decoded text, or the bytes of a binary file without one trailing line end.
pub(super) fn read(path: &Path) -> Result<Zeroizing<Vec<u8>>, SettingError> {
    let content = content(path).map_err(|source| SettingError::SecretFile { path: path.into(), source })?;
    decode(&content, secret::verbatim(&content), &path.display().to_string())
}

/// The text of `content`, or `binary` if it is not text.
fn decode(content: &[u8], binary: &[u8], source: &str) -> Result<Zeroizing<Vec<u8>>, SettingError> {
    let Some(text) = secret::text(content).map_err(|error| SettingError::at(source, error))? else {
        tracing::warn!("{source}: {}", secret::BINARY_NOTE);
        return Ok(Zeroizing::new(binary.to_vec()));
    };
    if let Some(surprise) = secret::surprise(&text) {
        tracing::warn!("{source}: the text {surprise}");
    }
    Ok(Zeroizing::new(text.as_bytes().to_vec()))
}

fn content(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    // Reject a named pipe, because opening it without a writer would block, now or at a reload. Allow pipes
    // under `/dev` and `/proc`, which shell process substitution uses.
    let named = !["/dev", "/proc"].iter().any(|opened| path.starts_with(opened));
    if named && path.metadata().is_ok_and(|found| found.file_type().is_fifo()) {
        return Err(io::Error::other("it is a pipe"));
    }
    let mut bytes = Zeroizing::new(Vec::with_capacity(FILE_LEN_MAX));
    std::fs::File::open(path)?.take(FILE_LEN_MAX as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// A warning if the file's permissions let other users read it.
pub fn exposure(path: &Path) -> Option<String> {
    let file = path.metadata().ok()?;
    let owner = Ids { user: file.uid(), group: file.gid() };
    let process = Ids { user: geteuid().as_raw(), group: getegid().as_raw() };
    exposure::note(&path.display().to_string(), file.mode(), owner, process)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_ends_and_bom_are_stripped() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("secret");
        for (content, secret) in [
            (&b"secret-of-12-or-more"[..], &b"secret-of-12-or-more"[..]),
            (b"secret-of-12-or-more\n", b"secret-of-12-or-more"),
            (b"secret-of-12-or-more\r\n", b"secret-of-12-or-more"),
            (b"secret-of-12-or-more\n\n", b"secret-of-12-or-more"),
            (b"\xef\xbb\xbfsecret-of-12-or-more\r\n", b"secret-of-12-or-more"),
            (b"\x00\xff\x01 binary bytes", b"\x00\xff\x01 binary bytes"),
        ] {
            std::fs::write(&path, content).unwrap();
            assert_eq!(file(&path, false).unwrap().bytes(), secret);
        }
        std::fs::write(&path, [b'x'; 257]).unwrap();
        assert!(file(&path, false).unwrap_err().to_string().contains("at most 255"));
        std::fs::write(&path, "short\n").unwrap();
        assert!(file(&path, false).unwrap_err().to_string().contains("5 bytes"));
    }

    #[test]
    fn short_secret_names_its_variable() {
        let error = environment("LAB_SECRET", "short".into(), false).unwrap_err();
        assert!(error.to_string().contains("LAB_SECRET"));
        assert_eq!(environment("X", "is-long-enough\n".into(), false).unwrap().bytes(), b"is-long-enough");
    }

    #[test]
    fn secret_file_readable_by_others_is_detected() {
        use std::os::unix::fs::PermissionsExt;
        let file = tempfile::NamedTempFile::new().unwrap();
        for (mode, exposed) in [(0o600, false), (0o400, false), (0o640, true), (0o604, true)] {
            std::fs::set_permissions(file.path(), std::fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(exposure(file.path()).is_some(), exposed, "{mode:o}");
        }
    }
}
