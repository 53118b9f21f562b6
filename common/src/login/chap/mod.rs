//! CHAP, one-way and mutual (RFC 7143 §12.1.3, RFC 1994).
//!
//! ```text
//! initiator (is authenticated first)              target
//!   CHAP_A=7,5                     ->
//!                                  <-   CHAP_A=7 CHAP_I=.. CHAP_C=..
//!   CHAP_N=name CHAP_R=..          ->                                   one-way: done
//!  [CHAP_I=.. CHAP_C=..]           ->                                   mutual only
//!                                  <-  [CHAP_N=name CHAP_R=..]
//! ```
//!
//! Secrets and expected responses are compared in constant time and wiped on drop. An unknown name takes the
//! same work as a wrong secret. Reflected challenges and the same secret in both directions are rejected (RFC
//! 7143 §9.2.1).
//!
//! The caller supplies fresh random bytes ([`ChapRandom`]) for every login.

mod error;
mod initiator;
mod secret;
mod target;
#[cfg(test)]
mod tests;

pub use error::ChapError;
pub use initiator::{ChapIdentity, ChapInitiator};
pub use secret::ChapSecret;
pub use target::{ChapPolicy, ChapTarget};

use std::fmt;

use sha2::Digest;

use crate::limits::{CHAP_CHALLENGE_LEN_MAX, KEY_VALUE_LEN_MAX};
use crate::text::grammar::{BinaryEncoding, ValueError, binary, encode_binary, number};
use crate::text::keys::Key;

/// A CHAP hash algorithm (RFC 7143 §12.1.3, IANA "PPP authentication algorithms").
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ChapAlgorithm {
    /// MD5, algorithm 5.
    Md5,
    /// SHA-1, algorithm 6.
    Sha1,
    /// SHA-256, algorithm 7.
    Sha256,
    /// SHA3-256, algorithm 8.
    Sha3_256,
}

impl ChapAlgorithm {
    /// All algorithms, the strongest first.
    pub const ALL: [Self; 4] = [Self::Sha3_256, Self::Sha256, Self::Sha1, Self::Md5];

    /// The number on the wire.
    #[must_use]
    pub const fn number(self) -> u8 {
        match self {
            Self::Md5 => 5,
            Self::Sha1 => 6,
            Self::Sha256 => 7,
            Self::Sha3_256 => 8,
        }
    }

    /// The algorithm with this number.
    #[must_use]
    pub fn from_number(number: u64) -> Option<Self> {
        Self::ALL.into_iter().find(|algorithm| u64::from(algorithm.number()) == number)
    }

    /// Length of a response in bytes.
    #[must_use]
    pub const fn response_len(self) -> usize {
        match self {
            Self::Md5 => 16,
            Self::Sha1 => 20,
            Self::Sha256 | Self::Sha3_256 => 32,
        }
    }

    /// The response: the hash of identifier, secret and challenge (RFC 1994 §4.1).
    #[must_use]
    pub fn respond(self, identifier: u8, secret: &ChapSecret, challenge: &[u8]) -> Vec<u8> {
        fn hash<D: Digest>(identifier: u8, secret: &[u8], challenge: &[u8]) -> Vec<u8> {
            D::new()
                .chain_update([identifier])
                .chain_update(secret)
                .chain_update(challenge)
                .finalize()
                .to_vec()
        }
        let hash = match self {
            Self::Md5 => hash::<md5::Md5>,
            Self::Sha1 => hash::<sha1::Sha1>,
            Self::Sha256 => hash::<sha2::Sha256>,
            Self::Sha3_256 => hash::<sha3::Sha3_256>,
        };
        hash(identifier, secret.bytes(), challenge)
    }
}

impl fmt::Display for ChapAlgorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Md5 => "MD5",
            Self::Sha1 => "SHA-1",
            Self::Sha256 => "SHA-256",
            Self::Sha3_256 => "SHA3-256",
        })
    }
}

/// A CHAP name and secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChapCredentials {
    /// CHAP_N.
    pub name: String,
    /// The secret.
    pub secret: ChapSecret,
}

/// Random bytes for one login.
#[derive(Clone)]
pub struct ChapRandom {
    /// CHAP_I.
    pub identifier: u8,
    /// Random bytes for CHAP_C. Only as many bytes as the hash length are used.
    pub challenge: [u8; 32],
}

impl fmt::Debug for ChapRandom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ChapRandom(..)")
    }
}

/// The CHAP keys and values of one step of the exchange.
pub(super) type Keys = [(Key, String)];

fn find(keys: &Keys, key: Key) -> Option<&str> {
    keys.iter().find(|(k, _)| *k == key).map(|(_, value)| value.as_str())
}

fn require_key(keys: &Keys, key: Key) -> Result<&str, ChapError> {
    find(keys, key).ok_or(ChapError::Missing { key })
}

fn allow_only(keys: &Keys, allowed: &[Key]) -> Result<(), ChapError> {
    match keys.iter().find(|(key, _)| !allowed.contains(key)) {
        Some(&(key, _)) => Err(ChapError::Unexpected { key }),
        None => Ok(()),
    }
}

/// Parses CHAP_I and CHAP_C.
fn challenge_of(keys: &Keys) -> Result<(u8, Vec<u8>), ChapError> {
    let key = Key::ChapI;
    let identifier = number(require_key(keys, key)?)
        .and_then(|value| u8::try_from(value).map_err(|_| ValueError::TooLong { limit: 1 }))
        .map_err(|error| ChapError::Value { key, error })?;
    let key = Key::ChapC;
    let challenge = binary(require_key(keys, key)?, CHAP_CHALLENGE_LEN_MAX)
        .map_err(|error| ChapError::Value { key, error })?;
    Ok((identifier, challenge))
}

/// Parses CHAP_N and CHAP_R, and checks the response's length.
fn response_of(keys: &Keys, algorithm: ChapAlgorithm) -> Result<(&str, Vec<u8>), ChapError> {
    let name = require_key(keys, Key::ChapN)?;
    let key = Key::ChapR;
    let response = binary(require_key(keys, key)?, KEY_VALUE_LEN_MAX)
        .map_err(|error| ChapError::Value { key, error })?;
    let (len, expected) = (response.len(), algorithm.response_len());
    if len != expected {
        return Err(ChapError::ResponseLength { len, algorithm, expected });
    }
    Ok((name, response))
}

fn hexadecimal(bytes: &[u8]) -> String {
    encode_binary(bytes, BinaryEncoding::Hexadecimal)
}

fn algorithm_list(algorithms: &[ChapAlgorithm]) -> String {
    algorithms.iter().map(|a| a.number().to_string()).collect::<Vec<_>>().join(",")
}

/// Our challenge, which is as long as the algorithm's hash.
fn challenge_for(random: &ChapRandom, algorithm: ChapAlgorithm) -> &[u8] {
    random.challenge.get(..algorithm.response_len()).unwrap_or(&random.challenge)
}
