//! CHAP secrets.

use std::fmt;

use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::ChapAlgorithm;
use crate::limits::CHAP_SECRET_LEN_MIN;

/// A CHAP secret. It is wiped on drop and never printed.
#[derive(Clone)]
pub struct ChapSecret {
    bytes: Zeroizing<Vec<u8>>,
}

impl ChapSecret {
    /// Creates a secret from its bytes.
    #[must_use]
    pub fn new(bytes: impl Into<Vec<u8>>) -> Self {
        Self { bytes: Zeroizing::new(bytes.into()) }
    }

    /// Whether the secret is shorter than the 96 bits that RFC 7143 §9.2.1 requires without IPsec. Such
    /// secrets are common, so this only warrants a warning.
    #[must_use]
    pub fn is_short(&self) -> bool {
        self.bytes.len() < CHAP_SECRET_LEN_MIN
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Checks the CHAP `response` in constant time.
    pub(super) fn verify(
        &self,
        algorithm: ChapAlgorithm,
        identifier: u8,
        challenge: &[u8],
        response: &[u8],
    ) -> bool {
        Zeroizing::new(algorithm.respond(identifier, self, challenge)).ct_eq(response).into()
    }
}

/// Compares in constant time.
impl PartialEq for ChapSecret {
    fn eq(&self, other: &Self) -> bool {
        self.bytes.ct_eq(&other.bytes).into()
    }
}

impl Eq for ChapSecret {}

impl fmt::Debug for ChapSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ChapSecret(..)")
    }
}
