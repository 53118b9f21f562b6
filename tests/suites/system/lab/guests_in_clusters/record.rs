//! The records that the guest writes, one to a sector. Both the guest and the test compile this file.

pub(crate) const LEN: usize = 512;
const CHECKSUM_AT: usize = LEN - 8;

/// The record for sector `number`: that number, the writer's `counter` repeated, and a checksum.
pub(crate) fn make(number: u64, counter: u64) -> [u8; LEN] {
    let mut record = [0; LEN];
    for word in record.as_chunks_mut::<8>().0 {
        *word = counter.to_le_bytes();
    }
    record[..8].copy_from_slice(&number.to_le_bytes());
    let checksum = checksum(&record[..CHECKSUM_AT]);
    record[CHECKSUM_AT..].copy_from_slice(&checksum.to_le_bytes());
    record
}

/// The counter in `sector`, if that is an intact record for sector `number`.
pub(crate) fn counter(number: u64, sector: &[u8]) -> Option<u64> {
    let counter = u64::from_le_bytes(*sector.get(8..)?.first_chunk()?);
    (sector == make(number, counter)).then_some(counter)
}

/// FNV-1a.
fn checksum(bytes: &[u8]) -> u64 {
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    for byte in bytes {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    }
    hash
}
