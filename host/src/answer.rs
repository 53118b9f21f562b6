//! The answer to a question about the host.

/// An answer that the host may be unable to give.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Answer {
    /// The kernel has shown that it is so.
    Yes,
    /// The kernel has shown that it is not so.
    No,
    /// Nothing shows either.
    Unknown,
}

impl From<bool> for Answer {
    fn from(is_so: bool) -> Self {
        if is_so { Self::Yes } else { Self::No }
    }
}
