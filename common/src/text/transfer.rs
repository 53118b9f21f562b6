//! Text that spans several PDUs, marked by the C bit (RFC 7143 §6.2, §11.10.4).
//!
//! A pair may be split anywhere. The receiver answers each PDU that has the C bit set with an empty PDU.

use bytes::Bytes;

use super::bounds::TextBounds;
use super::pairs::{Pairs, TextError};
use crate::deviation::Deviations;

/// Reassembles received key=value text that spans several PDUs. A PDU without the C bit completes the text.
#[derive(Debug, Default)]
pub struct TextReceiver {
    buffer: Vec<u8>,
    received: usize,
    bounds: TextBounds,
}

impl TextReceiver {
    /// Creates a receiver with the given size limits.
    #[must_use]
    pub const fn within(bounds: TextBounds) -> Self {
        Self { buffer: Vec::new(), received: 0, bounds }
    }

    /// Appends the data segment of one PDU. Returns the decoded pairs, or `None` if `continues` (the C bit)
    /// announces more PDUs.
    ///
    /// The total input over the receiver's lifetime is limited, by default to [`TextBounds::NEGOTIATION`].
    ///
    /// # Errors
    /// Fails if the text is malformed or too large. The buffered text is then discarded.
    pub fn push(
        &mut self,
        data: &[u8],
        continues: bool,
        deviations: &mut Deviations,
    ) -> Result<Option<Pairs>, TextError> {
        self.received = self.received.saturating_add(data.len());
        if self.received > self.bounds.len {
            self.buffer = Vec::new();
            return Err(TextError::TooLong { limit: self.bounds.len });
        }
        if continues {
            self.buffer.extend_from_slice(data);
            return Ok(None);
        }
        if self.buffer.is_empty() {
            return Pairs::decode_within(data, self.bounds, deviations).map(Some);
        }
        let mut whole = std::mem::take(&mut self.buffer);
        whole.extend_from_slice(data);
        Pairs::decode_within(&whole, self.bounds, deviations).map(Some)
    }
}

/// Splits outgoing key=value text into pieces that fit the peer's MaxRecvDataSegmentLength.
#[derive(Debug, Default)]
pub struct TextSender {
    rest: Bytes,
}

/// One piece of text for one PDU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TextPiece {
    /// The data segment.
    pub data: Bytes,
    /// The C bit: the text continues in the next PDU.
    pub continues: bool,
}

impl TextSender {
    /// Starts sending a text, discarding any unsent remainder.
    pub fn begin(&mut self, pairs: &Pairs) {
        self.rest = pairs.encode();
    }

    /// The next piece, at most `limit` bytes long. With no text left, it is empty and final.
    pub fn next_piece(&mut self, limit: u32) -> TextPiece {
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let data = self.rest.split_to(self.rest.len().min(limit));
        TextPiece { data, continues: self.is_pending() }
    }

    /// Whether pieces remain to be sent.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        !self.rest.is_empty()
    }
}

#[cfg(test)]
mod tests;
