//! Layout of the lock area.
//!
//! | Block | Contents |
//! |---|---|
//! | 0 | The recovery lock, and markers for completed recoveries |
//! | 1 to [`BELLS`] | Doorbells: empty buckets whose version is bumped to notify lock owners |
//! | The rest | Lock buckets, selected by the checksum of the name |
//!
//! Each owner polls one doorbell for all of its locks.

use lunkeep_common::scsi::persistent::Key;

use super::resource::Resource;

const RECOVERY: u64 = 0;
/// Number of doorbell blocks.
const BELLS: u64 = 4;

/// The size of a LUN's lock area. Block numbers are relative to its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Area {
    blocks: u32,
    block_len: u32,
}

impl Area {
    /// Creates a lock area of `blocks` blocks of `block_len` bytes. Returns `None` if it is too small to
    /// store any lock.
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

    /// Block size in bytes.
    #[must_use]
    pub const fn block_len(self) -> u32 {
        self.block_len
    }

    /// The block that holds a resource's entries.
    pub(super) fn of(self, resource: &Resource) -> u64 {
        if resource.is_recovery() {
            return RECOVERY;
        }
        let names = u64::from(self.blocks) - 1 - BELLS;
        1 + BELLS + u64::from(crc32c::crc32c(&resource.bytes())) % names
    }

    /// The doorbell block of the lock owner `owner`. Other nodes write to this block to notify the owner,
    /// which polls it.
    pub(super) fn bell(self, owner: Key) -> u64 {
        1 + u64::from(crc32c::crc32c(&owner.0.to_be_bytes())) % BELLS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_of_the_lock_area_do_not_overlap() {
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
