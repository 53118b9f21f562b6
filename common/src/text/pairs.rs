//! An ordered list of `key=value` pairs.

use std::collections::HashSet;

use bytes::{BufMut, Bytes, BytesMut};

use super::bounds::TextBounds;
use super::grammar::key_value;
use super::keys::Key;

/// One key and its value, as the peer wrote them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pair {
    /// The key's name.
    pub name: String,
    /// The value; UTF-8 without NUL.
    pub value: String,
}

/// A protocol error in the text that a peer sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    /// Not a NUL-terminated `key=value` pair.
    #[error("text is not key=value with a NUL after it, from byte {offset} on: {near:?} (RFC 7143 6.1)")]
    Grammar {
        /// Byte offset of the malformed pair.
        offset: usize,
        /// The first bytes of the malformed pair, escaped.
        near: String,
    },
    /// A value is not UTF-8.
    #[error("the value of key {key} is not UTF-8")]
    NotUtf8 {
        /// The key.
        key: String,
    },
    /// A key appears twice.
    #[error("key {key} is sent twice (RFC 7143 6.3)")]
    Repeated {
        /// The key.
        key: String,
    },
    /// The text exceeds its length limit.
    #[error("text is longer than {limit} bytes")]
    TooLong {
        /// The limit in bytes.
        limit: usize,
    },
    /// The text has too many pairs.
    #[error("text holds more than {limit} keys")]
    TooManyPairs {
        /// The limit.
        limit: usize,
    },
}

/// Pairs in the order in which they were sent.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Pairs(Vec<Pair>);

impl Pairs {
    /// An empty list.
    #[must_use]
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    /// Decodes the complete text of a negotiation.
    ///
    /// # Errors
    /// Fails if the text is malformed or too large, or repeats a key that is not
    /// [`repeatable`](super::keys::KeyRow::repeatable).
    pub fn decode(text: &[u8]) -> Result<Self, TextError> {
        Self::decode_within(text, TextBounds::NEGOTIATION)
    }

    /// Decodes a complete text with the given size limits.
    ///
    /// # Errors
    /// As [`Pairs::decode`].
    pub fn decode_within(text: &[u8], bounds: TextBounds) -> Result<Self, TextError> {
        if text.len() > bounds.len {
            return Err(TextError::TooLong { limit: bounds.len });
        }
        let mut pairs = Vec::new();
        let mut seen = HashSet::new();
        // Ignore NULs before the first pair.
        let mut rest = skip_nuls(text);
        while !rest.is_empty() {
            let (after, (name, value)) = key_value(rest).map_err(|_| grammar_error(text, rest))?;
            let name = std::str::from_utf8(name).map_err(|_| grammar_error(text, rest))?;
            let value = std::str::from_utf8(value).map_err(|_| TextError::NotUtf8 { key: name.into() })?;
            let repeatable = Key::from_name(name).is_some_and(|key| key.row().repeatable());
            if !seen.insert(name) && !repeatable {
                return Err(TextError::Repeated { key: name.into() });
            }
            if pairs.len() == bounds.pairs {
                return Err(TextError::TooManyPairs { limit: bounds.pairs });
            }
            pairs.push(Pair { name: name.into(), value: value.into() });
            rest = after;
        }
        Ok(Self(pairs))
    }

    /// Encodes the pairs, each terminated by one NUL.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut text = BytesMut::with_capacity(self.0.iter().map(|p| p.name.len() + p.value.len() + 2).sum());
        for pair in &self.0 {
            text.put_slice(pair.name.as_bytes());
            text.put_u8(b'=');
            text.put_slice(pair.value.as_bytes());
            text.put_u8(0);
        }
        text.freeze()
    }

    /// Adds a known key.
    pub fn push(&mut self, key: Key, value: impl Into<String>) {
        self.push_named(key.name(), value);
    }

    /// Adds a key by name, such as one received from a peer.
    pub fn push_named(&mut self, name: impl Into<String>, value: impl Into<String>) {
        self.0.push(Pair { name: name.into(), value: value.into() });
    }

    /// Adds all pairs of another list.
    pub fn append(&mut self, mut other: Self) {
        self.0.append(&mut other.0);
    }

    /// The value of the first pair with this key.
    #[must_use]
    pub fn get(&self, key: Key) -> Option<&str> {
        self.0.iter().find(|pair| pair.name == key.name()).map(|pair| pair.value.as_str())
    }

    /// The pairs in order.
    pub fn iter(&self) -> std::slice::Iter<'_, Pair> {
        self.0.iter()
    }

    /// Whether the list is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of pairs.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }
}

impl<'a> IntoIterator for &'a Pairs {
    type Item = &'a Pair;
    type IntoIter = std::slice::Iter<'a, Pair>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

fn skip_nuls(text: &[u8]) -> &[u8] {
    let start = text.iter().position(|&byte| byte != 0).unwrap_or(text.len());
    text.get(start..).unwrap_or_default()
}

fn grammar_error(text: &[u8], rest: &[u8]) -> TextError {
    /// Bytes to quote in the error: enough to recognise the key, and few enough for a log line.
    const SHOWN: usize = 40;
    let near = rest.get(..SHOWN).unwrap_or(rest).escape_ascii().to_string();
    TextError::Grammar { offset: text.len() - rest.len(), near }
}

#[cfg(test)]
mod tests;
