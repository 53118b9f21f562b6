//! An ordered list of `key=value` pairs.

use std::collections::HashMap;

use bytes::{BufMut, Bytes, BytesMut};

use super::bounds::TextBounds;
use super::grammar::key_value;
use super::keys::Key;
use crate::deviation::{Deviation, Deviations};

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
    /// Not a `key=value` pair.
    #[error("text is not key=value, from byte {offset} on: {near:?} (RFC 7143 6.1)")]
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

    /// Decodes the complete text of a negotiation, without reporting deviations.
    ///
    /// # Errors
    /// Fails if the text is too large, if a value that matters is not UTF-8, or if a key that is not
    /// [`repeatable`](super::keys::KeyRow::repeatable) has two values.
    pub fn decode(text: &[u8]) -> Result<Self, TextError> {
        Self::decode_within(text, TextBounds::NEGOTIATION, &mut Deviations::default())
    }

    /// Decodes a complete text with the given size limits.
    ///
    /// # Errors
    /// As [`Pairs::decode`].
    pub fn decode_within(
        text: &[u8],
        bounds: TextBounds,
        deviations: &mut Deviations,
    ) -> Result<Self, TextError> {
        if text.len() > bounds.len {
            return Err(TextError::TooLong { limit: bounds.len });
        }
        let mut pairs = Vec::new();
        let mut seen = HashMap::new();
        let mut end = 0;
        for piece in text.split(|&byte| byte == 0) {
            let offset = end;
            end += piece.len() + 1;
            if piece.is_empty() {
                continue;
            }
            let Some((name, value)) = key_value(piece) else {
                deviations.note(Deviation::BadPair, grammar_error(offset, piece));
                continue;
            };
            if end > text.len() {
                deviations
                    .note(Deviation::MissingNul, format_args!("no NUL follows key {name} (RFC 7143 6.1)"));
            }
            let key = Key::from_name(name);
            let Ok(value) = std::str::from_utf8(value) else {
                let error = TextError::NotUtf8 { key: name.into() };
                if !matches!(key, None | Some(Key::InitiatorAlias | Key::TargetAlias)) {
                    return Err(error);
                }
                deviations.note(Deviation::BadPair, error);
                continue;
            };
            if let Some(earlier) = seen.insert(name, value)
                && !key.is_some_and(|key| key.row().repeatable())
            {
                let error = TextError::Repeated { key: name.into() };
                if earlier != value && key.is_some() {
                    return Err(error);
                }
                deviations.note(Deviation::RepeatedKey, error);
                continue;
            }
            if pairs.len() == bounds.pairs {
                return Err(TextError::TooManyPairs { limit: bounds.pairs });
            }
            pairs.push(Pair { name: name.into(), value: value.into() });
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

fn grammar_error(offset: usize, piece: &[u8]) -> TextError {
    /// Bytes to quote in the error: enough to recognise the key, and few enough for a log line.
    const SHOWN: usize = 40;
    let near = piece.get(..SHOWN).unwrap_or(piece).escape_ascii().to_string();
    TextError::Grammar { offset, near }
}

#[cfg(test)]
mod tests;
