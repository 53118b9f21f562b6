//! Options for creating an image.

/// Whether a new image is fully allocated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Allocation {
    /// All blocks are allocated at creation, though the host file may still be sparse.
    Fixed,
    /// Blocks are added as they are written.
    #[default]
    Dynamic,
}

/// The reference to its parent that a new differencing disk stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParentRecord {
    /// The parent's identity.
    pub id: uuid::Uuid,
    /// The parent's path relative to the child's directory, separated by `/`.
    pub relative: String,
    /// The parent's absolute path, separated by `/`.
    pub absolute: String,
    /// The parent's modification time, in seconds since the Unix epoch.
    pub modified: u64,
}

/// Options for a new differencing disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChildOptions {
    /// The parent.
    pub parent: ParentRecord,
    /// Virtual size in bytes, normally the parent's.
    pub size: u64,
    /// Payload block size in bytes; 2 MiB by default.
    pub block_size: Option<u64>,
    /// The parent's logical sector size in bytes.
    pub logical_sector: u32,
    /// The parent's physical sector size in bytes.
    pub physical_sector: u32,
}

/// Options for a new image. `None` selects the format's default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CreateOptions {
    /// Size of the virtual disk in bytes, a multiple of the logical sector size.
    pub size: u64,
    /// Fixed or dynamic. For a raw image, fixed only preallocates the file.
    pub allocation: Allocation,
    /// Payload block size in bytes.
    pub block_size: Option<u64>,
    /// Logical sector size in bytes: 512 or 4096.
    pub logical_sector: Option<u32>,
    /// Physical sector size in bytes: 512 or 4096.
    pub physical_sector: Option<u32>,
}

impl CreateOptions {
    /// A dynamic image of `size` bytes with the defaults of its format.
    #[must_use]
    pub fn dynamic(size: u64) -> Self {
        Self {
            size,
            allocation: Allocation::Dynamic,
            block_size: None,
            logical_sector: None,
            physical_sector: None,
        }
    }

    /// A fixed image of `size` bytes with the defaults of its format.
    #[must_use]
    pub fn fixed(size: u64) -> Self {
        Self { allocation: Allocation::Fixed, ..Self::dynamic(size) }
    }
}
