//! The data that is written under locks, and the mapping from data blocks to locks.

use bytes::Bytes;
use lunkeep_common::scsi::persistent::Key;
use lunkeep_initiator::cluster::lock::{Bucket, Mode, Resource, Span};

use super::super::target::BLOCK_LEN;

/// Number of data blocks. The first `NAMED` have a named lock each; the others use range locks.
pub(super) const BLOCKS: u64 = 5;
const NAMED: u64 = 3;

/// A data block: a counter that each write increments, and its last writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(super) struct Content {
    pub(super) count: u64,
    pub(super) writer: Key,
    /// The writer's sequence number for this write.
    pub(super) serial: u64,
    /// If the block was written while recovering from a node's failure, that node's reservation key;
    /// otherwise zero. Recovery writes leave the counter unchanged.
    pub(super) victim: Key,
}

impl Content {
    pub(super) fn encode(self) -> Bytes {
        let words = [self.count, self.writer.0, self.serial, self.victim.0].map(u64::to_be_bytes).concat();
        let len = BLOCK_LEN as usize;
        Bytes::from(words.repeat(len.div_ceil(words.len()))).slice(..len)
    }

    pub(super) fn decode(block: &[u8]) -> Self {
        let word = |at: usize| u64::from_be_bytes(block[at * 8..at * 8 + 8].try_into().unwrap());
        Self { count: word(0), writer: Key(word(1)), serial: word(2), victim: Key(word(3)) }
    }
}

/// The lock that protects `block`. With `wide`, a range lock covers the whole resource.
pub(super) fn lock_of(block: u64, wide: bool) -> (Resource, Span) {
    if block < NAMED {
        return (Resource::new(&format!("file {block}")).unwrap(), Span::ALL);
    }
    let span = if wide { Span::ALL } else { Span::new(block, block + 1).unwrap() };
    (Resource::new("parts").unwrap(), span)
}

/// Whether `bucket` grants `owner` the exclusive lock for `block`.
pub(super) fn may_write(bucket: &Bucket, owner: Key, block: u64) -> bool {
    let (resource, span) = lock_of(block, false);
    bucket.entries.iter().any(|entry| {
        let there = entry.resource == resource && entry.span.overlaps(span);
        there && entry.owner == owner && entry.held() == Some(Mode::Exclusive)
    })
}

/// Describes two conflicting holders in `bucket`, if there are any.
pub(super) fn clash(bucket: &Bucket) -> Option<String> {
    let held: Vec<_> = bucket.entries.iter().filter_map(|entry| Some((entry, entry.held()?))).collect();
    for (at, (one, mode)) in held.iter().enumerate() {
        for (other, beside) in held.iter().skip(at + 1) {
            let same = one.resource == other.resource && one.span.overlaps(other.span);
            if same && !mode.goes_with(*beside) {
                return Some(format!("{one:?} beside {other:?}"));
            }
        }
    }
    None
}
