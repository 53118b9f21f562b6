//! The bearer token for the control interface over TCP.

use std::fmt;
use std::path::Path;

use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use super::error::{SettingError, TOKEN_LEN_MIN};
use super::secret;

/// A token. Only its hash is kept, so that a comparison takes constant time for any input length.
#[derive(Clone, PartialEq, Eq)]
pub struct Token([u8; 32]);

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}

impl Token {
    /// Creates a token.
    ///
    /// # Errors
    /// Fails if it is too short, or is not printable ASCII without spaces, as a header requires.
    pub fn new(bytes: &[u8]) -> Result<Self, SettingError> {
        if bytes.len() < TOKEN_LEN_MIN {
            return Err(SettingError::ShortToken(bytes.len()));
        }
        if !bytes.iter().all(u8::is_ascii_graphic) {
            return Err(SettingError::TokenCharacter);
        }
        Ok(Self(hash(bytes)))
    }

    /// Reads a token from a text file.
    ///
    /// # Errors
    /// Fails if the file cannot be read, and as [`Token::new`].
    pub fn from_file(path: &Path) -> Result<Self, SettingError> {
        Self::new(&secret::read(path)?).map_err(|error| SettingError::at(path.display(), error))
    }

    /// Whether `given` equals the token, in constant time.
    #[must_use]
    pub fn is(&self, given: &[u8]) -> bool {
        self.0.ct_eq(&hash(given)).into()
    }
}

fn hash(bytes: &[u8]) -> [u8; 32] {
    Sha256::digest(bytes).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exact_token_matches() {
        let token = Token::new(b"0123456789abcdef").unwrap();
        assert!(token.is(b"0123456789abcdef"));
        for other in [&b""[..], b"0123456789abcde", b"0123456789abcdef0", b"0123456789abcdeF"] {
            assert!(!token.is(other));
        }
        assert!(!format!("{token:?}").contains("0123"));
    }

    #[test]
    fn invalid_token_is_rejected() {
        for bad in [&b"0123456789abcde"[..], b"0123456789 abcdef", b"0123456789abcdef\x7f"] {
            assert!(Token::new(bad).is_err());
        }
    }
}
