//! Which block is for what.
//!
//! | block | what |
//! |---|---|
//! | 0 | the lock of recoverers, and what they have done |
//! | 1 to [`BELLS`] | bells: blocks without entries whose version counts. An owner looks at one for all its locks |
//! | the rest | names, by their checksum |

use lunkeep_common::scsi::persistent::Key;

use super::resource::Resource;

const RECOVERY: u64 = 0;
/// Number of bells.
const BELLS: u64 = 4;

/// The blocks of a unit for locks, counted from the first of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Area {
    blocks: u32,
    block_len: u32,
}

impl Area {
    /// An area of `blocks` blocks of `block_len` bytes; `None` when it is too small for a single name.
    #[must_use]
    pub fn new(blocks: u64, block_len: u32) -> Option<Self> {
        let blocks = u32::try_from(blocks).ok().filter(|&blocks| u64::from(blocks) > BELLS + 1)?;
        Some(Self { blocks, block_len })
    }

    /// Number of blocks.
    #[must_use]
    pub const fn blocks(self) -> u32 {
        self.blocks
    }

    /// Bytes of a block.
    #[must_use]
    pub const fn block_len(self) -> u32 {
        self.block_len
    }

    /// The block of a resource.
    pub(super) fn of(self, resource: &Resource) -> u64 {
        if resource.is_recovery() {
            return RECOVERY;
        }
        let names = u64::from(self.blocks) - 1 - BELLS;
        1 + BELLS + u64::from(crc32c::crc32c(&resource.bytes())) % names
    }

    /// The bell of an owner.
    pub(super) fn bell(self, owner: Key) -> u64 {
        1 + u64::from(crc32c::crc32c(&owner.0.to_be_bytes())) % BELLS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_bells_and_recovery_have_blocks_of_their_own_and_names_use_all_of_theirs() {
        assert_eq!((Area::new(5, 512), Area::new(1 << 33, 512)), (None, None));
        let area = Area::new(9, 512).unwrap();
        let mut seen = std::collections::BTreeSet::new();
        for number in 0..200 {
            seen.insert(area.of(&Resource::new(&format!("vm{number}")).unwrap()));
            assert!((1..5).contains(&area.bell(Key(number))));
        }
        assert_eq!(seen, (5..9).collect());
        assert_eq!(area.of(&Resource::recovery()), 0);
    }
}
