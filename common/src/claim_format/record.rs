//! The claim record: one block that stores the epoch of the LUN's latest claim, and how long its lease lasts.
//!
//! | Bytes | Contents (big-endian) |
//! |---|---|
//! | 0 to 7 | `LKCLAIM1` |
//! | 8 to 15 | the claim's key |
//! | 16 to 19 | its epoch |
//! | 20 to 27 | its lease timeout in nanoseconds, or zero if the claim states none |
//! | 28 to 31 | CRC-32C of bytes 0 to 27 |
//! | 32 to the end | zero |
//!
//! An all-zero block means that no record has been written. Any other block without the magic is foreign data
//! and is never overwritten.

use std::time::Duration;

use crate::scsi::persistent::Key;

const MAGIC: [u8; 8] = *b"LKCLAIM1";
const LEASE_TIMEOUT: usize = 20;
const CHECKED: usize = 28;
const LEN: usize = 32;

/// The on-disk record that a node writes when it claims the LUN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClaimRecord {
    /// The reservation key of the claiming node.
    pub key: Key,
    /// The claim's epoch, which is higher than the epochs of all earlier claims.
    pub epoch: u32,
}

/// Why a block cannot be decoded as a claim record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The block is not empty, but holds something other than a claim record.
    #[error(
        "the block for the claim record holds other data; `lunkeep-initiator claim URL --migrate` switches to a whole-disk claim"
    )]
    Foreign,
    /// The block has the right magic number but a wrong checksum.
    #[error(
        "the claim record has a wrong checksum; `lunkeep-initiator claim URL --migrate` writes a new one outside the data"
    )]
    Damaged,
}

impl ClaimRecord {
    /// Encodes the record without a lease timeout, zero-padded to `block_len` bytes.
    #[must_use]
    pub fn encode(&self, block_len: u32) -> Vec<u8> {
        self.encode_with_lease(block_len, None)
    }

    /// Encodes the record, zero-padded to `block_len` bytes. A node that fences this claim waits for
    /// `lease_timeout` before it acts as the owner.
    #[must_use]
    pub fn encode_with_lease(&self, block_len: u32, lease_timeout: Option<Duration>) -> Vec<u8> {
        let nanoseconds = u64::try_from(lease_timeout.unwrap_or_default().as_nanos()).unwrap_or(u64::MAX);
        let mut block =
            [&MAGIC[..], &self.key.0.to_be_bytes(), &self.epoch.to_be_bytes(), &nanoseconds.to_be_bytes()]
                .concat();
        block.extend(crc32c::crc32c(&block).to_be_bytes());
        block.resize(usize::try_from(block_len).unwrap_or(LEN).max(LEN), 0);
        block
    }

    /// The lease timeout in a block. `None` if the block holds no valid record, or one that states no timeout.
    #[must_use]
    pub fn lease_timeout(block: &[u8]) -> Option<Duration> {
        Self::decode(block).ok()??;
        let nanoseconds = u64::from_be_bytes(*block.get(LEASE_TIMEOUT..)?.first_chunk()?);
        (nanoseconds > 0).then_some(Duration::from_nanos(nanoseconds))
    }

    /// Decodes a block. Returns `None` if it is all zeroes.
    ///
    /// # Errors
    /// Fails if the block holds foreign data or has a wrong checksum.
    pub fn decode(block: &[u8]) -> Result<Option<Self>, RecordError> {
        if block.len() >= LEN && crate::compare::is_zero(block) {
            return Ok(None);
        }
        let bytes: &[u8; LEN] = block.first_chunk().ok_or(RecordError::Foreign)?;
        if !bytes.starts_with(&MAGIC) {
            return Err(RecordError::Foreign);
        }
        let number = |from: usize, to: usize| {
            bytes.iter().take(to).skip(from).fold(0, |sum, &byte| sum << 8 | u64::from(byte))
        };
        let checksum = crc32c::crc32c(bytes.get(..CHECKED).unwrap_or_default());
        let epoch = u32::try_from(number(16, 20)).ok();
        match epoch {
            Some(epoch) if number(CHECKED, LEN) == u64::from(checksum) => {
                Ok(Some(Self { key: Key(number(8, 16)), epoch }))
            }
            _ => Err(RecordError::Damaged),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECORD: ClaimRecord = ClaimRecord { key: Key(0x0102_0304_0506_0708), epoch: 7 };

    #[test]
    fn record_round_trips() {
        let block = RECORD.encode(512);
        assert_eq!(
            (block.len(), &block[..8], &block[8..20]),
            (512, &b"LKCLAIM1"[..], &[1, 2, 3, 4, 5, 6, 7, 8, 0, 0, 0, 7][..])
        );
        assert_eq!(ClaimRecord::decode(&block), Ok(Some(RECORD)));
        assert_eq!(ClaimRecord::decode(&[0; 512]), Ok(None));
    }

    #[test]
    fn lease_timeout_is_stored_beside_the_epoch() {
        let timeout = Duration::from_secs(10);
        let mut block = RECORD.encode_with_lease(512, Some(timeout));
        assert_eq!(block[20..28], [0, 0, 0, 2, 0x54, 0x0b, 0xe4, 0]);
        assert_eq!(ClaimRecord::decode(&block), Ok(Some(RECORD)));
        assert_eq!(ClaimRecord::lease_timeout(&block), Some(timeout));
        assert_eq!(ClaimRecord::lease_timeout(&RECORD.encode(512)), None);
        block[27] += 1;
        assert_eq!(ClaimRecord::lease_timeout(&block), None, "the checksum is wrong");
    }

    #[test]
    fn detects_every_bit_flip() {
        for bit in 0..LEN * 8 {
            let mut block = RECORD.encode(512);
            block[bit / 8] ^= 1 << (bit % 8);
            assert!(ClaimRecord::decode(&block).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn bad_magic_and_bad_checksum_give_different_errors() {
        assert_eq!(ClaimRecord::decode(&[7; 512]), Err(RecordError::Foreign));
        assert_eq!(ClaimRecord::decode(&[]), Err(RecordError::Foreign));
        let mut block = RECORD.encode(4096);
        block[19] += 1;
        assert_eq!(ClaimRecord::decode(&block), Err(RecordError::Damaged));
    }
}
