//! Size limits for text exchanges, which bound the memory that a peer can make us use.

use crate::limits::{LISTING_LEN_MAX, LISTING_PAIRS_MAX, TEXT_LEN_MAX, TEXT_PAIRS_MAX};

/// Size limits for key=value text. They apply to the total over all PDUs that carry the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TextBounds {
    /// Maximum length in bytes.
    pub len: usize,
    /// Maximum number of pairs.
    pub pairs: usize,
}

impl TextBounds {
    /// Limits for a login or text negotiation.
    pub const NEGOTIATION: Self = Self { len: TEXT_LEN_MAX, pairs: TEXT_PAIRS_MAX };

    /// Limits for a SendTargets response, which can be much larger.
    pub const LISTING: Self = Self { len: LISTING_LEN_MAX, pairs: LISTING_PAIRS_MAX };
}

impl Default for TextBounds {
    fn default() -> Self {
        Self::NEGOTIATION
    }
}
