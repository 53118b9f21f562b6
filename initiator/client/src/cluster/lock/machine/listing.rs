//! Lists holders and waiters for display.

use lunkeep_common::scsi::persistent::Key;

use super::area::Area;
use super::bucket::{Bucket, BucketError, Entry};

/// A lock entry as stored on the LUN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// The holder or waiter.
    pub entry: Entry,
    /// Whether the owner's reservation key is still registered. If not, the owner is dead, and the next
    /// request for the lock triggers its recovery.
    pub registered: bool,
}

/// Lists all entries of a lock area, sorted by name. `keys` must have been read after `blocks`.
///
/// # Errors
/// Fails if a block is corrupt or holds foreign data.
pub fn list(area: Area, blocks: &[u8], keys: &[Key]) -> Result<Vec<Listed>, BucketError> {
    let mut listed = Vec::new();
    for block in blocks.chunks(usize::try_from(area.block_len()).unwrap_or(usize::MAX)) {
        let entries = Bucket::decode(block)?.entries;
        listed.extend(
            entries.into_iter().map(|entry| Listed { registered: keys.contains(&entry.owner), entry }),
        );
    }
    // The sort is stable, so each resource's entries stay in grant order.
    listed.sort_by(|a, b| a.entry.resource.cmp(&b.entry.resource));
    Ok(listed)
}
