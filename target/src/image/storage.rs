//! Identifies the host storage below a disk.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::num::NonZeroU64;

/// What the server needs to schedule the I/O of a disk. The default is unknown storage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Storage {
    /// Equal for disks on the same host devices.
    pub(crate) id: Option<NonZeroU64>,
    /// Whether I/O bypasses the page cache.
    pub(crate) is_direct: bool,
}

impl Storage {
    /// Combines this storage with that of the disk's `parent`. If they differ, the pair gets an ID of its
    /// own, since the disk hangs if either device hangs.
    pub(super) fn above(self, parent: Option<&super::chain::Backing>) -> Self {
        match parent.map(|parent| parent.disk().storage().id) {
            Some(other) if other != self.id => {
                let mut hasher = DefaultHasher::new();
                (self.id, other).hash(&mut hasher);
                Self { id: NonZeroU64::new(hasher.finish()), ..self }
            }
            _ => self,
        }
    }
}
