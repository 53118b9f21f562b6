//! Splits a byte stream into complete, digest-checked PDUs (RFC 7143 §11.2).
//!
//! The caller reads into [`Framer::room`] (or copies with [`Framer::push`]) and then calls
//! [`Framer::next_pdu`] until it returns `None`. The result does not depend on how the stream was split into
//! reads.
//! * A length above a limit is detected in the header, without waiting for the data segment.
//! * After `next_pdu` has returned `None`, the buffer holds less than one PDU, so memory is bounded by the
//!   limits plus one read.
//! * Data segments are slices of the receive buffer and keep all of it alive. Callers should copy small
//!   segments that they keep for long. Large ones can be received directly into other memory
//!   ([`Framer::place`]).
//!
//! The framer neither interprets PDUs nor resynchronises. A header digest error is fatal: ErrorRecoveryLevel
//! 0 requires that, and at level 1 finding the next PDU would need markers or an intact length field.

mod placed;

use bytes::buf::Limit;
use bytes::{BufMut, Bytes, BytesMut};

use super::digest::{DIGEST_LEN, Digests, crc32c};
use super::fields::OPCODE_MASK;
use super::wire::padding;
use super::{BHS_LEN, Bhs};
use crate::limits::{AHS_LEN_MAX, DATA_SEGMENT_LEN_DEFAULT};
use placed::Placed;

/// The usual read size of [`Framer::room`], in bytes. Large enough for many small PDUs per system call, and
/// small enough to keep idle connections cheap.
pub const READ_CHUNK: usize = 64 * 1024;

/// The size in bytes from which a PDU gets its own receive buffer. This avoids copying the PDUs that follow
/// it from one buffer to the next.
const LARGE_PDU: usize = 32 * 1024;

/// The size of a small socket read. The framer reads this far past the end of a large PDU, to get the next
/// PDU's length from its headers. A low-traffic connection also uses this read size, which fits about forty
/// command PDUs without data.
const READ_AHEAD: usize = 2 * 1024;

/// The maximum number of receive buffers kept for reuse, which is enough for the large PDUs that initiators
/// keep in flight. Reuse avoids the page faults of a newly allocated buffer.
const SPARES_MAX: usize = 8;

/// Receive buffer sizes are multiples of this value, so that a buffer can be reused for a PDU of similar
/// length.
const CAPACITY_STEP: usize = 64 * 1024;

/// A PDU whose lengths and digests are verified, but whose header is not yet decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawPdu {
    /// Basic header segment.
    pub bhs: Bhs,
    /// All additional header segments with their padding.
    pub ahs: Bytes,
    /// Data segment without padding.
    pub data: Bytes,
}

/// The limits on received PDUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameLimits {
    /// The MaxRecvDataSegmentLength that we declared, in bytes.
    pub data_segment_len: u32,
    /// Longest TotalAHSLength in bytes, 0 to [`AHS_LEN_MAX`].
    pub ahs_len: usize,
}

impl Default for FrameLimits {
    /// The limits of the login phase (RFC 7143 §13.12).
    fn default() -> Self {
        Self { data_segment_len: DATA_SEGMENT_LEN_DEFAULT, ahs_len: AHS_LEN_MAX }
    }
}

/// A framing error, caused by the peer or the network.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The data digest is wrong. Framing is intact, so the next call continues with the next PDU. On the
    /// wire: a target sends Reject 02h with this header (RFC 7143 §7.8).
    #[error("data digest of a PDU with opcode {:#04x} is {found:#010x}, computed {computed:#010x}", .bhs[0] & OPCODE_MASK)]
    DataDigest {
        /// Header of the discarded PDU.
        bhs: Box<Bhs>,
        /// The digest that the peer sent.
        found: u32,
        /// The digest computed over the received data.
        computed: u32,
    },
    /// The header digest is wrong, so the lengths cannot be trusted and the connection must be dropped (RFC
    /// 7143 §7.7). Nothing is sent.
    #[error("header digest is {found:#010x}, computed {computed:#010x}; PDU framing is lost")]
    HeaderDigest {
        /// The digest that the peer sent.
        found: u32,
        /// The digest computed over the received headers.
        computed: u32,
    },
    /// DataSegmentLength exceeds our declared limit. On the wire: a target may send Reject 09h with this
    /// header before it drops the connection.
    #[error(
        "PDU with opcode {:#04x}: DataSegmentLength {len} is above the {limit} bytes that MaxRecvDataSegmentLength allows",
        .bhs[0] & OPCODE_MASK
    )]
    DataTooLong {
        /// Header of the PDU.
        bhs: Box<Bhs>,
        /// DataSegmentLength.
        len: usize,
        /// The limit in force.
        limit: u32,
    },
    /// TotalAHSLength is above our limit. A target responds as it does for [`Self::DataTooLong`].
    #[error("PDU with opcode {:#04x}: TotalAHSLength of {len} bytes is above the limit of {limit}", .bhs[0] & OPCODE_MASK)]
    AhsTooLong {
        /// Header of the PDU.
        bhs: Box<Bhs>,
        /// TotalAHSLength in bytes.
        len: usize,
        /// The limit in force.
        limit: usize,
    },
}

impl FrameError {
    /// Whether the framer can no longer find PDU boundaries. If so, every later call to [`Framer::next_pdu`]
    /// returns the same error.
    #[must_use]
    pub const fn is_fatal(&self) -> bool {
        !matches!(self, Self::DataDigest { .. })
    }
}

/// The receive buffer and framing state of a connection.
#[derive(Debug, Default)]
pub struct Framer {
    buffer: BytesMut,
    /// Previous receive buffers. A buffer can be reused once all PDU slices that refer to it are dropped.
    spares: Vec<BytesMut>,
    limits: FrameLimits,
    digests: Digests,
    /// The headers at the front of the buffer have passed the digest and length checks.
    headers_checked: bool,
    /// The last PDU was large, so the next one probably is too.
    after_large: bool,
    /// The connection has had little traffic, so use small reads and a small buffer.
    quiet: bool,
    /// The PDU whose data segment is being received into the caller's memory.
    placed: Option<Placed>,
    fatal: Option<FrameError>,
}

/// The offsets of the parts of the PDU at the front of the buffer.
struct Layout {
    headers: usize,
    data_start: usize,
    data_len: usize,
    end: usize,
}

impl Framer {
    /// Creates a framer with the given limits and without digests, as at the start of a login.
    #[must_use]
    pub fn new(limits: FrameLimits) -> Self {
        Self { limits, quiet: true, ..Self::default() }
    }

    /// Sets the limits for every PDU that has not been returned yet.
    pub fn set_limits(&mut self, limits: FrameLimits) {
        self.limits = limits;
        self.headers_checked = false;
    }

    /// Sets the digests for all bytes that have not been framed yet. Call it between the last login PDU and
    /// the next [`Framer::next_pdu`].
    pub fn set_digests(&mut self, digests: Digests) {
        self.digests = digests;
        self.headers_checked = false;
    }

    /// Appends received bytes by copying them.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// The buffer for the next read, limited to the preferred read size.
    ///
    /// While a large PDU is arriving, the preferred size is the rest of that PDU. On a low-traffic connection
    /// and after a large PDU, reads are kept small. Otherwise a read may fill the free space, which is at
    /// least a quarter of [`READ_CHUNK`].
    pub fn room(&mut self) -> Limit<&mut BytesMut> {
        let missing = self.placed.as_ref().map_or(0, Placed::missing);
        let limit = if missing > 0 { missing } else { self.prepare() };
        match &mut self.placed {
            Some(placed) if missing > 0 => placed.memory_mut().limit(limit),
            _ => (&mut self.buffer).limit(limit),
        }
    }

    /// Ensures buffer space and returns the size of the next read.
    fn prepare(&mut self) -> usize {
        // Use the PDU's length to size the buffer only after its header has been validated.
        let begun = self.layout().filter(|_| self.headers_checked).map_or(0, |layout| layout.end);
        let (least, wanted, limit) = if begun >= LARGE_PDU {
            let rest = begun.saturating_sub(self.buffer.len()) + READ_AHEAD;
            (rest, rest, rest)
        } else if begun == 0 && (self.after_large || self.quiet) {
            (READ_AHEAD, READ_AHEAD, READ_AHEAD)
        } else {
            (READ_CHUNK / 4, READ_CHUNK, usize::MAX)
        };
        if self.buffer.is_empty() {
            // If no PDU still refers to the buffer, rewind to its start, which is probably still in the CPU
            // cache.
            let _ = self.buffer.try_reclaim(self.buffer.capacity() + 1);
        }
        if self.buffer.capacity() - self.buffer.len() < least {
            self.make_room(wanted);
        }
        limit
    }

    fn make_room(&mut self, wanted: usize) {
        if self.buffer.try_reclaim(wanted) {
            return;
        }
        let needed = self.buffer.len() + wanted;
        let free = self.spares.iter_mut().position(|spare| spare.try_reclaim(needed));
        let mut next = match free {
            Some(at) => self.spares.swap_remove(at),
            None if self.quiet => BytesMut::with_capacity(needed),
            None => BytesMut::with_capacity(needed.next_multiple_of(CAPACITY_STEP)),
        };
        next.extend_from_slice(&self.buffer);
        let mut old = std::mem::replace(&mut self.buffer, next);
        old.clear();
        if self.spares.len() == SPARES_MAX {
            self.spares.swap_remove(0);
        }
        self.spares.push(old);
    }

    /// Frees unused receive buffers. Call it when the connection has been idle for a while.
    pub fn relax(&mut self) {
        self.spares = Vec::new();
        if self.buffer.is_empty() {
            self.buffer = BytesMut::new();
            self.quiet = true;
        }
    }

    /// Bytes received and not yet returned. If this is not zero when the connection ends, the last PDU was
    /// truncated.
    #[must_use]
    pub fn buffered(&self) -> usize {
        self.buffer.len() + self.placed.as_ref().map_or(0, Placed::received)
    }

    /// The next complete PDU. `None` if more bytes are needed, or if a PDU is pending for
    /// [`Framer::next_placed`].
    ///
    /// # Errors
    /// Fails on a wrong digest or a length above the limits. Unless the error is
    /// [fatal](FrameError::is_fatal), the next call continues with the next PDU.
    pub fn next_pdu(&mut self) -> Result<Option<RawPdu>, FrameError> {
        if let Some(error) = &self.fatal {
            return Err(error.clone());
        }
        let taken = self.split_pdu();
        if let Err(error) = &taken
            && error.is_fatal()
        {
            self.fatal = Some(error.clone());
            self.buffer = BytesMut::new();
        }
        taken
    }

    fn split_pdu(&mut self) -> Result<Option<RawPdu>, FrameError> {
        if self.placed.is_some() {
            return Ok(None);
        }
        let Some(layout) = self.layout() else { return Ok(None) };
        if !self.check_headers(&layout)? || self.buffer.len() < layout.end {
            // Switch to full-size socket reads if the headers have arrived but the data segment has not.
            self.quiet &= !self.headers_checked;
            return Ok(None);
        }
        self.headers_checked = false;
        self.quiet &= self.buffer.len() < READ_AHEAD;
        self.after_large = layout.end >= LARGE_PDU;
        let pdu = self.buffer.split_to(layout.end).freeze();
        let mut bhs = [0; BHS_LEN];
        bhs.copy_from_slice(&pdu[..BHS_LEN]);
        let padded_end = layout.data_start + layout.data_len + padding(layout.data_len);
        if self.digests.data && layout.data_len > 0 {
            let found = digest_at(&pdu, padded_end);
            let computed = crc32c(&pdu[layout.data_start..padded_end]).value();
            if found != computed {
                return Err(FrameError::DataDigest { bhs: Box::new(bhs), found, computed });
            }
        }
        // Use `Bytes::new` for an empty segment, so that it does not keep the receive buffer allocated.
        let part = |from, to| if from == to { Bytes::new() } else { pdu.slice(from..to) };
        Ok(Some(RawPdu {
            bhs,
            ahs: part(BHS_LEN, layout.headers),
            data: part(layout.data_start, layout.data_start + layout.data_len),
        }))
    }

    /// Computes the segment offsets of the first PDU in the receive buffer. Returns `None` until its basic
    /// header segment is complete.
    fn layout(&self) -> Option<Layout> {
        let bhs = self.buffer.first_chunk::<BHS_LEN>()?;
        let headers = BHS_LEN + usize::from(bhs[4]) * 4;
        let data_start = headers + if self.digests.header { DIGEST_LEN } else { 0 };
        let data_len = u32::from_be_bytes([0, bhs[5], bhs[6], bhs[7]]) as usize;
        let data_digest = if self.digests.data && data_len > 0 { DIGEST_LEN } else { 0 };
        let end = data_start + data_len + padding(data_len) + data_digest;
        Some(Layout { headers, data_start, data_len, end })
    }

    /// Checks the headers' digest and lengths. Returns `false` if more bytes are needed.
    ///
    /// Without header digests, the lengths are checked as soon as they arrive. Otherwise the digest is
    /// verified first, which means waiting for at most 1024 more bytes.
    fn check_headers(&mut self, layout: &Layout) -> Result<bool, FrameError> {
        if self.headers_checked {
            return Ok(true);
        }
        if self.digests.header {
            if self.buffer.len() < layout.data_start {
                return Ok(false);
            }
            let found = digest_at(&self.buffer, layout.headers);
            let computed = crc32c(&self.buffer[..layout.headers]).value();
            if found != computed {
                return Err(FrameError::HeaderDigest { found, computed });
            }
        }
        self.check_lengths(layout)?;
        self.headers_checked = true;
        Ok(true)
    }

    fn check_lengths(&self, layout: &Layout) -> Result<(), FrameError> {
        let Some(bhs) = self.buffer.first_chunk::<BHS_LEN>() else { return Ok(()) };
        let ahs_len = layout.headers - BHS_LEN;
        if ahs_len > self.limits.ahs_len {
            let (bhs, limit) = (Box::new(*bhs), self.limits.ahs_len);
            return Err(FrameError::AhsTooLong { bhs, len: ahs_len, limit });
        }
        if layout.data_len > self.limits.data_segment_len as usize {
            let (bhs, limit) = (Box::new(*bhs), self.limits.data_segment_len);
            return Err(FrameError::DataTooLong { bhs, len: layout.data_len, limit });
        }
        Ok(())
    }
}

/// The digest at offset `at`, which the caller has checked is in bounds.
fn digest_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

#[cfg(test)]
mod tests;
