//! Detects that a LUN was restored from a backup. An exclusive claim keeps the checksums of a few blocks that
//! it most recently made durable, called "witnesses".
//!
//! A crash cannot change these blocks, and no other initiator can write them. If a block differs after an
//! outage, the LUN was restored from a backup or has lost flushed data, and the claim must not continue.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use crate::block::io::Io;
use crate::limits::{WITNESSES_MAX, WITNESSES_PER_FLUSH};

#[derive(Debug)]
struct Witness {
    range: Range<u64>,
    checksum: u32,
    /// Whether the block must be read back and verified before callers' requests continue.
    unverified: bool,
}

/// A block that is written but not yet flushed. Once flushed, it becomes a `Witness`, a block whose checksum
/// is verified after an outage.
#[derive(Debug)]
struct Candidate {
    offset: u64,
    block: Bytes,
    /// The write's sequence number. A flush of the writes up to this number makes the block durable.
    position: u64,
}

/// Recently written blocks that are used to detect a restore from backup. The `durable` blocks are read back
/// and verified after an outage. A flush moves blocks from `unflushed` to `durable`. Both lists are ordered
/// oldest first, and no two entries overlap.
#[derive(Debug, Default)]
pub struct Witnesses {
    durable: VecDeque<Witness>,
    unflushed: VecDeque<Candidate>,
    verifying: bool,
}

impl Witnesses {
    /// Records `block`, the first block of a completed write, for later verification. `position` is the
    /// write's sequence number, or `None` if the write is already durable.
    pub fn written(&mut self, offset: u64, block: Bytes, position: Option<u64>) {
        // Skip a block of zeroes, because it would probably be identical in a restored backup.
        if lunkeep_common::compare::is_zero(&block) {
            return;
        }
        self.forget(&(offset..offset + block.len() as u64));
        let Some(position) = position else { return self.add(offset, &block) };
        if self.unflushed.len() == WITNESSES_PER_FLUSH {
            self.unflushed.pop_front();
        }
        self.unflushed.push_back(Candidate { offset, block, position });
    }

    fn add(&mut self, offset: u64, block: &[u8]) {
        if self.durable.len() == WITNESSES_MAX {
            self.durable.pop_front();
        }
        let range = offset..offset + block.len() as u64;
        self.durable.push_back(Witness { range, checksum: crc32c::crc32c(block), unverified: false });
    }

    /// Handles a successful flush of the writes up to sequence number `covers`, by moving their blocks from
    /// `unflushed` to `durable`.
    pub fn flushed(&mut self, covers: u64) {
        while self.unflushed.front().is_some_and(|candidate| candidate.position <= covers)
            && let Some(candidate) = self.unflushed.pop_front()
        {
            self.add(candidate.offset, &candidate.block);
        }
    }

    /// Stops tracking the blocks that overlap `range`. Call this before sending a write, because even a
    /// failed write may change the medium.
    pub fn forget(&mut self, range: &Range<u64>) {
        let is_outside = |start: u64, end: u64| end <= range.start || range.end <= start;
        self.durable.retain(|witness| is_outside(witness.range.start, witness.range.end));
        self.unflushed.retain(|entry| is_outside(entry.offset, entry.offset + entry.block.len() as u64));
        self.verifying = self.verifying && self.durable.iter().any(|witness| witness.unverified);
    }

    /// Marks every sampled block to be read back and verified, because the device may have restarted.
    pub fn suspect(&mut self) {
        self.unflushed.clear();
        self.durable.iter_mut().for_each(|witness| witness.unverified = true);
        self.verifying = !self.durable.is_empty();
    }

    pub(crate) const fn is_verifying(&self) -> bool {
        self.verifying
    }

    /// Returns a read request for each sampled block that is not yet verified.
    pub fn requests(&self) -> impl Iterator<Item = Io> {
        let unverified = self.durable.iter().filter(|witness| witness.unverified);
        unverified.map(|Witness { range, .. }| Io::Read { offset: range.start, len: range.end - range.start })
    }

    /// Checks the data read by one of the [requests](Self::requests). Returns false if the block has changed.
    pub fn verify(&mut self, offset: u64, data: &[u8]) -> bool {
        let Some(witness) = self.durable.iter_mut().find(|witness| witness.range.start == offset) else {
            return true;
        };
        if witness.unverified && witness.checksum != crc32c::crc32c(data) {
            return false;
        }
        witness.unverified = false;
        self.verifying = self.durable.iter().any(|witness| witness.unverified);
        true
    }
}
