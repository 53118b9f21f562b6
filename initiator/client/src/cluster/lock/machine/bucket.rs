//! One block of the lock area: the holders and waiters of the resources that hash to it.
//!
//! | Bytes | Contents (big-endian) |
//! |---|---|
//! | 0 to 7 | `LKLOCKS1` |
//! | 8 to 15 | Version, incremented by every write so that block contents never repeat |
//! | 16 to 19 | Number of entries |
//! | 20 to 23 | CRC-32C of the block, computed with this field zeroed |
//! | 24 on | The entries, packed, then zero padding |
//!
//! An entry:
//!
//! | Length | Contents |
//! |---|---|
//! | 1 | Flags, see below |
//! | 1 | Length of the name, or 255 to reuse the previous entry's name |
//! | variable | The name ([`Resource`]) |
//! | 8 | The owner's key |
//! | 16 | Start and end of the span, if flag bit 4 is set |
//!
//! | Flag bits | Meaning |
//! |---|---|
//! | 0 and 1 | 0: holder, 1: waiter, 2: recovery marker |
//! | 2 | Exclusive mode |
//! | 3 | A waiter has probed the holder |
//! | 4 | A span follows |
//! | 5 | The name is stored as a digest and a suffix |
//! | 6 and 7 | Number of acknowledged probes, modulo 4 |
//!
//! An all-zero block is an empty bucket with version 0. Any other block without the magic is foreign data and
//! is never overwritten.

use lunkeep_common::scsi::persistent::Key;

use super::resource::{Mode, Resource, Span};

const MAGIC: [u8; 8] = *b"LKLOCKS1";
const HEADER_LEN: usize = 24;
/// Offset of the checksum.
const CHECKSUM: usize = 20;
/// Name length that means "same name as the previous entry".
const SAME: u8 = 255;

const EXCLUSIVE: u8 = 1 << 2;
const ASKED: u8 = 1 << 3;
const SPAN: u8 = 1 << 4;
const LONG: u8 = 1 << 5;
/// Shift of the acknowledgement counter in the flags.
const ANSWERS: u32 = 6;

/// The state of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The owner holds the lock.
    Holds {
        /// The held mode.
        mode: Mode,
        /// Liveness probe: set by a waiter, cleared by the holder.
        asked: bool,
        /// The number of liveness probes that the holder has acknowledged, modulo 4. It lets a waiter see the
        /// acknowledgement even if another waiter has already set `asked` again.
        answers: u8,
    },
    /// The owner is queued behind the preceding entries.
    Waits {
        /// The requested mode.
        mode: Mode,
    },
    /// A marker that the recovery callback has completed for this dead owner, so its locks can be freed. Used
    /// only in entries of the recovery lock.
    Recovered,
}

/// One holder or waiter of a resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The locked resource.
    pub resource: Resource,
    /// The locked range.
    pub span: Span,
    /// The reservation key of the holder or waiter.
    pub owner: Key,
    /// Whether the owner holds the lock or waits for it.
    pub standing: Standing,
}

impl Entry {
    /// The held mode, or `None` if the entry is not a holder.
    #[must_use]
    pub const fn held(&self) -> Option<Mode> {
        match self.standing {
            Standing::Holds { mode, .. } => Some(mode),
            Standing::Waits { .. } | Standing::Recovered => None,
        }
    }

    /// Acknowledges a pending liveness probe.
    pub(super) const fn answer(&mut self) {
        if let Standing::Holds { asked: asked @ true, answers, .. } = &mut self.standing {
            (*asked, *answers) = (false, (*answers + 1) % 4);
        }
    }

    /// The held or requested mode.
    pub(super) const fn mode(&self) -> Option<Mode> {
        match self.standing {
            Standing::Holds { mode, .. } | Standing::Waits { mode } => Some(mode),
            Standing::Recovered => None,
        }
    }

    /// Whether this entry conflicts with another owner's request.
    pub(super) fn conflicts_with(&self, resource: &Resource, span: Span, mode: Mode) -> bool {
        let conflicts = self.mode().is_some_and(|own| !own.goes_with(mode));
        conflicts && self.resource == *resource && self.span.overlaps(span)
    }
}

/// The decoded contents of one lock block.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bucket {
    /// Incremented by every write.
    pub version: u64,
    /// The entries. Waiters are in arrival order.
    pub entries: Vec<Entry>,
}

/// Why a block cannot be decoded as a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BucketError {
    /// The block holds other data.
    #[error(
        "the lock area holds other data; stop all nodes, then run `lunkeep-initiator claim URL --migrate` to keep locks outside the data"
    )]
    Foreign,
    /// The block has the magic, but a wrong checksum or malformed entries.
    #[error(
        "a block of the lock area has a wrong checksum; stop all nodes, then run `lunkeep-initiator claim URL --migrate` to replace it"
    )]
    Damaged,
}

impl Bucket {
    /// Encodes the bucket, or returns `None` if the entries do not fit in `block_len` bytes.
    #[must_use]
    pub fn encode(&self, block_len: u32) -> Option<Vec<u8>> {
        let count = u32::try_from(self.entries.len()).ok()?;
        let mut block = [&MAGIC[..], &self.version.to_be_bytes(), &count.to_be_bytes(), &[0; 4]].concat();
        let mut last = None;
        for entry in &self.entries {
            let mut flags = match entry.standing {
                Standing::Holds { asked, answers, .. } => (answers << ANSWERS) | (u8::from(asked) * ASKED),
                Standing::Waits { .. } => 1,
                Standing::Recovered => 2,
            };
            flags |= u8::from(entry.mode() == Some(Mode::Exclusive)) * EXCLUSIVE;
            flags |= u8::from(entry.span != Span::ALL) * SPAN;
            flags |= u8::from(entry.resource.is_long()) * LONG;
            block.push(flags);
            if last == Some(&entry.resource) {
                block.push(SAME);
            } else {
                let name = entry.resource.bytes();
                block.push(u8::try_from(name.len()).ok().filter(|&len| len != SAME)?);
                block.extend(name);
            }
            block.extend(entry.owner.0.to_be_bytes());
            if entry.span != Span::ALL {
                block.extend(entry.span.start().to_be_bytes());
                block.extend(entry.span.end().to_be_bytes());
            }
            last = Some(&entry.resource);
        }
        let len = usize::try_from(block_len).ok()?;
        if block.len() > len {
            return None;
        }
        block.resize(len, 0);
        let checksum = crc32c::crc32c(&block).to_be_bytes();
        block.get_mut(CHECKSUM..HEADER_LEN)?.copy_from_slice(&checksum);
        Some(block)
    }

    /// Decodes a block.
    ///
    /// # Errors
    /// Fails if the block holds foreign data or is corrupt.
    pub fn decode(block: &[u8]) -> Result<Self, BucketError> {
        if lunkeep_common::compare::is_zero(block) {
            return Ok(Self::default());
        }
        if !block.starts_with(&MAGIC) {
            return Err(BucketError::Foreign);
        }
        Self::parse(block).ok_or(BucketError::Damaged)
    }

    fn parse(block: &[u8]) -> Option<Self> {
        let mut zeroed = block.to_vec();
        zeroed.get_mut(CHECKSUM..HEADER_LEN)?.fill(0);
        let mut rest = Cursor(block.get(MAGIC.len()..)?);
        let (version, count) = (rest.number()?, u32::from_be_bytes(*rest.take()?));
        if u32::from_be_bytes(*rest.take()?) != crc32c::crc32c(&zeroed) {
            return None;
        }
        let mut entries: Vec<Entry> = Vec::new();
        for _ in 0..count {
            let [flags, len] = *rest.take()?;
            let resource = match (len, entries.last()) {
                (SAME, last) => last?.resource.clone(),
                (len, _) => Resource::of(rest.bytes(len.into())?, flags & LONG != 0)?,
            };
            let owner = Key(rest.number()?);
            let span = match flags & SPAN {
                0 => Span::ALL,
                _ => Span::new(rest.number()?, rest.number()?)?,
            };
            let mode = if flags & EXCLUSIVE == 0 { Mode::Shared } else { Mode::Exclusive };
            let standing = match flags & 3 {
                0 => Standing::Holds { mode, asked: flags & ASKED != 0, answers: flags >> ANSWERS },
                1 => Standing::Waits { mode },
                2 => Standing::Recovered,
                _ => return None,
            };
            entries.push(Entry { resource, span, owner, standing });
        }
        Some(Self { version, entries })
    }

    /// Whether the entries fit in one block.
    pub(super) fn fits(&self, block_len: u32) -> bool {
        self.encode(block_len).is_some()
    }

    /// Inserts an entry after the last one for its resource, so that the name is stored once.
    pub(super) fn add(&mut self, entry: Entry) {
        let last = self.entries.iter().rposition(|other| other.resource == entry.resource);
        let at = last.map_or(self.entries.len(), |last| last + 1);
        self.entries.insert(at, entry);
    }
}

/// A cursor over the unread bytes.
struct Cursor<'a>(&'a [u8]);

impl<'a> Cursor<'a> {
    fn take<const N: usize>(&mut self) -> Option<&'a [u8; N]> {
        let (first, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(first)
    }

    fn bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        let (first, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(first)
    }

    fn number(&mut self) -> Option<u64> {
        self.take().map(|bytes| u64::from_be_bytes(*bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(name: &str, owner: u64, standing: Standing) -> Entry {
        Entry { resource: Resource::new(name).unwrap(), span: Span::ALL, owner: Key(owner), standing }
    }

    fn bucket() -> Bucket {
        let exclusive = Standing::Holds { mode: Mode::Exclusive, asked: true, answers: 3 };
        let shared = Standing::Holds { mode: Mode::Shared, asked: false, answers: 0 };
        let mut entries = vec![
            entry("a", 1, exclusive),
            entry("a", 2, Standing::Waits { mode: Mode::Shared }),
            entry(&"long ".repeat(20), 3, shared),
            entry("b", u64::MAX, Standing::Waits { mode: Mode::Exclusive }),
        ];
        entries[3].span = Span::new(7, 1 << 40).unwrap();
        let resource = Resource::recovery();
        entries.push(Entry { resource, span: Span::ALL, owner: Key(9), standing: Standing::Recovered });
        Bucket { version: 77, entries }
    }

    #[test]
    fn bucket_round_trips() {
        let block = bucket().encode(512).unwrap();
        assert_eq!(
            (block.len(), &block[..8], &block[8..20]),
            (512, &b"LKLOCKS1"[..], &[0, 0, 0, 0, 0, 0, 0, 77, 0, 0, 0, 5][..])
        );
        // The first entry has flags 0xcc (exclusive, probed, three acknowledgements) and the one-byte name
        // `a`. The second entry reuses that name (length 255).
        assert_eq!(block[24..38], [0xcc, 1, b'a', 0, 0, 0, 0, 0, 0, 0, 1, 1, 255, 0]);
        assert_eq!(Bucket::decode(&block), Ok(bucket()));
        assert_eq!(Bucket::decode(&[0; 512]), Ok(Bucket::default()));
        assert_eq!(Bucket::decode(&[7; 512]), Err(BucketError::Foreign));
    }

    #[test]
    fn detects_every_bit_flip() {
        let block = bucket().encode(512).unwrap();
        for bit in 0..512 * 8 {
            let mut changed = block.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(Bucket::decode(&changed).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn malformed_entries_never_panic() {
        for seed in 0..5000_usize {
            let mut block = bucket().encode(512).unwrap();
            let (at, by) = (16 + seed % 250, u8::try_from(seed / 250).unwrap());
            block[at] = block[at].wrapping_add(by * 13 + 1);
            block[CHECKSUM..HEADER_LEN].fill(0);
            let checksum = crc32c::crc32c(&block).to_be_bytes();
            block[CHECKSUM..HEADER_LEN].copy_from_slice(&checksum);
            // Either result is fine, as long as it does not panic.
            drop(Bucket::decode(&block));
        }
        assert!(Bucket::decode(b"LKLOCKS1").is_err());
    }

    #[test]
    fn smallest_block_fits_48_holders() {
        let mut bucket = Bucket::default();
        let shared = Standing::Holds { mode: Mode::Shared, asked: false, answers: 0 };
        for owner in 1.. {
            bucket.add(entry("vm1.vhdx", owner, shared));
            if !bucket.fits(512) {
                assert_eq!(owner, 49);
                break;
            }
        }
        assert!(bucket.fits(4096) && bucket.encode(512).is_none());
    }

    #[test]
    fn entries_are_grouped_by_lock_name_and_keep_arrival_order() {
        let mut bucket = Bucket::default();
        let waits = Standing::Waits { mode: Mode::Exclusive };
        for (name, owner) in [("a", 1), ("b", 2), ("a", 3), ("b", 4), ("a", 5)] {
            bucket.add(entry(name, owner, waits));
        }
        let owners: Vec<u64> = bucket.entries.iter().map(|entry| entry.owner.0).collect();
        assert_eq!(owners, [1, 3, 5, 2, 4]);
    }
}
