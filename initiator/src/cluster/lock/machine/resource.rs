//! What is locked: a name, and a part of what it stands for.

use std::fmt;

use sha2::{Digest, Sha256};

use crate::limits::{LOCK_NAME_LEN_MAX, LOCK_PLAIN_NAME_LEN_MAX};

/// A name that can be locked: a file, a virtual disk, a table. Two names are the same resource when they are equal byte by byte.
///
/// Names of up to [`LOCK_PLAIN_NAME_LEN_MAX`] bytes stand on the unit as they are; of longer ones it has the SHA-256 digest and the end.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Resource(Id);

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Id {
    Plain(String),
    Long { digest: [u8; DIGEST_LEN], tail: String },
}

const DIGEST_LEN: usize = 32;

/// Why a name cannot be locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// Nothing.
    #[error("the lock name is empty")]
    Empty,
    /// More than [`LOCK_NAME_LEN_MAX`] bytes.
    #[error("the lock name has {len} bytes; the limit is {LOCK_NAME_LEN_MAX}")]
    TooLong {
        /// Its bytes.
        len: usize,
    },
    /// It would spoil a terminal.
    #[error("the lock name contains a control character")]
    Control,
}

impl Resource {
    /// The resource of this name.
    ///
    /// # Errors
    /// [`NameError`].
    pub fn new(name: &str) -> Result<Self, NameError> {
        match name.len() {
            0 => Err(NameError::Empty),
            len if len > LOCK_NAME_LEN_MAX => Err(NameError::TooLong { len }),
            _ if name.chars().any(char::is_control) => Err(NameError::Control),
            len if len <= LOCK_PLAIN_NAME_LEN_MAX => Ok(Self(Id::Plain(name.to_owned()))),
            len => {
                let room = LOCK_PLAIN_NAME_LEN_MAX - DIGEST_LEN;
                let start = (len - room..len).find(|&at| name.is_char_boundary(at)).unwrap_or(len);
                let tail = name.get(start..).unwrap_or_default().to_owned();
                Ok(Self(Id::Long { digest: Sha256::digest(name).into(), tail }))
            }
        }
    }

    /// The lock of those who free the locks of the dead. No name stands for it.
    pub(super) const fn recovery() -> Self {
        Self(Id::Plain(String::new()))
    }

    /// Whether it is [`Resource::recovery`].
    pub(super) const fn is_recovery(&self) -> bool {
        matches!(&self.0, Id::Plain(name) if name.is_empty())
    }

    /// Whether the name was too long to stand on the unit.
    pub(super) const fn is_long(&self) -> bool {
        matches!(self.0, Id::Long { .. })
    }

    /// Its bytes on the unit.
    pub(super) fn bytes(&self) -> Vec<u8> {
        match &self.0 {
            Id::Plain(name) => name.as_bytes().to_vec(),
            Id::Long { digest, tail } => [digest, tail.as_bytes()].concat(),
        }
    }

    /// Reads what [`Resource::bytes`] made.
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

/// The name, or its end after three dots.
impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Id::Plain(name) if name.is_empty() => f.write_str("(recovery)"),
            Id::Plain(name) => f.write_str(name),
            Id::Long { tail, .. } => write!(f, "...{tail}"),
        }
    }
}

/// A part of a resource, by default all of it. What the numbers count is up to those who share the resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Span {
    start: u64,
    end: u64,
}

impl Span {
    /// Everything.
    pub const ALL: Self = Self { start: 0, end: u64::MAX };

    /// From `start` up to but without `end`; `None` when that is nothing.
    #[must_use]
    pub const fn new(start: u64, end: u64) -> Option<Self> {
        if start < end { Some(Self { start, end }) } else { None }
    }

    /// Its beginning.
    #[must_use]
    pub const fn start(self) -> u64 {
        self.start
    }

    /// The first number behind it.
    #[must_use]
    pub const fn end(self) -> u64 {
        self.end
    }

    /// Whether both have something in common.
    #[must_use]
    pub const fn overlaps(self, other: Self) -> bool {
        self.start < other.end && other.start < self.end
    }
}

/// How a resource is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Mode {
    /// Beside others who hold it so.
    Shared,
    /// Alone.
    Exclusive,
}

impl Mode {
    /// Whether two may hold the same at once.
    #[must_use]
    pub const fn goes_with(self, other: Self) -> bool {
        matches!((self, other), (Self::Shared, Self::Shared))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_differ_anywhere_are_different_resources() {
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
    fn a_long_name_is_shown_by_its_end_and_cut_between_characters() {
        for pad in 0..4 {
            let name = format!("{}{}", "a".repeat(pad), "ü".repeat(60));
            let shown = Resource::new(&name).unwrap().to_string();
            assert!(shown.starts_with("...ü") && shown.len() <= 3 + LOCK_PLAIN_NAME_LEN_MAX - DIGEST_LEN);
        }
    }

    #[test]
    fn no_name_stands_for_the_lock_of_recoverers() {
        assert_eq!(Resource::new(""), Err(NameError::Empty));
        let len = LOCK_NAME_LEN_MAX + 1;
        assert_eq!(Resource::new(&"a".repeat(len)), Err(NameError::TooLong { len }));
        assert_eq!(Resource::new("a\nb"), Err(NameError::Control));
    }

    #[test]
    fn spans_that_only_touch_have_nothing_in_common() {
        let span = |start, end| Span::new(start, end).unwrap();
        assert!(!span(0, 5).overlaps(span(5, 6)) && !span(5, 6).overlaps(span(0, 5)));
        assert!(span(0, 6).overlaps(span(5, 6)) && span(2, 3).overlaps(Span::ALL));
        assert_eq!(Span::new(3, 3), None);
    }
}
