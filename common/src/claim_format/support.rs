//! The vendor-specific VPD page with which a Lunkeep target announces its support for claims.
//!
//! | Bytes of the body | Field, most significant byte first |
//! |---|---|
//! | 0 to 7 | `LUNKEEP1` |
//! | 8 to 15 | content identifier |
//! | 16 to 31 | cache identifier, or zero |
//! | 32 | bit 0: the LUN has a metadata area |

use std::num::NonZeroU128;

const MAGIC: [u8; 8] = *b"LUNKEEP1";

/// The body of VPD page [`ClaimSupport::PAGE`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClaimSupport {
    /// Identifies the LUN's content. SCSI writes and target restarts do not change the value. It changes when
    /// the content is replaced out of band.
    pub content_id: u64,
    /// Identifies the write cache. If the value is the same before and after a restart of the target, no
    /// acknowledged write was lost. With `None`, any restart may have lost writes.
    pub cache_id: Option<NonZeroU128>,
    /// The target can store claim metadata outside the LUN's data: see
    /// [`Layout::metadata`](super::Layout::metadata).
    pub metadata_area: bool,
}

impl ClaimSupport {
    /// The page code, from the vendor-specific range (SPC-4 §7.8.1).
    pub const PAGE: u8 = 0xd4;

    /// Creates the page.
    #[must_use]
    pub const fn new(content_id: u64, cache_id: Option<NonZeroU128>, metadata_area: bool) -> Self {
        Self { content_id, cache_id, metadata_area }
    }

    /// The page body.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let cache_id = self.cache_id.map_or(0, NonZeroU128::get);
        let flags = [u8::from(self.metadata_area), 0, 0, 0];
        [&MAGIC[..], &self.content_id.to_be_bytes(), &cache_id.to_be_bytes(), &flags].concat()
    }

    /// Parses a page body. Returns `None` for another vendor's page with the same code.
    #[must_use]
    pub fn decode(body: &[u8]) -> Option<Self> {
        let (content_id, rest) = body.strip_prefix(&MAGIC)?.split_first_chunk()?;
        let (cache_id, rest) = rest.split_first_chunk()?;
        let cache_id = NonZeroU128::new(u128::from_be_bytes(*cache_id));
        Some(Self::new(u64::from_be_bytes(*content_id), cache_id, rest.first()? & 1 != 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_round_trips_and_invalid_pages_are_rejected() {
        let page = ClaimSupport::new(7, NonZeroU128::new(9), true);
        let body = page.encode();
        assert_eq!((&body[..8], body[15], body[31], body[32]), (&b"LUNKEEP1"[..], 7, 9, 1));
        assert_eq!(ClaimSupport::decode(&body), Some(page));
        assert_eq!(ClaimSupport::decode(&body[..32]), None);
        assert_eq!(ClaimSupport::decode(&[1; 36]), None);
    }
}
