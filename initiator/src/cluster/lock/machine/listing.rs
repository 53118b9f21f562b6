//! Who has what, for people.

use lunkeep_common::scsi::persistent::Key;

use super::area::Area;
use super::bucket::{Bucket, BucketError, Entry};

/// A lock as the unit has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// Who has it or waits for it, and how.
    pub entry: Entry,
    /// Whether the owner is registered. If not it is dead, and whoever wants the lock gets it.
    pub registered: bool,
}

/// Every lock of an area whose blocks were read before the registered keys were, by name.
///
/// # Errors
/// [`BucketError`]
pub fn list(area: Area, blocks: &[u8], keys: &[Key]) -> Result<Vec<Listed>, BucketError> {
    let mut listed = Vec::new();
    for block in blocks.chunks(usize::try_from(area.block_len()).unwrap_or(usize::MAX)) {
        let entries = Bucket::decode(block)?.entries;
        listed.extend(
            entries.into_iter().map(|entry| Listed { registered: keys.contains(&entry.owner), entry }),
        );
    }
    // Of one resource they stay in their order: that is the one in which it is given.
    listed.sort_by(|a, b| a.entry.resource.cmp(&b.entry.resource));
    Ok(listed)
}
