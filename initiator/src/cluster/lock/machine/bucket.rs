//! One block of the lock area: who holds, and who waits for, the resources whose names fall into it.
//!
//! | bytes | what, most significant byte first |
//! |---|---|
//! | 0 to 7 | `LKLOCKS1` |
//! | 8 to 15 | version: one more with every write, so that no content ever comes again |
//! | 16 to 19 | number of entries |
//! | 20 to 23 | CRC-32C of the block with zeroes here |
//! | 24 on | the entries, one after the other; zeroes after the last |
//!
//! An entry:
//!
//! | bytes | what |
//! |---|---|
//! | 1 | bits 0 and 1: 0 holds, 1 waits, 2 recovered; 2: exclusive; 3: asked; 4: a span follows; 5: the name was too long; 6 and 7: answers |
//! | 1 | length of the name; 255 for that of the entry before |
//! | so many | the name ([`Resource`]) |
//! | 8 | the owner's key |
//! | 16 | with bit 4: start and end |
//!
//! A block of zeroes has no entries and version 0. Anything else is somebody's data, and is never overwritten.

use lunkeep_common::scsi::persistent::Key;

use super::resource::{Mode, Resource, Span};

const MAGIC: [u8; 8] = *b"LKLOCKS1";
const HEADER_LEN: usize = 24;
/// Where the checksum stands.
const CHECKSUM: usize = 20;
/// In place of the length of a name.
const SAME: u8 = 255;

const EXCLUSIVE: u8 = 1 << 2;
const ASKED: u8 = 1 << 3;
const SPAN: u8 = 1 << 4;
const LONG: u8 = 1 << 5;
/// The first bit of the number of answers.
const ANSWERS: u32 = 6;

/// What an entry says of its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It has the lock.
    Holds {
        /// How.
        mode: Mode,
        /// Somebody waits, and wants to know whether the owner lives. The owner takes this back.
        asked: bool,
        /// How often it did, modulo 4: where many ask, the next one has asked again before the others see that the question was gone.
        answers: u8,
    },
    /// It waits, behind the entries before this one.
    Waits {
        /// For what.
        mode: Mode,
    },
    /// It is dead, and what it left was put in order: its locks can be freed. With the lock of recoverers only.
    Recovered,
}

/// An entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// What is locked.
    pub resource: Resource,
    /// Which part.
    pub span: Span,
    /// Who holds it or waits.
    pub owner: Key,
    /// Which of these.
    pub standing: Standing,
}

impl Entry {
    /// How it is held.
    #[must_use]
    pub const fn held(&self) -> Option<Mode> {
        match self.standing {
            Standing::Holds { mode, .. } => Some(mode),
            Standing::Waits { .. } | Standing::Recovered => None,
        }
    }

    /// Takes the question back, if there is one: that is the answer to it.
    pub(super) const fn answer(&mut self) {
        if let Standing::Holds { asked: asked @ true, answers, .. } = &mut self.standing {
            (*asked, *answers) = (false, (*answers + 1) % 4);
        }
    }

    /// What it has or waits for.
    pub(super) const fn mode(&self) -> Option<Mode> {
        match self.standing {
            Standing::Holds { mode, .. } | Standing::Waits { mode } => Some(mode),
            Standing::Recovered => None,
        }
    }

    /// Whether somebody else who wants `mode` has to wait for it.
    pub(super) fn is_against(&self, resource: &Resource, span: Span, mode: Mode) -> bool {
        let against = self.mode().is_some_and(|own| !own.goes_with(mode));
        against && self.resource == *resource && self.span.overlaps(span)
    }
}

/// A block.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bucket {
    /// Counts its writes.
    pub version: u64,
    /// Its entries; those who wait in the order in which they came.
    pub entries: Vec<Entry>,
}

/// Why a block is none of the lock area.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BucketError {
    /// It has other data.
    #[error(
        "the lock area holds other data; stop all nodes, then run `claim URL --migrate` to keep locks outside the data"
    )]
    Foreign,
    /// It was one.
    #[error(
        "a block of the lock area has a wrong checksum; stop all nodes, then run `claim URL --migrate` to replace it"
    )]
    Damaged,
}

impl Bucket {
    /// The block; `None` when the entries do not fit.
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

    /// Reads a block.
    ///
    /// # Errors
    /// [`BucketError`].
    pub fn decode(block: &[u8]) -> Result<Self, BucketError> {
        if block.iter().all(|&byte| byte == 0) {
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
        let mut rest = Rest(block.get(MAGIC.len()..)?);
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

    /// Whether it can be written.
    pub(super) fn fits(&self, block_len: u32) -> bool {
        self.encode(block_len).is_some()
    }

    /// Puts an entry behind the last one of its resource, whose name it then shares.
    pub(super) fn add(&mut self, entry: Entry) {
        let last = self.entries.iter().rposition(|other| other.resource == entry.resource);
        let at = last.map_or(self.entries.len(), |last| last + 1);
        self.entries.insert(at, entry);
    }
}

/// What is left to read.
struct Rest<'a>(&'a [u8]);

impl<'a> Rest<'a> {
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
    fn a_block_is_read_as_it_was_written() {
        let block = bucket().encode(512).unwrap();
        assert_eq!(
            (block.len(), &block[..8], &block[8..20]),
            (512, &b"LKLOCKS1"[..], &[0, 0, 0, 0, 0, 0, 0, 77, 0, 0, 0, 5][..])
        );
        // Exclusive, asked, and three answers; one byte of name, `a`; then the same name.
        assert_eq!(block[24..38], [0xcc, 1, b'a', 0, 0, 0, 0, 0, 0, 0, 1, 1, 255, 0]);
        assert_eq!(Bucket::decode(&block), Ok(bucket()));
        assert_eq!(Bucket::decode(&[0; 512]), Ok(Bucket::default()));
        assert_eq!(Bucket::decode(&[7; 512]), Err(BucketError::Foreign));
    }

    #[test]
    fn every_changed_bit_is_noticed() {
        let block = bucket().encode(512).unwrap();
        for bit in 0..512 * 8 {
            let mut changed = block.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(Bucket::decode(&changed).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn what_a_checksum_covers_may_still_be_nonsense_and_is_an_error() {
        for seed in 0..5000_usize {
            let mut block = bucket().encode(512).unwrap();
            let (at, by) = (16 + seed % 250, u8::try_from(seed / 250).unwrap());
            block[at] = block[at].wrapping_add(by * 13 + 1);
            block[CHECKSUM..HEADER_LEN].fill(0);
            let checksum = crc32c::crc32c(&block).to_be_bytes();
            block[CHECKSUM..HEADER_LEN].copy_from_slice(&checksum);
            // It is read as something or refused; it never panics.
            drop(Bucket::decode(&block));
        }
        assert!(Bucket::decode(b"LKLOCKS1").is_err());
    }

    #[test]
    fn forty_eight_nodes_share_a_resource_in_the_smallest_block() {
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
    fn entries_of_one_resource_stand_together_in_the_order_of_their_coming() {
        let mut bucket = Bucket::default();
        let waits = Standing::Waits { mode: Mode::Exclusive };
        for (name, owner) in [("a", 1), ("b", 2), ("a", 3), ("b", 4), ("a", 5)] {
            bucket.add(entry(name, owner, waits));
        }
        let owners: Vec<u64> = bucket.entries.iter().map(|entry| entry.owner.0).collect();
        assert_eq!(owners, [1, 3, 5, 2, 4]);
    }
}
