//! Lock names, ranges and modes.

use std::fmt;

use sha2::{Digest, Sha256};

use crate::limits::{LOCK_NAME_LEN_MAX, LOCK_PLAIN_NAME_LEN_MAX};

/// The name of a lockable object, such as a file, a virtual disk or a table. Names are compared bytewise.
///
/// Names of up to [`LOCK_PLAIN_NAME_LEN_MAX`] bytes are stored verbatim. Longer ones are stored as their
/// SHA-256 digest and a suffix.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Resource(Id);

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Id {
    Plain(String),
    Long { digest: [u8; DIGEST_LEN], tail: String },
}

const DIGEST_LEN: usize = 32;

/// Why a lock name is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The name is empty.
    #[error("the lock name is empty")]
    Empty,
    /// The name exceeds [`LOCK_NAME_LEN_MAX`] bytes.
    #[error("the lock name has {len} bytes; the limit is {LOCK_NAME_LEN_MAX}")]
    TooLong {
        /// Its length in bytes.
        len: usize,
    },
    /// The name contains a control character, which would be unsafe to print.
    #[error("the lock name contains a control character")]
    Control,
}

impl Resource {
    /// Creates a resource from its name.
    ///
    /// # Errors
    /// Fails if the name is empty, is too long or contains a control character.
    pub fn new(name: &str) -> Result<Self, NameError> {
        match name.len() {
            0 => Err(NameError::Empty),
            len if len > LOCK_NAME_LEN_MAX => Err(NameError::TooLong { len }),
            _ if name.chars().any(char::is_control) => Err(NameError::Control),
            len if len <= LOCK_PLAIN_NAME_LEN_MAX => Ok(Self(Id::Plain(name.to_owned()))),
            len => {
                let room = LOCK_PLAIN_NAME_LEN_MAX - DIGEST_LEN;
                let start = name.ceil_char_boundary(len - room);
                let tail = name.get(start..).unwrap_or_default().to_owned();
                Ok(Self(Id::Long { digest: Sha256::digest(name).into(), tail }))
            }
        }
    }

    /// The lock that serialises recovery. Its name is empty, so it cannot collide with an application's lock.
    pub(super) const fn recovery() -> Self {
        Self(Id::Plain(String::new()))
    }

    /// Whether it is [`Resource::recovery`].
    pub(super) const fn is_recovery(&self) -> bool {
        matches!(&self.0, Id::Plain(name) if name.is_empty())
    }

    /// Whether the name is stored as a digest and a suffix.
    pub(super) const fn is_long(&self) -> bool {
        matches!(self.0, Id::Long { .. })
    }

    /// The stored form of the name.
    pub(super) fn bytes(&self) -> Vec<u8> {
        match &self.0 {
            Id::Plain(name) => name.as_bytes().to_vec(),
            Id::Long { digest, tail } => [digest, tail.as_bytes()].concat(),
        }
    }

    /// Parses the output of [`Resource::bytes`].
    pub(super) fn of(bytes: &[u8], long: bool) -> Option<Self> {
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).ok();
        Some(Self(if long {
            let (digest, tail) = bytes.split_first_chunk()?;
            Id::Long { digest: *digest, tail: text(tail)? }
        } else {
            Id::Plain(text(bytes)?)
        }))
    }
}

/// Shows the name, or `...` and the suffix of a long one.
impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Id::Plain(name) if name.is_empty() => f.write_str("(recovery)"),
            Id::Plain(name) => f.write_str(name),
            Id::Long { tail, .. } => write!(f, "...{tail}"),
        }
    }
}

/// A half-open range within a resource. The resource's users define the unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Span {
    start: u64,
    end: u64,
}

impl Span {
    /// The whole resource.
    pub const ALL: Self = Self { start: 0, end: u64::MAX };

    /// The range `start..end`, or `None` if it is empty.
    #[must_use]
    pub const fn new(start: u64, end: u64) -> Option<Self> {
        if start < end { Some(Self { start, end }) } else { None }
    }

    /// The inclusive start.
    #[must_use]
    pub const fn start(self) -> u64 {
        self.start
    }

    /// The exclusive end.
    #[must_use]
    pub const fn end(self) -> u64 {
        self.end
    }

    /// Whether the ranges intersect.
    #[must_use]
    pub const fn overlaps(self, other: Self) -> bool {
        self.start < other.end && other.start < self.end
    }
}

/// A lock mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Mode {
    /// Compatible with other shared holders.
    Shared,
    /// Incompatible with any other holder.
    Exclusive,
}

impl Mode {
    /// Whether the two modes are compatible.
    #[must_use]
    pub const fn goes_with(self, other: Self) -> bool {
        matches!((self, other), (Self::Shared, Self::Shared))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinct_names_are_distinct_resources() {
        let long = "x".repeat(LOCK_NAME_LEN_MAX);
        let other = format!("y{}", &long[1..]);
        let names = ["a", "b", "a ", "vm/1.vhdx", &long, &other, &long[1..], "ä"];
        for (at, name) in names.iter().enumerate() {
            for (beside, other) in names.iter().enumerate() {
                assert_eq!(Resource::new(name) == Resource::new(other), at == beside, "{name} {other}");
            }
            let resource = Resource::new(name).unwrap();
            assert_eq!(Resource::of(&resource.bytes(), resource.is_long()), Some(resource));
        }
    }

    #[test]
    fn long_name_is_shortened_at_a_character_boundary() {
        for pad in 0..4 {
            let name = format!("{}{}", "a".repeat(pad), "ü".repeat(60));
            let shown = Resource::new(&name).unwrap().to_string();
            assert!(shown.starts_with("...ü") && shown.len() <= 3 + LOCK_PLAIN_NAME_LEN_MAX - DIGEST_LEN);
        }
    }

    #[test]
    fn invalid_names_are_rejected() {
        assert_eq!(Resource::new(""), Err(NameError::Empty));
        let len = LOCK_NAME_LEN_MAX + 1;
        assert_eq!(Resource::new(&"a".repeat(len)), Err(NameError::TooLong { len }));
        assert_eq!(Resource::new("a\nb"), Err(NameError::Control));
    }

    #[test]
    fn adjacent_spans_do_not_overlap() {
        let span = |start, end| Span::new(start, end).unwrap();
        assert!(!span(0, 5).overlaps(span(5, 6)) && !span(5, 6).overlaps(span(0, 5)));
        assert!(span(0, 6).overlaps(span(5, 6)) && span(2, 3).overlaps(Span::ALL));
        assert_eq!(Span::new(3, 3), None);
    }
}
