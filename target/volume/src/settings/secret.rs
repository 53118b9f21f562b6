//! Secrets from files and environment variables.

use std::io::Read;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt};
use std::path::Path;

use lunkeep_common::config::exposure::{self, Ids};
use lunkeep_common::config::secret;
use lunkeep_common::login::ChapSecret;
use rustix::process::{getegid, geteuid};
use zeroize::Zeroizing;

use super::paths::absolute;
use super::spec::{Credential, Origin, Secret};
use crate::limits::CHAP_SECRET_LEN_MAX;

/// Size limit for a secret file: enough for the longest secret in UTF-16, plus blank lines.
const FILE_LEN_MAX: usize = 4 * CHAP_SECRET_LEN_MAX;

/// Reads a secret from a file: the decoded text, or the bytes of a binary file without one trailing line end.
///
/// # Errors
/// Fails if the file cannot be read or the secret has an invalid length.
pub fn from_file(path: &Path) -> Result<Secret, String> {
    file(path, false)
}

pub fn file(path: &Path, allow_short: bool) -> Result<Secret, String> {
    let content = content(path)?;
    let secret =
        from_content(&content, secret::verbatim(&content), &path.display().to_string(), allow_short)?;
    Ok(secret.read_from(Origin::File(absolute(path))))
}

/// Validates a secret given in a request. It may be saved to a file, so characters that might not be read
/// back unchanged are rejected.
pub fn text(text: &str, allow_short: bool) -> Result<Secret, String> {
    if text.chars().any(|c| c.is_control() || c == '\u{feff}') {
        return Err("the secret has a control character; give such a secret in a file".into());
    }
    Secret::checked(Zeroizing::new(text.into()), allow_short)
}

/// Decodes a secret from `content`. The undecoded `verbatim` bytes are accepted too, since initiators may use
/// a copy of the same file without decoding it.
fn from_content(content: &[u8], verbatim: &[u8], source: &str, allow_short: bool) -> Result<Secret, String> {
    let new = |bytes: &[u8]| {
        Secret::checked(Zeroizing::new(bytes.to_vec()), allow_short)
            .map_err(|error| format!("{source}: {error}"))
    };
    let Some(text) = secret::typed(content) else { return new(verbatim) };
    if let Some(surprise) = secret::surprise(&text) {
        tracing::warn!("{source}: the text {surprise}");
    }
    match (new(text.as_bytes()), new(verbatim)) {
        (Ok(typed), Ok(verbatim)) => Ok(typed.or_verbatim(verbatim)),
        (Err(error), Ok(verbatim)) => {
            tracing::warn!(
                "{error}. Its byte order mark, UTF-16 encoding or line ends therefore count as part of the secret"
            );
            Ok(verbatim)
        }
        (typed, Err(_)) => typed,
    }
}

/// Warns if decoding the target's mutual CHAP secret as text changed its bytes, for example by removing a
/// byte order mark. The target's CHAP response cannot match both the raw and the decoded secret.
pub(crate) fn warn_if_secret_was_decoded(own: &Credential) {
    if own.secret.for_login() != ChapSecret::new(own.secret.bytes()) {
        tracing::warn!(
            "the mutual CHAP secret of {:?} has a byte order mark, UTF-16 encoding or extra line ends, which some initiators will be expected to \
             include; save it as UTF-8 without them",
            own.name
        );
    }
}

/// Reads the bytes of a secret from a file, as for [`from_file`].
///
/// # Errors
/// Fails if the file cannot be read or is a named pipe.
pub fn read(path: &Path) -> Result<Zeroizing<Vec<u8>>, String> {
    let content = content(path)?;
    let text = secret::typed(&content);
    Ok(Zeroizing::new(text.as_ref().map_or(secret::verbatim(&content), |text| text.as_bytes()).to_vec()))
}

fn content(path: &Path) -> Result<Zeroizing<Vec<u8>>, String> {
    let name = path.display();
    // Reject a named pipe, because opening it without a writer would block, now or at a reload. Allow pipes
    // under `/dev` and `/proc`, which shell process substitution uses.
    let named = !["/dev", "/proc"].iter().any(|opened| path.starts_with(opened));
    if named && path.metadata().is_ok_and(|found| found.file_type().is_fifo()) {
        return Err(format!("cannot read the secret file {name}: it is a pipe"));
    }
    let file =
        std::fs::File::open(path).map_err(|error| format!("cannot read the secret file {name}: {error}"))?;
    let mut bytes = Zeroizing::new(Vec::with_capacity(FILE_LEN_MAX));
    file.take(FILE_LEN_MAX as u64)
        .read_to_end(&mut bytes)
        .map_err(|error| format!("cannot read the secret file {name}: {error}"))?;
    Ok(bytes)
}

/// Reads a secret from an environment variable.
///
/// # Errors
/// Fails if the variable is not set or the secret has an invalid length.
pub fn from_variable(name: &str, variable: &dyn Fn(&str) -> Option<String>) -> Result<Secret, String> {
    environment(name, variable, false)
}

pub(crate) fn environment(
    name: &str,
    variable: &dyn Fn(&str) -> Option<String>,
    allow_short: bool,
) -> Result<Secret, String> {
    let value = variable(name).ok_or_else(|| format!("the environment variable {name} is not set"))?;
    let value = Zeroizing::new(value.into_bytes());
    let secret = from_content(&value, &value, &format!("environment variable {name}"), allow_short)?;
    Ok(secret.read_from(Origin::Variable(name.into())))
}

/// Whether the file's permissions let other users read it.
#[must_use]
pub fn is_exposed(path: &Path) -> bool {
    exposure(path).is_some()
}

/// The warning for a file that [`is_exposed`].
#[must_use]
pub fn exposed_note(path: &Path) -> String {
    exposure(path).unwrap_or_default()
}

fn exposure(path: &Path) -> Option<String> {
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
            // The byte order mark is kept here, because the secret would be too short without it.
            (b"\xef\xbb\xbfnine-long\n", b"\xef\xbb\xbfnine-long"),
            (b"\x00\xff\x01 binary bytes", b"\x00\xff\x01 binary bytes"),
        ] {
            std::fs::write(&path, content).unwrap();
            assert_eq!(from_file(&path).unwrap().bytes(), secret);
        }
        std::fs::write(&path, [b'x'; 257]).unwrap();
        assert!(from_file(&path).unwrap_err().contains("at most 255"));
        std::fs::write(&path, "short\n").unwrap();
        assert!(from_file(&path).unwrap_err().contains("5 bytes"));
    }

    #[test]
    fn unset_variable_is_reported() {
        let error = from_variable("LAB_SECRET", &|_| None).unwrap_err();
        assert!(error.contains("LAB_SECRET"));
        assert!(from_variable("X", &|name| Some(format!("{name}-long-enough"))).is_ok());
    }

    #[test]
    fn secret_file_readable_by_others_is_detected() {
        use std::os::unix::fs::PermissionsExt;
        let file = tempfile::NamedTempFile::new().unwrap();
        for (mode, exposed) in [(0o600, false), (0o400, false), (0o640, true), (0o604, true)] {
            std::fs::set_permissions(file.path(), std::fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(is_exposed(file.path()), exposed, "{mode:o}");
        }
    }
}
