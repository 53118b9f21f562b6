//! Direct data placement: receives a data segment into the caller's memory instead of the framer's buffer.
//!
//! This lets the kernel put the Data-In PDUs of a long read into one contiguous buffer, without a further
//! copy.

use bytes::{Buf, BytesMut};

use super::{BHS_LEN, Bhs, FrameError, Framer};
use crate::pdu::digest::{DIGEST_LEN, crc32c};
use crate::pdu::wire::padding;

/// A PDU whose data segment is being received directly into the caller's buffer.
#[derive(Debug)]
pub(super) struct Placed {
    bhs: Bhs,
    memory: BytesMut,
    /// Offset of the data segment in `memory`.
    start: usize,
    /// Offset of the end of the data segment in `memory`.
    end: usize,
}

impl Placed {
    /// Bytes received so far, including the header.
    pub(super) fn received(&self) -> usize {
        BHS_LEN + self.memory.len() - self.start
    }

    /// The buffer that receives the rest of the data segment. Callers may only append to it.
    pub(super) const fn memory_mut(&mut self) -> &mut BytesMut {
        &mut self.memory
    }

    pub(super) fn missing(&self) -> usize {
        self.end - self.memory.len()
    }
}

impl Framer {
    /// Receives the current PDU's data segment directly into a buffer from the caller, if at least `least`
    /// bytes of the segment have yet to arrive. `memory` is called with the header and returns the buffer to
    /// append to, or `None` to receive the segment as usual.
    ///
    /// Call it after [`Framer::next_pdu`] has returned `None`. Further bytes must then be read into
    /// [`Framer::room`], and [`Framer::next_placed`] returns the PDU.
    pub fn place(&mut self, least: usize, memory: impl FnOnce(&Bhs) -> Option<BytesMut>) {
        // Wait until the header has been validated, because its length field determines the allocation below.
        if !self.headers_checked || self.placed.is_some() {
            return;
        }
        let Some(layout) = self.layout() else { return };
        let missing = (layout.data_start + layout.data_len).saturating_sub(self.buffer.len());
        let Some(&bhs) =
            self.buffer.first_chunk().filter(|bhs: &&Bhs| missing >= least.max(1) && bhs[4] == 0)
        else {
            return;
        };
        let Some(mut memory) = memory(&bhs) else { return };
        let start = memory.len();
        memory.reserve(layout.data_len);
        self.buffer.advance(layout.data_start);
        memory.extend_from_slice(&self.buffer);
        self.buffer.clear();
        self.placed = Some(Placed { bhs, memory, start, end: start + layout.data_len });
    }

    /// Returns the PDU that `place` directed into the caller's buffer, once it is complete. The result is the
    /// PDU's header, and that buffer with the data appended.
    ///
    /// # Errors
    /// [`FrameError::DataDigest`] if the digest is wrong. The PDU and the buffer are dropped, and
    /// [`Framer::next_pdu`] continues with the next PDU.
    pub fn next_placed(&mut self) -> Result<Option<(Bhs, BytesMut)>, FrameError> {
        let whole = |placed: &mut Placed| placed.missing() == 0;
        let Some(placed) = &self.placed else { return Ok(None) };
        let padding = padding(placed.end - placed.start);
        let trailer = padding + if self.digests.data { DIGEST_LEN } else { 0 };
        if self.buffer.len() < trailer {
            return Ok(None);
        }
        let Some(Placed { bhs, memory, start, .. }) = self.placed.take_if(whole) else { return Ok(None) };
        let trailer = self.buffer.split_to(trailer);
        (self.headers_checked, self.after_large) = (false, true);
        if self.digests.data {
            let found = super::digest_at(&trailer, padding);
            let computed = crc32c(&memory[start..]).append(&trailer[..padding]).value();
            if found != computed {
                return Err(FrameError::DataDigest { bhs: Box::new(bhs), found, computed });
            }
        }
        Ok(Some((bhs, memory)))
    }
}
