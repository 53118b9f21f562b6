//! Identifies the host storage below a disk.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::num::NonZeroU64;

/// Describes a disk's host storage, for I/O scheduling. The default value means that the storage is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Storage {
    /// An ID shared by all disks on the same host devices.
    pub id: Option<NonZeroU64>,
    /// Whether I/O bypasses the page cache.
    pub is_direct: bool,
}

impl Storage {
    /// Combines a child image's storage with its `parent`'s. If the two storage IDs differ, derives a new ID
    /// from both, since the disk hangs if either device hangs.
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
