//! Corrupts the data of a READ or WRITE.

use std::ops::RangeInclusive;

use bytes::Bytes;
use twox_hash::XxHash64;

use crate::device::{MediaOp, MediaReply};

/// Flips one bit in each of some logical blocks. The bit depends only on the seed and the block's address.
#[derive(Clone, Debug)]
pub(crate) struct Corruption {
    pub(super) blocks: RangeInclusive<u64>,
    pub(super) block_len: u32,
    pub(super) seed: u64,
}

/// A read whose data is to be corrupted.
#[derive(Debug)]
pub(crate) struct CorruptRead {
    corruption: Corruption,
    offset: u64,
}

impl Corruption {
    /// Corrupts a write at once. For a read, returns what corrupts its reply.
    pub(crate) fn apply(self, op: &mut MediaOp) -> Option<Box<CorruptRead>> {
        match op {
            MediaOp::Read { offset, .. } => Some(Box::new(CorruptRead { corruption: self, offset: *offset })),
            MediaOp::Write { offset, data, .. } => {
                *data = vec![self.flip(*offset, data.concat())];
                None
            }
            _ => None,
        }
    }

    fn flip(&self, offset: u64, mut data: Vec<u8>) -> Bytes {
        let blocks = (offset / u64::from(self.block_len)..).zip(data.chunks_mut(self.block_len as usize));
        for (address, block) in blocks.filter(|(address, _)| self.blocks.contains(address)) {
            let [low, high, bit, ..] = XxHash64::oneshot(self.seed, &address.to_le_bytes()).to_le_bytes();
            block[usize::from(u16::from_le_bytes([low, high])) % block.len()] ^= 1 << (bit % 8);
        }
        data.into()
    }
}

impl CorruptRead {
    pub(crate) fn apply(&self, reply: &mut MediaReply) {
        if let MediaReply::Data(data) = reply {
            // Keep the original, which holds the read's share of the memory budget.
            *data = Bytes::from_owner(Corrupted {
                data: self.corruption.flip(self.offset, data.to_vec()),
                _original: data.clone(),
            });
        }
    }
}

struct Corrupted {
    data: Bytes,
    _original: Bytes,
}

impl AsRef<[u8]> for Corrupted {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}
