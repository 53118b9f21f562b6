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
    verbatim: Option<Box<Self>>,
}

/// How a peer read its copy of the secret file: as raw bytes or as decoded text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// The file's raw bytes. Also used for a secret whose raw and decoded forms are identical.
    Verbatim,
    /// The decoded text of the file.
    Typed,
}

impl ChapSecret {
    /// Creates a secret from its bytes.
    #[must_use]
    pub fn new(bytes: impl Into<Vec<u8>>) -> Self {
        Self { bytes: Zeroizing::new(bytes.into()), verbatim: None }
    }

    /// Also accepts `verbatim`, the raw bytes of the secret file, as the secret. This supports peers that
    /// read a copy of the same file without removing its byte order mark or blank lines.
    #[must_use]
    pub fn or_verbatim(self, verbatim: &[u8]) -> Self {
        let verbatim = Some(Box::new(Self::new(verbatim))).filter(|other| !other.has(&self));
        Self { verbatim, ..self }
    }

    /// Whether the secret is shorter than the 96 bits that RFC 7143 §9.2.1 requires without IPsec. Such
    /// secrets are common, so this only warrants a warning.
    #[must_use]
    pub fn is_short(&self) -> bool {
        self.bytes.len() < CHAP_SECRET_LEN_MIN
    }

    /// Whether this secret equals `other`. A secret from a file can have two forms, its raw bytes and its
    /// decoded text, and a match between any two forms counts.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.has(other) || self.has(other.in_form(Form::Verbatim))
    }

    fn has(&self, form: &Self) -> bool {
        (self.bytes.ct_eq(&form.bytes) | self.in_form(Form::Verbatim).bytes.ct_eq(&form.bytes)).into()
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn in_form(&self, form: Form) -> &Self {
        self.verbatim.as_deref().filter(|_| form == Form::Verbatim).unwrap_or(self)
    }

    /// Checks the CHAP `response` against both forms of the secret (the file's raw bytes and its decoded
    /// text), and returns the form that matches. Both hashes are always computed, so that timing reveals
    /// nothing.
    pub(super) fn verify(
        &self,
        algorithm: ChapAlgorithm,
        identifier: u8,
        challenge: &[u8],
        response: &[u8],
    ) -> Option<Form> {
        let proved = [Form::Verbatim, Form::Typed].map(|form| {
            let expected = Zeroizing::new(algorithm.respond(identifier, self.in_form(form), challenge));
            bool::from(expected.ct_eq(response)).then_some(form)
        });
        proved.into_iter().flatten().next()
    }
}

/// Compares in constant time.
impl PartialEq for ChapSecret {
    fn eq(&self, other: &Self) -> bool {
        let [ours, theirs] = [self, other].map(|secret| &secret.in_form(Form::Verbatim).bytes);
        (self.bytes.ct_eq(&other.bytes) & ours.ct_eq(theirs)).into()
    }
}

impl Eq for ChapSecret {}

impl fmt::Debug for ChapSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ChapSecret(..)")
    }
}
